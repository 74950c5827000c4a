//! What a change of leader and a pause cost on a slow network.

use super::world::{World, simulate};
use crate::{clock, testing::network::Timing, transport::rpc::APPEND};
use std::time::Duration;

const ROUND_TRIP: Duration = Duration::from_millis(80);
const ENTRIES: u64 = 2_000;

/// Starts a Raft group with a long log, whose leader has been idle for longer than its lease.
async fn distant_world(seed: u64) -> (World, u32) {
    let world = World::start(seed, 3).await;
    let leader = world.wait_for_leader().await;
    world.propose(leader, 0..ENTRIES);
    world.wait_all_applied(ENTRIES).await;
    world.hub.set_timing(Timing { delay: ROUND_TRIP / 2, ..Timing::default() });
    world.sleep_ms(10_000).await;
    (world, leader)
}

#[test]
fn new_leader_resends_nothing_and_commits_after_two_round_trips() {
    simulate(1, async {
        let (mut world, old) = distant_world(1).await;
        let survivors = Vec::from_iter((1..=3).filter(|id| *id != old));
        let appends = |world: &World| -> u64 {
            let sent = |from: usize| world.request_counts.stats(survivors[from], survivors[1 - from], APPEND);
            sent(0).pipelined_appends + sent(1).pipelined_appends
        };
        let before = appends(&world);

        world.crash(old);
        while !survivors.iter().any(|id| world.node(*id).owner.role().leading) {
            world.sleep_ms(1).await;
        }
        let elected_at = clock::now();
        world.wait_for_leader().await;
        assert!(clock::now() - elected_at < ROUND_TRIP * 3, "{:?}", clock::now() - elected_at);
        // The term's first entry, and at most the news of its commit.
        assert!(appends(&world) - before <= 2);
    });
}

#[test]
fn write_after_a_pause_takes_one_round_trip() {
    let latency = |is_unloaded: bool, round_trip: Duration| {
        simulate(2, async {
            let (mut world, leader) = distant_world(2).await;
            if is_unloaded {
                world.enable_unloading();
                world.wait_until_unloaded().await;
            }
            world.hub.set_timing(Timing { delay: round_trip / 2, ..Timing::default() });

            let started = clock::now();
            world.propose(leader, ENTRIES..ENTRIES + 1);
            world.wait_applied(leader, ENTRIES + 1).await;
            clock::now() - started
        })
    };
    for is_unloaded in [false, true] {
        // A leader that is loaded again reads its disk first.
        let (near, far) = (latency(is_unloaded, Duration::ZERO), latency(is_unloaded, ROUND_TRIP));
        assert!(far < near + ROUND_TRIP * 3 / 2, "{is_unloaded}: {near:?}, {far:?}");
    }
}

#[test]
fn lease_that_a_write_has_renewed_locally_confirms_no_read() {
    simulate(3, async {
        let (world, leader) = distant_world(3).await;
        // The failure detector has not noticed this yet.
        world.hub.isolate(crate::NodeId(leader));
        let write = async {
            world.sleep_ms(1).await;
            world.propose(leader, ENTRIES..ENTRIES + 1);
        };
        let (read, ()) = tokio::join!(world.node(leader).group().barrier(), write);
        assert!(read.is_err(), "{read:?}");
    });
}
