//! Replaces one object: from the disks, or from its intact blocks and other objects with the same offsets.

use super::is_local;
use crate::{
    BucketError, PartitionError, Service,
    bucket::if_readable,
    commit,
    format::names,
    inventory::Stored,
    leader_term, lists,
    registration::check_marker,
    uploader::contents::{append, read_contents},
};
use highwater_broker::partition::{
    Handle,
    archive::ObjectContents,
    machine::{
        archive::{ArchiveStep, Object, ObjectId, Replacement},
        compaction::TimedBatch,
    },
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
};

/// What happens if some of an object's records have no copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unrecoverable {
    Wait,
    Skip,
}

/// Works on one partition, and keeps what it has read for the next object.
pub(super) struct Replacer<'a> {
    service: &'a Service,
    handle: &'a Handle,
    listings: BTreeMap<u64, Stored>,
    /// The entry of the partition in which the last object was found, and its members.
    entry: (ObjectId, Vec<Object>),
}

impl<'a> Replacer<'a> {
    pub(super) fn new(service: &'a Service, handle: &'a Handle) -> Self {
        Self { service, handle, listings: BTreeMap::new(), entry: Default::default() }
    }

    /// Returns an object if the partition still uses it.
    pub(super) async fn find(&mut self, id: ObjectId) -> Result<Option<Object>, BucketError> {
        let Some(entry) = self.handle.archive().and_then(|archive| archive.find(id).copied()) else { return Ok(None) };
        if entry.id == id {
            self.entry = (id, vec![entry]);
        } else if self.entry.0 != entry.id || self.entry.1 == [entry] {
            let members = lists::members(self.service.bucket(), self.handle.partition(), entry).await;
            self.entry = (entry.id, if_readable(members)?.unwrap_or_default());
        }
        Ok(self.entry.1.iter().find(|object| object.id == id).copied())
    }

    /// Replaces the object that was found last.
    pub(super) async fn replace(&mut self, object: Object, unrecoverable: Unrecoverable) -> Result<(), PartitionError> {
        let (bucket, partition) = (self.service.bucket(), self.handle.partition());
        let term = leader_term(self.handle).ok_or(PartitionError::Outdated)?;
        self.service.check_upgraded().await?;
        let offsets = object.start.max(self.handle.watermarks().log_start)..object.id.end;

        let (new, _guard) = if let Some(list) = object.list {
            let Some(members) = self.rebuild_list(list.cluster, offsets, unrecoverable).await? else { return Ok(()) };
            (members, None)
        } else {
            let Some((contents, is_partial)) = self.collect(object, offsets, unrecoverable).await? else {
                return Ok(());
            };
            check_marker(self.service).await?;
            let upload = bucket.upload(partition, term, contents).await?;
            let Object { compacted_ms, has_tombstones, .. } = object;
            let is_partial = is_partial || object.is_partial;
            (vec![Object { compacted_ms, has_tombstones, is_partial, ..upload.object }], Some(upload.guard))
        };

        let (entry, members) = &self.entry;
        let new = members.iter().flat_map(|member| if member.id == object.id { new.clone() } else { vec![*member] });
        commit(self.handle, &ArchiveStep::Replace(Replacement { term, old: vec![*entry], new: new.collect() })).await?;
        bucket.findings().forget_damage(partition, object.id);
        tracing::warn!(partition = %self.handle.name(), object = names::object(partition, object.id), "replaced a damaged object");
        Ok(())
    }

    /// Returns the stored objects of one history that have some of these offsets.
    async fn overlapping(&mut self, cluster: u64, offsets: &Range<u64>) -> Result<Vec<Object>, BucketError> {
        let stored = match self.listings.entry(cluster) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                check_marker(self.service).await?;
                unknown.insert(Stored::list(self.service.bucket(), self.handle.partition(), [cluster]).await?)
            }
        };
        Ok(stored.0.iter().filter(|object| object.overlaps(offsets)).copied().collect())
    }

    async fn rebuild_list(
        &mut self,
        cluster: u64,
        mut offsets: Range<u64>,
        unrecoverable: Unrecoverable,
    ) -> Result<Option<Vec<Object>>, BucketError> {
        let stored = Stored(self.overlapping(cluster, &offsets).await?);
        let mut members = Vec::new();
        while !offsets.is_empty() {
            let mut found = stored.chain(&self.service.cache, self.handle.partition(), offsets.clone()).await?;
            if found.is_empty() && unrecoverable == Unrecoverable::Wait {
                return Ok(None);
            }
            if found.is_empty() {
                let next = stored.0.iter().map(|object| object.start).find(|start| *start > offsets.start);
                let id =
                    ObjectId { first: offsets.start, end: next.unwrap_or(offsets.end), cluster, ..ObjectId::default() };
                self.log_loss(id.first..id.end);
                found.push(Object { id, start: id.first, is_partial: true, ..Object::default() });
            }
            offsets.start = found[found.len() - 1].id.end;
            members.extend(found);
        }
        Ok(Some(members))
    }

    /// Returns the records that have a copy, and whether others have none.
    async fn collect(
        &mut self,
        object: Object,
        offsets: Range<u64>,
        unrecoverable: Unrecoverable,
    ) -> Result<Option<(ObjectContents, bool)>, PartitionError> {
        if is_local(self.handle, &object) {
            let contents = read_contents(self.handle, offsets.clone(), u64::MAX).await?;
            return if contents.offsets == offsets {
                Ok(Some((contents, false)))
            } else {
                Err(PartitionError::Outdated)
            };
        }

        // Another object would undo compaction, and that of a restore may end with markers of its own.
        let mut sources = self.overlapping(object.id.cluster, &offsets).await?;
        sources.retain(|other| other.id != object.id && other.id.term > 0 && object.compacted_ms.is_none());
        if sources.is_empty() && unrecoverable == Unrecoverable::Wait {
            return Ok(None);
        }

        let (cache, mut parts) = (&self.service.cache, Vec::new());
        for source in sources.into_iter().chain([object]) {
            let Some(open) = if_readable(cache.download_index(self.handle.partition(), source).await)? else {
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
        let (mut contents, mut is_partial) = (empty_at(offsets.start), false);
        for part in parts.into_iter().chain([empty_at(offsets.end)]) {
            if part.offsets.start > contents.offsets.end {
                if unrecoverable == Unrecoverable::Wait {
                    return Ok(None);
                }
                self.log_loss(contents.offsets.end..part.offsets.start);
                is_partial = true;
            }
            append(&mut contents, part);
        }
        contents.aborted.sort_unstable_by_key(|row| row.first_offset);
        contents.aborted.dedup();
        Ok(Some((contents, is_partial)))
    }

    fn log_loss(&self, offsets: Range<u64>) {
        tracing::error!(partition = %self.handle.name(), ?offsets, "skipping lost archived records, as confirmed by an operator");
    }
}

/// Whether `part` has a record at each of its offsets, from the time of the object's records.
fn is_copy_from(object: &Object, part: &ObjectContents) -> bool {
    let continues = |end, timed: &TimedBatch| {
        let is_of_its_time = (object.oldest_ms..=object.newest_ms).contains(&timed.appended_ms);
        (timed.offsets().start <= end && !timed.batch.has_gaps() && is_of_its_time).then(|| timed.offsets().end)
    };
    part.batches.iter().try_fold(part.offsets.start, continues) == Some(part.offsets.end)
}
