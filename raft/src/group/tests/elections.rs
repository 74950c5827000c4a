//! Tests of elections: which replicas campaign, and when.

use super::world::{GROUP, TestOwner, World, sim};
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
fn a_follower_that_was_cut_off_under_load_comes_back_without_raising_the_term() {
    sim(54, async {
        let world = World::start(54, 3).await;
        let leader = world.leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        let term = world.node(leader).owner.role().term;
        world.propose(leader, 0..10);
        world.all_applied(10).await;

        world.hub.isolate(NodeId(follower));
        let mut next = 10;
        let mut load = async |ms: u64| {
            for _ in 0..ms / 20 {
                world.propose(leader, next..next + 1);
                next += 1;
                world.pass(20).await;
            }
            next
        };
        load(10_000).await;
        assert_eq!(world.node(follower).owner.role().term, term, "a failed pre-vote must not raise the term");

        world.hub.heal();
        let count = load(5_000).await;
        world.all_applied(count).await;
        assert_eq!(world.leading(), [leader]);
        for id in 1..=3 {
            assert_eq!(world.node(id).owner.role().term, term, "node {id}");
        }
        assert_eq!(world.node(leader).owner.refused(), 0);
    });
}

/// A leader without a quorum pauses its heartbeats for a while; the pause must end as soon as a quorum elects it again.
#[test]
fn a_leader_that_gave_up_for_want_of_a_quorum_is_not_silent_in_a_later_term() {
    sim(57, async {
        let world = World::start(57, 3).await;
        let leader = world.leader().await;
        world.hub.isolate(NodeId(leader));

        // A barrier normally waits for the quorum until its timeout; it fails at once only while heartbeats are paused.
        let mut next = 0;
        let silent = loop {
            world.propose(leader, next..next + 1);
            next += 1;
            world.pass(20).await;
            let asked = Instant::now();
            let said = tokio::time::timeout(Duration::from_millis(10), world.node(leader).group().barrier()).await;
            if let Ok(Err(BarrierError::NoQuorum { .. })) = said {
                break asked;
            }
        };

        let other = world.leader().await;
        assert_ne!(other, leader);
        world.hub.heal();
        let replica = world.node(leader).replica;
        while world.node(leader).owner.role().leader.is_none_or(|(_, node)| node != NodeId(other)) {
            world.pass(5).await;
        }

        // As a follower it returns `NotLeader`, no longer `NoQuorum`.
        let said = world.node(leader).group().barrier().await;
        assert!(matches!(said, Err(BarrierError::NotLeader { .. })), "{said:?}");

        while world.leading() != [leader] {
            let _ = world.node(other).group().transfer(replica).await;
            world.pass(5).await;
        }
        let said = world.node(leader).group().barrier().await;
        assert!(
            silent.elapsed() < 2 * world.host_options.timing.election_max,
            "inconclusive: the heartbeat pause has already expired"
        );
        assert!(said.is_ok(), "{said:?}");
    });
}

const GROUPS: u64 = 50;

/// Adds `GROUPS` groups on three nodes, all led by the first node.
async fn many_groups(world: &World) -> BTreeMap<(u32, GroupId), (Group, Arc<TestOwner>)> {
    let founders: BTreeMap<_, _> = (1..=3).map(|id| (ReplicaId(id.into()), NodeId(id))).collect();
    let mut opened = BTreeMap::new();
    for id in 1..=3 {
        let host: RaftHost = world.node(id).host.clone().unwrap();
        for group in (1..=GROUPS).map(|number| GroupId(GROUP.0 + number)) {
            let host = host.clone();
            let founders = founders.clone();
            let owner = Arc::new(TestOwner::default());
            let told = owner.clone();
            let open = world.node(id).tasks.tag(async move {
                host.found(group, ReplicaId(id.into()), &founders).await.unwrap();
                host.open(group, ReplicaId(id.into()), told).await.unwrap()
            });
            opened.insert((id, group), (open.await, owner));
        }
    }

    opened.iter().filter(|((id, _), _)| *id == 1).for_each(|(_, (group, _))| group.stand_first());
    opened
}

