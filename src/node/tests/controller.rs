//! Tests in which the controller replica of a seed (a node that founded the cluster) is damaged, replaced, or missing
//! for a while. A replica's *successor* is the new replica that replaces it.

use super::{
    repair::{crash_with_damaged_votes, replicas_of, restart_with_empty_disk, wait_until_healthy},
    *,
};
use highwater_broker::controller::{
    CONTROLLER_GROUP,
    machine::{DeleteTopic, ReplicaFaulty},
};
use highwater_raft::ReplicaId;

fn controller_replica(world: &World, n: usize) -> Option<ReplicaId> {
    world.node(n).0.manager.hosted_replicas().get(&CONTROLLER_GROUP).map(|hosted| hosted.replica)
}

/// The first seed wrote the group's initial membership once, and must not write it again for the successor replica.
#[tokio::test(start_paused = true)]
async fn damaged_controller_replica_on_seed_node_is_replaced() {
    run_local(async {
        for n in [0, 1] {
            let mut world = World::new(3, 61).await;
            world.create_topic("alpha", 1, 3).await;
            let before = replicas_of(&world, n)[&CONTROLLER_GROUP];
            crash_with_damaged_votes(&mut world, &[n], CONTROLLER_GROUP).await;
            world.start(n).await;
            let node = world.node(n);
            tokio::select! {
                biased;
                result = node.run() => panic!("{result:?}"),
                () = within_secs(60, node.serving()) => {}
            }

            wait_until_healthy(&world).await;
            let after = replicas_of(&world, n)[&CONTROLLER_GROUP];
            assert_ne!(after, before);
            assert_eq!(controller_replica(&world, n), Some(after));
        }
    })
    .await;
}

/// Removing a replica and creating its successor take two flushes. After a crash between them, the removed replica must
/// not come back empty and vote again.
#[tokio::test(start_paused = true)]
async fn seed_node_that_crashes_while_replacing_its_controller_replica_gets_new_replica_id() {
    run_local(async {
        for n in [0, 1] {
            let mut world = World::new(3, 67).await;
            let other = (n + 1) % 3;

            world.node(n).0.manager.close(CONTROLLER_GROUP).await;
            world.node(n).0.host.remove(CONTROLLER_GROUP).await.unwrap();
            world.crash(n);
            let lost = ReplicaFaulty { group: CONTROLLER_GROUP, replica: ReplicaId(n as u64 + 1) };
            world.node(other).controller().execute(Command::ReplicaFaulty(lost), secs(20)).await.unwrap();

            world.start(n).await;
            let opened = within_secs(60, async {
                loop {
                    match controller_replica(&world, n) {
                        Some(replica) => return replica,
                        None => tokio::time::sleep(Duration::from_millis(1)).await,
                    }
                }
            })
            .await;
            assert_ne!(opened, ReplicaId(n as u64 + 1));

            within_secs(60, world.node(n).serving()).await;
            wait_until_healthy(&world).await;
        }
    })
    .await;
}

/// A node loses its disk just after it has asked for votes as the first candidate of some new Raft groups, before it
/// has written anything. Those groups must recover.
#[tokio::test(start_paused = true)]
async fn raft_groups_recover_when_a_node_loses_its_disk_right_after_cluster_bootstrap() {
    for seed in 71..75 {
        run_local(async move {
            let mut world = World::new(3, seed).await;
            restart_with_empty_disk(&mut world, 2).await;
            within_secs(60, world.node(2).serving()).await;
            wait_until_healthy(&world).await;
        })
        .await;
    }
}

/// The seed starts once with an empty directory, as when its disk was not mounted, and then with its original one. It
/// must receive new metadata again.
#[tokio::test(start_paused = true)]
async fn node_receives_metadata_after_restarting_with_empty_disk_and_then_with_original_disk() {
    run_local(async {
        let mut world = World::new(3, 71).await;
        tokio::time::sleep(secs(8)).await;

        let original_disk = world.servers[2].disk.clone();
        restart_with_empty_disk(&mut world, 2).await;
        within_secs(60, world.node(2).serving()).await;
        wait_until_healthy(&world).await;

        world.crash(2);
        world.servers[2].disk = original_disk;
        world.start(2).await;
        within_secs(60, world.node(2).serving()).await;

        tokio::time::sleep(secs(10)).await;
        let id = world.create_topic("late", 1, 3).await;
        within_secs(60, async {
            while world.node(2).controller().metadata().topic(id).is_none() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        wait_until_healthy(&world).await;
    })
    .await;
}

/// A failed partition replica is reopened while the controller group has no leader: one of the controller's three
/// replicas is down, and another is damaged and cannot be replaced without a leader.
#[tokio::test(start_paused = true)]
async fn failed_partition_replica_is_reopened_even_while_controller_has_no_leader() {
    run_local(async {
        let mut world = World::new(3, 73).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;

        let (n, _) = world.wait_for_leader(partition).await;
        world.crash((n + 1) % 3);
        world.node(n).0.directory.group(CONTROLLER_GROUP).unwrap().mark_faulty("a test");
        within_secs(10, async {
            while controller_replica(&world, n).is_some() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;

        world.node(n).partitions().find(partition).unwrap().panic();
        within_secs(30, produce_with_retry(&world, partition, "after")).await;
        within_secs(30, async {
            while world.node(n).partitions().find(partition).is_none_or(|handle| handle.watermarks().high_watermark < 2)
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    })
    .await;
}

/// A client that gets no response retries at another node, so its first request may be executed long after the retry
/// completed.
#[tokio::test(start_paused = true)]
async fn delayed_duplicate_of_create_topic_request_does_not_recreate_deleted_topic() {
    run_local(async {
        let world = World::new(3, 71).await;
        let name: highwater_protocol::types::TopicName = "alpha".parse().unwrap();
        let create = |id| {
            let settings = Vec::new();
            let avoid = Default::default();
            Command::CreateTopic(CreateTopic {
                name: name.clone(),
                id,
                partitions: 1,
                replication_factor: 3,
                settings,
                avoid,
                creator: None,
            })
        };
        let execute =
            async |node: usize, command| world.node(node).controller().execute(command, secs(20)).await.map(drop);

        let [first, second, rejected] = [1, 2, 3].map(|byte| TopicId([byte; 16]));
        execute(0, create(first)).await.unwrap();
        for node in [1, 2] {
            assert!(
                execute(node, create(rejected)).await.unwrap_err().to_string().contains("exists"),
                "every retry must be rejected"
            );
        }

        execute(1, Command::DeleteTopic(DeleteTopic { name: name.clone(), id: Some(first) })).await.unwrap();
        assert!(execute(2, create(first)).await.unwrap_err().to_string().contains("deleted"));
        assert!(execute(2, create(rejected)).await.is_err(), "a rejected creation must stay rejected");
        execute(2, create(second)).await.unwrap();
    })
    .await;
}
