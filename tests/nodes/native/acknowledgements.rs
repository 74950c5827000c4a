//! Tests that nothing is confirmed to a native client before a majority has stored it, and of where keys go.

use super::{TIMEOUT, TestCluster, two_topics::*};
use highwater_client::{NewTopic, Record};
use highwater_protocol::types::{AckLevel, Position};
use std::time::Duration;
use tokio::time::timeout;

/// Shorter than the time in which a node notices that it is cut off.
const MOMENT: Duration = Duration::from_millis(100);

#[test]
fn leader_without_a_majority_acknowledges_only_the_lower_levels_and_serves_none_of_these_records() {
    TestCluster::builder().run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        let builder = || client.producer();
        let producers =
            [builder(), builder().ack(AckLevel::Leader), builder().ack(AckLevel::None)].map(|it| it.build());
        let send = async |producer: usize, partition| {
            let receipt = producers[producer].send(Record::new(ORDERS, "value").partition(partition)).await.unwrap();
            timeout(MOMENT, receipt).await.ok().map(|acked| acked.map(|it| (it.level, it.offset)).unwrap())
        };
        let lower_levels = [Some((AckLevel::Leader, None)), Some((AckLevel::None, None))];
        assert_eq!(send(0, 1).await, Some((AckLevel::Quorum, Some(3))), "the default level");
        assert_eq!([send(1, 1).await, send(2, 1).await], lower_levels);
        sleep_secs(1).await;
        assert_eq!(offsets(&client, Position::Latest).await, [2, 6, 4, 5]);

        let mut consumer = client.consumer().assign([(ORDERS, 0, Position::Earliest)]).await.unwrap();
        assert_eq!(consumer.poll(TIMEOUT).await.unwrap().len(), 2);
        cluster.isolate(cluster.leader(&ORDERS, 0).await);
        assert_eq!([send(1, 0).await, send(2, 0).await], lower_levels);
        assert_eq!(send(0, 0).await, None);
        assert_eq!(consumer.poll(MOMENT).await.unwrap(), []);
    });
}

#[test]
fn outcome_of_a_job_is_not_confirmed_by_a_leader_without_a_majority() {
    TestCluster::builder().run(|cluster| async move {
        let client = setup(&cluster, &[("queue.billing", "")]).await;
        let mut jobs = client.worker(BILLING).topics([ORDERS]).concurrency(5).jobs().await.unwrap();
        let mut held = Vec::new();
        while held.len() < 5 {
            held.push(jobs.next().await.unwrap().unwrap());
        }

        cluster.nodes().for_each(|node| cluster.isolate(node));
        let (done, failed) = (held.remove(0).done(), held.remove(0).fail("failed"));
        let (done, failed) = tokio::join!(timeout(MOMENT, done), timeout(MOMENT, failed));
        assert!(done.is_err() && failed.is_err(), "{done:?} {failed:?}");
    });
}

#[test]
fn native_commit_is_not_confirmed_by_a_coordinator_without_a_majority() {
    TestCluster::builder().run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        let builder = client.consumer().start(Position::Earliest).auto_commit(None);
        let mut consumer = builder.subscribe(BILLING, [ORDERS]).await.unwrap();
        assert!(!consumer.poll(TIMEOUT).await.unwrap().is_empty());

        cluster.nodes().for_each(|node| cluster.isolate(node));
        assert!(timeout(MOMENT, consumer.commit()).await.is_err());
    });
}

#[test]
fn partition_of_five_replicas_tolerates_the_loss_of_two_but_not_of_three() {
    TestCluster::builder().nodes(5).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(ORDERS).replication_factor(5)).await.unwrap();
        let producer = client.producer().build();
        let send =
            async || timeout(Duration::from_secs(5), producer.send(Record::new(ORDERS, "value")).await.unwrap()).await;

        for offset in 0..3 {
            let acked = send().await.unwrap().unwrap();
            assert_eq!((acked.offset, acked.quorum, acked.voters), (Some(offset), 3, 5));
            cluster.lose_power(cluster.leader(&ORDERS, 0).await);
        }
        assert!(!matches!(send().await, Ok(Ok(_))));
    });
}

/// The hashes of these keys are among Kafka's test vectors. The first three are negative, where clearing the sign bit,
/// as Kafka does, differs from the absolute value.
#[test]
fn native_producer_sends_a_key_to_the_same_partition_as_kafkas_default_partitioner() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(ORDERS).partitions(7)).await.unwrap();
        let producer = client.producer().build();
        for (key, hash) in [
            ("21", -973_932_308_i32),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("abc", 479_470_107),
        ] {
            let acked = producer.send(Record::new(ORDERS, "value").key(key)).await.unwrap().await.unwrap();
            assert_eq!(acked.partition, (hash & i32::MAX).cast_unsigned() % 7, "{key}");
        }
    });
}
