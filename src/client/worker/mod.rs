//! Workers of work queues: each record is leased to one worker, and again after a failure, until a worker is done with
//! it.
//!
//! A leased record is a job. Each job ends with a verdict (done, failed or returned); to settle a job is to send that
//! verdict to the partition's leader. The worker's credit is the number of records and bytes that it may hold at a
//! time.
//!
//! ```text
//!  Acquirer ─ leases records within the free credit, partition by partition ─▶ Jobs ─▶ Job ─ done, fail, dropped
//!  Renewer ─ renews the leases of jobs without a verdict ─────────────────────────────▶ │
//!  Settler ◀─ verdicts, batched per leader ◀────────────────────────────────────────────┘
//! ```
//! Invariants:
//! - unsettled records and those being requested together never exceed the concurrency, and their bytes exceed the
//!   limit by at most one record;
//! - at most one unsettled record is a suspect: a record whose previous worker was lost;
//! - a request that acquires records is never cancelled: records that are no longer wanted are returned to the queue,
//!   and a request without a response is abandoned;
//! - each job that is not detached submits exactly one verdict, at the latest when it is dropped.

mod abandon;
mod acquirer;
mod arrival;
mod closer;
mod credit;
mod detached;
mod error;
mod grant;
mod handlers;
mod held;
mod isolation;
mod job;
mod leasing;
mod pacing;
mod renewer;
mod rotation;
mod settler;
mod state;
mod timed;

pub use crate::runner::Failure;
pub use detached::DetachedJob;
pub use error::WorkError;
pub use job::{Job, Jobs};
#[doc(hidden)]
pub use leasing::{LeaseQuery, Leasing};
#[doc(hidden)]
pub use settler::Settlements;
pub(super) use settler::VERDICTS_PER_REQUEST_MAX;
#[doc(hidden)]
pub use timed::TimedLease;

use super::{ClientState, RequestError, Topic, shutdown::Phase};
use acquirer::Acquirer;
use credit::{CreditAmount, WorkerCredit};
use held::HeldLeases;
use highwater_protocol::{
    api::{AcquireOptions, Code, Refused},
    filter::Filter,
    types::{GroupName, QUEUE_LEASE_MS_MAX, QUEUE_LEASE_MS_MIN, TopicName, settings::TopicSettings as _},
};
use job::JobLease;
use renewer::Renewer;
use settler::Settler;
use state::WorkerState;
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::{Notify, mpsc, watch};

/// Lease length that is assumed until a leader has reported the real one, in milliseconds.
const LEASE_MS_DEFAULT: u64 = 30_000;
/// Default limit on the bytes of records that a worker holds.
const BYTES_MAX_DEFAULT: usize = 64 << 20;
/// Number of characters to which a worker's name is shortened, since every request carries it.
const NAME_CHARS_MAX: usize = 100;

/// Settings of a worker, which [`process`](Self::process) or [`jobs`](Self::jobs) starts. The number of attempts and
/// the backoff between them are settings of the queue.
#[must_use = "a worker does nothing until `process` or `jobs` is called"]
pub struct Worker {
    pub(super) inner: Arc<ClientState>,
    group: GroupName,
    topics: Vec<TopicName>,
    concurrency: Option<usize>,
    has_runner: bool,
    cancels_abandoned_requests: bool,
    bytes_max: usize,
    name: Option<String>,
    timeout: Option<Duration>,
    lease: Option<Duration>,
    pub(super) options: AcquireOptions,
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

impl Worker {
    pub(super) fn new(inner: Arc<ClientState>, group: GroupName) -> Self {
        Self {
            inner,
            group,
            topics: Vec::new(),
            concurrency: None,
            has_runner: false,
            cancels_abandoned_requests: false,
            bytes_max: BYTES_MAX_DEFAULT,
            name: None,
            timeout: None,
            lease: None,
            options: AcquireOptions::default(),
        }
    }

