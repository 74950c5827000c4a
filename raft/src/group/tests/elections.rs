//! Tests of elections: which replicas campaign, and when.

use super::world::{GROUP, TestOwner, World, simulate};
use crate::{
    GroupId, NodeId, ReplicaId,
    group::{BarrierError, Group, RaftHost, Role},
    log,
    testing::network::Timing,
    transport::Lane,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

#[test]
fn isolated_follower_rejoins_under_load_without_raising_term() {
    simulate(54, async {
        let world = World::start(54, 3).await;
        let leader = world.wait_for_leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        let term = world.node(leader).owner.role().term;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        world.hub.isolate(NodeId(follower));
        let mut next = 10;
        let mut run_load = async |ms: u64| {
            for _ in 0..ms / 20 {
                world.propose(leader, next..next + 1);
                next += 1;
                world.sleep_ms(20).await;
            }
            next
        };
        run_load(10_000).await;
        assert_eq!(world.node(follower).owner.role().term, term, "a failed pre-vote must not raise the term");

        world.hub.heal();
        let count = run_load(5_000).await;
        world.wait_all_applied(count).await;
        assert_eq!(world.leaders(), [leader]);
        for id in 1..=3 {
            assert_eq!(world.node(id).owner.role().term, term, "node {id}");
        }
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
    });
}

/// A leader without a quorum pauses its heartbeats for a while; the pause must end as soon as a quorum elects it again.
#[test]
fn leader_that_lost_quorum_resumes_heartbeats_when_reelected() {
    simulate(57, async {
        let world = World::start(57, 3).await;
        let leader = world.wait_for_leader().await;
        world.hub.isolate(NodeId(leader));

        // A barrier normally waits for the quorum until its timeout; it fails at once only while heartbeats are paused.
        let mut next = 0;
        let paused_at = loop {
            world.propose(leader, next..next + 1);
            next += 1;
            world.sleep_ms(20).await;
            let requested_at = Instant::now();
            let result = tokio::time::timeout(Duration::from_millis(10), world.node(leader).group().barrier()).await;
            if let Ok(Err(BarrierError::NoQuorum { .. })) = result {
                break requested_at;
            }
        };

        let new_leader = world.wait_for_leader().await;
        assert_ne!(new_leader, leader);
        world.hub.heal();
        let replica = world.node(leader).replica;
        while world.node(leader).owner.role().leader.is_none_or(|(_, node)| node != NodeId(new_leader)) {
            world.sleep_ms(5).await;
        }

        // As a follower it returns `NotLeader`, no longer `NoQuorum`.
        let result = world.node(leader).group().barrier().await;
        assert!(matches!(result, Err(BarrierError::NotLeader { .. })), "{result:?}");

        while world.leaders() != [leader] {
            let _ = world.node(new_leader).group().transfer(replica).await;
            world.sleep_ms(5).await;
        }
        let result = world.node(leader).group().barrier().await;
        assert!(
            paused_at.elapsed() < 2 * world.host_options.timing.election_max,
            "inconclusive: the heartbeat pause has already expired"
        );
        assert!(result.is_ok(), "{result:?}");
    });
}

const GROUP_COUNT: u64 = 50;

/// Adds `GROUP_COUNT` groups on three nodes, all led by the first node.
async fn open_many_groups(world: &World) -> BTreeMap<(u32, GroupId), (Group, Arc<TestOwner>)> {
    let voters: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id.into()), NodeId(id))).collect();
    let mut opened = BTreeMap::new();
    for id in 1..=3 {
        let host: RaftHost = world.node(id).host.clone().unwrap();
        for group in (1..=GROUP_COUNT).map(|number| GroupId(GROUP.0 + number)) {
            let host = host.clone();
            let voters = voters.clone();
            let owner = Arc::new(TestOwner::default());
            let task_owner = owner.clone();
            let open = world.node(id).tasks.tag(async move {
                host.bootstrap(group, ReplicaId(id.into()), &voters).await.unwrap();
                host.open(group, ReplicaId(id.into()), task_owner).await.unwrap()
            });
            opened.insert((id, group), (open.await, owner));
        }
    }

    opened.iter().filter(|((id, _), _)| *id == 1).for_each(|(_, (group, _))| group.campaign_first());
    opened
}

/// Candidates campaign one after the other, in an order that differs from group to group.
#[test]
fn most_raft_groups_need_only_one_election_after_leader_node_crashes() {
    simulate(55, async {
        let mut world = World::start(55, 3).await;
        world.wait_for_leader().await;
        let opened = open_many_groups(&world).await;

        let roles =
            |id: u32| opened.iter().filter(move |((node, _), _)| *node == id).map(|(_, (_, owner))| owner.role());
        let started = Instant::now();
        while !roles(1).all(|role: Role| role.ready) {
            assert!(started.elapsed() < Duration::from_secs(5), "node 1 did not become leader of all Raft groups");
            world.sleep_ms(10).await;
        }
        let term = roles(1).map(|role| role.term).max().unwrap();
        world.sleep_ms(3_000).await;

        world.crash(1);
        let crashed = Instant::now();
        let leaderless = || roles(2).zip(roles(3)).filter(|(two, three)| !two.ready && !three.ready).count();
        while leaderless() > 0 {
            assert!(crashed.elapsed() < Duration::from_secs(10), "{} Raft groups have no leader", leaderless());
            world.sleep_ms(5).await;
        }

        let failover_time = crashed.elapsed();
        let led_by_node_2 = roles(2).filter(|role| role.leading).count();
        let extra_elections = roles(2).zip(roles(3)).filter(|(two, three)| two.term.max(three.term) > term + 1).count();
        eprintln!("{GROUP_COUNT} Raft groups failed over in {failover_time:?}, {led_by_node_2} to node 2");
        eprintln!("{extra_elections} needed more than one term");
        assert!(extra_elections <= 2, "{extra_elections} of {GROUP_COUNT} Raft groups needed more than one term");
        assert!((10..=40).contains(&led_by_node_2), "node 2 leads {led_by_node_2} of {GROUP_COUNT} Raft groups");
    });
}

