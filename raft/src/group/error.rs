//! Errors of Raft group operations, one type per operation.

use crate::{GroupId, NodeId, ReplicaId};
use std::time::Duration;

fn describe_leader(hint: &Option<(ReplicaId, NodeId)>) -> String {
    hint.map_or_else(|| "unknown".into(), |(replica, node)| format!("replica {replica} on node {node}"))
}

/// Why a Raft group could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// This node already hosts the group.
    #[error("Raft group {group} is already open as replica {replica}")]
    AlreadyOpen {
        /// The group that was to be opened.
        group: GroupId,
        /// The replica that is open.
        replica: ReplicaId,
    },
    /// The log cannot be opened: another live replica of this group is on this node, or its data is damaged.
    #[error("failed to open the log of Raft group {group}: {source}")]
    Log {
        /// The group that was to be opened.
        group: GroupId,
        /// The log's error.
        source: crate::log::CreateError,
    },
    /// The state machine rejected its checkpoint, or Raft its log.
    #[error("failed to start Raft group {group}: {why}")]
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
    /// This replica is not the leader; retry on the replica named in `hint`.
    #[error("this replica is not the leader (leader: {})", describe_leader(hint))]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// No quorum responded in time.
    #[error("timed out after {after:?} waiting for a quorum")]
    NoQuorum {
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is unavailable: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why the membership did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This replica is not the leader; retry on the replica named in `hint`.
    #[error("this replica is not the leader (leader: {})", describe_leader(hint))]
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// Another membership change is not committed yet.
    #[error("another membership change of this Raft group is in progress")]
    InProgress,
    /// The requested change is invalid.
    #[error("invalid membership change: {why}")]
    Impossible {
        /// Description of the problem.
        why: String,
    },
    /// The change was proposed, but not seen applied in time: it may or may not happen.
    #[error("membership change timed out after {after:?} and may still be applied")]
    TimedOut {
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is unavailable: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why a leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader; retry on the replica named in `hint`.
    #[error("this replica is not the leader (leader: {})", describe_leader(hint))]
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
    /// The target's node is suspected or full, or the target's log is too far behind the leader's.
    #[error("replica {to} is not ready to become leader: {why}")]
    NotReady {
        /// The target of the transfer.
        to: ReplicaId,
        /// Description of why the target is not ready.
        why: String,
    },
    /// The target did not take over in time; the other voters were asked to start an election.
    #[error("leadership transfer to replica {to} timed out after {after:?}; the other voters will elect a leader")]
    TimedOut {
        /// The target of the transfer.
        to: ReplicaId,
        /// How long the operation waited.
        after: Duration,
    },
    /// This replica has failed or was closed.
    #[error("replica is unavailable: {why}")]
    Gone {
        /// Description of the failure.
        why: String,
    },
}

/// Why a request to another node got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent.
    #[error("node {node} is unreachable")]
    Unreachable {
        /// The node that the request was for.
        node: NodeId,
    },
    /// The request timed out, and may have been served.
    #[error("request to node {node} timed out after {after:?}")]
    TimedOut {
        /// The node that the request was for.
        node: NodeId,
        /// How long the operation waited.
        after: Duration,
    },
    /// The connection broke, or the other side dropped the request; the request may have been served.
    #[error("no response from node {node}: {why}")]
    Lost {
        /// The node that the request was for.
        node: NodeId,
        /// Description of the failure.
        why: String,
    },
}
