//! Tests in which the controller replica of a seed (a node that founded the cluster) is damaged, replaced, or missing
//! for a while. A replica's *successor* is the new replica that replaces it.

use super::{
    repair::{flip, replicas_of, seal, whole, wipe},
    *,
};
use crate::controller::{
    GROUP,
    machine::{DeleteTopic, ReplicaFaulty},
};
use highwater_raft::ReplicaId;

fn replica(world: &World, n: usize) -> Option<ReplicaId> {
    world.node(n).0.manager.all().get(&GROUP).map(|hosted| hosted.replica)
}

/// The first seed wrote the group's initial membership once, and must not write it again for the successor replica.
#[tokio::test(start_paused = true)]
async fn a_seed_whose_controller_replica_is_damaged_gets_another() {
    local(async {
        for n in [0, 1] {
            let mut world = World::new(3, 61).await;
            // The retention value marks the place to damage: unlike the topic's name, it appears only in the
            // controller's log.
            world.topic_with("alpha", 1, 3, &[("retention.ms", "123456789")]).await;
            seal().await;

            let before = replicas_of(&world, n)[&GROUP];
            world.crash(n);
            flip(&world, n, b"123456789");
            world.start(n).await;
            let node = world.node(n);
            tokio::select! {
                biased;
                ended = node.run() => panic!("{ended:?}"),
                () = within(60, node.serving()) => {}
            }

            whole(&world).await;
            let after = replicas_of(&world, n)[&GROUP];
            assert_ne!(after, before);
            assert_eq!(replica(&world, n), Some(after));
        }
    })
    .await;
}

/// Removing a replica and creating its successor take two flushes. After a crash between them, the removed replica must
/// not come back empty and vote again.
#[tokio::test(start_paused = true)]
async fn a_seed_that_ends_between_its_controller_replicas_does_not_take_the_first_again() {
    local(async {
        for n in [0, 1] {
            let mut world = World::new(3, 67).await;
            let other = (n + 1) % 3;

            world.node(n).0.manager.close(GROUP).await;
            world.node(n).0.host.remove(GROUP).await.unwrap();
            world.crash(n);
            let lost = ReplicaFaulty { group: GROUP, replica: ReplicaId(n as u64 + 1) };
            world.node(other).controller().execute(Command::ReplicaFaulty(lost), secs(20)).await.unwrap();

            world.start(n).await;
            let opened = within(60, async {
                loop {
                    match replica(&world, n) {
                        Some(replica) => return replica,
                        None => tokio::time::sleep(Duration::from_millis(1)).await,
                    }
                }
            })
            .await;
            assert_ne!(opened, ReplicaId(n as u64 + 1));

            within(60, world.node(n).serving()).await;
            whole(&world).await;
        }
    })
    .await;
}

/// A node loses its disk just after it has asked for votes as the first candidate of some new Raft groups, before it
/// has written anything. Those groups must recover.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_wiped_as_it_founds_leaves_no_group_without_a_leader() {
    for seed in 71..75 {
        local(async move {
            let mut world = World::new(3, seed).await;
            wipe(&mut world, 2).await;
            within(60, world.node(2).serving()).await;
            whole(&world).await;
        })
        .await;
    }
}

/// The seed starts once with an empty directory, as when its disk was not mounted, and then with its original one. It
/// must receive new metadata again.
#[tokio::test(start_paused = true)]
async fn a_seed_that_is_back_with_its_directory_hears_of_the_metadata_again() {
    local(async {
        let mut world = World::new(3, 71).await;
        tokio::time::sleep(secs(8)).await;

        let kept = world.slots[2].disk.clone();
        wipe(&mut world, 2).await;
        within(60, world.node(2).serving()).await;
        whole(&world).await;

        world.crash(2);
        world.slots[2].disk = kept;
        world.start(2).await;
        within(60, world.node(2).serving()).await;

        tokio::time::sleep(secs(10)).await;
        let id = world.topic("late", 1, 3).await;
        within(60, async {
            while world.node(2).controller().metadata().topic(id).is_none() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        whole(&world).await;
    })
    .await;
}

/// A failed partition replica is reopened while the controller group has no leader: one of the controller's three
/// replicas is down, and another is damaged and cannot be replaced without a leader.
#[tokio::test(start_paused = true)]
async fn a_replica_that_failed_does_not_wait_for_the_controllers() {
    local(async {
        let mut world = World::new(3, 73).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_surely(&world, partition, "before").await;

        let (n, _) = world.leader(partition).await;
        world.crash((n + 1) % 3);
        world.node(n).0.directory.group(GROUP).unwrap().mark_faulty("a test");
        within(10, async {
            while replica(&world, n).is_some() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;

        world.node(n).partitions().find(partition).unwrap().panic();
        within(30, produce_surely(&world, partition, "after")).await;
        within(30, async {
            while world.node(n).partitions().find(partition).is_none_or(|here| here.marks().high_watermark < 2) {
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
async fn a_creation_that_comes_late_brings_back_no_deleted_topic() {
    local(async {
        let world = World::new(3, 71).await;
        let name: crate::types::TopicName = "alpha".parse().unwrap();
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
            })
        };
        let ask = async |node: usize, command| world.node(node).controller().execute(command, secs(20)).await.map(drop);

        let [first, second, refused] = [1, 2, 3].map(|byte| TopicId([byte; 16]));
        ask(0, create(first)).await.unwrap();
        for node in [1, 2] {
            assert!(
                ask(node, create(refused)).await.unwrap_err().to_string().contains("exists"),
                "every retry must be rejected"
            );
        }

        ask(1, Command::DeleteTopic(DeleteTopic { name: name.clone(), id: Some(first) })).await.unwrap();
        assert!(ask(2, create(first)).await.unwrap_err().to_string().contains("deleted"));
        assert!(ask(2, create(refused)).await.is_err(), "a rejected creation must stay rejected");
        ask(2, create(second)).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_meets_a_higher_feature_level_stops() {
    local(async {
        let world = World::new(1, 91).await;
        let raise = |level| {
            let command = Command::RaiseLevel(crate::controller::machine::RaiseLevel { level });
            world.node(0).controller().execute(command, secs(5))
        };
        raise(crate::limits::FEATURE_LEVEL).await.unwrap();
        raise(crate::limits::FEATURE_LEVEL + 1).await.unwrap_err();
        raise(0).await.unwrap_err();
    })
    .await;
}
