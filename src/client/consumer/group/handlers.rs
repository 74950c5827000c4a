//! Group consumers that call a handler: each record becomes a claim of the [runner](crate::runner).
//!
//! **Invariant:** while a record of a partition is being handled, that partition delivers no other.

use super::{
    super::{ConsumerState, ownership::Ownership},
    CREDIT_STEPS, Credit, GroupConsumer, Received,
};
use crate::{
    Delivery, Failure, HandlerResult, RecordId, Work,
    runner::{Claim, Claimed, Input, Intake, OnCancel, Outcome, Runner, Source},
};
use highwater_protocol::{Error, Result};
use highwater_util::Backoff;
use parking_lot::Mutex;
use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

/// Delays before a record that has failed is handled again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// What follows a handler's failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnFailure {
    /// The record is retried. Exceeding `process_time_max` is such a failure.
    Retry,
    /// The call ends. Exceeding `process_time_max` makes the member leave its group.
    #[cfg(feature = "node")]
    End,
}

impl GroupConsumer {
    /// Has brokers push records, and calls `handler` for one at a time, until an error or the client's shutdown.
    /// `credit` limits the records that are sent ahead of the handler.
    ///
    /// ```no_run
    /// # use {highwater_client::{consumer::Credit, *}, highwater_protocol::{Result, types::*}};
    /// # async fn run(orders: GroupConsumer) -> Result<()> {
    /// let mut total = 0;
    /// let add = async move |order: Work| {
    ///     total += order.json::<u64>()?;
    ///     println!("{total} so far");
    ///     Ok(())
    /// };
    /// orders.process(Credit::records(10), add).await
    /// # }
    /// ```
    ///
    /// `Ok` marks the record as done. An error, a panic or exceeding
    /// [`process_time_max`](crate::consumer::Builder::process_time_max) is logged as a warning, and the record is
    /// retried after a delay that grows to 30 s. Its partition waits, and the others continue. A consumer group has no
    /// dead letters: to skip a record, return `Ok`, for example once its [`attempt`](Delivery::attempt) is high.
    /// [`Work`] describes how a handler is cancelled.
    ///
    /// The handler has a thread of its own, which it may block. If this future is dropped, the running handler
    /// completes; then the consumer commits and leaves its group.
    ///
    /// # Errors
    /// Those of [`batch`](Self::batch), and [`Handler`](highwater_protocol::ErrorKind::Handler)
    /// after [`Failure::dead`]. That record is not done.
    pub async fn process(
        mut self,
        credit: Credit,
        mut handler: impl AsyncFnMut(Work) -> HandlerResult + Send + 'static,
    ) -> Result<()> {
        self.start_push(credit);
        let start_loop = |intake: &Arc<Intake>| {
            let client = intake.client();
            let intake = intake.add_loop();
            let run = async move || {
                while let Some((attempt, work)) = intake.next().await {
                    let handling = async { handler(work).await.map_err(Failure::from) };
                    attempt.run(OnCancel::Drop, handling).await;
                    attempt.finish().await;
                }
                // A shutdown also waits for the handler's destructor.
                drop(handler);
            };
            Ok(client.handler_threads.spawn_local(&*client.host, move || Box::pin(run()))?)
        };
        self.run_intake(OnFailure::Retry, start_loop).await
    }

    /// Like [`process`](Self::process), but calls `handler` in this task, so that it may borrow from its environment,
    /// and ends at its first failure. The credit also applies to later reads.
    ///
    /// ```no_run
    /// # use {highwater_client::{consumer::Credit, *}, highwater_protocol::{Result, types::*}};
    /// # async fn bill(_: &Delivery) -> Result<()> { Ok(()) }
    /// # async fn run(mut orders: GroupConsumer) -> Result<()> {
    /// orders.handle(Credit::records(10), async |order| Ok(bill(&order).await?)).await
    /// # }
    /// ```
    /// If the future is dropped or the handler panics, the record in progress is delivered again. So it is if its
    /// partition is lost or a shutdown can wait no longer, which drops the handler's future.
    ///
    /// # Errors
    /// Runs until an error occurs: one of [`batch`](Self::batch), or
    /// [`Handler`](highwater_protocol::ErrorKind::Handler) for any [`Failure`] of the handler, whose own error
    /// [`Error::downcast_ref`] returns. That record is not done, and is the next to be delivered.
    pub async fn handle<F, R>(&mut self, credit: Credit, mut handler: F) -> Result<()>
    where
        // With `AsyncFnMut`, the compiler could not prove that this future is `Send` for a closure that borrows.
        F: FnMut(Delivery) -> R,
        R: Future<Output = Result<(), Failure>>,
    {
        self.start_push(credit);
        let runner = Runner::new(self.client().clone());
        loop {
            let record = self.recv().await?;
            let claim = || (RecordId::of(&record), Box::new(record.ownership()) as Box<dyn Claim>);
            let result = runner.run_inline(pin!(handler(Delivery::clone(&record))), claim).await;
            match result {
                Some(Ok(())) => record.done(),
                Some(Err(failure)) => return Err(failure.into_error(&RecordId::of(&record))),
                None => {}
            }
        }
    }

    pub(crate) fn start_push(&mut self, credit: Credit) {
        self.consumer.shared.start_listening(credit);
        self.credit_step = Some(credit.records / CREDIT_STEPS);
    }

