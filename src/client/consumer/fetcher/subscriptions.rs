//! Opens and closes a listener's subscriptions, so that each of its partitions is in one at its leader.
//!
//! A subscription is a stream on which a node pushes records within a credit, the number of records and bytes that it
//! may send.

use super::Fetcher;
use crate::{
    connection::cluster::Route,
    consumer::{cursors::FetchTarget, push},
    stats::Counters,
};
use highwater_protocol::types::{NodeId, TopicPartition};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of subscriptions at one node. Each takes a stream and a share of the credit, and each partition that
/// is added later opens another subscription. At the limit, a single new subscription replaces them all.
const SUBSCRIPTIONS_PER_NODE_MAX: usize = 4;

impl Fetcher {
    pub(super) fn update_subscriptions(&mut self, by_node: &BTreeMap<NodeId, Vec<(FetchTarget, Route)>>) {
        let needed: BTreeMap<_, _> = by_node
            .iter()
            .flat_map(|(node, targets)| {
                targets.iter().map(|(target, r)| (target.partition, (*node, target.version, *r)))
            })
            .collect();

        let mut covered = BTreeSet::new();
        for subscription in self.subscriptions.values_mut() {
            let is_needed = |partition: &TopicPartition, version: &u64| {
                needed.get(partition).is_some_and(|(node, v, _)| *node == subscription.node && v == version)
            };
            let (retained, removed): (Vec<_>, Vec<_>) =
                subscription.partitions.iter().partition(|(p, v)| is_needed(p, v));
            let removed: Vec<_> = removed.into_iter().map(|(partition, _)| *partition).collect();
            covered.extend(retained.into_iter().map(|(partition, _)| *partition));
            if !removed.is_empty() {
                subscription.remove_partitions(&removed);
            }
        }

        self.subscriptions.retain(|id, subscription| {
            let is_active = !subscription.partitions.is_empty();
            if !is_active {
                self.shared.close_subscription_in_credit_ledgers(*id);
            }
            is_active
        });

        for (node, targets) in by_node {
            let mut uncovered: Vec<_> =
                targets.iter().filter(|(want, _)| !covered.contains(&want.partition)).copied().collect();
            if !uncovered.is_empty() {
                let at_node = self.subscriptions.iter().filter(|(_, subscription)| subscription.node == *node);
                let at_node: Vec<u64> = at_node.map(|(id, _)| *id).collect();
                if at_node.len() >= SUBSCRIPTIONS_PER_NODE_MAX {
                    for id in at_node {
                        self.subscriptions.remove(&id);
                        self.shared.close_subscription_in_credit_ledgers(id);
                    }
                    uncovered.clone_from(targets);
                }

                let id = self.next_id;
                self.next_id += 1;
                Counters::increment(&self.shared.inner.counters.subscriptions);
                self.shared.add_subscription_to_credit_ledgers(id);
                let subscription =
                    push::subscribe(id, *node, uncovered, self.shared.clone(), self.subscription_events.0.clone());
                self.subscriptions.insert(id, subscription);
            }
        }

        // Free credit is granted first, so that the search for a subscription with too much sees the final shares.
        self.shared.grant_credit(&self.subscriptions);
        if let Some(id) = self.shared.find_idle_subscription_with_excess_credit() {
            self.subscriptions.remove(&id);
            self.shared.close_subscription_in_credit_ledgers(id);
            self.update_subscriptions(by_node);
        }
    }

    pub(super) fn handle_subscription_event(&mut self, event: push::SubscriptionEvent) {
        match event {
            push::SubscriptionEvent::PartitionRemoved { id, partition } => {
                if let Some(subscription) = self.subscriptions.get_mut(&id) {
                    subscription.partitions.remove(&partition);
                }
            }
            push::SubscriptionEvent::Closed { id, error } => {
                if let Some(subscription) = self.subscriptions.remove(&id) {
                    self.shared.close_subscription_in_credit_ledgers(id);
                    for (partition, version) in &subscription.partitions {
                        self.shared.report_rejected_login(*partition, *version, &error);
                    }
                    self.handle_node_failure(subscription.node, &error);
                }
            }
        }
    }
}
