//! Reads of objects that bypass the cache.

use super::{BlockCache, OpenObject};
use crate::{
    BucketError,
    format::{names, records},
};
use highwater_broker::partition::{
    archive::ObjectContents,
    machine::{archive::Object, compaction::TimedBatch},
};
use highwater_protocol::types::TopicPartition;
use std::{ops::Range, sync::Arc};

impl OpenObject {
    /// Returns what a partition would list of an object that is known only by its name and size.
    pub(crate) fn summary(&self) -> Object {
        let blocks = || self.index.blocks.iter();
        Object {
            max_timestamp: blocks().map(|block| block.max_timestamp).max().unwrap_or(-1),
            newest_ms: blocks().map(|block| block.newest_ms).max().unwrap_or(0),
            key_id: self.seal.key_id(),
            ..self.object
        }
    }
}

impl BlockCache {
    /// Reads an object's index from the bucket.
    pub(crate) async fn download_index(
        &self,
        partition: TopicPartition,
        object: Object,
    ) -> Result<OpenObject, BucketError> {
        let name = names::object(partition, object.id);
        let (seal, footer) = self.bucket().get_footer(&name, object.bytes).await?;
        let index = records::decode_index(object.id, object.bytes, &footer);
        let index = index.map_err(|error| BucketError::unreadable(&name, error))?;
        Ok(OpenObject { partition, object, index: Arc::new(index), seal: Arc::new(seal) })
    }

    /// Reads a block from the bucket.
    pub(crate) async fn download_block(&self, open: &OpenObject, block: usize) -> Result<Vec<TimedBatch>, BucketError> {
        let name = names::object(open.partition, open.object.id);
        let (block, seal) = (open.index.blocks[block].clone(), open.seal.clone());
        let sealed = self.bucket().get(&name, block.position.clone()).await?;

        let epoch_max = self.epoch_max(open.partition, open.object.id.cluster);
        let decode = move || {
            let mut batches = records::decode_block(&block, seal.open(block.position.start, sealed)?)?;
            batches.iter_mut().for_each(|timed| records::limit_epoch(timed, epoch_max));
            Ok(batches)
        };
        let decoded: Result<_, crate::format::FormatError> = self.bucket().env().compute(decode).await;
        decoded.map_err(|error| BucketError::unreadable(&name, error))
    }

    /// Reads the batches of an object that end within `offsets`.
    pub(crate) async fn download_contents(
        &self,
        open: &OpenObject,
        offsets: Range<u64>,
    ) -> Result<ObjectContents, BucketError> {
        let Range { start, end } = open.object.start.max(offsets.start)..open.object.id.end.min(offsets.end);
        let mut batches = Vec::new();
        for block in open.block_at(start)..=open.block_at(end.saturating_sub(1)) {
            batches.extend(self.download_block(open, block).await?);
        }
        batches.retain(|timed| (start + 1..=end).contains(&timed.offsets().end));
        let aborted = open.index.aborted.iter().filter(|row| row.first_offset < end).copied().collect();
        Ok(ObjectContents { offsets: start..end, batches, aborted, has_tombstones: open.object.has_tombstones })
    }

    /// Returns the highest leader epoch with which the batches that `cluster` has written are served.
    pub(crate) fn epoch_max(&self, partition: TopicPartition, cluster: u64) -> u64 {
        let position = self.0.controller.with_metadata(|metadata| match metadata.cluster_id {
            Some(_) => metadata.archive_ids().position(|id| id == cluster),
            // Only a repair reads objects before any metadata is applied, and compares their epochs with its log's.
            None => Some(0),
        });
        match position {
            None => 0,
            Some(0) => u64::MAX,
            Some(_) => self.0.controller.leader_of(partition).map_or(u64::MAX, |(_, epoch)| epoch),
        }
    }
}
