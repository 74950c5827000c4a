//! Plans that move partitions between nodes: pure functions of the metadata and of [`Facts`] about the nodes.
//!
//! **Invariants**
//! * A running move counts as finished: its partition is at its target, and the bytes that it has yet to copy are taken
//!   from the free space there.
//! * A plan gives new replicas only to nodes that are alive and active, and have room for them.
//! * The cost of a plan is proportional to the number of partitions.

mod changes;
mod deleted_topics;
mod facts;
mod rebalance;
mod refusal;
#[cfg(test)]
mod tests;

pub use facts::{Facts, NodeFacts, Progress, choose_nodes, nodes_to_avoid, throttle_of};
pub use refusal::{Obstacle, Refusal};

use super::{
    machine::{AdminState, GroupPurpose, Metadata, Placement, ReplicaState, Topic},
    placement::{NodeLoad, best_node, count_nodes, empty_loads, rack_overlap},
};
use highwater_protocol::{
    limits,
    types::{NodeId, TopicId, TopicName},
};
use highwater_raft::GroupId;
use std::{cmp::Reverse, collections::BTreeMap};

/// Percentage points by which a node's share of used space may exceed the cluster's before it counts as overfull.
const FILL_TOLERANCE_PERCENT: u128 = 10;

/// The moves that carry out a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The partitions whose nodes or preferred leader change, in the order of their Raft groups.
    pub moves: Vec<PlannedMove>,
    /// Drawbacks of the plan that do not make it unsafe.
    pub warnings: Vec<String>,
}

/// A change of the nodes that host a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The partition's Raft group.
    pub group: GroupId,
    /// The nodes without this move, the preferred leader first.
    pub from: Vec<NodeId>,
    /// The nodes after this move, the preferred leader first.
    pub to: Vec<NodeId>,
    /// The estimated number of bytes to copy, for all new replicas together.
    pub bytes: u64,
}

/// A plan in the making, and the cluster as it will be afterwards.
pub struct Planner<'a> {
    metadata: &'a Metadata,
    facts: &'a Facts,
    /// All partitions, in the order of their Raft groups.
    partitions: Vec<Partition<'a>>,
    /// Each node's load of partitions. The few replicas of the controller and the coordinators are not balanced.
    loads: BTreeMap<NodeId, NodeLoad>,
    /// All topics, in the order of their ids.
    topics: Vec<TopicLoads<'a>>,
    capacities: BTreeMap<NodeId, Capacity>,
    warnings: Vec<String>,
}

struct TopicLoads<'a> {
    name: &'a TopicName,
    topic: &'a Topic,
    /// The load of this topic on each node that has had any.
    loads: BTreeMap<NodeId, NodeLoad>,
}

struct Partition<'a> {
    group: GroupId,
    placement: &'a Placement,
    /// The index of the partition's topic in `topics`.
    topic: usize,
    /// The size of one replica.
    bytes: u64,
    /// The planned nodes, the preferred leader first.
    nodes: Vec<NodeId>,
}

/// What a node can take.
struct Capacity {
    /// Why the node gets no new replicas, whatever their size.
    obstacle: Option<Obstacle>,
    /// The number of partitions that the node may host.
    replicas_max: u32,
    /// Free space now, if the node has reported it.
    free_bytes: Option<u64>,
    /// The bytes that running and planned moves have yet to copy to the node. Space that they release is not
    /// subtracted, because it may be released last.
    incoming_bytes: u64,
    /// The size of the node's partitions after all moves.
    used_bytes: u64,
    /// The value of `used_bytes` above which the node is overfull, compared with the others.
    used_bytes_max: u64,
}

impl Capacity {
    fn room(&self) -> u64 {
        self.free_bytes.map_or(u64::MAX, |free| free.saturating_sub(self.incoming_bytes))
    }

    fn is_overfull_with(&self, bytes: u64) -> bool {
        self.used_bytes.saturating_add(bytes) > self.used_bytes_max
    }
}

impl Partition<'_> {
    /// Returns the bytes that must be copied before `node` has this partition.
    fn bytes_missing_on(&self, node: NodeId, facts: &Facts) -> u64 {
        match self.placement.hosted_by(node).map(|replica| replica.state) {
            None => self.bytes,
            Some(ReplicaState::Learner) => self.bytes.saturating_sub(facts.bytes_on(self.group, node)),
            Some(_) => 0,
        }
    }
}

