//! Messages about topics and their partitions.

use crate::types::{NodeId, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Description of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicMetadata {
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id of the topic.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// Number of replicas of each partition.
    #[serde(rename = "r", default)]
    pub replication_factor: u32,
    /// Settings that differ from the defaults, by name.
    #[serde(rename = "s", default)]
    pub settings: Vec<(String, String)>,
    /// Descriptions of the topic's partitions, indexed by partition number.
    #[serde(rename = "p", default)]
    pub partitions: Vec<PartitionMetadata>,
}

/// Description of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartitionMetadata {
    /// Node that leads the partition, as far as the responding node knows.
    #[serde(rename = "l", default)]
    pub leader: Option<NodeId>,
    /// Epoch (Raft term) of the leader.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
    /// Nodes with a replica; the first is the preferred leader.
    #[serde(rename = "r", default)]
    pub replicas: Vec<NodeId>,
    /// Whether a majority of the partition's replicas is damaged, so that it cannot have a leader.
    #[serde(rename = "o", default)]
    pub offline: bool,
    /// Nodes whose replica is damaged or lost, and has not been replaced.
    #[serde(rename = "d", default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<NodeId>,
}

/// Creates a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateTopic {
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Random id for the topic, chosen by the client so that it can retry a request whose response was lost; chosen by
    /// the node when absent.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<TopicId>,
    /// Number of partitions; 0: the cluster's default.
    #[serde(rename = "p", default)]
    pub partitions: u32,
    /// Number of replicas of each partition; 0: the cluster's default.
    #[serde(rename = "r", default)]
    pub replication_factor: u32,
    /// Settings by name, e.g. `retention.ms`.
    #[serde(rename = "s", default)]
    pub settings: Vec<(String, String)>,
}

/// Response to [`CreateTopic`]: the topic exists.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TopicCreated {
    /// Id of the topic.
    #[serde(rename = "i", default)]
    pub id: TopicId,
    /// Number of partitions.
    #[serde(rename = "p", default)]
    pub partitions: u32,
    /// Number of replicas of each partition.
    #[serde(rename = "r", default)]
    pub replication_factor: u32,
}

/// Deletes a topic with all its records. It can be undeleted during its grace period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteTopic {
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id that the topic must have: a late or repeated request does not delete a topic that was created under the same
    /// name meanwhile.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<TopicId>,
}

/// Changes a topic's settings, and adds partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlterTopic {
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Settings to change, by name; a value of `None` restores the default.
    #[serde(rename = "s", default)]
    pub settings: Vec<(String, Option<String>)>,
    /// New number of partitions, which can only rise; 0: unchanged.
    #[serde(rename = "p", default)]
    pub partitions: u32,
}

/// Feature level from which nodes respond to [`PatchTopic`].
pub const TOPIC_PATCHES_SINCE: u32 = 4;

/// Like [`AlterTopic`], but an existing queue keeps the options that its new value does not name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchTopic {
    /// The changes. In the value of a queue, `NAME=` restores the default of an option.
    #[serde(rename = "c")]
    pub changes: AlterTopic,
}

/// Transfers a partition's leadership; sent to its current leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferLeader {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Node that is to become leader; it must have a replica of the partition.
    #[serde(rename = "n")]
    pub target: NodeId,
}

/// Deletes the oldest records of a partition: its log start moves up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRecords {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// New log start: the first offset that stays.
    #[serde(rename = "o", default)]
    pub offset: u64,
}
