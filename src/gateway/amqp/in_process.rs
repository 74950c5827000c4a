//! In-memory connections for tests and simulations: the node's end, and a JMS session for the simulation.

use super::{
    message::TestMessage,
    protocol::{Durability, Outcome, Selector, Source, condition},
    test_client::{Handle, Received, TestClient},
};
use crate::{Gateway, tcp::Sasl};
use bytes::Bytes;
use futures_util::FutureExt as _;
use highwater_broker::{
    runtime::Phase,
    security::auth::{Caller, Channel},
};
use highwater_protocol::types::TopicName;
use std::{io, iter, time::Duration};
use tokio::{io::DuplexStream, time::timeout};

/// Capacity of each direction of a connection, like a socket's buffer.
const BUFFER_BYTES: usize = 256 << 10;

impl Gateway {
    /// Opens an in-memory AMQP connection with all rights. A node that is shutting down closes it at once.
    pub fn connect_amqp(&self) -> DuplexStream {
        self.connect_amqp_as(Caller::in_process(), Channel::Encrypted, false)
    }

    /// Like [`Self::connect_amqp`], for a client of any listener.
    pub fn connect_amqp_as(&self, caller: Caller, channel: Channel, requires_login: bool) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        if self.0.phases.current() < Phase::Draining
            && let Ok(slot) = self.0.clients.admit(None)
        {
            self.start_amqp_sweeper();
            let gateway = self.clone();
            self.spawn_on_arbiter(move || {
                let sasl = Sasl::new(gateway.0.broker.clone(), caller, channel, requires_login);
                Box::pin(gateway.serve_amqp(server, slot, sasl))
            });
        }
        client
    }
}

/// A message for [`AmqpSession`] to send.
#[doc(hidden)]
pub struct AmqpMessage {
    /// The destination.
    pub to: TopicName,
    /// The message group, which becomes the record's key.
    pub group: String,
    /// The body.
    pub body: Bytes,
}

/// A message that an [`AmqpSession`] has received.
#[doc(hidden)]
pub struct AmqpDelivery(Received);

impl AmqpDelivery {
    /// Returns the body.
    pub fn body(&self) -> &[u8] {
        &self.0.message.body
    }

    /// Returns the message group.
    pub fn group(&self) -> Option<&str> {
        self.0.message.group.as_deref()
    }

    /// Returns a property that is a string.
    pub fn property(&self, name: &str) -> Option<&str> {
        self.0.message.properties.iter().find(|(key, _)| *key == name)?.1.text()
    }

    /// Returns the number of earlier deliveries.
    pub fn delivery_count(&self) -> u32 {
        self.0.message.delivery_count
    }

    /// Returns the partition and offset of a record from another protocol, which are part of its message id.
    pub fn position(&self) -> Option<(u32, u64)> {
        let mut parts = self.0.message.id.as_deref()?.rsplit(':');
        let offset = parts.next()?.parse().ok()?;
        Some((parts.next()?.parse().ok()?, offset))
    }
}

/// A consumer's decision on a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum AmqpOutcome {
    /// The message was processed.
    Accepted,
    /// The attempt failed.
    Failed,
    /// The message is to be dead-lettered.
    Rejected,
}

/// A JMS client's connection with one session, which has a producer and may have a consumer. Dropping it breaks the
/// connection.
///
/// No call is cancel safe: drop the session after a timeout. Each panics if the node sends a malformed frame.
#[doc(hidden)]
pub struct AmqpSession {
    client: TestClient,
    sender: Handle,
    receiver: Option<Handle>,
}

impl AmqpSession {
    /// Opens the connection on a stream from `Node::local_amqp`, and claims `client_id`. The producer sends to `topic`,
    /// or without one to any destination. Needs a `LocalSet`.
    pub async fn connect(stream: DuplexStream, client_id: &str, topic: Option<&TopicName>) -> io::Result<Self> {
        let client = TestClient::connect(stream, client_id).await.map_err(io::Error::other)?;
        let (address, capability) = topic.map_or(("", ""), |topic| (topic.as_str(), "topic"));
        let sender = client.sender(address, capability).await.map_err(io::Error::other)?;
        Ok(Self { client, sender, receiver: None })
    }

