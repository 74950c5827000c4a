//! Replacement of [damaged](super::damage) data by intact copies. The recycler does the writing.
//!
//! | damaged | replacement |
//! |---|---|
//! | entries of a segment | The segment is written again to a new file, which holds all its payloads. |
//! | entries in the WAL | They are appended to the newest WAL file, like entries that are carried forward. |
//! | a checkpoint | Its file is written again. |
//!
//! The WAL has the length of the open segment. So its new file waits under a name with its length until the WAL has
//! recorded that length, and a start that finds such a file finishes the renaming or deletes it.

use super::{
    Applied, Checkpoint, Damage, Group, checkpoint,
    context::DirectoryContext,
    core::DirectoryCore,
    drain,
    entry::{self, EntryHeader, ReplicaKey},
    index::SparseIndex,
    io::{GROUPS_DIR, TEMPORARY_SUFFIX, closed_error},
    jobs::{RecyclerJob, Replacement, SegmentCheck},
    reader::WalEntryRef,
    segment::{self, SEGMENT_HEADER_LEN, SegmentRange},
    segment_cursor::ReadMode,
    segment_scan::{Scanned, SegmentScan},
    segment_writer,
    staging::StagedWrites,
    state::{EntryLocation, GroupState, SharedGroupState},
    verify,
};
use crate::{
    disk::{BLOCK, File},
    observe,
};
use bytes::{Bytes, BytesMut};
use highwater_util::StorageBug;
use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::sync::mpsc;

/// Bytes of a rewritten segment that are written at once.
const WRITE_BYTES: usize = 1 << 20;

impl Group {
    /// Replaces damaged entries by `entries`, which ascend and may cover any part of the damage. Durable on return.
    /// Fails with [`io::ErrorKind::InvalidInput`] if their terms or offsets do not fit this log. The stamps of entries
    /// that are not in segments yet are ignored.
    pub async fn repair(&self, mut entries: Vec<Applied>) -> io::Result<()> {
        if !self.has_terms_of(&entries) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the entries have other terms than the log"));
        }
        while let Some(first) = entries.first().map(|applied| applied.entry.index) {
            let range = self.shared.state().segment_range_of(first).filter(|range| first < range.end);
            let end = range.map_or(u64::MAX, |range| range.end);
            let rest = entries.split_off(entries.partition_point(|applied| applied.entry.index < end));
            let part = std::mem::replace(&mut entries, rest);
            self.replace(match range {
                Some(range) => Replacement::Segment(range.segment.first, part),
                None => Replacement::Wal(part),
            })
            .await?;
        }
        Ok(())
    }

    /// Replaces one of the [damaged checkpoints](Self::damaged_checkpoints). Durable on return.
    pub async fn repair_checkpoint(&self, checkpoint: Checkpoint) -> io::Result<()> {
        self.replace(Replacement::Base(checkpoint)).await
    }

    async fn replace(&self, replacement: Replacement) -> io::Result<()> {
        let (done, mut result) = mpsc::channel(1);
        self.core.context.submit_job(RecyclerJob::Repair(self.shared.clone(), replacement, done));
        result.recv().await.unwrap_or_else(|| Err(closed_error()))
    }
}

pub(super) async fn replace(
    context: &DirectoryContext,
    core: &DirectoryCore,
    shared: &Arc<SharedGroupState>,
    replacement: &Replacement,
) -> io::Result<()> {
    if shared.state().removed {
        return Ok(());
    }
    match replacement {
        Replacement::Segment(first, entries) => rewrite_segment(context, core, shared, *first, entries).await,
        Replacement::Wal(entries) => replace_in_wal(context, core, shared, entries).await,
        Replacement::Base(base) => replace_base(context, shared, base).await,
        Replacement::Restart => replace_restart_checkpoint(context, shared).await,
    }
}

async fn replace_base(context: &DirectoryContext, shared: &SharedGroupState, base: &Checkpoint) -> io::Result<()> {
    let first = base.last.index + 1;
    let segment = shared.state().segment_at(first).copied();
    let Some(segment) = segment.filter(|it| (it.base, it.offset) == (Some(base.last), base.offset)) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "no segment begins after the checkpoint"));
    };
    context.disk.create_directory(&segment::replica_dir(shared.owner)).await?;
    checkpoint::write(&*context.disk, shared.owner, &segment.base_path(shared.owner), base).await?;
    if shared.state().damaged_bases.remove(&first).is_some() {
        context.damage.repaired.fetch_add(1, Relaxed);
    }
    Ok(())
}

async fn replace_restart_checkpoint(context: &DirectoryContext, shared: &SharedGroupState) -> io::Result<()> {
    let restart = {
        let state = shared.state();
        if state.installed.is_some() {
            return Ok(());
        }
        state.restart_checkpoint.clone()
    };
    let Some(restart) = restart else {
        return context.disk.remove(&checkpoint::restart_checkpoint_path(shared.owner)).await;
    };
    let mut staged = StagedWrites::default();
    drain::stage_restart_checkpoint(context, shared.owner, &restart, &mut staged).await?;
    staged.commit(context).await
}

