//! The cache's bookkeeping: which parts of objects are in memory or on their way, and which go first.
//!
//! **Invariants**
//! - The complete entries take at most the capacity, apart from the newest.
//! - Blocks that were fetched ahead and not touched yet take at most half of it.

use crate::{BucketError, format::container::Seal};
use highwater_broker::partition::{
    archive::ObjectIndex,
    machine::{
        archive::{Object, ObjectId},
        compaction::TimedBatch,
    },
};
use highwater_protocol::{clock, types::TopicPartition};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The time for which a failure is reported to readers without another attempt.
const FAILURE_LIFETIME: Duration = Duration::from_secs(2);
/// The times after their last use at which entries are dropped, so that an idle node frees the memory.
const BLOCK_LIFETIME: Duration = Duration::from_secs(60);
const INDEX_LIFETIME: Duration = Duration::from_secs(600);
/// Estimated memory of an entry without its value.
const ENTRY_BYTES: u64 = 1 << 10;

/// An object's block with this number, or else its index or its members.
pub(super) type Key = (TopicPartition, ObjectId, Option<usize>);

#[derive(Clone)]
pub(super) enum Value {
    Index(Arc<ObjectIndex>, Arc<Seal>),
    Block(Arc<[TimedBatch]>),
    Members(Arc<[Object]>),
}

pub(super) type Outcome = Option<Result<Value, BucketError>>;

/// The order of eviction: blocks that were read to their end go first, and otherwise the least recently used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_needed: bool,
    last_use: u64,
}

struct Entry {
    outcome: watch::Sender<Outcome>,
    /// `None` during the download.
    rank: Option<Rank>,
    bytes: u64,
    /// The block's share of the budget for reading ahead, until a reader touches it.
    ahead_bytes: u64,
    /// The number of blocks that were to be fetched ahead when this one was.
    depth: usize,
    /// When the entry was last used, or has failed.
    used_at: Instant,
}

impl Entry {
    fn has_failed(&self) -> bool {
        matches!(*self.outcome.borrow(), Some(Err(_)))
    }
}

#[derive(Default)]
pub(super) struct Entries {
    capacity_bytes: u64,
    bytes: u64,
    ahead_bytes: u64,
    entries: BTreeMap<Key, Entry>,
    eviction_order: BTreeMap<Rank, Key>,
    uses: u64,
}

impl Entries {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a receiver of the entry's outcome, unless a download has to be started.
    pub(super) fn find(&mut self, key: Key) -> Option<watch::Receiver<Outcome>> {
        let entry = self.entries.get(&key)?;
        if entry.has_failed() && entry.used_at.elapsed() >= FAILURE_LIFETIME {
            self.remove(key);
            return None;
        }
        Some(entry.outcome.subscribe())
    }

    /// Returns the time since an entry's download began, or since its last use.
    pub(super) fn age(&self, key: Key) -> Duration {
        self.entries.get(&key).map_or(Duration::ZERO, |entry| entry.used_at.elapsed())
    }

    pub(super) fn can_read_ahead(&self, bytes: u64) -> bool {
        self.ahead_bytes + bytes <= self.capacity_bytes / 2
    }

    /// Adds an entry whose download begins.
    pub(super) fn begin(&mut self, key: Key, ahead_bytes: u64, depth: usize) -> watch::Receiver<Outcome> {
        let (outcome, receiver) = watch::channel(None);
        self.ahead_bytes += ahead_bytes;
        self.entries.insert(key, Entry { outcome, rank: None, bytes: 0, ahead_bytes, depth, used_at: clock::now() });
        receiver
    }

    pub(super) fn complete(&mut self, key: Key, result: Result<(Value, u64), BucketError>) {
        let bytes = ENTRY_BYTES + result.as_ref().map_or(0, |(_, bytes)| *bytes);
        while self.bytes + bytes > self.capacity_bytes
            && let Some((_, oldest)) = self.eviction_order.pop_first()
        {
            self.remove(oldest);
        }

        self.rank(key, true);
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.bytes = bytes;
            entry.outcome.send_replace(Some(result.map(|(value, _)| value)));
            self.bytes += bytes;
        }
    }

    /// Records a read of a complete entry, and returns the depth at which it was fetched.
    pub(super) fn touch(&mut self, key: Key, is_needed: bool) -> usize {
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.rank.is_some()) else { return 0 };
        self.ahead_bytes -= std::mem::take(&mut entry.ahead_bytes);
        let depth = entry.depth;
        self.rank(key, is_needed);
        depth
    }

    fn rank(&mut self, key: Key, is_needed: bool) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        self.uses += 1;
        let rank = Rank { is_needed, last_use: self.uses };
        entry.rank.replace(rank).map(|earlier| self.eviction_order.remove(&earlier));
        entry.used_at = clock::now();
        self.eviction_order.insert(rank, key);
    }

    fn remove(&mut self, key: Key) {
        if let Some(entry) = self.entries.remove(&key) {
            entry.rank.map(|rank| self.eviction_order.remove(&rank));
            self.bytes -= entry.bytes;
            self.ahead_bytes -= entry.ahead_bytes;
        }
    }

    /// Drops the entries that have not been used for a while, and those of objects that are not in use any more.
    pub(super) fn expire(&mut self, is_in_use: impl Fn(TopicPartition, ObjectId) -> bool) {
        let is_old = |(key, entry): &(&Key, &Entry)| {
            let (partition, object, block) = **key;
            let lifetime = block.map_or(INDEX_LIFETIME, |_| BLOCK_LIFETIME);
            entry.rank.is_some() && (entry.used_at.elapsed() >= lifetime || !is_in_use(partition, object))
        };
        let old: Vec<_> = self.entries.iter().filter(is_old).map(|(key, _)| *key).collect();
        old.into_iter().for_each(|key| self.remove(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::TopicId;

    #[tokio::test(start_paused = true)]
    async fn cache_drops_the_blocks_of_deleted_objects_unless_they_are_being_downloaded() {
        let partition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let keys = [0, 1, 2].map(|first| (partition, ObjectId { first, ..ObjectId::default() }, Some(0)));
        let mut entries = Entries::new(1 << 20);
        let _downloads = keys.map(|key| entries.begin(key, 0, 0));
        for key in &keys[1..] {
            entries.complete(*key, Ok((Value::Block(Arc::new([])), 0)));
        }

        entries.expire(|_, object| object.first == 2);
        assert_eq!(keys.map(|key| entries.find(key).is_some()), [true, false, true]);
    }
}
