//! Tests of damaged entries and checkpoints. They are replaced from peers, and the replica keeps its id and its vote.
//! Without a copy they are lost, and a repair drops them.

use super::{
    reassignments::{move_obstacle, reassign, wait_for_target},
    recovery::{confirm_at, plan_at},
    repair::{
        crash_with_damaged_votes, find_in_wal, flip_wal_bit, group_of, produce_padded, replicas_of,
        restart_with_empty_disk, start_cluster_with_partition, try_read, wait_until_healthy, wait_until_sealed,
        wait_until_served, wait_until_served_from,
    },
    *,
};
use highwater_broker::partition::machine::Trim;

/// The start of a value of `fill_segments` that is in the middle of the first segment.
const VALUE_IN_FIRST_SEGMENT: &str = "value 000007 ";

/// Produces until every node has several segments and retired write-ahead log files, and returns the values.
async fn fill_segments(world: &World, partition: TopicPartition) -> Vec<String> {
    let expected = produce_padded(world, partition, 0, 120, 64 << 10).await;
    within_secs(60, async {
        while world.servers.iter().any(|server| {
            let group_dir = format!("groups/{:016x}", group_of(world, partition).0);
            server
                .disk
                .files()
                .iter()
                .filter(|(path, _)| path.starts_with(&group_dir) && path.ends_with(".seg"))
                .count()
                < 3
        }) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    wait_until_sealed().await;
    expected
}

/// Returns the path and length of the partition's first file on node `n` whose name ends with `suffix`.
fn find_partition_file(world: &World, n: usize, partition: TopicPartition, suffix: &str) -> (String, u64) {
    let group_dir = format!("groups/{:016x}", group_of(world, partition).0);
    let files = world.servers[n].disk.files();
    files.into_iter().find(|(path, _)| path.starts_with(&group_dir) && path.ends_with(suffix)).unwrap()
}

/// Damages values in the segments of a node, and restarts it, so that it has none of them in memory.
async fn restart_with_damage(world: &mut World, n: usize, values: &[&str]) {
    world.crash(n);
    values.iter().for_each(|value| segment_files::damage(&world.servers[n].disk, value));
    world.start(n).await;
}

/// Returns the offsets below `end` that a node does not serve, and checks the values of the others.
async fn missing_offsets(world: &World, n: usize, partition: TopicPartition, expected: &[String]) -> Vec<usize> {
    let handle = within_secs(60, async {
        loop {
            let handle = world.node(n).partitions().find(partition);
            match handle.filter(|handle| handle.watermarks().high_watermark >= expected.len() as u64) {
                Some(handle) => return handle,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    })
    .await;

    let mut missing = Vec::new();
    for (offset, value) in expected.iter().enumerate() {
        if try_read(&handle, offset as u64).await.is_none_or(|served| served.first() != Some(value)) {
            missing.push(offset);
        }
    }
    missing
}

/// Checks that the plan of a repair lists exactly one lost record, and confirms it.
async fn drop_lost_record(world: &World, n: usize, offset: u64) {
    tokio::time::sleep(secs(10)).await;
    let plan = plan_at(world, n).await;
    let [lost] = &plan.lost_records[..] else { panic!("{plan:?}") };
    assert!(lost.offsets == [(offset, offset + 1)] || lost.uncounted_from == Some(offset), "{lost:?}");
    assert_eq!(plan.groups, []);
    confirm_at(world, n, plan.id, false).await.unwrap();
    tokio::time::sleep(secs(10)).await;
    wait_until_healthy(world).await;
    assert!(plan_at(world, n).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn replicas_that_are_damaged_in_different_places_serve_every_record_and_repair_each_other() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(25).await;
        let expected = fill_segments(&world, partition).await;
        let before = replicas_of(&world, 2);
        let values = ["value 000006 ", "value 000007 ", "value 000008 "];
        for n in 0..3 {
            restart_with_damage(&mut world, n, &[values[n], values[(n + 1) % 3]]).await;
        }

        for n in 0..3 {
            assert_eq!(missing_offsets(&world, n, partition, &expected).await, [0; 0], "node {n}");
        }
        tokio::time::sleep(secs(10)).await;
        wait_until_healthy(&world).await;
        assert_eq!(replicas_of(&world, 2), before);
        for (n, node) in world.running_nodes().enumerate() {
            let stats = node.directory().storage_stats();
            assert!(stats.damage_repaired > 0 && node.directory().damage().is_empty(), "{stats:?}");
            assert!(world.servers[n].disk.files().iter().all(|(path, _)| !path.ends_with(".damaged")));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn latent_damage_and_a_disk_replacement_on_another_node_lose_nothing() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(28).await;
        let expected = fill_segments(&world, partition).await;
        restart_with_damage(&mut world, 0, &[VALUE_IN_FIRST_SEGMENT]).await;
        restart_with_damage(&mut world, 1, &["value 000009 ", "value 000070 "]).await;
        restart_with_empty_disk(&mut world, 2).await;

        produce_with_retry(&world, partition, "later").await;
        within_secs(60, world.node(2).serving()).await;
        wait_until_healthy(&world).await;
        assert_eq!(missing_offsets(&world, 2, partition, &expected).await, [0; 0]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_entries_that_are_damaged_on_all_nodes_in_different_places_are_repaired() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(29).await;
        let expected = produce_padded(&world, partition, 0, 20, 10).await;
        world.create_topic_with_settings("beta", 1, 3, &[("retention.ms", "123456789")]).await;
        wait_until_sealed().await;
        let before = replicas_of(&world, 1);

        for n in 0..3 {
            world.crash(n);
            flip_wal_bit(&world, n, format!("value 00000{n}").as_bytes());
        }
        // This value is only in the controller's log.
        flip_wal_bit(&world, 1, b"123456789");
        for n in 0..3 {
            world.start(n).await;
        }
        for n in 0..3 {
            wait_until_served(&world, n, partition, &expected).await;
        }
        wait_until_healthy(&world).await;
        assert_eq!(replicas_of(&world, 1), before);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_checkpoint_is_replaced_without_replacing_the_replica() {
    const TRIMMED: usize = 60;
    for suffix in ["/restart", ".base"] {
        run_local(async {
            let (mut world, partition) = start_cluster_with_partition(26).await;
            let expected = fill_segments(&world, partition).await;
            let group = group_of(&world, partition);
            let before = replicas_of(&world, 1);

            // A base checkpoint is needed only once the segments before it are removed.
            world.wait_for_leader(partition).await.1.propose(Trim { offset: TRIMMED as u64 }.command());
            wait_until_sealed().await;
            for node in world.running_nodes() {
                node.0.host.group(group).unwrap().compact(TRIMMED as u64).await.unwrap();
            }
            wait_until_sealed().await;

            let (path, len) = find_partition_file(&world, 1, partition, suffix);
            world.crash(1);
            world.servers[1].disk.flip_bit(&path, len / 2, 3);
            world.start(1).await;
            wait_until_served_from(&world, 1, partition, TRIMMED, &expected).await;
            let log = world.node(1).directory().group(group).unwrap();
            drop(log.base_checkpoint().await);

            tokio::time::sleep(secs(10)).await;
            assert!(log.base_checkpoint().await.unwrap().is_some(), "{suffix}");
            assert_eq!((log.damage(), replicas_of(&world, 1)), (Vec::new(), before), "{suffix}");
            assert_eq!(world.node(1).directory().storage_stats().damage_repaired, 1, "{suffix}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn record_without_an_intact_copy_is_named_to_readers_and_is_all_that_a_repair_drops() {
    for nodes in [1, 3] {
        run_local(async {
            let mut world = World::new(nodes, 30).await;
            let partition = TopicPartition { topic: world.create_topic("alpha", 1, nodes.into()).await, partition: 0 };
            let mut expected = fill_segments(&world, partition).await;
            for n in 0..nodes.into() {
                restart_with_damage(&mut world, n, &[VALUE_IN_FIRST_SEGMENT]).await;
            }
            expected.extend(produce_padded(&world, partition, 120, 1, 10).await);
            assert_eq!(missing_offsets(&world, 0, partition, &expected).await, [7]);

            tokio::time::sleep(secs(10)).await;
            let ReadResult::FromDisk(read) = world.node(0).partitions().find(partition).unwrap().read(7, 1) else {
                panic!("the record must not be in memory")
            };
            let error = read.await.unwrap_err().to_string();
            assert!(error.contains("offsets 7 to 7 of alpha/0 are lost"), "{error}");

            drop_lost_record(&world, 0, 7).await;
            let last = usize::from(nodes) - 1;
            if nodes > 1 {
                restart_with_empty_disk(&mut world, last).await;
            }
            expected.extend(produce_padded(&world, partition, 121, 1, 10).await);
            assert_eq!(missing_offsets(&world, last, partition, &expected).await, [7]);
            let after_gap = try_read(&world.node(last).partitions().find(partition).unwrap(), 7).await;
            assert!(after_gap.unwrap().contains(&expected[8]), "a read from the gap must continue after it");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn single_node_with_a_damaged_wal_keeps_its_other_records_after_a_repair() {
    // A bad sector takes the whole frame, with its list of records. The last record is only known to be applied.
    for (lost, is_bad_sector) in [(7, false), (7, true), (19, true)] {
        run_local(async {
            let mut world = World::new(1, 31).await;
            let topic = world.create_topic("alpha", 2, 1).await;
            let [partition, other] = [0, 1].map(|partition| TopicPartition { topic, partition });
            let mut expected = produce_padded(&world, partition, 0, 20, 10).await;
            wait_until_sealed().await;
            world.crash(0);
            let (path, position) = find_in_wal(&world, 0, expected.remove(lost).as_bytes());
            match is_bad_sector {
                true => world.servers[0].disk.fail_reads(&path, position..position + 1),
                false => world.servers[0].disk.flip_bit(&path, position, 0),
            }

            for _ in 0..2 {
                world.start(0).await;
                within_secs(60, world.node(0).serving()).await;
                produce_with_retry(&world, other, "unaffected").await;
                world.crash(0);
            }
            world.start(0).await;
            drop_lost_record(&world, 0, lost as u64).await;
            world.crash(0);
            world.start(0).await;
            let mut batches = read(&world.wait_for_leader(partition).await.1, 0).await;
            // A marker takes the place of the lost record.
            batches.retain(|served| {
                let batch = Batch::trusted([&served.prefix[..], &served.rest[..]].concat().into()).unwrap();
                !batch.header().is_control()
            });
            assert_eq!(values(&batches), expected);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn single_node_continues_after_the_loss_of_a_vote() {
    run_local(async {
        let mut world = World::new(1, 32).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        let expected = produce_padded(&world, partition, 0, 3, 10).await;
        let group = group_of(&world, partition);
        crash_with_damaged_votes(&mut world, &[0], group).await;
        world.start(0).await;
        wait_until_served(&world, 0, partition, &expected).await;
        assert_eq!(produce_with_retry(&world, partition, "later").await.base_offset, Some(3));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_of_an_only_replica_waits_for_its_lost_record_to_be_dropped() {
    run_local(async {
        let mut world = World::new(2, 27).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 2).await, partition: 0 };
        let expected = fill_segments(&world, partition).await;
        reassign(&world, &[1]).await;
        wait_for_target(&world, &[1]).await;
        restart_with_damage(&mut world, 0, &[VALUE_IN_FIRST_SEGMENT]).await;
        produce_with_retry(&world, partition, "restarted").await;

        reassign(&world, &[1, 2]).await;
        tokio::time::sleep(secs(10)).await;
        assert_eq!(produce_with_retry(&world, partition, "later").await.base_offset, Some(121));
        assert!(move_obstacle(&world, 1).unwrap().contains("highwater repair"), "{:?}", move_obstacle(&world, 1));

        drop_lost_record(&world, 0, 7).await;
        wait_for_target(&world, &[1, 2]).await;
        assert_eq!(missing_offsets(&world, 1, partition, &expected).await, [7]);
    })
    .await;
}

/// A new leader finds the end of each follower's log by sending it entries.
#[tokio::test(start_paused = true)]
async fn lost_entries_at_the_end_of_the_log_do_not_keep_a_leader_from_its_followers() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(33).await;
        let expected = produce_padded(&world, partition, 0, 30, 10).await;
        wait_until_sealed().await;
        for node in world.running_nodes() {
            node.directory().group(group_of(&world, partition)).unwrap().request_checkpoint();
        }
        wait_until_sealed().await;

        for n in 0..3 {
            world.crash(n);
            for lost in [26, 29] {
                segment_files::damage(&world.servers[n].disk, &expected[lost]);
            }
        }
        for n in 0..3 {
            world.start(n).await;
        }
        assert_eq!(produce_with_retry(&world, partition, "later").await.base_offset, Some(30));
        assert_eq!(missing_offsets(&world, 0, partition, &expected).await, [26, 29]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_that_has_lost_all_its_files_continues_at_its_next_offset_after_a_repair() {
    run_local(async {
        let mut world = World::new(1, 34).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        produce_padded(&world, partition, 0, 5, 10).await;
        let group = group_of(&world, partition);
        world.node(0).directory().group(group).unwrap().request_checkpoint();
        wait_until_sealed().await;

        world.crash(0);
        let disk = &world.servers[0].disk;
        let is_of_group = |(path, _): &(String, u64)| path.starts_with(&format!("groups/{:016x}", group.0));
        disk.files().into_iter().filter(is_of_group).for_each(|(path, _)| disk.lose_file(&path));
        world.start(0).await;
        tokio::time::sleep(secs(10)).await;

        confirm_at(&world, 0, plan_at(&world, 0).await.id, false).await.unwrap();
        assert_eq!(produce_with_retry(&world, partition, "later").await.base_offset, Some(5));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn throttled_rebuild_does_not_delay_the_voter_that_a_new_leader_needs() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(35).await;
        fill_segments(&world, partition).await;
        super::storage_reports::admin_of(world.node(0)).await.set_catch_up_throttle(Some(100_000)).await.unwrap();
        (0..2).for_each(|n| world.crash(n));
        for n in 0..2 {
            world.start(n).await;
        }
        restart_with_empty_disk(&mut world, 2).await;
        within_secs(8, produce_with_retry(&world, partition, "later")).await;
    })
    .await;
}
