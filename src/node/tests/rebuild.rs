//! A node with an empty disk: its readiness, the progress of its rebuild, and the catch-up throttle.

use super::{
    reassignments::{execute, ids, wait_until},
    repair::{produce_padded, restart_with_empty_disk},
    storage_reports::{admin_of, metric},
    *,
};
use highwater_broker::controller::machine::{GroupMove, Reassign, ReplicaState};
use highwater_protocol::api::TaskProgress;
use tokio::time::sleep;

const RECORDS: usize = 200;
const RECORD_BYTES: usize = 50_000;
const TOTAL_BYTES: u64 = (RECORDS * RECORD_BYTES) as u64;

/// Starts a cluster whose only partition is on nodes 1 to 3, and is too large for the cache.
async fn filled_world(nodes: u16, seed: u64) -> (World, TopicPartition) {
    let configure = |config: &mut Config| {
        config.cluster.home_groups = 2;
        config.log.cache_bytes = 256 << 10;
    };
    let world = World::with_config(nodes, seed, configure).await;
    let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
    move_to(&world, partition, &[1, 2, 3], 0).await;
    wait_until("the partition has moved", || !is_moving(world.node(0))).await;
    produce_padded(&world, partition, 0, RECORDS, RECORD_BYTES).await;
    (world, partition)
}

async fn move_to(world: &World, partition: TopicPartition, nodes: &[u32], throttle: u64) {
    let group = world.node(0).controller().metadata().group_of(partition).unwrap();
    let moves = vec![GroupMove { group, from: Vec::new(), to: ids(nodes) }];
    execute(world, Command::Reassign(Reassign { moves, throttle: Some(throttle) })).await;
}

fn is_moving(node: &Node) -> bool {
    node.controller().metadata().groups.values().any(|placement| placement.reassignment.is_some())
}

fn is_ready(node: &Node) -> bool {
    node.0.health.readiness().is_ok()
}

fn votes_everywhere(node: &Node) -> bool {
    let metadata = node.controller().metadata();
    metadata.hosted_by(node.id()).all(|(.., replica)| replica.state == ReplicaState::Voter)
}

/// Returns the progress of node 3, as node 1 reports it.
fn reported_progress(world: &World) -> Option<TaskProgress> {
    let report = world.node(0).0.health.cluster_health().report(None);
    report.storage.iter().find(|storage| storage.node == NodeId(3))?.rebuild
}

#[tokio::test(start_paused = true)]
async fn node_with_empty_disk_is_ready_only_when_all_its_replicas_vote_again() {
    run_local(async {
        let (mut world, partition) = filled_world(3, 301).await;
        for seconds_away in [0, 5] {
            world.crash(2);
            sleep(secs(seconds_away)).await;
            world.wipe(2);
            world.start(2).await;

            let node = world.node(2);
            wait_until("the node is ready", || is_ready(node)).await;
            assert!(votes_everywhere(node));
            let group = node.controller().metadata().group_of(partition).unwrap();
            assert!(node.directory().group(group).unwrap().bytes().await.unwrap() >= TOTAL_BYTES);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn throttled_rebuild_shows_its_progress_and_finishes_when_the_throttle_is_lifted() {
    const RATE: u64 = 200_000;
    run_local(async {
        let (mut world, _) = filled_world(3, 303).await;
        let admin = admin_of(world.node(0)).await;
        admin.set_catch_up_throttle(Some(RATE)).await.unwrap();
        restart_with_empty_disk(&mut world, 2).await;
        sleep(secs(30)).await;

        let node = world.node(2);
        let progress = reported_progress(&world).unwrap();
        assert!((TOTAL_BYTES..TOTAL_BYTES * 11 / 10).contains(&progress.bytes), "{progress}");
        assert!((RATE / 2..RATE * 2).contains(&progress.bytes_per_s), "{progress}");
        assert!((1..60).contains(&progress.seconds_left.unwrap()), "{progress}");
        let reason = node.0.health.readiness().unwrap_err();
        assert!(reason.contains("rebuilding") && reason.contains("kB/s") && reason.ends_with("s left"), "{reason}");
        assert!(metric(node, "rebuild_remaining_bytes") > 0 && metric(node, "rebuild_remaining_seconds") > 0);
        assert_eq!(metric(node, "catch_up_throttle_bytes_per_second"), RATE.cast_signed());

        admin.set_catch_up_throttle(Some(0)).await.unwrap();
        within_secs(5, wait_until("the node is ready", || is_ready(node))).await;
        wait_until("the rebuild is no longer reported", || reported_progress(&world).is_none()).await;
        assert_eq!(admin.cluster_health().await.unwrap().catch_up_throttle, Some(0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rebuild_finishes_although_the_partition_is_written_faster_than_the_throttle() {
    run_local(async {
        let (mut world, partition) = filled_world(3, 305).await;
        admin_of(world.node(0)).await.set_catch_up_throttle(Some(500_000)).await.unwrap();
        restart_with_empty_disk(&mut world, 2).await;

        let started = Instant::now();
        while !is_ready(world.node(2)) {
            assert!(started.elapsed() < secs(40), "{:?}", reported_progress(&world));
            produce_padded(&world, partition, 0, 1, 100_000).await;
            sleep(Duration::from_millis(100)).await;
        }
        assert!(started.elapsed() > secs(10), "the throttle must apply to the backlog");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partitions_that_cannot_be_copied_do_not_keep_an_empty_node_unready() {
    run_local(async {
        let (mut world, _) = filled_world(5, 307).await;
        world.create_topic("beta", 5, 1).await;
        world.crash(1);
        restart_with_empty_disk(&mut world, 2).await;

        let node = world.node(2);
        sleep(secs(20)).await;
        assert!(!is_ready(node), "a peer may only be restarting");
        wait_until("the node is ready", || is_ready(node)).await;
        assert!(!votes_everywhere(node));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_a_move_copies_to_stays_ready_even_across_a_restart() {
    run_local(async {
        let (mut world, partition) = filled_world(4, 309).await;
        move_to(&world, partition, &[1, 2, 4], 1_000).await;
        sleep(secs(5)).await;
        assert!(is_ready(world.node(3)));

        world.crash(3);
        world.start(3).await;
        within_secs(10, wait_until("the node is ready", || is_ready(world.node(3)))).await;
        assert!(is_moving(world.node(3)));
    })
    .await;
}
