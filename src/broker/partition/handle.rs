//! The handle through which client sessions use a partition. Watermarks and the tail cache are read directly;
//! everything else is a message to the partition's actor.
//!
//! The *watermarks* are the published log start, high watermark, epoch and role. The *tail cache* holds the newest
//! batches in memory. A *waiter* is a fetch that is parked until the high watermark rises. A *turn* is one pass of the
//! actor over its pending messages. A record is *settled* once it has left a work queue: accepted, dead-lettered,
//! expired or purged.

use super::{
    actor::PartitionLogic,
    archive::Bucket,
    error::{FetchError, ProduceError, Unavailable},
    machine,
    restore::{PendingRestore, RestoreStep},
    serve,
    tail::{TailBudget, TailCache},
    watermarks::{AtomicWatermarks, Role, Watermarks},
};
use crate::{
    compaction::Inspection,
    metrics::Metrics,
    partition::{Waiter, WakeAt},
    queue,
    replica::{self, ActorAddress, ReplicaHandle, ReplicaIdentity},
    runtime::{BytePermit, Delays, Env, ReplySlot},
    transaction::machine::{AbortedIndex, OpenTransaction},
};
use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_protocol::{
    batch::{Batch, Producer},
    types::{AckLevel, AppendTimes, Position, ProducerId, TopicPartition},
};
use highwater_raft::{GroupId, ReplicaId, group::TransferError, log::Directory, machine::Command};
use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};
use tokio::sync::Notify;

/// A handle to this node's replica of a partition. Clones refer to the same replica, and may be used from any thread.
#[derive(Clone)]
pub struct Handle(Arc<SharedPartitionState>);

/// The resources that a node gives to each of its partition replicas. Clones refer to the same resources.
#[derive(Clone)]
pub struct PartitionContext {
    /// The node's source of time and randomness, and its spawner of tasks.
    pub env: Env,
    /// The data directory that holds the logs.
    pub directory: Directory,
    /// The node's metrics.
    pub metrics: Metrics,
    /// The memory budget that the tail caches of all partitions share.
    pub tail_budget: TailBudget,
    /// The objects of tiered topics, if the node has a bucket.
    pub bucket: Option<Arc<dyn Bucket>>,
}

/// State shared by the handle and the actor.
pub(crate) struct SharedPartitionState {
    pub(super) partition: TopicPartition,
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) watermarks: AtomicWatermarks,
    pub(super) tail: TailCache,
    /// What the periodic checks of compaction have learnt.
    pub(crate) compaction_checks: parking_lot::Mutex<crate::compaction::Checks>,
    pub(super) address: ActorAddress<Request>,
    pub(crate) raft: OnceLock<highwater_raft::group::Group>,
    /// The lowest offset that some work queue of the partition has not settled; [`NO_QUEUE`] without queues.
    pub(super) first_unsettled: AtomicU64,
    /// The number of dead letters and due records that are not in their target topics yet.
    pub(super) pending_forwards: AtomicU64,
    /// Notified when further records become pending.
    pub(super) forwarding_signal: Arc<Notify>,
    /// The leader's timestamp on the last applied entry, in milliseconds since 1970.
    pub(super) timestamp_ms: AtomicU64,
    /// The index of aborted transactions; published before the last stable offset.
    pub(super) aborted: ArcSwap<AbortedIndex>,
    /// The state of mirroring, once there is any; published before the watermarks.
    pub(super) mirror: ArcSwapOption<machine::MirrorProgress>,
    /// The log start at the source of a mirror, as far as this replica has seen it as a leader.
    pub(super) source_log_start: AtomicU64,
    /// The state of tiered storage, once there is any; published before the local start.
    pub(super) archive: ArcSwapOption<machine::archive::Archive>,
    /// When copied records were first appended; published before the watermarks.
    pub(super) append_times: ArcSwap<AppendTimes>,
    /// The offset below which reads are served from objects; published before the watermarks.
    pub(super) local_start: AtomicU64,
    pub(super) bucket: Option<Arc<dyn Bucket>>,
    pub(super) searched: super::transactions::Searches,
    pub(super) has_open_transactions: AtomicBool,
    /// The offset below which the records are compacted; published before the index of aborted transactions.
    pub(crate) compacted_end: AtomicU64,
    pub(crate) age_searches: crate::compaction::AgeSearches,
    pub(crate) expiry_times: crate::queue::ExpiryTimes,
    /// The first unsettled offset of each queue in the bucket, as far as this replica has saved it as a leader.
    pub(crate) saved_queue_starts: ArcSwapOption<std::collections::BTreeMap<u64, u64>>,
    /// Whether the topic is known not to be in the middle of a restore.
    is_open_to_clients: AtomicBool,
}

