//! Access keys, ACLs and quotas of RocketMQ's clients.

mod grpc;
mod remoting;

use super::fixture::{Cluster, TestClient, run};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_broker::security::auth::{Caller, Channel, Login, Proof};
use highwater_gateway::rocketmq::remoting::{Command, Status};
use highwater_protocol::{
    api::ListClients,
    sasl::signature::SigningKey,
    types::security::{
        AccessKey, Acl, CLUSTER_NAME, EntityName, Operation, PatternType, QuotaEntity, QuotaKind, ResourceType,
        SecurityChange, SecurityMode, Verifier,
    },
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

// Each user has an access key of its own name.
const PRODUCER: &str = "producer";
const CONSUMER: &str = "consumer";
const ADMIN: &str = "admin";
/// A user with all rights on other topics and consumer groups.
const STRANGER: &str = "stranger";
const SECRET: &str = "correct secret";
const SECOND: Duration = Duration::from_secs(1);

fn allow(user: &str, operation: Operation, resource_type: ResourceType, prefix: &str) -> SecurityChange {
    SecurityChange::CreateAcl(Acl::allow(
        user.parse().unwrap(),
        operation,
        resource_type,
        PatternType::Prefixed,
        prefix,
    ))
}

async fn change(cluster: &Cluster, changes: Vec<SecurityChange>) {
    cluster.client(1).admin().alter_security(changes).await.unwrap();
}

/// Creates the topic `orders` and the users, which have their roles on that topic and on the group `billing` alone.
async fn add_users(cluster: &Cluster) {
    use {Operation as O, ResourceType as R};

    // Nodes report their feature levels by gossip.
    sleep(6 * SECOND).await;
    cluster.create_topic("orders", 1).await;
    let keys = [PRODUCER, CONSUMER, ADMIN, STRANGER].map(|name| {
        let (id, user, secret) = (name.parse().unwrap(), name.parse().unwrap(), Verifier(SECRET.into()));
        SecurityChange::CreateAccessKey(AccessKey { id, user, secret, description: String::new() })
    });
    let acls = [
        (PRODUCER, O::Write, R::Topic, "orders"),
        (CONSUMER, O::Read, R::Topic, "orders"),
        (CONSUMER, O::Read, R::Group, "billing"),
        (ADMIN, O::All, R::Topic, "*"),
        (ADMIN, O::All, R::Group, "*"),
        (ADMIN, O::All, R::Cluster, CLUSTER_NAME),
        (STRANGER, O::All, R::Topic, "other"),
        (STRANGER, O::All, R::Group, "other"),
    ];
    let acls = acls.map(|(user, operation, resource_type, name)| {
        SecurityChange::CreateAcl(Acl::allow(
            user.parse().unwrap(),
            operation,
            resource_type,
            PatternType::Literal,
            name,
        ))
    });
    change(cluster, keys.into_iter().chain(acls).collect()).await;
}

async fn enforce(cluster: &Cluster) {
    add_users(cluster).await;
    change(cluster, vec![SecurityChange::SetMode(SecurityMode::Enforce)]).await;
    sleep(SECOND).await;
}

fn anonymous() -> Caller {
    Caller { address: "127.0.0.1:50000".into(), ..Caller::for_listener(([127, 0, 0, 1], 9_876).into(), true) }
}

fn connect(cluster: &Cluster, node: u32) -> TestClient {
    TestClient::new(cluster.gateway(node).connect_rocketmq_as(anonymous(), Channel::Encrypted, false))
}

fn signed(request: Command, key: &str) -> Command {
    signed_with(request, key, SECRET)
}

fn signed_with(request: Command, key: &str, secret: &str) -> Command {
    let request = request.field("AccessKey", key);
    let mut fields: Vec<_> = request.fields.iter().collect();
    fields.sort_unstable();
    let content: Vec<_> = fields.iter().map(|(_, value)| value.as_bytes()).chain([&request.body[..]]).collect();
    let signature = STANDARD.encode(SigningKey::new(secret.as_bytes()).sign(&content));
    request.field("Signature", signature)
}

fn route() -> Command {
    Command::new(105).field("topic", "orders")
}

fn send(cluster: &Cluster, properties: &str, body_bytes: usize) -> Command {
    let request = Command::new(310).field("a", "shop").field("b", "orders").field("e", 0).field("f", 0);
    request.field("g", cluster.now_ms()).field("i", properties).body(vec![7; body_bytes])
}

fn pull(topic: &str, group: &str, offset: u64, wait_ms: u32) -> Command {
    let request = Command::new(11).field("topic", topic).field("queueId", 0).field("consumerGroup", group);
    let request = request.field("queueOffset", offset).field("maxMsgNums", 32).field("suspendTimeoutMillis", wait_ms);
    request.field("sysFlag", 6).field("subscription", "*").field("expressionType", "TAG")
}

#[test]
fn failed_signatures_look_alike_and_are_limited() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        let client = connect(cluster, 1);
        let fail = async |request: Command| {
            let started = Instant::now();
            let response = client.call(request).await;
            assert_eq!(response.status(), Status::NO_PERMISSION);
            (response.remark, started.elapsed().as_millis() / 50)
        };

        let wrong_secret = fail(signed_with(route(), PRODUCER, "wrong secret")).await;
        assert_eq!(fail(signed(route(), "unknown")).await, wrong_secret);
        assert_eq!(fail(signed(route(), PRODUCER).body("changed")).await, wrong_secret);

        client.ok(signed(route(), PRODUCER)).await;
        client.ok(route()).await;
        assert_eq!(fail(signed(route(), PRODUCER).field("added", 1)).await, wrong_secret);
        assert!(fail(signed(route(), ADMIN)).await.0.contains("another access key"));

        for _ in 0..20 {
            fail(signed_with(route(), CONSUMER, "wrong secret")).await;
        }
        let response = connect(cluster, 1).call(signed(route(), CONSUMER)).await;
        assert!(response.remark.contains("too many failed logins"), "{response:?}");
    });
}

