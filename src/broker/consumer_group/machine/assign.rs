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

use highwater_protocol::types::{MemberId, TopicId, TopicPartition};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

type Assignment = BTreeMap<TopicPartition, MemberId>;

/// Assigns each topic's partitions to its subscribers. `subscriptions` holds each member's topics, `partitions` each
/// topic's partition count.
pub fn assign(
    subscriptions: &BTreeMap<MemberId, BTreeSet<TopicId>>,
    partitions: &BTreeMap<TopicId, u32>,
    previous: &Assignment,
) -> Assignment {
    let mut assignor = Assignor::new(subscriptions, previous);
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

    while let Some((held, from, to)) = assignor.next_move() {
        assignor.update_member(from, |partitions| partitions.remove(&held));
        assignor.assign_to(held.partition(), to);
    }

    let mut assignment = Assignment::new();
    for (member, load) in assignor.members {
        assignment.extend(load.held.into_iter().map(|held| (held.partition(), member.clone())));
    }
    assignment
}

/// A member's partition. Of those of one topic, the greatest is the one that the member gives up first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Held {
    topic: TopicId,
    /// Whether the previous assignment has the partition at another member, or at none.
    is_new: bool,
    index: u32,
}

impl Held {
    fn partition(self) -> TopicPartition {
        TopicPartition { topic: self.topic, partition: self.index }
    }
}

#[derive(Default)]
struct MemberLoad {
    held: BTreeSet<Held>,
    /// The member's places in [`Assignor::audiences`].
    audiences: Vec<usize>,
}

/// Members with their numbers of partitions, fewest first.
type Loads<'a> = BTreeSet<(usize, &'a MemberId)>;

struct Assignor<'a> {
    previous: &'a Assignment,
    members: BTreeMap<&'a MemberId, MemberLoad>,
    loads: Loads<'a>,
    /// The distinct sets of subscribers. Topics share them, so that a change of load does not cost a step per topic.
    audiences: Vec<Loads<'a>>,
    /// Each topic's place in `audiences`.
    audience_of: BTreeMap<TopicId, usize>,
}

impl<'a> Assignor<'a> {
    fn new(subscriptions: &'a BTreeMap<MemberId, BTreeSet<TopicId>>, previous: &'a Assignment) -> Self {
        let mut subscribers: BTreeMap<TopicId, Vec<&'a MemberId>> = BTreeMap::new();
        for (member, topics) in subscriptions {
            for topic in topics {
                subscribers.entry(*topic).or_default().push(member);
            }
        }
        let mut subscribers: Vec<(TopicId, Vec<&'a MemberId>)> = subscribers.into_iter().collect();
        subscribers.sort_unstable_by(|one, other| one.1.cmp(&other.1));

        let mut assignor = Self {
            previous,
            members: subscriptions.keys().map(|member| (member, MemberLoad::default())).collect(),
            loads: subscriptions.keys().map(|member| (0, member)).collect(),
            audiences: Vec::new(),
            audience_of: BTreeMap::new(),
        };
        for (place, topics) in subscribers.chunk_by(|one, next| one.1 == next.1).enumerate() {
            let audience = &topics[0].1;
            assignor.audience_of.extend(topics.iter().map(|(topic, _)| (*topic, place)));
            assignor.audiences.push(audience.iter().map(|member| (0, *member)).collect());
            for member in audience {
                assignor.members.entry(*member).or_default().audiences.push(place);
            }
        }
        assignor
    }

    fn least_loaded(&self, topic: TopicId) -> Option<(usize, &'a MemberId)> {
        self.audiences[*self.audience_of.get(&topic)?].first().copied()
    }

    fn assign_to(&mut self, partition: TopicPartition, member: &'a MemberId) {
        let is_new = self.previous.get(&partition) != Some(member);
        self.update_member(member, |held| {
            held.insert(Held { topic: partition.topic, is_new, index: partition.partition })
        });
    }

    fn update_member(&mut self, member: &'a MemberId, change: impl FnOnce(&mut BTreeSet<Held>) -> bool) {
        let MemberLoad { held, audiences } = self.members.get_mut(member).expect("every member has a partition set");
        let before = held.len();
        assert!(change(held), "cannot assign a partition to a member twice, or unassign one that it does not hold");
        let after = held.len();

        let update_load = |loads: &mut Loads<'a>| {
            loads.remove(&(before, member));
            loads.insert((after, member));
        };
        update_load(&mut self.loads);
        for place in audiences.iter() {
            update_load(&mut self.audiences[*place]);
        }
    }

    fn next_move(&self) -> Option<(Held, &'a MemberId, &'a MemberId)> {
        let lowest = self.loads.first()?.0;
        for &(load, from) in self.loads.iter().rev().take_while(|(load, _)| lowest + 2 <= *load) {
            let held = &self.members[from].held;
            let mut next = held.first();
            while let Some(&Held { topic, .. }) = next {
                let last = Held { topic, is_new: true, index: u32::MAX };
                match self.least_loaded(topic) {
                    Some((least, to)) if least + 2 <= load => {
                        return Some((*held.range(..=last).next_back()?, from, to));
                    }
                    _ => next = held.range((Bound::Excluded(last), Bound::Unbounded)).next(),
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignor_keeps_one_order_of_loads_for_all_topics_with_the_same_subscribers() {
        let partitions: BTreeMap<TopicId, u32> = (0..4_000_u128).map(|id| (TopicId(id.to_be_bytes()), 1)).collect();
        let topics: BTreeSet<TopicId> = partitions.keys().copied().collect();
        let [a, b] = ["a", "b"].map(|id| id.parse::<MemberId>().unwrap());
        let mut subscriptions = BTreeMap::from([(a, topics.clone())]);
        let previous = assign(&subscriptions, &partitions, &Assignment::new());

        subscriptions.insert(b.clone(), topics);
        assert_eq!(Assignor::new(&subscriptions, &previous).audiences.len(), 1);
        let next = assign(&subscriptions, &partitions, &previous);
        assert_eq!((next.len(), next.values().filter(|member| **member == b).count()), (4_000, 2_000));
    }
}
