//! The promotion of a mirror (`guides/moving-from-kafka.md`, `operations/disaster-recovery.md`).

use super::{Model, SECOND, groups::TopicPartition, logic::Window, observation::TopicReport};
use anyhow::{Result, ensure};
use std::collections::BTreeMap;

/// The time for which no partition may have grown before a promotion.
pub const QUIET_MS: u64 = 3 * SECOND;

impl Model {
    /// Judges a checked promotion of some topics that has found no obstacle. Its plan says where each copy ends.
    pub fn promote(&self, is_selected: impl Fn(&str) -> bool, ends: &BTreeMap<TopicPartition, u64>) -> Result<()> {
        for (name, topic) in self.topics.iter().filter(|(name, _)| is_selected(name)) {
            for (number, partition) in (0..).zip(&topic.partitions) {
                let has_grown =
                    partition.entries.values().any(|entry| entry.arrived.earliest + QUIET_MS > self.now.latest);
                let lags = ends.get(&(name.clone(), number)) < Some(&partition.end);
                ensure!(!lags, "the promotion ignores that {name}/{number} lags");
                ensure!(!has_grown, "the promotion ignores that {name}/{number} has just grown");
                ensure!(
                    partition.stable_end() == partition.end,
                    "the promotion ignores a transaction in {name}/{number}"
                );
            }
        }
        Ok(())
    }

    /// Whether an open transaction has records. It holds back the progress that a mirror copies.
    pub fn has_undecided_records(&self) -> bool {
        self.topics.values().flat_map(|topic| &topic.partitions).any(|partition| partition.stable_end() < partition.end)
    }

    /// Whether a switchover must wait for a worker or a transaction.
    pub fn delays_switchover(&self) -> bool {
        self.has_undecided_records() || self.leases.keys().any(|lease| self.is_held(*lease).is_certain())
    }

    /// Returns the time at which the next scheduled record is due.
    pub fn next_due(&self) -> Option<Window> {
        let times = self.arrivals.iter().map(|arrival| arrival.due);
        times.filter(|due| due.latest > self.now.earliest).min_by_key(|due| due.earliest)
    }

    /// Continues on the promoted mirror, which has these logs. Nothing changes but the placement and the progress of
    /// compaction.
    pub fn move_to_mirror(&mut self, copies: &BTreeMap<String, TopicReport>, was_compacted: impl Fn(&str) -> bool) {
        self.node_crashed();
        for (name, topic) in &mut self.topics {
            topic.replicas = None;
            for (partition, copy) in
                topic.partitions.iter_mut().zip(copies.get(name).into_iter().flat_map(|it| &it.logs))
            {
                if was_compacted(name) {
                    partition.entries.append(&mut partition.compacted);
                    (partition.entries, partition.compacted) = std::mem::take(&mut partition.entries)
                        .into_iter()
                        .partition(|(offset, _)| copy.entries.contains_key(offset));
                }
                partition.copied(self.now);
            }
        }
    }
}
