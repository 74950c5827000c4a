//! Trace events for session activity that no client sees: credit received, and deliveries sent against it.

use super::machine::LinkId;
use highwater_raft::observe::TARGET;

pub(super) use highwater_raft::observe::reached;

/// Traces credit that a client granted, when subscribing or later.
#[inline]
pub(super) fn granted(session: u64, link: LinkId, fresh: bool, records: u32, bytes: u32) {
    tracing::trace!(target: TARGET, fact = "granted", session, link, fresh, records, bytes);
}

/// Traces a delivery handed to the link.
#[inline]
pub(super) fn delivered(session: u64, link: LinkId, records: u64, bytes: u64) {
    tracing::trace!(target: TARGET, fact = "delivered", session, link, records, bytes);
}
