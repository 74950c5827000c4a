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
pub enum ReplicaTrouble {
    /// The replica failed again soon after it was reopened, and stays closed for a while.
    Failed = 1,
    /// A damaged segment is being fetched from a peer.
    Repairing = 2,
    /// The replica's data are damaged, and a replacement is requested.
    Damaged = 3,
}

impl ReplicaTrouble {
    /// Decodes a fault from the number that nodes send for it; `None` for an unknown number.
    pub fn from_u8(n: u8) -> Option<Self> {
        [Self::Failed, Self::Repairing, Self::Damaged].into_iter().find(|one| *one as u8 == n)
    }
}

/// The latest reports, by node. Replica faults are only a hint for operators. Clones share state.
#[derive(Clone, Default)]
pub struct ReplicaHealth(Arc<Mutex<Said>>);

#[derive(Default)]
struct Said {
    replicas: BTreeMap<NodeId, BTreeMap<GroupId, ReplicaTrouble>>,
    ending: BTreeSet<NodeId>,
    room: BTreeMap<NodeId, u32>,
    full: BTreeSet<NodeId>,
    levels: BTreeMap<NodeId, u32>,
    kafka: BTreeMap<NodeId, Vec<String>>,
    racks: BTreeMap<NodeId, Option<String>>,
}

impl ReplicaHealth {
    fn said(&self) -> MutexGuard<'_, Said> {
        self.0.lock()
    }

    /// Records a node's report on all of its replicas. Returns whether the report differs from the node's previous one.
    pub fn note(&self, node: NodeId, said: BTreeMap<GroupId, ReplicaTrouble>) -> bool {
        let all = &mut self.said().replicas;
        let before = if said.is_empty() { all.remove(&node) } else { all.insert(node, said.clone()) };
        before.unwrap_or_default() != said
    }

    /// Returns the replica faults that a node reported.
    pub fn of(&self, node: NodeId) -> BTreeMap<GroupId, ReplicaTrouble> {
        self.said().replicas.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the reported replica faults of all nodes.
    pub fn all(&self) -> BTreeMap<NodeId, BTreeMap<GroupId, ReplicaTrouble>> {
        self.said().replicas.clone()
    }

    /// Records how many replicas a node has memory for; 0 means unknown.
    pub fn note_room(&self, node: NodeId, replicas: u32) {
        self.said().room.insert(node, replicas);
    }

    /// How many replicas a node has memory for, where that is known.
    pub fn room_of(&self, node: NodeId) -> Option<u32> {
        self.said().room.get(&node).copied().filter(|room| *room > 0)
    }

    /// Records a node's [`limits::FEATURE_LEVEL`](crate::limits::FEATURE_LEVEL).
    pub fn note_level(&self, node: NodeId, level: u32) {
        self.said().levels.insert(node, level);
    }

    /// Returns a node's feature level, once it has reported one.
    pub fn level_of(&self, node: NodeId) -> Option<u32> {
        self.said().levels.get(&node).copied()
    }

    /// Records a node's addresses for Kafka clients: one per listener, in the order of its config.
    pub fn note_kafka(&self, node: NodeId, addresses: Vec<String>) {
        self.said().kafka.insert(node, addresses);
    }

    /// Returns a node's addresses for Kafka clients.
    pub fn kafka_of(&self, node: NodeId) -> Vec<String> {
        self.said().kafka.get(&node).cloned().unwrap_or_default()
    }

    /// Records the rack that a node's config names.
    pub fn note_rack(&self, node: NodeId, rack: Option<String>) {
        self.said().racks.insert(node, rack);
    }

    /// Rack of a node, if it has one.
    pub fn rack_of(&self, node: NodeId) -> Option<String> {
        self.said().racks.get(&node).cloned().flatten()
    }

    /// Records whether a node is shutting down.
    pub fn note_ending(&self, node: NodeId, ending: bool) {
        let all = &mut self.said().ending;
        let _ = if ending { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node is shutting down.
    pub fn is_ending(&self, node: NodeId) -> bool {
        self.said().ending.contains(&node)
    }

    /// Records whether a node rejects records for lack of free space.
    pub fn note_full(&self, node: NodeId, full: bool) {
        let all = &mut self.said().full;
        let _ = if full { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node has too little free space to accept records.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.said().full.contains(&node)
    }
}
