//! Publishing from actors, whose handlers cannot wait for space in a producer's buffer.

use crate::{
    Acked, ProduceError, Producer, Record, SendError, Topic,
    producer::{Feeder, Receipt},
};
use actix::{Actor, AsyncContext, Context, Handler, Message, ResponseFuture};
use futures_util::{
    TryFutureExt as _,
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_protocol::{
    Error, ErrorKind,
    advice::{Advice, Reaction},
    error::Classify,
    types::TopicName,
};
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Weak},
};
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
const QUEUED_BYTES_MAX: usize = 8 << 20;

struct QueuedRecord {
    record: Record,
    admission: Admission,
    _counted: Weak<()>,
    reply: oneshot::Sender<Result<Receipt, SendError>>,
}

/// What bounds the queue of waiting records. It is dropped when its record leaves the queue.
enum Admission {
    /// A permit for the record's bytes.
    Permit { _permit: OwnedSemaphorePermit },
    /// The actor that published the record handles no messages meanwhile.
    ActorPaused { _resume: oneshot::Sender<()> },
}

/// Publishes records in order on behalf of actors.
///
/// An actor keeps it as a field and calls [`publish`](Self::publish), which applies back-pressure. It can also be
/// started as an actor of its own, which accepts [`Publish`] messages and rejects them when it is full.
pub struct Publisher {
    // Unbounded in number: each record in it holds an `Admission`.
    queue: mpsc::UnboundedSender<QueuedRecord>,
    capacity: Arc<Semaphore>,
    waiting: Arc<()>,
    producer: Producer,
}

impl Publisher {
    /// Creates a publisher that sends through this producer, and starts its background task where the producer's own
    /// tasks run.
    pub fn new(producer: Producer) -> Self {
        let (queue, receiver) = mpsc::unbounded_channel();
        let feeder = producer.register_feeder();
        let waiting = feeder.waiting();
        producer.host().spawn(Box::pin(forward_to_producer(producer.clone(), feeder, receiver)));
        Self { queue, capacity: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)), waiting, producer }
    }

    /// Publishes a record from an actor's handler. Records are sent in the order of the calls, even if the actor stops
    /// or the returned future is dropped. The future resolves when the record is acknowledged or has failed. If it was
    /// dropped, [`Client::shutdown`](crate::Client::shutdown) reports the failure.
    ///
    /// While the producer's buffer is full and 8 MiB more are waiting, the actor handles no further messages and its
    /// own futures are not polled, so senders that await its mailbox slow down.
    ///
    /// ```no_run
    /// # use {actix::prelude::*, highwater_client::{actors::Publisher, *}, highwater_protocol::{Result, types::*}};
    /// # const ORDERS: TopicName = TopicName::from_static("orders");
    /// # struct Order(String);
    /// # impl Message for Order { type Result = Result<Acked>; }
    /// struct Shop {
    ///     publisher: Publisher,
    /// }
    /// # impl Actor for Shop { type Context = Context<Self>; }
    ///
    /// impl Handler<Order> for Shop {
    ///     type Result = ResponseFuture<Result<Acked>>;
    ///
    ///     fn handle(&mut self, Order(text): Order, context: &mut Context<Self>) -> Self::Result {
    ///         self.publisher.publish(context, Record::new(ORDERS, text))
    ///     }
    /// }
    /// ```
    pub fn publish<A>(
        &self,
        context: &mut Context<A>,
        record: Record,
    ) -> ResponseFuture<highwater_protocol::Result<Acked>>
    where
        A: Actor<Context = Context<A>>,
    {
        let admission = self.try_admit(&record).unwrap_or_else(|| {
            let (resume, resumed) = oneshot::channel();
            context.wait(actix::fut::wrap_future(async { _ = resumed.await }));
            Admission::ActorPaused { _resume: resume }
        });
        Box::pin(self.enqueue(record, admission).err_into())
    }

    fn try_admit(&self, record: &Record) -> Option<Admission> {
        // A record larger than the whole budget reserves all of it, and is queued alone.
        let bytes = u32::try_from(record.buffer_size().min(QUEUED_BYTES_MAX)).unwrap_or(u32::MAX);
        Some(Admission::Permit { _permit: self.capacity.clone().try_acquire_many_owned(bytes).ok()? })
    }

    fn enqueue(
        &self,
        record: Record,
        admission: Admission,
    ) -> impl Future<Output = Result<Acked, PublishError>> + use<> {
        let record = self.producer.prepare(record);
        let (reply, receipt) = oneshot::channel();
        let record = QueuedRecord { record, admission, _counted: Arc::downgrade(&self.waiting), reply };
        let queued = self.queue.send(record).map_err(|_| PublishError::Ended);
        async move {
            queued?;
            Ok(receipt.await.map_err(|_| PublishError::Ended)??.await?)
        }
    }
}

