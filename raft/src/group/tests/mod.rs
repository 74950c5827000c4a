//! Tests of whole Raft groups over simulated disks and a simulated network, in virtual time on one thread.

mod catch_up;
mod changes;
mod crowding;
mod elections;
mod failures;
mod load_queues;
mod move_throttle;
mod request_counts;
mod restarts;
mod restored_disk;
mod round_trips;
mod slow_disks;
mod streams;
mod unknown_peers;
mod unloading;
mod world;

use crate::transport::rpc::{APPEND, ELECT, SNAPSHOT, VOTE};
use world::{World, simulate};

#[test]
fn single_node_raft_group_applies_proposals_before_and_after_a_restart() {
    simulate(1, async {
        let mut world = World::start(1, 1).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..100);
        world.wait_all_applied(100).await;

        world.restart_all().await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 100..150);
        world.wait_all_applied(150).await;
        world.assert_converged();
    });
}

#[test]
fn three_nodes_elect_one_leader_and_apply_entries_in_order() {
    simulate(2, async {
        let world = World::start(2, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..1_000);
        world.wait_all_applied(1_000).await;
        world.assert_converged();
        assert_eq!(world.leaders(), [leader]);
        assert_eq!(world.node(leader).owner.applied_proposals(), (0..1_000).collect::<Vec<_>>());
    });
}

#[test]
fn raft_simulation_with_same_seed_produces_same_message_history() {
    let history = |seed| {
        simulate(seed, async move {
            let mut world = World::start(seed, 3).await;
            let leader = world.wait_for_leader().await;
            world.propose(leader, 0..200);
            world.wait_all_applied(200).await;

            world.crash(leader);
            let leader = world.wait_for_leader().await;
            world.propose(leader, 200..300);
            world.wait_all_applied(300).await;
            (world.hub.fingerprint(), tokio::time::Instant::now() - world.started)
        })
    };

    assert_eq!(history(3), history(3));
    assert_ne!(history(3).0, history(4).0);
}

#[test]
fn leader_beside_many_active_groups_is_idle_once_a_quorum_responds_but_still_notices_its_loss() {
    simulate(5, async {
        let world = World::start(5, 3).await;
        let leader = world.wait_for_leader().await;
        world.sleep_ms(10_000).await;
        world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();

        let before = world.request_counts.total_messages(APPEND);
        world.propose(leader, 0..1);
        world.wait_all_applied(1).await;
        world.sleep_ms(10_000).await;
        let sent = world.request_counts.total_messages(APPEND) - before;
        assert!(sent <= 10, "one proposal took {sent} appends and heartbeats");

        // The followers still hear the leader, so only the leader can notice the failure.
        for follower in (1..=3).filter(|node| *node != leader) {
            world.hub.block(crate::NodeId(follower), crate::NodeId(leader));
        }
        world.propose(leader, 1..2);
        world.sleep_ms(5_000).await;
        assert!(world.leaders().iter().any(|node| *node != leader));
    });
}

#[test]
fn idle_raft_group_sends_no_messages_until_next_proposal() {
    simulate(5, async {
        let world = World::start(5, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        world.sleep_ms(10_000).await;
        let message_counts =
            || [APPEND, VOTE, SNAPSHOT, ELECT].map(|service| world.request_counts.total_messages(service));
        let before = message_counts();
        world.sleep_ms(20_000).await;
        assert_eq!(message_counts(), before, "an idle group must send no append, vote, checkpoint or election request");
        assert_eq!(world.leaders(), [leader]);

        let term = world.node(leader).owner.role().term;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        assert_eq!(world.node(leader).owner.role().term, term);
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
    });
}
