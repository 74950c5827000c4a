//! Leader balancing: spreads leaderships over the nodes while the cluster is stable, and hands them over before a node
//! shuts down.

use super::replicas::{Hosted, ReplicaManager};
use crate::{
    controller::{
        Controller,
        machine::{Replica, ReplicaState},
        placement::{self, LeaderMove},
    },
    limits,
    types::NodeId,
};
use highwater_raft::{GroupId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Maximum lag, in entries, of a voter that may take over leadership.
const BEHIND_MAX: u64 = 64;

/// Transfers leaderships of this node to their Raft groups' preferred leaders.
pub(super) async fn balance(controller: &Controller, hosted: &BTreeMap<GroupId, Hosted>, others: &[NodeId]) {
    let me = controller.node();
    let alive: BTreeSet<NodeId> = others.iter().copied().chain([me]).collect();
    let known = controller.leaders().all();
    let leaders = known.into_iter().filter_map(|(group, leader)| Some((group, leader.node?))).collect();
    let metadata = controller.metadata();

    let moves = placement::leader_moves(&metadata, &leaders, &alive, usize::MAX);
    let may = |one: &LeaderMove| one.from == me && !controller.replica_health().is_ending(one.to);
    let mine = moves.into_iter().filter(may).take(limits::TRANSFERS_AT_ONCE);

    for one in mine {
        let Some((hosted, placement)) = hosted.get(&one.group).zip(metadata.groups.get(&one.group)) else { continue };
        let is_voter = |replica: &&Replica| replica.node == one.to && replica.state == ReplicaState::Voter;
        let to = placement.replicas.iter().find(is_voter);

        // A lagging replica could not take over, and the group would be without a leader until the transfer timed out.
        let last = hosted.raft.log().last().map_or(0, |last| last.index);
        let progress = hosted.raft.progress().unwrap_or_default();
        let is_there =
            |to: ReplicaId| progress.get(&to).copied().flatten().is_some_and(|at| at.index + BEHIND_MAX >= last);
        if let Some(to) = to.filter(|to| is_there(to.id))
            && let Err(error) = hosted.raft.transfer(to.id).await
        {
            tracing::debug!(group = one.group.0, %error, "failed to transfer leadership");
        }
    }
}

/// Transfers all leaderships of this node to other voters, `limits::TRANSFERS_AT_ONCE` at a time, until `deadline`.
pub(super) async fn hand_over_all(
    manager: &ReplicaManager,
    controller: &Controller,
    others: &[NodeId],
    deadline: Instant,
) {
    controller.replica_health().note_ending(controller.node(), true);
    controller.leaders().stir();

    let led: Vec<_> = manager.all().into_values().filter(|hosted| hosted.raft.role().borrow().leading).collect();
    for some in led.chunks(limits::TRANSFERS_AT_ONCE) {
        let transfers = some.iter().filter_map(|hosted| {
            let role = hosted.raft.role().borrow().clone();
            let may = |(id, member): &(&ReplicaId, &highwater_raft::group::Member)| {
                let node = member.node.into();
                let stays = others.contains(&node) && !controller.replica_health().is_ending(node);
                member.voter && **id != hosted.replica && stays
            };
            let to = role.members.iter().find(may).map(|(id, _)| *id)?;
            let raft = hosted.raft.clone();
            Some(async move { raft.transfer(to).await })
        });

        // A transfer that fails costs the others an election, not data.
        if tokio::time::timeout_at(deadline, futures_util::future::join_all(transfers)).await.is_err() {
            return;
        }
    }
}
