//! Messages that change the shape of a cluster: they drain and remove nodes, and move replicas.
//!
//! A change takes two requests. [`PlanChange`] changes nothing and returns a plan; [`ApplyChange`] starts exactly the
//! moves of that plan, or none. Any node serves them, and all may be repeated.

use super::{RaftGroupHealth, Refused, raft_group_name};
use crate::types::{NodeId, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Feature level from which nodes respond to the requests of this module.
pub const MOVES_SINCE: u32 = 3;

/// A change to the nodes of a cluster, or to the placement of its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClusterChange {
    /// Moves all leaderships off a node, and gives it no new replicas. Its replicas stay and keep voting.
    #[serde(rename = "d")]
    Drain(NodeId),
    /// Ends the drain of a node, or cancels its removal.
    #[serde(rename = "a")]
    Activate(NodeId),
    /// Moves all replicas off a live or dead node, and then removes it. Its id can never be used again.
    #[serde(rename = "r")]
    Remove(NodeId),
    /// Evens out replicas and preferred leaders over the active nodes, and spreads replicas over racks.
    #[serde(rename = "b")]
    Rebalance,
    /// Moves partitions to the given nodes.
    #[serde(rename = "m")]
    Move(Vec<PartitionTarget>),
    /// Changes the number of replicas of each partition of a topic.
    #[serde(rename = "f")]
    ReplicationFactor {
        /// Name of the topic.
        #[serde(rename = "t")]
        topic: TopicName,
        /// New number of replicas.
        #[serde(rename = "r")]
        replicas: u32,
    },
}

impl std::fmt::Display for ClusterChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Drain(node) => write!(f, "drain node {node}"),
            Self::Activate(node) => write!(f, "activate node {node}"),
            Self::Remove(node) => write!(f, "remove node {node}"),
            Self::Rebalance => write!(f, "rebalance the cluster"),
            Self::Move(_) => write!(f, "move partitions"),
            Self::ReplicationFactor { topic, replicas } => {
                write!(f, "set the replication factor of {topic} to {replicas}")
            }
        }
    }
}

/// The nodes that are to host a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionTarget {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Nodes that get a replica; the first is the preferred leader.
    #[serde(rename = "n", default)]
    pub nodes: Vec<NodeId>,
}

/// Requests the plan for a change, and changes nothing. An unsafe change is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanChange {
    /// Change to plan.
    #[serde(rename = "c")]
    pub change: ClusterChange,
    /// Whether a partition that cannot move as requested is listed in the plan's `refused`, instead of failing the
    /// request.
    #[serde(rename = "p", default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_partial: bool,
}

/// Response to [`PlanChange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangePlan {
    /// Change that was planned. The partitions of a move are in `moves`, and are not repeated here.
    #[serde(rename = "c")]
    pub change: ClusterChange,
    /// Raft groups whose replicas or preferred leader change.
    #[serde(rename = "m", default)]
    pub moves: Vec<ReplicaMove>,
    /// Moves that the change needs, and that are running already, as after an interrupted command.
    #[serde(rename = "u", default, skip_serializing_if = "Vec::is_empty")]
    pub running: Vec<ReplicaMove>,
    /// Number of Raft groups that the drained or removed node leads.
    #[serde(rename = "l", default)]
    pub leaderships: u32,
    /// Drawbacks of the plan that do not make it unsafe.
    #[serde(rename = "w", default)]
    pub warnings: Vec<String>,
    /// With `allow_partial`, the position of each refused partition in the request, and the reason.
    #[serde(rename = "r", default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<(u32, Refused)>,
}

impl ChangePlan {
    #[doc(hidden)]
    pub fn new(change: ClusterChange) -> Self {
        Self {
            change,
            moves: Vec::new(),
            running: Vec::new(),
            leaderships: 0,
            warnings: Vec::new(),
            refused: Vec::new(),
        }
    }

    /// Returns the estimated number of bytes that the moves copy.
    pub fn bytes(&self) -> u64 {
        self.moves.iter().fold(0, |sum, it| sum.saturating_add(it.bytes))
    }

    /// Builds the request that carries out this plan; see [`ApplyChange::throttle`].
    pub fn to_request(&self, throttle: Option<u64>) -> ApplyChange {
        let moves = self.moves.iter().map(|it| (it.group, it.from.clone(), it.to.clone())).collect();
        ApplyChange { change: self.change.clone(), moves, throttle }
    }
}

