//! Tests of admission, authorisation and isolation between clients, over QUIC on loopback.

use super::*;
use highwater_protocol::{api, wire::quic::QuicConnection};
use parking_lot::{Mutex, MutexGuard};
use std::io::Write;

/// QUIC client endpoint that connects to one native listener of the test cluster.
struct Dialer {
    endpoint: quinn::Endpoint,
    address: std::net::SocketAddr,
}

impl Dialer {
    fn new(native: &highwater_gateway::native::NativeListener) -> Self {
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        Self { endpoint, address: native.local_addr().unwrap() }
    }

    async fn connect(&self, roots: &tls::Roots, identity: Option<&tls::Identity>) -> Result<QuicConnection, String> {
        let config =
            quic::client_config(tls::client_config(roots, identity).unwrap(), quic::NetworkPath::Loopback).unwrap();
        quic::connect(&self.endpoint, config, self.address, "localhost").await.map_err(|closed| closed.0)
    }

    /// Connects and sends `Hello`; returns the client, or the reason why it was rejected.
    async fn client(&self, roots: &tls::Roots, name: &str) -> Result<NativeClient, String> {
        let connection = Arc::new(self.connect(roots, None).await?);
        let mut client = NativeClient { stream: connection.open().await.unwrap(), last_correlation_id: 0, connection };
        let hello = Hello { version_min: 1, version_max: 1, client_name: name.into() };
        match client.request(hello, None).await.message {
            Message::Welcome(_) => Ok(client),
            Message::Refused(error) => Err(error.message),
            other => panic!("unexpected response to Hello: {other:?}"),
        }
    }
}

async fn node_with_ca() -> (TestNode, tls::Authority) {
    let node = TestNode::new(Env::real(), config::Pools::default()).await;
    (node, tls::Authority::create("test", 100, Env::real().now_ms()).unwrap())
}

/// The captured log output of this thread.
#[derive(Clone, Default)]
pub(super) struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl CapturedLog {
    /// Captures the log until the returned guard is dropped.
    pub(super) fn start(level: tracing::Level) -> (Self, impl Sized) {
        // With one subscriber alone, tracing lets the first thread that reaches a line decide for all whether it is
        // logged.
        let silent = tracing_subscriber::fmt().with_max_level(tracing::level_filters::LevelFilter::OFF).finish();
        let second = tracing::Dispatch::new(silent);
        let log = Self::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_max_level(level).with_ansi(false);
        let subscriber = subscriber.with_writer(move || writer.clone()).finish();
        (log, (tracing::subscriber::set_default(subscriber), second))
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8(self.bytes().clone()).unwrap()
    }

    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock()
    }
}

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        Write::write(&mut *self.bytes(), bytes)
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn admin_requests_are_logged_with_their_caller_and_denied_on_non_admin_listener() {
    let (log, _logging) = CapturedLog::start(tracing::Level::INFO);

    run_local(async {
        let (node, authority) = node_with_ca().await;
        let certificates = certificates(&authority);
        let roots = authority.roots().unwrap();
        let with_manage = |manage| Listener { manage, ..listener(ListenerKind::Native, [127, 0, 0, 1]) };
        let [applications, administrators] =
            [false, true].map(|manage| node.gateway.listen_native(&with_manage(manage), &certificates).unwrap());
        let delete = || api::DeleteTopic { name: "orders".parse().unwrap(), id: Some(TopicId([9; 16])) };

        let mut shop = Dialer::new(&applications).client(&roots, "shop").await.unwrap();
        assert_eq!(shop.request(node.produce_request(0), Some(batch(1))).await.message.kind(), Kind::Produced);
        let (code, message) = shop.request_error(delete(), None).await;
        assert!(code == Code::Denied && message.contains("manage = false"), "{code:?} {message}");

        let mut operator = Dialer::new(&administrators).client(&roots, "ada").await.unwrap();
        assert_eq!(operator.request_error(delete(), None).await.0, Code::UnknownTopic);
        let name = "__highwater-audit".parse().unwrap();
        let create = api::CreateTopic { name, id: None, partitions: 1, replication_factor: 1, settings: Vec::new() };
        assert_eq!(operator.request_error(create, None).await.0, Code::BadName);

        let text = log.text();
        for client in ["shop", "ada"] {
            let line = text.lines().find(|line| line.contains("delete topic orders") && line.contains(client));
            assert!(line.is_some_and(|line| line.contains("127.0.0.1:")), "{client} is not in\n{text}");
        }
    })
    .await;
}

