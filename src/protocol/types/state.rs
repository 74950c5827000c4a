//! The description of a cluster's state, which all [copiers](crate::copy) use. The manifests of buckets and backups store
//! these types too.

use super::{
    GroupName, Position, TopicId, TopicName,
    security::{SecurityChange, SecurityMode},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// The topics, sorted by name.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicState>,
    /// The settings that topics inherit from the node's config. Releases before 0.1.4 report none.
    #[serde(rename = "d", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub defaults: BTreeMap<String, String>,
    /// The changes that create the users, tokens, access keys, ACLs and quotas.
    #[serde(rename = "s", default)]
    pub security: Vec<SecurityChange>,
    /// The security mode.
    #[serde(rename = "m", default)]
    pub security_mode: SecurityMode,
    /// The Kafka configs of consumer groups, which need not exist.
    #[serde(rename = "g", default)]
    pub group_settings: BTreeMap<GroupName, BTreeMap<String, String>>,
    /// The names of the mirrors, which a restore only reports.
    #[serde(rename = "i", default)]
    pub mirrors: Vec<String>,
}

/// The state of a topic, without that of its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicState {
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id of the topic.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// Number of partitions.
    #[serde(rename = "p")]
    pub partitions: u32,
    /// Number of replicas of each partition.
    #[serde(rename = "r")]
    pub replication_factor: u32,
    /// The topic's own settings, including its queues.
    #[serde(rename = "s")]
    pub settings: Vec<(String, String)>,
    /// The user against whose quotas the topic counts.
    #[serde(rename = "u", default)]
    pub creator: Option<String>,
    /// Whether the records are being archived.
    #[serde(rename = "a", default)]
    pub is_tiered: bool,
}

/// The state of a consumer group; the response to `ExportGroup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupState {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub name: GroupName,
    /// Position at which it starts in partitions without a committed offset; absent if it does not exist.
    #[serde(rename = "s", default)]
    pub start: Option<Position>,
    /// The committed offsets, without leader epochs: those mean nothing in a copy.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
    /// Its config; absent if that is unknown.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub config: Option<GroupConfig>,
}

/// What the clients and tools of other protocols have set for a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupConfig {
    /// Whether it is a share group.
    #[serde(rename = "h", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_share_group: bool,
    /// Its Kafka configs.
    #[serde(rename = "k", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kafka: BTreeMap<String, String>,
    /// Whether it has Kafka configs that the client may not see.
    #[serde(rename = "w", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kafka_withheld: bool,
    /// Its Kafka id, if that is too long to be derived from its name.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub kafka_id: Option<String>,
    /// The time for which it is kept at least while it is unused, in milliseconds.
    #[serde(rename = "r", default, skip_serializing_if = "crate::types::is_zero")]
    pub retention_ms: u64,
    /// Its RocketMQ config, in JSON.
    #[serde(rename = "a", default, skip_serializing_if = "String::is_empty")]
    pub rocketmq: String,
}

/// Committed offset of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CommitOffset {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Next offset to consume.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Epoch of the leader that the last consumed record came from.
    #[serde(rename = "l", default)]
    pub leader_epoch: u64,
    /// Free text that the client stores with the offset.
    #[serde(rename = "m", default)]
    pub metadata: String,
}
