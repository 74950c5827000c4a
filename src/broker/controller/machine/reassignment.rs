//! What a placement means while its Raft group is reassigned to other nodes.
//!
//! ```text
//!  A voter   A voter               A voter                 A voter
//!  B voter   B voter     caught    B voter      voters     B voter
//!  C voter ▶ C voter       up    ▶ C voter    changed and ▶ D voter
//!            D learner  ────────▶  D caught up  reported
//! ```
//! The leader changes the voters once every node of the target has a replica that has caught up.

use super::{Placement, Replica, ReplicaState};
use highwater_protocol::types::NodeId;
use highwater_raft::ReplicaId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A move of a Raft group to another list of nodes, which may be longer, shorter, or only in another order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reassignment {
    /// The nodes before the move, the preferred leader first. A new target leaves them unchanged.
    #[serde(rename = "o", default)]
    pub original: Vec<NodeId>,
    /// The nodes after the move, the preferred leader first. They equal `original` while a cancelled move is undone.
    #[serde(rename = "t", default)]
    pub target: Vec<NodeId>,
    /// The rate limit for copying, in bytes per second. `None` selects the default, and 0 means unlimited.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<u64>,
    /// Whether a leader has ever been allowed to make a target the voters. Until then, cancelling needs no leader.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_switched: bool,
}

impl Placement {
    /// Returns the nodes that the group will have once its reassignment, if any, has finished.
    pub fn target_nodes(&self) -> Vec<NodeId> {
        self.reassignment.as_ref().map_or_else(|| self.nodes(), |reassignment| reassignment.target.clone())
    }

    /// Whether a reassignment adds `node` to the group, and the replica there is not known to vote yet.
    pub fn is_joining(&self, node: NodeId) -> bool {
        let Some(reassignment) = &self.reassignment else { return false };
        !reassignment.original.contains(&node)
            && self.hosted_by(node).is_some_and(|r| !matches!(r.state, ReplicaState::Voter | ReplicaState::Observer))
    }

    /// Whether a reassignment's target excludes `node`.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| !reassignment.target.contains(&node))
    }

    /// Returns the replicas on the nodes of the reassignment's target, once all of them have caught up.
    pub fn target_voters(&self) -> Option<BTreeSet<ReplicaId>> {
        let mut voters = BTreeSet::new();
        for node in &self.reassignment.as_ref()?.target {
            voters.insert(self.hosted_by(*node).filter(|replica| may_vote(replica))?.id);
        }
        Some(voters)
    }

    /// Returns the voters to set during a reassignment. Until the whole target has caught up, the only change is that
    /// replacements take the places of faulty voters.
    pub(super) fn desired_voters_while_moving(&self, actual: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        let replacement = |id: &ReplicaId| {
            let node = self.replica(*id).map(|replica| replica.node).filter(|node| !self.is_leaving(*node))?;
            self.hosted_by(node).filter(|replica| may_vote(replica)).map(|replica| replica.id)
        };

        self.target_voters().unwrap_or_else(|| {
            let mut voters = BTreeSet::new();
            voters.extend(actual.iter().map(|id| replacement(id).unwrap_or(*id)));
            voters
        })
    }
}

fn may_vote(replica: &Replica) -> bool {
    matches!(replica.state, ReplicaState::Voter | ReplicaState::CaughtUp)
}
