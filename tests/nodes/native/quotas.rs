//! Quotas on a simulated cluster: each way to produce and consume is held to its rate, and nothing else suffers.

use super::{TestCluster, orders};
use highwater_client::{Client, Delivery, NewTopic, Record, consumer::Credit};
use highwater_protocol::{
    api::{ErrorCode, Hello, Message, Produce},
    batch::{Builder, Compression},
    types::{
        AckLevel, NodeId, Position,
        security::{EntityName, QuotaEntity, QuotaKind},
    },
    wire::{Connection as _, Frame},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep, timeout},
};

const NOISY: &str = "noisy";
/// The quota, in bytes per second.
const QUOTA: u64 = 200_000;
const RECORD_BYTES: usize = 10_000;

/// Bytes of records that a client has transferred.
#[derive(Clone, Default)]
struct Transferred(Arc<AtomicU64>);

impl Transferred {
    fn add_record(&self) {
        self.0.fetch_add(RECORD_BYTES as u64, Relaxed);
    }

    /// Measures bytes per second, after the time in which a burst is used up.
    async fn rate(&self, seconds: u64) -> u64 {
        sleep(Duration::from_secs(3)).await;
        let before = self.0.load(Relaxed);
        sleep(Duration::from_secs(seconds)).await;
        (self.0.load(Relaxed) - before) / seconds
    }

    async fn assert_held_to(&self, quota: u64, seconds: u64) {
        let rate = self.rate(seconds).await;
        assert!(rate.abs_diff(quota) <= quota / 10, "{rate} B/s with a quota of {quota}");
    }
}

async fn set_quota(admin: &Client, kind: QuotaKind, limit: Option<u64>) {
    let entity = QuotaEntity { user: None, client_id: Some(EntityName::Named(NOISY.into())) };
    admin.admin().set_quota(entity, kind, limit).await.unwrap();
}

fn record() -> Record {
    Record::new(orders(), vec![7; RECORD_BYTES])
}

/// Runs a test on one node with the topic `orders`, which has `records` records and the work queue `workers`. The test
/// gets an unlimited client and the noisy one.
fn with_clients(records: usize, test: impl AsyncFnOnce(TestCluster, Client, Client)) {
    // One simulated sync in 64 is slow. With this seed, none falls into a measurement of latency.
    TestCluster::builder().nodes(1).seed(37).run(async |cluster| {
        let client = cluster.client().await;
        let topic = NewTopic::new(orders()).setting("queue.workers", "mode=any lease=2s");
        client.admin().create_topic(topic).await.unwrap();
        let producer = client.producer().build();
        for _ in 0..records {
            producer.publish(record()).await.unwrap();
        }

        let noisy = cluster.client_named(NOISY).await;
        test(cluster, client, noisy).await;
    });
}

/// Offers ten times the quota until the test ends.
fn start_producing(client: &Client) -> Transferred {
    let transferred = Transferred::default();
    let producer = client.producer().batch_bytes(50_000).buffer_bytes(2 << 20).build();
    let acknowledged = transferred.clone();
    spawn_local(async move {
        while let Ok(receipt) = producer.send(record()).await {
            let acknowledged = acknowledged.clone();
            spawn_local(async move { receipt.await.map(|_| acknowledged.add_record()) });
            sleep(Duration::from_secs(RECORD_BYTES as u64) / u32::try_from(10 * QUOTA).unwrap()).await;
        }
    });
    transferred
}

/// Returns the longest latency of some small records.
async fn worst_latency(client: &Client) -> Duration {
    let producer = client.producer().build();
    producer.publish(Record::new(orders(), "first")).await.unwrap();
    let mut worst = Duration::ZERO;
    for _ in 0..50 {
        let started = Instant::now();
        producer.publish(Record::new(orders(), "small")).await.unwrap();
        worst = worst.max(started.elapsed());
        sleep(Duration::from_millis(23)).await;
    }
    worst
}

#[test]
fn producer_at_ten_times_its_quota_is_held_to_it_is_told_so_and_delays_no_other() {
    with_clients(0, async |cluster, client, noisy| {
        let undisturbed = worst_latency(&client).await;
        let transferred = start_producing(&noisy);
        set_quota(&client, QuotaKind::ProduceBytes, Some(QUOTA)).await;

        transferred.assert_held_to(QUOTA, 10).await;
        let disturbed = worst_latency(&client).await;
        assert!(disturbed <= 2 * undisturbed, "{disturbed:?}, and {undisturbed:?} alone");
        assert!(noisy.throttled_time() > Duration::from_secs(10) && client.throttled_time().is_zero());
        assert_eq!((noisy.stats().produce_repeats, noisy.stats().connections_lost), (0, 0));

        let listed = client.admin().clients(None, Some(NOISY)).await.unwrap().clients;
        let [usage] = &listed[..] else { panic!("{listed:?}") };
        assert!(usage.produce_bytes_per_s.abs_diff(QUOTA) <= QUOTA / 10 && usage.throttled_percent > 80, "{usage:?}");
        assert_eq!((usage.protocol.as_str(), usage.connections), ("native", 1));
        let metrics = cluster.node(NodeId(1)).unwrap().metrics();
        assert!(metrics.contains("highwater_throttled_seconds_total{quota=\"produce-bytes\"} 1"), "{metrics}");

        set_quota(&client, QuotaKind::ProduceBytes, Some(2 * QUOTA)).await;
        transferred.assert_held_to(2 * QUOTA, 5).await;
        set_quota(&client, QuotaKind::ProduceBytes, None).await;
        assert!(transferred.rate(1).await > 5 * QUOTA);
    });
}

