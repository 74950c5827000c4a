//! Administration: creates, changes and describes topics.

use super::{Admin, AdminError, RETRY_DELAY, differences::Differences, expect_done, is_unsupported};
use crate::{LookupError, Topic};
use highwater_protocol::{
    api::PatchTopic,
    api::{AlterTopic, Code, CreateTopic, DeleteRecords, ErrorCode, Message, Metadata, Refused, TopicMetadata},
    clock,
    types::queue_options::keep_other_queue_options,
    types::{
        TopicId, TopicName, TopicPartition,
        settings::{Setting, TopicSettings as _, parse_queue_setting, stored_value},
    },
};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Time that the nodes get to learn the leaders of new partitions.
const NEW_LEADERS_TIMEOUT: Duration = Duration::from_secs(5);

/// Topics that this client has just created or grown, oldest first. Leaders are not part of the versioned metadata, so
/// a node can know such a topic without its leaders, although the node that made the change has waited for them.
#[derive(Default)]
pub(crate) struct NewPartitions(Mutex<VecDeque<(Instant, TopicName)>>);

impl NewPartitions {
    fn record(&self, topic: &TopicName) {
        let now = clock::now();
        let mut topics = self.0.lock();
        while topics.front().is_some_and(|(until, _)| *until <= now) {
            topics.pop_front();
        }
        topics.push_back((now + NEW_LEADERS_TIMEOUT, topic.clone()));
    }

    /// Whether the metadata lacks a leader that its node may not have heard of yet.
    fn lacks_leader(&self, topic: &TopicMetadata) -> bool {
        let now = clock::now();
        topic.partitions.iter().any(|partition| partition.leader.is_none() && !partition.offline)
            && self.0.lock().iter().any(|(until, name)| *name == topic.name && now < *until)
    }
}

/// Topic to be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    name: TopicName,
    partitions: u32,
    replication_factor: u32,
    settings: Vec<(String, String)>,
    must_match: bool,
}

impl NewTopic {
    /// Starts the description of a topic with this name, and with the cluster's defaults for partitions, replicas and
    /// settings.
    pub fn new(name: TopicName) -> Self {
        Self { name, partitions: 0, replication_factor: 0, settings: Vec::new(), must_match: false }
    }

    /// Sets the number of partitions.
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.partitions = partitions;
        self
    }

    /// Sets the number of replicas of each partition.
    pub fn replication_factor(mut self, replication_factor: u32) -> Self {
        self.replication_factor = replication_factor;
        self
    }

    /// Sets how long records are kept: the setting `retention.ms`.
    pub fn retention(self, time: Duration) -> Self {
        let ms = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.with(Setting::RetentionMs(Some(ms.unsigned_abs())))
    }

    /// Adds a setting, e.g. `retention.ms`.
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.push((name.into(), value.into()));
        self
    }

    /// Makes [`Admin::ensure_topic`] fail if the topic exists with other settings, instead of logging a warning.
    pub fn must_match(mut self) -> Self {
        self.must_match = true;
        self
    }

    /// Compares what this description sets with an existing topic.
    fn compare(&self, existing: &Topic) -> Differences {
        let mut differences = Differences::default();
        let counts = [
            ("partitions", existing.partitions, self.partitions),
            ("replication_factor", existing.replication_factor, self.replication_factor),
        ];
        for (name, existing, wanted) in counts.into_iter().filter(|(.., wanted)| *wanted > 0) {
            differences.compare(name, Some(existing), Some(wanted));
        }

        for (name, value) in &self.settings {
            let queue = parse_queue_setting(name, value);
            match queue.and_then(|(group, wanted)| Some((existing.settings.queue(&group)?, wanted))) {
                Some((existing, wanted)) => differences.compare_queue(&format!("{name} "), &existing, &wanted),
                None => differences.compare(
                    name,
                    existing.settings.value_of(name),
                    Some(&stored_value(name, value.clone())),
                ),
            }
        }
        differences
    }

    /// Adds a typed setting.
    #[doc(hidden)]
    pub fn with(mut self, setting: Setting<'_>) -> Self {
        self.settings.push(setting.entry());
        self
    }
}

/// The result of [`Admin::ensure_topic`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ensured {
    /// The topic as it is now. One that existed may differ from the description.
    pub topic: Arc<Topic>,
    /// Whether this call created the topic.
    pub created: bool,
    /// Each setting of the description that the existing topic does not have, as in `partitions is 1, not 3`.
    pub differences: Vec<String>,
}

