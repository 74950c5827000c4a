//! Restart back-off for this node's failed replicas: the cause of each failure, and when to reopen. The caller passes
//! the current time in.
//!
//! | state of the replica | action |
//! |---|---|
//! | failed | reopened at once; after another failure within [`STABLE_PERIOD`], reopened with exponential back-off |
//! | data is damaged | replaced by a new replica |
//! | needs a damaged segment | stays closed until a peer's copy of the segment arrives |
//!
//! **Invariant:** the watermarks (log start and high watermark) that a failed replica has served are kept. If the
//! replica is reopened in the same *boot* (run of the node's process), it serves nothing until it has reached those
//! watermarks again.

use crate::partition::{Handle, Marks};
use highwater_raft::{GroupId, ReplicaId};
use highwater_util::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The running time after which a replica's earlier failures are forgotten.
const STEADY: Duration = Duration::from_secs(600);
/// The delays before reopening a replica that has failed again within `STABLE_PERIOD`, most likely because of something
/// in its log.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), STEADY);

#[derive(Default)]
pub(super) struct Restarts {
    streaks: BTreeMap<GroupId, Streak>,
    served: BTreeMap<GroupId, Served>,
    /// Replicas with damaged data, each with the reason.
    pub(super) damaged: BTreeMap<GroupId, (ReplicaId, String)>,
    /// Replicas that need a damaged segment, and are opened once a peer's copy replaces it.
    pub(super) waiting: BTreeSet<GroupId>,
    /// Replicas being closed, which cannot be opened until that is done.
    pub(super) closing: BTreeSet<GroupId>,
}

/// A replica's count of consecutive failures, and its reopening time.
struct Streak {
    times: u32,
    back: Instant,
}

/// The watermarks (log start, high watermark) that a replica served in this boot.
struct Served {
    replica: ReplicaId,
    /// The highest watermarks that the replica's failed instances served, not yet counting `last_handle`.
    marks: Option<Marks>,
    /// The handle of the instance that failed last, whose watermarks may still advance until it is closed.
    last: Option<Handle>,
}

impl Restarts {
    /// Records a replica's failure and returns the delay before it is reopened.
    pub(super) fn failed(&mut self, group: GroupId, now: Instant) -> Duration {
        let streak = self.streaks.entry(group).or_insert(Streak { times: 0, back: now });
        if now.saturating_duration_since(streak.back) > STEADY {
            streak.times = 0;
        }
        let pause = match streak.times {
            0 => Duration::ZERO,
            times => REOPEN_BACKOFF.delay(times - 1),
        };
        *streak = Streak { times: streak.times + 1, back: now + pause };
        pause
    }

    /// Records a replica as damaged and due for replacement.
    pub(super) fn lost(&mut self, group: GroupId, replica: ReplicaId, why: String) {
        self.streaks.remove(&group);
        self.damaged.insert(group, (replica, why));
    }

    /// Forgets a removed replica, so that its failures do not count against its replacement.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.streaks.remove(&group);
        self.served.remove(&group);
        self.damaged.remove(&group);
        self.waiting.remove(&group);
    }

    /// Returns the groups whose replica is still in its back-off.
    pub(super) fn out(&self, now: Instant) -> BTreeSet<GroupId> {
        self.streaks.iter().filter(|(_, streak)| streak.back > now).map(|(group, _)| *group).collect()
    }

    /// Returns the earliest end of a back-off after `instant`.
    pub(super) fn next(&self, then: Instant) -> Option<Instant> {
        self.streaks.values().map(|streak| streak.back).filter(|back| *back > then).min()
    }

    /// Keeps a failed replica's handle, to remember the watermarks it served.
    pub(super) fn keep(&mut self, group: GroupId, replica: ReplicaId, handle: Handle) {
        let marks = self.served(group, replica);
        self.served.insert(group, Served { replica, marks, last: Some(handle) });
    }

    /// Returns the watermarks that a replica served before it failed in this boot. Call this only after the replica is
    /// closed.
    pub(super) fn served(&mut self, group: GroupId, replica: ReplicaId) -> Option<Marks> {
        let served = self.served.get_mut(&group).filter(|served| served.replica == replica)?;
        if let Some(last) = served.last.take().map(|handle| handle.marks()) {
            served.marks = Some(served.marks.map_or(last, |before| Marks {
                log_start: before.log_start.max(last.log_start),
                high_watermark: before.high_watermark.max(last.high_watermark),
                ..last
            }));
        }
        served.marks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_and_steadiness_forgives() {
        let mut restarts = Restarts::default();
        let group = GroupId(7);
        let begun = Instant::now();
        let secs = Duration::from_secs;

        let mut now = begun;
        let mut pauses = Vec::new();
        for _ in 0..9 {
            let pause = restarts.failed(group, now);
            assert_eq!(restarts.out(now).contains(&group), !pause.is_zero());
            assert_eq!(restarts.next(now), (!pause.is_zero()).then_some(now + pause));
            pauses.push(pause.as_secs());
            // The replica fails again as soon as it is reopened.
            now += pause;
            assert!(restarts.out(now).is_empty());
        }

        assert_eq!(pauses, [0, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(restarts.failed(group, now + STEADY + secs(1)), Duration::ZERO);
        assert_eq!(restarts.failed(GroupId(8), now), Duration::ZERO, "each Raft group has its own back-off");
    }
}
