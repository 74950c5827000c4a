//! Tests of the throttle of learners that a move adds.

use super::world::{World, simulate};
use crate::{GroupId, NodeId, ReplicaId, group::MoveLimit, log};
use std::collections::BTreeMap;
use tokio::time::Instant;

const LEARNER: u32 = 4;
/// The size of a test entry for the throttle.
const ENTRY_BYTES: u64 = 128;
const BACKLOG: u64 = 1_000;
/// The rate at which the backlog takes ten seconds.
const RATE: u64 = BACKLOG * ENTRY_BYTES / 10;

fn set_limit(world: &World, leader: u32, limit: Option<(u64, u32)>) {
    let node = world.node(leader);
    let learner: (GroupId, ReplicaId) = (node.group().id(), ReplicaId(LEARNER.into()));
    let mut limits = BTreeMap::new();
    limits.extend(
        limit.map(|(bytes_per_s, senders)| (learner, MoveLimit { node: NodeId(LEARNER), bytes_per_s, senders })),
    );
    node.host.as_ref().unwrap().set_move_limits(limits);
}

/// Writes the backlog, and adds the learner with this throttle. Returns the world and its leader.
async fn start_move(seed: u64, bytes_per_s: u64, senders: u32) -> (World, u32) {
    let log_options = log::Options { wal_file_bytes: 64 << 10, ..log::Options::default() };
    let world = World::start_with_options(seed, 4, log_options, |host| host.append_bytes = 1 << 10).await;
    let leader = world.wait_for_leader().await;
    world.propose(leader, 0..BACKLOG);
    world.wait_applied(leader, BACKLOG).await;

    set_limit(&world, leader, Some((bytes_per_s, senders)));
    world.node(leader).group().add_learner(ReplicaId(LEARNER.into()), NodeId(LEARNER)).await.unwrap();
    (world, leader)
}

/// Proposes `entries_per_step` entries every 100 ms until the learner has caught up, and checks that the voters apply
/// them without delay. Returns the seconds that this took.
async fn write_until_caught_up(world: &World, leader: u32, entries_per_step: u64) -> f64 {
    let started = Instant::now();
    let mut next = BACKLOG;
    while world.node(LEARNER).owner.applied_count() < next {
        assert!(started.elapsed().as_secs() < 60, "applied {}", world.node(LEARNER).owner.applied_count());
        world.propose(leader, next..next + entries_per_step);
        next += entries_per_step;
        world.sleep_ms(100).await;
        assert!((1..=3).all(|voter| world.node(voter).owner.applied_count() == next), "a voter was slowed down");
    }
    started.elapsed().as_secs_f64()
}

#[test]
fn learner_of_a_move_catches_up_at_its_throttle_even_if_the_group_is_written_faster() {
    // The second case writes at twice the throttle.
    for entries_per_step in [0, 20] {
        simulate(70, async {
            let (world, leader) = start_move(70, RATE, 1).await;
            let seconds = write_until_caught_up(&world, leader, entries_per_step).await;
            assert!((9.0..11.0).contains(&seconds), "{seconds} s with {entries_per_step} entries per step");
            assert_eq!(world.node(leader).host.as_ref().unwrap().catch_up_bytes_sent(), 0);
        });
    }
}

#[test]
fn nodes_that_send_to_the_same_node_share_its_throttle() {
    simulate(71, async {
        let (world, leader) = start_move(71, RATE, 2).await;
        let seconds = write_until_caught_up(&world, leader, 0).await;
        assert!((19.0..21.0).contains(&seconds), "{seconds} s");
    });
}

#[test]
fn change_of_the_throttle_applies_at_once_to_a_running_move() {
    for (limit, seconds_max) in [(Some((10 * RATE, 1)), 1.5), (Some((0, 1)), 0.5), (None, 0.5)] {
        simulate(72, async {
            let (world, leader) = start_move(72, 1, 1).await;
            world.sleep_ms(10_000).await;
            assert!(world.node(LEARNER).owner.applied_count() < 50);

            set_limit(&world, leader, limit);
            let seconds = write_until_caught_up(&world, leader, 0).await;
            assert!(seconds < seconds_max, "{seconds} s with {limit:?}");
            world.assert_converged();
        });
    }
}