/// Candidates campaign one after the other, in an order that differs from group to group.
#[test]
fn when_a_node_dies_that_led_many_groups_few_need_a_second_election() {
    sim(55, async {
        let mut world = World::start(55, 3).await;
        world.leader().await;
        let opened = many_groups(&world).await;

        let roles = |id: u32| opened.iter().filter(move |((of, _), _)| *of == id).map(|(_, (_, owner))| owner.role());
        let began = Instant::now();
        while !roles(1).all(|role: Role| role.ready) {
            assert!(began.elapsed() < Duration::from_secs(5), "node 1 did not become leader of all Raft groups");
            world.pass(10).await;
        }
        let term = roles(1).map(|role| role.term).max().unwrap();
        world.pass(3_000).await;

        world.crash(1);
        let crashed = Instant::now();
        let leaderless = || roles(2).zip(roles(3)).filter(|(two, three)| !two.ready && !three.ready).count();
        while leaderless() > 0 {
            assert!(crashed.elapsed() < Duration::from_secs(10), "{} Raft groups have no leader", leaderless());
            world.pass(5).await;
        }

        let gap = crashed.elapsed();
        let second = roles(2).filter(|role| role.leading).count();
        let more = roles(2).zip(roles(3)).filter(|(two, three)| two.term.max(three.term) > term + 1).count();
        eprintln!("{GROUPS} Raft groups failed over in {gap:?}, {second} to node 2");
        eprintln!("{more} needed more than one term");
        assert!(more <= 2, "{more} of {GROUPS} Raft groups needed more than one term");
        assert!((10..=40).contains(&second), "node 2 leads {second} of {GROUPS} Raft groups");
    });
}

/// Voters campaign one after the other, `rank_step` apart. Of the two survivors, the first lacks entries and cannot
/// win, and the second would wait an hour. Only openraft's own election timer, switched on after `Timing::backstop`,
/// can then produce a leader.
#[test]
fn a_group_whose_turns_lead_nowhere_elects_by_the_back_stop() {
    sim(56, async {
        let small = log::Options { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..log::Options::default() };
        let never = Duration::from_secs(3_600);
        let mut world = World::start_tuned(56, 3, small, |options| options.timing.rank_step = never).await;

        // Ranks start at the voter whose position is the group id modulo the number of voters.
        let first = u32::try_from(GROUP.0 % 3).unwrap() + 1;
        let leader = world.leader().await;
        let (behind, last) = match leader {
            1 if first == 2 => (2, 3),
            _ => unreachable!("expected leader 1 and first-ranked voter 2, got {leader} and {first}"),
        };

        world.propose(leader, 0..10);
        world.all_applied(10).await;
        world.hub.isolate(NodeId(behind));
        world.propose(leader, 10..20);
        world.applied(last, 20).await;

        world.crash(leader);
        // Messages in flight to the lagging follower are lost.
        Lane::ALL.into_iter().for_each(|lane| world.hub.break_connection(NodeId(leader), NodeId(behind), lane));
        world.hub.heal();

        let crashed = Instant::now();
        assert_eq!(world.leader().await, last);
        let gap = crashed.elapsed();
        eprintln!("leader elected after {gap:?}");
        let timing = &world.host_options.timing;
        assert!(
            gap >= timing.backstop && gap < timing.suspicion + timing.backstop + 4 * timing.election_max,
            "{gap:?}"
        );

        world.propose(last, 20..30);
        world.all_applied(30).await;
        world.check_equal();
    });
}

/// The leader is like a container that has used up its CPU quota: it stalls at the end of each period, when heartbeats
/// are due.
#[test]
fn a_leader_that_is_late_at_each_beat_goes_on_leading() {
    sim(63, async {
        let world = World::start(63, 3).await;
        let leader = world.leader().await;
        let term = world.node(leader).owner.role().term;

        let heartbeat = world.host_options.timing.heartbeat;
        let ms = Duration::from_millis(1);
        let from = world.node(leader).host.as_ref().unwrap().beats_from();
        let mut beat = from + heartbeat * 10;
        let mut next = 0;
        for beats in 0..50 {
            tokio::time::sleep_until(beat - ms).await;
            world.node(leader).tasks.pause();
            world.pass(31).await;
            world.node(leader).tasks.resume();
            if beats % 7 == 0 {
                world.pass(10).await;
                world.propose(leader, next..next + 1);
                next += 1;
            }
            beat += heartbeat;
        }

        world.all_applied(next).await;
        assert_eq!((world.leading(), world.node(leader).owner.role().term), (vec![leader], term));
        assert_eq!(world.node(leader).owner.refused(), 0);
    });
}

/// A long network delay simulates nodes that are short of CPU: responses and the failure detector's heartbeats come
/// late, but they come.
#[test]
fn a_leader_whose_followers_answer_late_goes_on_leading() {
    sim(64, async {
        let world = World::start(64, 3).await;
        let leader = world.leader().await;
        let term = world.node(leader).owner.role().term;

        world.hub.set_timing(Timing { delay: Duration::from_millis(130), ..Timing::default() });
        for next in 0..20 {
            world.propose(leader, next..next + 1);
            world.pass(1_000).await;
        }

        world.all_applied(20).await;
        assert_eq!((world.leading(), world.node(leader).owner.role().term), (vec![leader], term));
        assert_eq!(world.node(leader).owner.refused(), 0);
    });
}
