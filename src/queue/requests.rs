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
mod leader;
mod leases;
mod tables;
#[cfg(test)]
mod tests;

pub(super) use leader::{LeaderQueues, PendingProposal, Rollback};
pub(crate) use tables::{LeasedRecordsToSend, RecordTableCache, parse_time_header};

use super::{
    Handle, Unavailable, handle,
    machine::{AttachQueue, DeadLetterProducer, PendingDeadLetter, RangeUpdate, RecordChange, UpdateRecords},
};
use crate::{
    api::{Lease, QueuePartition, SettleResult, Verdict},
    runtime::ReplySlot,
    types::QueueSpec,
};
use highwater_raft::machine::Command;
use tokio::time::Instant;

/// The channel through which the leader responds to a request.
pub(super) type QueueReplySlot<T> = ReplySlot<Result<T, Unavailable>>;

/// Messages about queues to the partition's actor.
#[derive(Debug)]
pub(super) enum Request {
    /// Announces the topic's queues as of metadata `version`, so that the leader attaches and detaches queues to match.
    Reconcile {
        queues: Vec<AttachQueue>,
        version: u64,
    },
    Acquire {
        queue: u64,
        owner: u64,
        records_max: usize,
        keys_supplied: bool,
        slot: QueueReplySlot<LeaseGrant>,
    },
    /// Supplies the key hashes of the records from `first` on.
    SupplyKeys {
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
        slot: QueueReplySlot<Vec<SettleResult>>,
    },
    Renew {
        queue: u64,
        owner: u64,
        leases: Vec<Lease>,
        slot: QueueReplySlot<Vec<SettleResult>>,
    },
    /// Reports that a worker's connection has closed.
    Disconnect {
        owner: u64,
    },
    Describe {
        queue: u64,
        record: Option<u64>,
        with_settled: bool,
        slot: QueueReplySlot<QueuePartition>,
    },
    NextDeadLetter(QueueReplySlot<Option<DeadLetterTask>>),
    DeadLetterFailed {
        queue: u64,
        reason: String,
    },
    /// Proposes a command, and responds with the number of a queue's records that changed state once the command is
    /// applied.
    Propose(Command, QueueReplySlot<u64>),
    /// Expires the records below offset `end`, which have outlived the queue's time to live.
    Expire {
        queue: u64,
        end: u64,
    },
}

/// A record that is to be copied to a dead-letter topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterTask {
    /// The id of the queue that gave up on the record.
    pub queue: u64,
    /// The record's offset and failed attempts, and its ordinal among the queue's dead records.
    pub record: PendingDeadLetter,
    /// The producer that writes the queue's dead letters, and its destination; `None` before the queue's first dead
    /// record.
    pub producer: Option<DeadLetterProducer>,
}

/// A request to be notified when records are available.
#[derive(Debug)]
pub(super) struct WatchRequest {
    pub(super) queue: u64,
    pub(super) owner: u64,
    pub(super) token: u64,
    pub(super) until: Instant,
    pub(super) slot: QueueReplySlot<bool>,
}

/// Records leased to a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The time the worker may hold the records without renewing, in milliseconds.
    pub lease_ms: u64,
    /// Whether the queue keeps an order, so that the worker must stop processing a record whose lease it could not
    /// renew.
    pub is_ordered: bool,
    /// The leases, each on a range of records, in offset order.
    pub leases: Vec<Lease>,
    /// The offset from which the leader needs record keys ([`Handle::supply_record_key_hashes`]) before it can deliver
    /// more.
    pub keys_from: Option<u64>,
}

/// A pending notification that records are available; cancelled on drop.
#[must_use = "dropping a `Watch` cancels its notification that records are available"]
pub struct Watch {
    handle: Handle,
    queue: u64,
    token: u64,
    response: futures_util::future::BoxFuture<'static, Result<bool, Unavailable>>,
}

impl Watch {
    /// Resolves to `true` when records are available (other workers may take them first), or to `false` at the watch's
    /// deadline.
    pub async fn notified(&mut self) -> Result<bool, Unavailable> {
        (&mut self.response).await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.handle.send_queue_request(Request::Unwatch { queue: self.queue, token: self.token });
    }
}

impl Handle {
    fn send_queue_request(&self, request: Request) {
        self.send(handle::Request::Queue(request));
    }

