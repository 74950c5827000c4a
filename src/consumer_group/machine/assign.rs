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
    wants: &BTreeMap<MemberId, BTreeSet<TopicId>>,
    partitions: &BTreeMap<TopicId, u32>,
    previous: &Assignment,
) -> Assignment {
    let mut shares = Shares::new(wants);
    let mut free = Vec::new();
    for (topic, count) in partitions {
        for partition in (0..*count).map(|partition| TopicPartition { topic: *topic, partition }) {
            match previous.get(&partition).and_then(|member| wants.get_key_value(member)) {
                Some((member, topics)) if topics.contains(topic) => shares.give(partition, member),
                _ => free.push(partition),
            }
        }
    }

    for partition in free {
        if let Some((_, member)) = shares.emptiest(partition.topic) {
            shares.give(partition, member);
        }
    }

    while let Some((partition, from, to)) = shares.next_move(previous) {
        shares.take(partition, from);
        shares.give(partition, to);
    }

    let mut assignment = Assignment::new();
    for (member, held) in shares.held {
        assignment.extend(held.into_iter().map(|partition| (partition, member.clone())));
    }
    assignment
}

struct Shares<'a> {
    wants: &'a BTreeMap<MemberId, BTreeSet<TopicId>>,
    held: BTreeMap<&'a MemberId, BTreeSet<TopicPartition>>,
    /// The members with their numbers of partitions, fewest first.
    loads: BTreeSet<(usize, &'a MemberId)>,
    /// Each topic's subscribers with their numbers of partitions, fewest first.
    wanting: BTreeMap<TopicId, BTreeSet<(usize, &'a MemberId)>>,
}

impl<'a> Shares<'a> {
    fn new(wants: &'a BTreeMap<MemberId, BTreeSet<TopicId>>) -> Self {
        let mut wanting: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (member, topics) in wants {
            for topic in topics {
                wanting.entry(*topic).or_default().insert((0, member));
            }
        }

        let held = wants.keys().map(|member| (member, BTreeSet::new())).collect();
        let loads = wants.keys().map(|member| (0, member)).collect();
        Self { wants, held, loads, wanting }
    }

    fn emptiest(&self, topic: TopicId) -> Option<(usize, &'a MemberId)> {
        self.wanting.get(&topic)?.first().copied()
    }

    fn give(&mut self, partition: TopicPartition, member: &'a MemberId) {
        self.change(member, |held| held.insert(partition));
    }

    fn take(&mut self, partition: TopicPartition, member: &'a MemberId) {
        self.change(member, |held| held.remove(&partition));
    }

    fn change(&mut self, member: &'a MemberId, change: impl FnOnce(&mut BTreeSet<TopicPartition>) -> bool) {
        let held = self.held.get_mut(member).expect("every member has a partition set");
        let before = held.len();
        assert!(change(held), "only a free partition can be assigned, and only a held one unassigned");
        let after = held.len();

        let moved = |set: &mut BTreeSet<(usize, &'a MemberId)>| {
            set.remove(&(before, member));
            set.insert((after, member));
        };
        moved(&mut self.loads);
        for topic in &self.wants[member] {
            self.wanting.get_mut(topic).map(moved);
        }
    }

    fn next_move(&self, previous: &Assignment) -> Option<(TopicPartition, &'a MemberId, &'a MemberId)> {
        self.loads.iter().rev().find_map(|(load, from)| {
            let held = &self.held[from];
            let better = |topic: &&TopicId| self.emptiest(**topic).is_some_and(|(least, _)| least + 2 <= *load);
            let gives = |topic: &TopicId| {
                let of_topic = || {
                    let at = |partition| TopicPartition { topic: *topic, partition };
                    held.range(at(0)..=at(u32::MAX)).rev().copied()
                };
                of_topic().find(|partition| previous.get(partition) != Some(from)).or_else(|| of_topic().next())
            };

            let partition = self.wants[*from].iter().filter(better).find_map(gives)?;
            self.emptiest(partition.topic).map(|(_, to)| (partition, *from, to))
        })
    }
}
