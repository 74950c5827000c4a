//! Tests of clusters in which some or all disks are full.

use super::*;
use crate::tests::{reassignments, repair, segment_files};
use futures_util::FutureExt as _;
use highwater_broker::controller::machine::{AlterTopic, DeleteTopic};
use highwater_raft::disk::Disk as _;

const DISK_BYTES: u64 = 12 << 20;
const FREE_BYTES_MIN: u64 = 2 << 20;
const RECORD_BYTES: usize = 32 << 10;
/// The file with which another program takes a disk's space.
const BALLAST: &str = "ballast";

async fn start_world(nodes: u16, seed: u64, segment_bytes: u64) -> World {
    let mut world = World::stopped(nodes, seed, |config| {
        config.cluster.home_groups = 2;
        config.log.wal_file_bytes = 512 << 10;
        config.log.segment_bytes = segment_bytes;
        config.log.free_bytes_min = FREE_BYTES_MIN;
        config.retention.check_ms = 1_000;
    });
    for n in 0..world.servers.len() {
        let limits = SimLimits { bytes: DISK_BYTES, ..SimLimits::default() };
        world.servers[n].disk = SimDisk::new(world.servers[n].env.clone(), limits);
        world.start(n).await;
    }
    for node in world.running_nodes() {
        within_secs(30, node.serving()).await;
    }
    world
}

/// Leaves `free` bytes on a node's disk.
async fn fill(world: &World, n: usize, free: u64) {
    let disk = &world.servers[n].disk;
    let file = disk.open(BALLAST, true).await.unwrap();
    while disk.free_bytes().unwrap() > free {
        let len = file.len().await.unwrap() + disk.free_bytes().unwrap().saturating_sub(free);
        // The node may have taken some of the space meanwhile.
        let _ = file.set_len(len).await;
    }
}

fn value(offset: u64) -> String {
    format!("{offset:08}").repeat(RECORD_BYTES / 8)
}

