//! The two sides of the membership rules: the changes that an operator requests, and the cluster's final layout.

use super::Partition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A change of the cluster's nodes, or of the placement of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipChange {
    /// Drain this node.
    Drain(u32),
    /// Return this node to service.
    Undrain(u32),
    /// Remove this node.
    Remove(u32),
    /// Spread the replicas evenly.
    Rebalance,
    /// Move a partition of the run's topic to these nodes.
    Move(Partition, Vec<u32>),
    /// Change the replication factor of the run's topic.
    SetReplicationFactor(u32),
    /// Cancel moves.
    Cancel,
}

/// The nodes and Raft groups of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLayout {
    /// Nodes in normal service.
    pub active: BTreeSet<u32>,
    /// Nodes that are to lead nothing.
    pub draining: BTreeSet<u32>,
    /// Nodes whose removal has not finished.
    pub removing: BTreeSet<u32>,
    /// The Raft groups in the metadata, and any others that a node stores.
    pub groups: Vec<GroupLayout>,
}

/// The replicas of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLayout {
    /// The Raft group.
    pub group: u64,
    /// Whether the group is the controller or a coordinator.
    pub is_system: bool,
    /// Whether a replica is being moved or replaced.
    pub is_changing: bool,
    /// The voters in the metadata, as `(replica, node)`.
    pub voters: Vec<(u64, u32)>,
    /// Nodes to which the metadata assigns a replica of any kind.
    pub assigned: BTreeSet<u32>,
    /// Nodes that have a replica on disk.
    pub stored: BTreeSet<u32>,
    /// Nodes that consider themselves the leader.
    pub leaders: BTreeSet<u32>,
}
