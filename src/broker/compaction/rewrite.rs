//! The two passes of a round over batches, without any I/O: one maps the dirty keys, the other fills chunks.

use super::{key_map::KeyMap, round::Round};
use crate::partition::machine::compaction::{ChunkHeader, TimedBatch};
use highwater_protocol::batch::EncodedRecords;
use highwater_raft::machine::Command;
use highwater_util::Bug;
use std::{collections::VecDeque, ops::Range};

/// A chunk of this many times its usual size ends even within a batch, whose runs may be much larger than the batch.
const CHUNK_OVERSIZE_MAX: usize = 8;
/// The size before compression at which the surviving records of a batch are split.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The size before compression after which a step takes no further batch, so that the caller can pause.
const STEP_BYTES_MAX: usize = 4 << 20;

/// A batch that a round has read.
pub(super) struct Source {
    pub(super) timed: TimedBatch,
    /// Whether the batch is a marker, or belongs to an aborted transaction. Neither survives.
    pub(super) is_void: bool,
}

pub(super) struct Rewriter {
    round: Round,
    keys: KeyMap,
    /// The next offset of the current pass.
    pub(super) position: u64,
    /// The offset at which both passes end. The first may lower it.
    pub(super) end: u64,
    /// Whether the first pass ended early because the key map was full.
    pub(super) is_map_full: bool,
    /// The number of records that the second pass has removed.
    pub(super) removed: u64,
    /// The batches that were read and not processed yet.
    pub(super) sources: VecDeque<Source>,
    chunk: ChunkHeader,
    chunk_batches: Vec<u8>,
    /// The size at which a chunk ends with the current batch.
    chunk_bytes: usize,
}

impl Rewriter {
    pub(super) fn new(round: Round, keys: KeyMap, chunk_bytes: usize) -> Self {
        let offsets = round.log_start..round.log_start;
        Self {
            keys,
            position: round.dirty.start,
            end: round.dirty.end,
            is_map_full: false,
            removed: 0,
            sources: VecDeque::new(),
            chunk: ChunkHeader { sequence: round.sequence, offsets, has_tombstones: false },
            chunk_batches: Vec::new(),
            chunk_bytes,
            round,
        }
    }

    pub(super) fn is_pass_done(&self) -> bool {
        self.position >= self.end
    }

    /// Takes a step of the first pass.
    pub(super) fn map_keys(&mut self) {
        let mut bytes = 0;
        while !self.is_pass_done()
            && bytes < STEP_BYTES_MAX
            && let Some(Source { timed, is_void }) = self.sources.pop_front()
        {
            let offsets = timed.offsets();
            let runs = if is_void { Vec::new() } else { timed.batch.runs() };
            let keeps_last_offset = runs.last().is_some_and(|run| run.offsets().end == offsets.end);
            if offsets.end > self.end || (offsets.end == self.round.last_stable && !keeps_last_offset) {
                self.end = self.position;
                return;
            }

            for records in runs {
                bytes += records.memory_bytes();
                let mut wanted = self.position.max(records.offsets().start)..records.offsets().end;
                let is_rejected = |at: &u64| records.get(*at).key.is_some_and(|key| !self.keys.insert(key, *at));
                if let Some(full_at) = wanted.find(is_rejected) {
                    self.is_map_full = true;
                    self.end = if self.position > self.round.dirty.start { self.position } else { full_at };
                    self.position = self.end;
                    return;
                }
            }
            self.position = offsets.end;
        }
    }

    /// Begins the second pass. Returns false if it would change nothing.
    pub(super) fn rewind(&mut self) -> bool {
        self.sources.clear();
        self.position = self.round.log_start;
        if Bug::CompactionSkipsClean.is_injected() && self.end > self.round.dirty.start {
            self.position = self.round.dirty.start;
            self.chunk.offsets.start = self.position;
        }
        self.end > self.round.dirty.start || self.round.removes_tombstones
    }

