//! Loads a group at start: hard state and entries from the WAL, segments by their names, checkpoints from their files.
//!
//! The *purge point* is the last entry that Raft has dropped. An *install* replaces the start of the log by a
//! checkpoint (a snapshot).

use super::{
    LogId, checkpoint,
    context::DirectoryContext,
    entry::ReplicaKey,
    io::is_out_of_space,
    record::SegmentProgress,
    references::ReferenceList,
    replay::ReplayedGroup,
    segment::{self, Segment},
    state::{EntryLocation, EntrySlot, GroupState, SharedGroupState},
    wal_files, wal_recycler,
};
use highwater_util::Bug;
use std::{collections::BTreeSet, io, sync::Arc};

/// Loads a group whose directory has the files `names`; the inner error says why it is faulty. `files` has the
/// sequences of all WAL files and shared files.
pub(super) async fn load_group(
    context: &DirectoryContext,
    owner: ReplicaKey,
    replayed: ReplayedGroup,
    names: &[String],
    files: &BTreeSet<u64>,
) -> io::Result<Result<Arc<SharedGroupState>, String>> {
    // Files from before an install may still be there.
    let from = replayed.installed.as_ref().map_or(0, |checkpoint| checkpoint.last.index + 1);
    let mut segments = match load_segments(context, owner, names, replayed.hard_state.moved.as_ref(), from).await? {
        Ok(segments) => segments,
        Err(reason) => return Ok(Err(reason)),
    };

    // Deletions of segments below the purge point are not synced, so the files may be there again.
    let first_retained = segments.iter().rposition(|segment| segment.base <= replayed.hard_state.purged);
    let Some(first_retained) =
        first_retained.or_else(|| segments.first().filter(|segment| segment.first <= from).map(|_| 0))
    else {
        let expected_index = replayed.hard_state.purged.map_or(0, |purged| purged.index + 1);
        return Ok(Err(format!("the segment with entry {expected_index} is missing")));
    };
    wal_recycler::remove_segments(context, owner, segments.drain(..first_retained)).await?;
    context.release_references(owner, 0..segments[0].first).await?;
    // Lists of writes that the WAL has not recorded must not reappear once their entries are written again.
    let unrecorded = replayed.hard_state.moved.as_ref().map_or(0, |moved| moved.upto.index + 1)..u64::MAX;
    if context.release_references(owner, unrecorded).await? {
        context.disk.sync_directory(&segment::replica_dir(owner)).await?;
    }
    for name in names.iter().filter(|name| ReferenceList::is_incomplete(name)) {
        context.disk.remove(&format!("{}/{name}", segment::replica_dir(owner))).await?;
    }
    if let Err(reason) = mark_segments_without_payloads(&context.references.lists_of(owner), files, &mut segments) {
        return Ok(Err(reason));
    }

    for entry in replayed.entries.values().filter(|entry| entry.header.len >= context.large_payload_bytes_min()) {
        context.files.add_large_payload_bytes(entry.file, entry.header.len.into());
    }

    let mut state = build_state(replayed, segments);
    if let Err(reason) = load_restart_checkpoint(context, owner, &mut state).await? {
        return Ok(Err(reason));
    }

    let pending_install = state.installed.as_ref().map(|checkpoint| checkpoint.last);
    let shared = SharedGroupState::new(owner, state);
    if let Some(last) = pending_install {
        match wal_recycler::persist_installed_checkpoint(context, &shared, last).await {
            Err(error) if is_out_of_space(&error) => {}
            other => other?,
        }
    }
    Ok(Ok(shared))
}

/// Lists the segments that the WAL has recorded, the open one last. Deletes segment files that are unrecorded, replaced
/// or below `from`.
async fn load_segments(
    context: &DirectoryContext,
    owner: ReplicaKey,
    names: &[String],
    moved: Option<&SegmentProgress>,
    from: u64,
) -> io::Result<Result<Vec<Segment>, String>> {
    let directory = segment::replica_dir(owner);
    let no_progress = SegmentProgress::default();
    let has_moved = moved.is_some();
    let moved = moved.unwrap_or(&no_progress);

    let mut segments = Vec::new();
    let mut open = None;
    for (name, parsed) in names.iter().filter_map(|name| Some((name, Segment::parse(name)?))) {
        if parsed.damaged && names.iter().any(|n| Some(n.as_str()) == name.strip_suffix(segment::DAMAGED_SUFFIX)) {
            // The damaged segment has been replaced by entries from a peer.
            context.disk.remove(&format!("{directory}/{name}")).await?;
        } else if parsed.first < from {
            context.disk.remove(&format!("{directory}/{name}")).await?;
        } else if parsed.first < moved.segment_first {
            segments.push(parsed);
        } else if parsed.first == moved.segment_first && moved.segment_len > 0 {
            open = Some(Segment { len: moved.segment_len, ..parsed });
        } else {
            context.disk.remove(&format!("{directory}/{name}")).await?;
        }
    }

    let open = match open {
        // A reader renamed it as a damaged sealed segment, but the process exited before the WAL recorded the seal.
        Some(open) if open.damaged => {
            return Ok(Err(format!("open segment starting at entry {} is damaged", open.first)));
        }
        Some(open) => {
            let len = context.disk.open(&open.path(owner), false).await?.len().await?;
            if len < open.len {
                return Ok(Err(format!("{} is truncated: {len} bytes, expected {}", open.path(owner), open.len)));
            }
            open
        }
        None if moved.segment_len > 0 => {
            return Ok(Err(format!("open segment starting at entry {} is missing", moved.segment_first)));
        }
        None => Segment::starting_after(
            has_moved.then_some(moved.upto).filter(|_| moved.segment_first > 0),
            moved.segment_offset,
        ),
    };

    segments.push(open);
    Ok(Ok(segments))
}

