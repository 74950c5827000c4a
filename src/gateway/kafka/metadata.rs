//! Metadata: the cluster's nodes, its topics, and the leaders of their partitions.

use super::{
    client::{Client, Endpoint, to_broker_id, to_kafka_epoch},
    error::{ErrorCode, ErrorScope},
    handler::{SimpleHandler, concurrently, dedup_by_key},
    operations,
    wire::{
        MetadataRequest, MetadataResponse, StrBytes, message,
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
        topic_uuid,
    },
};
use highwater_broker::{
    Broker,
    operations::{ClusterHealth, OFFSETS_TOPIC, OFFSETS_TOPIC_ID},
    security::auth::Resource,
};
use highwater_protocol::{
    api::{self, Code, OutOfSyncReason, OutOfSyncReplica, PartitionMetadata, Refused, TopicMetadata},
    types::{NodeId, TopicId, TopicName, TopicPartition, security::Operation},
};
use std::collections::BTreeMap;

/// The first version that finds topics by their ids.
const TOPIC_ID_MIN_VERSION: i16 = 12;
/// The first version whose clients know `LISTENER_NOT_FOUND`.
const LISTENER_NOT_FOUND_MIN_VERSION: i16 = 6;

/// The endpoints at which Kafka clients reach the live nodes.
pub(super) type BrokerEndpoints = BTreeMap<NodeId, Endpoint>;

