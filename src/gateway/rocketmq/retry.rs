//! The failed messages of Remoting consumers: copies them to their consumer group's retry or dead-letter topic.
//!
//! **Invariants**
//! - The first failure creates these topics, so a consumer group that never fails costs no Raft group.
//! - Each copy has the headers of a work queue's dead letter, by which `highwater dlq` and `highwater why` find it.

use super::{
    Context, Error, access, groups,
    message::{Message, property},
    names::{self, Target},
    publish::{self, Published, TOPIC_BATCH_BYTES},
};
use highwater_broker::operations::dead_letter_topic_settings;
use highwater_client::{NewTopic, Topic};
use highwater_protocol::types::{
    DEAD_LETTER_HEADER_PREFIX, GroupName, TopicName,
    settings::{Setting, TopicSettings as _},
};
use std::sync::Arc;

/// The delay level of a first retry, unless the consumer chooses one. Each further retry takes the next level.
const FIRST_DELAY_LEVEL: u32 = 3;
const REASON_FAILED: &str = "the RocketMQ consumer failed, and no retry was left";
const REASON_REJECTED: &str = "the RocketMQ consumer gave up on the message";

/// Stores a message that its consumer has failed to process. A negative `delay_level` makes it a dead letter at once,
/// and 0 selects the default delay. Call [`set_origin`] or [`ensure_origin`] first.
pub(super) async fn send_back(
    context: &Context,
    group: &GroupName,
    mut message: Message,
    delay_level: i32,
    retries_max: Option<i32>,
) -> Result<Published, Error> {
    let retries = message.reconsume_times;
    message.reconsume_times = retries.saturating_add(1);
    let Ok(level) = u32::try_from(delay_level) else {
        return dead_letter(context, group, message, REASON_REJECTED).await;
    };

    if retries >= retry_limit(context, group, retries_max).await? {
        return dead_letter(context, group, message, REASON_FAILED).await;
    }
    let level = if level == 0 { FIRST_DELAY_LEVEL.saturating_add(retries) } else { level };
    retry(context, group, message, level).await
}

/// Stores a message that a client has sent to a retry topic: an orderly consumer after its last attempt, or any
/// consumer whose send-back has failed. The client has already counted the failure.
pub(super) async fn resend(
    context: &Context,
    group: &GroupName,
    mut message: Message,
    delay_level: i32,
    retries_max: Option<i32>,
) -> Result<Published, Error> {
    if let Some(topic) = consumed_topic(context, group, &message) {
        ensure_origin(&mut message, group, &topic);
    }

    let level = u32::try_from(delay_level).unwrap_or(0);
    // Older orderly consumers do not count the last failure, which shows in the level that they derive from the count.
    if retries_max.is_some() && level.checked_sub(FIRST_DELAY_LEVEL) == Some(message.reconsume_times) {
        message.reconsume_times = message.reconsume_times.saturating_add(1);
    }

    match message.reconsume_times > retry_limit(context, group, retries_max).await? {
        true => dead_letter(context, group, message, REASON_FAILED).await,
        false => retry(context, group, message, level).await,
    }
}

/// Records the position at which a consumer group has first read a message, in place of any earlier history.
pub(super) fn set_origin(message: &mut Message, group: &GroupName, topic: &TopicName, position: Option<(u32, u64)>) {
    for name in ["partition", "offset", "attempts", "reason", "first-ms", "last-ms", "lost"] {
        message.properties.remove(&history_header(name));
    }

    message.properties.set(property::RETRY_TOPIC, names::topic_name(topic));
    set_history(message, "topic", topic);
    set_history(message, "group", group);
    if let Some((partition, offset)) = position {
        set_history(message, "partition", &partition);
        set_history(message, "offset", &offset);
    }
}

/// Records the topic from which a consumer group has read a message, unless an earlier failure in it has done so.
pub(super) fn ensure_origin(message: &mut Message, group: &GroupName, topic: &TopicName) {
    if message.properties.get(&history_header("group")) != Some(group.as_str()) {
        set_origin(message, group, topic, None);
    }
}

