//! Recovery after a lost majority: the command that restarts Raft groups from single replicas, and its record in the
//! metadata. Only an operator's confirmation leads to this command.
//!
//! ```text
//!  A voter       A voter        the survivor's node makes A the only Raft voter; D and E copy its log like any other
//!  B lost    ▶   D learner      replacement, as soon as their nodes run
//!  C lost        E learner
//! ```
//!
//! **Invariants**
//! * Only the survivor keeps its replica id, so the lost majority can address no other member.
//! * A *fenced* data directory never registers again.
//! * A restarted controller may have lost entries. Its counters skip all values that those can have used.

use super::{ControllerMachine, Metadata, Replica, ReplicaState, Reply, nodes::CONTROLLER_GROUP};
use highwater_protocol::types::NodeId;
use highwater_raft::{DirectoryId, GroupId, ReplicaId};
use serde::{Deserialize, Serialize};

/// Number of the [`Recover`] command in the log.
pub const RECOVER: u8 = 20;

/// The number of metadata versions, replica ids and Raft group ids that a restarted controller skips.
const SKIPPED_IDS: u64 = 1 << 30;
/// The number of blocks of producer ids that a restarted controller skips.
const SKIPPED_PRODUCER_BLOCKS: u64 = 1 << 20;

/// A command that restarts Raft groups which have lost their majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recover {
    /// The id of the confirmed plan. Repeating the command with the same id is harmless.
    #[serde(rename = "p")]
    pub plan: u32,
    /// The data directories that are declared lost, with their nodes.
    #[serde(rename = "f", default)]
    pub fence: Vec<(NodeId, DirectoryId)>,
    /// The groups to restart.
    #[serde(rename = "r", default)]
    pub restarts: Vec<Restart>,
}

/// The restart of a Raft group from one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// The Raft group.
    #[serde(rename = "g")]
    pub group: GroupId,
    /// The node on which the group continues.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The replica from which the group continues. If the command names none, an empty one is assigned.
    #[serde(rename = "r", default)]
    pub replica: Option<ReplicaId>,
    /// Whether the group continues without its data.
    #[serde(rename = "e", default)]
    pub empty: bool,
    /// The term from which the replica is the only voter; higher than any that the lost majority can reach.
    #[serde(rename = "t")]
    pub term: u64,
}

/// The record of a cluster's recoveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recoveries {
    /// The id of the latest plan that was carried out.
    #[serde(rename = "p", default)]
    pub plan: Option<u32>,
    /// The data directories that were declared lost.
    #[serde(rename = "f", default)]
    pub fenced: Vec<DirectoryId>,
    /// The latest restart of each Raft group, ordered by group. The node that it names carries it out.
    #[serde(rename = "r", default)]
    pub restarts: Vec<Restart>,
    /// The first replica id of each range that a restarted controller has skipped.
    #[serde(rename = "s", default)]
    skipped_replicas: Vec<u64>,
}

impl Recoveries {
    /// Whether the cluster was never repaired.
    pub fn is_empty(&self) -> bool {
        self.plan.is_none()
    }

    /// Whether a repair has restarted the controller, which may then have forgotten topics.
    pub fn has_restarted_controller(&self) -> bool {
        !self.skipped_replicas.is_empty()
    }

    /// Returns the latest restart of a Raft group.
    pub fn restart_of(&self, group: GroupId) -> Option<&Restart> {
        self.restarts.get(self.restarts.binary_search_by_key(&group, |restart| restart.group).ok()?)
    }

    /// Whether a replica was created by an entry that the controller has lost. Nobody has asked for its deletion.
    pub fn has_forgotten(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.skipped_replicas.iter().any(|first| (*first..first + SKIPPED_IDS).contains(&replica.0))
            && self.restart_of(group).is_none_or(|restart| restart.replica != Some(replica))
    }
}

impl Metadata {
    /// Whether a repair has declared a node's data lost, and the node has not returned with an empty directory.
    pub fn is_lost(&self, node: NodeId) -> bool {
        !self.recoveries.is_empty() && self.nodes.get(&node).is_some_and(|node| node.directory.is_none())
    }
}

