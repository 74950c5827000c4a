//! Moves applied entries from the write-ahead log (WAL) into segments, and records that in the WAL.
//!
//! ```text
//!  applied, not moved ─▶ bytes (memory, else WAL) ─▶ segment file, synced ─▶ slots: Segment ─▶ WAL record, synced
//!                                       at a boundary: base checkpoint of the next segment ─┘
//! ```
//! * **Invariant:** a `MovedToSegments` record is queued only after the entries that it names are synced in segments.
//! * **Invariant:** no segment goes past a boundary whose base checkpoint is not written.
//!
//! A *slot* is an entry's state in memory, with its location. A segment's *base checkpoint* is the state machine's
//! snapshot before its first entry. The last segment is *open* for writing; at a boundary it is *sealed* and the next
//! one begins.

use super::{
    Applied, Checkpoint, LogId, Stamp, checkpoint,
    common::Common,
    core::{Body, Core},
    index::{HEADER, SparseIndex},
    io::{GROUPS, waiter, write_whole},
    reader::{self, Cold},
    record::{Moved, Record},
    segment::{self, Segment},
    state::{Place, Shared, State},
};
use crate::clock;
use crate::disk::BLOCK;
use bytes::Bytes;
use std::{io, sync::Arc};

/// Payload bytes that are written to a segment and synced at once: few enough not to delay the WAL's own syncs. With 64
/// records in flight the p99 latency is 5 ms at this size with a pause after each write, and 15 ms at 4 MiB without the
/// pause.
const BATCH_BYTES: usize = 512 << 10;

/// Applied entries for one write to a segment.
struct Batch {
    restarts: u32,
    segment: Segment,
    items: Vec<Item>,
    /// Base checkpoint of the next segment, when the batch ends at a segment boundary.
    seal: Option<Checkpoint>,
}

struct Item {
    cold: Option<Cold>,
    applied: Applied,
    payload_crc: u32,
}

/// Moves all applied entries into segments. Durable on return, unless a checkpoint was installed or the group removed
/// meanwhile.
pub(super) async fn move_applied(common: &Common, core: &Core, shared: &Shared) -> io::Result<()> {
    if write_applied(common, shared).await? { record(core, shared).await } else { Ok(()) }
}

/// Writes applied entries to segments, without recording that in the WAL. Returns whether there were any.
pub(super) async fn write_applied(common: &Common, shared: &Shared) -> io::Result<bool> {
    let mut any = false;
    loop {
        let batch = next_batch(&shared.state());
        let Some(mut batch) = batch else { break };
        match fill(common, shared, &mut batch).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        }
        let begun = clock::now();
        write(common, shared, batch).await?;
        // Leaves the disk to the WAL for as long as the write took, unless WAL files are about to run out.
        if common.files.totals().0 < common.options.wal_files_max {
            tokio::time::sleep(begun.elapsed()).await;
        }
        any = true;
    }
    Ok(any)
}

fn next_batch(state: &State) -> Option<Batch> {
    if state.gone {
        return None;
    }

    let from = state.moved.map_or(0, |m| m.index + 1);
    let applied = state.applied.map_or(0, |a| a.index + 1);
    let boundary = state.seals.front();
    let end = boundary.map_or(applied, |b| applied.min(b.last.index + 1));

    let mut items = Vec::new();
    let mut bytes = 0;
    let slots = (from..end).map_while(|index| state.slot(index));
    for slot in slots {
        let (Some(stamp), Place::Wal { file, position }) = (slot.stamp.clone(), slot.place) else { break };
        bytes += slot.head.len as usize;
        if bytes > BATCH_BYTES && !items.is_empty() {
            break;
        }
        items.push(item(slot, stamp, file, position));
    }

    let upto = from + items.len() as u64;
    let seal = boundary.filter(|b| b.last.index + 1 == upto).cloned();
    let segment = state.segments.last().cloned()?;
    (!items.is_empty() || seal.is_some()).then_some(Batch { restarts: state.restarts, segment, items, seal })
}

fn item(slot: &super::state::Slot, stamp: Stamp, file: u64, position: u64) -> Item {
    let LogId { term, index } = slot.head.id;
    let cold = slot.payload.is_none().then_some(Cold { head: slot.head, file, position });
    let payload = slot.payload.clone().unwrap_or_default();
    let applied = Applied { entry: super::Entry { index, term, kind: slot.head.kind, payload }, stamp };
    Item { cold, applied, payload_crc: slot.head.payload_crc }
}

/// Reads the payloads that are not in memory from WAL files.
async fn fill(common: &Common, shared: &Shared, batch: &mut Batch) -> io::Result<()> {
    let colds: Vec<Cold> = batch.items.iter().filter_map(|item| item.cold).collect();
    let mut read = reader::read_wal(common, shared, &colds).await?.into_iter();
    for item in batch.items.iter_mut().filter(|item| item.cold.is_some()) {
        item.applied.entry = read.next().expect("one entry is read per WAL location");
    }
    Ok(())
}

