//! Test of a long-poll fetch at a follower, in a simulated cluster.

use crate::{
    api::{Fetch, FetchPartition, Hello, Message},
    client::{NewTopic, Record},
    testing::TestCluster,
    types::TopicName,
    wire::{Connection as _, Frame},
};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Maximum wait of the fetches: longer than the whole test, so that no fetch completes by its deadline.
const WAIT: Duration = Duration::from_secs(600);
const BOUND: Duration = Duration::from_secs(30);

/// A follower learns of a commit from the next append or heartbeat; until then its high watermark stays, and the fetch
/// waits.
#[test]
fn a_fetch_that_waits_at_a_follower_fires_when_the_followers_own_mark_rises() {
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
        let mut link = connection.open().await.unwrap();
        let hello = Hello { version_min: 1, version_max: 1, client: "nearby".into() };
        link.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
        assert!(matches!(link.receiver.receive().await.unwrap().message, Message::Welcome(_)));

        let mut fetch = async |offset, wait: Duration| {
            let want = FetchPartition { topic, partition: 0, offset, bytes_max: 0, from_follower: true };
            let wait_ms_max = u32::try_from(wait.as_millis()).unwrap();
            let fetch = Fetch { wait_ms_max, partitions: vec![want], ..Fetch::default() };
            link.sender.send(vec![Frame::new(1, fetch)]).await.unwrap();
            let frame = link.receiver.receive().await.unwrap();
            let Message::Fetched(fetched) = &frame.message else { panic!("{frame:?}") };
            assert_eq!(fetched.partitions[0].refused, None);
            (fetched.partitions[0].high_watermark, !frame.body().is_empty(), Instant::now())
        };

        // Available records are served at once.
        let begun = Instant::now();
        let (mark, full, at) = fetch(0, WAIT).await;
        assert!(mark == 1 && full && at - begun < Duration::from_secs(1), "{mark}, {full}, {:?}", at - begun);

        // The follower is partitioned from the leader: the other replicas commit the record without it.
        cluster.partition(leader, follower);
        let mut waiting = Box::pin(fetch(1, WAIT));
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err(), "fetch should wait for new records");
        assert_eq!(timeout(BOUND, send()).await.unwrap(), Some(1));
        let early = timeout(Duration::from_millis(100), &mut waiting).await;
        assert!(early.is_err(), "fetch should wait for the follower's high watermark: {early:?}");

        cluster.heal();
        let (mark, full, _) = timeout(BOUND, &mut waiting).await.expect("fetch should complete before its deadline");
        assert!(mark == 2 && full, "{mark}, {full}");
        drop(waiting);

        // With the network healed, the follower learns of a commit within `commit_hold` plus one network hop.
        let mut waiting = Box::pin(fetch(2, WAIT));
        assert!(timeout(Duration::from_secs(5), &mut waiting).await.is_err(), "fetch should wait for new records");
        assert_eq!(send().await, Some(2));
        let acknowledged = Instant::now();
        let (mark, full, at) = timeout(BOUND, &mut waiting).await.expect("fetch should complete before its deadline");
        let late = at.saturating_duration_since(acknowledged);
        assert!(mark == 3 && full && late < Duration::from_millis(50), "{mark}, {full}, {late:?} later");
        drop(waiting);
    });
}