/// The value of `first_unsettled` for a partition without queues.
pub(super) const NO_QUEUE: u64 = u64::MAX;

/// A produce request: batches for the leader to append.
#[derive(Debug)]
pub struct Produce {
    /// The acknowledgement level at which the response is sent.
    pub ack: AckLevel,
    /// The batches to append, in order. They go into one Raft entry, as far as the size limit of an entry allows.
    pub batches: Vec<Batch>,
    /// The batches' share of the node's memory budget for produce requests, held until all batches have their outcomes.
    pub permit: BytePermit,
    /// The channel for the response, used once for all batches: it gets the first rejection, or else the first batch's
    /// offset.
    pub slot: ReplySlot<Result<Produced, ProduceError>>,
}

/// The acknowledgement of a produce: the batches are as durable as `level` says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Produced {
    /// The offset of the first record; `None` at acknowledgement levels below `quorum`, which respond before offsets
    /// are assigned.
    pub base_offset: Option<u64>,
    /// The leader's epoch.
    pub leader_epoch: u64,
    /// The acknowledgement level reached.
    pub level: AckLevel,
    /// The number of replicas guaranteed to have the batches on disk.
    pub quorum: u32,
    /// The number of voters in the partition's Raft group.
    pub voters: u32,
    /// Whether all batches were in the log already.
    pub duplicate: bool,
}

impl From<Produced> for highwater_protocol::api::Produced {
    fn from(Produced { base_offset, leader_epoch, level, quorum, voters, duplicate }: Produced) -> Self {
        Self { base_offset, leader_epoch, level, quorum, voters, duplicate, throttled_ms: 0 }
    }
}

/// A fetch's request to be woken when the high watermark reaches a given point.
#[derive(Debug)]
pub struct ParkRequest {
    /// The offset or byte count that the high watermark must reach.
    pub wake_at: WakeAt,
    /// The epoch that the session saw in the watermarks. If the replica's epoch differs by now, the waiter is woken at
    /// once.
    pub epoch: u64,
    /// All the watermarks that the reader saw, for a waiter without a deadline, which must miss no change. If they
    /// differ by now, the waiter is woken at once.
    pub seen: Option<Box<Watermarks>>,
    /// The waiter to wake.
    pub waiter: Waiter,
}

/// A record batch ready to be sent to a consumer. Its bytes are `prefix` followed by `rest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedBatch {
    /// Offset of the batch's first record.
    pub base_offset: u64,
    /// The offset after the batch's last record.
    pub end_offset: u64,
    /// The batch's highest record timestamp, in milliseconds since 1970.
    pub max_timestamp: i64,
    /// When the batch was appended, in milliseconds since 1970; `u64::MAX` if that is unknown.
    pub appended_ms: u64,
    /// The first bytes of the batch: base offset, length and leader epoch.
    pub prefix: Bytes,
    /// The rest of the batch, shared with the log.
    pub rest: Bytes,
}

impl ServedBatch {
    /// Returns the batch's size in bytes.
    pub fn bytes_len(&self) -> usize {
        self.prefix.len() + self.rest.len()
    }

    /// The number of records in the batch.
    pub fn record_count(&self) -> u64 {
        self.end_offset - self.base_offset
    }
}

