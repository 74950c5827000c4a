//! Jobs: records of a work queue that are leased to this worker and handed to the application.
//!
//! Each job ends with a verdict, which is sent to the partition's leader: done, failed or returned. To settle a job is
//! to send that verdict. The worker's credit is the number of records and bytes that it may hold at a time.

use super::{Failure, WorkError, credit::CreditPermit, settler::Settlement};
use crate::{
    api::{Lease, Verdict},
    client::Delivery,
    clock,
    types::TopicPartition,
};
use futures_util::Stream;
use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot, watch};

/// A leased record to be worked on. Its lease is renewed for as long as the job exists. Dropping the job returns the
/// record to its queue at once, and counts as a failed attempt.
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
        self.lease.acknowledge().await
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
        self.lease.fail(failure.into()).await
    }

    /// Returns the record to its queue unprocessed: it goes to another worker, and the attempt does not count.
    pub async fn give_back(self) -> Result<(), WorkError> {
        self.lease.settle(Verdict::Return).await
    }

    /// Resolves when the lease is lost: another worker gets the record, and work on it is wasted.
    pub async fn lost(&mut self) {
        self.lease.wait_lost().await;
    }

    pub(super) fn into_parts(self) -> (Delivery, JobLease) {
        (self.record, self.lease)
    }
}

/// A job's lease on its record.
pub(super) struct JobLease {
    pub(super) partition: TopicPartition,
    pub(super) lease: Lease,
    pub(super) settle_timeout: Duration,
    pub(super) settlements: mpsc::UnboundedSender<Settlement>,
    /// The job's share of the credit; taken out when its verdict is submitted.
    pub(super) credit: Option<CreditPermit>,
    pub(super) lost: oneshot::Receiver<()>,
    /// Whether the job was handed to the application.
    pub(super) is_delivered: bool,
}

impl JobLease {
    pub(super) async fn acknowledge(self) -> Result<(), WorkError> {
        self.settle(Verdict::Accept).await
    }

    pub(super) async fn fail(self, Failure { reason, is_permanent, delay }: Failure) -> Result<(), WorkError> {
        let delay_ms = delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        self.settle(if is_permanent { Verdict::Reject { reason } } else { Verdict::Release { delay_ms, reason } }).await
    }

    /// Resolves when the lease is lost.
    pub(super) async fn wait_lost(&mut self) {
        // The sender is dropped when the lease is lost.
        if !self.lost.is_terminated() {
            let _ = (&mut self.lost).await;
        }
    }

    /// Sends the record to the dead-letter topic with this reason, because no worker can process it.
    pub(super) fn reject(mut self, reason: &str) {
        self.submit_verdict(Verdict::Reject { reason: reason.into() }, None);
    }

    fn settle(mut self, verdict: Verdict) -> impl Future<Output = Result<(), WorkError>> {
        let (result_tx, result_rx) = oneshot::channel();
        self.submit_verdict(verdict, Some(result_tx));
        async { result_rx.await.unwrap_or(Err(WorkError::Closed)) }
    }

    fn submit_verdict(&mut self, verdict: Verdict, result_tx: Option<oneshot::Sender<Result<(), WorkError>>>) {
        let Some(credit) = self.credit.take() else { return };

        let deadline = clock::now() + self.settle_timeout;
        let partition = self.partition;
        let lease = self.lease;
        let verdict = verdict.truncate_reason();

        // Sending fails only when the client's tasks are gone; the broker then ends the lease by itself.
        let _ = self.settlements.send(Settlement {
            partition,
            lease,
            verdict,
            deadline,
            result_tx,
            is_retry: false,
            _credit: Some(credit),
        });
    }
}

impl Drop for JobLease {
    fn drop(&mut self) {
        let dropped = || Verdict::Release { delay_ms: Some(0), reason: "job dropped by its worker".into() };
        self.submit_verdict(if self.is_delivered { dropped() } else { Verdict::Return }, None);
    }
}

/// Stream of a worker's jobs, bounded by its concurrency. Dropping it stops acquiring records; jobs already handed out
/// continue.
#[must_use = "a worker does nothing unless its jobs are polled"]
pub struct Jobs {
    pub(super) receiver: mpsc::UnboundedReceiver<Result<Job, WorkError>>,
    /// Error that arrived while `batch` was collecting jobs, kept for the next call.
    pub(super) pending_error: Option<WorkError>,
    /// Channel that closes when the worker's last task ends.
    pub(super) stopped: watch::Receiver<()>,
}

impl Jobs {
    /// Returns the next job, waiting while the worker's credit is used up; `None` after an error. The future may be
    /// dropped while it waits.
    pub async fn next(&mut self) -> Option<Result<Job, WorkError>> {
        futures_util::StreamExt::next(self).await
    }

    /// Waits for a job as [`next`](Self::next) does, and returns it with others that are ready, up to `max_jobs` in
    /// all. The worker's concurrency bounds a batch too; in a keyed queue a batch has at most one record per key.
    pub async fn batch(&mut self, max_jobs: usize) -> Option<Result<Vec<Job>, WorkError>> {
        Some(self.next().await?.map(|first| {
            let mut jobs = vec![first];
            while jobs.len() < max_jobs
                && let Ok(received) = self.receiver.try_recv()
            {
                match mark_delivered(received) {
                    Ok(job) => jobs.push(job),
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

fn mark_delivered(received: Result<Job, WorkError>) -> Result<Job, WorkError> {
    received.map(|mut job| {
        job.lease.is_delivered = true;
        job
    })
}

impl Stream for Jobs {
    type Item = Result<Job, WorkError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(error) = self.pending_error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        self.receiver.poll_recv(cx).map(|received| received.map(mark_delivered))
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").finish_non_exhaustive()
    }
}
