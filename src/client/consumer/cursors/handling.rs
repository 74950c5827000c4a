//! Partitions of which a handler is processing a record. Such a partition delivers nothing, and is not released.

use super::PartitionCursors;
use crate::RecordId;
use highwater_protocol::types::TopicPartition;

impl PartitionCursors {
    pub(in crate::consumer) fn begin_handling(&mut self, partition: TopicPartition) {
        let is_new = self.being_handled.insert(partition, false).is_none();
        debug_assert!(is_new, "a partition that is being handled delivers no record");
    }

    /// Returns whether the partition waits to be released.
    pub(in crate::consumer) fn end_handling(&mut self, partition: TopicPartition) -> bool {
        if self.being_handled.remove(&partition) == Some(true) {
            self.ready.push_back(partition);
        }
        self.by_partition.get(&partition).is_some_and(|cursor| cursor.revoked_at.is_some())
    }

    /// Returns the buffered bytes that count towards the prefetch limit. Those behind a slow handler must not keep
    /// other partitions from being fetched; they amount to one fetch for each handler.
    pub(in crate::consumer) fn deliverable_bytes(&self) -> usize {
        let handled = self.being_handled.keys().filter_map(|partition| self.by_partition.get(partition));
        self.buffered_bytes - handled.flat_map(|cursor| &cursor.batches).map(|batch| batch.bytes).sum::<usize>()
    }

    /// Whether a partition of a concurrent consumer is about to run out of records.
    pub(in crate::consumer) fn needs_fetch(&self, partition: TopicPartition) -> bool {
        self.is_concurrent && self.by_partition.get(&partition).is_some_and(|cursor| cursor.batches.len() <= 1)
    }

    pub(in crate::consumer) fn is_handling(&self) -> bool {
        !self.being_handled.is_empty()
    }

    /// Whether the consumer has had the partition without interruption since the cursors had this version.
    pub(in crate::consumer) fn is_owned_since(&self, partition: TopicPartition, version: u64) -> bool {
        self.by_partition.get(&partition).is_some_and(|cursor| cursor.id <= version)
    }

    /// Returns the first unfinished record of each partition of which the application holds any.
    pub(in crate::consumer) fn records_in_progress(&self) -> impl Iterator<Item = RecordId> {
        let all = self.by_partition.iter();
        all.filter(|(_, cursor)| cursor.unfinished.has_claims() || cursor.processed < cursor.position)
            .map(|(key, cursor)| RecordId::new(cursor.topic.clone(), key.partition, cursor.finished_offset()))
    }
}
