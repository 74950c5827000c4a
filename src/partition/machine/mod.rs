//! The replicated state machine of one partition, a pure function of its log: offsets, producers' sequences, leader
//! epochs, log start.
//!
//! ```text
//!   log_start                      next_offset (= the high watermark as applied so far)
//!      ├──────────── served ───────────┤
//!      └ epoch 3 ─┴──── epoch 4 ───────┘   (epoch, first offset): epochs that wrote
//! ```
//! **Invariants**
//! * Offsets are dense: a batch takes `next_offset .. next_offset + records`; rejected batches, duplicates and other
//!   commands take none.
//! * `log_start ≤ next_offset`; neither ever goes back.
//! * Each batch of an idempotent producer is appended once, and in order (`producers`).
//! * The states of a work queue's records are decided here, and kept in the queue's *cursor* (`cursor`).
//! * No clock is read: the time is the leader's timestamp on the entry, and never goes back.
//!
//! Not here: bytes of records (the log has them), waiting fetches (`partition/waiters.rs`), retention's policy (a
//! leader proposes [`Trim`]), settings (the controller's snapshot).

mod checkpoint;
mod command;
mod cursor;
mod epochs;
mod injected_bugs;
mod producers;
mod ranges;
mod reply;
mod runs;
#[cfg(test)]
mod tests;

pub use checkpoint::{CHECKPOINT_VERSION, CHECKPOINT_VERSION_QUEUES};
pub use command::{
    ATTACH, Attach, BURY_BY, BuryBy, Change, DETACH, Detach, EXPIRE_PRODUCERS, ExpireProducers, PRODUCE, STEPS, Step,
    Steps, TRIM, Trim, produce,
};
pub use cursor::{Became, Burial, Counts, Cursor, Dying, Failures, State};
pub use producers::{RESUME, resume};
pub use reply::{Refusal, Reply};

use crate::{
    batch::{Batch, BatchError, Header, Producer},
    limits,
    types::decode,
};
use bytes::Bytes;
use epochs::Epochs;
use highwater_raft::machine::{At, Command, Damaged, Machine};
use highwater_util::Bug;
use producers::{Producers, Standing};
use std::collections::BTreeMap;

/// A side effect of an entry that the leader acts on: records of a work queue changed state. It is the only kind of
/// effect, because every replica derives watermarks, acknowledgements and readable batches from the replies and the
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effect {
    /// The queue's id.
    pub queue: u64,
    /// The offset of the first record.
    pub first: u64,
    /// The offset after the last record.
    pub end: u64,
    /// The records' new state.
    pub became: Became,
}

/// The replicated state machine of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionMachine {
    log_start: u64,
    next_offset: u64,
    /// The highest entry timestamp applied, in milliseconds since 1970.
    stamp_ms: u64,
    epochs: Epochs,
    producers: Producers,
    /// The cursor of each work queue, which holds the states of its records, by queue id.
    queues: BTreeMap<u64, Cursor>,
    /// The highest version of the cluster's metadata that attached, changed or detached a work queue.
    queues_version: u64,
}

impl PartitionMachine {
    /// Returns the cursors of the partition's work queues, by queue id.
    pub fn queues(&self) -> &BTreeMap<u64, Cursor> {
        &self.queues
    }

    /// Returns the version of the cluster's metadata below which [`AttachQueue`] and [`DetachQueue`] commands are
    /// ignored as outdated.
    pub fn queues_version(&self) -> u64 {
        self.queues_version
    }

    /// The offset that the next record gets.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The log start: the first offset that is retained.
    pub fn log_start(&self) -> u64 {
        self.log_start
    }

    /// Epochs that still have records in the log, each with its first offset; ascending.
    pub fn epochs(&self) -> &[(u64, u64)] {
        self.epochs.list()
    }

    /// The newest epoch at or below `epoch` and the offset at which it ended. `None` while the log is empty.
    pub fn end_of_epoch(&self, epoch: u64) -> Option<(u64, u64)> {
        self.epochs.end_of(epoch, self.next_offset)
    }

