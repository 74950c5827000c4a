//! Moves applied entries from the write-ahead log (WAL) into segments, and records that in the WAL.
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
    Applied, Checkpoint, LogId, Stamp, checkpoint,
    context::DirectoryContext,
    core::{DirectoryCore, WalOpBody},
    entry::ENTRY_HEADER_LEN,
    index::{SEGMENT_HEADER_LEN, SparseIndex},
    io::{GROUPS_DIR, completion_channel, is_out_of_space, write_atomically},
    reader::{self, WalEntryRef},
    record::{Record, SegmentProgress},
    references::ReferenceList,
    segment::{self, PayloadRef, Segment},
    state::{EntryLocation, EntrySlot, GroupState, SharedGroupState},
};
use crate::clock;
use crate::disk::BLOCK;
use bytes::Bytes;
use std::{collections::BTreeMap, io, sync::Arc};

/// Payload bytes that are written to a segment and synced at once: few enough not to delay the WAL's own syncs. With 64
/// records in flight the p99 latency is 5 ms at this size with a pause after each write, and 15 ms at 4 MiB without the
/// pause.
const WRITE_BATCH_BYTES_MAX: usize = 512 << 10;
/// Bytes that an entry with a reference counts towards `WRITE_BATCH_BYTES_MAX`.
const REFERENCE_BYTES: usize = 128;

/// Applied entries for one write to a segment.
struct WriteBatch {
    segment_resets: u32,
    segment: Segment,
    items: Vec<BatchEntry>,
    /// Base checkpoint of the next segment, when the batch ends at a segment boundary.
    next_base: Option<Checkpoint>,
}

impl WriteBatch {
    fn references(&self) -> impl Iterator<Item = PayloadRef> {
        self.items.iter().filter(|item| item.is_reference).map(BatchEntry::reference)
    }

    fn referenced_bytes(&self) -> u64 {
        self.references().map(|reference| u64::from(reference.len)).sum()
    }
}

struct BatchEntry {
    location: WalEntryRef,
    /// Whether the segment gets a reference instead of the payload. All references of a batch are to one file.
    is_reference: bool,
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
        !self.is_reference && !self.is_cached
    }
}

/// Moves the entries that are applied by now into segments. Durable on return, unless a checkpoint was installed or the
/// group removed meanwhile.
pub(super) async fn move_applied_to_segments(
    context: &DirectoryContext,
    core: &DirectoryCore,
    shared: &SharedGroupState,
) -> io::Result<()> {
    // Later entries may be in a newer WAL file, which this move does not know to be shareable, and would copy.
    let end = shared.state().applied.map_or(0, |applied| applied.index + 1);
    move_applied_below(context, core, shared, end).await
}

/// Moves the applied entries below the index `end` into segments. If space runs out, the entries that were moved until
/// then are durable, and the call can be repeated.
pub(super) async fn move_applied_below(
    context: &DirectoryContext,
    core: &DirectoryCore,
    shared: &SharedGroupState,
    end: u64,
) -> io::Result<()> {
    let written = write_applied_below(context, shared, end).await;
    let needs_record = match &written {
        Ok(wrote_any) => *wrote_any,
        // Moved entries no longer keep their WAL file from being recycled, so the next start must find them.
        Err(error) => {
            let state = shared.state();
            is_out_of_space(error) && state.moved > state.recorded
        }
    };
    if needs_record {
        record_progress(core, shared).await?;
    }
    written.map(drop)
}

/// Writes the applied entries below the index `end` to segments, without recording that in the WAL. Returns whether
/// there were any.
pub(super) async fn write_applied_below(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    end: u64,
) -> io::Result<bool> {
    let mut wrote_any = false;
    let shareable_files = context.shareable_files().await?;
    loop {
        let batch = next_batch(context, &shared.state(), end, &shareable_files);
        let Some(mut batch) = batch else { break };
        match load_payloads(context, shared, &mut batch).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        }
        if !batch.items.is_empty() {
            let copied = batch.items.iter().filter(|item| !item.is_reference);
            context.check_room_for_segment(copied.map(|item| u64::from(item.location.header.len)).sum())?;
        }

        let started = clock::now();
        context.gauges.time_background_write(write_batch(context, shared, batch)).await?;
        // Leaves the disk to the WAL for as long as the write took, unless WAL files are about to run out.
        if context.files.totals().0 < context.options.wal_files_max {
            tokio::time::sleep(started.elapsed()).await;
        }
        wrote_any = true;
    }
    Ok(wrote_any)
}

