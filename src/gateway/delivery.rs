//! Deliveries of records that a gateway has not received through a client.

use highwater_client::Delivery;
use highwater_protocol::{batch::Record, types::TopicName};

/// Wraps a record without copying it. `attempt` counts from 1.
pub(crate) fn to_delivery(topic: TopicName, partition: u32, record: Record, attempt: u32) -> Delivery {
    let Record { offset, timestamp, key, value, headers } = record;
    let redelivered = attempt > 1;
    Delivery { topic, partition, offset, timestamp, key, value, headers, leader_epoch: 0, attempt, redelivered }
}
