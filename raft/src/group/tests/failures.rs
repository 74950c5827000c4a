//! Tests of crashes, network partitions and stalls.

use super::world::{GROUP, Outcome, TestOwner, World, simulate};
use crate::{
    GroupId, NodeId, ReplicaId,
    env::supervisor::testing::{kill_oldest, killed_tasks_exited},
    group::{Role, TransferError},
    transport::Lane,
};
use futures_util::FutureExt;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

#[test]
fn crashed_leader_is_replaced_without_data_loss() {
    for seed in 10..20 {
        simulate(seed, async move {
            let mut world = World::start(seed, 3).await;
            let old_leader = world.wait_for_leader().await;
            world.propose(old_leader, 0..100);
            world.wait_all_applied(100).await;

            world.crash(old_leader);
            let crashed = tokio::time::Instant::now();
            let new_leader = world.wait_for_leader().await;
            let failover_time = crashed.elapsed();
            assert!(failover_time < Duration::from_millis(1_500), "{failover_time:?}");

            world.propose(new_leader, 100..200);
            world.wait_all_applied(200).await;
            world.restart(old_leader).await;
            world.wait_all_applied(200).await;
            world.assert_converged();
            assert_eq!(world.leaders(), [new_leader]);
        });
    }
}

#[test]
fn applied_entries_survive_full_cluster_restart() {
    for seed in 20..30 {
        simulate(seed, async move {
            let mut world = World::start(seed, 3).await;
            let mut count = 0;
            for _ in 0..3 {
                let leader = world.wait_for_leader().await;
                world.propose(leader, count..count + 300);
                // Crash while some proposals are applied and others are in flight.
                world.sleep_ms(u64::from(world.started.elapsed().subsec_millis()) % 7 + 2).await;
                let applied = world.live_nodes().map(|(_, node)| node.owner.applied_count()).max().unwrap();
                assert!(applied >= count);

                world.restart_all().await;
                let leader = world.wait_for_leader().await;
                assert!(
                    world.node(leader).owner.applied_count() >= applied,
                    "{} < {applied}",
                    world.node(leader).owner.applied_count()
                );

                count = world.node(leader).owner.applied_count();
                world.wait_all_applied(count).await;
                world.assert_converged();
            }
        });
    }
}