/// The result of a read.
pub enum ReadResult {
    /// Batches from memory; never empty.
    Cached(Vec<ServedBatch>),
    /// A read from disk, which resolves to at least one batch.
    FromDisk(BoxFuture<'static, Result<Vec<ServedBatch>, FetchError>>),
    /// The offset is the high watermark: the reader has to wait for new records.
    Empty,
    /// The read is rejected: the offset is outside the log, or this replica does not serve now.
    Rejected(FetchError),
}

/// The offset that a `Position` (earliest, latest, an offset or a time) resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedOffset {
    /// The resolved offset; the high watermark if no record is at or after the requested time.
    pub offset: u64,
    /// The leader's epoch.
    pub leader_epoch: u64,
}

/// Messages to the partition's actor.
#[derive(Debug)]
pub(crate) enum Request {
    Produce(Produce),
    /// Checks deduplication ids, and then appends their batch or assigns them.
    UseIds(Box<super::IdRequest>),
    Restore(RestoreStep, PendingRestore),
    Park(ParkRequest),
    Unpark {
        token: u64,
    },
    Barrier(ReplySlot<Result<(), Unavailable>>),
    /// Sets whether this leader has lost its quorum: most replicas are damaged, and no majority responds.
    SetQuorumLost(bool),
    /// A request about a work queue; see `queue/`.
    Queue(queue::Request),
    /// Asks for the offset at which a leader epoch ended.
    EndOfEpoch(u64, ReplySlot<Result<Option<(u64, u64)>, Unavailable>>),
    /// Asks for the idempotent producers that the partition remembers.
    ListProducers(ReplySlot<Result<Vec<(Producer, u64)>, Unavailable>>),
    /// Asks for the open transaction of one producer, or for all.
    ListTransactions(Option<ProducerId>, ReplySlot<Result<Vec<OpenTransaction>, Unavailable>>),
    /// Proposes a command, and responds with the machine's reply. After an error it may still take effect.
    Execute(Command, ReplySlot<Result<machine::Reply, Unavailable>>),
    /// Reads the machine, in any role.
    Inspect(Inspection),
    /// Proposes a command for which no request waits, such as a trim by retention.
    Propose(Command),
    /// Changes the window of the deduplication ids, if there are any.
    SetDedupWindow(machine::DedupWindow),
    /// Expires idle producers, if there are any and the partition has more than `limits::PRODUCERS_KEPT` producers.
    ExpireProducers(machine::ExpireProducers),
    /// Makes the turn panic, for tests of failure handling.
    #[cfg(any(test, feature = "testing"))]
    Panic,
}

impl Handle {
    pub(crate) fn shared(&self) -> &SharedPartitionState {
        &self.0
    }

    pub(super) fn send(&self, request: Request) {
        self.0.address.send(request);
    }

