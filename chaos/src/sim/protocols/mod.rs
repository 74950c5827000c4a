//! Workloads in the protocols of other gateways. They use the same topic as the native clients and record the same
//! events, so every rule of the checker applies to them, also across protocols.
//!
//! A gateway joins the simulation with an implementation of [`Producer`] and of [`Consumer`], and a variant of
//! [`Protocol`] that spawns them. The functions here draw the load and write the history.

pub(super) mod amqp;
mod kafka;
mod rocketmq;
mod routed;
pub(super) mod subscriptions;

use super::{coverage, world::World};
use crate::history::{EventKind, UNKNOWN_EPOCH, Value};
use futures_util::{FutureExt as _, future::LocalBoxFuture};
use serde::{Deserialize, Serialize};
use std::{rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// The first id of these clients in the history, above those of all native clients.
pub(super) const FIRST_CLIENT_ID: u32 = 1_000_000;
/// Timeout of a request, after which the client closes the connection.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum latency between a client and a node, each way, in microseconds.
const LATENCY_US_MAX: u64 = 3_000;
/// Delay before a client retries after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum pause between two requests of a client, in milliseconds.
const PAUSE_MS_MAX: u64 = 200;
/// Maximum number of records in one send.
const RECORDS_PER_SEND_MAX: u64 = 3;

/// A protocol whose clients can run beside the native ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// An idempotent producer with `acks=all`, a producer with `acks=1` that never retries, and a consumer.
    Kafka,
    /// A Kafka consumer that fetches from random replicas, which may lag behind its position.
    KafkaFollowers,
    /// A native producer whose requests are routed through a random node.
    Routed,
    /// A producer that never retries and a pull consumer, both of RocketMQ's Remoting protocol.
    Rocketmq,
    /// A JMS producer that never retries, over AMQP 1.0. JMS clients also join a work queue in mode `any`, and the
    /// transaction workload.
    Amqp,
}

impl Protocol {
    /// The protocols of every seed that is not a script's.
    pub const DEFAULT: &[Protocol] = &[Protocol::Kafka, Protocol::KafkaFollowers, Protocol::Routed, Protocol::Rocketmq];

    /// Prepares a node that has just started for this protocol's clients.
    pub(super) fn on_node_started(self, node: &highwater::node::Node) {
        match self {
            Protocol::Kafka | Protocol::KafkaFollowers => kafka::advertise(node),
            Protocol::Routed | Protocol::Rocketmq | Protocol::Amqp => {}
        }
    }

    /// Returns the protocol's clients of one partition. They end with the fault phase.
    pub(super) fn clients(self, world: &Rc<World>, partition: u32) -> Vec<LocalBoxFuture<'static, ()>> {
        match self {
            Protocol::Kafka => vec![
                run_producer::<kafka::IdempotentProducer>(world.clone(), partition).boxed_local(),
                run_producer::<kafka::PlainProducer>(world.clone(), partition).boxed_local(),
                run_consumer::<kafka::KafkaConsumer>(world.clone(), partition).boxed_local(),
            ],
            Protocol::KafkaFollowers => {
                vec![run_consumer::<kafka::FollowerConsumer>(world.clone(), partition).boxed_local()]
            }
            Protocol::Routed => vec![run_producer::<routed::RoutedProducer>(world.clone(), partition).boxed_local()],
            Protocol::Rocketmq => vec![
                run_producer::<rocketmq::RemotingProducer>(world.clone(), partition).boxed_local(),
                run_consumer::<rocketmq::PullConsumer>(world.clone(), partition).boxed_local(),
            ],
            Protocol::Amqp => vec![run_producer::<amqp::JmsProducer>(world.clone(), partition).boxed_local()],
        }
    }
}

/// A producer for one partition. Its sends must be stored in order, up to the first one that is not acknowledged.
trait Producer: Sized {
    /// The time for which a send is retried, if it is. The liveness rules apply only to producers that retry.
    const DELIVERY_TIMEOUT: Option<Duration>;

    /// Makes one attempt to create a producer that is ready to send.
    async fn connect(world: Rc<World>, partition: u32) -> Option<Self>;

    /// Sends one record for each value, with the payload of [`encode`](crate::workload::encode).
    async fn send(&mut self, values: &[Value]) -> SendOutcome;
}

/// The outcome of a send, according to the protocol's own guarantees.
#[derive(Clone, Copy, Debug)]
enum SendOutcome {
    /// The records are durable. They have consecutive offsets from `base_offset`, if the response has one.
    Acked { base_offset: Option<u64> },
    /// The records were certainly not appended.
    Failed,
    /// The records may have been appended, or may still be.
    Unknown,
}

/// A consumer of one partition, without a consumer group.
trait Consumer {
    /// The time by which a delivery may exceed the checker's usual limit, because of the client's own timeouts.
    const DELAY_ALLOWANCE: Duration;

    fn new(world: Rc<World>, partition: u32) -> Self;

    /// Makes one attempt to look up the offset of `position`.
    async fn list_offset(&mut self, position: LogEnd) -> Option<u64>;

    /// Makes one attempt to read from `offset`, and returns the records as `(offset, value)`.
    async fn fetch(&mut self, offset: u64) -> Result<Vec<(u64, Value)>, FetchError>;
}

