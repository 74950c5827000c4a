//! Checks of consumer groups: each receives every record, redeliveries are marked, and no partition has two owners.

use super::{Anomaly, anomaly, facts::Facts};
use crate::chaos::history::{Event, Fact, Partition, What};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], facts: &Facts, found: &mut Vec<Anomaly>) {
    deliveries(events, facts, found);
    ownership(events, found);
}

fn deliveries(events: &[Event], facts: &Facts, found: &mut Vec<Anomaly>) {
    let mut given: BTreeMap<(u32, Partition), BTreeSet<u64>> = BTreeMap::new();
    for event in events {
        let What::Given { group, partition, offset, redelivered, .. } = event.what else { continue };
        let again = !given.entry((group, partition)).or_default().insert(offset);
        if again && !redelivered {
            let text = format!("consumer group {group} received offset {offset} again without the redelivery flag");
            found.push(anomaly("group unmarked", partition, text));
        }
    }

    let empty = BTreeSet::new();
    for group in &facts.groups {
        for (partition, log) in &facts.finals {
            let got = given.get(&(*group, *partition)).unwrap_or(&empty);
            if let Some(offset) = log.keys().find(|offset| !got.contains(offset)) {
                found.push(anomaly(
                    "group lost",
                    *partition,
                    format!("consumer group {group} never received offset {offset}"),
                ));
            }
        }
    }
}

/// Parses the partition number from `topic/partition`.
pub(super) fn number(place: &str) -> Partition {
    place.rsplit_once('/').and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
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
    told: BTreeMap<&'h str, u64>,
    /// Removals of members that were already processed, as log index and member: every replica reports each removal.
    gone: BTreeSet<(u64, &'h str)>,
    /// Number of partitions examined so far: a measure of this check's work, for the test that it scales linearly.
    looked: u64,
}

/// Checks that no partition has two owners; returns the number of partitions examined.
pub(super) fn ownership(events: &[Event], found: &mut Vec<Anomaly>) -> u64 {
    let mut groups: BTreeMap<&str, Ownership<'_>> = BTreeMap::new();
    for event in events {
        let What::Saw { fact, .. } = &event.what else { continue };
        match fact {
            Fact::Told { of, member, generation, partitions } => {
                let group = groups.entry(of).or_default();
                for (partition, other) in group.told(member, *generation, partitions) {
                    let text = format!(
                        "consumer group {of}: {member} was assigned {partition} in generation {generation} \
                         while {other} still owned it (at {} µs)",
                        event.at
                    );
                    found.push(anomaly("ownership overlaps", number(partition), text));
                }
            }
            Fact::Said { of, member, generation, partitions } => {
                groups.entry(of).or_default().said(member, *generation, partitions);
            }
            Fact::Gone { of, member, generation, index } => {
                groups.entry(of).or_default().gone(member, *generation, *index);
            }
            _ => {}
        }
    }

    groups.values().map(|group| group.looked).sum()
}

impl<'h> Ownership<'h> {
    /// Records an assignment; returns the partitions in it that another member holds, with that member.
    fn told(&mut self, member: &'h str, generation: u64, partitions: &'h str) -> Vec<(&'h str, &'h str)> {
        let newest = self.told.entry(member).or_default();
        // A stale assignment from a former coordinator: the member ignores older generations.
        if generation < *newest {
            return Vec::new();
        }
        *newest = generation;

        let named: BTreeSet<&str> = partitions.split_whitespace().collect();
        let held = self.held.entry(member).or_default();
        self.looked += (held.len() + named.len()) as u64;
        for (_, revoked) in held.iter_mut().filter(|(partition, _)| !named.contains(*partition)) {
            revoked.get_or_insert(generation);
        }

        let mut overlaps = Vec::new();
        for partition in named {
            let holders = self.holders.entry(partition).or_default();
            overlaps.extend(holders.iter().filter(|other| **other != member).map(|other| (partition, *other)));
            holders.insert(member);
            held.insert(partition, None);
        }
        overlaps
    }

    fn said(&mut self, member: &str, generation: u64, partitions: &str) {
        let named: BTreeSet<&str> = partitions.split_whitespace().collect();
        let Some(held) = self.held.get_mut(member) else { return };
        self.looked += (held.len() + named.len()) as u64;
        held.retain(|partition, revoked| {
            let gives_up = revoked.is_some_and(|revoked| generation >= revoked) && !named.contains(partition);
            if gives_up {
                self.holders.entry(partition).or_default().remove(member);
            }
            !gives_up
        });
    }

    fn gone(&mut self, member: &'h str, generation: u64, index: u64) {
        if self.gone.insert((index, member)) {
            let held = self.held.remove(member).unwrap_or_default();
            self.looked += held.len() as u64;
            for partition in held.keys() {
                self.holders.entry(partition).or_default().remove(member);
            }

            // Later responses of a former coordinator to this member do not count.
            self.told.insert(member, generation + 1);
        }
    }
}