    /// Sends a request that only a leader serves to this replica's actor, and waits for the response.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(ReplySlot<Result<T, Unavailable>>) -> Request,
    ) -> Result<T, Unavailable> {
        let (slot, response) = ReplySlot::channel();
        self.send(request(slot));
        response.await
    }

    /// Returns the lowest offset that some work queue has not settled, as far as this replica knows; `None` without
    /// queues.
    pub fn first_unsettled_offset(&self) -> Option<u64> {
        Some(self.0.first_unsettled.load(Relaxed)).filter(|offset| *offset != NO_QUEUE)
    }

    /// Whether the partition has dead letters or due records that are not in their target topics yet.
    pub fn has_pending_forwards(&self) -> bool {
        self.0.pending_forwards.load(Relaxed) > 0
    }

    /// Returns the signal that is notified when further records are to be forwarded.
    pub(crate) fn forwarding_signal(&self) -> Arc<Notify> {
        self.0.forwarding_signal.clone()
    }

    pub(crate) fn send_to_queues(&self, request: queue::Request) {
        self.send(Request::Queue(request));
    }

    /// The time with which a leader stamped the last applied entry, in milliseconds since 1970. It never goes back.
    pub fn last_applied_timestamp_ms(&self) -> u64 {
        self.0.timestamp_ms.load(Relaxed)
    }

    /// Returns when restored and mirrored records were appended to their first log.
    pub fn append_times(&self) -> Arc<AppendTimes> {
        self.0.append_times.load_full()
    }

    /// Whether [`open_to_clients`](Self::open_to_clients) was called.
    pub(crate) fn is_open_to_clients(&self) -> bool {
        self.0.is_open_to_clients.load(Relaxed)
    }

    /// Records that the topic is not being restored, so that later requests need not check its settings.
    pub(crate) fn open_to_clients(&self) {
        self.0.is_open_to_clients.store(true, Relaxed);
    }

    /// Returns the topic and partition.
    pub fn partition(&self) -> TopicPartition {
        self.0.partition
    }

    /// The partition's Raft group.
    pub fn group(&self) -> GroupId {
        self.0.group
    }

    /// Returns `TOPIC/PARTITION`, for log messages.
    pub fn name(&self) -> String {
        self.0.raft.get().map_or_else(|| self.partition().to_string(), |raft| raft.log().name())
    }

    /// The id of the local replica.
    pub fn replica(&self) -> ReplicaId {
        self.0.replica
    }

    /// Returns the current log start, high watermark and role; never waits.
    pub fn watermarks(&self) -> Watermarks {
        self.0.watermarks.read()
    }

    /// Has this replica learn of commits promptly, since a client reads it while it follows.
    pub(crate) fn record_follower_read(&self) {
        if let Some(raft) = self.0.raft.get() {
            raft.record_follower_read();
        }
    }

    /// Appends batches; a replica that does not lead rejects them.
    pub fn produce(&self, produce: Produce) {
        self.send(Request::Produce(produce));
    }

    /// Registers a waiter to be woken once. If the high watermark is already far enough, the waiter is woken in the
    /// actor's next turn.
    pub fn park(&self, park: ParkRequest) {
        self.send(Request::Park(park));
    }

    /// Removes the waiter with this token without waking it. Does nothing if the waiter was woken already.
    pub fn unpark(&self, token: u64) {
        self.send(Request::Unpark { token });
    }
}

impl Handle {
    /// Reads batches, starting with the first that ends after `offset`: at least one, then as many as fit into
    /// `bytes_max`. A compacted or restored log may have gaps before and between them.
    pub fn read(&self, offset: u64, bytes_max: usize) -> ReadResult {
        self.read_batches(offset, bytes_max, false)
    }

    /// Like [`read`](Self::read). With `keeps_gaps`, compacted batches are not split into runs of consecutive records.
    pub(crate) fn read_batches(&self, offset: u64, bytes_max: usize, keeps_gaps: bool) -> ReadResult {
        let Watermarks { log_start: start, high_watermark: end, epoch, role, ready, leader, .. } = self.watermarks();
        if role == Role::Gone {
            return ReadResult::Rejected(FetchError::NotLeader { leader, epoch });
        }
        if !ready {
            return ReadResult::Rejected(FetchError::NotReady { epoch });
        }

        if offset < start {
            return ReadResult::Rejected(FetchError::OutOfRange { offset, log_start: start });
        }
        if offset > end {
            return ReadResult::Rejected(FetchError::AboveHighWatermark { offset, high_watermark: end });
        }
        if offset == end {
            return ReadResult::Empty;
        }

        let is_plain = offset >= self.compacted_end().max(self.evicted_end());
        let cached = is_plain.then(|| self.0.tail.read(offset, end, bytes_max)).flatten();
        match (cached, self.0.raft.get()) {
            (Some(batches), _) if keeps_gaps => ReadResult::Cached(batches),
            (Some(batches), _) => ReadResult::Cached(serve::split_at_gaps(batches, offset, bytes_max)),
            (None, Some(_)) => {
                let handle = self.clone();
                ReadResult::FromDisk(Box::pin(async move {
                    let read = handle.read_stored(epoch, offset, end, bytes_max).await;
                    let batches = read.map_err(|error| handle.unless_gone(error))?;
                    Ok(if keeps_gaps { batches } else { serve::split_at_gaps(batches, offset, bytes_max) })
                }))
            }
            (None, None) => ReadResult::Rejected(FetchError::NotReady { epoch }),
        }
    }