impl Admin {
    /// Creates a topic unless it exists; returns when it can be used. An existing topic stays as it is, so that a
    /// service that restarts does not undo an operator's changes. Any number of processes may call this at once, and
    /// a client that may not create topics succeeds if the topic exists.
    ///
    /// Settings that differ from the description are logged as a warning, and listed in the result.
    ///
    /// # Errors
    /// Those of [`create_topic`](Self::create_topic). That the topic exists is an error only if its settings differ and
    /// [must match](NewTopic::must_match).
    pub async fn ensure_topic(&self, topic: NewTopic) -> highwater_protocol::Result<Ensured> {
        // The lookup of a missing topic waits for lagging nodes, so creating is tried first.
        let name = topic.name.clone();
        self.client.cluster.revalidate_topics(std::slice::from_ref(&name)).await;
        let existing = match self.create_topic(topic.clone()).await {
            Ok(topic) => return Ok(Ensured { topic, created: true, differences: Vec::new() }),
            Err(error) if error.code() == Some(Code::TopicExists) => self.wait_for_topic(name).await?,
            Err(error) if error.code() == Some(Code::Denied) => {
                self.client.cluster.topic(&name).await.map_err(|_| error)?
            }
            Err(error) => return Err(error.into()),
        };
        let differences = topic.compare(&existing).report(&format!("topic {}", topic.name), topic.must_match)?;
        Ok(Ensured { topic: existing, created: false, differences })
    }

    /// Creates a topic; returns when it can be used.
    ///
    /// # Errors
    /// - [`AdminError::Request`] if no node responds or the request is rejected, for example with
    ///   [`Code::TopicExists`].
    /// - [`AdminError::Lookup`] if the topic was created but could not be looked up afterwards.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<Arc<Topic>, AdminError> {
        let NewTopic { name, partitions, replication_factor, settings, must_match: _ } = topic;
        let mut id_bytes = [0; 16];
        id_bytes[..8].copy_from_slice(&self.client.host.random_u64().to_le_bytes());
        id_bytes[8..].copy_from_slice(&self.client.host.random_u64().to_le_bytes());

        // The id makes the request idempotent: a retry after a lost response does not fail with `TopicExists`.
        let id = Some(TopicId::from_random(id_bytes));