#[test]
fn client_that_ignores_responses_is_held_on_all_its_connections_and_takes_no_pool_memory() {
    with_clients(0, async |cluster, client, _| {
        set_quota(&client, QuotaKind::ProduceBytes, Some(QUOTA)).await;
        let node = cluster.node(NodeId(1)).unwrap();
        let topic = client.topic(&orders()).await.unwrap().id;
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, None, Some(&[7; RECORD_BYTES]), &[]).unwrap();
        let produce = Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        let frame = Frame::new(1, produce).with_body(vec![builder.build().unwrap().into_bytes()]);

        let transferred = Transferred::default();
        for _ in 0..20 {
            let connection = node.local();
            let mut stream = connection.open().await.unwrap();
            let hello = Hello { version_min: 1, version_max: 1, client_name: NOISY.into() };
            stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
            stream.receiver.receive().await.unwrap();

            let (frame, transferred) = (frame.clone(), transferred.clone());
            spawn_local(async move {
                let _connection = connection;
                let flood = async { while stream.sender.send(vec![frame.clone()]).await.is_ok() {} };
                let count = async {
                    while stream.receiver.receive().await.is_ok() {
                        transferred.add_record();
                    }
                };
                tokio::join!(flood, count)
            });
        }

        transferred.assert_held_to(QUOTA, 10).await;
        assert!(node.gateway().pools().produce.used() <= 2 * RECORD_BYTES as u64);
    });
}

#[test]
fn group_member_is_held_to_its_fetch_quota_and_stays_a_member_under_a_low_request_quota() {
    with_clients(600, async |_, client, noisy| {
        set_quota(&client, QuotaKind::FetchBytes, Some(QUOTA)).await;
        set_quota(&client, QuotaKind::Requests, Some(10)).await;
        let consumer = noisy.consumer().session(Duration::from_secs(3)).start(Position::Earliest);
        let mut consumer = consumer.subscribe("readers".parse().unwrap(), [orders()]).await.unwrap();

        let transferred = Transferred::default();
        let consume = async {
            loop {
                consumer.poll(Duration::from_secs(1)).await.unwrap().iter().for_each(|_| transferred.add_record());
                consumer.commit().await.unwrap();
            }
        };
        tokio::select! {
            biased;
            () = transferred.assert_held_to(QUOTA, 10) => {}
            () = consume => {}
        }
        assert_eq!((noisy.stats().joins, noisy.stats().connections_lost), (1, 0));
        assert!(noisy.throttled_time() > Duration::from_secs(5));
    });
}

