//! Queues from the handles of a data directory to its threads: the WAL thread, the readers and the recycler.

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

/// Senders to the threads of a data directory, shared by its handles. The threads end when the last handle is dropped.
pub(super) struct Core {
    pub(super) common: Arc<Common>,
    /// Queue of the WAL thread. Unbounded: proposers hold byte permits for all that is in it.
    pub(super) ops: mpsc::UnboundedSender<Op>,
    pub(super) readers: Readers,
    pub(super) jobs: mpsc::UnboundedSender<Job>,
}

/// Operation for the WAL thread.
pub(super) struct Op {
    pub(super) body: Body,
    pub(super) done: Done,
}

pub(super) enum Body {
    Append(Append),
    /// Record of a group or, with `None`, of the directory as a whole.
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
    /// Writes the checkpoint installed at this entry into files. Its install record is durable; a later install may already be queued.
    Installed(Arc<Shared>, LogId),
    /// Deletes segments below both the log start and this purge point, whose record is durable.
    Purged(Arc<Shared>, LogId),
    /// Deletes the files of a replica that was removed or replaced, durably.
    Forgotten(Owner),
    /// Makes a zero-filled WAL file, unless one is ready.
    Spare,
    /// Answers when all earlier jobs are done.
    Barrier(oneshot::Sender<()>),
}

impl Core {
    /// Queues an operation. If the WAL thread has ended, `done` is called with an error at once: the caller must hold no lock.
    pub(super) fn submit(&self, body: Body, done: Done) {
        if let Err(refused) = self.queue(body, done) {
            refused.answer();
        }
    }

    /// Queues an operation, or returns it, to be answered once the caller has released its locks.
    pub(super) fn queue(&self, body: Body, done: Done) -> Result<(), Refused> {
        self.ops.send(Op { body, done }).map_err(|mpsc::error::SendError(op)| Refused {
            done: op.done,
            error: self.common.failure().unwrap_or_else(closed),
        })
    }

    /// Queues a record and waits until it is durable.
    pub(super) async fn write(&self, group: Option<GroupId>, record: Record) -> io::Result<()> {
        let (done, wait) = waiter();
        self.submit(Body::Record(group, record), done);
        wait.await.unwrap_or_else(|_| Err(closed()))
    }
}

/// Operation that could not be queued, since the WAL thread has ended.
pub(super) struct Refused {
    done: Done,
    error: io::Error,
}

impl Refused {
    pub(super) fn answer(self) {
        (self.done)(Err(self.error));
    }
}
