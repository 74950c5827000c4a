//! Jobs: records of a work queue that are leased to this worker and handed to the application.
//!
//! Each job ends with a verdict, which is sent to the partition's leader: done, failed or returned. To settle a job is
//! to send that verdict. The worker's credit is the number of records and bytes that it may hold at a time.

use super::{Failure, WorkError, credit::Share, settler::Settling};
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
    pub(super) hold: Hold,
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
        self.hold.done().await
    }

    /// Settles several jobs as done at once, for example a [batch](Jobs::batch). Resolves when a majority of replicas
    /// has all verdicts. Returns the error of the first job that could not be settled; the others are settled all the
    /// same.
    pub async fn done_all(jobs: impl IntoIterator<Item = Self>) -> Result<(), WorkError> {
        let answers: Vec<_> = jobs.into_iter().map(|job| job.hold.say(Verdict::Accept)).collect();
        futures_util::future::join_all(answers).await.into_iter().collect()
    }

    /// Reports a failed attempt. Resolves when a majority of replicas has the verdict. Once polled, the future may be
    /// dropped: the verdict still applies.
    pub async fn fail(self, failure: impl Into<Failure>) -> Result<(), WorkError> {
        self.hold.fail(failure.into()).await
    }

    /// Returns the record to its queue unprocessed: it goes to another worker, and the attempt does not count.
    pub async fn give_back(self) -> Result<(), WorkError> {
        self.hold.say(Verdict::Return).await
    }

    /// Resolves when the lease is lost: another worker gets the record, and work on it is wasted.
    pub async fn lost(&mut self) {
        self.hold.lost().await;
    }

    pub(super) fn into_parts(self) -> (Delivery, Hold) {
        (self.record, self.hold)
    }
}

/// A job's lease on its record.
pub(super) struct Hold {
    pub(super) partition: TopicPartition,
    pub(super) lease: Lease,
    pub(super) patience: Duration,
    pub(super) settles: mpsc::UnboundedSender<Settling>,
    /// The job's share of the credit; taken out when its verdict is submitted.
    pub(super) credit: Option<Share>,
    pub(super) lost: oneshot::Receiver<()>,
    /// Whether the job was handed to the application.
    pub(super) is_begun: bool,
}

impl Hold {
    pub(super) async fn done(self) -> Result<(), WorkError> {
        self.say(Verdict::Accept).await
    }

    pub(super) async fn fail(self, Failure { reason, is_dead, delay }: Failure) -> Result<(), WorkError> {
        let delay_ms = delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        self.say(if is_dead { Verdict::Reject { reason } } else { Verdict::Release { delay_ms, reason } }).await
    }

    /// Resolves when the lease is lost.
    pub(super) async fn lost(&mut self) {
        // The sender is dropped when the lease is lost.
        if !self.lost.is_terminated() {
            let _ = (&mut self.lost).await;
        }
    }

    /// Sends the record to the dead-letter topic with this reason, because no worker can process it.
    pub(super) fn refuse(mut self, why: &str) {
        self.settle(Verdict::Reject { reason: why.into() }, None);
    }

    fn say(mut self, verdict: Verdict) -> impl Future<Output = Result<(), WorkError>> {
        let (answer, answered) = oneshot::channel();
        self.settle(verdict, Some(answer));
        async { answered.await.unwrap_or(Err(WorkError::Closed)) }
    }

    fn settle(&mut self, verdict: Verdict, answer: Option<oneshot::Sender<Result<(), WorkError>>>) {
        let Some(credit) = self.credit.take() else { return };

        let until = clock::now() + self.patience;
        let partition = self.partition;
        let lease = self.lease;
        let verdict = verdict.brief();

        // Sending fails only when the client's tasks are gone; the broker then ends the lease by itself.
        let _ = self.settles.send(Settling {
            partition,
            lease,
            verdict,
            until,
            answer,
            is_repeated: false,
            _credit: Some(credit),
        });
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let dropped = || Verdict::Release { delay_ms: Some(0), reason: "job dropped by its worker".into() };
        self.settle(if self.is_begun { dropped() } else { Verdict::Return }, None);
    }
}

/// Stream of a worker's jobs, bounded by its concurrency. Dropping it stops acquiring records; jobs already handed out
/// continue.
#[must_use = "a worker does nothing unless its jobs are polled"]
pub struct Jobs {
    pub(super) taken: mpsc::UnboundedReceiver<Result<Job, WorkError>>,
    /// Error that arrived while `batch` was collecting jobs, kept for the next call.
    pub(super) failed: Option<WorkError>,
    /// Channel that closes when the worker's last task ends.
    pub(super) end: watch::Receiver<()>,
}

impl Jobs {
    /// Returns the next job, waiting while the worker's credit is used up; `None` after an error. The future may be
    /// dropped while it waits.
    pub async fn next(&mut self) -> Option<Result<Job, WorkError>> {
        futures_util::StreamExt::next(self).await
    }

    /// Waits for a job as [`next`](Self::next) does, and returns it with others that are ready, up to `max_jobs` in
    /// all. The worker's concurrency bounds a batch too; in a keyed queue a batch has at most one record per key.
    pub async fn batch(&mut self, most: usize) -> Option<Result<Vec<Job>, WorkError>> {
        Some(self.next().await?.map(|first| {
            let mut jobs = vec![first];
            while jobs.len() < most
                && let Ok(taken) = self.taken.try_recv()
            {
                match begun(taken) {
                    Ok(job) => jobs.push(job),
                    Err(error) => self.failed = Some(error),
                }
            }
            jobs
        }))
    }

    /// Stops acquiring records. The returned future waits until all jobs that were handed out have ended and their
    /// verdicts have been sent.
    pub fn close(self) -> impl Future<Output = ()> + Send + use<> {
        let Self { taken, mut end, .. } = self;
        drop(taken);
        async move { while end.changed().await.is_ok() {} }
    }
}

fn begun(taken: Result<Job, WorkError>) -> Result<Job, WorkError> {
    taken.map(|mut job| {
        job.hold.is_begun = true;
        job
    })
}

impl Stream for Jobs {
    type Item = Result<Job, WorkError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(error) = self.failed.take() {
            return Poll::Ready(Some(Err(error)));
        }
        self.taken.poll_recv(cx).map(|taken| taken.map(begun))
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").finish_non_exhaustive()
    }
}
