//! Errors of group operations, one type per operation.

use crate::{GroupId, NodeId, ReplicaId};
use std::time::Duration;

/// Why a group was not opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// This node already hosts the group.
    #[error("group {group} is already open as replica {replica}")]
    AlreadyOpen {
        /// The group that was to be opened.
        group: GroupId,
        /// The replica that is open.
        replica: ReplicaId,
    },
    /// The log cannot be opened: another live replica of this group is on this node, or its data is damaged.
    #[error("group {group}: {source}")]
    Log {
        /// The group that was to be opened.
        group: GroupId,
        /// The log's error.
        source: crate::log::CreateError,
    },
    /// The state machine rejected its checkpoint, or Raft its log.
    #[error("group {group} cannot start: {why}")]
    Start {
        /// The group that was to be opened.
        group: GroupId,
        /// Description of the failure.
        why: String,
    },
}

/// Why a read barrier (a quorum's confirmation that this replica still leads) failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// This replica is not the leader; ask the replica named in `hint`.
    #[error("this replica does not lead (leader: {hint:?})")]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// No quorum answered in time.
    #[error("no quorum answered in {after:?}")]
    NoQuorum {
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why the membership did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This replica is not the leader; ask the replica named in `hint`.
    #[error("this replica does not lead (leader: {hint:?})")]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// Another membership change is not committed yet.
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
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why leadership was not handed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader; ask the replica named in `hint`.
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
    /// The failure detector suspects the target's node, or the target's log is too far behind the leader's.
    #[error("replica {to} is not ready to lead: {why}")]
    NotReady {
        /// The target of the transfer.
        to: ReplicaId,
        /// Description of why the target is not ready.
        why: String,
    },
    /// The target did not take over in time; the other voters were asked to start an election.
    #[error("replica {to} did not take over within {after:?}; the others elect")]
    TimedOut {
        /// The target of the transfer.
        to: ReplicaId,
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is gone: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why a request to another node has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent.
    #[error("node {node} is unreachable")]
    Unreachable {
        /// The node that the request was for.
        node: NodeId,
    },
    /// The request timed out, and may have been served.
    #[error("node {node} did not answer within {after:?}")]
    TimedOut {
        /// The node that the request was for.
        node: NodeId,
        /// How long the operation waited.
        after: Duration,
    },
    /// The connection broke, or the other side dropped the request; the request may have been served.
    #[error("node {node} gave no answer: {why}")]
    Lost {
        /// The node that the request was for.
        node: NodeId,
        /// Description of the failure.
        why: String,
    },
}
