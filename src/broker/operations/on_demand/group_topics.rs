//! The retry and dead-letter topics of RocketMQ's consumer groups, and which of them gets a failed message.
//!
//! **Invariant:** such a topic names the source of a message before it gets its copy. The sources decide who may read
//! it.

use super::new_topic;
use crate::{
    Broker,
    controller::machine::Settings,
    operations::COMMAND_TIMEOUT,
    queue::{dead_letters, history},
};
use highwater_protocol::{
    api::{self, Code, Refused},
    batch::RecordHeader,
    limits::{self, KIB, MIB},
    types::{
        GroupName, QueueProtocol, TopicName,
        roles::TopicRole,
        security::Operation,
        settings::{MAX_BATCH_BYTES, Setting},
    },
};
use std::collections::BTreeSet;

/// The `max.batch.bytes` of the topics that RocketMQ's clients create: the largest body with its key and properties.
pub const ROCKETMQ_BATCH_BYTES: u32 = 4 * MIB + 256 * KIB;
const REASON_FAILED: &str = "the RocketMQ consumer failed, and no retry was left";
const REASON_REJECTED: &str = "the RocketMQ consumer gave up on the message";

/// A topic that belongs to a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupTopic {
    /// The messages that its Remoting consumers get again.
    Retries,
    /// The messages that its consumers have given up on.
    DeadLetters,
}

impl GroupTopic {
    fn name(self, group: &GroupName) -> Result<TopicName, Refused> {
        let name = if self == Self::Retries { group.retry_topic() } else { group.dead_letter_topic() };
        name.map_err(|error| Refused::new(Code::BadName, error.to_string()))
    }
}

/// Where the content of a failed message comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The node has read it from the log.
    Stored,
    /// The client has sent it, and so may have made it up.
    Sent,
}

impl Broker {
    /// Adds a consumer's failure to the headers of a message, and returns the topic that its copy goes to, which then
    /// exists. `attempts` includes this one, and a consumer that gives up has no `retries_max`.
    pub async fn route_failed_message(
        &self,
        group: &GroupName,
        (headers, content): (&mut Vec<RecordHeader>, Content),
        attempts: u32,
        retries_max: Option<u32>,
    ) -> Result<GroupTopic, Refused> {
        let reason = retries_max.map_or(Some(REASON_REJECTED), |max| (attempts > max).then_some(REASON_FAILED));
        let source = history::origin_topic(headers, group);
        // A dead letter needs it too: a replay for this consumer group alone goes through it.
        self.ensure_group_topic(group, GroupTopic::Retries, source.as_ref(), content).await?;
        if reason.is_some() {
            self.ensure_group_topic(group, GroupTopic::DeadLetters, source.as_ref(), content).await?;
        }

        history::add_failure(headers, attempts, reason, self.env.now_ms());
        Ok(if reason.is_some() { GroupTopic::DeadLetters } else { GroupTopic::Retries })
    }