/// One of the two ends of a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogEnd {
    LogStart,
    HighWatermark,
}

#[derive(Debug)]
enum FetchError {
    OutOfRange,
    /// The response failed verification, for this reason.
    Damaged(String),
    Retriable,
}

/// Sends records until the fault phase ends. A send that is not acknowledged may be overtaken by later ones, so those
/// come from a new producer with a new id.
async fn run_producer<P: Producer>(world: Rc<World>, partition: u32) {
    while !world.faults_stopped() {
        if let Some(producer) = P::connect(world.clone(), partition).await {
            send_until_failure(&world, partition, producer).await;
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn send_until_failure<P: Producer>(world: &World, partition: u32, mut producer: P) {
    let process = world.new_protocol_client_id();
    if let Some(timeout) = P::DELIVERY_TIMEOUT {
        record_timeout(world, process, timeout);
    }

    let mut unsent = (u64::from(process) << 32)..;
    while !world.faults_stopped() {
        let count = 1 + world.env.random_below(RECORDS_PER_SEND_MAX);
        let values: Vec<Value> = (0..count).filter_map(|_| unsent.next()).collect();
        for value in values.iter().copied() {
            world.record(process, EventKind::Send { partition, value });
        }

        let outcome = producer.send(&values).await;
        for (index, value) in (0..).zip(values) {
            let event = match outcome {
                SendOutcome::Acked { base_offset: Some(base_offset) } => {
                    EventKind::SendOk { partition, value, offset: base_offset + index, epoch: UNKNOWN_EPOCH }
                }
                SendOutcome::Acked { base_offset: None } => EventKind::SendOkWithoutOffset { partition, value },
                SendOutcome::Failed => EventKind::SendFail { partition, value },
                SendOutcome::Unknown => EventKind::SendInfo { partition, value },
            };
            world.record(process, event);
        }

        if !matches!(outcome, SendOutcome::Acked { .. }) {
            return;
        }
        world.coverage.borrow_mut().count_point(coverage::PROTOCOL_SEND_ACKED, 1);
        pause(world).await;
        world.wait_while_producers_pause().await;
    }
}

/// Reads until the fault phase ends, and now and then starts over at one end of the log.
async fn run_consumer<C: Consumer>(world: Rc<World>, partition: u32) {
    let process = world.new_protocol_client_id();
    record_timeout(&world, process, C::DELAY_ALLOWANCE);

    let mut consumer = C::new(world.clone(), partition);
    while !world.faults_stopped() {
        let position = if world.env.random_below(4) == 0 { LogEnd::LogStart } else { LogEnd::HighWatermark };
        let requested_at = world.now_us();
        let Some(offset) = consumer.list_offset(position).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if position == LogEnd::HighWatermark {
            world.record(process, EventKind::WatermarkQueried { partition, requested_at, offset });
        }

        world.record(process, EventKind::Seek { partition });
        read_from(&world, (process, partition), &mut consumer, offset).await;
        world.record(process, EventKind::ReaderPaused);
    }
}

/// Reads from `offset` until a random number of fetches has succeeded.
async fn read_from(world: &World, (process, partition): (u32, u32), consumer: &mut impl Consumer, mut offset: u64) {
    let mut fetches_left = 10 + world.env.random_below(50);
    while fetches_left > 0 && !world.faults_stopped() {
        match consumer.fetch(offset).await {
            Ok(records) => {
                if let Some((last_offset, _)) = records.last() {
                    offset = last_offset + 1;
                    fetches_left -= 1;
                    world.coverage.borrow_mut().count_point(coverage::PROTOCOL_RECORDS_READ, 1);
                    world.record(process, EventKind::Poll { partition, records, assigned: true });
                }
            }
            Err(FetchError::OutOfRange) => return world.record(process, EventKind::OutOfRange { partition, offset }),
            Err(FetchError::Damaged(text)) => world.record(process, EventKind::DamagedBatch { partition, text }),
            Err(FetchError::Retriable) => {}
        }
        pause(world).await;
    }
}

/// Carries a request to `node` and its response back. Either is lost while the node is cut off from clients.
async fn exchange<T, E: From<std::io::Error>>(
    world: &World,
    node: u32,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let transmit = async || {
        sleep(Duration::from_micros(world.env.random_below(LATENCY_US_MAX))).await;
        let is_lost = world.reachability.borrow().unreachable_nodes().contains(&node);
        if is_lost {
            std::future::pending::<()>().await;
        }
    };
    let round_trip = async {
        transmit().await;
        let response = request.await;
        transmit().await;
        response
    };
    // A client whose timeout is shorter than a commit could never succeed.
    let allowance = Duration::from_millis(world.slow_commit_ms.get());
    timeout(REQUEST_TIMEOUT + allowance, round_trip).await.map_err(std::io::Error::from)?
}

fn record_timeout(world: &World, process: u32, timeout: Duration) {
    world.record(process, EventKind::Timeout { ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX) });
}

async fn pause(world: &World) {
    sleep(Duration::from_millis(world.env.random_below(PAUSE_MS_MAX))).await;
}
