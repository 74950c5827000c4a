//! Delivery of a consumer's or a worker's records to an actor that the application has started.
//!
//! **Invariant:** a record is done only when the actor has responded with `Ok`. An actor that stops or panics drops its
//! messages without a response, and those records are delivered again.

use crate::{
    ConsumeError, Consumer, Delivery, Failure, GroupConsumer, Work, WorkError, Worker,
    consumer::{Credit, Listener, Listening, OnFailure},
    runner::{Intake, OnCancel, Spawner},
};
use actix::{Message, Recipient};
use futures_util::future::BoxFuture;
use highwater_protocol::{Error, ErrorKind, Result};
use highwater_util::Backoff;
use std::{
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Notify;

/// Interval between checks whether an actor has stopped, which actix does not announce.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which an actor that stops or restarts has dropped all its messages.
const STOP_DURATION: Duration = Duration::from_millis(50);
/// Delays before a consumer sends a record again that its actor has dropped.
const RESEND_BACKOFF: Backoff = Backoff::new(STOP_DURATION, Duration::from_secs(5));

/// A consumed record as an actor message. The record counts as processed when the actor's handler has returned.
impl Message for Delivery {
    type Result = ();
}

impl Message for Work {
    type Result = Result<(), Failure>;
}

impl GroupConsumer {
    /// Sends the records to an actor, one at a time and in order, and commits those that it has handled. `credit`
    /// limits the records that brokers send ahead of the actor.
    ///
    /// [`deliver_to_pool`](Self::deliver_to_pool) supersedes this: it replaces an actor that panics, and can stop one
    /// that hangs.
    ///
    /// If the actor drops a record and lives on, as after a restart by its `Supervisor`, it gets the record again after
    /// a delay that grows to 5 s. When this future ends or is dropped, the consumer leaves its group once the actor has
    /// responded, and other members continue with the first record that is not done.
    ///
    /// # Errors
    /// Runs until an error occurs: one of [`handle`](Self::handle), or [`ErrorKind::Closed`] when the actor has
    /// stopped.
    pub async fn deliver_to(mut self, credit: Credit, recipient: Recipient<Work>) -> Result<()> {
        self.start_push(credit);
        let start_loop = |intake: &Arc<Intake>| {
            let handle = intake.add_loop();
            intake.client().host.spawn(Box::pin(async move { deliver_in_order(&handle, &recipient).await }));
            Ok(())
        };
        self.run_intake(OnFailure::End, start_loop).await.and(Err(ConsumeError::Closed.into()))
    }
}

async fn deliver_in_order(intake: &Intake, recipient: &Recipient<Work>) {
    loop {
        let next = tokio::select! {
            biased;
            next = intake.next() => next,
            () = wait_until_stopped(recipient) => return intake.end(Err(actor_stopped())),
        };
        let Some((attempt, work)) = next else { return };
        attempt.run(OnCancel::Wait, send_until_handled(intake, recipient, work)).await;
        attempt.finish().await;
    }
}

/// Sends a record until the actor responds or has stopped.
async fn send_until_handled(intake: &Intake, recipient: &Recipient<Work>, mut work: Work) -> Result<(), Failure> {
    let mut backoff = RESEND_BACKOFF;
    loop {
        if let Some(result) = request(recipient, work.clone()).await {
            return result;
        }

        let has_ended = tokio::time::timeout(backoff.next_delay(), intake.ended()).await.is_ok();
        if !recipient.connected() {
            intake.end(Err(actor_stopped()));
        }
        if has_ended || !recipient.connected() || work.is_cancelled() {
            return Err(Failure::interrupted());
        }

        let Delivery { topic, partition, offset, attempt, redelivered, .. } = &mut work.0;
        tracing::warn!(%topic, partition, offset, "actor dropped a record without a response; sending it again");
        (*attempt, *redelivered) = (attempt.saturating_add(1), true);
    }
}

/// Waits until the actor has responded or dropped the message. A handler's future may outlive its actor.
async fn request(recipient: &Recipient<Work>, work: Work) -> Option<Result<(), Failure>> {
    // The first message of a new sender enters even a full mailbox at once.
    let response = recipient.clone().send(work);
    match recipient.connected() {
        true => response.await.ok(),
        // A message that enters the mailbox while the actor is stopping on another thread may never be dropped.
        false => tokio::time::timeout(STOP_CHECK_INTERVAL, response).await.ok()?.ok(),
    }
}

async fn wait_until_stopped(recipient: &Recipient<Work>) {
    while recipient.connected() {
        tokio::time::sleep(STOP_CHECK_INTERVAL).await;
    }
}

fn actor_stopped() -> Error {
    Error::new(ErrorKind::Closed, "the actor that handles the records has stopped")
        .with_advice("start a new actor; the records that it has not handled are delivered again")
}

impl Worker {
    /// Sends the records to an actor, as many at a time as the [concurrency](Self::concurrency). The handler's result
    /// settles each record as in [`process`](Self::process).
    ///
    /// [`deliver_to_pool`](Self::deliver_to_pool) supersedes this. Here a panic may end the actor and this call, a time
    /// limit includes the wait in the mailbox, and only the actor itself can stop [cancelled](Work#cancellation) work.
    ///
    /// Records that the actor drops, because it stops, restarts or panics, return to the queue without using up an
    /// attempt. Only the oldest of them counts as failed, and only if it was a redelivery, so that a record which
    /// always crashes the actor ends as a dead letter.
    ///
    /// # Errors
    /// Those of [`run`](Self::run), and [`ErrorKind::Closed`] when the actor has stopped.
    pub async fn deliver_to(self, recipient: Recipient<Work>) -> Result<()> {
        match work_for(self, recipient.clone()).await {
            Err(WorkError::Closed) if !recipient.connected() => Err(actor_stopped()),
            result => Ok(result?),
        }
    }
}

/// Sends a worker's records to an actor, as many at a time as the worker's concurrency. Runs until the worker fails,
/// the actor stops ([`WorkError::Closed`]) or the future is dropped.
///
/// Superseded by [`Worker::deliver_to_pool`].
pub async fn work_for(worker: Worker, recipient: Recipient<Work>) -> Result<(), WorkError> {
    let actor = Arc::new(WorkerActor {
        recipient,
        sent_count: AtomicU64::new(0),
        oldest_dropped: AtomicU64::new(NONE_DROPPED),
        stopped: Notify::new(),
    });

    let sender = actor.clone();
    let spawner = Spawner::Host(worker.inner.host.clone());
    tokio::select! {
        biased;
        () = actor.stopped.notified() => Err(WorkError::Closed),
        () = wait_until_stopped(&actor.recipient) => Err(WorkError::Closed),
        result = worker.run_tasks(spawner, OnCancel::Wait, move |record| sender.clone().send(record)) => result,
    }
}

const NONE_DROPPED: u64 = u64::MAX;

/// The actor of a worker, as its concurrent jobs see it.
struct WorkerActor {
    recipient: Recipient<Work>,
    sent_count: AtomicU64,
    /// Lowest number of the messages that the actor has just dropped. Mailboxes keep their order, so that message is
    /// the likeliest cause.
    oldest_dropped: AtomicU64,
    stopped: Notify,
}

impl WorkerActor {
    async fn send(self: Arc<Self>, record: Delivery) -> Result<(), Failure> {
        let number = self.sent_count.fetch_add(1, Relaxed);
        let may_count = record.redelivered && self.recipient.connected();
        if let Some(result) = request(&self.recipient, Work(record)).await {
            return result;
        }

        let dropped = DroppedMessage::new(&self.oldest_dropped, number);
        tokio::time::sleep(STOP_DURATION).await;
        if !self.recipient.connected() {
            self.stopped.notify_one();
        }

        match may_count && dropped.is_oldest() {
            true => Err(Failure::again("the actor stopped or panicked before it had handled the record")),
            false => Err(Failure::interrupted()),
        }
    }
}

/// Entry of a message in `WorkerActor::oldest_dropped`, for as long as this value exists.
struct DroppedMessage<'a> {
    oldest: &'a AtomicU64,
    number: u64,
}

