//! Tests of a leader on a node with many other active leaders.

use super::world::{World, simulate};
use crate::{
    testing::network::Timing,
    transport::rpc::{APPEND, ELECT},
};
use std::time::Duration;

/// Starts a Raft group whose leader has no permit to stay warm, and whose messages take `delay_ms` each way.
async fn crowded_world(seed: u64, delay_ms: u64) -> (World, u32) {
    let mut world = World::start(seed, 3).await;
    // A node without room for replicas is crowded whatever its permits, and each load needs a barrier.
    world.disable_unloading();
    let leader = world.wait_for_leader().await;
    world.hub.set_timing(Timing { delay: Duration::from_millis(delay_ms), ..Timing::default() });
    world.sleep_ms(10_000).await;
    world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();
    (world, leader)
}

/// Counts the heartbeats that one of the followers was sent.
fn heartbeats(world: &World, leader: u32) -> u64 {
    let stats = world.request_counts.stats(leader, leader % 3 + 1, APPEND);
    stats.messages - stats.pipelined_appends
}

async fn assert_slow_appends_cause_no_heartbeats(world: &World, leader: u32) {
    // The first proposal needs a barrier, since the group was idle.
    world.propose(leader, 0..1);
    world.wait_applied(leader, 1).await;

    let before = heartbeats(world, leader);
    for number in 1..20 {
        world.sleep_ms(300).await;
        world.propose(leader, number..number + 1);
        world.wait_applied(leader, number + 1).await;
    }

    assert_eq!(heartbeats(world, leader) - before, 0);
    assert_eq!(world.node(leader).owner.rejection_count(), 0);
    world.wait_all_applied(20).await;
}

#[test]
fn leader_on_crowded_node_adds_no_heartbeats_or_barriers_to_slow_appends() {
    simulate(6, async {
        let (world, leader) = crowded_world(6, 150).await;
        assert_slow_appends_cause_no_heartbeats(&world, leader).await;
    });
}

#[test]
fn warm_leader_on_crowded_node_adds_no_heartbeats_to_appends_that_outlast_its_lease() {
    simulate(6, async {
        let mut world = World::start(6, 3).await;
        world.disable_unloading();
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..1);
        world.wait_all_applied(1).await;
        world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();

        let mut before = 0;
        for number in 1..40 {
            // After a sudden rise, the failure detector would suspect the nodes.
            let delay = Duration::from_millis(100 * number.min(9));
            world.hub.set_timing(Timing { delay, ..Timing::default() });
            if number == 20 {
                before = heartbeats(&world, leader);
            }
            world.propose(leader, number..number + 1);
            world.sleep_ms(600).await;
        }

        assert_eq!(heartbeats(&world, leader) - before, 0);
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
        world.wait_all_applied(40).await;
    });
}

#[test]
fn node_with_too_many_loaded_replicas_is_crowded_although_no_leader_is_warm() {
    simulate(6, async {
        let mut world = World::start(6, 3).await;
        let leader = world.wait_for_leader().await;
        world.hub.set_timing(Timing { delay: Duration::from_millis(150), ..Timing::default() });
        world.sleep_ms(10_000).await;
        world.live_nodes().for_each(|(_, node)| node.group().keep_loaded());
        world.enable_unloading();

        assert_slow_appends_cause_no_heartbeats(&world, leader).await;
    });
}

#[test]
fn skipped_heartbeats_do_not_cost_a_leader_its_quorum_when_the_node_stops_being_crowded() {
    simulate(7, async {
        let (world, leader) = crowded_world(7, 1).await;
        world.propose(leader, 0..1);
        world.wait_all_applied(1).await;
        for follower in (1..=3).filter(|id| *id != leader) {
            world.node(follower).group().close().await;
        }
        world.propose(leader, 1..2);
        world.sleep_ms(1_500).await;

        let election_requests = || world.request_counts.total_messages(ELECT);
        let before = election_requests();
        world.node(leader).host.as_ref().unwrap().return_warm_leader_permits(10);
        world.sleep_ms(250).await;
        assert_eq!(election_requests(), before);

        // The heartbeats that the leader sends from now on get no response either.
        world.sleep_ms(2_000).await;
        assert!(election_requests() > before);
    });
}