async fn replace_in_wal(
    context: &DirectoryContext,
    core: &DirectoryCore,
    shared: &Arc<SharedGroupState>,
    entries: &[Applied],
) -> io::Result<()> {
    let mut writes = Vec::new();
    for Applied { entry, .. } in entries {
        let header = EntryHeader::from_entry(entry);
        let damaged = match shared.state().slot(entry.index).filter(|it| it.is_damaged && it.header.id == header.id) {
            Some(slot) => (slot.header, slot.location, slot.epoch),
            None => continue,
        };
        let (old_header, EntryLocation::Wal { file, position }, epoch) = damaged else { continue };
        let old = [WalEntryRef { header: old_header, file, position }];
        let written = drain::enqueue_carried(core, shared, &old, entry::encode(shared.owner, vec![entry.clone()]));
        writes.push((written, header, epoch, entry.is_lost()));
    }

    let ranges = |state: &GroupState| state.all_damage().len();
    let before = ranges(&shared.state());
    for (written, header, epoch, is_lost) in writes {
        let is_written = written.await?;
        let mut state = shared.state();
        let Some(slot) = state.slot_mut(header.id.index).filter(|slot| is_written && slot.epoch == epoch) else {
            continue;
        };
        (slot.header, slot.is_damaged) = (header, false);
        if let Some(stamp) = slot.stamp.as_mut().filter(|_| is_lost) {
            stamp.note = Bytes::new();
        }
        observe::reached("damaged WAL entry replaced");
    }
    count_repairs(context, before.saturating_sub(ranges(&shared.state())), entries);
    Ok(())
}

/// Counts the ranges that `entries` have replaced, unless those stand for lost ones.
fn count_repairs(context: &DirectoryContext, ranges: usize, entries: &[Applied]) {
    if !entries.iter().any(|applied| applied.entry.replaces_lost_entry()) {
        context.damage.repaired.fetch_add(ranges as u64, Relaxed);
    }
}

/// Writes the segment that begins at `first` again, with `entries` in the place of those that do not verify.
async fn rewrite_segment(
    context: &DirectoryContext,
    core: &DirectoryCore,
    shared: &Arc<SharedGroupState>,
    first: u64,
    entries: &[Applied],
) -> io::Result<()> {
    // From here on, the WAL and the state agree on which segment is open.
    segment_writer::record_progress(core, [&**shared].into_iter()).await?;
    let Some(range) = shared.state().segment_range_of(first).filter(|range| range.segment.first == first) else {
        return Ok(());
    };
    let owner = shared.owner;
    let added: usize = entries.iter().map(|applied| applied.entry.payload.len()).sum();
    context
        .check_room_for_segment(range.segment.len + context.references.bytes(owner, range.entries()) + added as u64)?;

    let directory = segment::replica_dir(owner);
    let path = range.segment.path(owner);
    let mut new_path = format!("{path}{TEMPORARY_SUFFIX}");
    context.disk.create_directory(&directory).await?;
    context.disk.sync_directory(GROUPS_DIR).await?;
    let NewSegment { len, index, damage, .. } = match write_new_file(context, owner, &range, &new_path, entries).await {
        Ok(written) => written,
        Err(error) => return context.disk.remove(&new_path).await.and(Err(error)),
    };

    // The old index must not meet the new file after a crash.
    context.disk.remove(&range.segment.index_path(owner)).await?;
    if range.is_open {
        let repaired_path = range.segment.repaired_path(owner, len);
        context.disk.rename(&std::mem::replace(&mut new_path, repaired_path.clone()), &repaired_path).await?;
    }
    context.disk.sync_directory(&directory).await?;
    let recorded = {
        let mut state = shared.state();
        let is_open = range.is_open && state.unchanged_segment(&range).is_some();
        let is_recorded = is_open && !StorageBug::RewriteNotRecorded.is_injected();
        let record = segment_writer::progress_record(&state, len).filter(|_| is_recorded);
        record.map(|record| core.write_record(Some(owner.group), record))
    };
    futures_util::future::OptionFuture::from(recorded).await.transpose()?;
    context.disk.rename(&new_path, &path).await?;

    let published = publish_rewrite(context, shared, &range, len, entries, damage);
    context.disk.sync_directory(&directory).await?;
    let Some(range) = published else { return Ok(()) };
    context.release_references(owner, range.entries()).await?;
    let index = Arc::new(index);
    context.indexes.insert(owner, &range, index.clone());
    let lists = context.has_reference_tables().then(Vec::new);
    verify::save_check(context, shared, &SegmentCheck { range, index: Some(index), lists, has_stray_files: true }).await
}

