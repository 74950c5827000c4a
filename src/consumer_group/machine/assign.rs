//! Partition assignment: a pure function of subscriptions, partitions and the previous assignment.
//!
//! 1. A partition stays with its member, if that member still subscribes to the topic.
//! 2. A free partition goes to the topic's subscriber that has the fewest partitions.
//! 3. While a member has at least two partitions more than another subscriber of one of its topics, a partition moves,
//!    from the most loaded member to the least loaded. Each move lowers the sum of the squared loads, so this step
//!    terminates.
//!
//! Members with equal subscriptions end up within one partition of each other, with no more moves than balance needs: a
//! member gives up partitions only while above its final share, and receives them only while below it.

use crate::types::{MemberId, TopicId, TopicPartition};
use std::collections::{BTreeMap, BTreeSet};

type Assignment = BTreeMap<TopicPartition, MemberId>;

/// Assigns each topic's partitions to its subscribers. `subscriptions` holds each member's topics, `partitions` each
/// topic's partition count.
pub fn assign(
    subscriptions: &BTreeMap<MemberId, BTreeSet<TopicId>>,
    partitions: &BTreeMap<TopicId, u32>,
    previous: &Assignment,
) -> Assignment {
    let mut assignor = Assignor::new(subscriptions);
    let mut unassigned = Vec::new();
    for (topic, count) in partitions {
        for partition in (0..*count).map(|partition| TopicPartition { topic: *topic, partition }) {
            match previous.get(&partition).and_then(|member| subscriptions.get_key_value(member)) {
                Some((member, topics)) if topics.contains(topic) => assignor.assign_to(partition, member),
                _ => unassigned.push(partition),
            }
        }
    }

    for partition in unassigned {
        if let Some((_, member)) = assignor.least_loaded(partition.topic) {
            assignor.assign_to(partition, member);
        }
    }

    while let Some((partition, from, to)) = assignor.next_move(previous) {
        assignor.unassign_from(partition, from);
        assignor.assign_to(partition, to);
    }

    let mut assignment = Assignment::new();
    for (member, held) in assignor.held {
        assignment.extend(held.into_iter().map(|partition| (partition, member.clone())));
    }
    assignment
}

struct Assignor<'a> {
    subscriptions: &'a BTreeMap<MemberId, BTreeSet<TopicId>>,
    held: BTreeMap<&'a MemberId, BTreeSet<TopicPartition>>,
    /// The members with their numbers of partitions, fewest first.
    loads: BTreeSet<(usize, &'a MemberId)>,
    /// Each topic's subscribers with their numbers of partitions, fewest first.
    subscribers: BTreeMap<TopicId, BTreeSet<(usize, &'a MemberId)>>,
}

impl<'a> Assignor<'a> {
    fn new(subscriptions: &'a BTreeMap<MemberId, BTreeSet<TopicId>>) -> Self {
        let mut subscribers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (member, topics) in subscriptions {
            for topic in topics {
                subscribers.entry(*topic).or_default().insert((0, member));
            }
        }

        let held = subscriptions.keys().map(|member| (member, BTreeSet::new())).collect();
        let loads = subscriptions.keys().map(|member| (0, member)).collect();
        Self { subscriptions, held, loads, subscribers }
    }

    fn least_loaded(&self, topic: TopicId) -> Option<(usize, &'a MemberId)> {
        self.subscribers.get(&topic)?.first().copied()
    }

    fn assign_to(&mut self, partition: TopicPartition, member: &'a MemberId) {
        self.update_member(member, |held| held.insert(partition));
    }

    fn unassign_from(&mut self, partition: TopicPartition, member: &'a MemberId) {
        self.update_member(member, |held| held.remove(&partition));
    }

    fn update_member(&mut self, member: &'a MemberId, change: impl FnOnce(&mut BTreeSet<TopicPartition>) -> bool) {
        let held = self.held.get_mut(member).expect("every member has a partition set");
        let before = held.len();
        assert!(change(held), "cannot assign a partition to a member twice, or unassign one that it does not hold");
        let after = held.len();

        let update_load = |set: &mut BTreeSet<(usize, &'a MemberId)>| {
            set.remove(&(before, member));
            set.insert((after, member));
        };
        update_load(&mut self.loads);
        for topic in &self.subscriptions[member] {
            self.subscribers.get_mut(topic).map(update_load);
        }
    }

    fn next_move(&self, previous: &Assignment) -> Option<(TopicPartition, &'a MemberId, &'a MemberId)> {
        self.loads.iter().rev().find_map(|(load, from)| {
            let held = &self.held[from];
            let is_imbalanced =
                |topic: &&TopicId| self.least_loaded(**topic).is_some_and(|(min_load, _)| min_load + 2 <= *load);
            let pick_partition = |topic: &TopicId| {
                let of_topic = || {
                    let at = |partition| TopicPartition { topic: *topic, partition };
                    held.range(at(0)..=at(u32::MAX)).rev().copied()
                };
                of_topic().find(|partition| previous.get(partition) != Some(from)).or_else(|| of_topic().next())
            };

            let partition = self.subscriptions[*from].iter().filter(is_imbalanced).find_map(pick_partition)?;
            self.least_loaded(partition.topic).map(|(_, to)| (partition, *from, to))
        })
    }
}
