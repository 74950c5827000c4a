//! Administration of work queues: creates, describes and purges them.
//!
//! A work queue leases each record of a topic to one worker of a group, and again after each failed attempt. A record
//! is settled once it has left the queue: accepted by a worker, dead-lettered, expired or purged.

use super::{Admin, AdminError, admin::differences::Differences};
use crate::connection::{cluster::Route, requests::TypedRequest as _};
use highwater_protocol::{
    api::{Code, DescribeQueue, PurgeQueue, QueueDetails, QueuePartition, Refused},
    clock, construct,
    filter::Filter,
    types::{
        GroupName, Position, QueueConfig, QueueMode, QueueSpec, TopicName, TopicPartition,
        settings::{Setting, TopicSettings as _},
    },
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

/// Delay before a request to a leader is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Description of a work queue to be created: a group whose workers get the records of the given topics one by one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewQueue {
    group: GroupName,
    topics: Vec<TopicName>,
    config: QueueConfig,
    must_match: bool,
}

impl NewQueue {
    /// Describes a queue with the defaults: five attempts per record, a lease of 30 s, and a backoff of 1 s that
    /// doubles. The queue starts at the earliest record of each partition.
    pub fn new(group: GroupName, topics: impl IntoIterator<Item = TopicName>) -> Self {
        Self { group, topics: topics.into_iter().collect(), config: QueueConfig::default(), must_match: false }
    }

    /// Sets the number of failed attempts after which a record goes to the dead-letter topic.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.config.spec.attempts_max = attempts;
        self
    }

    /// Sets how long a worker may keep a record without renewing its lease.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.config.spec.lease_ms = to_millis(lease);
        self
    }

    /// Sets the delay before a record is delivered again after its first failure; the delay doubles with each further
    /// failure.
    pub fn backoff(mut self, delay: Duration) -> Self {
        self.config.spec.backoff_ms = to_millis(delay);
        self
    }

    /// Sets the age at which an unsettled record expires.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.config.spec.ttl_ms = Some(to_millis(ttl));
        self
    }

    /// Sets the ordering mode, which decides which records may be worked on at the same time.
    pub fn mode(mut self, mode: QueueMode) -> Self {
        self.config.spec.mode = mode;
        self
    }

    /// Sets where the queue starts in each partition: at the earliest record, at the next record to be produced, or at
    /// an offset.
    pub fn start(mut self, start: Position) -> Self {
        self.config.spec.start = start;
        self
    }

    /// Sets the dead-letter topic. Default: `TOPIC.GROUP.dead`.
    pub fn dead_letter(mut self, topic: TopicName) -> Self {
        self.config.spec.dead_letter = Some(topic);
        self
    }

    /// Sets the time limit of one attempt at a record, from 100 ms to a year. A job that exceeds it fails. Default: no
    /// limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.timeout_ms = Some(to_millis(timeout));
        self
    }

    /// Makes the queue deliver records of a higher [priority](super::Record::priority) first.
    pub fn priorities(mut self) -> Self {
        self.config.has_priorities = true;
        self
    }

    /// Restricts the queue to the records whose headers match the filter. It skips all other records.
    pub fn filter(mut self, filter: Filter) -> Self {
        self.config.filter = Some(filter.to_string());
        self
    }

    /// Makes [`Admin::ensure_queue`] fail if the queue exists with other options, instead of logging a warning. All
    /// options but the start are compared, also those that are left at their defaults.
    pub fn must_match(mut self) -> Self {
        self.must_match = true;
        self
    }

    /// Returns the name and value of the topic setting that creates this queue, for
    /// [`NewTopic::setting`](super::NewTopic::setting).
    pub fn setting(&self) -> (String, String) {
        Setting::Queue(&self.group, &self.config).entry()
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// State of a work queue in one partition, with the partition's topic and number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueState {
    /// Name of the partition's topic.
    pub topic: TopicName,
    /// Number of the partition.
    pub partition: u32,
    /// State of the queue in this partition.
    pub state: QueuePartition,
}

/// What [`Admin::inspect_queue`] reports, beside the state of the queue in every partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueQuery {
    partition: Option<u32>,
    record_offset: Option<u64>,
    filter: String,
    with_settled: bool,
}

impl QueueQuery {
    /// Asks only for this partition of each topic, so that the other partitions need no leader.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Also asks for the state of the record at this offset.
    pub fn record(mut self, offset: u64) -> Self {
        self.record_offset = Some(offset);
        self
    }

