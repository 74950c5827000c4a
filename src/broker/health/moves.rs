//! The health of changes to the cluster's shape: what a drain or a move waits for.

use super::{ClusterHealth, locate};
use crate::controller::machine::{AdminState, Metadata, ReplicaState};
use highwater_protocol::{
    api::{ClusterMember, Membership, NodeState, OutOfSyncReason, RaftGroupHealth, RaftGroupState, ReplicaMove},
    construct,
    types::NodeId,
};
use highwater_raft::GroupId;

impl ClusterHealth {
    /// Describes the place of each node in the cluster.
    pub fn members(&self) -> Vec<ClusterMember> {
        self.metadata.nodes.keys().map(|node| self.member(*node)).collect()
    }

    /// Describes the place of a node in the cluster.
    pub fn member(&self, node: NodeId) -> ClusterMember {
        let Some(info) = self.metadata.nodes.get(&node) else {
            return construct!(ClusterMember { node, ..Default::default() });
        };
        let (membership, pinned_leaderships) = match info.state {
            AdminState::Active => (Membership::Active, Vec::new()),
            AdminState::Draining => (Membership::Draining, self.pinned_leaderships(node)),
            AdminState::Removing => (Membership::Removing, Vec::new()),
        };
        let leaderships = u32::try_from(self.led_by(node).count()).unwrap_or(u32::MAX);
        construct!(ClusterMember {
            node,
            membership,
            rack: info.rack.clone().unwrap_or_default(),
            leaderships,
            pinned_leaderships
        })
    }

    /// Returns the Raft groups that `node` leads, and in which no other replica can take over however long one waits.
    pub fn pinned_leaderships(&self, node: NodeId) -> Vec<RaftGroupHealth> {
        let is_pinned = |group: &RaftGroupHealth| {
            let recovering = group.out_of_sync.iter().filter(|replica| replica.reason == OutOfSyncReason::Lagging);
            let placement = self.metadata.groups.get(&GroupId(group.group));
            let target = placement.and_then(|it| it.reassignment.as_ref()).into_iter().flat_map(|it| &it.target);

            let mut candidates = group.in_sync.iter().chain(recovering.map(|replica| &replica.node)).chain(target);
            !candidates.any(|other| {
                *other != node && self.metadata.is_active(*other) && self.node_state(*other) == NodeState::Alive
            })
        };
        self.led_by(node).filter_map(|group| self.group(group)).filter(is_pinned).collect()
    }

    /// Returns what keeps the move of a Raft group from making progress; `None` if nothing does, or it is not moving.
    pub fn move_obstacle(&self, group: GroupId) -> Option<String> {
        let placement = self.metadata.groups.get(&group)?;
        let target = &placement.reassignment.as_ref()?.target;

        let health = self.assess(group, placement);
        match health.state {
            RaftGroupState::Leaderless => return Some("a leader".into()),
            state if !state.can_commit() => {
                let missing: Vec<_> =
                    health.out_of_sync.iter().map(|it| format!("node {}: {}", it.node, it.reason.name())).collect();
                return Some(format!("a quorum ({})", missing.join(", ")));
            }
            _ => {}
        }

        // A leader reads other damaged ranges from its peers.
        let damage = health.leader.map(|leader| self.controller.replica_health().damage_of(leader)).unwrap_or_default();
        if damage.iter().any(|range| range.group == group.0 && range.is_lost) {
            return Some("`highwater repair` to drop damaged records of which no copy is left".into());
        }

        // A voter that stays may be down, as long as a majority of the target is up.
        let votes = |node: NodeId| placement.hosted_by(node).is_some_and(|it| it.state == ReplicaState::Voter);
        let faults = target.iter().filter_map(|node| Some((*node, self.host_fault(group, placement, *node)?)));
        let faults: Vec<_> = faults.collect();
        let lacks_majority = 2 * faults.len() >= target.len();
        let (node, reason) = faults.into_iter().find(|(node, _)| lacks_majority || !votes(*node))?;
        Some(format!("node {node} ({})", reason.name()))
    }

    fn led_by(&self, node: NodeId) -> impl Iterator<Item = GroupId> {
        let led = if self.is_reachable(node) { self.controller.leaders().led_by(node) } else { Vec::new() };
        led.into_iter().map(|(group, _)| group).filter(|group| self.metadata.groups.contains_key(group))
    }
}

/// Describes the move of a Raft group, without its progress.
pub fn describe_move(metadata: &Metadata, group: GroupId, from: Vec<NodeId>, to: Vec<NodeId>) -> ReplicaMove {
    let (topic, partition) = metadata.groups.get(&group).map_or((None, 0), |placement| locate(metadata, placement));
    construct!(ReplicaMove { group: group.0, topic, partition, from, to, ..ReplicaMove::default() })
}
