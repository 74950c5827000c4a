//! The commands that change the shape of the cluster: reassignments of Raft groups, and the states of nodes. All of
//! them need the feature level [`REASSIGNMENTS_SINCE`](highwater_protocol::limits::REASSIGNMENTS_SINCE), to which the
//! controller's leader raises the cluster before it proposes one.

use super::AdminState;
use highwater_protocol::types::NodeId;
use highwater_raft::{GroupId, ReplicaId};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, ops::RangeInclusive};

/// Number of the [`Reassign`] command in the log.
pub const REASSIGN: u8 = 11;
/// Number of the [`CancelReassignments`] command in the log.
pub const CANCEL_REASSIGNMENTS: u8 = 12;
/// Number of the [`ReportMembers`] command in the log.
pub const REPORT_MEMBERS: u8 = 13;
/// Number of the [`SetAdminState`] command in the log.
pub const SET_ADMIN_STATE: u8 = 14;
/// Number of the [`FinishRemoval`] command in the log.
pub const FINISH_REMOVAL: u8 = 15;
/// Number of the [`SetNodeRack`] command in the log.
pub const SET_NODE_RACK: u8 = 16;
/// Number of the [`SetNodeRates`] command in the log.
pub const SET_NODE_RATES: u8 = 17;
/// The numbers of the commands in this module.
pub const CLUSTER_COMMANDS: RangeInclusive<u8> = REASSIGN..=SET_NODE_RATES;

/// The new nodes of one Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMove {
    /// The Raft group.
    #[serde(rename = "g")]
    pub group: GroupId,
    /// The group's [target nodes](super::Placement::target_nodes) that the plan assumed. The command is rejected if
    /// they are neither these nor `to`. An empty list matches any.
    #[serde(rename = "f", default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<NodeId>,
    /// The new nodes, the preferred leader first.
    #[serde(rename = "t", default)]
    pub to: Vec<NodeId>,
}

/// A command that gives Raft groups new targets, either all or none. For a group that is already moving, it replaces
/// the target and the throttle. A topic's replication factor follows once all its partitions' targets are equally long.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reassign {
    /// The moves, at most one for each Raft group.
    #[serde(rename = "m", default)]
    pub moves: Vec<GroupMove>,
    /// See [`Reassignment::throttle`](super::Reassignment::throttle).
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<u64>,
}

/// A command that returns Raft groups to the nodes that they had before their reassignments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelReassignments {
    /// The Raft groups. Those that are not moving are ignored.
    #[serde(rename = "g", default)]
    pub groups: Vec<GroupId>,
}

/// A leader's report on the members of its Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersReport {
    /// The Raft group.
    #[serde(rename = "g")]
    pub group: GroupId,
    /// The [epoch](super::Placement::epoch) of the placement that the leader read before it confirmed `voters`.
    #[serde(rename = "e", default)]
    pub epoch: u64,
    /// The committed voters, outside joint consensus; empty if they are not reported. Ignored unless `epoch` is
    /// current.
    #[serde(rename = "v", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub voters: BTreeSet<ReplicaId>,
    /// The learners that have caught up.
    #[serde(rename = "c", default, skip_serializing_if = "Vec::is_empty")]
    pub caught_up: Vec<ReplicaId>,
}

/// A node's reports on the Raft groups that it leads, as far as those have ever been reassigned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportMembers {
    /// The reports. Those on unknown Raft groups are ignored.
    #[serde(rename = "r", default)]
    pub reports: Vec<MembersReport>,
}

/// A command that drains a node, starts its removal, or undoes either. Undoing a removal also cancels the
/// reassignments that take replicas off the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAdminState {
    /// The node's id.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The new state.
    #[serde(rename = "s")]
    pub state: AdminState,
    /// Reassignments that start together with the change, such as those that empty the node.
    #[serde(rename = "p", default)]
    pub plan: Reassign,
}

/// A command that forgets a node that is being removed and retires its id. Ignored while a Raft group needs the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishRemoval {
    /// The node's id.
    #[serde(rename = "n")]
    pub node: NodeId,
}

/// A command that records the rack from a node's config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetNodeRack {
    /// The node's id.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The node's rack, if it has one.
    #[serde(rename = "r", default)]
    pub rack: Option<String>,
}

/// A command that replaces both of a node's rate limits for moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetNodeRates {
    /// The node's id.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// See [`Node::send_rate`](super::Node::send_rate).
    #[serde(rename = "s", default)]
    pub send: Option<u64>,
    /// See [`Node::receive_rate`](super::Node::receive_rate).
    #[serde(rename = "r", default)]
    pub receive: Option<u64>,
}
