//! Messages of work queues, which lease individual records to workers.

use super::Refused;
use crate::{
    limits,
    types::{GroupName, TopicId},
};
use serde::{Deserialize, Serialize};

/// Header with a record's expiry time, in milliseconds since 1970: from then on, queues give the record to no worker.
pub const EXPIRY_HEADER: &str = "expires-at-ms";

/// Asks for records of a queue, in partitions that the asked node leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// The group that owns the queue.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Partitions that records may come from, in the order in which they are tried.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
    /// Maximum number of records, over all partitions; 0 only asks whether any are available.
    #[serde(rename = "r", default)]
    pub records_max: u32,
    /// Limit on the records' uncompressed size, in bytes; a single record may exceed it. 0: the node's limit.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// How long to wait for the first record, milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms: u32,
}

/// Answer to [`Acquire`]; the body holds batches with the records of all partitions, in the order of the list. A batch may hold other
/// records beside the leased ones.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Acquired {
    /// Partitions that have records, a refusal, or a notice that records are available.
    #[serde(rename = "p", default)]
    pub partitions: Vec<AcquiredPartition>,
}

/// A partition of an [`Acquired`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AcquiredPartition {
    /// The topic's id.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition's number.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Refusal, in place of records.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Length of the leases, in milliseconds: without a renewal or verdict the records then go to other workers.
    #[serde(rename = "w", default)]
    pub lease_ms: u64,
    /// Whether the queue keeps an order, so that the worker must end a job whose lease it could not renew.
    #[serde(rename = "o", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ordered: bool,
    /// Leases on the acquired records.
    #[serde(rename = "l", default)]
    pub leased: Vec<Lease>,
    /// Length of the partition's batches in the frame's body, in bytes.
    #[serde(rename = "n", default)]
    pub bytes: u32,
}

/// A worker's lease on the records at offsets `first .. end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lease {
    /// The offset of the first record.
    #[serde(rename = "f", default)]
    pub first: u64,
    /// The offset after the last record.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// The lease's id. In a request, 0 means all leases that this connection holds on these records.
    #[serde(rename = "i", default)]
    pub lease: u64,
    /// Number of deliveries of these records, this one included.
    #[serde(rename = "a", default)]
    pub attempt: u32,
}

/// Reports a worker's verdicts on leased records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settle {
    /// The group that owns the queue.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Verdicts by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<SettlePartition>,
}

/// A partition of a [`Settle`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettlePartition {
    /// The topic's id.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition's number.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Leases, each with its verdict.
    #[serde(rename = "s", default)]
    pub settled: Vec<(Lease, Verdict)>,
}

/// A worker's verdict on a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The record was processed.
    #[serde(rename = "a")]
    Accept,
    /// The attempt failed, and the record is to be delivered again.
    #[serde(rename = "r")]
    Release {
        /// Delay of the next delivery, in milliseconds; absent: the queue's back-off.
        #[serde(rename = "d", default)]
        delay_ms: Option<u64>,
        /// Reason for the failure.
        #[serde(rename = "r", default)]
        reason: String,
    },
    /// The record can never succeed, and goes to the dead letters.
    #[serde(rename = "x")]
    Reject {
        /// Reason for the rejection.
        #[serde(rename = "r", default)]
        reason: String,
    },
    /// The record was not worked on: it goes to another worker, and the attempt does not count.
    #[serde(rename = "b")]
    Return,
    /// The record's time to live is over.
    #[serde(rename = "t")]
    Expire,
}

impl Verdict {
    /// Cuts the reason to the length that queues keep.
    pub fn brief(mut self) -> Self {
        if let Self::Release { reason, .. } | Self::Reject { reason } = &mut self {
            let mut end = reason.len().min(limits::QUEUE_REASON_BYTES_MAX);
            while !reason.is_char_boundary(end) {
                end -= 1;
            }
            reason.truncate(end);
        }
        self
    }
}

/// Result of a verdict or renewal for one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Standing {
    /// The verdict or renewal took effect.
    #[serde(rename = "d")]
    Done,
    /// The record was settled before: a repeated verdict counts once.
    #[serde(rename = "b")]
    Before,
    /// The lease is over: another worker has the record, or will have it.
    #[default]
    #[serde(rename = "l", other)]
    Lost,
}

/// Answer to [`Settle`] and [`Renew`], in their order.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Settled {
    /// Results by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<SettledPartition>,
}

/// A partition of a [`Settled`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SettledPartition {
    /// Refusal of all entries for this partition.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Result of each entry, in the order of the request.
    #[serde(rename = "s", default)]
    pub standing: Vec<Standing>,
}

/// Renews the leases on records that a worker is still processing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renew {
    /// The group that owns the queue.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Leases by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<RenewPartition>,
}

/// A partition of a [`Renew`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewPartition {
    /// The topic's id.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition's number.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// The leases that the worker holds.
    #[serde(rename = "l", default)]
    pub leases: Vec<Lease>,
}