    /// Replaces the error of a read by `NotLeader` if the replica has stopped meanwhile: the files of a replica that
    /// has moved to another node are deleted under its readers.
    fn unless_gone(&self, error: FetchError) -> FetchError {
        match self.watermarks() {
            Watermarks { role: Role::Gone, leader, epoch, .. } => FetchError::NotLeader { leader, epoch },
            _ => error,
        }
    }

    /// Waits until a quorum has confirmed, after this call, that this replica leads, and the replica has applied all
    /// entries committed before the call. All callers in one turn of the actor share one round of messages.
    pub async fn barrier(&self) -> Result<(), Unavailable> {
        self.call(Request::Barrier).await
    }

    /// Returns the newest epoch at or below `epoch` that wrote records, and the offset at which it ended; `None` while
    /// the log is empty. Only a leader responds.
    pub async fn end_of_epoch(&self, epoch: u64) -> Result<Option<(u64, u64)>, Unavailable> {
        self.call(|slot| Request::EndOfEpoch(epoch, slot)).await
    }

    /// Returns the idempotent producers that the leader remembers, each with its last record's sequence number and the
    /// time of its last append, in milliseconds since 1970.
    pub async fn producers(&self) -> Result<Vec<(Producer, u64)>, Unavailable> {
        self.call(Request::ListProducers).await
    }

    /// Size of the partition's log on this node's disk, in bytes.
    pub async fn bytes_on_disk(&self) -> u64 {
        match self.0.raft.get() {
            Some(raft) => raft.log().bytes().await.unwrap_or(0),
            None => 0,
        }
    }

    /// Resolves a position (earliest, latest, an offset or a time) to an offset. Call [`Handle::barrier`] first if the
    /// result must not be stale.
    pub async fn resolve_position(&self, position: Position) -> Result<ResolvedOffset, FetchError> {
        let watermarks = self.watermarks();
        let offset = match position {
            Position::Earliest => watermarks.log_start,
            Position::Latest => watermarks.high_watermark,
            Position::Offset(offset) if offset < watermarks.log_start => {
                return Err(FetchError::OutOfRange { offset, log_start: watermarks.log_start });
            }
            Position::Offset(offset) if offset > watermarks.high_watermark => {
                return Err(FetchError::AboveHighWatermark { offset, high_watermark: watermarks.high_watermark });
            }
            Position::Offset(offset) => offset,
            Position::Time(timestamp) => {
                self.first_record_at(timestamp).await?.map_or(watermarks.high_watermark, |(offset, _)| offset)
            }
        };

        Ok(ResolvedOffset { offset, leader_epoch: watermarks.epoch })
    }

    /// Returns the offset and timestamp of the first record that has the largest timestamp.
    pub async fn record_with_max_timestamp(&self) -> Result<Option<(u64, i64)>, FetchError> {
        // The log can only find an entry at or after a given time, so bisect for the latest time at which it finds one.
        let mut low = 0;
        let mut high = i64::MAX;
        while low + 1 < high {
            let middle = low.midpoint(high);
            match self.find_time(0, middle).await.map_err(|error| self.unless_gone(error))? {
                Some(_) => low = middle,
                None => high = middle,
            }
        }

        // The indexes also count the deleted records of the first entry or block.
        let (mut found, mut probe) = (None, std::mem::replace(&mut low, -1));
        while low < probe {
            match self.first_record_at(probe).await? {
                Some(record) => (found, low) = (Some(record), record.1),
                None => high = probe,
            }
            probe = if high > low.saturating_add(1) { low.midpoint(high) } else { low };
        }
        Ok(found)
    }

