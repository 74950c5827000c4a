//! The controller's handling of the commands that drain and remove nodes, and that set their racks and rate limits.
//!
//! **Invariant:** a node is forgotten only when no Raft group lists it, also not as the place to which a cancelled move
//! would return. Its id is never accepted again.

use super::{
    AdminState, CancelReassignments, ControllerMachine, FinishRemoval, Metadata, Node, Placement, Rejection,
    ReplicaState, Reply, SetAdminState, nodes::CONTROLLER_GROUP,
};
use highwater_protocol::types::NodeId;

impl ControllerMachine {
    pub(super) fn set_admin_state(&mut self, command: &SetAdminState) -> Result<Reply, Rejection> {
        let SetAdminState { node, state, ref plan } = *command;
        let is_removal = state == AdminState::Removing;
        if is_removal && self.metadata.removed_nodes.contains(&node) {
            return Ok(Reply::Recorded);
        }

        let was_removing = self.find_node(node)?.state == AdminState::Removing;
        if is_removal && self.metadata.nodes.iter().all(|(id, it)| *id == node || it.state == AdminState::Removing) {
            return Err(Rejection::LastNode { node });
        }
        self.check_plan(plan)?;

        self.edit_node(node, |node| node.state = state)?;
        if was_removing && !is_removal {
            let leaves_node = |placement: &Placement| placement.is_leaving(node) && returns_to(placement, node);
            let groups = self.metadata.groups.iter().filter(|(_, placement)| leaves_node(placement));
            let groups = groups.map(|(group, _)| *group).collect();
            self.cancel_reassignments(&CancelReassignments { groups });
        }
        self.start_plan(plan);
        Ok(Reply::Recorded)
    }

    pub(super) fn finish_removal(&mut self, FinishRemoval { node }: FinishRemoval) -> Reply {
        if self.metadata.is_ready_for_removal(node) {
            let metadata = self.edit_metadata();
            metadata.nodes.remove(&node);
            metadata.removed_nodes.insert(node);
            self.edit_placement(CONTROLLER_GROUP, |group| group.replicas.retain(|replica| replica.node != node));
        }
        Reply::Recorded
    }

    pub(super) fn find_node(&self, node: NodeId) -> Result<&Node, Rejection> {
        match self.metadata.nodes.get(&node) {
            Some(found) => Ok(found),
            None if self.metadata.removed_nodes.contains(&node) => Err(Rejection::NodeRemoved { node }),
            None => Err(Rejection::UnknownNode { node }),
        }
    }

    pub(super) fn edit_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) -> Result<Reply, Rejection> {
        let mut node = self.find_node(id)?.clone();
        edit(&mut node);
        if self.metadata.nodes.get(&id) != Some(&node) {
            self.edit_metadata().nodes.insert(id, node);
        }
        Ok(Reply::Recorded)
    }
}

impl Metadata {
    /// Whether a node is registered, and may get new replicas and leaderships.
    pub fn is_active(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.state == AdminState::Active)
    }

    /// Whether a node is being removed, and no Raft group needs it any more.
    pub fn is_ready_for_removal(&self, node: NodeId) -> bool {
        let needs_node = |placement: &Placement| {
            placement.replicas.iter().any(|replica| replica.node == node && replica.state != ReplicaState::Observer)
                || placement.reassignment.as_ref().is_some_and(|reassignment| reassignment.target.contains(&node))
                || returns_to(placement, node)
        };
        self.nodes.get(&node).is_some_and(|node| node.state == AdminState::Removing)
            && !self.groups.values().any(needs_node)
    }
}

/// Whether cancelling the group's reassignment would put a replica on `node`.
fn returns_to(placement: &Placement, node: NodeId) -> bool {
    placement.reassignment.as_ref().is_some_and(|reassignment| reassignment.original.contains(&node))
}
