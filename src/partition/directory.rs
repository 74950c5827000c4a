//! The partitions hosted on this node.

use super::Handle;
use crate::{queue::records::RecordTableCache, types::TopicPartition};
use arc_swap::ArcSwap;
use std::{collections::BTreeMap, sync::Arc};

/// The map of hosted partitions. Requests read it without a lock; it is written only when the node opens or closes a
/// replica. Clones share the map.
#[derive(Clone, Default)]
pub struct Partitions {
    replicas: Arc<ArcSwap<BTreeMap<TopicPartition, Handle>>>,
    record_tables: RecordTableCache,
}

impl Partitions {
    /// Creates an empty map whose work queues share a cache of `cache_bytes`.
    pub(crate) fn with_queue_cache(cache_bytes: usize) -> Self {
        Self { replicas: Arc::default(), record_tables: RecordTableCache::with_capacity(cache_bytes) }
    }

    /// Returns the local replica of a partition, if there is one.
    pub fn find(&self, partition: TopicPartition) -> Option<Handle> {
        self.replicas.load().get(&partition).cloned()
    }

    /// Returns all hosted partitions, in order.
    pub fn all(&self) -> Arc<BTreeMap<TopicPartition, Handle>> {
        self.replicas.load_full()
    }

    /// Returns the node's cache of decoded batches, from which the work queues of all partitions deliver single
    /// records.
    pub(crate) fn record_tables(&self) -> &RecordTableCache {
        &self.record_tables
    }

    pub(crate) fn insert(&self, handle: Handle) {
        self.replicas.rcu(|map| {
            let mut map = BTreeMap::clone(map);
            map.insert(handle.partition(), handle.clone());
            map
        });
    }

    pub(crate) fn remove(&self, partition: TopicPartition) {
        self.replicas.rcu(|map| {
            let mut map = BTreeMap::clone(map);
            map.remove(&partition);
            map
        });
    }
}
