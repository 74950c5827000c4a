//! The steps that move live entries out of a WAL file, each for many groups at once.
//!
//! A move to a segment costs a block and several file operations, however little it holds. So when many groups have
//! little in a file, only the largest are moved. The entries of the others are *carried forward*: copied to the newest
//! WAL file, where they add up until a later round.
//!
//! A group's *owner* (the replica code that uses its log) supplies the *restart* checkpoint, from which the next start
//! resumes applying.

use super::{
    Checkpoint, Entry, checkpoint,
    context::DirectoryContext,
    core::{AppendOp, DirectoryCore, WalOpBody},
    entry::{self, EncodedEntries, ReplicaKey},
    frame::DESCRIPTOR_LEN,
    io::{closed_error, completion_channel, is_out_of_space},
    purge,
    reader::{self, WalEntryRef},
    record::Record,
    segment,
    segment_writer::{Move, move_to_segments},
    staging::{StagedWrites, groups_per_sync},
    state::{EntryLocation, GroupState, SharedGroupState},
};
use crate::{clock, disk::BLOCK, observe};
use futures_util::future::join_all;
use highwater_util::Bug;
use std::{cmp::Reverse, io, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// Time limit for a group's owner to supply a restart checkpoint. A missing checkpoint only makes the next start
/// slower.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before an owner whose checkpoint timed out is asked again. Otherwise each WAL file, which all groups share,
/// would wait for that owner.
const CHECKPOINT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum payload bytes that are carried forward in one WAL record, unless a single entry is larger.
const COPY_FORWARD_BYTES_MAX: usize = 1 << 20;
/// Number of groups that each round moves to segments even if their entries could be carried forward, so that idle
/// groups leave the WAL.
const MOVED_GROUPS_MIN: usize = 256;
/// A round carries at most one part in this many of a file forward, as far as the entries are applied.
const CARRIED_SHARE: u64 = 8;

fn unmoved_bytes(state: &GroupState) -> u64 {
    state.unmoved_slots().map(|slot| slot.header.size()).sum()
}

/// Returns the most bytes that carrying a group's entries in `file` forward writes.
fn carried_bytes(state: &GroupState, file: u64) -> u64 {
    state.slots_in_wal_file(file).map(|slot| slot.header.size() + DESCRIPTOR_LEN as u64).sum()
}

/// Chooses the groups whose entries are moved to segments: those with damage, and then those with the most entries in
/// the WAL, until the rest of `file` is small enough to be carried forward.
pub(super) fn groups_to_move(
    context: &DirectoryContext,
    groups: &[Arc<SharedGroupState>],
    file: u64,
) -> Vec<Arc<SharedGroupState>> {
    let measure = |shared: &Arc<SharedGroupState>| {
        let state = shared.state();
        ((state.wal_damage.is_some(), unmoved_bytes(&state)), carried_bytes(&state, file), shared.clone())
    };
    let mut groups: Vec<_> = groups.iter().map(measure).collect();
    groups.sort_by_key(|(rank, ..)| Reverse(*rank));

    let mut remaining: u64 = groups.iter().map(|(_, bytes, _)| bytes).sum();
    let mut moved = Vec::new();
    for (_, bytes, shared) in groups {
        if moved.len() >= MOVED_GROUPS_MIN && remaining <= context.options.wal_file_bytes / CARRIED_SHARE {
            break;
        }
        remaining -= bytes;
        moved.push(shared);
    }
    moved
}

/// Moves applied entries to segments. Then saves each state machine's checkpoint as the restart checkpoint, if it is
/// newer than the saved one and the WAL has recorded that all entries that it covers are in segments.
pub(super) async fn move_and_checkpoint(
    context: &DirectoryContext,
    core: &DirectoryCore,
    groups: &[Arc<SharedGroupState>],
) -> io::Result<()> {
    let groups: Vec<_> = groups.iter().filter(|shared| is_usable(shared)).collect();
    let applied: Vec<_> = groups.iter().map(|shared| shared.state().applied).collect();
    let candidates = join_all(groups.iter().map(|shared| request_checkpoint(shared))).await;
    let mut moves = Vec::new();
    for ((shared, applied), candidate) in groups.iter().zip(applied).zip(&candidates) {
        inject_early_checkpoint_bug(context, shared.owner, candidate.as_ref()).await?;
        // The move ends at the checkpoint, so that a start reads nothing from the segments.
        let last = applied.max(candidate.as_ref().map(|candidate| candidate.last));
        moves.extend(last.map(|last| (Arc::clone(shared), last.index + 1)));
    }
    move_to_segments(core, &moves).await?;

    let is_newer = |state: &GroupState, candidate: &Checkpoint| {
        state.restart_checkpoint.as_ref().is_none_or(|saved| saved.last < candidate.last)
    };
    let should_save = |(shared, candidate): &(&Arc<SharedGroupState>, Checkpoint)| {
        let state = shared.state();
        is_newer(&state, candidate)
            && state.installed.is_none()
            && !state.removed
            && state.recorded >= Some(candidate.last)
    };
    let candidates = groups.into_iter().zip(candidates).filter_map(|(shared, candidate)| Some((shared, candidate?)));
    let saved: Vec<_> = candidates.filter(should_save).collect();

    // A checkpoint takes one file.
    for saved in saved.chunks(4 * groups_per_sync(context)) {
        let mut staged = StagedWrites::default();
        for (shared, candidate) in saved {
            let path = checkpoint::restart_checkpoint_path(shared.owner);
            if !staged.overwrite(context, &path, checkpoint::encode(shared.owner, candidate)).await {
                stage_restart_checkpoint(context, shared.owner, candidate, &mut staged).await?;
            }
        }
        staged.commit(context).await?;
    }
    for (shared, candidate) in saved {
        let mut state = shared.state();
        if is_newer(&state, &candidate) {
            state.restart_checkpoint = Some(candidate);
        }
    }
    Ok(())
}

pub(super) async fn stage_restart_checkpoint(
    context: &DirectoryContext,
    owner: ReplicaKey,
    checkpoint: &Checkpoint,
    staged: &mut StagedWrites,
) -> io::Result<()> {
    // The directory may have been lost.
    context.disk.create_directory(&segment::replica_dir(owner)).await?;
    staged.replace(context, checkpoint::restart_checkpoint_path(owner), checkpoint::encode(owner, checkpoint)).await
}

/// Ends the open segment of each group at its last applied entry.
pub(super) async fn roll(
    context: &DirectoryContext,
    core: &DirectoryCore,
    mut groups: Vec<Arc<SharedGroupState>>,
) -> io::Result<()> {
    groups.retain(|shared| is_usable(shared));
    groups.sort_by_key(|shared| shared.owner);
    groups.dedup_by_key(|shared| shared.owner);
    for shared in &groups {
        purge::persist_postponed_install(context, shared).await?;
    }

    let bases = join_all(groups.iter().map(|shared| request_checkpoint(shared))).await;
    let mut moves = Vec::new();
    for (shared, base) in groups.into_iter().zip(bases) {
        let Some(base) = base else { continue };
        let end = base.last.index + 1;
        shared.state().add_boundary(base);
        moves.push((shared, end));
    }
    move_to_segments(core, &moves).await
}

/// Uses scarce space to empty one WAL file: moves the applied entries up to those in `file` to segments, as far as they
/// fit. Fails like a full disk unless the rest can be carried forward in half of the room that is left in the WAL;
/// deletions need the other half for their records.
pub(super) async fn move_within_scarce_space(
    context: &DirectoryContext,
    core: &DirectoryCore,
    groups: &[Arc<SharedGroupState>],
    file: u64,
) -> io::Result<()> {
    let to_move = |shared: Arc<SharedGroupState>| {
        let end = shared.state().slots_in_wal_file(file).last()?.header.id.index + 1;
        Some((shared, end))
    };
    let moves: Vec<Move> = groups_to_move(context, groups, file).into_iter().filter_map(to_move).collect();
    for moves in moves.chunks(MOVED_GROUPS_MIN) {
        match move_to_segments(core, moves).await {
            Err(error) if is_out_of_space(&error) => break,
            other => other?,
        }
    }

    let remaining: u64 = groups.iter().map(|shared| carried_bytes(&shared.state(), file)).sum();
    let file_bytes = context.options.wal_file_bytes;
    let written = context.files.end_positions().last().map_or(0, |(_, end)| *end);
    let room = file_bytes.saturating_sub(written) + file_bytes * context.spares.count() as u64;
    if remaining.next_multiple_of(BLOCK) <= room / 2 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}

/// Carries the entries in the WAL file `file` forward to the newest file. Returns their size in bytes. Entries that
/// change meanwhile are left for another call.
pub(super) async fn carry_forward(
    context: &DirectoryContext,
    core: &DirectoryCore,
    groups: &[Arc<SharedGroupState>],
    file: u64,
) -> io::Result<u64> {
    let queued_bytes_max = (COPY_FORWARD_BYTES_MAX as u64).min(context.options.wal_file_bytes / 4);
    let mut queued = Vec::new();
    let (mut bytes, mut durable_bytes) = (0, 0);
    for shared in groups {
        let runs = runs_in_file(&shared.state(), file);
        for (is_damaged, run) in runs {
            let encoded = if is_damaged {
                entry::encode_damaged(shared.owner, run.iter().map(|it| it.header))
            } else {
                let Some(entries) = load_entries(context, shared, &run).await? else { continue };
                entry::encode(shared.owner, entries)
            };
            bytes += encoded.len;
            observe::reached("tail carried forward");
            queued.push(enqueue_carried(core, shared, &run, encoded));
            if bytes - durable_bytes >= queued_bytes_max {
                join_all(queued.drain(..)).await.into_iter().try_for_each(|result| result.map(drop))?;
                durable_bytes = bytes;
            }
        }
    }
    join_all(queued).await.into_iter().try_for_each(|result| result.map(drop))?;
    Ok(bytes)
}

/// Returns entries from memory, or else from the WAL; `None` if some have moved or turned out to be damaged.
async fn load_entries(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    wal_entries: &[WalEntryRef],
) -> io::Result<Option<Vec<Entry>>> {
    let cached: Vec<Option<Entry>> = {
        let state = shared.state();
        wal_entries.iter().map(|it| state.slot(it.header.id.index)?.cached_entry()).collect()
    };
    let evicted: Vec<_> =
        wal_entries.iter().zip(&cached).filter(|(_, entry)| entry.is_none()).map(|(it, _)| *it).collect();
    let Some(read) = reader::read_wal(context, shared, &evicted).await? else { return Ok(None) };
    let mut read = read.into_iter();
    Ok(cached.into_iter().map(|entry| entry.or_else(|| read.next())).collect())
}

/// Splits a group's entries in `file` into consecutive runs that are either all damaged or all intact, of up to
/// `COPY_FORWARD_BYTES_MAX` of payload but at least one entry.
fn runs_in_file(state: &GroupState, file: u64) -> Vec<(bool, Vec<WalEntryRef>)> {
    let mut runs: Vec<(bool, Vec<WalEntryRef>)> = Vec::new();
    let mut bytes = 0;
    for slot in state.slots_in_wal_file(file) {
        let EntryLocation::Wal { position, .. } = slot.location else { continue };
        let next = WalEntryRef { header: slot.header, file, position };
        bytes += slot.header.len as usize;
        let follows = |run: &[WalEntryRef]| run.last().is_some_and(|it| it.header.id.index + 1 == next.header.id.index);
        match runs.last_mut() {
            Some((is_damaged, run))
                if *is_damaged == slot.is_damaged && follows(run) && bytes <= COPY_FORWARD_BYTES_MAX =>
            {
                run.push(next);
            }
            _ => {
                bytes = slot.header.len as usize;
                runs.push((slot.is_damaged, vec![next]));
            }
        }
    }
    runs
}

/// Queues a record with which `encoded` takes the place of consecutive entries of one WAL file, unless they have changed.
/// The future resolves to whether it was written.
pub(super) fn enqueue_carried(
    core: &DirectoryCore,
    shared: &Arc<SharedGroupState>,
    wal_entries: &[WalEntryRef],
    encoded: EncodedEntries,
) -> impl Future<Output = io::Result<bool>> + use<> {
    let first = wal_entries[0].header.id.index;
    let (done, wait) = completion_channel();
    let state = shared.state();
    let is_unchanged = |&WalEntryRef { header, file, position }: &WalEntryRef| {
        let slot = state.slot(header.id.index);
        slot.is_some_and(|slot| slot.header == header && slot.location == EntryLocation::Wal { file, position })
    };
    let is_queued = !state.removed && wal_entries.iter().all(is_unchanged);
    if is_queued {
        let append = AppendOp {
            shared: shared.clone(),
            first,
            end: first + wal_entries.len() as u64,
            term: wal_entries[0].header.id.term,
            later_terms: Vec::new(),
            epoch: state.epoch,
            carried_from: Some(wal_entries[0].file),
            entry_positions: encoded.entries.iter().map(|entry| entry.position).collect(),
            parts: encoded.parts,
            len: encoded.len,
        };
        // Queued under the lock, so that no truncation comes between the check and the record.
        core.submit(WalOpBody::Append(append), done);
    }
    async move {
        match is_queued {
            true => wait.await.unwrap_or_else(|_| Err(closed_error())).map(|()| true),
            false => Ok(false),
        }
    }
}

/// Whether a replica is neither removed nor faulty.
fn is_usable(shared: &SharedGroupState) -> bool {
    let state = shared.state();
    !state.removed && state.fault.is_none()
}

/// Returns whether a replica is faulty. If so, records that in the WAL, so that the next start knows it without the
/// damaged file.
pub(super) async fn record_fault(core: &DirectoryCore, shared: &SharedGroupState) -> io::Result<bool> {
    let written = {
        let state = shared.state();
        let Some(reason) = state.fault.clone() else { return Ok(false) };
        // Queued under the lock: after the replica's removal, the record would mark its successor.
        (!state.fault_recorded && !state.removed)
            .then(|| core.write_record(Some(shared.owner.group), Record::Faulty(reason)))
    };
    if let Some(written) = written {
        written.await?;
        shared.state().fault_recorded = true;
    }
    Ok(true)
}

/// Asks the owner for a restart checkpoint, and waits until the log knows that the entries covered by it are applied.
/// Returns `None` if the owner supplies none in time.
async fn request_checkpoint(shared: &SharedGroupState) -> Option<Checkpoint> {
    let checkpointer = {
        let state = shared.state();
        if state.skip_checkpoint_until.is_some_and(|until| clock::now() < until) {
            return None;
        }
        state.checkpointer.clone()?
    };

    let (tx, rx) = oneshot::channel();
    checkpointer(tx);
    let wait = async {
        let checkpoint = rx.await.ok()?;
        loop {
            let advanced = shared.applied_advanced.notified();
            if shared.state().applied >= Some(checkpoint.last) {
                return Some(checkpoint);
            }
            advanced.await;
        }
    };

    let result = tokio::time::timeout(CHECKPOINT_TIMEOUT, wait).await;
    shared.state().skip_checkpoint_until = result.is_err().then(|| clock::now() + CHECKPOINT_RETRY_DELAY);
    result.ok().flatten()
}

/// With the injected bug `CheckpointAhead`, saves the restart checkpoint before the entries that it covers are durable.
async fn inject_early_checkpoint_bug(
    context: &DirectoryContext,
    owner: ReplicaKey,
    candidate: Option<&Checkpoint>,
) -> io::Result<()> {
    let (true, Some(candidate)) = (Bug::CheckpointAhead.is_injected(), candidate) else { return Ok(()) };
    context.disk.create_directory(&segment::replica_dir(owner)).await?;
    context.disk.sync_directory(super::io::GROUPS_DIR).await?;
    checkpoint::write(&*context.disk, owner, &checkpoint::restart_checkpoint_path(owner), candidate).await
}
