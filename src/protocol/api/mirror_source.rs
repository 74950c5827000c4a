//! Messages that a mirror sends: to its source, if that is a Highwater cluster, and to its own group coordinators. It
//! fetches the records themselves like any consumer.

use super::{Binary, CommitOffset, Divergence, OffsetCopyMode, Refused};
use crate::types::{GroupName, TopicId, TopicName, is_zero, security::SecurityChange};
use serde::{Deserialize, Serialize};
use std::ops::Not;

/// Requests what a mirror needs to know of its source as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadMirrorSource {
    /// Name of the mirror.
    #[serde(rename = "n", default)]
    pub name: String,
    /// The version of the security state that the mirror has; absent if it copies none.
    #[serde(rename = "s", default)]
    pub security_version: Option<u64>,
    /// Whether the response is to list the [hidden topics](MirrorSource::hidden_topics).
    #[serde(rename = "h", default, skip_serializing_if = "Not::not")]
    pub wants_hidden_topics: bool,
    /// Ids of copied topics that the source no longer lists.
    #[serde(rename = "u", default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted_topics: Vec<TopicId>,
}

/// Response to [`ReadMirrorSource`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSource {
    /// Id of the cluster.
    #[serde(rename = "c", default)]
    pub cluster_id: u64,
    /// Number of the switchover for which the source is draining.
    #[serde(rename = "d", default)]
    pub draining_for: Option<u64>,
    /// Version of the security state.
    #[serde(rename = "v", default)]
    pub security_version: u64,
    /// The changes that create the users, ACLs and quotas, if the mirror has asked with another version.
    #[serde(rename = "s", default)]
    pub security: Option<Vec<SecurityChange>>,
    /// With those, the items that the source copied while it was the mirror, each as the encoded change that removes it.
    #[serde(rename = "f", default, skip_serializing_if = "Vec::is_empty")]
    pub copied_security: Vec<Binary>,
    /// Number of promotions that the source's mirror of this name knows of.
    #[serde(rename = "e", default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// Id of the other cluster of that mirror; 0 if it is unknown.
    #[serde(rename = "p", default, skip_serializing_if = "is_zero")]
    pub peer_id: u64,
    /// The schedules and dead-letter topics that the user may not describe, each with its original, which the user may read.
    #[serde(rename = "h", default, skip_serializing_if = "Vec::is_empty")]
    pub hidden_topics: Vec<(TopicName, TopicName)>,
    /// Those of the request's unlisted topics that are not deleted.
    #[serde(rename = "u", default, skip_serializing_if = "Vec::is_empty")]
    pub existing_topics: Vec<TopicId>,
}

/// Compares mirrored partitions with those that the responding node leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareMirror {
    /// How far the mirror has come in each partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<MirrorPosition>,
}

/// How far a mirror has copied a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorPosition {
    /// Id of the topic at the source.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Offset after the last copied record.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// The source's leader epoch of that record.
    #[serde(rename = "e", default)]
    pub epoch: Option<u64>,
    /// Checksum of the state of the work queues that the mirror has; absent if it does not want that state now.
    #[serde(rename = "q", default)]
    pub queues_checksum: Option<u32>,
    /// Until a former primary has compared its log: the end of that log at its own last promotion.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub promoted_at: Option<u64>,
    /// Whether the mirror wants a checksum of the last copied record.
    #[serde(rename = "c", default, skip_serializing_if = "Not::not")]
    pub wants_checksum: bool,
}

/// Response to [`CompareMirror`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorComparison {
    /// The partitions, in the order of the request.
    #[serde(rename = "p", default)]
    pub partitions: Vec<SourcePartition>,
}

/// A partition of the source, at one point of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourcePartition {
    /// Why the partition could not be compared.
    #[serde(rename = "x", skip_serializing_if = "Option::is_none")]
    pub error: Option<Refused>,
    /// The log start.
    #[serde(rename = "s")]
    pub log_start: u64,
    /// The high watermark.
    #[serde(rename = "h")]
    pub end: u64,
    /// Offset below which compaction has removed the markers of transactions.
    #[serde(rename = "c")]
    pub compacted_end: u64,
    /// Present if the mirror has records that the source lacks.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub divergence: Option<Divergence>,
    /// Offset from which the records are the source's own; absent while it is a mirror itself.
    #[serde(rename = "p")]
    pub promoted_at: Option<u64>,
    /// Whether the partition was promoted before it had compared its log with that of its own source.
    #[serde(rename = "u", skip_serializing_if = "Not::not")]
    pub is_uncompared: bool,
    /// Number of the switchover for which the partition has stopped changing.
    #[serde(rename = "a", skip_serializing_if = "Option::is_none")]
    pub sealed_for: Option<u64>,
    /// Checksum of the state of the work queues, if the mirror has sent its own; 0 without queues.
    #[serde(rename = "k")]
    pub queues_checksum: Option<u32>,
    /// That state, if the checksums differ. A large one is left out while the mirror lags, or the response is full.
    #[serde(rename = "q", skip_serializing_if = "Option::is_none")]
    pub queues: Option<Binary>,
    /// A checksum of the last copied record if that is wanted, or for a former primary, of the last one below
    /// [`shared_end`](Self::shared_end). It is absent if the record cannot be read.
    #[serde(rename = "b", skip_serializing_if = "Option::is_none")]
    pub shared_checksum: Option<u32>,
    /// Whether compaction has kept all tombstones that were written since the promotion.
    #[serde(rename = "t", skip_serializing_if = "Not::not")]
    pub has_all_tombstones: bool,
}

impl SourcePartition {
    /// Returns the offset below which a former primary should have the same records, given the end of its log now and at its
    /// own promotion. `None` unless the source is promoted.
    pub fn shared_end(&self, end: u64, promoted_at: u64) -> Option<u64> {
        // Without a comparison, the source may still have records that the other cluster lacked at its promotion.
        Some(self.promoted_at?.min(end).min(if self.is_uncompared { promoted_at } else { u64::MAX }))
    }
}

/// Sets a consumer group's offsets to those that it has at the source of a mirror. An offset
/// that was committed in this cluster stays, and is listed in the response, `Committed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorOffsets {
    /// Name of the consumer group, which is created if it does not exist.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Version of the metadata before the offsets were read. They replace no copies of a later version.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Whether an offset that was committed in this cluster is replaced, as far as `mode` allows.
    #[serde(rename = "f", default)]
    pub takes_over: bool,
    /// The offsets.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
    /// What happens to the offsets that were committed in this cluster.
    #[serde(rename = "m", default, skip_serializing_if = "OffsetCopyMode::is_keep")]
    pub mode: OffsetCopyMode,
}
