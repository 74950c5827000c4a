//! The recent sync times of all nodes, and the verdict on which disks are slow.
//!
//! A disk is slow only in comparison: if most disks are as slow, moving leaders gains nothing.
//!
//! **Invariant:** a disk becomes slow only while most live nodes have recently finished much faster syncs. An idle disk
//! proves nothing.

use crate::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A sync counts as recent for one to two of these periods. A slow disk is probed more often than that.
const PERIOD: Duration = Duration::from_millis(2_500);
/// The sync time that makes a disk slow at once.
const VERY_SLOW_SYNC: Duration = Duration::from_millis(500);
/// The time for which syncs above [`crate::log::SLOW_SYNC`] must recur to make a disk slow.
const SLOW_FOR: Duration = Duration::from_secs(8);
/// The factor by which a slow disk's syncs exceed the median.
const SLOWER_BY: u32 = 4;

#[derive(Default)]
pub(super) struct SyncTimes {
    disks: BTreeMap<NodeId, Disk>,
    period_start: Option<Instant>,
}

#[derive(Default)]
struct Disk {
    /// The longest sync of the current period, and of the previous one.
    longest: [Option<Duration>; 2],
    lagging_since: Option<Instant>,
    is_slow: bool,
}

impl Disk {
    fn recent(&self) -> Option<Duration> {
        self.longest[0].max(self.longest[1])
    }
}

impl SyncTimes {
    /// Records the sync time in a node's heartbeat; `None` if its disk was idle.
    pub(super) fn record(&mut self, node: NodeId, sync: Option<Duration>) {
        let longest = &mut self.disks.entry(node).or_default().longest[0];
        *longest = sync.max(*longest);
    }

    /// Forgets old syncs and the nodes that are not live, and judges the other disks.
    pub(super) fn update(&mut self, now: Instant, is_live: impl Fn(NodeId) -> bool) {
        self.disks.retain(|node, _| is_live(*node));
        if now - *self.period_start.get_or_insert(now) >= PERIOD {
            self.period_start = Some(now);
            self.disks.values_mut().for_each(|disk| disk.longest = [None, disk.longest[0]]);
        }

        let median = |idle: Duration| {
            let mut times = Vec::from_iter(self.disks.values().map(|disk| disk.recent().unwrap_or(idle)));
            times.sort_unstable();
            times.get(times.len() / 2).copied().unwrap_or(idle)
        };
        let (median_min, median_max) = (median(Duration::ZERO), median(Duration::MAX));
        for disk in self.disks.values_mut() {
            let recent = disk.recent().unwrap_or_default();
            let median = if disk.lagging_since.is_some() { median_min } else { median_max };
            let lags = recent >= crate::log::SLOW_SYNC && recent / SLOWER_BY > median;
            disk.lagging_since = lags.then(|| disk.lagging_since.unwrap_or(now));
            disk.is_slow = disk
                .lagging_since
                .is_some_and(|since| disk.is_slow || recent >= VERY_SLOW_SYNC || now - since >= SLOW_FOR);
        }
    }

    pub(super) fn recent(&self) -> impl Iterator<Item = (NodeId, Duration)> {
        self.disks.iter().filter_map(|(node, disk)| Some((*node, disk.recent()?)))
    }

    pub(super) fn slow_disks(&self) -> BTreeSet<NodeId> {
        self.disks.iter().filter(|(_, disk)| disk.is_slow).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the slow disks after some phases, each with its seconds and the nodes' sync times in ms; 0 is idle.
    fn slow_after(phases: &[(u32, &[u64])]) -> Vec<u32> {
        let (mut times, mut now) = (SyncTimes::default(), crate::clock::now());
        for (seconds, syncs) in phases {
            for _ in 0..seconds * 10 {
                for (node, ms) in (1..).zip(*syncs) {
                    times.record(NodeId(node), (*ms > 0).then(|| Duration::from_millis(*ms)));
                }
                now += Duration::from_millis(100);
                times.update(now, |_| true);
            }
        }
        times.slow_disks().iter().map(|node| node.0).collect()
    }

    #[test]
    fn disk_is_slow_only_beside_a_majority_of_fast_ones() {
        assert_eq!(slow_after(&[(1, &[600, 2, 2])]), [1]);
        assert_eq!(slow_after(&[(1, &[600, 600, 2, 2, 2])]), [1, 2]);
        for syncs in [&[2_000, 2_000, 2_000][..], &[600, 600, 2], &[600, 2], &[600, 0, 0], &[80, 1, 1]] {
            assert!(slow_after(&[(20, syncs)]).is_empty(), "{syncs:?}");
        }
    }

    #[test]
    fn moderately_slow_syncs_count_only_if_they_recur() {
        assert!(slow_after(&[(1, &[200, 2, 2]), (1, &[2, 2, 2])]).is_empty());
        assert_eq!(slow_after(&[(9, &[200, 2, 2])]), [1]);
    }

    #[test]
    fn disk_stays_slow_in_an_idle_cluster_until_its_syncs_are_fast() {
        assert_eq!(slow_after(&[(1, &[600, 2, 2]), (60, &[600, 0, 0])]), [1]);
        assert!(slow_after(&[(60, &[600, 2, 2]), (5, &[2, 0, 0])]).is_empty());
    }
}
