//! Tests of messages with a forged sender, and of messages from or to unknown and removed replicas.

use super::world::{GROUP, World, simulate};
use crate::{
    GroupId, NodeId, Payload, ReplicaId,
    transport::{
        Lane,
        rpc::{APPEND, CallError, VOTE},
    },
};
use bytes::{BufMut, BytesMut};
use std::{collections::BTreeSet, time::Duration};

const HEARTBEAT: u8 = 2;
const VOTE_REQUEST: u8 = 3;
const PRE_VOTE_REQUEST: u8 = 4;
/// The first byte of the response that reports that the target replica is not hosted on the node.
const UNKNOWN_REPLICA: u8 = 0;

/// Encodes the start of a message in the format of `openraft/codec.rs`: kind, group, sender, recipient and the sender's
/// vote.
fn message_prefix(kind: u8, group: GroupId, from: u64, to: u64, (term, committed): (u64, bool)) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_u8(1);
    out.put_u8(kind);
    out.put_u64_le(group.0);
    out.put_u64_le(from);
    out.put_u64_le(to);
    out.put_u64_le(term);
    out.put_u64_le(from);
    out.put_u8(u8::from(committed));
    out
}

/// Builds a vote request from a candidate whose log is ahead of every other.
fn vote_request(group: GroupId, from: u64, to: u64, term: u64) -> (u8, Payload) {
    vote_request_of_kind(VOTE_REQUEST, group, from, to, term)
}

fn vote_request_of_kind(kind: u8, group: GroupId, from: u64, to: u64, term: u64) -> (u8, Payload) {
    let mut out = message_prefix(kind, group, from, to, (term, false));
    out.put_u8(1);
    out.put_u64_le(term);
    out.put_u64_le(1 << 40);
    // The leadership transfer flag, which overrides leases.
    out.put_u8(1);
    (VOTE, out.freeze().into())
}

/// Builds a leader's append of one entry, which follows the entry `previous` (term, index).
fn append_request(group: GroupId, from: u64, to: u64, term: u64, previous: (u64, u64)) -> (u8, Payload) {
    const COMMAND: u8 = 1;
    let mut out = message_prefix(HEARTBEAT, group, from, to, (term, true));
    out.put_u8(1);
    out.put_u64_le(previous.0);
    out.put_u64_le(previous.1);
    out.put_u8(0);
    out.put_u32_le(1);
    out.put_u64_le(term);
    out.put_u8(COMMAND);
    out.put_u32_le(64);
    out.put_bytes(b'y', 64);
    (APPEND, out.freeze().into())
}

async fn call(world: &World, from: u32, to: u32, (service, message): (u8, Payload)) -> Result<Payload, CallError> {
    let rpc = &world.node(from).group().node.net.rpc;
    rpc.call(NodeId(to), Lane::Control, GROUP.0, service, message, Duration::from_millis(200)).await
}

#[test]
fn request_for_unknown_replica_is_rejected_and_creates_no_replica() {
    simulate(50, async {
        let world = World::start(50, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let directory = world.node(1).directory.as_ref().unwrap();
        let groups = directory.groups();
        let role = world.node(1).owner.role();
        for (group, to) in [(GROUP, 65_536), (GROUP, 2), (GroupId(77), 1)] {
            for request in [vote_request(group, 3, to, 50), append_request(group, 3, to, 50, (1, 5))] {
                let response = call(&world, 3, 1, request).await.unwrap();
                assert_eq!(response.contiguous()[..], [UNKNOWN_REPLICA], "Raft group {group}, replica {to}");
            }
        }

        world.sleep_ms(1_000).await;
        assert_eq!((directory.groups(), world.node(1).owner.role()), (groups, role));
        assert!(world.node(1).host.as_ref().unwrap().group(GroupId(77)).is_none());
    });
}

#[test]
fn raft_request_with_forged_sender_id_is_dropped() {
    simulate(51, async {
        let world = World::start(51, 3).await;
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let [recipient, impostor] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
            unreachable!("the cluster has three nodes")
        };
        let role = world.node(recipient).owner.role();
        let log = world.node(recipient).group().log();
        let last = log.last().unwrap();
        let previous = (last.term, last.index);

        for request in [
            vote_request(GROUP, u64::from(leader), u64::from(recipient), role.term + 1),
            append_request(GROUP, u64::from(leader), u64::from(recipient), role.term, previous),
            append_request(GROUP, u64::from(leader), u64::from(recipient), role.term + 1, previous),
        ] {
            let response = call(&world, impostor, recipient, request).await;
            assert!(response.is_err(), "{response:?}");
            assert_eq!((world.node(recipient).owner.role(), log.last()), (role.clone(), Some(last)));
        }

        // The same request is accepted from the node that it names as sender.
        let request = append_request(GROUP, u64::from(leader), u64::from(recipient), role.term + 1, previous);
        call(&world, leader, recipient, request).await.unwrap();
        assert!(log.last() > Some(last));
    });
}