        let request = CreateTopic { name: name.clone(), id, partitions, replication_factor, settings };
        self.client.cluster.submit(request).await?;
        self.client.new_partitions.record(&name);
        Ok(self.wait_for_topic(name).await?)
    }

    /// Looks up a topic that was just created, and retries until the request timeout: nodes that lag behind or have
    /// restarted may not know the topic yet.
    pub(super) async fn wait_for_topic(&self, topic: TopicName) -> Result<Arc<Topic>, LookupError> {
        let started = clock::now();
        loop {
            match self.client.cluster.topic(&topic).await {
                Err(LookupError::UnknownTopic { .. }) if started.elapsed() < self.client.request_timeout => {}
                Err(LookupError::UnknownTopic { .. }) => {
                    let why = "the topic was created, but no reachable node has its metadata yet".into();
                    return Err(LookupError::Unreachable { topic, why });
                }
                found => return found,
            }
        }
    }

    /// Deletes the records of a partition below the offset `before`, also those that a work queue has not settled.
    ///
    /// # Errors
    /// Fails if the offset is beyond the partition's end, or the topic is a mirror or is only compacted.
    pub async fn delete_records(&self, name: &TopicName, partition: u32, before: u64) -> Result<(), AdminError> {
        let topic = self.describe_topic(name).await?;
        if !self.client.cluster.has_topic(topic.id) {
            self.client.cluster.refresh().await?;
        }
        let request = DeleteRecords { topic: topic.id, partition, offset: before };
        let at = TopicPartition { topic: topic.id, partition };
        let mut leader = crate::backup::Leader::new(self, name, at);
        if partition as usize >= topic.partitions.len() {
            let message = format!("the topic has {} partitions, numbered from 0", topic.partitions.len());
            return Err(leader.rejected(Refused::new(Code::BadRequest, message)));
        }
        leader.call(request.into()).await.map(drop)
    }

    /// Changes settings of a topic; a value of `None` resets a setting to its default. Also grows the topic to
    /// `partitions` partitions, unless that number is 0.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected, for example because the topic
    /// does not exist or a setting is invalid.
    pub async fn alter_topic(
        &self,
        name: &TopicName,
        settings: Vec<(String, Option<String>)>,
        partitions: u32,
    ) -> Result<(), AdminError> {
        self.change_topic(name, partitions, AlterTopic { name: name.clone(), settings, partitions }.into()).await
    }

    /// Like [`alter_topic`](Self::alter_topic), but an existing queue keeps the options that its new value does not
    /// name. `NAME=` restores the default of an option.
    ///
    /// # Errors
    /// The same as for [`alter_topic`](Self::alter_topic).
    pub async fn patch_topic(
        &self,
        name: &TopicName,
        mut settings: Vec<(String, Option<String>)>,
        partitions: u32,
    ) -> Result<(), AdminError> {
        let changes = AlterTopic { name: name.clone(), settings: settings.clone(), partitions };
        match self.change_topic(name, partitions, PatchTopic { changes }.into()).await {
            // Nodes before 0.1.3 can only replace a queue.
            Err(AdminError::Request(error)) if is_unsupported(&error) => {
                keep_other_queue_options(self.describe_topic(name).await?.settings.as_slice(), &mut settings);
                self.alter_topic(name, settings, partitions).await
            }
            result => result,
        }
    }

    async fn change_topic(&self, name: &TopicName, partitions: u32, request: Message) -> Result<(), AdminError> {
        let frame = self.client.cluster.call_mutating(request).await?;
        self.client.cluster.request_refresh();
        if partitions > 0 {
            self.client.new_partitions.record(name);
        }
        expect_done("AlterTopic", &frame)
    }

    /// Describes all topics, sorted by name.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if the metadata request fails.
    pub async fn topics(&self) -> Result<Vec<TopicMetadata>, AdminError> {
        self.fetch_metadata(None).await
    }

    /// Describes a topic: partitions, leaders, replicas, settings.
    ///
    /// # Errors
    /// - [`AdminError::Lookup`] if the topic does not exist or could not be looked up.
    /// - [`AdminError::Request`] if the metadata request fails.
    pub async fn describe_topic(&self, name: &TopicName) -> Result<TopicMetadata, AdminError> {
        // A node that lags behind may not know the topic: the client's own lookup also tries other nodes.
        let cached = self.client.cluster.topic(name).await?;
        let found = self.fetch_metadata(Some(vec![name.clone()])).await?.into_iter().next();
        let found = found.ok_or_else(|| LookupError::UnknownTopic { topic: name.clone() })?;
        if found.id != cached.id || found.partitions.len() > cached.partitions as usize {
            // The topic was created again or has grown, and the next requests need its leaders. They repeat a refresh
            // that fails.
            let _ = self.client.cluster.refresh().await;
        }
        Ok(found)
    }

    /// Fails if the ACLs hide topics of this name from the client. Call it before concluding that a topic does not
    /// exist because [`topics`](Self::topics) lacks it.
    #[doc(hidden)]
    pub async fn ensure_not_hidden(&self, name: &TopicName) -> Result<(), AdminError> {
        // Unlike metadata, a health report is denied openly, whether or not the topic exists.
        match self.topic_health(name).await {
            Err(error) if error.error_code() == Some(ErrorCode::TOPIC_DENIED) => Err(error),
            _ => Ok(()),
        }
    }

    /// Requests topic metadata until a response is at least as new as this client's own view; after the request
    /// timeout, returns the last response.
    #[doc(hidden)]
    pub async fn fetch_metadata(&self, topics: Option<Vec<TopicName>>) -> Result<Vec<TopicMetadata>, AdminError> {
        let cluster = &self.client.cluster;
        let started = clock::now();
        loop {
            let response = cluster.query(Metadata { topics: topics.clone(), ..Metadata::default() }).await?;
            let is_current = response.version >= self.version_min()
                && !response.topics.iter().any(|topic| self.client.new_partitions.lacks_leader(topic));
            if is_current || started.elapsed() >= self.client.request_timeout {
                let mut topics = response.topics;
                topics.sort_by(|a, b| a.name.cmp(&b.name));
                return Ok(topics);
            }

            // The next request goes to another node.
            cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`describe_topic`](Self::describe_topic), but with the leaders that `node` knows, if it knows the topic.
    #[doc(hidden)]
    pub async fn describe_topic_at(
        &self,
        node: highwater_protocol::types::NodeId,
        name: &TopicName,
    ) -> Result<TopicMetadata, AdminError> {
        self.client.cluster.topic(name).await?;
        let request = Metadata { topics: Some(vec![name.clone()]), ..Metadata::default() };
        if let Ok(mut response) = self.client.cluster.query_node(node, request, self.client.request_timeout).await
            && response.version >= self.client.cluster.version()
            && let Some(topic) = response.topics.pop()
        {
            return Ok(topic);
        }
        self.describe_topic(name).await
    }
}
