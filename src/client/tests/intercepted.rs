//! Tests of a client's request routing, and of its reaction to a node that shuts down. An interceptor sits between the
//! client and the fake cluster.

use crate::{
    Client, Consumer, NewTopic,
    connection::dial::Dialer,
    testing::{FakeCluster, TestHost},
};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    api::{Code, Kind, Message, Refused, TopicCreated},
    types::{GroupName, NodeId, Position, TopicId, TopicName},
    wire::{AdmissionCheck, Connection, Frame, FrameReceiver, FrameSender, FrameStream, StreamClosed},
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// Interceptor that logs requests, rejects fetches at nodes marked as shutting down, and confirms new topics without
/// creating them. Clones share state.
#[derive(Clone, Default)]
struct Interceptor {
    requests: Arc<Mutex<Vec<(NodeId, Kind)>>>,
    shutting_down: Arc<Mutex<BTreeSet<NodeId>>>,
    denied_kind: Arc<Mutex<Option<Kind>>>,
    /// Time until which metadata names no leaders.
    leaders_unknown_until: Arc<Mutex<Option<Instant>>>,
    /// A node that reports itself as isolated, and names no leaders.
    isolated: Arc<Mutex<Option<NodeId>>>,
    /// Whether the responses to heartbeats are held back.
    holds_heartbeat_responses: Arc<Mutex<bool>>,
}

impl Interceptor {
    async fn client(&self, cluster: &FakeCluster) -> Client {
        let dialer = InterceptingDialer { cluster: cluster.clone(), interceptor: self.clone() };
        let builder = Client::builder().dialer(Arc::new(dialer)).host(Arc::new(TestHost::new(7)));
        builder.bootstrap("node-1").connect().await.unwrap()
    }

    fn mark_shutting_down(&self, node: u32) {
        self.shutting_down.lock().insert(NodeId(node));
    }

    fn request_count(&self, kind: Kind) -> usize {
        self.requests.lock().iter().filter(|(_, sent)| *sent == kind).count()
    }

    /// Logs a request, and returns the interceptor's own response to it; `None` forwards the request to the node.
    fn intercept(&self, node: NodeId, frame: &Frame) -> Option<Message> {
        self.requests.lock().push((node, frame.message.kind()));
        match frame.message {
            _ if *self.denied_kind.lock() == Some(frame.message.kind()) => {
                Some(Refused::new(Code::Denied, "denied by the interceptor").into())
            }
            Message::Fetch(_) if self.shutting_down.lock().contains(&node) => {
                Some(Refused::new(Code::ShuttingDown, "this node is shutting down").into())
            }
            Message::CreateTopic(_) => {
                Some(TopicCreated { id: TopicId::from_random([1; 16]), partitions: 1, replication_factor: 1 }.into())
            }
            _ => None,
        }
    }

    fn hide_leaders(&self, node: NodeId, mut frame: Frame) -> Frame {
        if let Message::MetadataAnswer(metadata) = &mut frame.message {
            metadata.is_isolated = *self.isolated.lock() == Some(node);
            if metadata.is_isolated
                || self.leaders_unknown_until.lock().is_some_and(|until| highwater_protocol::clock::now() < until)
            {
                metadata.topics.iter_mut().flat_map(|topic| &mut topic.partitions).for_each(|it| it.leader = None);
            }
        }
        frame
    }
}

struct InterceptingDialer {
    cluster: FakeCluster,
    interceptor: Interceptor,
}

impl Dialer for InterceptingDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let target = NodeId(address.trim_start_matches("node-").parse().unwrap());
        let dialled = self.cluster.dial(node, address);
        let interceptor = self.interceptor.clone();
        Box::pin(async move {
            let inner = dialled.await?;
            Ok(Arc::new(InterceptedConnection { inner, node: target, interceptor }) as Arc<dyn Connection>)
        })
    }
}

struct InterceptedConnection {
    inner: Arc<dyn Connection>,
    node: NodeId,
    interceptor: Interceptor,
}