/// Makes readers use a rewritten segment, in which `remaining` is still damaged. Returns its range, unless it is gone.
fn publish_rewrite(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    range: &SegmentRange,
    len: u64,
    entries: &[Applied],
    remaining: Vec<Damage>,
) -> Option<SegmentRange> {
    let mut state = shared.state();
    let segment = state.unchanged_segment(range)?;
    (segment.len, segment.rewrites, segment.max_timestamp) = (len, segment.rewrites + 1, None);
    let range = SegmentRange { segment: *segment, ..*range };

    let before = state.damage.len();
    let new_damage = state.set_damage(range.entries(), remaining);
    count_repairs(context, (before + new_damage.len()).saturating_sub(state.damage.len()), entries);
    state.oldest_records = None;
    drop(state);
    new_damage.iter().for_each(|damage| context.report_damage(shared, damage));
    observe::reached("damaged segment replaced");
    Some(range)
}

/// A segment file that is being written.
struct NewSegment {
    owner: ReplicaKey,
    file: Arc<dyn File>,
    len: u64,
    /// The bytes at the end that are not written yet; they begin at a block.
    unwritten: BytesMut,
    index: SparseIndex,
    /// The entries that it lacks.
    damage: Vec<Damage>,
}

impl NewSegment {
    async fn add(&mut self, applied: &Applied) -> io::Result<()> {
        let mut parts = Vec::new();
        self.index.add(&applied.stamp, self.len, false);
        self.len += segment::encode_entry(self.owner, applied, &mut parts);
        parts.iter().for_each(|part| self.unwritten.extend_from_slice(part));
        if self.unwritten.len() >= WRITE_BYTES { self.write_whole_blocks().await } else { Ok(()) }
    }

    async fn write_whole_blocks(&mut self) -> io::Result<()> {
        let position = self.len - self.unwritten.len() as u64;
        let len = usize::try_from(self.unwritten.len() as u64 / BLOCK * BLOCK).map_err(io::Error::other)?;
        self.file.write_blocks(position, &[self.unwritten.split_to(len).freeze()]).await
    }

    fn omit(&mut self, damage: Damage) {
        if !damage.entries.is_empty() {
            self.index.add_damaged(damage.entries.clone(), damage.offsets.as_ref().map_or(0, |offsets| offsets.start));
            self.damage.push(damage);
        }
    }

    /// Adds those of `entries` that fit into the damaged range, and omits the rest of it. Returns whether any fit.
    async fn fill(&mut self, mut damage: Damage, entries: &[Applied]) -> io::Result<bool> {
        let below = |end: u64| entries.partition_point(|applied| applied.entry.index < end);
        let within = &entries[below(damage.entries.start)..below(damage.entries.end)];
        let mut is_used = false;
        for run in within.chunk_by(|a, b| a.entry.index + 1 == b.entry.index) {
            let (true, Some(offsets)) = (damage.fits(run), damage.offsets.clone()) else { continue };
            let (first, last) = (&run[0].stamp, &run[run.len() - 1].stamp);
            let reason = damage.reason.clone();
            self.omit(Damage::new(damage.entries.start..first.index, Some(offsets.start..first.offset), reason));
            for applied in run {
                self.add(applied).await?;
            }
            (damage.entries.start, damage.offsets) = (last.index + 1, Some(last.offset_end..offsets.end));
            is_used = true;
        }
        self.omit(damage);
        Ok(is_used)
    }
}

/// Writes and syncs the new version of a segment at `path`.
async fn write_new_file(
    context: &DirectoryContext,
    owner: ReplicaKey,
    range: &SegmentRange,
    path: &str,
    entries: &[Applied],
) -> io::Result<NewSegment> {
    let file = context.disk.open(path, true).await?;
    file.set_len(0).await?;
    let unwritten = BytesMut::from(&segment::encode_header(owner, &range.segment)[..]);
    let index = SparseIndex::starting_at(range.segment.first);
    let mut new = NewSegment { owner, file, len: SEGMENT_HEADER_LEN, unwritten, index, damage: Vec::new() };

    let mut scan = SegmentScan::open(context, owner, *range, ReadMode::Medium(None), true).await?;
    let mut is_used = false;
    while let Some(scanned) = scan.next().await? {
        match scanned {
            Scanned::Intact(stored) => new.add(&stored.applied).await?,
            Scanned::Damaged(damage) => is_used |= new.fill(damage, entries).await?,
        }
    }
    // The old file is kept, since a read error or a missing shared file may pass.
    if !is_used && !new.damage.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the entries do not fit the damaged offsets"));
    }

    let (len, padding) = (new.len, segment::padding(new.len));
    new.unwritten.extend_from_slice(&padding);
    new.len += padding.len() as u64;
    new.write_whole_blocks().await?;
    new.len = len;
    new.file.sync().await?;
    Ok(new)
}
