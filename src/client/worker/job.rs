//! Jobs: records of a work queue that are leased to this worker and handed to the application.
//!
//! Each job ends with a verdict, which is sent to the partition's leader: done, failed or returned. To settle a job is
//! to send that verdict. The worker's credit is the number of records and bytes that it may hold at a time.

use super::{Failure, WorkError, WorkerState, credit::CreditPermit, settler::Settlement};
use crate::Delivery;
use futures_util::Stream;
use highwater_protocol::{
    api::{Lease, Verdict},
    clock,
    types::{GroupName, TopicPartition},
};
use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// Time for which a job's lease is still renewed after its time limit, so that its holder can stop and fail it.
const TIME_LIMIT_GRACE: Duration = Duration::from_secs(5);

/// A leased record to be worked on. Its lease is renewed for as long as the job exists and is within its
/// [time limit](Self::time_limit). Dropping the job returns the record to its queue at once, and counts as a failed
/// attempt unless its lease was [lost](Self::lost).
#[must_use = "dropping a job counts as a failed attempt and returns its record to the queue"]
pub struct Job {
    /// The leased record; its `attempt` and `redelivered` fields say whether a worker had it before.
    pub record: Delivery,
    pub(super) lease: JobLease,
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("record", &self.record).finish_non_exhaustive()
    }
}

impl Job {
    /// Settles the record as done. Resolves when a majority of replicas has the verdict. Once polled, the future may be
    /// dropped: the verdict still applies.
    pub async fn done(self) -> Result<(), WorkError> {
        self.lease.settle(Verdict::Accept).await
    }

    /// Settles several jobs as done at once, for example a [batch](Jobs::batch). Resolves when a majority of replicas
    /// has all verdicts. Returns the error of the first job that could not be settled; the others are settled all the
    /// same.
    pub async fn done_all(jobs: impl IntoIterator<Item = Self>) -> Result<(), WorkError> {
        let confirmations: Vec<_> = jobs.into_iter().map(|job| job.lease.settle(Verdict::Accept)).collect();
        futures_util::future::join_all(confirmations).await.into_iter().collect()
    }

    /// Reports a failed attempt. Resolves when a majority of replicas has the verdict. Once polled, the future may be
    /// dropped: the verdict still applies.
    pub async fn fail(self, failure: impl Into<Failure>) -> Result<(), WorkError> {
        let verdict = failure.into().into_verdict(self.lease.supports_interrupt);
        self.lease.settle(verdict).await
    }

    /// Returns the record to its queue unprocessed: it goes to another worker, and the attempt does not count.
    pub async fn give_back(self) -> Result<(), WorkError> {
        self.lease.settle(Verdict::Return).await
    }

    /// Returns the record to its queue after processing began, for example at a shutdown: its next delivery is marked
    /// as `redelivered`, but it uses up no attempt. The same as failing with [`Failure::interrupted`].
    pub async fn interrupt(self) -> Result<(), WorkError> {
        self.fail(Failure::interrupted()).await
    }

    /// Submits a verdict at once. `guard` is dropped when the leader has stored the verdict, or the lease is lost.
    #[doc(hidden)]
    pub fn submit(mut self, verdict: Verdict, guard: Box<dyn Send + Sync>) {
        if let Some(settlement) = self.lease.end_with(verdict) {
            let _ = self.lease.settlements.send(Settlement { _guard: Some(guard), ..settlement });
        }
    }

    /// Returns the number of earlier deliveries that count towards the queue's `attempts`. The record's `attempt` also
    /// counts deliveries that were interrupted, or whose worker was lost.
    pub fn failures(&self) -> u32 {
        self.lease.failures
    }

    /// Returns the time that the job may take from when [`Jobs`] handed it out: the shorter of the worker's and the
    /// queue's timeout, if either is set. The job's holder must stop the work after that time and [fail](Self::fail)
    /// the job. Five seconds later its lease is no longer renewed, and is reported as [lost](Self::lost).
    pub fn time_limit(&self) -> Option<Duration> {
        self.lease.time_limit
    }

    /// Resolves when the lease is lost: another worker gets the record, and work on it is wasted. A shutdown that can
    /// wait no longer has the same effect.
    ///
    /// In an ordered queue, a lease that could not be renewed is reported as lost before it expires: by a fifth of its
    /// length, and by at most 2 s. Work that stops within that time does not overlap with the key's next job.
    pub async fn lost(&mut self) {
        // The sender is dropped when the lease is lost.
        if !self.lease.lost.is_terminated() {
            let _ = (&mut self.lease.lost).await;
        }
    }

    /// Returns the job's queue and partition.
    pub(crate) fn queue(&self) -> (&GroupName, TopicPartition) {
        (&self.lease.shared.group, self.lease.partition)
    }

    pub(crate) fn lease(&self) -> Lease {
        self.lease.lease
    }

    /// Ends the job without a verdict, and stops renewing its lease.
    pub(crate) fn forget(mut self) {
        self.lease.shared.leases.remove(self.lease.partition, &self.lease.lease);
        self.lease.credit = None;
    }
}

/// A job's lease on its record.
pub(crate) struct JobLease {
    pub(super) shared: Arc<WorkerState>,
    pub(super) partition: TopicPartition,
    pub(super) lease: Lease,
    pub(super) settle_timeout: Duration,
    pub(super) settlements: mpsc::UnboundedSender<Settlement>,
    /// The job's share of the credit; taken out when its verdict is submitted.
    pub(super) credit: Option<CreditPermit>,
    pub(super) lost: oneshot::Receiver<()>,
    pub(super) failures: u32,
    pub(super) time_limit: Option<Duration>,
    /// Whether the leader accepts [`Verdict::Interrupt`].
    pub(super) supports_interrupt: bool,
    /// End of the time limit; set when the job is handed to the application.
    pub(super) deadline: Option<Instant>,
    /// Whether the job was handed to the application.
    pub(super) is_delivered: bool,
}

