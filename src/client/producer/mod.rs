//! Producers: records become batches, which the partition's leader acknowledges in order, whichever node that is.
//!
//! Each partition that is produced to has a `window` (a state machine with its unacknowledged batches) and a sender
//! (the task that sends them). Records wait in a buffer that is bounded in bytes; [`Producer::send`] waits for space in
//! it and for nothing else.

pub(crate) mod dedup;
#[cfg(feature = "node")]
mod feeder;
mod identity;
mod receipt;
mod sender;
mod window;

#[cfg(feature = "node")]
pub(crate) use feeder::Feeder;
pub use receipt::Receipt;
pub(super) use receipt::UnreportedFailures;
pub(super) use sender::RESPONSE_TIMEOUT_MARGIN;
pub(super) use window::batch_bytes_max;

use super::{
    ClientState, LookupError, ProduceError, Record, RequestError, SendError, TIMEOUT_MAX, Topic, TraceContext,
    Unfinished,
    shutdown::{Component, Phase},
};
use crate::connection::requests::TypedRequest as _;
use futures_util::future::BoxFuture;
use highwater_protocol::{
    api::InitProducer,
    batch::{BuildError, Compression, HEADER_LEN, partition_of_key},
    clock, limits,
    types::{AckLevel, TopicId, TopicPartition},
};
use identity::SharedIdentity;
use parking_lot::Mutex;
use receipt::Destination;
use sender::{PartitionBuffer, PartitionSender};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::Semaphore;
use window::{BatchSettings, ProducerIdentity, RecordRef, SendWindow};

/// Maximum number of batches that an idempotent producer has in flight per partition. A partition remembers as many
/// batches of each producer to detect duplicates.
const IN_FLIGHT_MAX: usize = limits::PRODUCER_BATCHES_REMEMBERED as usize;

/// Settings of a [`Producer`].
#[must_use = "a builder does nothing until `build` is called"]
pub struct Builder {
    client: Arc<ClientState>,
    settings: BatchSettings,
    ack: AckLevel,
    buffer_bytes: usize,
    trace_source: Option<TraceSource>,
}

type TraceSource = Box<dyn Fn() -> Option<TraceContext> + Send + Sync>;

impl Builder {
    pub(super) fn new(client: Arc<ClientState>) -> Self {
        let settings = BatchSettings {
            batch_bytes: 256 << 10,
            linger: Duration::ZERO,
            compression: None,
            recompress: false,
            in_flight_max: IN_FLIGHT_MAX,
            delivery_timeout: Duration::from_secs(120),
            is_timeout_fixed: false,
            idempotent: true,
            has_remote_senders: false,
        };
        Self { client, settings, ack: AckLevel::default(), buffer_bytes: 32 << 20, trace_source: None }
    }

    /// Sets how long the first record of a batch waits for more records. Default: zero, so a record for an idle
    /// partition is sent at once. While the partition is busy with earlier batches, a small batch waits up to 5 ms in
    /// any case, and under overload until those are acknowledged.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.settings.linger = linger.min(TIMEOUT_MAX);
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

    /// Tunes batching for a gateway, whose clients send their next records a round trip after an acknowledgement.
    #[doc(hidden)]
    pub fn for_remote_senders(mut self) -> Self {
        self.settings.has_remote_senders = true;
        self
    }

    /// Compresses with zstd, and with as much effort as a record needs to fit into a batch.
    pub(super) fn compress_to_fit(mut self) -> Self {
        self.settings.recompress = true;
        self.compression(Compression::Zstd)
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

    /// Limits the time from [`Producer::send`] to a record's acknowledgement, retries included. By default, a record
    /// fails only after 2 min in which its partition has made no progress.
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.settings.delivery_timeout = timeout.min(TIMEOUT_MAX);
        self.settings.is_timeout_fixed = true;
        self
    }

    /// Sets a hook that returns the current span of the application's tracing library. It runs in the task that sends a
    /// record, and its result becomes the record's [`TraceContext`], unless the record has one.
    pub fn trace_source(mut self, current: impl Fn() -> Option<TraceContext> + Send + Sync + 'static) -> Self {
        self.trace_source = Some(Box::new(current));
        self
    }

