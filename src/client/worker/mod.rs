//! Workers of work queues: each record is leased to one worker, and again after a failure, until a worker is done with
//! it.
//!
//! A leased record is a job. Each job ends with a verdict (done, failed or returned); to settle a job is to send that
//! verdict to the partition's leader. The worker's credit is the number of records and bytes that it may hold at a
//! time.
//!
//! ```text
//!  Acquirer ─ leases records within the free credit, partition by partition ─▶ Jobs ─▶ Job ─ done, fail, dropped
//!                                                                                       │
//!  Settler ◀─ verdicts, batched per leader; renews the leases of unsettled jobs ◀───────┘
//! ```
//! Invariants:
//! - unsettled records and those being requested together never exceed the concurrency, and their bytes exceed the
//!   limit by at most one record;
//! - a request that acquires records is never cancelled: records that are no longer wanted are returned to the queue;
//! - each job submits exactly one verdict, at the latest when it is dropped.

mod acquirer;
mod credit;
mod error;
mod job;
mod settler;

pub use error::{Failure, WorkError};
pub use job::{Job, Jobs};

use super::{ClientState, Delivery, RequestError, Topic, pool::lock};
use crate::types::{GroupName, NodeId, QUEUE_SETTING, TopicName, TopicPartition};
use acquirer::Acquirer;
use credit::{CreditAmount, WorkerCredit};
use futures_util::future::FutureExt;
use job::JobLease;
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::Instant,
};

/// Lease length that is assumed until a leader has reported the real one, in milliseconds.
const LEASE_MS_DEFAULT: u64 = 30_000;
/// Default limit on the bytes of records that a worker holds.
const BYTES_MAX_DEFAULT: usize = 64 << 20;
/// Time without a response after which the worker refreshes its metadata, in case the leader has changed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Settings of a worker, which [`run`](Self::run) or [`jobs`](Self::jobs) starts. The number of attempts and the length
/// of a lease are settings of the queue.
#[must_use = "a worker does nothing until `run` or `jobs` is called"]
pub struct Worker {
    inner: Arc<ClientState>,
    group: GroupName,
    topics: Vec<TopicName>,
    concurrency: usize,
    bytes_max: usize,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, topics, concurrency, .. } = self;
        f.debug_struct("Worker")
            .field("group", group)
            .field("topics", topics)
            .field("concurrency", concurrency)
            .finish_non_exhaustive()
    }
}

/// State shared by a worker's tasks.
struct WorkerState {
    inner: Arc<ClientState>,
    group: GroupName,
    topics: Vec<Arc<Topic>>,
    credit: WorkerCredit,
    /// Leases of the records that jobs hold, by partition and offset, each with the channel that notifies its job when
    /// the lease is lost.
    leases: Mutex<BTreeMap<(TopicPartition, u64), HeldLease>>,
    /// Length of the shortest lease among the worker's queues, in milliseconds.
    lease_ms: watch::Sender<u64>,
    /// Signal that jobs have arrived whose leases may end before the next round of renewals.
    renewal_needed: Notify,
}

struct HeldLease {
    lease: crate::api::Lease,
    /// Start and length of the lease; set only in queues that keep an order. The start is when the last request that
    /// the leader confirmed was sent, so this worker ends the job before the leader delivers a record of the same key
    /// to another worker.
    term: Option<(Instant, Duration)>,
    _lost_tx: oneshot::Sender<()>,
}

impl Worker {
    pub(super) fn new(inner: Arc<ClientState>, group: GroupName) -> Self {
        Self { inner, group, topics: Vec::new(), concurrency: 1, bytes_max: BYTES_MAX_DEFAULT }
    }

    /// Restricts the worker to these topics. Default: all topics that have a queue for the group.
    pub fn topics(mut self, topics: impl IntoIterator<Item = TopicName>) -> Self {
        self.topics.extend(topics);
        self
    }

