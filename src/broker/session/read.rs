//! Reads of record batches for fetches and subscriptions. Cached batches are used as they are, and disk reads are
//! awaited. All bytes count against the response pool, which bounds the memory of the node's responses.

use super::{
    long_poll::bytes_max,
    machine::{ReadOutcome, ReadSummary, ReaderPosition, classify_position},
    subscription::credit_bytes,
    view::{PartitionSnapshot, PartitionView, partition_of},
};
use crate::{
    Broker,
    partition::{Handle, ReadResult, ServedBatch},
    quota,
    runtime::{BytePermit, BytePool, Claim},
};
use bytes::Bytes;
use futures_util::future::select_all;
use highwater_protocol::{
    api::{self, FetchPartition, FetchedPartition, IsolationLevel, Refused},
    clock, limits,
    types::{AppendTimes, security::Operation},
};
use std::{sync::Arc, time::Duration};

/// Longest wait for capacity in the response pool before a read is rejected. It is shorter than the margin that clients
/// add to their requested wait; otherwise they would retry, and the first request's read would be wasted.
const POOL_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which a response that already has records is sent without further reads. Reading many partitions from
/// disk, one after the other, may outlast the client's timeout, and the client would repeat the same fetch.
pub(super) const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// Longest wait for the bucket, after which a fetch completes without records. Its downloads go on.
const DOWNLOAD_WAIT_MAX: Duration = Duration::from_millis(500);
/// Number of partitions that one fetch reads from the bucket at a time. More would displace each other's blocks.
const ARCHIVED_PARTITIONS_MAX: usize = 24;

/// The batches of one response, with their permit from the response pool.
#[derive(Debug, Default)]
pub(super) struct FetchData {
    pub(super) summary: ReadSummary,
    pub(super) fetched: api::Fetched,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

impl FetchData {
    /// Returns the result of a read that the client's quota does not allow: the fetch completes without records.
    pub(super) fn throttled() -> Self {
        Self { summary: ReadSummary { has_rejection: true, ..ReadSummary::default() }, ..Self::default() }
    }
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

    /// Reserves more bytes; returns false if they do not fit.
    pub(super) async fn reserve(&mut self, bytes: u64) -> Result<bool, Refused> {
        Ok(self.acquire(bytes).await?.map(|permit| self.add(permit)).is_some())
    }

    /// Returns a permit for more bytes, or `None` if they do not fit. Waits for capacity only while nothing is reserved
    /// yet, since two responses that each hold bytes and wait for more could deadlock.
    async fn acquire(&self, bytes: u64) -> Result<Option<BytePermit>, Refused> {
        let claim = Claim::whole(bytes);
        match (self.pool.try_reserve(bytes, claim), &self.permit) {
            (Ok(permit), _) => Ok(Some(permit)),
            (Err(_), Some(_)) => Ok(None),
            (Err(full), None) => {
                let reserved = tokio::time::timeout(POOL_WAIT_TIMEOUT, self.pool.reserve(bytes, claim)).await;
                reserved.map(Some).map_err(|_| quota::overloaded_error(&full))
            }
        }
    }

    fn add(&mut self, additional: BytePermit) {
        match &mut self.permit {
            Some(permit) => permit.merge(additional),
            None => self.permit = Some(additional),
        }
    }

    /// Applies [`Handle::select_committed`] to batches that are reserved, and frees the bytes of those that it drops.
    async fn keep_committed(
        &mut self,
        handle: &Handle,
        offset: u64,
        batches: Vec<ServedBatch>,
    ) -> Result<Vec<ServedBatch>, Refused> {
        let read_bytes = total_bytes(&batches);
        let committed = handle.select_committed(offset, batches).await;
        let dropped_bytes = read_bytes - committed.as_deref().map_or(0, total_bytes);
        if let Some(permit) = self.permit.as_mut().filter(|_| dropped_bytes > 0) {
            permit.shrink(permit.bytes().saturating_sub(dropped_bytes));
        }
        self.permit.take_if(|permit| permit.bytes() == 0);
        committed.map_err(|error| error.to_error_response())
    }

