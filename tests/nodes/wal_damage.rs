//! Nodes that start with a damaged write-ahead log: what is lost, what is reported, and what a repair leaves.

use highwater_client::{Client, LostRecords, NewTopic, Record, WithoutSurvivor};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{GroupName, NodeId, TopicName};
use std::{ops::Range, time::Duration};
use tokio::time::{sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const FIRST: NodeId = NodeId(1);
const SECOND: Duration = Duration::from_secs(1);
const BLOCK: usize = 4096;

async fn setup(cluster: &TestCluster, topic: NewTopic, values: &[&str]) -> (Client, NodeId) {
    let client = cluster.client().await;
    client.admin().create_topic(topic).await.unwrap();
    for value in values {
        // With a producer for each record, sequence numbers say nothing about the lost ones.
        cluster.client().await.publish(record(value)).await.unwrap();
    }
    sleep(2 * SECOND).await;
    (client, cluster.leader(&ORDERS, 0).await)
}

fn record(value: &str) -> Record {
    Record::new(ORDERS, format!("<value {value}>"))
}

fn newest_wal(cluster: &TestCluster, node: NodeId) -> (String, Vec<u8>) {
    let (path, _) = cluster.disk(node).files().into_iter().rfind(|(path, _)| path.ends_with(".wal")).unwrap();
    (path.clone(), cluster.disk(node).content(&path).unwrap())
}

fn block_of(cluster: &TestCluster, node: NodeId, value: &str) -> Range<usize> {
    let position = memchr::memmem::find(&newest_wal(cluster, node).1, format!("<value {value}>").as_bytes()).unwrap();
    position / BLOCK * BLOCK..(position / BLOCK + 1) * BLOCK
}

fn zero(cluster: &TestCluster, node: NodeId, bytes: Range<usize>) {
    let (path, content) = newest_wal(cluster, node);
    for (position, byte) in content.iter().enumerate().take(bytes.end).skip(bytes.start).filter(|(_, byte)| **byte > 0)
    {
        (0..8)
            .filter(|bit| byte >> bit & 1 == 1)
            .for_each(|bit| cluster.disk(node).flip_bit(&path, position as u64, bit));
    }
}

/// Starts the node twice, confirms plans until none is left, and returns what they gave up of the topic.
async fn restart_and_repair(cluster: &TestCluster, node: NodeId) -> Vec<LostRecords> {
    for _ in 0..2 {
        cluster.lose_power(node);
        cluster.start(node).await;
        sleep(10 * SECOND).await;
    }
    let admin = cluster.client().await.admin();
    let mut lost = Vec::new();
    for _ in 0..3 {
        let plan = admin.plan_repair().await.unwrap();
        assert_eq!(admin.cluster_health().await.unwrap().is_healthy(), plan.is_empty(), "{plan:?}");
        if plan.is_empty() {
            return lost;
        }
        admin.repair(&plan, WithoutSurvivor::Skip).await.unwrap();
        lost.extend(plan.lost_records.into_iter().filter(|lost| lost.topic == Some(ORDERS)));
        sleep(30 * SECOND).await;
    }
    panic!("the repair does not end: {lost:?}")
}

/// Returns the committed records, as `VALUE@OFFSET`.
async fn read(cluster: &TestCluster) -> String {
    let client = cluster.client().await;
    let mut reader = client.read_all(&ORDERS).await.unwrap();
    let mut found = Vec::new();
    while let Some(records) = timeout(30 * SECOND, reader.next()).await.unwrap().unwrap() {
        found.extend(records.iter().map(|it| format!("{}@{}", char::from(it.value.as_ref().unwrap()[7]), it.offset)));
    }
    found.join(" ")
}

#[test]
fn zeroed_frames_cost_only_their_records_and_no_offset_is_reused() {
    for (nodes, replicas, damaged, expected) in [
        (1, 1, &["b"][..], "a@0 c@2 d@3 e@4"),
        (1, 1, &["e"], "a@0 b@1 c@2 d@3"),
        (1, 1, &["b", "d"], "a@0 c@5 e@6"),
        (3, 1, &["b"], "a@0 c@2 d@3 e@4"),
        (3, 3, &["b", "d"], "a@0 b@1 c@2 d@3 e@4"),
    ] {
        TestCluster::builder().nodes(nodes).run(async |cluster| {
            let topic = NewTopic::new(ORDERS).replication_factor(replicas);
            let (_, node) = setup(&cluster, topic, &["a", "b", "c", "d", "e"]).await;
            let stored = || cluster.node(node).unwrap().directory().groups();
            let before = stored();
            cluster.lose_power(node);
            damaged.iter().for_each(|value| zero(&cluster, node, block_of(&cluster, node, value)));

            let lost = restart_and_repair(&cluster, node).await;
            assert_eq!(lost.len(), if replicas == 1 { damaged.len() } else { 0 });
            assert_eq!((read(&cluster).await, stored()), (expected.into(), before));
        });
    }
}

#[test]
fn only_replica_that_loses_its_end_in_a_crash_continues_at_unused_offsets() {
    for nodes in [1, 3] {
        TestCluster::builder().nodes(nodes).run(async |cluster| {
            let topic = NewTopic::new(ORDERS).replication_factor(1).setting("queue.billing", "");
            let (client, node) = setup(&cluster, topic, &["a", "b", "c"]).await;
            cluster.lose_power(node);
            zero(&cluster, node, block_of(&cluster, node, "b").start..usize::MAX);

            assert_eq!(restart_and_repair(&cluster, node).await[0].uncounted_from, Some(1));
            client.publish(record("d")).await.unwrap();
            assert_eq!(read(&cluster).await, "a@0 d@1000000003");

            let mut worker = client.worker(GroupName::from_static("billing")).jobs().await.unwrap();
            for offset in [0, 1_000_000_003] {
                let job = timeout(30 * SECOND, worker.next()).await.unwrap().unwrap().unwrap();
                assert_eq!(job.record.offset, offset);
                job.done().await.unwrap();
            }
        });
    }
}

/// Writes a transaction with a batch for each value.
async fn transact(client: &Client, values: &[&str], commits: bool) {
    let mut transaction = client.transaction();
    for value in values {
        transaction.send(record(value)).await.unwrap();
        transaction.write_records().await.unwrap();
    }
    if commits {
        transaction.commit().await.unwrap()
    } else {
        drop(transaction)
    }
    sleep(2 * SECOND).await;
}

#[test]
fn transaction_that_loses_its_marker_keeps_its_outcome() {
    for (commits, expected) in [(true, "a@0 c@4"), (false, "b@2 c@4")] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &[]).await;
            transact(&client, &["a"], commits).await;
            let directory = cluster.node(FIRST).unwrap().directory().clone();
            let log = directory.group(directory.groups().last().unwrap().0).unwrap();
            let marker = log.read_applied(1, 1).await.unwrap()[0].entry.payload.contiguous();
            transact(&client, &["b"], !commits).await;
            transact(&client, &["c"], true).await;

            cluster.lose_power(FIRST);
            let position = memchr::memmem::find(&newest_wal(&cluster, FIRST).1, &marker).unwrap();
            zero(&cluster, FIRST, position..position + marker.len());
            restart_and_repair(&cluster, FIRST).await;
            assert_eq!(read(&cluster).await, expected);
        });
    }
}

