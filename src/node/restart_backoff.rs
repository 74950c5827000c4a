//! Restart back-off for this node's failed replicas: the cause of each failure, and when to reopen. The caller passes
//! the current time in.
//!
//! | state of the replica | action |
//! |---|---|
//! | failed | reopened at once; after another failure within [`FAILURE_STREAK_RESET_PERIOD`], reopened with exponential back-off |
//! | data is damaged | replaced by a new replica |
//! | needs a damaged segment | stays closed until a peer's copy of the segment arrives |
//!
//! **Invariant:** the watermarks (log start and high watermark) that a failed replica has served are kept. If the
//! replica is reopened in the same *boot* (run of the node's process), it serves nothing until it has reached those
//! watermarks again.

use highwater_broker::partition::{Handle, Watermarks};
use highwater_raft::{GroupId, ReplicaId};
use highwater_util::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The running time after which a replica's earlier failures are forgotten.
const FAILURE_STREAK_RESET_PERIOD: Duration = Duration::from_secs(600);
/// The delays before reopening a replica that has failed again within `FAILURE_STREAK_RESET_PERIOD`, most likely
/// because of something in its log.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), FAILURE_STREAK_RESET_PERIOD);

#[derive(Default)]
pub(super) struct RestartTracker {
    streaks: BTreeMap<GroupId, FailureStreak>,
    served_watermarks: BTreeMap<GroupId, ServedWatermarks>,
    /// Replicas with damaged data, each with the reason.
    pub(super) damaged: BTreeMap<GroupId, (ReplicaId, String)>,
    /// Replicas that need a damaged segment, and are opened once a peer's copy replaces it.
    pub(super) awaiting_repair: BTreeSet<GroupId>,
    /// Replicas being closed, which cannot be opened until that is done.
    pub(super) closing: BTreeSet<GroupId>,
}

/// A replica's count of consecutive failures, and its reopening time.
struct FailureStreak {
    count: u32,
    reopen_at: Instant,
}

/// The watermarks (log start, high watermark) that a replica served in this boot.
struct ServedWatermarks {
    replica: ReplicaId,
    /// The highest watermarks that the replica's failed instances served, not yet counting `last_handle`.
    watermarks: Option<Watermarks>,
    /// The handle of the instance that failed last, whose watermarks may still advance until it is closed.
    last_handle: Option<Handle>,
}

impl RestartTracker {
    /// Records a replica's failure and returns the delay before it is reopened.
    pub(super) fn record_failure(&mut self, group: GroupId, now: Instant) -> Duration {
        let streak = self.streaks.entry(group).or_insert(FailureStreak { count: 0, reopen_at: now });
        if now.saturating_duration_since(streak.reopen_at) > FAILURE_STREAK_RESET_PERIOD {
            streak.count = 0;
        }
        let delay = match streak.count {
            0 => Duration::ZERO,
            count => REOPEN_BACKOFF.delay(count - 1),
        };
        *streak = FailureStreak { count: streak.count + 1, reopen_at: now + delay };
        delay
    }

    /// Records a replica as damaged and due for replacement.
    pub(super) fn mark_replica_damaged(&mut self, group: GroupId, replica: ReplicaId, reason: String) {
        self.streaks.remove(&group);
        self.damaged.insert(group, (replica, reason));
    }

    /// Forgets a removed replica, so that its failures do not count against its replacement.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.streaks.remove(&group);
        self.served_watermarks.remove(&group);
        self.damaged.remove(&group);
        self.awaiting_repair.remove(&group);
    }

    /// Returns the groups whose replica is still in its back-off.
    pub(super) fn groups_in_backoff(&self, now: Instant) -> BTreeSet<GroupId> {
        self.streaks.iter().filter(|(_, streak)| streak.reopen_at > now).map(|(group, _)| *group).collect()
    }

    /// Returns the earliest end of a back-off after `instant`.
    pub(super) fn next_reopen_time_after(&self, instant: Instant) -> Option<Instant> {
        self.streaks.values().map(|streak| streak.reopen_at).filter(|reopen_at| *reopen_at > instant).min()
    }

    /// Keeps a failed replica's handle, to remember the watermarks it served.
    pub(super) fn keep_failed_replica_handle(&mut self, group: GroupId, replica: ReplicaId, handle: Handle) {
        let watermarks = self.served_watermarks(group, replica);
        self.served_watermarks.insert(group, ServedWatermarks { replica, watermarks, last_handle: Some(handle) });
    }

    /// Returns the watermarks that a replica served before it failed in this boot. Call this only after the replica is
    /// closed.
    pub(super) fn served_watermarks(&mut self, group: GroupId, replica: ReplicaId) -> Option<Watermarks> {
        let served = self.served_watermarks.get_mut(&group).filter(|served| served.replica == replica)?;
        if let Some(last) = served.last_handle.take().map(|handle| handle.watermarks()) {
            served.watermarks = Some(served.watermarks.map_or(last, |before| Watermarks {
                log_start: before.log_start.max(last.log_start),
                high_watermark: before.high_watermark.max(last.high_watermark),
                ..last
            }));
        }
        served.watermarks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_before_reopening_failed_replica_doubles_and_resets_after_a_stable_period() {
        let mut restarts = RestartTracker::default();
        let group = GroupId(7);
        let started = Instant::now();
        let secs = Duration::from_secs;

        let mut now = started;
        let mut delays = Vec::new();
        for _ in 0..9 {
            let delay = restarts.record_failure(group, now);
            assert_eq!(restarts.groups_in_backoff(now).contains(&group), !delay.is_zero());
            assert_eq!(restarts.next_reopen_time_after(now), (!delay.is_zero()).then_some(now + delay));
            delays.push(delay.as_secs());
            // The replica fails again as soon as it is reopened.
            now += delay;
            assert!(restarts.groups_in_backoff(now).is_empty());
        }

        assert_eq!(delays, [0, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(restarts.record_failure(group, now + FAILURE_STREAK_RESET_PERIOD + secs(1)), Duration::ZERO);
        assert_eq!(restarts.record_failure(GroupId(8), now), Duration::ZERO, "each Raft group has its own back-off");
    }
}
