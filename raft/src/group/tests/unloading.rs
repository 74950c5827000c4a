//! Idle replicas that are unloaded, and loaded again for requests, messages and elections.

use super::world::{GROUP, TestOwner, World, payload, simulate};
use crate::{
    GroupId, NodeId, ReplicaId,
    transport::rpc::{APPEND, ELECT, VOTE},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Returns a group that has applied ten commands and is unloaded on all nodes, and its leader.
async fn start_unloaded(seed: u64, node_count: u32) -> (World, u32) {
    let mut world = World::start(seed, node_count).await;
    world.enable_unloading();
    let leader = world.wait_for_leader().await;
    world.propose(leader, 0..10);
    world.wait_all_applied(10).await;
    world.wait_until_unloaded().await;
    (world, leader)
}

#[test]
fn unloaded_leader_resumes_its_term_for_proposals_and_barriers() {
    for node_count in [1, 3] {
        simulate(1, async {
            let (world, leader) = start_unloaded(1, node_count).await;
            let role = world.node(leader).owner.role();
            let group = world.node(leader).group();

            for round in 1..=3 {
                world.propose(leader, round * 1_000..round * 1_000 + 500);
                world.wait_all_applied(10 + round * 500).await;
                world.wait_until_unloaded().await;
                assert_eq!(group.barrier().await.unwrap(), group.log().last().unwrap().index);
                world.wait_until_unloaded().await;
            }

            world.assert_converged();
            assert_eq!(world.node(leader).owner.role(), role);
            assert_eq!(world.node(leader).owner.rejection_count(), 0);
            assert!(world.live_nodes().all(|(_, node)| node.owner.restore_count() == 0));
        });
    }
}

#[test]
fn unloaded_replicas_report_members_and_progress_and_send_nothing() {
    simulate(2, async {
        let (world, leader) = start_unloaded(2, 3).await;
        let group = world.node(leader).group();
        let message_counts = || [APPEND, VOTE, ELECT].map(|service| world.request_counts.total_messages(service));
        let before = message_counts();

        assert_eq!(group.members().voters.len(), 3);
        assert_eq!(group.progress().unwrap().into_values().collect::<Vec<_>>(), [group.log().last(); 3]);
        assert_eq!(world.node(leader % 3 + 1).group().progress(), None);
        world.sleep_ms(30_000).await;
        assert_eq!((message_counts(), world.loaded_replicas()), (before, 0));
    });
}

#[test]
fn proposal_is_applied_whenever_it_arrives_during_unloading() {
    simulate(3, async {
        let (world, leader) = start_unloaded(3, 3).await;
        world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();
        for number in 10..150 {
            world.propose(leader, number..number + 1);
            world.sleep_ms(number * 10).await;
        }

        world.wait_all_applied(150).await;
        world.assert_converged();
        assert_eq!(world.node(leader).owner.applied_proposals(), (0..150).collect::<Vec<_>>());
    });
}

#[test]
fn unloaded_followers_replace_a_dead_leader_which_catches_up_after_its_restart() {
    simulate(4, async {
        let (mut world, old_leader) = start_unloaded(4, 3).await;
        world.crash(old_leader);
        let leader = world.wait_for_leader().await;
        world.wait_until_unloaded().await;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        world.wait_until_unloaded().await;

        world.restart(old_leader).await;
        world.wait_all_applied(20).await;
        world.wait_until_unloaded().await;
        world.assert_converged();
        assert_eq!(world.leaders(), [leader]);
    });
}

#[test]
fn leader_that_was_replaced_while_unloaded_passes_no_barrier_and_commits_nothing() {
    simulate(5, async {
        let (world, old_leader) = start_unloaded(5, 3).await;
        world.hub.isolate(NodeId(old_leader));
        world.sleep_ms(3_000).await;
        let leader = world.wait_for_leader().await;
        assert_ne!(leader, old_leader);
        world.propose(leader, 10..20);
        world.wait_applied(leader, 20).await;

        assert!(world.node(old_leader).group().barrier().await.is_err());
        world.propose(old_leader, 100..101);
        world.wait_until_unloaded().await;
        assert_eq!(world.node(old_leader).owner.rejection_count(), 1);

        world.hub.heal();
        world.wait_all_applied(20).await;
        world.assert_converged();
        assert_eq!(world.leaders(), [leader]);
    });
}

#[test]
fn unloaded_leader_updates_a_follower_that_returns_from_a_partition() {
    simulate(6, async {
        let (world, leader) = start_unloaded(6, 3).await;
        let follower = leader % 3 + 1;
        world.hub.isolate(NodeId(follower));
        world.propose(leader, 10..20);
        world.wait_applied(leader, 20).await;
        world.wait_until_unloaded().await;

        world.hub.heal();
        world.wait_all_applied(20).await;
        world.wait_until_unloaded().await;
        world.assert_converged();
    });
}

#[test]
fn replica_without_a_live_majority_unloads_and_campaigns_when_the_majority_returns() {
    simulate(7, async {
        let (mut world, _) = start_unloaded(7, 3).await;
        (1..=3).for_each(|node| world.crash(node));
        world.restart(1).await;
        world.wait_until_unloaded().await;
        world.hub.partition(NodeId(1), NodeId(2));
        world.restart(2).await;
        world.wait_until_unloaded().await;

        world.hub.heal();
        let leader = world.wait_for_leader().await;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

#[test]
fn unloaded_leader_transfers_resigns_and_closes() {
    simulate(8, async {
        let (world, first) = start_unloaded(8, 3).await;
        let second = first % 3 + 1;
        world.node(first).group().transfer(ReplicaId(second.into())).await.unwrap();
        world.wait_until_unloaded().await;
        assert_eq!(world.leaders(), [second]);

        world.node(second).group().resign(world.node(second).owner.role().term);
        world.sleep_ms(3_000).await;
        world.wait_until_unloaded().await;
        let third = world.wait_for_leader().await;
        assert_ne!(third, second);

        world.node(third).group().close().await;
        assert!(world.node(third).group().barrier().await.is_err());
        world.sleep_ms(3_000).await;
        assert_ne!(world.wait_for_leader().await, third);
    });
}

#[test]
fn leader_that_resumes_its_term_does_not_resend_its_log() {
    simulate(10, async {
        let (world, leader) = start_unloaded(10, 3).await;
        world.propose(leader, 10..2_000);
        world.wait_all_applied(2_000).await;
        world.wait_until_unloaded().await;

        let sent_bytes = || world.request_counts.stats(leader, leader % 3 + 1, APPEND).bytes;
        let before = sent_bytes();
        world.propose(leader, 2_000..2_001);
        world.wait_all_applied(2_001).await;
        assert!(sent_bytes() - before < before / 20, "{} bytes after {before}", sent_bytes() - before);
    });
}

#[test]
fn leader_with_a_stalled_follower_unloads_and_retries() {
    simulate(11, async {
        let (world, leader) = start_unloaded(11, 3).await;
        let follower = leader % 3 + 1;
        world.node(follower).group().close().await;
        world.propose(leader, 10..20);
        world.wait_applied(leader, 20).await;

        for _ in 0..2 {
            world.wait_until_unloaded().await;
            let messages = || world.request_counts.stats(leader, follower, APPEND).messages;
            let before = messages();
            world.sleep_ms(6_000).await;
            assert!(messages() > before);
        }
    });
}

#[test]
fn replica_unloads_at_each_step_of_replacing_a_lost_one() {
    simulate(12, async {
        let (mut world, leader) = start_unloaded(12, 3).await;
        let wiped = leader % 3 + 1;
        let successor = ReplicaId(65_536);
        world.crash(wiped);
        world.start_empty(wiped, successor.0).await;
        world.wait_until_unloaded().await;

        let group = world.node(leader).group().clone();
        group.add_learner(successor, NodeId(wiped)).await.unwrap();
        world.wait_all_applied(10).await;
        world.wait_until_unloaded().await;
        assert_eq!(group.progress().unwrap()[&successor], group.log().last());

        let remaining = (1..=3).filter(|id| *id != wiped).map(|id| ReplicaId(id.into()));
        group.set_voters(remaining.chain([successor]).collect(), true).await.unwrap();
        world.wait_until_unloaded().await;
        world.crash(leader);
        let leader = world.wait_for_leader().await;
        world.propose(leader, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

#[test]
fn unloaded_replicas_purge_their_logs_while_a_follower_is_down() {
    simulate(13, async {
        let (mut world, leader) = start_unloaded(13, 3).await;
        for step in 0..30 {
            world.propose(leader, 10 + step * 100..110 + step * 100);
            world.wait_all_applied(110 + step * 100).await;
        }
        world.crash(leader % 3 + 1);
        world.wait_until_unloaded().await;

        for (_, node) in world.live_nodes() {
            node.group().compact(3_000).await.unwrap();
        }
        world.sleep_ms(60_000).await;
        world.wait_until_unloaded().await;
        assert!(world.live_nodes().all(|(_, node)| node.group().log().purged().is_some()));

        world.propose(leader, 3_010..3_011);
        world.wait_all_applied(3_011).await;
    });
}

#[test]
fn host_reports_each_unload_once() {
    simulate(14, async {
        let (world, leader) = start_unloaded(14, 3).await;
        let host = world.node(leader).host.as_ref().unwrap();
        assert_eq!(host.take_unloaded_groups(), BTreeSet::from([GROUP]));
        assert!(host.take_unloaded_groups().is_empty());

        world.node(leader).group().barrier().await.unwrap();
        world.wait_until_unloaded().await;
        assert_eq!(host.take_unloaded_groups(), BTreeSet::from([GROUP]));
    });
}

#[test]
fn many_unloaded_groups_fail_over_with_a_bounded_number_of_loaded_replicas() {
    const GROUPS: u64 = 200;
    simulate(9, async {
        let (mut world, _) = start_unloaded(9, 3).await;
        let voters: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id.into()), NodeId(id))).collect();
        let mut replicas = Vec::new();
        for id in (0..GROUPS).map(|n| GroupId(2_000 + n)) {
            for (number, node) in world.live_nodes() {
                let host = node.host.clone().unwrap();
                let voters = voters.clone();
                let replica = node.replica;
                let owner = Arc::new(TestOwner::default());
                let events = owner.clone();
                let open = node.tasks.tag(async move {
                    host.bootstrap(id, replica, &voters).await.unwrap();
                    host.open(id, replica, events).await.unwrap()
                });
                let group = open.await;
                match number {
                    1 => group.campaign_first(),
                    _ => replicas.push((group, owner)),
                }
            }
        }
        world.wait_until_unloaded().await;

        world.crash(1);
        let leaders = || replicas.iter().filter(|(_, owner)| owner.role().ready);
        let mut loaded_max = 0;
        for _ in 0..2_000 {
            world.sleep_ms(10).await;
            loaded_max = loaded_max.max(world.loaded_replicas() as u64);
        }
        assert_eq!(leaders().count() as u64, GROUPS);
        // Each of two nodes has a window of 16 elections, and followers of up to three such windows of the other node.
        assert!(loaded_max <= 2 * 4 * 16, "{loaded_max} of {} replicas were loaded at once", 2 * GROUPS);

        leaders().for_each(|(group, owner)| group.propose(0, owner.role().term, payload(0)));
        world.sleep_ms(10_000).await;
        world.wait_until_unloaded().await;
        assert!(replicas.iter().all(|(_, owner)| owner.applied_count() == 1));
    });
}