    /// Returns the offset and timestamp of the first record whose timestamp is at least `timestamp`, as Kafka does.
    pub async fn first_record_at(&self, timestamp: i64) -> Result<Option<(u64, i64)>, FetchError> {
        let watermarks = self.watermarks();
        let mut offset = watermarks.log_start;
        while let Some(entry) = self.find_time(offset, timestamp).await.map_err(|error| self.unless_gone(error))? {
            offset = offset.max(entry);
            if offset >= watermarks.high_watermark {
                break;
            }
            let served = match self.read(offset, TIMESTAMP_SEARCH_READ_BYTES) {
                ReadResult::Cached(served) => served,
                ReadResult::FromDisk(served) => served.await?,
                ReadResult::Empty => return Ok(None),
                ReadResult::Rejected(error) => return Err(error),
            };
            for served in served {
                offset = served.end_offset;
                if served.max_timestamp >= timestamp
                    && let Some(found) = first_record_in(&served, watermarks.log_start, timestamp)
                {
                    return Ok(Some(found));
                }
            }
        }

        Ok(None)
    }

    /// Starts this node's replica on the current actor thread. `previous_watermarks` holds the last watermarks of an
    /// earlier replica that failed in this process.
    pub fn start(
        context: &PartitionContext,
        partition: TopicPartition,
        replica: ReplicaId,
        identity: ReplicaIdentity,
        previous_watermarks: Option<Watermarks>,
    ) -> (Self, ReplicaHandle) {
        let shared = Arc::new(SharedPartitionState {
            partition,
            group: identity.group,
            replica,
            watermarks: AtomicWatermarks::default(),
            tail: TailCache::new(context.tail_budget.clone()),
            address: ActorAddress::default(),
            raft: OnceLock::new(),
            first_unsettled: AtomicU64::new(NO_QUEUE),
            timestamp_ms: AtomicU64::new(0),
            aborted: ArcSwap::default(),
            mirror: ArcSwapOption::empty(),
            source_log_start: AtomicU64::new(0),
            archive: ArcSwapOption::empty(),
            append_times: ArcSwap::default(),
            local_start: AtomicU64::new(0),
            bucket: context.bucket.clone(),
            searched: Default::default(),
            compacted_end: AtomicU64::new(0),
            compaction_checks: Default::default(),
            age_searches: Default::default(),
            expiry_times: Default::default(),
            saved_queue_starts: ArcSwapOption::empty(),
            has_open_transactions: AtomicBool::new(false),
            is_open_to_clients: AtomicBool::new(false),
            pending_forwards: AtomicU64::new(0),
            forwarding_signal: Arc::default(),
        });

        let logic = PartitionLogic::new(shared.clone(), context, previous_watermarks);
        let replica_handle = replica::start(&context.env, shared.address.clone(), logic, identity);
        (Self(shared), replica_handle)
    }

    /// Records that the log is open, which allows reads from disk.
    pub fn set_raft_group(&self, raft: highwater_raft::group::Group) {
        assert!(self.0.raft.set(raft).is_ok(), "the replica was opened twice");
    }

    /// Expires idle producers, if this replica leads and the partition remembers more than `limits::PRODUCERS_KEPT`
    /// producers.
    pub fn expire_producers(&self, expire: machine::ExpireProducers) {
        self.send(Request::ExpireProducers(expire));
    }

    /// Makes the replica's next turn panic; only for tests of failure handling.
    #[cfg(any(test, feature = "testing"))]
    pub fn panic(&self) {
        self.send(Request::Panic);
    }

    /// Notes that a client is waiting for the partition to get a leader.
    pub(crate) fn prioritize_election(&self) {
        if let Some(raft) = self.0.raft.get() {
            raft.prioritize_election();
        }
    }

