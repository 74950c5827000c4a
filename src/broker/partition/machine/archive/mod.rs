//! The replicated state of tiered storage: which object in the bucket holds which offsets.
//!
//! ```text
//!  log start         local start          archived end     next offset
//!      ├─── evicted ──────┼─ bucket and disks ─┼─ disks only ──┤
//!      └ object ┴ object ─┴──┴──── object ─────┘
//! ```
//! Objects normally cover the log from its start. While a topic is not tiered, compaction replaces the first of them
//! with chunks, which leaves a hole.
//!
//! **Invariants**
//! - Every offset below the local start is in an object or in a chunk.
//! - An upload is accepted only in the term that its name carries. So an object of an earlier term that is not listed
//!   here never will be, unless a repair has lost the entry that listed it.
//! - No upload brings back a record that compaction has removed.

mod repair;

pub use repair::{Adoption, Replacement};

use super::{CommandRejection, PartitionMachine, Reply, StartAt};
use crate::queue::machine::{QueueCursor, QueueEffect};
use highwater_protocol::types::{decode, encode};
use highwater_raft::machine::{Command, EntryContext};
use highwater_util::ArchiveBug;
use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc};

/// Number that identifies the [`ArchiveStep`] command in the log. It needs feature level 4.
pub const ARCHIVE: u8 = 43;

/// The parts of an object's name, apart from its partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId {
    /// The first offset.
    #[serde(rename = "f")]
    pub first: u64,
    /// The offset after the last one.
    #[serde(rename = "e")]
    pub end: u64,
    /// The cluster that has written the object.
    #[serde(rename = "c")]
    pub cluster: u64,
    /// The term of the leader that has written it.
    #[serde(rename = "t")]
    pub term: u64,
    /// A random number, which tells apart the attempts within one term.
    #[serde(rename = "r")]
    pub attempt: u64,
}

/// The name and summary of an object. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Object {
    /// The name.
    #[serde(rename = "i")]
    pub id: ObjectId,
    /// The first offset that is read from the object. Compaction may have replaced those before it.
    #[serde(rename = "s")]
    pub start: u64,
    /// The size of the object; 0 if its offsets have no records, and nothing was stored.
    #[serde(rename = "b")]
    pub bytes: u64,
    /// The highest timestamp of a record.
    #[serde(rename = "m")]
    pub max_timestamp: i64,
    /// When the first record was appended.
    #[serde(rename = "o")]
    pub oldest_ms: u64,
    /// When the last record was appended.
    #[serde(rename = "n")]
    pub newest_ms: u64,
    /// When the object was accepted, if its records are compacted.
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub compacted_ms: Option<u64>,
    /// Whether it has tombstones that a later round of compaction can remove.
    #[serde(rename = "t", skip_serializing_if = "std::ops::Not::not")]
    pub has_tombstones: bool,
    /// The id of the key that encrypts it; 0 if there is none, or release 0.1.3 has listed the object.
    #[serde(rename = "k", skip_serializing_if = "highwater_protocol::types::is_zero")]
    pub key_id: u64,
    /// Whether it replaces a damaged object, and lacks some of its records.
    #[serde(rename = "p", skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// Present if the object holds a list of other objects, its *members*. The other fields then summarize those.
    #[serde(rename = "l", skip_serializing_if = "Option::is_none")]
    pub list: Option<ListSummary>,
}

/// What a partition keeps of an object list. Lists keep its state small, however long its history is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSummary {
    /// The size of the list itself.
    #[serde(rename = "b")]
    pub bytes: u32,
    /// The number of members.
    #[serde(rename = "n")]
    pub count: u32,
    /// The cluster that has written the members.
    #[serde(rename = "c")]
    pub cluster: u64,
    /// The sum of the members' [digests](Object::digest).
    #[serde(rename = "d")]
    pub digest: u64,
}

impl Object {
    /// Returns the size with which the bucket lists the object.
    pub fn stored_bytes(&self) -> u64 {
        self.list.map_or(self.bytes, |list| list.bytes.into())
    }

    /// Returns a number for the names and sizes of the object and its members. Equal sets have equal wrapping sums.
    pub fn digest(&self) -> u64 {
        let own = if self.bytes == 0 { 0 } else { self.id.attempt.wrapping_add(self.stored_bytes()) };
        own.wrapping_add(self.list.map_or(0, |list| list.digest))
    }