    #[cfg(feature = "node")]
    pub(crate) fn fetch_for_concurrent_handlers(&self) {
        self.consumer.shared.cursors.lock().is_concurrent = true;
    }

    /// Runs an [`Intake`] on this consumer, and then waits until it has left its group.
    pub(crate) async fn run_intake(
        mut self,
        on_failure: OnFailure,
        start_loops: impl FnOnce(&Arc<Intake>) -> Result<()> + Send,
    ) -> Result<()> {
        let shared = self.consumer.shared.clone();
        // This future is the application's handle from now on; claims may keep the consumer for longer.
        let _in_use = self.consumer.in_use.take();
        let consumer = Arc::new(SharedConsumer { consumer: Mutex::new(self), on_failure, failure: OnceLock::new() });
        // A shutdown closes the consumer itself, after the producers.
        let result = Intake::run(shared.inner.clone(), Box::new(consumer.clone()), start_loops).await;
        drop(consumer);

        // Another handler may be slow to stop, and the first error is the one to report.
        let _ = tokio::time::timeout(shared.inner.request_timeout, shared.wait_until_left()).await;
        result
    }
}

impl Received {
    fn ownership(&self) -> Ownership {
        let (partition, version) = self.0.claims.lock().first();
        Ownership { shared: self.0.shared.clone(), partition, version }
    }
}

/// A consumer that stays in its group until its intake has ended and its last claim is settled.
struct SharedConsumer {
    consumer: Mutex<GroupConsumer>,
    on_failure: OnFailure,
    /// The failure that ends the intake.
    failure: OnceLock<Error>,
}

impl Source for Arc<SharedConsumer> {
    fn poll_claim(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Claimed>>> {
        if let Some(error) = self.failure.get() {
            return Poll::Ready(Some(Err(error.clone())));
        }

        let received = Received(ready!(self.consumer.lock().poll_batch(cx, 1))?);
        let ownership = received.ownership();
        let mut cursors = ownership.shared.cursors.lock();
        cursors.begin_handling(ownership.partition);
        if cursors.needs_fetch(ownership.partition) {
            ownership.shared.fetcher_wakeup.notify_one();
        }
        drop(cursors);

        let record = Delivery::clone(&received);
        let claim = RecordClaim {
            id: RecordId::of(&record),
            attempt: record.attempt,
            received: Some(received),
            ownership,
            is_lost: false,
            is_settled: false,
            consumer: self.clone(),
        };
        Poll::Ready(Some(Ok((record, Box::new(claim)))))
    }
}

struct RecordClaim {
    id: RecordId,
    attempt: u32,
    /// Absent once it is settled, or has gone to a transaction.
    received: Option<Received>,
    ownership: Ownership,
    is_lost: bool,
    is_settled: bool,
    consumer: Arc<SharedConsumer>,
}

impl RecordClaim {
    fn shared(&self) -> &ConsumerState {
        &self.ownership.shared
    }

    fn retries(&self) -> bool {
        self.consumer.on_failure == OnFailure::Retry
    }

    fn handle_failure(&self, failure: Failure) {
        if failure.is_interruption() && (self.is_lost || self.shared().cursors.lock().is_draining) {
            return;
        }

        if failure.is_permanent() || !self.retries() {
            // Another loop may be about to take a record.
            self.shared().cursors.lock().set_paused(self.ownership.partition, true);
            let _ = self.consumer.failure.set(failure.into_error(&self.id));
            return;
        }

        let delay = failure.delay().unwrap_or_else(|| RETRY_BACKOFF.delay(self.attempt.saturating_sub(1)));
        tracing::warn!(
            record = %self.id,
            attempt = self.attempt,
            error = failure.to_string(),
            ?delay,
            "failed to handle a record; its partition waits for the retry"
        );
        self.ownership.pause_for(delay);
    }
}

impl Claim for RecordClaim {
    fn check_lost(&mut self) -> bool {
        if self.retries() {
            self.shared().record_activity();
            // The buffer of a partition that is being handled leaves room for others.
            self.shared().fetcher_wakeup.notify_one();
        }
        self.is_lost |= self.ownership.check_lost();
        self.is_lost
    }

    fn time_limit(&self) -> Option<Duration> {
        self.shared().membership.as_ref().filter(|_| self.retries()).map(|membership| membership.process_time_max)
    }

    fn ends_with_requester(&self) -> bool {
        self.retries() && self.shared().cursors.lock().responder_clock_ms.is_some()
    }

    fn take_input(&mut self) -> Option<Input> {
        self.received.take().map(|received| Input::Records(received.0))
    }

    fn settle(&mut self, outcome: Outcome) {
        if std::mem::replace(&mut self.is_settled, true) {
            return;
        }

        match outcome {
            Outcome::Done => self.received.take().into_iter().for_each(Received::done),
            Outcome::Failed(failure) => self.handle_failure(failure),
            // Returning a record counts an attempt.
            Outcome::NotStarted => self.received.iter_mut().for_each(|received| received.0.records[0].attempt -= 1),
        }
        self.received = None;

        let is_revoked = self.shared().cursors.lock().end_handling(self.ownership.partition);
        if is_revoked {
            self.shared().wake_member();
        }
        self.shared().poll_waker.wake();
    }
}
