//! Delivery of consumed records to an actor.

use crate::client::{
    Consumer, Delivery, Failure, WorkError, Worker,
    consumer::{Credit, Listener, Listening},
};
use actix::{Message, Recipient};
use futures_util::future::BoxFuture;
use std::ops::ControlFlow;

/// A consumed record as an actor message. The record counts as processed when the actor's handler has returned.
impl Message for Delivery {
    type Result = ();
}

/// A work queue's record, sent to an actor. If the handler fails, the record is redelivered or dead-lettered.
#[derive(Clone, Debug)]
pub struct Work(pub Delivery);

impl Message for Work {
    type Result = Result<(), Failure>;
}

/// Sends a worker's records to an actor, as many at a time as the worker's concurrency. Runs until the worker fails or
/// the future is dropped.
pub async fn work_for(worker: Worker, recipient: Recipient<Work>) -> Result<(), WorkError> {
    let handler = move |record| {
        let handled = recipient.send(Work(record));
        async move {
            handled
                .await
                .map_err(|error| Failure::again(format!("failed to send the record to the handler actor: {error}")))?
        }
    };
    worker.run(handler).await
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
/// A handler cannot reject a record: once it has returned, the record is processed and will be committed.
pub fn deliver_to(consumer: Consumer, credit: Credit, recipient: Recipient<Delivery>) -> Listening {
    consumer.listen(credit, ActorListener(recipient))
}
