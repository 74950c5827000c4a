//! Messages of work queues, which lease individual records to workers.
//!
//! A queue is a setting of a topic, and is named like a consumer group. A lease gives a record to one worker for a
//! limited time; the worker's verdict reports how processing went. A record is settled once it has left the queue:
//! accepted, expired, purged, or dead (copied to the dead-letter topic).

use super::{Refused, is_default};
use crate::{
    limits,
    types::{GroupName, TopicId, TransactionalProducer},
};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

pub use crate::types::EXPIRY_HEADER;

/// Leases records of a queue, from partitions that the receiving node leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// Name of the queue, which is also the name of its group of workers.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Partitions that records may come from, in the order in which they are tried.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
    /// Maximum number of records, over all partitions; 0 only checks whether any are available.
    #[serde(rename = "r", default)]
    pub records_max: u32,
    /// Limit on the records' total uncompressed size, in bytes; a single record may exceed it. 0 selects the node's
    /// limit.
    #[serde(rename = "m", default)]
    pub bytes_max: u32,
    /// Longest wait for the first record, in milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms: u32,
    /// The worker's identity, and the terms of its leases.
    #[serde(rename = "o", default, skip_serializing_if = "is_default")]
    pub options: AcquireOptions,
}

/// Optional parts of an [`Acquire`]. Leaders ignore them unless they report [`AcquiredPartition::supports_options`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AcquireOptions {
    /// Name under which operators see the worker.
    #[serde(rename = "n", default, skip_serializing_if = "is_default")]
    pub worker: String,
    /// A random id of this request, by which the worker can abandon it; 0 if it has none.
    #[serde(rename = "i", default, skip_serializing_if = "is_default")]
    pub request: u64,
    /// Ids of earlier requests whose responses the worker never received. Their records return to the queue.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    pub abandoned: Vec<u64>,
    /// Length of the leases, in milliseconds; 0 selects the queue's.
    #[serde(rename = "l", default, skip_serializing_if = "is_default")]
    pub lease_ms: u64,
    /// Whether the leases outlive the connection. They then end only by a verdict or by expiry.
    #[serde(rename = "d", default, skip_serializing_if = "is_default")]
    pub is_durable: bool,
    /// An SQL-92 condition on headers; other records are left for other workers. Empty: all records.
    #[serde(rename = "f", default, skip_serializing_if = "is_default")]
    pub filter: String,
    /// Whether the worker holds a [`Suspect`], and so accepts no other.
    #[serde(rename = "s", default, skip_serializing_if = "is_default")]
    pub holds_suspect: bool,
    /// Whether the worker never holds more than one record.
    #[serde(rename = "1", default, skip_serializing_if = "is_default")]
    pub is_serial: bool,
    /// Whether the leases are *timed*: they outlive the connection, and their expiry is an ordinary failure after which
    /// the record is delivered again at once.
    #[serde(rename = "t", default, skip_serializing_if = "is_default")]
    pub is_timed: bool,
    /// Whether records that `filter` does not match leave the queue, instead of being left for other workers.
    #[serde(rename = "u", default, skip_serializing_if = "is_default")]
    pub discards_unmatched: bool,
    /// A random id that makes the worker a *push consumer*, which holds records before its application asks for them.
    /// If it is lost, they are delivered again without suspicion. In mode `any`, it gets all records of the keys that
    /// it has received.
    #[serde(rename = "c", default, skip_serializing_if = "is_default")]
    pub consumer: Option<NonZeroU64>,
    /// Whether the push consumer has ended, so that its keys go to others.
    #[serde(rename = "e", default, skip_serializing_if = "is_default")]
    pub is_leaving: bool,
    /// Whether the worker replies to requests, so that those past their `reply-deadline-ms` expire in its queue.
    /// Leaders before release 0.1.4 ignore it.
    #[serde(rename = "rp", default, skip_serializing_if = "is_default")]
    pub is_responder: bool,
}

/// Response to [`Acquire`]; the body holds batches with the records of all partitions, in the order of the list. A
/// batch may hold other records beside the leased ones.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Acquired {
    /// Partitions that have records, an error, or a notice that records are available.
    #[serde(rename = "p", default)]
    pub partitions: Vec<AcquiredPartition>,
    /// Time for which quotas have held this connection since it was last told, in milliseconds.
    #[serde(rename = "z", default, skip_serializing_if = "crate::types::is_zero")]
    pub throttled_ms: u32,
}

