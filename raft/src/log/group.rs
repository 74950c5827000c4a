//! Handle of one group's log.
//!
//! The *owner* is the replica code that uses the log. The *purge point* is the last entry that Raft has dropped. An
//! applied entry has a *stamp*: the record offsets and the timestamp that apply gave it. A *checkpoint* is a snapshot
//! of the state machine: a start resumes applying from the *restart* checkpoint, and a segment's *base* checkpoint is
//! the state before its first entry.

use super::{
    Checkpoint, Checkpointer, Done, Entry, LogId, ReadError, Stamp,
    core::{AppendOp, DirectoryCore, WalOpBody, WalWaker},
    entry::{self, ReplicaKey},
    io::closed_error,
    jobs::RecyclerJob,
    reader::{self, READ_ATTEMPTS_MAX, ReadPurpose, WalEntryRef},
    record::Record,
    segment_reader::Query,
    state::{EntryLocation, GroupState, SharedGroupState},
};
use crate::{GroupId, ReplicaId};
use bytes::Bytes;
use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// Handle of one group's log; clones share it. Methods that are not async return at once and never touch the disk.
#[derive(Clone)]
pub struct Group {
    pub(super) shared: Arc<SharedGroupState>,
    pub(super) core: Arc<DirectoryCore>,
}

impl Group {
    pub(super) fn new(shared: Arc<SharedGroupState>, core: Arc<DirectoryCore>) -> Self {
        Self { shared, core }
    }

    /// Id of the group.
    pub fn id(&self) -> GroupId {
        self.shared.owner.group
    }

    /// Id of this replica of the group.
    pub fn replica(&self) -> ReplicaId {
        self.shared.owner.replica
    }

    /// Returns the group's name for log messages; its id until [`Group::set_name`] is called.
    pub fn name(&self) -> String {
        self.shared.name()
    }

    /// Sets the name by which log messages refer to the group. Only the first call has an effect.
    pub fn set_name(&self, name: String) {
        let _ = self.shared.name.set(name);
    }

