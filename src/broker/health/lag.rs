//! A leader's verdict on which of its followers lag.
//!
//! Lag is the age of the oldest entry that a follower lacks. Unlike a number of entries, that age does not grow with
//! the rate of writes, and is zero in an idle Raft group. A follower must come much closer to rejoin than it had to
//! stay, so that one near the limit does not flap.

use highwater_protocol::{
    api::{OutOfSyncReason, OutOfSyncReplica},
    construct,
    types::NodeId,
};
use highwater_util::Bug;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Lag above which a follower is out of sync. Twice this time and an election stay below 10 s, since a new leader
/// starts to measure anew.
const LAG_MAX: Duration = Duration::from_secs(4);
/// Lag up to which a follower rejoins the in-sync replicas.
const REJOIN_LAG_MAX: Duration = Duration::from_secs(1);
/// Shortest time between two samples of the log's end, and the number of samples kept. They span twice `LAG_MAX`.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
const SAMPLES_MAX: usize = 24;
/// Number of entries that stands in for `LAG_MAX` where their age is unknown.
const STRAGGLER_ENTRIES: u64 = 64;

/// What a leader knows of a voting follower.
#[derive(Clone, Copy, Debug)]
pub struct FollowerProgress {
    /// The follower's node.
    pub node: NodeId,
    /// Index of the last entry known to match the leader's.
    pub matched: Option<u64>,
    /// Whether the node has been unreachable for more than a moment. It is then out of sync until it is seen to have
    /// caught up.
    pub is_down: bool,
    /// The time that the follower's disk and link need for any entry. Up to 4 s of it do not count as lag.
    pub commit_time: Duration,
    /// Whether appends queue up on the link to the follower, so that commits may be far apart.
    pub has_slow_link: bool,
}

/// The lag of one Raft group's followers, during one term of its leader.
#[derive(Debug)]
pub struct LagTracker {
    /// The log's last index when tracking began. The age of the entries up to it is unknown.
    first_index: u64,
    /// The log's last index at earlier times, oldest first, as far as a follower may lack it.
    samples: VecDeque<(Instant, u64)>,
    lagging: Vec<LaggingFollower>,
    /// The commit index, and when it was last seen to rise.
    committed: Option<u64>,
    committed_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct LaggingFollower {
    node: NodeId,
    /// When the follower was found to be out of sync, and its lag at that time.
    found_at: Instant,
    lag: Duration,
}

impl LagTracker {
    /// Starts to track a log that ends at `last_index`. The followers in `inherited`, the verdict of the previous
    /// leader, stay out of sync until they have caught up.
    pub fn new(now: Instant, last_index: u64, inherited: &[OutOfSyncReplica]) -> Self {
        let inherit = |replica: &OutOfSyncReplica| LaggingFollower {
            node: replica.node,
            found_at: now,
            lag: Duration::from_millis(replica.lag_ms),
        };
        let lagging = inherited.iter().map(inherit).collect();
        Self { first_index: last_index, samples: VecDeque::new(), lagging, committed: None, committed_at: None }
    }

    /// Takes the followers that are far behind another for out of sync, in place of an inherited verdict.
    pub fn mark_stragglers(&mut self, now: Instant, followers: &[FollowerProgress]) {
        let furthest = followers.iter().filter_map(|follower| follower.matched).max().unwrap_or(0);
        let stragglers =
            followers.iter().filter(|follower| follower.matched.unwrap_or(0) + STRAGGLER_ENTRIES < furthest);
        self.lagging.extend(stragglers.map(|follower| LaggingFollower {
            node: follower.node,
            found_at: now,
            lag: Duration::ZERO,
        }));
    }

    /// Takes the commit index. While it rises, the followers that have reached it are in sync, however long the backlog.
    pub fn record_commit(&mut self, now: Instant, index: u64) {
        if self.committed.replace(index).is_some_and(|previous| previous < index) && index >= self.first_index {
            self.committed_at = Some(now);
        }
    }

    /// Takes the followers' current progress, and returns those that are out of sync.
    pub fn update(&mut self, now: Instant, last_index: u64, followers: &[FollowerProgress]) -> Vec<OutOfSyncReplica> {
        self.sample(now, last_index, followers);

        let mut lagging = Vec::new();
        let mut verdict = Vec::new();
        for follower in followers {
            let oldest_missing = self.samples.iter().find(|(_, index)| follower.matched < Some(*index));
            let lag = oldest_missing.map_or(Duration::ZERO, |(at, _)| now.saturating_duration_since(*at));
            let previous = self.lagging.iter().find(|previous| previous.node == follower.node).copied();

            let excess = lag.saturating_sub(follower.commit_time.min(LAG_MAX));
            let is_committing = follower.has_slow_link
                || self.committed_at.is_some_and(|at| now - at <= LAG_MAX + follower.commit_time * 2);
            let keeps_up = match previous {
                _ if is_committing && follower.matched >= self.committed => true,
                Some(_) => excess <= REJOIN_LAG_MAX && follower.matched >= Some(self.first_index),
                None => excess <= LAG_MAX,
            };
            if (!follower.is_down && keeps_up) || Bug::LagUnreported.is_injected() {
                continue;
            }

            let found = previous.unwrap_or(LaggingFollower { node: follower.node, found_at: now, lag });
            let total_lag = found.lag.saturating_add(now.saturating_duration_since(found.found_at));
            lagging.push(found);
            verdict.push(construct!(OutOfSyncReplica {
                node: follower.node,
                reason: OutOfSyncReason::Lagging,
                lag_ms: u64::try_from(total_lag.as_millis()).unwrap_or(u64::MAX),
                lag_entries: last_index.saturating_sub(follower.matched.unwrap_or(0)),
            }));
        }

        self.lagging = lagging;
        verdict
    }

    /// Whether time alone can change the verdict: a follower that counts as in sync lacks entries.
    pub fn is_undecided(&self, last_index: u64, followers: &[FollowerProgress]) -> bool {
        let is_reported = |follower: &FollowerProgress| self.lagging.iter().any(|it| it.node == follower.node);
        followers.iter().any(|follower| follower.matched < Some(last_index) && !is_reported(follower))
    }

    fn sample(&mut self, now: Instant, last_index: u64, followers: &[FollowerProgress]) {
        if self.samples.back().is_none_or(|(at, index)| *index < last_index && now >= *at + SAMPLE_INTERVAL) {
            self.samples.push_back((now, last_index));
        }

        let slowest = followers.iter().map(|follower| follower.matched).min().unwrap_or(Some(last_index));
        self.samples.retain(|(_, index)| slowest < Some(*index));

        // The two oldest samples merge: both are beyond every limit, so no verdict changes.
        if self.samples.len() > SAMPLES_MAX
            && let Some((oldest_at, _)) = self.samples.pop_front()
        {
            self.samples[0].0 = oldest_at;
        }
    }
}