/// Leased records, or the error, of one partition in an [`Acquired`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AcquiredPartition {
    /// The topic's id.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition's number.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Reason why no records could be leased from this partition.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Refused>,
    /// Length of the leases, in milliseconds: without a renewal or verdict the records then go to other workers.
    #[serde(rename = "w", default)]
    pub lease_ms: u64,
    /// Whether the queue delivers records in order; a worker must then stop processing a record whose lease it could
    /// not renew.
    #[serde(rename = "o", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ordered: bool,
    /// Leases on the acquired records.
    #[serde(rename = "l", default)]
    pub leases: Vec<Lease>,
    /// Length of the partition's batches in the frame's body, in bytes.
    #[serde(rename = "n", default)]
    pub bytes: u32,
    /// Whether the leader honours [`AcquireOptions`] and accepts [`Verdict::Interrupt`].
    #[serde(rename = "v", default, skip_serializing_if = "is_default")]
    pub supports_options: bool,
    /// The queue's time limit for a job, in milliseconds; 0 if it has none.
    #[serde(rename = "j", default, skip_serializing_if = "is_default")]
    pub timeout_ms: u64,
    /// Earlier deliveries that did not count as failures, as `(first, end, count)` for the offsets `first .. end`. A
    /// record has failed `attempt - 1 - count` times.
    #[serde(rename = "u", default, skip_serializing_if = "is_default")]
    pub uncharged: Vec<(u64, u64, u32)>,
    /// The leased record, if any, whose previous worker was lost. A response has at most one.
    #[serde(rename = "s", default, skip_serializing_if = "is_default")]
    pub suspect: Option<Suspect>,
}

/// A record that may have crashed its previous worker. A worker holds one such record at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Suspect {
    /// The record's offset.
    #[serde(rename = "o", default)]
    pub offset: u64,
    /// Whether the record must run while the worker runs no other. The worker first finishes its other jobs, and then
    /// names the record in [`RenewPartition::running_alone`].
    #[serde(rename = "a", default)]
    pub must_run_alone: bool,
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
    pub id: u64,
    /// Number of deliveries of these records, this one included.
    #[serde(rename = "a", default)]
    pub attempt: u32,
}

/// Reports a worker's verdicts on leased records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settle {
    /// Name of the queue, which is also the name of its group of workers.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Verdicts by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<SettlePartition>,
}

/// Adds verdicts to a producer's transaction, in partitions that the receiving node leads; the response is [`Settled`].
/// They take effect if the transaction commits. The leases cannot end before it does, and continue after an abort. The
/// client must abort unless every result is `Applied`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleInTransaction {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The verdicts.
    #[serde(rename = "s")]
    pub settle: Settle,
}

/// Verdicts on the records of one partition in a [`Settle`].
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
    pub verdicts: Vec<(Lease, Verdict)>,
}

/// A worker's verdict on a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The record was processed successfully.
    #[serde(rename = "a")]
    Accept,
    /// The attempt failed, and the record is to be delivered again.
    #[serde(rename = "r")]
    Release {
        /// Delay before the next delivery, in milliseconds; when absent, the queue's back-off applies.
        #[serde(rename = "d", default)]
        delay_ms: Option<u64>,
        /// Reason for the failure.
        #[serde(rename = "r", default)]
        reason: String,
    },
    /// The record can never be processed, and goes to the dead-letter topic.
    #[serde(rename = "x")]
    Reject {
        /// Reason for the rejection.
        #[serde(rename = "r", default)]
        reason: String,
    },
    /// The record was not processed: it goes to another worker, and the attempt does not count.
    #[serde(rename = "b")]
    Return,
    /// The record's time to live has expired.
    #[serde(rename = "t")]
    Expire,
    /// Processing began, and was ended by something other than the record, such as a shutdown. The next delivery is
    /// marked as a redelivery, but no failure is counted.
    #[serde(rename = "i")]
    Interrupt {
        /// Delay before the next delivery, in milliseconds.
        #[serde(rename = "d", default)]
        delay_ms: u64,
    },
}

impl Verdict {
    /// Truncates the reason of a `Release` or `Reject` to the maximum length that a queue stores.
    pub fn truncate_reason(mut self) -> Self {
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
pub enum SettleResult {
    /// The verdict or renewal took effect.
    #[serde(rename = "d")]
    Applied,
    /// The record was already settled, or is a pending dead letter: a repeated verdict has no further effect.
    #[serde(rename = "b")]
    AlreadySettled,
    /// The lease has expired: another worker has the record, or will have it.
    #[default]
    #[serde(rename = "l", other)]
    LeaseLost,
}

/// Response to [`Settle`] and [`Renew`], with the partitions in the order of the request.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Settled {
    /// Results by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<SettledPartition>,
}

/// Results for one partition in a [`Settled`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SettledPartition {
    /// Error that applies to all verdicts or renewals for this partition.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Refused>,
    /// Result of each verdict or renewal, in the order of the request.
    #[serde(rename = "s", default)]
    pub results: Vec<SettleResult>,
}

