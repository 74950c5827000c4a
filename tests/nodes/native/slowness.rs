//! Clients with default settings, on slow links and on clusters with slow disks.

use super::TestCluster;
use highwater_client::{Client, NewQueue, NewTopic, ProduceError, Record, Reply, Work};
use highwater_node::testing::link::{Line, SimDialer};
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::{num::NonZeroU64, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const READERS: GroupName = GroupName::from_static("readers");
const WORKERS: GroupName = GroupName::from_static("workers");
const MINUTE: Duration = Duration::from_secs(60);

async fn setup(cluster: &TestCluster) -> Client {
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(ORDERS)).await.unwrap();
    client.admin().ensure_queue(NewQueue::new(WORKERS, [ORDERS])).await.unwrap();
    client
}

/// Returns the builder of a client at 256 kbit/s.
fn remote(cluster: &TestCluster) -> highwater_client::Builder {
    let line = Line { delay: Duration::from_millis(20), rate: NonZeroU64::new(32_000), ..Line::default() };
    Client::builder().dialer(Arc::new(SimDialer::over(line))).host(cluster.client_host()).bootstrap("node-1")
}

fn slow_down_disks(cluster: &TestCluster) {
    cluster.nodes().for_each(|node| cluster.disk(node).delay_syncs(Duration::from_secs(2)));
}

fn record(bytes: usize) -> Record {
    Record::new(ORDERS, vec![b'x'; bytes])
}

fn spawn_echo(client: &Client) {
    tokio::spawn(client.worker(WORKERS).respond(async |request: Work| Ok(Reply::new(request.value.clone().unwrap()))));
}

#[test]
fn readers_on_a_slow_link_get_their_first_records_early() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let local = setup(&cluster).await;
        for _ in 0..50 {
            local.publish(record(20_000)).await.unwrap();
        }
        let soon = Duration::from_secs(5);

        let client = remote(&cluster).connect().await.unwrap();
        let mut consumer = client.consumer().assign([(ORDERS, 0, Position::Earliest)]).await.unwrap();
        assert!(!consumer.poll(soon).await.unwrap().is_empty());

        let client = remote(&cluster).connect().await.unwrap();
        let mut jobs = client.worker(WORKERS).concurrency(50).jobs().await.unwrap();
        timeout(soon, jobs.next()).await.unwrap().unwrap().unwrap().done().await.unwrap();
    });
}

#[test]
fn producer_on_a_slow_link_times_out_only_if_its_delivery_timeout_was_set() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        setup(&cluster).await;
        let client = remote(&cluster).connect().await.unwrap();
        let producer = client.producer().build();
        let mut receipts = Vec::new();
        for _ in 0..6 {
            receipts.push(producer.send(record(1_000_000)).await.unwrap());
        }
        for receipt in receipts {
            receipt.await.unwrap();
        }
        assert_eq!((client.stats().produce_repeats, client.stats().connections_lost), (0, 0));

        let limited = client.producer().delivery_timeout(Duration::from_secs(25)).build();
        let outcome = limited.send(record(1_000_000)).await.unwrap().await;
        assert!(matches!(outcome, Err(ProduceError::TimedOut { .. })), "{outcome:?}");
    });
}

#[test]
fn large_request_and_transaction_succeed_on_a_slow_link() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        spawn_echo(&setup(&cluster).await);
        let client = remote(&cluster).connect().await.unwrap();
        assert_eq!(client.request(record(1_000_000)).await.unwrap().value.unwrap().len(), 1_000_000);

        let mut transaction = client.transaction();
        transaction.send(record(1_000_000)).await.unwrap();
        transaction.commit().await.unwrap();
        assert_eq!(client.stats().connections_lost, 0);
    });
}

#[test]
fn clients_keep_their_connections_and_sessions_when_every_sync_takes_two_seconds() {
    TestCluster::builder().run(async |cluster| {
        let client = setup(&cluster).await;
        slow_down_disks(&cluster);
        let producer = client.producer().build();
        // With this load, each commit first waits for a running sync.
        tokio::spawn(async move {
            while producer.send(record(10)).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        });

        let mut consumer = client.consumer().start(Position::Earliest).join(READERS, [ORDERS]).await.unwrap();
        let batch = timeout(MINUTE, consumer.batch()).await.unwrap().unwrap();
        let mut transaction = client.transaction();
        transaction.send(record(10)).await.unwrap();
        transaction.finish(batch);
        transaction.commit().await.unwrap();
        consumer.close().await.unwrap();

        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        timeout(MINUTE, jobs.next()).await.unwrap().unwrap().unwrap().done().await.unwrap();

        let other = TopicName::from_static("other");
        client.admin().create_topic(NewTopic::new(other.clone())).await.unwrap();
        client.admin().ensure_queue(NewQueue::new(WORKERS, [other.clone()])).await.unwrap();
        tokio::spawn(client.worker(WORKERS).topics([other.clone()]).respond(async |_: Work| Ok(Reply::new("pong"))));
        client.request(Record::new(other.clone(), "ping")).await.unwrap();
        client.admin().delete_topic(&other).await.unwrap();

        assert_eq!((client.stats().joins, client.stats().connections_lost), (1, 0));
    });
}

#[test]
fn request_timeout_that_was_set_is_not_extended_for_a_slow_disk() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        setup(&cluster).await;
        let client = remote(&cluster).request_timeout(Duration::from_secs(1)).connect().await.unwrap();
        slow_down_disks(&cluster);

        let started = Instant::now();
        assert!(client.consumer().join(READERS, [ORDERS]).await.is_err());
        assert_eq!(started.elapsed().as_secs(), 1);
    });
}