    /// Restricts the worker to these topics. Default: all topics that have a queue for the group.
    pub fn topics(mut self, topics: impl IntoIterator<Item = TopicName>) -> Self {
        self.topics.extend(topics);
        self
    }

    /// Sets how many records the worker holds at a time. Default: 1, or the size of its pool of actors.
    pub fn concurrency(mut self, records: usize) -> Self {
        self.concurrency = Some(records.clamp(1, highwater_protocol::limits::QUEUE_SETTLED_MAX));
        self
    }

    /// Limits the bytes of keys, values and headers that the worker holds at a time. A single record may exceed the
    /// limit, so that no record is too large to be worked on. Default: 64 MiB.
    pub fn bytes_max(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes.max(1);
        self
    }

    /// Sets the name under which `highwater group describe` and `highwater why` show the worker, shortened to 100
    /// characters. Default: the host's name and the process id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Limits the time that a job may take; exceeding it is a failed attempt. If the queue has a `timeout` too, the
    /// shorter one applies. A handler is then cancelled; with [`jobs`](Self::jobs), see [`Job::time_limit`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the length of this worker's leases, from 1 s to 12 h: the time for which a record stays with the worker
    /// after its last renewal. Default: the queue's `lease`.
    pub fn lease(mut self, length: Duration) -> Self {
        self.lease = Some(length);
        self
    }

    /// Lets the worker's leases outlive its connections: they end only by a verdict or by expiry. Jobs then survive a
    /// reconnect and can be [detached](Job::detach), but the records of a crashed worker wait for the whole lease. By
    /// default, a queue in mode `any` redelivers records as soon as their worker's connection ends.
    pub fn keep_leases_on_disconnect(mut self) -> Self {
        self.options.is_durable = true;
        self
    }

    /// Restricts the worker to records whose headers match the filter. The others stay in the queue for other workers;
    /// in an ordered queue, they hold back the later records of their key or partition meanwhile.
    pub fn filter(mut self, filter: Filter) -> Self {
        self.options.filter = filter.to_string();
        self
    }

    /// Makes [requests](super::Client::request) whose requesters have timed out expire in the queue, for handlers that
    /// call [`Client::reply`](super::Client::reply). [`respond`](Self::respond) does this by itself. Nodes before
    /// release 0.1.4 deliver them nevertheless. A handler is [cancelled](crate::Work#cancellation) when its requester
    /// times out.
    pub fn skip_abandoned_requests(mut self) -> Self {
        self.options.is_responder = true;
        self.cancels_abandoned_requests = true;
        self
    }