    /// Reads batches from `offset` on: at least one, then as many as fit into `bytes_max`. `select` drops those that
    /// are not to be sent, and the others are added to the reservation.
    async fn read(
        &mut self,
        (handle, keeps_gaps): (&Handle, bool),
        offset: u64,
        bytes_max: u64,
        mut select: impl FnMut(&mut Vec<ServedBatch>),
    ) -> Result<Read, Refused> {
        // Memory is reserved before a read from disk, and the first batch is returned in full even if it is larger.
        let mut expected_bytes = bytes_max.max(limits::STORED_BATCH_BYTES_MAX.into());
        if handle.needs_download(offset) {
            return Ok(Read::Deferred);
        }
        loop {
            let disk_read =
                match handle.read_batches(offset, usize::try_from(bytes_max).unwrap_or(usize::MAX), keeps_gaps) {
                    ReadResult::FromDisk(disk_read) => disk_read,
                    ReadResult::Cached(mut batches) => {
                        select(&mut batches);
                        let is_reserved = batches.is_empty() || self.reserve(total_bytes(&batches)).await?;
                        return Ok(if is_reserved { Read::Batches(batches) } else { Read::Deferred });
                    }
                    ReadResult::Empty => return Ok(Read::Batches(Vec::new())),
                    ReadResult::Rejected(error) => return Ok(Read::Rejected(error.to_error_response())),
                };

            let Some(mut permit) = self.acquire(expected_bytes).await? else { return Ok(Read::Deferred) };
            let mut batches = match disk_read.await {
                Ok(batches) => batches,
                Err(error) => return Ok(Read::Rejected(error.to_error_response())),
            };
            select(&mut batches);

            let bytes = total_bytes(&batches);
            if bytes > expected_bytes {
                // A large batch is not kept while it waits for its memory: it is read again.
                drop(permit);
                expected_bytes = bytes;
                let Ok(whole) = self.pool.try_reserve(bytes, Claim::whole(bytes)) else { continue };
                permit = whole;
            }
            if bytes > 0 {
                permit.shrink(bytes);
                self.add(permit);
            }
            return Ok(Read::Batches(batches));
        }
    }
}

/// The result of one read from a partition.
enum Read {
    Batches(Vec<ServedBatch>),
    /// The records are still being downloaded; or the response has bytes already, and the pool has none for more.
    Deferred,
    Rejected(Refused),
}

/// Progress of the reading of one partition for a fetch.
struct PartitionRead {
    index: usize,
    snapshot: PartitionSnapshot,
    isolation: IsolationLevel,
    /// The times of `batches`, if the client copies them.
    append_times: Option<AppendTimes>,
    offset: u64,
    /// Whether the offsets just below `offset` have no records for the client.
    ends_in_gap: bool,
    /// Bytes that this partition may still add to the response.
    bytes_remaining: u64,
    batches: Vec<ServedBatch>,
    rejection: Option<Refused>,
    done: bool,
}

impl PartitionRead {
    /// Returns the offset at which the client is to continue, if the batches do not tell it.
    fn next_offset(&self) -> Option<u64> {
        let is_understood = self.isolation == IsolationLevel::Committed;
        (is_understood && self.ends_in_gap && self.rejection.is_none()).then_some(self.offset)
    }

    /// Whether `next` may follow the batches of earlier reads in one response. Compaction may have ended within the
    /// first of `next`, or removed the marker of a transaction whose batches the response has.
    fn can_continue_with(&self, next: &[ServedBatch], handle: &Handle) -> bool {
        let overlaps = !self.batches.is_empty() && next.first().is_some_and(|first| first.base_offset < self.offset);
        let may_lack_marker =
            self.offset < handle.compacted_end() && self.batches.iter().any(ServedBatch::is_transactional);
        !overlaps && !may_lack_marker
    }

