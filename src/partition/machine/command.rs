//! The commands in a partition's Raft log. A produced batch is stored as it came; all other bodies are MessagePack maps
//! with one-letter keys.
//!
//! A work queue leases the partition's records to workers. A record that the queue *gives up* on, after too many failed
//! attempts or a rejection, is *dead*: it is delivered no more, and is copied to the queue's dead-letter topic.

use super::cursor::DeadLetterProducer;
use crate::types::{Position, QueueMode, QueueSpec, encode};
use bytes::Bytes;
use highwater_raft::machine::Command;
use serde::{Deserialize, Serialize};

/// Number that identifies the [`produce`] command in the log.
pub const PRODUCE: u8 = 1;
/// Number that identifies the [`Trim`] command in the log.
pub const TRIM: u8 = 2;
/// Number that identifies the [`ExpireProducers`] command in the log.
pub const EXPIRE_PRODUCERS: u8 = 3;

/// Number that identifies the [`AttachQueue`] command in the log.
pub const ATTACH_QUEUE: u8 = 4;
/// Number that identifies the [`DetachQueue`] command in the log.
pub const DETACH_QUEUE: u8 = 5;
/// Number that identifies the [`UpdateRecords`] command in the log.
pub const UPDATE_RECORDS: u8 = 6;
/// Number that identifies the [`SetDeadLetterProducer`] command in the log.
pub const SET_DEAD_LETTER_PRODUCER: u8 = 7;

/// Returns the command that appends one record batch. The caller has checked `batch` with `Batch::parse` and
/// `check_produced`.
pub fn produce(batch: Bytes) -> Command {
    Command { kind: PRODUCE, body: batch }
}

/// Advances the log start, for retention or because an operator deletes records. An offset below the current log start
/// changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The new log start: the first offset that is retained.
    #[serde(rename = "o")]
    pub offset: u64,
}

impl Trim {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: TRIM, body: encode(self) }
    }
}

/// Expires idempotent producers that have been idle for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpireProducers {
    /// The cut-off time, in milliseconds since 1970: producers whose last append is older are forgotten.
    #[serde(rename = "b")]
    pub before_ms: u64,
}

impl ExpireProducers {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: EXPIRE_PRODUCERS, body: encode(self) }
    }
}

/// Adds a work queue to the partition, or changes its mode and limits. For a queue that exists, `start` is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachQueue {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The first offset to deliver, clamped to the log's range.
    #[serde(rename = "s", default)]
    pub start: u64,
    /// The ordering mode, which decides which records may be worked on at the same time.
    #[serde(rename = "m", default)]
    pub mode: QueueMode,
    /// The number of failed attempts after which a record is given up and dead-lettered.
    #[serde(rename = "a", default)]
    pub attempts_max: u32,
    /// The redelivery delay after a record's first failure, in milliseconds.
    #[serde(rename = "b", default)]
    pub backoff_ms: u64,
    /// The time a worker may hold a record without renewing, in milliseconds.
    #[serde(rename = "l", default)]
    pub lease_ms: u64,
    /// The version of the cluster's metadata that this command comes from. It is ignored if an `AttachQueue` or
    /// `DetachQueue` of a later version was applied.
    #[serde(rename = "v", default, skip_serializing_if = "crate::types::is_zero")]
    pub version: u64,
}

impl From<&QueueSpec> for AttachQueue {
    fn from(queue: &QueueSpec) -> Self {
        let QueueSpec { id, mode, attempts_max, backoff_ms, lease_ms, start, ttl_ms: _, dead_letter: _ } = queue;
        let start = match start {
            Position::Earliest | Position::Time(_) => 0,
            Position::Latest => u64::MAX,
            Position::Offset(offset) => *offset,
        };
        Self {
            queue: *id,
            start,
            mode: *mode,
            attempts_max: *attempts_max,
            backoff_ms: *backoff_ms,
            lease_ms: *lease_ms,
            version: 0,
        }
    }
}

impl AttachQueue {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: ATTACH_QUEUE, body: encode(self) }
    }
}

/// Removes a work queue from the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetachQueue {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The version of the cluster's metadata that this command comes from. It is ignored if an `AttachQueue` or
    /// `DetachQueue` of a later version was applied.
    #[serde(rename = "v", default, skip_serializing_if = "crate::types::is_zero")]
    pub version: u64,
}

impl DetachQueue {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: DETACH_QUEUE, body: encode(self) }
    }
}

/// Changes the states of a work queue's records, range by range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateRecords {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The changes, applied in order.
    #[serde(rename = "s", default)]
    pub updates: Vec<RangeUpdate>,
}

impl UpdateRecords {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: UPDATE_RECORDS, body: encode(self) }
    }
}

/// A change to the records at offsets `first .. end`. Records that do not exist, or whose state does not allow the
/// change, are left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeUpdate {
    /// The offset of the first record.
    #[serde(rename = "f")]
    pub first: u64,
    /// The offset after the last record.
    #[serde(rename = "e")]
    pub end: u64,
    /// The change to apply.
    #[serde(rename = "c")]
    pub change: RecordChange,
}

/// A state change of records in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordChange {
    /// A worker completed the records.
    #[serde(rename = "a")]
    Accept,
    /// An attempt failed: the records are redelivered later, or given up if this was their last allowed attempt.
    #[serde(rename = "r")]
    Release {
        /// The earliest redelivery, in milliseconds since 1970, chosen by the leader.
        #[serde(rename = "n", default)]
        not_before_ms: u64,
        /// The reason for the failure.
        #[serde(rename = "r", default)]
        reason: Box<str>,
    },
    /// A worker rejected the records: they are given up without further attempts.
    #[serde(rename = "x")]
    Reject {
        /// The reason for the rejection.
        #[serde(rename = "r", default)]
        reason: Box<str>,
    },
    /// The records are leased to a worker.
    #[serde(rename = "l")]
    Lease {
        /// The lease's id.
        #[serde(rename = "i", default)]
        lease: u64,
        /// The time at which the lease expires unless it is renewed, in milliseconds since 1970.
        #[serde(rename = "u", default)]
        until_ms: u64,
    },
    /// The worker returned the records unprocessed; the delivery does not count as an attempt.
    #[serde(rename = "b")]
    Return,
    /// The records were copied to the dead-letter topic, and so leave the queue.
    #[serde(rename = "d")]
    DeadLettered,
    /// An operator removes the records from the queue.
    #[serde(rename = "p")]
    Purge,
    /// Like `Purge`, but only for records that are not given up yet.
    #[serde(rename = "c")]
    Cancel,
    /// The records outlived their time to live, and leave the queue.
    #[serde(rename = "t")]
    Expire,
}

/// Sets the producer that copies a queue's dead records to its dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetDeadLetterProducer {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The producer's id, and the partition of the dead-letter topic that it writes to.
    #[serde(rename = "b")]
    pub producer: DeadLetterProducer,
}

impl SetDeadLetterProducer {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: SET_DEAD_LETTER_PRODUCER, body: encode(self) }
    }
}