fn next_batch(
    context: &DirectoryContext,
    state: &GroupState,
    end: u64,
    shareable_files: &BTreeMap<u64, u64>,
) -> Option<WriteBatch> {
    if state.removed {
        return None;
    }

    let from = state.moved.map_or(0, |m| m.index + 1);
    let applied = state.applied.map_or(0, |a| a.index + 1).min(end);
    let boundary = state.pending_boundaries.front();
    let end = boundary.map_or(applied, |b| applied.min(b.last.index + 1));

    let mut items = Vec::new();
    let mut bytes = 0;
    let mut referenced_file = None;
    let slots = (from..end).map_while(|index| state.slot(index));
    for slot in slots {
        let (Some(stamp), EntryLocation::Wal { file, position }) = (slot.stamp.clone(), slot.location) else { break };
        let is_reference = slot.header.len >= context.large_payload_bytes_min() && shareable_files.contains_key(&file);
        bytes += if is_reference { REFERENCE_BYTES } else { slot.header.len as usize };
        if (bytes > WRITE_BATCH_BYTES_MAX && !items.is_empty())
            || (is_reference && *referenced_file.get_or_insert(file) != file)
        {
            break;
        }
        items.push(batch_entry(slot, stamp, WalEntryRef { header: slot.header, file, position }, is_reference));
    }

    let upto = from + items.len() as u64;
    let next_base = boundary.filter(|b| b.last.index + 1 == upto).cloned();
    let segment = state.segments.last().cloned()?;
    let mut batch = WriteBatch { segment_resets: state.segment_resets, segment, items, next_base };
    if referenced_file.is_some_and(|file| batch.referenced_bytes() < shareable_files[&file]) {
        batch.items.iter_mut().for_each(|item| item.is_reference = false);
    }
    (!batch.items.is_empty() || batch.next_base.is_some()).then_some(batch)
}

fn batch_entry(slot: &EntrySlot, stamp: Stamp, location: WalEntryRef, is_reference: bool) -> BatchEntry {
    let LogId { term, index } = slot.header.id;
    let payload = slot.payload.clone().unwrap_or_default();
    let applied = Applied { entry: super::Entry { index, term, kind: slot.header.kind, payload }, stamp };
    BatchEntry { location, is_reference, is_cached: slot.payload.is_some(), applied }
}

/// Reads the payloads that are to be copied and not in memory from WAL files.
async fn load_payloads(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    batch: &mut WriteBatch,
) -> io::Result<()> {
    let wal_entries: Vec<WalEntryRef> =
        batch.items.iter().filter(|item| item.needs_payload()).map(|item| item.location).collect();
    let mut read = reader::read_wal(context, shared, &wal_entries).await?.into_iter();
    for item in batch.items.iter_mut().filter(|item| item.needs_payload()) {
        item.applied.entry = read.next().expect("one entry is read per WAL location");
    }
    Ok(())
}

/// Writes a batch to its segment, syncs it, and updates the group's state so that readers find it there.
async fn write_batch(context: &DirectoryContext, shared: &SharedGroupState, batch: WriteBatch) -> io::Result<()> {
    let payloads: Vec<_> = batch.references().map(|reference| reference.range()).collect();
    let list = batch.references().next().map(|PayloadRef { file, .. }| {
        let first = batch.items[0].applied.entry.index;
        ReferenceList { owner: shared.owner, first, file, bytes: batch.referenced_bytes() }
    });
    if list.is_some() {
        context.upgrade_format().await?;
    }

    let WriteBatch { segment_resets, segment, items, next_base } = batch;
    let path = segment.path(shared.owner);
    let is_new = segment.len == 0;
    if is_new {
        let directory = segment::replica_dir(shared.owner);
        context.disk.create_directory(&directory).await?;
        context.disk.sync_directory(GROUPS_DIR).await?;
    }
    let file = context.disk.open(&path, true).await?;

    // Synced blocks are never written again: a write that fails half-way would damage the entries in them.
    let start = segment.len.next_multiple_of(BLOCK);
    let mut parts = Vec::new();
    let mut position = start;
    if is_new {
        parts.push(segment::encode_header(shared.owner, &segment));
        position = SEGMENT_HEADER_LEN;
    }
    let mut added = Vec::with_capacity(items.len());
    for item in &items {
        let payload = item.reference();
        added.push((item.applied.stamp.clone(), position, item.is_reference.then_some(payload)));
        position += match item.is_reference {
            true => segment::encode_reference(shared.owner, &item.applied, payload, &mut parts),
            false => segment::encode_entry_with_crc(shared.owner, &item.applied, payload.crc, &mut parts),
        };
    }

    let len = if parts.is_empty() { segment.len } else { position };
    if !parts.is_empty() {
        // Written with direct I/O: entries that are read soon are in the log's own cache.
        parts.push(padding(position));
        file.write_blocks(start, &parts).await?;
    }

    // An earlier process may have written further without recording it. A sealed segment ends with its file, so
    // whole surplus blocks are truncated.
    let needs_truncation = next_base.is_some() && file.len().await? > len.next_multiple_of(BLOCK);
    if needs_truncation {
        file.set_len(len.next_multiple_of(BLOCK)).await?;
    }
    if needs_truncation || !parts.is_empty() {
        file.sync().await?;
    }

    if is_new {
        context.disk.sync_directory(&segment::replica_dir(shared.owner)).await?;
    }
    if let Some(list) = list {
        context.add_references(list, &payloads).await?;
    }

    publish_write(shared, segment_resets, len, &added);
    match next_base {
        Some(base) => seal_open_segment(context, shared, segment_resets, base, file.len().await?).await,
        None => Ok(()),
    }
}

