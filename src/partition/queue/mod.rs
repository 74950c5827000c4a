//! Work queues of a partition: the leader's state beside the replicated cursors, and the requests to that leader.
//!
//! A queue's *cursor* holds the replicated states of its records. Mode `any` keeps no order; the other modes are
//! *ordered*. An `owner` is the id of a worker's connection. A record that the queue has *given up* on is *dead*, and
//! is copied to a dead-letter topic.
//!
//! ```text
//!  Acquire ─▶ lease table (one term) ─▶ records                         mode any: no entry
//!                    │ other modes: an entry first, so that the next leader knows the lease too
//!  Settle, expiry ───┴─▶ one entry per turn ─▶ cursor (record states) ─▶ responses, watches
//! ```
//! The only way to wait for records is a [`Watch`]: a notification that some are available, after which the worker asks
//! again. A watch that is not notified ends at its deadline, with the term, or when it is dropped.

mod describe;
mod keys;
mod leading;
mod leases;
mod tables;
#[cfg(test)]
mod tests;

pub(super) use leading::{Pending, Queues, Undone};
pub(crate) use tables::{Packed, Tables, time_in};

use super::{
    Handle, Unavailable, handle,
    machine::{Attach, Burial, Change, Dying, Step, Steps},
};
use crate::{
    api::{Lease, QueuePartition, Standing, Verdict},
    runtime::ReplySlot,
    types::QueueSpec,
};
use highwater_raft::machine::Command;
use tokio::time::Instant;

/// The channel through which the leader responds to a request.
pub(super) type Slot<T> = ReplySlot<Result<T, Unavailable>>;

/// Messages about queues to the partition's actor.
#[derive(Debug)]
pub(super) enum Request {
    /// Announces the topic's queues as of metadata `version`, so that the leader attaches and detaches queues to match.
    Wanted {
        queues: Vec<Attach>,
        version: u64,
    },
    Acquire {
        queue: u64,
        owner: u64,
        records_max: usize,
        has_learnt: bool,
        slot: Slot<Grant>,
    },
    /// Supplies the key hashes of the records from `first` on.
    Learn {
        queue: u64,
        first: u64,
        keys: Vec<Option<u64>>,
    },
    Watch(WatchRequest),
    Unwatch {
        queue: u64,
        token: u64,
    },
    Settle {
        queue: u64,
        owner: u64,
        settled: Vec<(Lease, Verdict)>,
        slot: Slot<Vec<Standing>>,
    },
    Renew {
        queue: u64,
        owner: u64,
        leases: Vec<Lease>,
        slot: Slot<Vec<Standing>>,
    },
    /// Reports that a worker's connection has closed.
    Forsake {
        owner: u64,
    },
    Describe {
        queue: u64,
        record: Option<u64>,
        with_settled: bool,
        slot: Slot<QueuePartition>,
    },
    NextDying(Slot<Option<Burying>>),
    Stuck {
        queue: u64,
        why: String,
    },
    /// Proposes a command, and responds with the number of a queue's records that changed state once the command is
    /// applied.
    Enter(Command, Slot<u64>),
    /// Expires the records below offset `end`, which have outlived the queue's time to live.
    Expire {
        queue: u64,
        end: u64,
    },
}

/// A record that is to be copied to a dead-letter topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Burying {
    /// The id of the queue that gave up on the record.
    pub queue: u64,
    /// The record's offset and failed attempts, and its ordinal among the queue's dead records.
    pub dying: Dying,
    /// The producer that writes the queue's dead letters, and its destination; `None` before the queue's first dead
    /// record.
    pub burial: Option<Burial>,
}

/// A request to be notified when records are available.
#[derive(Debug)]
pub(super) struct WatchRequest {
    pub(super) queue: u64,
    pub(super) owner: u64,
    pub(super) token: u64,
    pub(super) until: Instant,
    pub(super) slot: Slot<bool>,
}

/// Records leased to a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The time the worker may hold the records without renewing, in milliseconds.
    pub lease_ms: u64,
    /// Whether the queue keeps an order, so that the worker must stop processing a record whose lease it could not
    /// renew.
    pub is_ordered: bool,
    /// The leases, each on a range of records, in offset order.
    pub given: Vec<Lease>,
    /// The offset from which the leader needs record keys ([`Handle::supply_keys`]) before it can deliver more.
    pub keys_from: Option<u64>,
}

/// A pending notification that records are available; cancelled on drop.
#[must_use = "a dropped watch is cancelled"]
pub struct Watch {
    handle: Handle,
    queue: u64,
    token: u64,
    answer: futures_util::future::BoxFuture<'static, Result<bool, Unavailable>>,
}

impl Watch {
    /// Resolves to `true` when records are available (other workers may take them first), or to `false` at the watch's
    /// deadline.
    pub async fn notified(&mut self) -> Result<bool, Unavailable> {
        (&mut self.answer).await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.handle.ask_queue(Request::Unwatch { queue: self.queue, token: self.token });
    }
}

