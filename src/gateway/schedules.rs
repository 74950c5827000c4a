//! The schedules in which delayed messages wait, for the gateways that create them on demand.

use crate::producer::{GatewayProducer, batch_bytes_max};
use highwater_broker::{Broker, operations::on_demand::Due};
use highwater_client::Topic;
use highwater_protocol::{
    Error, ErrorKind, Result,
    limits::{CLOCK_SKEW_MS_MAX, SCHEDULE_AHEAD_MS_MAX},
    types::settings::TopicSettings as _,
};
use std::sync::Arc;

/// Checks a message's delivery time. The leader would reject its whole batch, with the messages of other sends.
pub(super) fn check_delivery_time(at_ms: u64, now_ms: u64) -> Result<()> {
    // The leader's clock may be behind.
    if at_ms.saturating_sub(now_ms) <= SCHEDULE_AHEAD_MS_MAX - CLOCK_SKEW_MS_MAX {
        return Ok(());
    }
    let error = Error::new(ErrorKind::Invalid, format!("delivery time {at_ms} is more than ten years ahead"));
    Err(error.with_advice("use milliseconds since 1970"))
}

/// Returns a schedule of a topic, after creating or extending it if necessary. `broker` and `producer` are the caller's.
pub(super) async fn find(
    (broker, producer): (&Broker, &GatewayProducer),
    (topic, partition): (&Topic, Option<u32>),
    due: Due,
) -> Result<Arc<Topic>> {
    let name = if due == Due::AtTime { topic.name.scheduled_records_topic() } else { topic.name.half_messages_topic() };
    let name = name?;
    let is_usable = |schedule: &Arc<Topic>| {
        broker.topic_id(name.as_str()) == Some(schedule.id)
            && schedule.settings.has_schedule()
            && schedule.partitions >= topic.partitions
            && schedule.partitions > partition.unwrap_or(0)
            && batch_bytes_max(schedule) >= batch_bytes_max(topic)
    };
    if let Some(schedule) = producer.known_topic(&name).filter(is_usable) {
        return Ok(schedule);
    }

    Box::pin(broker.ensure_schedule(&topic.name, due)).await?;
    Ok(Box::pin(producer.current_topic(&name)).await?)
}