    /// Creates the producer; no request is sent to any node yet.
    pub fn build(self) -> Producer {
        let unreported = Arc::new(UnreportedFailures::inherited_by(self.client.abandoned_failures.clone()));
        let state = Arc::new(ProducerState {
            client: self.client,
            settings: self.settings,
            ack: self.ack,
            buffer_bytes: self.buffer_bytes,
            trace_source: self.trace_source,
            buffer_permits: Arc::new(Semaphore::new(self.buffer_bytes)),
            identity: Mutex::default(),
            unreported,
            next_sweep_len: AtomicUsize::new(0),
            buffers: Mutex::default(),
            sticky_partitions: Mutex::default(),
            closed: AtomicBool::new(false),
        });
        state.client.components.register(Phase::Producers, &state);
        Producer { state }
    }
}

/// Producer of records. Clones share buffer, order and producer id.
///
/// When the last clone is dropped, buffered records are still sent. To wait for them and learn of failures, call
/// [`close`](Self::close) or [`Client::shutdown`](super::Client::shutdown).
#[derive(Clone)]
#[must_use = "a producer does nothing unless records are sent with it"]
pub struct Producer {
    state: Arc<ProducerState>,
}

struct ProducerState {
    client: Arc<ClientState>,
    settings: BatchSettings,
    ack: AckLevel,
    buffer_bytes: usize,
    trace_source: Option<TraceSource>,
    buffer_permits: Arc<Semaphore>,
    identity: Mutex<SharedIdentity>,
    unreported: Arc<UnreportedFailures>,
    buffers: Mutex<BTreeMap<TopicPartition, Arc<PartitionBuffer>>>,
    /// The number of buffers from which a new topic starts a search for deleted ones.
    next_sweep_len: AtomicUsize,
    sticky_partitions: Mutex<BTreeMap<TopicId, StickyPartition>>,
    closed: AtomicBool,
}

/// Partition that currently receives a topic's records without a key, and the bytes left until another one is chosen.
struct StickyPartition {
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
    ///   A batch holds 1 MiB, unless the topic's `max.batch.bytes` is higher.
    /// - [`SendError::Closed`] if the producer or its client is closed.
    ///
    /// Delivery errors are reported by the [`Receipt`].
    pub async fn send(&self, record: Record) -> Result<Receipt, SendError> {
        let record = self.prepare(record);
        let records = std::slice::from_ref(&record);
        self.required_buffer_bytes(records)?;
        let topic = self.lookup_topic(&record).await?;
        let bytes = record.estimated_size() + HEADER_LEN;
        if bytes <= limits::BATCH_BYTES_MAX as usize || bytes <= batch_bytes_max(&topic) as usize {
            return self.send_to(topic, records, None).await;
        }

        // The topic's limit may have been raised since its lookup.
        let cluster = &self.state.client.cluster;
        cluster.request_refresh();
        match self.send_to(topic, records, None).await {
            Err(SendError::Record(_)) if cluster.refresh().await.is_ok() => {
                self.send_to(self.lookup_topic(&record).await?, records, None).await
            }
            result => result,
        }
    }

    /// Sends a record and waits for its acknowledgement. To have many records in flight, call it concurrently, or use
    /// [`send`](Self::send).
    ///
    /// If the future is dropped, the record may still be stored; the next [`flush`](Self::flush) reports its failure.
    ///
    /// # Errors
    /// Those of [`send`](Self::send) and of the [`Receipt`].
    /// [`Error::maybe_done`](highwater_protocol::Error::maybe_done) tells whether the record may be stored
    /// nevertheless.
    pub async fn publish(&self, record: Record) -> highwater_protocol::Result<super::Acked> {
        Ok(self.send(record).await?.await?)
    }

    /// Completes a record with what depends on the calling task and the time of the call: its trace context and delay.
    pub(crate) fn prepare(&self, record: Record) -> Record {
        let from_hook = self.state.trace_source.as_ref().and_then(|current| current());
        record.or_trace(from_hook.or_else(TraceContext::current)).resolve_delay(&*self.state.client.host)
    }

    /// Returns the bytes that records take in the buffer. Fails if they are larger than the entire buffer, or the client
    /// is closed.
    fn required_buffer_bytes(&self, records: &[Record]) -> Result<usize, SendError> {
        let bytes = records.iter().map(Record::buffer_size).sum();
        let buffer_bytes = self.state.buffer_bytes;
        if let Some(record) = records.first().filter(|_| self.state.client.cluster.pool.is_closed()) {
            return Err(self.closed_client_error(record));
        }
        if bytes > buffer_bytes { Err(SendError::TooLarge { bytes, buffer_bytes }) } else { Ok(bytes) }
    }