/// Renews the leases on records that a worker is still processing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renew {
    /// Name of the queue, which is also the name of its group of workers.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Leases by partition.
    #[serde(rename = "p", default)]
    pub partitions: Vec<RenewPartition>,
}

/// Leases to renew in one partition of a [`Renew`].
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
    /// The offset of a [`Suspect`] among `leases` that is the worker's only job. If the worker is lost from now on,
    /// the record is charged for it. A renewal without it withdraws that.
    #[serde(rename = "a", default, skip_serializing_if = "is_default")]
    pub running_alone: Option<u64>,
    /// Makes [timed](AcquireOptions::is_timed) leases end this many milliseconds from now. From then on, renewals
    /// without this field no longer apply to them.
    #[serde(rename = "w", default, skip_serializing_if = "is_default")]
    pub lease_ms: Option<u64>,
}

/// Requests the state of a work queue in partitions that the receiving node leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeQueue {
    /// Name of the queue, which is also the name of its group of workers.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The partitions to describe.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
    /// The offset of a record to describe in each partition.
    #[serde(rename = "o", default)]
    pub record_offset: Option<u64>,
    /// Whether to list the settled records after the oldest unsettled one.
    #[serde(rename = "r", default)]
    pub with_settled: bool,
    /// A worker's filter, for [`QueueDetails::matching`].
    #[serde(rename = "f", default, skip_serializing_if = "is_default")]
    pub filter: String,
}

/// Removes records from a queue at an operator's request, so that they are not delivered any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeQueue {
    /// Name of the queue, which is also the name of its group of workers.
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
    pub ranges: Vec<(u64, u64)>,
    /// Whether to leave pending dead letters in the queue: records that are waiting to be copied to the dead-letter
    /// topic.
    #[serde(rename = "c", default)]
    pub keep_pending_dead_letters: bool,
    /// Whether the records leave by being forwarded to their topic. Only for a schedule with `due=commit`.
    #[serde(rename = "m", default, skip_serializing_if = "is_default")]
    pub is_commit: bool,
}

/// Response to [`PurgeQueue`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Purged {
    /// Number of records that the request removed from the queue.
    #[serde(rename = "n", default)]
    pub records: u64,
}

/// Response to [`DescribeQueue`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueDescription {
    /// State of the queue in each partition, in the order of the request.
    #[serde(rename = "p", default)]
    pub partitions: Vec<QueuePartition>,
    /// Further state of each partition, in the same order; empty from an older release.
    #[serde(rename = "d", default, skip_serializing_if = "is_default")]
    pub details: Vec<QueueDetails>,
}

/// What a queue's records in one partition are waiting for, and who holds them.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueDetails {
    /// Number of records that wait only for a worker, or for an earlier record of their key.
    #[serde(rename = "r", default)]
    pub ready: u64,
    /// Number of records that wait for the time of their retry, or for their due time.
    #[serde(rename = "d", default)]
    pub delayed: u64,
    /// Number of records whose worker was lost, and that are retried one at a time.
    #[serde(rename = "s", default)]
    pub suspects: u64,
    /// Number of records that have left the queue so far because its filter did not match, or because they were
    /// addressed to another queue.
    #[serde(rename = "f", default)]
    pub filtered: u64,
    /// Timestamp of the oldest unsettled record, in milliseconds since 1970; for a record that a schedule has
    /// delivered, its due time if that is later.
    #[serde(rename = "o", default)]
    pub oldest_timestamp: Option<i64>,
    /// Time by which the most overdue scheduled record has missed its due time, in milliseconds.
    #[serde(rename = "l", default)]
    pub lateness_ms: u64,
    /// The workers that hold records, the one with the oldest lease first; at most 100.
    #[serde(rename = "w", default)]
    pub workers: Vec<WorkerLeases>,
    /// Every reason why records are not delivered or forwarded now.
    #[serde(rename = "p", default)]
    pub pauses: Vec<String>,
    /// Number of unsettled records that the request's filter matches. Absent without a filter, and until a worker with
    /// that filter has had all records checked.
    #[serde(rename = "m", default)]
    pub matching: Option<u64>,
    /// Further state of the record that the request named.
    #[serde(rename = "q", default)]
    pub record: Option<RecordDetails>,
    /// Ids of scheduled records that were cancelled after being rewritten, as ranges `first .. end`; only if the
    /// request set `with_settled`.
    #[serde(rename = "c", default)]
    pub cancelled: Vec<(u64, u64)>,
    /// Number of expired records that retention removed because the queue has the option `hold=off`.
    #[serde(rename = "x", default, skip_serializing_if = "crate::types::is_zero")]
    pub removed_by_retention: u64,
    /// Whether the request of a worker is waiting for records; absent before release 0.1.4.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub has_waiting_workers: Option<bool>,
}

