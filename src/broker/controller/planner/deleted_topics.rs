//! What the removal of a node means for deleted topics. They never prevent it, and are in no plan.

use super::{Planner, choose_nodes, without};
use crate::controller::machine::{Deletion, GroupMove};
use highwater_protocol::types::NodeId;
use std::collections::BTreeMap;

impl<'a> Planner<'a> {
    /// Returns the deleted topics that cannot leave `node`, because a partition on it has no majority.
    pub fn immovable_deleted_topics(&self, node: NodeId) -> Vec<&'a Deletion> {
        let is_immovable = |group| {
            let placement = self.metadata.groups.get(&group).filter(|placement| placement.hosted_by(node).is_some());
            placement.is_some_and(|placement| self.check_quorum(group, placement).is_err())
        };
        self.metadata.deleted.iter().filter(|deletion| deletion.groups().any(is_immovable)).collect()
    }

    /// Returns the moves of deleted partitions off `node`. One for which no other node is available loses a replica.
    pub fn move_deleted_topics(&self, node: NodeId) -> Vec<GroupMove> {
        // A choice takes a pass over all Raft groups.
        let mut chosen = BTreeMap::new();
        let plan_move = |group| {
            let from = Some(self.metadata.groups.get(&group)?.target_nodes()).filter(|from| from.contains(&node))?;
            let choose = || choose_nodes(self.metadata, self.facts, &without(&from, node), from.len());
            let to = chosen.entry(from.clone()).or_insert_with(choose).clone();
            (!to.is_empty()).then_some(GroupMove { group, from, to })
        };
        self.metadata.deleted.iter().flat_map(Deletion::groups).filter_map(plan_move).collect()
    }
}
