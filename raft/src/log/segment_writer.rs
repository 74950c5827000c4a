//! Moves applied entries from the write-ahead log (WAL) into segments, and records that in the WAL. Many groups are
//! written concurrently, and share their syncs.
//!
//! ```text
//!  applied, not moved ─▶ bytes (memory, else WAL) ─▶ segment file, synced ─▶ slots: Segment ─▶ WAL record, synced
//!                                       at a boundary: base checkpoint of the next segment ─┘
//! ```
//! Large payloads may stay in their WAL file, with only a reference in the segment; see [`sharing`](super::sharing).
//!
//! * **Invariant:** a `MovedToSegments` record is queued only after the entries that it names are synced in segments.
//! * **Invariant:** no segment goes past a boundary whose base checkpoint is not written.
//!
//! A *slot* is an entry's state in memory, with its location. A segment's *base checkpoint* is the state machine's
//! snapshot before its first entry. The last segment is *open* for writing; at a boundary it is *sealed* and the next
//! one begins.

use super::{
    Applied, Checkpoint, Damage, Entry, LogId, Stamp, checkpoint,
    context::DirectoryContext,
    core::DirectoryCore,
    entry::{ENTRY_HEADER_LEN, ReplicaKey},
    index::SparseIndex,
    io::{GROUPS_DIR, is_out_of_space},
    reader::{self, WalEntryRef},
    record::{Record, SegmentProgress},
    reference_table,
    references::ReferenceList,
    segment::{self, PayloadRef, SEGMENT_HEADER_LEN, Segment, SegmentRange},
    staging::{StagedWrites, groups_per_sync},
    state::{EntryLocation, EntrySlot, GroupState, SharedGroupState},
};
use crate::{Payload, clock, disk::BLOCK};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// Payload bytes that are written to segments at once: few enough not to delay the WAL's own syncs. With 64
/// records in flight the p99 latency is 5 ms at this size with a pause after each write, and 15 ms at 4 MiB without the
/// pause.
const WRITE_BATCH_BYTES_MAX: usize = 512 << 10;
/// The same for the writes of several groups while WAL files are about to run out.
const URGENT_WRITE_BYTES_MAX: usize = 8 << 20;
/// While syncs are slow, both limits rise to so many of the WAL's frames, or its files would pile up.
const FRAMES_PER_SLOW_WRITE: u64 = 3;
/// Bytes that an entry with a reference counts towards `WRITE_BATCH_BYTES_MAX`.
const REFERENCE_BYTES: usize = 128;
/// Size from which a write bypasses the page cache. Smaller ones are left to the sync, which issues many at a time.
const DIRECT_WRITE_BYTES_MIN: usize = 16 << 10;

/// A group, and the index below which its applied entries are to be moved.
pub(super) type Move = (Arc<SharedGroupState>, u64);

/// Applied entries for one write to a segment.
struct WriteBatch {
    range: SegmentRange,
    items: Vec<BatchEntry>,
    /// Base checkpoint of the next segment, when the batch ends at a segment boundary.
    next_base: Option<Checkpoint>,
}

impl WriteBatch {
    /// Returns the list of the batch's references, which are all to one file.
    fn references(&self, owner: ReplicaKey) -> Option<ReferenceList> {
        let references = || self.items.iter().filter(|item| item.form == Form::Reference).map(BatchEntry::reference);
        let bytes = references().map(|reference| u64::from(reference.len)).sum();
        Some(ReferenceList { owner, first: self.range.end, file: references().next()?.file, bytes })
    }

    fn copied_bytes(&self) -> usize {
        self.items.iter().filter(|item| item.form == Form::Copy).map(|item| item.location.header.len as usize).sum()
    }
}

/// A batch that is in its segment, but not durable yet.
struct Written {
    /// Without its payloads.
    batch: WriteBatch,
    staged: StagedWrites,
    /// The segment's new length.
    len: u64,
    /// Bytes that the write has left in the page cache.
    cached_bytes: usize,
}

/// What the segment gets of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Copy,
    Reference,
    /// Nothing, because the entry is damaged.
    Omitted,
}

struct BatchEntry {
    location: WalEntryRef,
    form: Form,
    /// Whether `applied` has its payload.
    is_cached: bool,
    applied: Applied,
}

impl BatchEntry {
    fn reference(&self) -> PayloadRef {
        let WalEntryRef { header, file, position } = self.location;
        PayloadRef { file, position: position + ENTRY_HEADER_LEN as u64, len: header.len, crc: header.payload_crc }
    }

    fn needs_payload(&self) -> bool {
        self.form == Form::Copy && !self.is_cached
    }
}