    /// Explains why the client is closed, if its embedded node has failed.
    fn closed_client_error(&self, record: &Record) -> SendError {
        match self.state.client.cluster.node_failure() {
            Some(failure) => LookupError::Unreachable { topic: record.topic.clone(), why: failure.to_string() }.into(),
            None => SendError::Closed,
        }
    }

    /// Adds records to one batch for the partition of the first, and returns the receipt of that. Waits only for buffer
    /// space; if the future is dropped meanwhile, no record was added.
    #[doc(hidden)]
    pub async fn send_to(
        &self,
        mut topic: Arc<Topic>,
        records: &[Record],
        compression: Option<Compression>,
    ) -> Result<Receipt, SendError> {
        let state = &self.state;
        let first = records.first().ok_or(BuildError::Empty)?;
        let bytes = self.required_buffer_bytes(records)?;
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = match state.buffer_permits.clone().try_acquire_many_owned(permits) {
            Ok(permit) => permit,
            Err(_) => {
                let permit_after_wait =
                    state.buffer_permits.clone().acquire_many_owned(permits).await.map_err(|_| SendError::Closed)?;
                // The topic's limits may have changed during the wait.
                topic = state
                    .client
                    .cluster
                    .cached_topic(&topic.name)
                    .filter(|cached| cached.id == topic.id)
                    .unwrap_or(topic);
                permit_after_wait
            }
        };

        let partition = first.required_partition(&topic)?;
        let partition = partition.unwrap_or_else(|| state.choose_sticky_partition(&topic, first.estimated_size()));
        let buffer = state.partition_buffer(&topic, partition)?;
        let records: SmallVec<_, 1> = records.iter().map(|record| state.borrow_record(record)).collect();

        let (receipt, should_wake) = {
            let mut window = buffer.window.lock();
            window.update_topic(&topic);
            window.push_all(&records, compression, permit, clock::now())?
        };
        if should_wake {
            buffer.wake.notify_one();
        }

        Ok(receipt)
    }

    /// Looks up a record's topic, and refreshes the metadata if the cached topic lacks the record's partition.
    pub(crate) async fn lookup_topic(&self, record: &Record) -> Result<Arc<Topic>, SendError> {
        let cluster = &self.state.client.cluster;
        if let Some(topic) = self.cached_topic(record) {
            return Ok(topic);
        }
        match cluster.topic_with_partition(&record.topic, record.partition.unwrap_or(0)).await {
            Err(_) if cluster.pool.is_closed() => Err(self.closed_client_error(record)),
            found => Ok(found?),
        }
    }

    /// Returns a record's topic from the cached metadata; `None` if the topic or the record's partition is not in the
    /// cache.
    pub(crate) fn cached_topic(&self, record: &Record) -> Option<Arc<Topic>> {
        let topic = self.state.client.cluster.cached_topic(&record.topic)?;
        (record.partition.unwrap_or(0) < topic.partitions).then_some(topic)
    }

    /// Sends all buffered records without lingering, and waits until each is acknowledged or has failed.
    ///
    /// # Errors
    /// Fails if any record that was unacknowledged at the time of the call fails, or if an earlier failure was not
    /// reported by any [`Receipt`].
    pub async fn flush(&self) -> Result<(), FlushError> {
        let buffers: Vec<_> = self.state.buffers.lock().values().cloned().collect();
        let mut pending = VecDeque::new();
        for buffer in buffers {
            pending.extend(buffer.window.lock().flush());
            buffer.wake.notify_one();
        }
        self.state.unreported.wait_for_all(pending).await
    }

    /// Describes the oldest batch that has waited for more than `threshold` beyond its linger time, as a `TimedOut`
    /// error with its last failure. The batch has not failed and is still retried: this lets an application report why
    /// it makes no progress.
    pub fn stalled(&self, threshold: Duration) -> Option<ProduceError> {
        let buffers = self.state.buffers.lock();
        let now = clock::now();
        let waited = |error: &ProduceError| match error {
            ProduceError::TimedOut { waited, .. } => *waited,
            _ => Duration::ZERO,
        };
        buffers.values().filter_map(|buffer| buffer.window.lock().stall_error(threshold, now)).max_by_key(waited)
    }

    /// Returns the client's `Host`, its source of clock and randomness, which also runs the producer's tasks.
    #[cfg(feature = "node")]
    pub(crate) fn host(&self) -> Arc<dyn super::Host> {
        self.state.client.host.clone()
    }

