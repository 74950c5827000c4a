//! Test of a produce at a leader that is not ready yet, in a simulated cluster.

use highwater_broker::partition::Role;
use highwater_client::{NewTopic, Record};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{TopicName, TopicPartition};
use std::time::Duration;
use tokio::time::timeout;

/// No replica is damaged, so a majority will respond eventually: the produce must not fail early with an unknown
/// outcome.
#[test]
fn produce_request_keeps_waiting_when_leader_loses_quorum_but_no_replica_is_corrupt() {
    TestCluster::builder().seed(21).run(|cluster| async move {
        let client = cluster.client().await;
        let orders: TopicName = "orders".parse().unwrap();
        client.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();
        let topic = client.topic(&orders).await.unwrap().id;
        let leader = cluster.leader(&orders, 0).await;

        let producer = client.producer().idempotent(false).linger(Duration::ZERO).build();
        let send = || producer.send(Record::new(orders.clone(), "one"));
        send().await.unwrap().await.unwrap();

        cluster.nodes().filter(|node| *node != leader).for_each(|node| cluster.kill(node));
        let receipt = send().await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;

        let node = cluster.node(leader).unwrap();
        let handle = node.partitions().find(TopicPartition { topic, partition: 0 }).unwrap();
        // Puts the leader in the state of not having applied an entry of its term yet.
        handle.set_quorum_lost(true);

        let early_result = timeout(Duration::from_millis(2_500), receipt).await;
        assert!(early_result.is_err(), "{early_result:?}");
        let watermarks = handle.watermarks();
        assert!(watermarks.role == Role::Leader && !watermarks.ready, "{watermarks:?}");
    });
}
