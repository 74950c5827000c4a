//! The health of stored data: which replicas have damaged ranges, and what the nodes report about their storage.

use super::{ClusterHealth, locate};
use crate::controller::ReplicaProblem;
use highwater_protocol::{
    api::{DamagedRange, NodeState, StorageReport},
    construct,
    types::NodeId,
};
use highwater_raft::GroupId;

impl ClusterHealth {
    /// Returns the damaged ranges of all nodes, the lost ones first.
    pub fn damage(&self) -> Vec<DamagedRange> {
        let mut damage: Vec<_> = self.nodes.keys().flat_map(|node| self.damage_on(*node)).collect();
        damage.sort_by_key(|range| !range.is_lost);
        damage
    }

    /// Returns the damaged ranges of a node. A replica whose ranges the node has not named, because it has too many or
    /// runs an older release, gets one with unknown offsets.
    pub fn damage_on(&self, node: NodeId) -> Vec<DamagedRange> {
        let reports = self.controller.replica_health();
        let named = reports.damage_of(node);
        let is_unnamed = |(group, problem): &(GroupId, ReplicaProblem)| {
            *problem == ReplicaProblem::Repairing && named.iter().all(|range| range.group != group.0)
        };
        let unnamed = reports.problems_of(node).into_iter().filter(is_unnamed);
        let unnamed: Vec<_> = unnamed.map(|(group, _)| construct!(DamagedRange { node, group: group.0 })).collect();

        let with_topic = |range: DamagedRange| {
            let placement = self.metadata.groups.get(&GroupId(range.group));
            let placement = placement.filter(|placement| range.is_lost || self.metadata.affects_health(placement))?;
            let (topic, partition) = locate(&self.metadata, placement);
            placement.hosted_by(node).map(|_| construct!(DamagedRange { topic, partition, ..range }))
        };
        named.into_iter().chain(unnamed).filter_map(with_topic).collect()
    }

    /// Returns the reachable nodes' reports on their storage.
    pub fn storage(&self) -> Vec<StorageReport> {
        let reachable = self.nodes.iter().filter(|(_, state)| **state != NodeState::Unreachable);
        reachable.filter_map(|(node, _)| self.controller.replica_health().storage_of(*node)).collect()
    }
}