    /// Whether the directory's free space is below [`Options::free_bytes_min`](super::Options::free_bytes_min).
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.core.context.is_low_on_space()
    }

    /// Whether the directory's free space is below half of that minimum.
    pub(crate) fn is_very_low_on_space(&self) -> bool {
        let context = &self.core.context;
        let lacks_inodes = context.gauges.is_low_on_inodes.load(Relaxed) && context.is_short_of_space();
        context.gauges.free_bytes.load(Relaxed) < context.options.free_bytes_min / 2 || lacks_inodes
    }

    /// Returns the Raft vote that was saved last, in the owner's encoding.
    pub fn vote(&self) -> Option<Bytes> {
        self.shared.state().vote.clone()
    }

    /// Saves the Raft vote; `done` is called once the vote and all earlier writes are durable.
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        self.update_state(done, |state| {
            state.vote = Some(vote.clone());
            Record::Vote(vote)
        });
    }

    /// Returns the id of the last entry; in a log without entries, the purge point or the last entry of the installed
    /// checkpoint.
    pub fn last(&self) -> Option<LogId> {
        self.shared.state().last
    }

    /// Returns the purge point: Raft can no longer read this entry or any before it.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.state().purged
    }

    /// Returns the purge point, followed by the id of the first entry of each later term.
    pub fn terms(&self) -> Vec<LogId> {
        self.shared.state().terms.clone()
    }

    /// Returns the term of an entry, even if that is damaged.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.shared.state().term_of(index)
    }

    /// Appends entries, which are readable on return. Their indexes must continue the log; `done` is called when they
    /// are durable.
    pub fn append(&self, entries: Vec<Entry>, done: Done) {
        self.queue_append(entries, done);
        self.wal_waker().wake();
    }

    pub(crate) fn wal_waker(&self) -> WalWaker {
        WalWaker(self.core.wal_wakeups.downgrade())
    }

    /// Like [`append`](Self::append), but the entries may not be written until a [`WalWaker`] is called.
    pub(crate) fn queue_append(&self, entries: Vec<Entry>, done: Done) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return self.update_state(done, |_| Record::Truncate { next: u64::MAX });
        };

        let term = first.term;
        let term_changes = entries.windows(2).filter(|pair| pair[0].term != pair[1].term);
        let later_terms = term_changes.map(|pair| LogId { term: pair[1].term, index: pair[1].index }).collect();
        let first = first.index;
        let end = last.index + 1;
        let encoded = entry::encode(self.shared.owner, entries);
        let entry_positions = encoded.entries.iter().map(|e| e.position).collect();

        let mut state = self.shared.state();
        if state.removed {
            drop(state);
            return done(Err(closed_error()));
        }
        state.push(encoded.entries);
        state.debug_assert_invariants();

        let append = AppendOp {
            shared: self.shared.clone(),
            first,
            end,
            term,
            later_terms,
            epoch: state.epoch,
            carried_from: None,
            parts: encoded.parts,
            len: encoded.len,
            entry_positions,
        };

        // Queued under the lock, so that records reach the WAL in the order in which the state changed.
        let queued = self.core.try_queue(WalOpBody::Append(append), done);
        drop(state);
        if let Err(rejected) = queued {
            rejected.fail();
        }
    }

    /// Checks that entries from index `next` on may be truncated. Applied entries may not: they were committed, so a
    /// peer that wants them truncated has lost them, and this log may have the last copy.
    pub fn check_truncation(&self, next: u64) -> io::Result<()> {
        let Some(applied) = self.shared.state().last_applied_if_at_least(next) else { return Ok(()) };
        let ReplicaKey { group, replica } = self.shared.owner;
        Err(io::Error::other(format!(
            "replica {replica} of Raft group {group} stopped to preserve its log: it was asked to truncate from entry \
             {next} but has applied up to entry {}, so its peers have lost acknowledged records (for example after a \
             disk was restored from an older copy)",
            applied.index
        )))
    }

    /// Removes all entries after `index`.
    pub fn truncate_after(&self, index: u64, done: Done) {
        self.truncate(index + 1, done);
    }

    /// Removes all entries after the purge point.
    pub fn truncate_all(&self, done: Done) {
        let next = self.purged().map_or(0, |p| p.index + 1);
        self.truncate(next, done);
    }

    fn truncate(&self, next: u64, done: Done) {
        self.update_state(done, |state| {
            state.truncate(next);
            Record::Truncate { next }
        });
    }

    /// Moves the purge point to `upto`; `done` is called when that is durable.
    pub fn purge(&self, upto: LogId, done: Done) {
        self.update_state(self.with_recycler_job_on_success(RecyclerJob::DeletePurgedSegments, upto, done), |state| {
            let skip = state.purge(upto);
            Record::Purge { upto, skip }
        });
    }

    /// Installs `checkpoint` as the new start of the log, with one durable record. Entries and segments that it covers
    /// are removed; later entries stay only if the log's entry at `checkpoint.last` has the same term.
    pub fn install(&self, checkpoint: Checkpoint, done: Done) {
        if self.shared.state().conflicts_with(checkpoint.last) {
            self.truncate(checkpoint.last.index + 1, Box::new(|_| ()));
        }
        self.update_state(
            self.with_recycler_job_on_success(RecyclerJob::PersistInstall, checkpoint.last, done),
            |state| {
                state.install(&checkpoint);
                Record::Install(checkpoint)
            },
        );
    }

    /// Wraps `done`, so that a success also queues `job` for the recycler thread, which does the log's background file
    /// work.
    fn with_recycler_job_on_success(
        &self,
        job: fn(Arc<SharedGroupState>, LogId) -> RecyclerJob,
        id: LogId,
        done: Done,
    ) -> Done {
        let jobs = self.core.recycler_jobs.clone();
        let shared = self.shared.clone();
        Box::new(move |result| {
            let succeeded = result.is_ok();
            done(result);
            if succeeded {
                let _ = jobs.send(job(shared, id));
            }
        })
    }

    /// Applies `change` to the group's state in memory and queues the WAL record that it returns, both under one lock.
    fn update_state(&self, done: Done, change: impl FnOnce(&mut GroupState) -> Record) {
        let mut state = self.shared.state();
        if state.removed {
            drop(state);
            return done(Err(closed_error()));
        }
        let record = change(&mut state);
        state.debug_assert_invariants();
        let queued = self.core.try_submit(WalOpBody::Record(Some(self.id()), record), done);
        drop(state);
        if let Err(rejected) = queued {
            rejected.fail();
        }
    }

    /// Reads entries `from..to`: at least one, then as many as fit into `bytes_max`; fewer (or none) at the end of the
    /// log, and fewer before damage. Damaged entries come from a peer if one has applied them.
    pub async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        match self.read_local(from, to, bytes_max).await {
            Err(ReadError::Damaged { first, end }) => {
                let copies = self.read_from_peers(first..end, &Query::by_index(from..to, bytes_max)).await?;
                Ok(copies.into_iter().map(|applied| applied.entry).collect())
            }
            other => Ok(other?),
        }
    }

    /// Like [`read`](Self::read), but only from this replica.
    pub async fn read_local(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, ReadError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        loop {
            let next = entries.last().map_or(from, |e| e.index + 1);
            if next >= to || (bytes >= bytes_max && !entries.is_empty()) {
                return Ok(entries);
            }

            let more = match self.read_contiguous_entries(next, to, bytes_max - bytes).await {
                Err(ReadError::Damaged { .. }) if !entries.is_empty() => Vec::new(),
                other => other?,
            };
            if more.is_empty() {
                return Ok(entries);
            }

            for entry in more {
                if bytes + entry.payload.len() > bytes_max && !entries.is_empty() {
                    return Ok(entries);
                }
                bytes += entry.payload.len();
                entries.push(entry);
            }
        }
    }

    /// Reads the entry at `from` and the following ones that are in the same kind of storage (memory, WAL file or
    /// segment).
    async fn read_contiguous_entries(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let planned = plan_read(&self.shared.state(), from, to, bytes_max)?;
            match planned {
                ReadPlan::Ready(entries) => return Ok(entries),
                ReadPlan::Wal(wal_entries) => {
                    if let Some(entries) = self.read_wal(ReadPurpose::Replication, wal_entries).await? {
                        return Ok(entries);
                    }
                }
                ReadPlan::Segment(first) => {
                    let query = Query::by_index(from..to, bytes_max);
                    let applied = self.read_segment(ReadPurpose::Replication, first, query).await?;
                    return Ok(applied.into_iter().map(|applied| applied.entry).collect());
                }
            }
        }
        Err(ReadError::relocated())
    }

    /// Reads entries from WAL files. Returns `None` if the read has to be planned again, because they have moved or
    /// some have turned out to be damaged.
    pub(super) async fn read_wal(
        &self,
        purpose: ReadPurpose,
        wal_entries: Vec<WalEntryRef>,
    ) -> io::Result<Option<Vec<Entry>>> {
        let shared = self.shared.clone();
        let context = self.core.context.clone();
        let work = move || async move { reader::read_wal(&context, &shared, &wal_entries).await };
        self.core.readers.run(purpose, work).await?
    }

    /// Returns why this replica is faulty, if damage was found since the directory was opened. Peers cannot repair a
    /// faulty replica: its id is never used again, and a new replica takes its place.
    pub fn fault(&self) -> Option<String> {
        self.shared.state().fault.clone()
    }

    /// Marks the replica as faulty, since data that it needs are damaged. If it is faulty already, the earlier reason
    /// is kept.
    pub fn mark_faulty(&self, reason: impl Into<String>) {
        self.shared.mark_faulty(reason.into());
    }

    /// Entries `from..to`, if all of them are in memory.
    pub fn cached(&self, from: u64, to: u64) -> Option<Vec<Entry>> {
        let state = self.shared.state();
        (from..to.min(state.next_index())).map(|index| state.slot(index)?.cached_entry()).collect()
    }

    /// Whether the entry is in memory.
    pub fn is_cached(&self, index: u64) -> bool {
        self.shared.state().slot(index).is_some_and(|slot| slot.payload.is_some())
    }

    /// Stores the stamps of applied entries. Indexes ascend without gaps; stamps that are known already are skipped.
    pub fn note_applied(&self, stamps: Vec<Stamp>) {
        self.shared.state().record_stamps(stamps);
        self.shared.applied_advanced.notify_waiters();
    }

    /// Returns the id of the last applied entry; right after a start, that of the last entry stored in segments.
    pub fn applied(&self) -> Option<LogId> {
        self.shared.state().applied
    }

    /// Returns the index of an entry that an earlier process had applied, as late as is known, and the next offset
    /// after it.
    pub fn offset_before_restart(&self) -> Option<(u64, u64)> {
        self.shared.state().offset_before_restart
    }

    /// Sets a segment boundary after the entry `base.last`; `base` becomes the base checkpoint of the next segment.
    pub fn seal(&self, base: Checkpoint) {
        self.shared.state().add_boundary(base);
    }

    /// Payload bytes after which the apply loop sets a segment boundary.
    pub fn boundary_bytes(&self) -> u64 {
        self.core.context.options.segment_bytes.min(self.shared.segment_bytes_max.load(Relaxed))
    }

    /// Ends this log's segments at `bytes`, if that is below the size of the directory's segments.
    pub fn limit_segments(&self, bytes: u64) {
        self.shared.segment_bytes_max.store(bytes, Relaxed);
    }

    /// Sets the callback that is asked for a restart checkpoint before a WAL file is recycled.
    pub fn set_checkpointer(&self, checkpointer: Checkpointer) {
        self.shared.state().checkpointer = Some(Arc::new(checkpointer));
    }

    /// Returns the newest restart checkpoint; `None` if the state machine has to start empty, at index 0.
    pub fn restart_checkpoint(&self) -> Option<Checkpoint> {
        self.shared.state().restart_checkpoint.clone()
    }

    /// Moves the log start to `offset`. Returns the entry up to which Raft may purge, if any; whole segments below it
    /// are deleted after [`Group::purge`].
    pub fn trim(&self, offset: u64) -> Option<LogId> {
        let mut state = self.shared.state();
        state.start_offset = state.start_offset.max(offset);
        state.first_retained_segment().and_then(|segment| segment.base).filter(|base| state.purged < Some(*base))
    }

    /// Returns the log start: the first offset that retention has kept.
    pub fn start_offset(&self) -> u64 {
        self.shared.state().start_offset
    }
}

