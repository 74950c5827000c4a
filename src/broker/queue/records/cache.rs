//! The cache of windows, and each reader's share of it.
//!
//! **Invariants**
//! - The windows use at most the capacity.
//! - No window contains another. So of all windows that start at or before an offset, the last reaches furthest.
//! - Only compaction changes committed records. A window that it has reached since is not returned.

use super::window::{EXTRACTED_BYTES_MAX, Window};
use highwater_protocol::{clock, types::TopicPartition};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::{Bound, Range},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Smallest share of a reader, in bytes.
pub(super) const SHARE_BYTES_MIN: usize = 2 << 10;
/// Number of windows that fit into the cache for each reader: one for new records, one for retries, and room for their
/// indexes.
const WINDOWS_PER_READER: usize = 3;
/// Number of requests after which a reader that made none of them may be forgotten.
const READER_PERIOD_REQUESTS: u32 = 32_768;
/// Time after which such a period ends on a node with fewer requests.
const READER_PERIOD: Duration = Duration::from_secs(60);
/// Estimated memory of a window's entries in the maps, in bytes.
const ENTRY_BYTES: usize = 256;

/// A window's partition and first offset.
type WindowKey = (TopicPartition, u64);

/// The order of eviction: windows that were read to their end go first, so that a fast reader replaces its own windows
/// and not those of slow readers. Within each kind, the least recently used goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_unread_records: bool,
    last_use: u64,
}

pub(super) struct WindowCache {
    capacity_bytes: usize,
    bytes: usize,
    windows: BTreeMap<WindowKey, (Arc<Window>, Rank)>,
    eviction_order: BTreeMap<Rank, WindowKey>,
    uses: u64,
    /// The ids of the readers of the current period.
    readers: BTreeSet<u64>,
    readers_in_previous_period: usize,
    requests_in_period: u32,
    period_started: Instant,
}

impl WindowCache {
    pub(super) fn new(capacity_bytes: usize) -> Self {
        Self {
            capacity_bytes,
            bytes: 0,
            windows: BTreeMap::new(),
            eviction_order: BTreeMap::new(),
            uses: 0,
            readers: BTreeSet::new(),
            readers_in_previous_period: 0,
            requests_in_period: 0,
            period_started: clock::now(),
        }
    }

    /// Counts a reader as active, and returns the size in bytes of the windows that it may cache.
    pub(super) fn register_reader(&mut self, id: u64) -> usize {
        self.requests_in_period += 1;
        if self.requests_in_period == READER_PERIOD_REQUESTS {
            self.start_period();
        }
        self.readers.insert(id);

        let readers = self.readers.len().max(self.readers_in_previous_period);
        (self.capacity_bytes / (readers * WINDOWS_PER_READER)).clamp(SHARE_BYTES_MIN, EXTRACTED_BYTES_MAX)
    }

    fn start_period(&mut self) {
        self.readers_in_previous_period = mem::take(&mut self.readers).len();
        self.requests_in_period = 0;
        self.period_started = clock::now();
    }

    /// Forgets idle readers, the windows below each partition's `log_start`, and all of a partition that has none.
    pub(super) fn prune(&mut self, log_start: impl Fn(TopicPartition) -> Option<u64>) {
        if clock::now() >= self.period_started + READER_PERIOD {
            self.start_period();
        }

        let mut after = Bound::Unbounded;
        while let Some((&(partition, first), (window, _))) = self.windows.range((after, Bound::Unbounded)).next() {
            if log_start(partition).is_none_or(|start| window.offsets.end <= start) {
                self.remove((partition, first));
            } else {
                after = Bound::Excluded((partition, u64::MAX));
            }
        }
    }

    /// Returns a window that holds the record at `offset`, in a log that is compacted up to `compacted_end`.
    pub(super) fn find(&mut self, partition: TopicPartition, offset: u64, compacted_end: u64) -> Option<Arc<Window>> {
        loop {
            let (&key, (window, _)) = self.windows.range((partition, 0)..=(partition, offset)).next_back()?;
            if window.compacted_end.max(window.offsets.start) >= compacted_end {
                return window.offsets.contains(&offset).then(|| window.clone());
            }
            self.remove(key);
        }
    }

    /// Records that a window was read up to the offset `read_end`.
    pub(super) fn touch(&mut self, partition: TopicPartition, offsets: &Range<u64>, read_end: u64) {
        let key = (partition, offsets.start);
        let next_rank = self.next_rank(offsets, read_end);
        if let Some((_, rank)) = self.windows.get_mut(&key) {
            self.eviction_order.remove(&mem::replace(rank, next_rank));
            self.eviction_order.insert(next_rank, key);
        }
    }

    /// Adds a window that was read up to the offset `read_end`.
    pub(super) fn insert(&mut self, partition: TopicPartition, window: Window, read_end: u64) {
        let Range { start, end } = window.offsets;
        if self.find(partition, start, window.compacted_end).is_some_and(|cached| cached.offsets.end >= end) {
            return;
        }
        while let Some((&key, (cached, _))) = self.windows.range((partition, start)..(partition, end)).next()
            && cached.offsets.end <= end
        {
            self.remove(key);
        }

        let rank = self.next_rank(&window.offsets, read_end);
        self.bytes += ENTRY_BYTES + window.memory_bytes();
        self.windows.insert((partition, start), (Arc::new(window), rank));
        self.eviction_order.insert(rank, (partition, start));

        while self.bytes > self.capacity_bytes
            && let Some((_, key)) = self.eviction_order.pop_first()
        {
            self.remove(key);
        }
    }

    /// Returns the memory that the windows use, in bytes.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.windows.values().map(|(window, _)| window.memory_bytes()).sum()
    }

    fn next_rank(&mut self, offsets: &Range<u64>, read_end: u64) -> Rank {
        self.uses += 1;
        Rank { has_unread_records: read_end < offsets.end, last_use: self.uses }
    }

    fn remove(&mut self, key: WindowKey) {
        if let Some((window, rank)) = self.windows.remove(&key) {
            self.eviction_order.remove(&rank);
            self.bytes -= ENTRY_BYTES + window.memory_bytes();
        }
    }
}