#[test]
fn transaction_that_loses_its_ticket_keeps_its_other_records() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &["a"]).await;
        transact(&client, &["b", "c"], true).await;
        cluster.lose_power(FIRST);
        zero(&cluster, FIRST, block_of(&cluster, FIRST, "a").end..block_of(&cluster, FIRST, "b").end);

        assert_eq!(restart_and_repair(&cluster, FIRST).await[0].offsets, [(1, 2)]);
        assert_eq!(read(&cluster).await, "a@0 c@2");
    });
}

#[test]
fn transaction_whose_outcome_is_lost_everywhere_is_named_in_the_plan() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &["a"]).await;
        transact(&client, &["b"], false).await;
        transact(&client, &["c", "d"], true).await;
        cluster.lose_power(FIRST);
        zero(&cluster, FIRST, block_of(&cluster, FIRST, "b").end..block_of(&cluster, FIRST, "c").end);

        assert_eq!(restart_and_repair(&cluster, FIRST).await[0].aborted_from, [1]);
        assert_eq!(read(&cluster).await, "a@0 d@4");
    });
}

#[test]
fn survivor_of_a_lost_majority_gets_the_marker_that_it_lacks() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let (client, leader) = setup(&cluster, NewTopic::new(ORDERS), &[]).await;
        let survivor = cluster.nodes().find(|node| *node != leader).unwrap();
        let mut transaction = client.transaction();
        transaction.send(record("a")).await.unwrap();
        transaction.write_records().await.unwrap();
        sleep(SECOND).await;
        let directory = cluster.node(survivor).unwrap().directory().clone();
        let group = directory.groups().last().unwrap().0;
        let before_marker = directory.group(group).unwrap().last().unwrap().index;
        transaction.commit().await.unwrap();
        sleep(2 * SECOND).await;

        // Without a majority, the restarted replica applies nothing, so its log can be cut.
        cluster.nodes().for_each(|node| cluster.kill(node));
        cluster.start(survivor).await;
        cluster.node(survivor).unwrap().directory().group(group).unwrap().truncate_after(before_marker, Box::new(drop));
        sleep(SECOND).await;
        cluster.kill(survivor);
        cluster.start(survivor).await;
        sleep(10 * SECOND).await;

        client.admin().repair(&client.admin().plan_repair().await.unwrap(), WithoutSurvivor::Skip).await.unwrap();
        sleep(30 * SECOND).await;
        assert_eq!(read(&cluster).await, "a@0");
    });
}