/// Returns the zeros that pad a write from `position` to the end of its disk block.
fn padding(position: u64) -> Bytes {
    let len = position.next_multiple_of(BLOCK) - position;
    vec![0; usize::try_from(len).expect("padding is shorter than a block")].into()
}

fn publish_write(shared: &SharedGroupState, segment_resets: u32, len: u64, added: &[(Stamp, u64, Option<PayloadRef>)]) {
    let mut state = shared.state();
    if state.segment_resets != segment_resets {
        return;
    }
    let open = state.segments.last_mut().expect("a log always has an open segment");
    open.len = len;
    if let Some(index) = &mut open.index {
        let index: &mut SparseIndex = Arc::make_mut(index);
        added.iter().for_each(|(stamp, position, reference)| index.add(stamp, *position, reference.is_some()));
    }

    for (stamp, ..) in added {
        if let Some(slot) = state.slot_mut(stamp.index) {
            slot.location = EntryLocation::Segment;
            let id = slot.header.id;
            state.moved = Some(id);
            state.moved_offset = stamp.offset_end;
        }
    }
    state.drop_entries_moved_to_segments();
}

/// Seals the open segment, whose file has `bytes` bytes: writes the next segment's base checkpoint, then the sealed
/// segment's index.
async fn seal_open_segment(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    segment_resets: u32,
    base: Checkpoint,
    bytes: u64,
) -> io::Result<()> {
    let next = Segment::starting_after(Some(base.last), base.offset);
    checkpoint::write(&*context.disk, shared.owner, &next.base_path(shared.owner), &base).await?;

    let sealed = {
        let state = shared.state();
        if state.segment_resets != segment_resets {
            return Ok(());
        }
        state.segments.last().cloned().expect("a log always has an open segment")
    };

    let directory = segment::replica_dir(shared.owner);
    let path = sealed.index_path(shared.owner);
    match &sealed.index {
        // Derived data: after a crash the file may be missing, but never incomplete.
        Some(index) => write_atomically(&*context.disk, &directory, &path, index.encode(sealed.first, bytes)).await?,
        // An index file from an earlier process has wrong positions, since they depend on how entries were batched.
        None => {
            context.disk.remove(&path).await?;
            context.disk.sync_directory(&directory).await?;
        }
    }

    let mut state = shared.state();
    if state.segment_resets == segment_resets {
        state.pending_boundaries.pop_front();
        if let Some(sealed) = state.segments.last_mut() {
            sealed.index = None;
        }
        // The WAL still names the sealed segment as the open one, so it must not be purged before the next record.
        if state.recorded >= next.base {
            state.recorded = sealed.base;
        }
        state.segments.push(next);
    }
    Ok(())
}

/// Records in the WAL up to which entry the group's log is in segments, and waits until that record is durable.
async fn record_progress(core: &DirectoryCore, shared: &SharedGroupState) -> io::Result<()> {
    let (done, wait) = completion_channel();
    let recorded;
    let queued = {
        let state = shared.state();
        let (Some(upto), false) = (state.moved, state.removed) else { return Ok(()) };
        recorded = upto;
        let open = state.segments.last().expect("a log always has an open segment");
        let moved = SegmentProgress {
            upto,
            offset: state.moved_offset,
            segment_first: open.first,
            segment_len: open.len,
            segment_offset: open.offset,
            terms: state.term_starts_up_to(upto.index),
        };
        core.try_submit(WalOpBody::Record(Some(shared.owner.group), Record::MovedToSegments(moved)), done)
    };

    match queued {
        Ok(()) => {
            wait.await.unwrap_or_else(|_| Err(super::io::closed_error()))?;
            let mut state = shared.state();
            state.recorded = state.recorded.max(Some(recorded));
            Ok(())
        }
        Err(rejected) => {
            rejected.fail();
            Err(super::io::closed_error())
        }
    }
}