    /// Starts the worker and returns its jobs, which the caller settles.
    ///
    /// # Errors
    /// - [`WorkError::NoQueue`] if the group has no queue in a named topic, or in any topic.
    /// - [`WorkError::Request`] with [`Code::BadSetting`] if the lease length or the timeout is out of range.
    pub async fn jobs(mut self) -> Result<Jobs, WorkError> {
        self.validate()?;
        let topics = resolve_queue_topics(&self.inner, &self.group, std::mem::take(&mut self.topics)).await?;
        let shared = self.into_state(topics);
        let host = shared.inner.host.clone();

        // The channels are unbounded, but the credit bounds their contents.
        let (job_tx, job_rx) = mpsc::unbounded_channel();
        let (settlement_tx, settlement_rx) = mpsc::unbounded_channel();
        let (stopped_tx, stopped_rx) = watch::channel(());

        let job_rx = Arc::new(closer::WaitingJobs::new(job_rx));
        let closer = Arc::new(closer::Closer {
            shared: shared.clone(),
            waiting: Arc::downgrade(&job_rx),
            stopped: stopped_rx.clone(),
        });
        shared.inner.components.register(Phase::Handlers, &closer);

        let settler = Settler::new(shared.clone());
        host.spawn(Box::pin(async move {
            settler.run(settlement_rx).await;
            drop((stopped_tx, closer));
        }));

        let renewer = Renewer::new(shared.clone());
        let mut stopped = stopped_rx.clone();
        host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                _ = stopped.changed() => {}
                () = renewer.run() => {}
            }
        }));

        host.spawn(Box::pin(Acquirer::new(shared, job_tx, settlement_tx).run()));
        Ok(Jobs { receiver: job_rx, pending_error: None, stopped: stopped_rx })
    }

    /// Prepares requests for records, and leaves it to the caller to set their limits and to send them.
    #[doc(hidden)]
    pub async fn into_leasing(mut self) -> Result<Leasing, WorkError> {
        let topics = resolve_queue_topics(&self.inner, &self.group, std::mem::take(&mut self.topics)).await?;
        let shared = self.into_state(topics.clone());
        let group = shared.group.clone();
        let options = shared.options.clone();
        let wait = Duration::ZERO;
        let query = LeaseQuery { group, topics, partition: None, records_max: 0, bytes_max: 0, wait, options };
        Ok(Leasing { shared, query })
    }

    fn validate(&self) -> Result<(), RequestError> {
        let lease_range = Duration::from_millis(QUEUE_LEASE_MS_MIN)..=Duration::from_millis(QUEUE_LEASE_MS_MAX);
        let message = match (self.lease, self.timeout) {
            (Some(lease), _) if !lease_range.contains(&lease) => {
                format!("invalid lease duration {lease:?}: expected between 1 s and 12 h")
            }
            (_, Some(Duration::ZERO)) => "invalid job timeout: expected more than 0".to_owned(),
            _ => return Ok(()),
        };
        Err(RequestError::Refused { refused: Refused::new(Code::BadSetting, message) })
    }

    fn into_state(self, topics: Vec<Arc<Topic>>) -> Arc<WorkerState> {
        let host = &self.inner.host;
        let name = self.name.or_else(|| host.process_name());
        let name = name.unwrap_or_else(|| format!("worker-{:06x}", host.random_u64() >> 40));
        let concurrency = self.concurrency.unwrap_or(1);
        let options = AcquireOptions {
            worker: name.chars().take(NAME_CHARS_MAX).collect(),
            lease_ms: self.lease.map_or(0, |lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)),
            // Durable leases may be detached, and then no longer count towards the concurrency.
            is_serial: concurrency == 1 && !self.options.is_durable,
            ..self.options
        };

        Arc::new(WorkerState {
            inner: self.inner,
            group: self.group,
            topics,
            options,
            timeout: self.timeout,
            has_runner: self.has_runner,
            cancels_abandoned_requests: self.cancels_abandoned_requests,
            credit: WorkerCredit::new(CreditAmount { records: concurrency, bytes: self.bytes_max }),
            leases: HeldLeases::default(),
            lease_ms: watch::Sender::new(LEASE_MS_DEFAULT),
            renewal_needed: Notify::new(),
        })
    }
}

/// Looks up the named topics, which must all have a queue for the group; without names, all topics that have one.
async fn resolve_queue_topics(
    inner: &Arc<ClientState>,
    group: &GroupName,
    mut names: Vec<TopicName>,
) -> Result<Vec<Arc<Topic>>, WorkError> {
    if names.is_empty() {
        let all = super::Admin::new(inner.clone()).topics().await.map_err(WorkError::from_admin_error)?;
        names = all.into_iter().filter(|topic| topic.settings.has_queue(group)).map(|topic| topic.name).collect();
    }

    inner.cluster.revalidate_topics(&names).await;
    let mut topics = Vec::new();
    for name in names {
        let mut topic = inner.cluster.topic(&name).await?;
        if !topic.settings.has_queue(group) {
            // The queue may be newer than the cached metadata.
            inner.cluster.refresh().await?;
            topic = inner.cluster.topic(&name).await?;
        }
        if !topic.settings.has_queue(group) {
            return Err(WorkError::NoQueue { group: group.clone(), topic: Some(name) });
        }
        topics.push(topic);
    }

    if topics.is_empty() { Err(WorkError::NoQueue { group: group.clone(), topic: None }) } else { Ok(topics) }
}
