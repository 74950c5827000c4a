//! Tests of a leader on a node with many other active leaders.

use super::world::{World, simulate};
use crate::{testing::network::Timing, transport::rpc::APPEND};
use std::time::Duration;

/// Starts a Raft group whose leader has no permit to stay warm, and whose messages take `delay_ms` each way.
async fn crowded_world(seed: u64, delay_ms: u64) -> (World, u32) {
    let world = World::start(seed, 3).await;
    let leader = world.wait_for_leader().await;
    world.hub.set_timing(Timing { delay: Duration::from_millis(delay_ms), ..Timing::default() });
    world.sleep_ms(10_000).await;
    world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();
    (world, leader)
}

#[test]
fn leader_on_crowded_node_adds_no_heartbeats_or_barriers_to_slow_appends() {
    simulate(6, async {
        let (world, leader) = crowded_world(6, 150).await;
        let heartbeats = || {
            let stats = world.request_counts.stats(leader, leader % 3 + 1, APPEND);
            stats.messages - stats.pipelined_appends
        };
        // The first proposal needs a barrier, since the group was idle.
        world.propose(leader, 0..1);
        world.wait_applied(leader, 1).await;

        let before = heartbeats();
        for number in 1..20 {
            world.sleep_ms(300).await;
            world.propose(leader, number..number + 1);
            world.wait_applied(leader, number + 1).await;
        }

        assert_eq!(heartbeats() - before, 0);
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
        world.wait_all_applied(20).await;
    });
}