/// Marks the sealed segments that refer to a missing file as damaged, so that they are fetched from a peer. They keep
/// their names, and are intact after a start that finds the file again. Fails if the open segment refers to one.
fn mark_segments_without_payloads(
    lists: &[ReferenceList],
    files: &BTreeSet<u64>,
    segments: &mut [Segment],
) -> Result<(), String> {
    for list in lists.iter().filter(|list| !files.contains(&list.file)) {
        let path = wal_files::shared_path(list.file);
        let count = segments.partition_point(|segment| segment.first <= list.first);
        if count == segments.len() {
            return Err(format!("{path} is missing, and the open segment refers to it"));
        }
        if let Some(segment) = segments[..count].last_mut() {
            tracing::error!(raft_group = %list.owner.group, path, "shared file is missing; repairing from a peer");
            segment.damaged = true;
        }
    }
    Ok(())
}

fn build_state(replayed: ReplayedGroup, segments: Vec<Segment>) -> GroupState {
    let ReplayedGroup { hard_state: hard, entries, installed } = replayed;
    let mut state = GroupState { segments, installed, ..GroupState::default() };
    let first_retained = state.segments.iter().find(|segment| segment.base >= hard.purged);
    state.start_offset = first_retained.unwrap_or(&state.segments[0]).offset;
    state.vote = hard.vote;
    state.applied_before_restart = hard.applied;
    state.purged = hard.purged;
    state.terms.extend(hard.purged);

    let visible_from = hard.purged.map_or(0, |p| p.index + 1);
    if let Some(moved) = &hard.moved {
        state.moved = Some(moved.upto);
        state.applied = Some(moved.upto);
        state.last = Some(moved.upto);
        state.first = moved.upto.index + 1;
        state.next_offset = moved.offset;
        state.moved_offset = moved.offset;
        state.recorded = Some(moved.upto);
    }

    let entry_ids = entries.values().map(|replayed| replayed.header.id);
    for id in
        hard.moved.iter().flat_map(|m| m.terms.iter().copied()).chain(entry_ids).filter(|id| id.index >= visible_from)
    {
        push_term_if_new(&mut state.terms, id);
    }

    for replayed in entries.into_values() {
        state.last = Some(replayed.header.id);
        let location = EntryLocation::Wal { file: replayed.file, position: replayed.position };
        state.slots.push_back(EntrySlot { header: replayed.header, epoch: 0, location, payload: None, stamp: None });
    }
    state.last = state.last.max(hard.purged);
    state
}

fn push_term_if_new(terms: &mut Vec<LogId>, id: LogId) {
    if terms.last().is_none_or(|t| t.term < id.term) {
        terms.push(id);
    }
}

/// Loads the newest checkpoint from which the state machine can restart into `state`. It must lie between the purge
/// point and the last entry; the inner error says why the group is faulty otherwise.
async fn load_restart_checkpoint(
    context: &DirectoryContext,
    owner: ReplicaKey,
    state: &mut GroupState,
) -> io::Result<Result<(), String>> {
    let mut stored = match read_checkpoint(context, owner, &checkpoint::restart_checkpoint_path(owner)).await? {
        Ok(stored) => stored,
        Err(reason) => return Ok(Err(reason)),
    };
    // The entries between the recorded segments and a later checkpoint get their stamps only by being applied again.
    // Releases 0.1.0 and 0.1.1 could save such a checkpoint while they shut down.
    let skips_entries = |stored: &mut super::Checkpoint| {
        state.moved < Some(stored.last) && Some(stored.last) <= state.last && !Bug::CheckpointAhead.is_injected()
    };
    if let Some(ignored) = stored.take_if(skips_entries) {
        let index = ignored.last.index;
        tracing::warn!(raft_group = %owner.group, index, "checkpoint is ahead of the segments; replaying the log");
    }
    state.restart_checkpoint =
        stored.into_iter().chain(state.installed.clone()).max_by_key(|checkpoint| checkpoint.last);

    let first_retained = state.segments.iter().find(|segment| segment.base >= state.purged);
    if state.restart_checkpoint.as_ref().map(|c| c.last) < state.purged
        && let Some(segment) = first_retained
    {
        let base = match read_checkpoint(context, owner, &segment.base_path(owner)).await? {
            Ok(base) => base,
            Err(reason) => return Ok(Err(reason)),
        };
        state.restart_checkpoint = base.or(state.restart_checkpoint.take());
    }

    let restart = state.restart_checkpoint.as_ref().map(|c| c.last);
    if restart < state.purged {
        return Ok(Err(format!("no checkpoint at or after the purge point {:?}", state.purged)));
    }
    if restart > state.last && !Bug::CheckpointAhead.is_injected() {
        return Ok(Err(format!("checkpoint {restart:?} is past the end of the log at {:?}", state.last)));
    }
    Ok(Ok(()))
}

async fn read_checkpoint(
    context: &DirectoryContext,
    owner: ReplicaKey,
    path: &str,
) -> io::Result<Result<Option<super::Checkpoint>, String>> {
    match checkpoint::read(&*context.disk, owner, path).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}
