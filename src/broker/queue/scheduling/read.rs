//! The second step of a pass: reading the batches that hold the selected records, without decoding them.

use super::select::{PassLimits, Selection, Source};
use crate::partition::{FetchError, Handle, ServedBatch};
use futures_util::future::try_join_all;
use highwater_protocol::limits;

/// Reads the batches of each source, in offset order. Zones are read completely. Unindexed records are read up to the
/// limit, so the last sources may lack batches.
pub(super) async fn read_sources(
    handle: &Handle,
    selection: &Selection,
    limits: PassLimits,
) -> Result<Vec<Vec<ServedBatch>>, FetchError> {
    let (zones, unindexed) = selection.sources.split_at(selection.sources.partition_point(|it| it.zone.is_some()));
    let mut reads = Vec::new();
    for source in zones {
        reads.push(read_source(handle, source, u64::MAX));
    }
    let mut batches = try_join_all(reads).await?;

    let mut bytes_left = limits.cost;
    for source in unindexed {
        let read = read_source(handle, source, bytes_left).await?;
        bytes_left = bytes_left.saturating_sub(read.iter().map(|batch| batch.bytes_len() as u64).sum());
        batches.push(read);
    }
    Ok(batches)
}

/// Reads the batches that hold outstanding records, until they have `bytes_max` bytes.
async fn read_source(handle: &Handle, source: &Source, bytes_max: u64) -> Result<Vec<ServedBatch>, FetchError> {
    let mut batches: Vec<ServedBatch> = Vec::new();
    let mut bytes = 0;
    let mut offset = 0;
    for &(first, end) in &source.outstanding {
        offset = offset.max(first);
        while offset < end && bytes < bytes_max {
            // The size of unindexed records is known only after the first read.
            let record_bytes = match (source.zone, batches.last()) {
                (Some(zone), _) => u64::from(zone.cost / zone.records.max(1)),
                (None, Some(last)) => last.bytes_len() as u64 / last.record_count().max(1) + 1,
                (None, None) => 0,
            };
            let wanted = (end - offset).saturating_mul(record_bytes).clamp(1, limits::FETCH_PARTITION_BYTES_MAX.into());

            for batch in read(handle, offset, usize::try_from(wanted).unwrap_or(usize::MAX)).await? {
                if batch.base_offset < end {
                    offset = batch.end_offset;
                    bytes += batch.bytes_len() as u64;
                    batches.push(batch);
                }
            }
            // Reads from memory never yield by themselves.
            tokio::task::consume_budget().await;
        }
    }
    Ok(batches)
}

/// Reads at least the batch or the gap that holds `offset`.
async fn read(handle: &Handle, offset: u64, bytes_max: usize) -> Result<Vec<ServedBatch>, FetchError> {
    let batches = handle.read_committed(offset, bytes_max).await?;
    if batches.is_empty() { Err(FetchError::NotReady { epoch: handle.watermarks().epoch }) } else { Ok(batches) }
}
