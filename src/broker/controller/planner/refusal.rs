//! The reasons for which no plan is made, each with the operator's next step.

use highwater_protocol::{
    advice::Advice,
    limits,
    types::{NodeId, TopicName},
};
use highwater_raft::GroupId;

/// Why a node cannot get a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// The metadata has no such node.
    #[error("is not a member of the cluster")]
    Unknown,
    /// The node is down or cut off.
    #[error("is unreachable")]
    Unreachable,
    /// The node is draining.
    #[error("is draining")]
    Draining,
    /// The node is being removed.
    #[error("is being removed")]
    Removing,
    /// The node rejects records for lack of space.
    #[error("has a full disk")]
    Full,
    /// The replica is larger than the space that other moves leave.
    #[error("has room for {} MiB of the {} MiB needed", free >> 20, needed.div_ceil(1 << 20))]
    NoRoom {
        /// The bytes to copy.
        needed: u64,
        /// The bytes that are left.
        free: u64,
    },
    /// The node hosts as many replicas as it may.
    #[error("is at its limit of {replicas} partition replicas")]
    ReplicaLimit {
        /// The limit.
        replicas: u32,
    },
}

impl Obstacle {
    fn remedy(self, node: NodeId) -> String {
        match self {
            Self::Unknown => "list the nodes with `highwater cluster status`".into(),
            Self::Unreachable => format!("start node {node}"),
            Self::Draining => format!("run `highwater cluster drain {node} --undo`"),
            Self::Removing => format!("cancel the removal of node {node}"),
            Self::Full | Self::NoRoom { .. } => format!("free disk space on node {node}"),
            Self::ReplicaLimit { .. } => format!("move other partitions off node {node}"),
        }
    }
}

/// The reason why a change is impossible or unsafe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Refusal {
    #[error("node {node} is not a member of the cluster")]
    UnknownNode { node: NodeId },
    #[error("topic {topic} does not exist")]
    UnknownTopic { topic: TopicName },
    #[error("Raft group {group} is not a partition of any topic")]
    UnknownPartition { group: GroupId },
    #[error("node {node} is the last node of the cluster")]
    LastNode { node: NodeId },
    #[error("a partition cannot have {replicas} replicas")]
    InvalidReplicaCount { replicas: usize },
    #[error("node {node} is listed twice for {partition}")]
    DuplicateNode { partition: String, node: NodeId },
    #[error("topic {topic} needs {replicas} nodes for its replicas, but the cluster would have {nodes}")]
    TooFewNodes { topic: TopicName, replicas: usize, nodes: usize },
    #[error(
        "topic {topic} has min.insync.replicas={minimum}, but a write to {replicas} replicas is acknowledged by {}",
        replicas / 2 + 1
    )]
    BelowMinInSync { topic: TopicName, minimum: usize, replicas: usize },
    #[error("{group} has no quorum: a majority of its replicas is unreachable or lost")]
    NoQuorum { group: String },
    #[error("{partition} would have no quorum after the move, because node {node} is unreachable")]
    NoQuorumAtTarget { partition: String, node: NodeId },
    #[error("cannot move {partition} to node {node}: it {obstacle}")]
    UnfitTarget { partition: String, node: NodeId, obstacle: Obstacle },
    #[error("no node can take a replica of {partition}: {}", describe(obstacles))]
    NoTarget { partition: String, obstacles: Vec<(NodeId, Obstacle)> },
}

/// Lists obstacles, as in `node 2 is draining, node 3 is unreachable`.
pub(super) fn describe(obstacles: &[(NodeId, Obstacle)]) -> String {
    obstacles.iter().map(|(node, obstacle)| format!("node {node} {obstacle}")).collect::<Vec<_>>().join(", ")
}

impl Advice for Refusal {
    fn advice(&self) -> String {
        match self {
            Self::UnknownNode { node } => Obstacle::Unknown.remedy(*node),
            Self::UnknownTopic { .. } | Self::UnknownPartition { .. } => {
                "list the topics with `highwater topic list`".into()
            }
            Self::LastNode { .. } => "add another node first".into(),
            Self::InvalidReplicaCount { .. } => format!("choose 1 to {} replicas", limits::REPLICATION_FACTOR_MAX),
            Self::DuplicateNode { .. } => "list each node once".into(),
            Self::TooFewNodes { topic, nodes, .. } => {
                format!("add a node first, or run `highwater topic alter {topic} --replication-factor {nodes}`")
            }
            Self::BelowMinInSync { minimum, .. } => {
                format!("keep at least {} replicas, or lower min.insync.replicas first", 2 * minimum - 1)
            }
            Self::NoQuorum { .. } => {
                "start the unreachable nodes; if they are lost for good, see what `highwater repair` can recover".into()
            }
            Self::NoQuorumAtTarget { node, .. } => format!("start node {node}, or choose another node"),
            Self::UnfitTarget { node, obstacle, .. } => format!("choose another node, or {}", obstacle.remedy(*node)),
            Self::NoTarget { obstacles, .. } => match obstacles.iter().find(|(_, it)| *it != Obstacle::Removing) {
                Some((node, obstacle)) => format!("add a node, or {}", obstacle.remedy(*node)),
                None => "add a node".into(),
            },
        }
    }
}
