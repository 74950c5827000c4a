//! Nodes that start with a damaged write-ahead log: what is lost, what is reported, and what a repair leaves.

use futures_util::future::join_all;
use highwater_client::{Client, LostRecords, NewQueue, NewTopic, Record, WithoutSurvivor};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    limits::PARTITION_GROUP_MIN,
    types::{GroupName, NodeId, TopicName},
};
use highwater_raft::disk::Disk as _;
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
    restart(cluster, &[node]).await;
    repair(cluster).await
}

async fn restart(cluster: &TestCluster, nodes: &[NodeId]) {
    for _ in 0..2 {
        nodes.iter().for_each(|node| cluster.lose_power(*node));
        join_all(nodes.iter().map(|node| cluster.start(*node))).await;
        sleep(10 * SECOND).await;
    }
}

async fn repair(cluster: &TestCluster) -> Vec<LostRecords> {
    let admin = cluster.client().await.admin();
    let mut lost = Vec::new();
    for _ in 0..3 {
        let plan = admin.plan_repair().await.unwrap();
        assert_eq!(admin.cluster_health().await.is_ok_and(|report| report.is_healthy()), plan.is_empty(), "{plan:?}");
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

            let [billing, audit] = ["billing", "audit"].map(GroupName::from_static);
            client.admin().ensure_queue(NewQueue::new(audit.clone(), [ORDERS])).await.unwrap();
            for queue in [billing, audit] {
                let mut worker = client.worker(queue).jobs().await.unwrap();
                for offset in [0, 1_000_000_003] {
                    let job = timeout(SECOND, worker.next()).await.unwrap().unwrap().unwrap();
                    assert_eq!(job.record.offset, offset);
                    job.done().await.unwrap();
                }
            }
        });
    }
}

#[test]
fn majority_that_loses_the_end_of_its_wal_keeps_the_records_before_it() {
    for (damaged, expected) in [(1, "a@0 b@1 c@2 d@3"), (2, "a@0 b@1 c@2 d@3"), (3, "a@0 b@1 d@1000000003")] {
        TestCluster::builder().nodes(3).run(async |cluster| {
            setup(&cluster, NewTopic::new(ORDERS), &["a", "b", "c"]).await;
            let nodes: Vec<_> = cluster.nodes().collect();
            nodes.iter().for_each(|node| cluster.lose_power(*node));
            for (node, value) in nodes.iter().zip(["b", "c", "b"]).take(damaged) {
                zero(&cluster, *node, block_of(&cluster, *node, value).start..usize::MAX);
            }

            restart(&cluster, &nodes).await;
            repair(&cluster).await;
            restart(&cluster, &nodes).await;
            cluster.client().await.publish(record("d")).await.unwrap();
            assert_eq!(read(&cluster).await, expected);
        });
    }
}

#[test]
fn replicas_that_have_lost_their_ends_supply_each_other() {
    // The holes of each node, and the start of its lost end.
    for cases in [[("a", "e"), ("b", "e"), ("c", "e")], [("b", "e"), ("", "b"), ("", "b")]] {
        TestCluster::builder().nodes(3).run(async |cluster| {
            setup(&cluster, NewTopic::new(ORDERS), &["a", "b", "c", "d", "e"]).await;
            let nodes: Vec<_> = cluster.nodes().collect();
            for (&node, (hole, end)) in nodes.iter().rev().zip(cases) {
                cluster.lose_power(node);
                zero(&cluster, node, if hole.is_empty() { 0..0 } else { block_of(&cluster, node, hole) });
                zero(&cluster, node, block_of(&cluster, node, end).start..usize::MAX);
            }

            restart(&cluster, &nodes).await;
            repair(&cluster).await;
            let values: String = read(&cluster).await.matches(char::is_alphabetic).collect();
            assert_eq!(values, if cases[1].0.is_empty() { "acd" } else { "abcd" });
        });
    }
}

