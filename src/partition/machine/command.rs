//! Commands of a partition. Produced batches travel raw; all others are rmp-serde maps with one-letter names.

use super::cursor::Burial;
use crate::types::{Position, QueueMode, QueueSpec};
use bytes::Bytes;
use highwater_raft::machine::Command;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Kind of [`produce`].
pub const PRODUCE: u8 = 1;
/// Kind of [`Trim`].
pub const TRIM: u8 = 2;
/// Kind of [`ExpireProducers`].
pub const EXPIRE_PRODUCERS: u8 = 3;

/// Kind of [`Attach`].
pub const ATTACH: u8 = 4;
/// Kind of [`Detach`].
pub const DETACH: u8 = 5;
/// Kind of [`Steps`].
pub const STEPS: u8 = 6;
/// Kind of [`BuryBy`].
pub const BURY_BY: u8 = 7;

/// Appends one record batch. `batch` was checked at admission (`Batch::parse` and `check_produced`).
pub fn produce(batch: Bytes) -> Command {
    Command { kind: PRODUCE, body: batch }
}

/// Moves the log start up: by retention, or because an operator purges. A start below the present one changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The first offset that stays.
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

/// Adds a work queue to the partition, or changes its limits. An existing queue keeps its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach {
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
    /// The metadata version that this command comes from. The command is ignored after one of a later version.
    #[serde(rename = "v", default, skip_serializing_if = "is_zero")]
    pub version: u64,
}

impl From<&QueueSpec> for Attach {
    fn from(queue: &QueueSpec) -> Self {
        let QueueSpec { id, mode, attempts_max, backoff_ms, lease_ms, start, ttl_ms: _, dead_letter: _ } = queue;
        let start = match start {
            Position::Earliest | Position::Time(_) => 0,
            Position::Latest => u64::MAX,
            Position::Offset(offset) => *offset,
        };
        let (mode, attempts_max, backoff_ms, lease_ms) = (*mode, *attempts_max, *backoff_ms, *lease_ms);
        Self { queue: *id, start, mode, attempts_max, backoff_ms, lease_ms, version: 0 }
    }
}

impl Attach {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: ATTACH, body: encode(self) }
    }
}

/// Removes a work queue from the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detach {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The metadata version that this command comes from. The command is ignored after one of a later version.
    #[serde(rename = "v", default, skip_serializing_if = "is_zero")]
    pub version: u64,
}

impl Detach {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: DETACH, body: encode(self) }
    }
}

/// State changes of a queue's records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Steps {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The changes, applied in order.
    #[serde(rename = "s", default)]
    pub steps: Vec<Step>,
}

impl Steps {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: STEPS, body: encode(self) }
    }
}

/// A change to the records `first .. end`, as far as they exist and their state allows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The first record.
    #[serde(rename = "f")]
    pub first: u64,
    /// The offset after the last record.
    #[serde(rename = "e")]
    pub end: u64,
    /// The change to apply.
    #[serde(rename = "c")]
    pub change: Change,
}

/// A state change of records in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A worker completed the records.
    #[serde(rename = "a")]
    Accept,
    /// An attempt failed: the records are redelivered later, unless it was the last attempt.
    #[serde(rename = "r")]
    Release {
        /// The earliest redelivery, in milliseconds since 1970, chosen by the leader.
        #[serde(rename = "n", default)]
        not_before_ms: u64,
        /// The reason for the failure.
        #[serde(rename = "r", default)]
        reason: Box<str>,
    },
    /// The records are given up.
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
        /// The lease's expiry unless renewed, in milliseconds since 1970.
        #[serde(rename = "u", default)]
        until_ms: u64,
    },
    /// The records were returned unprocessed, as if never delivered.
    #[serde(rename = "b")]
    Return,
    /// The records are in the dead-letter topic.
    #[serde(rename = "d")]
    Buried,
    /// An operator removes the records from the queue.
    #[serde(rename = "p")]
    Purge,
    /// Like `Purge`, but only for records that are not given up yet.
    #[serde(rename = "c")]
    Cancel,
    /// The records were in the queue for too long.
    #[serde(rename = "t")]
    Expire,
}

/// Sets the producer that copies a queue's dead records to its dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuryBy {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The producer and its destination.
    #[serde(rename = "b")]
    pub burial: Burial,
}

impl BuryBy {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: BURY_BY, body: encode(self) }
    }
}

pub(super) fn is_zero(version: &u64) -> bool {
    *version == 0
}

fn encode(command: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(command).expect("plain values in memory always encode").into()
}

pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    crate::types::decode(body).map_err(|e| e.to_string())
}
