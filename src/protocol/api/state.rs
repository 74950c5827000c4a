//! The description of a cluster's state, and the messages that export and import it; see [`crate::copy`]. The manifests
//! of buckets and backups store these types too.

use super::{CommitOffset, TopicMetadata};
use crate::{
    copy::AppendTimes,
    types::{
        GroupName, Position, TopicId, TopicName,
        security::{SecurityChange, SecurityMode},
    },
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Requests the state of the cluster and of its topics, without the security state.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExportCluster {
    /// Names of the topics; all topics when absent.
    #[serde(rename = "t", default)]
    pub topics: Option<Vec<TopicName>>,
}

/// Response to [`ExportCluster`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExportedCluster {
    /// Version of the metadata.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Feature level of the cluster.
    #[serde(rename = "l", default)]
    pub feature_level: u32,
    /// The state, as far as the client may see it.
    #[serde(rename = "s", default)]
    pub state: ClusterState,
}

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

impl From<TopicMetadata> for TopicState {
    fn from(TopicMetadata { name, id, replication_factor, settings, partitions }: TopicMetadata) -> Self {
        let partitions = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        Self { name, id, partitions, replication_factor, settings, creator: None, is_tiered: false }
    }
}

/// Requests the state of a consumer group, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
}

/// The state of a consumer group; the response to [`ExportGroup`].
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

/// Gives a consumer group the start position and the config of its original. The response is an error if the group keeps
/// its own, as one does that reads other topics than restored and mirrored ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The start position. With one, the group is created if it does not exist.
    #[serde(rename = "s", default)]
    pub start: Option<Position>,
    /// The config; absent to leave it unchanged.
    #[serde(rename = "c", default)]
    pub config: Option<GroupConfig>,
    /// Whether to replace what the group has already, as a mirror does.
    #[serde(rename = "r", default)]
    pub replaces: bool,
}

/// Gives a restored partition the age of its records. The frame's body, if any, is the state of its work queues, as
/// `CompareMirror` returns it. That of a schedule is ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// The times at which the records were first appended.
    #[serde(rename = "a", default)]
    pub append_times: AppendTimes,
}
