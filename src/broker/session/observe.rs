//! Trace events for session activity that no client sees: credit (the records and bytes that a subscriber allows the
//! node to push), and deliveries sent against that credit.

use super::machine::StreamId;
use highwater_raft::observe::TARGET;

pub(super) use highwater_raft::observe::reached;

/// Traces credit that a client granted; `fresh` is true for the initial credit of a subscription.
#[inline]
pub(super) fn credit_granted(session: u64, link: StreamId, fresh: bool, records: u32, bytes: u32) {
    tracing::trace!(target: TARGET, fact = "granted", session, link, fresh, records, bytes);
}

/// Traces a delivery that was queued for sending on the subscriber's stream.
#[inline]
pub(super) fn delivered(session: u64, link: StreamId, records: u64, bytes: u64) {
    tracing::trace!(target: TARGET, fact = "delivered", session, link, records, bytes);
}
