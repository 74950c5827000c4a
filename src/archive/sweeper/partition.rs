//! Finds the objects of a partition that it can never list again, and what has become of their records.
//!
//! **Invariant:** an object is a candidate only after a commit that follows every proposal which could still add it.

use super::{Candidate, Sweeper};
use crate::{
    PartitionError, commit, comparison::compare_partition, damage::Blocks, deletion::Contents, format::names,
    inventory::Inventory, lists::Expanded, recovery::Catalog,
};
use highwater_broker::partition::{
    Handle,
    machine::archive::{ArchiveStep, Object, ObjectId},
};
use highwater_util::ArchiveBug;
use std::{collections::BTreeSet, ops::Range};

impl Sweeper<'_> {
    pub(super) async fn find_unused(
        &self,
        handle: &Handle,
        term: u64,
        owned: &[u64],
        catalog: &Catalog,
    ) -> Result<Vec<Candidate>, PartitionError> {
        let (service, bucket, partition) = (self.service, self.service.bucket(), handle.partition());
        // A restore adds objects of any term.
        if service.metadata().topic(partition.topic).is_none_or(|topic| topic.settings.is_restoring()) {
            return Ok(Vec::new());
        }
        let inventory = Inventory::take(service, handle, owned).await?;
        compare_partition(service, self.cluster, (handle, term), catalog, &inventory).await?;
        let Inventory { archive: earlier, mut listed, mut unlisted, .. } = inventory;
        if unlisted.is_empty() {
            return Ok(Vec::new());
        }

        let in_flight = bucket.uploads_in_flight();
        commit(handle, &ArchiveStep::Evict(0)).await?;
        let (archive, log_start) = handle.inspect(|machine| (machine.archive().clone(), machine.log_start())).await?;
        if archive.revision() != earlier.revision() {
            listed = Expanded::load(bucket, partition, archive.objects()).await?;
        }
        unlisted.retain(|object| {
            !listed.may_use(object)
                && (!in_flight.contains(&object.id) || ArchiveBug::UploadInFlightDeleted.is_injected())
                && (object.id.term == term || !ArchiveBug::OrphansKept.is_injected())
        });

        let log = handle.log()?;
        let is_log_intact = log.damage().is_empty() && handle.floor().await? >= log.start_offset();
        let mut verified = BTreeSet::new();
        let mut candidates = Vec::new();
        for object in unlisted {
            let offsets = object.start.max(log_start)..object.id.end;
            let is_marked = self.marked.contains_key(&names::object(partition, object.id));
            let contents = if offsets.is_empty() {
                Contents::Removed
            } else if (offsets.end > archive.end(log_start) && !is_log_intact)
                || (is_marked && !self.are_intact(handle, &listed.objects, offsets, &mut verified).await?)
            {
                Contents::Unique
            } else {
                Contents::Copied
            };
            candidates.push(Candidate::new(partition, object, contents, Some(archive.revision())));
        }
        Ok(candidates)
    }

    /// Verifies the objects that hold these offsets now, just before another copy is deleted.
    async fn are_intact(
        &self,
        handle: &Handle,
        listed: &[Object],
        offsets: Range<u64>,
        verified: &mut BTreeSet<ObjectId>,
    ) -> Result<bool, PartitionError> {
        let later = &listed[listed.partition_point(|object| object.id.end <= offsets.start)..];
        for object in later.iter().take_while(|object| object.start < offsets.end) {
            let is_known = verified.contains(&object.id);
            if object.is_partial
                || !(is_known || self.service.is_intact(handle.partition(), *object, Blocks::All).await?)
            {
                return Ok(false);
            }
            verified.insert(object.id);
        }
        Ok(true)
    }
}