    /// Prepares a topic of a consumer group for a message from `source`. Requires `Read` on the group and on all
    /// sources. Without an ACL that names the group, the first message also requires `Read` on all the group's topics,
    /// and content that the client has sent requires `Write` on them.
    pub async fn ensure_group_topic(
        &self,
        group: &GroupName,
        kind: GroupTopic,
        source: Option<&TopicName>,
        content: Content,
    ) -> Result<(), Refused> {
        self.check(Operation::Read, group.into())?;
        self.record_unknown_sources(group).await?;
        let name = kind.name(group)?;
        let existing = self.stored_topic(&name).ok().map(|topic| topic.settings);
        let known = existing.iter().flat_map(Settings::copy_sources);
        let mut sources: BTreeSet<TopicName> = known.filter_map(|source| source.parse().ok()).collect();
        // A name that a client has made up would lock the other members out.
        sources.extend(source.filter(|source| **source != name && self.stored_topic(source).is_ok()).cloned());

        // An ACL for all groups does not make its holder a member of this one.
        let is_member = self.is_named_reader_of(group);
        let others =
            if is_member || existing.is_some() { BTreeSet::new() } else { self.topics_read_by(group, &name).await? };
        for source in sources.union(&others) {
            self.check(Operation::Read, source.into())?;
            if content == Content::Sent && !is_member {
                self.check(Operation::Write, source.into())?;
            }
            if !is_member && !existing.as_ref().is_some_and(|it| it.holds_copies_of(source.as_str())) {
                self.check_locks_out_no_member(group, source.as_str())?;
            }
        }

        let is_complete = |settings: &Settings| sources.iter().all(|it| settings.holds_copies_of(it.as_str()));
        if !existing.as_ref().is_some_and(is_complete) && !self.records_sources().await {
            sources.clear();
        }
        let limit = Setting::MaxBatchBytes(ROCKETMQ_BATCH_BYTES);
        if existing.is_none() {
            let mut settings = match kind {
                GroupTopic::Retries => Vec::new(),
                GroupTopic::DeadLetters => dead_letters::topic_settings(QueueProtocol::RocketMq, 0),
            };
            settings.extend(sources.iter().map(Setting::CopyOf).chain([limit]).map(Setting::entry));
            self.add_topic(new_topic(&name, 1, settings)).await?;
        }

        // Another client may have created it first, and a work queue creates its dead-letter topic with the default
        // limit.
        let settings = self.stored_topic(&name)?.settings;
        let missing = sources.iter().filter(|source| !settings.holds_copies_of(source.as_str())).map(Setting::CopyOf);
        let changes: Vec<_> =
            missing.chain(settings.get(MAX_BATCH_BYTES).is_none().then_some(limit)).map(Setting::change).collect();
        if changes.is_empty() {
            return Ok(());
        }
        // The first source would open the records whose sources are unknown.
        self.check(Operation::Read, (&name).into())?;
        self.change_topic(api::AlterTopic { name, settings: changes, partitions: 0 }).await
    }

    /// Gives the topics of a consumer group that name no source, as those of earlier releases, the group's topics as
    /// their sources. It does nothing unless the caller may read the group.
    pub async fn record_unknown_sources(&self, group: &GroupName) -> Result<(), Refused> {
        if self.controller.feature_level() < limits::COPY_SOURCES_SINCE {
            return Ok(());
        }
        let lacks_sources = |name: &TopicName| {
            let settings = self.controller.with_metadata(|it| it.topics.get(name).map(|it| it.settings.clone()));
            let settings = settings.filter(|settings| TopicRole::stored(settings) != Some(TopicRole::Plain));
            settings.is_some_and(|it| it.copy_sources().next().is_none()) && self.may(Operation::Read, group.into())
        };

        let names = [group.retry_topic(), group.dead_letter_topic()].into_iter().flatten().filter(lacks_sources);
        for name in names.collect::<Vec<_>>() {
            let sources = self.topics_read_by(group, &name).await?;
            let settings: Vec<_> = sources.iter().map(|source| Setting::CopyOf(source).change()).collect();
            if !settings.is_empty() {
                self.alter_topic(api::AlterTopic { name, settings, partitions: 0 }).await?;
            }
        }
        Ok(())
    }

    /// Returns the topics from which a consumer group may copy messages to its topic `copy`.
    async fn topics_read_by(&self, group: &GroupName, copy: &TopicName) -> Result<BTreeSet<TopicName>, Refused> {
        let listed = self.node_client()?.topics_of(group).await.map_err(|error| {
            Refused::new(Code::NotReady, format!("failed to list the topics of consumer group {group}: {error}"))
        })?;
        let with_queue = self.queues_named(group).into_iter().map(|(topic, _)| topic);
        let is_own = |topic: &TopicName| topic == copy || group.retry_topic().as_ref() == Ok(topic);
        Ok(listed.into_iter().chain(with_queue).filter(|topic| !is_own(topic)).collect())
    }

    /// Whether topics can name their sources.
    async fn records_sources(&self) -> bool {
        self.controller.has_feature_level(limits::COPY_SOURCES_SINCE, COMMAND_TIMEOUT).await
    }
}
