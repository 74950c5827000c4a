//! Reads for fetches and subscriptions that have a filter. A response has the matching records, and for each partition
//! the offset up to which the log was checked.
//!
//! **Invariants**
//! - One read does about [`limits::FILTER_READ_WORK_MAX`] of work at most, and then reports its progress.
//! - Only small, uncompressed batches are decoded on an arbiter. Any other scan holds one of the node's
//!   [`limits::FILTER_SCANS_MAX`] slots, which bounds the threads and the memory of scans.

mod select;
#[cfg(test)]
mod tests;

use super::{
    long_poll::{FetchFilter, bytes_max},
    machine::{ReadOutcome, ReaderPosition, classify_position},
    read::{
        FetchData, PoolReservation, PreparedDelivery, READ_TIME_MAX, SubscriptionRead, await_downloads,
        partition_response,
    },
    view::{PartitionSnapshot, PartitionView, partition_of},
};
use crate::{Broker, partition::ReadResult};
use bytes::Bytes;
use highwater_protocol::{
    api::{self, Code, FetchPartition, FetchedPartition, Refused},
    clock,
    filter::Filter,
    limits,
    types::security::Operation,
};
use select::{Bounds, Selection, estimate_work, select};
use std::{collections::VecDeque, sync::Arc, time::Duration};

/// Maximum work that is done on an arbiter without yielding.
const INLINE_WORK_MAX: u64 = 64 << 10;
/// Longest wait for a scan slot. It is shorter than the margin that clients add to their requested wait.
const SLOT_WAIT_TIMEOUT: Duration = Duration::from_millis(400);

/// Reads once from a partition's log and selects the matching records. Returns `None` if they are still being
/// downloaded, or the response pool has no capacity for them beside those that `reservation` already covers.
async fn scan(
    broker: &Broker,
    request: &FetchPartition,
    filter: &Filter,
    bounds: Bounds,
    reservation: &mut PoolReservation,
) -> Result<Option<Selection>, Refused> {
    let handle = broker.find_partition(Operation::Read, partition_of(request))?;
    await_downloads(broker, &[(request, bounds.from)]).await;
    if handle.needs_download(bounds.from) {
        return Ok(None);
    }

    let acquire_slot = async || {
        let slot = tokio::time::timeout(SLOT_WAIT_TIMEOUT, broker.filter_scan_slots.acquire()).await;
        let error = || Refused::new(Code::Overloaded, "too many filtered reads in progress on this node; retry");
        slot.ok().and_then(Result::ok).ok_or_else(error)
    };

    // The slot is held until the selected bytes count against the response pool.
    let (batches, slot) = match handle.read(bounds.from, limits::FETCH_PARTITION_BYTES_MAX as usize) {
        ReadResult::Cached(batches) => match estimate_work(&batches, filter) {
            Some(work) if work <= INLINE_WORK_MAX => (batches, None),
            _ => (batches, Some(acquire_slot().await?)),
        },
        ReadResult::FromDisk(disk_read) => {
            let slot = acquire_slot().await?;
            (disk_read.await.map_err(|error| error.to_error_response())?, Some(slot))
        }
        ReadResult::Empty => (Vec::new(), None),
        ReadResult::Rejected(error) => return Err(error.to_error_response()),
    };

    let batches = handle.select_committed(bounds.from, batches).await.map_err(|error| error.to_error_response())?;
    let filter = filter.clone();
    let work = move || select(&batches, &filter, bounds);
    let selection = if slot.is_some() { broker.env.compute(work).await } else { work() };
    let is_reserved = selection.body.is_empty() || reservation.reserve(selection.body.len() as u64).await?;
    Ok(is_reserved.then_some(selection))
}

/// Progress of a fetch in one of its partitions.
struct PartitionScan {
    snapshot: Option<PartitionSnapshot>,
    next_offset: u64,
    body: Vec<Bytes>,
    bytes: u64,
    rejection: Option<Refused>,
}

impl PartitionScan {
    fn new(broker: &Broker, request: &FetchPartition, offset: u64) -> Self {
        let snapshot = broker.snapshot(request);
        let rejection = match classify_position(&FetchPartition { offset, ..request.clone() }, snapshot.clone()) {
            ReaderPosition::Rejected(rejection) => Some(rejection),
            ReaderPosition::Behind(_) | ReaderPosition::AtEnd(_) | ReaderPosition::Ahead(_) => None,
        };
        Self { snapshot: snapshot.ok(), next_offset: offset, body: Vec::new(), bytes: 0, rejection }
    }

    fn readable_end(&self) -> u64 {
        self.snapshot.map_or(0, |snapshot| snapshot.readable_end)
    }

    fn is_behind(&self) -> bool {
        self.rejection.is_none() && self.next_offset < self.readable_end()
    }
}