    /// Whether some of these offsets are read from the object.
    pub fn overlaps(&self, offsets: &Range<u64>) -> bool {
        self.start < offsets.end && offsets.start < self.id.end
    }
}

/// A partition's objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Archive {
    #[serde(rename = "r")]
    revision: u64,
    #[serde(rename = "l")]
    local_start: u64,
    #[serde(rename = "c")]
    compacted_end: u64,
    /// The end of the objects that cover the log from its start; 0 if there are none.
    #[serde(rename = "e")]
    end: u64,
    /// Disjoint and ascending. They end above the log start.
    #[serde(rename = "o")]
    objects: Vec<Object>,
}

/// A change of a partition's archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveStep {
    /// Adds an object that continues the archive, and may replace its last objects. The number is the next
    /// [sequence number](super::compaction::Compaction::next_sequence) of compaction before its records were read.
    #[serde(rename = "u")]
    Upload(Object, u64),
    /// Replaces records by the survivors of compaction, as a chunk with this sequence number would, and evicts them.
    #[serde(rename = "c")]
    Compact(Object, u64),
    /// Raises the local start towards this offset, as far as the records are archived.
    #[serde(rename = "e")]
    Evict(u64),
    /// Drops the objects whose records are all on the disks too.
    #[serde(rename = "r")]
    Release,
    /// Extends a log that has no local records by these objects. An empty log starts at the given offset. An entry must
    /// have no batches after this step.
    #[serde(rename = "o")]
    RestoreObjects(u64, Vec<Object>),
    /// Replaces the cursors of work queues, by their ids, and freezes them.
    #[serde(rename = "q")]
    RestoreQueues(Vec<(u64, QueueCursor)>),
    /// Lets the restored cursors continue.
    #[serde(rename = "t")]
    ThawQueues,
    /// Needs feature level 5.
    #[serde(rename = "p")]
    Replace(Replacement),
    /// Needs feature level 5.
    #[serde(rename = "a")]
    Adopt(Adoption),
}

impl ArchiveStep {
    /// Encodes the command for the log.
    pub fn command(&self) -> Command {
        Command { kind: ARCHIVE, body: encode(self) }
    }
}

impl Archive {
    /// Returns the number of changes of the objects so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether the partition has never had an object.
    pub fn is_unused(&self) -> bool {
        self.revision == 0
    }

    /// Returns the offset below which the log's entries are not read any more.
    pub fn local_start(&self) -> u64 {
        self.local_start
    }

    /// Returns the offset below which the objects hold compacted records.
    pub fn compacted_end(&self) -> u64 {
        self.compacted_end
    }

    /// Returns the offset up to which all records of a log with this start are in the bucket.
    pub fn end(&self, log_start: u64) -> u64 {
        self.end.max(log_start)
    }

    /// Returns the objects in order.
    pub fn objects(&self) -> &[Object] {
        &self.objects
    }

    /// Returns the size of all objects.
    pub fn bytes(&self) -> u64 {
        let lists = self.objects.iter().filter_map(|object| Some(u64::from(object.list?.bytes)));
        self.objects.iter().map(|object| object.bytes).chain(lists).fold(0, u64::saturating_add)
    }

    /// Returns the number of stored objects.
    pub fn count(&self) -> u64 {
        let stored = self.objects.iter().filter(|object| object.bytes > 0);
        stored.map(|object| 1 + object.list.map_or(0, |list| u64::from(list.count))).sum()
    }

    /// Whether an object is listed here.
    pub fn contains(&self, id: ObjectId) -> bool {
        self.find(id).is_some_and(|object| object.id == id)
    }

    /// Returns an object if it is listed here, or else the list of which it may be a member.
    pub fn find(&self, id: ObjectId) -> Option<&Object> {
        let found = self.objects.get(self.position_of(id.end.saturating_sub(1)));
        found.filter(|object| object.id == id || (object.list.is_some() && object.start < id.end))
    }

    /// Iterates over the objects from which the offsets from `offset` on are read, each with the first such offset.
    pub fn evicted_from(&self, offset: u64) -> impl Iterator<Item = (u64, &Object)> {
        let objects = self.objects[self.position_of(offset)..].iter();
        objects.map(move |object| (object.start.max(offset), object)).take_while(|(start, _)| *start < self.local_start)
    }

    /// Returns the first offset from `offset` on that is not read from an object.
    pub(crate) fn skip_evicted(&self, offset: u64) -> u64 {
        let mut end = offset;
        for (start, object) in self.evicted_from(offset) {
            if start > end {
                break;
            }
            end = object.id.end.min(self.local_start);
        }
        end
    }