async fn produce_range(world: &World, partition: TopicPartition, offsets: std::ops::Range<u64>) {
    for offset in offsets {
        let produced = within_secs(20, produce_with_retry(world, partition, &value(offset))).await;
        assert_eq!(produced.base_offset, Some(offset));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn assert_stored(handle: &Handle, offsets: std::ops::Range<u64>) {
    let mut stored = Vec::new();
    while offsets.start + (stored.len() as u64) < offsets.end {
        let served = read(handle, offsets.start + stored.len() as u64).await;
        assert!(!served.is_empty(), "{} records of {offsets:?} are stored", stored.len());
        stored.extend(values(&served));
    }
    assert!(offsets.zip(stored).all(|(offset, stored)| stored == value(offset)));
}

async fn set_retention(world: &World, name: &str, setting: &str, value: &str) {
    let settings = vec![(setting.into(), Some(value.into()))];
    let alter = AlterTopic { name: name.parse().unwrap(), partitions: 0, settings, avoid: Default::default() };
    world.node(0).controller().execute(Command::AlterTopic(alter), secs(20)).await.unwrap();
}

async fn wait_until(description: &str, done: impl Fn() -> bool) {
    let deadline = Instant::now() + secs(30);
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn is_full(world: &World, n: usize) -> bool {
    let failure = world.node(n).directory().failed().now_or_never();
    assert!(failure.is_none(), "node {n} has failed: {failure:?}");
    world.node(n).directory().is_low_on_space()
}

/// Counts the Raft groups of all kinds that a node leads.
fn led_count(world: &World, n: usize) -> usize {
    world.node(n).0.manager.hosted_replicas().values().filter(|hosted| hosted.raft.role().borrow().leading).count()
}

fn high_watermark(world: &World, n: usize, partition: TopicPartition) -> u64 {
    world.node(n).partitions().find(partition).map_or(0, |handle| handle.watermarks().high_watermark)
}

fn segment_bytes(world: &World, n: usize) -> u64 {
    segment_files::bytes(&world.servers[n].disk, "groups/")
}

#[tokio::test(start_paused = true)]
async fn partition_moves_off_its_leader_although_the_remaining_voters_are_full() {
    // The full nodes, and the target. Node 1 leads at first.
    for (full, target) in [(&[3_usize, 2, 1][..], &[2, 3, 4][..]), (&[3, 2, 1], &[2, 3]), (&[3], &[3, 4, 5])] {
        run_local(async {
            let world = start_world(5, 120, 64 << 20).await;
            let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
            for nodes in [&[1][..], &[1, 2, 3]] {
                reassignments::reassign(&world, nodes).await;
                reassignments::wait_for_target(&world, nodes).await;
            }
            produce_range(&world, partition, 0..3).await;

            for node in full {
                fill(&world, node - 1, FREE_BYTES_MIN / 2).await;
                tokio::time::sleep(secs(1)).await;
            }
            assert!(full.iter().all(|node| is_full(&world, node - 1)));
            assert_eq!(world.wait_for_leader(partition).await.0, 0);

            reassignments::reassign(&world, target).await;
            reassignments::wait_for_target(&world, target).await;
            assert_stored(&world.wait_for_leader(partition).await.1, 0..3).await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_node_hands_over_its_leaderships_and_takes_no_records_until_retention_frees_space() {
    run_local(async {
        let world = start_world(3, 101, 64 << 20).await;
        let topic = world.create_topic("alpha", 3, 3).await;
        let partitions = [0, 1, 2].map(|partition| TopicPartition { topic, partition });
        let (full, _) = world.wait_for_leader(partitions[0]).await;

        // The records are more than this disk can take.
        fill(&world, full, FREE_BYTES_MIN + (2 << 20)).await;
        for partition in partitions {
            produce_range(&world, partition, 0..50).await;
        }
        assert!(is_full(&world, full) && high_watermark(&world, full, partitions[2]) < 50);
        for _ in 0..15 {
            tokio::time::sleep(secs(1)).await;
            assert_eq!(led_count(&world, full), 0);
        }

        let (_, leader) = world.wait_for_leader(partitions[0]).await;
        let replica = world.node(full).partitions().find(partitions[0]).unwrap().replica();
        let error = leader.transfer_leadership(replica).await.unwrap_err();
        assert!(error.to_string().contains("is full"), "{error}");

        // The full node still follows the metadata.
        world.create_topic("beta", 1, 3).await;
        wait_until("the full node has the new partition", || world.node(full).partitions().all().len() == 4).await;

        set_retention(&world, "alpha", "retention.ms", "1000").await;
        wait_until("the node has space", || !is_full(&world, full)).await;
        wait_until("it has caught up", || partitions.iter().all(|at| high_watermark(&world, full, *at) == 50)).await;
        wait_until("it leads again", || led_count(&world, full) > 0).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn full_follower_deletes_records_below_a_log_start_that_it_has_not_replicated() {
    run_local(async {
        let world = start_world(3, 103, 256 << 10).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
        produce_range(&world, partition, 0..100).await;
        let (leader, handle) = world.wait_for_leader(partition).await;

        let full = (leader + 1) % 3;
        fill(&world, full, FREE_BYTES_MIN / 2).await;
        tokio::time::sleep(secs(1)).await;
        produce_range(&world, partition, 100..102).await;
        assert_eq!(high_watermark(&world, full, partition), 100);

        handle.trim(60).await.unwrap();
        wait_until("the follower has caught up", || high_watermark(&world, full, partition) == 102).await;
        assert_stored(&world.node(full).partitions().find(partition).unwrap(), 60..102).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_without_a_majority_of_disks_with_space_rejects_records_but_serves_reads_and_retention() {
    for full_count in [2, 3] {
        run_local(async {
            let world = start_world(3, 107, 64 << 20).await;
            let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
            produce_range(&world, partition, 0..130).await;
            let (leader, handle) = world.wait_for_leader(partition).await;

            let full: Vec<_> = (1..=full_count).map(|step| (leader + step) % 3).collect();
            for n in &full {
                fill(&world, *n, 0).await;
            }
            // The followers know that they are full before the leader does, so they must accept this record after all.
            world.node((leader + 1) % 3).directory().refresh_free_space();
            world.node((leader + 2) % 3).directory().refresh_free_space();
            let in_flight = produce(&handle, AckLevel::Quorum, &value(130)).await;
            assert!(in_flight.is_ok() || full.contains(&leader), "{in_flight:?}");

            tokio::time::sleep(secs(3)).await;
            let (_, handle) = world.wait_for_leader(partition).await;
            assert_eq!(produce(&handle, AckLevel::Quorum, "rejected").await, Err(ProduceError::DiskFull));
            within_secs(5, handle.barrier()).await.unwrap();
            assert_stored(&handle, 0..130).await;

            set_retention(&world, "alpha", "retention.ms", "1000").await;
            wait_until("all nodes have space", || !full.iter().any(|n| is_full(&world, *n))).await;
            within_secs(10, produce_with_retry(&world, partition, "accepted")).await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_replica_is_replaced_while_another_follower_is_full() {
    run_local(async {
        let mut world = start_world(3, 109, 64 << 20).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
        produce_range(&world, partition, 0..5).await;
        let (leader, handle) = world.wait_for_leader(partition).await;
        let (full, wiped) = ((leader + 1) % 3, (leader + 2) % 3);
        fill(&world, full, FREE_BYTES_MIN - (64 << 10)).await;
        wait_until("the follower is full", || is_full(&world, full)).await;
        tokio::time::sleep(secs(3)).await;

        // A record that nobody can store must not block the membership changes after it.
        repair::restart_with_empty_disk(&mut world, wiped).await;
        let producing = async {
            loop {
                let _ = tokio::time::timeout(secs(1), produce(&handle, AckLevel::Quorum, "record")).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            () = producing => {}
            () = async {
                within_secs(60, world.node(wiped).serving()).await;
                repair::wait_until_healthy(&world).await;
            } => {}
        }
        within_secs(20, produce_with_retry(&world, partition, "accepted")).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_starts_repeatedly_without_free_space_and_frees_space_when_a_topic_is_deleted() {
    run_local(async {
        let mut world = start_world(1, 109, 64 << 20).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        produce_range(&world, partition, 0..130).await;

        for _ in 0..4 {
            fill(&world, 0, 0).await;
            world.servers[0].crash(Outage::Killed);
            within_secs(30, world.start(0)).await;
            within_secs(30, world.node(0).serving()).await;
            let (_, handle) = world.wait_for_leader(partition).await;
            assert_stored(&handle, 0..130).await;
            tokio::time::sleep(secs(2)).await;
            assert!(is_full(&world, 0));
        }

        fill(&world, 0, 0).await;
        let delete = DeleteTopic { name: "alpha".parse().unwrap(), id: None };
        world.node(0).controller().execute(Command::DeleteTopic(delete), secs(20)).await.unwrap();
        wait_until("the node has space", || segment_bytes(&world, 0) < 256 << 10 && !is_full(&world, 0)).await;
        wait_until("the reserve is back", || world.servers[0].disk.content("reserve").is_some()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_starts_repeatedly_on_a_disk_on_which_no_file_can_grow() {
    run_local(async {
        let mut world = start_world(1, 113, 64 << 20).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        produce_range(&world, partition, 0..2).await;

        world.servers[0].disk.fill_up(true);
        for _ in 0..3 {
            world.crash(0);
            within_secs(30, world.start(0)).await;
            within_secs(30, world.node(0).serving()).await;
            assert_stored(&world.wait_for_leader(partition).await.1, 0..2).await;
            tokio::time::sleep(secs(2)).await;
        }

        world.servers[0].disk.fill_up(false);
        produce_range(&world, partition, 2..4).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_frees_the_open_segment_on_every_replica_and_later_records_survive_a_restart() {
    for (setting, limit) in [("retention.ms", "4000"), ("retention.bytes", "100000")] {
        run_local(async {
            let mut world = start_world(3, 127, 64 << 20).await;
            let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
            produce_range(&world, partition, 0..60).await;
            assert!((0..3).all(|n| segment_bytes(&world, n) > 1 << 20));

            set_retention(&world, "alpha", setting, limit).await;
            tokio::time::sleep(secs(8)).await;
            produce_range(&world, partition, 60..64).await;
            if setting == "retention.ms" {
                set_retention(&world, "alpha", setting, "-1").await;
            }
            wait_until("the leader has freed the segment", || (0..3).any(|n| segment_bytes(&world, n) < 512 << 10))
                .await;

            // A follower's segment may end after the leader's, and is then deleted with the leader's next one.
            if setting == "retention.bytes" {
                for first in [64, 104] {
                    produce_range(&world, partition, first..first + 40).await;
                    tokio::time::sleep(secs(3)).await;
                }
            }
            let bytes_max = if setting == "retention.ms" { 512 << 10 } else { 3 << 20 };
            wait_until("all have freed the segment", || (0..3).all(|n| segment_bytes(&world, n) < bytes_max)).await;

            let end = world.wait_for_leader(partition).await.1.watermarks().high_watermark;
            (0..3).for_each(|n| world.crash(n));
            for n in 0..3 {
                world.start(n).await;
            }
            assert_stored(&world.wait_for_leader(partition).await.1, end - 3..end).await;
        })
        .await;
    }
}
