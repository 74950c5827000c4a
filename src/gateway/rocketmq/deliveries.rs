//! The numbers of messages that this node has delivered to RocketMQ's consumers, from which tools show rates.
//!
//! **Invariant:** at most [`SUBSCRIPTIONS_MAX`] pairs of a group and a topic are kept. The total covers all pairs.

use highwater_protocol::types::{GroupName, TopicName};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The lengths of the periods in seconds: the last minute, hour and day.
pub(super) const PERIODS_S: [u32; 3] = [60, 3_600, 86_400];
/// Number of slots into which a period is divided.
const SLOTS: usize = 12;
/// Number of pairs at which the less recently used half is dropped. Each takes about 1 KiB.
const SUBSCRIPTIONS_MAX: usize = 8_192;

/// A number of messages for each of [`PERIODS_S`].
pub(super) type Sums = [u64; 3];

/// The counts of one node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Deliveries(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    total: Counter,
    by_subscription: BTreeMap<(GroupName, TopicName), Counter>,
}

#[derive(Clone, Copy, Default)]
struct Counter {
    updated_ms: u64,
    /// For each period, the slot of `updated_ms` and then the earlier ones. The period begins within the last one.
    slots: [[u64; SLOTS + 1]; 3],
}

impl Deliveries {
    pub(super) fn record(&self, group: &GroupName, topic: &TopicName, messages: usize, now_ms: u64) {
        if messages == 0 {
            return;
        }

        let State { total, by_subscription } = &mut *self.0.lock();
        // Once in each slot of the longest period, the pairs that have been idle for all of it are dropped.
        let [.., longest_slot_ms] = PERIODS_S.map(slot_ms);
        if now_ms / longest_slot_ms != total.updated_ms / longest_slot_ms {
            by_subscription.retain(|_, counter| counter.sums(now_ms) != Sums::default());
        }

        total.add(messages as u64, now_ms);
        by_subscription.entry((group.clone(), topic.clone())).or_default().add(messages as u64, now_ms);

        if by_subscription.len() >= SUBSCRIPTIONS_MAX {
            let mut times = Vec::from_iter(by_subscription.values().map(|counter| counter.updated_ms));
            let (_, median, _) = times.select_nth_unstable(SUBSCRIPTIONS_MAX / 2);
            by_subscription.retain(|_, counter| counter.updated_ms > *median);
        }
    }

    pub(super) fn total(&self, now_ms: u64) -> Sums {
        self.0.lock().total.sums(now_ms)
    }

    pub(super) fn of_group(&self, group: &GroupName, topics: Vec<TopicName>, now_ms: u64) -> Sums {
        let state = self.0.lock();
        let counters = topics.into_iter().filter_map(|topic| state.by_subscription.get(&(group.clone(), topic)));
        add_up(counters.map(|counter| counter.sums(now_ms)))
    }
}

impl Counter {
    fn add(&mut self, messages: u64, now_ms: u64) {
        for (slots, seconds) in self.slots.iter_mut().zip(PERIODS_S) {
            let passed = (now_ms / slot_ms(seconds)).saturating_sub(self.updated_ms / slot_ms(seconds));
            let passed = usize::try_from(passed).unwrap_or(usize::MAX).min(slots.len());
            slots.rotate_right(passed);
            slots[..passed].fill(0);
            slots[0] += messages;
        }
        self.updated_ms = now_ms;
    }

    /// Counts the oldest slot in proportion to its part of the period.
    fn sums(mut self, now_ms: u64) -> Sums {
        self.add(0, now_ms);
        std::array::from_fn(|period| {
            let [newer @ .., oldest] = self.slots[period];
            let length_ms = slot_ms(PERIODS_S[period]);
            newer.iter().sum::<u64>() + oldest.saturating_mul(length_ms - now_ms % length_ms) / length_ms
        })
    }
}

fn slot_ms(period_s: u32) -> u64 {
    u64::from(period_s) * 1_000 / SLOTS as u64
}

pub(super) fn add_up(sums: impl Iterator<Item = Sums>) -> Sums {
    sums.fold(Sums::default(), |total, sums| std::array::from_fn(|period| total[period].saturating_add(sums[period])))
}

/// Returns the messages per second of the last minute.
pub(super) fn rate(sums: Sums) -> f64 {
    sums[0] as f64 / f64::from(PERIODS_S[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_forget_a_subscription_that_was_idle_for_a_day() {
        let deliveries = Deliveries::default();
        for (group, hour) in [("idle", 0), ("recent", 4), ("active", 27)] {
            deliveries.record(&GroupName::from_static(group), &TopicName::from_static("orders"), 1, hour * 3_600_000);
        }

        let state = deliveries.0.lock();
        assert_eq!(Vec::from_iter(state.by_subscription.keys().map(|(group, _)| group.as_str())), ["active", "recent"]);
    }

    #[test]
    fn deliveries_keep_the_recently_used_subscriptions_and_the_whole_total() {
        let deliveries = Deliveries::default();
        let topic = TopicName::from_static("orders");
        let group = |number: u64| format!("g{number}").parse::<GroupName>().unwrap();
        for number in 0..20_000 {
            deliveries.record(&group(number), &topic, 1, number);
        }

        assert!(deliveries.0.lock().by_subscription.len() < SUBSCRIPTIONS_MAX);
        assert_eq!(deliveries.total(20_000), [20_000; 3]);
        assert_eq!(deliveries.of_group(&group(19_000), vec![topic], 20_000), [1; 3]);
    }
}
