//! What a plan needs beyond the metadata: which nodes are alive, their free space, and the sizes of their replicas.

use crate::controller::{
    Controller,
    machine::{AdminState, Metadata, Placement, ReplicaState},
    placement::{add_nodes, node_loads, rack_overlap},
};
use highwater_protocol::{limits, types::NodeId};
use highwater_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};

/// One node's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The nodes; one that is missing counts as unreachable.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The size in bytes of each replica whose node has reported it.
    pub replica_bytes: BTreeMap<(GroupId, NodeId), u64>,
}

/// What is known about a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether the node is reachable.
    pub is_alive: bool,
    /// Whether the node rejects records for lack of space.
    pub is_full: bool,
    /// The bytes that the node can store before it is full.
    pub free_bytes: Option<u64>,
    /// The number of replicas that the node has memory for.
    pub replica_capacity: Option<u32>,
}

/// The progress of a move, summed over the replicas that it adds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The bytes that have been copied; at most `total`.
    pub copied: u64,
    /// The bytes to copy in all. This follows the size of the Raft group's log.
    pub total: u64,
}

impl Facts {
    /// Collects what the nodes have gossiped. The sizes of replicas are not gossiped, and are left out.
    pub fn from_reports(controller: &Controller, live_peers: &[NodeId]) -> Self {
        let reports = controller.replica_health();
        let node_facts = |node: NodeId| NodeFacts {
            is_alive: node == controller.node() || live_peers.contains(&node),
            is_full: reports.is_disk_full(node),
            free_bytes: reports.free_bytes_of(node),
            replica_capacity: reports.replica_capacity_of(node),
        };

        let mut facts = Self::default();
        facts.nodes.extend(controller.metadata().nodes.keys().map(|node| (*node, node_facts(*node))));
        facts
    }

    /// Whether a node is reachable.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_alive)
    }

    /// Returns the size in bytes of a Raft group's largest replica; 0 if unknown.
    pub fn bytes_of(&self, group: GroupId) -> u64 {
        let replicas = self.replica_bytes.range((group, NodeId(0))..=(group, NodeId(u32::MAX)));
        replicas.map(|(_, bytes)| *bytes).max().unwrap_or(0)
    }

    /// Returns the size in bytes of a Raft group's replica on `node`; 0 if unknown.
    pub fn bytes_on(&self, group: GroupId, node: NodeId) -> u64 {
        self.replica_bytes.get(&(group, node)).copied().unwrap_or(0)
    }

    /// Returns the progress of a Raft group's running move; zero if there is none.
    pub fn progress(&self, group: GroupId, placement: &Placement) -> Progress {
        let mut progress = Progress::default();
        let Some(reassignment) = &placement.reassignment else { return progress };

        let size = self.bytes_of(group);
        for node in reassignment.target.iter().filter(|node| !reassignment.original.contains(node)) {
            let is_copying = placement.hosted_by(*node).is_none_or(|replica| replica.state == ReplicaState::Learner);
            let copied = if is_copying { self.bytes_on(group, *node) } else { size };
            progress.copied = progress.copied.saturating_add(copied);
            progress.total = progress.total.saturating_add(size);
        }
        progress
    }
}

/// Returns the rate, in bytes per second, at which `sender` copies a moving Raft group to `receiver`; 0 means no limit.
/// It is the move's own throttle, else the lower of the two nodes' rates, else the default.
pub fn throttle_of(metadata: &Metadata, placement: &Placement, sender: NodeId, receiver: NodeId) -> u64 {
    let send_rate = metadata.nodes.get(&sender).and_then(|node| node.send_rate);
    let receive_rate = metadata.nodes.get(&receiver).and_then(|node| node.receive_rate);
    let node_rate = send_rate.into_iter().chain(receive_rate).min().map(|rate| rate.max(1));
    let own = placement.reassignment.as_ref().and_then(|reassignment| reassignment.throttle);
    own.or(node_rate).unwrap_or(limits::MOVE_BYTES_PER_S_DEFAULT)
}

/// Returns the nodes that new partitions with `replicas` replicas should avoid: those that are unreachable or full, and
/// those with less than half of the median free space. The latter are avoided only as long as that leaves enough nodes,
/// and one in each rack.
///
/// The proposer of a command passes the result to the state machine, which cannot know any of this itself.
pub fn nodes_to_avoid(metadata: &Metadata, facts: &Facts, replicas: u32) -> BTreeSet<NodeId> {
    let mut avoid = BTreeSet::new();
    let mut usable = Vec::new();
    for (id, node) in &metadata.nodes {
        let reported = facts.nodes.get(id).copied().unwrap_or_default();
        if !reported.is_alive || reported.is_full {
            avoid.insert(*id);
        } else if node.state == AdminState::Active {
            usable.push((reported.free_bytes, *id, node.rack.as_deref()));
        }
    }

    usable.sort_unstable();
    let known: Vec<u64> = usable.iter().filter_map(|(free, ..)| *free).collect();
    let free_min = known.get(known.len() / 2).map_or(0, |median| median / 2);
    let mut spare = usable.len().saturating_sub(replicas as usize);
    for (position, (free, id, rack)) in usable.iter().enumerate() {
        let rack_has_other = rack.is_none() || usable[position + 1..].iter().any(|(.., other)| other == rack);
        if spare > 0 && rack_has_other && free.is_some_and(|free| free < free_min) {
            avoid.insert(*id);
            spare -= 1;
        }
    }
    avoid
}

/// Chooses `count` nodes for the controller or a coordinator, changing `keep` as little as possible. Only nodes that
/// are alive, active and not full are added, so the result may be shorter.
pub fn choose_nodes(metadata: &Metadata, facts: &Facts, keep: &[NodeId], count: usize) -> Vec<NodeId> {
    let mut loads = node_loads(metadata);
    let is_fit = |node: &NodeId| {
        metadata.nodes.get(node).is_some_and(|node| node.state == AdminState::Active)
            && facts.nodes.get(node).is_some_and(|node| node.is_alive && !node.is_full)
    };

    let mut nodes = keep.to_vec();
    while nodes.len() > count {
        let rank = |node: &NodeId| (!facts.is_alive(*node), !is_fit(node), rack_overlap(&loads, *node, &nodes));
        let worst = nodes.iter().copied().max_by_key(rank);
        nodes.retain(|node| Some(*node) != worst);
    }

    loads.retain(|node, _| is_fit(node) || nodes.contains(node));
    add_nodes(&loads, &mut nodes, count);
    nodes
}