    /// Sets how many records the worker holds at a time. Default: 1.
    pub fn concurrency(mut self, records: usize) -> Self {
        self.concurrency = records.clamp(1, crate::limits::QUEUE_SETTLED_MAX);
        self
    }

    /// Limits the bytes of keys, values and headers that the worker holds at a time. A single record may exceed the
    /// limit, so that no record is too large to be worked on. Default: 64 MiB.
    pub fn bytes_max(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes.max(1);
        self
    }

    /// Hands each record to `handler`, in a task of its own, until an error stops the worker. `Ok` settles the record
    /// as done. After an error or a panic the record is redelivered after the queue's backoff, or dead-lettered when
    /// its attempts are used up; [`Failure::dead`] dead-letters it at once.
    ///
    /// Leases are renewed meanwhile. If a lease is lost all the same, because the cluster was unreachable for too long,
    /// its handler's future is dropped. Dropping this future stops the worker; running handlers run to completion.
    pub async fn run<F, R>(self, handler: F) -> Result<(), WorkError>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let host = self.inner.host.clone();
        let handler = Arc::new(handler);
        let mut jobs = self.jobs().await?;

        while let Some(job) = jobs.next().await {
            let job = job?;
            let handler = handler.clone();
            host.spawn(Box::pin(async move {
                let (record, mut lease) = job.into_parts();
                let topic = record.topic.clone();
                let partition = record.partition;
                let offset = record.offset;

                let outcome = tokio::select! {
                    biased;
                    () = lease.wait_lost() => None,
                    // State that a panic leaves inconsistent belongs to the handler.
                    outcome = AssertUnwindSafe(async { handler(record).await }).catch_unwind() => Some(outcome),
                };

                let settled = match outcome {
                    None => return tracing::warn!(%topic, partition, offset, "lease lost; cancelling job handler"),
                    Some(Ok(Ok(()))) => lease.acknowledge().await,
                    Some(Ok(Err(failure))) => lease.fail(failure).await,
                    Some(Err(panic)) => lease.fail(Failure::from_panic(&*panic)).await,
                };
                if let Err(error) = settled {
                    tracing::warn!(%topic, partition, offset, %error, "failed to settle job; it may be redelivered");
                }
            }));
        }

        Ok(())
    }

    /// Starts the worker and returns its jobs, which the caller settles.
    pub async fn jobs(self) -> Result<Jobs, WorkError> {
        let Self { inner, group, topics, concurrency, bytes_max } = self;
        let topics = resolve_queue_topics(&inner, &group, topics).await?;
        let credit = WorkerCredit::new(CreditAmount { records: concurrency, bytes: bytes_max });
        let leases = Mutex::default();
        let lease_ms = watch::Sender::new(LEASE_MS_DEFAULT);
        let shared = Arc::new(WorkerState {
            inner: inner.clone(),
            group,
            topics,
            credit,
            leases,
            lease_ms,
            renewal_needed: Notify::new(),
        });

        // The channels are unbounded, but the credit bounds their contents.
        let (job_tx, job_rx) = mpsc::unbounded_channel();
        let (settlement_tx, settlement_rx) = mpsc::unbounded_channel();
        let (stopped_tx, stopped_rx) = watch::channel(());

        let settler = settler::run(shared.clone(), settlement_rx);
        inner.host.spawn(Box::pin(async move {
            settler.await;
            drop(stopped_tx);
        }));
        inner.host.spawn(Box::pin(Acquirer::new(shared, job_tx, settlement_tx).run()));

        Ok(Jobs { receiver: job_rx, pending_error: None, stopped: stopped_rx })
    }
}

