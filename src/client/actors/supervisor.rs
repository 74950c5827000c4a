//! The loop that passes records to one actor of a pool, and replaces the actor when it fails.
//!
//! **Invariant:** an actor and the futures that it spawns run on a `LocalSet` of their own. Dropping that stops them
//! all, and precedes the settlement of the record that they were handling.

#![allow(clippy::future_not_send, reason = "actors stay on their thread")]

use super::{ActorPool, panics::PanicSlot};
use crate::{
    Delivery, Failure, Work,
    runner::{Attempt, LoopHandle},
};
use actix::{Recipient, System};
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use highwater_protocol::types::TopicName;
use highwater_util::Backoff;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    task::{LocalSet, unconstrained},
    time::timeout,
};

/// Delays before an actor is replaced. They start over when an actor has responded to a record.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));
/// Longest of those delays after a failure at a record, since good records wait behind a burst of bad ones.
const DELAY_AFTER_RECORD_MAX: Duration = Duration::from_millis(80);
/// Longest wait for the thread of a synchronous actor, which runs on while the application keeps its address.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// One actor, from its creation until it is dropped.
pub(super) struct Instance {
    pub(super) recipient: Recipient<Work>,
    pub(super) ended: Shared<BoxFuture<'static, ()>>,
}

/// Why an instance is dropped.
enum Exit {
    IntakeEnded,
    /// It has failed without a record.
    Idle(Failure),
    /// It has failed during this attempt.
    Busy(Failure, Arc<Attempt>),
}

pub(super) struct Supervisor {
    pool: ActorPool,
    intake: LoopHandle,
    system: Option<System>,
    panics: PanicSlot,
    backoff: Backoff,
}

impl Supervisor {
    pub(super) fn new(pool: ActorPool, intake: LoopHandle) -> Self {
        Self { pool, intake, system: System::try_current(), panics: PanicSlot::new(), backoff: RESTART_BACKOFF }
    }

    /// Runs one actor. Returns whether it is to be replaced, once that is due.
    pub(super) async fn run(&mut self) -> bool {
        let exit = self.panics.clone().watch(pin!(self.run_instance())).await;
        let (actor, mut delay) = (self.pool.actor_type, self.backoff.next_delay());
        match exit {
            Exit::IntakeEnded => return false,
            Exit::Idle(failure) => {
                tracing::warn!(actor, error = failure.to_string(), ?delay, "actor failed; replacing it");
                // Another process may have actors that start. Dropping a record returns it, and costs no attempt.
                drop(self.intake.next().now_or_never());
            }
            Exit::Busy(failure, attempt) => {
                delay = delay.min(DELAY_AFTER_RECORD_MAX);
                let record = attempt.record().to_string();
                tracing::warn!(actor, record, error = failure.to_string(), ?delay, "actor failed; replacing it");
                attempt.finish().await;
            }
        }
        timeout(delay, self.intake.ended()).await.is_err()
    }

    async fn run_instance(&mut self) -> Exit {
        self.panics.take();
        let tasks = LocalSet::new();
        let start = AssertUnwindSafe(|| (self.pool.start)(&self.panics, self.system.clone()));
        let instance = match tasks.run_until(async { catch_unwind(start) }).await {
            Ok(instance) => instance,
            Err(panic) => return Exit::Idle(Failure::from_panic(&*panic)),
        };

        let exit = self.deliver_records(&tasks, &instance).await;
        // In this order, the actor's `stopping` and `stopped` are called.
        drop(tasks);
        drop(instance.recipient);
        let _ = timeout(EXIT_TIMEOUT, instance.ended).await;
        exit
    }

    async fn deliver_records(&mut self, tasks: &LocalSet, instance: &Instance) -> Exit {
        loop {
            let (attempt, work) = match tasks.run_until(self.next_record(instance)).await {
                Ok(next) => next,
                Err(exit) => return exit,
            };
            if let Err(failure) = self.deliver(tasks, instance, &attempt, work).await {
                return Exit::Busy(failure, attempt);
            }
            self.backoff.reset();

            // A task of the actor may still hold a guard.
            if let Some(attempt) = tasks.run_until(attempt.finish_unless_cancelled()).await {
                return Exit::Busy(attempt.cancellation(), attempt);
            }
        }
    }

    async fn next_record(&self, instance: &Instance) -> Result<(Arc<Attempt>, Work), Exit> {
        // A panic may have ended a helper that the actor needs.
        let check_panics = || self.panics.take().map_or(Ok(()), |panic| Err(Exit::Idle(panic)));
        let next = async {
            wait_until_ready(&instance.recipient).await;
            check_panics()?;
            let next = self.intake.next().await.ok_or(Exit::IntakeEnded)?;
            check_panics().and(Ok(next))
        };

        tokio::select! {
            biased;
            () = instance.ended.clone() => Err(Exit::Idle(self.failure())),
            next = next => next,
            _ = self.intake.ended() => Err(Exit::IntakeEnded),
        }
    }

    /// Fails if the actor has got the record, and has not responded, or has failed after a panic.
    async fn deliver(
        &self,
        tasks: &LocalSet,
        instance: &Instance,
        attempt: &Attempt,
        work: Work,
    ) -> Result<(), Failure> {
        let mut request = None;
        let mut response = None;
        let handling = tasks.run_until(async {
            response = Some(request.insert(Box::pin(instance.recipient.send(work))).await);
        });
        attempt.run_until_stopped(self.pool.on_cancel, handling).await;

        // An actor that has blocked beyond its cancellation may have responded all the same.
        let Some(request) = request else { return Ok(()) };
        let response = response.or_else(|| unconstrained(request).now_or_never());
        let response = match response.ok_or_else(|| attempt.cancellation())? {
            Ok(Err(failure)) if !failure.is_permanent() => self.panics.take().map_or(Ok(Err(failure)), Err),
            response => response.map_err(|_| self.failure()),
        };
        attempt.record_result(response.clone().flatten());
        response.map(drop)
    }

    fn failure(&self) -> Failure {
        self.panics.take().unwrap_or_else(|| Failure::again("the actor stopped or panicked"))
    }
}

/// Waits until an actor reads its mailbox or has ended, so that no record is charged for what precedes its handler:
/// `started`, a restart by actix, or a future of `Context::wait`.
///
/// actix discards a message whose response nobody awaits, without calling the handler. The mailbox is served on this
/// thread, so the request is dropped before the actor can see it.
async fn wait_until_ready(recipient: &Recipient<Work>) {
    let (probe, discarded) = oneshot::channel::<()>();
    let topic = TopicName::from_static("probe").with_attachment(Arc::new(probe));
    drop(recipient.send(Work(Delivery::new(topic, ""))));
    let _ = discarded.await;
}