#[test]
fn raft_group_has_a_leader_again_after_its_leader_crashes_and_restarts_quickly() {
    simulate(31, async {
        let mut world = World::start(31, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        world.crash(leader);
        world.sleep_ms(50).await;
        world.restart(leader).await;

        let leader = world.wait_for_leader().await;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

#[test]
fn restarting_a_follower_of_an_idle_raft_group_does_not_depose_the_leader() {
    simulate(32, async {
        let mut world = World::start(32, 3).await;
        let leader = world.wait_for_leader().await;
        world.sleep_ms(10_000).await;
        let term = world.node(leader).owner.role().term;

        let follower = if leader == 1 { 2 } else { 1 };
        world.crash(follower);
        world.sleep_ms(50).await;
        world.restart(follower).await;
        world.sleep_ms(5_000).await;

        assert_eq!(world.leaders(), [leader]);
        assert_eq!(world.node(leader).owner.role().term, term);
    });
}

#[test]
fn raft_proposals_complete_in_order_even_when_some_are_rejected() {
    simulate(33, async {
        let world = World::start(33, 3).await;
        let leader = world.wait_for_leader().await;
        let followers: Vec<u32> = (1..=3).filter(|id| *id != leader).collect();
        let term = world.node(leader).owner.role().term;

        for step in 0..1_000 {
            if step == 100 {
                followers.iter().for_each(|id| world.hub.isolate(NodeId(*id)));
            } else if step == 600 {
                world.hub.heal();
            }
            world.node(leader).group().propose(step, term, super::world::payload(step));
            world.sleep_ms(3).await;
        }
        world.sleep_ms(3_000).await;

        let outcomes = world.node(leader).owner.outcomes();
        let order: Vec<u64> = outcomes.iter().map(|(proposal, _)| *proposal).collect();
        assert!(order.is_sorted(), "outcomes out of order");
        assert!(
            outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Rejected(_))),
            "no proposal was rejected"
        );
        let applied = world.node(leader).owner.applied_proposals();
        assert!(applied.is_sorted(), "applied out of order");
        world.assert_converged();
    });
}

/// The target's node is alive, and its log is complete or nearly so.
#[test]
fn leader_rejects_transfer_to_closed_replica_and_keeps_leading() {
    for missed in [0, 10] {
        simulate(33, async {
            let world = World::start(33, 3).await;
            let leader = world.wait_for_leader().await;
            let term = world.node(leader).owner.role().term;
            world.propose(leader, 0..10);
            world.wait_all_applied(10).await;

            let target = if leader == 1 { 2 } else { 1 };
            world.node(target).group().close().await;
            world.propose(leader, 10..10 + missed);
            world.sleep_ms(100).await;
            let result = world.node(leader).group().transfer(world.node(target).replica).await;
            assert!(matches!(result, Err(TransferError::NotReady { .. })), "{result:?}");

            world.node(leader).group().barrier().await.unwrap();
            assert_eq!(world.node(leader).owner.role().term, term);
        });
    }
}

/// This test and the next two skip the confirmation of the target, as if the target failed right after it.
#[test]
fn raft_group_recovers_from_leadership_transfer_to_unreachable_target() {
    simulate(34, async {
        let world = World::start(34, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let target = if leader == 1 { 2 } else { 1 };
        world.hub.isolate(NodeId(target));
        let to = world.node(target).replica;
        let result = world.node(leader).group().replica.load().await.unwrap().transfer(to).await;
        assert!(matches!(result, Err(TransferError::TimedOut { .. })), "{result:?}");

        world.hub.heal();
        world.sleep_ms(3_000).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

/// A leader that gave up after a failed transfer must still send the target its missing entries, or no replica could be
/// elected.
#[test]
fn raft_group_elects_a_leader_after_failed_leadership_transfer_to_its_only_live_follower() {
    simulate(36, async {
        let mut world = World::start(36, 3).await;
        let leader = world.wait_for_leader().await;
        let term = world.node(leader).owner.role().term;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let [target, third] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
            unreachable!("the cluster has three nodes")
        };
        world.crash(third);
        world.hub.isolate(NodeId(target));
        world.propose(leader, 10..12);
        world.sleep_ms(100).await;

        let to = world.node(target).replica;
        let result = world.node(leader).group().replica.load().await.unwrap().transfer(to).await;
        assert!(matches!(result, Err(TransferError::TimedOut { .. })), "{result:?}");

        // The target is suspected by now, so replication to it is in a long backoff.
        world.sleep_ms(1_000).await;
        world.hub.heal();
        let healed = tokio::time::Instant::now();
        let is_new_leader = |role: &Role| role.leading && role.ready && role.term > term;
        while !world.live_nodes().any(|(_, node)| is_new_leader(&node.owner.role())) {
            world.sleep_ms(10).await;
            assert!(
                healed.elapsed() < Duration::from_secs(3),
                "no new leader was elected: {:?}",
                world.node(target).owner.role()
            );
        }

        world.wait_all_applied(12).await;
        world.assert_converged();
    });
}

#[test]
fn raft_group_elects_new_leader_after_leadership_transfer_to_crashed_node_is_cancelled() {
    simulate(48, async {
        let mut world = World::start(48, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        // The group goes idle: only a write would reveal that no quorum responds.
        world.sleep_ms(10_000).await;
        let target = if leader == 1 { 2 } else { 1 };
        let to = world.node(target).replica;
        world.crash(target);
        let transfer = async { world.node(leader).group().replica.load().await?.transfer(to).await };
        assert!(tokio::time::timeout(Duration::from_millis(100), transfer).await.is_err());

        world.sleep_ms(3_000).await;
        let next = world.wait_for_leader().await;
        world.node(next).group().barrier().await.unwrap();
        assert_ne!(next, leader);
    });
}

#[test]
fn new_leader_is_elected_when_old_leader_shuts_down_without_reaching_its_followers() {
    simulate(49, async {
        let mut world = World::start(49, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        for other in (1..=3).filter(|id| *id != leader) {
            world.hub.break_connection(NodeId(leader), NodeId(other), Lane::Control);
        }
        // Only the replica closes: its node stays alive and is not suspected.
        let group = world.nodes.get_mut(&leader).unwrap().group.take().unwrap();
        group.close().await;

        let next = world.wait_for_leader().await;
        world.propose(next, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

#[test]
fn partitioned_leader_is_replaced_and_rejoins_as_follower() {
    simulate(35, async {
        let world = World::start(35, 3).await;
        let old_leader = world.wait_for_leader().await;
        world.propose(old_leader, 0..10);
        world.wait_all_applied(10).await;

        world.hub.isolate(NodeId(old_leader));
        world.sleep_ms(2_000).await;
        let new_leader = world.wait_for_leader().await;
        assert_ne!(old_leader, new_leader);

        world.propose(old_leader, 500..510);
        world.propose(new_leader, 10..20);
        world.sleep_ms(3_000).await;

        world.hub.heal();
        world.wait_all_applied(20).await;
        world.sleep_ms(2_000).await;
        assert_eq!(world.leaders().len(), 1);
        world.assert_converged();
        assert_eq!(world.node(new_leader).owner.applied_count(), 20);
    });
}

#[test]
fn reopened_replica_does_not_acknowledge_unflushed_entries() {
    simulate(47, async {
        let mut world = World::start(47, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        // The leader's only reachable follower has a stalled disk, so a commit depends on that disk.
        let others: Vec<u32> = (1..=3).filter(|id| *id != leader).collect();
        let follower = others[0];
        let absent = others[1];
        world.hub.isolate(NodeId(absent));
        world.node(follower).disk.stall(Duration::from_millis(300));
        world.propose(leader, 10..20);
        world.sleep_ms(20).await;

        let host = world.node(follower).host.clone().unwrap();
        world.node(follower).group().close().await;
        let owner = Arc::new(TestOwner::default());
        let replica = world.node(follower).replica;
        let opening = tokio::task::spawn_local({
            let owner = owner.clone();
            async move { host.open(GROUP, replica, owner).await.unwrap() }
        });
        world.sleep_ms(200).await;
        assert_eq!(world.node(leader).owner.applied_count(), 10, "entries on only one disk must not be committed");

        let node = world.nodes.get_mut(&follower).unwrap();
        (node.group, node.owner) = (Some(opening.await.unwrap()), owner);
        world.hub.heal();
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

/// The removal must wait for the concurrent `open`, or the tasks that `open` starts would keep running, unknown to
/// their node.
#[test]
fn removal_of_a_replica_that_is_still_opening_waits_for_the_open_to_finish() {
    simulate(58, async {
        let world = World::start(58, 3).await;
        let host = world.node(1).host.clone().unwrap();
        let group = GroupId(GROUP.0 + 1);
        let owner = Arc::new(TestOwner::default());

        let (opened, removed) = tokio::join!(host.open(group, ReplicaId(1), owner), host.remove(group));
        removed.unwrap();
        assert!(opened.is_ok() && host.group(group).is_none());

        // A new replica of the same group can be bootstrapped and becomes leader.
        let voters = BTreeMap::from([(ReplicaId(2), NodeId(1))]);
        assert!(host.bootstrap(group, ReplicaId(2), &voters).await.unwrap());
        let new_owner = Arc::new(TestOwner::default());
        host.open(group, ReplicaId(2), new_owner.clone()).await.unwrap().campaign_first();
        world.sleep_ms(5_000).await;
        assert!(new_owner.role().ready, "{:?}", new_owner.role());
    });
}

#[test]
fn panic_in_a_critical_task_of_one_replica_fails_only_that_replica() {
    for task in
        ["Raft monitor", "checkpoint task", "proposer", "Raft request server", "election driver", "openraft task"]
    {
        simulate(67, async {
            let world = World::start(67, 3).await;
            world.wait_for_leader().await;

            kill_oldest(task);
            world.sleep_ms(2_000).await;
            let failed: Vec<_> = world.live_nodes().filter_map(|(_, node)| node.owner.failure()).collect();
            assert_eq!(failed, [format!("{task} panicked: killed by a test")]);

            let next = world.wait_for_leader().await;
            world.propose(next, 0..10);
            world.wait_applied(next, 10).await;
        });
    }
}

#[test]
fn panic_in_failure_detector_or_io_completion_task_marks_the_node_as_failed() {
    for task in ["failure detector", "log completion dispatcher"] {
        simulate(68, async {
            let world = World::start(68, 3).await;
            world.wait_for_leader().await;

            kill_oldest(task);
            world.sleep_ms(10).await;
            assert!(killed_tasks_exited(), "{task} is still running");
            let failed: Vec<_> = world.live_nodes().filter_map(|(_, node)| node.env.failed().now_or_never()).collect();
            assert_eq!(failed, [format!("{task} panicked: killed by a test")]);
        });
    }
}

#[test]
fn panic_in_state_machine_immediately_marks_the_replica_as_failed() {
    simulate(69, async {
        let world = World::start(69, 3).await;
        let leader = world.wait_for_leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        world.node(follower).owner.inject_panic();
        world.propose(leader, 0..1);
        world.sleep_ms(100).await;
        let reason = world.node(follower).owner.failure().expect("the owner must be notified of the failure");
        assert!(reason.contains("injected panic"), "{reason}");
    });
}