impl Connection for InterceptedConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let FrameStream { sender, receiver } = self.inner.open().await?;
            // Unbounded: one response per request.
            let (response_tx, response_rx) = mpsc::unbounded_channel();
            Ok(FrameStream {
                sender: Box::new(InterceptedSender {
                    inner: sender,
                    node: self.node,
                    interceptor: self.interceptor.clone(),
                    response_tx,
                }),
                receiver: Box::new(InterceptedReceiver {
                    inner: receiver,
                    node: self.node,
                    interceptor: self.interceptor.clone(),
                    response_rx,
                }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct InterceptedSender {
    inner: Box<dyn FrameSender>,
    node: NodeId,
    interceptor: Interceptor,
    response_tx: mpsc::UnboundedSender<Frame>,
}

impl FrameSender for InterceptedSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        let mut forwarded = Vec::new();
        for frame in frames {
            match self.interceptor.intercept(self.node, &frame) {
                // A dropped receiver needs no response.
                Some(response) => drop(self.response_tx.send(Frame::new(frame.correlation_id, response))),
                None => forwarded.push(frame),
            }
        }
        self.inner.send(forwarded)
    }
}

struct InterceptedReceiver {
    inner: Box<dyn FrameReceiver>,
    node: NodeId,
    interceptor: Interceptor,
    response_rx: mpsc::UnboundedReceiver<Frame>,
}

impl FrameReceiver for InterceptedReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(async move {
            let frame = tokio::select! {
                biased;
                Some(response) = self.response_rx.recv() => response,
                frame = self.inner.receive() => frame?,
            };
            if matches!(frame.message, Message::HeartbeatAnswer(_))
                && *self.interceptor.holds_heartbeat_responses.lock()
            {
                std::future::pending::<()>().await;
            }
            Ok(self.interceptor.hide_leaders(self.node, frame))
        })
    }

    fn set_gate(&mut self, gate: AdmissionCheck) {
        self.inner.set_gate(gate);
    }
}

fn group_name() -> GroupName {
    "g".parse().unwrap()
}

/// Starts a consumer as the consumer group's only member, and assigns partition 0 to that member.
async fn join_as_only_member(cluster: &FakeCluster, client: &Client, topic: &TopicName) -> Consumer {
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    cluster.with_state(|state| {
        let topic_partition = (topic.clone(), state.topic_partition(topic, 0));
        let group = state.groups.get_mut(&group_name()).unwrap();
        let assignments = [(group.members[0].clone(), vec![topic_partition])].into();
        group.assign(assignments);
    });
    consumer
}