    /// Closes the producer: rejects further records, and waits for the buffered ones as `flush` does.
    ///
    /// # Errors
    /// The same as for [`flush`](Self::flush). The producer is closed in either case.
    pub async fn close(&self) -> Result<(), FlushError> {
        self.state.closed.store(true, Relaxed);
        self.state.buffer_permits.close();
        let flushed = self.flush().await;
        self.state.stop_senders();
        flushed
    }
}

impl Record {
    /// Returns the partition that the record names or that its key hashes to, or `None` if it may go to any.
    pub(crate) fn required_partition(&self, topic: &Topic) -> Result<Option<u32>, SendError> {
        match self.partition {
            Some(partition) if partition < topic.partitions => Ok(Some(partition)),
            Some(partition) => {
                Err(SendError::UnknownPartition { topic: topic.name.clone(), partition, partitions: topic.partitions })
            }
            None => Ok(self.key.as_ref().map(|key| partition_of_key(key, topic.partitions))),
        }
    }
}

impl ProducerState {
    fn borrow_record<'a>(&self, record: &'a Record) -> RecordRef<'a> {
        let (id, headers) = record.split_dedup_id();
        RecordRef {
            timestamp: record.timestamp.unwrap_or_else(|| self.client.host.now_ms()),
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers,
            id,
        }
    }

    /// Chooses a partition for a record without a key. The same partition is kept until it has got a batch's worth of
    /// bytes or lost its leader; then one that has a leader is drawn at random (KIP-794).
    fn choose_sticky_partition(&self, topic: &Topic, bytes: usize) -> u32 {
        let mut sticky = self.sticky_partitions.lock();
        let is_available = |partition| {
            let cluster = &self.client.cluster;
            cluster.route(TopicPartition { topic: topic.id, partition }).is_some()
                || cluster.partitions_with_leader(topic).is_empty()
        };

        match sticky.get_mut(&topic.id) {
            Some(current) if current.bytes_left > 0 && is_available(current.partition) => {
                current.bytes_left = current.bytes_left.saturating_sub(bytes);
                current.partition
            }
            _ => {
                let available = self.client.cluster.partitions_with_leader(topic);
                let candidates = if available.is_empty() { (0..topic.partitions).collect() } else { available };
                let index = self.client.host.random_u64() % u64::try_from(candidates.len().max(1)).unwrap_or(1);
                let partition =
                    usize::try_from(index).ok().and_then(|index| candidates.get(index)).copied().unwrap_or(0);
                let bytes_left = self.settings.batch_bytes.saturating_sub(bytes);
                sticky.insert(topic.id, StickyPartition { partition, bytes_left });
                partition
            }
        }
    }

    fn partition_buffer(&self, topic: &Arc<Topic>, partition: u32) -> Result<Arc<PartitionBuffer>, SendError> {
        let mut buffers = self.buffers.lock();
        if self.closed.load(Relaxed) {
            return Err(SendError::Closed);
        }

        let key = TopicPartition { topic: topic.id, partition };
        let first = TopicPartition { topic: topic.id, partition: 0 };
        let is_new_topic = buffers.range(first..).next().is_none_or(|(known, _)| known.topic != topic.id);
        if is_new_topic && buffers.len() >= self.next_sweep_len.load(Relaxed) {
            self.stop_senders_of_deleted_topics(&mut buffers);
            // This keeps the average cost of a new topic constant.
            self.next_sweep_len.store(buffers.len() + buffers.len() / 16, Relaxed);
        }

        let windows = buffers.len();
        let buffer = buffers.entry(key).or_insert_with(|| {
            let destination = Arc::new(Destination { topic: topic.clone(), partition });
            let window = SendWindow::new(self.settings.clone(), destination.clone(), self.unreported.clone());
            let wake = window.wake_signal();
            let window = Mutex::new(window);
            let buffer = Arc::new(PartitionBuffer { destination, window, wake, closing: AtomicBool::new(false) });
            let identity = self.identity.lock().for_window(&topic.name, is_new_topic, windows);
            let sender = PartitionSender::new(buffer.clone(), self.client.clone(), identity, self.ack);
            self.client.host.spawn(Box::pin(sender.run()));
            buffer
        });
        Ok(buffer.clone())
    }

    /// Stops the idle senders of deleted topics. The caller holds the lock on `buffers`, under which windows are handed
    /// out, so no record can go to a window whose sender is stopping.
    fn stop_senders_of_deleted_topics(&self, buffers: &mut BTreeMap<TopicPartition, Arc<PartitionBuffer>>) {
        buffers.retain(|_, buffer| {
            let Destination { topic, .. } = &*buffer.destination;
            let is_known = self.client.cluster.cached_topic(&topic.name).is_some_and(|known| known.id == topic.id);
            // The sender holds two references, this map the third.
            if is_known || Arc::strong_count(buffer) > 3 || !buffer.window.lock().is_empty() {
                return true;
            }
            self.sticky_partitions.lock().remove(&topic.id);
            buffer.stop_sender();
            false
        });
    }

    fn stop_senders(&self) {
        self.buffers.lock().values().for_each(|buffer| buffer.stop_sender());
    }
}

