//! The work queue that a consumer group has on each topic from which it receives, and its settings.

use crate::rocketmq::{
    Context, Error, ErrorKind, access,
    groups::{self, GroupSettings},
};
use highwater_client::{Admin, Topic};
use highwater_protocol::{
    api::TopicMetadata,
    types::{
        GroupName, Position, QUEUE_ATTEMPTS_MAX, QueueConfig, QueueMode, TopicName,
        security::Operation,
        settings::{Setting, TopicSettings as _, unset_queue},
    },
};
use std::sync::Arc;

/// The age up to which a topic's first message lets a new group start at the beginning, in milliseconds. RocketMQ does
/// that while the message is in memory, which hides the race between a new consumer and its producer.
const NEW_TOPIC_AGE_MS_MAX: u64 = 3_600_000;

/// Looks up a topic, after adding the group's queue to it if necessary.
pub(super) async fn find(context: &Context, group: &GroupName, name: &TopicName) -> Result<Arc<Topic>, Error> {
    if let Some((last_partition, true)) = context.broker().find_queue_topic(name, group) {
        return Ok(context.client().topic_with_id(name, last_partition).await?);
    }

    Box::pin(async {
        let admin = access::node_client_for_group(context, group, Some(name))?.admin();
        if !admin.describe_topic(name).await?.settings.has_queue(group) {
            let mut config = QueueConfig::default();
            configure(&mut config, &groups::settings(context, group).await?);
            config.spec.start = start_position(context, &admin, name).await?;
            // A group that consumes its own dead letters gets the default topic for further ones.
            config.spec.dead_letter = group.dead_letter_topic().ok().filter(|dead_letters| dead_letters != name);
            admin.alter_topic(name, vec![Setting::Queue(group, &config).change()], 0).await?;
        }
        Ok(context.producer().current_topic(name).await?)
    })
    .await
}

/// Gives the group's queues its new settings. Queues that RocketMQ's consumers did not create stay as they are.
pub async fn apply_settings(context: &Context, group: &GroupName, settings: &GroupSettings) -> Result<(), Error> {
    context.broker().check(Operation::AlterConfigs, group.into())?;
    let admin = context.node_client().admin();
    for (topic, before) in find_queues(context, group).await? {
        let mut config = before.clone();
        configure(&mut config, settings);
        if config != before {
            admin.alter_topic(&topic, vec![Setting::Queue(group, &config).change()], 0).await?;
        }
    }
    Ok(())
}

/// Removes the queues that RocketMQ's consumers of a group have created.
pub(in crate::rocketmq) async fn remove_queues(context: &Context, group: &GroupName) -> Result<(), Error> {
    context.broker().check(Operation::Delete, group.into())?;
    let admin = context.node_client().admin();
    for (topic, _) in find_queues(context, group).await? {
        admin.alter_topic(&topic, vec![unset_queue(group)], 0).await?;
    }
    Ok(())
}

/// Lists the queues that RocketMQ's consumers of a group have created. Fails if the caller may not describe one of their
/// topics: a change of the group must neither skip a queue nor reach into a hidden topic.
pub(in crate::rocketmq) async fn find_queues(
    context: &Context,
    group: &GroupName,
) -> Result<Vec<(TopicName, QueueConfig)>, Error> {
    let queues = queues_of(group, context.node_client().admin().topics().await?);
    if queues.iter().all(|(topic, _)| context.broker().may(Operation::Describe, topic.into())) {
        return Ok(queues);
    }
    let problem =
        format!("consumer group {group} receives from a topic that this user may not describe; ask for an ACL");
    Err(Error::new(ErrorKind::Denied, problem))
}

/// Lists the group's queues that have RocketMQ's dead-letter topic or are on it.
fn queues_of(group: &GroupName, topics: Vec<TopicMetadata>) -> Vec<(TopicName, QueueConfig)> {
    let Ok(dead_letters) = group.dead_letter_topic() else { return Vec::new() };
    let queues = topics.into_iter().filter_map(|topic| {
        let config = topic.settings.queue(group)?;
        (*config.spec.dead_letter.as_ref().unwrap_or(&topic.name) == dead_letters).then_some((topic.name, config))
    });
    queues.collect()
}

fn configure(config: &mut QueueConfig, settings: &GroupSettings) {
    config.spec.mode = if settings.fifo { QueueMode::Keyed } else { QueueMode::Any };
    config.spec.attempts_max = settings.retries_max.saturating_add(1).min(QUEUE_ATTEMPTS_MAX);
}

/// Returns the beginning if the topic still has all its messages and none is old, and otherwise the end.
async fn start_position(context: &Context, admin: &Admin, topic: &TopicName) -> Result<Position, Error> {
    let since_ms = context.env().now_ms().saturating_sub(NEW_TOPIC_AGE_MS_MAX);
    let first_recent = admin.list_offsets(topic, Position::Time(since_ms.cast_signed())).await?;
    Ok(if first_recent.values().all(|offset| *offset == 0) { Position::Earliest } else { Position::Latest })
}
