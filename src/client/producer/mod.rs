//! Producers: records become batches, which the partition's leader acknowledges in order, whichever node that is.
//!
//! Each partition that is produced to has a `window` (a state machine with its unacknowledged batches) and a sender
//! (the task that sends them). Records wait in a buffer that is bounded in bytes; [`Producer::send`] waits for space in
//! it and for nothing else.

mod receipt;
mod window;
mod worker;

pub use receipt::Receipt;

use super::{
    Inner, ProduceError, Record, RequestError, SendError, Topic, WAIT_MAX,
    pool::{lock, unexpected},
};
use crate::{
    api::{InitProducer, Message},
    batch::{Compression, partition_of_key},
    clock, limits,
    types::{AckLevel, TopicId, TopicPartition},
};
use parking_lot::Mutex;
use receipt::{Place, Untold};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{Notify, OnceCell, Semaphore};
use window::{ProducerIdentity, Settings, Timed, Window};
use worker::{Lot, Worker};

/// Maximum number of batches that an idempotent producer has in flight per partition. A partition remembers as many
/// batches of each producer to detect duplicates.
const IN_FLIGHT_MAX: usize = limits::PRODUCER_BATCHES_REMEMBERED as usize;

/// Settings of a [`Producer`].
#[must_use = "a builder does nothing until `build` is called"]
pub struct Builder {
    inner: Arc<Inner>,
    settings: Settings,
    ack: AckLevel,
    buffer_bytes: usize,
}

impl Builder {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        let settings = Settings {
            batch_bytes: 256 << 10,
            linger: Duration::ZERO,
            compression: None,
            in_flight_max: IN_FLIGHT_MAX,
            delivery_timeout: Duration::from_secs(120),
            idempotent: true,
        };
        Self { inner, settings, ack: AckLevel::default(), buffer_bytes: 32 << 20 }
    }

    /// Sets how long the first record of a batch waits for more records. Default: zero; while earlier batches are in
    /// flight, records accumulate anyway.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.settings.linger = linger.min(WAIT_MAX);
        self
    }

    /// Sets the size at which a batch is closed, in bytes before compression. Default: 256 KiB; at most
    /// [`limits::BATCH_BYTES_MAX`].
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.settings.batch_bytes = bytes.min(limits::BATCH_BYTES_MAX as usize);
        self
    }

    /// Sets the compression of batches. Default: the topic's `compression`, or none.
    pub fn compression(mut self, compression: Compression) -> Self {
        self.settings.compression = Some(compression);
        self
    }

    /// Sets when the broker acknowledges a record. Default: once the record is on the disks of a majority of replicas.
    pub fn ack(mut self, ack: AckLevel) -> Self {
        self.ack = ack;
        self
    }

    /// Sets whether batches get sequence numbers, so that no batch is in the log twice. Default: yes. Without sequence
    /// numbers, only one batch per partition is in flight at a time, which keeps the order. A batch that a leader may
    /// have appended, for example just before losing its leadership, is then not sent again but fails with
    /// [`ProduceError::OutcomeUnknown`].
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.settings.idempotent = idempotent;
        self.settings.in_flight_max = if idempotent { IN_FLIGHT_MAX } else { 1 };
        self
    }

    /// Limits the bytes of records that wait for their acknowledgement; [`Producer::send`] waits while this buffer is
    /// full. Default: 32 MiB.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes.min(Semaphore::MAX_PERMITS);
        self
    }

    /// Limits the time from [`Producer::send`] to a record's acknowledgement, retries included. Default: 2 min.
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.settings.delivery_timeout = timeout.min(WAIT_MAX);
        self
    }

    /// Creates the producer; no request is sent to any node yet.
    pub fn build(self) -> Producer {
        Producer {
            shared: Arc::new(Shared {
                inner: self.inner,
                settings: self.settings,
                ack: self.ack,
                buffer_bytes: self.buffer_bytes,
                room: Arc::new(Semaphore::new(self.buffer_bytes)),
                idempotence: Arc::default(),
                untold: Arc::default(),
                lots: Mutex::default(),
                sticky: Mutex::default(),
                closed: AtomicBool::new(false),
            }),
        }
    }
}

/// Producer of records. Clones share buffer, order and producer id.
///
/// When the last clone is dropped, buffered records are still sent, but the application does not learn their outcome:
/// call [`close`](Self::close).
#[derive(Clone)]
#[must_use = "a producer does nothing unless records are sent with it"]
pub struct Producer {
    shared: Arc<Shared>,
}

