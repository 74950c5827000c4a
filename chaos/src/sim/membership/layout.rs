//! Observation of the cluster's layout: what the metadata assigns, and what the nodes really store and lead.

use crate::{
    history::{ClusterLayout, GroupLayout},
    sim::world::World,
};
use highwater::{
    api::{Membership, MoveList},
    controller::{
        CONTROLLER_GROUP,
        machine::{GroupPurpose, ReplicaState},
    },
};
use highwater_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};

impl World {
    /// Returns a node that considers itself the controller's leader.
    pub(super) fn controller_leader(&self) -> Option<u32> {
        self.node_ids().find(|node| self.leads(*node, CONTROLLER_GROUP))
    }

    fn leads(&self, node: u32, group: GroupId) -> bool {
        let leader = self.node(node).and_then(|running| running.controller().leaders().get(group)?.node);
        leader.is_some_and(|leader| leader.0 == node)
    }

    /// Returns the layout, if `list` is from the newest metadata.
    pub(super) fn layout(&self, list: &MoveList) -> Option<ClusterLayout> {
        let metadata = self.newest_metadata().filter(|metadata| metadata.version == list.version)?;

        let mut groups = BTreeMap::new();
        for (id, placement) in &metadata.groups {
            let replicas = || placement.replicas.iter();
            let is_stable = replicas().all(|it| matches!(it.state, ReplicaState::Voter | ReplicaState::Observer));
            let voters = replicas().filter(|replica| replica.state == ReplicaState::Voter);
            let group = GroupLayout {
                group: id.0,
                is_system: !matches!(placement.purpose, GroupPurpose::Partition(_)),
                is_changing: !is_stable || list.moves.iter().any(|running| running.group == id.0),
                voters: voters.map(|replica| (replica.id.0, replica.node.0)).collect(),
                assigned: replicas().map(|replica| replica.node.0).collect(),
                stored: BTreeSet::new(),
                leaders: self.node_ids().filter(|node| self.leads(*node, *id)).collect(),
            };
            groups.insert(*id, group);
        }

        for running in self.node_ids().filter_map(|node| self.node(node)) {
            for (id, ..) in running.directory().groups() {
                let group = groups.entry(id).or_insert_with(|| GroupLayout { group: id.0, ..GroupLayout::default() });
                group.stored.insert(running.id().0);
            }
        }

        let nodes = |state| list.nodes.iter().filter(|it| it.membership == state).map(|it| it.node.0).collect();
        Some(ClusterLayout {
            active: nodes(Membership::Active),
            draining: nodes(Membership::Draining),
            removing: nodes(Membership::Removing),
            groups: groups.into_values().collect(),
        })
    }
}