    fn position_of(&self, offset: u64) -> usize {
        self.objects.partition_point(|object| object.id.end <= offset)
    }

    fn record_change(&mut self, log_start: u64) {
        self.revision = self.revision.saturating_add(1);
        self.end = self.contiguous_end(log_start);
    }

    fn contiguous_end(&self, log_start: u64) -> u64 {
        let continues =
            |end: u64, object: &Object| if object.start <= end.max(log_start) { object.id.end } else { end };
        self.objects.iter().fold(0, continues)
    }

    /// Removes what the objects from `first` on serve below `end`.
    fn cut(&mut self, first: usize, end: u64) {
        self.objects.drain(first..self.position_of(end).max(first));
        if let Some(next) = self.objects.get_mut(first) {
            next.start = next.start.max(end);
        }
    }

    /// Checks the state of a checkpoint against the offsets of its log.
    pub(super) fn check(&self, log_start: u64, next_offset: u64) -> Result<(), String> {
        let mut end = 0;
        for Object { id, start, .. } in &self.objects {
            if *start < end.max(id.first) || id.end <= log_start.max(*start) {
                return Err(format!("invalid archived object that ends at offset {}", id.end));
            }
            end = id.end;
        }
        let highest = end.max(self.local_start).max(self.compacted_end);
        let has_revision = !self.is_unused() || *self == Self::default();
        let is_valid = has_revision && highest <= next_offset && self.end == self.contiguous_end(log_start);
        if is_valid { Ok(()) } else { Err("the archive does not match the offsets of its log".into()) }
    }
}

fn rejection(reason: &str) -> CommandRejection {
    CommandRejection::Malformed { kind: ARCHIVE, reason: reason.into() }
}

impl PartitionMachine {
    /// Returns the state of tiered storage. A change replaces the pointer.
    pub fn archive(&self) -> &Arc<Archive> {
        &self.archive
    }

    /// Returns the offset up to which all records are in the bucket.
    pub fn archived_end(&self) -> u64 {
        self.archive.end(self.log_start)
    }

    pub(super) fn trim_archive(&mut self) {
        let removed = self.archive.position_of(self.log_start);
        if removed > 0 || self.archive.end != self.archive.contiguous_end(self.log_start) {
            let archive = Arc::make_mut(&mut self.archive);
            archive.objects.drain(..removed);
            archive.record_change(self.log_start);
        }
    }

    /// Drops what the objects hold below `end`, where chunks have replaced their records.
    pub(super) fn replace_archived_by_chunks(&mut self, end: u64) {
        if self.archive.objects.first().is_some_and(|first| first.start < end) {
            let archive = Arc::make_mut(&mut self.archive);
            archive.cut(0, end);
            archive.record_change(self.log_start);
        }
    }

    pub(super) fn apply_archive(
        &mut self,
        at: EntryContext,
        body: &[u8],
        effects: &mut Vec<QueueEffect>,
    ) -> Result<Reply, CommandRejection> {
        match decode(body).map_err(|error| rejection(&error.to_string()))? {
            ArchiveStep::Upload(object, _) | ArchiveStep::Compact(object, _)
                if object.id.term != at.term && !ArchiveBug::StaleUploadAccepted.is_injected() =>
            {
                return Err(rejection("the object was written in another term"));
            }
            ArchiveStep::Upload(object, sequence) => {
                let is_current = object.id.first >= self.compacted_end() || sequence == self.compaction.next_sequence();
                if !is_current && !ArchiveBug::UploadUndoesCompaction.is_injected() {
                    return Err(rejection("the object's records have been compacted since"));
                }
                self.append_object(object)?;
            }
            ArchiveStep::Compact(object, sequence) => self.compact_into(object, sequence)?,
            ArchiveStep::Evict(offset) => self.evict(offset),
            ArchiveStep::Release => {
                let kept = self.archive.evicted_from(self.log_start).count();
                if kept < self.archive.objects.len() {
                    let archive = Arc::make_mut(&mut self.archive);
                    archive.objects.truncate(kept);
                    archive.record_change(self.log_start);
                }
            }
            ArchiveStep::RestoreObjects(log_start, objects) => self.restore_objects(log_start, objects, effects)?,
            ArchiveStep::RestoreQueues(cursors) => {
                self.queues.import(cursors, self.log_position()).map_err(|reason| rejection(&reason))?;
            }
            ArchiveStep::ThawQueues => self.queues.thaw(true, self.log_position()),
            ArchiveStep::Replace(replacement) => self.replace_objects(at.term, replacement)?,
            ArchiveStep::Adopt(adoption) => self.adopt(adoption, effects)?,
        }
        Ok(Reply::Applied)
    }