/// Looks up the named topics, which must all have a queue for the group; without names, all topics that have one.
async fn resolve_queue_topics(
    inner: &Arc<ClientState>,
    group: &GroupName,
    mut names: Vec<TopicName>,
) -> Result<Vec<Arc<Topic>>, WorkError> {
    let has_queue = |settings: &[(String, String)]| settings.iter().any(|(name, _)| is_queue_setting_for(name, group));
    if names.is_empty() {
        let all = super::Admin::new(inner.clone()).topics().await.map_err(WorkError::from_admin_error)?;
        names = all.into_iter().filter(|topic| has_queue(&topic.settings)).map(|topic| topic.name).collect();
    }

    let mut topics = Vec::new();
    for name in names {
        let mut topic = inner.cluster.topic(&name).await?;
        if !has_queue(&topic.settings) {
            // The queue may be newer than the cached metadata.
            inner.cluster.refresh().await?;
            topic = inner.cluster.topic(&name).await?;
        }
        if !has_queue(&topic.settings) {
            return Err(WorkError::NoQueue { group: group.clone(), topic: Some(name) });
        }
        topics.push(topic);
    }

    if topics.is_empty() { Err(WorkError::NoQueue { group: group.clone(), topic: None }) } else { Ok(topics) }
}

fn is_queue_setting_for(setting: &str, group: &GroupName) -> bool {
    setting.strip_prefix(QUEUE_SETTING) == Some(group.as_str())
}

impl WorkerState {
    /// Waits for a node's response, and fails early once other nodes lead all these partitions. Refreshes metadata
    /// meanwhile, since no other task refreshes it while the worker's credit is used up.
    async fn await_while_leader<T>(
        &self,
        node: NodeId,
        partitions: Vec<TopicPartition>,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let cluster = &self.inner.cluster;
        let mut response = std::pin::pin!(response);
        loop {
            if let Ok(response) = tokio::time::timeout(LEADER_CHECK_INTERVAL, &mut response).await {
                return response.inspect_err(|_| cluster.request_refresh());
            }

            if partitions.iter().all(|partition| cluster.route(*partition).is_some_and(|route| route.node != node)) {
                return Err(RequestError::Unreachable {
                    node: format!("node {node}"),
                    why: "partition leadership moved to other nodes".into(),
                });
            }
            cluster.request_refresh();
        }
    }

    fn track_lease(
        &self,
        partition: TopicPartition,
        lease: crate::api::Lease,
        term: Option<(Instant, Duration)>,
    ) -> oneshot::Receiver<()> {
        let (lost_tx, lost_rx) = oneshot::channel();
        lock(&self.leases).insert((partition, lease.first), HeldLease { lease, term, _lost_tx: lost_tx });
        lost_rx
    }

    /// Records that the leader confirmed a renewal of this lease: the lease now counts from `sent_at`, the time at
    /// which the renewal was sent.
    fn record_renewal(&self, partition: TopicPartition, lease: &crate::api::Lease, sent_at: Instant) {
        let mut held = lock(&self.leases);
        let held = held.get_mut(&(partition, lease.first)).filter(|held| held.lease.id == lease.id);
        if let Some((since, _)) = held.and_then(|held| held.term.as_mut()) {
            *since = sent_at.max(*since);
        }
    }

    /// Ends the jobs of ordered queues whose leases were not renewed in time; returns when the next such lease would
    /// run out.
    fn expire_overdue_leases(&self, now: Instant) -> Option<Instant> {
        let mut held = lock(&self.leases);
        let expiry = |held: &HeldLease| held.term.map(|(since, length)| since + length);
        held.retain(|_, held| expiry(held).is_none_or(|expiry| now < expiry));
        held.values().filter_map(expiry).min()
    }

    /// Forgets a lease and notifies the job that holds it. Does nothing if this worker holds the record under another
    /// lease by now.
    fn untrack_lease(&self, partition: TopicPartition, lease: &crate::api::Lease) {
        let mut held = lock(&self.leases);
        let key = (partition, lease.first);
        if held.get(&key).is_some_and(|held| held.lease.id == lease.id) {
            held.remove(&key);
        }
    }
}
