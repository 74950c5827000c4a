//! The steps that change which objects hold a partition's records, and that take records back from the bucket.

use super::{Object, ObjectId, rejection};
use crate::{
    partition::machine::{CommandRejection, MirrorRole, PartitionMachine, Trim},
    queue::machine::QueueEffect,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Exchanges consecutive objects for others with the same offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The term in which the new objects were written or found.
    #[serde(rename = "t")]
    pub term: u64,
    /// The objects to drop.
    #[serde(rename = "o")]
    pub old: Vec<ObjectId>,
    /// The objects to list in their place.
    #[serde(rename = "n")]
    pub new: Vec<Object>,
}

/// Extends the log by records that only the bucket has, and evicts all records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    /// The end of the log that was compared with the bucket.
    #[serde(rename = "n")]
    pub next_offset: u64,
    /// The log start or the archived end; in a log without records, any later offset.
    #[serde(rename = "s")]
    pub start: u64,
    /// The objects with all records from `start` on. They leave no transaction open.
    #[serde(rename = "o")]
    pub objects: Vec<Object>,
}

/// Cuts off what the objects hold below `start`, and returns their end if they have no hole from there.
fn cover_from(start: u64, objects: &mut Vec<Object>) -> Option<u64> {
    objects.retain(|object| object.id.end > start);
    objects.iter_mut().try_fold(start, |end, object| {
        let continues = object.start.max(object.id.first) <= end && end < object.id.end;
        object.start = end;
        continues.then_some(object.id.end)
    })
}

impl PartitionMachine {
    pub(super) fn replace_objects(&mut self, term: u64, replacement: Replacement) -> Result<(), CommandRejection> {
        let Replacement { term: written_in, old, mut new } = replacement;
        let first = self.archive.position_of(old.first().map_or(0, |id| id.end.saturating_sub(1)));
        let positions = first..first + old.len();
        let listed = self.archive.objects.get(positions.clone()).unwrap_or_default();
        if written_in != term || listed.is_empty() || !listed.iter().map(|object| &object.id).eq(&old) {
            return Err(rejection("the objects have changed"));
        }

        let start = listed[0].start.max(self.log_start);
        let end = cover_from(start, &mut listed.to_vec());
        if end.is_none() || end != cover_from(start, &mut new) {
            return Err(rejection("the new objects have other offsets"));
        }

        let archive = Arc::make_mut(&mut self.archive);
        archive.objects.splice(positions, new);
        archive.record_change(self.log_start);
        Ok(())
    }

    pub(super) fn adopt(&mut self, adoption: Adoption, effects: &mut Vec<QueueEffect>) -> Result<(), CommandRejection> {
        let Adoption { next_offset, start, mut objects } = adoption;
        if next_offset != self.next_offset || self.mirror.role != MirrorRole::Primary {
            return Err(rejection("the partition has records of its own"));
        }
        let skips = self.log_start == next_offset && start > next_offset;
        let end = cover_from(start, &mut objects).filter(|end| *end >= next_offset && i64::try_from(*end).is_ok());
        let end = end.filter(|_| skips || [self.log_start, self.archived_end()].contains(&start));
        let end = end.ok_or_else(|| rejection("the objects do not continue the log"))?;
        let compacted = objects.iter().rfind(|object| object.compacted_ms.is_some());
        let compacted_end = compacted.map_or(0, |object| object.id.end);
        if start.max(compacted_end) < self.compacted_end() || self.compaction.next_sequence() == u64::MAX {
            return Err(rejection("the objects' records have been compacted since"));
        }

        if skips {
            self.next_offset = start;
            self.trim(Trim { offset: start }, effects)?;
        }
        if end > self.next_offset {
            self.epochs.record_append(0, self.next_offset);
            self.next_offset = end;
        }
        let archive = Arc::make_mut(&mut self.archive);
        archive.objects.truncate(archive.position_of(start));
        archive.objects.extend(objects);
        archive.compacted_end = archive.compacted_end.max(compacted_end);
        archive.record_change(self.log_start);

        // A round of compaction that is running has read other records.
        self.compaction.skip_sequence();
        self.evict(end);
        self.transactions.forget_open(|open| open.first_offset.is_some());
        self.transactions.trim(self.compacted_end());
        Ok(())
    }
}
