//! Leader balancing: spreads leaderships over the nodes while the cluster is stable, and hands them over before a node
//! shuts down.

use super::replicas::{HostedReplica, ReplicaManager};
use crate::{
    controller::{
        Controller,
        machine::{Replica, ReplicaState},
        placement::{self, LeaderMove},
    },
    limits,
    types::NodeId,
};
use highwater_raft::{GroupId, ReplicaId, group::TransferError};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Maximum lag, in entries, of a voter that may take over leadership.
const LAG_ENTRIES_MAX: u64 = 64;

/// Transfers leaderships of this node to their Raft groups' preferred leaders.
pub(super) async fn balance(controller: &Controller, hosted: &BTreeMap<GroupId, HostedReplica>, peers: &[NodeId]) {
    let this_node = controller.node();
    let alive: BTreeSet<NodeId> = peers.iter().copied().chain([this_node]).collect();
    let known_leaders = controller.leaders().all();
    let leaders = known_leaders.into_iter().filter_map(|(group, leader)| Some((group, leader.node?))).collect();
    let metadata = controller.metadata();

    let moves = placement::plan_leader_moves(&metadata, &leaders, &alive, usize::MAX);
    let is_allowed = |leader_move: &LeaderMove| {
        leader_move.from == this_node && !controller.replica_health().is_shutting_down(leader_move.to)
    };
    let own_moves = moves.into_iter().filter(is_allowed).take(limits::TRANSFERS_AT_ONCE);

    for leader_move in own_moves {
        let Some((hosted, placement)) = hosted.get(&leader_move.group).zip(metadata.groups.get(&leader_move.group))
        else {
            continue;
        };
        let is_voter = |replica: &&Replica| replica.node == leader_move.to && replica.state == ReplicaState::Voter;
        let target = placement.replicas.iter().find(is_voter);

        // A lagging replica could not take over, and the group would be without a leader until the transfer timed out.
        let last = hosted.raft.log().last().map_or(0, |last| last.index);
        let progress = hosted.raft.progress().unwrap_or_default();
        let is_caught_up = |target: ReplicaId| {
            progress.get(&target).copied().flatten().is_some_and(|matched| matched.index + LAG_ENTRIES_MAX >= last)
        };
        if let Some(target) = target.filter(|target| is_caught_up(target.id))
            && let Err(error) = transfer(hosted, target.id).await
        {
            tracing::debug!(group = leader_move.group.0, %error, "failed to transfer leadership");
        }
    }
}

/// Transfers all leaderships of this node to other voters, `limits::TRANSFERS_AT_ONCE` at a time, until `deadline`.
pub(super) async fn transfer_all(
    manager: &ReplicaManager,
    controller: &Controller,
    peers: &[NodeId],
    deadline: Instant,
) {
    controller.replica_health().set_shutting_down(controller.node(), true);
    controller.leaders().notify_subscribers();

    let led: Vec<_> =
        manager.hosted_replicas().into_values().filter(|hosted| hosted.raft.role().borrow().leading).collect();
    for chunk in led.chunks(limits::TRANSFERS_AT_ONCE) {
        let transfers = chunk.iter().map(|hosted| {
            let role = hosted.raft.role().borrow().clone();
            let is_eligible = |(id, member): &(&ReplicaId, &highwater_raft::group::Member)| {
                let node = member.node.into();
                let is_staying = peers.contains(&node) && !controller.replica_health().is_shutting_down(node);
                member.voter && **id != hosted.replica && is_staying
            };
            let target = role.members.iter().find(is_eligible).map(|(id, _)| *id);
            async move {
                // The leases are logged even without a successor: they then outlive a restart of this node.
                if let Some(handle) = &hosted.handle {
                    handle.hand_over_queues().await;
                }
                hosted.raft.transfer(target?).await.ok()
            }
        });

        // A transfer that fails costs the others an election, not data.
        if tokio::time::timeout_at(deadline, futures_util::future::join_all(transfers)).await.is_err() {
            return;
        }
    }
}

async fn transfer(hosted: &HostedReplica, target: ReplicaId) -> Result<(), TransferError> {
    match &hosted.handle {
        Some(handle) => handle.transfer_leadership(target).await,
        None => hosted.raft.transfer(target).await,
    }
}