    /// Takes a step of the second pass, at most until the chunk is full.
    pub(super) fn fill_chunk(&mut self) {
        let mut bytes = 0;
        while !self.is_chunk_done()
            && bytes < STEP_BYTES_MAX
            && let Some(source) = self.sources.pop_front()
        {
            let offsets = source.timed.offsets();
            let wanted = self.position.max(offsets.start).min(self.end)..self.end.min(offsets.end);
            if source.is_void {
                self.removed += wanted.end - wanted.start;
                self.position = wanted.end;
                continue;
            }

            let runs = source.timed.batch.runs();
            bytes += runs.iter().map(EncodedRecords::memory_bytes).sum::<usize>();
            self.position = self.copy_survivors(&source.timed, &runs, wanted);
            if self.position < offsets.end {
                self.sources.push_front(source);
            }
        }
    }

    fn is_chunk_done(&self) -> bool {
        self.is_pass_done() || self.chunk_batches.len() >= self.chunk_bytes
    }

    /// Returns the command for a chunk that is done. A chunk wholly below `log_start` is dropped instead.
    pub(super) fn take_chunk(&mut self, log_start: u64) -> Option<Command> {
        if !self.is_chunk_done() {
            return None;
        }

        let end = self.position.min(self.end);
        self.chunk.offsets.end = end;
        let command = (end > log_start.max(self.chunk.offsets.start)).then(|| self.chunk.command(&self.chunk_batches));
        let sequence = self.chunk.sequence + u64::from(command.is_some());
        self.chunk = ChunkHeader { sequence, offsets: end..end, has_tombstones: false };
        self.chunk_batches.clear();
        command
    }

    /// Adds the surviving records among `wanted` to the chunk, and returns the offset up to which it has done so.
    fn copy_survivors(&mut self, source: &TimedBatch, runs: &[EncodedRecords], wanted: Range<u64>) -> u64 {
        let within = |run: &EncodedRecords| run.offsets().start.max(wanted.start)..run.offsets().end.min(wanted.end);
        let records = || runs.iter().flat_map(|run| within(run).map(move |offset| (run, offset)));
        if wanted == source.offsets() && records().all(|(run, offset)| self.survives(source, run, offset)) {
            TimedBatch { batch: source.batch.detached(), ..*source }.encode(&mut self.chunk_batches);
            return wanted.end;
        }

        let mut survivors = Vec::new();
        let mut bytes = 0;
        for (run, offset) in records() {
            if !self.survives(source, run, offset) {
                self.removed += 1;
                continue;
            }

            let record_bytes = run.bytes_len(offset..offset + 1);
            let follows_gap = survivors.last().is_some_and(|(_, last)| last + 1 < offset);
            if bytes + record_bytes > BATCH_BYTES_MAX || (follows_gap && !self.round.allows_gaps) {
                self.push_batch(source, &std::mem::take(&mut survivors));
                bytes = 0;
                if self.chunk_batches.len() >= CHUNK_OVERSIZE_MAX * self.chunk_bytes {
                    return offset;
                }
            }
            survivors.push((run, offset));
            bytes += record_bytes;
        }
        self.push_batch(source, &survivors);
        wanted.end
    }

    fn survives(&mut self, source: &TimedBatch, records: &EncodedRecords, offset: u64) -> bool {
        let record = records.get(offset);
        // A record without a key dates from before the topic was compacted.
        let Some(key) = record.key.filter(|_| offset + 1 != self.round.last_stable) else { return true };
        let is_taken_for_superseded = Bug::CompactionDropsLatest.is_injected() && offset > self.round.dirty.start;
        if self.keys.supersedes(key, offset - u64::from(is_taken_for_superseded)) {
            return false;
        }
        if record.value.is_some() {
            return true;
        }

        let compacted_ms = if Bug::TombstoneDroppedEarly.is_injected() { Some(0) } else { source.compacted_ms };
        let is_expired = compacted_ms.is_some() && compacted_ms <= self.round.tombstones_until_ms;
        self.chunk.has_tombstones |= !is_expired;
        !is_expired
    }

    fn push_batch(&mut self, source: &TimedBatch, records: &[(&EncodedRecords, u64)]) {
        if !records.is_empty() {
            TimedBatch { batch: source.batch.extract(records, true), ..*source }.encode(&mut self.chunk_batches);
        }
    }
}
