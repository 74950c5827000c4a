//! Messages about tiered storage: what a topic has in the bucket, and the restore of a cluster from there.

use crate::types::{TopicId, TopicName};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Requests the local and the archived size of a topic's partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeArchive {
    /// Name of the topic.
    #[serde(rename = "t")]
    pub topic: TopicName,
}

/// Response to [`DescribeArchive`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ArchiveDescription {
    /// Whether the topic's records are being archived. A topic keeps its objects after that was turned off.
    #[serde(rename = "e", default)]
    pub is_tiered: bool,
    /// The partitions whose leaders have responded, in order.
    #[serde(rename = "p", default)]
    pub partitions: Vec<PartitionStorage>,
}

/// Where a partition's records are stored. Recent ones are both on the disks and in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionStorage {
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Size of the leader's log, in bytes.
    #[serde(rename = "l", default)]
    pub local_bytes: u64,
    /// Size of the objects, in bytes.
    #[serde(rename = "b", default)]
    pub archived_bytes: u64,
    /// Number of the objects.
    #[serde(rename = "n", default)]
    pub objects: u64,
    /// First offset that is read from the disks.
    #[serde(rename = "s", default)]
    pub local_start: u64,
    /// Offset up to which all records are in the bucket; absent if there are no objects.
    #[serde(rename = "e", default)]
    pub archived_end: Option<u64>,
}

/// Requests a step in the restore of a cluster from the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreCluster {
    /// The step.
    #[serde(rename = "s")]
    pub step: ClusterRestoreStep,
}

impl RestoreCluster {
    /// Longest time that a node may take for a step, which needs the bucket.
    pub const TIMEOUT: Duration = Duration::from_secs(90);
}

/// A step of [`RestoreCluster`]. The numbers are ids of clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRestoreStep {
    /// Lists the clusters in the bucket.
    #[serde(rename = "l")]
    List,
    /// Starts the restore on the responding node, unless it is running or done, and returns its progress.
    #[serde(rename = "r")]
    Restore(u64),
    /// Makes this cluster the owner of the objects of one from which it descends.
    #[serde(rename = "t")]
    TakeOver(u64),
    /// Like `Restore`, but the original may still delete the objects.
    #[serde(rename = "d")]
    Drill(u64),
    /// Like `TakeOver`, and gives up the records that only the other cluster has.
    #[serde(rename = "f")]
    TakeOverAndDiscard(u64),
    /// Like `Restore`, but copies only the topic with the first name, into a new one with the second.
    #[serde(rename = "o")]
    RestoreTopic(u64, TopicName, TopicName),
}

/// Response to [`RestoreCluster`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterRestore {
    /// The clusters in the bucket, if they were requested; after a restore, the original as it was then.
    #[serde(rename = "c", default)]
    pub clusters: Vec<ArchivedCluster>,
    /// Whether the restore has finished.
    #[serde(rename = "f", default)]
    pub is_done: bool,
    /// Number of partitions that are restored.
    #[serde(rename = "d", default)]
    pub partitions_done: u64,
    /// Number of all partitions; 0 while it is unknown.
    #[serde(rename = "t", default)]
    pub partitions_total: u64,
    /// Number of consumer groups whose offsets are restored.
    #[serde(rename = "g", default)]
    pub groups: u64,
    /// The recovery point of each partition, once the restore has finished.
    #[serde(rename = "p", default)]
    pub partitions: Vec<RecoveryPoint>,
    /// What differs from the original cluster.
    #[serde(rename = "n", default)]
    pub notes: Vec<String>,
    /// The parts of a cluster's state that no restore carries, once it has finished.
    #[serde(rename = "o", default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

/// A cluster that has written to the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ArchivedCluster {
    /// Id of the cluster.
    #[serde(rename = "i", default)]
    pub id: u64,
    /// Its `cluster.name`; absent if the responding node cannot read its objects.
    #[serde(rename = "n", default)]
    pub name: Option<String>,
    /// Time of its last manifest, in milliseconds since 1970; absent if it has none, and so cannot be restored.
    #[serde(rename = "w", default)]
    pub written_ms: Option<u64>,
    /// Whether this is the responding cluster.
    #[serde(rename = "o", default)]
    pub is_current: bool,
    /// The clusters whose objects it may use, beginning with the one from which it was restored or forked.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<u64>,
    /// Whether the restore into this cluster has begun, but not finished.
    #[serde(rename = "u", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// Whether that restore is a drill.
    #[serde(rename = "d", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drill: bool,
    /// The cluster that has taken over its objects.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<u64>,
}

/// How far a partition was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecoveryPoint {
    /// Name of the topic.
    #[serde(rename = "t")]
    pub topic: TopicName,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// First offset.
    #[serde(rename = "s", default)]
    pub log_start: u64,
    /// Offset after the last restored record. Later records are lost, and their offsets will be used again.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// Time at which the last restored record was appended, in milliseconds since 1970; absent if there is none.
    #[serde(rename = "a", default)]
    pub appended_ms: Option<u64>,
    /// Number of open transactions that the restore has aborted. Their markers have the last offsets.
    #[serde(rename = "x", default, skip_serializing_if = "crate::types::is_zero")]
    pub aborted_transactions: u64,
    /// Id of the original topic; absent if an earlier attempt or release 0.1.3 has restored it.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<TopicId>,
    /// The first offset before `end` whose pack was lost, if there is one.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub first_gap: Option<u64>,
}

impl RecoveryPoint {
    /// Creates the recovery point of a partition without records.
    #[doc(hidden)]
    pub fn empty(topic: TopicName, partition: u32) -> Self {
        Self {
            topic,
            partition,
            log_start: 0,
            end: 0,
            appended_ms: None,
            aborted_transactions: 0,
            topic_id: None,
            first_gap: None,
        }
    }
}

/// What the bucket has of a partition that is to be repaired, beyond its best survivor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ArchivedRecords {
    /// The first offset, and the offset after the last; absent if they are unknown.
    #[serde(rename = "o", default)]
    pub offsets: Option<(u64, u64)>,
    /// Why the partition may have to continue without these records; absent if it gets them.
    #[serde(rename = "p", default)]
    pub problem: Option<String>,
    /// Number of transactions that are open at their end, and are aborted.
    #[serde(rename = "x", default)]
    pub aborted_transactions: u64,
}

/// A missing or damaged object whose records are on no disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LostObject {
    /// The partition, such as `orders/2`.
    #[serde(rename = "p", default)]
    pub partition: String,
    /// The first offset, and the offset after the last. Records in intact blocks and in other objects are kept.
    #[serde(rename = "o", default)]
    pub offsets: (u64, u64),
    /// Name of the object.
    #[serde(rename = "n", default)]
    pub name: String,
}