#[test]
fn unacceptable_signature_is_ignored_until_acls_are_enforced() {
    run(1, async |cluster: &Cluster| {
        add_users(cluster).await;
        let plaintext = TestClient::new(cluster.gateway(1).connect_rocketmq_as(anonymous(), Channel::Plaintext, false));
        let foreign = connect(cluster, 1);
        plaintext.ok(signed(route(), PRODUCER)).await;
        foreign.ok(signed(route(), "of-another-broker")).await;

        change(cluster, vec![SecurityChange::SetMode(SecurityMode::Enforce)]).await;
        assert!(plaintext.call(signed(route(), PRODUCER)).await.remark.contains("require TLS"));
        assert_eq!(foreign.call(signed(route(), "of-another-broker")).await.status(), Status::NO_PERMISSION);
        foreign.ok(signed(route(), PRODUCER)).await;
    });
}

#[test]
fn certificate_names_the_user_but_is_not_a_required_login() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        let login = Some(Login::assumed(PRODUCER.parse().unwrap(), Proof::Certificate, None));
        let [optional, unsigned, logged_in] = [false, true, true].map(|requires_login| {
            let caller = Caller { login: login.clone(), ..anonymous() };
            TestClient::new(cluster.gateway(1).connect_rocketmq_as(caller, Channel::Encrypted, requires_login))
        });

        optional.ok(route()).await;
        logged_in.ok(signed(route(), CONSUMER)).await;
        assert!(unsigned.call(route()).await.remark.contains("login required"));
        timeout(11 * SECOND, unsigned.closed()).await.unwrap();
        sleep(SECOND).await;
        logged_in.ok(signed(route(), CONSUMER)).await;
    });
}

#[test]
fn revoking_a_key_ends_its_connections_and_their_waiting_pulls_within_a_second() {
    run(3, async |cluster: &Cluster| {
        enforce(cluster).await;
        let consumers = [1, 2, 3].map(|node| connect(cluster, node));
        let producer = connect(cluster, 2);
        producer.ok(signed(route(), PRODUCER)).await;
        for consumer in &consumers {
            consumer.start(signed(pull("orders", "billing", 0, 20_000), CONSUMER)).await;
        }
        sleep(SECOND).await;

        cluster.client(1).admin().revoke_access_key(&CONSUMER.parse().unwrap()).await.unwrap();
        let closed = futures_util::future::join_all(consumers.iter().map(TestClient::closed));
        timeout(SECOND, closed).await.unwrap();
        producer.ok(signed(send(cluster, "", 4), PRODUCER)).await;
    });
}

#[test]
fn connection_counts_once_and_sends_beyond_the_produce_quota_are_rejected_unstored() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        let entity = QuotaEntity { user: Some(EntityName::Named(PRODUCER.into())), client_id: None };
        let quota = |kind, limit| SecurityChange::SetQuota { entity: entity.clone(), kind, limit: Some(limit) };
        change(cluster, vec![quota(QuotaKind::Connections, 1), quota(QuotaKind::ProduceBytes, 10_000)]).await;

        let client = connect(cluster, 1);
        client.ok(signed(send(cluster, "", 4), PRODUCER)).await;
        let second = connect(cluster, 1).call(signed(route(), PRODUCER)).await;
        assert!(second.remark.contains("quota of 1 connections"), "{second:?}");

        let broker = cluster.gateway(1).broker().for_caller(Caller::in_process());
        let request = ListClients { user: Some(PRODUCER.into()), client_id: None };
        let Ok(highwater_protocol::api::Message::ClientList(list)) = broker.handle_request(request.into()).await else {
            panic!()
        };
        assert_eq!(Vec::from_iter(list.clients.iter().map(|it| (&*it.protocol, it.connections))), [("rocketmq", 1)]);

        let mut opaques = Vec::new();
        for _ in 0..30 {
            opaques.push(client.start(signed(send(cluster, "", 2_000), PRODUCER)).await);
        }
        let mut stored = 1;
        for opaque in opaques {
            match client.response(opaque).await.status() {
                Status::SUCCESS => stored += 1,
                status => assert_eq!(status, Status::SYSTEM_BUSY),
            }
        }
        let end = client.ok(signed(Command::new(30).field("topic", "orders").field("queueId", 0), PRODUCER)).await;
        assert!((2..20).contains(&stored) && end.parse::<u64>("offset") == Ok(stored), "{stored}: {end:?}");
    });
}
