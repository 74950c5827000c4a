//! Messages about records: produce, fetch, push subscriptions and offsets.

use super::Refused;
use crate::types::{AckLevel, Position, ProducerId, TopicId};
use serde::{Deserialize, Serialize};

/// Appends batches to a partition; the frame's body holds them one behind the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Produce {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Acknowledgement level: when the broker answers.
    #[serde(rename = "a", default)]
    pub ack: AckLevel,
    /// Time after which the client stops waiting, in milliseconds; 0: the broker's default.
    #[serde(rename = "w", default)]
    pub timeout_ms: u32,
}

/// Answer to [`Produce`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Produced {
    /// Offset of the first record; absent below level `quorum`.
    #[serde(rename = "o", default)]
    pub base_offset: Option<u64>,
    /// Epoch of the partition's leader.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
    /// Acknowledgement level that the records have reached.
    #[serde(rename = "a", default)]
    pub level: AckLevel,
    /// Number of disks that the records are on: with level `quorum` a majority of the voters.
    #[serde(rename = "q", default)]
    pub quorum: u32,
    /// Number of voters of the partition.
    #[serde(rename = "r", default)]
    pub voters: u32,
    /// Whether the log had the batch already; `base_offset` is then the original one.
    #[serde(rename = "d", default)]
    pub duplicate: bool,
}

/// Long poll for the records of many partitions.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fetch {
    /// Longest wait for `bytes_min` and `records_min`, in milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms_max: u32,
    /// Bytes at which the answer is sent before the wait is over; 0 and 1 mean any.
    #[serde(rename = "b", default)]
    pub bytes_min: u32,
    /// Records that must be available, in addition to `bytes_min`, for an answer before the wait is over; 0 and 1 mean any.
    #[serde(rename = "r", default)]
    pub records_min: u32,
    /// Largest answer, in bytes; the first whole batch is returned even above it.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// Partitions with the offsets to begin at.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchPartition>,
}

/// A partition of a [`Fetch`] or [`Subscribe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// First offset wanted. The first batch may begin below it.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Largest part of the answer for this partition, in bytes; 0: no limit of its own.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// Whether a follower may answer, with records up to its own high watermark.
    #[serde(rename = "f", default)]
    pub from_follower: bool,
}

/// Answer to [`Fetch`]; the body holds the batches of all partitions, in the order of the list.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fetched {
    /// Partitions that have records or a refusal.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchedPartition>,
}

/// Records or refusal of one partition, with its log start and high watermark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Refusal; the partition has no records then.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Log start: first offset that is still there.
    #[serde(rename = "s", default)]
    pub log_start: u64,
    /// High watermark: next offset that is not there yet.
    #[serde(rename = "h", default)]
    pub high_watermark: u64,
    /// Length of the partition's batches in the body, in bytes.
    #[serde(rename = "n", default)]
    pub bytes: u32,
}

/// Asks for the offsets at positions; leaders answer after they confirmed that they still lead.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListOffsets {
    /// Partitions, each with a position.
    #[serde(rename = "p", default)]
    pub partitions: Vec<OffsetQuery>,
}

/// Position in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetQuery {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Position to look up.
    #[serde(rename = "a")]
    pub at: Position,
}

/// Answer to [`ListOffsets`], in the order of its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListedOffsets {
    /// An answer for each partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<OffsetAnswer>,
}

/// Offset at the position that an [`OffsetQuery`] asks for.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OffsetAnswer {
    /// Refusal; there is no offset then.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Offset at the position; the high watermark when no record is that late, the nearest valid offset when the position is out of range.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Epoch of the partition's leader.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
}

/// Asks for a new producer id.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct InitProducer {}

/// Answer to [`InitProducer`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProducerReady {
    /// Producer id that no cluster has given out before.
    #[serde(rename = "i", default)]
    pub producer: ProducerId,
    /// Epoch of the producer, from 0.
    #[serde(rename = "e", default)]
    pub epoch: i16,
}

/// Starts a push subscription on this link, to partitions that the answering node leads. The node sends [`Delivery`] messages within the
/// granted credit; a refused partition gets a delivery with `refused` set.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Subscribe {
    /// Partitions with the offsets to begin at.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchPartition>,
    /// Initial credit in records.
    #[serde(rename = "r", default)]
    pub records: u32,
    /// Initial credit in bytes.
    #[serde(rename = "b", default)]
    pub bytes: u32,
}

/// Records for a subscription; the body holds their batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Partition with its log start and high watermark, or a refusal. A refused partition is no longer part of the subscription.
    #[serde(rename = "p")]
    pub partition: FetchedPartition,
    /// Credit that this delivery used, in records, counted from the offset that was asked for.
    #[serde(rename = "r", default)]
    pub records: u32,
}

/// Adds credit to the link's subscription.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Grant {
    /// Added credit in records.
    #[serde(rename = "r", default)]
    pub records: u32,
    /// Added credit in bytes.
    #[serde(rename = "b", default)]
    pub bytes: u32,
}

/// Ends the link's subscription, or takes partitions out of it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Unsubscribe {
    /// Partitions to take out, as topic id and number; all when empty.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
}
