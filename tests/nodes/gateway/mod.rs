//! Tests of the gateways over real partitions and a real controller, with a stand-in for Raft that commits at once.

mod access;
mod authorization;
mod kafka;
mod listener_tls;
mod login;
mod native;
mod requests;
mod task_failures;
mod transports;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_broker::{
    Broker,
    config::{self, Listener, ListenerKind},
    consumer_group::Groups,
    controller::{
        self, Controller,
        machine::{Bootstrap, Command, CreateTopic, Seed},
    },
    metrics::Metrics,
    partition::{Handle, PartitionContext, Partitions, TailBudget},
    quota::Pools,
    replica::{Consensus, Leaders, ReplicaHandle, ReplicaIdentity},
    runtime::{Arbiters, Env, PeerClient, PeerClientError, Phase, PhaseTracker, Service, TaskSet},
    security::auth::AdmissionError,
};
use highwater_gateway::{Certificates, Gateway};
use highwater_protocol::{
    api::{self, Code, Fetch, FetchPartition, Hello, Kind, Message},
    batch::{Batch, Builder, Compression},
    tls,
    types::{AckLevel, NodeId, Position, TopicId, TopicPartition},
    wire::{Connection, Frame, FrameStream, quic},
};
use highwater_raft::{
    GroupId, Payload, ReplicaId,
    group::{BarrierError, Committed, Event, Member, Owner, Role},
    log::{Directory, Options},
    testing::disk::{SimDisk, SimLimits},
};
use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::AsyncWriteExt,
    sync::oneshot,
    task::LocalSet,
    time::{Instant, timeout},
};

/// A stand-in for a single-voter Raft group, which commits every proposal at once.
struct SingleVoter {
    replica_handle: ReplicaHandle,
    index: AtomicU64,
}

impl Consensus for SingleVoter {
    fn propose(&self, proposal: u64, term: u64, payload: Payload) {
        let index = self.index.fetch_add(1, Ordering::Relaxed) + 1;
        let owner = self.replica_handle.event_queue();
        owner.event(Event::HandedOver { proposal, index });
        owner.event(Event::Flushed { index });
        let entries = vec![Committed { index, term, payload }];
        owner.event(Event::Committed { entries, checkpoint_after: false, done: oneshot::channel().0 });
    }

    fn barrier(&self) -> Pin<Box<dyn Future<Output = Result<u64, BarrierError>> + Send>> {
        let index = self.index.load(Ordering::Relaxed);
        Box::pin(async move { Ok(index) })
    }
}

async fn start_replica(replica_handle: &ReplicaHandle) {
    replica_handle
        .set_consensus(Arc::new(SingleVoter { replica_handle: replica_handle.clone(), index: AtomicU64::new(0) }));
    let (done, restored) = oneshot::channel();
    replica_handle.event_queue().event(Event::Restore {
        machine: Bytes::new(),
        offset: 0,
        last: Default::default(),
        done,
    });
    restored.await.unwrap().unwrap();
    set_role(replica_handle, 1, true);
    run_pending_tasks().await;
}

fn set_role(replica_handle: &ReplicaHandle, term: u64, leading: bool) {
    let node = highwater_raft::NodeId(if leading { 1 } else { 2 });
    let members = BTreeMap::from([(ReplicaId(1), Member { node: highwater_raft::NodeId(1), voter: true })]);
    let leader = Some((ReplicaId(u64::from(node.0)), node));
    replica_handle.event_queue().event(Event::Role(Role {
        term,
        leader,
        leading,
        ready: leading,
        members,
        members_at: 0,
    }));
}

async fn run_pending_tasks() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

struct NoPeers;