impl JobLease {
    pub(super) fn is_lost(&mut self) -> bool {
        self.lost.is_terminated() || self.lost.try_recv() != Err(oneshot::error::TryRecvError::Empty)
    }

    /// Marks the job as handed to the application, which starts its time limit.
    fn start(&mut self) {
        self.is_delivered = true;
        let time_limit = self.time_limit.filter(|_| !self.shared.has_runner);
        self.deadline = time_limit.and_then(|limit| clock::now().checked_add(limit));
        if let Some(at) = self.deadline.and_then(|deadline| deadline.checked_add(TIME_LIMIT_GRACE)) {
            self.shared.leases.give_up_at(self.partition, &self.lease, at);
        }
    }

    /// Returns the verdict for a job that is dropped without one.
    fn verdict_on_drop(&mut self) -> Verdict {
        if !self.is_delivered {
            return Verdict::Return;
        }

        let is_overdue = self.deadline.is_some_and(|deadline| deadline <= clock::now());
        let is_lost = self.is_lost();
        let failure = match self.time_limit {
            Some(limit) if is_overdue => Failure::timed_out(limit),
            // The leader may still honour a lease that the worker has given up, and the record is not at fault.
            _ if is_lost && self.supports_interrupt => Failure::interrupted(),
            _ => Failure::again("job dropped by its worker").after(Duration::ZERO),
        };
        failure.into_verdict(self.supports_interrupt)
    }

    fn settle(mut self, verdict: Verdict) -> impl Future<Output = Result<(), WorkError>> {
        let (result_tx, result_rx) = oneshot::channel();
        self.submit_verdict(verdict, Some(result_tx));
        async { result_rx.await.unwrap_or(Err(WorkError::Closed)) }
    }

    pub(super) fn submit_verdict(
        &mut self,
        verdict: Verdict,
        result_tx: Option<oneshot::Sender<Result<(), WorkError>>>,
    ) {
        if let Some(settlement) = self.end_with(verdict) {
            // Sending fails only when the client's tasks are gone; the broker then ends the lease by itself.
            let _ = self.settlements.send(Settlement { result_tx, ..settlement });
        }
    }

    /// Returns the settlement that ends the job, unless it has ended already.
    fn end_with(&mut self, verdict: Verdict) -> Option<Settlement> {
        Some(Settlement {
            partition: self.partition,
            lease: self.lease,
            verdict: verdict.truncate_reason(),
            deadline: clock::now() + self.settle_timeout,
            result_tx: None,
            is_retry: false,
            _credit: Some(self.credit.take()?),
            _guard: None,
        })
    }
}

impl Drop for JobLease {
    fn drop(&mut self) {
        if self.credit.is_some() {
            let verdict = self.verdict_on_drop();
            self.submit_verdict(verdict, None);
        }
    }
}

/// Stream of a worker's jobs, bounded by its concurrency. Dropping it stops acquiring records; jobs already handed out
/// continue.
#[must_use = "a worker does nothing unless its jobs are polled"]
pub struct Jobs {
    pub(super) receiver: std::sync::Arc<super::closer::WaitingJobs>,
    /// Error that arrived while `batch` was collecting jobs, kept for the next call.
    pub(super) pending_error: Option<WorkError>,
    /// Channel that closes when the worker's last task ends.
    pub(super) stopped: watch::Receiver<()>,
}

impl Jobs {
    /// Returns the next job, waiting while the worker's credit is used up; `None` after an error or the client's
    /// shutdown. The future may be dropped while it waits.
    pub async fn next(&mut self) -> Option<Result<Job, WorkError>> {
        futures_util::StreamExt::next(self).await
    }

    /// Waits for a job as [`next`](Self::next) does, and returns it with others that are ready, up to `max_jobs` in
    /// all. The worker's concurrency bounds a batch too; in a keyed queue a batch has at most one record per key.
    ///
    /// A record that is suspected of crashing its worker is handed out only after all other jobs have been settled, and
    /// is then the only job. An application that keeps its jobs while it waits for more delays that record, and all
    /// others, by 15 s or more.
    pub async fn batch(&mut self, max_jobs: usize) -> Option<Result<Vec<Job>, WorkError>> {
        Some(self.next().await?.map(|first| {
            let mut jobs = vec![first];
            let mut receiver = self.receiver.lock();
            while jobs.len() < max_jobs
                && let Ok(received) = receiver.try_recv()
            {
                match received {
                    Ok(job) => jobs.extend(hand_out(job)),
                    Err(error) => self.pending_error = Some(error),
                }
            }
            jobs
        }))
    }

    /// Stops acquiring records. The returned future waits until all jobs that were handed out have ended and their
    /// verdicts have been sent.
    pub fn close(self) -> impl Future<Output = ()> + Send + use<> {
        let Self { receiver, mut stopped, .. } = self;
        drop(receiver);
        async move { while stopped.changed().await.is_ok() {} }
    }
}

/// Starts a job, unless its lease was lost while it waited for the application.
pub(super) fn hand_out(mut job: Job) -> Option<Job> {
    if job.lease.is_lost() {
        return None;
    }
    job.lease.start();
    Some(job)
}

impl Stream for Jobs {
    type Item = Result<Job, WorkError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(error) = self.pending_error.take() {
            return Poll::Ready(Some(Err(error)));
        }

        let mut receiver = self.receiver.lock();
        while let Some(received) = ready!(receiver.poll_recv(cx)) {
            if let Some(item) = received.map(hand_out).transpose() {
                return Poll::Ready(Some(item));
            }
        }
        Poll::Ready(None)
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").finish_non_exhaustive()
    }
}
