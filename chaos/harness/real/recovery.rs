//! The measurements of one fault: whether writes continued during it, and how long the cluster took to recover.

use super::{load::Ack, scenario::Step};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// One fault of a scenario with `measure_recovery`.
#[derive(Debug, serde::Serialize)]
#[non_exhaustive]
pub struct Recovery {
    /// The fault, as in the scenario file.
    pub fault: Step,
    /// The nodes that it was applied to.
    pub nodes: Vec<u32>,
    /// What happened while it lasted.
    #[serde(flatten)]
    pub impact: Impact,
    /// Milliseconds from its end until every partition had acknowledged a new record; absent if one never did.
    pub writable_after_ms: Option<u128>,
    /// Milliseconds from its end until all nodes were ready and reported a healthy cluster; absent if they never did.
    pub healthy_after_ms: Option<u128>,
}

/// What happened during a fault.
#[derive(Debug, Default, serde::Serialize)]
#[non_exhaustive]
pub struct Impact {
    /// The nodes that were killed in addition.
    pub killed: Vec<u32>,
    /// Duration of the fault in milliseconds, including the wait for writes.
    pub lasted_ms: u128,
    /// Whether every partition accepted writes.
    pub writes_continued: bool,
    /// The partitions that accepted none although they had a working majority. Any such partition fails the run.
    pub stalled: Vec<u32>,
    /// The partitions that accepted none and had no working majority.
    pub without_majority: Vec<u32>,
    /// The longest time without an acknowledgement in a partition with a working majority, in milliseconds.
    pub write_gap_ms: Option<u128>,
}

/// Returns the partitions that have a majority of their replicas outside the `disabled` nodes.
pub(super) fn with_majority(replicas: &[Vec<u32>], disabled: &[u32]) -> BTreeSet<u32> {
    let has_majority = |nodes: &[u32]| 2 * nodes.iter().filter(|node| !disabled.contains(node)).count() > nodes.len();
    (0..).zip(replicas).filter(|(_, nodes)| has_majority(nodes)).map(|(partition, _)| partition).collect()
}

/// Returns the acknowledgements that arrived after `since`.
pub(super) fn acked_after(acks: &[Ack], since: Instant) -> &[Ack] {
    &acks[acks.partition_point(|ack| ack.acked_at <= since)..]
}

/// Returns the time until each partition had acknowledged a record sent after `since`; `None` if one has not.
pub(super) fn time_until_writable(acks: &[Ack], partitions: u32, since: Instant) -> Option<Duration> {
    let mut written = BTreeSet::new();
    let mut new = acked_after(acks, since).iter().filter(|ack| ack.sent_at > since);
    new.find(|ack| written.insert(ack.partition) && written.len() == partitions as usize)
        .map(|ack| ack.acked_at - since)
}

/// Returns the longest time between `since` and `now` for which one of the partitions acknowledged nothing.
pub(super) fn longest_gap(acks: &[Ack], partitions: &BTreeSet<u32>, since: Instant, now: Instant) -> Option<Duration> {
    let mut latest: BTreeMap<_, _> = partitions.iter().map(|partition| (*partition, since)).collect();
    let gap_before = |ack: &Ack| Some(ack.acked_at - std::mem::replace(latest.get_mut(&ack.partition)?, ack.acked_at));
    let closed = acked_after(acks, since).iter().filter_map(gap_before).max();
    closed.max(latest.values().map(|at| now - *at).max())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_counts_the_replicas_of_a_partition_and_not_the_nodes() {
        let replicas = [vec![1, 2, 3], vec![1, 4, 5], vec![1, 3], vec![2]];
        assert_eq!(with_majority(&replicas, &[3, 4, 5]), [0, 3].into());
    }

    #[test]
    fn recovery_and_write_gap_follow_the_slowest_partition() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let acks = [(0, 11, 12), (1, 9, 13), (0, 13, 14), (1, 11, 19)].map(|(partition, sent, acked)| Ack {
            partition,
            sent_at: at(sent),
            acked_at: at(acked),
        });

        assert_eq!(time_until_writable(&acks, 2, at(10)), Some(Duration::from_secs(9)));
        assert_eq!(time_until_writable(&acks[..3], 2, at(10)), None, "a record from before the end does not count");

        let gap = |partition| longest_gap(&acks, &[partition].into(), at(10), at(21)).unwrap().as_secs();
        assert_eq!([0, 1, 2].map(gap), [7, 6, 11]);
    }
}
