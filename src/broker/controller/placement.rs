//! Placement of replicas and preferred leaders: pure functions of the nodes' loads.
//!
//! One rule chooses the node for every new replica, whether of a new partition, in a plan, or among the voters of the
//! controller and the coordinators: first a node that is available, then one in a rack with the fewest of the Raft
//! group's other replicas, then the least loaded.
//!
//! **Invariant:** without racks, node states and moves, which need feature level 3, the result is that of all earlier
//! releases. Replicas of the controller that run different releases therefore place new topics alike.

use super::machine::{AdminState, Metadata, Placement, ReplicaState};
use highwater_protocol::types::NodeId;
use highwater_raft::GroupId;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The leaderships and replicas that are placed on a node, by which the nodes for new Raft groups are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The number of Raft groups whose preferred leader is this node.
    pub leaders: u32,
    /// The number of replicas that the node hosts.
    pub replicas: u32,
    /// Whether this node gets new replicas only if there are not enough other nodes.
    pub avoid: bool,
    /// Whether the node is draining. It gets new replicas after all other nodes but those to avoid.
    pub is_draining: bool,
    /// A number that is the same for all nodes of a rack. A node without a rack shares none with another.
    pub rack: Option<usize>,
}

/// Chooses the nodes for each of `count` new Raft groups, the preferred leader first. `None` if there are fewer nodes
/// than replicas.
///
/// The node with the fewest leaderships leads a group, and the nodes with the fewest replicas follow. Equally loaded
/// nodes stay even as far as possible: within one leadership and two replicas of each other.
pub fn place(nodes: &BTreeMap<NodeId, NodeLoad>, count: u32, replication_factor: u32) -> Option<Vec<Vec<NodeId>>> {
    let replica_count = usize::try_from(replication_factor).ok()?;
    if replica_count == 0 || replica_count > nodes.len() {
        return None;
    }

    let mut nodes = nodes.clone();
    let placed = (0..count).map(|_| {
        let chosen = choose_nodes(&nodes, replica_count);
        count_nodes(&mut nodes, &chosen, u32::saturating_add);
        chosen
    });
    Some(placed.collect())
}

/// Chooses the nodes for one group. The leader is chosen first, from all nodes: otherwise a node that is never among
/// those with the fewest replicas would never lead.
fn choose_nodes(nodes: &BTreeMap<NodeId, NodeLoad>, replica_count: usize) -> Vec<NodeId> {
    let mut chosen = Vec::with_capacity(replica_count);
    chosen.extend(best_node(nodes, &[], |_, load| Some((load.leaders, load.replicas))));
    add_nodes(nodes, &mut chosen, replica_count);
    chosen
}

/// Adds followers to `members` until there are `count`, or no nodes are left.
pub(super) fn add_nodes(nodes: &BTreeMap<NodeId, NodeLoad>, members: &mut Vec<NodeId>, count: usize) {
    while members.len() < count
        && let Some(node) = best_node(nodes, members, |_, load| Some((load.replicas, Reverse(load.leaders))))
    {
        members.push(node);
    }
}

/// Returns the best node for a replica beside `members`. `load_of` orders the nodes that are equal in availability and
/// rack, and excludes those for which it returns `None`.
pub(super) fn best_node<L: Ord>(
    nodes: &BTreeMap<NodeId, NodeLoad>,
    members: &[NodeId],
    load_of: impl Fn(NodeId, &NodeLoad) -> Option<L>,
) -> Option<NodeId> {
    let rank = |(id, node): (&NodeId, &NodeLoad)| {
        let load = load_of(*id, node)?;
        Some((node.avoid, node.is_draining, rack_overlap(nodes, *id, members), load, *id))
    };
    nodes.iter().filter(|(id, _)| !members.contains(id)).filter_map(rank).min().map(|(.., id)| id)
}

/// Counts the other nodes of `members` that are in the rack of `node`.
pub(super) fn rack_overlap(nodes: &BTreeMap<NodeId, NodeLoad>, node: NodeId, members: &[NodeId]) -> usize {
    let rack_of = |node: &NodeId| nodes.get(node).and_then(|load| load.rack);
    let Some(rack) = rack_of(&node) else { return 0 };
    members.iter().filter(|member| **member != node && rack_of(member) == Some(rack)).count()
}

/// Computes the load of each node that is not being removed, from the placement of all groups but those of the
/// controller and of deleted topics.
pub fn node_loads(metadata: &Metadata) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads = empty_loads(metadata);
    loads.retain(|id, _| metadata.nodes.get(id).is_some_and(|node| node.state != AdminState::Removing));
    for (_, group) in metadata.groups.iter().filter(|(id, _)| id.0 != highwater_protocol::limits::CONTROLLER_GROUP) {
        if !metadata.is_deleted(group.purpose) {
            count_group(&mut loads, group, u32::saturating_add);
        }
    }
    loads
}

/// Returns all registered nodes with their racks and states, and without any load.
pub(super) fn empty_loads(metadata: &Metadata) -> BTreeMap<NodeId, NodeLoad> {
    let mut loads = BTreeMap::new();
    for (id, node) in &metadata.nodes {
        let rack = node.rack.as_ref().and_then(|_| metadata.nodes.values().position(|other| other.rack == node.rack));
        loads.insert(*id, NodeLoad { is_draining: node.state == AdminState::Draining, rack, ..NodeLoad::default() });
    }
    loads
}

/// Adds a Raft group to the loads of its nodes or subtracts it, depending on `change`. A group that is moving counts at
/// its target.
pub(super) fn count_group(loads: &mut BTreeMap<NodeId, NodeLoad>, group: &Placement, change: fn(u32, u32) -> u32) {
    count_nodes(loads, &group.target_nodes(), change);
}

