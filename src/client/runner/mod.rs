//! The runner of handlers: one set of rules for closures, listeners and actors, in consumer groups and work queues.
//!
//! ```text
//!  worker ─────────┐                        ┌ closure  ─ a task off the client's thread (`spawner`)
//!                  ├─ Claim ─▶ Attempt ─────┼ actor    ─ a loop that shares an `intake` with its pool
//!  group consumer ─┘              ▲         └ `handle` ─ the caller's task
//!                      monitor: time limit, lost claim, shutdown
//! ```
//! A [`Claim`] is the right to process a record: a lease, or a record of an assigned partition. An [`Attempt`] is one
//! call of a handler.
//!
//! **Invariants**
//! - A claim is kept, and counts towards the concurrency, until its handler has stopped. Cancellation does not end it.
//! - Two attempts at one record never run at the same time in one runner.
//! - The monitor runs with the client's own tasks, and calls no code of the application.

mod attempt;
mod failure;
mod handler;
mod intake;
mod progress;
mod spawner;
mod work;

pub(crate) use attempt::{Attempt, Claim, Input, OnCancel, Outcome};
pub use failure::Failure;
pub use handler::{HandlerResult, SharedHandler};
#[cfg(feature = "node")]
pub(crate) use intake::LoopHandle;
pub(crate) use intake::{Claimed, Intake, Source};
pub(crate) use spawner::{HandlerThreads, Spawner};
pub use work::{Work, WorkGuard};

use crate::{
    ClientState, Delivery, RecordId, Unfinished,
    shutdown::{Component, Phase},
};
use futures_util::future::BoxFuture;
use highwater_protocol::{Result, clock};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Weak},
    task::Poll,
    time::Duration,
};
use tokio::sync::Notify;

/// Interval at which running attempts are checked. A lease is reported as lost at least 200 ms before it expires.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between warnings about handlers that do not stop.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A record, and the number that its attempt has in the runner.
type AttemptId = (RecordId, u64);

/// The attempts of one worker or consumer.
pub(crate) struct Runner {
    client: Arc<ClientState>,
    attempts: Mutex<Attempts>,
    attempt_ended: Notify,
}

#[derive(Default)]
struct Attempts {
    running: BTreeMap<AttemptId, Weak<Attempt>>,
    next_number: u64,
    is_monitored: bool,
}

impl Runner {
    pub(crate) fn new(client: Arc<ClientState>) -> Arc<Self> {
        let runner = Arc::new(Self { client, attempts: Mutex::default(), attempt_ended: Notify::new() });
        runner.client.components.register(Phase::Handlers, &runner);
        runner
    }

    /// Begins an attempt, and returns it with the argument for its handler.
    pub(crate) fn begin(self: &Arc<Self>, record: Delivery, claim: Box<dyn Claim>) -> (Arc<Attempt>, Work) {
        let reply_time = claim.ends_with_requester().then(|| record.cancel_after(&self.client)).flatten();
        let attempt = self.register(RecordId::of(&record), claim);
        if let Some(time) = reply_time {
            attempt.set_reply_time(time);
        }

        let work = Work::of_attempt(record, attempt.signal.clone());
        (attempt, work)
    }

    /// Runs a handler in the current task; `None` if it was cancelled. One that never waits needs no monitoring.
    pub(crate) async fn run_inline<F: Future>(
        self: &Arc<Self>,
        mut handler: Pin<&mut F>,
        claim: impl FnOnce() -> (RecordId, Box<dyn Claim>),
    ) -> Option<F::Output> {
        if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(handler.as_mut().poll(cx))).await {
            return Some(output);
        }

        let (record, claim) = claim();
        let attempt = self.register(record, claim);
        let output = attempt.run_until_stopped(OnCancel::Drop, handler).await?;
        attempt.record_result(Ok(()));
        Some(output)
    }

    fn register(self: &Arc<Self>, record: RecordId, claim: Box<dyn Claim>) -> Arc<Attempt> {
        let mut attempts = self.attempts.lock();
        let id = (record, attempts.next_number);
        attempts.next_number += 1;

        let attempt = Attempt::new(self.clone(), id.clone(), claim, attempts.has_predecessor(&id));
        attempts.running.insert(id, Arc::downgrade(&attempt));
        let is_monitored = std::mem::replace(&mut attempts.is_monitored, true);
        drop(attempts);

        if !is_monitored {
            self.client.host.spawn(Box::pin(self.clone().monitor()));
        }
        attempt
    }

    fn unregister(&self, id: &AttemptId) {
        self.attempts.lock().running.remove(id);
        self.attempt_ended.notify_waiters();
    }

    async fn wait_until(&self, condition: impl Fn(&Attempts) -> bool + Send) {
        loop {
            let ended = self.attempt_ended.notified();
            if condition(&self.attempts.lock()) {
                return;
            }
            ended.await;
        }
    }

    /// Returns the running attempts. Each is kept alive only while the caller visits it, and never under the lock.
    fn running(&self) -> impl Iterator<Item = Arc<Attempt>> + use<> {
        let running: Vec<_> = self.attempts.lock().running.values().cloned().collect();
        running.into_iter().filter_map(|attempt| attempt.upgrade())
    }

    /// Checks the running attempts, for as long as there are any.
    async fn monitor(self: Arc<Self>) {
        let mut next_warning_at = clock::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = clock::now();
            let is_closed = self.client.cluster.pool.is_closed();
            let stalled = self.running().filter(|attempt| attempt.check(now, is_closed));
            let stalled: Vec<_> = stalled.map(|attempt| attempt.record().clone()).collect();

            if !stalled.is_empty() {
                self.running().for_each(|attempt| attempt.withdraw(now));
            }
            if let Some(first) = stalled.first().filter(|_| next_warning_at <= now) {
                next_warning_at = now + WARNING_INTERVAL;
                tracing::warn!(
                    record = %first,
                    handlers = stalled.len(),
                    "a cancelled handler has not stopped, and holds back the records that need its key, partition or \
                     thread; make it check `Work::is_cancelled`, or restart the process"
                );
            }

            let mut attempts = self.attempts.lock();
            if attempts.running.is_empty() {
                attempts.is_monitored = false;
                return;
            }
        }
    }
}

impl Attempts {
    /// Whether an earlier attempt at the same record is running, as it may be after its lease was lost.
    fn has_predecessor(&self, id: &AttemptId) -> bool {
        self.running.range(..id).next_back().is_some_and(|((record, _), _)| *record == id.0)
    }
}

impl Component for Runner {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.wait_until(|attempts| attempts.running.is_empty()).await;
            Ok(())
        })
    }

    fn cancel(&self, grace: Duration) {
        self.running().for_each(|attempt| attempt.cancel_for_shutdown(grace));
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        for attempt in self.running() {
            attempt.abandon(unfinished);
        }
    }
}
