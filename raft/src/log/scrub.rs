//! The scrubber's steps. A pass reads all stored data from the medium, so that damage is found while other replicas
//! still have the data. It covers the WAL first, and then the segments and checkpoints of each group.

use super::{
    Directory, Pacer, checkpoint,
    context::DirectoryContext,
    frame::{self, CrcSeed, ParsedHeader},
    identity,
    io::{closed_error, is_damage, read_small_file},
    jobs::{RecyclerJob, Replacement},
    reader::ReadPurpose,
    scan::scan_frames,
    segment::SegmentRange,
    segment_cursor::ReadMode,
    state::SharedGroupState,
    verify::{self, Cause},
    wal_files::{self, LiveWalFile},
};
use crate::GroupId;
use bytes::{Buf, Bytes};
use std::{io, sync::Arc};
use tokio::sync::{mpsc, oneshot};

/// Size of a read from a WAL file.
const WAL_READ_BYTES: u64 = 1 << 20;

/// The point up to which a pass has verified a directory. It stays valid across restarts, and the default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScrubPosition {
    /// The group that is verified next.
    pub group: u64,
    /// One more than the index of its next entry; 0 at the start of a pass.
    pub index: u64,
}

impl Directory {
    /// Verifies the WAL, or one segment with its payloads, index and checkpoints, without using the page cache. Damage
    /// is recorded as if a reader had found it. Returns the next position; `None` at the end of the pass. Dropping the
    /// future cancels the step.
    pub async fn scrub_next(&self, position: ScrubPosition, pacer: Pacer) -> io::Result<Option<ScrubPosition>> {
        let context = self.inner.core.context.clone();
        let (_is_wanted, cancelled) = oneshot::channel::<()>();
        let work = move || async move {
            tokio::select! {
                biased;
                _ = cancelled => Err(closed_error()),
                next = scrub_step(&context, position, pacer) => next,
            }
        };
        self.inner.core.readers.run(ReadPurpose::Scrub, work).await?
    }
}

async fn scrub_step(
    context: &DirectoryContext,
    position: ScrubPosition,
    pacer: Pacer,
) -> io::Result<Option<ScrubPosition>> {
    if position == ScrubPosition::default() {
        scrub_wal(context, &ReadMode::Medium(Some(pacer))).await?;
        return Ok(Some(ScrubPosition { group: 0, index: 1 }));
    }

    let next = context.groups().range(GroupId(position.group)..).next().map(|(_, shared)| shared.clone());
    let Some(shared) = next else { return Ok(None) };
    let group = shared.owner.group.0;
    let index = if group == position.group { position.index.saturating_sub(1) } else { 0 };
    let range = {
        let state = shared.state();
        state.fault.is_none().then(|| state.segment_range_of(index).unwrap_or_else(|| state.segment_range(0)))
    };

    if let Some(range) = range {
        verify::verify_segment(context, &shared, range, Cause::Scrub(pacer)).await?;
        scrub_checkpoints(context, &shared, &range).await?;
    }
    Ok(Some(match range.filter(|range| !range.is_open) {
        Some(sealed) => ScrubPosition { group, index: sealed.end + 1 },
        None => ScrubPosition { group: group + 1, index: 1 },
    }))
}

/// Verifies a segment's base checkpoint and, with the open segment, the restart checkpoint.
async fn scrub_checkpoints(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    range: &SegmentRange,
) -> io::Result<()> {
    let owner = shared.owner;
    let (restart, is_installing) = {
        let state = shared.state();
        (state.restart_checkpoint.as_ref().map(|checkpoint| checkpoint.last), state.installed.is_some())
    };
    if is_installing {
        return Ok(());
    }
    let read =
        async |path: &str| read_small_file(&*context.disk, path, true, |bytes| checkpoint::decode(owner, bytes)).await;

    if range.segment.first > 0 {
        let path = range.segment.base_path(owner);
        match read(&path).await {
            Ok(Some(_)) => drop(shared.state().damaged_bases.remove(&range.segment.first)),
            Ok(None) => context.record_damaged_base(shared, range.segment.first, format!("{path} is missing")),
            Err(error) if is_damage(&error) => {
                context.record_damaged_base(shared, range.segment.first, error.to_string())
            }
            Err(error) => return Err(error),
        }
    }
    if range.is_open {
        match read(&checkpoint::restart_checkpoint_path(owner)).await {
            Ok(stored) if stored.is_some() || restart.is_none() => return Ok(()),
            // A start may have taken a base checkpoint instead, so a missing file is not always damage.
            Ok(_) => {}
            Err(error) if is_damage(&error) => context.report_replaced_file(&error.to_string()),
            Err(error) => return Err(error),
        }
        context.submit_job(RecyclerJob::Repair(shared.clone(), Replacement::Restart, mpsc::channel(1).0));
    }
    Ok(())
}

