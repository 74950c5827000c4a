//! An actix actor that publishes the records sent to it through a producer.

use crate::{
    advice::{Advice, Reaction},
    client::{Acked, ProduceError, Producer, Record, SendError, Topic, producer::Receipt},
    types::TopicName,
};
use actix::{Actor, Context, Handler, Message, ResponseFuture};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Message that publishes a record; resolves when the record is acknowledged or has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish(pub Record);

impl Message for Publish {
    type Result = Result<Acked, PublishError>;
}

/// Why a record is not published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// Too many bytes are already waiting for space in the producer's buffer. The record is rejected, since an actor's
    /// mailbox cannot apply backpressure.
    #[error("publisher queue is full (limit: {bytes_max} bytes)")]
    Full {
        /// Maximum number of bytes that may wait for space in the producer's buffer.
        bytes_max: usize,
    },
    /// The producer did not accept the record.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The producer accepted the record, but it was not acknowledged.
    #[error(transparent)]
    Produce(#[from] ProduceError),
    /// The publisher stopped before it had passed the record to the producer.
    #[error("publisher has stopped")]
    Ended,
}

impl Advice for PublishError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Full { .. } => Reaction::Retry { after_ms: 10 },
            Self::Send(error) => error.reaction(),
            Self::Produce(error) => error.reaction(),
            Self::Ended => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Full { .. } => "wait for pending publishes to complete before publishing more".into(),
            Self::Send(error) => error.advice(),
            Self::Produce(error) => error.advice(),
            Self::Ended => "start a new publisher".into(),
        }
    }
}

/// Maximum number of bytes of records that wait for space in the producer's buffer.
const WAITING_BYTES_MAX: usize = 8 << 20;

struct Waiting {
    record: Record,
    /// Permit for the record's bytes, which bounds the queue of waiting records.
    permit: OwnedSemaphorePermit,
    answer: oneshot::Sender<Result<Receipt, SendError>>,
}

/// Actor that publishes the records sent to it, in the order of the messages.
pub struct Publisher {
    // Unbounded in number: each record in it holds a permit.
    queue: mpsc::UnboundedSender<Waiting>,
    room: Arc<Semaphore>,
}

impl Publisher {
    /// Creates a publisher that sends through this producer, and starts its background task where the producer's own
    /// tasks run.
    pub fn new(producer: Producer) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        let host = producer.host();
        host.spawn(Box::pin(feed(producer, waiting)));
        Self { queue, room: Arc::new(Semaphore::new(WAITING_BYTES_MAX)) }
    }
}

/// Passes queued records to the producer, waiting for space in its buffer on behalf of the actor, which must not wait.
/// Records whose topic is being looked up wait separately, so that a topic that does not exist blocks no other
/// records.
async fn feed(producer: Producer, mut queue: mpsc::UnboundedReceiver<Waiting>) {
    let mut searches = FuturesUnordered::new();
    let mut sought = BTreeMap::<TopicName, Vec<Waiting>>::new();
    let mut more = true;

    loop {
        tokio::select! {
            biased;
            Some((topic, found)) = searches.next() => {
                for waiting in sought.remove(&topic).unwrap_or_default() {
                    match &found {
                        Ok(topic) => publish(&producer, topic, waiting).await,
                        Err(error) => drop(waiting.answer.send(Err(SendError::clone(error)))),
                    }
                }
            }
            waiting = queue.recv(), if more => match waiting {
                None => more = false,
                Some(waiting) => {
                    let record = &waiting.record;
                    if let Some(others) = sought.get_mut(&record.topic) {
                        others.push(waiting);
                    } else if let Some(topic) = producer.knows(record) {
                        publish(&producer, &topic, waiting).await;
                    } else {
                        let producer = &producer;
                        let record = record.clone();
                        sought.insert(record.topic.clone(), vec![waiting]);
                        searches.push(async move {
                            let found = producer.topic(&record).await;
                            (record.topic, found)
                        });
                    }
                }
            },
            else => return,
        }
    }
}

async fn publish(producer: &Producer, topic: &Arc<Topic>, Waiting { record, permit, answer }: Waiting) {
    // The topic is not looked up again: otherwise each record for a missing partition would cost a metadata refresh.
    let receipt = producer.send_to(topic.clone(), record).await;
    drop(permit);
    // The sender of the message may have stopped waiting; the record is sent all the same.
    let _ = answer.send(receipt);
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher").field("capacity", &self.room.available_permits()).finish_non_exhaustive()
    }
}

impl Actor for Publisher {
    type Context = Context<Self>;
}

impl Handler<Publish> for Publisher {
    type Result = ResponseFuture<Result<Acked, PublishError>>;

    fn handle(&mut self, Publish(record): Publish, _: &mut Context<Self>) -> Self::Result {
        // A record larger than the whole budget reserves all of it, and is queued alone.
        let bytes = u32::try_from(record.cost().min(WAITING_BYTES_MAX)).unwrap_or(u32::MAX);
        let Ok(permit) = self.room.clone().try_acquire_many_owned(bytes) else {
            return Box::pin(std::future::ready(Err(PublishError::Full { bytes_max: WAITING_BYTES_MAX })));
        };

        let (answer, receipt) = oneshot::channel();
        let queued = self.queue.send(Waiting { record, permit, answer });
        Box::pin(async move {
            queued.map_err(|_| PublishError::Ended)?;
            Ok(receipt.await.map_err(|_| PublishError::Ended)??.await?)
        })
    }
}
