//! In-memory Remoting connections for simulations: the node's end, and a client's end that encodes single requests.
//! Timeouts and retries are left to the caller.

use super::{
    Command, Status,
    connection::Endpoints,
    frame::{self, Encoding},
};
use crate::{Gateway, rocketmq::names::BROKER, tcp::Sasl};
use bytes::{Buf as _, BufMut as _, Bytes};
use highwater_broker::{
    runtime::Phase,
    security::auth::{Caller, Channel},
};
use highwater_protocol::types::TopicName;
use std::{io, net::SocketAddr};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

/// Capacity of each direction of a connection, like a socket's buffer.
const BUFFER_BYTES: usize = 256 << 10;
const GROUP: &str = "simulation";

impl Gateway {
    /// Opens an in-memory connection to the first Remoting listener. A node that is shutting down closes it at once.
    pub fn connect_rocketmq(&self) -> DuplexStream {
        self.connect_rocketmq_as(Caller::in_process(), Channel::Encrypted, false)
    }

    /// Like [`Self::connect_rocketmq`], for a client of any listener.
    pub fn connect_rocketmq_as(&self, caller: Caller, channel: Channel, requires_login: bool) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        if self.0.phases.current() < Phase::Draining
            && let Ok(slot) = self.0.clients.admit(None)
        {
            let gateway = self.clone();
            self.spawn_on_arbiter(move || {
                let sasl = Sasl::new(gateway.0.broker.clone(), caller, channel, requires_login);
                let [local, peer] = [9_876, 50_000].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
                gateway.serve_remoting(server, slot, sasl, Endpoints { local, peer, listener_index: 0 })
            });
        }
        client
    }
}

/// Returns the codes of the requests that are served.
pub fn served_requests() -> impl Iterator<Item = i32> {
    (0..=i32::from(i16::MAX)).filter(|code| super::dispatch::find(*code).is_some())
}

/// Reads a frame of the node.
///
/// # Panics
/// If the frame is malformed.
pub async fn read_command(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Command> {
    let mut bytes = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(frame::decode(&bytes.into()).expect("the node should send valid frames").0)
}

/// The failure of a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RocketmqError {
    /// The connection is unusable.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The response has this status.
    #[error("RocketMQ status {0}")]
    Status(i32),
}

/// A client's connection for requests about one queue.
///
/// No request is cancel safe: drop the connection after a timeout. Each panics if its response is malformed.
#[derive(Debug)]
pub struct RocketmqConnection {
    stream: DuplexStream,
    topic: TopicName,
    queue: u32,
}

impl RocketmqConnection {
    /// Wraps a stream from `Node::local_rocketmq`.
    pub fn new(stream: DuplexStream, topic: TopicName, queue: u32) -> Self {
        Self { stream, topic, queue }
    }

    /// Sends one message, or a batch of several, and returns the offset of the first.
    pub async fn send(&mut self, bodies: &[Bytes], born_ms: u64) -> Result<u64, RocketmqError> {
        let request = match bodies {
            [body] => Command::new(310).body(body.clone()),
            _ => Command::new(320).field("m", true).body(encode_batch(bodies)),
        };
        let request = request.field("a", GROUP).field("b", &self.topic).field("c", "TBW102").field("d", 4);
        let request = request.field("e", self.queue).field("f", 0).field("g", born_ms).field("h", 0).field("i", "");
        self.call_for_offset(request, "queueOffset").await
    }

    /// Returns the offset of the queue's oldest message.
    pub async fn min_offset(&mut self) -> Result<u64, RocketmqError> {
        self.call_for_offset(self.queue_request(31), "offset").await
    }

    /// Returns the offset after the queue's newest message.
    pub async fn max_offset(&mut self) -> Result<u64, RocketmqError> {
        self.call_for_offset(self.queue_request(30), "offset").await
    }

    /// Pulls from `offset`, and returns the offsets and bodies of the messages: none if `wait_ms` has passed.
    pub async fn pull(&mut self, offset: u64, wait_ms: u32) -> Result<Vec<(u64, Bytes)>, RocketmqError> {
        // The flags ask the broker to wait, and to take the subscription from the request.
        let request = self.queue_request(11).field("sysFlag", 6).field("suspendTimeoutMillis", wait_ms);
        let request = request.field("consumerGroup", GROUP).field("queueOffset", offset).field("maxMsgNums", 32);
        let request = request.field("subscription", "*").field("expressionType", "TAG").field("subVersion", 0);
        let response = self.call(request.field("commitOffset", 0)).await?;
        match response.status() {
            Status::SUCCESS | Status::PULL_NOT_FOUND | Status::PULL_RETRY_IMMEDIATELY => {
                Ok(decode_pulled(response.body))
            }
            Status(status) => Err(RocketmqError::Status(status)),
        }
    }

    fn queue_request(&self, code: i32) -> Command {
        Command::new(code).field("topic", &self.topic).field("queueId", self.queue).field("bname", BROKER)
    }

    async fn call_for_offset(&mut self, request: Command, field: &str) -> Result<u64, RocketmqError> {
        let response = self.call(request).await?;
        match response.status() {
            Status::SUCCESS => Ok(response.parse(field).expect("the response should have an offset")),
            Status(status) => Err(RocketmqError::Status(status)),
        }
    }

    async fn call(&mut self, request: Command) -> io::Result<Command> {
        // Both encodings are exercised.
        let encoding = if self.queue.is_multiple_of(2) { Encoding::Json } else { Encoding::Binary };
        self.stream.write_all(&frame::encode(&request, encoding)).await?;
        read_command(&mut self.stream).await
    }
}

/// Encodes the body of a batch of messages without properties.
pub(super) fn encode_batch(bodies: &[Bytes]) -> Vec<u8> {
    let mut batch = Vec::new();
    for body in bodies {
        batch.put_uint(22 + body.len() as u64, 4);
        batch.put_bytes(0, 12);
        batch.put_uint(body.len() as u64, 4);
        batch.put_slice(body);
        batch.put_u16(0);
    }
    batch
}

/// Returns the queue offsets and bodies of the messages in a pull response, whose hosts are IPv4 addresses.
fn decode_pulled(mut body: Bytes) -> Vec<(u64, Bytes)> {
    const QUEUE_OFFSET_AT: usize = 20;
    const BODY_LENGTH_AT: usize = 84;

    let mut messages = Vec::new();
    while !body.is_empty() {
        let message = body.split_to((&body[..]).get_u32() as usize);
        let len = (&message[BODY_LENGTH_AT..]).get_u32() as usize;
        messages.push(((&message[QUEUE_OFFSET_AT..]).get_u64(), message.slice(BODY_LENGTH_AT + 4..).slice(..len)));
    }
    messages
}