/// Verifies the files that a start reads before those of any group.
async fn scrub_wal(context: &DirectoryContext, mode: &ReadMode) -> io::Result<()> {
    if !matches!(identity::read(&*context.disk).await, Ok(Some((id, _))) if id == context.id) {
        context.report_replaced_file(&format!("{} is missing or corrupt", identity::PATH));
        context.submit_job(RecyclerJob::RestoreIdentity);
    }
    if wal_files::read_newest_file_marker(&*context.disk).await?.is_none() {
        context.report_replaced_file(&format!("{} is missing or corrupt", wal_files::NEWEST_FILE_MARKER_PATH));
        context.submit_job(RecyclerJob::ReplaceWal);
    }

    for (sequence, live) in context.files.all() {
        let Some(problem) = check_wal_file(context, sequence, &live, mode).await? else { continue };
        // A file that has retired meanwhile is reused under another name.
        if context.replace_damaged_wal_file(sequence) {
            context.report_replaced_file(&format!("{}: {problem}", wal_files::path(sequence)));
        }
    }
    Ok(())
}

/// Returns what is wrong with the synced frames of a WAL file.
async fn check_wal_file(
    context: &DirectoryContext,
    sequence: u64,
    live: &LiveWalFile,
    mode: &ReadMode,
) -> io::Result<Option<String>> {
    let mut names = [wal_files::path(sequence), wal_files::shared_path(sequence)].into_iter();
    loop {
        let Some(path) = names.next() else { return Ok(Some("the file is missing".into())) };
        if context.disk.open(&path, false).await.is_ok() {
            break;
        }
    }

    let seed = CrcSeed::new(context.id, sequence);
    let mut buffer = Bytes::new();
    let mut position = 0;
    while position < live.end {
        let size = match frame::parse(seed, &buffer) {
            ParsedHeader::Valid(header) => Some(usize::try_from(header.size()).map_err(io::Error::other)?),
            _ => None,
        };
        if let Some(size) = size.filter(|size| *size <= buffer.len()) {
            if !scan_frames(seed, sequence, &buffer.slice(..size)).is_intact() {
                break;
            }
            buffer.advance(size);
            position += size as u64;
            continue;
        }

        let read_end = position + buffer.len() as u64;
        if read_end >= live.end || (size.is_none() && frame::has_whole_header(&buffer)) {
            break;
        }
        let len = usize::try_from(WAL_READ_BYTES.min(live.end - read_end)).map_err(io::Error::other)?;
        let (bytes, read_error) = mode.read(&*live.file, read_end, len).await?;
        if read_error.is_some() || bytes.is_empty() {
            return Ok(read_error.or(Some("the file is truncated".into())));
        }
        buffer = [buffer, bytes].concat().into();
    }
    Ok((position < live.end).then(|| format!("frame at byte {position} is corrupt")))
}

impl DirectoryContext {
    /// Has the WAL continue without a damaged file, so that no start depends on it. Returns whether the file is live,
    /// and was not known to be damaged.
    pub(super) fn replace_damaged_wal_file(&self, sequence: u64) -> bool {
        let is_new = self.files.mark_damaged(sequence);
        if is_new {
            self.submit_job(RecyclerJob::ReplaceWal);
        }
        is_new
    }
}
