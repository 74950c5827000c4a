//! A cluster with default settings whose syncs take two seconds on all nodes.

use super::{
    TestCluster, orders, send, setup,
    transactions::{read_values, transaction_of},
};
use futures_util::future::join_all;
use highwater_broker::controller::{
    COMMAND_TIMEOUT,
    machine::{Command, GroupMove, Reassign},
};
use highwater_client::{NewTopic, Record};
use highwater_protocol::types::{GroupName, Position, TopicPartition};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SETTLE_TIME: Duration = Duration::from_secs(150);

pub(super) fn delay_syncs(cluster: &TestCluster) {
    cluster.nodes().for_each(|node| cluster.disk(node).delay_syncs(Duration::from_secs(2)));
}

async fn start_all(cluster: &TestCluster) {
    join_all(cluster.nodes().map(|node| cluster.start(node))).await;
    for node in cluster.nodes() {
        timeout(SETTLE_TIME, cluster.node(node).unwrap().serving()).await.expect("the node should serve");
    }
}

#[test]
fn cluster_with_slow_syncs_bootstraps_takes_records_and_restarts() {
    TestCluster::builder().run(async |cluster| {
        for node in cluster.nodes() {
            cluster.kill(node);
            cluster.replace_disk(node);
        }
        delay_syncs(&cluster);
        start_all(&cluster).await;
        let (client, producer, _) = setup(&cluster).await;
        assert_eq!(send(&producer, "one").await, Some(0));

        cluster.nodes().for_each(|node| cluster.lose_power(node));
        start_all(&cluster).await;
        assert_eq!(send(&producer, "two").await, Some(1));
        assert_eq!(read_values(&client, &orders()).await, ["one", "two"]);
    });
}

#[test]
fn cluster_with_slow_syncs_commits_offsets_and_transactions() {
    TestCluster::builder().run(async |cluster| {
        let (client, ..) = setup(&cluster).await;
        delay_syncs(&cluster);
        transaction_of(&client, &orders(), &["one"]).await.commit().await.unwrap();

        let group = GroupName::from_static("copiers");
        let mut consumer = client.consumer().start(Position::Earliest).join(group, [orders()]).await.unwrap();
        let batch = timeout(SETTLE_TIME, consumer.batch()).await.unwrap().unwrap();
        let mut transaction = transaction_of(&client, &orders(), &["two"]).await;
        transaction.finish(batch);
        transaction.commit().await.unwrap();

        timeout(SETTLE_TIME, consumer.batch()).await.unwrap().unwrap().commit().await.unwrap();
        assert_eq!(read_values(&client, &orders()).await, ["one", "two"]);
    });
}

#[test]
fn cluster_with_slow_syncs_moves_a_partition() {
    TestCluster::builder().run(async |cluster| {
        let client = cluster.client().await;
        let topic = client.admin().create_topic(NewTopic::new(orders()).replication_factor(1)).await.unwrap().id;
        client.publish(Record::new(orders(), "one")).await.unwrap();
        let leader = cluster.leader(&orders(), 0).await;
        let target: Vec<_> = cluster.nodes().filter(|node| *node != leader).collect();
        let controller = cluster.node(leader).unwrap().controller().clone();
        let group = controller.metadata().group_of(TopicPartition { topic, partition: 0 }).unwrap();
        delay_syncs(&cluster);

        let moves = vec![GroupMove { group, from: vec![leader], to: target.clone() }];
        controller.execute(Command::Reassign(Reassign { moves, throttle: None }), COMMAND_TIMEOUT).await.unwrap();
        sleep(SETTLE_TIME).await;

        let placement = controller.metadata().groups[&group].clone();
        assert!(placement.reassignment.is_none() && placement.nodes() == target, "{placement:?}");
        assert_eq!(read_values(&client, &orders()).await, ["one"]);
    });
}
