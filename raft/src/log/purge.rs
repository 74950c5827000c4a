//! Deletion of the segments that a purge or an installed checkpoint has made obsolete. The recycler runs these jobs.
//!
//! The *purge point* is the last entry that Raft has dropped. An *install* replaces the start of the log by a
//! checkpoint (a snapshot).

use super::{
    LogId, checkpoint,
    context::DirectoryContext,
    entry::ReplicaKey,
    io::GROUPS_DIR,
    segment::{self, Segment},
    state::SharedGroupState,
};
use std::io;

/// Deletes whole segments that are below both the log start and `upto`, the purge point that the next start would find.
pub(super) async fn delete_purged_segments(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    upto: LogId,
) -> io::Result<()> {
    let (purged, released_end) = {
        let mut state = shared.state();
        let count = state.segments.partition_point(|it| it.offset <= state.start_offset && it.base <= Some(upto));
        let purged = state.remove_first_segments(count.saturating_sub(1));
        // A first segment past `upto` comes from a later install or purge, which may not be durable yet.
        let first = state.segments.first().filter(|segment| segment.base <= Some(upto));
        (purged, first.map_or(0, |segment| segment.first))
    };
    context.indexes.remove_below(shared.owner, released_end);
    remove_segments(context, shared.owner, purged).await?;
    context.release_references(shared.owner, 0..released_end).await.map(drop)
}

/// Deletes the files of segments. Not synced: files that reappear after a crash are deleted at the next start.
pub(super) async fn remove_segments(
    context: &DirectoryContext,
    owner: ReplicaKey,
    segments: impl IntoIterator<Item = Segment>,
) -> io::Result<()> {
    for segment in segments {
        let beside = [Segment::index_path, Segment::base_path, Segment::table_path, Segment::damage_marker_path];
        for path in [segment.path(owner)].into_iter().chain(beside.map(|path| path(&segment, owner))) {
            context.disk.remove(&path).await?;
        }
    }
    Ok(())
}

/// Writes the checkpoint that was installed at `last` to checkpoint files, so that the WAL file with the install record
/// can retire, and deletes the segments that the checkpoint replaced. A later install, which may not be durable yet,
/// has a job of its own.
pub(super) async fn persist_installed_checkpoint(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    last: LogId,
) -> io::Result<()> {
    let result = write_installed_checkpoint(context, shared, last).await;
    shared.state().postponed_install = result.is_err().then_some(last);
    result
}

/// Repeats [`persist_installed_checkpoint`] if it found no space.
pub(super) async fn persist_postponed_install(context: &DirectoryContext, shared: &SharedGroupState) -> io::Result<()> {
    let Some(last) = shared.state().postponed_install else { return Ok(()) };
    persist_installed_checkpoint(context, shared, last).await
}

async fn write_installed_checkpoint(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    last: LogId,
) -> io::Result<()> {
    let (checkpoint, has_newer_restart) = {
        let state = shared.state();
        let Some(checkpoint) = state.installed.clone().filter(|checkpoint| checkpoint.last == last) else {
            return Ok(());
        };
        (checkpoint, state.restart_checkpoint.as_ref().is_some_and(|restart| restart.last > last))
    };

    let owner = shared.owner;
    let directory = segment::replica_dir(owner);
    context.disk.create_directory(&directory).await?;
    context.disk.sync_directory(GROUPS_DIR).await?;

    // Deleting comes first, to make room. Until the files are written, the checkpoint is in the WAL.
    let first = Segment::starting_after(Some(checkpoint.last), checkpoint.offset);
    remove_segments_below(context, owner, first.first).await?;
    checkpoint::write(&*context.disk, owner, &first.base_path(owner), &checkpoint).await?;
    if !has_newer_restart {
        checkpoint::write(&*context.disk, owner, &checkpoint::restart_checkpoint_path(owner), &checkpoint).await?;
    }

    let mut state = shared.state();
    if state.installed.as_ref() == Some(&checkpoint) {
        state.installed = None;
    }
    Ok(())
}

/// Deletes the files of segments that begin below the index `first`, durably.
async fn remove_segments_below(context: &DirectoryContext, owner: ReplicaKey, first: u64) -> io::Result<()> {
    context.release_references(owner, 0..first).await?;
    context.indexes.remove_below(owner, first);
    let directory = segment::replica_dir(owner);
    for name in context.disk.list(&directory).await? {
        if segment::parse_first_index(&name).is_some_and(|index| index < first) {
            context.disk.remove(&format!("{directory}/{name}")).await?;
        }
    }
    // Synced here: once the WAL file with the install record is gone, nothing else distinguishes old files from new
    // ones.
    context.disk.sync_directory(&directory).await
}