/// The records of one partition that a worker holds.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WorkerLeases {
    /// The worker's name; empty if it has not given one.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Number of records.
    #[serde(rename = "r", default)]
    pub records: u64,
    /// Time for which the worker has held the oldest of them under the current leader, in milliseconds.
    #[serde(rename = "a", default)]
    pub held_ms: u64,
}

/// Deliveries of one record, beside its [`RecordState`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordDetails {
    /// Number of times that the record may have reached a worker, whether or not that counted as a failure.
    #[serde(rename = "d", default)]
    pub deliveries: u32,
    /// The worker that holds the record.
    #[serde(rename = "w", default)]
    pub worker: Option<WorkerLeases>,
    /// Whether the record's previous worker was lost, so that it waits for its turn among such records.
    #[serde(rename = "s", default)]
    pub is_suspect: bool,
}

/// State of a queue in one partition of a [`QueueDescription`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueuePartition {
    /// Reason why the partition could not be described; the other fields are then empty.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refused>,
    /// Offset of the oldest unsettled record; if there is none, of the next record to be produced.
    #[serde(rename = "s", default)]
    pub start: u64,
    /// Offset of the next record to be produced.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// Number of records that are not settled yet.
    #[serde(rename = "u", default)]
    pub unsettled: u64,
    /// Number of unsettled records that are leased to workers.
    #[serde(rename = "l", default)]
    pub leased: u64,
    /// Number of unsettled records that failed and will be delivered again.
    #[serde(rename = "w", default)]
    pub failed: u64,
    /// Number of pending dead letters: unsettled records that are waiting to be copied to the dead-letter topic.
    #[serde(rename = "y", default)]
    pub dying: u64,
    /// Highest number of failed attempts among the unsettled records.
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
    /// Reason why dead-lettering is blocked; empty if it is not.
    #[serde(rename = "z", default)]
    pub stuck: String,
    /// State of the record that the request named.
    #[serde(rename = "q", default)]
    pub record: Option<RecordState>,
    /// Offset ranges of settled records after the oldest unsettled one, each `first .. end`; only if the request set
    /// `with_settled`.
    #[serde(rename = "b", default, skip_serializing_if = "Vec::is_empty")]
    pub settled: Vec<(u64, u64)>,
}

/// Summary of a partition's keys that are blocked by a failed record, among the records that its leader has read ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Blocked {
    /// Number of record keys that are blocked.
    #[serde(rename = "k", default)]
    pub keys: u64,
    /// Number of records that are blocked by the failed ones.
    #[serde(rename = "r", default)]
    pub records: u64,
    /// Offset of the failed record that blocks the most later records.
    #[serde(rename = "w", default)]
    pub worst: u64,
}

/// The state and history of one record in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordState {
    /// Stage that the record has reached in the queue.
    #[serde(rename = "s", default)]
    pub stage: Stage,
    /// Number of failed attempts to process the record.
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
    /// Earliest time of the next delivery, in milliseconds since 1970.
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
    /// The record is a pending dead letter: it is waiting to be copied to the dead-letter topic.
    #[serde(rename = "y")]
    Dying,
    /// The record has left the queue: accepted, copied to the dead-letter topic, expired or purged.
    #[default]
    #[serde(rename = "s", other)]
    Settled,
}

/// The timed lease of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct TimedLease {
    /// The record's partition.
    pub partition: crate::types::TopicPartition,
    /// The record's offset.
    pub offset: u64,
    /// The lease's id, which its leader assigned.
    pub id: u64,
}

impl TimedLease {
    /// Returns the lease as requests name it.
    pub fn to_api(self) -> Lease {
        // A timed lease is always logged. No record has this attempt, so no leader takes it for an unlogged one.
        Lease { first: self.offset, end: self.offset.saturating_add(1), id: self.id, attempt: u32::MAX }
    }
}
