//! Administration: creates, changes and describes topics and consumer groups, and queries the state of the cluster.
//!
//! A consumer group's coordinator is the Raft group that stores its members and offsets. A cluster has a fixed number
//! of coordinators, which its consumer groups share.

use super::{
    ClientState, LookupError, RequestError,
    consumer::coordinator::Coordinator,
    error::{advice_for_code, reaction_for_code},
    pool::unexpected_response,
};
use crate::{
    advice::{Advice, Reaction},
    api::{
        AlterTopic, ClusterStatus, ClusterStatusAnswer, Code, CommitOffset, CreateTopic, DeleteGroup, DeleteTopic,
        DescribeGroup, ErrorCode, GroupDescription, GroupKind, GroupPartition, GroupSummary, ListGroups, ListOffsets,
        Message, Metadata, OffsetQuery, Refused, ResetGroup, TopicMetadata, TransferLeader,
    },
    clock,
    types::{Generation, GroupName, MemberId, NodeId, Position, TopicId, TopicName, TopicPartition},
    wire::Frame,
};
use futures_util::future::join_all;
use highwater_util::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Backoff between attempts to list offsets.
const LIST_OFFSETS_BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_millis(500));

/// Topic to be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    name: TopicName,
    partitions: u32,
    replication_factor: u32,
    settings: Vec<(String, String)>,
}

impl NewTopic {
    /// Starts the description of a topic with this name, and with the cluster's defaults for partitions, replicas and
    /// settings.
    pub fn new(name: TopicName) -> Self {
        Self { name, partitions: 0, replication_factor: 0, settings: Vec::new() }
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

    /// Adds a setting, e.g. `retention.ms`.
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.push((name.into(), value.into()));
        self
    }
}

/// Consumer groups of a cluster, from the coordinators that responded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupListing {
    /// Groups that were found, sorted by name.
    pub groups: Vec<GroupSummary>,
    /// Nodes that returned no list, each with its error. Groups whose coordinators these nodes lead are missing in
    /// `groups`.
    pub missing: BTreeMap<NodeId, RequestError>,
    /// Numbers (from 1) of the coordinators that have no responsive leader, according to a node that responded. Their
    /// groups are missing in `groups`, too.
    pub homes_missing: BTreeSet<u64>,
}

/// Description of a consumer group, with its lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDetails {
    /// Name of the group.
    pub group: GroupName,
    /// Kind of the group, which says how its members share the records.
    pub kind: GroupKind,
    /// Position at which the group starts in partitions without a committed offset.
    pub start: Position,
    /// Generation of the group: the number of its newest partition assignment.
    pub generation: Generation,
    /// Members with the topics that they subscribe to.
    pub members: Vec<(MemberId, Vec<TopicName>)>,
    /// Partitions with the group's offsets and lag.
    pub partitions: Vec<GroupLag>,
}

impl GroupDetails {
    /// Returns the total lag of all partitions, except those of deleted topics; `None` when the lag of any partition is
    /// unknown.
    pub fn lag(&self) -> Option<u64> {
        self.partitions.iter().filter(|partition| !partition.topic.is_empty()).map(|partition| partition.lag).sum()
    }
}

/// Offsets and lag of a consumer group in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLag {
    /// Id of the topic.
    pub topic_id: TopicId,
    /// Name of the topic; empty when the topic was deleted.
    pub topic: String,
    /// Number of the partition, from 0.
    pub partition: u32,
    /// Offset that the group has committed in this partition; absent when it has committed none.
    pub committed: Option<u64>,
    /// High watermark of the partition; absent when its leader did not respond.
    pub high_watermark: Option<u64>,
    /// Number of retained records between the committed offset and the high watermark; without a committed offset,
    /// counted from the group's start position, or for a group of Kafka clients from the earliest record. Absent when
    /// the offsets for it could not be looked up.
    pub lag: Option<u64>,
    /// Member that the partition is assigned to.
    pub member: Option<MemberId>,
}

