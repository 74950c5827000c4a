//! Trace events for replica activity that no client sees: applied entries, and states at segment boundaries.

use super::ReplicaIdentity;
use highwater_raft::{group::Committed, observe::TARGET};

pub(super) use highwater_raft::observe::reached;

/// Traces an applied entry.
#[inline]
pub(super) fn applied(identity: &ReplicaIdentity, entry: &Committed) {
    if highwater_raft::observe::is_on() {
        let group = identity.group.0;
        let replica = identity.replica.0;
        let digest = highwater_raft::observe::digest(entry.payload.parts().iter().map(|part| &part[..]));
        tracing::trace!(
            target: TARGET, fact = "applied", group, replica, index = entry.index, term = entry.term, digest
        );
    }
}

/// Traces a digest of the machine's state at the end of a log segment. Segments end at the same index on every replica.
#[inline]
pub(super) fn state_at_segment_end(identity: &ReplicaIdentity, index: u64, state: &[u8]) {
    if highwater_raft::observe::is_on() {
        let group = identity.group.0;
        let replica = identity.replica.0;
        let digest = highwater_raft::observe::digest([state]);
        tracing::trace!(target: TARGET, fact = "boundary", group, replica, index, digest);
    }
}
