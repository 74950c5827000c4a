//! Deleted topics through restarts, lost disks, removed nodes, full disks and open transactions.

use super::*;
use highwater_client::{ClusterChange, WithoutSurvivor};
use highwater_raft::disk::Disk as _;

async fn remove_node(admin: &Admin, node: NodeId) {
    timeout(4 * TIMEOUT, admin.change_cluster(ClusterChange::Remove(node))).await.unwrap().unwrap();
}

#[test]
fn deleted_topic_survives_a_power_loss_and_the_replacement_of_every_disk() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        cluster.nodes().for_each(|node| cluster.lose_power(node));
        futures_util::future::join_all(cluster.nodes().map(|node| cluster.start(node))).await;

        for node in cluster.nodes() {
            sleep(15 * SECOND).await;
            cluster.kill(node);
            cluster.replace_disk(node);
            cluster.start(node).await;
        }
        assert_returns_as(&client, &ORDERS).await;
    });
}

#[test]
fn deleted_topic_leaves_removed_nodes_even_if_too_few_remain() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        let nodes = admin.describe_topic(&ORDERS).await.unwrap().partitions.remove(0).replicas;
        admin.delete_topic(&ORDERS).await.unwrap();
        for node in &nodes[..2] {
            remove_node(&admin, *node).await;
            cluster.kill(*node);
        }
        assert_returns_as(&client, &ORDERS).await;
        assert_eq!(admin.describe_topic(&ORDERS).await.unwrap().replication_factor, 2);
    });
}

#[test]
fn deleted_topic_on_a_dead_node_is_no_problem_and_is_purged_by_its_removal() {
    TestCluster::builder().nodes(4).run(async |cluster| {
        let (_client, admin) = setup(&cluster, NewTopic::new(ORDERS).replication_factor(1)).await;
        let node = cluster.leader(&ORDERS, 0).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        cluster.kill(node);
        sleep(5 * SECOND).await;
        assert!(admin.cluster_health().await.unwrap().groups.iter().all(|group| group.group < PARTITION_GROUP_MIN));
        assert!(admin.plan_repair().await.unwrap().is_empty());

        let warnings = admin.plan_change(ClusterChange::Remove(node)).await.unwrap().warnings;
        assert!(warnings.iter().any(|warning| warning.contains("deleted topic orders")), "{warnings:?}");
        remove_node(&admin, node).await;
        assert_purged_early(&admin, &ORDERS, "no majority").await;
    });
}

#[test]
fn deleted_topic_is_repaired_after_a_lost_majority() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.delete_topic(&ORDERS).await.unwrap();
        sleep(5 * SECOND).await;
        cluster.nodes().skip(1).for_each(|node| cluster.kill(node));
        sleep(5 * SECOND).await;

        let plan = admin.plan_repair().await.unwrap();
        assert!(plan.groups.last().unwrap().name().starts_with("orders.deleted-"), "{plan:?}");
        admin.repair(&plan, WithoutSurvivor::Skip).await.unwrap();
        assert_returns_as(&client, &ORDERS).await;
    });
}

#[test]
fn disk_that_runs_short_purges_the_largest_deleted_topic_before_it_rejects_records() {
    TestCluster::builder().nodes(1).log_file_bytes(256 << 10).run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        admin.create_topic(NewTopic::new(OTHER)).await.unwrap();
        for _ in 0..40 {
            client.publish(Record::new(OTHER, "x".repeat(100_000))).await.unwrap();
        }
        admin.delete_topic(&ORDERS).await.unwrap();
        admin.delete_topic(&OTHER).await.unwrap();
        assert_eq!(stored_replicas(&cluster).await, 2);

        // Records are rejected below 1 MiB.
        let disk = cluster.disk(NodeId(1));
        let filler = disk.open("filler", true).await.unwrap();
        filler.allocate(disk.free_bytes().unwrap() - 1_200_000).await.unwrap();
        sleep(10 * SECOND).await;
        assert_purged_early(&admin, &OTHER, "low on disk space").await;
        assert!(disk.free_bytes().unwrap() > 3_000_000);
        assert_returns_as(&client, &ORDERS).await;
    });
}

#[test]
fn transactions_that_end_while_their_topic_is_deleted_keep_their_outcomes() {
    for is_down in [false, true] {
        TestCluster::builder().run(async |cluster| {
            let (client, admin) = setup(&cluster, NewTopic::new(ORDERS).replication_factor(1)).await;
            let node = cluster.leader(&ORDERS, 0).await;
            let aborted = open_transaction(&client, &ORDERS, &["aborted"]).await;
            let committed = open_transaction(&client, &ORDERS, &["committed"]).await;
            if is_down {
                cluster.kill(node);
            }
            admin.delete_topic(&ORDERS).await.unwrap();
            drop(aborted);
            committed.commit().await.unwrap();
            sleep(TIMEOUT).await;

            if is_down {
                assert!(admin.undelete_topic(&ORDERS, None, None).await.is_err());
                cluster.start(node).await;
            }
            admin.undelete_topic(&ORDERS, None, None).await.unwrap();
            assert_eq!(read_values(&client, &ORDERS).await, ["a", "b", "c", "committed"]);
        });
    }
}

#[test]
fn offsets_are_never_missing_when_an_undeletion_follows_at_once_on_slow_disks() {
    TestCluster::builder().run(async |cluster| {
        let (client, admin) = setup(&cluster, NewTopic::new(ORDERS)).await;
        for delay_ms in [0, 5, 20, 80] {
            cluster.nodes().for_each(|node| cluster.disk(node).delay_syncs(Duration::from_millis(delay_ms)));
            admin.delete_topic(&ORDERS).await.unwrap();
            assert_returns_as(&client, &ORDERS).await;
        }
    });
}
