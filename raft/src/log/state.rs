//! State of one group in memory: location, stamp and cached payload of each entry.
//!
//! ```text
//!   segments (on disk)      slots (one per entry)
//!  ├──────── moved ───────┤
//!            ├─ kept while cached ─┤─ in the WAL ─┤─ queued ─┤
//!                                           applied ▲    last ▲
//! ```
//! * **Invariant:** slots have no gaps and end with `last`; every entry after `moved` (the last one in a segment) has a
//!   slot.
//! * **Invariant:** a queued slot has its payload; any other slot can be read from disk, or is marked as damaged.
//! * **Invariant:** slots up to `applied` carry stamps (those up to `moved` have them in segments too).
//!
//! A *slot* is an entry's state in memory, and its *stamp* holds the record offsets and the timestamp that apply gave
//! it. The *purge point* is the last entry that Raft has dropped. A *checkpoint* is a snapshot of the state machine; an
//! *install* makes one the new start of the log. The *owner* is the replica code that uses the log; the *recycler*
//! thread empties full WAL files, which then *retire*.

use super::{
    Applied, Checkpoint, Checkpointer, Damage, Entry, LogId, Stamp,
    entry::{EncodedEntry, EntryHeader, ReplicaKey},
    segment::{Segment, SegmentRange},
};
use crate::{Payload, observe};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{Arc, OnceLock, atomic::AtomicU64},
};
use tokio::{sync::Notify, time::Instant};

/// State of a group that is shared by its handle, the WAL thread, the recycler and the readers.
pub(super) struct SharedGroupState {
    pub(super) owner: ReplicaKey,
    state: Mutex<GroupState>,
    /// The name that the owner gave the group for log messages.
    pub(super) name: OnceLock<String>,
    /// Notified when `GroupState::applied`, the last applied entry, advances.
    pub(super) applied_advanced: Notify,
    /// The owner's limit on the size of segments, which applies if it is below that of the directory.
    pub(super) segment_bytes_max: AtomicU64,
}

impl SharedGroupState {
    pub(super) fn new(owner: ReplicaKey, state: GroupState) -> Arc<Self> {
        Arc::new(Self {
            owner,
            state: Mutex::new(state),
            name: OnceLock::new(),
            applied_advanced: Notify::new(),
            segment_bytes_max: AtomicU64::new(u64::MAX),
        })
    }
    /// Returns the group's name for log messages; its id if it has none.
    pub(super) fn name(&self) -> String {
        self.name.get().cloned().unwrap_or_else(|| self.owner.group.to_string())
    }
    /// Locks the state. The lock must be held only briefly, and never across an await.
    pub(super) fn state(&self) -> MutexGuard<'_, GroupState> {
        self.state.lock()
    }
    /// Marks the replica as faulty, since data that it needs are damaged. If it is faulty already, the earlier reason
    /// is kept. A removed replica is never faulty: a read that outlives it finds its files deleted.
    pub(super) fn mark_faulty(&self, reason: String) {
        let mut state = self.state();
        if state.fault.is_none() && !state.removed {
            let ReplicaKey { group, replica } = self.owner;
            tracing::error!(raft_group = %self.name(), %replica, reason, "replica is faulty");
            observe::replica_faulty(group, replica, &reason);
            state.fault = Some(reason);
        }
    }
}

/// Location of an entry's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryLocation {
    /// Only in memory, on its way to the WAL.
    Queued,
    /// In the WAL file with the number `file`; the entry begins at byte `position`.
    Wal { file: u64, position: u64 },
    /// In a synced segment.
    Segment,
}

/// In-memory state of one entry: its header, location, cached payload and stamp.
pub(super) struct EntrySlot {
    pub(super) header: EntryHeader,
    pub(super) epoch: u32,
    pub(super) location: EntryLocation,
    pub(super) payload: Option<Payload>,
    pub(super) stamp: Option<Stamp>,
    /// Whether the entry's copy in the WAL does not verify. Only `header.id` is then certain.
    pub(super) is_damaged: bool,
}

impl EntrySlot {
    pub(super) fn cached_entry(&self) -> Option<Entry> {
        let payload = self.payload.clone()?;
        Some(Entry { index: self.header.id.index, term: self.header.id.term, kind: self.header.kind, payload })
    }
}

