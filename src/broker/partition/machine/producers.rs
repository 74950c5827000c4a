//! A partition's state for idempotent producers: the newest epoch and the last five batches of each.
//!
//! ```text
//!  sequences of a producer:  … 10‥14 │ 15‥15 │ 16‥30 │ 31‥40 │ 41‥47 │ expected: 48
//!                                    └──────── remembered ───────────┘
//! ```
//! * the expected batch is appended; a remembered one gets its original offset; anything else is rejected;
//! * sequences wrap from `i32::MAX` to 0;
//! * a higher epoch begins at 0 and fences the lower ones for good;
//! * an unknown producer must begin at 0: a later sequence may be the retry of a batch that was forgotten. Only
//!   [`produce_allowing_unknown_producer`] accepts any sequence from an unknown producer, and only
//!   [`produce_after_gap`] lets a producer skip sequence numbers.
//!
//! **Invariant:** `by_last_offset` holds each producer exactly once, under the base offset of its last batch. Offsets
//! rise, so `by_last_offset` is ordered by last append, and therefore by timestamp too.

use super::reply::CommandRejection;
use bytes::Bytes;
use highwater_protocol::{batch::Producer, limits, types::ProducerId};
use highwater_raft::machine::Command;
use std::collections::{BTreeMap, VecDeque};

const BATCHES_REMEMBERED: usize = limits::PRODUCER_BATCHES_REMEMBERED as usize;
const SEQUENCE_MODULUS: u64 = 1 << 31;

/// Number that identifies the [`produce_allowing_unknown_producer`] command in the log.
pub const PRODUCE_ALLOWING_UNKNOWN_PRODUCER: u8 = 8;

/// Returns a command that appends one batch as [`produce`](super::produce) does, but accepts any sequence number from
/// an unknown producer.
pub fn produce_allowing_unknown_producer(batch: Bytes) -> Command {
    Command { kind: PRODUCE_ALLOWING_UNKNOWN_PRODUCER, body: batch }
}

/// Number that identifies the [`produce_after_gap`] command in the log.
pub const PRODUCE_AFTER_GAP: u8 = 13;

/// Returns a command that appends one batch as [`produce`](super::produce) does, but also accepts a sequence number
/// less than 2^30 after the expected one, and any from an unknown producer. It needs feature level 3.
pub fn produce_after_gap(batch: Bytes) -> Command {
    Command { kind: PRODUCE_AFTER_GAP, body: batch }
}

/// A remembered batch of a producer: its first sequence number, its record count, and the offset at which it was
/// appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppendedBatch {
    pub(super) sequence: u32,
    pub(super) records: u32,
    pub(super) base_offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProducerState {
    pub(super) epoch: u16,
    /// The time of the producer's last append, in milliseconds since 1970.
    pub(super) timestamp_ms: u64,
    /// The producer's last batches, oldest first; never empty.
    pub(super) batches: VecDeque<AppendedBatch>,
}

impl ProducerState {
    fn next_sequence(&self) -> u32 {
        let last = self.batches.back().expect("a producer has at least one batch");
        advance_sequence(last.sequence, last.records)
    }
}

/// Returns `sequence + records`, wrapping from `i32::MAX` to 0.
fn advance_sequence(sequence: u32, records: u32) -> u32 {
    u32::try_from((u64::from(sequence) + u64::from(records)) % SEQUENCE_MODULUS)
        .expect("sequence numbers are below 2^31")
}

