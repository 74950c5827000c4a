//! Errors of group operations, one type per operation.

use crate::{GroupId, NodeId, ReplicaId};
use std::time::Duration;

/// Why a group was not opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// This node already hosts the group.
    #[error("group {group} is already open as replica {replica}")]
    AlreadyOpen {
        /// The group.
        group: GroupId,
        /// The replica that is open.
        replica: ReplicaId,
    },
    /// The log cannot be opened: another live replica of this group is on this node, or its data is damaged.
    #[error("group {group}: {source}")]
    Log {
        /// The group.
        group: GroupId,
        /// The log's error.
        source: crate::log::CreateError,
    },
    /// The state machine rejected its checkpoint, or Raft its log.
    #[error("group {group} cannot start: {why}")]
    Start {
        /// The group.
        group: GroupId,
        /// The cause.
        why: String,
    },
}

/// Why a barrier was not reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// This replica is not the leader; ask the one in `hint`.
    #[error("this replica does not lead (leader: {hint:?})")]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// No quorum answered in time.
    #[error("no quorum answered in {after:?}")]
    NoQuorum {
        /// The time waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// The cause.
        why: String,
    },
}

/// Why the membership did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This replica is not the leader; ask the one in `hint`.
    #[error("this replica does not lead (leader: {hint:?})")]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// Another change is not committed yet.
    #[error("another change of this group is under way")]
    InProgress,
    /// The requested change is invalid.
    #[error("{why}")]
    Impossible {
        /// Description of the problem.
        why: String,
    },
    /// The change was proposed, but not seen applied in time: it may or may not happen.
    #[error("not applied after {after:?}")]
    TimedOut {
        /// The time waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// The cause.
        why: String,
    },
}

/// Why leadership was not handed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader; ask the one in `hint`.
    #[error("this replica does not lead (leader: {hint:?})")]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// The target is not a voter of this group.
    #[error("replica {to} is not a voter")]
    NotVoter {
        /// The target of the transfer.
        to: ReplicaId,
    },
    /// The target's node is suspected, or its log is too far behind the leader's.
    #[error("replica {to} is not ready to lead: {why}")]
    NotReady {
        /// The target of the transfer.
        to: ReplicaId,
        /// The reason.
        why: String,
    },
    /// The target did not take over; the other voters were asked to elect.
    #[error("replica {to} did not take over within {after:?}; the others elect")]
    TimedOut {
        /// The target of the transfer.
        to: ReplicaId,
        /// The time waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// The cause.
        why: String,
    },
}

/// Why a request to another node has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent.
    #[error("node {node} is unreachable")]
    Unreachable {
        /// The node.
        node: NodeId,
    },
    /// The request timed out, and may have been served.
    #[error("node {node} did not answer within {after:?}")]
    TimedOut {
        /// The node.
        node: NodeId,
        /// The time waited.
        after: Duration,
    },
    /// The connection broke, or the other side dropped the request: it may have been served.
    #[error("node {node} gave no answer: {why}")]
    Lost {
        /// The node.
        node: NodeId,
        /// The cause.
        why: String,
    },
}