impl ControllerMachine {
    pub(super) fn recover(&mut self, command: Recover) -> Reply {
        let Recover { plan, fence, mut restarts } = command;
        let known = &self.metadata;
        restarts.retain(|restart| {
            known.recoveries.restart_of(restart.group).is_none_or(|earlier| earlier.term < restart.term)
                && known.groups.contains_key(&restart.group)
                && restart.replica.is_none_or(|replica| replica.0 < self.next_replica + SKIPPED_IDS)
        });
        if restarts.is_empty() {
            return Reply::Recorded;
        }

        if restarts.iter().any(|restart| restart.group == CONTROLLER_GROUP) {
            self.skip_ids();
        }
        for (node, directory) in fence {
            self.fence(node, directory);
        }
        for restart in &mut restarts {
            restart.replica = Some(self.restart_group(restart));
        }

        let metadata = self.edit_metadata();
        restarts.extend(metadata.recoveries.restarts.iter().filter(|old| metadata.groups.contains_key(&old.group)));
        restarts.sort_by_key(|restart| restart.group);
        restarts.dedup_by_key(|restart| restart.group);
        metadata.recoveries.restarts = restarts;
        metadata.recoveries.plan = Some(plan);
        Reply::Recorded
    }

    fn skip_ids(&mut self) {
        let first_replica = self.next_replica;
        self.next_replica += SKIPPED_IDS;
        self.next_group += SKIPPED_IDS;
        self.next_producer_block += SKIPPED_PRODUCER_BLOCKS;

        // Nodes and clients ignore metadata that is older than any they have seen.
        let metadata = self.edit_metadata();
        metadata.version += SKIPPED_IDS;
        metadata.recoveries.skipped_replicas.push(first_replica);
    }

    /// Declares a data directory lost. If it is the node's current one, all replicas of the node are replaced.
    fn fence(&mut self, node: NodeId, directory: DirectoryId) {
        let metadata = self.edit_metadata();
        if !metadata.recoveries.fenced.contains(&directory) {
            metadata.recoveries.fenced.push(directory);
        }
        if let Some(record) = metadata.nodes.get_mut(&node).filter(|record| record.directory == Some(directory)) {
            record.directory = None;
            self.mark_node_replicas_lost(node, directory);
        }
    }

    /// Makes the survivor the group's only voter, gives its other nodes new replicas, and returns the survivor's id.
    fn restart_group(&mut self, restart: &Restart) -> ReplicaId {
        let placement = &self.metadata.groups[&restart.group];
        let mut nodes = placement.nodes();
        if !nodes.contains(&restart.node) {
            let is_lost = |node: &NodeId| self.metadata.nodes.get(node).is_none_or(|node| node.directory.is_none());
            if let Some(replaced) = nodes.iter().rposition(is_lost).or(nodes.len().checked_sub(1)) {
                nodes.remove(replaced);
            }
            nodes.insert(0, restart.node);
        }
        let others =
            placement.replicas.iter().filter(|r| r.state == ReplicaState::Observer && !nodes.contains(&r.node));
        let observers: Vec<_> = others.map(|observer| observer.node).collect();

        let survivor = restart.replica.unwrap_or_else(|| self.allocate_replica_id());
        self.next_replica = self.next_replica.max(survivor.0 + 1);
        let mut replicas = Vec::new();
        for node in nodes {
            replicas.push(match node == restart.node {
                true => Replica::new(survivor, node, ReplicaState::Voter),
                false => Replica::new(self.allocate_replica_id(), node, ReplicaState::Learner),
            });
        }
        for node in observers {
            replicas.push(Replica::new(self.allocate_replica_id(), node, ReplicaState::Observer));
        }

        self.edit_placement(restart.group, |placement| {
            placement.replicas = replicas;
            placement.reassignment = None;
            placement.confirmed_voters = Some(1);
            // With an epoch, the reports of the group's leader also count its voters.
            placement.epoch += 1;
        });
        survivor
    }
}