/// The result of checking a batch's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceCheck {
    /// The batch is the expected next one.
    Next,
    /// The batch was appended before, at this offset.
    Duplicate(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProducerTable {
    states: BTreeMap<ProducerId, ProducerState>,
    by_last_offset: BTreeMap<u64, ProducerId>,
}

impl ProducerTable {
    /// Builds the table from producers' states; `None` if a producer has no batch, or two producers' last batches have
    /// the same base offset.
    pub(super) fn from_map(states: BTreeMap<ProducerId, ProducerState>) -> Option<Self> {
        let mut by_last_offset = BTreeMap::new();
        for (id, state) in &states {
            by_last_offset.insert(state.batches.back()?.base_offset, *id);
        }
        (by_last_offset.len() == states.len()).then_some(Self { states, by_last_offset })
    }

    pub(super) fn states(&self) -> &BTreeMap<ProducerId, ProducerState> {
        &self.states
    }

    pub(super) fn list(&self) -> Vec<(Producer, u64)> {
        let last = |(id, state): (&ProducerId, &ProducerState)| {
            // The sequence before the one that is expected.
            let sequence = advance_sequence(state.next_sequence(), i32::MAX.unsigned_abs());
            (Producer { id: *id, epoch: state.epoch, sequence }, state.timestamp_ms)
        };
        self.states.iter().map(last).collect()
    }

    /// Rejects a producer that a newer epoch has fenced. This is the only check whose rejection entries in flight
    /// cannot overturn.
    pub(super) fn check_epoch(&self, producer: Producer) -> Result<(), CommandRejection> {
        match self.states.get(&producer.id) {
            Some(state) if producer.epoch < state.epoch => {
                Err(CommandRejection::Fenced { producer: producer.id, current: state.epoch, found: producer.epoch })
            }
            _ => Ok(()),
        }
    }

    /// Whether the producer is unknown, or none of the sequence numbers from this one on has been used.
    pub(super) fn can_skip_to(&self, producer: Producer) -> bool {
        self.states.get(&producer.id).is_none_or(|state| {
            let gap = u64::from(producer.sequence.wrapping_sub(state.next_sequence())) % SEQUENCE_MODULUS;
            state.epoch == producer.epoch && gap < SEQUENCE_MODULUS / 2
        })
    }

    /// Returns how many sequence numbers a batch leaves out; `None` if it is fenced, or repeats some.
    pub(super) fn skipped_sequences(&self, producer: Producer) -> Option<u64> {
        let expected = match self.states.get(&producer.id) {
            Some(state) if state.epoch >= producer.epoch => {
                self.can_skip_to(producer).then(|| state.next_sequence())?
            }
            _ => 0,
        };
        Some(u64::from(producer.sequence.wrapping_sub(expected)) % SEQUENCE_MODULUS)
    }

    pub(super) fn check_sequence(&self, producer: Producer, records: u32) -> Result<SequenceCheck, CommandRejection> {
        self.check_epoch(producer)?;
        let Producer { id, epoch, sequence: found } = producer;
        let expected = match self.states.get(&id) {
            None if found == 0 => return Ok(SequenceCheck::Next),
            None => return Err(CommandRejection::UnknownProducer { producer: id, found }),
            Some(state) if epoch > state.epoch => 0,
            Some(state) => {
                let is_same_batch = |batch: &&AppendedBatch| (batch.sequence, batch.records) == (found, records);
                if let Some(batch) = state.batches.iter().find(is_same_batch) {
                    return Ok(SequenceCheck::Duplicate(batch.base_offset));
                }
                state.next_sequence()
            }
        };

        if found == expected {
            Ok(SequenceCheck::Next)
        } else {
            Err(CommandRejection::OutOfOrder { producer: id, expected, found })
        }
    }

    /// Records a batch that [`check_sequence`](Self::check_sequence) found to be the next. Forgets the least recent
    /// producer when there are too many.
    pub(super) fn record_append(&mut self, producer: Producer, records: u32, base_offset: u64, timestamp_ms: u64) {
        let batch = AppendedBatch { sequence: producer.sequence, records, base_offset };
        let new_state = || ProducerState { epoch: producer.epoch, timestamp_ms, batches: VecDeque::new() };
        let state = self.states.entry(producer.id).or_insert_with(new_state);
        if let Some(last) = state.batches.back() {
            self.by_last_offset.remove(&last.base_offset);
        }

        if producer.epoch > state.epoch {
            state.batches.clear();
        } else if state.batches.len() == BATCHES_REMEMBERED {
            state.batches.pop_front();
        }
        state.batches.push_back(batch);
        (state.epoch, state.timestamp_ms) = (producer.epoch, timestamp_ms);
        self.by_last_offset.insert(base_offset, producer.id);

        if self.states.len() > limits::PRODUCERS_PER_PARTITION_MAX as usize {
            self.forget_least_recent();
        }
    }

    /// Forgets producers whose last append was before `before_ms`, in milliseconds since 1970. Returns how many were
    /// forgotten.
    pub(super) fn expire(&mut self, before_ms: u64) -> u32 {
        let mut expired = 0;
        while self.oldest_timestamp_ms().is_some_and(|oldest_ms| oldest_ms < before_ms) {
            self.forget_least_recent();
            expired += 1;
        }
        expired
    }

    /// Returns when the longest-idle producer last appended, in milliseconds since 1970.
    pub(super) fn oldest_timestamp_ms(&self) -> Option<u64> {
        self.by_last_offset.first_key_value().map(|(_, id)| self.states[id].timestamp_ms)
    }

    fn forget_least_recent(&mut self) {
        if let Some((_, id)) = self.by_last_offset.pop_first() {
            self.states.remove(&id);
        }
    }
}