impl PeerClient for NoPeers {
    fn send_request(
        &self,
        to: NodeId,
        _: Service,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerClientError>> {
        Box::pin(async move { Err(PeerClientError::Unreachable { node: to }) })
    }
    fn live_peers(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

struct TestNode {
    gateway: Gateway,
    controller: Controller,
    phases: PhaseTracker,
    /// Replicas of the topic's two partitions.
    replica_handles: Vec<ReplicaHandle>,
    topic: TopicId,
}

impl TestNode {
    async fn new(env: Env, pools: config::Pools) -> Self {
        let disk = SimDisk::new(env.clone(), SimLimits::default());
        let options = Options { wal_file_bytes: 1 << 20, free_bytes_min: 0, ..Options::default() };
        let directory = Directory::open(disk, options, env.clone()).await.unwrap();

        let leaders = Leaders::default();
        let peer_client: Arc<dyn PeerClient> = Arc::new(NoPeers);
        let controller = Controller::new(NodeId(1), leaders.clone(), peer_client.clone());
        let identity = |group| {
            let on_failed = Rc::new(|reason: String| assert!(std::thread::panicking(), "a replica failed: {reason}"));
            ReplicaIdentity { group, replica: ReplicaId(1), leaders: leaders.clone(), on_failed }
        };
        start_replica(&controller.start_replica(&env, identity(controller::CONTROLLER_GROUP))).await;
        leaders.record(controller::CONTROLLER_GROUP, Some(NodeId(1)), 1);

        let timeout = Duration::from_secs(1);
        let seed = Seed { node: NodeId(1), directory: None, addresses: Default::default() };
        let bootstrap = Bootstrap { cluster_id: 77, seeds: vec![seed], coordinators: 1 };
        controller.execute(Command::Bootstrap(bootstrap), timeout).await.unwrap();

        let topic = TopicId([5; 16]);
        let create = CreateTopic {
            name: "orders".parse().unwrap(),
            id: topic,
            partitions: 2,
            replication_factor: 1,
            settings: Vec::new(),
            avoid: Default::default(),
            creator: None,
        };
        controller.execute(Command::CreateTopic(create), timeout).await.unwrap();

        let metrics = Metrics::new(NodeId(1));
        let context = PartitionContext {
            env: env.clone(),
            directory: directory.clone(),
            metrics: metrics.clone(),
            tail_budget: TailBudget::new(4 << 20),
            bucket: None,
        };
        let partitions = Partitions::default();
        let mut replica_handles = Vec::new();
        for partition in 0..2 {
            let at = TopicPartition { topic, partition };
            let group: GroupId = controller.metadata().group_of(at).unwrap();
            let (handle, replica_handle) = Handle::start(&context, at, ReplicaId(1), identity(group), None);
            start_replica(&replica_handle).await;
            partitions.insert(handle);
            replica_handles.push(replica_handle);
        }

        let pools = Pools::new(&pools);
        let groups = Groups::new(Arc::new(controller.clone()), metrics.clone());
        let parts = (partitions, controller.clone(), groups);
        let responses = pools.response.clone();
        let broker = Broker::new(env.clone(), &config::Config::default(), metrics, parts, peer_client, responses);

        let phases = PhaseTracker::default();
        phases.advance_to(Phase::Serving);
        let broker = broker.for_caller(highwater_broker::security::auth::Caller::in_process());
        let gateway = Gateway::new(env, Arbiters::current_thread(), phases.clone(), pools, broker);
        Self { gateway, controller, phases, replica_handles, topic }
    }

    /// Opens an in-process connection and completes its `Hello` handshake.
    async fn client(&self) -> NativeClient {
        let connection = Arc::new(self.gateway.connect());
        let mut client = NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection };
        let hello = Hello { version_min: 1, version_max: 1, client_name: "test".into() };
        let Message::Welcome(welcome) = client.request(hello, None).await.message else { panic!("expected Welcome") };
        assert_eq!((welcome.version, welcome.node, welcome.cluster_id), (1, NodeId(1), 77));
        client
    }

    fn fetch_partition(&self, partition: u32, offset: u64) -> FetchPartition {
        FetchPartition { topic: self.topic, partition, offset, bytes_max: 0, from_follower: false }
    }

    fn fetch_request(&self, wait_ms_max: u32, offset: u64) -> Fetch {
        Fetch {
            wait_ms_max,
            partitions: vec![self.fetch_partition(0, offset), self.fetch_partition(1, 0)],
            ..Fetch::default()
        }
    }

    fn produce_request(&self, partition: u32) -> api::Produce {
        api::Produce { topic: self.topic, partition, ack: AckLevel::Quorum, timeout_ms: 1000 }
    }
}

struct NativeClient {
    stream: FrameStream,
    last_correlation_id: u32,
    connection: Arc<dyn Connection>,
}

impl NativeClient {
    async fn open_stream(&self) -> Self {
        Self {
            stream: self.connection.open().await.unwrap(),
            last_correlation_id: 0,
            connection: self.connection.clone(),
        }
    }

    async fn send(&mut self, message: impl Into<Message>, body: Option<Bytes>) -> u32 {
        self.last_correlation_id += 1;
        let frame = Frame::new(self.last_correlation_id, message).with_body(body.into_iter().collect());
        self.stream.sender.send(vec![frame]).await.unwrap();
        self.last_correlation_id
    }

    async fn receive(&mut self) -> Frame {
        timeout(Duration::from_secs(100), self.stream.receiver.receive())
            .await
            .expect("timed out waiting for a response")
            .unwrap()
    }

    async fn request(&mut self, message: impl Into<Message>, body: Option<Bytes>) -> Frame {
        let correlation = self.send(message, body).await;
        let frame = self.receive().await;
        assert_eq!(frame.correlation_id, correlation);
        frame
    }

    async fn request_error(&mut self, message: impl Into<Message>, body: Option<Bytes>) -> (Code, String) {
        match self.request(message, body).await.message {
            Message::Refused(error) => (error.code, error.message),
            other => panic!("expected an error response, got {other:?}"),
        }
    }
}

fn batch(records: usize) -> Bytes {
    let mut builder = Builder::new(Compression::None);
    for n in 0..records {
        builder.push(1000, None, Some(format!("record {n}").as_bytes()), &[]).unwrap();
    }
    builder.build().unwrap().into_bytes()
}

fn simulated_env() -> Env {
    Env::simulated(1, 1_700_000_000_000, TaskSet::default())
}

async fn run_local(test: impl Future<Output = ()>) {
    // With a box, the executor is compiled once instead of once for each test.
    LocalSet::new().run_until(futures_util::FutureExt::boxed_local(test)).await;
}

async fn test_node() -> TestNode {
    TestNode::new(simulated_env(), config::Pools::default()).await
}

/// Returns the certificates of node 1.
fn certificates(authority: &tls::Authority) -> Certificates {
    certificates_of("test", authority)
}

fn certificates_of(cluster: &str, authority: &tls::Authority) -> Certificates {
    let issued = authority.issue_node(NodeId(1), &[], 10).unwrap();
    let pem = tls::Pem {
        ca: authority.certificate_pem().to_owned(),
        certificate: issued.certificate_pem,
        key: issued.key_pem,
    };
    let mut config = config::Config::default();
    config.cluster.name = cluster.into();
    Certificates::new(&config, Some(pem))
}

fn listener(kind: ListenerKind, ip: [u8; 4]) -> Listener {
    Listener::new(kind, (ip, 0).into())
}
