//! What the controller's leader does by itself: it records the nodes' racks, keeps enough voters in the controller and
//! the coordinators, and finishes the removal of nodes.
//!
//! Each poll starts from the metadata alone, so a new leader continues where the previous one stopped. A voter that is
//! merely down is never replaced; that takes its removal.

use crate::startup::Startup;
use highwater_broker::{
    controller::{
        COMMAND_TIMEOUT, Controller, ExecuteError,
        machine::{AdminState, Command, FinishRemoval, GroupMove, GroupPurpose, Metadata, Placement, Reassign},
        planner::{self, Facts, Planner},
    },
    peer::usage::{Scope, fetch_facts},
    runtime::PeerClient,
};
use highwater_protocol::{api::Code, clock, limits, types::NodeId};
use highwater_raft::GroupId;
use std::{collections::BTreeSet, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of looking for partitions that the plan of a removal has missed.
const REPLAN_INTERVAL: Duration = Duration::from_secs(5);

/// Maintains the cluster whenever this node leads the controller.
pub(crate) async fn run(Startup { controller, peer_client, config, .. }: Startup) {
    let mut next_replan = clock::now();
    let mut replanned = Ok(());
    let round = async || {
        // Below their feature level, these commands would raise it.
        if controller.leader() != Some(controller.node()) || controller.finalized_level() < limits::REASSIGNMENTS_SINCE
        {
            return Ok(());
        }
        let racks = record_racks(&controller).await;
        let voters = maintain_voters(&controller, &peer_client.live_peers(), config.cluster.voters as usize).await;
        let removals = finish_removals(&controller).await;
        if clock::now() >= next_replan {
            replanned = move_remaining_partitions(&controller, &*peer_client).await;
            next_replan = clock::now() + REPLAN_INTERVAL;
        }
        racks.and(voters).and(removals).and(replanned.clone())
    };
    controller.background().periodic("maintain the cluster", POLL_INTERVAL, round).await;
}

async fn record_racks(controller: &Controller) -> Result<(), String> {
    for command in controller.unrecorded_racks() {
        execute(controller, command).await?;
    }
    Ok(())
}

async fn maintain_voters(controller: &Controller, live_peers: &[NodeId], voters: usize) -> Result<(), String> {
    let metadata = controller.metadata();
    let facts = Facts::from_reports(controller, live_peers);
    let is_alive = |node: NodeId| node == controller.node() || live_peers.contains(&node);

    let mut moves = Vec::new();
    for (group, placement) in metadata.groups.range(..GroupId(limits::PARTITION_GROUP_MIN)) {
        let from = placement.target_nodes();
        let mut to = choose_voters(&metadata, &facts, placement, voters, &is_alive);
        if to.is_empty() || (to.len() == from.len() && to.iter().all(|node| from.contains(node))) {
            continue;
        }

        // The first node is the preferred leader, which should differ between coordinators.
        if placement.purpose == GroupPurpose::Coordinator {
            let first = usize::try_from(group.0).unwrap_or(0) % to.len();
            to.rotate_left(first);
        }
        moves.push(GroupMove { group: *group, from, to });
    }

    // These Raft groups are small, and the cluster is at risk until they have moved.
    let raft_groups = moves.len();
    if raft_groups > 0 && execute(controller, Command::Reassign(Reassign { moves, throttle: Some(0) })).await? {
        tracing::info!(raft_groups, "changing the voters of the controller or of coordinators");
    }
    Ok(())
}

/// Returns the nodes that should vote in the controller or a coordinator. The group grows only to odd sizes, since an
/// even one tolerates no more failures than the next smaller one, and it shrinks only for lack of nodes.
fn choose_voters(
    metadata: &Metadata,
    facts: &Facts,
    placement: &Placement,
    configured: usize,
    is_alive: &dyn Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let current = placement.nodes();
    let size = placement.reassignment.as_ref().map_or(current.len(), |reassignment| reassignment.original.len());
    let wanted = configured.max(size | 1);

    let mut voters = placement.target_nodes();
    voters.retain(|node| {
        let stays = metadata.nodes.get(node).is_some_and(|node| node.state != AdminState::Removing);
        stays && (current.contains(node) || is_alive(*node))
    });

    let is_spare = |node: &NodeId| !voters.contains(node) && metadata.is_active(*node) && is_alive(*node);
    let spare: Vec<_> = metadata.nodes.keys().copied().filter(is_spare).collect();
    if voters.len() < wanted && !spare.is_empty() {
        voters = planner::choose_nodes(metadata, facts, &voters, wanted);
    } else if placement.reassignment.is_none() && voters.iter().all(|node| is_alive(*node)) {
        spread_over_racks(metadata, &mut voters, &spare);
    }

    // A working voter is kept until it has a replacement, even if the only candidates are down for now.
    let original = placement.reassignment.as_ref().map_or(&current, |reassignment| &reassignment.original);
    let working = original.iter().filter(|node| is_alive(**node) || voters.contains(node)).count();
    for node in placement.target_nodes().iter().chain(metadata.nodes.keys()) {
        if voters.len() < working && metadata.is_active(*node) && !voters.contains(node) {
            voters.push(*node);
        }
    }

    if voters.len() > size && voters.len().is_multiple_of(2) {
        let added = voters.iter().rposition(|node| !current.contains(node));
        voters.remove(added.unwrap_or(voters.len() - 1));
    }
    voters
}

/// Replaces one of two voters that share a rack with a spare node from a rack without voters, if there is one.
fn spread_over_racks(metadata: &Metadata, voters: &mut [NodeId], spare: &[NodeId]) {
    let rack_of = |node: &NodeId| metadata.nodes.get(node).and_then(|node| node.rack.as_deref());
    let mut racks = BTreeSet::new();
    let mut crowded = None;
    for (position, node) in voters.iter().enumerate() {
        if rack_of(node).is_some_and(|rack| !racks.insert(rack)) {
            crowded = Some(position);
        }
    }

    let elsewhere = spare.iter().find(|node| rack_of(node).is_some_and(|rack| !racks.contains(rack)));
    if let Some((position, node)) = crowded.zip(elsewhere) {
        voters[position] = *node;
    }
}

/// Moves the partitions off a node that is being removed if its plan has missed them, as it does those of a topic that
/// was created between planning and starting the removal, and those of deleted topics.
async fn move_remaining_partitions(controller: &Controller, peer_client: &dyn PeerClient) -> Result<(), String> {
    let metadata = controller.metadata();
    let keeps_partition = |node: &NodeId| {
        let mut partitions = metadata.groups.range(GroupId(limits::PARTITION_GROUP_MIN)..);
        partitions.any(|(_, placement)| placement.target_nodes().contains(node))
    };
    let removing = metadata.nodes.iter().filter(|(_, node)| node.state == AdminState::Removing).map(|(id, _)| *id);

    let mut result = Ok(());
    for node in removing.filter(keeps_partition) {
        let facts = fetch_facts(controller, peer_client, Scope::All).await;
        if controller.metadata().version != metadata.version {
            break;
        }
        let planner = Planner::new(&metadata, &facts);
        let of_deleted_topics = planner.move_deleted_topics(node);
        match planner.remove_node(node) {
            Ok(plan) => {
                let moves = plan.moves.into_iter().map(|it| GroupMove { group: it.group, from: it.from, to: it.to });
                let moves = moves.chain(of_deleted_topics).collect();
                execute(controller, Command::Reassign(Reassign { moves, throttle: None })).await?;
            }
            Err(reason) => result = Err(format!("the removal of node {node} is blocked: {reason}")),
        }
    }
    result
}

async fn finish_removals(controller: &Controller) -> Result<(), String> {
    let metadata = controller.metadata();
    for node in metadata.nodes.keys().copied().filter(|node| metadata.is_ready_for_removal(*node)) {
        execute(controller, Command::FinishRemoval(FinishRemoval { node })).await?;
        if controller.metadata().removed_nodes.contains(&node) {
            highwater_raft::observe::reached("node removed");
            tracing::info!(node = node.0, "removed node from the cluster");
        }
    }
    Ok(())
}

/// Returns whether the command succeeded. It is rejected as long as some node runs an older release.
async fn execute(controller: &Controller, command: Command) -> Result<bool, String> {
    match controller.execute(command, COMMAND_TIMEOUT).await {
        Ok(_) => Ok(true),
        Err(ExecuteError::Rejected(rejection)) if rejection.code == Code::Unsupported => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}