    /// The epoch whose leader wrote `offset`. `None` for an offset outside the log.
    pub fn epoch_of(&self, offset: u64) -> Option<u64> {
        if offset < self.log_start || offset >= self.next_offset {
            return None;
        }
        let later = self.epochs.list().partition_point(|entry| entry.1 <= offset);
        later.checked_sub(1).map(|found| self.epochs.list()[found].0)
    }

    /// Returns the number of idempotent producers that the partition remembers.
    pub fn producers_len(&self) -> usize {
        self.producers.len()
    }

    /// Returns the remembered producers, each with its last record's sequence number and its last append's time in
    /// milliseconds since 1970.
    pub fn producers(&self) -> Vec<(Producer, u64)> {
        self.producers.list()
    }

    /// Returns when the longest-idle producer last appended, in milliseconds since 1970. A leader uses this to decide
    /// whether to propose [`ExpireProducers`].
    pub fn oldest_producer_stamp_ms(&self) -> Option<u64> {
        self.producers.oldest_stamp_ms()
    }

    /// Returns the highest entry timestamp applied, in milliseconds since 1970. No later entry gets a lower timestamp.
    pub fn stamp_ms(&self) -> u64 {
        self.stamp_ms
    }

    /// Rejects, before it is proposed, a batch whose producer is fenced by a newer epoch. Sequence numbers are not
    /// checked here: they depend on entries in flight, so apply checks them.
    pub fn check(&self, batch: &Header) -> Result<(), Refusal> {
        batch.producer().map_or(Ok(()), |producer| self.producers.fence(producer))
    }

    fn append(&mut self, at: At, command: &Command) -> Result<Reply, Refusal> {
        let batch = checked(&command.body)?;
        let records = batch.count();
        let max_timestamp = batch.header().max_timestamp;

        let standing = match batch.producer() {
            _ if Bug::ProducersDropped.is_injected() && self.forget_producers(at.term, &batch) => Standing::Next,
            Some(producer) if command.kind == RESUME && !self.producers.map().contains_key(&producer.id) => {
                Standing::Next
            }
            Some(producer) => self.producers.standing(producer, records)?,
            None => Standing::Next,
        };
        if let Standing::Duplicate(base_offset) = standing {
            return Ok(Reply::Produced { base_offset, records, max_timestamp, duplicate: true });
        }

        let base_offset = self.next_offset;
        let next_offset = base_offset.checked_add(u64::from(records)).filter(|next| i64::try_from(*next).is_ok());
        self.next_offset = next_offset.ok_or(Refusal::NoOffsets { next_offset: base_offset, records })?;

        self.epochs.note(at.term, base_offset);
        if let Some(producer) = batch.producer() {
            self.producers.note(producer, records, base_offset, self.stamp_ms);
        }
        Ok(Reply::Produced { base_offset, records, max_timestamp, duplicate: false })
    }

    fn trim(&mut self, Trim { offset }: Trim, effects: &mut Vec<Effect>) -> Result<Reply, Refusal> {
        if offset > self.next_offset {
            return Err(Refusal::TrimBeyondEnd { offset, next_offset: self.next_offset });
        }
        if offset > self.log_start {
            self.log_start = offset;
            self.epochs.trim(offset, self.next_offset);
            for (queue, cursor) in &mut self.queues {
                effects.extend(cursor.trim(offset).into_iter().map(|became| effect(*queue, became)));
            }
        }
        Ok(Reply::Trimmed { log_start: self.log_start })
    }

    fn attach(&mut self, attach: &Attach) -> Result<Reply, Refusal> {
        if attach.version < self.queues_version {
            return Ok(Reply::Noted);
        }

        let queues = self.queues.len();
        match self.queues.get_mut(&attach.queue) {
            Some(cursor) => cursor.set(attach),
            // Twice the topic's limit: removed queues may be detached a little later than new ones are attached.
            None if queues >= 2 * limits::QUEUES_PER_TOPIC_MAX => return Err(Refusal::TooManyQueues { queues }),
            None => {
                self.queues.insert(attach.queue, Cursor::new(attach, self.log_start, self.next_offset));
            }
        }

        self.queues_version = attach.version;
        Ok(Reply::Noted)
    }

