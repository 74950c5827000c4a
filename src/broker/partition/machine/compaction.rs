//! The replicated state of compaction: which log entry holds the records that remain of each range of offsets.
//!
//! The leader copies the records that survive into *chunks*, which it proposes like any other command. A chunk takes no
//! offsets: it replaces the records of a range of them. Chunks cover the log from its start to the *compacted end*.
//!
//! ```text
//!  command  version u8 | flags u8 | sequence u64 | from u64 | to u64 | batches
//!  batch    appended ms u64 | compacted ms u64 | a record batch, with its offset and leader epoch
//! ```
//! **Invariants**
//! - A chunk is accepted only if it has the next sequence number, so none that was built from older state is applied.
//! - No chunk replaces a record that a work queue has not settled, unless the queue has the option `hold=off`.
//! - The [`floor`](PartitionMachine::floor) never goes back.

use super::{CommandRejection, PartitionMachine, Reply};
use bytes::{Buf, BufMut, Bytes};
use highwater_protocol::batch::{Batch, HEADER_LEN, Header};
use highwater_raft::machine::{Command, EntryContext};
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, ops::Range};

/// Number that identifies the command with a chunk of compacted records in the log. It needs feature level 3.
pub const COMPACTED_CHUNK: u8 = 16;

const VERSION: u8 = 1;
const HAS_TOMBSTONES: u8 = 1;
const CHUNK_HEADER_BYTES: usize = 2 + 3 * 8;
const BATCH_TIMES_BYTES: usize = 2 * 8;

/// The fields of a chunk's command that precede its batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    /// The number of chunks that the partition has accepted before this one.
    pub sequence: u64,
    /// The offsets whose records the chunk replaces.
    pub offsets: Range<u64>,
    /// Whether the chunk has tombstones that a later round can remove.
    pub has_tombstones: bool,
}

/// A batch with the times that compaction and retention need, in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedBatch {
    /// The records.
    pub batch: Batch,
    /// The stamp of the entry that appended the records.
    pub appended_ms: u64,
    /// The stamp of the first chunk that held the records. From then on, no earlier record has one of their keys.
    /// `None` outside chunks, and in the command of that first chunk.
    pub compacted_ms: Option<u64>,
}

impl TimedBatch {
    /// Returns the offsets from the first record to the last.
    pub fn offsets(&self) -> Range<u64> {
        self.batch.offsets()
    }

    /// Appends the batch to those of a chunk.
    pub fn encode(&self, batches: &mut Vec<u8>) {
        batches.put_u64(self.appended_ms);
        batches.put_u64(self.compacted_ms.unwrap_or(u64::MAX));
        batches.put_slice(self.batch.bytes());
    }
}

impl ChunkHeader {
    /// Builds the command from batches that [`TimedBatch::encode`] has written.
    pub fn command(&self, batches: &[u8]) -> Command {
        let mut body = Vec::with_capacity(CHUNK_HEADER_BYTES + batches.len());
        body.put_u8(VERSION);
        body.put_u8(if self.has_tombstones { HAS_TOMBSTONES } else { 0 });
        [self.sequence, self.offsets.start, self.offsets.end].into_iter().for_each(|number| body.put_u64(number));
        body.put_slice(batches);
        Command { kind: COMPACTED_CHUNK, body: body.into() }
    }
}

/// Decodes a chunk's command; `None` unless its batches ascend within its offsets.
pub(crate) fn decode_chunk(mut body: Bytes) -> Option<(ChunkHeader, Vec<TimedBatch>)> {
    if body.len() < CHUNK_HEADER_BYTES || body.get_u8() != VERSION {
        return None;
    }
    let has_tombstones = body.get_u8() & HAS_TOMBSTONES != 0;
    let header = ChunkHeader { sequence: body.get_u64(), offsets: body.get_u64()..body.get_u64(), has_tombstones };

    let batches = decode_batches(body)?;
    let is_within =
        |timed: &TimedBatch| header.offsets.start <= timed.offsets().start && timed.offsets().end <= header.offsets.end;
    (!header.offsets.is_empty() && batches.iter().all(is_within)).then_some((header, batches))
}