/// Moves applied entries into segments. Durable on return, unless a checkpoint was installed or the group removed
/// meanwhile. If space runs out, the entries that were moved until then are durable, and the call can be repeated.
pub(super) async fn move_to_segments(core: &DirectoryCore, moves: &[Move]) -> io::Result<()> {
    let written = write_to_segments(&core.context, moves).await;
    // Moved entries no longer keep their WAL file from being recycled, so the next start must find them.
    if written.as_ref().err().is_none_or(is_out_of_space) {
        record_progress(core, moves.iter().map(|(shared, _)| &**shared)).await?;
    }
    written
}

/// Writes applied entries to segments, without recording that in the WAL.
pub(super) async fn write_to_segments(context: &Arc<DirectoryContext>, moves: &[Move]) -> io::Result<()> {
    let shareable_files = context.shareable_files().await?;
    let mut remaining: VecDeque<&Move> = moves.iter().collect();
    let unsynced_max = groups_per_sync(context);
    // Each group has at most one write that is not durable.
    let mut unsynced: Vec<(&Move, Written)> = Vec::new();
    while !remaining.is_empty() {
        let is_urgent = context.files.totals().0 >= context.options.wal_files_max;
        let bytes_max = batch_bytes_max(context).max(if is_urgent { URGENT_WRITE_BYTES_MAX } else { 0 });
        // A write checks for space before it takes any.
        let groups_max = if context.is_short_of_space() { 1 } else { unsynced_max - unsynced.len() };
        let started = clock::now();

        let mut writes = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && writes.len() < groups_max
            && let Some(next @ (shared, end)) = remaining.pop_front()
        {
            let batch = next_batch(context, shared.owner, &shared.state(), *end, &shareable_files);
            let Some(batch) = batch else { continue };
            bytes += batch.copied_bytes();
            writes.push((next, context.segment_writers.run(load_and_write(context.clone(), shared.clone(), batch))));
        }

        let has_written = !writes.is_empty();
        let mut errors = Vec::new();
        for (next, write) in writes {
            match context.gauges.time_background_write(write).await.flatten() {
                Ok(Some(written)) => unsynced.push((next, written)),
                Ok(None) => remaining.push_back(next),
                Err(error) => errors.push(error),
            }
        }

        // A sync has to write what the page cache holds, and the WAL's next sync may wait for that.
        let cached_bytes: usize = unsynced.iter().map(|(_, written)| written.cached_bytes).sum();
        let is_full = cached_bytes >= bytes_max || unsynced.len() == unsynced_max;
        if is_full || remaining.is_empty() || !errors.is_empty() {
            let mut staged = StagedWrites::default();
            unsynced.iter_mut().for_each(|(_, written)| staged.append(std::mem::take(&mut written.staged)));
            staged.commit(context).await?;
            for (next, Written { batch, len, .. }) in unsynced.drain(..) {
                publish_write(context, &next.0, batch, len);
                remaining.push_back(next);
            }
        }
        errors.into_iter().min_by_key(is_out_of_space).map_or(Ok(()), Err)?;

        // Leaves the disk to the WAL for as long as the writes took, unless WAL files are about to run out.
        if has_written && !is_urgent && !context.is_short_of_space() {
            tokio::time::sleep(started.elapsed()).await;
        }
    }
    Ok(())
}

fn batch_bytes_max(context: &DirectoryContext) -> usize {
    let frames = if context.gauges.has_slow_syncs() && !context.is_low_on_space() { FRAMES_PER_SLOW_WRITE } else { 0 };
    usize::try_from(frames * context.gauges.frame_bytes.load(Relaxed)).unwrap_or(usize::MAX).max(WRITE_BATCH_BYTES_MAX)
}

/// Reads the payloads that are not in memory, and writes the batch. Returns `None` if its entries have changed.
async fn load_and_write(
    context: Arc<DirectoryContext>,
    shared: Arc<SharedGroupState>,
    mut batch: WriteBatch,
) -> io::Result<Option<Written>> {
    let uncached: Vec<_> = batch.items.iter().filter(|item| item.needs_payload()).map(|item| item.location).collect();
    let Some(read) = reader::read_wal(&context, &shared, &uncached).await? else { return Ok(None) };
    for (item, entry) in batch.items.iter_mut().filter(|item| item.needs_payload()).zip(read) {
        item.applied.entry = entry;
    }

    let (staged, len) = write_batch(&context, shared.owner, &batch).await?;
    let bytes = usize::try_from(len - batch.range.segment.len).unwrap_or(usize::MAX);
    batch.items.iter_mut().for_each(|item| item.applied.entry.payload = Payload::default());
    Ok(Some(Written { batch, staged, len, cached_bytes: if bytes < DIRECT_WRITE_BYTES_MIN { bytes } else { 0 } }))
}

