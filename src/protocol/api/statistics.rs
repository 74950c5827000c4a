//! Messages about a node's activity, from which the console draws its charts.

use crate::types::{GroupName, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Lowest feature level at which a node knows [`ReadStatistics`].
pub(super) const STATISTICS_SINCE: u32 = 3;
/// Lowest feature level at which a node knows the other requests of this module.
pub(super) const ACTIVITY_SINCE: u32 = 4;

/// Requests the counters of the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadStatistics {}

/// Response to [`ReadStatistics`]. The counters start at zero with the node's process.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Statistics {
    /// Records that the node has acknowledged.
    #[serde(rename = "r", default)]
    pub produce_records: u64,
    /// Bytes of the batches that it has acknowledged.
    #[serde(rename = "b", default)]
    pub produce_bytes: u64,
    /// Bytes of the batches that it has sent to consumers.
    #[serde(rename = "f", default)]
    pub fetch_bytes: u64,
    /// Records that the consumer groups which it coordinates have not committed.
    #[serde(rename = "l", default)]
    pub lag_records: u64,
    /// Produce requests by latency. The first bucket ends at 0.1 ms, and each further one at twice the previous.
    #[serde(rename = "h", default)]
    pub produce_latencies: Vec<u64>,
    /// The part of the cluster that these figures cover; absent if the node is older than 0.1.3.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// The node's disk and memory; absent if the node is older than 0.1.3.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<NodeResources>,
}

/// The part of the cluster that a node has measured. It tells whether a sum over several nodes is complete.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Coverage {
    /// Number of nodes in the cluster.
    #[serde(rename = "n", default)]
    pub cluster_nodes: u64,
    /// Number of partitions in the cluster.
    #[serde(rename = "p", default)]
    pub cluster_partitions: u64,
    /// Number of consumer group coordinators in the cluster.
    #[serde(rename = "c", default)]
    pub cluster_coordinators: u64,
    /// Number of partitions that the node led at both ends of its latest [`Activity`] interval.
    #[serde(rename = "l", default)]
    pub led_partitions: u64,
    /// Numbers (from 1) of the coordinators whose groups are in its latest measurement of lag.
    #[serde(rename = "g", default)]
    pub lag_coordinators: Vec<u64>,
}

/// A node's disk and memory, in bytes. A figure is absent if the operating system does not report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeResources {
    /// Size of the data directory's file system.
    #[serde(rename = "d", default)]
    pub disk_bytes: Option<u64>,
    /// Free space of that file system.
    #[serde(rename = "f", default)]
    pub disk_free_bytes: Option<u64>,
    /// Size of the node's replicas of partitions.
    #[serde(rename = "s", default)]
    pub stored_bytes: u64,
    /// Resident memory of the node's process.
    #[serde(rename = "m", default)]
    pub memory_bytes: Option<u64>,
    /// Memory of its control group or machine.
    #[serde(rename = "l", default)]
    pub memory_limit_bytes: Option<u64>,
}

/// Requests the recent traffic of the partitions that the responding node serves.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadActivity {}

/// Response to [`ReadActivity`]: the node's latest interval, which lasts 5 s or more.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Activity {
    /// Length of the interval; 0 if the node has no recent one.
    #[serde(rename = "i", default)]
    pub interval_ms: u64,
    /// The part of the cluster that these figures cover.
    #[serde(rename = "c", default)]
    pub coverage: Coverage,
    /// The topics that had traffic, or were measured only in part.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicActivity>,
    /// The work queues that had traffic, have unsettled records, or were measured only in part.
    #[serde(rename = "q", default)]
    pub queues: Vec<QueueActivity>,
}

/// The traffic of a topic at one node, in one interval.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopicActivity {
    /// Id of the topic.
    #[serde(rename = "t", default)]
    pub topic: TopicId,
    /// Records that the node has acknowledged.
    #[serde(rename = "r", default)]
    pub produce_records: u64,
    /// Bytes of the batches that it has acknowledged.
    #[serde(rename = "b", default)]
    pub produce_bytes: u64,
    /// Bytes of the batches that it has sent to consumers and workers.
    #[serde(rename = "f", default)]
    pub fetch_bytes: u64,
    /// Whether a partition has changed its leader in the interval.
    #[serde(rename = "p", default)]
    pub is_partial: bool,
}

/// The traffic of a work queue in the partitions that one node leads, in one interval.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueActivity {
    /// Id of the topic.
    #[serde(rename = "t", default)]
    pub topic: TopicId,
    /// Id of the queue.
    #[serde(rename = "q", default)]
    pub queue: u64,
    /// Records that workers have accepted.
    #[serde(rename = "a", default)]
    pub accepted: u64,
    /// Records that were dead-lettered.
    #[serde(rename = "d", default)]
    pub dead_lettered: u64,
    /// Records that were unsettled at the end of the interval.
    #[serde(rename = "u", default)]
    pub unsettled: u64,
    /// Whether a partition has changed its leader in the interval, or did not respond.
    #[serde(rename = "p", default)]
    pub is_partial: bool,
}

/// Requests the size of each topic on the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadTopicSizes {}

/// Response to [`ReadTopicSizes`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopicSizes {
    /// The topics that the client may describe, each with the recent size of the node's replicas in bytes.
    #[serde(rename = "t", default)]
    pub topics: Vec<(TopicId, u64)>,
}

/// Requests what the responding node knows of a topic beyond its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectTopic {
    /// Name of the topic.
    #[serde(rename = "t")]
    pub topic: TopicName,
}

/// Response to [`InspectTopic`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopicInspection {
    /// The value that applies on this node, for each setting that has a default.
    #[serde(rename = "s", default)]
    pub settings: Vec<(String, String)>,
    /// The consumer groups that read the topic, as far as the node coordinates them and the client may describe them.
    #[serde(rename = "r", default)]
    pub readers: Vec<TopicReader>,
}

/// A consumer group that subscribes to a topic, or has offsets in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicReader {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Records of the topic that it had not committed at the latest measurement; absent if unknown.
    #[serde(rename = "l", default)]
    pub lag_records: Option<u64>,
    /// Approximate age of the oldest of them.
    #[serde(rename = "a", default)]
    pub lag_ms: Option<u64>,
}
