//! The time for which a leader holds back a commit notification, in case the next append can carry it.
//!
//! A notification costs both sides nearly as much as an append. A follower without readers is therefore *lazy*: it says in
//! its replies that it can wait for [`lazy_hold`]. Other followers wait for `HostOptions::commit_hold`, or longer on a
//! node with many busy Raft groups, where notifications would delay the next entries further.

use crate::{clock, group::HostOptions};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Longest hold, in round trips of an append. A client that waits for each response sends its next record within this
/// time, and a node that is not overloaded stays close to `commit_hold`.
const ROUND_TRIPS_MAX: u32 = 4;

/// Time after a read for which a follower is not lazy. It exceeds the long poll of any client's default settings.
const READER_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the hold for a lazy follower.
pub(super) fn lazy_hold(options: &HostOptions) -> Duration {
    options.timing.heartbeat * 2
}

/// Whether a replica needs commits promptly while it follows.
#[derive(Default)]
pub(crate) struct CommitDemand {
    /// The time from which the replica is lazy; `None` if it never is.
    lazy_from: Mutex<Option<Instant>>,
}

impl CommitDemand {
    pub(crate) fn allow_lazy(&self) {
        self.lazy_from.lock().get_or_insert_with(clock::now);
    }

    pub(crate) fn record_read(&self) {
        if let Some(lazy_from) = &mut *self.lazy_from.lock() {
            *lazy_from = clock::now() + READER_TIMEOUT;
        }
    }

    pub(super) fn is_lazy(&self) -> bool {
        self.lazy_from.lock().is_some_and(|lazy_from| lazy_from <= clock::now())
    }
}

/// The number of commit notifications that a node's leaders hold back.
#[derive(Default)]
pub(super) struct CommitHolds(Arc<AtomicU32>);

/// One notification that is held back. It is counted until it is dropped.
pub(super) struct CommitHold(Arc<AtomicU32>);

impl CommitHolds {
    /// Starts a hold and returns its length, which grows with the number of other holds. `round_trip` is the time that
    /// the follower took to acknowledge the last append.
    pub(super) fn start(&self, options: &HostOptions, round_trip: Duration) -> (CommitHold, Duration) {
        let others = self.0.fetch_add(1, Relaxed);
        let length_max = round_trip.saturating_mul(ROUND_TRIPS_MAX).min(options.timing.heartbeat);
        let length = options.commit_hold.saturating_mul(others).min(length_max).max(options.commit_hold);
        (CommitHold(self.0.clone()), length)
    }
}

impl Drop for CommitHold {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BootId, NodeId};

    #[test]
    fn commit_hold_grows_only_with_many_holds_and_slow_appends_and_up_to_a_heartbeat_interval() {
        let options = HostOptions::new(NodeId(1), BootId(1));
        let holds = CommitHolds::default();
        let ms = Duration::from_millis;
        let length = |round_trip| holds.start(&options, round_trip).1;

        let others = |count| (0..count).map(|_| holds.start(&options, ms(0)).0).collect::<Vec<_>>();
        let few = others(10);
        assert_eq!([length(ms(0)), length(ms(2)), length(ms(100))], [ms(3), ms(8), ms(30)]);
        let many = others(500);
        assert_eq!([length(ms(0)), length(ms(100))], [ms(3), options.timing.heartbeat]);

        drop((few, many));
        assert_eq!(length(ms(100)), options.commit_hold);
    }
}