impl<'a> Planner<'a> {
    /// Starts an empty plan.
    pub fn new(metadata: &'a Metadata, facts: &'a Facts) -> Self {
        let topic_loads = |(name, topic)| TopicLoads { name, topic, loads: BTreeMap::new() };
        let mut topics: Vec<_> = metadata.topics.iter().map(topic_loads).collect();
        topics.sort_unstable_by_key(|it| it.topic.id);

        let mut planner = Self {
            metadata,
            facts,
            partitions: Vec::with_capacity(metadata.groups.len()),
            loads: empty_loads(metadata),
            topics,
            capacities: BTreeMap::new(),
            warnings: Vec::new(),
        };
        planner.capacities.extend(metadata.nodes.keys().map(|node| (*node, capacity_of(metadata, facts, *node))));

        let mut sizes = facts.replica_bytes.iter().peekable();
        for (group, placement) in &metadata.groups {
            // Both maps are ordered by Raft group, so one pass over each finds all sizes.
            let mut bytes = 0;
            while let Some(((sized, _), size)) = sizes.next_if(|((sized, _), _)| sized <= group) {
                bytes = if sized == group { bytes.max(*size) } else { 0 };
            }

            let GroupPurpose::Partition(partition) = placement.purpose else { continue };
            let Some(topic) = planner.topic_index(partition.topic) else { continue };
            planner.partitions.push(Partition { group: *group, placement, topic, bytes, nodes: Vec::new() });
            planner.assign(planner.partitions.len() - 1, placement.target_nodes());
        }

        planner.set_fill_limits();
        planner
    }

    /// Returns the plan.
    pub fn finish(self) -> Plan {
        let planned_move = |partition: &Partition| {
            let from = partition.placement.target_nodes();
            let added = partition.nodes.iter().filter(|node| !from.contains(node));
            let bytes = added.map(|node| partition.bytes_missing_on(*node, self.facts)).fold(0, u64::saturating_add);
            (from != partition.nodes).then(|| PlannedMove {
                group: partition.group,
                from,
                to: partition.nodes.clone(),
                bytes,
            })
        };
        Plan { moves: self.partitions.iter().filter_map(planned_move).collect(), warnings: self.warnings }
    }

    /// Derives from the cluster's share of used space how much each node should store at most. Moves change neither
    /// that share nor the nodes' sizes, so the limits are the same after the plan.
    fn set_fill_limits(&mut self) {
        let size_of = |capacity: &Capacity| {
            let size = u128::from(capacity.free_bytes?) + u128::from(capacity.used_bytes);
            Some(size.saturating_sub(capacity.incoming_bytes.into()))
        };
        let in_service = self.capacities.values().filter(|it| matches!(it.obstacle, None | Some(Obstacle::Full)));
        let (used, size) = in_service
            .filter_map(|capacity| Some((u128::from(capacity.used_bytes), size_of(capacity)?)))
            .fold((0, 0), |sum, node| (sum.0 + node.0, sum.1 + node.1));

        let percent_max = (100 * used).div_ceil(size.max(1)) + FILL_TOLERANCE_PERCENT;
        for capacity in self.capacities.values_mut() {
            let bytes_max = size_of(capacity).and_then(|size| u64::try_from(size.checked_mul(percent_max)? / 100).ok());
            capacity.used_bytes_max = bytes_max.unwrap_or(u64::MAX);
        }
    }

    /// Plans a partition onto `nodes`, and updates the loads.
    fn assign(&mut self, index: usize, nodes: Vec<NodeId>) {
        let partition = &mut self.partitions[index];
        let previous = std::mem::replace(&mut partition.nodes, nodes);

        let topic_loads = &mut self.topics[partition.topic].loads;
        for node in &partition.nodes {
            topic_loads.entry(*node).or_default();
        }
        for loads in [&mut self.loads, topic_loads] {
            count_nodes(loads, &previous, u32::saturating_sub);
            count_nodes(loads, &partition.nodes, u32::saturating_add);
        }

        let mut count_bytes = |nodes: &[NodeId], change: fn(u64, u64) -> u64| {
            for node in nodes {
                let Some(capacity) = self.capacities.get_mut(node) else { continue };
                capacity.used_bytes = change(capacity.used_bytes, partition.bytes);
                capacity.incoming_bytes =
                    change(capacity.incoming_bytes, partition.bytes_missing_on(*node, self.facts));
            }
        };
        count_bytes(&previous, u64::saturating_sub);
        count_bytes(&partition.nodes, u64::saturating_add);
    }