    /// Transfers leadership to the replica `target`; fails unless this replica leads.
    pub async fn transfer_leadership(&self, target: ReplicaId) -> Result<(), TransferError> {
        let raft = self.0.raft.get().ok_or(TransferError::NotLeader { hint: None })?;
        self.hand_over_queues().await;
        let result = raft.transfer(target).await;
        // This replica may still lead even after a success: it may have been the target.
        self.send_to_queues(queue::Request::Resume);
        result
    }

    pub(crate) fn delays(&self) -> Delays {
        self.0.raft.get().map(|raft| raft.delays().clone()).unwrap_or_default()
    }

    /// Notifies a leader whether it has lost its quorum: most replicas are damaged, and no majority responds. Such a
    /// leader serves nothing.
    pub fn set_quorum_lost(&self, quorum_lost: bool) {
        self.send(Request::SetQuorumLost(quorum_lost));
    }

    /// Advances the log start to `offset`, and waits until that has taken effect.
    pub async fn trim(&self, offset: u64) -> Result<(), Unavailable> {
        self.propose_and_wait(machine::Trim { offset }.command()).await.map(drop)
    }

    /// Proposes a command if this replica leads, without waiting for the outcome.
    pub fn propose(&self, command: Command) {
        self.send(Request::Propose(command));
    }
}

/// The number of bytes that a search by timestamp reads at a time.
const TIMESTAMP_SEARCH_READ_BYTES: usize = 256 << 10;

pub(crate) async fn read_from_disk(
    log: highwater_raft::log::Group,
    epoch: u64,
    Range { start: offset, end }: Range<u64>,
    bytes_max: usize,
) -> Result<Vec<ServedBatch>, FetchError> {
    let corrupt = |index| FetchError::Corrupt {
        offset,
        reason: format!("the batch index of log entry {index} does not match its payload"),
    };

    let mut position = offset;
    while position < end {
        let read = log.read_applied(position, bytes_max).await;
        let entries = read.map_err(|error| FetchError::from_log(&log, error, offset, None))?;
        // The high watermark covers an entry a moment before the log knows that the entry is applied.
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { break };
        if first.stamp.offset > position && !highwater_util::StorageBug::DamageSkipped.is_injected() {
            return Err(FetchError::Corrupt { offset, reason: "no log entry contains this offset".into() });
        }

        let batches = serve::read_batches(&entries, position, end, bytes_max).map_err(corrupt)?;
        if !batches.is_empty() {
            return Ok(batches);
        }
        // These entries hold a gap of a restored log.
        position = last.stamp.offset_end;
    }
    Err(FetchError::NotReady { epoch })
}

fn first_record_in(batch: &ServedBatch, log_start: u64, timestamp: i64) -> Option<(u64, i64)> {
    let bytes = [&batch.prefix[..], &batch.rest[..]].concat();
    let records = Batch::trusted(bytes.into()).ok()?.records();
    let found =
        records.filter_map(Result::ok).find(|record| record.offset >= log_start && record.timestamp >= timestamp);
    found.map(|record| (record.offset, record.timestamp))
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::{
        env::{Env, TaskSet},
        log::{Entry, Options},
        testing::disk::{SimDisk, SimLimits},
    };

    #[tokio::test(start_paused = true)]
    async fn partition_read_of_unapplied_raft_entry_returns_not_ready_error() {
        let read = async {
            let env = Env::simulated(1, 0, TaskSet::default());
            let disk = SimDisk::new(env.clone(), SimLimits::default());
            let directory = Directory::open(disk, Options::default(), env).await.unwrap();
            let log = directory.create(GroupId(1_024), ReplicaId(1)).await.unwrap();

            let entry = Entry { index: 0, term: 3, kind: 0, payload: Bytes::from_static(b"batches").into() };
            log.append(vec![entry], Box::new(|_| ()));
            read_from_disk(log, 3, 0..1, 1 << 20).await
        };

        let read = tokio::task::LocalSet::new().run_until(read).await;
        assert_eq!(read, Err(FetchError::NotReady { epoch: 3 }));
    }
}