    /// Adds the consumer, without credit.
    pub async fn consume(mut self, queue: &TopicName, selector: Option<&str>) -> io::Result<Self> {
        let source = Source {
            address: Some(queue.to_string()),
            capabilities: vec!["queue".into()],
            selector: selector.map(Selector::new),
            ..Source::default()
        };
        let (receiver, _) = self.client.attach_receiver("receiver", Some(source)).await.map_err(io::Error::other)?;
        self.receiver = Some(receiver);
        Ok(self)
    }

    /// Adds a consumer of a shared durable subscription, without credit.
    pub async fn subscribe(mut self, topic: &TopicName, name: &str) -> io::Result<Self> {
        let source = Source {
            address: Some(topic.to_string()),
            capabilities: vec!["topic".into(), "shared".into(), "global".into()],
            durability: Durability::UnsettledState,
            ..Source::default()
        };
        let attached = self.client.attach_receiver(&format!("{name}|global"), Some(source)).await;
        self.receiver = Some(attached.map_err(io::Error::other)?.0);
        Ok(self)
    }

    /// Sends messages without waiting in between, and returns when all are accepted.
    pub async fn send(&self, messages: Vec<AmqpMessage>) -> io::Result<()> {
        for delivery in self.start_sends(messages, None).await {
            self.client.outcome(delivery).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Sets the credit, waits up to `wait` for a message, and returns all that have arrived.
    ///
    /// Messages that were prefetched since the last call are released first, so no result has waited in the client.
    pub async fn receive(&self, credit: u32, wait: Duration) -> io::Result<Vec<AmqpDelivery>> {
        let link = self.receiver()?;
        let arrived = || self.client.receive(link).now_or_never().and_then(Result::ok);
        while let Some(prefetched) = arrived() {
            self.client.settle(prefetched.id, Outcome::Released, None).await;
        }

        self.client.grant(link, credit).await;
        let Ok(first) = timeout(wait, self.client.receive(link)).await else { return Ok(Vec::new()) };
        let first = first.map_err(io::Error::other)?;
        Ok(iter::once(first).chain(iter::from_fn(arrived)).map(AmqpDelivery).collect())
    }

    /// Asks for up to `credit` messages that are available now, and returns them after the prefetched ones.
    pub async fn drain(&self, credit: u32) -> io::Result<Vec<AmqpDelivery>> {
        let messages = self.client.drain(self.receiver()?, credit).await.map_err(io::Error::other)?;
        Ok(messages.into_iter().map(AmqpDelivery).collect())
    }

    /// Settles a message. The node does not confirm that.
    pub async fn settle(&self, delivery: &AmqpDelivery, outcome: AmqpOutcome) {
        let outcome = match outcome {
            AmqpOutcome::Accepted => Outcome::Accepted,
            AmqpOutcome::Failed => Outcome::Modified { delivery_failed: true, undeliverable_here: false },
            AmqpOutcome::Rejected => Outcome::Rejected(None),
        };
        self.client.settle(delivery.0.id, outcome, None).await;
    }

    /// Accepts and sends messages in one transaction, and commits it or rolls it back. Returns whether it was
    /// committed; after an error, that is unknown.
    pub async fn transact(&self, acks: &[AmqpDelivery], sends: Vec<AmqpMessage>, commits: bool) -> io::Result<bool> {
        let transaction = self.client.declare().await.map_err(io::Error::other)?;
        for delivery in acks {
            self.client.settle(delivery.0.id, Outcome::Accepted, Some(&transaction)).await;
        }
        self.start_sends(sends, Some(&transaction)).await;

        if !commits {
            let _ = self.client.roll_back(&transaction).await;
            return Ok(false);
        }
        match self.client.commit(&transaction).await {
            Ok(()) => Ok(true),
            Err(error) if error.condition == condition::PRECONDITION_FAILED => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Closes the connection, and waits for the node's response.
    pub async fn close(self) {
        let _ = self.client.close().await;
    }

    fn receiver(&self) -> io::Result<Handle> {
        self.receiver.ok_or_else(|| io::Error::other("the session has no consumer; call `consume` first"))
    }

    async fn start_sends(&self, messages: Vec<AmqpMessage>, transaction: Option<&Bytes>) -> Vec<u32> {
        let mut deliveries = Vec::new();
        for AmqpMessage { to, group, body } in messages {
            let message = TestMessage { to: Some(to.to_string()), group: Some(group), body, ..TestMessage::default() };
            deliveries.push(self.client.start_send(self.sender, message.to_bytes(), transaction).await);
        }
        deliveries
    }
}
