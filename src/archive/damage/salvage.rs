//! Collects the records of a damaged object from its intact blocks, other objects with the same offsets, and packs.

use crate::{
    BucketError, Service, bucket::if_readable, inventory::Stored, recovery::find_in_packs, uploader::contents::append,
};
use highwater_broker::partition::{
    archive::ObjectContents,
    machine::{archive::Object, compaction::TimedBatch},
};
use highwater_protocol::types::TopicPartition;
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
};

/// What happens if some of an object's records have no copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unrecoverable {
    Wait,
    Skip,
}

/// Works on one partition, and keeps what it has read for the next object.
pub(crate) struct Salvager<'a> {
    service: &'a Service,
    partition: TopicPartition,
    listings: BTreeMap<u64, Stored>,
    /// The first offset in the packs of each cluster that was searched.
    packed_from: BTreeMap<u64, u64>,
}

impl<'a> Salvager<'a> {
    pub(crate) fn new(service: &'a Service, partition: TopicPartition) -> Self {
        Self { service, partition, listings: BTreeMap::new(), packed_from: BTreeMap::new() }
    }

    /// Returns the stored objects of one history that have some of these offsets.
    pub(super) async fn overlapping(&mut self, cluster: u64, offsets: &Range<u64>) -> Result<Vec<Object>, BucketError> {
        let stored = match self.listings.entry(cluster) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                self.service.cache.check_marker().await?;
                unknown.insert(Stored::list(self.service.bucket(), self.partition, [cluster]).await?)
            }
        };
        Ok(stored.0.iter().filter(|object| object.overlaps(offsets)).copied().collect())
    }

    /// Returns the records at `offsets` that have a copy, and the offsets of the others.
    pub(crate) async fn collect(
        &mut self,
        object: Object,
        offsets: Range<u64>,
        unrecoverable: Unrecoverable,
    ) -> Result<Option<(ObjectContents, Vec<Range<u64>>)>, BucketError> {
        // Only an operator may undo a round of compaction. The object of a restore may end with markers of its own.
        let has_copies = object.compacted_ms.is_none() || unrecoverable == Unrecoverable::Skip;
        let mut sources = self.overlapping(object.id.cluster, &offsets).await?;
        sources.retain(|other| other.id != object.id && other.id.term > 0 && has_copies);
        let mut parts = self.parts_in_packs(object, &offsets, unrecoverable).await?;
        if sources.is_empty() && parts.is_empty() && unrecoverable == Unrecoverable::Wait {
            self.service.bucket().findings().note_fruitless_pack_search(self.partition, object.id);
            return Ok(None);
        }

        let cache = &self.service.cache;
        for source in sources.into_iter().chain([object]) {
            let Some(open) = if_readable(cache.download_index(self.partition, source).await)? else {
                continue;
            };
            for block in &open.index.blocks {
                let wanted = block.offsets.start.max(offsets.start)..block.offsets.end.min(offsets.end);
                if !wanted.is_empty() {
                    let part = if_readable(cache.download_contents(&open, wanted).await)?;
                    parts.extend(part.filter(|part| source.id == object.id || is_copy_from(&object, part)));
                }
            }
        }
        parts.sort_by_key(|part| part.offsets.start);

        let empty_at = |offset| ObjectContents { offsets: offset..offset, ..ObjectContents::default() };
        let (mut contents, mut lost) = (empty_at(offsets.start), Vec::new());
        for part in parts.into_iter().chain([empty_at(offsets.end)]) {
            if part.offsets.start > contents.offsets.end {
                if unrecoverable == Unrecoverable::Wait {
                    self.service.bucket().findings().note_fruitless_pack_search(self.partition, object.id);
                    return Ok(None);
                }
                lost.push(contents.offsets.end..part.offsets.start);
            }
            append(&mut contents, part);
        }
        contents.aborted.sort_unstable_by_key(|row| row.first_offset);
        contents.aborted.dedup();
        Ok(Some((contents, lost)))
    }

    async fn parts_in_packs(
        &mut self,
        object: Object,
        offsets: &Range<u64>,
        unrecoverable: Unrecoverable,
    ) -> Result<Vec<ObjectContents>, BucketError> {
        let (bucket, partition) = (self.service.bucket(), self.partition);
        let may_be_in_packs = object.compacted_ms.is_none()
            && self.packed_from.get(&object.id.cluster).is_none_or(|first| *first < offsets.end);
        // The search reads every pack, so only a repair repeats one that was fruitless.
        let is_due = unrecoverable == Unrecoverable::Skip || bucket.findings().needs_pack_search(partition, object.id);
        if !is_due || !may_be_in_packs {
            return Ok(Vec::new());
        }
        let (mut parts, packed_from) = find_in_packs(bucket, object.id.cluster, partition, offsets).await?;
        self.packed_from.insert(object.id.cluster, packed_from);
        parts.retain(|part| is_copy_from(&object, part));

        // Only the object's index says which transactions were aborted.
        match (if_readable(self.service.cache.download_index(partition, object).await)?, parts.first_mut()) {
            (Some(open), Some(first)) => first.aborted.clone_from(&open.index.aborted),
            _ => parts.retain(|part| !has_transactions(part)),
        }
        Ok(parts)
    }
}

/// Whether `part` has a record at each of its offsets, from the time of the object's records. For a compacted
/// object, any input of compaction has all its records.
fn is_copy_from(object: &Object, part: &ObjectContents) -> bool {
    if object.compacted_ms.is_some() {
        // Readers expect no aborted records among compacted ones.
        return part.aborted.is_empty();
    }
    let continues = |end, timed: &TimedBatch| {
        let is_of_its_time = (object.oldest_ms..=object.newest_ms).contains(&timed.appended_ms);
        (timed.offsets().start <= end && !timed.batch.has_gaps() && is_of_its_time).then(|| timed.offsets().end)
    };
    part.batches.iter().try_fold(part.offsets.start, continues) == Some(part.offsets.end)
}

fn has_transactions(part: &ObjectContents) -> bool {
    part.batches.iter().any(|timed| timed.batch.header().is_transactional())
}