/// Error of an administrative request.
///
/// This enum gains no variants. A new kind of failure is a new [`ErrorCode`] in [`Request`](Self::Request) or
/// [`Partition`](Self::Partition).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The topic could not be looked up.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The request was rejected, or got no response.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The partition has no reachable leader.
    #[error("no leader available for {topic}/{partition}: {why}")]
    NoLeader {
        /// Topic of the partition.
        topic: String,
        /// Number of the partition.
        partition: u32,
        /// Description of the last failed attempt to reach a leader.
        why: String,
    },
    /// The request was rejected for one partition.
    #[error("{topic}/{partition}: {}", refused.message)]
    Partition {
        /// Topic of the partition.
        topic: String,
        /// Number of the partition.
        partition: u32,
        /// Error returned by the partition's leader.
        refused: Refused,
    },
}

impl AdminError {
    /// Returns the class of [`error_code`](Self::error_code).
    pub fn code(&self) -> Option<Code> {
        self.error_code().map(ErrorCode::class)
    }

    /// Returns the broker's error code, or `None` if the error did not come from a broker.
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Request(error) => error.error_code(),
            Self::Partition { refused: rejection, .. } => Some(rejection.error_code()),
            Self::Lookup(LookupError::UnknownTopic { .. }) => Some(ErrorCode::UNKNOWN_TOPIC),
            Self::Lookup(LookupError::Unreachable { .. }) | Self::NoLeader { .. } => None,
        }
    }
}

impl Advice for AdminError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Lookup(error) => error.reaction(),
            Self::Request(error) => error.reaction(),
            Self::NoLeader { .. } => Reaction::Retry { after_ms: 500 },
            Self::Partition { refused: rejection, .. } => reaction_for_code(rejection.code),
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Lookup(error) => error.advice(),
            Self::Request(error) => error.advice(),
            Self::NoLeader { .. } => "restart enough nodes to restore a majority (highwater cluster status)".into(),
            Self::Partition { refused: rejection, .. } => advice_for_code(rejection.error_code()).into(),
        }
    }
}

/// Administers topics, consumer groups and the cluster.
#[derive(Clone)]
#[must_use = "an admin handle does nothing unless its methods are called"]
pub struct Admin {
    client: Arc<ClientState>,
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin").field("nodes", &self.client.cluster.nodes()).finish_non_exhaustive()
    }
}

impl Admin {
    pub(super) fn new(client: Arc<ClientState>) -> Self {
        Self { client }
    }

    pub(super) fn client(&self) -> &ClientState {
        &self.client
    }

    // ---- topics

    /// Creates a topic; returns when it can be used.
    ///
    /// # Errors
    /// - [`AdminError::Request`] if no node responds or the request is rejected, for example with
    ///   [`Code::TopicExists`].
    /// - [`AdminError::Lookup`] if the topic was created but could not be looked up afterwards.
    pub async fn create_topic(&self, topic: NewTopic) -> Result<Arc<super::Topic>, AdminError> {
        let NewTopic { name, partitions, replication_factor, settings } = topic;
        let mut id_bytes = [0; 16];
        id_bytes[..8].copy_from_slice(&self.client.host.random_u64().to_le_bytes());
        id_bytes[8..].copy_from_slice(&self.client.host.random_u64().to_le_bytes());

        // The id makes the request idempotent: a retry after a lost response does not fail with `TopicExists`.
        let id = Some(TopicId::from_random(id_bytes));

        let request = CreateTopic { name: name.clone(), id, partitions, replication_factor, settings };
        let frame = self.client.cluster.call_mutating(request).await?;
        let Message::TopicCreated(_) = frame.message else {
            return Err(unexpected_response_error("CreateTopic", &frame));
        };
        Ok(self.wait_for_topic(name).await?)
    }

