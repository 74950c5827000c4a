//! Tests of the lag tracker. `node/tests/health.rs` tests the model with whole nodes.

use super::*;
use highwater_protocol::construct;
use std::time::Duration;
use tokio::time::Instant;

const TICK_MS: u64 = 500;

/// Runs a tracker for a leader that appends one entry per millisecond, and returns for each tick whether the follower
/// is out of sync. `matched` gives the follower's index at a time.
fn verdicts(ticks: u64, inherited: &[OutOfSyncReplica], matched: impl Fn(u64) -> u64) -> Vec<bool> {
    let start = Instant::now();
    let mut tracker = LagTracker::new(start, 100_000, inherited);
    let tick = |tick| {
        let ms = tick * TICK_MS;
        let follower = FollowerProgress {
            node: NodeId(2),
            matched: Some(matched(100_000 + ms)),
            is_down: false,
            commit_time: Duration::ZERO,
            has_slow_link: false,
        };
        !tracker.update(start + Duration::from_millis(ms), 100_000 + ms, &[follower]).is_empty()
    };
    (0..ticks).map(tick).collect()
}

fn changes(verdicts: &[bool]) -> usize {
    verdicts.windows(2).filter(|pair| pair[0] != pair[1]).count()
}

fn follower_at(matched: u64) -> FollowerProgress {
    FollowerProgress {
        node: NodeId(2),
        matched: Some(matched),
        is_down: false,
        commit_time: Duration::ZERO,
        has_slow_link: false,
    }
}

#[test]
fn follower_far_behind_another_is_out_of_sync_without_an_inherited_verdict() {
    let now = Instant::now();
    for (matched, out_of_sync) in [(None, 1), (Some(500), 1), (Some(990), 0)] {
        let followers = [follower_at(995), FollowerProgress { node: NodeId(3), matched, ..follower_at(0) }];
        let mut tracker = LagTracker::new(now, 1_000, &[]);
        tracker.mark_stragglers(now, &followers);
        assert_eq!(tracker.update(now, 1_000, &followers).len(), out_of_sync);
    }
}

#[test]
fn busy_follower_that_is_always_thousands_of_entries_behind_stays_in_sync() {
    assert!(!verdicts(200, &[], |now| now - 3_000).contains(&true));
}

#[test]
fn follower_whose_lag_oscillates_around_the_limit_leaves_once() {
    let verdicts = verdicts(200, &[], |now| now - 3_000 - now % 5_000 / 2);
    assert_eq!((changes(&verdicts), verdicts.last()), (1, Some(&true)));
}

#[test]
fn stopped_follower_leaves_within_five_seconds_and_rejoins_when_it_has_caught_up() {
    let verdicts = verdicts(200, &[], |now| if now < 160_000 { 100_000 } else { now - 100 });
    assert!(verdicts[10] && verdicts[119] && !verdicts[120], "{verdicts:?}");
    assert_eq!(changes(&verdicts), 2);
}

#[test]
fn new_leader_keeps_follower_out_of_sync_that_its_predecessor_reported() {
    let inherited = [construct!(OutOfSyncReplica { node: NodeId(2), lag_ms: 30_000, ..OutOfSyncReplica::default() })];
    assert!(!verdicts(20, &inherited, |_| 5).contains(&false));
    assert!(!verdicts(20, &inherited, |now| now).contains(&true));
}

#[test]
fn first_write_after_a_long_idle_time_does_not_count_as_lag() {
    let start = Instant::now();
    let follower = [follower_at(7)];
    let mut tracker = LagTracker::new(start, 7, &[]);
    assert_eq!(tracker.update(start, 7, &follower), []);
    assert_eq!(tracker.update(start + Duration::from_secs(60), 8, &follower), []);

    let lagging = tracker.update(start + Duration::from_secs(65), 9, &follower);
    assert_eq!((lagging[0].lag_ms, lagging[0].lag_entries), (5_000, 2));
}

#[test]
fn verdict_is_undecided_while_a_follower_lacks_entries_and_is_not_reported() {
    let start = Instant::now();
    let follower = |matched| [follower_at(matched)];
    let mut tracker = LagTracker::new(start, 10, &[]);
    assert!(!tracker.is_undecided(10, &follower(10)));

    assert!(tracker.update(start, 10, &follower(9)).is_empty());
    assert!(tracker.is_undecided(10, &follower(9)));

    assert_eq!(tracker.update(start + Duration::from_secs(5), 10, &follower(9)).len(), 1);
    assert!(!tracker.is_undecided(10, &follower(9)));
}

#[test]
fn follower_that_commits_a_backlog_is_in_sync_until_the_commits_stop() {
    let start = Instant::now();
    let mut tracker = LagTracker::new(start, 0, &[]);
    for second in 0..40 {
        let (now, committed) = (start + Duration::from_secs(second), second.min(30));
        let follower = follower_at(committed);
        tracker.record_commit(now, committed);
        assert_eq!(tracker.update(now, 100, &[follower]).is_empty(), second <= 34, "after {second} s");
    }
}

#[test]
fn follower_on_a_slow_link_is_in_sync_only_if_it_has_all_committed_entries() {
    for (matched, is_in_sync) in [(30, true), (29, false)] {
        let start = Instant::now();
        let mut tracker = LagTracker::new(start, 0, &[]);
        let followers = [FollowerProgress { has_slow_link: true, ..follower_at(matched) }];
        tracker.record_commit(start, 30);
        tracker.update(start, 100, &followers);

        assert_eq!(tracker.update(start + Duration::from_secs(14), 100, &followers).is_empty(), is_in_sync);
    }
}