#[test]
fn granting_pre_vote_does_not_change_term() {
    simulate(62, async {
        let mut world = World::start(62, 3).await;
        // A replica that has just been loaded rejects candidates for the length of a lease.
        world.disable_unloading();
        let leader = world.wait_for_leader().await;
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        // All leases expire.
        world.sleep_ms(20_000).await;
        let [voter, candidate] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
            unreachable!("the cluster has three nodes")
        };

        let roles = || world.live_nodes().map(|(_, node)| node.owner.role()).collect::<Vec<_>>();
        let before = roles();
        let request = vote_request_of_kind(PRE_VOTE_REQUEST, GROUP, candidate.into(), voter.into(), before[0].term + 1);
        let response = call(&world, candidate, voter, request).await.unwrap().contiguous();
        // The reply holds its kind (byte 0), the voter's current vote, and whether it would grant this one (byte 18).
        assert_eq!((response[0], response[18]), (6, 1), "{response:?}");

        world.sleep_ms(2_000).await;
        assert_eq!(roles(), before);
    });
}

/// A follower cannot know all members: the leader may have been added by entries that the follower lacks.
#[test]
fn lagging_follower_accepts_leader_missing_from_its_membership() {
    simulate(52, async {
        let world = World::start(52, 4).await;
        let leader = world.wait_for_leader().await;
        let lagging = if leader == 3 { 2 } else { 3 };
        world.propose(leader, 0..10);
        for id in 1..=3 {
            world.wait_applied(id, 10).await;
        }

        world.hub.isolate(NodeId(lagging));
        let group = world.node(leader).group().clone();
        group.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
        world.wait_applied(4, 10).await;
        group.set_voters((1..=4).map(ReplicaId).collect(), false).await.unwrap();
        group.transfer(ReplicaId(4)).await.unwrap();
        assert_eq!(world.wait_for_leader().await, 4);

        world.propose(4, 10..20);
        world.wait_applied(4, 20).await;
        assert!(!world.node(lagging).owner.role().members.contains_key(&ReplicaId(4)));

        world.hub.heal();
        world.wait_all_applied(20).await;
        world.assert_converged();
    });
}

/// The replica was replaced while it was isolated, so its log still lists it as a voter.
#[test]
fn removed_replica_that_restarts_with_stale_membership_does_not_disrupt_the_raft_group() {
    simulate(53, async {
        let mut world = World::start(53, 4).await;
        let leader = world.wait_for_leader().await;
        let replaced = if leader == 3 { 2 } else { 3 };
        world.propose(leader, 0..10);
        for id in 1..=3 {
            world.wait_applied(id, 10).await;
        }

        world.hub.isolate(NodeId(replaced));
        let group = world.node(leader).group().clone();
        group.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
        let voters: BTreeSet<_> = (1..=4).filter(|id| *id != replaced).map(|id| ReplicaId(u64::from(id))).collect();
        group.set_voters(voters.clone(), true).await.unwrap();

        // Let all leases expire, so that only the comparison of logs can prevent a vote.
        world.sleep_ms(20_000).await;
        let role = world.node(leader).owner.role();
        world.crash(replaced);
        world.hub.heal();
        world.restart(replaced).await;
        let last = world.node(replaced).group().log().last();
        world.sleep_ms(100).await;
        assert!(world.node(replaced).owner.role().members[&ReplicaId(u64::from(replaced))].voter);

        world.sleep_ms(20_000).await;
        assert_eq!(world.node(leader).owner.role(), role, "leader and term must not change");
        let replaced_role = world.node(replaced).owner.role();
        assert!(!replaced_role.leading && replaced_role.term <= role.term, "{replaced_role:?}");

        world.propose(leader, 10..20);
        for id in (1..=4).filter(|id| *id != replaced) {
            world.wait_applied(id, 20).await;
        }
        assert_eq!(world.node(replaced).group().log().last(), last, "a removed replica must receive no entries");
    });
}
