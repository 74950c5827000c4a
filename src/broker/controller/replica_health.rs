//! Replica health as reported by each node, this one included; lost replicas are in the metadata instead. Nodes also
//! report whether they are shutting down or out of disk space, how many replicas they have memory for, their feature
//! level (which commands and settings their release knows), their version, their rack, and the addresses of their
//! listeners, and the state of their storage. Leaders report their lagging followers. The module `health` draws the
//! conclusions.

use crate::config::Protocol;
use highwater_protocol::{
    api::{DamagedRange, NodeState, OutOfSyncReplica, Problem, ProblemCause, StorageReport},
    construct,
    types::NodeId,
};
use highwater_raft::GroupId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

/// A fault of a replica that the metadata still assigns to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ReplicaProblem {
    /// The replica failed again soon after it was reopened, and stays closed for a while.
    Failed = 1,
    /// The replica has damaged ranges. It keeps running and voting.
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

/// A listener that clients can be directed to. Kafka listeners are reported apart, in the form that older releases read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerAddress {
    /// The protocol as text, so that a node can decode the report of a newer one.
    #[serde(rename = "p")]
    kind: String,
    #[serde(rename = "n")]
    name: String,
    #[serde(rename = "a")]
    address: String,
}

impl ListenerAddress {
    /// Describes the listener `name`, which advertises `address`.
    pub fn new(protocol: Protocol, name: &str, address: String) -> Self {
        Self { kind: protocol.kind_name().into(), name: name.into(), address }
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
    free_bytes: BTreeMap<NodeId, Option<u64>>,
    feature_levels: BTreeMap<NodeId, u32>,
    versions: BTreeMap<NodeId, Option<String>>,
    kafka_addresses: BTreeMap<NodeId, Vec<String>>,
    kafka_listener_names: BTreeMap<NodeId, Vec<String>>,
    listeners: BTreeMap<NodeId, Vec<ListenerAddress>>,
    faults: BTreeMap<NodeId, NodeState>,
    expired_sessions: BTreeSet<NodeId>,
    started: BTreeSet<NodeId>,
    /// The number of replicas that this node still has to catch up on after its start; `None` until that is known.
    awaited_replicas: Option<usize>,
    storage: BTreeMap<NodeId, StorageReport>,
    damage: BTreeMap<NodeId, Vec<DamagedRange>>,
    sole_seeds: BTreeSet<NodeId>,
    mirror_problems: BTreeMap<NodeId, Vec<String>>,
    node_problems: BTreeMap<NodeId, Vec<Problem>>,
    slow_disks: BTreeSet<NodeId>,
    slow_links: BTreeSet<NodeId>,
    /// The followers that are out of sync according to the last known leader of each Raft group; no list is empty.
    lagging: BTreeMap<GroupId, Vec<OutOfSyncReplica>>,
    racks: BTreeMap<NodeId, Option<String>>,
}

impl ReplicaHealth {
    /// Records a node's report on all of its replicas. Returns whether the report differs from the node's previous one.
    pub fn set_problems(&self, node: NodeId, problems: BTreeMap<GroupId, ReplicaProblem>) -> bool {
        let all = &mut self.0.lock().problems;
        let before = if problems.is_empty() { all.remove(&node) } else { all.insert(node, problems.clone()) };
        before.unwrap_or_default() != problems
    }