/// Looks up the topic of a target, and creates it if it is a consumer group's retry or dead-letter topic.
pub(super) async fn ensure_topic(context: &Context, target: &Target) -> Result<Arc<Topic>, Error> {
    let name = target.stored_topic()?;
    let (Target::Retry(group) | Target::DeadLetters(group)) = target else {
        return publish::find_topic(context, &name, None).await;
    };

    if context.broker().topic_id(name.as_str()).is_none() {
        let new_topic = publish::new_topic(name.clone(), 1);
        let new_topic = if matches!(target, Target::DeadLetters(_)) { for_dead_letters(new_topic) } else { new_topic };
        Box::pin(access::node_client_for_group(context, group, None)?.admin().ensure_topic(new_topic)).await?;
    }

    let topic = publish::find_topic(context, &name, None).await?;
    if topic.settings.max_batch_bytes().is_some() {
        return Ok(topic);
    }

    // A work queue creates its dead-letter topic with the default limit.
    let limit = vec![Setting::MaxBatchBytes(TOPIC_BATCH_BYTES).change()];
    Box::pin(async {
        access::node_client_for_group(context, group, None)?.admin().alter_topic(&name, limit, 0).await?;
        Ok(context.producer().current_topic(&name).await?)
    })
    .await
}

/// Adds the settings that a work queue gives its dead-letter topic.
fn for_dead_letters(topic: NewTopic) -> NewTopic {
    dead_letter_topic_settings().into_iter().fold(topic, |topic, (name, value)| topic.setting(name, value))
}

async fn retry(context: &Context, group: &GroupName, mut message: Message, level: u32) -> Result<Published, Error> {
    let topic = ensure_topic(context, &Target::Retry(group.clone())).await?;
    let now_ms = context.env().now_ms();
    record_failure(&mut message, now_ms);
    if level > 0 {
        message.properties.set(property::DELAY_LEVEL, level.to_string());
    }

    let deliver_at_ms = (level > 0).then(|| now_ms + publish::level_delay_ms(level));
    publish::publish(context, &topic.name, Some(0), vec![message], deliver_at_ms).await
}

async fn dead_letter(
    context: &Context,
    group: &GroupName,
    mut message: Message,
    reason: &str,
) -> Result<Published, Error> {
    // A replay for this consumer group alone goes through its retry topic.
    ensure_topic(context, &Target::Retry(group.clone())).await?;
    let topic = ensure_topic(context, &Target::DeadLetters(group.clone())).await?;

    record_failure(&mut message, context.env().now_ms());
    set_history(&mut message, "reason", &reason);
    publish::publish(context, &topic.name, Some(0), vec![message], None).await
}

/// Returns the limit that the client has requested, or else that of its consumer group.
async fn retry_limit(context: &Context, group: &GroupName, requested: Option<i32>) -> Result<u32, Error> {
    match requested.and_then(|retries| u32::try_from(retries).ok()) {
        Some(retries) => Ok(retries),
        None => Ok(Box::pin(groups::settings(context, group)).await?.retries_max),
    }
}

/// Returns the topic that a resent message names as its source. Orderly consumers leave out their namespace.
fn consumed_topic(context: &Context, group: &GroupName, message: &Message) -> Option<TopicName> {
    let stored_topic = |name: &str| names::topic(name).and_then(|target| target.stored_topic()).ok();
    let name = message.properties.get(property::RETRY_TOPIC)?;

    let group = names::group_name(group);
    let in_namespace = group.split_once('%').and_then(|(namespace, _)| stored_topic(&format!("{namespace}%{name}")));
    in_namespace.filter(|topic| context.broker().topic_id(topic.as_str()).is_some()).or_else(|| stored_topic(name))
}

fn record_failure(message: &mut Message, now_ms: u64) {
    // An application that sends a dead letter again would otherwise repeat the delay of its last retry.
    message.properties.remove(property::DELAY_LEVEL);
    if message.properties.get(&history_header("first-ms")).is_none() {
        set_history(message, "first-ms", &now_ms);
    }
    let attempts = message.reconsume_times;
    set_history(message, "attempts", &attempts);
    set_history(message, "last-ms", &now_ms);
}

fn set_history(message: &mut Message, name: &str, value: &dyn ToString) {
    message.properties.set(&history_header(name), value.to_string());
}

fn history_header(name: &str) -> String {
    format!("{DEAD_LETTER_HEADER_PREFIX}{name}")
}