    /// Returns why `node` cannot get a replica of a partition.
    fn obstacle(&self, partition: &Partition, node: NodeId) -> Option<Obstacle> {
        let (Some(capacity), Some(load)) = (self.capacities.get(&node), self.loads.get(&node)) else {
            return Some(Obstacle::Unknown);
        };
        let needed = partition.bytes_missing_on(node, self.facts);
        if capacity.obstacle.is_some() {
            capacity.obstacle
        } else if load.replicas >= capacity.replicas_max {
            Some(Obstacle::ReplicaLimit { replicas: capacity.replicas_max })
        } else {
            (needed > capacity.room()).then(|| Obstacle::NoRoom { needed, free: capacity.room() })
        }
    }

    /// Chooses the node for a new replica of a partition beside `members`, among the nodes that `accepts`.
    fn choose_node(
        &self,
        partition: &Partition,
        members: &[NodeId],
        accepts: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        best_node(&self.loads, members, |node, load| {
            if partition.nodes.contains(&node) || !accepts(node) || self.obstacle(partition, node).is_some() {
                return None;
            }
            let capacity = self.capacities.get(&node)?;
            let in_topic = self.topic_load(partition, node).replicas;
            Some((capacity.is_overfull_with(partition.bytes), load.replicas, in_topic, Reverse(capacity.room())))
        })
    }

    fn topic_index(&self, topic: TopicId) -> Option<usize> {
        self.topics.binary_search_by_key(&topic, |it| it.topic.id).ok()
    }

    fn load(&self, node: NodeId) -> NodeLoad {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    fn topic_load(&self, partition: &Partition, node: NodeId) -> NodeLoad {
        self.topics[partition.topic].loads.get(&node).copied().unwrap_or_default()
    }

    /// Counts the other nodes of `members` that are in the rack of `node`.
    fn rack_overlap(&self, node: NodeId, members: &[NodeId]) -> usize {
        rack_overlap(&self.loads, node, members)
    }

    /// Checks that a majority of a Raft group's voters is intact and alive: without it, no membership can change.
    fn check_quorum(&self, group: GroupId, placement: &Placement) -> Result<(), Refusal> {
        let is_available = |state| matches!(state, ReplicaState::Voter | ReplicaState::CaughtUp);
        let available = placement.replicas.iter().filter(|r| is_available(r.state) && self.facts.is_alive(r.node));
        if available.count() >= placement.quorum() {
            return Ok(());
        }
        Err(Refusal::NoQuorum { group: self.name_of(group, placement) })
    }

    fn name_of(&self, group: GroupId, placement: &Placement) -> String {
        match placement.purpose {
            GroupPurpose::Controller => "the controller".to_owned(),
            GroupPurpose::Coordinator => format!("group coordinator {}", group.0),
            GroupPurpose::Partition(partition) => {
                let topic =
                    self.topic_index(partition.topic).map(|it| self.topics[it].name.to_string()).unwrap_or_default();
                format!("{topic}/{}", partition.partition)
            }
        }
    }
}

/// Returns the capacity of a node that hosts no partition yet.
fn capacity_of(metadata: &Metadata, facts: &Facts, node: NodeId) -> Capacity {
    let reported = facts.nodes.get(&node).copied().unwrap_or_default();
    let obstacle = match metadata.nodes.get(&node).map(|node| node.state) {
        Some(AdminState::Removing) => Some(Obstacle::Removing),
        _ if !reported.is_alive => Some(Obstacle::Unreachable),
        Some(AdminState::Draining) => Some(Obstacle::Draining),
        _ => reported.is_full.then_some(Obstacle::Full),
    };

    let coordinators = metadata.groups.values().skip(1).take_while(|it| it.purpose == GroupPurpose::Coordinator);
    let coordinators = coordinators.filter(|placement| placement.hosted_by(node).is_some()).fold(0, |n, _| n + 1);
    let replicas_max = reported.replica_capacity.unwrap_or(u32::MAX).min(limits::REPLICAS_PER_NODE_MAX);
    Capacity {
        obstacle,
        replicas_max: replicas_max.saturating_sub(coordinators),
        free_bytes: reported.free_bytes,
        incoming_bytes: 0,
        used_bytes: 0,
        used_bytes_max: u64::MAX,
    }
}

/// Returns `nodes` without `node`.
fn without(nodes: &[NodeId], node: NodeId) -> Vec<NodeId> {
    nodes.iter().copied().filter(|other| *other != node).collect()
}

/// Returns `nodes` with `to` in the place of `from`.
fn replaced(nodes: &[NodeId], from: NodeId, to: NodeId) -> Vec<NodeId> {
    nodes.iter().map(|node| if *node == from { to } else { *node }).collect()
}
