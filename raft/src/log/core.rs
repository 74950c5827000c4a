//! Queues from the handles of a data directory to its threads: the WAL thread, the readers and the recycler.
//!
//! The WAL thread writes the write-ahead log. The recycler *retires* a full WAL file: it moves the entries that are
//! still needed elsewhere, so that the file can be used again. WAL files are identified by a *sequence* number.

use super::{
    Done, LogId,
    context::DirectoryContext,
    io::{closed_error, completion_channel},
    jobs::RecyclerJob,
    reader::ReaderPool,
    record::Record,
    state::SharedGroupState,
};
use crate::GroupId;
use bytes::Bytes;
use std::{io, sync::Arc};
use tokio::sync::mpsc;

/// Senders to the threads of a data directory, shared by its handles. The threads exit when the last handle is dropped.
pub(super) struct DirectoryCore {
    pub(super) context: Arc<DirectoryContext>,
    /// Queue of the WAL thread. It needs no bound of its own, because proposers hold permits from a byte budget for all
    /// that is in it.
    pub(super) wal_ops: mpsc::UnboundedSender<WalOp>,
    /// Makes the WAL thread take what is in its queue.
    pub(super) wal_wakeups: mpsc::Sender<()>,
    pub(super) readers: ReaderPool,
    pub(super) recycler_jobs: mpsc::UnboundedSender<RecyclerJob>,
}

/// Wakes the WAL thread for the appends that were [queued](super::Group::queue_append). It keeps nothing open.
pub(crate) struct WalWaker(pub(super) mpsc::WeakSender<()>);

impl WalWaker {
    pub(crate) fn wake(&self) {
        if let Some(wakeups) = self.0.upgrade() {
            let _ = wakeups.try_send(());
        }
    }
}

/// Operation for the WAL thread, with the callback that gets its result.
pub(super) struct WalOp {
    pub(super) body: WalOpBody,
    pub(super) done: Done,
}

pub(super) enum WalOpBody {
    Append(AppendOp),
    /// WAL record that belongs to a group or, with `None`, to the data directory as a whole.
    Record(Option<GroupId>, Record),
    Close,
    Fail(io::Error),
}

/// Entries of one append, encoded as one record.
pub(super) struct AppendOp {
    pub(super) shared: Arc<SharedGroupState>,
    pub(super) first: u64,
    pub(super) end: u64,
    /// Term of the first entry.
    pub(super) term: u64,
    /// The first entry of each further term, unless the entries are carried forward.
    pub(super) later_terms: Vec<LogId>,
    pub(super) epoch: u32,
    /// Sequence of the retiring WAL file from which the entries are copied; `None` for new entries.
    pub(super) carried_from: Option<u64>,
    pub(super) parts: Vec<Bytes>,
    pub(super) len: u64,
    /// Position of each entry within the record, in bytes.
    pub(super) entry_positions: Vec<u64>,
}

impl DirectoryCore {
    /// Queues an operation. If the WAL thread has exited, `done` is called with an error at once: the caller must hold
    /// no lock.
    pub(super) fn submit(&self, body: WalOpBody, done: Done) {
        if let Err(rejected) = self.try_submit(body, done) {
            rejected.fail();
        }
    }

    /// Queues an operation, or returns it, to be failed once the caller has released its locks.
    pub(super) fn try_submit(&self, body: WalOpBody, done: Done) -> Result<(), RejectedOp> {
        self.try_queue(body, done)?;
        // A full channel means that the thread is woken already.
        let _ = self.wal_wakeups.try_send(());
        Ok(())
    }

    /// Like [`try_submit`](Self::try_submit), but the operation waits until something wakes the WAL thread.
    pub(super) fn try_queue(&self, body: WalOpBody, done: Done) -> Result<(), RejectedOp> {
        self.wal_ops.send(WalOp { body, done }).map_err(|mpsc::error::SendError(op)| RejectedOp {
            done: op.done,
            error: self.context.failure().unwrap_or_else(closed_error),
        })
    }

    /// Queues a record at once, and returns a future that resolves when it is durable. The caller may hold a lock.
    pub(super) fn write_record(
        &self,
        group: Option<GroupId>,
        record: Record,
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let (done, wait) = completion_channel();
        self.submit(WalOpBody::Record(group, record), done);
        async { wait.await.unwrap_or_else(|_| Err(closed_error())) }
    }
}

/// Operation that could not be queued, since the WAL thread has exited.
pub(super) struct RejectedOp {
    done: Done,
    error: io::Error,
}

impl RejectedOp {
    pub(super) fn fail(self) {
        (self.done)(Err(self.error));
    }
}