#[derive(Default)]
pub(super) struct GroupState {
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    /// The purge point, followed by the id of the first entry of each later term.
    pub(super) terms: Vec<LogId>,
    pub(super) applied: Option<LogId>,
    /// Last entry that an earlier process had applied, as far as the WAL knows.
    pub(super) applied_before_restart: Option<LogId>,
    /// See [`Group::offset_before_restart`](super::Group::offset_before_restart).
    pub(super) offset_before_restart: Option<(u64, u64)>,
    /// The next offset after `applied`.
    pub(super) next_offset: u64,
    /// Index of the entry in the first slot; without slots, the index of the next entry to be appended.
    pub(super) first: u64,
    pub(super) slots: VecDeque<EntrySlot>,
    pub(super) moved: Option<LogId>,
    /// The next offset after `moved`.
    pub(super) moved_offset: u64,
    /// Last entry whose move to a segment is durably recorded in the WAL. Only segment boundaries up to it may become
    /// the purge point.
    pub(super) recorded: Option<LogId>,
    /// Segments, ascending; the last one is open. Never empty.
    pub(super) segments: Vec<Segment>,
    /// Points at which a segment is to end and whose entries are still in the WAL, each as the state machine's
    /// checkpoint at that point.
    pub(super) pending_boundaries: VecDeque<Checkpoint>,
    pub(super) restart_checkpoint: Option<Checkpoint>,
    /// Installed checkpoint that is not yet written to a checkpoint file.
    pub(super) installed: Option<Checkpoint>,
    /// Last entry of a durably installed checkpoint whose files could not be written for lack of space.
    pub(super) postponed_install: Option<LogId>,
    pub(super) start_offset: u64,
    /// Count of truncations and installs, which distinguishes entries that had the same index.
    pub(super) epoch: u32,
    /// Count of the times that an install or purge reset the segments. A segment write begun under an older count is
    /// discarded.
    pub(super) segment_resets: u32,
    pub(super) checkpointer: Option<Arc<Checkpointer>>,
    /// Whether the replica was removed or replaced.
    pub(super) removed: bool,
    /// Reason why the replica is faulty, if that was found since the start.
    pub(super) fault: Option<String>,
    /// Whether `fault` is durable in the WAL.
    pub(super) fault_recorded: bool,
    /// Time until which the owner is not asked for a checkpoint again, because the last request timed out.
    pub(super) skip_checkpoint_until: Option<Instant>,
    /// Damaged entries in segments, ascending. No range spans two segments.
    pub(super) damage: Vec<Damage>,
    /// The reason for the damage to slots, if there may be any.
    pub(super) wal_damage: Option<String>,
    /// The reason for each damaged base checkpoint, by the first index of its segment.
    pub(super) damaged_bases: BTreeMap<u64, String>,
    /// Entries of which no replica has an intact copy, as the owner has found.
    pub(super) lost: Vec<Range<u64>>,
    /// The first entry with records from an offset on, with only the start of its payload; see
    /// [`Group::first_kept`](super::Group::first_kept).
    pub(super) oldest_records: Option<(u64, Applied)>,
}

impl GroupState {
    /// Returns the state of a log without entries.
    pub(super) fn empty() -> Self {
        Self { segments: vec![Segment::starting_after(None, 0)], ..Self::default() }
    }