/// Decodes what [`TimedBatch::encode`] has written; `None` unless the batches ascend.
pub fn decode_batches(mut body: Bytes) -> Option<Vec<TimedBatch>> {
    let mut batches = Vec::new();
    let mut end = 0;
    while !body.is_empty() {
        if body.len() < BATCH_TIMES_BYTES + HEADER_LEN {
            return None;
        }
        let appended_ms = body.get_u64();
        let compacted_ms = Some(body.get_u64()).filter(|ms| *ms != u64::MAX);
        let len = Header::read(&body).ok()?.bytes_len().ok().filter(|len| *len <= body.len())?;
        let timed = TimedBatch { batch: Batch::trusted(body.split_to(len)).ok()?, appended_ms, compacted_ms };

        let offsets = timed.offsets();
        if timed.batch.header().base_offset < 0 || timed.batch.count() == 0 || offsets.start < end {
            return None;
        }
        end = offsets.end;
        batches.push(timed);
    }
    Some(batches)
}

/// The location and summary of a chunk. It serves the offsets from the end of the chunk before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The offset after the last one that the chunk covers.
    #[serde(rename = "e")]
    pub end: u64,
    #[serde(rename = "s")]
    pub(crate) sequence: u64,
    /// The Raft index of the entry that holds the chunk.
    #[serde(rename = "i")]
    pub(crate) index: u64,
    /// The last offset of the log when the chunk was applied. Its entry comes no earlier than that record's.
    #[serde(rename = "l")]
    pub(crate) after_offset: u64,
    /// The size of the batches.
    #[serde(rename = "b")]
    pub(crate) bytes: u64,
    #[serde(rename = "m")]
    pub(crate) max_timestamp: i64,
    /// The latest [`TimedBatch::appended_ms`].
    #[serde(rename = "a")]
    pub(crate) appended_ms: u64,
    /// The chunk's stamp, if it has tombstones that a later round can remove.
    #[serde(rename = "t")]
    pub(crate) tombstones_ms: Option<u64>,
}

/// A partition's chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compaction {
    #[serde(rename = "s")]
    next_sequence: u64,
    /// Ordered by their ends, which lie above the log start.
    #[serde(rename = "c")]
    chunks: VecDeque<Chunk>,
}

impl Compaction {
    /// Whether the partition has never accepted a chunk.
    pub(crate) fn is_unused(&self) -> bool {
        self.next_sequence == 0
    }

    /// Returns the sequence number of the next chunk.
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Counts an object that has taken the place of the next chunk.
    pub(super) fn skip_sequence(&mut self) {
        self.next_sequence += 1;
    }

    /// Returns the end of the last chunk; 0 without chunks.
    pub(crate) fn end(&self) -> u64 {
        self.chunks.back().map_or(0, |chunk| chunk.end)
    }

    /// Iterates over the chunks that serve offsets from `offset` on, each with the first such offset.
    pub fn chunks_from(&self, offset: u64) -> impl DoubleEndedIterator<Item = (u64, Chunk)> {
        let first = self.position_of(offset);
        let start_of = move |at: usize| if at == first { offset } else { self.chunks[at - 1].end };
        (first..self.chunks.len()).map(move |at| (start_of(at), self.chunks[at]))
    }

    fn position_of(&self, offset: u64) -> usize {
        self.chunks.partition_point(|chunk| chunk.end <= offset)
    }

    pub(super) fn trim(&mut self, log_start: u64) {
        let removed = self.position_of(log_start);
        self.chunks.drain(..removed);
    }

    /// Checks the state of a checkpoint against the offsets of its log.
    pub(super) fn check(&self, log_start: u64, next_offset: u64) -> Result<(), String> {
        let mut start = log_start;
        for chunk in &self.chunks {
            let is_within_log =
                start < chunk.end && chunk.end - 1 <= chunk.after_offset && chunk.after_offset < next_offset;
            if !is_within_log || chunk.sequence >= self.next_sequence {
                return Err(format!("invalid compacted chunk that ends at offset {}", chunk.end));
            }
            start = chunk.end;
        }
        Ok(())
    }
}