struct Shared {
    inner: Arc<Inner>,
    settings: Settings,
    ack: AckLevel,
    buffer_bytes: usize,
    room: Arc<Semaphore>,
    idempotence: Arc<Idempotence>,
    untold: Arc<Untold>,
    lots: Mutex<BTreeMap<TopicPartition, Arc<Lot>>>,
    sticky: Mutex<BTreeMap<TopicId, Sticky>>,
    closed: AtomicBool,
}

/// Partition that currently receives a topic's records without a key, and the bytes left until another one is chosen.
struct Sticky {
    partition: u32,
    bytes_left: usize,
}

impl Producer {
    /// Adds a record to the producer's buffer, waiting while the buffer is full. Within a partition, records keep
    /// the order of the calls.
    ///
    /// The future may be dropped while it waits: then the record was not added.
    ///
    /// # Errors
    /// - [`SendError::Lookup`] or [`SendError::UnknownPartition`] if the topic or partition cannot be found.
    /// - [`SendError::TooLarge`] or [`SendError::Record`] if the record does not fit into the buffer or into a batch.
    /// - [`SendError::Closed`] if the producer or its client is closed.
    ///
    /// Delivery errors are reported by the [`Receipt`].
    pub async fn send(&self, record: Record) -> Result<Receipt, SendError> {
        self.room_for(&record)?;
        let topic = self.topic(&record).await?;
        self.send_to(topic, record).await
    }

    /// Returns the bytes that a record takes in the buffer. Fails if the record is larger than the entire buffer, or
    /// the client is closed.
    fn room_for(&self, record: &Record) -> Result<usize, SendError> {
        let bytes = record.cost();
        let buffer_bytes = self.shared.buffer_bytes;
        if self.shared.inner.cluster.pool.is_closed() {
            return Err(SendError::Closed);
        }
        if bytes > buffer_bytes { Err(SendError::TooLarge { bytes, buffer_bytes }) } else { Ok(bytes) }
    }

    /// Adds a record like [`send`](Self::send), for a topic that was looked up already: waits only for buffer space.
    pub(crate) async fn send_to(&self, mut topic: Arc<Topic>, record: Record) -> Result<Receipt, SendError> {
        let shared = &self.shared;
        let bytes = self.room_for(&record)?;
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = match shared.room.clone().try_acquire_many_owned(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let room = shared.room.clone().acquire_many_owned(permits).await.map_err(|_| SendError::Closed)?;
                // The topic's limits may have changed during the wait.
                topic = shared.inner.cluster.known(&topic.name).filter(|now| now.id == topic.id).unwrap_or(topic);
                room
            }
        };

        let lot = shared.lot(&topic, shared.choose(&topic, &record)?)?;
        let timed = Timed {
            timestamp: record.timestamp.unwrap_or_else(|| shared.inner.host.now_ms()),
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &record.headers,
        };

        let (receipt, wake) = {
            let mut window = lock(&lot.window);
            window.follow(&topic);
            window.push(&timed, permit, clock::now())?
        };
        if wake {
            lot.wake.notify_one();
        }