impl SimpleHandler for MetadataRequest {
    async fn handle(self, client: &Client, version: i16) -> MetadataResponse {
        let missing_listener_code = if version >= LISTENER_NOT_FOUND_MIN_VERSION {
            ErrorCode::ListenerNotFound
        } else {
            ErrorCode::LeaderNotAvailable
        };
        let view = ClusterView::new(client, missing_listener_code);
        // A transaction of librdkafka hangs forever if the coordinator that it has just used leaves the list (its issue
        // 5511). Admin clients name no topics when they look for brokers, and then wait for each one that is listed.
        let names_topics = self.topics.as_ref().is_some_and(|topics| !topics.is_empty());
        let brokers = if names_topics { &client.recent_brokers() } else { &view.nodes };

        let mut topics = match self.topics {
            // In version 0 an empty list asks for all topics.
            Some(entries) if version > 0 || !entries.is_empty() => {
                let mut requested = Vec::new();
                for topic in entries {
                    requested.push(match (topic.name, TopicId(topic.topic_id.to_bytes())) {
                        // Java's admin client sends an empty name beside the id.
                        (name, id) if version >= TOPIC_ID_MIN_VERSION && (name.is_none() || id.0 != [0; 16]) => {
                            RequestedTopic::Id(id)
                        }
                        (name, _) => RequestedTopic::Name(name.unwrap_or_default()),
                    });
                }
                let requested = dedup_by_key(requested, RequestedTopic::clone);
                describe_requested_topics(client, &view, requested, self.allow_auto_topic_creation).await
            }
            _ => client.describe_topics(None).iter().map(|topic| describe_topic(topic, &view)).collect(),
        };

        for topic in &mut topics {
            let Some(name) = topic.name.as_deref().filter(|_| topic.error_code == 0) else { continue };
            topic.topic_authorized_operations =
                operations::authorized(client, Resource::Topic(name), self.include_topic_authorized_operations);
        }
        let cluster_authorized_operations =
            operations::authorized(client, Resource::Cluster, self.include_cluster_authorized_operations);

        let broker = |(node, endpoint): (&NodeId, &Endpoint)| {
            let Endpoint { host, port } = endpoint.clone();
            let rack = client.broker.rack_of(*node).map(StrBytes::from);
            message!(MetadataResponseBroker { node_id: to_broker_id(*node), host, port, rack })
        };
        message!(MetadataResponse {
            brokers: brokers.iter().map(broker).collect(),
            cluster_id: Some(cluster_id(client)),
            controller_id: advertised_controller(client, &view.nodes),
            topics,
            cluster_authorized_operations,
        })
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RequestedTopic {
    Name(StrBytes),
    Id(TopicId),
}

/// Describes the requested topics in the order of the request, each with its error, if any.
async fn describe_requested_topics(
    client: &Client,
    view: &ClusterView<'_>,
    requested: Vec<RequestedTopic>,
    allow_auto_create: bool,
) -> Vec<MetadataResponseTopic> {
    let name_of = |requested: &RequestedTopic| match requested {
        RequestedTopic::Name(name) => {
            client.check(Operation::Describe, Resource::Topic(name)).map_err(|error| error.0)?;
            name.parse::<TopicName>().map_err(|_| ErrorCode::InvalidTopicException)
        }
        RequestedTopic::Id(OFFSETS_TOPIC_ID)
            if client.broker.may(Operation::Describe, Resource::Topic(OFFSETS_TOPIC)) =>
        {
            Ok(TopicName::from_static(OFFSETS_TOPIC))
        }
        RequestedTopic::Id(id) => {
            client.topic_by_id(Operation::Describe, topic_uuid(*id)).map_err(|error| error.0)?;
            client.broker.topic_name(*id).ok_or(ErrorCode::UnknownTopicId)
        }
    };
    let resolved: Vec<Result<TopicName, ErrorCode>> = requested.iter().map(name_of).collect();
    let names: Vec<TopicName> = resolved.iter().flatten().cloned().collect();

    let mut create_errors = BTreeMap::new();
    if allow_auto_create && client.broker.auto_creates_topics() {
        let missing = names.iter().filter(|name| client.broker.topic_id(name.as_str()).is_none());
        let missing = missing.filter(|name| name.as_str() != OFFSETS_TOPIC);
        let results = concurrently(missing, async |name| (name.clone(), auto_create_topic(client, name.clone()).await));
        create_errors.extend(results.await.into_iter().filter_map(|(name, result)| Some((name, result.err()?))));
    }

    let found = client.describe_topics(Some(&names));
    let found: BTreeMap<&str, &TopicMetadata> = found.iter().map(|topic| (topic.name.as_str(), topic)).collect();
    // A node that has just started may lack the newest topics, and some clients do not ask again for an unknown one.
    let unknown =
        if client.broker.has_caught_up() { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::LeaderNotAvailable };
    let describe = |(requested, name): (RequestedTopic, Result<TopicName, ErrorCode>)| {
        if let Some(topic) = name.as_ref().ok().and_then(|name| found.get(name.as_str())) {
            return describe_topic(topic, view);
        }
        match requested {
            RequestedTopic::Name(requested) => {
                let missing = |name| create_errors.get(&name).map_or(unknown, auto_create_error_code);
                let code = name.map_or_else(|code| code, missing);
                message!(MetadataResponseTopic { error_code: code.into(), name: Some(requested) })
            }
            RequestedTopic::Id(id) => {
                let code = name.err().unwrap_or(ErrorCode::UnknownTopicId);
                message!(MetadataResponseTopic { error_code: code.into(), topic_id: topic_uuid(id), name: None })
            }
        }
    };
    requested.into_iter().zip(resolved).map(describe).collect()
}

/// Maps a failed auto-creation to an error code; transient failures get one that clients retry.
fn auto_create_error_code(error: &Refused) -> ErrorCode {
    let is_limit =
        matches!(error.error_code(), api::ErrorCode::LIMIT_EXCEEDED | api::ErrorCode::STORAGE_QUOTA_EXCEEDED);
    match error.code {
        code if code.is_retriable() => ErrorCode::LeaderNotAvailable,
        Code::Denied => ErrorCode::TopicAuthorizationFailed,
        Code::BadSetting if !is_limit => ErrorCode::InvalidReplicationFactor,
        _ => ErrorCode::from_broker(error, ErrorScope::Cluster),
    }
}

async fn auto_create_topic(client: &Client, name: TopicName) -> Result<(), Refused> {
    let create = api::CreateTopic { name, id: None, partitions: 0, replication_factor: 0, settings: Vec::new() };
    match client.call_broker(create).await {
        // `TopicExists` is no failure: another client has created the topic meanwhile.
        Err(error) if error.code != Code::TopicExists => Err(error),
        _ => Ok(()),
    }
}

fn describe_topic(topic: &TopicMetadata, view: &ClusterView<'_>) -> MetadataResponseTopic {
    let describe = |(index, partition)| view.partition(topic.id, index, partition);
    message!(MetadataResponseTopic {
        name: Some(topic.name.as_str().into()),
        topic_id: topic_uuid(topic.id),
        is_internal: topic.name.is_reserved(),
        partitions: (0..).zip(&topic.partitions).map(describe).collect(),
    })
}

/// The cluster as it is described to one client.
pub(super) struct ClusterView<'a> {
    broker: &'a Broker,
    nodes: BrokerEndpoints,
    health: ClusterHealth,
    /// The code for a partition whose leader has no counterpart to the client's listener.
    missing_listener_code: ErrorCode,
}

impl<'a> ClusterView<'a> {
    pub(super) fn new(client: &'a Client, missing_listener_code: ErrorCode) -> Self {
        let broker = &client.broker;
        Self { broker, nodes: client.live_brokers(), health: broker.health(), missing_listener_code }
    }