impl Handle {
    fn ask_queue(&self, request: Request) {
        self.send(handle::Request::Queue(request));
    }

    async fn answer_of<T: Send + 'static>(&self, request: impl FnOnce(Slot<T>) -> Request) -> Result<T, Unavailable> {
        self.ask(|slot| handle::Request::Queue(request(slot))).await
    }

    /// Notifies the leader which queues the topic has as of metadata `version`.
    pub(crate) fn want_queues(&self, queues: impl Iterator<Item = QueueSpec>, version: u64) {
        let queues: Vec<_> = queues.map(|queue| Attach::from(&queue)).collect();
        if !queues.is_empty() || self.unsettled().is_some() {
            self.ask_queue(Request::Wanted { queues, version });
        }
    }

    /// Leases available records to a connection without waiting for more. In mode `keyed`, if few records with known
    /// keys are left, the grant asks for more keys instead (`keys_from`), unless the caller has just supplied some
    /// (`keys_supplied`).
    pub async fn acquire(
        &self,
        queue: u64,
        owner: u64,
        records_max: usize,
        has_learnt: bool,
    ) -> Result<Grant, Unavailable> {
        self.answer_of(|slot| Request::Acquire { queue, owner, records_max, has_learnt, slot }).await
    }

    /// Gives the leader the key hashes of the records from `first` on.
    pub fn learn(&self, queue: u64, first: u64, keys: Vec<Option<u64>>) {
        self.ask_queue(Request::Learn { queue, first, keys });
    }

    /// Registers for a notification when records are available. `token` must be unique on the node.
    pub fn watch(&self, queue: u64, owner: u64, token: u64, until: Instant) -> Watch {
        let (slot, answer) = ReplySlot::channel();
        self.ask_queue(Request::Watch(WatchRequest { queue, owner, token, until, slot }));
        Watch { handle: self.clone(), queue, token, answer: Box::pin(answer) }
    }

    /// Submits a worker's verdicts (accept, reject, …) on its leases, and resolves to the result for each lease. The
    /// request is sent before the future is first polled.
    pub fn settle(
        &self,
        queue: u64,
        owner: u64,
        settled: Vec<(Lease, Verdict)>,
    ) -> impl Future<Output = Result<Vec<Standing>, Unavailable>> + Send + use<> {
        let (slot, answer) = ReplySlot::channel();
        self.ask_queue(Request::Settle { queue, owner, settled, slot });
        answer
    }

    /// Renews a worker's leases.
    pub async fn renew(&self, queue: u64, owner: u64, leases: Vec<Lease>) -> Result<Vec<Standing>, Unavailable> {
        self.answer_of(|slot| Request::Renew { queue, owner, leases, slot }).await
    }

    /// Reports a closed connection. In mode `any` its records are released at once; in the ordered modes, when their
    /// leases expire.
    pub fn forsake(&self, owner: u64) {
        self.ask_queue(Request::Forsake { owner });
    }

    /// Returns the next record to copy to a dead-letter topic. Queues for which `report_dead_letter_failure` reported a
    /// failure to copy come last.
    pub(crate) async fn next_dying(&self) -> Result<Option<Burying>, Unavailable> {
        self.answer_of(Request::NextDying).await
    }

    /// Records why copying a queue's dead records to its dead-letter topic has failed.
    pub(crate) fn stuck(&self, queue: u64, why: String) {
        self.ask_queue(Request::Stuck { queue, why });
    }

    /// Expires the records below `end` that no worker holds.
    pub(crate) fn expire(&self, queue: u64, end: u64) {
        self.ask_queue(Request::Expire { queue, end });
    }

    /// Proposes a command and waits until it is applied. Returns how many records of a queue changed state.
    pub(crate) async fn enter(&self, command: Command) -> Result<u64, Unavailable> {
        self.answer_of(|slot| Request::Enter(command, slot)).await
    }

    /// Removes the records in the offset ranges `first .. end` from a queue, at an operator's request. With `cancel`,
    /// records that are already given up stay. Returns how many records were removed.
    pub async fn purge(&self, queue: u64, records: &[(u64, u64)], cancel: bool) -> Result<u64, Unavailable> {
        let change = || if cancel { Change::Cancel } else { Change::Purge };
        let step = |(first, end): &(u64, u64)| Step { first: *first, end: *end, change: change() };
        self.enter(Steps { queue, steps: records.iter().map(step).collect() }.command()).await
    }

    /// Describes a queue's state and, optionally, one record's.
    pub async fn describe_queue(
        &self,
        queue: u64,
        record: Option<u64>,
        with_settled: bool,
    ) -> Result<QueuePartition, Unavailable> {
        self.answer_of(|slot| Request::Describe { queue, record, with_settled, slot }).await
    }
}
