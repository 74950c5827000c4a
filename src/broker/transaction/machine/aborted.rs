//! A partition's index of aborted transactions. It keeps the newest ones; the markers in the log are the record of the
//! others. Clones share all rows, so publishing the index to readers is cheap.

use highwater_protocol::{
    limits,
    types::{AbortedTransaction, ProducerId},
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc};

const ROWS_PER_CHUNK: usize = 256;
const CHUNKS_MAX: usize = limits::ABORTED_TRANSACTIONS_INDEXED_MAX / ROWS_PER_CHUNK;

/// Aborted transactions in the order of their markers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredIndex", into = "StoredIndex")]
pub struct AbortedIndex {
    /// All chunks but the last are full, and none is empty.
    chunks: Vec<Arc<Chunk>>,
    evicted: Evicted,
    /// The offset after the last marker that `trim` has dropped.
    start: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Chunk {
    rows: Vec<AbortedTransaction>,
    /// The lowest first offset of `rows`.
    first_offset: u64,
}

/// Bounds of the aborted transactions that the index no longer has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evicted {
    /// The offset after the last of their markers.
    #[serde(rename = "e", default)]
    pub end: u64,
    /// The longest distance between the first record and the marker of any of them.
    #[serde(rename = "s", default)]
    pub span_max: u64,
}

impl AbortedIndex {
    /// Adds a transaction whose marker is the last batch of the log.
    pub fn push(&mut self, row: AbortedTransaction) {
        match self.chunks.last_mut().filter(|last| last.rows.len() < ROWS_PER_CHUNK).map(Arc::make_mut) {
            Some(last) => {
                last.rows.push(row);
                last.first_offset = last.first_offset.min(row.first_offset);
            }
            None => self.chunks.push(Arc::new(Chunk { rows: vec![row], first_offset: row.first_offset })),
        }

        if self.chunks.len() > CHUNKS_MAX {
            for row in &self.chunks.remove(0).rows {
                self.evicted.end = row.marker_offset.saturating_add(1);
                self.evicted.span_max = self.evicted.span_max.max(row.marker_offset.saturating_sub(row.first_offset));
            }
        }
    }

    /// Frees the chunks that lie wholly below `offset`, where the log has no aborted records left.
    pub fn trim(&mut self, offset: u64) {
        self.start = self.start.max(self.evicted.end.min(offset));
        if self.evicted.end <= offset {
            self.evicted = Evicted::default();
        }

        let dropped = self.chunks.partition_point(|chunk| !chunk.reaches(offset));
        if let Some(row) = self.chunks.drain(..dropped).next_back().and_then(|chunk| chunk.rows.last().copied()) {
            self.start = row.marker_offset.saturating_add(1);
        }
    }

    /// Returns the offset below which neither the index nor the log may know of aborted transactions any more.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Returns the bounds of the transactions that [`overlapping`](Self::overlapping) leaves out.
    pub fn evicted(&self) -> Evicted {
        self.evicted
    }

    /// Returns the indexed transactions that overlap `offsets`, by first offset, which is the order that clients need.
    pub fn overlapping(&self, offsets: &Range<u64>) -> Vec<AbortedTransaction> {
        let chunks = self.chunks.iter().filter(|it| it.first_offset < offsets.end && it.reaches(offsets.start));
        let overlaps = |row: &&AbortedTransaction| row.first_offset < offsets.end && row.marker_offset >= offsets.start;
        let mut rows: Vec<_> = chunks.flat_map(|chunk| &chunk.rows).filter(overlaps).copied().collect();
        rows.sort_unstable_by_key(|row| row.first_offset);
        rows
    }

    /// Whether this is a clone of `other` and neither has changed since. It takes constant time.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let ends =
            |index: &Self| (index.chunks.len(), index.chunks.last().map(Arc::as_ptr), index.evicted, index.start);
        ends(self) == ends(other)
    }
}

impl Chunk {
    fn reaches(&self, offset: u64) -> bool {
        self.rows.last().is_some_and(|last| last.marker_offset >= offset)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredIndex {
    /// Producer, first offset and marker offset of each transaction.
    #[serde(rename = "r", default)]
    rows: Vec<(ProducerId, u64, u64)>,
    #[serde(rename = "e", default)]
    evicted: Evicted,
    #[serde(rename = "s", default)]
    start: u64,
}

impl From<AbortedIndex> for StoredIndex {
    fn from(index: AbortedIndex) -> Self {
        let rows = index.chunks.iter().flat_map(|chunk| &chunk.rows);
        let rows = rows.map(|row| (row.producer, row.first_offset, row.marker_offset)).collect();
        Self { rows, evicted: index.evicted, start: index.start }
    }
}

impl From<StoredIndex> for AbortedIndex {
    fn from(stored: StoredIndex) -> Self {
        let mut index = Self { chunks: Vec::new(), evicted: stored.evicted, start: stored.start };
        for (producer, first_offset, marker_offset) in stored.rows {
            index.push(AbortedTransaction { producer, first_offset, marker_offset });
        }
        index
    }
}
