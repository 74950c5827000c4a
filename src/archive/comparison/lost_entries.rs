//! The bucket's copy of the records in log entries that a repair replaces.

use super::fork;
use crate::{BucketError, PartitionError, Service, bucket::if_readable, lists, recovery::SavedLog};
use highwater_broker::partition::machine::compaction::TimedBatch;
use highwater_protocol::{clock, types::TopicPartition};
use std::ops::Range;

/// The size of the batches after which no further block is read for one range of lost entries.
const READ_BYTES_MAX: usize = 64 << 20;

impl Service {
    /// Returns batches as they were produced, from `offset` on, until one was appended after `until_ms`. Damage and
    /// compacted objects end the result early. A former archive id counts only if it has a batch of that time.
    ///
    /// # Errors
    /// Returns the reason if the bucket is unavailable.
    pub async fn saved_batches(
        &self,
        partition: TopicPartition,
        offset: u64,
        until_ms: Option<u64>,
    ) -> Result<Vec<TimedBatch>, String> {
        let (cluster, mut saved) = self.saved_log(partition).await?;
        // The same repair may have forked the archive for another partition.
        let metadata = self.metadata();
        let mut former_ids = metadata.archive_ids().skip(1);
        while saved.term == 0
            && let Some(former) = former_ids.next()
        {
            saved = self.saved_below(former, partition).await?;
        }

        let mut batches = Vec::new();
        if_readable(self.read_saved(&saved, offset, until_ms.unwrap_or(u64::MAX), &mut batches).await)
            .map_err(|error| unreadable(&error))?;
        let is_this_history =
            saved.cluster == cluster || batches.iter().any(|timed| Some(timed.appended_ms) == until_ms);
        batches.retain(|timed| is_this_history && timed.offsets().start >= offset);
        Ok(batches)
    }

    /// Forks the archive if its packs have some of the records that a repair is about to give up. The partition's next
    /// object would otherwise replace those packs.
    ///
    /// # Errors
    /// Returns the reason if the bucket is unavailable or the archive cannot be forked.
    pub async fn keep_packed_records(&self, partition: TopicPartition, lost: &[Range<u64>]) -> Result<(), String> {
        let (cluster, saved) = self.saved_log(partition).await?;
        let is_packed = |lost: &Range<u64>| lost.start.max(saved.objects_end()) < lost.end.min(saved.end());
        if !lost.iter().any(is_packed) {
            return Ok(());
        }
        match fork(self, cluster, "the bucket may have records that a repair gives up".into()).await {
            PartitionError::Outdated => Ok(()),
            error => Err(error.to_string()),
        }
    }

    /// Returns the archive's id, and what is saved there of a partition.
    async fn saved_log(&self, partition: TopicPartition) -> Result<(u64, SavedLog), String> {
        let cluster = self.metadata().archive_id().filter(|_| self.bucket().is_registered()).ok_or(
            "the bucket may have the records, but is not in use; see `highwater cluster status`, or restart the node \
             without archive.url for the repair",
        )?;
        self.cache.check_marker().await.map_err(|error| unreadable(&error))?;
        Ok((cluster, self.saved_below(cluster, partition).await?))
    }

    async fn saved_below(&self, cluster: u64, partition: TopicPartition) -> Result<SavedLog, String> {
        let catalog = self.bucket().catalog(cluster, clock::now()).await;
        catalog.and_then(|catalog| SavedLog::new(&catalog, cluster, partition)).map_err(|error| unreadable(&error))
    }

    async fn read_saved(
        &self,
        saved: &SavedLog,
        offset: u64,
        until_ms: u64,
        batches: &mut Vec<TimedBatch>,
    ) -> Result<(), BucketError> {
        let mut bytes = 0;
        for entry in saved.objects.iter().filter(|entry| entry.id.end > offset) {
            let members = lists::members(self.bucket(), saved.partition, *entry).await?;
            for object in members.into_iter().filter(|object| object.id.end > offset) {
                if object.compacted_ms.is_some() {
                    return Ok(());
                }
                let open = self.cache.download_index(saved.partition, object).await?;
                for block in open.block_at(offset.max(object.start))..open.index.blocks.len() {
                    let read = self.cache.download_block(&open, block).await?;
                    bytes += read.iter().map(|timed| timed.batch.bytes().len()).sum::<usize>();
                    batches.extend(read);
                    if bytes > READ_BYTES_MAX || batches.last().is_some_and(|last| last.appended_ms > until_ms) {
                        return Ok(());
                    }
                }
            }
        }
        batches.extend(saved.read_tail(self.bucket(), offset.max(saved.objects_end())).await?.batches);
        Ok(())
    }
}

fn unreadable(error: &BucketError) -> String {
    format!("the bucket may have the records, but cannot be read: {error}")
}