    fn append_object(&mut self, mut object: Object) -> Result<(), CommandRejection> {
        if object.id.end <= self.archived_end() || object.id.end > self.last_stable() {
            return Err(rejection("the object does not end among the stable records that are not archived"));
        }
        if object.id.end <= self.compacted_end() {
            let chunks = self.compaction.chunks_from(object.id.first).take_while(|(start, _)| *start < object.id.end);
            object.has_tombstones |= chunks.into_iter().any(|(_, chunk)| chunk.tombstones_ms.is_some());
            object.compacted_ms = Some(self.timestamp_ms);
        }
        self.insert_object(object)?;
        // The object may have filled a hole, or have records that the log has lost.
        let has_lost_records =
            self.loss.is_some_and(|loss| loss.is_archived && Some(object.id.first) <= loss.next_offset);
        self.evict(if has_lost_records { object.id.end } else { 0 });
        Ok(())
    }

    fn compact_into(&mut self, object: Object, sequence: u64) -> Result<(), CommandRejection> {
        if sequence != self.compaction.next_sequence() || sequence == u64::MAX {
            return Err(rejection("the object is outdated"));
        }
        if object.id.end > self.compaction_limit() {
            return Err(rejection("the object replaces records that are still in use"));
        }

        self.insert_object(Object { compacted_ms: Some(self.timestamp_ms), ..object })?;
        self.compaction.skip_sequence();
        self.evict(object.id.end);
        self.transactions.trim(self.compacted_end());
        Ok(())
    }

    /// Lists an object in place of whatever has held its offsets.
    fn insert_object(&mut self, object: Object) -> Result<(), CommandRejection> {
        let ObjectId { first, end, .. } = object.id;
        let start = object.start.max(first);
        let position = self.archive.position_of(start);
        let splits_object = self.archive.objects.get(position).is_some_and(|it| it.start.max(self.log_start) < start);
        if start > self.archived_end() || splits_object || end <= start.max(self.log_start) {
            return Err(rejection("the object does not continue the archive"));
        }

        let archive = Arc::make_mut(&mut self.archive);
        archive.cut(position, end);
        archive.objects.insert(position, Object { start, ..object });
        if object.compacted_ms.is_some() {
            archive.compacted_end = archive.compacted_end.max(end);
        }
        // Only the later objects matter, so that appending takes constant time.
        let continues = |end, object: &Object| if object.start <= end { object.id.end } else { end };
        archive.end = archive.objects[position + 1..].iter().fold(end, continues);
        archive.revision = archive.revision.saturating_add(1);
        Ok(())
    }

    fn evict(&mut self, offset: u64) {
        let end = if ArchiveBug::EvictedBeforeUpload.is_injected() { self.next_offset } else { self.archived_end() };
        if offset.min(end) > self.archive.local_start.max(self.log_start) {
            Arc::make_mut(&mut self.archive).local_start = offset.min(end);
        }

        let evicted_end = self.archive.local_start.min(end);
        let compacted_end = self.compaction.end().min(evicted_end);
        if compacted_end > self.archive.compacted_end {
            Arc::make_mut(&mut self.archive).compacted_end = compacted_end;
        }
        self.compaction.trim(evicted_end);
    }

    fn restore_objects(
        &mut self,
        log_start: u64,
        objects: Vec<Object>,
        effects: &mut Vec<QueueEffect>,
    ) -> Result<(), CommandRejection> {
        self.start_at(StartAt { offset: log_start }, effects);
        for object in objects {
            // A repeated step changes nothing.
            if object.id.end <= self.next_offset {
                continue;
            }
            if self.archive.local_start.max(self.log_start) != self.next_offset {
                return Err(rejection("the partition has records of its own"));
            }
            if object.id.first > self.next_offset || i64::try_from(object.id.end).is_err() {
                return Err(rejection("the object does not continue the log"));
            }
            self.insert_object(Object { start: self.next_offset, ..object })?;
            // The epochs of another cluster's leaders mean nothing here.
            self.epochs.record_append(0, self.next_offset);
            self.next_offset = object.id.end;
            self.evict(object.id.end);
        }
        Ok(())
    }
}