/// Scans a fetch's partitions round-robin, starting at index `first`.
pub(super) async fn read_for_fetch(
    broker: Broker,
    fetch: Arc<api::Fetch>,
    state: FetchFilter,
    first: usize,
) -> FetchData {
    let start_offset = |index: usize| state.skipped_to.get(&index).copied().unwrap_or(fetch.partitions[index].offset);
    let requests = fetch.partitions.iter().enumerate();
    let mut scans: Vec<_> =
        requests.map(|(index, request)| PartitionScan::new(&broker, request, start_offset(index))).collect();
    let mut ready: VecDeque<usize> =
        (first..scans.len()).chain(0..first).filter(|index| scans[*index].is_behind()).collect();

    let mut reservation = PoolReservation::new(&broker);
    let mut bytes = 0;
    let mut work = 0;
    let mut scanned_bytes = 0;
    let mut scanned_records = 0;
    let started = clock::now();
    while let Some(index) = ready.pop_front() {
        let request = &fetch.partitions[index];
        let progress = &mut scans[index];
        let partition_bytes_max = if request.bytes_max == 0 { u64::MAX } else { request.bytes_max.into() };
        let bounds = Bounds {
            from: progress.next_offset,
            high_watermark: progress.readable_end(),
            records_max: u64::MAX,
            bytes_max: (bytes_max(&fetch) - bytes).min(partition_bytes_max.saturating_sub(progress.bytes)),
            allows_oversize: bytes == 0,
            work_max: limits::FILTER_READ_WORK_MAX - work,
        };

        match scan(&broker, request, &state.filter, bounds, &mut reservation).await {
            Ok(Some(selection)) => {
                bytes += selection.body.len() as u64;
                work += selection.work;
                scanned_bytes += selection.scanned_bytes;
                scanned_records += selection.next_offset - bounds.from;
                progress.next_offset = selection.next_offset;
                progress.bytes += selection.body.len() as u64;
                progress.body.extend(Some(selection.body).filter(|body| !body.is_empty()));
                if progress.is_behind() && progress.next_offset > bounds.from && selection.bytes_needed.is_none() {
                    ready.push_back(index);
                }
            }
            Ok(None) => break,
            // Progress is reported first; the next fetch gets the rejection if it lasts.
            Err(rejection) => progress.rejection = (progress.next_offset == request.offset).then_some(rejection),
        }

        let is_full = bytes >= bytes_max(&fetch).min(broker.response_pool.response_bytes_max());
        if is_full || work >= limits::FILTER_READ_WORK_MAX || started.elapsed() >= READ_TIME_MAX {
            break;
        }
        if work > INLINE_WORK_MAX {
            tokio::task::yield_now().await;
        }
    }

    let mut data = build_response(&fetch, scans);
    data.permit = reservation.permit;
    if bytes > 0 {
        // The fetch's minimums apply before filtering, so that the same records are not scanned at every append.
        data.summary.bytes = scanned_bytes;
        data.summary.records = scanned_records;
        data.summary.skipped_to.clear();
    }
    data
}

fn build_response(fetch: &api::Fetch, scans: Vec<PartitionScan>) -> FetchData {
    let mut data = FetchData::default();
    for (index, (request, progress)) in fetch.partitions.iter().zip(scans).enumerate() {
        data.summary.is_truncated |= progress.is_behind();
        data.summary.has_rejection |= progress.rejection.is_some();
        data.summary.snapshots.extend(progress.snapshot);

        let has_progress = progress.next_offset > request.offset;
        if has_progress {
            data.summary.skipped_to.insert(index, progress.next_offset);
        }
        if has_progress || progress.rejection.is_some() {
            // A rejection refers to the requested offset, so progress beyond that offset is reported instead.
            let rejection = progress.rejection.filter(|_| !has_progress);
            let response = partition_response(request, progress.snapshot, rejection, progress.bytes);
            let next_offset = has_progress.then_some(progress.next_offset);
            data.fetched.partitions.push(FetchedPartition { next_offset, ..response });
            data.body.extend(progress.body);
        }
    }
    data
}

/// Scans a partition for a subscription. Only matching records count against `records_max` and `bytes_max`, the credit
/// that is reserved for this read.
pub(super) async fn read_for_subscription(
    broker: Broker,
    request: FetchPartition,
    filter: Filter,
    records_max: u64,
    bytes_max: u64,
) -> SubscriptionRead {
    let snapshot = match classify_position(&request, broker.snapshot(&request)) {
        ReaderPosition::Rejected(rejection) => return Err(rejection),
        ReaderPosition::AtEnd(_) | ReaderPosition::Ahead(_) => return Ok((ReadOutcome::Empty, None)),
        ReaderPosition::Behind(snapshot) => snapshot,
    };

    let bounds = Bounds {
        from: request.offset,
        high_watermark: snapshot.readable_end,
        records_max,
        bytes_max,
        allows_oversize: bytes_max >= limits::DELIVERY_CREDIT_BYTES_MAX.into(),
        work_max: limits::FILTER_READ_WORK_MAX,
    };
    let mut reservation = PoolReservation::new(&broker);
    let selection = match scan(&broker, &request, &filter, bounds, &mut reservation).await? {
        Some(selection) if selection.next_offset > request.offset => selection,
        Some(Selection { bytes_needed: Some(bytes), .. }) => return Ok((ReadOutcome::TooLarge { bytes }, None)),
        _ => return Ok((ReadOutcome::Empty, None)),
    };

    let Selection { body, records, next_offset, .. } = selection;
    let bytes = body.len() as u64;
    let response = partition_response(&request, Some(snapshot), None, bytes);
    let delivery = api::Delivery {
        partition: FetchedPartition { next_offset: Some(next_offset), ..response },
        records: u32::try_from(records).unwrap_or(u32::MAX),
        throttled_ms: 0,
    };
    let body = if body.is_empty() { Vec::new() } else { vec![body] };
    let prepared = PreparedDelivery { delivery, body, permit: reservation.permit };
    Ok((ReadOutcome::Filtered { records, bytes, next_offset }, Some(prepared)))
}
