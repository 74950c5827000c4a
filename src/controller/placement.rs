//! Placement of replicas and preferred leaders: pure functions of the nodes' loads.

use super::machine::{Metadata, Placement, ReplicaState};
use crate::types::NodeId;
use highwater_raft::GroupId;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

pub use crate::released::node::placement::*;

/// The leaderships and replicas that are placed on a node, by which the nodes for new Raft groups are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The number of Raft groups whose preferred leader is this node.
    pub leaders: u32,
    /// The number of replicas that the node hosts.
    pub replicas: u32,
    /// Whether this node gets new replicas only if there are not enough other nodes.
    pub avoid: bool,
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
        for (i, node) in chosen.iter().enumerate() {
            let load = nodes.entry(*node).or_default();
            load.replicas += 1;
            load.leaders += u32::from(i == 0);
        }
        chosen
    });
    Some(placed.collect())
}

/// Chooses the nodes for one group. The leader is chosen first, from all nodes: otherwise a node that is never among
/// those with the fewest replicas would never lead.
fn choose_nodes(nodes: &BTreeMap<NodeId, NodeLoad>, replica_count: usize) -> Vec<NodeId> {
    let leader =
        nodes.iter().min_by_key(|(id, load)| (load.avoid, load.leaders, load.replicas, **id)).map(|(id, _)| *id);
    let mut others: Vec<_> = nodes.iter().filter(|(id, _)| Some(**id) != leader).collect();
    others.sort_by_key(|(id, load)| (load.avoid, load.replicas, Reverse(load.leaders), **id));
    leader.into_iter().chain(others.into_iter().map(|(id, _)| *id)).take(replica_count).collect()
}

/// Computes each registered node's load from the placement of all groups but the controller's.
pub fn node_loads(metadata: &Metadata, avoid: &BTreeSet<NodeId>) -> BTreeMap<NodeId, NodeLoad> {
    let empty = |node: &NodeId| NodeLoad { avoid: avoid.contains(node), ..NodeLoad::default() };
    let mut loads: BTreeMap<_, _> = metadata.nodes.keys().map(|node| (*node, empty(node))).collect();
    for (_, group) in metadata.groups.iter().filter(|(id, _)| id.0 != crate::limits::CONTROLLER_GROUP) {
        count_group(&mut loads, group, u32::saturating_add);
    }
    loads
}

/// Adds a Raft group to the loads of its nodes or subtracts it, depending on `change`.
pub(super) fn count_group(loads: &mut BTreeMap<NodeId, NodeLoad>, group: &Placement, change: fn(u32, u32) -> u32) {
    for (i, node) in group.nodes().into_iter().enumerate() {
        if let Some(load) = loads.get_mut(&node) {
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
