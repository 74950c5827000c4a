//! Queues from the handles of a data directory to its threads: the WAL thread, the readers and the recycler.
//!
//! The WAL thread writes the write-ahead log. The recycler *retires* a full WAL file: it moves the entries that are
//! still needed elsewhere, so that the file can be used again. WAL files are identified by a *sequence* number.

use super::{
    Done, LogId,
    common::Common,
    entry::Owner,
    io::{closed, waiter},
    reader::Readers,
    record::Record,
    state::Shared,
};
use crate::GroupId;
use bytes::Bytes;
use std::{io, sync::Arc};
use tokio::sync::{mpsc, oneshot};

/// Senders to the threads of a data directory, shared by its handles. The threads exit when the last handle is dropped.
pub(super) struct Core {
    pub(super) common: Arc<Common>,
    /// Queue of the WAL thread. It needs no bound of its own, because proposers hold permits from a byte budget for all
    /// that is in it.
    pub(super) ops: mpsc::UnboundedSender<Op>,
    pub(super) readers: Readers,
    pub(super) jobs: mpsc::UnboundedSender<Job>,
}

/// Operation for the WAL thread, with the callback that gets its result.
pub(super) struct Op {
    pub(super) body: Body,
    pub(super) done: Done,
}

pub(super) enum Body {
    Append(Append),
    /// WAL record that belongs to a group or, with `None`, to the data directory as a whole.
    Record(Option<GroupId>, Record),
    Close,
    Fail(io::Error),
}

/// Entries of one append, encoded as one record.
pub(super) struct Append {
    pub(super) shared: Arc<Shared>,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) epoch: u32,
    /// Sequence of the retiring WAL file from which the entries are copied; `None` for new entries.
    pub(super) carried_from: Option<u64>,
    pub(super) parts: Vec<Bytes>,
    pub(super) len: u64,
    /// Position of each entry within the record, in bytes.
    pub(super) at: Vec<u64>,
}

/// Job of the recycler thread.
pub(super) enum Job {
    /// Retires WAL files up to and including this sequence.
    Retire(u64),
    /// Writes the checkpoint (snapshot) that was installed at this entry to checkpoint files. The WAL record of that
    /// install is durable; a later install may already be queued.
    Installed(Arc<Shared>, LogId),
    /// Deletes segments below both the log start and this purge point (the last entry that Raft has dropped). The purge
    /// is durable.
    Purged(Arc<Shared>, LogId),
    /// Deletes the files of a replica whose removal or replacement is durable.
    Forgotten(Owner),
    /// Creates a zero-filled spare file for the WAL to continue in, unless a spare is ready.
    Spare,
    /// Signals when all earlier jobs are done.
    Barrier(oneshot::Sender<()>),
}

impl Core {
    /// Queues an operation. If the WAL thread has exited, `done` is called with an error at once: the caller must hold
    /// no lock.
    pub(super) fn submit(&self, body: Body, done: Done) {
        if let Err(refused) = self.queue(body, done) {
            refused.answer();
        }
    }

    /// Queues an operation, or returns it, to be failed once the caller has released its locks.
    pub(super) fn queue(&self, body: Body, done: Done) -> Result<(), Refused> {
        self.ops.send(Op { body, done }).map_err(|mpsc::error::SendError(op)| Refused {
            done: op.done,
            error: self.common.failure().unwrap_or_else(closed),
        })
    }

    /// Queues a record at once, and returns a future that resolves when it is durable. The caller may hold a lock.
    pub(super) fn write(&self, group: Option<GroupId>, record: Record) -> impl Future<Output = io::Result<()>> + use<> {
        let (done, wait) = waiter();
        self.submit(Body::Record(group, record), done);
        async { wait.await.unwrap_or_else(|_| Err(closed())) }
    }
}

/// Operation that could not be queued, since the WAL thread has exited.
pub(super) struct Refused {
    done: Done,
    error: io::Error,
}

impl Refused {
    pub(super) fn answer(self) {
        (self.done)(Err(self.error));
    }
}