        Ok(receipt)
    }

    /// Looks up a record's topic, and refreshes the metadata if the cached topic lacks the record's partition.
    pub(crate) async fn topic(&self, record: &Record) -> Result<Arc<Topic>, SendError> {
        let cluster = &self.shared.inner.cluster;
        if let Some(topic) = self.knows(record) {
            return Ok(topic);
        }
        match cluster.topic_with(&record.topic, record.partition.unwrap_or(0)).await {
            Err(_) if cluster.pool.is_closed() => Err(SendError::Closed),
            found => Ok(found?),
        }
    }

    /// Returns a record's topic from the cached metadata; `None` if the topic or the record's partition is not in the
    /// cache.
    pub(crate) fn knows(&self, record: &Record) -> Option<Arc<Topic>> {
        let known = self.shared.inner.cluster.known(&record.topic)?;
        (record.partition.unwrap_or(0) < known.partitions).then_some(known)
    }

    /// Sends all buffered records without lingering, and waits until each is acknowledged or has failed.
    ///
    /// # Errors
    /// Fails if any record that was unacknowledged at the time of the call fails, or if an earlier failure was not
    /// reported by any [`Receipt`].
    pub async fn flush(&self) -> Result<(), FlushError> {
        let lots: Vec<_> = lock(&self.shared.lots).values().cloned().collect();
        let mut open = VecDeque::new();
        for lot in lots {
            open.extend(lock(&lot.window).flush());
            lot.wake.notify_one();
        }
        self.shared.untold.all(open).await
    }

    /// Describes the oldest batch that has waited for more than `threshold` beyond its linger time, as a `TimedOut`
    /// error with its last failure. The batch has not failed and is still retried: this lets an application report why
    /// it makes no progress.
    pub fn stalled(&self, after: Duration) -> Option<ProduceError> {
        let lots = lock(&self.shared.lots);
        let now = clock::now();
        let waited = |error: &ProduceError| match error {
            ProduceError::TimedOut { waited, .. } => *waited,
            _ => Duration::ZERO,
        };
        lots.values().filter_map(|lot| lock(&lot.window).stalled(after, now)).max_by_key(waited)
    }

    /// Returns the client's `Host`, its source of clock and randomness, which also runs the producer's tasks.
    #[cfg(feature = "actix")]
    pub(crate) fn host(&self) -> Arc<dyn super::Host> {
        self.shared.inner.host.clone()
    }

    /// Closes the producer: rejects further records, and waits for the buffered ones as `flush` does.
    ///
    /// # Errors
    /// The same as for [`flush`](Self::flush). The producer is closed in either case.
    pub async fn close(&self) -> Result<(), FlushError> {
        self.shared.closed.store(true, Relaxed);
        self.shared.room.close();
        let flushed = self.flush().await;
        self.shared.end_workers();
        flushed
    }
}

impl Shared {
    fn choose(&self, topic: &Topic, record: &Record) -> Result<u32, SendError> {
        match (record.partition, &record.key) {
            (Some(partition), _) if partition < topic.partitions => Ok(partition),
            (Some(partition), _) => {
                let topic_name = topic.name.clone();
                Err(SendError::UnknownPartition { topic: topic_name, partition, partitions: topic.partitions })
            }
            (None, Some(key)) => Ok(partition_of_key(key, topic.partitions)),
            (None, None) => Ok(self.stick(topic, record.size())),
        }
    }

    /// Chooses a partition for a record without a key. The same partition is kept until it has got a batch's worth of
    /// bytes or lost its leader; then one that has a leader is drawn at random (KIP-794).
    fn stick(&self, topic: &Topic, bytes: usize) -> u32 {
        let mut sticky = lock(&self.sticky);
        let is_led = |partition| {
            let cluster = &self.inner.cluster;
            cluster.route(TopicPartition { topic: topic.id, partition }).is_some() || cluster.led(topic).is_empty()
        };

        match sticky.get_mut(&topic.id) {
            Some(current) if current.bytes_left > 0 && is_led(current.partition) => {
                current.bytes_left = current.bytes_left.saturating_sub(bytes);
                current.partition
            }
            _ => {
                let led = self.inner.cluster.led(topic);
                let among = if led.is_empty() { (0..topic.partitions).collect() } else { led };
                let at = self.inner.host.random_u64() % u64::try_from(among.len().max(1)).unwrap_or(1);
                let partition = usize::try_from(at).ok().and_then(|at| among.get(at)).copied().unwrap_or(0);
                let bytes_left = self.settings.batch_bytes.saturating_sub(bytes);
                sticky.insert(topic.id, Sticky { partition, bytes_left });
                partition
            }
        }
    }

    fn lot(&self, topic: &Arc<Topic>, partition: u32) -> Result<Arc<Lot>, SendError> {
        let mut lots = lock(&self.lots);
        if self.closed.load(Relaxed) {
            return Err(SendError::Closed);
        }

        let key = TopicPartition { topic: topic.id, partition };
        let first = TopicPartition { topic: topic.id, partition: 0 };
        if lots.range(first..).next().is_none_or(|(known, _)| known.topic != topic.id) {
            self.end_gone(&mut lots);
        }

        let lot = lots.entry(key).or_insert_with(|| {
            let place = Arc::new(Place { topic: topic.clone(), partition });
            let window = Mutex::new(Window::new(self.settings.clone(), place.clone(), self.untold.clone()));
            let lot = Arc::new(Lot { place, window, wake: Notify::new(), closing: AtomicBool::new(false) });
            let worker = Worker::new(lot.clone(), self.inner.clone(), self.idempotence.clone(), self.ack);
            self.inner.host.spawn(Box::pin(worker.run()));
            lot
        });
        Ok(lot.clone())
    }