    fn queue(&mut self, queue: u64) -> Result<&mut Cursor, Refusal> {
        self.queues.get_mut(&queue).ok_or(Refusal::UnknownQueue { queue })
    }

    fn steps(&mut self, Steps { queue, steps }: &Steps, effects: &mut Vec<Effect>) -> Result<Reply, Refusal> {
        let next_offset = self.next_offset;
        let stamp_ms = self.stamp_ms;
        let cursor = self.queue(*queue)?;

        let mut records = 0_u64;
        let mut missed = Vec::new();
        for step in steps {
            let became = cursor.step(step, next_offset, stamp_ms);
            // Leases are never reported as skipped: a renewal within the same millisecond changes nothing, yet has
            // succeeded.
            if !matches!(step.change, Change::Lease { .. }) {
                let firsts = [step.first].into_iter().chain(became.iter().map(|(_, end, _)| *end));
                let ends = became.iter().map(|(first, ..)| *first).chain([step.end]);
                missed.extend(firsts.zip(ends).filter(|(first, end)| first < end));
            }
            records = became.iter().fold(records, |records, (first, end, _)| records.saturating_add(end - first));
            effects.extend(became.into_iter().map(|became| effect(*queue, became)));
        }

        Ok(Reply::Stepped { records, missed })
    }

    fn step(&mut self, at: At, command: &Command, effects: &mut Vec<Effect>) -> Result<Reply, Refusal> {
        self.stamp_ms = self.stamp_ms.max(at.stamp_ms);
        let malformed =
            |error: rmp_serde::decode::Error| Refusal::Malformed { kind: command.kind, why: error.to_string() };

        match command.kind {
            PRODUCE | RESUME => self.append(at, command),
            TRIM => self.trim(decode(&command.body).map_err(malformed)?, effects),
            ATTACH => self.attach(&decode(&command.body).map_err(malformed)?),
            DETACH => {
                let Detach { queue, version } = decode(&command.body).map_err(malformed)?;
                if version >= self.queues_version {
                    self.queues_version = version;
                    self.queues.remove(&queue);
                }
                Ok(Reply::Noted)
            }
            STEPS => self.steps(&decode(&command.body).map_err(malformed)?, effects),
            BURY_BY => {
                let BuryBy { queue, burial } = decode(&command.body).map_err(malformed)?;
                self.queue(queue)?.bury_by(burial);
                Ok(Reply::Noted)
            }
            EXPIRE_PRODUCERS => {
                let ExpireProducers { before_ms } = decode(&command.body).map_err(malformed)?;
                Ok(Reply::Expired { producers: self.producers.expire(before_ms) })
            }
            kind => Err(Refusal::UnknownCommand { kind }),
        }
    }
}

fn effect(queue: u64, (first, end, became): (u64, u64, Became)) -> Effect {
    Effect { queue, first, end, became }
}

/// Parses a command's batch, which the leader checked before proposing it. Apply must cope with any bytes, so the
/// structure is checked again. The checksum is not, because the log and the network have checksums of their own.
fn checked(body: &Bytes) -> Result<Batch, BatchError> {
    let batch = Batch::trusted(body.clone())?;
    let header = batch.header();
    let count = header.records_count;
    let last_offset_delta = header.last_offset_delta;
    if count < 1 || last_offset_delta.checked_add(1) != Some(count) {
        return Err(BatchError::Count { count, last_offset_delta });
    }
    batch.check_produced()?;
    Ok(batch)
}

impl Machine for PartitionMachine {
    type Reply = Reply;
    type Effect = Effect;

    fn apply(&mut self, at: At, command: &Command, effects: &mut Vec<Effect>) -> Reply {
        self.step(at, command, effects).unwrap_or_else(Reply::Refused)
    }

    fn checkpoint(&self) -> Bytes {
        checkpoint::write(self)
    }

    fn restore(&mut self, checkpoint: &Bytes) -> Result<(), Damaged> {
        *self = checkpoint::read(checkpoint)?;
        Ok(())
    }

    fn on_promoted(&self) -> Vec<Effect> {
        Vec::new()
    }
}
