//! Ends the transactions whose markers a Highwater source has compacted away before they were copied.
//!
//! Compaction removes the records of aborted transactions. So a transaction of which the source still has a record was
//! committed. If it has none, later records have replaced any committed ones, and an abort has the same effect.

use super::Follower;
use crate::{
    error::{Error, Result},
    source::{Fetch, FetchPartition, FetchedPartition, Position, Source},
};
use highwater_broker::partition::Handle;
use highwater_protocol::{
    batch::{self, Batch, HEADER_LEN, Header},
    types::{ProducerId, TransactionOutcome},
};
use std::collections::{BTreeMap, BTreeSet};

/// The bytes that the search for a transaction's records reads at a time.
const READ_BYTES: u32 = 1 << 20;

/// Puts a marker for each transaction that is open here into the first gaps of a response, if the source has compacted
/// those offsets. Returns `false` if the response cannot be used, because the log has changed since the request.
pub(super) async fn restore(
    follower: &Follower,
    source: &Source,
    wanted: &FetchPartition,
    fetched: &mut FetchedPartition,
) -> Result<bool> {
    let (handle, end) = (&follower.handle, wanted.position.offset);
    let compacted_end = fetched.comparison.as_ref().map_or(0, |comparison| comparison.compacted_end);
    let is_copied = follower.state.is_mirror() && follower.progress().has_started;
    if !is_copied || compacted_end <= end || fetched.log_start > end || fetched.divergence.is_some() {
        return Ok(true);
    }

    // Compacted records belong to no transaction, so their append in flight cannot open one.
    let watermarks = handle.watermarks();
    if watermarks.high_watermark != end {
        return Ok(follower.fetches.borrow().is_appending_compacted && !handle.has_open_transactions());
    }
    if watermarks.last_stable == end || watermarks.last_stable < fetched.log_start {
        return Ok(true);
    }

    let open = handle.open_transactions(None).await?;
    let open = open
        .iter()
        .filter_map(|open| Some((open.ticket.producer.producer, (open.first_offset?, open.ticket.producer.epoch))));
    let open: BTreeMap<_, _> = open.collect();
    let committed = find_committed(handle, source, wanted, &open, watermarks.last_stable).await?;

    let markers = open.iter().map(|(producer, (_, epoch))| {
        let outcome = if committed.contains(producer) { TransactionOutcome::Commit } else { TransactionOutcome::Abort };
        (*producer, *epoch, outcome)
    });
    fetched.records = fill_gaps(std::mem::take(&mut fetched.records), end, markers).into();
    Ok(true)
}

/// Returns the open transactions that still have a record at the source. They all begin at `offset` or later.
async fn find_committed(
    handle: &Handle,
    source: &Source,
    wanted: &FetchPartition,
    open: &BTreeMap<ProducerId, (u64, u16)>,
    mut offset: u64,
) -> Result<BTreeSet<ProducerId>> {
    let mut committed = BTreeSet::new();
    while offset < wanted.position.offset && committed.len() < open.len() {
        let position = Position { offset, epoch: None };
        let request = FetchPartition { position, bytes_max: READ_BYTES, queues_checksum: None, ..wanted.clone() };
        let fetch = Fetch { leader: wanted.leader.node, wanted: &[request], bytes_max: READ_BYTES, wait_ms: 0 };
        let records = source.fetch(fetch).await?.partitions.pop().transpose()?.unwrap_or_default().records;

        let batches = batch::split_trusted(records).map_while(Result::ok);
        let runs: Vec<_> = batches.flat_map(|batch| batch.split_at_gaps(offset)).collect();
        let next = runs.last().map(|run| run.offsets().end).filter(|next| *next > offset);
        let next = next.ok_or_else(|| Error::Unavailable(format!("the source sends nothing at offset {offset}")))?;
        let kept: Vec<_> = runs.iter().filter(|run| !run.header().is_control()).map(Batch::offsets).collect();

        while offset < next.min(wanted.position.offset) {
            let own = handle.read(offset, READ_BYTES as usize).into_batches().await.map_err(Error::local)?;
            let read_end = own.last().map_or(u64::MAX, |batch| batch.end_offset);
            for batch in own {
                let header = [&batch.prefix[..], &batch.rest[..batch.rest.len().min(HEADER_LEN)]].concat();
                let header = Header::read(&header).map_err(Error::local)?;
                let producer = ProducerId(header.producer_id);
                let is_open = open.get(&producer).is_some_and(|(first, _)| *first <= batch.base_offset);
                let run = kept.get(kept.partition_point(|run| run.end <= batch.base_offset));
                if header.is_transactional() && is_open && run.is_some_and(|run| run.start < batch.end_offset) {
                    committed.insert(producer);
                }
            }
            offset = read_end.min(next);
        }
    }
    Ok(committed)
}

/// Returns the batches from the offset `next` on, with as many of the markers as fit into the gaps before them.
fn fill_gaps(
    records: bytes::Bytes,
    mut next: u64,
    markers: impl Iterator<Item = (ProducerId, u16, TransactionOutcome)>,
) -> Vec<u8> {
    let mut markers = markers.peekable();
    let mut filled = Vec::with_capacity(records.len());
    for batch in batch::split_trusted(records).map_while(Result::ok) {
        let runs = if markers.peek().is_some() { batch.split_at_gaps(next) } else { vec![batch] };
        for run in runs {
            let Header { partition_leader_epoch, max_timestamp, .. } = *run.header();
            for (offset, (producer, epoch, outcome)) in (next..run.offsets().start).zip(markers.by_ref()) {
                let marker = Batch::marker(producer, epoch, outcome, max_timestamp.max(0));
                let leader_epoch = u32::try_from(partition_leader_epoch).unwrap_or(0);
                let (prefix, rest) = batch::patch_offset_and_epoch(marker.bytes(), offset, leader_epoch);
                filled.extend([prefix, rest].concat());
            }
            filled.extend_from_slice(run.bytes());
            next = next.max(run.offsets().end);
        }
    }
    filled
}
