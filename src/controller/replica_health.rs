//! Replica health as reported by each node, this one included; lost replicas are in the metadata instead. Nodes also
//! report whether they are shutting down or out of disk space, how many replicas they have memory for, their feature
//! level (which commands and settings their release knows), their rack, and their addresses for Kafka clients.

use crate::types::NodeId;
use highwater_raft::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A fault of a replica that the metadata still assigns to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ReplicaProblem {
    /// The replica failed again soon after it was reopened, and stays closed for a while.
    Failed = 1,
    /// A damaged segment is being fetched from a peer.
    Repairing = 2,
    /// The replica's data are damaged, and a replacement is requested.
    Damaged = 3,
}

impl ReplicaProblem {
    /// Decodes a fault from the number that nodes send for it; `None` for an unknown number.
    pub fn from_u8(n: u8) -> Option<Self> {
        [Self::Failed, Self::Repairing, Self::Damaged].into_iter().find(|problem| *problem as u8 == n)
    }
}

/// The latest reports, by node. Replica faults are only a hint for operators. Clones share state.
#[derive(Clone, Default)]
pub struct ReplicaHealth(Arc<Mutex<NodeReports>>);

#[derive(Default)]
struct NodeReports {
    problems: BTreeMap<NodeId, BTreeMap<GroupId, ReplicaProblem>>,
    shutting_down: BTreeSet<NodeId>,
    replica_capacities: BTreeMap<NodeId, u32>,
    disk_full: BTreeSet<NodeId>,
    feature_levels: BTreeMap<NodeId, u32>,
    kafka_addresses: BTreeMap<NodeId, Vec<String>>,
    racks: BTreeMap<NodeId, Option<String>>,
}

impl ReplicaHealth {
    fn lock(&self) -> MutexGuard<'_, NodeReports> {
        self.0.lock()
    }

    /// Records a node's report on all of its replicas. Returns whether the report differs from the node's previous one.
    pub fn set_problems(&self, node: NodeId, problems: BTreeMap<GroupId, ReplicaProblem>) -> bool {
        let all = &mut self.lock().problems;
        let before = if problems.is_empty() { all.remove(&node) } else { all.insert(node, problems.clone()) };
        before.unwrap_or_default() != problems
    }

    /// Returns the replica faults that a node reported.
    pub fn problems_of(&self, node: NodeId) -> BTreeMap<GroupId, ReplicaProblem> {
        self.lock().problems.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the reported replica faults of all nodes.
    pub fn all_problems(&self) -> BTreeMap<NodeId, BTreeMap<GroupId, ReplicaProblem>> {
        self.lock().problems.clone()
    }

    /// Records how many replicas a node has memory for; 0 means unknown.
    pub fn set_replica_capacity(&self, node: NodeId, replicas: u32) {
        self.lock().replica_capacities.insert(node, replicas);
    }

    /// How many replicas a node has memory for, where that is known.
    pub fn replica_capacity_of(&self, node: NodeId) -> Option<u32> {
        self.lock().replica_capacities.get(&node).copied().filter(|capacity| *capacity > 0)
    }

    /// Records a node's [`limits::FEATURE_LEVEL`](crate::limits::FEATURE_LEVEL).
    pub fn set_feature_level(&self, node: NodeId, level: u32) {
        self.lock().feature_levels.insert(node, level);
    }

    /// Returns a node's feature level, once it has reported one.
    pub fn feature_level_of(&self, node: NodeId) -> Option<u32> {
        self.lock().feature_levels.get(&node).copied()
    }

    /// Records a node's addresses for Kafka clients: one per listener, in the order of its config.
    pub fn set_kafka_addresses(&self, node: NodeId, addresses: Vec<String>) {
        self.lock().kafka_addresses.insert(node, addresses);
    }

    /// Returns a node's addresses for Kafka clients.
    pub fn kafka_addresses_of(&self, node: NodeId) -> Vec<String> {
        self.lock().kafka_addresses.get(&node).cloned().unwrap_or_default()
    }

    /// Records the rack that a node's config names.
    pub fn set_rack(&self, node: NodeId, rack: Option<String>) {
        self.lock().racks.insert(node, rack);
    }

    /// Rack of a node, if it has one.
    pub fn rack_of(&self, node: NodeId) -> Option<String> {
        self.lock().racks.get(&node).cloned().flatten()
    }

    /// Records whether a node is shutting down.
    pub fn set_shutting_down(&self, node: NodeId, shutting_down: bool) {
        let all = &mut self.lock().shutting_down;
        let _ = if shutting_down { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node is shutting down.
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        self.lock().shutting_down.contains(&node)
    }

    /// Records whether a node rejects records for lack of free space.
    pub fn set_disk_full(&self, node: NodeId, full: bool) {
        let all = &mut self.lock().disk_full;
        let _ = if full { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node has too little free space to accept records.
    pub fn is_disk_full(&self, node: NodeId) -> bool {
        self.lock().disk_full.contains(&node)
    }
}