/// Result of planning a read by index: the entries themselves if they are cached, else where on disk to find them.
enum ReadPlan {
    Ready(Vec<Entry>),
    Wal(Vec<WalEntryRef>),
    /// In the segment that begins at this index.
    Segment(u64),
}

fn plan_read(state: &GroupState, from: u64, to: u64, bytes_max: usize) -> Result<ReadPlan, ReadError> {
    if state.purged.is_some_and(|p| from <= p.index) {
        let reason = format!("entry {from} was purged: the log starts after {:?}", state.purged);
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason).into());
    }

    let to = to.min(state.next_index());
    if from >= to {
        return Ok(ReadPlan::Ready(Vec::new()));
    }

    let mut bytes = 0;
    let mut fits = |len: u32| {
        let first = bytes == 0;
        bytes += len as usize + 1;
        first || bytes <= bytes_max
    };

    let slots = (from..to).map_while(|index| state.slot(index));
    let in_segment = || match state.segment_range_of(from) {
        Some(range) => Ok(ReadPlan::Segment(range.segment.first)),
        None => Err(io::Error::new(io::ErrorKind::InvalidInput, format!("entry {from} was trimmed")).into()),
    };
    match state.slot(from) {
        None => in_segment(),
        Some(slot) if slot.payload.is_some() => Ok(ReadPlan::Ready(
            slots.take_while(|s| s.payload.is_some() && fits(s.header.len)).filter_map(|s| s.cached_entry()).collect(),
        )),
        Some(slot) if slot.location == EntryLocation::Segment => in_segment(),
        Some(slot) if slot.is_damaged => Err(state.damaged_slots_error(from)),
        Some(_) => {
            let wal_entries = slots.map_while(|slot| match slot.location {
                EntryLocation::Wal { file, position }
                    if slot.payload.is_none() && !slot.is_damaged && fits(slot.header.len) =>
                {
                    Some(WalEntryRef { header: slot.header, file, position })
                }
                _ => None,
            });
            Ok(ReadPlan::Wal(wal_entries.collect()))
        }
    }
}
