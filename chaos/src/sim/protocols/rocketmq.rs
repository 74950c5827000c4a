//! Simulated clients of RocketMQ's Remoting protocol. Each sends all requests to one node, over an in-memory byte
//! stream, and moves to the next node after an error.

use super::{Consumer, FetchError, LogEnd, Producer, REQUEST_TIMEOUT, SendOutcome, exchange};
use crate::{
    history::{CORRUPT_VALUE, Value},
    sim::{clients, world::World},
    workload,
};
use highwater::testing::{RocketmqConnection, RocketmqError};
use std::{io, rc::Rc, time::Duration};

const PULL_WAIT_MS: u32 = 500;
const PULL_OFFSET_MOVED: i32 = 21;

/// A client of one queue.
struct QueueClient {
    world: Rc<World>,
    partition: u32,
    node: u32,
    connection: Option<RocketmqConnection>,
}

impl QueueClient {
    fn new(world: Rc<World>, partition: u32) -> Self {
        let node = clients::random_below(&world, world.options.nodes.into());
        Self { world, partition, node, connection: None }
    }

    /// Connects to the next node, unless the client is connected already.
    fn connect(&mut self) -> Option<()> {
        if self.connection.is_none() {
            self.node = self.world.next_node(self.node);
            let stream = self.world.node(self.node)?.local_rocketmq();
            self.connection = Some(RocketmqConnection::new(stream, clients::topic(), self.partition));
        }
        Some(())
    }

    /// Sends one request. After any error the client disconnects.
    async fn request<T>(
        &mut self,
        send: impl AsyncFnOnce(&mut RocketmqConnection) -> Result<T, RocketmqError>,
    ) -> Result<T, RocketmqError> {
        self.connect();
        let mut connection = self.connection.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))?;
        let response = exchange(&self.world, self.node, send(&mut connection)).await?;
        self.connection = Some(connection);
        Ok(response)
    }
}

/// A producer without retries. Those of real clients may store a message twice, which would hide the gateway's own
/// duplicates from the checker.
pub(super) struct RemotingProducer(QueueClient);

impl Producer for RemotingProducer {
    const DELIVERY_TIMEOUT: Option<Duration> = None;

    async fn connect(world: Rc<World>, partition: u32) -> Option<Self> {
        let mut client = QueueClient::new(world, partition);
        client.request(async |node| node.max_offset().await).await.ok()?;
        Some(Self(client))
    }

    async fn send(&mut self, values: &[Value]) -> SendOutcome {
        let bodies: Vec<_> = values.iter().map(|value| workload::encode(*value).into()).collect();
        let born_ms = self.0.world.env.now_ms();
        match self.0.request(async |node| node.send(&bodies, born_ms).await).await {
            Ok(offset) => SendOutcome::Acked { base_offset: Some(offset) },
            Err(_) => SendOutcome::Unknown,
        }
    }
}

/// A consumer that pulls by offset, with long polling.
pub(super) struct PullConsumer(QueueClient);

impl Consumer for PullConsumer {
    /// Allows for a round of all nodes, any of which may be unresponsive or cut off from the leader.
    const DELAY_ALLOWANCE: Duration = REQUEST_TIMEOUT.saturating_mul(8);

    fn new(world: Rc<World>, partition: u32) -> Self {
        Self(QueueClient::new(world, partition))
    }

    async fn list_offset(&mut self, position: LogEnd) -> Option<u64> {
        let list = async |node: &mut RocketmqConnection| match position {
            LogEnd::LogStart => node.min_offset().await,
            LogEnd::HighWatermark => node.max_offset().await,
        };
        self.0.request(list).await.ok()
    }

    async fn fetch(&mut self, offset: u64) -> Result<Vec<(u64, Value)>, FetchError> {
        let messages = match self.0.request(async |node| node.pull(offset, PULL_WAIT_MS).await).await {
            Ok(messages) => messages,
            Err(RocketmqError::Status(PULL_OFFSET_MOVED)) => return Err(FetchError::OutOfRange),
            Err(_) => return Err(FetchError::Retriable),
        };
        if messages.is_empty() {
            // The node may be cut off from the leader.
            self.0.connection = None;
        }
        Ok(messages
            .iter()
            .map(|(offset, body)| (*offset, workload::parse_value(body).unwrap_or(CORRUPT_VALUE)))
            .collect())
    }
}
