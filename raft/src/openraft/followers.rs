//! What a leader knows of its followers from their responses, and the responses that it can therefore give itself.
//!
//! openraft takes each response for proof that the follower still accepts this leader. A *local* response proves no
//! such thing, so it may renew the lease that admits writes, but must never confirm a read.
//!
//! **Invariant:** a local response claims only entries that the follower has acknowledged in this term.
//! **Invariant:** each local response is counted before openraft gets it. A read barrier that overlaps one is repeated.
//! **Invariant:** a follower has at most one heartbeat answered locally between two of its own responses, so a leader
//! still notices the loss of its quorum.

use super::types::TypeConfig;
use crate::{ReplicaId, clock};
use ::openraft::raft::{AppendError, AppendResult};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Followers {
    progress: Mutex<BTreeMap<ReplicaId, Progress>>,
    local_responses: AtomicU64,
    /// Whether a write waits for the lease, so that heartbeats are answered locally.
    is_renewing_lease: AtomicBool,
}

/// A follower's responses in one term.
#[derive(Clone, Copy)]
struct Progress {
    term: u64,
    /// The highest index that it has acknowledged.
    index: u64,
    responded_at: Instant,
    has_local_heartbeat: bool,
}

impl Followers {
    /// Returns the highest index that a follower has acknowledged to this replica as the leader of `term`.
    pub(super) fn acknowledged(&self, follower: ReplicaId, term: u64) -> Option<u64> {
        self.progress.lock().get(&follower).filter(|progress| progress.term == term).map(|progress| progress.index)
    }

    pub(super) fn has_responded_since(&self, follower: ReplicaId, time: Instant) -> bool {
        self.progress.lock().get(&follower).is_some_and(|progress| progress.responded_at >= time)
    }

    /// Records a follower's response to an append that this replica sent in `term`. Returns false if the follower now
    /// lacks entries that it acknowledged before, which never happens to a healthy replica.
    pub(super) fn record(&self, follower: ReplicaId, term: u64, result: &AppendResult<TypeConfig>) -> bool {
        let mut all = self.progress.lock();
        let known = all.get(&follower).filter(|progress| progress.term == term).map(|progress| progress.index);
        let index = match result {
            Ok(matching) => known.max(matching.map(|id| id.index)),
            Err(AppendError::Conflict { log_id, .. }) => return known.is_none_or(|known| log_id.index > known),
            Err(AppendError::HigherVote(_)) => None,
        };
        let progress = |index| Progress { term, index, responded_at: clock::now(), has_local_heartbeat: false };
        all.extend(index.map(|index| (follower, progress(index))));
        true
    }

    pub(super) fn count_local_response(&self) {
        self.local_responses.fetch_add(1, SeqCst);
    }

    pub(super) fn local_responses(&self) -> u64 {
        self.local_responses.load(SeqCst)
    }

    pub(super) fn set_renewing_lease(&self, is_renewing: bool) {
        self.is_renewing_lease.store(is_renewing, SeqCst);
    }

    /// Decides whether a heartbeat that asks about the entry at `index` is answered locally, and counts that.
    pub(super) fn answers_heartbeat(&self, follower: ReplicaId, term: u64, index: u64) -> bool {
        if !self.is_renewing_lease.load(SeqCst) {
            return false;
        }
        let mut all = self.progress.lock();
        let known = all.get_mut(&follower).filter(|it| it.term == term && it.index >= index && !it.has_local_heartbeat);
        let Some(progress) = known else { return false };
        progress.has_local_heartbeat = true;
        self.count_local_response();
        true
    }
}
