//! One call of a handler, from its record's delivery to the settlement of its claim.
//!
//! **Invariant:** the claim is settled when the last reference to the attempt is dropped. The handler's task holds one,
//! and so do each [`WorkGuard`](super::WorkGuard) and a transaction that is committing.

use super::{
    AttemptId, Runner,
    progress::{Cause, Progress},
    work::Signal,
};
use crate::{Failure, Job, RecordId, Unfinished, consumer::Batch};
use futures_util::FutureExt as _;
use highwater_protocol::clock;
use parking_lot::Mutex;
use std::{
    future::poll_fn,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};
use tokio::time::Instant;

/// The right to process one record. The defaults are those of a claim that the handler's caller settles by itself.
pub(crate) trait Claim: Send {
    /// Whether the record may have gone to another client. Called regularly while the attempt runs.
    fn check_lost(&mut self) -> bool;

    fn time_limit(&self) -> Option<Duration> {
        None
    }

    /// Whether the handler of a request is cancelled when its requester times out.
    fn ends_with_requester(&self) -> bool {
        false
    }

    /// Hands the record to a transaction that is committing; `None` if one has taken it.
    fn take_input(&mut self) -> Option<Input> {
        None
    }

    /// Takes back the job of a transaction that was aborted.
    fn return_job(&mut self, _: Job) {}

    /// Reports the failure of a handler that is still running when the client closes.
    fn abandon(&mut self, _: Failure) {}

    /// Ends the claim, unless it has ended. The handler has stopped.
    fn settle(&mut self, _: Outcome) {}
}

/// A claim in the form that a transaction takes.
pub(crate) enum Input {
    Job(Box<Job>),
    Records(Batch),
}

pub(crate) enum Outcome {
    Done,
    Failed(Failure),
    NotStarted,
}

/// What becomes of the future of a cancelled handler.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCancel {
    Drop,
    /// The future only waits for work that runs elsewhere, so dropping it would stop nothing.
    #[cfg(feature = "node")]
    Wait,
}

pub(crate) struct Attempt {
    runner: Arc<Runner>,
    id: AttemptId,
    has_predecessor: bool,
    pub(super) signal: Arc<Signal>,
    state: Mutex<State>,
}

struct State {
    claim: Box<dyn Claim>,
    progress: Progress,
    handler_task: Option<Waker>,
    handler_result: Option<Result<(), Failure>>,
    /// Result of the transaction that included the record, which outranks that of the handler.
    commit_result: Option<Result<(), Failure>>,
}

impl Attempt {
    pub(super) fn new(runner: Arc<Runner>, id: AttemptId, claim: Box<dyn Claim>, has_predecessor: bool) -> Arc<Self> {
        let progress = Progress::new(claim.time_limit());
        let state =
            Mutex::new(State { claim, progress, handler_task: None, handler_result: None, commit_result: None });
        Arc::new_cyclic(|attempt| Self { runner, id, has_predecessor, signal: Signal::new(attempt.clone()), state })
    }

    pub(crate) fn record(&self) -> &RecordId {
        &self.id.0
    }

    /// Runs a handler until it returns, panics or is stopped. Its future is dropped before this one ends.
    pub(crate) async fn run(&self, on_cancel: OnCancel, handler: impl Future<Output = Result<(), Failure>>) {
        // State that a panic leaves inconsistent belongs to the handler.
        match AssertUnwindSafe(self.run_until_stopped(on_cancel, handler)).catch_unwind().await {
            Ok(Some(result)) => self.record_result(result),
            Ok(None) => {}
            Err(panic) => self.record_result(Err(Failure::from_panic(&*panic))),
        }
    }

    /// Runs a future as the attempt's handler; `None` if it was stopped, or never started.
    pub(crate) async fn run_until_stopped<F: Future>(&self, on_cancel: OnCancel, handler: F) -> Option<F::Output> {
        if self.has_predecessor {
            tokio::select! {
                biased;
                () = self.signal.cancelled() => return None,
                () = self.runner.wait_until(|attempts| !attempts.has_predecessor(&self.id)) => {}
            }
        }

        let mut handler = pin!(handler);
        poll_fn(move |cx| {
            let mut state = self.state.lock();
            if state.progress.must_stop() && (on_cancel == OnCancel::Drop || !state.progress.has_started()) {
                return Poll::Ready(None);
            }
            state.progress.begin_poll(clock::now);
            state.handler_task = Some(cx.waker().clone());
            drop(state);

            let polled = handler.as_mut().poll(cx);
            self.state.lock().progress.end_poll();
            polled.map(Some)
        })
        .await
    }

    pub(crate) fn record_result(&self, result: Result<(), Failure>) {
        let mut state = self.state.lock();
        state.progress.record_return();
        state.handler_result = Some(result);
    }

    /// Gives up this reference, and waits until the claim is settled.
    pub(crate) async fn finish(self: Arc<Self>) {
        let runner = self.runner.clone();
        let id = self.id.clone();
        if Arc::into_inner(self).is_none() {
            runner.wait_until(|attempts| !attempts.running.contains_key(&id)).await;
        }
    }

