//! The throttle of moves, their progress, and the nodes' reports of free space.

use super::{
    reassignments::{execute, ids, wait_until},
    *,
};
use highwater_broker::{
    controller::{
        machine::{GroupMove, Reassign},
        planner::{Facts, Progress},
    },
    peer::usage::{Scope, fetch_facts},
};
use highwater_raft::GroupId;

const RECORD_BYTES: u64 = 10_000;
const RECORDS: u64 = 10;
const PARTITIONS: u32 = 8;
const PARTITION_BYTES: u64 = RECORDS * RECORD_BYTES;
const TOTAL_BYTES: u64 = PARTITIONS as u64 * PARTITION_BYTES;

/// Moves each partition to one of `nodes`, in turn.
async fn reassign(world: &World, groups: &[GroupId], nodes: &[u32], throttle: u64) {
    let moves = groups.iter().zip(nodes.iter().cycle());
    let moves = moves.map(|(group, node)| GroupMove { group: *group, from: Vec::new(), to: ids(&[*node]) }).collect();
    execute(world, Command::Reassign(Reassign { moves, throttle: Some(throttle) })).await;
}

async fn wait_for_moves(world: &World) {
    let is_done = |node: &Node| node.controller().metadata().groups.values().all(|it| it.reassignment.is_none());
    wait_until("all moves have ended", || world.running_nodes().all(is_done)).await;
}

/// Starts three nodes, and fills a topic of one replica whose partitions are on `nodes`.
async fn start(seed: u64, nodes: &[u32]) -> (World, Vec<GroupId>) {
    let world = World::with_config(3, seed, |config| config.cluster.home_groups = 1).await;
    let topic = world.create_topic("alpha", PARTITIONS, 1).await;
    let groups = world.node(0).controller().metadata().topic(topic).unwrap().partitions.clone();
    reassign(&world, &groups, nodes, 0).await;
    wait_for_moves(&world).await;

    let value = "x".repeat(usize::try_from(RECORD_BYTES).unwrap());
    for partition in 0..PARTITIONS {
        for _ in 0..RECORDS {
            produce_with_retry(&world, TopicPartition { topic, partition }, &value).await;
        }
    }
    (world, groups)
}

async fn progress_at(node: &Node) -> Progress {
    let facts = fetch_facts(node.controller(), &*node.0.peer_client, Scope::Moving).await;
    let metadata = node.controller().metadata();
    let each = metadata.groups.iter().map(|(group, placement)| facts.progress(*group, placement));
    each.fold(Progress::default(), |sum, it| Progress { copied: sum.copied + it.copied, total: sum.total + it.total })
}

#[tokio::test(start_paused = true)]
async fn throttle_limits_both_what_a_node_sends_and_what_it_receives() {
    run_local(async {
        let (world, groups) = start(1, &[1, 2]).await;
        for nodes in [&[3][..], &[1, 2]] {
            let started = Instant::now();
            reassign(&world, &groups, nodes, TOTAL_BYTES / 16).await;
            wait_for_moves(&world).await;

            // The first append of each sender is not delayed.
            let seconds = started.elapsed().as_secs_f64();
            assert!((11.0..18.0).contains(&seconds), "{seconds} s to nodes {nodes:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn uninvolved_node_reports_the_progress_of_a_move_and_lifting_its_throttle_finishes_it() {
    run_local(async {
        let (world, groups) = start(2, &[1]).await;
        reassign(&world, &groups, &[2], 1).await;
        tokio::time::sleep(secs(10)).await;

        let Progress { copied, total } = progress_at(world.node(2)).await;
        assert!((TOTAL_BYTES - PARTITION_BYTES..TOTAL_BYTES + PARTITION_BYTES).contains(&total), "{total}");
        assert!(copied < 2 * PARTITION_BYTES, "{copied}");

        reassign(&world, &groups, &[2], 0).await;
        within_secs(3, wait_for_moves(&world)).await;
        assert_eq!(progress_at(world.node(2)).await, Progress::default());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nodes_learn_the_free_space_of_each_other_by_gossip() {
    run_local(async {
        let world = World::with_config(2, 3, |config| config.cluster.home_groups = 1).await;
        let gossiped = || Facts::from_reports(world.node(0).controller(), &[]).nodes[&NodeId(2)].free_bytes;
        let is_current = || {
            let actual = world.node(1).directory().stats().free_bytes;
            gossiped().is_some_and(|gossiped| gossiped <= actual && gossiped > actual - actual / 32)
        };
        wait_until("node 1 knows the free space of node 2", is_current).await;
    })
    .await;
}
