//! Simulated Kafka clients. They find the leader through Metadata, and reach the gateway over in-memory byte streams,
//! also in runs in which the native clients use QUIC.

use super::{Consumer, FetchError, LogEnd, Producer, REQUEST_TIMEOUT, RETRY_DELAY, SendOutcome, exchange};
use crate::{
    history::{CORRUPT_VALUE, Value},
    sim::{clients, world::World},
    workload,
};
use highwater::{
    Bytes,
    batch::{self, Batch, Builder, Compression},
    node::Node,
    testing::{KafkaConnection, KafkaError},
    types::{ProducerId, TopicName},
};
use std::{error::Error, rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// The `timeout_ms` of a produce request. It is below `REQUEST_TIMEOUT`, so that the broker's own timeout is exercised.
const PRODUCE_TIMEOUT_MS: i32 = 1_200;
const FETCH_WAIT_MS: i32 = 500;
const ANY_EPOCH: i32 = -1;
/// The time for which an idempotent producer retries a batch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

const OFFSET_OUT_OF_RANGE: i16 = 1;
/// The error code that promises that nothing was appended.
const NOT_ENOUGH_REPLICAS: i16 = 19;

/// Gives a node a Kafka address, without which Metadata would not list it.
pub(super) fn advertise(node: &Node) {
    node.controller().replica_health().set_kafka_addresses(node.id(), vec![format!("node-{}:9092", node.id().0)]);
}

/// A client's connection to one node.
struct Link {
    node: u32,
    connection: KafkaConnection,
}

/// A client of one partition, connected to the node that it takes for the leader.
struct PartitionClient {
    world: Rc<World>,
    topic: TopicName,
    partition: u32,
    leader: Option<Link>,
    /// The highest leader epoch seen; metadata with a lower one is stale.
    epoch: i32,
    /// The node that got the last Metadata request.
    metadata_node: u32,
}

impl PartitionClient {
    fn new(world: Rc<World>, partition: u32) -> Self {
        let metadata_node = clients::random_below(&world, world.options.nodes.into());
        Self { world, topic: clients::topic(), partition, leader: None, epoch: -1, metadata_node }
    }

    fn dial(&self, node: u32) -> Option<Link> {
        let stream = self.world.node(node)?.local_kafka();
        Some(Link { node, connection: KafkaConnection::new(stream, self.topic.clone(), self.partition) })
    }

    /// Asks the next node for the leader and connects to that, unless the client is connected already.
    async fn connect(&mut self) -> Option<()> {
        if self.leader.is_none() {
            self.metadata_node = self.world.next_node(self.metadata_node);
            let mut link = self.dial(self.metadata_node)?;
            let (leader, epoch) = exchange(&self.world, link.node, link.connection.leader()).await.ok()?;
            if epoch < self.epoch {
                return None;
            }
            self.epoch = epoch;
            self.leader = Some(self.dial(leader)?);
        }
        Some(())
    }

    /// Sends one request, which is given the leader's epoch, to the leader. After any error the client disconnects.
    async fn request<T>(
        &mut self,
        send: impl AsyncFnOnce(&mut KafkaConnection, i32) -> Result<T, KafkaError>,
    ) -> Result<T, KafkaError> {
        self.connect().await;
        let mut link = self.leader.take().ok_or(std::io::Error::from(std::io::ErrorKind::NotConnected))?;
        let response = exchange(&self.world, link.node, send(&mut link.connection, self.epoch)).await?;
        self.leader = Some(link);
        Ok(response)
    }

    async fn produce(&mut self, batch: &Batch, acks: i16) -> Result<Option<u64>, KafkaError> {
        let timeout_ms = PRODUCE_TIMEOUT_MS + i32::try_from(self.world.slow_commit_ms.get()).unwrap_or(0);
        self.request(async |leader, _| leader.produce(batch.bytes().clone(), acks, timeout_ms).await).await
    }

    fn build_batch(&self, values: &[Value], producer: Option<batch::Producer>) -> Batch {
        let mut builder = Builder::new(Compression::None);
        builder.producer(producer);
        for value in values {
            let pushed =
                builder.push(self.world.env.now_ms().cast_signed(), None, Some(&workload::encode(*value)), &[]);
            pushed.expect("a few small records fit into a batch");
        }
        builder.build().expect("the batch is not empty")
    }
}

/// A producer with `acks=all` that resends a batch, with the same sequence number, until it is acknowledged.
pub(super) struct IdempotentProducer {
    client: PartitionClient,
    /// The producer's id and epoch, and the sequence number of its next batch.
    next: batch::Producer,
}

impl Producer for IdempotentProducer {
    const DELIVERY_TIMEOUT: Option<Duration> = Some(DELIVERY_TIMEOUT);

    async fn connect(world: Rc<World>, partition: u32) -> Option<Self> {
        let mut client = PartitionClient::new(world, partition);
        let (id, epoch) = client.request(async |leader, _| leader.init_producer().await).await.ok()?;
        Some(Self { client, next: batch::Producer { id: ProducerId(id), epoch: epoch.cast_unsigned(), sequence: 0 } })
    }

    async fn send(&mut self, values: &[Value]) -> SendOutcome {
        let batch = self.client.build_batch(values, Some(self.next));
        self.next.sequence += batch.count();

        let retrying = async {
            loop {
                match self.client.produce(&batch, -1).await {
                    Ok(base_offset) => return SendOutcome::Acked { base_offset },
                    Err(error) => tracing::debug!(%error, "Kafka produce failed; retrying"),
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(DELIVERY_TIMEOUT, retrying).await.unwrap_or(SendOutcome::Unknown)
    }
}

/// A producer with `acks=1` and without retries. The gateway acknowledges its records only when a majority has them.
pub(super) struct PlainProducer(PartitionClient);

impl Producer for PlainProducer {
    const DELIVERY_TIMEOUT: Option<Duration> = None;

    async fn connect(world: Rc<World>, partition: u32) -> Option<Self> {
        let mut client = PartitionClient::new(world, partition);
        client.connect().await?;
        Some(Self(client))
    }

    async fn send(&mut self, values: &[Value]) -> SendOutcome {
        let batch = self.0.build_batch(values, None);
        match self.0.produce(&batch, 1).await {
            Ok(base_offset) => SendOutcome::Acked { base_offset },
            Err(KafkaError::Code(NOT_ENOUGH_REPLICAS)) => SendOutcome::Failed,
            Err(_) => SendOutcome::Unknown,
        }
    }
}

/// A consumer that fetches from the leader.
pub(super) struct KafkaConsumer(PartitionClient);

impl KafkaConsumer {
    pub(super) fn of_topic(world: Rc<World>, topic: TopicName, partition: u32) -> Self {
        Self(PartitionClient { topic, ..PartitionClient::new(world, partition) })
    }
}

impl Consumer for KafkaConsumer {
    /// Allows for requests to unresponsive nodes: one fetch, and Metadata requests to two nodes.
    const DELAY_ALLOWANCE: Duration = REQUEST_TIMEOUT.saturating_mul(3);

    fn new(world: Rc<World>, partition: u32) -> Self {
        Self(PartitionClient::new(world, partition))
    }

    async fn list_offset(&mut self, position: LogEnd) -> Option<u64> {
        let timestamp = match position {
            LogEnd::LogStart => -2,
            LogEnd::HighWatermark => -1,
        };
        self.0.request(async |leader, epoch| leader.list_offset(timestamp, epoch).await).await.ok()
    }

    async fn fetch(&mut self, offset: u64) -> Result<Vec<(u64, Value)>, FetchError> {
        let response = self.0.request(async |leader, epoch| leader.fetch(offset, epoch, FETCH_WAIT_MS).await).await;
        decode_response(response, offset)
    }
}

/// A consumer that tries a random node before each fetch from the leader.
pub(super) struct FollowerConsumer(KafkaConsumer);

impl FollowerConsumer {
    async fn fetch_from_random_node(&self, offset: u64) -> Result<Vec<(u64, Value)>, FetchError> {
        let KafkaConsumer(client) = &self.0;
        let world = &client.world;
        let node = world.next_node(clients::random_below(world, world.options.nodes.into()));
        let mut link = client.dial(node).ok_or(FetchError::Retriable)?;
        link.connection.set_rack("client");

        let fetch = exchange(world, node, link.connection.fetch(offset, ANY_EPOCH, 0));
        decode_response(timeout(RETRY_DELAY, fetch).await.map_err(|_| FetchError::Retriable)?, offset)
    }
}

impl Consumer for FollowerConsumer {
    const DELAY_ALLOWANCE: Duration = KafkaConsumer::DELAY_ALLOWANCE.saturating_add(RETRY_DELAY.saturating_mul(3));

    fn new(world: Rc<World>, partition: u32) -> Self {
        Self(KafkaConsumer::new(world, partition))
    }

    async fn list_offset(&mut self, position: LogEnd) -> Option<u64> {
        self.0.list_offset(position).await
    }

    async fn fetch(&mut self, offset: u64) -> Result<Vec<(u64, Value)>, FetchError> {
        match self.fetch_from_random_node(offset).await {
            Ok(records) if !records.is_empty() => Ok(records),
            Ok(_) | Err(FetchError::Retriable) => self.0.fetch(offset).await,
            Err(error) => Err(error),
        }
    }
}

fn decode_response(response: Result<Bytes, KafkaError>, offset: u64) -> Result<Vec<(u64, Value)>, FetchError> {
    match response {
        Ok(bytes) => decode_records(batch::split_trusted(bytes), offset)
            .map_err(|error| FetchError::Damaged(format!("Kafka fetch from offset {offset}: {error}"))),
        Err(KafkaError::Code(OFFSET_OUT_OF_RANGE)) => Err(FetchError::OutOfRange),
        Err(_) => Err(FetchError::Retriable),
    }
}

/// Returns the records from `offset` on. The first batch may begin before it.
fn decode_records(
    batches: impl Iterator<Item = Result<Batch, batch::BatchError>>,
    offset: u64,
) -> Result<Vec<(u64, Value)>, Box<dyn Error>> {
    let mut records = Vec::new();
    for batch in batches {
        for record in batch?.records() {
            let record = record?;
            if record.offset >= offset || !records.is_empty() {
                let value = record.value.as_deref().and_then(workload::parse_value).unwrap_or(CORRUPT_VALUE);
                records.push((record.offset, value));
            }
        }
    }
    Ok(records)
}