#[test]
fn wal_file_that_is_put_back_supplies_its_records() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        setup(&cluster, NewTopic::new(ORDERS), &["a", "b"]).await;
        let (path, content) = newest_wal(&cluster, FIRST);
        restart(&cluster, &[FIRST]).await;
        cluster.lose_power(FIRST);
        cluster.disk(FIRST).lose_file(&path);
        restart(&cluster, &[FIRST]).await;
        assert!(!cluster.client().await.admin().plan_repair().await.unwrap().is_empty());

        let disk = cluster.disk(FIRST);
        let file = disk.open(&path, true).await.unwrap();
        file.write_at(0, &[content.into()]).await.unwrap();
        file.sync().await.unwrap();
        disk.sync_directory("wal").await.unwrap();
        assert_eq!(restart_and_repair(&cluster, FIRST).await, []);
        assert_eq!(read(&cluster).await, "a@0 b@1");
    });
}

#[test]
fn controller_entry_without_a_copy_costs_only_the_later_changes() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &["a"]).await;
        let change = vec![("retention.ms".into(), Some("123456789".into()))];
        client.admin().alter_topic(&ORDERS, change, 0).await.unwrap();
        client.publish(record("b")).await.unwrap();
        sleep(2 * SECOND).await;
        let nodes: Vec<_> = cluster.nodes().collect();
        for node in cluster.nodes() {
            cluster.lose_power(node);
            let position = memchr::memmem::find(&newest_wal(&cluster, node).1, b"123456789").unwrap();
            zero(&cluster, node, position..position + 9);
        }

        restart(&cluster, &nodes).await;
        assert_eq!(repair(&cluster).await, []);
        assert_eq!(read(&cluster).await, "a@0 b@1");
    });
}

#[test]
fn single_node_whose_checkpoint_is_ahead_of_its_wal_keeps_its_metadata_and_reports_the_loss() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &["a", "b"]).await;
        client.admin().alter_topic(&ORDERS, Vec::new(), 2).await.unwrap();
        sleep(2 * SECOND).await;
        cluster.lose_power(FIRST);
        zero(&cluster, FIRST, block_of(&cluster, FIRST, "b").start..usize::MAX);
        cluster.disk(FIRST).lose_wal_summaries();

        assert_eq!(restart_and_repair(&cluster, FIRST).await[0].uncounted_from, Some(1));
        assert_eq!(client.admin().describe_topic(&ORDERS).await.unwrap().partitions.len(), 2);
        assert_eq!(read(&cluster).await, "a@0");
    });
}

#[test]
fn damaged_wal_file_is_set_aside_before_it_is_replaced() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        setup(&cluster, NewTopic::new(ORDERS), &["a", "b", "c"]).await;
        cluster.lose_power(FIRST);
        zero(&cluster, FIRST, block_of(&cluster, FIRST, "b"));
        let (path, damaged) = newest_wal(&cluster, FIRST);
        let copy = || cluster.disk(FIRST).content(&format!("set-aside/{}", path.replace('/', "-")));

        restart_and_repair(&cluster, FIRST).await;
        assert!(copy() == Some(damaged));
        cluster.client().await.admin().purge_set_aside().await.unwrap();
        assert!(copy().is_none());
    });
}

#[test]
fn loss_in_a_deleted_topic_is_reported_and_does_not_count_as_repaired() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &["a", "b", "c"]).await;
        client.admin().delete_topic(&ORDERS).await.unwrap();
        sleep(2 * SECOND).await;
        cluster.lose_power(FIRST);
        zero(&cluster, FIRST, block_of(&cluster, FIRST, "b"));

        restart_and_repair(&cluster, FIRST).await;
        assert_eq!(cluster.node(FIRST).unwrap().directory().storage_stats().damage_repaired, 0);
        client.admin().undelete_topic(&ORDERS, None, None).await.unwrap();
        assert_eq!(read(&cluster).await, "a@0 c@2");
    });
}

