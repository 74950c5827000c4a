//! Raft groups move to other nodes: any target, cancelled or interrupted at any time.

use super::*;
use highwater_broker::controller::machine::{
    CancelReassignments, DeleteTopic, GroupMove, Placement, Reassign, ReplicaFaulty,
};
use highwater_raft::GroupId;

/// The Raft group of the first partition that a cluster creates.
const GROUP: GroupId = GroupId(highwater_protocol::limits::PARTITION_GROUP_MIN);

pub(super) fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Runs a controller command at the last running node, retrying while the nodes have yet to report their releases.
pub(super) async fn execute(world: &World, command: Command) {
    let controller = world.running_nodes().last().unwrap().controller();
    while let Err(error) = controller.execute(command.clone(), secs(20)).await {
        assert!(error.to_api_error().code.is_retriable(), "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn plan(groups: impl Iterator<Item = GroupId>, target: &[u32]) -> Command {
    let moves = groups.map(|group| GroupMove { group, from: Vec::new(), to: ids(target) }).collect();
    Command::Reassign(Reassign { moves, throttle: None })
}

pub(super) async fn reassign(world: &World, target: &[u32]) {
    execute(world, plan([GROUP].into_iter(), target)).await;
}

fn placement(node: &Node) -> Option<Placement> {
    node.controller().metadata().groups.get(&GROUP).cloned()
}

/// Waits until all running nodes know that the partition is on `target`, and only those nodes store it.
pub(super) async fn wait_for_target(world: &World, target: &[u32]) {
    let is_done = |node: &Node| {
        placement(node).is_some_and(|it| it.reassignment.is_none() && it.nodes() == ids(target))
            && node.directory().group(GROUP).is_some() == target.contains(&node.id().0)
    };
    wait_until(&format!("the partition is on {target:?}"), || world.running_nodes().all(is_done)).await;
}

/// Returns what the partition's move waits for, as node `n` sees it.
pub(super) fn move_obstacle(world: &World, n: usize) -> Option<String> {
    let node = world.node(n);
    highwater_broker::health::ClusterHealth::new(node.controller(), &*node.0.peer_client).move_obstacle(GROUP)
}

/// A cluster with one partition, and the records that it has acknowledged.
struct Fixture {
    world: World,
    partition: TopicPartition,
    acknowledged: Vec<(u64, String)>,
}

impl Fixture {
    async fn new(nodes: u16, seed: u64, replicas: &[u32]) -> Self {
        let world = World::with_config(nodes, seed, |config| config.cluster.home_groups = 1).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        let mut fixture = Self { world, partition, acknowledged: Vec::new() };
        fixture.produce().await;
        reassign(&fixture.world, replicas).await;
        wait_for_target(&fixture.world, replicas).await;
        fixture
    }

    async fn produce(&mut self) {
        let value = format!("v{}", self.acknowledged.len());
        let produced = within_secs(60, produce_with_retry(&self.world, self.partition, &value)).await;
        self.acknowledged.push((produced.base_offset.unwrap(), value));
    }

    /// Asserts that the partition ends up on `target`, with every acknowledged record.
    async fn assert_reaches(&mut self, target: &[u32]) {
        wait_for_target(&self.world, target).await;
        self.produce().await;

        let (_, handle) = self.world.wait_for_leader(self.partition).await;
        assert_eq!(produce(&handle, AckLevel::Quorum, "last").await.unwrap().voters as usize, target.len());
        let mut stored = Vec::new();
        while (stored.len() as u64) < handle.watermarks().high_watermark {
            stored.extend(values(&read(&handle, stored.len() as u64).await));
        }
        for (offset, value) in &self.acknowledged {
            assert_eq!(&stored[usize::try_from(*offset).unwrap()], value);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn partition_moves_to_more_fewer_disjoint_and_reordered_nodes() {
    run_local(async {
        let mut fixture = Fixture::new(6, 1, &[1]).await;
        let first_id = placement(fixture.world.node(0)).unwrap().replicas[0].id;

        for target in [&[2][..], &[2, 3, 4], &[5, 6, 1], &[6, 1, 5], &[3], &[1]] {
            reassign(&fixture.world, target).await;
            fixture.produce().await;
            fixture.assert_reaches(target).await;
        }
        assert!(fixture.world.node(0).directory().group(GROUP).unwrap().replica() > first_id);
    })
    .await;
}

/// This move adds no learner, so nothing wakes the Raft group before its leader hands over.
#[tokio::test(start_paused = true)]
async fn idle_partition_moves_off_its_leader() {
    run_local(async {
        let mut fixture = Fixture::new(3, 10, &[1, 2, 3]).await;
        tokio::time::sleep(secs(30)).await;
        assert_eq!(fixture.world.wait_for_leader(fixture.partition).await.0, 0);

        reassign(&fixture.world, &[2, 3]).await;
        fixture.assert_reaches(&[2, 3]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_to_a_dead_node_keeps_the_old_replica_until_it_is_cancelled() {
    run_local(async {
        let mut fixture = Fixture::new(3, 2, &[2]).await;
        fixture.world.crash(0);
        reassign(&fixture.world, &[1]).await;
        tokio::time::sleep(secs(10)).await;
        fixture.produce().await;
        assert_eq!(placement(fixture.world.node(1)).unwrap().nodes(), ids(&[2]));

        execute(&fixture.world, Command::CancelReassignments(CancelReassignments { groups: vec![GROUP] })).await;
        fixture.world.start(0).await;
        fixture.assert_reaches(&[2]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_names_the_dead_node_whose_replacement_it_waits_for() {
    run_local(async {
        let mut fixture = Fixture::new(4, 9, &[1, 2, 3]).await;
        let replica = fixture.world.node(2).directory().group(GROUP).unwrap().replica();
        fixture.world.crash(2);
        execute(&fixture.world, Command::ReplicaFaulty(ReplicaFaulty { group: GROUP, replica })).await;
        reassign(&fixture.world, &[2, 3, 4]).await;
        tokio::time::sleep(secs(10)).await;
        assert_eq!(move_obstacle(&fixture.world, 1).unwrap(), "node 3 (unreachable)");

        fixture.world.start(2).await;
        fixture.assert_reaches(&[2, 3, 4]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_was_down_during_a_move_deletes_its_replica_when_it_returns() {
    run_local(async {
        let mut fixture = Fixture::new(4, 3, &[1, 2, 3]).await;
        fixture.world.crash(0);
        reassign(&fixture.world, &[2, 3, 4]).await;
        fixture.assert_reaches(&[2, 3, 4]).await;

        fixture.world.start(0).await;
        fixture.assert_reaches(&[2, 3, 4]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn new_target_at_any_time_of_a_move_is_reached() {
    run_local(async {
        let mut fixture = Fixture::new(4, 4, &[1, 2]).await;
        for delay_ms in (0..1_600).step_by(130) {
            reassign(&fixture.world, &[3, 4]).await;
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            fixture.produce().await;
            reassign(&fixture.world, &[1, 2]).await;
            fixture.assert_reaches(&[1, 2]).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_survives_a_power_loss_of_all_nodes_at_any_time() {
    run_local(async {
        let mut fixture = Fixture::new(3, 5, &[1]).await;
        for (delay_ms, target) in (300..1_500).step_by(200).zip([&[2, 3][..], &[1]].into_iter().cycle()) {
            reassign(&fixture.world, target).await;
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            (0..3).for_each(|n| fixture.world.crash(n));
            for n in 0..3 {
                fixture.world.start(n).await;
            }
            fixture.assert_reaches(target).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn move_finishes_although_its_source_and_its_target_are_wiped() {
    run_local(async {
        let mut fixture = Fixture::new(5, 6, &[1, 2, 3]).await;
        reassign(&fixture.world, &[2, 3, 4]).await;
        for n in [0, 3] {
            fixture.world.wipe(n);
            fixture.world.start(n).await;
        }
        fixture.assert_reaches(&[2, 3, 4]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleting_a_moving_topic_deletes_its_old_and_new_replicas() {
    run_local(async {
        let fixture = Fixture::new(3, 7, &[1]).await;
        reassign(&fixture.world, &[2, 3]).await;
        wait_until("the copy has started", || fixture.world.node(1).directory().group(GROUP).is_some()).await;

        execute(&fixture.world, Command::DeleteTopic(DeleteTopic { name: "alpha".parse().unwrap(), id: None })).await;
        let is_gone = |node: &Node| node.directory().group(GROUP).is_none();
        wait_until("all replicas are deleted", || fixture.world.running_nodes().all(is_gone)).await;
    })
    .await;
}

/// Each entry of the controller's log costs every node time in proportion to the number of Raft groups.
#[tokio::test(start_paused = true)]
async fn many_moves_need_few_entries_in_the_log_of_the_controller() {
    run_local(async {
        let world = World::with_config(3, 8, |config| config.cluster.home_groups = 1).await;
        let topic = world.create_topic("alpha", 90, 1).await;
        let controller = world.node(0).controller();
        assert!(controller.wait_for_leaders(topic, secs(20)).await);
        let entries = || world.node(0).directory().group(GroupId(0)).unwrap().last().unwrap().index;
        let before = entries();

        let groups = controller.metadata().topic(topic).unwrap().partitions.clone();
        execute(&world, plan(groups.into_iter(), &[3])).await;
        let is_settled = || controller.metadata().groups.values().all(|placement| placement.reassignment.is_none());
        wait_until("all partitions have moved", is_settled).await;
        assert!(entries() - before < 30, "{} entries for 60 moves", entries() - before);
    })
    .await;
}
