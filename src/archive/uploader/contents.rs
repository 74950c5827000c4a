//! Reads a partition's records for an object or a pack. Segments differ between replicas, so the bucket gets batches.

use crate::format::records::{BLOCK_BYTES, stored_bytes};
use highwater_broker::partition::{FetchError, Handle, archive::ObjectContents, machine::compaction::TimedBatch};
use highwater_util::ArchiveBug;
use std::ops::Range;

/// Reads the records at the start of `offsets`, until they take `bytes_max`. `offsets` must end at or below the last
/// stable offset.
pub(crate) async fn read_contents(
    handle: &Handle,
    offsets: Range<u64>,
    bytes_max: u64,
) -> Result<ObjectContents, FetchError> {
    let mut contents = read_batches(handle, offsets, bytes_max).await?;
    let first_transactional = contents.batches.iter().find(|timed| timed.batch.header().is_transactional());
    if let Some(first) = first_transactional.filter(|_| !ArchiveBug::AbortsNotArchived.is_injected()) {
        let start = first.offsets().start.max(contents.offsets.start);
        contents.aborted = handle.aborted_transactions(start..contents.offsets.end).await?;
    }
    Ok(contents)
}

/// Like [`read_contents`], but lists no aborted transactions, so `offsets` may reach the high watermark.
pub(crate) async fn read_batches(
    handle: &Handle,
    offsets: Range<u64>,
    bytes_max: u64,
) -> Result<ObjectContents, FetchError> {
    let mut contents = ObjectContents { offsets: offsets.start..offsets.start, ..ObjectContents::default() };
    let mut bytes = 0;
    'reading: while contents.offsets.end < offsets.end {
        let batches = handle.read_timed(contents.offsets.end, BLOCK_BYTES).await?;
        if batches.is_empty() {
            // The log learns of an applied entry a moment after the watermarks do.
            break;
        }
        for timed in batches {
            if bytes >= bytes_max {
                break 'reading;
            }
            if timed.offsets().end > offsets.end {
                contents.offsets.end = timed.offsets().start.clamp(contents.offsets.end, offsets.end);
                break 'reading;
            }
            bytes += stored_bytes(&timed) as u64;
            contents.offsets.end = timed.offsets().end;
            contents.batches.push(timed);
        }
        tokio::task::yield_now().await;
    }
    Ok(contents)
}

pub(crate) fn total_bytes(batches: &[TimedBatch]) -> u64 {
    batches.iter().map(|timed| stored_bytes(timed) as u64).sum()
}

/// Extends `contents` by those of `next` that follow them. `next` must not begin after their end.
pub(crate) fn append(contents: &mut ObjectContents, next: ObjectContents) {
    let end = contents.offsets.end;
    contents.batches.extend(next.batches.into_iter().filter(|timed| timed.offsets().end > end));
    contents.offsets.end = end.max(next.offsets.end);
    // Readers ignore a transaction that is listed twice.
    contents.aborted.extend(next.aborted);
}
