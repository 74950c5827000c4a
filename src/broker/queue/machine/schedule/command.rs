//! The commands with which a leader maintains the index of a schedule.

use super::Zone;
use highwater_protocol::{batch::Batch, types::encode};
use highwater_raft::machine::Command;
use serde::{Deserialize, Serialize};

/// Number that identifies the [`UpdateSchedule`] command in the log.
pub const UPDATE_SCHEDULE: u8 = 11;
/// Number that identifies the [`rewrite_scheduled`] command in the log.
pub const REWRITE_SCHEDULED: u8 = 12;

/// Returns the command that appends copies of scheduled records, each of which replaces the record that its header
/// names.
pub fn rewrite_scheduled(copies: Batch) -> Command {
    Command { kind: REWRITE_SCHEDULED, body: copies.into_bytes() }
}

/// The records at the offsets `first .. end`, whose ids count up from `id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRun {
    /// The offset of the first record.
    #[serde(rename = "f")]
    pub first: u64,
    /// The offset after the last record.
    #[serde(rename = "e")]
    pub end: u64,
    /// The id of the first record. It equals `first` unless the records are copies.
    #[serde(rename = "i")]
    pub id: u64,
}

impl IdRun {
    /// Appends a record to a list of runs, extending the last run if the record continues it.
    pub fn push(runs: &mut Vec<Self>, offset: u64, id: u64) {
        let end = offset.saturating_add(1);
        match runs.last_mut() {
            Some(last) if last.end == offset && last.id_at(offset) == id => last.end = end,
            _ => runs.push(Self { first: offset, end, id }),
        }
    }

    /// Returns the id of the record at `offset`, which is at or after `first`.
    pub(super) fn id_at(&self, offset: u64) -> u64 {
        self.id.saturating_add(offset - self.first)
    }
}

/// Marks scheduled records as due, and updates the zones that the leader has read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateSchedule {
    /// The queue's id.
    #[serde(rename = "q")]
    pub queue: u64,
    /// The revision of the index that the leader planned this command from. With any other, the command is ignored.
    #[serde(rename = "v", default)]
    pub revision: u64,
    /// The records that are due, in the order of their delivery.
    #[serde(rename = "d", default)]
    pub due: Vec<IdRun>,
    /// The time from which the first of the due records counts as late, in milliseconds since 1970.
    #[serde(rename = "t", default)]
    pub late_from_ms: u64,
    /// Copies that are not due, and are dropped if their ids were cancelled.
    #[serde(rename = "c", default)]
    pub cancelled: Vec<IdRun>,
    /// The change of the zones, which starts a new revision.
    #[serde(rename = "z", default)]
    pub zones: Option<ZoneChange>,
}

impl UpdateSchedule {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: UPDATE_SCHEDULE, body: encode(self) }
    }
}

/// The zones that result from reading some zones and some unindexed records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneChange {
    /// The first offsets of the zones that were read.
    #[serde(rename = "r", default)]
    pub removed: Vec<u64>,
    /// The zones of the records that still wait.
    #[serde(rename = "a", default)]
    pub added: Vec<Zone>,
    /// The offset below which all records are indexed now.
    #[serde(rename = "e", default)]
    pub indexed_end: u64,
    /// An estimate of the bytes of the newly indexed part of the log.
    #[serde(rename = "b", default)]
    pub indexed_bytes: u64,
}
