//! Messages about records: produce, fetch, push subscriptions and offsets.
//!
//! A connection carries several ordered streams of frames. Credit is the number of records and bytes that a
//! subscriber allows the node to push to it. A leader's epoch is its Raft term.

use super::Refused;
use crate::types::{AckLevel, AppendTimes, Position, ProducerId, TopicId};
use serde::{Deserialize, Serialize};

/// Appends record batches to a partition; the frame's body holds the batches back to back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Produce {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Acknowledgement level: when the broker responds.
    #[serde(rename = "a", default)]
    pub ack: AckLevel,
    /// Time after which the client stops waiting, in milliseconds; 0: the broker's default.
    #[serde(rename = "w", default)]
    pub timeout_ms: u32,
}

/// Response to [`Produce`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Produced {
    /// Offset of the first record; absent if the acknowledgement level is weaker than `quorum`.
    #[serde(rename = "o", default)]
    pub base_offset: Option<u64>,
    /// Epoch of the partition's leader.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
    /// Acknowledgement level that the records have reached.
    #[serde(rename = "a", default)]
    pub level: AckLevel,
    /// Number of replicas that have the records on disk: at acknowledgement level `quorum`, a majority of the voters.
    #[serde(rename = "q", default)]
    pub quorum: u32,
    /// Number of voters of the partition.
    #[serde(rename = "r", default)]
    pub voters: u32,
    /// Whether the batch was already in the log; `base_offset` is then the offset of the first copy.
    #[serde(rename = "d", default)]
    pub duplicate: bool,
    /// Time for which quotas have held this connection since it was last told, in milliseconds.
    #[serde(rename = "z", default, skip_serializing_if = "crate::types::is_zero")]
    pub throttled_ms: u32,
}

/// Long poll for the records of many partitions.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fetch {
    /// Longest wait for `bytes_min` and `records_min`, in milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms_max: u32,
    /// Bytes that must be available for a response before the wait is over; 0 and 1 both mean any amount.
    #[serde(rename = "b", default)]
    pub bytes_min: u32,
    /// Records that must be available, in addition to `bytes_min`, for a response before the wait is over; 0 and 1 mean
    /// any.
    #[serde(rename = "r", default)]
    pub records_min: u32,
    /// Size limit of the response, in bytes; the first batch is returned in full even if it exceeds the limit.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// Partitions with the offsets to start at.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchPartition>,
    /// An SQL-92 condition on headers, which selects the records to return; empty for all records. Older releases
    /// ignore it, so the client must apply it too. `bytes_min` and `records_min` count records before filtering.
    #[serde(rename = "f", default, skip_serializing_if = "String::is_empty")]
    pub filter: String,
    /// Which records of transactions to return. With a filter, only committed records are returned.
    #[serde(rename = "i", default, skip_serializing_if = "super::is_default")]
    pub isolation: IsolationLevel,
    /// Whether the client copies the log: compacted batches come as they are stored, and the response has
    /// `append_times`. Older releases ignore it.
    #[serde(rename = "c", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// Id of a sequence, or 0. Its fetches do not wait, and each continues after the last one on the connection. After
    /// an error or an oversized batch, they return nothing.
    #[serde(rename = "s", default, skip_serializing_if = "crate::types::is_zero")]
    pub sequence: u64,
}

/// What a [`Fetch`] returns of transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum IsolationLevel {
    /// Like `Committed`, for clients that do not know `next_offset`: a fetch that finds only markers and aborted
    /// records keeps waiting.
    #[default]
    #[serde(rename = "n")]
    Unspecified,
    /// Committed records below the last stable offset, without markers.
    #[serde(rename = "c")]
    Committed,
    /// All batches below the last stable offset, including markers and aborted records. Compacted batches come as they
    /// are stored, possibly with gaps between their records, as in Kafka.
    #[serde(rename = "s")]
    Stable,
    /// Like `Stable`, with all batches below the high watermark.
    #[serde(rename = "u")]
    Uncommitted,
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
    /// First offset to read. The first batch of the response may begin at a lower offset.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Size limit of this partition's batches in the response, in bytes; 0 means no limit per partition.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// Whether a follower may respond, with records up to its own high watermark.
    #[serde(rename = "f", default)]
    pub from_follower: bool,
}