    /// Looks up a topic that was just created, and retries until the request timeout: nodes that lag behind or have
    /// restarted may not know the topic yet.
    async fn wait_for_topic(&self, topic: TopicName) -> Result<Arc<super::Topic>, LookupError> {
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

    /// Deletes a topic with all its records; a topic that is created under the same name meanwhile stays.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected, for example with
    /// [`Code::UnknownTopic`].
    pub async fn delete_topic(&self, name: &TopicName) -> Result<(), AdminError> {
        let id = match self.describe_topic(name).await {
            Ok(topic) => Some(topic.id),
            // The node may lag behind and not know the topic yet.
            Err(_) => self.client.cluster.cached_topic(name).map(|topic| topic.id),
        };

        let response = self.client.cluster.call_mutating(DeleteTopic { name: name.clone(), id }).await;
        self.client.cluster.request_refresh();

        match response {
            Ok(frame) => expect_done("DeleteTopic", &frame),
            // An earlier attempt, whose response was lost, deleted it.
            Err(RequestError::Refused { refused: rejection })
                if id.is_some() && rejection.code == Code::UnknownTopic =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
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
        let frame = self.client.cluster.call_mutating(AlterTopic { name: name.clone(), settings, partitions }).await?;
        self.client.cluster.request_refresh();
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
        self.client.cluster.topic(name).await?;
        let found = self.fetch_metadata(Some(vec![name.clone()])).await?.into_iter().next();
        found.ok_or_else(|| LookupError::UnknownTopic { topic: name.clone() }.into())
    }

    /// Requests topic metadata until a response is at least as new as this client's own view; after the request
    /// timeout, returns the last response.
    async fn fetch_metadata(&self, topics: Option<Vec<TopicName>>) -> Result<Vec<TopicMetadata>, AdminError> {
        let cluster = &self.client.cluster;
        let started = clock::now();
        loop {
            let (_, frame) = cluster.call_any_node(Metadata { topics: topics.clone(), ..Metadata::default() }).await?;
            let Message::MetadataAnswer(response) = frame.message else {
                return Err(unexpected_response_error("Metadata", &frame));
            };
            if response.version >= cluster.version() || started.elapsed() >= self.client.request_timeout {
                let mut topics = response.topics;
                topics.sort_by(|a, b| a.name.cmp(&b.name));
                return Ok(topics);
            }

            // The next request goes to another node.
            cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Looks up the offset at a position in each partition of a topic. The offsets come from the leaders, so they are
    /// up to date.
    ///
    /// # Errors
    /// - [`AdminError::NoLeader`] if any partition has no reachable leader within the request timeout.
    /// - [`AdminError::Partition`] if a partition is offline or its leader rejects the request.
    /// - The errors of [`describe_topic`](Self::describe_topic).
    pub async fn list_offsets(&self, name: &TopicName, at: Position) -> Result<BTreeMap<u32, u64>, AdminError> {
        let (found, first_error) = self.topic_offsets(name, at).await?;
        first_error.map_or(Ok(found), Err)
    }

    /// Looks up offsets like [`list_offsets`](Self::list_offsets), but leaves out partitions whose leaders do not
    /// respond.
    ///
    /// # Errors
    /// The same as for [`describe_topic`](Self::describe_topic).
    pub async fn list_known_offsets(&self, name: &TopicName, at: Position) -> Result<BTreeMap<u32, u64>, AdminError> {
        Ok(self.topic_offsets(name, at).await?.0)
    }

    /// Returns the offsets of the records that one partition has now. The topic's other partitions need no leader.
    #[cfg(feature = "cli")]
    pub(crate) async fn stored_offsets(
        &self,
        topic: &TopicMetadata,
        partition: u32,
    ) -> Result<std::ops::Range<u64>, AdminError> {
        let at = TopicPartition { topic: topic.id, partition };
        let lookup = async |position| match self.query_offsets(vec![(at, topic.name.to_string(), position)]).await {
            (_, Some(error)) => Err(error),
            (found, None) => Ok(found.get(&at).copied().unwrap_or_default()),
        };
        Ok(lookup(Position::Earliest).await?..lookup(Position::Latest).await?)
    }

    /// Returns the offsets at a position in those of `partitions` whose leaders respond.
    #[cfg(feature = "cli")]
    pub(crate) async fn known_offsets(
        &self,
        topic: &TopicMetadata,
        partitions: &[u32],
        at: Position,
    ) -> BTreeMap<u32, u64> {
        let query =
            |partition: &u32| (TopicPartition { topic: topic.id, partition: *partition }, topic.name.to_string(), at);
        let (found, _) = self.query_offsets(partitions.iter().map(query).collect()).await;
        found.into_iter().map(|(at, offset)| (at.partition, offset)).collect()
    }

    /// Like [`describe_topic`](Self::describe_topic), but with the leaders that `node` knows, if it knows the topic.
    #[cfg(feature = "cli")]
    pub(crate) async fn describe_topic_at(&self, node: NodeId, name: &TopicName) -> Result<TopicMetadata, AdminError> {
        self.client.cluster.topic(name).await?;
        let request = Metadata { topics: Some(vec![name.clone()]), ..Metadata::default() };
        if let Ok(frame) = self.client.cluster.call(node, request, self.client.request_timeout).await
            && let Message::MetadataAnswer(mut response) = frame.message
            && response.version >= self.client.cluster.version()
            && let Some(topic) = response.topics.pop()
        {
            return Ok(topic);
        }
        self.describe_topic(name).await
    }

    async fn topic_offsets(
        &self,
        name: &TopicName,
        at: Position,
    ) -> Result<(BTreeMap<u32, u64>, Option<AdminError>), AdminError> {
        // Partitions may have been added since this client cached the topic.
        let topic = self.describe_topic(name).await?;
        let at = |(partition, _)| (TopicPartition { topic: topic.id, partition }, name.to_string(), at);
        let (found, first_error) = self.query_offsets((0..).zip(&topic.partitions).map(at).collect()).await;
        Ok((found.into_iter().map(|(partition, offset)| (partition.partition, offset)).collect(), first_error))
    }

    /// Queries each leader for its partitions' offsets, and retries those without a response. Returns the offsets that
    /// were found, and the first error.
    async fn query_offsets(
        &self,
        mut pending: Vec<(TopicPartition, String, Position)>,
    ) -> (BTreeMap<TopicPartition, u64>, Option<AdminError>) {
        let cluster = &self.client.cluster;
        let started = clock::now();
        let mut backoff = LIST_OFFSETS_BACKOFF;
        let mut found = BTreeMap::new();
        let mut first_error = None;
        let mut last_error = String::from("no leader is known");

        loop {
            let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
            let mut to_retry = Vec::new();
            for query in pending {
                match cluster.route(query.0) {
                    Some(route) => by_node.entry((route.node, route.epoch)).or_default().push(query),
                    None => match cluster.unavailable_error(query.0) {
                        Some(rejection) => {
                            let topic = query.1;
                            let partition = query.0.partition;
                            first_error.get_or_insert(AdminError::Partition { topic, partition, refused: rejection });
                        }
                        None => to_retry.push(query),
                    },
                }
            }

            for ((node, epoch), queries) in by_node {
                let to_query = |(p, _, at): &(TopicPartition, String, Position)| OffsetQuery {
                    topic: p.topic,
                    partition: p.partition,
                    position: *at,
                };
                let request = ListOffsets { partitions: queries.iter().map(to_query).collect() };
                let response =
                    cluster.call(node, request, self.client.request_timeout.min(super::LIST_OFFSETS_TIMEOUT)).await;
                let listed = match response {
                    Ok(Frame { message: Message::ListedOffsets(listed), .. }) => listed.partitions,
                    Ok(frame) => {
                        first_error.get_or_insert(unexpected_response_error("ListOffsets", &frame));
                        continue;
                    }
                    Err(error) => {
                        last_error = error.to_string();
                        to_retry.extend(queries);
                        continue;
                    }
                };

                for (query, response) in queries.into_iter().zip(listed) {
                    match response.error {
                        None => drop(found.insert(query.0, response.offset)),
                        Some(rejection) if rejection.code.is_retriable() => {
                            if rejection.code == Code::NotLeader {
                                cluster.handle_rejection(query.0, super::cluster::Route { node, epoch }, &rejection);
                            }
                            last_error = rejection.message;
                            to_retry.push(query);
                        }
                        Some(rejection) => {
                            let topic = query.1;
                            let partition = query.0.partition;
                            first_error.get_or_insert(AdminError::Partition { topic, partition, refused: rejection });
                        }
                    }
                }
            }

            let Some((partition, topic, _)) = to_retry.first() else { return (found, first_error) };
            if started.elapsed() >= self.client.request_timeout {
                let topic = topic.clone();
                let partition = partition.partition;
                return (found, first_error.or(Some(AdminError::NoLeader { topic, partition, why: last_error })));
            }

            cluster.request_refresh();
            tokio::time::sleep(backoff.next_delay()).await;
            pending = to_retry;
        }
    }

    // ---- consumer groups

    /// Lists the consumer groups of all coordinators that respond, and reports the nodes that do not.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds, or a node sends an unexpected response.
    pub async fn groups(&self) -> Result<GroupListing, AdminError> {
        self.client.cluster.refresh().await?;

        let mut groups = BTreeMap::new();
        let mut missing = BTreeMap::new();
        let mut missing_coordinators = BTreeSet::new();
        let nodes = self.client.cluster.pool.nodes();
        let list_groups =
            async |node: &NodeId| self.client.cluster.call(*node, ListGroups {}, self.client.request_timeout).await;

        // The nodes are queried concurrently, as several may be unresponsive.
        for (node, response) in nodes.iter().zip(join_all(nodes.iter().map(list_groups)).await) {
            match response {
                Ok(Frame { message: Message::GroupList(list), .. }) => {
                    groups.extend(list.groups.into_iter().map(|group| (group.group.clone(), group)));
                    missing_coordinators.extend(list.unavailable_coordinators);
                }
                Ok(frame) => return Err(unexpected_response_error("ListGroups", &frame)),
                Err(error) => drop(missing.insert(*node, error)),
            }
        }

        if missing.len() == nodes.len()
            && let Some((_, error)) = missing.pop_last()
        {
            return Err(error.into());
        }

        Ok(GroupListing { groups: groups.into_values().collect(), missing, homes_missing: missing_coordinators })
    }

    /// Returns a consumer group's committed offsets in a topic, by partition; partitions without one are left out.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if the coordinator is unreachable or rejects the request, for example with
    /// [`Code::UnknownGroup`].
    pub async fn committed(&self, group: &GroupName, topic: &TopicName) -> Result<BTreeMap<u32, u64>, AdminError> {
        let partitions = self.group_description(group).await?.partitions.into_iter();
        let in_topic = partitions.filter(|p| p.name == topic.as_str());
        Ok(in_topic.filter_map(|p| Some((p.partition, p.committed?))).collect())
    }

    /// Describes a consumer group with its lag.
    ///
    /// # Errors
    /// The same as for [`committed`](Self::committed). An unreachable partition leader is not an error: the lag of that
    /// partition is `None`.
    pub async fn describe_group(&self, group: &GroupName) -> Result<GroupDetails, AdminError> {
        Ok(self.group_details(group, self.group_description(group).await?).await)
    }

    /// Adds the high watermarks and the lag to a group's description.
    pub(crate) async fn group_details(&self, group: &GroupName, mut description: GroupDescription) -> GroupDetails {
        self.add_uncommitted_partitions(&mut description).await;
        let uncommitted_start = description.uncommitted_start.unwrap_or(description.start);

        let existing = || description.partitions.iter().filter(|p| !p.name.is_empty());
        let query =
            |p: &GroupPartition, at| (TopicPartition { topic: p.topic, partition: p.partition }, p.name.clone(), at);
        let start = |p: &GroupPartition| if p.committed.is_some() { Position::Earliest } else { uncommitted_start };
        let starts = existing().map(|p| query(p, start(p))).collect();
        let ends = existing().map(|p| query(p, Position::Latest)).collect();
        // A partition whose leader does not respond has an unknown lag, and does not fail the others.
        let ((starts, _), (ends, _)) = tokio::join!(self.query_offsets(starts), self.query_offsets(ends));

        let partitions = description.partitions.into_iter().map(|p| {
            let at = TopicPartition { topic: p.topic, partition: p.partition };
            let high_watermark = ends.get(&at).copied();
            // Records that were removed meanwhile can no longer be read, so they do not count as lag.
            let from = p.committed.max(starts.get(&at).copied());
            GroupLag {
                topic_id: p.topic,
                topic: p.name,
                partition: p.partition,
                committed: p.committed,
                high_watermark,
                lag: high_watermark.zip(from).map(|(end, from)| end.saturating_sub(from)),
                member: p.member,
            }
        });

        GroupDetails {
            group: group.clone(),
            kind: description.kind,
            start: description.start,
            generation: description.generation,
            members: description.members,
            partitions: partitions.collect(),
        }
    }

    /// Adds to `description` those partitions of the group's topics that have no committed offset: their records count
    /// as lag too. Only nodes of earlier releases leave them out.
    async fn add_uncommitted_partitions(&self, description: &mut GroupDescription) {
        let listed: BTreeSet<_> = description.partitions.iter().map(|p| (p.topic, p.partition)).collect();
        let names: BTreeSet<_> =
            description.partitions.iter().filter_map(|p| p.name.parse::<TopicName>().ok()).collect();

        for name in names {
            // A topic that was deleted meanwhile has no lag.
            let Ok(topic) = self.client.cluster.topic(&name).await else { continue };
            let uncommitted = (0..topic.partitions).filter(|partition| !listed.contains(&(topic.id, *partition)));
            description.partitions.extend(uncommitted.map(|partition| GroupPartition {
                topic: topic.id,
                name: name.to_string(),
                partition,
                committed: None,
                member: None,
                lag_ms: None,
            }));
        }

        description.partitions.sort_by(|a, b| (&a.name, a.partition).cmp(&(&b.name, b.partition)));
    }

    pub(crate) async fn group_description(&self, group: &GroupName) -> Result<GroupDescription, AdminError> {
        let frame = self.call_coordinator(group, DescribeGroup { group: group.clone() }).await?;
        match frame.message {
            Message::GroupDescription(description) => Ok(description),
            other => Err(unexpected_response("the consumer group coordinator", "DescribeGroup", &other).into()),
        }
    }

    /// Moves the group's committed offsets in these topics, or in all of the group's topics when `topics` is empty. The
    /// group must have no members. Returns the new offsets.
    ///
    /// # Errors
    /// The same as for [`reset_partitions`](Self::reset_partitions).
    pub async fn reset_group(
        &self,
        group: &GroupName,
        topics: &[TopicName],
        to: Position,
    ) -> Result<Vec<(TopicName, u32, u64)>, AdminError> {
        let topics = match topics {
            [] => {
                let known = self.group_description(group).await?.partitions;
                let mut names: Vec<TopicName> = known.iter().filter_map(|p| p.name.parse().ok()).collect();
                names.dedup();
                names
            }
            named => named.to_vec(),
        };

        let mut targets = Vec::new();
        for name in topics {
            let partitions = self.client.cluster.topic(&name).await?.partitions;
            targets.extend((0..partitions).map(|partition| (name.clone(), partition)));
        }

        self.reset_partitions(group, &targets, to).await
    }

    /// Moves the group's committed offsets in these partitions, all or none of them; the group must have no members.
    /// Returns the new offsets.
    ///
    /// # Errors
    /// - [`AdminError::Lookup`] if a topic does not exist or could not be looked up.
    /// - [`AdminError::Partition`] if a partition does not exist, is offline, or its leader rejects the offset lookup.
    /// - [`AdminError::NoLeader`] if a partition has no reachable leader within the request timeout.
    /// - [`AdminError::Request`] if the coordinator is unreachable or rejects the request, for example with
    ///   [`Code::GroupNotEmpty`].
    pub async fn reset_partitions(
        &self,
        group: &GroupName,
        targets: &[(TopicName, u32)],
        to: Position,
    ) -> Result<Vec<(TopicName, u32, u64)>, AdminError> {
        let mut queries = Vec::new();
        for (name, partition) in targets {
            let topic = self.client.cluster.topic_with_partition(name, *partition).await?;
            if *partition >= topic.partitions {
                let message = format!(
                    "partition {partition} not found: the topic has {} partitions, numbered from 0",
                    topic.partitions
                );
                let topic = name.to_string();
                let rejection = Refused::new(Code::UnknownPartition, message);
                return Err(AdminError::Partition { topic, partition: *partition, refused: rejection });
            }
            queries.push((TopicPartition { topic: topic.id, partition: *partition }, name.to_string(), to));
        }

        let (found, first_error) = self.query_offsets(queries.clone()).await;
        first_error.map_or(Ok(()), Err)?;

        let mut new_offsets = Vec::new();
        let mut offsets = Vec::new();
        for ((at, ..), (name, _)) in queries.iter().zip(targets) {
            let offset = found[at];
            offsets.push(CommitOffset {
                topic: at.topic,
                partition: at.partition,
                offset,
                leader_epoch: 0,
                metadata: String::new(),
            });
            new_offsets.push((name.clone(), at.partition, offset));
        }

        let frame = self.call_coordinator(group, ResetGroup { group: group.clone(), offsets }).await?;
        expect_done("ResetGroup", &frame).map(|()| new_offsets)
    }

    /// Deletes a consumer group; it must have no members.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if the coordinator is unreachable or rejects the request, for example with
    /// [`Code::UnknownGroup`] or [`Code::GroupNotEmpty`].
    pub async fn delete_group(&self, group: &GroupName) -> Result<(), AdminError> {
        let existed = self.group_description(group).await.is_ok();
        match self.call_coordinator(group, DeleteGroup { group: group.clone() }).await {
            Ok(frame) => expect_done("DeleteGroup", &frame),
            // An earlier attempt, whose response was lost, deleted it.
            Err(error) if existed && error.code() == Some(Code::UnknownGroup) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends a request to the group's coordinator, and looks the coordinator up again if it has moved to another node.
    async fn call_coordinator(&self, group: &GroupName, message: impl Into<Message>) -> Result<Frame, AdminError> {
        Ok(Coordinator::new(group.clone()).request(&self.client, message).await?.0)
    }

    // ---- the cluster

    /// Returns the state of the cluster, as one node sees it.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected.
    pub async fn cluster_status(&self) -> Result<ClusterStatusAnswer, AdminError> {
        let (_, frame) = self.client.cluster.call_any_node(ClusterStatus {}).await?;
        match frame.message {
            Message::ClusterStatusAnswer(response) => Ok(response),
            other => Err(unexpected_response("the node", "ClusterStatus", &other).into()),
        }
    }

    /// Asks the leader of a partition to hand over leadership to another node with a replica.
    ///
    /// # Errors
    /// - [`AdminError::Lookup`] if the topic does not exist or could not be looked up.
    /// - [`AdminError::NoLeader`] if the partition has no reachable leader within the request timeout.
    /// - [`AdminError::Request`] if the leader rejects the request, or the request times out; after a timeout the
    ///   transfer may still take effect.
    pub async fn transfer_leader(&self, name: &TopicName, partition: u32, to: NodeId) -> Result<(), AdminError> {
        let topic = self.client.cluster.topic(name).await?;
        let transfer = TransferLeader { topic: topic.id, partition, target: to };
        let frame = self.call_leader(name, TopicPartition { topic: topic.id, partition }, transfer.into()).await?;
        self.client.cluster.request_refresh();
        expect_done("TransferLeader", &frame)
    }

    /// Sends a request to a partition's leader, and retries with the new leader after a leader change.
    pub(super) async fn call_leader(
        &self,
        name: &TopicName,
        at: TopicPartition,
        request: Message,
    ) -> Result<Frame, AdminError> {
        let started = clock::now();
        let mut last_error = String::from("no leader is known");

        loop {
            if let Some(route) = self.client.cluster.route(at) {
                let connection = self.client.cluster.connection(route.node).await;
                // A request that timed out may have taken effect, and its error says so; a dial that timed out is tried
                // again.
                let is_sent = connection.is_ok();
                match async { connection?.call(request.clone(), self.client.request_timeout).await }.await {
                    Ok(frame) => return Ok(frame),
                    Err(RequestError::Refused { refused: rejection }) if rejection.code.is_retriable() => {
                        if rejection.code == Code::NotLeader {
                            self.client.cluster.handle_rejection(at, route, &rejection);
                        }
                        last_error = rejection.message;
                    }
                    Err(error @ RequestError::Unreachable { .. }) => last_error = error.to_string(),
                    Err(error @ RequestError::TimedOut { .. }) if !is_sent => last_error = error.to_string(),
                    Err(error) => return Err(error.into()),
                }
            }

            if started.elapsed() >= self.client.request_timeout {
                return Err(AdminError::NoLeader { topic: name.to_string(), partition: at.partition, why: last_error });
            }

            self.client.cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn expect_done(request_type: &'static str, frame: &Frame) -> Result<(), AdminError> {
    match frame.message {
        Message::Done(_) => Ok(()),
        _ => Err(unexpected_response_error(request_type, frame)),
    }
}

fn unexpected_response_error(request_type: &'static str, frame: &Frame) -> AdminError {
    unexpected_response("the node", request_type, &frame.message).into()
}