    /// Also asks for the number of unsettled records that a worker's filter matches: [`QueueDetails::matching`].
    pub fn filter(mut self, filter: &Filter) -> Self {
        self.filter = filter.to_string();
        self
    }

    /// Also asks for the settled records after the oldest unsettled one.
    #[doc(hidden)]
    pub fn with_settled(mut self) -> Self {
        self.with_settled = true;
        self
    }
}

/// Derives the details from the state alone, for a leader of an older release, which reports none.
fn estimate_details(state: &QueuePartition) -> QueueDetails {
    let not_ready = state.leased.saturating_add(state.failed).saturating_add(state.dying);
    let pause = (!state.stuck.is_empty()).then(|| state.stuck.clone());
    construct!(QueueDetails {
        ready: state.unsettled.saturating_sub(not_ready),
        delayed: state.failed,
        pauses: pause.into_iter().collect(),
        ..QueueDetails::default()
    })
}

fn partition_not_found(topic: &TopicName, partition: u32, partitions: u32) -> AdminError {
    let message =
        format!("partition {partition} not found: the topic has partitions 0 to {}", partitions.saturating_sub(1));
    AdminError::partition(topic, partition, Refused::new(Code::UnknownPartition, message))
}

impl Admin {
    /// Creates the work queue in each of its topics, unless that topic already has a queue for the group. Existing
    /// queues are left unchanged, and options that differ from the description are logged as a warning.
    ///
    /// # Errors
    /// The same as for [`describe_topic`](Self::describe_topic) and [`alter_topic`](Self::alter_topic). Queues that
    /// were created before the error remain. [`Code::BadSetting`] names the options that differ, if they
    /// [must match](NewQueue::must_match).
    pub async fn ensure_queue(&self, queue: NewQueue) -> Result<(), AdminError> {
        for topic in &queue.topics {
            let metadata = self.describe_topic(topic).await?;
            if !metadata.settings.has_queue(&queue.group) {
                self.alter_topic(topic, vec![Setting::Queue(&queue.group, &queue.config).change()], 0).await?;
            } else if let Some(existing) = metadata.settings.queue(&queue.group) {
                let mut differences = Differences::default();
                differences.compare_queue("", &existing, &queue.config);
                differences.report(&format!("queue {} of topic {topic}", queue.group), queue.must_match)?;
            }
        }
        Ok(())
    }

    /// Returns the topics that have a work queue for the group, each with the settings of that queue.
    ///
    /// # Errors
    /// The same as for [`topics`](Self::topics).
    pub async fn queues_of(&self, group: &GroupName) -> Result<BTreeMap<TopicName, QueueSpec>, AdminError> {
        let queue_of = |topic: super::TopicMetadata| {
            let spec = topic.settings.queue(group)?.spec;
            Some((topic.name, spec))
        };
        Ok(self.topics().await?.into_iter().filter_map(queue_of).collect())
    }

    /// Describes a work queue in each partition of these topics; with `record`, also the state of the record at that
    /// offset.
    ///
    /// # Errors
    /// - [`AdminError::Partition`] if a leader rejects the request, for example because the queue does not exist.
    /// - [`AdminError::NoLeader`] if a partition has no reachable leader within the request timeout.
    /// - The errors of [`describe_topic`](Self::describe_topic).
    pub async fn describe_queue(
        &self,
        group: &GroupName,
        topics: &[TopicName],
        record: Option<u64>,
    ) -> Result<Vec<QueueState>, AdminError> {
        let query = QueueQuery { record_offset: record, ..QueueQuery::default() };
        Ok(self.inspect_queue(group, topics, query).await?.into_iter().map(|(state, _)| state).collect())
    }

    /// Removes ranges of offsets, each `first .. end`, from a work queue: no worker gets those records any more. They
    /// stay in the topic. Returns the number removed.
    ///
    /// # Errors
    /// - [`AdminError::Lookup`] if the topic does not exist or could not be looked up.
    /// - [`AdminError::Partition`] if the partition does not exist.
    /// - [`AdminError::NoLeader`] if the partition has no reachable leader within the request timeout.
    /// - [`AdminError::Request`] if the leader rejects the request, or the request times out; after a timeout the
    ///   records may still be removed.
    pub async fn purge_queue(
        &self,
        group: &GroupName,
        topic: &TopicName,
        partition: u32,
        records: Vec<(u64, u64)>,
    ) -> Result<u64, AdminError> {
        self.remove_from_queue(group, topic, partition, records, false).await
    }

