//! Takes the records for an upload from the bucket, where the log lacks them.
//!
//! A new replica copies only the entries that its leader still has, and learns from them which objects hold the records
//! before. If a repair makes it the only voter before that, it lacks both. The objects are still in the bucket.

use super::contents::append;
use crate::{PartitionError, Service, bucket::if_readable, commit, inventory::Stored, recovery::SavedLog};
use highwater_broker::partition::{Handle, archive::ObjectContents, machine::archive::ArchiveStep};
use highwater_protocol::clock;
use std::{cmp::Reverse, ops::Range};

/// Closes the gap between a partition's archive and its log.
pub(super) async fn close_gap(service: &Service, handle: &Handle, term: u64) -> Result<(), PartitionError> {
    let first_stored = handle.log()?.start_offset();
    if handle.floor().await? >= first_stored {
        return Ok(());
    }

    let partition = handle.partition();
    let Stored(mut objects) = Stored::list(service.bucket(), partition, service.metadata().archive_ids()).await?;
    let age = |cluster| service.metadata().archive_ids().position(|id| id == cluster);
    objects.sort_by_cached_key(|object| (age(object.id.cluster), Reverse((object.id.term, object.id.end))));

    let is_copy = handle.mirror_progress().is_some() || !handle.append_times().is_empty();
    loop {
        let (start, sequence) = handle.inspect(|it| (it.archived_end(), it.compaction().next_sequence())).await?;
        if start >= first_stored {
            return commit(handle, &ArchiveStep::Evict(first_stored)).await;
        }

        let mut contents = ObjectContents { offsets: start..start, ..ObjectContents::default() };
        for object in objects.iter().filter(|object| (object.id.first..object.id.end).contains(&start)) {
            let download = async {
                let open = service.cache.download_index(partition, *object).await?;
                service.cache.download_contents(&open, start..first_stored).await
            };
            let Some(found) = if_readable(download.await)? else { continue };
            // The survivors of compaction cannot stand among records that are not compacted, except in a copy.
            if is_copy || !found.batches.iter().any(|timed| timed.batch.has_gaps()) {
                append(&mut contents, found);
                break;
            }
        }

        if contents.offsets.is_empty() {
            let next = objects.iter().map(|object| object.id.first).filter(|first| *first > start).min();
            contents.offsets.end = next.unwrap_or(u64::MAX).min(first_stored);
            tracing::error!(partition = %handle.name(), offsets = ?contents.offsets, "a repair has lost these records");
            if handle.compacted_end() > 0 {
                // Older records must not outlive the tombstones among the lost ones.
                handle.trim(contents.offsets.end).await?;
                continue;
            }
        }
        let upload = service.bucket().upload(partition, term, contents).await?;
        commit(handle, &ArchiveStep::Upload(upload.object, sequence)).await?;
    }
}

/// Returns the first of these stable records as far as packs have them, for a log that is damaged there.
pub(super) async fn read_from_packs(
    service: &Service,
    handle: &Handle,
    offsets: Range<u64>,
) -> Result<Option<ObjectContents>, PartitionError> {
    let bucket = service.bucket();
    let cluster = bucket.wait_until_registered().await;
    let saved = SavedLog::new(&*bucket.catalog(cluster, clock::now()).await?, cluster, handle.partition())?;
    let mut contents = saved.read_tail(bucket, offsets.start).await?;
    contents.batches.retain(|timed| timed.offsets().end <= offsets.end);
    let Some(last) = contents.batches.last() else { return Ok(None) };
    contents.offsets.end = last.offsets().end;
    contents.aborted = handle.aborted_transactions(contents.offsets.clone()).await?;
    Ok(Some(contents))
}