/// Response to [`Fetch`]; the body holds the batches of all partitions, in the order of the list.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fetched {
    /// Partitions that have records, an error or a new `next_offset`.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchedPartition>,
    /// Time for which quotas have held this connection since it was last told, in milliseconds.
    #[serde(rename = "z", default, skip_serializing_if = "crate::types::is_zero")]
    pub throttled_ms: u32,
    /// For a copy, the times at which the records of each of `partitions` were appended.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub append_times: Vec<AppendTimes>,
    /// In a sequence, where each of `partitions` starts. Apply responses in that order.
    #[serde(rename = "s", default, skip_serializing_if = "Vec::is_empty")]
    pub start_offsets: Vec<u64>,
}

/// Records or error of one partition, with its log start and high watermark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Reason why the partition could not be read; the response then has no records of it.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Refused>,
    /// Log start: the first offset that the partition still retains.
    #[serde(rename = "s", default)]
    pub log_start: u64,
    /// High watermark: the offset after the last committed record.
    #[serde(rename = "h", default)]
    pub high_watermark: u64,
    /// Length of the partition's batches in the body, in bytes.
    #[serde(rename = "n", default)]
    pub bytes: u32,
    /// The offset at which to continue, after a filter, skipped offsets, or in a sequence.
    /// The body has all records below it that the client is to get, and may be empty.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub next_offset: Option<u64>,
}

/// Resolves positions (earliest, latest, a time or an offset) to offsets. Each partition's leader first confirms
/// that it still leads.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListOffsets {
    /// Partitions to look up, each with a position.
    #[serde(rename = "p", default)]
    pub partitions: Vec<OffsetQuery>,
}

/// Query for the offset at a position in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetQuery {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Position to resolve: earliest, latest, a time or an offset.
    #[serde(rename = "a")]
    pub position: Position,
}

/// Response to [`ListOffsets`], in the order of its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListedOffsets {
    /// One result per partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<OffsetResult>,
}

/// Result of an [`OffsetQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OffsetResult {
    /// Reason why the position could not be resolved.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Refused>,
    /// Offset at the position. For a time after the last record it is the high watermark; for an offset out of range,
    /// the nearest valid offset.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Epoch of the partition's leader.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
}

/// Requests a new id for an idempotent producer.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct InitProducer {}

/// Response to [`InitProducer`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProducerReady {
    /// Producer id that no cluster has issued before.
    #[serde(rename = "i", default)]
    pub producer: ProducerId,
    /// Epoch of the producer, from 0.
    #[serde(rename = "e", default)]
    pub epoch: i16,
}

/// Starts a push subscription on this stream, to partitions that the responding node leads. The node sends [`Delivery`]
/// messages within the granted credit; a rejected partition gets a delivery with `error` set.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Subscribe {
    /// Partitions with the offsets to start at.
    #[serde(rename = "p", default)]
    pub partitions: Vec<FetchPartition>,
    /// Initial credit in records.
    #[serde(rename = "r", default)]
    pub records: u32,
    /// Initial credit in bytes.
    #[serde(rename = "b", default)]
    pub bytes: u32,
    /// An SQL-92 condition on headers, which selects the records to return; empty for all records. Older releases
    /// ignore it, so the client must apply it too. Records that the node leaves out use no credit.
    #[serde(rename = "f", default, skip_serializing_if = "String::is_empty")]
    pub filter: String,
    /// Whether the client continues at a delivery's `next_offset`. If not, and it has no filter, a partition is
    /// rejected at its first offset without a committed record.
    #[serde(rename = "g", default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_gaps: bool,
}

/// Records for a subscription; the body holds their batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Partition that the records come from, with its log start and high watermark, or with an error. A rejected
    /// partition is no longer part of the subscription.
    #[serde(rename = "p")]
    pub partition: FetchedPartition,
    /// Number of records in this delivery that count against the credit; records of the first batch below the requested
    /// offset do not.
    #[serde(rename = "r", default)]
    pub records: u32,
    /// Time for which quotas have held this connection since it was last told, in milliseconds.
    #[serde(rename = "z", default, skip_serializing_if = "crate::types::is_zero")]
    pub throttled_ms: u32,
}

/// Adds credit to the stream's subscription.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Grant {
    /// Added credit in records.
    #[serde(rename = "r", default)]
    pub records: u32,
    /// Added credit in bytes.
    #[serde(rename = "b", default)]
    pub bytes: u32,
}

/// Ends the stream's subscription, or removes partitions from it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Unsubscribe {
    /// Partitions to remove, as topic id and partition number; an empty list ends the whole subscription.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
}
