//! What follows the uploads: records leave the disks, and older objects move into lists.

use super::{Step, policy::Policy};
use crate::{
    PartitionError,
    bucket::if_readable,
    commit,
    damage::{Blocks, is_local},
    format::records::BLOCK_BYTES,
    lists,
};
use highwater_broker::partition::{
    Handle,
    machine::archive::{ArchiveStep, Replacement},
};
use highwater_util::ArchiveBug;

/// The most objects that one eviction verifies.
const EVICTED_MAX: usize = 8;
/// The time after which an eviction that damage has held up is tried again, in milliseconds.
const RETRY_DELAY_MS: u64 = 10_000;

/// Returns the end of the local records of which no replica has an intact copy; 0 if there are none.
pub(super) fn lost_end(handle: &Handle) -> u64 {
    let damage = handle.log().map(|log| log.damage()).unwrap_or_default();
    damage.into_iter().filter(|damage| damage.is_lost).filter_map(|damage| Some(damage.offsets?.end)).max().unwrap_or(0)
}

impl Step<'_> {
    pub(super) async fn evict(&self, policy: Policy) -> Result<(), PartitionError> {
        let Some(archive) = self.handle.archive() else { return Ok(()) };
        let now_ms = self.service.bucket().env().now_ms();
        let (due_end, next_ms) = policy.eviction(&archive, self.progress.pending_bytes.get(), now_ms);
        self.wake_by(next_ms);
        self.evict_to(due_end).await
    }

    /// Evicts up to `due_end`, and up to the end of lost local records, so that readers get those from the bucket. It
    /// verifies each object first; of one that was just uploaded, only the index.
    async fn evict_to(&self, due_end: u64) -> Result<(), PartitionError> {
        let Self { service, handle, .. } = self;
        let (archive, now_ms) = (handle.archive().unwrap_or_default(), service.bucket().env().now_ms());
        let due = handle.local_start()..due_end.max(lost_end(handle)).min(self.archived_end());
        let mut end = due.start;
        for object in
            archive.objects().iter().filter(|object| !due.is_empty() && object.overlaps(&due)).take(EVICTED_MAX)
        {
            let is_fresh =
                self.progress.recent_uploads.borrow().iter().any(|(id, until)| *id == object.id && now_ms < *until);
            if !service
                .is_intact(handle.partition(), *object, if is_fresh { Blocks::None } else { Blocks::All })
                .await?
            {
                break;
            }
            end = object.id.end;
        }
        if end < due.end {
            self.wake_by(now_ms + RETRY_DELAY_MS);
        }
        if ArchiveBug::EvictedBeforeUpload.is_injected() {
            end = u64::MAX;
        }
        if end > due.start { commit(handle, &ArchiveStep::Evict(end)).await } else { Ok(()) }
    }

    /// Drops the objects of a topic that is no longer tiered, as far as the disks have their records.
    pub(super) async fn release(&self) -> Result<(), PartitionError> {
        let last = self.handle.archive().and_then(|archive| archive.objects().last().copied());
        if let Some(last) = last.filter(|object| is_local(&self.handle, object)) {
            if lost_end(&self.handle) > self.handle.local_start() {
                return self.evict_to(0).await;
            }
            // The disks get the last copy, so it must be intact.
            let mut offset = self.handle.local_start();
            while offset < last.id.end {
                offset = self
                    .handle
                    .read_timed(offset, BLOCK_BYTES)
                    .await?
                    .last()
                    .map_or(u64::MAX, |timed| timed.offsets().end);
            }
            commit(&self.handle, &ArchiveStep::Release).await?;
        }
        self.update_lists().await
    }

    /// Dissolves a list that retention has reached, and collects objects in new lists.
    pub(super) async fn update_lists(&self) -> Result<(), PartitionError> {
        let Self { service, handle, progress, .. } = self;
        let (bucket, partition, term) = (service.bucket(), handle.partition(), progress.term);
        let Some(archive) = handle.archive() else { return Ok(()) };

        // A list that cannot be read is reported and rebuilt, and must not hold up the uploads.
        if let Some(&list) = archive.objects().first().filter(|first| first.list.is_some()) {
            let Some(new) = if_readable(lists::members(bucket, partition, list).await)? else { return Ok(()) };
            return commit(handle, &ArchiveStep::Replace(Replacement { term, old: vec![list.id], new })).await;
        }
        let Some(positions) = lists::next_to_collect(archive.objects(), archive.local_start()) else { return Ok(()) };
        let objects = &archive.objects()[positions];
        if service.check_upgraded().await.is_ok()
            && let Some(list) = if_readable(lists::store(bucket, partition, term, objects).await)?
        {
            let old = objects.iter().map(|object| object.id).collect();
            commit(handle, &ArchiveStep::Replace(Replacement { term, old, new: vec![list.object] })).await?;
            drop(list.guard);
        }
        Ok(())
    }
}