fn next_batch(
    context: &DirectoryContext,
    owner: ReplicaKey,
    state: &GroupState,
    end: u64,
    shareable_files: &BTreeMap<u64, u64>,
) -> Option<WriteBatch> {
    if state.removed {
        return None;
    }

    let range = state.segment_range(state.segments.len() - 1);
    let boundary = state.pending_boundaries.front();
    let end = boundary.map_or(end, |base| end.min(base.last.index + 1));

    let bytes_max = batch_bytes_max(context);
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut referenced_file = None;
    for slot in state.unmoved_slots().take_while(|slot| slot.header.id.index < end) {
        let (Some(stamp), EntryLocation::Wal { file, position }) = (slot.stamp.clone(), slot.location) else { break };
        let is_large = slot.header.len >= context.large_payload_bytes_min();
        let (form, len) = match () {
            () if slot.is_damaged => (Form::Omitted, 0),
            () if is_large && shareable_files.contains_key(&file) => (Form::Reference, REFERENCE_BYTES),
            () => (Form::Copy, slot.header.len as usize),
        };
        bytes += len;
        if (bytes > bytes_max && !items.is_empty())
            || (form == Form::Reference && *referenced_file.get_or_insert(file) != file)
        {
            break;
        }
        items.push(batch_entry(slot, stamp, WalEntryRef { header: slot.header, file, position }, form));
    }

    let next_base = boundary.filter(|base| base.last.index + 1 == range.end + items.len() as u64).cloned();
    let mut batch = WriteBatch { range, items, next_base };
    if batch.references(owner).is_some_and(|list| list.bytes < shareable_files[&list.file]) {
        batch.items.iter_mut().filter(|item| item.form == Form::Reference).for_each(|item| item.form = Form::Copy);
    }
    (!batch.items.is_empty() || batch.next_base.is_some()).then_some(batch)
}

fn batch_entry(slot: &EntrySlot, stamp: Stamp, location: WalEntryRef, form: Form) -> BatchEntry {
    let LogId { term, index } = slot.header.id;
    let payload = slot.payload.clone().unwrap_or_default();
    let applied = Applied { entry: Entry { index, term, kind: slot.header.kind, payload }, stamp };
    BatchEntry { location, form, is_cached: slot.payload.is_some(), applied }
}

/// Encodes a batch for the position `start`. Returns its parts, the position after them, and its index points up to the
/// first omitted entry.
fn encode_batch(owner: ReplicaKey, batch: &WriteBatch, start: u64) -> (Vec<Bytes>, u64, SparseIndex) {
    let mut parts = Vec::new();
    let mut position = start;
    if start == 0 {
        parts.push(segment::encode_header(owner, &batch.range.segment));
        position = SEGMENT_HEADER_LEN;
    }
    let mut index = SparseIndex::starting_at(batch.range.end);
    for item in batch.items.iter().filter(|item| item.form != Form::Omitted) {
        let (payload, is_reference) = (item.reference(), item.form == Form::Reference);
        if index.end == item.applied.entry.index {
            index.add(&item.applied.stamp, position, is_reference);
        }
        position += match is_reference {
            true => segment::encode_reference(owner, &item.applied, payload, &mut parts),
            false => segment::encode_entry_with_crc(owner, &item.applied, payload.crc, &mut parts),
        };
    }
    (parts, position, index)
}

