//! The commands that restore a partition from a backup. Each has an effect only at one end offset of the log, so a
//! repeated or late command changes nothing. They need feature level 3.

use super::{CommandRejection, PartitionMachine, Reply};
use crate::queue::machine::QueueEffect;
use bytes::Bytes;
use highwater_protocol::{
    batch::Batch,
    types::{AppendTimes, encode},
};
use highwater_raft::machine::{Command, EntryContext};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Number that identifies the [`restore_batch`] command in the log.
pub const RESTORE_BATCH: u8 = 14;
/// Number that identifies the [`StartAt`] command in the log.
pub const START_AT: u8 = 15;
/// Number that identifies the command which skips offsets in the log.
pub const SKIP_OFFSETS: u8 = 17;
/// Number that identifies the [`append_times`] command in the log.
pub const APPEND_TIMES: u8 = 18;

/// The most offsets that one command skips. An entry has at most 4,096 commands, and must span fewer than 2^32 offsets.
pub(crate) const SKIPPED_OFFSETS_MAX: u64 = 1 << 19;

/// Returns the command that appends a batch if the base offset in its header is the end of the log. The batch's
/// producer is neither checked nor remembered: its id may belong to another cluster. Gaps in it need feature level 5.
pub fn restore_batch(batch: Bytes) -> Command {
    Command { kind: RESTORE_BATCH, body: batch }
}

/// Returns the command that says when the records of the log were first appended. It needs feature level 5.
pub fn append_times(times: &AppendTimes) -> Command {
    Command { kind: APPEND_TIMES, body: encode(times) }
}

/// Sets the offset of the first record, in a partition that has never had one. An entry must have no batches after this
/// command, since its batch index counts from the offset at which the entry begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartAt {
    /// The new log start and next offset.
    #[serde(rename = "o")]
    pub offset: u64,
}

impl StartAt {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: START_AT, body: encode(self) }
    }
}

/// Leaves a gap up to the offset `to`, if the log ends at `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipOffsets {
    /// The first skipped offset.
    #[serde(rename = "f")]
    pub from: u64,
    /// The offset after the last skipped one.
    #[serde(rename = "t")]
    pub to: u64,
}

impl SkipOffsets {
    /// Encodes this as a command of the partition's log.
    pub fn command(&self) -> Command {
        Command { kind: SKIP_OFFSETS, body: encode(self) }
    }
}

impl PartitionMachine {
    pub(super) fn skip_offsets(&mut self, SkipOffsets { from, to }: SkipOffsets) -> Reply {
        if from == self.next_offset && (from..=from + SKIPPED_OFFSETS_MAX).contains(&to) && i64::try_from(to).is_ok() {
            self.next_offset = to;
        }
        Reply::Applied
    }

    pub(super) fn append_restored(&mut self, at: EntryContext, body: &Bytes) -> Result<Reply, CommandRejection> {
        let batch = Batch::trusted(body.clone())?;
        let records = batch.copied_span()?;
        if !batch.is_gap_marker() {
            batch.check_produced()?;
        }
        if u64::try_from(batch.header().base_offset) != Ok(self.next_offset) {
            return Ok(Reply::Applied);
        }

        let base_offset = self.assign_offsets(at.term, records)?;
        Ok(Reply::Produced { base_offset, records, max_timestamp: batch.header().max_timestamp, duplicate: false })
    }

    /// Times that reach beyond the end of the log belong to batches that were not appended.
    pub(super) fn import_append_times(&mut self, times: &AppendTimes) -> Reply {
        if times.bounds().iter().all(|(end, _)| *end <= self.next_offset) {
            Arc::make_mut(&mut self.append_times).append(times, self.next_offset);
        }
        Reply::Applied
    }

    pub(super) fn start_at(&mut self, StartAt { offset }: StartAt, effects: &mut Vec<QueueEffect>) -> Reply {
        if self.next_offset == 0 && i64::try_from(offset).is_ok() {
            self.log_start = offset;
            self.next_offset = offset;
            self.queues.trim(offset, effects);
        }
        Reply::Trimmed { log_start: self.log_start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{
        batch::{Builder, Compression, Producer, patch_offset_and_epoch},
        types::ProducerId,
    };
    use highwater_raft::machine::Machine as _;

    fn two_records_at(offset: u64) -> Command {
        let mut builder = Builder::new(Compression::None);
        builder.producer(Some(Producer { id: ProducerId(7), epoch: 0, sequence: 500 }));
        (0..2).for_each(|_| builder.push(0, None, Some(b"value"), &[]).unwrap());
        let (prefix, rest) = patch_offset_and_epoch(builder.build().unwrap().bytes(), offset, 9);
        restore_batch([prefix, rest].concat().into())
    }

    #[test]
    fn restore_commands_change_nothing_when_repeated_or_out_of_order() {
        const START: u64 = 1 << 40;
        let start_at = |offset| StartAt { offset }.command();
        let mut machine = PartitionMachine::default();

        for (command, end) in [
            (two_records_at(START), 0),
            (start_at(u64::MAX), 0),
            (start_at(START), START),
            (start_at(START + 9), START),
            (two_records_at(START + 2), START),
            (two_records_at(START), START + 2),
            (two_records_at(START), START + 2),
            (two_records_at(START + 1), START + 2),
            (two_records_at(START + 2), START + 4),
            (SkipOffsets { from: START + 3, to: START + 9 }.command(), START + 4),
            (SkipOffsets { from: START + 4, to: START }.command(), START + 4),
            (SkipOffsets { from: START + 4, to: 2 * START }.command(), START + 4),
            (SkipOffsets { from: START + 4, to: START + 9 }.command(), START + 9),
            (restore_batch(Batch::gap_marker(START + 9).into_bytes()), START + 10),
        ] {
            machine.apply(EntryContext { index: 1, term: 1, stamp_ms: 0 }, &command, &mut Vec::new());
            assert_eq!(machine.next_offset(), end);

            let mut reopened = PartitionMachine::default();
            reopened.restore(&machine.checkpoint()).unwrap();
            assert_eq!(reopened, machine);
        }
        assert_eq!((machine.log_start(), machine.producer_count()), (START, 0));
    }

    #[test]
    fn append_times_cover_only_stored_records_and_match_golden_files() {
        let times_below = |end| {
            let mut times = AppendTimes::default();
            times.push(end, 1_000);
            append_times(&times)
        };
        let mut machine = PartitionMachine::default();
        for command in [two_records_at(0), times_below(2), times_below(4), two_records_at(2), times_below(2)] {
            machine.apply(EntryContext { index: 1, term: 1, stamp_ms: 9_000 }, &command, &mut Vec::new());
        }
        assert_eq!(machine.append_times.bounds(), [(2, 1_000)]);

        let mut reopened = PartitionMachine::default();
        reopened.restore(&machine.checkpoint()).unwrap();
        assert_eq!(reopened, machine);
        let Command { kind, body } = times_below(2);
        highwater_raft::testing::golden("machines/partition-append-times.hex", &[&[kind], &body[..]].concat());
        highwater_raft::testing::golden("machines/partition-checkpoint-append-times.hex", &machine.checkpoint());
    }

    #[test]
    fn start_command_matches_golden_file() {
        let command = StartAt { offset: 1 << 40 }.command();
        highwater_raft::testing::golden(
            "machines/partition-start-at.hex",
            &[&[command.kind], &command.body[..]].concat(),
        );

        let Command { kind, body } = SkipOffsets { from: 5, to: 900 }.command();
        highwater_raft::testing::golden("machines/partition-skip-offsets.hex", &[&[kind], &body[..]].concat());
    }
}