    pub(super) fn next_index(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Returns the index of the last applied entry, and the next offset after it.
    pub(super) fn applied_offset(&self) -> Option<(u64, u64)> {
        self.applied.map(|applied| (applied.index, self.next_offset))
    }

    pub(super) fn slot(&self, index: u64) -> Option<&EntrySlot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(super) fn slot_mut(&mut self, index: u64) -> Option<&mut EntrySlot> {
        self.slots.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Returns the first retained segment: the last one that begins at or below the log start and whose preceding entry
    /// is not past `recorded`. The log is not cut at a damaged checkpoint.
    pub(super) fn first_retained_segment(&self) -> Option<&Segment> {
        let count = self.segments.partition_point(|it| it.offset <= self.start_offset && it.base <= self.recorded);
        let can_begin = |it: &&Segment| it.base <= self.purged || !self.damaged_bases.contains_key(&it.first);
        self.segments[..count].iter().rev().find(can_begin).or(self.segments.first())
    }

    /// Returns the first retained segment and the reason, if its base checkpoint is damaged.
    pub(super) fn damaged_first_base(&self) -> Option<(&Segment, &String)> {
        let segment = self.first_retained_segment().filter(|_| !self.damaged_bases.is_empty())?;
        Some((segment, self.damaged_bases.get(&segment.first)?))
    }

    /// Returns the segment that begins at the entry `first`.
    pub(super) fn segment_at(&self, first: u64) -> Option<&Segment> {
        self.segments.get(self.segments.binary_search_by_key(&first, |segment| segment.first).ok()?)
    }

    /// Returns the segment at a position of `segments`, with its present extent.
    pub(super) fn segment_range(&self, position: usize) -> SegmentRange {
        let next = self.segments.get(position + 1);
        let (end, end_offset) = next.map_or((self.moved_end(), self.moved_offset), |next| (next.first, next.offset));
        SegmentRange {
            segment: self.segments[position],
            is_open: next.is_none(),
            end,
            end_offset,
            resets: self.segment_resets,
        }
    }

    /// Returns the last segment that begins at or below the entry `index`.
    pub(super) fn segment_range_of(&self, index: u64) -> Option<SegmentRange> {
        let position = self.segments.partition_point(|segment| segment.first <= index).checked_sub(1)?;
        Some(self.segment_range(position))
    }

    /// Returns the segment of `range`, unless it has been deleted or rewritten since. It may have grown.
    pub(super) fn unchanged_segment(&mut self, range: &SegmentRange) -> Option<&mut Segment> {
        let position = self.segments.binary_search_by_key(&range.segment.first, |segment| segment.first).ok()?;
        let is_current = !self.removed && self.segment_resets == range.resets;
        Some(&mut self.segments[position]).filter(|segment| is_current && segment.rewrites == range.segment.rewrites)
    }

    /// Removes and returns the first `count` segments.
    pub(super) fn remove_first_segments(&mut self, count: usize) -> Vec<Segment> {
        let first = self.segments[count].first;
        self.damage.retain(|damage| damage.entries.start >= first);
        self.damaged_bases = self.damaged_bases.split_off(&first);
        self.segments.drain(..count).collect()
    }

    /// Replaces the known damage within the entries of one segment. Returns the ranges that were not known.
    pub(super) fn set_damage(&mut self, entries: Range<u64>, found: Vec<Damage>) -> Vec<Damage> {
        let is_known = |it: &&Damage| {
            self.damage
                .iter()
                .any(|known| known.entries.start <= it.entries.start && it.entries.end <= known.entries.end)
        };
        let new = found.iter().filter(|it| !is_known(it)).cloned().collect();
        let from = self.damage.partition_point(|damage| damage.entries.start < entries.start);
        let to = self.damage.partition_point(|damage| damage.entries.start < entries.end);
        self.damage.splice(from..to, found);
        new
    }

    /// Returns the index after the last entry in segments.
    pub(super) fn moved_end(&self) -> u64 {
        self.moved.map_or(0, |moved| moved.index + 1)
    }

    /// Iterates over the slots of the entries that are not in segments.
    pub(super) fn unmoved_slots(&self) -> impl Iterator<Item = &EntrySlot> {
        let moved = usize::try_from(self.moved_end().saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.slots.range(moved.min(self.slots.len())..)
    }

    /// Asserts the invariants that take constant time to check.
    pub(super) fn debug_assert_invariants(&self) {
        let end = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let open = self.segments.last().expect("a log always has an open segment");
        debug_assert!(
            self.recorded <= self.moved && self.moved <= self.applied,
            "only applied entries are in segments"
        );
        debug_assert!(end(self.purged) <= end(self.applied), "the purge point is not past the applied entries");
        debug_assert!(end(self.applied) <= self.next_index(), "applied entries are in the log");
        debug_assert_eq!(end(self.last), self.next_index(), "the slots end with the last entry");
        debug_assert!(self.first <= self.moved_end(), "each entry outside the segments has a slot");
        debug_assert!(
            open.first <= self.moved_end() && open.offset <= self.moved_offset,
            "the open segment is the last"
        );
        debug_assert!(self.moved_offset <= self.next_offset, "offsets do not decrease");
        debug_assert!(self.damage.last().is_none_or(|it| it.entries.end <= self.moved_end()), "damage is in segments");
    }

    /// Sets a segment boundary after the entry `base.last`; `base` becomes the base checkpoint of the next segment.
    pub(super) fn add_boundary(&mut self, base: Checkpoint) {
        let open_first = self.segments.last().map_or(0, |segment| segment.first);
        // After a restart the apply loop reports boundaries again that are already set.
        let is_passed = base.last.index < open_first || self.moved.is_some_and(|moved| base.last.index < moved.index);
        let is_known = self.pending_boundaries.back().is_some_and(|last| base.last.index <= last.last.index);
        if !is_passed && !is_known {
            self.pending_boundaries.push_back(base);
        }
    }

    /// Iterates over the entries that are stored in the WAL file `file` and still needed.
    pub(super) fn slots_in_wal_file(&self, file: u64) -> impl Iterator<Item = &EntrySlot> {
        let is_in_file =
            move |slot: &&EntrySlot| matches!(slot.location, EntryLocation::Wal { file: f, .. } if f == file);
        self.unmoved_slots().take_while(|_| !self.removed).filter(is_in_file)
    }

    /// Term of an entry, from its slot or else from the list of terms.
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        if let Some(slot) = self.slot(index) {
            return Some(slot.header.id.term);
        }
        self.terms.iter().rev().find(|id| id.index <= index).map(|id| id.term)
    }

    fn id_of(&self, index: u64) -> Option<LogId> {
        self.term_of(index).map(|term| LogId { term, index })
    }

    /// Appends entries that were encoded for the WAL.
    pub(super) fn push(&mut self, entries: Vec<EncodedEntry>) {
        for entry in entries {
            let id = entry.header.id;
            assert_eq!(id.index, self.next_index(), "appended entries must be contiguous");
            assert!(
                self.last.is_none_or(|last| last.term <= id.term),
                "terms must not decrease: {id:?} appended after {:?}",
                self.last
            );

            if self.terms.last().is_none_or(|t| t.term < id.term) {
                self.terms.push(id);
            }
            self.last = Some(id);
            let payload = Some(entry.payload);
            self.slots.push_back(EntrySlot {
                header: entry.header,
                epoch: self.epoch,
                location: EntryLocation::Queued,
                payload,
                stamp: None,
                is_damaged: false,
            });
        }
    }

    /// Last entry that this or an earlier process has applied, if its index is `next` or higher.
    pub(super) fn last_applied_if_at_least(&self, next: u64) -> Option<LogId> {
        self.applied.max(self.applied_before_restart).filter(|applied| applied.index >= next)
    }

    /// Drops entries from `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        assert!(
            self.applied.is_none_or(|a| a.index < next),
            "applied entries must not be truncated: truncating from {next}, applied {:?}",
            self.applied
        );
        if next >= self.next_index() {
            return;
        }
        self.epoch += 1;
        self.slots.truncate(usize::try_from(next.saturating_sub(self.first)).expect("slot count fits in usize"));
        self.terms.retain(|id| id.index < next || self.purged == Some(*id));
        self.last = next.checked_sub(1).and_then(|index| self.id_of(index)).or(self.purged);
    }

