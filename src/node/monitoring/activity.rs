//! Turns the rounds of the queue monitor into the intervals of the console's charts.
//!
//! A queue's counters are replicated, so its traffic is their growth between two rounds of one leader. A node that
//! gains or loses a leadership marks the topic and its queues as partial for one interval, which charts show as a gap.
//! So does a node whose replica knows no leader, because no node may report that partition's backlog.

use highwater_broker::metrics::ActivityMetrics;
use highwater_protocol::{
    api::{QueueActivity, QueuePartition},
    construct,
    types::{TopicId, TopicPartition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// What one round has seen of this node's partitions.
#[derive(Default)]
pub(super) struct Round {
    /// Whether this node leads each of them.
    is_led: BTreeMap<TopicPartition, bool>,
    /// By partition and queue id; `None` if the partition did not respond, or has no leader.
    queues: BTreeMap<(TopicPartition, u64), Option<Counts>>,
}

#[derive(Clone, Copy)]
struct Counts {
    accepted: u64,
    dead: u64,
    unsettled: u64,
}

impl Round {
    pub(super) fn add_partition(&mut self, partition: TopicPartition, is_led: bool) {
        self.is_led.insert(partition, is_led);
    }

    /// Notes the ids of queues whose figures are unknown unless they are added.
    pub(super) fn expect_queues(&mut self, partition: TopicPartition, queues: impl Iterator<Item = u64>) {
        self.queues.extend(queues.map(|queue| ((partition, queue), None)));
    }

    pub(super) fn add_queue(&mut self, partition: TopicPartition, queue: u64, state: &QueuePartition) {
        let counts = Counts { accepted: state.accepted, dead: state.dead, unsettled: state.unsettled };
        self.queues.insert((partition, queue), Some(counts));
    }

    /// Makes all queues partial in the interval that follows this round.
    pub(super) fn forget_counts(&mut self) {
        self.queues.values_mut().for_each(|counts| *counts = None);
    }

    /// Publishes the interval from the end of the previous round to `now`. The next round starts after `pause`.
    pub(super) fn publish(
        &self,
        (then, previous): &(Instant, Self),
        now: Instant,
        pause: Duration,
        metrics: &ActivityMetrics,
    ) {
        let mut led = 0;
        let mut moved = BTreeSet::new();
        for (partition, was_led) in &previous.is_led {
            let is_led = self.is_led.get(partition) == Some(&true);
            led += u64::from(is_led && *was_led);
            moved.extend((is_led != *was_led).then_some(partition.topic));
        }
        let length = now.saturating_duration_since(*then);
        metrics.end_interval(length, pause + pause / 2, led, &moved, self.queues_since(previous));
    }

    fn queues_since(&self, previous: &Self) -> Vec<QueueActivity> {
        let lost = previous.queues.keys().filter(|key| !self.queues.contains_key(*key)).map(|key| (key, &None));
        let mut queues = BTreeMap::<(TopicId, u64), QueueActivity>::new();
        for (key @ (partition, queue), new) in self.queues.iter().chain(lost) {
            let idle = || construct!(QueueActivity { topic: partition.topic, queue: *queue });
            let activity = queues.entry((partition.topic, *queue)).or_insert_with(idle);
            let Some((new, old)) = new.zip(previous.queues.get(key).copied().flatten()) else {
                activity.is_partial = true;
                continue;
            };
            activity.accepted += new.accepted.saturating_sub(old.accepted);
            activity.dead_lettered += new.dead.saturating_sub(old.dead);
            activity.unsettled += new.unsettled;
        }
        queues.into_values().filter(|it| it.is_partial || it.accepted + it.dead_lettered + it.unsettled > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a round that has seen queue 1 with these numbers of accepted records in these partitions.
    fn round(accepted: &[(u32, u64)]) -> Round {
        let mut round = Round::default();
        for &(partition, accepted) in accepted {
            let state = QueuePartition { accepted, ..QueuePartition::default() };
            round.add_queue(TopicPartition { topic: TopicId([1; 16]), partition }, 1, &state);
        }
        round
    }

    #[test]
    fn queue_activity_is_the_growth_of_its_counters_and_partial_when_a_leadership_moves() {
        let since_first = |second: &[(u32, u64)]| -> Vec<_> {
            let queues = round(second).queues_since(&round(&[(0, 10), (1, 20)]));
            queues.iter().map(|queue| (queue.accepted, queue.is_partial)).collect()
        };
        assert_eq!(since_first(&[(0, 11), (1, 22)]), [(3, false)]);
        assert_eq!(since_first(&[(0, 10), (1, 20)]), []);
        assert_eq!(since_first(&[(0, 11)]), [(1, true)]);
        assert_eq!(since_first(&[(0, 11), (1, 20), (2, 5_000)]), [(1, true)]);
    }

    #[test]
    fn queue_activity_is_partial_for_as_long_as_a_partition_has_no_leader() {
        let leaderless = || {
            let mut round = round(&[(0, 10)]);
            round.expect_queues(TopicPartition { topic: TopicId([1; 16]), partition: 1 }, std::iter::once(1));
            round
        };
        let queues = leaderless().queues_since(&leaderless());
        assert!(matches!(&queues[..], [queue] if queue.is_partial));
    }
}