/// Writes a batch to its segment, and the files beside it. Returns what remains to be synced, and the segment's length.
async fn write_batch(
    context: &DirectoryContext,
    owner: ReplicaKey,
    batch: &WriteBatch,
) -> io::Result<(StagedWrites, u64)> {
    if !batch.items.is_empty() {
        context.check_room_for_segment(batch.copied_bytes() as u64)?;
    }
    let segment = &batch.range.segment;
    let directory = segment::replica_dir(owner);
    let mut staged = StagedWrites::default();
    let file = match context.disk.open(&segment.path(owner), false).await {
        Ok(file) if segment.len > 0 => file,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        // The segment is new, or its file was lost. Readers report the entries that it then lacks.
        _ => {
            context.disk.create_directory(&directory).await?;
            staged.add_directory(GROUPS_DIR);
            staged.add_directory(&directory);
            context.disk.open(&segment.path(owner), true).await?
        }
    };

    // Synced blocks are never written again: a write that fails half-way would damage the entries in them.
    let start = segment.len.next_multiple_of(BLOCK);
    let (mut parts, end, index) = encode_batch(owner, batch, start);
    let len = if parts.is_empty() { segment.len } else { end };
    if !parts.is_empty() {
        parts.push(segment::padding(end));
        // Entries that are read soon are in the log's own cache.
        match end - start >= DIRECT_WRITE_BYTES_MIN as u64 {
            true => file.write_blocks(start, &parts).await?,
            false => file.write_at(start, &parts).await?,
        }
    }
    // An earlier process may have written further without recording it. A sealed segment ends with its file, so
    // whole surplus blocks are truncated.
    let needs_truncation = batch.next_base.is_some() && file.len().await? > len.next_multiple_of(BLOCK);
    if needs_truncation {
        file.set_len(len.next_multiple_of(BLOCK)).await?;
    }
    if needs_truncation || !parts.is_empty() {
        staged.add_file(file);
    }

    if !index.points.is_empty() {
        context.append_to_index(owner, segment, &index).await?;
    }
    let list = batch.references(owner);
    if list.is_some() || (start == 0 && context.has_reference_tables()) {
        reference_table::stage(context, owner, &batch.range, list, &mut staged).await?;
    }
    if batch.items.iter().any(|item| item.form == Form::Omitted) {
        context.disk.open(&segment.damage_marker_path(owner), true).await?;
        staged.add_directory(&directory);
    }
    if let Some(base) = &batch.next_base {
        let path = Segment::starting_after(Some(base.last), base.offset).base_path(owner);
        staged.replace(context, path, checkpoint::encode(owner, base)).await?;
    }
    Ok((staged, len))
}

/// Updates the group's state after a write is durable, so that readers find its entries in the segment.
fn publish_write(context: &DirectoryContext, shared: &SharedGroupState, batch: WriteBatch, len: u64) {
    batch.references(shared.owner).into_iter().for_each(|list| context.references.add(list));
    let mut guard = shared.state();
    let state = &mut *guard;
    let Some(open) = state.unchanged_segment(&batch.range) else { return };
    open.len = len;

    let earlier = state.damage.partition_point(|damage| damage.entries.start < batch.range.segment.first);
    let mut damage = state.damage.split_off(earlier);
    for BatchEntry { form, applied: Applied { stamp, .. }, .. } in &batch.items {
        let slot = state.slot_mut(stamp.index).expect("applied entries stay in the log until they are moved");
        (slot.location, slot.is_damaged) = (EntryLocation::Segment, false);
        (state.moved, state.moved_offset) = (Some(slot.header.id), stamp.offset_end);
        if *form == Form::Omitted {
            let reason = state.wal_damage.clone().unwrap_or_default();
            let omitted = Damage::new(stamp.index..stamp.index + 1, Some(stamp.offset..stamp.offset_end), reason);
            Damage::push(&mut damage, omitted);
        }
    }
    state.damage.append(&mut damage);
    state.drop_entries_moved_to_segments();

    if let Some(base) = batch.next_base {
        let next = Segment::starting_after(Some(base.last), base.offset);
        state.pending_boundaries.pop_front();
        // The WAL still names the sealed segment as the open one, so it must not be purged before the next record.
        if state.recorded >= next.base {
            state.recorded = batch.range.segment.base;
        }
        state.segments.push(next);
    }
    state.debug_assert_invariants();
}

/// Returns the WAL record that says which entries are in segments, given the length of the open one.
pub(super) fn progress_record(state: &GroupState, segment_len: u64) -> Option<Record> {
    let upto = state.moved.filter(|_| !state.removed)?;
    let open = state.segments.last().expect("a log always has an open segment");
    Some(Record::MovedToSegments(SegmentProgress {
        upto,
        offset: state.moved_offset,
        segment_first: open.first,
        segment_len,
        segment_offset: open.offset,
        terms: state.term_starts_up_to(upto.index),
    }))
}

/// Records in the WAL up to which entry each group's log is in segments, and waits until those records are durable.
pub(super) async fn record_progress(
    core: &DirectoryCore,
    groups: impl Iterator<Item = &SharedGroupState>,
) -> io::Result<()> {
    let mut records = Vec::new();
    for shared in groups {
        let state = shared.state();
        let len = state.segments.last().map_or(0, |open| open.len);
        if let Some(record) = progress_record(&state, len).filter(|_| state.moved > state.recorded) {
            // Queued under the lock, so that it cannot follow the record of an install.
            records.push((shared, state.moved, core.write_record(Some(shared.owner.group), record)));
        }
    }
    for (shared, moved, durable) in records {
        durable.await?;
        let mut state = shared.state();
        state.recorded = state.recorded.max(moved);
    }
    Ok(())
}