/// Like [`count_group`], for a Raft group on `nodes`, the preferred leader first.
pub(super) fn count_nodes(loads: &mut BTreeMap<NodeId, NodeLoad>, nodes: &[NodeId], change: fn(u32, u32) -> u32) {
    for (i, node) in nodes.iter().enumerate() {
        if let Some(load) = loads.get_mut(node) {
            load.replicas = change(load.replicas, 1);
            load.leaders = change(load.leaders, u32::from(i == 0));
        }
    }
}

/// A leadership that should go to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderMove {
    /// The Raft group.
    pub group: GroupId,
    /// The current leader.
    pub from: NodeId,
    /// The preferred leader.
    pub to: NodeId,
}

/// Plans at most `moves_max` leadership transfers to preferred nodes that are alive and vote, starting with the nodes
/// that lead the most groups. Preferred leaders are placed evenly, so these transfers even out the actual leaders.
pub fn plan_leader_moves(
    metadata: &Metadata,
    leaders: &BTreeMap<GroupId, NodeId>,
    alive: &BTreeSet<NodeId>,
    moves_max: usize,
) -> Vec<LeaderMove> {
    let mut leader_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in leaders.values() {
        *leader_counts.entry(*node).or_default() += 1;
    }

    let to_preferred = |(group, from): (&GroupId, &NodeId)| {
        let placement = metadata.groups.get(group)?;
        let to = placement.preferred_leader()?;
        let is_voter = placement.replicas.iter().any(|r| r.node == to && r.state == ReplicaState::Voter);
        (to != *from && is_voter && alive.contains(&to)).then_some(LeaderMove { group: *group, from: *from, to })
    };

    let mut moves: Vec<_> = leaders.iter().filter_map(to_preferred).collect();
    moves.sort_by_key(|m| (Reverse(leader_counts.get(&m.from).copied()), m.group));
    moves.truncate(moves_max);
    moves
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn spread(counts: impl Iterator<Item = u32> + Clone) -> u32 {
        counts.clone().max().unwrap_or(0) - counts.min().unwrap_or(0)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn placement_spreads_replicas_and_leaders_evenly_across_nodes(
            nodes in 1u32..9,
            replica_count in 1u32..6,
            topics in prop::collection::vec(1u32..20, 1..6),
        ) {
            let mut loads: BTreeMap<_, _> = (1..=nodes).map(|id| (NodeId(id), NodeLoad::default())).collect();
            for count in topics {
                let Some(placed) = place(&loads, count, replica_count) else {
                    prop_assert!(replica_count > nodes);
                    return Ok(());
                };
                prop_assert_eq!(&place(&loads, count, replica_count), &Some(placed.clone()));

                for group in &placed {
                    prop_assert_eq!(group.len(), replica_count as usize);
                    prop_assert_eq!(group.iter().collect::<BTreeSet<_>>().len(), replica_count as usize, "distinct nodes");
                    for (i, node) in group.iter().enumerate() {
                        let load = loads.get_mut(node).unwrap();
                        load.replicas += 1;
                        load.leaders += u32::from(i == 0);
                    }
                }

                prop_assert!(spread(loads.values().map(|l| l.leaders)) <= 1, "leaders: {:?}", loads);
                prop_assert!(spread(loads.values().map(|l| l.replicas)) <= 2, "replicas: {:?}", loads);
            }
        }

        /// The rule of the released versions, which must give the same result in a mixed cluster.
        #[test]
        fn placement_without_racks_is_that_of_earlier_releases(
            loads in prop::collection::vec((0u32..4, 0u32..4, any::<bool>()), 1..8), replica_count in 1usize..8,
        ) {
            let load = |(leaders, replicas, avoid)| NodeLoad { leaders, replicas, avoid, ..NodeLoad::default() };
            let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(loads.into_iter().map(load)).collect();

            let mut expected: Vec<_> = nodes.keys().copied().collect();
            expected.sort_by_key(|id| (nodes[id].avoid, nodes[id].leaders, nodes[id].replicas, *id));
            expected[1..].sort_by_key(|id| (nodes[id].avoid, nodes[id].replicas, Reverse(nodes[id].leaders), *id));
            expected.truncate(replica_count);
            prop_assert_eq!(choose_nodes(&nodes, replica_count), expected);
        }

        #[test]
        fn replicas_share_a_rack_only_when_every_rack_has_one(
            racks in prop::collection::vec(0usize..4, 3..9), replica_count in 1u32..4,
        ) {
            let rack_count = racks.iter().collect::<BTreeSet<_>>().len();
            let load = |rack| NodeLoad { rack: Some(rack), ..NodeLoad::default() };
            let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(racks.into_iter().map(load)).collect();
            for group in place(&nodes, 12, replica_count).unwrap() {
                let used = group.iter().map(|node| nodes[node].rack).collect::<BTreeSet<_>>().len();
                prop_assert_eq!(used, rack_count.min(group.len()));
            }
        }

        #[test]
        fn replicas_are_placed_on_nodes_marked_to_avoid_only_when_too_few_others_exist(
            nodes in 2u32..8, replica_count in 1u32..5, avoided in 1u32..4,
        ) {
            let load = |id| NodeLoad { avoid: id <= avoided, ..NodeLoad::default() };
            let nodes: BTreeMap<_, _> = (1..=nodes).map(|id| (NodeId(id), load(id))).collect();
            let others = nodes.values().filter(|l| !l.avoid).count();
            for group in place(&nodes, 12, replica_count).into_iter().flatten() {
                let avoided_used = group.iter().filter(|n| nodes[n].avoid).count();
                prop_assert_eq!(avoided_used, (replica_count as usize).saturating_sub(others));
                prop_assert!(others == 0 || !nodes[&group[0]].avoid, "an avoided node is never preferred to lead");
            }
        }
    }
}
