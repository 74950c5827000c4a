//! Events of the workload in which a group of each protocol consumes one topic.

use super::Partition;
use serde::{Deserialize, Serialize};

/// A group of consumers that share the topic's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subscription {
    /// A group of Kafka's consumer protocol (KIP-848).
    ConsumerGroup,
    /// A Kafka share group.
    ShareGroup,
    /// A shared durable JMS subscription.
    Jms,
}

impl Subscription {
    /// All subscriptions, which exist before the first record is sent.
    pub const ALL: [Self; 3] = [Self::ConsumerGroup, Self::ShareGroup, Self::Jms];
}

/// An event on the topic of the subscriptions. A record is named by its partition and offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubscriptionEvent {
    /// A record was acknowledged.
    Published((Partition, u64)),
    /// A consumer has received a record.
    Received {
        /// The consumer's group.
        by: Subscription,
        /// The record.
        record: (Partition, u64),
        /// When the consumer asked for it, or for its position, in microseconds since the start of the run.
        requested_at: u64,
        /// Whether the record came with a delivery count of 1.
        is_first: bool,
    },
    /// A commit or an acknowledgement of a record was confirmed.
    Settled(Subscription, (Partition, u64)),
    /// A member of the consumer group now owns exactly these partitions.
    Owns(Vec<Partition>),
}