#[tokio::test]
async fn broker_reserves_memory_only_for_the_bytes_that_slow_producers_have_sent() {
    run_local(async {
        let (node, authority) = node_with_ca().await;
        let roots = authority.roots().unwrap();
        let native =
            node.gateway.listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let dialer = Dialer::new(&native.unwrap());

        let mut clients = Vec::new();
        let mut slow = Vec::new();
        let announced = Frame::new(1, node.produce_request(0)).encode_without_body();
        for _ in 0..4 {
            let connection = Arc::new(dialer.connect(&roots, None).await.unwrap());
            let mut client = NativeClient {
                stream: connection.open().await.unwrap(),
                last_correlation_id: 0,
                connection: connection.clone(),
            };
            client.request(Hello { version_min: 1, version_max: 1, client_name: "edge".into() }, None).await;
            for _ in 0..20 {
                let (mut send, receive) = connection.quinn_connection().open_bi().await.unwrap();
                let mut partial_frame = announced.to_vec();
                partial_frame[12..16].copy_from_slice(&(1_u32 << 20).to_be_bytes());
                partial_frame.resize(1 << 10, 0);
                send.write_all(&partial_frame).await.unwrap();
                slow.push((send, receive));
            }
            clients.push(client);
        }

        let mut other = dialer.client(&roots, "centre").await.unwrap();
        let all_admitted = |bytes: u64| bytes >= 80 * u64::from(highwater_protocol::limits::REQUEST_BYTES_MIN);
        while !all_admitted(node.gateway.pools().produce.used()) {
            other.request(api::Metadata::default(), None).await;
        }
        assert_eq!(other.request(node.produce_request(0), Some(batch(1))).await.message.kind(), Kind::Produced);
        assert!(node.gateway.pools().produce.used() <= 80 * (16 << 10));
    })
    .await;
}

#[tokio::test]
async fn broker_rejects_oversized_handshake_message() {
    run_local(async {
        let (node, authority) = node_with_ca().await;
        let roots = authority.roots().unwrap();
        let native =
            node.gateway.listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let error = Dialer::new(&native.unwrap()).client(&roots, &"x".repeat(5_000)).await.err().unwrap();
        assert!(error.contains("a Hello of at most 4096 bytes"), "{error}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn client_stream_can_have_only_one_subscription_at_a_time() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let subscribe = || api::Subscribe {
            partitions: vec![node.fetch_partition(0, 0)],
            records: 1,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        };
        client.send(subscribe(), None).await;
        client.request(api::Unsubscribe::default(), None).await;
        client.send(subscribe(), None).await;
        client.send(subscribe(), None).await;
        let closed = timeout(Duration::from_secs(100), client.stream.receiver.receive()).await.unwrap().unwrap_err();
        assert!(closed.0.starts_with("stream already has a subscription"), "{closed}");
    })
    .await;
}

