//! Serving batches from the log: locating them in a Raft entry, and writing their base offset and leader epoch into
//! their headers.
//!
//! Apply stores a *batch index* as the note of each entry in the log. It has one item for each batch of the entry that
//! consumers may read:
//! ```text
//!  position u32 │ length u32 │ base offset − the entry's offset u32 │ records u32 │ max timestamp i64
//! ```

use super::handle::ServedBatch;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater_protocol::batch::{self, Batch, PREFIX_LEN};
use highwater_raft::{log::Applied, machine::stamp_ms};

const INDEX_ITEM_BYTES: usize = 4 * 4 + 8;
/// The size after which a read that splits batches returns, in bytes. Splitting decompresses, which holds up the thread.
const SPLIT_BYTES_MAX: usize = 1 << 20;

/// An item of a batch index: a batch's position in its entry's payload, with its offsets and highest timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchIndexItem {
    pub(super) position: u32,
    pub(super) len: u32,
    pub(super) base_offset: u64,
    pub(super) records: u32,
    pub(super) max_timestamp: i64,
}

/// Encodes the batch index of an entry whose first record has `offset`.
pub(super) fn encode_batch_index(offset: u64, items: &[BatchIndexItem]) -> Bytes {
    let mut out = BytesMut::with_capacity(items.len() * INDEX_ITEM_BYTES);
    for item in items {
        out.put_u32(item.position);
        out.put_u32(item.len);
        out.put_u32(u32::try_from(item.base_offset - offset).expect("an entry has fewer than 2^32 records"));
        out.put_u32(item.records);
        out.put_i64(item.max_timestamp);
    }
    out.freeze()
}

/// Prepares an item's batch for serving, with its base offset and leader epoch.
pub(super) fn prepare_batch(item: BatchIndexItem, batch: &Bytes, epoch: u64, appended_ms: u64) -> ServedBatch {
    let epoch = u32::try_from(epoch).expect("terms are limited to 2^31");
    let (prefix, rest) = batch::patch_offset_and_epoch(batch, item.base_offset, epoch);
    ServedBatch {
        base_offset: item.base_offset,
        end_offset: item.base_offset + u64::from(item.records),
        max_timestamp: item.max_timestamp,
        appended_ms,
        prefix,
        rest,
    }
}

impl ServedBatch {
    /// Prepares a batch that has its offset and its leader epoch.
    pub(crate) fn new(batch: Batch, appended_ms: u64) -> Self {
        let (offsets, max_timestamp) = (batch.offsets(), batch.header().max_timestamp);
        let mut rest = batch.into_bytes();
        let prefix = rest.split_to(PREFIX_LEN);
        Self { base_offset: offsets.start, end_offset: offsets.end, max_timestamp, appended_ms, prefix, rest }
    }

    /// Lowers the leader epoch, which is the end of the prefix.
    pub(crate) fn limit_epoch(&mut self, epoch_max: u64) {
        if let (Some((start, epoch)), Ok(epoch_max)) = (self.prefix.split_last_chunk(), i32::try_from(epoch_max))
            && i32::from_be_bytes(*epoch) > epoch_max
        {
            self.prefix = [start, &epoch_max.to_be_bytes()].concat().into();
        }
    }

    /// Whether this is a [`gap_marker`].
    pub(super) fn ends_lost_records(&self) -> bool {
        self.appended_ms == u64::MAX && self.header().is_some_and(|header| header.is_control())
    }

    fn has_gaps(&self) -> bool {
        self.header().is_some_and(|header| header.last_offset_delta >= header.records_count)
    }
}

/// Splits the compacted batches of a read from `offset` into runs of consecutive records: at least one, then as many as
/// fit into `bytes_max`.
pub(super) fn split_at_gaps(batches: Vec<ServedBatch>, offset: u64, bytes_max: usize) -> Vec<ServedBatch> {
    if !batches.iter().any(ServedBatch::has_gaps) {
        return batches;
    }

    let split = |served: ServedBatch| match Batch::trusted([&served.prefix[..], &served.rest].concat().into()) {
        Ok(batch) => {
            batch.split_at_gaps(offset).into_iter().map(|run| ServedBatch::new(run, served.appended_ms)).collect()
        }
        Err(_) => vec![served],
    };
    take_within(batches.into_iter().flat_map(split), bytes_max.min(SPLIT_BYTES_MAX))
}

