//! Logins, ACLs and quotas of AMQP clients.

use super::fixture::{Cluster, SECOND, condition_of, run};
use bytes::Bytes;
use highwater_broker::security::auth::{Caller, Channel};
use highwater_gateway::amqp::{
    message::TestMessage,
    protocol::{Error, SASL_HEADER, SaslCode, SaslFrame, condition},
    test_client::{TestClient, read_frame},
};
use highwater_protocol::{
    sasl::scram,
    types::security::{
        Acl, CLUSTER_NAME, EntityName, Operation, PatternType, QuotaEntity, QuotaKind, ResourceType, ScramMechanism,
        SecurityMode,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    time::{Instant, sleep},
};

const PASSWORD: &str = "correct horse battery";

fn open(cluster: &Cluster, channel: Channel, requires_login: bool) -> DuplexStream {
    open_from(cluster, "127.0.0.1:50000", channel, requires_login)
}

fn open_from(cluster: &Cluster, address: &str, channel: Channel, requires_login: bool) -> DuplexStream {
    let listener = Caller::for_listener(([127, 0, 0, 1], 5_672).into(), true);
    let caller = Caller { address: address.into(), ..listener };
    cluster.gateway(1).connect_amqp_as(caller, channel, requires_login)
}

/// Starts the SASL layer, and returns the mechanisms.
async fn mechanisms(stream: &mut DuplexStream) -> Vec<String> {
    stream.write_all(&SASL_HEADER).await.unwrap();
    assert_eq!(stream.read_u64().await.unwrap().to_be_bytes(), SASL_HEADER);
    match SaslFrame::decode(&read_frame(stream).await.unwrap()).unwrap() {
        SaslFrame::Mechanisms(names) => names,
        other => panic!("unexpected frame {other:?}"),
    }
}

async fn exchange(stream: &mut DuplexStream, frame: SaslFrame) -> SaslFrame {
    stream.write_all(&frame.to_bytes()).await.unwrap();
    SaslFrame::decode(&read_frame(stream).await.unwrap()).unwrap()
}

/// Logs in with a mechanism of one step, and returns whether that succeeds.
async fn log_in(stream: &mut DuplexStream, mechanism: &str, password: &str) -> bool {
    mechanisms(stream).await;
    let response = Some(Bytes::from(format!("\0alice\0{password}")));
    let outcome = exchange(stream, SaslFrame::Init { mechanism: mechanism.into(), response }).await;
    matches!(outcome, SaslFrame::Outcome { code: SaslCode::Ok, .. })
}

pub(super) async fn connect_alice(cluster: &Cluster, client_id: &str) -> Result<TestClient, Error> {
    let mut stream = open(cluster, Channel::Encrypted, false);
    assert!(log_in(&mut stream, "PLAIN", PASSWORD).await);
    TestClient::connect(stream, client_id).await
}

/// Creates the user `alice`, who may write to the topic `orders` alone, and enforces the ACLs.
pub(super) async fn enforce(cluster: &Cluster) {
    cluster.create_topic("orders", 1).await;
    let admin = cluster.native(1).admin();
    admin.set_password(&"alice".parse().unwrap(), PASSWORD).await.unwrap();
    let allow = |operation, resource_type, name: &str| {
        Acl::allow("alice".parse().unwrap(), operation, resource_type, PatternType::Literal, name)
    };
    admin.create_acls([allow(Operation::Write, ResourceType::Topic, "orders")]).await.unwrap();

    // Enforcement needs an administrator.
    admin.set_password(&"admin".parse().unwrap(), PASSWORD).await.unwrap();
    let all =
        Acl::allow("admin".parse().unwrap(), Operation::All, ResourceType::Cluster, PatternType::Literal, CLUSTER_NAME);
    admin.create_acls([all]).await.unwrap();
    admin.set_security_mode(SecurityMode::Enforce).await.unwrap();
    sleep(SECOND).await;
}

#[test]
fn any_password_is_accepted_only_while_the_cluster_has_no_users() {
    run(1, async |cluster: &Cluster| {
        assert_eq!(mechanisms(&mut open(cluster, Channel::Plaintext, false)).await, ["PLAIN", "ANONYMOUS"]);
        assert!(log_in(&mut open(cluster, Channel::Plaintext, false), "PLAIN", "of another broker").await);
        assert!(!log_in(&mut open(cluster, Channel::Encrypted, true), "PLAIN", "of another broker").await);

        enforce(cluster).await;
        let offered = mechanisms(&mut open(cluster, Channel::Plaintext, false)).await;
        assert_eq!(offered, ["SCRAM-SHA-256", "SCRAM-SHA-512", "ANONYMOUS"]);
        assert!(!log_in(&mut open(cluster, Channel::Plaintext, false), "PLAIN", PASSWORD).await);
        assert!(!log_in(&mut open(cluster, Channel::Encrypted, false), "PLAIN", "of another broker").await);
    });
}

#[test]
fn plain_is_not_offered_where_the_password_would_cross_a_network_unencrypted() {
    run(1, async |cluster: &Cluster| {
        let remote = |channel| open_from(cluster, "192.0.2.1:50000", channel, false);
        assert_eq!(mechanisms(&mut remote(Channel::Plaintext)).await, ["ANONYMOUS"]);
        assert!(!log_in(&mut remote(Channel::Plaintext), "PLAIN", "of another broker").await);
        assert!(log_in(&mut remote(Channel::Plaintext), "ANONYMOUS", "").await);
        assert!(log_in(&mut remote(Channel::Encrypted), "PLAIN", "of another broker").await);
    });
}

#[test]
fn listener_that_requires_a_login_admits_only_clients_that_have_logged_in() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        assert!(TestClient::connect(open(cluster, Channel::Encrypted, true), "a").await.is_err());
        for mechanism in ["ANONYMOUS", "EXTERNAL"] {
            assert!(!log_in(&mut open(cluster, Channel::Encrypted, true), mechanism, "").await);
        }

        let mut stream = open(cluster, Channel::Plaintext, true);
        mechanisms(&mut stream).await;
        let client = scram::Client::new(ScramMechanism::Sha256, "alice", "nonce".into());
        let init = SaslFrame::Init { mechanism: "SCRAM-SHA-256".into(), response: Some(client.first_message().into()) };
        let SaslFrame::Challenge(challenge) = exchange(&mut stream, init).await else { panic!("expected a challenge") };

        let salt =
            |salt: &[u8], rounds| scram::salt_password(ScramMechanism::Sha256, PASSWORD.as_bytes(), salt, rounds);
        let last = client.respond(&challenge, salt).unwrap();
        let outcome = exchange(&mut stream, SaslFrame::Response(last.message.clone().into())).await;
        let SaslFrame::Outcome { code: SaslCode::Ok, data: Some(signature) } = outcome else { panic!("login failed") };
        assert!(last.verify(&signature).is_ok());

        let client = TestClient::connect(stream, "a").await.unwrap();
        cluster.native(1).admin().set_user_disabled(&"alice".parse().unwrap(), true).await.unwrap();
        assert_eq!(condition_of(client.closed().await), condition::UNAUTHORIZED_ACCESS);
    });
}

