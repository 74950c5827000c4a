//! Eviction queue that limits the cached payloads of a data directory to a number of bytes. Evicted payloads are read
//! from disk. The WAL thread owns the queue: it adds each flushed append and evicts the oldest.

use super::state::SharedGroupState;
use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

pub(super) struct PayloadCache {
    limit: usize,
    bytes: usize,
    queue: VecDeque<CachedAppend>,
}

/// Queue item for the cached payloads of one append: the entries `first..end` of one group.
struct CachedAppend {
    shared: Weak<SharedGroupState>,
    first: u64,
    end: u64,
    epoch: u32,
    bytes: usize,
}

impl PayloadCache {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, bytes: 0, queue: VecDeque::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, shared: Arc<SharedGroupState>, first: u64, end: u64, epoch: u32, bytes: usize) {
        self.bytes += bytes;
        self.queue.push_back(CachedAppend { shared: Arc::downgrade(&shared), first, end, epoch, bytes });
    }

    /// Evicts the oldest payloads until the rest is within the limit.
    pub(super) fn evict_to_limit(&mut self) {
        while self.bytes > self.limit
            && let Some(oldest) = self.queue.pop_front()
        {
            self.bytes -= oldest.bytes;
            if let Some(shared) = oldest.shared.upgrade() {
                shared.state().evict(oldest.first, oldest.end, oldest.epoch);
            }
        }
    }
}
