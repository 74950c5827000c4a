//! The [indexes](super::index) of segments in memory, within a fixed number of bytes.

use super::{
    entry::ReplicaKey,
    index::{IndexPoint, SparseIndex},
    segment::SegmentRange,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Size of the cache in bytes, which is enough for the indexes of 16 GiB of records.
pub(super) const INDEX_CACHE_BYTES: u64 = 16 << 20;
/// Memory that a cached index takes apart from its points.
const OVERHEAD_BYTES: u64 = 256;

/// A segment's owner, first index, and counts of resets and rewrites.
type Key = (ReplicaKey, u64, u32, u32);

fn key(owner: ReplicaKey, range: &SegmentRange) -> Key {
    (owner, range.segment.first, range.resets, range.segment.rewrites)
}

/// A cache that evicts the index which was used longest ago.
#[derive(Default)]
pub(super) struct IndexCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    /// Each index with the number of its last use.
    indexes: BTreeMap<Key, (Arc<SparseIndex>, u64)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: u64,
}

impl CacheState {
    fn remove(&mut self, key: &Key) -> Option<Arc<SparseIndex>> {
        let (index, last_use) = self.indexes.remove(key)?;
        self.by_use.remove(&last_use);
        self.bytes -= size_in_memory(&index);
        Some(index)
    }

    fn insert(&mut self, key: Key, index: Arc<SparseIndex>) {
        self.remove(&key);
        self.uses += 1;
        self.bytes += size_in_memory(&index);
        self.by_use.insert(self.uses, key);
        self.indexes.insert(key, (index, self.uses));
        while self.bytes > INDEX_CACHE_BYTES
            && self.indexes.len() > 1
            && let Some(oldest) = self.by_use.values().next().copied()
        {
            self.remove(&oldest);
        }
    }
}

fn size_in_memory(index: &SparseIndex) -> u64 {
    OVERHEAD_BYTES + (index.points.capacity() * size_of::<IndexPoint>()) as u64
}

impl IndexCache {
    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().bytes
    }

    /// Returns the cached index of a segment. That of an open segment may lack the newest entries.
    pub(super) fn get(&self, owner: ReplicaKey, range: &SegmentRange) -> Option<Arc<SparseIndex>> {
        let mut state = self.0.lock();
        let index = state.remove(&key(owner, range))?;
        state.insert(key(owner, range), index.clone());
        Some(index)
    }

    pub(super) fn insert(&self, owner: ReplicaKey, range: &SegmentRange, index: Arc<SparseIndex>) {
        self.0.lock().insert(key(owner, range), index);
    }

    /// Drops the indexes of a replica's segments that begin below the entry `end`.
    pub(super) fn remove_below(&self, owner: ReplicaKey, end: u64) {
        let mut state = self.0.lock();
        let keys: Vec<Key> = state.indexes.range((owner, 0, 0, 0)..(owner, end, 0, 0)).map(|(key, _)| *key).collect();
        for key in &keys {
            state.remove(key);
        }
    }
}
