//! Windows: consecutive records of one batch, uncompressed and indexed.

use crate::partition::ServedBatch;
use highwater_protocol::{
    batch::{Compression, EncodedRecords, HEADER_LEN, PREFIX_LEN},
    limits,
};
use std::ops::Range;

/// Maximum encoded size of the records of a batch that is built for a worker, in bytes. No cached window is larger, so
/// a record that must be sent in its stored batch always comes with that batch.
pub(super) const EXTRACTED_BYTES_MAX: usize = limits::BATCH_BYTES_MAX as usize - HEADER_LEN;

/// The records at `offsets`, all of one batch, or a gap.
pub(super) struct Window {
    pub(super) offsets: Range<u64>,
    /// The readable records, which come first. `None` if there is none.
    pub(super) records: Option<EncodedRecords>,
    /// The batch as it is stored, if the window was just decoded from it and so covers all of it.
    pub(super) stored: Option<ServedBatch>,
    /// Whether the offsets have no records for this reader. Such a window is never cached.
    pub(super) is_gap: bool,
    /// In the cache, the end of the compacted part of the log before the window was read.
    pub(super) compacted_end: u64,
}

impl Window {
    /// Decompresses and indexes a batch.
    pub(super) fn decode(stored: ServedBatch) -> Self {
        let offsets = stored.base_offset..stored.end_offset;
        let is_gap = stored.is_gap();

        let body = || stored.rest.slice(HEADER_LEN - PREFIX_LEN..);
        let records = stored.header().map(|header| EncodedRecords::index(header, &body()));
        Self { offsets, records, stored: (!is_gap).then_some(stored), is_gap, compacted_end: 0 }
    }

    /// Returns the readable records, if the one at `offset` is among them.
    pub(super) fn records_at(&self, offset: u64) -> Option<&EncodedRecords> {
        self.records.as_ref().filter(|records| records.offsets().contains(&offset))
    }

    /// Returns the encoded size of the readable records at `offsets`, in bytes.
    pub(super) fn bytes_len(&self, offsets: Range<u64>) -> usize {
        let records = self.records_at(offsets.start);
        records.map_or(0, |records| records.bytes_len(offsets.start..offsets.end.min(records.offsets().end)))
    }

    /// Returns the offset after the last of the records from `first` on that together fit into `bytes_max`.
    pub(super) fn end_within(&self, first: u64, bytes_max: usize) -> u64 {
        let Some(records) = self.records_at(first) else { return self.offsets.end };
        let end = records.end_within(first, bytes_max);
        if end == records.offsets().end { self.offsets.end } else { end }
    }

    /// Returns a window of the records at `offsets` that shares no memory with this one.
    pub(super) fn copy(&self, offsets: Range<u64>) -> Self {
        let records = self.records_at(offsets.start);
        let records = records.map(|records| records.copy(offsets.start..offsets.end.min(records.offsets().end)));
        Self { offsets, records, stored: None, ..*self }
    }

    /// Returns the memory that the window uses beside the stored batch, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.records.as_ref().map_or(0, EncodedRecords::memory_bytes)
    }
}

pub(super) fn is_compressed(batch: &ServedBatch) -> bool {
    batch.header().is_some_and(|header| header.compression() != Ok(Compression::None))
}
