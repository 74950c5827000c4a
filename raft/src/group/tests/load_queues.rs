//! The queues in which unloaded replicas wait for their load. Each starts with 16 places.

use super::world::{GROUP, TestOwner, World, payload, simulate};
use crate::{GroupId, NodeId, ReplicaId, group::Group};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{task::spawn_local, time::timeout};

/// The replicas of one Raft group, by node.
pub(super) type Replicas = BTreeMap<u32, (Group, Arc<TestOwner>)>;

/// Starts three nodes with `count` additional Raft groups that node 1 leads.
pub(super) async fn start_groups(seed: u64, count: u64) -> (World, Vec<Replicas>) {
    let world = World::start(seed, 3).await;
    assert_eq!(world.wait_for_leader().await, 1);

    let voters: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id.into()), NodeId(id))).collect();
    let mut groups = Vec::new();
    for id in (0..count).map(|n| GroupId(2_000 + n)) {
        let mut replicas = Replicas::new();
        for (number, node) in world.live_nodes() {
            let host = node.host.as_ref().unwrap();
            let owner = Arc::new(TestOwner::default());
            let open = node.tasks.tag(async {
                host.bootstrap(id, node.replica, &voters).await.unwrap();
                host.open(id, node.replica, owner.clone()).await.unwrap()
            });
            let group = open.await;
            replicas.insert(number, (group, owner));
        }
        replicas[&1].0.campaign_first();
        groups.push(replicas);
    }

    wait_until(|| groups.iter().all(|replicas| replicas[&1].1.role().ready)).await;
    (world, groups)
}

pub(super) async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(30), poll).await.expect("the condition must hold within 30 s");
}

#[test]
fn followers_that_are_loaded_to_purge_their_logs_do_not_wait_for_their_idle_leaders() {
    simulate(1, async {
        let (mut world, groups) = start_groups(1, 20).await;
        for replicas in &groups {
            let (leader, owner) = &replicas[&1];
            (0..300).for_each(|number| leader.propose(number, owner.role().term, payload(number)));
            wait_until(|| replicas.values().all(|(_, owner)| owner.applied_count() == 300)).await;
        }
        // Entries reach their segments, and can be purged, only once later writes have filled the WAL.
        for step in 0..40 {
            world.propose(1, step * 100..(step + 1) * 100);
            world.wait_all_applied((step + 1) * 100).await;
        }
        world.enable_unloading();
        world.wait_until_unloaded().await;

        // A node that is short of memory would keep each place until the replica is unloaded.
        world.node(2).host.as_ref().unwrap().set_loaded_replicas_max(1_000);
        let lease = world.host_options.timing.election_max;
        for replicas in &groups {
            let (follower, _) = &replicas[&2];
            let compaction = timeout(lease, follower.compact(300)).await;
            compaction.expect("earlier purges must not keep their places in the queue").unwrap();
        }
        wait_until(|| groups.iter().all(|replicas| replicas[&2].0.log().purged().is_some())).await;
    });
}

#[test]
fn proposal_overtakes_barriers_that_wait_for_their_loads() {
    simulate(2, async {
        let (mut world, groups) = start_groups(2, 96).await;
        world.enable_unloading();
        world.wait_until_unloaded().await;

        let spawn_barrier = |replicas: &Replicas| {
            let leader = replicas[&1].0.clone();
            spawn_local(async move { leader.barrier().await })
        };
        let (last, others) = groups.split_last().unwrap();
        let barriers: Vec<_> = others.iter().map(spawn_barrier).collect();
        world.sleep_ms(10).await;
        // The replica that gets the proposal already waits at the end of the queue.
        let last_barrier = spawn_barrier(last);
        world.sleep_ms(10).await;

        let (leader, owner) = &last[&1];
        leader.propose(0, owner.role().term, payload(0));
        wait_until(|| owner.applied_count() == 1).await;
        let finished = barriers.iter().filter(|barrier| barrier.is_finished()).count();
        assert!(finished <= barriers.len() / 2, "the proposal waited for {finished} barriers");

        for barrier in barriers.into_iter().chain([last_barrier]) {
            barrier.await.unwrap().unwrap();
        }
    });
}

#[test]
fn election_that_a_client_waits_for_overtakes_the_others() {
    simulate(3, async {
        let (mut world, groups) = start_groups(3, 96).await;
        world.enable_unloading();
        world.wait_until_unloaded().await;

        // Node 2 campaigns first in these Raft groups, so no vote request loads them.
        let campaigns_first = |id: GroupId| id != GROUP && id.0 % 3 != 2;
        let host = world.node(2).host.clone().unwrap();
        world.crash(1);
        wait_until(|| host.loaded_groups().into_iter().any(campaigns_first)).await;
        world.sleep_ms(20).await;

        // The first elections keep their places for over 100 ms, until their replicas are unloaded.
        let is_loaded = |replicas: &Replicas| host.loaded_groups().contains(&replicas[&2].0.id());
        let is_queued = |replicas: &&Replicas| campaigns_first(replicas[&2].0.id()) && !is_loaded(replicas);
        let queued: Vec<_> = groups.iter().filter(is_queued).collect();
        let (awaited, others) = queued.split_last().unwrap();
        awaited[&2].0.prioritize_election();
        world.sleep_ms(50).await;
        assert!(is_loaded(awaited), "the awaited election is still queued");

        let has_leader = |replicas: &Replicas| [2, 3].iter().any(|node| replicas[node].1.role().ready);
        wait_until(|| has_leader(awaited)).await;
        let elected = others.iter().filter(|replicas| has_leader(replicas)).count();
        assert!(elected < others.len() / 2, "{elected} of {} queued elections came first", others.len());
    });
}
