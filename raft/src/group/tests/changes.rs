//! Tests of membership changes, leadership transfers, and checkpoints for followers behind the log start.

use super::world::{World, simulate};
use crate::{NodeId, ReplicaId};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

#[test]
fn leadership_transfer_makes_the_target_replica_leader() {
    simulate(40, async {
        let world = World::start(40, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let target = if leader == 3 { 2 } else { 3 };
        let to = world.node(target).replica;
        world.node(leader).group().transfer(to).await.unwrap();
        assert_eq!(world.wait_for_leader().await, target);

        world.propose(target, 10..20);
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

#[test]
fn leadership_transfer_needs_only_one_election() {
    simulate(43, async {
        let world = World::start(43, 3).await;
        for round in 0..30u64 {
            let leader = world.wait_for_leader().await;
            world.propose(leader, round * 10..round * 10 + 10);
            world.wait_all_applied(round * 10 + 10).await;

            let group = world.node(leader).group();
            let term = group.role().borrow().term;
            let target = 1 + (leader + u32::try_from(round % 2).unwrap()) % 3;
            group.transfer(world.node(target).replica).await.unwrap();
            world.sleep_ms(400).await;

            assert_eq!(world.wait_for_leader().await, target, "round {round}");
            assert_eq!(
                world.node(target).group().role().borrow().term,
                term + 1,
                "round {round}: expected a single election"
            );
        }
    });
}

/// For half a second after its start, a replica looks for a leader instead of campaigning.
#[test]
fn leadership_transfer_just_after_a_start_needs_only_one_election() {
    for (former, after_ms) in (1..=3).flat_map(|node| [400, 440, 480].map(|ms| (node, ms))) {
        simulate(44, async move {
            let mut world = World::start(44, 3).await;
            let leader = world.wait_for_leader().await;
            world.propose(leader, 0..10);
            world.wait_all_applied(10).await;
            world.node(leader).group().transfer(world.node(former).replica).await.unwrap();
            world.sleep_ms(1_000).await;
            world.restart_all().await;
            let transfer_at = Instant::now() + Duration::from_millis(after_ms);
            let leader = world.wait_for_leader().await;
            tokio::time::sleep_until(transfer_at).await;

            let term = world.node(leader).owner.role().term;
            let target = leader % 3 + 1;
            let delay_votes = async {
                while world.node(target).owner.role().term == term {
                    world.sleep_ms(1).await;
                }
                (1..=3).for_each(|voter| world.hub.block(NodeId(voter), NodeId(target)));
                world.sleep_ms(150).await;
                world.hub.heal();
            };
            let (result, ()) =
                tokio::join!(world.node(leader).group().transfer(world.node(target).replica), delay_votes);
            world.sleep_ms(2_000).await;
            let role = world.node(target).owner.role();
            assert_eq!((role.leading, role.term), (true, term + 1), "after {after_ms} ms: {result:?}");
        });
    }
}

#[test]
fn replica_that_lost_its_disk_can_be_replaced_by_a_new_voter() {
    simulate(41, async {
        let mut world = World::start(41, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..200);
        world.wait_all_applied(200).await;

        let wiped = if leader == 1 { 2 } else { 1 };
        world.crash(wiped);
        // Its disk is gone: the node comes back empty, under a new replica id.
        world.start_empty(wiped, 65_536).await;

        let leader = world.wait_for_leader().await;
        let group = world.node(leader).group().clone();
        group.add_learner(ReplicaId(65_536), NodeId(wiped)).await.unwrap();
        world.wait_all_applied(200).await;
        let remaining = (1..=3).filter(|id| *id != wiped).map(|id| ReplicaId(u64::from(id)));
        let voters: BTreeSet<_> = remaining.chain([ReplicaId(65_536)]).collect();
        group.set_voters(voters.clone(), true).await.unwrap();

        world.propose(leader, 200..300);
        world.wait_all_applied(300).await;
        world.assert_converged();
        let role = world.node(wiped).owner.role();
        assert_eq!(role.members.keys().copied().collect::<BTreeSet<_>>(), voters);
        assert!(role.members.values().all(|member| member.voter));
    });
}

#[test]
fn follower_that_needs_purged_entries_catches_up_from_a_checkpoint() {
    simulate(42, async {
        let mut world = World::start(42, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..100);
        world.wait_all_applied(100).await;

        let follower = if leader == 1 { 2 } else { 1 };
        world.crash(follower);
        let leader = world.wait_for_leader().await;
        let count = purge_past_follower(&world, leader).await;

        world.restart(follower).await;
        world.wait_all_applied(count).await;
        world.assert_converged();
        assert!(world.node(follower).owner.restore_count() > 0);

        world.propose(leader, count..count + 100);
        world.wait_all_applied(count + 100).await;
        world.restart_all().await;
        world.wait_for_leader().await;
        world.wait_all_applied(count + 100).await;
        world.assert_converged();
    });
}

/// Proposes commands from number 100 on until the leader has purged entries that the crashed follower lacks; returns
/// how many commands are applied by then.
async fn purge_past_follower(world: &World, leader: u32) -> u64 {
    for step in 1..20 {
        world.propose(leader, step * 100..(step + 1) * 100);
        world.wait_all_applied((step + 1) * 100).await;
    }

    // A segment can be dropped only once the log has written the checkpoint that replaces it.
    let mut count = 2_000;
    while world.node(leader).group().log().purged().is_none_or(|purged| purged.index < 1_000) {
        // The purge waits for the next replication attempt to the crashed follower, up to 30 s.
        assert!(count < 60_000, "the leader never purged its log");
        world.propose(leader, count..count + 100);
        count += 100;
        world.wait_all_applied(count).await;
        for (_, node) in world.live_nodes() {
            node.group().compact(1_500).await.unwrap();
        }
        world.sleep_ms(100).await;
    }
    count
}

#[test]
fn restarted_follower_that_needs_purged_entries_receives_a_checkpoint_promptly() {
    simulate(46, async {
        let mut world = World::start(46, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..100);
        world.wait_all_applied(100).await;

        let follower = if leader == 1 { 2 } else { 1 };
        world.crash(follower);
        let count = purge_past_follower(&world, leader).await;
        // By then the leader has found the entries purged, has tried the checkpoint, and waits to retry it.
        world.sleep_ms(40_000).await;

        world.restart(follower).await;
        let restarted = Instant::now();
        world.wait_all_applied(count).await;
        assert!(world.node(follower).owner.restore_count() > 0);
        assert!(restarted.elapsed() < Duration::from_secs(3), "{:?}", restarted.elapsed());
    });
}

/// Starts four nodes, the last with a learner. Returns the world, the leader, and a voter set with the learner in the
/// leader's place.
async fn start_with_learner(seed: u64) -> (World, u32, BTreeSet<ReplicaId>) {
    let world = World::start(seed, 4).await;
    let leader = world.wait_for_leader().await;
    world.node(leader).group().add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
    world.propose(leader, 0..10);
    world.wait_all_applied(10).await;
    let voters = (1..=4).filter(|id| *id != leader).map(|id| ReplicaId(u64::from(id))).collect();
    (world, leader, voters)
}

#[test]
fn raft_group_elects_new_leader_when_leader_is_removed_and_its_chosen_successor_crashes() {
    simulate(44, async {
        let (mut world, leader, voters) = start_with_learner(44).await;
        world.node(leader).group().set_voters(voters, true).await.unwrap();
        world.sleep_ms(20).await;

        // Node 4 is the successor: the last of the replicas that have all entries. It is not yet suspected when the
        // leader hands over.
        world.crash(4);
        world.sleep_ms(2_000).await;

        let next = world.wait_for_leader().await;
        assert_ne!(next, leader);
        world.propose(next, 10..20);
        let remaining: Vec<u32> = (1..=3).filter(|id| *id != leader).collect();
        for id in remaining {
            world.wait_applied(id, 20).await;
        }
    });
}

#[test]
fn leader_that_crashed_while_removing_itself_is_reelected_to_finish_the_membership_change() {
    simulate(45, async {
        let (mut world, leader, voters) = start_with_learner(45).await;
        let others: Vec<u32> = (1..=3).filter(|id| *id != leader).collect();
        let second = others[0];
        let third = others[1];

        let group = world.node(leader).group().clone();
        let mut role = group.role();
        let change_task = tokio::task::spawn_local(async move { group.set_voters(voters, true).await });
        let leader_replica = world.node(leader).replica;
        role.wait_for(|role| !role.members.contains_key(&leader_replica)).await.unwrap();

        // The change's last entry is only in the leader's log. Another of the three former voters goes down with the
        // leader.
        world.hub.isolate(NodeId(leader));
        world.crash(third);
        world.sleep_ms(50).await;
        change_task.abort();
        world.crash(leader);

        // Messages in flight are lost with the connections.
        world.sleep_ms(6_000).await;
        world.hub.heal();
        world.restart(leader).await;
        world.wait_for_leader().await;

        // The old leader, elected again, completes the change and hands over.
        world.sleep_ms(2_000).await;
        let next = world.wait_for_leader().await;
        assert_ne!(next, leader);
        world.propose(next, 10..20);
        for id in [second, 4] {
            world.wait_applied(id, 20).await;
        }
    });
}

#[test]
fn learner_does_not_count_toward_commit_quorum() {
    simulate(50, async {
        let (world, leader, _) = start_with_learner(50).await;
        let learner = 4;
        for voter in (1..=3).filter(|id| *id != leader) {
            world.hub.partition(NodeId(leader), NodeId(voter));
        }

        let learner_last_index = || world.node(learner).group().log().last().unwrap().index;
        let before = learner_last_index();
        world.propose(leader, 10..20);
        world.sleep_ms(300).await;
        assert_eq!(learner_last_index(), before + 10, "the learner must have received the entries");
        assert_eq!((world.node(leader).owner.applied_count(), world.node(learner).owner.applied_count()), (10, 10));

        world.sleep_ms(5_000).await;
        assert_eq!((world.node(leader).owner.applied_count(), world.node(learner).owner.applied_count()), (10, 10));
    });
}