/// A planned or running change of the nodes that host a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaMove {
    /// Id of the Raft group.
    #[serde(rename = "g", default)]
    pub group: u64,
    /// Topic of the partition; absent for a coordinator and for the controller.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<TopicName>,
    /// Number of the partition; 0 when `topic` is absent.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Nodes before the move, the preferred leader first.
    #[serde(rename = "f", default)]
    pub from: Vec<NodeId>,
    /// Nodes after the move, the preferred leader first.
    #[serde(rename = "n", default)]
    pub to: Vec<NodeId>,
    /// Estimated number of bytes to copy, for all new replicas together.
    #[serde(rename = "b", default)]
    pub bytes: u64,
    /// Number of bytes that a running move has copied.
    #[serde(rename = "c", default, skip_serializing_if = "crate::types::is_zero")]
    pub bytes_copied: u64,
    /// Limit of a running move, in bytes per second and node; 0: no limit.
    #[serde(rename = "r", default, skip_serializing_if = "crate::types::is_zero")]
    pub throttle: u64,
    /// What keeps a running move from making progress, such as `node 4 (unreachable)`.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
}

impl ReplicaMove {
    /// Returns `TOPIC/PARTITION`, `controller` or `group coordinator N`.
    pub fn name(&self) -> String {
        raft_group_name(self.group, self.topic.as_ref(), self.partition)
    }

    /// Returns the nodes that get a replica.
    pub fn adding(&self) -> impl Iterator<Item = NodeId> {
        self.to.iter().copied().filter(|node| !self.from.contains(node))
    }

    /// Returns the nodes that lose their replica.
    pub fn removing(&self) -> impl Iterator<Item = NodeId> {
        self.from.iter().copied().filter(|node| !self.to.contains(node))
    }
}

/// Starts the moves of a plan. It is refused if the plan has become outdated or unsafe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyChange {
    /// Change of the plan.
    #[serde(rename = "c")]
    pub change: ClusterChange,
    /// Moves of the plan: each has the id of a Raft group, its nodes before the move, and its nodes afterwards.
    #[serde(rename = "m", default)]
    pub moves: Vec<(u64, Vec<NodeId>, Vec<NodeId>)>,
    /// Limit of the moves in bytes per second and node; 0: no limit; the default when absent.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub throttle: Option<u64>,
}

/// Response to [`ApplyChange`] and [`AlterMoves`]: the controller has stored the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangeAccepted {
    /// Version of the metadata that includes the change.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Number of moves that were started, cancelled or throttled.
    #[serde(rename = "m", default)]
    pub moves: u32,
}

/// Requests the running moves, and the nodes that are being drained or removed.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListMoves {
    /// Topic whose moves are listed; all Raft groups when absent.
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<TopicName>,
    /// Lowest acceptable version of the metadata. Unless it is 0, a node responds with `not_ready` if it has an older
    /// version or does not reach the controller's leader.
    #[serde(rename = "v", default)]
    pub version_min: u64,
}

/// Response to [`ListMoves`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveList {
    /// Version of the responding node's metadata.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Running moves, in the order of their Raft groups.
    #[serde(rename = "m", default)]
    pub moves: Vec<ReplicaMove>,
    /// All nodes of the cluster.
    #[serde(rename = "n", default)]
    pub nodes: Vec<ClusterMember>,
}

/// A node's place in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterMember {
    /// Id of the node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Whether the node is being drained or removed.
    #[serde(rename = "s", default)]
    pub membership: Membership,
    /// Rack of the node; empty if it has none.
    #[serde(rename = "k", default)]
    pub rack: String,
    /// Number of Raft groups that the node leads.
    #[serde(rename = "l", default)]
    pub leaderships: u32,
    /// Raft groups that a draining node leads, and in which no other node can take over.
    #[serde(rename = "p", default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_leaderships: Vec<RaftGroupHealth>,
}

/// Whether a node is being drained or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Membership {
    /// The node gets replicas and leaderships.
    #[serde(rename = "a")]
    Active,
    /// The node hands over its leaderships, and gets no new replicas.
    #[serde(rename = "d")]
    Draining,
    /// The node's replicas are moving to other nodes; then it leaves the cluster.
    #[serde(rename = "r")]
    Removing,
    /// A state that only later releases know.
    #[default]
    #[serde(other)]
    Other,
}

impl Membership {
    /// Returns the state's name in the output of the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removing => "removing",
            Self::Other => "other",
        }
    }
}

/// Cancels running moves, or changes their throttle. Moves that are not running are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlterMoves {
    /// Ids of the Raft groups whose moves are meant; all when absent.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<u64>>,
    /// What to do with the moves.
    #[serde(rename = "a")]
    pub action: MoveAction,
}

/// What [`AlterMoves`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveAction {
    /// Returns the Raft groups to their previous nodes. Cancelling all moves also cancels the removal of nodes.
    #[serde(rename = "c")]
    Cancel,
    /// Sets the limit, in bytes per second and node; 0: no limit.
    #[serde(rename = "t")]
    Throttle(u64),
}