    async fn call_queue<T: Send + 'static>(
        &self,
        request: impl FnOnce(QueueReplySlot<T>) -> Request,
    ) -> Result<T, Unavailable> {
        self.call(|slot| handle::Request::Queue(request(slot))).await
    }

    /// Notifies the leader which queues the topic has as of metadata `version`.
    pub(crate) fn reconcile_queues(&self, queues: impl Iterator<Item = QueueSpec>, version: u64) {
        let queues: Vec<_> = queues.map(|queue| AttachQueue::from(&queue)).collect();
        if !queues.is_empty() || self.first_unsettled_offset().is_some() {
            self.send_queue_request(Request::Reconcile { queues, version });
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
        keys_supplied: bool,
    ) -> Result<LeaseGrant, Unavailable> {
        self.call_queue(|slot| Request::Acquire { queue, owner, records_max, keys_supplied, slot }).await
    }

    /// Gives the leader the key hashes of the records from `first` on.
    pub fn supply_record_key_hashes(&self, queue: u64, first: u64, keys: Vec<Option<u64>>) {
        self.send_queue_request(Request::SupplyKeys { queue, first, keys });
    }

    /// Registers for a notification when records are available. `token` must be unique on the node.
    pub fn watch(&self, queue: u64, owner: u64, token: u64, until: Instant) -> Watch {
        let (slot, response) = ReplySlot::channel();
        self.send_queue_request(Request::Watch(WatchRequest { queue, owner, token, until, slot }));
        Watch { handle: self.clone(), queue, token, response: Box::pin(response) }
    }

    /// Submits a worker's verdicts (accept, reject, …) on its leases, and resolves to the result for each lease. The
    /// request is sent before the future is first polled.
    pub fn settle(
        &self,
        queue: u64,
        owner: u64,
        settled: Vec<(Lease, Verdict)>,
    ) -> impl Future<Output = Result<Vec<SettleResult>, Unavailable>> + Send + use<> {
        let (slot, response) = ReplySlot::channel();
        self.send_queue_request(Request::Settle { queue, owner, settled, slot });
        response
    }

    /// Renews a worker's leases.
    pub async fn renew(&self, queue: u64, owner: u64, leases: Vec<Lease>) -> Result<Vec<SettleResult>, Unavailable> {
        self.call_queue(|slot| Request::Renew { queue, owner, leases, slot }).await
    }

    /// Reports a closed connection. In mode `any` its records are released at once; in the ordered modes, when their
    /// leases expire.
    pub fn report_disconnect(&self, owner: u64) {
        self.send_queue_request(Request::Disconnect { owner });
    }

    /// Returns the next record to copy to a dead-letter topic. Queues for which `report_dead_letter_failure` reported a
    /// failure to copy come last.
    pub(crate) async fn next_dead_letter(&self) -> Result<Option<DeadLetterTask>, Unavailable> {
        self.call_queue(Request::NextDeadLetter).await
    }

    /// Records why copying a queue's dead records to its dead-letter topic has failed.
    pub(crate) fn report_dead_letter_failure(&self, queue: u64, reason: String) {
        self.send_queue_request(Request::DeadLetterFailed { queue, reason });
    }

    /// Expires the records below `end` that no worker holds.
    pub(crate) fn expire_records(&self, queue: u64, end: u64) {
        self.send_queue_request(Request::Expire { queue, end });
    }

    /// Proposes a command and waits until it is applied. Returns how many records of a queue changed state.
    pub(crate) async fn propose_and_wait(&self, command: Command) -> Result<u64, Unavailable> {
        self.call_queue(|slot| Request::Propose(command, slot)).await
    }

    /// Removes the records in the offset ranges `first .. end` from a queue, at an operator's request. With `cancel`,
    /// records that are already given up stay. Returns how many records were removed.
    pub async fn purge(&self, queue: u64, records: &[(u64, u64)], cancel: bool) -> Result<u64, Unavailable> {
        let change = || if cancel { RecordChange::Cancel } else { RecordChange::Purge };
        let update = |(first, end): &(u64, u64)| RangeUpdate { first: *first, end: *end, change: change() };
        self.propose_and_wait(UpdateRecords { queue, updates: records.iter().map(update).collect() }.command()).await
    }

    /// Describes a queue's state and, optionally, one record's.
    pub async fn describe_queue(
        &self,
        queue: u64,
        record: Option<u64>,
        with_settled: bool,
    ) -> Result<QueuePartition, Unavailable> {
        self.call_queue(|slot| Request::Describe { queue, record, with_settled, slot }).await
    }
}
