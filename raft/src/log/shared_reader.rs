//! Reads of the payloads that segments refer to in [shared files](super::sharing).

use super::{
    Applied,
    context::DirectoryContext,
    frame::crc_matches,
    io::{corruption_error, into_damage, open_stored},
    segment::{PayloadRef, StoredEntry},
    segment_cursor::SegmentCursor,
    wal_files,
};
use crate::disk::{BLOCK, File};
use bytes::Bytes;
use std::{io, sync::Arc};

/// Largest distance between two payloads that one read fetches together: a frame's padding and a few small frames. A
/// read's buffer is therefore at most about twice as large as its payloads.
const GAP_BYTES_MAX: u64 = 4 * BLOCK;
/// One read fetches only payloads that begin in the same window of this size. Reads that are larger than the kernel's
/// readahead disturb it, and run at less than half the rate.
const WINDOW_BYTES: u64 = 256 << 10;
/// Number of scattered payloads that keeps a disk busy. A read of fewer prefetches up to four times as many as it needs.
const PREFETCH_DEPTH: usize = 32;

/// Returns the entries with their payloads. `cursor` is where the read has ended in the segment.
pub(super) async fn load_payloads(
    context: &DirectoryContext,
    stored: Vec<StoredEntry>,
    cursor: &mut SegmentCursor,
) -> io::Result<Vec<Applied>> {
    let references: Vec<PayloadRef> = stored.iter().filter_map(|entry| entry.reference).collect();
    let upcoming = upcoming_references(cursor, &references).await;

    let mut payloads = Vec::with_capacity(references.len());
    for in_file in references.chunk_by(|a, b| a.file == b.file) {
        let sequence = in_file[0].file;
        let file = open(context, sequence).await?;

        // Scattered payloads are requested all at once, together with those of the next reads. Others are left to the
        // kernel's readahead, which uses larger pages and so less CPU time.
        let wanted: Vec<_> =
            in_file.iter().chain(upcoming.iter().filter(|next| next.file == sequence)).copied().collect();
        if is_scattered(&wanted) {
            spans(&wanted).for_each(|span| file.prefetch(span[0].position, span_len(span)));
        }
        for span in spans(in_file) {
            match read_span(&*file, span).await {
                // A bad sector may lie between the payloads.
                Err(_) if span.len() > 1 => {
                    for single in span.chunks(1) {
                        payloads.extend(read_span(&*file, single).await?);
                    }
                }
                read => payloads.extend(read?),
            }
        }
    }

    let mut payloads = payloads.into_iter();
    let load = |StoredEntry { mut applied, reference, .. }| {
        if reference.is_some() {
            applied.entry.payload = payloads.next().expect("one payload is read per reference").into();
        }
        applied
    };
    Ok(stored.into_iter().map(load).collect())
}

/// Opens the shared file, or the WAL file, with this sequence.
pub(super) async fn open(context: &DirectoryContext, sequence: u64) -> io::Result<Arc<dyn File>> {
    // A file is renamed before it leaves the live files.
    if let Some(file) = context.files.file(sequence) {
        return Ok(file);
    }
    open_stored(&*context.disk, &wal_files::shared_path(sequence)).await
}

/// Returns the references that follow `current` in the segment, for prefetching. Returns none if `current`
/// shows that they are not scattered.
async fn upcoming_references(cursor: &mut SegmentCursor, current: &[PayloadRef]) -> Vec<PayloadRef> {
    let mut upcoming = Vec::new();
    if current.len() > 1 && !current.chunk_by(|a, b| a.file == b.file).any(is_scattered) {
        return upcoming;
    }
    for _ in 0..PREFETCH_DEPTH.clamp(current.len(), 4 * current.len()) {
        // An error is left to the read that needs the entry.
        let Ok(Some(StoredEntry { reference: Some(reference), .. })) = cursor.next().await else { break };
        upcoming.push(reference);
    }
    upcoming
}

/// Whether the large gaps between references to one file exceed a quarter of their payloads.
fn is_scattered(references: &[PayloadRef]) -> bool {
    let gaps = references.windows(2).map(|pair| pair[1].position.abs_diff(pair[0].range().end));
    let gap_bytes = gaps.filter(|gap| *gap > GAP_BYTES_MAX).fold(0, u64::saturating_add);
    gap_bytes > references.iter().map(|reference| u64::from(reference.len)).sum::<u64>() / 4
}

/// Splits references to one file into runs that one read fetches.
fn spans(references: &[PayloadRef]) -> impl Iterator<Item = &[PayloadRef]> {
    references.chunk_by(|a, b| {
        let is_near = b.position.checked_sub(a.range().end).is_some_and(|gap| gap <= GAP_BYTES_MAX);
        is_near && a.position / WINDOW_BYTES == b.position / WINDOW_BYTES
    })
}

fn span_len(span: &[PayloadRef]) -> u64 {
    span[span.len() - 1].range().end - span[0].position
}

async fn read_span(file: &dyn File, span: &[PayloadRef]) -> io::Result<Vec<Bytes>> {
    let PayloadRef { file: sequence, position, .. } = span[0];
    let len = usize::try_from(span_len(span)).map_err(io::Error::other)?;
    if let Some(payloads) = verified_payloads(&file.read_at(position, len).await.unwrap_or_default(), span) {
        return Ok(payloads);
    }

    // The page cache may hold wrong bytes: read again from the disk itself.
    file.forget().await.map_err(into_damage)?;
    verified_payloads(&file.read_at(position, len).await.map_err(into_damage)?, span).ok_or_else(|| {
        let path = wal_files::shared_path(sequence);
        corruption_error(format!("{path}: a payload in the {len} bytes from byte {position} has a checksum mismatch"))
    })
}

fn verified_payloads(bytes: &Bytes, span: &[PayloadRef]) -> Option<Vec<Bytes>> {
    let payload = |reference: &PayloadRef| {
        let start = usize::try_from(reference.position - span[0].position).ok()?;
        let range = start..start + reference.len as usize;
        crc_matches(crc32c::crc32c(bytes.get(range.clone())?), reference.crc).then(|| bytes.slice(range))
    };
    span.iter().map(payload).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u32 = 16_700;

    fn references(positions: impl Iterator<Item = u64>) -> Vec<PayloadRef> {
        positions.map(|position| PayloadRef { file: 1, position, len: LEN, crc: 0 }).collect()
    }

    #[test]
    fn payloads_of_a_lone_group_are_left_to_readahead_despite_a_few_gaps() {
        let references = references((0..60).map(|n| n * 5 * BLOCK + n / 30 * 20 * BLOCK));
        assert_eq!((spans(&references).count(), is_scattered(&references)), (6, false));
    }

    #[test]
    fn payloads_between_those_of_other_groups_are_prefetched() {
        let references = references((0..60).map(|n| n * 3 * u64::from(LEN)));
        assert_eq!((spans(&references).count(), is_scattered(&references)), (60, true));
    }
}