/// Writes a batch to its segment, syncs it, and updates the group's state so that readers find it there.
async fn write(common: &Common, shared: &Shared, batch: Batch) -> io::Result<()> {
    let Batch { restarts, segment, items, seal } = batch;
    let path = segment.path(shared.owner);
    let new = segment.len == 0;
    if new {
        let folder = segment::folder(shared.owner);
        common.disk.create_directory(&folder).await?;
        common.disk.sync_directory(GROUPS).await?;
    }
    let file = common.disk.open(&path, true).await?;

    // Synced blocks are never written again: a write that fails half-way would damage the entries in them.
    let start = segment.len.next_multiple_of(BLOCK);
    let mut parts = Vec::new();
    let mut position = start;
    if new {
        parts.push(segment::header(shared.owner, &segment));
        position = HEADER;
    }
    let mut added = Vec::with_capacity(items.len());
    for item in &items {
        added.push((item.applied.stamp.clone(), position));
        position += segment::encode_with(shared.owner, &item.applied, item.payload_crc, &mut parts);
    }

    let len = if parts.is_empty() { segment.len } else { position };
    if !parts.is_empty() {
        // Written with direct I/O: entries that are read soon are in the log's own cache.
        parts.push(padding(position));
        file.write_blocks(start, &parts).await?;
    }

    // An earlier process may have written further without recording it. A sealed segment ends with its file, so
    // whole surplus blocks are truncated.
    let is_cut = seal.is_some() && file.len().await? > len.next_multiple_of(BLOCK);
    if is_cut {
        file.set_len(len.next_multiple_of(BLOCK)).await?;
    }
    if is_cut || !parts.is_empty() {
        file.sync().await?;
    }

    if new {
        common.disk.sync_directory(&segment::folder(shared.owner)).await?;
    }

    publish(shared, restarts, len, &added);
    match seal {
        Some(base) => close(common, shared, restarts, base, file.len().await?).await,
        None => Ok(()),
    }
}

/// Returns the zeros that pad a write from `position` to the end of its disk block.
fn padding(position: u64) -> Bytes {
    let len = position.next_multiple_of(BLOCK) - position;
    vec![0; usize::try_from(len).expect("padding is shorter than a block")].into()
}

fn publish(shared: &Shared, restarts: u32, len: u64, added: &[(Stamp, u64)]) {
    let mut state = shared.state();
    if state.restarts != restarts {
        return;
    }
    let open = state.segments.last_mut().expect("a log always has an open segment");
    open.len = len;
    if let Some(index) = &mut open.index {
        let index: &mut SparseIndex = Arc::make_mut(index);
        added.iter().for_each(|(stamp, position)| index.add(stamp, *position));
    }

    for (stamp, _) in added {
        if let Some(slot) = state.slot_mut(stamp.index) {
            slot.place = Place::Segment;
            let id = slot.head.id;
            state.moved = Some(id);
            state.moved_offset = stamp.offset_end;
        }
    }
    state.drop_moved();
}

/// Seals the open segment, whose file has `bytes` bytes: writes the next segment's base checkpoint, then the sealed
/// segment's index.
async fn close(common: &Common, shared: &Shared, restarts: u32, base: Checkpoint, bytes: u64) -> io::Result<()> {
    let next = Segment::behind(Some(base.last), base.offset);
    checkpoint::write(&*common.disk, shared.owner, &next.base_path(shared.owner), &base).await?;

    let closed = {
        let state = shared.state();
        if state.restarts != restarts {
            return Ok(());
        }
        state.segments.last().cloned().expect("a log always has an open segment")
    };

    let folder = segment::folder(shared.owner);
    let path = closed.index_path(shared.owner);
    match &closed.index {
        // Derived data: after a crash the file may be missing, but never incomplete.
        Some(index) => write_whole(&*common.disk, &folder, &path, index.encode(closed.first, bytes)).await?,
        // An index file from an earlier process has wrong positions, since they depend on how entries were batched.
        None => {
            common.disk.remove(&path).await?;
            common.disk.sync_directory(&folder).await?;
        }
    }

    let mut state = shared.state();
    if state.restarts == restarts {
        state.seals.pop_front();
        if let Some(closed) = state.segments.last_mut() {
            closed.index = None;
        }
        state.segments.push(next);
    }
    Ok(())
}

/// Records in the WAL up to which entry the group's log is in segments, and waits until that record is durable.
async fn record(core: &Core, shared: &Shared) -> io::Result<()> {
    let (done, wait) = waiter();
    let recorded;
    let queued = {
        let state = shared.state();
        let (Some(upto), false) = (state.moved, state.gone) else { return Ok(()) };
        recorded = upto;
        let open = state.segments.last().expect("a log always has an open segment");
        let moved = Moved {
            upto,
            offset: state.moved_offset,
            segment: open.first,
            segment_len: open.len,
            segment_offset: open.offset,
            terms: state.terms_upto(upto.index),
        };
        core.queue(Body::Record(Some(shared.owner.group), Record::Moved(moved)), done)
    };

    match queued {
        Ok(()) => {
            wait.await.unwrap_or_else(|_| Err(super::io::closed()))?;
            let mut state = shared.state();
            state.recorded = state.recorded.max(Some(recorded));
            Ok(())
        }
        Err(refused) => {
            refused.answer();
            Err(super::io::closed())
        }
    }
}
