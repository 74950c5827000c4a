//! Checks Kafka's consumer groups and share groups, and JMS subscriptions: each gets every record until it settles it.

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, Subscription, SubscriptionEvent};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut published = Vec::new();
    let mut received = BTreeSet::new();
    let mut received_as_first = BTreeSet::new();
    let mut settled_at = BTreeMap::new();
    let mut owners = BTreeMap::new();

    for event in events {
        let EventKind::Subscription(subscription) = &event.kind else { continue };
        match subscription {
            SubscriptionEvent::Published(record) => published.push(*record),
            &SubscriptionEvent::Received { by, record, requested_at, is_first } => {
                let mut report = |kind| {
                    let text = format!("{by:?} received offset {} again at {} µs", record.1, event.at);
                    anomalies.push(anomaly(kind, record.0, text));
                };
                received.insert((by, record));
                if settled_at.get(&(by, record)).is_some_and(|at| *at < requested_at) {
                    report("settled then received");
                }
                if is_first && !received_as_first.insert((by, record)) {
                    report("delivery not counted");
                }
            }
            &SubscriptionEvent::Settled(by, record) => drop(settled_at.entry((by, record)).or_insert(event.at)),
            SubscriptionEvent::Owns(partitions) => {
                owners.retain(|_, owner| *owner != event.process);
                for partition in partitions {
                    if let Some(other) = owners.insert(*partition, event.process) {
                        let text = format!("members {other} and {} both own it at {} µs", event.process, event.at);
                        anomalies.push(anomaly("two owners", *partition, text));
                    }
                }
            }
        }
    }

    for by in Subscription::ALL {
        let mut missed = published.iter().filter(|record| !received.contains(&(by, **record)));
        if let Some((partition, offset)) = missed.next() {
            let text = format!("{by:?} never received offset {offset}, and {} later records", missed.count());
            anomalies.push(anomaly("subscription missed", *partition, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;
    use SubscriptionEvent::*;

    fn received(by: Subscription, requested_at: u64, is_first: bool) -> SubscriptionEvent {
        Received { by, record: (0, 7), requested_at, is_first }
    }

    #[test]
    fn checker_finds_each_fault_of_a_subscription_and_accepts_counted_repeats() {
        let settled = Settled(Subscription::Jms, (0, 7));
        let cases: [(&[SubscriptionEvent], &[&str]); 6] = [
            (&[received(Subscription::Jms, 20, false), Owns(vec![0]), Owns(vec![1])], &[]),
            (
                &[
                    settled.clone(),
                    received(Subscription::Jms, 5, false),
                    received(Subscription::ShareGroup, 20, false),
                ],
                &[],
            ),
            (&[settled, received(Subscription::Jms, 20, false)], &["settled then received"]),
            (&[received(Subscription::ShareGroup, 20, true)], &["delivery not counted"]),
            (&[Owns(vec![0, 1]), Owns(vec![1])], &["two owners"]),
            (&[Published((0, 8))], &["subscription missed"; 3]),
        ];
        for (events, expected) in cases {
            let start = [Published((0, 7))].into_iter().chain(Subscription::ALL.map(|by| received(by, 0, true)));
            let mut history = History::default();
            for (process, event) in (1..).zip(start.chain(events.iter().cloned())) {
                history.push(10, process, EventKind::Subscription(event));
            }

            let mut anomalies = Vec::new();
            check(&history.events, &mut anomalies);
            assert_eq!(Vec::from_iter(anomalies.iter().map(|anomaly| anomaly.kind)), expected, "{events:?}");
        }
    }
}