    /// Returns the replica faults that a node reported.
    pub fn problems_of(&self, node: NodeId) -> BTreeMap<GroupId, ReplicaProblem> {
        self.0.lock().problems.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the fault that a node reported of one replica.
    pub fn problem_of(&self, node: NodeId, group: GroupId) -> Option<ReplicaProblem> {
        self.0.lock().problems.get(&node)?.get(&group).copied()
    }

    /// Returns the reported replica faults of all nodes.
    pub fn all_problems(&self) -> BTreeMap<NodeId, BTreeMap<GroupId, ReplicaProblem>> {
        self.0.lock().problems.clone()
    }

    /// Records how many replicas a node has memory for; 0 means unknown.
    pub fn set_replica_capacity(&self, node: NodeId, replicas: u32) {
        self.0.lock().replica_capacities.insert(node, replicas);
    }

    /// How many replicas a node has memory for, where that is known.
    pub fn replica_capacity_of(&self, node: NodeId) -> Option<u32> {
        self.0.lock().replica_capacities.get(&node).copied().filter(|capacity| *capacity > 0)
    }

    /// Records a node's [`FEATURE_LEVEL`](highwater_protocol::limits::FEATURE_LEVEL).
    pub fn set_feature_level(&self, node: NodeId, level: u32) {
        self.0.lock().feature_levels.insert(node, level);
    }

    /// Returns a node's feature level, once it has reported one.
    pub fn feature_level_of(&self, node: NodeId) -> Option<u32> {
        self.0.lock().feature_levels.get(&node).copied()
    }

    /// Records the version of another node's release. Releases before 0.1.3 report none.
    pub fn set_version(&self, node: NodeId, version: Option<String>) {
        self.0.lock().versions.insert(node, version);
    }

    /// Returns the version of each other node that has reported.
    pub fn versions(&self) -> BTreeMap<NodeId, Option<String>> {
        self.0.lock().versions.clone()
    }

    /// Whether each of `nodes` other than `this_node` has reported.
    pub fn have_all_reported(&self, this_node: NodeId, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        nodes.all(|node| node == this_node || self.feature_level_of(node).is_some())
    }

    /// Records a node's addresses for Kafka clients: one per listener, in the order of its config.
    pub fn set_kafka_addresses(&self, node: NodeId, addresses: Vec<String>) {
        self.0.lock().kafka_addresses.insert(node, addresses);
    }

    /// Returns a node's addresses for Kafka clients.
    pub fn kafka_addresses_of(&self, node: NodeId) -> Vec<String> {
        self.0.lock().kafka_addresses.get(&node).cloned().unwrap_or_default()
    }

    /// Records the names of a node's Kafka listeners, in the order of their addresses. Older releases report none.
    pub fn set_kafka_listener_names(&self, node: NodeId, names: Vec<String>) {
        self.0.lock().kafka_listener_names.insert(node, names);
    }

    /// Returns the names of a node's Kafka listeners.
    pub fn kafka_listener_names_of(&self, node: NodeId) -> Vec<String> {
        self.0.lock().kafka_listener_names.get(&node).cloned().unwrap_or_default()
    }

    /// Records a node's Kafka listeners as a third node knows them, unless they are known already.
    pub fn add_relayed_kafka_listeners(&self, node: NodeId, addresses: Vec<String>, names: Vec<String>) {
        let reports = &mut *self.0.lock();
        if let Entry::Vacant(entry) = reports.kafka_addresses.entry(node) {
            entry.insert(addresses);
            reports.kafka_listener_names.insert(node, names);
        }
    }

    /// Returns the address of `node` for the clients of the Kafka listener at `index` of `entry_node`: that of its
    /// listener with the same name, or at the same index if either node reports no names.
    pub fn kafka_address_for(&self, node: NodeId, entry_node: NodeId, index: usize) -> Option<String> {
        let reports = self.0.lock();
        let names_of = |node| reports.kafka_listener_names.get(&node).filter(|names| !names.is_empty());
        let index = match (names_of(entry_node).and_then(|names| names.get(index)), names_of(node)) {
            (Some(wanted), Some(names)) => names.iter().position(|name| name == wanted)?,
            _ => index,
        };
        reports.kafka_addresses.get(&node)?.get(index).cloned()
    }

    /// Records a node's listeners, in the order of its config.
    pub fn set_listeners(&self, node: NodeId, listeners: Vec<ListenerAddress>) {
        self.0.lock().listeners.insert(node, listeners);
    }

    /// Returns a node's listeners.
    pub fn listeners_of(&self, node: NodeId) -> Vec<ListenerAddress> {
        self.0.lock().listeners.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the address of `node` for the clients of `entry_node`'s listener number `index` of this protocol: that of
    /// its listener with the same protocol and name.
    pub fn address_for(&self, node: NodeId, entry_node: NodeId, protocol: Protocol, index: usize) -> Option<String> {
        let reports = self.0.lock();
        let of = |node| reports.listeners.get(&node).into_iter().flatten().filter(|it| it.kind == protocol.kind_name());
        let entry = of(entry_node).nth(index)?;
        of(node).find(|listener| listener.name == entry.name).map(|listener| listener.address.clone())
    }

    /// Returns the address of the native listener `name` of `node`, if it has announced one.
    pub(crate) fn native_address_of(&self, node: NodeId, name: &str) -> Option<String> {
        let reports = self.0.lock();
        let mut listeners = reports.listeners.get(&node)?.iter();
        let found = listeners.find(|listener| listener.kind == Protocol::Native.kind_name() && listener.name == name);
        found.map(|listener| listener.address.clone())
    }

    /// Records that a node is isolated or has a stalled disk, or neither. Returns the previous fault.
    pub fn set_fault(&self, node: NodeId, fault: Option<NodeState>) -> Option<NodeState> {
        let faults = &mut self.0.lock().faults;
        match fault {
            Some(fault) => faults.insert(node, fault),
            None => faults.remove(&node),
        }
    }

    /// Returns the fault that keeps a running node from serving.
    pub fn fault_of(&self, node: NodeId) -> Option<NodeState> {
        self.0.lock().faults.get(&node).copied()
    }

    /// Records the peers that have been unreachable for longer than a Kafka broker session.
    pub fn set_expired_sessions(&self, peers: BTreeSet<NodeId>) {
        self.0.lock().expired_sessions = peers;
    }

    /// Whether a node has been unreachable for longer than a Kafka broker session.
    pub fn has_session_expired(&self, node: NodeId) -> bool {
        self.0.lock().expired_sessions.contains(&node)
    }

    /// Records whether a node's process has joined the cluster and opened its replicas.
    pub fn set_started(&self, node: NodeId, started: bool) {
        let all = &mut self.0.lock().started;
        let _ = if started { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node has reported that its process has joined the cluster and opened its replicas.
    pub fn has_started(&self, node: NodeId) -> bool {
        self.0.lock().started.contains(&node)
    }

    /// Records how many replicas this node still has to catch up on after its start.
    pub fn set_awaited_replicas(&self, count: usize) {
        self.0.lock().awaited_replicas = Some(count);
    }

    /// Returns how many replicas this node still has to catch up on after its start, once that is known.
    pub fn awaited_replicas(&self) -> Option<usize> {
        self.0.lock().awaited_replicas
    }

    /// Records a node's report on its storage. Releases before 0.1.3 send none.
    pub fn set_storage(&self, node: NodeId, report: Option<StorageReport>) {
        let all = &mut self.0.lock().storage;
        let _ = match report {
            Some(report) => all.insert(node, construct!(StorageReport { node, ..report })),
            None => all.remove(&node),
        };
    }

    /// Changes this node's report on its storage. `edit` runs under a lock, and must not use these reports.
    pub fn edit_storage<T>(&self, node: NodeId, edit: impl FnOnce(&mut StorageReport) -> T) -> T {
        edit(self.0.lock().storage.entry(node).or_insert_with(|| construct!(StorageReport { node })))
    }

    /// Returns a node's report on its storage.
    pub fn storage_of(&self, node: NodeId) -> Option<StorageReport> {
        self.0.lock().storage.get(&node).cloned()
    }

    /// Records the damaged ranges that a node names. Returns whether they differ from the previous ones.
    pub fn set_damage(&self, node: NodeId, mut damage: Vec<DamagedRange>) -> bool {
        damage.truncate(highwater_protocol::limits::REPORTED_DAMAGE_MAX);
        damage.iter_mut().for_each(|range| range.node = node);
        self.0.lock().damage.insert(node, damage.clone()).unwrap_or_default() != damage
    }

    /// Returns the damaged ranges that a node names, without their topics.
    pub fn damage_of(&self, node: NodeId) -> Vec<DamagedRange> {
        self.0.lock().damage.get(&node).cloned().unwrap_or_default()
    }

    /// Records a node's problems with its links, disk and background work. Returns whether they have changed.
    pub fn set_node_problems(&self, node: NodeId, problems: Vec<Problem>) -> bool {
        self.0.lock().node_problems.insert(node, problems.clone()) != Some(problems)
    }

    /// Returns a node's problems with its links, disk and background work; `None` if it has not reported any such list.
    pub fn node_problems_of(&self, node: NodeId) -> Option<Vec<Problem>> {
        self.0.lock().node_problems.get(&node).cloned()
    }

    /// Whether a node reports a problem of this kind.
    pub fn has_node_problem(&self, node: NodeId, cause: ProblemCause) -> bool {
        self.0.lock().node_problems.get(&node).into_iter().flatten().any(|problem| problem.cause == cause)
    }

    /// Forgets the problems of a node that can no longer report them.
    pub fn forget_node_problems(&self, node: NodeId) {
        self.0.lock().node_problems.remove(&node);
    }

    /// Whether either node reports its link to the other as broken.
    pub fn is_link_broken(&self, a: NodeId, b: NodeId) -> bool {
        let all = &self.0.lock().node_problems;
        let reports = |node, peer| {
            all.get(&node)
                .into_iter()
                .flatten()
                .any(|problem| (problem.cause, problem.peer) == (ProblemCause::Link, Some(peer)))
        };
        reports(a, b) || reports(b, a)
    }

    /// Records the nodes whose disks are much slower than the others.
    pub fn set_slow_disks(&self, nodes: BTreeSet<NodeId>) {
        self.0.lock().slow_disks = nodes;
    }

    /// Whether a node's disk is much slower than the others.
    pub fn has_slow_disk(&self, node: NodeId) -> bool {
        self.0.lock().slow_disks.contains(&node)
    }

    /// Records the nodes whose links were recently too slow for their load.
    pub fn set_slow_links(&self, nodes: BTreeSet<NodeId>) {
        self.0.lock().slow_links = nodes;
    }

    /// Whether a node's links were recently too slow for its load.
    pub fn had_slow_links(&self, node: NodeId) -> bool {
        self.0.lock().slow_links.contains(&node)
    }

    /// Records the first problems of mirrors that a node reports. Returns whether they differ from the previous ones.
    pub fn set_mirror_problems(&self, node: NodeId, mut problems: Vec<String>) -> bool {
        const PROBLEMS_MAX: usize = 10;
        problems.truncate(PROBLEMS_MAX);
        self.0.lock().mirror_problems.insert(node, problems.clone()).unwrap_or_default() != problems
    }

    /// Returns the problems of mirrors that a node reports.
    pub fn mirror_problems_of(&self, node: NodeId) -> Vec<String> {
        self.0.lock().mirror_problems.get(&node).cloned().unwrap_or_default()
    }

    /// Records whether a node's config lists no other seed than the node itself.
    pub fn set_sole_seed(&self, node: NodeId, is_sole_seed: bool) {
        let all = &mut self.0.lock().sole_seeds;
        let _ = if is_sole_seed { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node's config lists no other seed than the node itself.
    pub fn is_sole_seed(&self, node: NodeId) -> bool {
        self.0.lock().sole_seeds.contains(&node)
    }

    /// Records a leader's verdict on its followers. Returns whether it names other nodes than the previous one.
    pub fn set_lagging_followers(&self, group: GroupId, followers: Vec<OutOfSyncReplica>) -> bool {
        let all = &mut self.0.lock().lagging;
        let before = all.remove(&group).unwrap_or_default();
        let changed = !before.iter().map(|it| it.node).eq(followers.iter().map(|it| it.node));
        if !followers.is_empty() {
            all.insert(group, followers);
        }
        changed
    }

    /// Returns the followers of a Raft group that its leader reported as out of sync.
    pub fn lagging_followers(&self, group: GroupId) -> Vec<OutOfSyncReplica> {
        self.0.lock().lagging.get(&group).cloned().unwrap_or_default()
    }

    /// Returns the Raft groups that have followers out of sync.
    pub(crate) fn groups_with_lagging_followers(&self) -> Vec<GroupId> {
        self.0.lock().lagging.keys().copied().collect()
    }

    /// Forgets the verdicts on Raft groups that no longer exist.
    pub fn retain_lagging_followers(&self, exists: impl Fn(GroupId) -> bool) {
        self.0.lock().lagging.retain(|group, _| exists(*group));
    }

    /// Records the rack that a node's config names.
    pub fn set_rack(&self, node: NodeId, rack: Option<String>) {
        self.0.lock().racks.insert(node, rack);
    }

    /// Rack of a node, if it has one.
    pub fn rack_of(&self, node: NodeId) -> Option<String> {
        self.0.lock().racks.get(&node).cloned().flatten()
    }

    /// Records whether a node is shutting down.
    pub fn set_shutting_down(&self, node: NodeId, shutting_down: bool) {
        let all = &mut self.0.lock().shutting_down;
        let _ = if shutting_down { all.insert(node) } else { all.remove(&node) };
    }

    /// Whether a node is shutting down.
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        self.0.lock().shutting_down.contains(&node)
    }

    /// Records whether a node rejects records for lack of free space.
    pub fn set_disk_full(&self, node: NodeId, full: bool) {
        let all = &mut self.0.lock().disk_full;
        let _ = if full { all.insert(node) } else { all.remove(&node) };
    }

    /// Records how many more bytes a node can store before it counts as full. Older releases report none.
    pub fn set_free_bytes(&self, node: NodeId, bytes: Option<u64>) {
        self.0.lock().free_bytes.insert(node, bytes);
    }

    /// Returns how many more bytes a node can store, if it has reported that.
    pub fn free_bytes_of(&self, node: NodeId) -> Option<u64> {
        self.0.lock().free_bytes.get(&node).copied().flatten()
    }

    /// Whether a node has too little free space to accept records.
    pub fn is_disk_full(&self, node: NodeId) -> bool {
        self.0.lock().disk_full.contains(&node)
    }
}