/// Returns the first batch, and then as many as fit into `bytes_max`.
pub(crate) fn take_within(batches: impl Iterator<Item = ServedBatch>, bytes_max: usize) -> Vec<ServedBatch> {
    let mut bytes = 0;
    let fits = |batch: &ServedBatch| {
        bytes += batch.bytes_len();
        bytes <= bytes_max.max(batch.bytes_len())
    };
    batches.take_while(fits).collect()
}

/// Returns the batch without records that takes the last offset of lost ones, so that a reader can pass them even at the
/// end of the log.
pub(crate) fn gap_marker(offset: u64, epoch: u64) -> ServedBatch {
    let marker = Batch::gap_marker(offset);
    let item =
        BatchIndexItem { position: 0, len: marker.bytes_len(), base_offset: offset, records: 1, max_timestamp: -1 };
    prepare_batch(item, marker.bytes(), epoch, u64::MAX)
}

/// Returns the entries' batches that end after `offset` and no later than `end`: at least one, then as many as fit into
/// `bytes_max`. `Err` is the index of an entry with a malformed batch index.
pub(crate) fn read_batches(
    entries: &[Applied],
    offset: u64,
    end: u64,
    bytes_max: usize,
) -> Result<Vec<ServedBatch>, u64> {
    let mut out = Vec::new();
    let mut bytes = 0;
    for Applied { entry, stamp } in entries {
        if entry.is_lost() && (offset.max(stamp.offset) + 1..=end).contains(&stamp.offset_end) {
            out.push(gap_marker(stamp.offset_end - 1, entry.term));
        }
        let appended_ms = stamp_ms(&entry.payload).unwrap_or(u64::MAX);
        let mut note = stamp.note.clone();
        if !note.len().is_multiple_of(INDEX_ITEM_BYTES) {
            return Err(entry.index);
        }

        while note.has_remaining() {
            let item = BatchIndexItem {
                position: note.get_u32(),
                len: note.get_u32(),
                base_offset: stamp.offset + u64::from(note.get_u32()),
                records: note.get_u32(),
                max_timestamp: note.get_i64(),
            };

            let end_offset = item.base_offset + u64::from(item.records);
            if end_offset <= offset {
                continue;
            }
            if end_offset > end || (!out.is_empty() && bytes + item.len as usize > bytes_max) {
                return Ok(out);
            }

            let from = item.position as usize;
            let batch = entry.payload.slice(from..from + item.len as usize);
            let batch = batch.filter(|batch| batch.len() >= batch::HEADER_LEN).ok_or(entry.index)?;
            bytes += batch.len();
            out.push(prepare_batch(item, &batch, entry.term, appended_ms));
        }
    }

    Ok(out)
}

/// Fuzz target for reading batch indexes. For entries with valid offsets and terms, checks that reading terminates and
/// that no returned batch is longer than the entries.
#[cfg(any(test, feature = "testing"))]
pub fn fuzz(entries: &[Applied]) {
    let max_offset = |applied: &Applied| applied.stamp.offset.max(applied.stamp.offset_end);
    let is_valid = |applied: &&Applied| {
        applied.entry.term <= highwater_protocol::limits::TERM_MAX && max_offset(applied) < 1 << 62
    };
    let entries: Vec<_> = entries.iter().take_while(is_valid).filter(|it| !it.entry.is_lost()).cloned().collect();

    let Ok(served) = read_batches(&entries, 0, u64::MAX, usize::MAX) else { return };
    for ServedBatch { base_offset, end_offset, prefix, rest, .. } in served {
        assert!(base_offset <= end_offset && prefix.len() + rest.len() >= batch::HEADER_LEN);
        let fits_in = |applied: &Applied| prefix.len() + rest.len() <= applied.entry.payload.len();
        assert!(entries.iter().any(fits_in), "a batch is longer than its log entry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_index_encoding_matches_golden_file() {
        let item =
            |position, base_offset| BatchIndexItem { position, len: 100, base_offset, records: 3, max_timestamp: -1 };
        highwater_raft::testing::golden(
            "log/partition-note.hex",
            &encode_batch_index(900, &[item(40, 900), item(140, 905)]),
        );
    }
}
