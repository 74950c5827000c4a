//! Long-poll fetches: counting the available data, parking at partitions until there is enough, and responding. To park
//! is to leave a waiter at a partition, which wakes the fetch once the partition has grown to a given byte count or
//! offset.
//!
//! A fetch that lacks `missing` bytes parks a waiter at each of its n partitions, `max(1, missing / 2n)` bytes beyond
//! the data counted so far. When a waiter wakes, its partition is counted and parked again at the same distance. Once
//! half of the missing bytes have arrived, a new round starts with a shorter distance. The uncounted bytes of all
//! partitions stay below half of those missing, so a fetch never sleeps past its last missing byte, and a wait costs
//! about 2n·log₂(missing / n) messages.
//!
//! A fetch with a filter responds at once if it finds records on arrival, even if none matches: the client may be
//! waiting to reach the end of the partition. Once parked, it skips records that do not match and keeps waiting, but
//! reports them within [`SKIP_REPORT_DELAY`].

use super::{
    machine::{
        Effect, FetchId, ReadSummary, ReaderPosition, SessionMachine, StreamId, WaiterOwner, WaiterToken,
        classify_position,
    },
    view::{PartitionSnapshot, PartitionView, partition_of},
};
use crate::partition::WakeAt;
use highwater_protocol::{
    api::{self, Refused},
    filter::Filter,
    limits,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Longest time for which a parked fetch withholds that it has skipped records, so that positions keep advancing.
const SKIP_REPORT_DELAY: Duration = Duration::from_millis(250);
/// Bytes of a filter that count as one partition against the session's limit, which thus bounds the memory of parsed
/// filters too.
const FILTER_BYTES_PER_PARTITION: usize = 256;

/// The filter of a fetch, and its progress.
#[derive(Clone)]
pub(super) struct FetchFilter {
    pub(super) filter: Filter,
    /// Offsets below which no record matches, by the index of the partition in the request.
    pub(super) skipped_to: BTreeMap<usize, u64>,
}

/// A fetch that has no response yet.
pub(super) struct PendingFetch {
    pub(super) stream_id: StreamId,
    pub(super) fetch: Arc<api::Fetch>,
    pub(super) filter: Option<FetchFilter>,
    deadline: Instant,
    /// Whether the fetch has ever been parked.
    has_waited: bool,
    /// Whether to respond with the available data without waiting.
    skip_wait: bool,
    state: FetchState,
}

enum FetchState {
    Reading,
    Parked(ParkedFetch),
}

/// The state of a fetch's wait for more data, measured in bytes or in records.
struct ParkedFetch {
    unit: FetchThresholdUnit,
    /// Bytes or records (see `unit`) that the fetch still lacks, by the last count.
    missing: u64,
    /// Value of `missing` at or below which a new round starts, with the waiters parked at a shorter distance.
    next_round_threshold: u64,
    wake_distance: u64,
    waiters: Vec<PartitionWaiter>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchThresholdUnit {
    Bytes,
    Records,
}

impl FetchThresholdUnit {
    fn end_position(self, snapshot: &PartitionSnapshot) -> u64 {
        match self {
            Self::Bytes => snapshot.cumulative_bytes,
            Self::Records => snapshot.high_watermark,
        }
    }

    fn wake_at(self, position: u64) -> WakeAt {
        match self {
            Self::Bytes => WakeAt::Bytes(position),
            Self::Records => WakeAt::Offset(position),
        }
    }
}

struct PartitionWaiter {
    token: WaiterToken,
    epoch: u64,
    /// Byte count or high watermark up to which the partition's data was counted; `None` at a follower that has not
    /// reached the requested offset, and while an open transaction holds back records.
    counted_up_to: Option<u64>,
}

impl PendingFetch {
    pub(super) fn is_parked(&self) -> bool {
        matches!(self.state, FetchState::Parked(_))
    }

    fn bytes_min(&self) -> u64 {
        u64::from(self.fetch.bytes_min.max(1)).min(bytes_max(&self.fetch))
    }

    fn records_min(&self) -> u64 {
        u64::from(self.fetch.records_min.max(1))
    }
}

/// Returns the size limit of a fetch's response, in bytes: the requested one, capped by the node's.
pub(super) fn bytes_max(fetch: &api::Fetch) -> u64 {
    match fetch.bytes_max {
        0 => u64::from(limits::FETCH_BYTES_MAX),
        requested => u64::from(requested.min(limits::FETCH_BYTES_MAX)),
    }
}

/// Returns how much a fetch counts against the session's limit of partitions.
fn partition_weight(fetch: &api::Fetch) -> usize {
    fetch.partitions.len() + fetch.filter.len() / FILTER_BYTES_PER_PARTITION
}

impl SessionMachine {
    pub(super) fn handle_fetch(
        &mut self,
        now: Instant,
        stream_id: StreamId,
        id: FetchId,
        fetch: api::Fetch,
        view: &impl PartitionView,
    ) {
        let parsed = self.parse_filter(&fetch.filter);
        let filter = match parsed.and_then(|filter| self.check_admission(partition_weight(&fetch)).map(|()| filter)) {
            Ok(filter) => filter.map(|filter| FetchFilter { filter, skipped_to: BTreeMap::new() }),
            Err(rejection) => return self.effects.push(Effect::Reject { id, rejection }),
        };

        self.partition_count += partition_weight(&fetch);
        self.rotations.entry(stream_id).or_default();

        let wait = Duration::from_millis(fetch.wait_ms_max.min(limits::FETCH_WAIT_MS_MAX).into());
        let deadline = now + wait;
        self.deadlines.insert((deadline, id));
        let skip_wait = wait.is_zero();

        let snapshots: Option<Vec<PartitionSnapshot>> = fetch
            .partitions
            .iter()
            .map(|request| match classify_position(request, view.snapshot_for(request, fetch.isolation)) {
                ReaderPosition::AtEnd(snapshot) | ReaderPosition::Ahead(snapshot) => Some(snapshot),
                ReaderPosition::Behind(_) | ReaderPosition::Rejected(_) => None,
            })
            .collect();

        let previous = self.fetches.insert(
            id,
            PendingFetch {
                stream_id,
                fetch: Arc::new(fetch),
                filter,
                deadline,
                has_waited: false,
                skip_wait,
                state: FetchState::Reading,
            },
        );
        assert!(previous.is_none(), "fetch id should be unique");

        match snapshots {
            // Nothing to read anywhere: the usual case of a consumer at the end.
            Some(snapshots) => self.handle_fetch_read(now, id, ReadSummary { snapshots, ..ReadSummary::default() }),
            None => self.start_read(id),
        }
    }

    fn start_read(&mut self, id: FetchId) {
        let Some(pending) = self.fetches.get_mut(&id) else { return };
        if let FetchState::Parked(parked) = std::mem::replace(&mut pending.state, FetchState::Reading) {
            self.parked_fetches -= 1;
            for waiter in parked.waiters {
                self.unpark(waiter.token);
            }
        }

        let PendingFetch { stream_id, fetch, .. } = &self.fetches[&id];
        // A sequence spans streams, and has rotated its partitions already.
        let rotation = self.rotations.get(stream_id).copied().filter(|_| fetch.sequence == 0).unwrap_or_default();
        self.effects.push(Effect::ReadForFetch { id, first_index: rotation % fetch.partitions.len().max(1) });
    }

    /// Completes a fetch with the available records, now or as soon as they are read.
    pub(super) fn complete_fetch_early(&mut self, id: FetchId) {
        let Some(pending) = self.fetches.get_mut(&id) else { return };
        pending.skip_wait = true;
        if pending.is_parked() {
            self.start_read(id);
        }
    }

    pub(super) fn handle_fetch_read(&mut self, now: Instant, id: FetchId, summary: ReadSummary) {
        let Some(pending) = self.fetches.get(&id) else { return };
        assert!(!pending.is_parked(), "a fetch that is waiting for new records should have no read in progress");

        let bytes_missing = pending.bytes_min().saturating_sub(summary.bytes);
        let records_missing = pending.records_min().saturating_sub(summary.records);
        let has_enough = bytes_missing == 0 && records_missing == 0;

        if summary.is_truncated {
            // Rotate per stream, and only when data was left out: a count of all the connection's fetches could always
            // skip a partition.
            self.rotations.entry(pending.stream_id).and_modify(|rotation| *rotation = rotation.wrapping_add(1));
        }

        let has_skipped = !summary.skipped_to.is_empty();
        if has_enough
            || (has_skipped && (!pending.has_waited || pending.filter.is_none()))
            || pending.skip_wait
            || summary.has_rejection
            || summary.is_truncated
            || now >= pending.deadline
            || self.draining
        {
            self.remove_fetch(id);
            self.effects.push(Effect::Respond { id });
            return;
        }

        if has_skipped {
            self.record_skipped(now, id, summary.skipped_to);
        }

        // Both minimums must be met: wait for the bytes first, then check the records again.
        let (unit, missing) = if bytes_missing > 0 {
            (FetchThresholdUnit::Bytes, bytes_missing)
        } else {
            (FetchThresholdUnit::Records, records_missing)
        };
        self.park_fetch_waiters(id, unit, missing, &summary.snapshots);
    }

    /// Stores the progress of a fetch that keeps waiting, so that its next read does not check the same records again.
    fn record_skipped(&mut self, now: Instant, id: FetchId, skipped_to: BTreeMap<usize, u64>) {
        let Some(PendingFetch { filter: Some(filter), deadline, .. }) = self.fetches.get_mut(&id) else { return };
        filter.skipped_to = skipped_to;

        let earlier = (*deadline).min(now + SKIP_REPORT_DELAY);
        let previous = std::mem::replace(deadline, earlier);
        self.deadlines.remove(&(previous, id));
        self.deadlines.insert((earlier, id));
    }

    fn park_fetch_waiters(
        &mut self,
        id: FetchId,
        unit: FetchThresholdUnit,
        missing: u64,
        snapshots: &[PartitionSnapshot],
    ) {
        assert!(missing > 0, "a fetch that has enough data should not wait for more");
        let fetch = self.fetches[&id].fetch.clone();
        assert_eq!(
            snapshots.len(),
            fetch.partitions.len(),
            "every partition in the fetch should have a state snapshot"
        );

        let partition_count = u64::try_from(snapshots.len()).expect("partition count should fit in u64").max(1);
        let distance = (missing / (2 * partition_count)).max(1);
        let mut waiters = Vec::with_capacity(snapshots.len());
        for (i, (request, snapshot)) in fetch.partitions.iter().zip(snapshots).enumerate() {
            let (counted, wake_at) = if request.offset > snapshot.high_watermark {
                (None, WakeAt::Offset(request.offset.saturating_add(1)))
            } else if snapshot.readable_end < snapshot.high_watermark {
                // Any append may be the marker that releases all the records of an open transaction.
                (None, WakeAt::Offset(snapshot.high_watermark + 1))
            } else {
                (Some(unit.end_position(snapshot)), unit.wake_at(unit.end_position(snapshot) + distance))
            };
            let token = self.park(WaiterOwner::Fetch(id, i), partition_of(request), wake_at, snapshot.epoch);
            waiters.push(PartitionWaiter { token, epoch: snapshot.epoch, counted_up_to: counted });
        }

        let parked = ParkedFetch { unit, missing, next_round_threshold: missing / 2, wake_distance: distance, waiters };
        let pending = self.fetches.get_mut(&id).expect("fetch should still be pending");
        self.parked_fetches += usize::from(!pending.is_parked());
        pending.state = FetchState::Parked(parked);
        pending.has_waited = true;
    }

    pub(super) fn handle_fetch_wakeup(&mut self, id: FetchId, index: usize, ready: bool, view: &impl PartitionView) {
        let Some(pending) = self.fetches.get_mut(&id) else { return };
        let FetchState::Parked(parked) = &mut pending.state else { return };

        let request = &pending.fetch.partitions[index];
        let waiter = &mut parked.waiters[index];
        let position = classify_position(request, view.snapshot_for(request, pending.fetch.isolation));
        // The client must see any change other than new records.
        let Some(snapshot) = position.in_epoch(waiter.epoch).filter(|_| ready) else {
            return self.complete_fetch_early(id);
        };

        let Some(counted) = waiter.counted_up_to else {
            // This follower has reached the requested offset, or a transaction may have ended.
            return self.start_read(id);
        };

        let current = parked.unit.end_position(&snapshot);
        parked.missing = parked.missing.saturating_sub(current.saturating_sub(counted));
        waiter.counted_up_to = Some(current);
        if parked.missing == 0 {
            return self.start_read(id);
        }

        let unit = parked.unit;
        let missing = parked.missing;
        let distance = parked.wake_distance;
        if missing > parked.next_round_threshold {
            let partition = partition_of(request);
            let token =
                self.park(WaiterOwner::Fetch(id, index), partition, unit.wake_at(current + distance), snapshot.epoch);
            if let Some(PendingFetch { state: FetchState::Parked(parked), .. }) = self.fetches.get_mut(&id) {
                parked.waiters[index].token = token;
            }
            return;
        }

        self.recount_and_repark_fetch(id, view);
    }

    /// Recounts the data of all the fetch's partitions, and parks their waiters again at a shorter distance.
    fn recount_and_repark_fetch(&mut self, id: FetchId, view: &impl PartitionView) {
        let Some(pending) = self.fetches.get_mut(&id) else { return };
        let fetch = pending.fetch.clone();
        let FetchState::Parked(parked) = &mut pending.state else { return };

        let mut snapshots = Vec::with_capacity(parked.waiters.len());
        for (waiter, request) in parked.waiters.iter().zip(&fetch.partitions) {
            let position = classify_position(request, view.snapshot_for(request, fetch.isolation));
            let Some(snapshot) = position.in_epoch(waiter.epoch) else { return self.complete_fetch_early(id) };
            match waiter.counted_up_to {
                Some(counted) => {
                    parked.missing =
                        parked.missing.saturating_sub(parked.unit.end_position(&snapshot).saturating_sub(counted));
                }
                None if request.offset <= snapshot.high_watermark => return self.start_read(id),
                None => {}
            }
            snapshots.push(snapshot);
        }

        let unit = parked.unit;
        let missing = parked.missing;
        if missing == 0 {
            return self.start_read(id);
        }

        let tokens: Vec<_> = parked.waiters.iter().map(|waiter| waiter.token).collect();
        for token in tokens {
            self.unpark(token);
        }
        self.park_fetch_waiters(id, unit, missing, &snapshots);
    }

    pub(super) fn reject_fetch(&mut self, id: FetchId, rejection: Refused) {
        self.remove_fetch(id);
        self.effects.push(Effect::Reject { id, rejection });
    }

    fn remove_fetch(&mut self, id: FetchId) {
        let Some(pending) = self.fetches.remove(&id) else { return };
        self.partition_count -= partition_weight(&pending.fetch);
        self.deadlines.remove(&(pending.deadline, id));
        if let FetchState::Parked(parked) = pending.state {
            self.parked_fetches -= 1;
            for waiter in parked.waiters {
                self.unpark(waiter.token);
            }
        }
    }
}