/// Voters campaign one after the other, `rank_step` apart. Of the two survivors, the first lacks entries and cannot
/// win, and the second would wait an hour. Only openraft's own election timer, switched on after `Timing::backstop`,
/// can then produce a leader.
#[test]
fn second_candidate_campaigns_after_the_backstop_when_first_candidate_has_an_outdated_log() {
    simulate(56, async {
        let log_options = log::Options { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..log::Options::default() };
        let never = Duration::from_secs(3_600);
        let mut world = World::start_with_options(56, 3, log_options, |options| options.timing.rank_step = never).await;

        // Ranks start at the voter whose position is the group id modulo the number of voters.
        let first_ranked = u32::try_from(GROUP.0 % 3).unwrap() + 1;
        let leader = world.wait_for_leader().await;
        let (lagging, up_to_date) = match leader {
            1 if first_ranked == 2 => (2, 3),
            _ => unreachable!("expected leader 1 and first-ranked voter 2, got {leader} and {first_ranked}"),
        };

        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;
        world.hub.isolate(NodeId(lagging));
        world.propose(leader, 10..20);
        world.wait_applied(up_to_date, 20).await;

        world.crash(leader);
        // Messages in flight to the lagging follower are lost.
        Lane::ALL.into_iter().for_each(|lane| world.hub.break_connection(NodeId(leader), NodeId(lagging), lane));
        world.hub.heal();

        let crashed = Instant::now();
        assert_eq!(world.wait_for_leader().await, up_to_date);
        let failover_time = crashed.elapsed();
        eprintln!("leader elected after {failover_time:?}");
        let timing = &world.host_options.timing;
        assert!(
            failover_time >= timing.backstop
                && failover_time < timing.suspicion + timing.backstop + 4 * timing.election_max,
            "{failover_time:?}"
        );

        world.propose(up_to_date, 20..30);
        world.wait_all_applied(30).await;
        world.assert_converged();
    });
}

/// The leader is like a container that has used up its CPU quota: it stalls at the end of each period, when heartbeats
/// are due.
#[test]
fn leader_that_stalls_briefly_whenever_a_heartbeat_is_due_keeps_leadership() {
    simulate(63, async {
        let world = World::start(63, 3).await;
        let leader = world.wait_for_leader().await;
        let term = world.node(leader).owner.role().term;

        let heartbeat = world.host_options.timing.heartbeat;
        let ms = Duration::from_millis(1);
        let epoch = world.node(leader).host.as_ref().unwrap().heartbeat_epoch();
        let mut next_heartbeat = epoch + heartbeat * 10;
        let mut next = 0;
        for round in 0..50 {
            tokio::time::sleep_until(next_heartbeat - ms).await;
            world.node(leader).tasks.pause();
            world.sleep_ms(31).await;
            world.node(leader).tasks.resume();
            if round % 7 == 0 {
                world.sleep_ms(10).await;
                world.propose(leader, next..next + 1);
                next += 1;
            }
            next_heartbeat += heartbeat;
        }

        world.wait_all_applied(next).await;
        assert_eq!((world.leaders(), world.node(leader).owner.role().term), (vec![leader], term));
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
    });
}

#[test]
fn leader_beside_many_active_groups_outlasts_seconds_of_late_responses() {
    simulate(64, async {
        let world = World::start(64, 3).await;
        let leader = world.wait_for_leader().await;
        let term = world.node(leader).owner.role().term;
        world.sleep_ms(10_000).await;
        world.node(leader).host.as_ref().unwrap().take_warm_leader_permits();

        // The delay rises in steps, so that the failure detector sees no gap.
        for delay_ms in [150, 300, 450] {
            world.hub.set_timing(Timing { delay: Duration::from_millis(delay_ms), ..Timing::default() });
            world.sleep_ms(1_000).await;
        }
        world.propose(leader, 0..1);
        world.sleep_ms(4_000).await;

        world.hub.set_timing(Timing::default());
        world.sleep_ms(5_000).await;
        assert_eq!((world.leaders(), world.node(leader).owner.role().term), (vec![leader], term));
    });
}

/// A long network delay simulates nodes that are short of CPU: responses and the failure detector's heartbeats come
/// late, but they come.
#[test]
fn leader_with_slow_followers_keeps_leadership() {
    simulate(64, async {
        let world = World::start(64, 3).await;
        let leader = world.wait_for_leader().await;
        let term = world.node(leader).owner.role().term;

        world.hub.set_timing(Timing { delay: Duration::from_millis(130), ..Timing::default() });
        for next in 0..20 {
            world.propose(leader, next..next + 1);
            world.sleep_ms(1_000).await;
        }

        world.wait_all_applied(20).await;
        assert_eq!((world.leaders(), world.node(leader).owner.role().term), (vec![leader], term));
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
    });
}