    /// Stops the idle senders of deleted topics. The caller holds the lock on `buffers`, under which windows are handed
    /// out, so no record can go to a window whose sender is stopping.
    fn end_gone(&self, lots: &mut BTreeMap<TopicPartition, Arc<Lot>>) {
        lots.retain(|_, lot| {
            let Place { topic, .. } = &*lot.place;
            let is_known = self.inner.cluster.known(&topic.name).is_some_and(|known| known.id == topic.id);
            // The sender holds two references, this map the third.
            if is_known || Arc::strong_count(lot) > 3 || !lock(&lot.window).is_empty() {
                return true;
            }
            lock(&self.sticky).remove(&topic.id);
            lot.end();
            false
        });
    }

    fn end_workers(&self) {
        lock(&self.lots).values().for_each(|lot| lot.end());
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.end_workers();
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { settings, ack, buffer_bytes, .. } = self;
        f.debug_struct("Builder")
            .field("settings", settings)
            .field("ack", ack)
            .field("buffer_bytes", buffer_bytes)
            .finish()
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shared { settings, ack, .. } = &*self.shared;
        f.debug_struct("Producer").field("settings", settings).field("ack", ack).finish_non_exhaustive()
    }
}

/// Source of the producer id, which is requested when it is first needed.
#[derive(Default)]
struct Idempotence {
    first: OnceCell<ProducerIdentity>,
}

impl Idempotence {
    /// Returns the producer's id and epoch; with `needs_new_id`, requests a fresh id for a partition that has used up
    /// the first id's epochs.
    async fn identity(&self, inner: &Inner, renewed: bool) -> Result<ProducerIdentity, RequestError> {
        if renewed {
            return init(inner).await;
        }
        self.first.get_or_try_init(|| init(inner)).await.copied()
    }
}

async fn init(inner: &Inner) -> Result<ProducerIdentity, RequestError> {
    let (node, answer) = inner.cluster.any(InitProducer {}).await?;
    match answer.message {
        Message::ProducerReady(ready) => {
            Ok(ProducerIdentity { id: ready.producer, epoch: u16::try_from(ready.epoch).unwrap_or(0) })
        }
        other => Err(unexpected(&format!("node {node}"), "InitProducer", &other)),
    }
}

/// Failure of [`flush`](Producer::flush): some batches are not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{failures} batches were not acknowledged; first error: {first}")]
pub struct FlushError {
    /// Number of batches that were not acknowledged.
    pub failures: u64,
    /// Error of the first failed batch.
    pub first: ProduceError,
}

impl crate::advice::Advice for FlushError {
    fn reaction(&self) -> crate::advice::Reaction {
        self.first.reaction()
    }

    fn advice(&self) -> String {
        self.first.advice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::testing::World;

    /// A record that reaches its window after `close` is rejected. This happens when another thread closes the producer
    /// in the middle of `send`.
    #[tokio::test(start_paused = true)]
    async fn a_record_that_comes_behind_the_end_is_refused() {
        let world = World::new(1);
        let name = world.topic("t", 1);
        let client = world.client().await;
        let producer = client.producer().build();
        let topic = client.topic(&name).await.unwrap();
        let lot = producer.shared.lot(&topic, 0).unwrap();

        producer.close().await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;

        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let record = Timed { timestamp: 0, key: None, value: None, headers: &[] };
        let pushed = lock(&lot.window).push(&record, permit, clock::now());
        assert_eq!(pushed.map(drop), Err(SendError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_waits_long_says_why() {
        let world = World::new(1);
        let name = world.topic("t", 1);
        let client = world.client().await;
        let producer = client.producer().linger(Duration::from_secs(10)).build();
        let slow = Duration::from_secs(1);

        let receipt = producer.send(Record::new(name.clone(), "x")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(producer.stalled(slow), None, "a lingering batch is not stalled");
        assert_eq!(producer.stalled(Duration::MAX), None);

        world.silence(1);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let waits = producer.stalled(slow);
        assert!(
            matches!(&waits, Some(ProduceError::TimedOut { topic, waited, .. }) if *topic == name && *waited >= slow),
            "{waits:?}"
        );
        drop(receipt);
    }
}