/// Passes queued records to the producer, waiting for space in its buffer on behalf of the actor, which must not wait.
/// Records whose topic is being looked up wait separately, so that a topic that does not exist blocks no other
/// records.
async fn forward_to_producer(producer: Producer, mut feeder: Feeder, mut queue: mpsc::UnboundedReceiver<QueuedRecord>) {
    let mut lookups = FuturesUnordered::new();
    let mut awaiting_lookup = BTreeMap::<TopicName, Vec<QueuedRecord>>::new();
    let mut queue_open = true;
    let mut closing = pin!(feeder.closing());

    loop {
        tokio::select! {
            biased;
            () = &mut closing, if !queue.is_closed() => queue.close(),
            Some((topic, found)) = lookups.next() => {
                for queued in awaiting_lookup.remove(&topic).unwrap_or_default() {
                    match &found {
                        Ok(topic) => publish(&producer, topic, queued).await,
                        Err(error) => {
                            let Record { topic, partition, .. } = queued.record;
                            respond(&producer, topic, partition, queued.reply, Err(SendError::clone(error)));
                        }
                    }
                }
            }
            queued = queue.recv(), if queue_open => match queued {
                None => queue_open = false,
                Some(queued) => {
                    let record = &queued.record;
                    if let Some(others) = awaiting_lookup.get_mut(&record.topic) {
                        others.push(queued);
                    } else if let Some(topic) = producer.cached_topic(record) {
                        publish(&producer, &topic, queued).await;
                    } else {
                        let producer = &producer;
                        let record = record.clone();
                        awaiting_lookup.insert(record.topic.clone(), vec![queued]);
                        lookups.push(async move {
                            let found = producer.lookup_topic(&record).await;
                            (record.topic, found)
                        });
                    }
                }
            },
            else => return,
        }
    }
}

async fn publish(producer: &Producer, topic: &Arc<Topic>, queued: QueuedRecord) {
    let QueuedRecord { record, admission, _counted, reply } = queued;
    // The topic is not looked up again: otherwise each record for a missing partition would cost a metadata refresh.
    let partition = record.partition;
    let receipt = producer.send_to(topic.clone(), &[record], None).await;
    drop(admission);
    respond(producer, topic.name.clone(), partition, reply, receipt);
}

/// Sends the result to the record's sender. If that has stopped waiting, the producer's next flush reports a failure.
fn respond(
    producer: &Producer,
    topic: TopicName,
    partition: Option<u32>,
    reply: oneshot::Sender<Result<Receipt, SendError>>,
    result: Result<Receipt, SendError>,
) {
    if let Err(Err(error)) = reply.send(result) {
        producer.report_rejected_record(topic, partition.unwrap_or(0), &error);
    }
}

impl std::fmt::Debug for Publisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publisher").field("capacity", &self.capacity.available_permits()).finish_non_exhaustive()
    }
}

impl Actor for Publisher {
    type Context = Context<Self>;
}

impl Handler<Publish> for Publisher {
    type Result = ResponseFuture<Result<Acked, PublishError>>;

    fn handle(&mut self, Publish(record): Publish, _: &mut Context<Self>) -> Self::Result {
        match self.try_admit(&record) {
            Some(admission) => Box::pin(self.enqueue(record, admission)),
            None => Box::pin(std::future::ready(Err(PublishError::Full { bytes_max: QUEUED_BYTES_MAX }))),
        }
    }
}

impl From<PublishError> for Error {
    fn from(error: PublishError) -> Self {
        let class = match &error {
            PublishError::Full { .. } => ErrorKind::Overloaded.into(),
            PublishError::Send(error) => error.class(),
            PublishError::Produce(error) => error.class(),
            PublishError::Ended => ErrorKind::Closed.into(),
        };
        Self::wrap(class, error)
    }
}
