//! Simulated JMS clients. Each uses one node at a time, over an in-memory byte stream.
//!
//! The producer here writes to the main topic; the submodules join the workloads of work queues and of transactions.

pub(in crate::sim) mod jobs;
pub(in crate::sim) mod transactions;

use super::{Producer, RETRY_DELAY, SendOutcome, exchange};
use crate::{
    history::Value,
    jobs::by_chance,
    sim::{clients, world::World},
    workload,
};
use highwater::{
    batch::partition_of_key,
    testing::{AmqpMessage, AmqpSession},
    types::TopicName,
};
use std::{rc::Rc, time::Duration};
use tokio::time::sleep;

/// Time after which an idle consumer checks whether it should stop.
pub(super) const RECEIVE_WAIT: Duration = Duration::from_millis(200);

/// A producer without retries, so the checker treats any duplicate as the gateway's fault.
pub(super) struct JmsProducer {
    world: Rc<World>,
    node: u32,
    /// A message group whose key belongs to the producer's partition.
    group: String,
    session: AmqpSession,
}

impl Producer for JmsProducer {
    const DELIVERY_TIMEOUT: Option<Duration> = None;

    async fn connect(world: Rc<World>, partition: u32) -> Option<Self> {
        let mut groups = (0_u32..).map(|number| format!("group-{number}"));
        let group = groups.find(|group| partition_of_key(group.as_bytes(), world.options.partitions) == partition)?;

        let (node, session) = open_session(&world, &group, Some(&clients::topic())).await?;
        Some(Self { world, node, group, session })
    }

    async fn send(&mut self, values: &[Value]) -> SendOutcome {
        let messages = values.iter().map(|value| AmqpMessage {
            to: clients::topic(),
            group: self.group.clone(),
            body: workload::encode(*value).into(),
        });
        match exchange(&self.world, self.node, self.session.send(messages.collect())).await {
            Ok(()) => SendOutcome::Acked { base_offset: None },
            Err(_) => SendOutcome::Unknown,
        }
    }
}

/// Makes one attempt to connect to a random node. Each attempt claims the same id, as a client that fails over does.
async fn open_session(world: &World, client_id: &str, topic: Option<&TopicName>) -> Option<(u32, AmqpSession)> {
    let node = 1 + clients::random_below(world, world.options.node_id_max().into());
    let stream = world.node(node)?.local_amqp();
    Some((node, exchange(world, node, AmqpSession::connect(stream, client_id, topic)).await.ok()?))
}

/// Pauses, and makes one attempt to open a session that can send to any destination.
pub(super) async fn connect(world: &World, process: u32) -> Option<AmqpSession> {
    sleep(RETRY_DELAY).await;
    Some(open_session(world, &format!("client-{process}"), None).await?.1)
}

async fn connect_consumer(
    world: &World,
    process: u32,
    queue: &TopicName,
    selector: Option<&str>,
) -> Option<AmqpSession> {
    connect(world, process).await?.consume(queue, selector).await.ok()
}

/// Returns true with a chance of 1 in `one_in`, while faults are injected.
fn has_misfortune(world: &World, one_in: u64) -> bool {
    !world.faults_stopped() && by_chance(&world.env, one_in)
}
