//! The workload in which a group of Kafka's consumer protocol, a share group and a shared durable JMS subscription
//! consume one topic. Each has two consumers, which now and then leave or lose their connection.

mod consumer_group;
mod jms;
mod share_group;

use super::{RETRY_DELAY, exchange, pause};
use crate::{
    history::{EventKind, Subscription, SubscriptionEvent},
    jobs::by_chance,
    sim::{clients, world::World},
    workload,
};
use futures_util::future::{join, join_all};
use highwater::{
    client::{Client, NewTopic, Record},
    types::TopicName,
};
use highwater_gateway::kafka::{
    in_process,
    wire::{RequestResponsePair, Uuid},
};
use std::{cell::RefCell, collections::BTreeSet, ops::Range, rc::Rc, time::Duration};
use tokio::{io::DuplexStream, time::sleep};

const TOPIC: TopicName = TopicName::from_static("events");
const PARTITIONS: u32 = 2;
/// Ids in the history of the producer, and of the consumers of each group.
const PRODUCER_ID: u32 = 90;
const CONSUMER_IDS: Range<u32> = 91..93;
/// The time after the faults in which each group must receive the rest. It exceeds a lock of a share group.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(70);
/// The chance, as one in this many, that a consumer leaves or gives up its records after a request.
const MISFORTUNE_ONE_IN: u64 = 12;

/// What the clients of the workload share.
struct Workload {
    world: Rc<World>,
    topic_id: Uuid,
    received: RefCell<BTreeSet<(Subscription, (u32, u64))>>,
}

pub(in crate::sim) fn is_subscription_topic(name: &TopicName) -> bool {
    name.as_str().split('.').next() == Some(TOPIC.as_str())
}

/// Creates the topic and the subscriptions, which thus get all its records.
pub(in crate::sim) async fn create(world: &Rc<World>, client: &Client) {
    while client.admin().ensure_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    let mut link = KafkaLink::default();
    while share_group::configure(world, &mut link).await.is_none() || jms::subscribe(world, PRODUCER_ID).await.is_none()
    {
        sleep(RETRY_DELAY).await;
    }
}

/// Produces until the faults stop, and consumes until each group has every record or the time for that is over.
pub(in crate::sim) async fn run(world: Rc<World>) {
    let client = clients::connect(&world, PRODUCER_ID).await;
    let topic_id = loop {
        match client.admin().describe_topic(&TOPIC).await {
            Ok(topic) => break Uuid::from_bytes(topic.id.0),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    let workload = &Workload { world, topic_id, received: RefCell::default() };

    let consume = async |process| {
        let kafka = join(consumer_group::consume(workload, process), share_group::consume(workload, process));
        join(kafka, jms::consume(workload, process)).await
    };
    let produce = async {
        let published = workload.produce(&client).await;
        let is_received =
            |record| Subscription::ALL.iter().all(|by| workload.received.borrow().contains(&(*by, record)));
        let caught_up = async {
            while !published.iter().copied().all(is_received) {
                sleep(RETRY_DELAY).await;
            }
        };
        // The checker reports what is missing.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    };
    tokio::select! {
        biased;
        () = produce => client.close(),
        _ = join_all(CONSUMER_IDS.map(consume)) => {}
    }
}

impl Workload {
    /// Returns the records that were acknowledged.
    async fn produce(&self, client: &Client) -> Vec<(u32, u64)> {
        let mut published = Vec::new();
        for (value, partition) in (1..).zip((0..PARTITIONS).cycle()).take_while(|_| !self.world.faults_stopped()) {
            let sent = client.publish(Record::new(TOPIC, workload::encode(value)).partition(partition)).await;
            if let Some(offset) = sent.ok().and_then(|acked| acked.offset) {
                self.record(PRODUCER_ID, SubscriptionEvent::Published((partition, offset)));
                published.push((partition, offset));
            }
            pause(&self.world).await;
        }
        published
    }

    fn record(&self, process: u32, event: SubscriptionEvent) {
        match event {
            SubscriptionEvent::Received { by, record, .. } => drop(self.received.borrow_mut().insert((by, record))),
            SubscriptionEvent::Settled(by, _) => self.world.coverage.borrow_mut().count_point(settled_point(by), 1),
            _ => {}
        }
        self.world.record(process, EventKind::Subscription(event));
    }

    fn has_misfortune(&self) -> bool {
        !self.world.faults_stopped() && by_chance(&self.world.env, MISFORTUNE_ONE_IN)
    }
}

fn settled_point(subscription: Subscription) -> &'static str {
    match subscription {
        Subscription::ConsumerGroup => "record committed in Kafka's consumer protocol",
        Subscription::ShareGroup => "record accepted by a share group",
        Subscription::Jms => "record committed in a JMS subscription",
    }
}

/// A Kafka client's connection. After an error it tries the next node, and so finds a leader or a coordinator.
#[derive(Default)]
struct KafkaLink {
    node: u32,
    stream: Option<DuplexStream>,
}

impl KafkaLink {
    /// Makes one attempt at a request, and returns its response if that has no error.
    async fn call<R: RequestResponsePair>(
        &mut self,
        world: &World,
        (version, request): (i16, R),
        error_code: impl Fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let mut stream = self.stream.take().or_else(|| {
            self.node = world.next_node(self.node);
            Some(world.node(self.node)?.local_kafka())
        })?;
        let response = exchange(world, self.node, in_process::exchange(&mut stream, version, &request)).await.ok()?;
        self.stream = (error_code(&response) == 0).then_some(stream);
        self.stream.as_ref().map(|_| response)
    }
}