    pub(super) async fn remove_from_queue(
        &self,
        group: &GroupName,
        topic: &TopicName,
        partition: u32,
        records: Vec<(u64, u64)>,
        cancel: bool,
    ) -> Result<u64, AdminError> {
        let metadata = self.client().cluster.topic_with_partition(topic, partition).await?;
        if partition >= metadata.partitions {
            return Err(partition_not_found(topic, partition, metadata.partitions));
        }

        let at = TopicPartition { topic: metadata.id, partition };
        let purge = PurgeQueue {
            group: group.clone(),
            topic: at.topic,
            partition,
            ranges: records,
            keep_pending_dead_letters: cancel,
            is_commit: false,
        };
        let frame = self.call_leader(topic, at, purge.into()).await?;
        Ok(PurgeQueue::response_from("the partition leader", frame.message)?.records)
    }

    /// Like [`describe_queue`](Self::describe_queue), and also reports what the records of each partition wait for and
    /// which workers hold them. From a leader of an older release, the details have only the numbers of ready and
    /// delayed records and the reason why dead-lettering is blocked.
    ///
    /// # Errors
    /// The same as for [`describe_queue`](Self::describe_queue); [`AdminError::Partition`] also if the query names a
    /// partition that does not exist.
    pub async fn inspect_queue(
        &self,
        group: &GroupName,
        topics: &[TopicName],
        query: QueueQuery,
    ) -> Result<Vec<(QueueState, QueueDetails)>, AdminError> {
        let mut described = Vec::new();
        for name in topics {
            described.push(self.describe_topic(name).await?);
        }
        self.inspect_queue_in(group, &described, query).await
    }

    /// Like [`inspect_queue`](Self::inspect_queue), for topics whose metadata the caller has already fetched.
    #[doc(hidden)]
    pub async fn inspect_queue_in(
        &self,
        group: &GroupName,
        topics: &[super::TopicMetadata],
        query: QueueQuery,
    ) -> Result<Vec<(QueueState, QueueDetails)>, AdminError> {
        let client = self.client();
        let mut pending = BTreeMap::new();
        for topic in topics {
            let name = &topic.name;
            let count = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
            let partitions = match query.partition {
                Some(partition) if partition >= count => return Err(partition_not_found(name, partition, count)),
                Some(partition) => partition..partition + 1,
                None => 0..count,
            };
            pending.extend(partitions.map(|partition| (TopicPartition { topic: topic.id, partition }, name.clone())));
        }

        let started = clock::now();
        let mut found = Vec::new();
        let mut last_error = String::from("no leader is known");
        while !pending.is_empty() {
            let mut by_node: BTreeMap<_, Vec<(TopicPartition, Route)>> = BTreeMap::new();
            for partition in pending.keys() {
                if let Some(route) = client.cluster.route(*partition) {
                    by_node.entry(route.node).or_default().push((*partition, route));
                }
            }

            for (node, routes) in by_node {
                let partitions = routes.iter().map(|(it, _)| (it.topic, it.partition)).collect();
                let request = DescribeQueue {
                    group: group.clone(),
                    partitions,
                    record_offset: query.record_offset,
                    with_settled: query.with_settled,
                    filter: query.filter.clone(),
                };
                let described = match client.cluster.call(node, request, client.request_timeout).await {
                    Ok(frame) => DescribeQueue::response_from(format_args!("node {node}"), frame.message)?,
                    Err(error) => {
                        last_error = error.to_string();
                        continue;
                    }
                };

                let mut details = described.details.into_iter();
                for ((partition, route), state) in routes.into_iter().zip(described.partitions) {
                    let details = details.next().unwrap_or_else(|| estimate_details(&state));
                    let Entry::Occupied(entry) = pending.entry(partition) else { continue };
                    match &state.refused {
                        None => {
                            let state = QueueState { topic: entry.remove(), partition: partition.partition, state };
                            found.push((state, details));
                        }
                        Some(rejection) if rejection.code.is_retriable() => {
                            last_error.clone_from(&rejection.message);
                            client.cluster.handle_rejection(partition, route, rejection);
                        }
                        Some(rejection) => {
                            return Err(AdminError::partition(entry.remove(), partition.partition, rejection.clone()));
                        }
                    }
                }
            }

            let Some((partition, topic)) = pending.first_key_value() else { break };
            if started.elapsed() >= client.request_timeout {
                return Err(AdminError::NoLeader {
                    topic: topic.to_string(),
                    partition: partition.partition,
                    why: last_error,
                });
            }

            client.cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }

        found.sort_by(|(a, _), (b, _)| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        Ok(found)
    }
}