    /// Describes a partition's leader and its lists of all, in-sync and offline replicas, as Kafka node ids.
    pub(super) fn partition(
        &self,
        topic: TopicId,
        index: i32,
        metadata: &PartitionMetadata,
    ) -> MetadataResponsePartition {
        if topic == OFFSETS_TOPIC_ID {
            return self.coordinator(index, metadata);
        }

        let partition = TopicPartition { topic, partition: index.cast_unsigned() };
        let health = self.health.partition(partition).unwrap_or_default();
        let hint = self.health.leader_hint(partition);
        let (code, leader) = match hint.node {
            Some(leader) if self.nodes.contains_key(&leader) => (ErrorCode::None, to_broker_id(leader)),
            Some(leader) if self.broker.has_heard_from(leader) => (self.missing_listener_code, -1),
            _ => (ErrorCode::LeaderNotAvailable, -1),
        };

        // In Kafka, a leader is always in sync, and a replica that is only behind is not offline.
        let is_in_sync = |node: NodeId| hint.node == Some(node) || health.in_sync.contains(&node);
        let is_behind =
            |replica: &OutOfSyncReplica| matches!(replica.reason, OutOfSyncReason::Lagging | OutOfSyncReason::DiskFull);
        let is_offline = |node: NodeId| match health.out_of_sync.iter().find(|replica| replica.node == node) {
            _ if is_in_sync(node) => false,
            Some(replica) => !is_behind(replica),
            // A move is adding the replica.
            None => !self.health.node_state(node).can_serve(),
        };
        let target = self.broker.target_replicas(partition);
        let replicas = || replicas_during_move(&metadata.replicas, &target);
        message!(MetadataResponsePartition {
            error_code: code.into(),
            partition_index: index,
            leader_id: leader,
            leader_epoch: to_kafka_epoch(hint.epoch),
            replica_nodes: replicas().map(to_broker_id).collect(),
            isr_nodes: replicas().filter(|node| is_in_sync(*node)).map(to_broker_id).collect(),
            offline_replicas: replicas().filter(|node| is_offline(*node)).map(to_broker_id).collect(),
        })
    }

    /// Describes a coordinator as a partition of the topic of offsets. Its replicas are in sync if their nodes serve.
    fn coordinator(&self, index: i32, metadata: &PartitionMetadata) -> MetadataResponsePartition {
        let leader = metadata.leader.filter(|leader| self.nodes.contains_key(leader));
        let is_in_sync = |node: &NodeId| leader == Some(*node) || self.health.node_state(*node).can_serve();
        let replicas = || metadata.replicas.iter().copied();
        message!(MetadataResponsePartition {
            error_code: leader.map_or(ErrorCode::LeaderNotAvailable, |_| ErrorCode::None).into(),
            partition_index: index,
            leader_id: leader.map_or(-1, to_broker_id),
            leader_epoch: to_kafka_epoch(metadata.leader_epoch),
            replica_nodes: replicas().map(to_broker_id).collect(),
            isr_nodes: replicas().filter(is_in_sync).map(to_broker_id).collect(),
            offline_replicas: replicas().filter(|node| !is_in_sync(node)).map(to_broker_id).collect(),
        })
    }
}

/// Lists a partition's replicas in Kafka's order: its `target` nodes, and then those that a running move takes away.
pub(super) fn replicas_during_move<'a>(current: &'a [NodeId], target: &'a [NodeId]) -> impl Iterator<Item = NodeId> {
    target.iter().chain(current.iter().filter(|node| !target.contains(node))).copied()
}

/// Formats the cluster's id as a string of 22 characters, the length of Kafka's cluster ids.
pub(super) fn cluster_id(client: &Client) -> StrBytes {
    format!("highwater-{:012x}", client.broker.cluster_id() & 0xffff_ffff_ffff).into()
}

/// Picks the node to advertise as controller. Any node takes administrative requests, so this node is preferred if it
/// can serve.
pub(super) fn advertised_controller(client: &Client, nodes: &BrokerEndpoints) -> i32 {
    let this_node = client.broker.node();
    let can_serve = client.broker.node_fault().is_none();
    nodes
        .keys()
        .find(|node| (**node == this_node) == can_serve)
        .or_else(|| nodes.keys().next())
        .map_or(-1, |node| to_broker_id(*node))
}
