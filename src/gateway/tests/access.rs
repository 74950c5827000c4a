//! Tests of admission, authorisation and isolation between clients, over QUIC on loopback.

use super::*;
use crate::{api, wire::quic::QuicConnection};
use parking_lot::{Mutex, MutexGuard};
use std::io::Write;

/// QUIC client endpoint that connects to one native listener of the test cluster.
struct Dial {
    endpoint: quinn::Endpoint,
    address: std::net::SocketAddr,
}

impl Dial {
    fn to(native: &super::super::native::Native) -> Self {
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        Self { endpoint, address: native.local_addr().unwrap() }
    }

    async fn connect(&self, roots: &tls::Roots, identity: Option<&tls::Identity>) -> Result<QuicConnection, String> {
        let config = quic::client_config(tls::client_config(roots, identity).unwrap(), quic::Way::Loopback).unwrap();
        quic::connect(&self.endpoint, config, self.address, "localhost").await.map_err(|closed| closed.0)
    }

    /// Connects and sends `Hello`; returns the client, or the reason why it was rejected.
    async fn client(&self, roots: &tls::Roots, name: &str) -> Result<Client, String> {
        let connection = Arc::new(self.connect(roots, None).await?);
        let mut client = Client { link: connection.open().await.unwrap(), next: 0, connection };
        let hello = Hello { version_min: 1, version_max: 1, client: name.into() };
        match client.ask(hello, None).await.message {
            Message::Welcome(_) => Ok(client),
            Message::Refused(refused) => Err(refused.message),
            other => panic!("unexpected response to Hello: {other:?}"),
        }
    }
}

async fn real() -> (World, tls::Authority) {
    let world = World::new(Env::real(), config::Pools::default()).await;
    (world, tls::Authority::create("test", 100, Env::real().now_ms()).unwrap())
}

/// The captured log output of this thread.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock()
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        Write::write(&mut *self.bytes(), bytes)
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn the_log_says_who_administers_and_a_listener_may_deny_it() {
    // With one subscriber alone, tracing lets the first thread that reaches a line decide for all whether it is logged.
    let silent = tracing_subscriber::fmt().with_max_level(tracing::level_filters::LevelFilter::OFF).finish();
    let _second = tracing::Dispatch::new(silent);
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);

    local(async {
        let (world, authority) = real().await;
        let certificates = certificates(&authority);
        let roots = authority.roots().unwrap();
        let with = |manage| Listener { manage, ..listener(ListenerKind::Native, [127, 0, 0, 1]) };
        let [applications, administrators] =
            [false, true].map(|manage| world.gateway.listen(&with(manage), &certificates).unwrap());
        let delete = || api::DeleteTopic { name: "orders".parse().unwrap(), id: Some(TopicId([9; 16])) };

        let mut shop = Dial::to(&applications).client(&roots, "shop").await.unwrap();
        assert_eq!(shop.ask(world.produce(0), Some(batch(1))).await.message.kind(), Kind::Produced);
        let (code, said) = shop.refused(delete(), None).await;
        assert!(code == Code::Denied && said.contains("manage = false"), "{code:?} {said}");

        let mut operator = Dial::to(&administrators).client(&roots, "ada").await.unwrap();
        assert_eq!(operator.refused(delete(), None).await.0, Code::UnknownTopic);
        let name = "__audit".parse().unwrap();
        let create = api::CreateTopic { name, id: None, partitions: 1, replication_factor: 1, settings: Vec::new() };
        assert_eq!(operator.refused(create, None).await.0, Code::BadName);

        let text = String::from_utf8(log.bytes().clone()).unwrap();
        for client in ["shop", "ada"] {
            let line = text.lines().find(|line| line.contains("delete topic orders") && line.contains(client));
            assert!(line.is_some_and(|line| line.contains("127.0.0.1:")), "{client} is not in\n{text}");
        }
    })
    .await;
}