    /// Like [`finish`](Self::finish), but returns the attempt if it is cancelled while others still hold it.
    #[cfg(feature = "node")]
    pub(crate) async fn finish_unless_cancelled(self: Arc<Self>) -> Option<Arc<Self>> {
        let (attempt, signal) = (Arc::downgrade(&self), self.signal.clone());
        let cleanup_over = async {
            signal.cancelled().await;
            tokio::time::sleep(super::progress::CLEANUP_TIME).await;
        };
        tokio::select! {
            biased;
            () = self.finish() => None,
            () = cleanup_over => attempt.upgrade().inspect(|attempt| attempt.state.lock().handler_result = None),
        }
    }

    /// Cancels the attempt if that is due. Returns whether it has outlasted its cancellation by far.
    pub(super) fn check(&self, now: Instant, is_client_closed: bool) -> bool {
        let mut state = self.state.lock();
        if is_client_closed || state.claim.check_lost() {
            state.progress.cancel(Cause::Lost, now);
        }
        self.advance(&mut state, now);
        state.progress.has_started() && state.progress.is_stalled(now)
    }

    /// Returns the record unless its handler has started, so that another client can take it.
    pub(super) fn withdraw(&self, now: Instant) {
        let mut state = self.state.lock();
        if !state.progress.has_started() && !self.has_predecessor {
            state.progress.cancel(Cause::Lost, now);
            self.advance(&mut state, now);
        }
    }

    /// Returns the failure that the attempt's cancellation amounts to.
    #[cfg(feature = "node")]
    pub(crate) fn cancellation(&self) -> Failure {
        self.state.lock().progress.cause().map_or_else(Failure::interrupted, Cause::failure)
    }

    /// Cancels the attempt at a request when its requester stops waiting.
    pub(super) fn set_reply_time(&self, time: Duration) {
        self.state.lock().progress.abandoned_at = clock::now().checked_add(time);
    }

    pub(super) fn cancel_for_shutdown(&self, grace: Duration) {
        let now = clock::now();
        let mut state = self.state.lock();
        state.progress.cancel(Cause::Shutdown { grace }, now);
        self.advance(&mut state, now);
    }

    fn advance(&self, state: &mut State, now: Instant) {
        let must_wake = state.progress.advance(now, self.signal.is_awaited());
        if let Some(cause) = state.progress.cause()
            && self.signal.cancel()
        {
            if !state.progress.has_started() {
                // The handler never will, and its thread may be blocked for long.
                state.claim.settle(Outcome::NotStarted);
            } else if matches!(cause, Cause::Lost | Cause::Abandoned) {
                tracing::warn!(record = %self.record(), reason = %cause.failure(), "cancelling a handler");
            }
        }
        if let Some(task) = state.handler_task.as_ref().filter(|_| must_wake) {
            task.wake_by_ref();
        }
    }

    /// Reports a handler that outlasts a shutdown. If it had exceeded its time limit, that is charged now. If it had
    /// also stalled, its record is dead-lettered, since each further attempt would take another restart.
    pub(super) fn abandon(&self, unfinished: &mut Unfinished) {
        let mut state = self.state.lock();
        if state.progress.has_started() {
            unfinished.running.insert(self.record().clone());
        }
        if let Some(cause @ Cause::TimeLimit(_)) = state.progress.cause() {
            let failure = match state.progress.is_stalled(clock::now()) {
                true => Failure::dead(format!("{}, and its handler did not stop", cause.failure())),
                false => cause.failure(),
            };
            state.claim.abandon(failure);
        }
    }

    /// Hands the record to a transaction; `None` if the attempt is cancelled, or was part of another transaction.
    pub(crate) fn begin_commit(&self) -> Option<Input> {
        let mut state = self.state.lock();
        match state.progress.cause() {
            Some(cause) => {
                state.commit_result.get_or_insert(Err(cause.failure()));
                None
            }
            None => state.claim.take_input().inspect(|_| state.progress.is_committing = true),
        }
    }

    /// Records the transaction's result, and takes back the job if it was aborted.
    pub(crate) fn end_commit(&self, result: Result<(), Failure>, job: Option<Job>) {
        let mut state = self.state.lock();
        state.progress.is_committing = false;
        state.commit_result = Some(result);
        if let Some(job) = job {
            state.claim.return_job(job);
        }
    }
}

impl State {
    fn take_outcome(&mut self) -> Outcome {
        match (self.commit_result.take(), self.handler_result.take(), self.progress.cause()) {
            // Work that was completed late is not repeated: its claim was kept meanwhile.
            (Some(Ok(())), ..) | (None, Some(Ok(())), _) => Outcome::Done,
            (_, Some(Err(failure)), None) if failure.is_permanent() => Outcome::Failed(failure),
            (Some(Err(failure)), ..) | (None, Some(Err(failure)), None) => Outcome::Failed(failure),
            _ if !self.progress.has_started() => Outcome::NotStarted,
            (.., cause) => Outcome::Failed(cause.map_or_else(Failure::interrupted, Cause::failure)),
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        let outcome = state.take_outcome();
        if matches!((&outcome, state.progress.cause()), (Outcome::Failed(_), Some(Cause::Shutdown { .. }))) {
            self.runner.client.components.record_cancelled([self.id.0.clone()]);
        }

        state.claim.settle(outcome);
        self.runner.unregister(&self.id);
    }
}
