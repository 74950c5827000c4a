//! The partitions hosted on this node.

use super::Handle;
use crate::queue::records::RecordTableCache;
use arc_swap::ArcSwap;
use highwater_protocol::types::TopicPartition;
use highwater_raft::GroupId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// Number of parts of the index for requests. Opening or closing a replica copies one part.
const SHARD_COUNT: usize = 256;

type HandleMap = BTreeMap<TopicPartition, Handle>;

/// The map of hosted partitions. Requests read it without a lock; it is written only when the node opens or closes a
/// replica. Clones share the map.
#[derive(Clone, Default)]
pub struct Partitions {
    replicas: Arc<Replicas>,
    record_tables: RecordTableCache,
    /// The replicas of deleted topics in their grace period, which serve no requests and get no background work.
    deleted: Arc<Mutex<HandleMap>>,
    saved_times: Arc<ArcSwap<BTreeMap<GroupId, Instant>>>,
}

struct Replicas {
    /// Copied by a change only while the result of `all` is in use. Its lock also orders the changes of `shards`.
    ordered: Mutex<Arc<HandleMap>>,
    shards: Vec<ArcSwap<HandleMap>>,
}

impl Default for Replicas {
    fn default() -> Self {
        Self { ordered: Mutex::default(), shards: (0..SHARD_COUNT).map(|_| ArcSwap::default()).collect() }
    }
}

impl Replicas {
    fn shard(&self, partition: TopicPartition) -> &ArcSwap<HandleMap> {
        let topic: usize = partition.topic.0.iter().copied().map(usize::from).sum();
        &self.shards[topic.wrapping_add(partition.partition as usize) % SHARD_COUNT]
    }

    fn change(&self, partition: TopicPartition, change: impl Fn(&mut HandleMap)) {
        let mut ordered = self.ordered.lock();
        change(Arc::make_mut(&mut ordered));
        let mut shard = HandleMap::clone(&self.shard(partition).load());
        change(&mut shard);
        // An emptied map keeps its root node.
        self.shard(partition).store(Arc::new(if shard.is_empty() { HandleMap::new() } else { shard }));
    }
}

impl Partitions {
    /// Creates an empty map whose work queues share a cache of `cache_bytes`.
    pub fn with_queue_cache(cache_bytes: usize) -> Self {
        Self {
            replicas: Arc::default(),
            deleted: Arc::default(),
            saved_times: Arc::default(),
            record_tables: RecordTableCache::with_capacity(cache_bytes),
        }
    }

    /// Returns the local replica of a partition, if there is one.
    pub fn find(&self, partition: TopicPartition) -> Option<Handle> {
        self.replicas.shard(partition).load().get(&partition).cloned()
    }

    /// Returns all hosted partitions, in order.
    pub fn all(&self) -> Arc<BTreeMap<TopicPartition, Handle>> {
        self.replicas.ordered.lock().clone()
    }

    /// Returns the node's cache of decoded batches, from which the work queues of all partitions deliver single
    /// records.
    pub fn record_tables(&self) -> &RecordTableCache {
        &self.record_tables
    }

    /// Records the time up to which the bucket has the state of each Raft group that this node saves there.
    pub fn set_saved_times(&self, times: BTreeMap<GroupId, Instant>) {
        self.saved_times.store(Arc::new(times));
    }

    pub(crate) fn saved_time(&self, group: GroupId) -> Option<Instant> {
        self.saved_times.load().get(&group).copied()
    }

    /// Adds the handle of a replica, replacing an earlier one of its partition.
    pub fn insert(&self, handle: Handle) {
        self.replicas.change(handle.partition(), |map| drop(map.insert(handle.partition(), handle.clone())));
    }

    /// Adds the handle of a deleted topic's replica, which `find` and `all` do not return.
    pub fn insert_deleted(&self, handle: Handle) {
        self.deleted.lock().insert(handle.partition(), handle);
    }

    /// Like [`find`](Self::find), but also finds the replica of a deleted topic.
    pub(crate) fn find_even_if_deleted(&self, partition: TopicPartition) -> Option<Handle> {
        self.find(partition).or_else(|| self.deleted.lock().get(&partition).cloned())
    }

    /// Removes the handle of a partition's replica.
    pub fn remove(&self, partition: TopicPartition) {
        self.deleted.lock().remove(&partition);
        self.replicas.change(partition, |map| drop(map.remove(&partition)));
    }
}
