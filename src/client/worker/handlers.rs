//! Workers that call a handler: each job becomes a claim of the [runner](crate::runner).

use super::{Failure, Job, Jobs, WorkError, Worker, credit::CreditPermit};
use crate::{
    Delivery, HandlerResult, SharedHandler, Work,
    runner::{Claim, Claimed, Input, OnCancel, Outcome, Runner, Spawner},
};
use highwater_protocol::{Result, api::Verdict};
use std::{sync::Arc, time::Duration};

impl Worker {
    /// Calls `handler` for each record, in a task of its own, until an error or the client's shutdown stops the worker.
    ///
    /// ```no_run
    /// # use {highwater_client::*, highwater_protocol::{Result, types::*}, std::sync::Arc};
    /// # struct Mailer;
    /// # impl Mailer { async fn send(&self, _: &str) -> std::io::Result<()> { Ok(()) } }
    /// # async fn run(worker: Worker) -> Result<()> {
    /// let mailer = Arc::new(Mailer);
    /// worker.concurrency(8).process(async move |mail| Ok(mailer.send(mail.text()?).await?)).await
    /// # }
    /// ```
    ///
    /// `Ok` settles the record as done. An error, a panic or exceeding the [time limit](Self::timeout) uses up one
    /// attempt: the record is redelivered after the queue's backoff, or dead-lettered with that cause.
    /// [`Failure::dead`] dead-letters it at once. [`Work`] describes how a handler is cancelled.
    ///
    /// The tasks run on the current runtime if that has several threads, and otherwise on a thread of this worker.
    /// Leases are renewed even while they block. Dropping this future stops the worker, and running handlers complete.
    ///
    /// # Errors
    /// Those of [`run`](Self::run).
    // `AsyncFn` rejects a closure that changes its own state, which would change only a clone.
    pub async fn process(self, handler: impl AsyncFn(Work) -> HandlerResult + SharedHandler) -> Result<()> {
        let client = self.inner.clone();
        let running = self.run(move |record| {
            let handler = handler.clone();
            async move { handler.handle_work(Work(record)).await.map_err(Failure::from) }
        });
        running.await?;
        client.wait_for_shutdown().await;
        Ok(())
    }

    /// Like [`process`](Self::process), which supersedes it, for a handler that takes a [`Delivery`] and fails with a
    /// [`Failure`]. It returns as soon as a shutdown begins.
    ///
    /// # Errors
    /// - Those of [`jobs`](Self::jobs).
    /// - [`WorkError::Refused`] if a partition's leader denies access, or is too old for the worker's filter or lease
    ///   options.
    /// - [`WorkError::Request`] if a node rejects the client's login, for example after its token was revoked.
    pub async fn run<F, R>(self, handler: F) -> Result<(), WorkError>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let spawner = self.inner.handler_threads.spawner(&self.inner.host);
        self.run_tasks(spawner, OnCancel::Drop, handler).await
    }

    pub(crate) async fn run_tasks<F, R>(
        self,
        spawner: Spawner,
        on_cancel: OnCancel,
        handler: F,
    ) -> Result<(), WorkError>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let runner = Runner::new(self.inner.clone());
        let handler = Arc::new(handler);
        let mut jobs = self.jobs_for_runner(1).await?;

        while let Some(job) = jobs.next().await {
            let (record, claim) = into_claim(job?);
            let (attempt, Work(record)) = runner.begin(record, claim);
            let handler = handler.clone();
            spawner.spawn(Box::pin(async move { attempt.run(on_cancel, async move { handler(record).await }).await }));
        }
        Ok(())
    }

    pub(crate) async fn jobs_for_runner(mut self, default_concurrency: usize) -> Result<Jobs, WorkError> {
        self.has_runner = true;
        let concurrency = self.concurrency.unwrap_or(default_concurrency);
        self.concurrency(concurrency).jobs().await
    }
}

#[cfg(feature = "node")]
impl crate::runner::Source for Jobs {
    fn poll_claim(&mut self, cx: &mut std::task::Context<'_>) -> std::task::Poll<Option<Result<Claimed>>> {
        futures_util::StreamExt::poll_next_unpin(self, cx).map_ok(into_claim).map_err(Into::into)
    }
}

fn into_claim(mut job: Job) -> Claimed {
    let Delivery { key, value, headers, .. } = &mut job.record;
    let (key, value, headers) = (key.take(), value.take(), std::mem::take(headers));
    let record = Delivery { key, value, headers, ..job.record.clone() };
    (record, Box::new(JobClaim { job: Some(job), credit: None }))
}

struct JobClaim {
    /// Absent once it is settled, or has gone to a transaction.
    job: Option<Job>,
    /// The credit of a job that has ended before its task: a handler may outlast its commit.
    credit: Option<CreditPermit>,
}

impl Claim for JobClaim {
    fn check_lost(&mut self) -> bool {
        self.job.as_mut().is_some_and(|job| job.lease.is_lost())
    }

    fn time_limit(&self) -> Option<Duration> {
        self.job.as_ref()?.time_limit()
    }

    fn ends_with_requester(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.lease.shared.cancels_abandoned_requests)
    }

    fn take_input(&mut self) -> Option<Input> {
        let mut job = self.job.take()?;
        self.credit = job.lease.credit.as_mut().map(CreditPermit::take);
        Some(Input::Job(Box::new(job)))
    }

    fn return_job(&mut self, mut job: Job) {
        job.lease.credit = self.credit.take();
        self.job = Some(job);
    }

    fn abandon(&mut self, failure: Failure) {
        // The process has as long to end as if the lease had been left to expire.
        let lease_ms = self.job.as_ref().map_or(0, |job| *job.lease.shared.lease_ms.borrow());
        self.settle(Outcome::Failed(failure.after(Duration::from_millis(lease_ms))));
    }

    fn settle(&mut self, outcome: Outcome) {
        let Some(Job { mut lease, .. }) = self.job.take() else { return };
        let verdict = match outcome {
            Outcome::Done => Verdict::Accept,
            Outcome::Failed(failure) => failure.into_verdict(lease.supports_interrupt),
            Outcome::NotStarted => {
                // Its task may wait on a blocked thread, where further records would only join it.
                self.credit = lease.credit.as_mut().map(CreditPermit::take);
                Verdict::Return
            }
        };
        lease.submit_verdict(verdict, None);
    }
}