#[tokio::test]
async fn node_warns_of_expiring_certificate_and_loads_its_replacement_without_restart() {
    run_local(async {
        let (node, authority) = node_with_ca().await;
        let directory = tempfile::tempdir().unwrap();
        let mut config = config::Config::default();
        config.tls.certificate = directory.path().join("node-1.pem");
        config.tls.key = directory.path().join("node-1.key");
        config.tls.ca = directory.path().join("ca.pem");
        config.cluster.name = "test".into();
        let write = |authority: &tls::Authority, days| {
            std::fs::write(&config.tls.ca, authority.certificate_pem()).unwrap();
            authority.issue_node(NodeId(1), &[], days).unwrap().write(directory.path(), "node-1").unwrap();
        };

        write(&authority, 20);
        let native = node
            .gateway
            .listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &Certificates::new(&config, None));
        let dialer = Dialer::new(&native.unwrap());
        let days_left = || {
            let expires_at_s = node.gateway.certificate_expires_at_s().load(Ordering::Relaxed);
            (expires_at_s - Env::real().now_ms() / 1_000).div_ceil(86_400)
        };
        assert_eq!((days_left(), node.gateway.warn_if_certificate_expiring()), (20, true));

        // Issued by another CA, so that a client that trusts only this CA connects only once the new certificate is in
        // use.
        let new_authority = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        let roots = new_authority.roots().unwrap();
        assert!(dialer.connect(&roots, None).await.is_err());

        write(&new_authority, 90);
        timeout(Duration::from_secs(60), async { while dialer.connect(&roots, None).await.is_err() {} }).await.unwrap();
        run_pending_tasks().await;
        assert_eq!((days_left(), node.gateway.warn_if_certificate_expiring()), (90, false));
        assert_eq!(node.gateway.certificate_expiry_error(), None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn broker_coalesces_rapid_metadata_changes_when_many_clients_are_long_polling() {
    run_local(async {
        let node = test_node().await;
        let responses = Rc::new(std::cell::Cell::new(0));
        for _ in 0..1_000 {
            let broker = node.gateway.broker().clone();
            let responses = responses.clone();
            tokio::task::spawn_local(async move {
                let mut after = 0;
                loop {
                    let request = api::Metadata { topics: None, wait_ms: 2_000, last_change_count: after };
                    let Ok(Message::MetadataAnswer(response)) = broker.clone().handle_request(request.into()).await
                    else {
                        return;
                    };
                    after = response.change_count;
                    responses.set(responses.get() + 1);
                }
            });
        }

        run_pending_tasks().await;
        assert_eq!(responses.replace(0), 1_000);

        for term in 2..102 {
            set_role(&node.replica_handles[0], term, true);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!((1_000..=6_000).contains(&responses.get()), "{} responses", responses.get());
    })
    .await;
}

#[tokio::test]
async fn rejected_connections_metric_counts_failed_tls_handshakes_but_not_abandoned_ones() {
    run_local(async {
        let (node, authority) = node_with_ca().await;
        let native =
            node.gateway.listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let dialer = Dialer::new(&native.unwrap());
        let wait_for_connections = async |count| {
            let reached = async {
                while node.gateway.connections() != count {
                    tokio::task::yield_now().await;
                }
            };
            timeout(Duration::from_secs(60), reached).await.unwrap();
        };
        let reason = highwater_broker::metrics::ReasonLabel { reason: "handshake" };
        let rejected_count = || node.gateway.broker().metrics().connections_rejected.get_or_create(&reason).get();

        let tls = tls::client_config(&authority.roots().unwrap(), None).unwrap();
        let config = quic::client_config(tls, quic::NetworkPath::Loopback).unwrap();
        let connecting = dialer.endpoint.connect_with(config, dialer.address, "localhost").unwrap();
        wait_for_connections(1).await;
        drop(connecting);
        wait_for_connections(0).await;
        assert_eq!(rejected_count(), 0);

        let other = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        assert!(dialer.connect(&other.roots().unwrap(), None).await.is_err());
        wait_for_connections(0).await;
        assert_eq!(rejected_count(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn list_offsets_request_gets_an_error_only_for_partitions_beyond_the_per_request_limit() {
    run_local(async {
        let node = test_node().await;
        let query = |_| api::OffsetQuery { topic: node.topic, partition: 0, position: Position::Latest };
        let partitions = (0..=highwater_protocol::limits::PARTITIONS_PER_SESSION_MAX).map(query).collect();
        let mut found = node.gateway.broker().list_offsets(api::ListOffsets { partitions }).await.partitions;
        assert_eq!(found.pop().unwrap().error.unwrap().code, Code::BadRequest);
        assert!(found.iter().all(|found| found.error.is_none()));
    })
    .await;
}