    /// Moves the purge point. Returns whether it passed entries that were never applied.
    pub(super) fn purge(&mut self, upto: LogId) -> bool {
        if self.purged >= Some(upto) {
            return false;
        }
        self.purged = Some(upto);
        self.terms.retain(|id| id.index > upto.index);
        self.terms.insert(0, upto);

        let skip = self.applied.is_none_or(|a| a.index < upto.index);
        if skip {
            self.epoch += 1;
            let drop_count = upto.index + 1 - self.first.min(upto.index + 1);
            let drop_count = usize::try_from(drop_count).unwrap_or(usize::MAX).min(self.slots.len());
            self.slots.drain(..drop_count);
            self.reset_segments_after(upto, self.next_offset);
            if self.slots.is_empty() {
                self.last = Some(upto);
            }
        }
        skip
    }

    /// Whether the log has entries after `last.index` but not the entry `last` itself, so that they conflict with a
    /// checkpoint at `last`.
    pub(super) fn conflicts_with(&self, last: LogId) -> bool {
        self.next_index() > last.index + 1 && self.slot(last.index).is_none_or(|slot| slot.header.id != last)
    }

    /// Makes a checkpoint the new start of the log and keeps the entries after it.
    pub(super) fn install(&mut self, checkpoint: &Checkpoint) {
        self.epoch += 1;
        let drop_count = usize::try_from((checkpoint.last.index + 1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.slots.drain(..drop_count.min(self.slots.len()));
        self.purged = Some(checkpoint.last);
        self.last = self.slots.back().map(|slot| slot.header.id).or(Some(checkpoint.last));
        self.terms.retain(|id| id.index > checkpoint.last.index && !self.slots.is_empty());
        self.terms.insert(0, checkpoint.last);
        self.reset_segments_after(checkpoint.last, checkpoint.offset);
        self.start_offset = checkpoint.offset;
        self.restart_checkpoint = Some(checkpoint.clone());
        self.installed = Some(checkpoint.clone());
    }

    fn reset_segments_after(&mut self, last: LogId, offset: u64) {
        self.first = last.index + 1;
        self.applied = Some(last);
        self.moved = Some(last);
        self.moved_offset = offset;
        self.recorded = Some(last);
        self.segment_resets += 1;
        self.next_offset = offset;
        self.pending_boundaries.clear();
        self.damage.clear();
        self.damaged_bases.clear();
        self.oldest_records = None;
        self.segments = vec![Segment::starting_after(Some(last), offset)];
    }

    /// Stores the WAL locations of flushed entries from index `first` on: `entry_positions` has their positions in
    /// `file`, relative to `base`. `carried_from` is the retiring file from which they were copied; `None` for new
    /// entries.
    pub(super) fn set_wal_locations(
        &mut self,
        first: u64,
        entry_positions: &[u64],
        epoch: u32,
        carried_from: Option<u64>,
        file: u64,
        base: u64,
    ) {
        for (index, entry_positions) in (first..).zip(entry_positions) {
            let Some(slot) = self.slot_mut(index) else { continue };
            let is_same_entry = match carried_from {
                None => slot.epoch == epoch && slot.location == EntryLocation::Queued,
                Some(from) => matches!(slot.location, EntryLocation::Wal { file, .. } if file == from),
            };
            if is_same_entry {
                slot.location = EntryLocation::Wal { file, position: base + entry_positions };
            }
        }
    }

    /// Evicts the cached payloads of the entries `first..end` that were appended in `epoch` and are on disk.
    pub(super) fn evict(&mut self, first: u64, end: u64, epoch: u32) {
        for index in first..end {
            if let Some(slot) = self.slot_mut(index)
                && slot.epoch == epoch
                && slot.location != EntryLocation::Queued
            {
                slot.payload = None;
            }
        }
        self.drop_entries_moved_to_segments();
    }

    /// Drops slots at the front whose entries are in segments and not cached.
    pub(super) fn drop_entries_moved_to_segments(&mut self) {
        while self.slots.front().is_some_and(|s| s.location == EntryLocation::Segment && s.payload.is_none()) {
            self.slots.pop_front();
            self.first += 1;
        }
    }

    /// Stores the stamps of applied entries.
    pub(super) fn record_stamps(&mut self, stamps: Vec<Stamp>) {
        for stamp in stamps {
            if self.applied.is_some_and(|a| stamp.index <= a.index) {
                continue;
            }
            let expected = self.applied.map_or(0, |a| a.index + 1);
            assert_eq!(stamp.index, expected, "entries must be applied in index order without gaps");
            assert!(
                stamp.offset <= stamp.offset_end && stamp.offset == self.next_offset,
                "offsets must be contiguous: got {stamp:?}, expected offset {}",
                self.next_offset
            );
            self.next_offset = stamp.offset_end;
            let slot = self.slot_mut(stamp.index).expect("applied entry must be in the log");
            let id = slot.header.id;
            slot.stamp = Some(stamp);
            self.applied = Some(id);
        }
        self.debug_assert_invariants();
    }

    /// First entry of each term up to `upto`.
    pub(super) fn term_starts_up_to(&self, upto: u64) -> Vec<LogId> {
        self.terms.iter().copied().filter(|id| id.index <= upto).collect()
    }
}
