//! Closes the gap between a partition's archive and its log.
//!
//! A new replica copies only the entries that its leader still has, and learns from them which objects hold the records
//! before. If a repair makes it the only voter before that, it lacks both. The objects are still in the bucket.

use super::{UploadError, commit, contents::append};
use crate::{BucketError, Service, format::names};
use highwater_broker::partition::{
    Handle,
    archive::ObjectContents,
    machine::archive::{ArchiveStep, Object},
};
use std::cmp::Reverse;

pub(super) async fn close_gap(service: &Service, handle: &Handle, term: u64) -> Result<(), UploadError> {
    let first_stored = handle.log()?.start_offset();
    if handle.floor().await? >= first_stored {
        return Ok(());
    }

    let (cluster, partition) = (service.metadata().cluster_id.unwrap_or_default(), handle.partition());
    let listed = service.bucket().list(&names::partition_folder(cluster, partition)).await?;
    let to_object = |it: crate::store::Listed| {
        Some(Object { id: names::parse_object(&it.name)?.1, bytes: it.bytes, ..Object::default() })
    };
    let mut objects: Vec<_> = listed.into_iter().filter_map(to_object).collect();
    objects.sort_by_key(|object| Reverse((object.id.term, object.id.end)));

    let is_copy = handle.mirror_progress().is_some() || !handle.append_times().is_empty();
    loop {
        let (start, sequence) = handle.inspect(|it| (it.archived_end(), it.compaction().next_sequence())).await?;
        if start >= first_stored {
            return commit(handle, &ArchiveStep::Evict(first_stored)).await;
        }

        let mut contents = ObjectContents { offsets: start..start, ..ObjectContents::default() };
        for object in objects.iter().filter(|object| (object.id.first..object.id.end).contains(&start)) {
            match download(service, handle, *object, first_stored).await {
                // The survivors of compaction cannot stand among records that are not compacted, except in a copy.
                Ok(found) if !is_copy && found.batches.iter().any(|timed| timed.batch.has_gaps()) => {}
                Ok(found) => {
                    append(&mut contents, found);
                    break;
                }
                Err(error @ BucketError::Unavailable(_)) => return Err(error.into()),
                Err(_) => {}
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

/// Reads the records of an object that lie below `end`.
async fn download(service: &Service, handle: &Handle, object: Object, end: u64) -> Result<ObjectContents, BucketError> {
    let open = service.cache.download_index(handle.partition(), object).await?;
    let offsets = object.id.first..object.id.end.min(end);
    let mut contents = ObjectContents { offsets, aborted: open.index.aborted.clone(), ..ObjectContents::default() };
    for block in 0..open.index.blocks.len() {
        let batches = service.cache.download_block(&open, block).await?;
        contents.batches.extend(batches.into_iter().filter(|timed| timed.offsets().end <= end));
    }
    Ok(contents)
}