#[test]
fn fetches_far_over_their_quota_get_empty_responses_instead_of_timeouts() {
    with_clients(10, async |_, client, noisy| {
        set_quota(&client, QuotaKind::FetchBytes, Some(1_000)).await;
        let mut consumer = noisy.consumer().assign([(orders(), 0, Position::Earliest)]).await.unwrap();
        let mut offsets = Vec::new();
        let started = Instant::now();
        while offsets.len() < 4 {
            offsets.extend(consumer.poll(Duration::from_secs(1)).await.unwrap().iter().map(|record| record.offset));
        }

        assert_eq!((offsets, noisy.stats().connections_lost), (vec![0, 1, 2, 3], 0));
        assert!((29..=31).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    });
}

#[test]
fn push_subscription_is_held_to_the_fetch_quota() {
    with_clients(600, async |_, client, noisy| {
        set_quota(&client, QuotaKind::FetchBytes, Some(QUOTA)).await;
        let consumer = noisy.consumer().assign([(orders(), 0, Position::Earliest)]).await.unwrap();
        let transferred = Transferred::default();
        let handled = transferred.clone();
        let _listening = consumer.listen(Credit::default(), move |_: Delivery| {
            handled.add_record();
            async {}
        });

        transferred.assert_held_to(QUOTA, 10).await;
        assert!(noisy.throttled_time() > Duration::from_secs(5));
    });
}

#[test]
fn worker_is_held_to_the_fetch_quota_and_keeps_its_leases() {
    with_clients(600, async |_, client, noisy| {
        set_quota(&client, QuotaKind::FetchBytes, Some(QUOTA)).await;
        let mut jobs = noisy.worker("workers".parse().unwrap()).concurrency(64).jobs().await.unwrap();
        let long_job = jobs.next().await.unwrap().unwrap();

        let transferred = Transferred::default();
        let work = async {
            while let Some(job) = jobs.next().await {
                let job = job.unwrap();
                assert_eq!(job.record.attempt, 1);
                transferred.add_record();
                job.done().await.unwrap();
            }
        };
        tokio::select! {
            biased;
            () = transferred.assert_held_to(QUOTA, 10) => {}
            () = work => panic!("the worker has stopped"),
        }
        long_job.done().await.unwrap();
    });
}

#[test]
fn request_quota_holds_requests_of_any_kind() {
    with_clients(0, async |_, client, noisy| {
        set_quota(&client, QuotaKind::Requests, Some(20)).await;
        let mut requests = 0;
        let _ = timeout(Duration::from_secs(20), async {
            while noisy.admin().cluster_status().await.is_ok() {
                requests += 1;
            }
        })
        .await;
        assert!((360..=440).contains(&requests), "{requests}");
    });
}

#[test]
fn connection_over_the_quota_is_rejected_until_another_closes() {
    with_clients(0, async |cluster, client, noisy| {
        set_quota(&client, QuotaKind::Connections, Some(1)).await;
        let node = cluster.node(NodeId(1)).unwrap();
        let connect = async || {
            let connection = node.local();
            let mut stream = connection.open().await.unwrap();
            let hello = Hello { version_min: 1, version_max: 1, client_name: NOISY.into() };
            stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
            match stream.receiver.receive().await.unwrap().message {
                Message::Refused(refused) => Some(refused.error_code()),
                _ => None,
            }
        };

        assert_eq!(connect().await, Some(ErrorCode::CONNECTION_QUOTA_EXCEEDED));
        noisy.disconnect().await;
        sleep(Duration::from_millis(100)).await;
        assert_eq!(connect().await, None);
    });
}

#[test]
fn only_a_client_without_a_connection_quota_is_allowed_a_bulk_connection() {
    with_clients(0, async |cluster, client, _noisy| {
        set_quota(&client, QuotaKind::Connections, Some(5)).await;
        for (name, is_allowed) in [(NOISY, false), ("quiet", true)] {
            assert_eq!(allows_bulk_connection(&cluster, name).await, is_allowed, "{name}");
        }
    });
}

#[test]
fn node_with_few_free_connections_allows_no_bulk_connection() {
    TestCluster::builder().nodes(1).configure(|config| config.pools.connections = 80).run(async |cluster| {
        assert!(allows_bulk_connection(&cluster, "quiet").await);
        let _others: Vec<_> = (0..10).map(|_| cluster.node(NodeId(1)).unwrap().local()).collect();
        sleep(Duration::from_millis(100)).await;
        assert!(!allows_bulk_connection(&cluster, "quiet").await);
    });
}

async fn allows_bulk_connection(cluster: &TestCluster, name: &str) -> bool {
    let connection = cluster.node(NodeId(1)).unwrap().local();
    let mut stream = connection.open().await.unwrap();
    let hello = Hello { version_min: 1, version_max: 1, client_name: name.into() };
    stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
    match stream.receiver.receive().await.unwrap().message {
        Message::Welcome(welcome) => welcome.allows_bulk_connection,
        other => panic!("{other:?}"),
    }
}

#[test]
fn clients_of_all_reachable_nodes_are_listed_and_the_other_nodes_are_named() {
    TestCluster::builder().seed(34).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders())).await.unwrap();
        cluster.kill(NodeId(2));
        let listing = client.admin().clients(None, Some("test")).await.unwrap();

        assert_eq!(listing.clients.iter().map(|client| client.node.0).collect::<Vec<_>>(), [1, 3]);
        assert_eq!(listing.failed_nodes.iter().map(|(node, _)| node.0).collect::<Vec<_>>(), [2]);
    });
}

#[test]
fn routed_producer_is_held_by_the_node_that_serves_it() {
    TestCluster::builder().seed(35).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders()).replication_factor(1)).await.unwrap();
        let leader = cluster.leader(&orders(), 0).await;
        let entry = cluster.nodes().find(|node| *node != leader).unwrap();
        let entity = QuotaEntity { user: None, client_id: Some(EntityName::Default) };
        client.admin().set_quota(entity, QuotaKind::ProduceBytes, Some(QUOTA)).await.unwrap();

        let routed = cluster.node(entry).unwrap().client();
        start_producing(&routed).assert_held_to(QUOTA, 10).await;
        assert_eq!(routed.stats().connections_lost, 0);

        let mut listed = client.admin().clients(None, None).await.unwrap().clients;
        listed.retain(|usage| usage.produce_bytes_per_s > 0);
        assert!(matches!(&listed[..], [usage] if usage.node == leader), "{listed:?}");
    });
}
