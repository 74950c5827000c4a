//! Metadata: the cluster's nodes, its topics, and the leaders of their partitions.

use super::{
    answer::{Serve, distinct},
    client::{Client, Endpoint, epoch_of, id_of},
    error::{About, ErrorCode},
    operations,
    wire::{
        MetadataRequest, MetadataResponse, StrBytes, message,
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
        uuid,
    },
};
use crate::{
    api::{self, Code, PartitionMetadata, Refused, TopicMetadata},
    limits::RESERVED_PREFIX,
    types::{NodeId, TopicId, TopicName},
};
use std::collections::BTreeMap;

/// The first version that finds topics by their ids.
const BY_ID: i16 = 12;

/// The endpoints at which Kafka clients reach the live nodes.
pub(super) type Nodes = BTreeMap<NodeId, Endpoint>;

impl Serve for MetadataRequest {
    async fn serve(self, client: &Client, version: i16) -> MetadataResponse {
        let nodes = client.nodes();
        let mut topics = match self.topics {
            // In version 0 an empty list asks for all topics.
            Some(asked) if version > 0 || !asked.is_empty() => {
                let mut wanted = Vec::new();
                for topic in asked {
                    wanted.push(match (topic.name, TopicId(topic.topic_id.to_bytes())) {
                        // Java's admin client sends an empty name beside the id.
                        (name, id) if version >= BY_ID && (name.is_none() || id.0 != [0; 16]) => Wanted::Id(id),
                        (name, _) => Wanted::Named(name.unwrap_or_default()),
                    });
                }
                some(client, &nodes, distinct(wanted, Wanted::clone), self.allow_auto_topic_creation).await
            }
            _ => client.topics(None).await.unwrap_or_default().iter().map(|topic| shown(topic, &nodes)).collect(),
        };

        let allowed = operations::allowed(client, operations::TOPIC, self.include_topic_authorized_operations);
        topics.iter_mut().for_each(|topic| topic.topic_authorized_operations = allowed);
        let cluster_authorized_operations =
            operations::allowed(client, operations::CLUSTER, self.include_cluster_authorized_operations);

        let broker = |(node, endpoint): (&NodeId, &Endpoint)| {
            let Endpoint { host, port } = endpoint.clone();
            let rack = client.broker.rack_of(*node).map(StrBytes::from);
            message!(MetadataResponseBroker { node_id: id_of(*node), host, port, rack })
        };
        message!(MetadataResponse {
            brokers: nodes.iter().map(broker).collect(),
            cluster_id: Some(cluster_id(client)),
            controller_id: controller(client, &nodes),
            topics,
            cluster_authorized_operations,
        })
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Wanted {
    Named(StrBytes),
    Id(TopicId),
}

/// Describes the requested topics in the order of the request, each with its error, if any.
async fn some(client: &Client, nodes: &Nodes, wanted: Vec<Wanted>, creates: bool) -> Vec<MetadataResponseTopic> {
    let name_of = |wanted: &Wanted| match wanted {
        Wanted::Named(name) => name.parse::<TopicName>().ok(),
        Wanted::Id(id) => client.broker.name_of(*id),
    };
    let names: Vec<TopicName> = wanted.iter().filter_map(name_of).collect();

    let mut refused = BTreeMap::new();
    if creates && client.broker.auto_creates() {
        for name in names.iter().filter(|name| client.broker.topic_named(name.as_str()).is_none()) {
            if let Err(error) = create(client, name.clone()).await {
                refused.insert(name.clone(), error);
            }
        }
    }

    let found = client.topics(Some(names)).await.unwrap_or_default();
    let found: BTreeMap<&str, &TopicMetadata> = found.iter().map(|topic| (topic.name.as_str(), topic)).collect();
    let answer = |wanted: Wanted| {
        let name = name_of(&wanted);
        if let Some(topic) = name.as_ref().and_then(|name| found.get(name.as_str())) {
            return shown(topic, nodes);
        }
        match wanted {
            Wanted::Named(name) => {
                let code = match name.parse::<TopicName>() {
                    Ok(parsed) => refused.get(&parsed).map_or(ErrorCode::UnknownTopicOrPartition, why),
                    Err(_) => ErrorCode::InvalidTopicException,
                };
                message!(MetadataResponseTopic { error_code: code.into(), name: Some(name) })
            }
            Wanted::Id(id) => {
                let code = ErrorCode::UnknownTopicId;
                message!(MetadataResponseTopic { error_code: code.into(), topic_id: uuid(id), name: None })
            }
        }
    };
    wanted.into_iter().map(answer).collect()
}

/// Maps a failed auto-creation to an error code; transient failures get one that clients retry.
fn why(refused: &Refused) -> ErrorCode {
    match refused.code.is_retriable() {
        true => ErrorCode::LeaderNotAvailable,
        false => match refused.code {
            Code::Denied => ErrorCode::TopicAuthorizationFailed,
            Code::BadSetting => ErrorCode::InvalidReplicationFactor,
            _ => ErrorCode::of(refused, About::Cluster),
        },
    }
}

async fn create(client: &Client, name: TopicName) -> Result<(), Refused> {
    let create = api::CreateTopic { name, id: None, partitions: 0, replication_factor: 0, settings: Vec::new() };
    match client.ask(create).await {
        // `TopicExists` is no failure: another client has created the topic meanwhile.
        Err(refused) if refused.code != Code::TopicExists => Err(refused),
        _ => Ok(()),
    }
}

fn shown(topic: &TopicMetadata, nodes: &Nodes) -> MetadataResponseTopic {
    let partitions = (0..).zip(&topic.partitions).map(|(index, partition)| of_partition(index, partition, nodes));
    message!(MetadataResponseTopic {
        name: Some(topic.name.as_str().into()),
        topic_id: uuid(topic.id),
        is_internal: topic.name.as_str().starts_with(RESERVED_PREFIX),
        partitions: partitions.collect(),
    })
}

fn of_partition(partition_index: i32, partition: &PartitionMetadata, nodes: &Nodes) -> MetadataResponsePartition {
    let Replicas { leader, all, sound, offline } = Replicas::of(partition, nodes);
    let code = if leader.is_some() { ErrorCode::None } else { ErrorCode::LeaderNotAvailable };
    message!(MetadataResponsePartition {
        error_code: code.into(),
        partition_index,
        leader_id: leader.unwrap_or(-1),
        leader_epoch: epoch_of(partition.leader_epoch),
        replica_nodes: all,
        isr_nodes: sound,
        offline_replicas: offline,
    })
}

/// A partition's leader and its lists of all, healthy and offline replicas, as Kafka node ids.
pub(super) struct Replicas {
    pub(super) leader: Option<i32>,
    pub(super) all: Vec<i32>,
    pub(super) sound: Vec<i32>,
    pub(super) offline: Vec<i32>,
}

impl Replicas {
    pub(super) fn of(partition: &PartitionMetadata, nodes: &Nodes) -> Self {
        let is_sound = |node: &&NodeId| nodes.contains_key(node) && !partition.damaged.contains(node);
        let ids = |nodes: Vec<&NodeId>| nodes.into_iter().map(|node| id_of(*node)).collect();
        let (sound, offline) = partition.replicas.iter().partition(is_sound);
        Self {
            leader: partition.leader.filter(|leader| nodes.contains_key(leader)).map(id_of),
            all: ids(partition.replicas.iter().collect()),
            sound: ids(sound),
            offline: ids(offline),
        }
    }
}

/// Formats the cluster's id as a string of 22 characters, the length of Kafka's cluster ids.
pub(super) fn cluster_id(client: &Client) -> StrBytes {
    format!("highwater-{:012x}", client.broker.cluster_id() & 0xffff_ffff_ffff).into()
}

/// Picks the node to advertise as controller. Any node takes administrative requests, so this node is
/// preferred.
pub(super) fn controller(client: &Client, nodes: &Nodes) -> i32 {
    let here = client.broker.node();
    nodes.keys().find(|node| **node == here).or_else(|| nodes.keys().next()).map_or(-1, |node| id_of(*node))
}