    /// Ends the reading of this partition, with a rejection if one is given. Returns 0, the number of bytes added, for
    /// `read_partition` to pass on.
    fn finish(&mut self, rejection: Option<Refused>) -> u64 {
        self.done = true;
        self.rejection = rejection;
        0
    }
}

/// Starts the downloads that reads from these positions need. If each needs one, waits for the first to end.
pub(super) async fn await_downloads(broker: &Broker, positions: &[(&FetchPartition, u64)]) {
    if broker.config.archive.url.is_none() {
        return;
    }

    let mut waiting = Vec::new();
    let mut downloaded = 0;
    for &(request, offset) in positions {
        match broker.partitions.find(partition_of(request)).filter(|handle| offset < handle.evicted_end()) {
            Some(handle) if handle.needs_download(offset) => waiting.push((handle, offset)),
            Some(_) => downloaded += 1,
            None => {}
        }
    }

    let started = waiting.iter().take(ARCHIVED_PARTITIONS_MAX.saturating_sub(downloaded).max(1));
    let downloads: Vec<_> = started.map(|(handle, offset)| handle.download(*offset)).collect();
    if waiting.len() == positions.len() && !downloads.is_empty() {
        let _ = tokio::time::timeout(DOWNLOAD_WAIT_MAX, select_all(downloads)).await;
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
        match classify_position(request, broker.snapshot_for(request, fetch.isolation)) {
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
                    isolation: fetch.isolation,
                    append_times: fetch.is_copy.then(AppendTimes::default),
                    offset: request.offset,
                    ends_in_gap: false,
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
    let positions: Vec<_> = reads.iter().map(|it| (&fetch.partitions[it.index], it.offset)).collect();
    await_downloads(&broker, &positions).await;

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
            if (total > 0 || progress.next_offset().is_some()) && started.elapsed() >= READ_TIME_MAX {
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
    let mut entries: Vec<(usize, FetchedPartition, Option<AppendTimes>)> = Vec::new();
    for (index, snapshot, rejection) in rejections {
        summary.has_rejection = true;
        entries.push((index, partition_response(&fetch.partitions[index], snapshot, Some(rejection), 0), None));
    }

    for progress in reads {
        let request = &fetch.partitions[progress.index];
        summary.has_rejection |= progress.rejection.is_some();
        let bytes = total_bytes(&progress.batches);
        let next_offset = progress.next_offset();
        if bytes > 0 || progress.rejection.is_some() || next_offset.is_some() {
            let states_end = fetch.sequence != 0 && progress.rejection.is_none();
            let next_offset = next_offset.or(states_end.then_some(progress.offset));
            let response = partition_response(request, Some(progress.snapshot), progress.rejection, bytes);
            entries.push((progress.index, FetchedPartition { next_offset, ..response }, progress.append_times));
        }
        summary.skipped_to.extend(next_offset.filter(|_| total == 0).map(|offset| (progress.index, offset)));
        summary.bytes += bytes;
        summary.records +=
            progress.batches.iter().map(|b| b.end_offset - b.base_offset.max(request.offset)).sum::<u64>();
        data.body.extend(progress.batches.into_iter().flat_map(|batch| [batch.prefix, batch.rest]));
    }

    entries.sort_by_key(|(index, ..)| *index);
    if fetch.is_copy {
        data.fetched.append_times = entries.iter_mut().map(|(.., times)| times.take().unwrap_or_default()).collect();
    }
    data.fetched.partitions = entries.into_iter().map(|(_, entry, _)| entry).collect();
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
    let bytes_max = bytes_max.min(broker.response_pool.response_bytes_max());
    let remaining = bytes_max.saturating_sub(total).min(progress.bytes_remaining);
    // A batch that does not fit would be read and verified for nothing. The next is assumed to be as large as the last.
    let is_full = remaining == 0 || progress.batches.last().is_some_and(|last| last.bytes_len() as u64 > remaining);
    if total > 0 && is_full {
        summary.is_truncated = true;
        return Ok(progress.finish(None));
    }

    let handle = match broker.find_partition(Operation::Read, partition_of(request)) {
        Ok(handle) => handle,
        Err(rejection) => return Ok(progress.finish(Some(rejection))),
    };

    let readable_end = progress.snapshot.readable_end;
    let hides_markers = matches!(progress.isolation, IsolationLevel::Committed | IsolationLevel::Unspecified);
    let mut is_truncated = false;
    let select = |batches: &mut Vec<ServedBatch>| {
        batches.retain(|batch| batch.end_offset <= readable_end);
        // Only the first batch of a read can exceed its limit, and only that of a response may.
        is_truncated = !progress.can_continue_with(batches, &handle) || (total > 0 && total_bytes(batches) > remaining);
        if is_truncated {
            batches.clear();
        }
    };
    let read_bytes = remaining.min(limits::FETCH_PARTITION_BYTES_MAX.into());
    let keeps_gaps = !hides_markers || progress.append_times.is_some();
    let mut added = match reservation.read((&handle, keeps_gaps), progress.offset, read_bytes, select).await? {
        Read::Batches(batches) => batches,
        Read::Deferred => {
            summary.is_truncated = true;
            return Ok(progress.finish(None));
        }
        // Clients discard records that come with an error. The next fetch gets it.
        Read::Rejected(_) if progress.offset > request.offset => {
            summary.is_truncated = true;
            return Ok(progress.finish(None));
        }
        Read::Rejected(rejection) => return Ok(progress.finish(Some(rejection))),
    };
    summary.is_truncated |= is_truncated;

    if hides_markers {
        added = match reservation.keep_committed(&handle, progress.offset, added).await {
            Ok(committed) => committed,
            Err(rejection) => return Ok(progress.finish(Some(rejection))),
        };
    }

    let bytes = total_bytes(&added);
    match added.last() {
        Some(last) => (progress.offset, progress.ends_in_gap) = (last.end_offset, last.is_gap()),
        None => progress.done = true,
    }
    added.retain(|batch| !batch.is_gap());
    if let Some(times) = &mut progress.append_times {
        let copied = handle.append_times();
        // The marker of lost records has no time of its own.
        for batch in added.iter().filter(|batch| !matches!(batch.appended_ms, 0 | u64::MAX)) {
            times.push(batch.end_offset, copied.time_below(batch.end_offset, batch.appended_ms));
        }
    }
    progress.bytes_remaining = progress.bytes_remaining.saturating_sub(bytes);
    progress.done |= progress.offset >= readable_end;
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

/// The result of a read for a subscription, with its delivery if it has one.
pub(super) type SubscriptionRead = Result<(ReadOutcome, Option<PreparedDelivery>), Refused>;

/// Builds the delivery that notifies the client that a partition was removed from its subscription.
pub(super) fn partition_removed_notice(broker: &Broker, request: &FetchPartition, rejection: Refused) -> api::Delivery {
    api::Delivery {
        partition: partition_response(request, broker.snapshot(request).ok(), Some(rejection), 0),
        records: 0,
        throttled_ms: 0,
    }
}

/// Reads records for a subscription, up to `records_max` and `bytes_max`: the part of the subscriber's credit reserved
/// for this read.
pub(super) async fn read_for_subscription(
    broker: Broker,
    request: FetchPartition,
    records_max: u64,
    bytes_max: u64,
) -> SubscriptionRead {
    let snapshot = match classify_position(&request, broker.snapshot(&request)) {
        ReaderPosition::Rejected(rejection) => return Err(rejection),
        ReaderPosition::AtEnd(_) | ReaderPosition::Ahead(_) => return Ok((ReadOutcome::Empty, None)),
        ReaderPosition::Behind(snapshot) => snapshot,
    };

    let handle = broker.find_partition(Operation::Read, partition_of(&request))?;

    await_downloads(&broker, &[(&request, request.offset)]).await;

    // The offset after the last record that the credit covers.
    let mut end = request.offset;
    let mut oversized = None;
    let select = |batches: &mut Vec<ServedBatch>| {
        let mut records = 0;
        // Only the first batch of a read can exceed its limit.
        oversized = batches.first().map(|first| first.bytes_len() as u64).filter(|len| credit_bytes(*len) > bytes_max);
        batches.retain(|batch| {
            let is_sent = oversized.is_none() && batch.end_offset <= snapshot.readable_end && records < records_max;
            if is_sent {
                let first = batch.base_offset.max(request.offset);
                end = batch.end_offset.min(first.saturating_add(records_max - records));
                records += end - first;
            }
            is_sent
        });
    };

    let mut reservation = PoolReservation::new(&broker);
    let read_bytes = bytes_max.min(broker.response_pool.response_bytes_max());
    let read_bytes = u64::from(broker.meter().limit_response_bytes(u32::try_from(read_bytes).unwrap_or(u32::MAX)));
    let batches = match reservation.read((&handle, false), request.offset, read_bytes, select).await? {
        Read::Batches(batches) => batches,
        Read::Deferred => Vec::new(),
        Read::Rejected(rejection) => return Err(rejection),
    };
    let mut batches = reservation.keep_committed(&handle, request.offset, batches).await?;
    let Some(last) = batches.last() else {
        return Ok((oversized.map_or(ReadOutcome::Empty, |bytes| ReadOutcome::TooLarge { bytes }), None));
    };

    let end = if last.is_gap() { last.end_offset } else { last.end_offset.min(end) };
    batches.retain(|batch| !batch.is_gap());
    let records: u64 = batches.iter().map(|it| it.end_offset.min(end) - it.base_offset.max(request.offset)).sum();
    let next_offset = (request.offset + records < end).then_some(end);

    let bytes = total_bytes(&batches);
    let body = batches.into_iter().flat_map(|batch| [batch.prefix, batch.rest]).collect();
    let delivery = api::Delivery {
        partition: FetchedPartition { next_offset, ..partition_response(&request, Some(snapshot), None, bytes) },
        records: u32::try_from(records).unwrap_or(u32::MAX),
        throttled_ms: 0,
    };
    let outcome = match next_offset {
        Some(next_offset) => ReadOutcome::Filtered { records, bytes, next_offset },
        None => ReadOutcome::Batches { records, bytes },
    };
    Ok((outcome, Some(PreparedDelivery { delivery, body, permit: reservation.permit })))
}
