//! The jobs of the [recycler](super::wal_recycler), the thread that does all work that no append should wait for.

use super::{
    Applied, Checkpoint, LogId, entry::ReplicaKey, index::SparseIndex, references::ReferenceList,
    segment::SegmentRange, state::SharedGroupState,
};
use std::{io, sync::Arc};
use tokio::sync::{mpsc, oneshot};

/// Job of the recycler thread.
pub(super) enum RecyclerJob {
    /// Retires WAL files up to and including this sequence.
    Retire(u64),
    /// Writes the checkpoint (snapshot) that was installed at this entry to checkpoint files. The WAL record of that
    /// install is durable; a later install may already be queued.
    PersistInstall(Arc<SharedGroupState>, LogId),
    /// Deletes segments below both the log start and this purge point (the last entry that Raft has dropped). The purge
    /// is durable.
    DeletePurgedSegments(Arc<SharedGroupState>, LogId),
    /// Deletes the files of a replica whose removal or replacement is durable.
    DeleteReplicaFiles(ReplicaKey),
    /// Creates spare files for the WAL to continue in, unless enough are ready.
    CreateSpare,
    /// Restores the reserve, or retires WAL files to make room; see [`space`](super::space).
    ManageSpace,
    /// Frees the unused space of shared files, as the recycler also does after any other job.
    Reclaim,
    /// Ends a group's open segment at its last applied entry, and then drops the sender.
    Roll(Arc<SharedGroupState>, oneshot::Sender<()>),
    /// Moves a group's applied entries to segments, and saves its restart checkpoint.
    SaveCheckpoint(Arc<SharedGroupState>),
    /// Replaces the index file of a segment.
    SaveIndex(Arc<SharedGroupState>, SegmentRange, Arc<SparseIndex>),
    /// Brings the files beside a segment in line with what its verification has found.
    SaveCheck(Arc<SharedGroupState>, Box<SegmentCheck>),
    /// Replaces damaged data of a group.
    Repair(Arc<SharedGroupState>, Replacement, mpsc::Sender<io::Result<()>>),
    /// Continues in a new WAL file and retires all others, because one of them is damaged.
    ReplaceWal,
    /// Writes the [summary](super::summary) that waits in the context.
    SaveSummary,
    /// Writes the file `directory` again.
    RestoreIdentity,
    /// Raises the version in the file `directory` to this one.
    RaiseVersion(u16),
    /// Signals when all earlier jobs are done.
    Barrier(oneshot::Sender<()>),
}

/// Intact data that replaces damaged data.
pub(super) enum Replacement {
    /// Ascending entries for the segment that begins at this index.
    Segment(u64, Vec<Applied>),
    /// Ascending entries that are not in segments yet.
    Wal(Vec<Applied>),
    Base(Checkpoint),
    /// The restart checkpoint in memory.
    Restart,
}

/// What has to change in the files beside a segment.
pub(super) struct SegmentCheck {
    pub(super) range: SegmentRange,
    /// The index, if its file is not usable.
    pub(super) index: Option<Arc<SparseIndex>>,
    /// The reference lists, if the reference table is damaged or names other files.
    pub(super) lists: Option<Vec<ReferenceList>>,
    /// Whether files of a lost segment may remain, whose entries now belong to this one.
    pub(super) has_stray_files: bool,
}