#[test]
fn copied_records_keep_their_offsets_and_a_lost_promotion_hides_no_record() {
    use highwater_broker::partition::machine::{MirrorRole, MirrorStep, mirror_batch, restore_batch};
    use highwater_protocol::batch::{Batch, Builder, Compression, patch_offset_and_epoch};

    for is_mirror in [true, false] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let (client, _) = setup(&cluster, NewTopic::new(ORDERS), &[]).await;
            let copy = |(offset, value)| {
                let mut builder = Builder::new(Compression::None);
                builder.push(0, None, record(value).value.as_deref(), &[]).unwrap();
                let (prefix, rest) = patch_offset_and_epoch(builder.build().unwrap().bytes(), offset, 0);
                let bytes = [prefix, rest].concat().into();
                if is_mirror { mirror_batch(Batch::trusted(bytes).unwrap()) } else { restore_batch(bytes) }
            };
            let role = |role, version| is_mirror.then(|| MirrorStep::set_role(role, version, true).command());
            let copies = (0..).zip(["a", "b", "c", "d"]).map(copy);
            let handle = cluster.node(FIRST).unwrap().partitions().all().values().next().unwrap().clone();
            for command in role(MirrorRole::Mirror, 1).into_iter().chain(copies).chain(role(MirrorRole::Primary, 2)) {
                handle.propose(command);
                sleep(SECOND / 10).await;
            }
            client.publish(record("e")).await.unwrap();
            sleep(2 * SECOND).await;
            cluster.lose_power(FIRST);
            zero(&cluster, FIRST, block_of(&cluster, FIRST, "b"));
            zero(&cluster, FIRST, block_of(&cluster, FIRST, "d").start..block_of(&cluster, FIRST, "e").start);

            restart_and_repair(&cluster, FIRST).await;
            assert_eq!(read(&cluster).await, "a@0 c@2 e@4");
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
    check_lagging_survivor(|_, partition| partition..partition + 1);
}

#[test]
fn commit_that_only_another_partition_has_left_is_completed() {
    check_lagging_survivor(|coordinator, partition| coordinator..partition + 1);
}

/// Commits a transaction in two partitions, and repairs the cluster from one node. `lagging` gets the ids of the first
/// coordinator and the first partition, and returns the Raft groups in which that node lacks the commit.
fn check_lagging_survivor(lagging: fn(u64, u64) -> Range<u64>) {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let (client, leader) = setup(&cluster, NewTopic::new(ORDERS).partitions(2), &[]).await;
        let survivor = cluster.nodes().find(|node| *node != leader).unwrap();
        let mut transaction = client.transaction();
        for partition in 0..2 {
            transaction.send(record("a").partition(partition)).await.unwrap();
        }
        transaction.write_records().await.unwrap();
        sleep(SECOND).await;
        let directory = || cluster.node(survivor).unwrap().directory().clone();
        let groups = directory().groups().into_iter().map(|(group, ..)| group);
        let groups = groups.filter(|group| lagging(1, PARTITION_GROUP_MIN).contains(&group.0));
        let ends: Vec<_> = groups.map(|group| (group, directory().group(group).unwrap().last().unwrap())).collect();
        transaction.commit().await.unwrap();
        sleep(2 * SECOND).await;

        // Without a majority, the restarted replicas apply nothing, so their logs can be cut.
        cluster.nodes().for_each(|node| cluster.kill(node));
        cluster.start(survivor).await;
        for (group, last) in ends {
            directory().group(group).unwrap().truncate_after(last.index, Box::new(drop));
        }
        sleep(SECOND).await;
        cluster.kill(survivor);
        cluster.start(survivor).await;
        sleep(10 * SECOND).await;

        client.admin().repair(&client.admin().plan_repair().await.unwrap(), WithoutSurvivor::Skip).await.unwrap();
        sleep(120 * SECOND).await;
        assert_eq!(read(&cluster).await, "a@0 a@0");
    });
}