/// Asks for the state of a work queue in partitions that the receiving node leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeQueue {
    /// The group that owns the queue.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The partitions to describe.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
    /// The offset of a record to describe in each partition.
    #[serde(rename = "o", default)]
    pub record: Option<u64>,
    /// Whether to list the settled records after the oldest unsettled one.
    #[serde(rename = "r", default)]
    pub with_settled: bool,
}

/// Removes records from a queue at an operator's request, so that they are not delivered any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeQueue {
    /// The group that owns the queue.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The topic's id.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition's number.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Offset ranges of the records to remove, each `first .. end`.
    #[serde(rename = "r", default)]
    pub records: Vec<(u64, u64)>,
    /// Whether to skip records that the queue has already given up on, which are on their way to the dead-letter topic.
    #[serde(rename = "c", default)]
    pub cancel: bool,
}

/// Answer to [`PurgeQueue`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Purged {
    /// Number of records that the request removed from the queue.
    #[serde(rename = "n", default)]
    pub records: u64,
}

/// Answer to [`DescribeQueue`], in its order.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueDescription {
    /// The partitions.
    #[serde(rename = "p", default)]
    pub partitions: Vec<QueuePartition>,
}

/// A partition of a [`QueueDescription`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueuePartition {
    /// Refusal, in place of all other fields.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Offset of the oldest unsettled record; if there is none, of the next record to be produced.
    #[serde(rename = "s", default)]
    pub start: u64,
    /// Offset of the next record to be produced.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// Records that are not settled.
    #[serde(rename = "u", default)]
    pub unsettled: u64,
    /// Unsettled records that workers hold.
    #[serde(rename = "l", default)]
    pub leased: u64,
    /// Unsettled records that failed and will be delivered again.
    #[serde(rename = "w", default)]
    pub failed: u64,
    /// Unsettled records that were given up and are not in the dead-letter topic yet.
    #[serde(rename = "y", default)]
    pub dying: u64,
    /// Highest number of failures of an unsettled record.
    #[serde(rename = "a", default)]
    pub attempts: u32,
    /// Number of records that workers have accepted so far.
    #[serde(rename = "ok", default)]
    pub accepted: u64,
    /// Number of records settled so far by being copied to the dead-letter topic.
    #[serde(rename = "d", default)]
    pub dead: u64,
    /// Number of records that have expired so far: removed by retention, or past their time to live.
    #[serde(rename = "r", default)]
    pub expired: u64,
    /// Number of records that an operator has purged so far.
    #[serde(rename = "p", default)]
    pub purged: u64,
    /// Keys whose oldest record has failed and blocks their later records; absent if there are none.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Blocked>,
    /// Reason why dead records are not in the dead-letter topic yet.
    #[serde(rename = "z", default)]
    pub stuck: String,
    /// State of the record that the request named.
    #[serde(rename = "q", default)]
    pub record: Option<RecordState>,
    /// Offset ranges of settled records after the oldest unsettled one, each `first .. end`; only if the request set `with_settled`.
    #[serde(rename = "b", default, skip_serializing_if = "Vec::is_empty")]
    pub settled: Vec<(u64, u64)>,
}

/// Summary of a partition's keys that are blocked by a failed record, among the records that its leader has read ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Blocked {
    /// Number of keys.
    #[serde(rename = "k", default)]
    pub keys: u64,
    /// Number of records that wait behind the failed ones.
    #[serde(rename = "r", default)]
    pub records: u64,
    /// Offset of the failed record that blocks the most records.
    #[serde(rename = "w", default)]
    pub worst: u64,
}

/// The state and history of one record in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordState {
    /// The record's stage.
    #[serde(rename = "s", default)]
    pub stage: Stage,
    /// Attempts that failed.
    #[serde(rename = "a", default)]
    pub attempts: u32,
    /// Time of the first failure, in milliseconds since 1970.
    #[serde(rename = "f", default)]
    pub first_ms: u64,
    /// Time of the last failure, in milliseconds since 1970.
    #[serde(rename = "l", default)]
    pub last_ms: u64,
    /// The reason for the last failure.
    #[serde(rename = "r", default)]
    pub reason: String,
    /// Earliest time of the next delivery.
    #[serde(rename = "n", default)]
    pub not_before_ms: u64,
    /// Offset of the earlier record with the same key that this record waits for.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
}

/// Stage of a record in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Stage {
    /// The record has not been produced yet.
    #[serde(rename = "n")]
    Unborn,
    /// The record waits for its first worker.
    #[serde(rename = "f")]
    Fresh,
    /// The record is leased to a worker.
    #[serde(rename = "l")]
    Leased,
    /// The record failed, and will be delivered again.
    #[serde(rename = "w")]
    Failed,
    /// The record was given up, and is on its way to the dead letters.
    #[serde(rename = "y")]
    Dying,
    /// The record left the queue: done, dead or removed.
    #[default]
    #[serde(rename = "s", other)]
    Settled,
}
