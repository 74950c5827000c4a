//! Tests of a client's request routing, and of its reaction to a node that shuts down. An interceptor sits between the
//! client and the fake cluster.

use crate::{
    api::{Code, Kind, Message, Refused, TopicCreated},
    client::{
        Client, Consumer, NewTopic,
        dial::Dialer,
        testing::{TestHost, World},
    },
    types::{GroupName, NodeId, Position, TopicId, TopicName},
    wire::{Connection, Frame, Gate, Link, LinkClosed, LinkReceiver, LinkSender},
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// Interceptor that logs requests, rejects fetches at nodes marked as shutting down, and confirms new topics without
/// creating them. Clones share state.
#[derive(Clone, Default)]
struct Tap {
    sent: Arc<Mutex<Vec<(NodeId, Kind)>>>,
    closing: Arc<Mutex<BTreeSet<NodeId>>>,
    denied: Arc<Mutex<Option<Kind>>>,
}

impl Tap {
    async fn client(&self, world: &World) -> Client {
        let dialer = TappedDialer { world: world.clone(), tap: self.clone() };
        let builder = Client::builder().dialer(Arc::new(dialer)).host(Arc::new(TestHost::new(7)));
        builder.bootstrap("node-1").connect().await.unwrap()
    }

    fn close(&self, node: u32) {
        self.closing.lock().insert(NodeId(node));
    }

    fn count(&self, kind: Kind) -> usize {
        self.sent.lock().iter().filter(|(_, sent)| *sent == kind).count()
    }

    /// Logs a request, and returns the interceptor's own response to it; `None` forwards the request to the node.
    fn answer(&self, node: NodeId, frame: &Frame) -> Option<Message> {
        self.sent.lock().push((node, frame.message.kind()));
        match frame.message {
            _ if *self.denied.lock() == Some(frame.message.kind()) => {
                Some(Refused::new(Code::Denied, "denied by the interceptor").into())
            }
            Message::Fetch(_) if self.closing.lock().contains(&node) => {
                Some(Refused::new(Code::ShuttingDown, "this node is shutting down").into())
            }
            Message::CreateTopic(_) => {
                Some(TopicCreated { id: TopicId::from_random([1; 16]), partitions: 1, replication_factor: 1 }.into())
            }
            _ => None,
        }
    }
}

struct TappedDialer {
    world: World,
    tap: Tap,
}

impl Dialer for TappedDialer {
    fn dial(&self, node: Option<NodeId>, address: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, LinkClosed>> {
        let to = NodeId(address.trim_start_matches("node-").parse().unwrap());
        let dialled = self.world.dial(node, address);
        let tap = self.tap.clone();
        Box::pin(async move {
            let inner = dialled.await?;
            Ok(Arc::new(TappedConnection { inner, node: to, tap }) as Arc<dyn Connection>)
        })
    }
}

struct TappedConnection {
    inner: Arc<dyn Connection>,
    node: NodeId,
    tap: Tap,
}

impl Connection for TappedConnection {
    fn open(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        Box::pin(async move {
            let Link { sender, receiver } = self.inner.open().await?;
            // Unbounded: one response per request.
            let (answers, answered) = mpsc::unbounded_channel();
            Ok(Link {
                sender: Box::new(TappedSender { inner: sender, node: self.node, tap: self.tap.clone(), answers }),
                receiver: Box::new(TappedReceiver { inner: receiver, answered }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct TappedSender {
    inner: Box<dyn LinkSender>,
    node: NodeId,
    tap: Tap,
    answers: mpsc::UnboundedSender<Frame>,
}

impl LinkSender for TappedSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), LinkClosed>> {
        let mut admitted = Vec::new();
        for frame in frames {
            match self.tap.answer(self.node, &frame) {
                // A dropped receiver needs no response.
                Some(answer) => drop(self.answers.send(Frame::new(frame.correlation, answer))),
                None => admitted.push(frame),
            }
        }
        self.inner.send(admitted)
    }
}

struct TappedReceiver {
    inner: Box<dyn LinkReceiver>,
    answered: mpsc::UnboundedReceiver<Frame>,
}

impl LinkReceiver for TappedReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, LinkClosed>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                Some(answer) = self.answered.recv() => Ok(answer),
                frame = self.inner.receive() => frame,
            }
        })
    }

    fn set_gate(&mut self, gate: Gate) {
        self.inner.set_gate(gate);
    }
}

fn group() -> GroupName {
    "g".parse().unwrap()
}

/// Starts a consumer as the consumer group's only member, and assigns partition 0 to that member.
async fn member(world: &World, client: &Client, topic: &TopicName) -> Consumer {
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    world.with(|state| {
        let at = (topic.clone(), state.at(topic, 0));
        let group = state.groups.get_mut(&group()).unwrap();
        let assignments = [(group.members[0].clone(), vec![at])].into();
        group.assign(assignments);
    });
    consumer
}

#[tokio::test(start_paused = true)]
async fn a_member_that_hears_of_its_coordinator_in_time_asks_nobody_where_it_is() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    let tap = Tap::default();
    let client = tap.client(&world).await;
    let mut consumer = member(&world, &client, &topic).await;
    assert_eq!(consumer.poll(Duration::from_secs(60)).await.unwrap(), []);
    assert!(tap.count(Kind::Heartbeat) > 20, "{}", tap.count(Kind::Heartbeat));
    assert_eq!(tap.count(Kind::FindGroup), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_heartbeats_are_denied_tells_its_program() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    let tap = Tap::default();
    let client = tap.client(&world).await;
    let mut consumer = member(&world, &client, &topic).await;
    *tap.denied.lock() = Some(Kind::Heartbeat);
    let error = consumer.poll(Duration::from_secs(5)).await.unwrap_err();
    assert!(error.to_string().contains("denied by the interceptor"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_coordinator_is_late_asks_others_before_it_gives_up() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    let tap = Tap::default();
    let client = tap.client(&world).await;
    let mut consumer = member(&world, &client, &topic).await;

    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    let heartbeats = tap.count(Kind::Heartbeat);
    while tap.count(Kind::Heartbeat) == heartbeats {
        assert_eq!(consumer.poll(Duration::from_millis(10)).await.unwrap(), []);
    }

    // A heartbeat has just been parked, for a fifth of a session. Another node is the coordinator from now on.
    world.silence(1);
    world.with(|state| state.coordinator = NodeId(2));
    assert_eq!(consumer.poll(Duration::from_millis(2_100)).await.unwrap(), []);
    assert_eq!(tap.count(Kind::FindGroup), 1, "the heartbeat should not be overdue yet");
    assert_eq!(consumer.poll(Duration::from_millis(500)).await.unwrap(), []);
    assert!(tap.count(Kind::FindGroup) > 1, "the lookup should start before the heartbeat times out");
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_was_created_is_never_called_unknown_by_its_creation() {
    let world = World::new(3);
    let admin = Tap::default().client(&world).await.admin();
    let create = |name: &str| admin.create_topic(NewTopic::new(name.parse().unwrap()));
    let catch_up = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        world.topic("late", 1)
    };
    let (created, name) = tokio::join!(create("late"), catch_up);
    assert_eq!(created.unwrap().name, name);
    let error = create("never").await.unwrap_err();
    assert!(error.code().is_none() && error.to_string().contains("was created"), "{error}");
}

/// The partitions of a node that shuts down move: no more fetches go there while the new leaders are awaited.
#[tokio::test(start_paused = true)]
async fn a_consumer_leaves_a_node_that_shuts_down_at_once() {
    let world = World::new(2);
    let topic = world.topic("t", 1);
    let tap = Tap::default();
    let client = tap.client(&world).await;
    let mut consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    world.with(|state| state.append(&topic, 0, &["a"]));
    assert_eq!(consumer.poll(Duration::from_secs(20)).await.unwrap().len(), 1);

    tap.close(1);
    let before = tap.count(Kind::Fetch);
    assert_eq!(consumer.poll(Duration::from_millis(2_500)).await.unwrap(), []);
    let fetches = tap.count(Kind::Fetch) - before;
    assert_eq!(fetches, 1, "expected only one fetch after the parked one");

    world.with(|state| {
        state.lead(&topic, 0, 2);
        state.append(&topic, 0, &["b"]);
    });
    let begun = Instant::now();
    assert_eq!(consumer.poll(Duration::from_secs(20)).await.unwrap().len(), 1);
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!(client.stats().fetch_refused_not_leader, 1);
}