#[tokio::test(start_paused = true)]
async fn group_consumer_looks_up_coordinator_only_once_while_heartbeats_succeed() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let mut consumer = join_as_only_member(&cluster, &client, &topic).await;
    assert_eq!(consumer.poll(Duration::from_secs(60)).await.unwrap(), []);
    assert!(interceptor.request_count(Kind::Heartbeat) > 20, "{}", interceptor.request_count(Kind::Heartbeat));
    assert_eq!(interceptor.request_count(Kind::FindGroup), 1);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_keeps_sending_heartbeats_while_their_responses_are_held_up() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let mut consumer = join_as_only_member(&cluster, &client, &topic).await;
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);

    *interceptor.holds_heartbeat_responses.lock() = true;
    for round in 0..20 {
        let before = interceptor.request_count(Kind::Heartbeat);
        assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
        let sent = interceptor.request_count(Kind::Heartbeat) - before;
        assert!((1..=4).contains(&sent), "{sent} heartbeats in half a session, in round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_refresh_finds_a_new_leader_although_an_isolated_node_responds_first() {
    let cluster = FakeCluster::new(5);
    let topic = cluster.create_topic("t", 1);
    let partition = cluster.with_state(|state| state.topic_partition(&topic, 0));
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let view = &client.inner.cluster;
    view.topic(&topic).await.unwrap();
    for node in 1..=5 {
        view.connection(NodeId(node)).await.unwrap();
    }

    *interceptor.isolated.lock() = Some(NodeId(5));
    cluster.silence(3);
    cluster.silence(4);
    for leader in [2, 1].into_iter().cycle().take(20) {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.with_state(|state| state.set_leader(&topic, 0, leader));
        view.request_refresh();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(view.route(partition).map(|route| route.node), Some(NodeId(leader)));
    }
}

#[tokio::test(start_paused = true)]
async fn group_consumer_poll_returns_error_when_heartbeat_is_denied() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let mut consumer = join_as_only_member(&cluster, &client, &topic).await;
    *interceptor.denied_kind.lock() = Some(Kind::Heartbeat);
    let error = consumer.poll(Duration::from_secs(5)).await.unwrap_err();
    assert!(error.to_string().contains("denied by the interceptor"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn group_consumer_looks_for_new_coordinator_before_overdue_heartbeat_times_out() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let mut consumer = join_as_only_member(&cluster, &client, &topic).await;

    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    let heartbeats = interceptor.request_count(Kind::Heartbeat);
    while interceptor.request_count(Kind::Heartbeat) == heartbeats {
        assert_eq!(consumer.poll(Duration::from_millis(10)).await.unwrap(), []);
    }

    // A heartbeat has just been parked, for a fifth of a session. Another node is the coordinator from now on.
    cluster.silence(1);
    cluster.with_state(|state| state.coordinator = NodeId(2));
    assert_eq!(consumer.poll(Duration::from_millis(2_100)).await.unwrap(), []);
    assert_eq!(interceptor.request_count(Kind::FindGroup), 1, "the heartbeat should not be overdue yet");
    assert_eq!(consumer.poll(Duration::from_millis(500)).await.unwrap(), []);
    assert!(interceptor.request_count(Kind::FindGroup) > 1, "the lookup should start before the heartbeat times out");
}

#[tokio::test(start_paused = true)]
async fn create_topic_does_not_fail_with_unknown_topic_when_metadata_lags_behind_creation() {
    let cluster = FakeCluster::new(3);
    let admin = Interceptor::default().client(&cluster).await.admin();
    let create = |name: &str| admin.create_topic(NewTopic::new(name.parse().unwrap()));
    let catch_up = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.create_topic("late", 1)
    };
    let (created, name) = tokio::join!(create("late"), catch_up);
    assert_eq!(created.unwrap().name, name);
    let error = create("never").await.unwrap_err();
    assert!(error.code().is_none() && error.to_string().contains("was created"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn description_of_a_new_topic_waits_for_nodes_that_do_not_know_its_leaders_yet() {
    let cluster = FakeCluster::new(3);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let hide_leaders_for = |seconds| {
        *interceptor.leaders_unknown_until.lock() =
            Some(highwater_protocol::clock::now() + Duration::from_secs(seconds));
    };
    let (old, new) = (cluster.create_topic("old", 1), cluster.create_topic("new", 1));
    let has_leader = async |name| client.admin().describe_topic(name).await.unwrap().partitions[0].leader.is_some();

    hide_leaders_for(2);
    client.admin().create_topic(NewTopic::new(new.clone())).await.unwrap();
    assert!(!has_leader(&old).await, "other topics should be described at once");
    assert!(has_leader(&new).await);

    hide_leaders_for(10);
    assert!(!has_leader(&new).await, "a lasting outage should be reported");
}

/// The partitions of a node that shuts down move: no more fetches go there while the new leaders are awaited.
#[tokio::test(start_paused = true)]
async fn consumer_stops_fetching_from_node_that_is_shutting_down() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    let interceptor = Interceptor::default();
    let client = interceptor.client(&cluster).await;
    let mut consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    cluster.with_state(|state| state.append(&topic, 0, &["a"]));
    assert_eq!(consumer.poll(Duration::from_secs(20)).await.unwrap().len(), 1);

    interceptor.mark_shutting_down(1);
    let before = interceptor.request_count(Kind::Fetch);
    assert_eq!(consumer.poll(Duration::from_millis(2_500)).await.unwrap(), []);
    let fetches = interceptor.request_count(Kind::Fetch) - before;
    assert_eq!(fetches, 1, "expected only one fetch after the parked one");

    cluster.with_state(|state| {
        state.set_leader(&topic, 0, 2);
        state.append(&topic, 0, &["b"]);
    });
    let started = Instant::now();
    assert_eq!(consumer.poll(Duration::from_secs(20)).await.unwrap().len(), 1);
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(client.stats().fetch_refused_not_leader, 1);
}