#[tokio::test]
async fn producers_behind_slow_lines_hold_what_they_sent_and_no_more() {
    local(async {
        let (world, authority) = real().await;
        let roots = authority.roots().unwrap();
        let native = world.gateway.listen(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let dial = Dial::to(&native.unwrap());

        let mut clients = Vec::new();
        let mut slow = Vec::new();
        let announced = Frame::new(1, world.produce(0)).encode_head();
        for _ in 0..4 {
            let connection = Arc::new(dial.connect(&roots, None).await.unwrap());
            let mut client = Client { link: connection.open().await.unwrap(), next: 0, connection: connection.clone() };
            client.ask(Hello { version_min: 1, version_max: 1, client: "edge".into() }, None).await;
            for _ in 0..20 {
                let (mut send, receive) = connection.quinn().open_bi().await.unwrap();
                let mut partial_frame = announced.to_vec();
                partial_frame[12..16].copy_from_slice(&(1_u32 << 20).to_be_bytes());
                partial_frame.resize(1 << 10, 0);
                send.write_all(&partial_frame).await.unwrap();
                slow.push((send, receive));
            }
            clients.push(client);
        }

        let mut other = dial.client(&roots, "centre").await.unwrap();
        let begun = |bytes: u64| bytes >= 80 * u64::from(crate::limits::REQUEST_BYTES_MIN);
        while !begun(world.gateway.pools().produce.taken()) {
            other.ask(api::Metadata::default(), None).await;
        }
        assert_eq!(other.ask(world.produce(0), Some(batch(1))).await.message.kind(), Kind::Produced);
        assert!(world.gateway.pools().produce.taken() <= 80 * (16 << 10));
    })
    .await;
}

#[tokio::test]
async fn before_its_hello_a_stranger_says_little() {
    local(async {
        let (world, authority) = real().await;
        let roots = authority.roots().unwrap();
        let native = world.gateway.listen(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let refused = Dial::to(&native.unwrap()).client(&roots, &"x".repeat(5_000)).await.err().unwrap();
        assert!(refused.contains("a Hello of at most 4096 bytes"), "{refused}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_link_has_one_subscription_at_a_time() {
    local(async {
        let world = world().await;
        let mut client = world.client().await;
        let subscribe = || api::Subscribe { partitions: vec![world.want(0, 0)], records: 1, bytes: 1 << 20 };
        client.send(subscribe(), None).await;
        client.ask(api::Unsubscribe::default(), None).await;
        client.send(subscribe(), None).await;
        client.send(subscribe(), None).await;
        let why = timeout(Duration::from_secs(100), client.link.receiver.receive()).await.unwrap().unwrap_err();
        assert!(why.0.starts_with("stream already has a subscription"), "{why}");
    })
    .await;
}

#[tokio::test]
async fn a_certificate_is_warned_of_before_it_ends_and_renewed_without_a_restart() {
    local(async {
        let (world, authority) = real().await;
        let folder = tempfile::tempdir().unwrap();
        let mut config = config::Config::default();
        config.tls.certificate = folder.path().join("node-1.pem");
        config.tls.key = folder.path().join("node-1.key");
        let write = |authority: &tls::Authority, days| {
            authority.issue_node(NodeId(1), &[], days).unwrap().write(folder.path(), "node-1").unwrap();
        };

        write(&authority, 20);
        let native =
            world.gateway.listen(&listener(ListenerKind::Native, [127, 0, 0, 1]), &Certificates::new(&config, None));
        let dial = Dial::to(&native.unwrap());
        let days_left = || {
            let ends = world.gateway.0.certificate_ends_s.load(Ordering::Relaxed);
            (ends - Env::real().now_ms() / 1_000).div_ceil(86_400)
        };
        assert_eq!((days_left(), world.gateway.warn_of_end()), (20, true));

        // Issued by another CA, so that a client that trusts only this CA connects only once the new certificate is in
        // use.
        let next = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        let roots = next.roots().unwrap();
        assert!(dial.connect(&roots, None).await.is_err());

        write(&next, 90);
        timeout(Duration::from_secs(60), async { while dial.connect(&roots, None).await.is_err() {} }).await.unwrap();
        settle().await;
        assert_eq!((days_left(), world.gateway.warn_of_end()), (90, false));
        assert_eq!(world.gateway.certificate_over(), None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_more_clients_wait_for_news_the_longer_they_are_gathered() {
    local(async {
        let world = world().await;
        let answers = Rc::new(std::cell::Cell::new(0));
        for _ in 0..1_000 {
            let broker = world.gateway.0.broker.clone();
            let answers = answers.clone();
            tokio::task::spawn_local(async move {
                let mut after = 0;
                loop {
                    let asked = api::Metadata { topics: Some(Vec::new()), wait_ms: 2_000, after };
                    let Ok(Message::MetadataAnswer(answer)) = broker.clone().ask(asked.into()).await else { return };
                    after = answer.news;
                    answers.set(answers.get() + 1);
                }
            });
        }

        settle().await;
        assert_eq!(answers.replace(0), 1_000);

        for term in 2..102 {
            set_role(&world.replica_handles[0], term, true);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!((1_000..=6_000).contains(&answers.get()), "{} responses", answers.get());
    })
    .await;
}

#[tokio::test]
async fn a_refused_handshake_is_counted_and_one_that_the_client_drops_is_not() {
    local(async {
        let (world, authority) = real().await;
        let native = world.gateway.listen(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates(&authority));
        let dial = Dial::to(&native.unwrap());
        let open = async |count| {
            let reached = async {
                while world.gateway.connections() != count {
                    tokio::task::yield_now().await;
                }
            };
            timeout(Duration::from_secs(60), reached).await.unwrap();
        };
        let reason = crate::metrics::Reason { reason: "handshake" };
        let rejected_count = || world.gateway.0.broker.metrics().connections_refused.get_or_create(&reason).get();

        let tls = tls::client_config(&authority.roots().unwrap(), None).unwrap();
        let config = quic::client_config(tls, quic::Way::Loopback).unwrap();
        let begun = dial.endpoint.connect_with(config, dial.address, "localhost").unwrap();
        open(1).await;
        drop(begun);
        open(0).await;
        assert_eq!(rejected_count(), 0);

        let other = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        assert!(dial.connect(&other.roots().unwrap(), None).await.is_err());
        open(0).await;
        assert_eq!(rejected_count(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn one_request_looks_up_a_bounded_number_of_offsets() {
    local(async {
        let world = world().await;
        let query = |_| api::OffsetQuery { topic: world.topic, partition: 0, at: Position::Latest };
        let partitions = (0..=crate::limits::PARTITIONS_PER_SESSION_MAX).map(query).collect();
        let mut found = world.gateway.0.broker.list_offsets(api::ListOffsets { partitions }).await.partitions;
        assert_eq!(found.pop().unwrap().refused.unwrap().code, Code::BadRequest);
        assert!(found.iter().all(|found| found.refused.is_none()));
    })
    .await;
}
