//! Checks of consumer groups: each receives every record, redeliveries are marked, and no partition has two owners.

use super::{Anomaly, anomaly, index::HistoryIndex};
use crate::history::{Event, EventKind, NodeEvent, Partition};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    check_deliveries(events, index, anomalies);
    check_ownership(events, anomalies);
}

fn check_deliveries(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let mut delivered: BTreeMap<(u32, Partition), BTreeSet<u64>> = BTreeMap::new();
    for event in events {
        let EventKind::Delivered { group, partition, offset, redelivered, .. } = event.kind else { continue };
        let is_repeat = !delivered.entry((group, partition)).or_default().insert(offset);
        if is_repeat && !redelivered {
            let text = format!("consumer group {group} received offset {offset} again without the redelivery flag");
            anomalies.push(anomaly("group unmarked", partition, text));
        }
    }

    let empty = BTreeSet::new();
    for group in &index.groups {
        for (partition, log) in &index.final_reads {
            let received = delivered.get(&(*group, *partition)).unwrap_or(&empty);
            if let Some(offset) = log.keys().find(|offset| !received.contains(offset)) {
                anomalies.push(anomaly(
                    "group lost",
                    *partition,
                    format!("consumer group {group} never received offset {offset}"),
                ));
            }
        }
    }
}

/// Parses the partition number from `topic/partition`.
pub(super) fn parse_partition(topic_partition: &str) -> Partition {
    topic_partition.rsplit_once('/').and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
}

/// Partition ownership in one consumer group: a member owns a partition from its assignment until the member reports
/// that it released the partition. An event costs time in proportion to the partitions that it names and that its
/// member holds, not to the group's total.
#[derive(Default)]
struct Ownership<'h> {
    /// Each member's partitions; for a partition that was revoked but not released yet, the generation that revoked it.
    held: BTreeMap<&'h str, BTreeMap<&'h str, Option<u64>>>,
    /// The members that hold each partition.
    holders: BTreeMap<&'h str, BTreeSet<&'h str>>,
    /// The newest generation sent to each member.
    generations: BTreeMap<&'h str, u64>,
    /// Removals of members that were already processed, as log index and member: every replica reports each removal.
    removals: BTreeSet<(u64, &'h str)>,
    /// Number of partitions examined so far: a measure of this check's work, for the test that it scales linearly.
    examined: u64,
}

/// Checks that no partition has two owners; returns the number of partitions examined.
pub(super) fn check_ownership(events: &[Event], anomalies: &mut Vec<Anomaly>) -> u64 {
    let mut groups: BTreeMap<&str, Ownership<'_>> = BTreeMap::new();
    for event in events {
        let EventKind::Node { node_event, .. } = &event.kind else { continue };
        match node_event {
            NodeEvent::AssignmentSent { group_name, member, generation, partitions } => {
                let group = groups.entry(group_name).or_default();
                for (partition, other) in group.record_assignment(member, *generation, partitions) {
                    let text = format!(
                        "consumer group {group_name}: {member} was assigned {partition} in generation {generation} \
                         while {other} still owned it (at {} µs)",
                        event.at
                    );
                    anomalies.push(anomaly("ownership overlaps", parse_partition(partition), text));
                }
            }
            NodeEvent::OwnershipReported { group_name, member, generation, partitions } => {
                groups.entry(group_name).or_default().record_reported_partitions(member, *generation, partitions);
            }
            NodeEvent::MemberRemoved { group_name, member, generation, index } => {
                groups.entry(group_name).or_default().remove_member(member, *generation, *index);
            }
            _ => {}
        }
    }

    groups.values().map(|group| group.examined).sum()
}

impl<'h> Ownership<'h> {
    /// Records an assignment; returns the partitions in it that another member holds, with that member.
    fn record_assignment(&mut self, member: &'h str, generation: u64, partitions: &'h str) -> Vec<(&'h str, &'h str)> {
        let newest = self.generations.entry(member).or_default();
        // A stale assignment from a former coordinator: the member ignores older generations.
        if generation < *newest {
            return Vec::new();
        }
        *newest = generation;

        let listed: BTreeSet<&str> = partitions.split_whitespace().collect();
        let held = self.held.entry(member).or_default();
        self.examined += (held.len() + listed.len()) as u64;
        for (_, revoked) in held.iter_mut().filter(|(partition, _)| !listed.contains(*partition)) {
            revoked.get_or_insert(generation);
        }

        let mut overlaps = Vec::new();
        for partition in listed {
            let holders = self.holders.entry(partition).or_default();
            overlaps.extend(holders.iter().filter(|other| **other != member).map(|other| (partition, *other)));
            holders.insert(member);
            held.insert(partition, None);
        }
        overlaps
    }

    fn record_reported_partitions(&mut self, member: &str, generation: u64, partitions: &str) {
        let listed: BTreeSet<&str> = partitions.split_whitespace().collect();
        let Some(held) = self.held.get_mut(member) else { return };
        self.examined += (held.len() + listed.len()) as u64;
        held.retain(|partition, revoked| {
            let is_released = revoked.is_some_and(|revoked| generation >= revoked) && !listed.contains(partition);
            if is_released {
                self.holders.entry(partition).or_default().remove(member);
            }
            !is_released
        });
    }

    fn remove_member(&mut self, member: &'h str, generation: u64, index: u64) {
        if self.removals.insert((index, member)) {
            let held = self.held.remove(member).unwrap_or_default();
            self.examined += held.len() as u64;
            for partition in held.keys() {
                self.holders.entry(partition).or_default().remove(member);
            }

            // Later responses of a former coordinator to this member do not count.
            self.generations.insert(member, generation + 1);
        }
    }
}