impl PartitionMachine {
    /// Returns the state of compaction.
    pub fn compaction(&self) -> &Compaction {
        &self.compaction
    }

    /// Returns the offset below which the records are compacted, in chunks or in objects; 0 if none are.
    pub fn compacted_end(&self) -> u64 {
        let archived = Some(self.archive.compacted_end()).filter(|end| *end > self.log_start);
        self.compaction.end().max(archived.unwrap_or(0))
    }

    /// Whether a chunk would be kept on disk. Its entry counts as part of the last record, which must not be evicted.
    pub(crate) fn can_store_chunks(&self) -> bool {
        self.archive.local_start() < self.next_offset
    }

    /// Returns the offset below which the log's entries are no longer needed, for their records or their chunks.
    pub fn floor(&self) -> u64 {
        let chunks = self.compaction.chunks.iter().map(|chunk| chunk.after_offset);
        chunks.fold(self.compaction.end(), u64::min).max(self.log_start).max(self.archive.local_start())
    }

    /// Returns the offsets that are served from the chunks in the log entries `entries`.
    pub fn offsets_in_chunks(&self, entries: Range<u64>) -> Vec<Range<u64>> {
        let chunks = self.compaction.chunks_from(self.log_start).filter(|(_, chunk)| entries.contains(&chunk.index));
        chunks.map(|(start, chunk)| start..chunk.end).collect()
    }

    /// Returns the offset from which records must stay as they are.
    pub(crate) fn compaction_limit(&self) -> u64 {
        self.queues().values().filter_map(|cursor| cursor.held_from()).fold(self.last_stable(), u64::min)
    }

    pub(super) fn apply_chunk(&mut self, at: EntryContext, body: &Bytes) -> Result<Reply, CommandRejection> {
        let rejection = |reason: &str| CommandRejection::Malformed { kind: COMPACTED_CHUNK, reason: reason.into() };
        let (ChunkHeader { sequence, offsets, has_tombstones }, batches) =
            decode_chunk(body.clone()).ok_or_else(|| rejection("invalid chunk"))?;

        let first = self.compaction.position_of(offsets.start);
        let start = first.checked_sub(1).map_or(self.log_start, |before| self.compaction.chunks[before].end);
        let is_current = sequence == self.compaction.next_sequence && offsets.start <= start && start < offsets.end;
        let Some(next_sequence) = sequence.checked_add(1).filter(|_| is_current) else {
            return Err(rejection("the chunk is outdated"));
        };
        if offsets.end > self.compaction_limit() || !self.can_store_chunks() {
            return Err(rejection("the chunk replaces records that are still in use"));
        }

        let chunk = Chunk {
            end: offsets.end,
            sequence,
            index: at.index,
            after_offset: self.next_offset - 1,
            bytes: batches.iter().map(|it| u64::from(it.batch.bytes_len())).sum(),
            max_timestamp: batches.iter().map(|it| it.batch.header().max_timestamp).max().unwrap_or(-1),
            appended_ms: batches.iter().map(|it| it.appended_ms).max().unwrap_or(0),
            tombstones_ms: has_tombstones.then_some(self.timestamp_ms),
        };

        // A chunk usually replaces exactly one, which moves no others.
        let replaced = first..self.compaction.position_of(offsets.end);
        let chunks = &mut self.compaction.chunks;
        if replaced.is_empty() {
            chunks.insert(first, chunk);
        } else {
            chunks[first] = chunk;
            chunks.drain(first + 1..replaced.end);
        }

        self.compaction.next_sequence = next_sequence;
        self.replace_archived_by_chunks(offsets.end);
        self.transactions.trim(self.compaction.end());
        Ok(Reply::Applied)
    }
}
