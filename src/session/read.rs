//! Reads of record batches for fetches and subscriptions. Cached batches are used as they are, and disk reads are
//! awaited. All bytes count against the response pool, which bounds the memory of the node's responses.

use super::{
    long_poll::bytes_max,
    machine::{ReadOutcome, ReadSummary, ReaderPosition, classify_position},
    view::{PartitionSnapshot, PartitionView, partition_of},
};
use crate::{
    advice::Advice,
    api::{self, Code, FetchPartition, FetchedPartition, Refused},
    broker::Broker,
    clock, limits,
    partition::{ReadResult, ServedBatch},
    runtime::{BytePermit, BytePool},
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

/// Longest wait for capacity in the response pool before a read is rejected. It is shorter than the margin that clients
/// add to their requested wait; otherwise they would retry, and the first request's read would be wasted.
const POOL_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which a response that already has records is sent without further reads. Reading many partitions from
/// disk, one after the other, may outlast the client's timeout, and the client would repeat the same fetch.
pub(super) const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// The batches of one response, with their permit from the response pool.
#[derive(Debug, Default)]
pub(super) struct FetchData {
    pub(super) summary: ReadSummary,
    pub(super) fetched: api::Fetched,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

/// Reservation in the response pool that grows as one response is read.
pub(super) struct PoolReservation {
    pool: BytePool,
    pub(super) permit: Option<BytePermit>,
}

impl PoolReservation {
    pub(super) fn new(broker: &Broker) -> Self {
        Self { pool: broker.response_pool.clone(), permit: None }
    }

    /// Reserves more bytes; returns false if they do not fit. Waits for capacity only while nothing is reserved yet,
    /// since two responses that each hold bytes and wait for more could deadlock.
    pub(super) async fn reserve(&mut self, bytes: u64) -> Result<bool, Refused> {
        let additional = match (self.pool.try_acquire(bytes), &self.permit) {
            (Ok(additional), _) => additional,
            (Err(_), Some(_)) => return Ok(false),
            (Err(exhausted), None) => match tokio::time::timeout(POOL_WAIT_TIMEOUT, self.pool.acquire(bytes)).await {
                Ok(additional) => additional,
                Err(_) => return Err(Refused::new(Code::Overloaded, format!("{exhausted}; {}", exhausted.advice()))),
            },
        };

        match &mut self.permit {
            Some(permit) => permit.merge(additional),
            None => self.permit = Some(additional),
        }
        Ok(true)
    }

    fn release(&mut self, bytes: u64) {
        if let Some(permit) = &mut self.permit {
            permit.shrink(permit.bytes().saturating_sub(bytes));
        }
    }
}

/// Progress of the reading of one partition for a fetch.
struct PartitionRead {
    index: usize,
    snapshot: PartitionSnapshot,
    offset: u64,
    /// Bytes that this partition may still add to the response.
    bytes_remaining: u64,
    batches: Vec<ServedBatch>,
    rejection: Option<Refused>,
    done: bool,
}

impl PartitionRead {
    /// Ends the reading of this partition, with a rejection if one is given. Returns 0, the number of bytes added, for
    /// `read_partition` to pass on.
    fn finish(&mut self, rejection: Option<Refused>) -> u64 {
        self.done = true;
        self.rejection = rejection;
        0
    }
}

fn total_bytes(batches: &[ServedBatch]) -> u64 {
    batches.iter().map(|batch| batch.bytes_len() as u64).sum()
}

/// Reads a fetch's partitions round-robin, starting at index `first`, at most [`limits::FETCH_PARTITION_BYTES_MAX`] of
/// each at a time.
pub(super) async fn read_for_fetch(broker: Broker, fetch: Arc<api::Fetch>, first: usize) -> Result<FetchData, Refused> {
    let bytes_max = bytes_max(&fetch);
    let mut summary = ReadSummary::default();
    let mut rejections: Vec<(usize, Option<PartitionSnapshot>, Refused)> = Vec::new();
    let mut reads = Vec::new();

    for (index, request) in fetch.partitions.iter().enumerate() {
        match classify_position(request, broker.snapshot(request)) {
            ReaderPosition::Rejected(rejection) => {
                let snapshot = broker.snapshot(request).ok();
                rejections.push((index, snapshot, rejection));
            }
            ReaderPosition::AtEnd(snapshot) | ReaderPosition::Ahead(snapshot) => summary.snapshots.push(snapshot),
            ReaderPosition::Behind(snapshot) => {
                summary.snapshots.push(snapshot);
                let bytes_remaining = if request.bytes_max == 0 { u64::MAX } else { request.bytes_max.into() };
                reads.push(PartitionRead {
                    index,
                    snapshot,
                    offset: request.offset,
                    bytes_remaining,
                    batches: Vec::new(),
                    rejection: None,
                    done: false,
                });
            }
        }
    }

    let start = reads.partition_point(|progress| progress.index < first);
    reads.rotate_left(start);

    let mut reservation = PoolReservation::new(&broker);
    let mut total = 0;
    let mut rounds = 0;
    let started = clock::now();
    'reading: while reads.iter().any(|progress| !progress.done) {
        if rounds > 0 {
            tokio::task::yield_now().await;
        }
        rounds += 1;

        for progress in reads.iter_mut().filter(|progress| !progress.done) {
            if total > 0 && started.elapsed() >= READ_TIME_MAX {
                summary.is_truncated = true;
                break 'reading;
            }

            let request = &fetch.partitions[progress.index];
            total +=
                read_partition(&broker, progress, request, total, bytes_max, &mut reservation, &mut summary).await?;
        }
    }
    reads.sort_by_key(|progress| progress.index);

    let mut data = FetchData { permit: reservation.permit.take(), ..FetchData::default() };
    let mut entries: Vec<(usize, FetchedPartition)> = Vec::new();
    for (index, snapshot, rejection) in rejections {
        summary.has_rejection = true;
        entries.push((index, partition_response(&fetch.partitions[index], snapshot, Some(rejection), 0)));
    }

    for progress in reads {
        let request = &fetch.partitions[progress.index];
        summary.has_rejection |= progress.rejection.is_some();
        let bytes = total_bytes(&progress.batches);
        if bytes > 0 || progress.rejection.is_some() {
            entries.push((
                progress.index,
                partition_response(request, Some(progress.snapshot), progress.rejection, bytes),
            ));
        }
        summary.bytes += bytes;
        summary.records +=
            progress.batches.iter().map(|b| b.end_offset - b.base_offset.max(request.offset)).sum::<u64>();
        data.body.extend(progress.batches.into_iter().flat_map(|batch| [batch.prefix, batch.rest]));
    }

    entries.sort_by_key(|(index, _)| *index);
    data.fetched.partitions = entries.into_iter().map(|(_, entry)| entry).collect();
    data.summary = summary;
    Ok(data)
}

/// Reads from one partition and returns the number of bytes added.
async fn read_partition(
    broker: &Broker,
    progress: &mut PartitionRead,
    request: &FetchPartition,
    total: u64,
    bytes_max: u64,
    reservation: &mut PoolReservation,
    summary: &mut ReadSummary,
) -> Result<u64, Refused> {
    let remaining = bytes_max.saturating_sub(total).min(progress.bytes_remaining);
    let read_bytes = remaining.min(limits::FETCH_PARTITION_BYTES_MAX.into());
    if total > 0 && remaining == 0 {
        summary.is_truncated = true;
        return Ok(progress.finish(None));
    }

    let handle = match broker.find_partition(partition_of(request)) {
        Ok(handle) => handle,
        Err(rejection) => return Ok(progress.finish(Some(rejection))),
    };

    let read = handle.read(progress.offset, usize::try_from(read_bytes).unwrap_or(usize::MAX));
    let (batches, reserved) = match read {
        ReadResult::Cached(batches) => (batches, None),
        ReadResult::FromDisk(disk_read) => {
            // The first batch is always returned in full, even if it is larger.
            let read_bytes = read_bytes.max(limits::STORED_BATCH_BYTES_MAX.into());
            // A batch that does not fit would be read and verified for nothing. The next is assumed to be as large as
            // the last.
            let is_full = progress.batches.last().is_some_and(|last| last.bytes_len() as u64 > remaining);
            if is_full || !reservation.reserve(read_bytes).await? {
                summary.is_truncated = true;
                return Ok(progress.finish(None));
            }

            match disk_read.await {
                Ok(batches) => (batches, Some(read_bytes)),
                Err(error) => {
                    reservation.release(read_bytes);
                    return Ok(progress.finish(Some(error.to_error_response())));
                }
            }
        }
        ReadResult::Empty => return Ok(progress.finish(None)),
        ReadResult::Rejected(error) => return Ok(progress.finish(Some(error.to_error_response()))),
    };

    let mut added = Vec::new();
    let mut bytes = 0;
    for batch in batches {
        if batch.end_offset > progress.snapshot.high_watermark {
            break;
        }
        let len = batch.bytes_len() as u64;
        if bytes + len > remaining && total + bytes > 0 {
            progress.done = true;
            summary.is_truncated = true;
            break;
        }
        bytes += len;
        added.push(batch);
    }

    match reserved {
        Some(reserved) => reservation.release(reserved.saturating_sub(bytes)),
        None if bytes > 0 && !reservation.reserve(bytes).await? => {
            summary.is_truncated = true;
            return Ok(progress.finish(None));
        }
        None => {}
    }

    match added.last() {
        Some(last) => progress.offset = last.end_offset,
        None => progress.done = true,
    }
    progress.bytes_remaining = progress.bytes_remaining.saturating_sub(bytes);
    progress.done |= progress.offset >= progress.snapshot.high_watermark;
    progress.batches.extend(added);
    Ok(bytes)
}

pub(super) fn partition_response(
    request: &FetchPartition,
    snapshot: Option<PartitionSnapshot>,
    rejection: Option<Refused>,
    bytes: u64,
) -> FetchedPartition {
    FetchedPartition {
        topic: request.topic,
        partition: request.partition,
        error: rejection,
        log_start: snapshot.map_or(0, |snapshot| snapshot.log_start),
        high_watermark: snapshot.map_or(0, |snapshot| snapshot.high_watermark),
        bytes: u32::try_from(bytes).expect("response size should be at most FETCH_BYTES_MAX plus one batch"),
        next_offset: None,
    }
}

/// Records that were read for a push subscription and are ready to be sent.
#[derive(Debug)]
pub(super) struct PreparedDelivery {
    pub(super) delivery: api::Delivery,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

/// Builds the delivery that notifies the client that a partition was removed from its subscription.
pub(super) fn partition_removed_notice(broker: &Broker, request: &FetchPartition, rejection: Refused) -> api::Delivery {
    api::Delivery {
        partition: partition_response(request, broker.snapshot(request).ok(), Some(rejection), 0),
        records: 0,
    }
}

/// Reads records for a subscription, up to `records_max` and `bytes_max`: the part of the subscriber's credit reserved
/// for this read.
pub(super) async fn read_for_subscription(
    broker: Broker,
    request: FetchPartition,
    records_max: u64,
    bytes_max: u64,
) -> (ReadOutcome, Option<PreparedDelivery>) {
    let snapshot = match classify_position(&request, broker.snapshot(&request)) {
        ReaderPosition::Rejected(rejection) => return (ReadOutcome::Rejected(rejection), None),
        ReaderPosition::AtEnd(_) | ReaderPosition::Ahead(_) => return (ReadOutcome::Empty, None),
        ReaderPosition::Behind(snapshot) => snapshot,
    };

    let handle = match broker.find_partition(partition_of(&request)) {
        Ok(handle) => handle,
        Err(rejection) => return (ReadOutcome::Rejected(rejection), None),
    };

    let mut reservation = PoolReservation::new(&broker);
    let batches = match handle.read(request.offset, usize::try_from(bytes_max).unwrap_or(usize::MAX)) {
        ReadResult::Cached(batches) => batches,
        ReadResult::FromDisk(disk_read) => {
            if let Err(rejection) = reservation.reserve(bytes_max.max(limits::STORED_BATCH_BYTES_MAX.into())).await {
                return (ReadOutcome::Rejected(rejection), None);
            }
            match disk_read.await {
                Ok(batches) => batches,
                Err(error) => return (ReadOutcome::Rejected(error.to_error_response()), None),
            }
        }
        ReadResult::Empty => return (ReadOutcome::Empty, None),
        ReadResult::Rejected(error) => return (ReadOutcome::Rejected(error.to_error_response()), None),
    };

    let mut records = 0;
    let mut bytes = 0;
    let mut body = Vec::new();
    for batch in batches {
        let len = batch.bytes_len() as u64;
        if batch.end_offset > snapshot.high_watermark || records == records_max {
            break;
        }
        if bytes + len > bytes_max {
            if body.is_empty() {
                return (ReadOutcome::TooLarge { bytes: len }, None);
            }
            break;
        }

        bytes += len;
        records = (records + batch.end_offset - batch.base_offset.max(request.offset)).min(records_max);
        body.extend([batch.prefix, batch.rest]);
    }

    if records == 0 {
        return (ReadOutcome::Empty, None);
    }

    match &mut reservation.permit {
        Some(permit) => permit.shrink(bytes),
        None => {
            if let Err(rejection) = reservation.reserve(bytes).await {
                return (ReadOutcome::Rejected(rejection), None);
            }
        }
    }

    let delivery = api::Delivery {
        partition: partition_response(&request, Some(snapshot), None, bytes),
        records: u32::try_from(records).unwrap_or(u32::MAX),
    };
    (ReadOutcome::Batches { records, bytes }, Some(PreparedDelivery { delivery, body, permit: reservation.permit }))
}