impl Drop for ProducerState {
    fn drop(&mut self) {
        // Each sender keeps its buffer until that is empty.
        for buffer in self.buffers.lock().values() {
            self.client.components.register(Phase::Producers, buffer);
        }
        self.stop_senders();
    }
}

impl Component for ProducerState {
    fn is_in_use(&self) -> bool {
        !self.closed.load(Relaxed)
    }

    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, highwater_protocol::Result<()>> {
        Box::pin(async move { Ok(Producer { state: self }.close().await?) })
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        self.buffers.lock().values().for_each(|buffer| buffer.abandon(unfinished));
        unfinished.record(self.unreported.take().map_err(Into::into));
    }
}

impl Component for PartitionBuffer {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, highwater_protocol::Result<()>> {
        let (pending, unreported) = {
            let mut window = self.window.lock();
            (window.flush().into_iter().collect(), window.unreported_failures())
        };
        self.wake.notify_one();
        Box::pin(async move { Ok(unreported.wait_for_all(pending).await?) })
    }

    fn abandon(&self, unfinished: &mut Unfinished) {
        unfinished.unacknowledged_records += self.window.lock().record_count();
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
        let ProducerState { settings, ack, .. } = &*self.state;
        f.debug_struct("Producer").field("settings", settings).field("ack", ack).finish_non_exhaustive()
    }
}

async fn init_producer_id(client: &ClientState) -> Result<ProducerIdentity, RequestError> {
    let (node, response) = client.cluster.call_any_node(InitProducer {}).await?;
    let ready = InitProducer::response_from(format_args!("node {node}"), response.message)?;
    Ok(ProducerIdentity { id: ready.producer, epoch: u16::try_from(ready.epoch).unwrap_or(0) })
}

/// Failure of [`flush`](Producer::flush): some batches are not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{failures} batches were not acknowledged, first error: {first}")]
pub struct FlushError {
    /// Number of batches that were not acknowledged.
    pub failures: u64,
    /// Error of the first failed batch.
    pub first: ProduceError,
}

impl highwater_protocol::advice::Advice for FlushError {
    fn reaction(&self) -> highwater_protocol::advice::Reaction {
        self.first.reaction()
    }

    fn advice(&self) -> String {
        self.first.advice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeCluster;

    /// A record that reaches its window after `close` is rejected. This happens when another thread closes the producer
    /// in the middle of `send`.
    #[tokio::test(start_paused = true)]
    async fn producer_buffer_rejects_record_added_after_the_producer_is_closed() {
        let world = FakeCluster::new(1);
        let name = world.create_topic("t", 1);
        let client = world.client().await;
        let producer = client.producer().build();
        let topic = client.topic(&name).await.unwrap();
        let buffer = producer.state.partition_buffer(&topic, 0).unwrap();

        producer.close().await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;

        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let record = RecordRef { timestamp: 0, key: None, value: None, headers: &[], id: None };
        let pushed = buffer.window.lock().push_all(&[record], None, permit, clock::now());
        assert_eq!(pushed.map(drop), Err(SendError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn producer_reports_unacknowledged_batch_as_stalled_only_after_its_linger_time() {
        let world = FakeCluster::new(1);
        let name = world.create_topic("t", 1);
        let client = world.client().await;
        let producer = client.producer().linger(Duration::from_secs(10)).build();
        let threshold = Duration::from_secs(1);

        let receipt = producer.send(Record::new(name.clone(), "x")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(producer.stalled(threshold), None, "a lingering batch is not stalled");
        assert_eq!(producer.stalled(Duration::MAX), None);

        world.silence(1);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let stalled = producer.stalled(threshold);
        assert!(
            matches!(&stalled, Some(ProduceError::TimedOut { topic, waited, .. }) if *topic == name && *waited >= threshold),
            "{stalled:?}"
        );
        drop(receipt);
    }
}
