//! Tests of authorization on whole nodes: a table of all native requests, revocation, and switching enforcement on.

mod audit;
mod deleted_topics;
mod hidden;
mod revocation;
mod routed;
mod rules;
mod storage_quotas;
mod table;

use super::{NativeClient, batch};
use futures_util::{FutureExt, future::LocalBoxFuture};
use highwater_broker::{
    Broker,
    security::auth::{Caller, Login, Proof},
};
use highwater_gateway::Gateway;
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api::{self, Hello, Kind, Message, Refused},
    types::{
        AckLevel, GroupName, NodeId, TopicId, TopicName,
        security::{Acl, CLUSTER_NAME, Operation, PatternType, Principal, ResourceType, SecurityChange, SecurityMode},
    },
    wire::{Connection, memory_connection},
};
use std::{sync::Arc, time::Duration};

const NODE_1: NodeId = NodeId(1);
const ENFORCE: SecurityChange = SecurityChange::SetMode(SecurityMode::Enforce);

struct Fixture(TestCluster);

fn on_cluster(nodes: u16, test: impl AsyncFnOnce(Fixture) + 'static) {
    run(nodes, Box::new(move |fixture| async move { test(fixture).await }.boxed_local()));
}

/// Takes a boxed test, so that it is compiled only once.
fn run(nodes: u16, test: Box<dyn FnOnce(Fixture) -> LocalBoxFuture<'static, ()>>) {
    TestCluster::builder().nodes(nodes).coordinators(1).run(|cluster| async move {
        // Nodes report their feature levels by gossip.
        tokio::time::sleep(Duration::from_secs(6)).await;
        test(Fixture(cluster)).await;
    });
}

impl Fixture {
    fn gateway(&self, node: NodeId) -> Gateway {
        self.0.node(node).unwrap().gateway().clone()
    }

    fn broker(&self, node: NodeId, caller: Caller) -> Broker {
        self.gateway(node).broker().for_caller(caller)
    }

    /// Opens a native connection as a caller that has logged in already.
    async fn connect(&self, node: NodeId, caller: Caller) -> NativeClient {
        let (server, client) = memory_connection();
        let gateway = self.gateway(node);
        let slot = gateway.clients().admit(None).unwrap();
        tokio::task::spawn_local(gateway.serve_native(Arc::new(server), slot, caller));

        let connection = Arc::new(client);
        let mut client = NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection };
        let hello = Hello { version_min: 2, version_max: 2, client_name: "test".into() };
        assert_eq!(client.request(hello, None).await.message.kind(), Kind::Welcome);
        client
    }

    /// Sends a control request to node 1.
    async fn request(&self, caller: &Caller, request: impl Into<Message>) -> Result<Message, Refused> {
        self.broker(NODE_1, caller.clone()).handle_request(request.into()).await
    }

    async fn change_as(&self, caller: &Caller, changes: impl Into<Vec<SecurityChange>>) -> Result<(), Refused> {
        self.request(caller, api::AlterSecurity { changes: changes.into() }).await.map(drop)
    }

    async fn change(&self, changes: impl Into<Vec<SecurityChange>>) {
        self.change_as(&Caller::in_process(), changes).await.unwrap();
    }

    /// Creates a topic with one partition and a work queue.
    async fn create_topic(&self, name: &str, queue: &str) -> TopicId {
        let create = creation(name, &[(&format!("queue.{queue}"), "")]);
        let Ok(Message::TopicCreated(created)) = self.request(&Caller::in_process(), create).await else { panic!() };
        // The queue is attached to the partition in the background.
        tokio::time::sleep(Duration::from_millis(500)).await;
        created.id
    }

    /// Sends one record to node 1.
    async fn produce(&self, caller: Caller, topic: TopicId) -> Message {
        self.connect(NODE_1, caller).await.request(produce(topic), Some(batch(1))).await.message
    }
}

fn anonymous() -> Caller {
    Caller { address: "127.0.0.1:5000".into(), ..Caller::for_listener(([127, 0, 0, 1], 7420).into(), true) }
}

fn logged_in(user: &str, proof: Proof) -> Caller {
    logged_in_until(user, proof, None)
}

fn logged_in_until(user: &str, proof: Proof, expires_at_ms: Option<u64>) -> Caller {
    Caller { login: Some(Login::assumed(user.parse().unwrap(), proof, expires_at_ms)), ..anonymous() }
}

fn user(name: &str) -> Caller {
    logged_in(name, Proof::Certificate)
}

/// Builds an ACL; a name of more than one character that ends in `*` is a prefix.
fn acl(user: &str, operation: Operation, resource_type: ResourceType, name: &str) -> Acl {
    let principal: Principal = user.parse().unwrap();
    match name.strip_suffix('*').filter(|prefix| !prefix.is_empty()) {
        Some(prefix) => Acl::allow(principal, operation, resource_type, PatternType::Prefixed, prefix),
        None => Acl::allow(principal, operation, resource_type, PatternType::Literal, name),
    }
}

fn allow(user: &str, operation: Operation, resource_type: ResourceType, name: &str) -> SecurityChange {
    SecurityChange::CreateAcl(acl(user, operation, resource_type, name))
}

fn cluster_admin(user: &str) -> Acl {
    acl(user, Operation::Alter, ResourceType::Cluster, CLUSTER_NAME)
}

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

fn group(name: &str) -> GroupName {
    name.parse().unwrap()
}

fn creation(name: &str, settings: &[(&str, &str)]) -> api::CreateTopic {
    let settings = settings.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    api::CreateTopic { name: topic(name), id: None, partitions: 1, replication_factor: 0, settings }
}

fn produce(topic: TopicId) -> api::Produce {
    api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 5_000 }
}

fn from_start(topic: TopicId) -> Vec<api::FetchPartition> {
    vec![api::FetchPartition { topic, partition: 0, offset: 0, bytes_max: 0, from_follower: false }]
}

fn commit_offset(topic: TopicId) -> api::CommitOffset {
    api::CommitOffset { topic, partition: 0, offset: 0, leader_epoch: 0, metadata: String::new() }
}

fn commit(group: GroupName, offsets: Vec<api::CommitOffset>) -> api::Commit {
    api::Commit { group, member: None, generation: Default::default(), sequence: 0, offsets }
}

fn acquire(group: GroupName, topic: TopicId, wait_ms: u32) -> api::Acquire {
    let options = api::AcquireOptions::default();
    api::Acquire { group, partitions: vec![(topic, 0)], records_max: 1, bytes_max: 0, wait_ms, options }
}

fn join(group: GroupName, topic: TopicName) -> api::Join {
    let kind = api::GroupKind::Offset;
    api::Join { group, member: None, topics: vec![topic], session_timeout_ms: 60_000, kind, start: None }
}

/// Whether a response, or any item of it, is a denial. By id, a hidden topic is reported as unknown.
fn is_denial(response: &impl std::fmt::Debug) -> bool {
    let text = format!("{response:?}");
    text.contains("code: Denied") || text.contains("may not describe it")
}
