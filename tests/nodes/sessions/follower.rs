//! Test of a long-poll fetch at a follower, in a simulated cluster.

use highwater_client::{NewTopic, Record};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    api::{Fetch, FetchPartition, Hello, Message},
    types::TopicName,
    wire::{Connection as _, Frame},
};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Maximum wait of the fetches: longer than the whole test, so that no fetch completes by its deadline.
const FETCH_WAIT: Duration = Duration::from_secs(600);
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A follower learns of a commit from the next append or heartbeat; until then its high watermark stays, and the fetch
/// waits.
#[test]
fn follower_fetch_completes_when_follower_high_watermark_advances() {
    TestCluster::builder().seed(11).run(|cluster| async move {
        let client = cluster.client().await;
        let orders: TopicName = "orders".parse().unwrap();
        client.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();
        let topic = client.topic(&orders).await.unwrap().id;
        let leader = cluster.leader(&orders, 0).await;

        let producer = client.producer().linger(Duration::ZERO).build();
        let send = || async { producer.send(Record::new(orders.clone(), "one")).await.unwrap().await.unwrap().offset };
        assert_eq!(send().await, Some(0));
        let follower = cluster.nodes().find(|node| *node != leader).unwrap();

        let connection = cluster.node(follower).unwrap().local();
        let mut stream = connection.open().await.unwrap();
        let hello = Hello { version_min: 1, version_max: 1, client_name: "nearby".into() };
        stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
        assert!(matches!(stream.receiver.receive().await.unwrap().message, Message::Welcome(_)));

        let mut fetch = async |offset, wait: Duration| {
            let request = FetchPartition { topic, partition: 0, offset, bytes_max: 0, from_follower: true };
            let wait_ms_max = u32::try_from(wait.as_millis()).unwrap();
            let fetch = Fetch { wait_ms_max, partitions: vec![request], ..Fetch::default() };
            stream.sender.send(vec![Frame::new(1, fetch)]).await.unwrap();
            let frame = stream.receiver.receive().await.unwrap();
            let Message::Fetched(fetched) = &frame.message else { panic!("{frame:?}") };
            assert_eq!(fetched.partitions[0].error, None);
            (fetched.partitions[0].high_watermark, !frame.body().is_empty(), Instant::now())
        };

        // Available records are served at once.
        let started = Instant::now();
        let (high_watermark, has_records, completed_at) = fetch(0, FETCH_WAIT).await;
        assert!(
            high_watermark == 1 && has_records && completed_at - started < Duration::from_secs(1),
            "{high_watermark}, {has_records}, {:?}",
            completed_at - started
        );

        // The follower is partitioned from the leader: the other replicas commit the record without it.
        cluster.partition(leader, follower);
        let mut waiting = Box::pin(fetch(1, FETCH_WAIT));
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err(), "fetch should wait for new records");
        assert_eq!(timeout(TEST_TIMEOUT, send()).await.unwrap(), Some(1));
        let early_result = timeout(Duration::from_millis(100), &mut waiting).await;
        assert!(early_result.is_err(), "fetch should wait for the follower's high watermark: {early_result:?}");

        cluster.heal();
        let (high_watermark, has_records, _) =
            timeout(TEST_TIMEOUT, &mut waiting).await.expect("fetch should complete before its deadline");
        assert!(high_watermark == 2 && has_records, "{high_watermark}, {has_records}");
        drop(waiting);

        // With the network healed, the follower learns of a commit within `commit_hold` plus one network hop.
        let mut waiting = Box::pin(fetch(2, FETCH_WAIT));
        assert!(timeout(Duration::from_secs(5), &mut waiting).await.is_err(), "fetch should wait for new records");
        assert_eq!(send().await, Some(2));
        let acknowledged = Instant::now();
        let (high_watermark, has_records, completed_at) =
            timeout(TEST_TIMEOUT, &mut waiting).await.expect("fetch should complete before its deadline");
        let latency = completed_at.saturating_duration_since(acknowledged);
        assert!(
            high_watermark == 3 && has_records && latency < Duration::from_millis(50),
            "{high_watermark}, {has_records}, {latency:?} later"
        );
        drop(waiting);
    });
}