impl<'a> DroppedMessage<'a> {
    fn new(oldest: &'a AtomicU64, number: u64) -> Self {
        oldest.fetch_min(number, Relaxed);
        Self { oldest, number }
    }

    fn is_oldest(&self) -> bool {
        self.oldest.load(Relaxed) == self.number
    }
}

impl Drop for DroppedMessage<'_> {
    fn drop(&mut self) {
        let _ = self.oldest.compare_exchange(self.number, NONE_DROPPED, Relaxed, Relaxed);
    }
}

struct ActorListener(Recipient<Delivery>);

impl Listener for ActorListener {
    fn deliver(&mut self, delivery: Delivery) -> BoxFuture<'_, ControlFlow<()>> {
        let handled = self.0.send(delivery);
        Box::pin(async move {
            match handled.await {
                Ok(()) => ControlFlow::Continue(()),
                // The actor has stopped: the record stays unprocessed, and delivery ends.
                Err(_) => ControlFlow::Break(()),
            }
        })
    }
}

/// Sends a consumer's records to an actor, one at a time. `credit` limits the records and bytes that brokers may send
/// ahead of the actor. Delivery ends when the actor stops or the returned handle is dropped, so keep the handle.
///
/// A handler cannot reject a record: once it has returned, the record is processed and will be committed. In a
/// consumer group, [`GroupConsumer::deliver_to_pool`] supersedes this function.
pub fn deliver_to(consumer: Consumer, credit: Credit, recipient: Recipient<Delivery>) -> Listening {
    consumer.listen(credit, ActorListener(recipient))
}