#[test]
fn producer_needs_only_the_right_to_write_and_reaches_no_other_topic() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        let alice = connect_alice(cluster, "a").await.unwrap();

        let link = alice.sender("orders", "queue").await.unwrap();
        let delayed = TestMessage { delivery_time_ms: Some(cluster.now_ms() + 5_000), ..TestMessage::text("a") };
        alice.send(link, &delayed, None).await.unwrap();
        let transaction = alice.declare().await.unwrap();
        alice.send(link, &TestMessage::text("b"), Some(&transaction)).await.unwrap();
        alice.commit(&transaction).await.unwrap();

        let anonymous_link = alice.sender("", "").await.unwrap();
        let elsewhere = TestMessage { to: Some("other".into()), ..TestMessage::text("c") };
        assert_eq!(condition_of(alice.send(anonymous_link, &elsewhere, None).await), condition::UNAUTHORIZED_ACCESS);
        assert_eq!(condition_of(alice.sender("other", "queue").await), condition::UNAUTHORIZED_ACCESS);

        let stranger = TestClient::connect(open(cluster, Channel::Encrypted, false), "b").await.unwrap();
        assert_eq!(condition_of(stranger.sender("orders", "queue").await), condition::UNAUTHORIZED_ACCESS);
        assert!(!cluster.running(1).controller().metadata().topics.contains_key("other"));
    });
}

#[test]
fn quotas_limit_connections_and_slow_a_producer_without_an_error() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        let admin = cluster.native(1).admin();
        for (kind, limit) in [(QuotaKind::Connections, 1), (QuotaKind::ProduceBytes, 10_000)] {
            let alice = QuotaEntity { user: Some(EntityName::Named("alice".into())), client_id: None };
            admin.set_quota(alice, kind, Some(limit)).await.unwrap();
        }
        sleep(SECOND).await;

        let client = connect_alice(cluster, "a").await.unwrap();
        let second = connect_alice(cluster, "b").await;
        assert_eq!(condition_of(second), condition::RESOURCE_LIMIT_EXCEEDED);

        let link = client.sender("orders", "queue").await.unwrap();
        let message = TestMessage { body: vec![0xff; 10_000].into(), ..TestMessage::default() };
        let started = Instant::now();
        let mut deliveries = Vec::new();
        for _ in 0..40 {
            deliveries.push(client.start_send(link, message.to_bytes(), None).await);
        }
        for delivery in deliveries {
            client.outcome(delivery).await.unwrap();
        }
        assert!(started.elapsed() > 25 * SECOND);
    });
}
