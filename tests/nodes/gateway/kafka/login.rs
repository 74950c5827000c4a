//! Tests of logins over Kafka's protocol: framing, limits before login, re-authentication, revocation and expiry.

use super::{codes::*, fixture::*, security::password};
use bytes::Bytes;
use highwater_broker::security::auth::Channel;
use highwater_gateway::kafka::{
    fuzz::encode_frame,
    wire::{self, SaslAuthenticateResponse, message},
};
use highwater_protocol::{
    clock,
    sasl::{scram, token},
    types::{
        NodeId,
        security::{
            Acl, Operation, PatternType, ResourceType, ScramMechanism, SecurityChange, SecurityMode, Token, TokenId,
        },
    },
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Creates `alice`, who has the password `secret` and all rights to `orders`, and enforces the ACLs.
fn with_alice(test: impl AsyncFnOnce(Fixture) + 'static) {
    on_one_node(async |fixture| {
        let upsertions = vec![password("alice", 1), password("alice", 2)];
        fixture.connect().request(0, message!(wire::AlterUserScramCredentialsRequest { upsertions })).await;
        let alice = "alice".parse().unwrap();
        let acl = Acl::allow(alice, Operation::All, ResourceType::Topic, PatternType::Literal, "orders");
        fixture
            .alter_security(vec![SecurityChange::CreateAcl(acl), SecurityChange::SetMode(SecurityMode::Enforce)])
            .await;
        test(fixture).await;
    });
}

impl Fixture {
    /// Connects as over TLS to a listener that requires a login.
    fn connect_for_login(&self) -> Connection {
        self.connect_with(anonymous(), Channel::Encrypted, true)
    }

    async fn create_token(&self, user: &str, lifetime_ms: u64) -> (TokenId, String) {
        let (id, text) = token::generate();
        let expires_at_ms = Some(self.cluster.node(NodeId(1)).unwrap().gateway().env().now_ms() + lifetime_ms);
        let user = user.parse().unwrap();
        let token = Token { id, user, hash: token::hash(&text), expires_at_ms, description: String::new() };
        self.alter_security(vec![SecurityChange::CreateToken(token)]).await;
        (id, text)
    }
}

impl Connection {
    async fn handshake(&mut self, version: i16, mechanism: &str) -> i16 {
        self.request(version, message!(wire::SaslHandshakeRequest { mechanism: mechanism.into() })).await.error_code
    }

    async fn authenticate(&mut self, message: impl Into<Bytes>) -> SaslAuthenticateResponse {
        self.request(2, message!(wire::SaslAuthenticateRequest { auth_bytes: message.into() })).await
    }

    /// Sends a SASL message in the framing of a handshake of this version, and returns the server's message.
    async fn exchange(&mut self, version: i16, message: Vec<u8>) -> Option<Vec<u8>> {
        if version > 0 {
            let response = self.authenticate(message).await;
            return (response.error_code == 0).then(|| response.auth_bytes.into());
        }
        self.client.send_frame(&message).await;
        let mut response = vec![0; self.client.stream.read_u32().await.ok()? as usize];
        self.client.stream.read_exact(&mut response).await.unwrap();
        Some(response)
    }

    async fn log_in(&mut self, version: i16, mechanism: &str, user: &str, password: &str) -> bool {
        assert_eq!(self.handshake(version, mechanism).await, 0);
        let hash = match mechanism {
            "SCRAM-SHA-256" => ScramMechanism::Sha256,
            "SCRAM-SHA-512" => ScramMechanism::Sha512,
            _ => return self.exchange(version, format!("\0{user}\0{password}").into()).await.is_some(),
        };

        let client = scram::Client::new(hash, user, "nonce".into());
        let challenge = self.exchange(version, client.first_message()).await.unwrap();
        let salt = |salt: &[u8], iterations| scram::salt_password(hash, password.as_bytes(), salt, iterations);
        let last = client.respond(&challenge, salt).unwrap();
        self.exchange(version, last.message.clone()).await.is_some_and(|signature| last.verify(&signature).is_ok())
    }

    async fn log_in_with_token(&mut self, token: &str) -> SaslAuthenticateResponse {
        assert_eq!(self.handshake(1, "OAUTHBEARER").await, 0);
        self.authenticate(format!("n,,\x01auth=Bearer {token}\x01\x01")).await
    }

    /// Sends a Fetch that waits for a minute.
    async fn park_fetch(&mut self) {
        self.client.send((1, 4), false, &super::fetch_body(0, 60_000)).await;
        sleep_ms(10).await;
    }

    /// Returns the milliseconds until the node closes the connection, which it must do without a response.
    async fn ms_until_closed(&mut self) -> u128 {
        let started = clock::now();
        assert_eq!(self.client.receive().await, None);
        started.elapsed().as_millis()
    }
}

#[test]
fn kafka_client_logs_in_with_its_password_in_both_framings_and_is_closed_after_a_wrong_one() {
    with_alice(async |fixture| {
        for (version, mechanism) in [(0, "SCRAM-SHA-256"), (1, "SCRAM-SHA-512"), (0, "PLAIN"), (1, "PLAIN")] {
            let mut kafka = fixture.connect_for_login();
            kafka.request(0, wire::ApiVersionsRequest::default()).await;
            assert!(kafka.log_in(version, mechanism, "alice", "secret").await, "{mechanism}");
            assert_eq!(kafka.read(&[ORDERS_0, REFUNDS_0]).await, [String::new(), error(TOPIC_AUTHORIZATION_FAILED)]);

            let mut kafka = fixture.connect_for_login();
            assert!(!kafka.log_in(version, mechanism, "alice", "wrong").await);
            assert_eq!(kafka.ms_until_closed().await, 0);
        }
    });
}

#[test]
fn plaintext_kafka_connection_offers_only_scram_and_is_anonymous_until_it_logs_in() {
    with_alice(async |fixture| {
        let mut kafka = fixture.connect_with(anonymous(), Channel::Plaintext, false);
        let response = kafka.request(1, message!(wire::SaslHandshakeRequest { mechanism: "PLAIN".into() })).await;
        assert_eq!(response.error_code, UNSUPPORTED_SASL_MECHANISM);
        assert!(response.mechanisms.iter().map(|it| it.as_str()).eq(["SCRAM-SHA-256", "SCRAM-SHA-512"]));
        assert_eq!(kafka.authenticate("\0alice\0secret").await.error_code, ILLEGAL_SASL_STATE);
        assert_eq!(kafka.read(&[ORDERS_0]).await, [error(TOPIC_AUTHORIZATION_FAILED)]);

        assert!(kafka.log_in(1, "SCRAM-SHA-256", "alice", "secret").await);
        assert_eq!(kafka.read(&[ORDERS_0]).await, [""]);

        // No other request may interrupt an exchange.
        assert_eq!(kafka.handshake(1, "SCRAM-SHA-256").await, 0);
        assert_eq!(kafka.handshake(1, "SCRAM-SHA-256").await, ILLEGAL_SASL_STATE);
        kafka.client.send((1, 4), false, &super::fetch_body(0, 0)).await;
        assert_eq!(kafka.ms_until_closed().await, 0);
    });
}

#[test]
fn kafka_connection_before_login_has_ten_seconds_and_frames_of_64_kib() {
    with_alice(async |fixture| {
        assert_eq!(fixture.connect_for_login().ms_until_closed().await / 1_000, 10);

        let mut kafka = fixture.connect_for_login();
        for _ in 0..3 {
            sleep_ms(3_000).await;
            kafka.request(0, wire::ApiVersionsRequest::default()).await;
        }
        assert_eq!(kafka.handshake(1, "PLAIN").await, 0);
        assert!(kafka.ms_until_closed().await <= 1_000, "requests should not extend the deadline");

        for handshake in [None, Some(0), Some(1)] {
            let mut kafka = fixture.connect_for_login();
            if let Some(version) = handshake {
                kafka.handshake(version, "PLAIN").await;
            }
            kafka.client.stream.write_u32((64 << 10) + 1).await.unwrap();
            assert_eq!(kafka.ms_until_closed().await, 0);
        }

        let mut kafka = fixture.connect_for_login();
        assert!(kafka.log_in(1, "PLAIN", "alice", "secret").await);
        sleep_ms(60_000).await;
        assert_eq!(kafka.produce(&[(ORDERS_0, records(&"x".repeat(10_000)))]).await, [(0, 0)]);
    });
}

#[test]
fn revoking_a_credential_closes_its_idle_and_fetching_kafka_connections_at_once() {
    with_alice(async |fixture| {
        let (id, text) = fixture.create_token("alice", 3_600_000).await;
        let mut connections = Vec::new();
        for password in [&text, &text, "secret", "secret"] {
            let mut kafka = fixture.connect_for_login();
            assert!(kafka.log_in(1, "PLAIN", "alice", password).await);
            if connections.len() % 2 == 1 {
                kafka.park_fetch().await;
            }
            connections.push(kafka);
        }

        let changes = [SecurityChange::RevokeToken(id), SecurityChange::DeleteUser("alice".parse().unwrap())];
        for (change, connections) in changes.into_iter().zip(connections.chunks_mut(2)) {
            assert_eq!(connections[0].read(&[ORDERS_0]).await, [""]);
            fixture.alter_security(vec![change]).await;
            for kafka in connections {
                assert!(kafka.ms_until_closed().await < 100);
            }
        }
    });
}

#[test]
fn kafka_connection_ends_with_its_token_unless_it_reauthenticates_as_the_same_user() {
    with_alice(async |fixture| {
        let (first_id, first) = fixture.create_token("alice", 20_000).await;
        let (_, second) = fixture.create_token("alice", 50_000).await;
        let (_, of_bob) = fixture.create_token("bob", 50_000).await;
        let [mut expiring, mut renewing, mut changing] = [(); 3].map(|()| fixture.connect_for_login());
        for kafka in [&mut expiring, &mut renewing, &mut changing] {
            assert!((19_000..=20_000).contains(&kafka.log_in_with_token(&first).await.session_lifetime_ms));
        }

        // As RFC 7628 says, the failure is a challenge, which the client acknowledges.
        assert!(!changing.log_in_with_token(&of_bob).await.auth_bytes.is_empty());
        assert_eq!(changing.authenticate("\x01").await.error_code, SASL_AUTHENTICATION_FAILED);
        assert_eq!(changing.ms_until_closed().await, 0);

        // A request that is in flight gets its response before the handshake does.
        renewing.client.send((1, 4), false, &super::fetch_body(0, 500)).await;
        renewing.client.send((17, 1), false, b"\0\x05PLAIN").await;
        for correlation_id in [1, 2] {
            assert_eq!(renewing.client.receive().await.unwrap().0, correlation_id);
        }
        assert!(renewing.authenticate(format!("\0token\0{second}")).await.session_lifetime_ms > 45_000);

        expiring.park_fetch().await;
        assert!((18_000..=20_000).contains(&expiring.ms_until_closed().await));
        fixture.alter_security(vec![SecurityChange::RevokeToken(first_id)]).await;
        assert_eq!(renewing.read(&[ORDERS_0]).await, [""]);
        assert!((29_000..=31_000).contains(&renewing.ms_until_closed().await));
    });
}

/// Damages each byte of a login in turn. Only the fields that carry no credential may be changed without effect.
#[test]
fn damaged_kafka_login_admits_no_client_without_the_secret_and_frees_its_memory() {
    with_alice(async |fixture| {
        let (_, text) = fixture.create_token("alice", 3_600_000).await;
        let handshake = message!(wire::SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() });
        let message = format!("n,,\x01auth=Bearer {text}\x01\x01");
        let authenticate = message!(wire::SaslAuthenticateRequest { auth_bytes: message.clone().into() });
        let produce = fixture.connect().produce_request(3, &[(ORDERS_0, records("a"))]);
        let framed = |frame: Bytes| [&u32::try_from(frame.len()).unwrap().to_be_bytes(), &frame[..]].concat();
        let produce = framed(encode_frame(0, 3, &produce));

        let mut appended = 0;
        for (version, second) in [(0, message.into()), (1, encode_frame(36, 2, &authenticate))] {
            let login = [framed(encode_frame(17, version, &handshake)), framed(second)].concat();
            let mut admitted = 0;
            for (at, mask) in (0..login.len()).flat_map(|at| [(at, 0x04), (at, 0x80)]) {
                let mut damaged = login.clone();
                damaged[at] ^= mask;
                let mut kafka = fixture.connect_for_login();
                kafka.client.stream.write_all(&[&damaged[..], &produce].concat()).await.unwrap();
                kafka.client.stream.shutdown().await.unwrap();
                kafka.client.stream.read_to_end(&mut Vec::new()).await.unwrap();

                let end = fixture.connect().list_offsets(&[(ORDERS_0, -1)]).await[0].1;
                if std::mem::replace(&mut appended, end) < end {
                    assert!(damaged.windows(text.len()).any(|window| window == text.as_bytes()), "byte {at}");
                    admitted += 1;
                }
            }
            assert!(admitted >= 8, "another correlation id should be harmless");
        }

        sleep_ms(1_000).await;
        let pools = fixture.cluster.node(NodeId(1)).unwrap().gateway().pools().clone();
        assert_eq!((pools.produce.used(), pools.control.used()), (0, 0));
    });
}

#[test]
fn client_certificate_does_not_replace_the_login_that_a_kafka_listener_requires() {
    with_alice(async |fixture| {
        let mut caller = anonymous();
        let proof = highwater_broker::security::auth::Proof::Certificate;
        caller.login = Some(highwater_broker::security::auth::Login::assumed("alice".parse().unwrap(), proof, None));

        let mut kafka = fixture.connect_with(caller.clone(), Channel::Encrypted, true);
        kafka.client.send((1, 4), false, &super::fetch_body(0, 0)).await;
        assert_eq!(kafka.ms_until_closed().await, 0);

        let mut kafka = fixture.connect_with(caller, Channel::Encrypted, true);
        assert!(kafka.log_in(1, "PLAIN", "alice", "secret").await);
        assert_eq!(kafka.read(&[ORDERS_0]).await, [""]);
    });
}
