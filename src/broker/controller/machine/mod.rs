//! The controller's deterministic state machine: it applies the commands of its log to nodes, topics, the placement of
//! replicas, and ids.
//!
//! **Invariants**
//! * An id is allocated only once. Ids of partitions' Raft groups count from 1,024, those of replicas from 2^16;
//!   producer ids come in blocks.
//! * The replicas of a Raft group are on different nodes, except for a faulty one (lost or damaged) and its
//!   replacement.
//! * A replica whose data is lost never votes again: its replacement has another id, catches up as a learner, and is
//!   swapped in by one membership change ([`Placement::desired_voters`]).
//! * A Raft group that lost a majority is offline: none of its replicas is replaced.
//! * A replica leaves its placement only when Raft cannot count it as a voter, now or later (see `moves`).
//! * Snapshots with equal versions hold equal metadata.
//!
//! Out of scope: leadership and liveness (nodes observe those themselves), and the start of replicas (each node
//! compares [`Metadata::hosted_by`] with the replicas it hosts).

mod archive;
mod checkpoint;
mod cluster_command;
mod command;
mod deleted_topics;
mod export;
mod grace_period;
mod group_settings;
mod invariants;
mod metadata;
mod mirror_edit;
mod mirrors;
mod moves;
mod node_states;
mod nodes;
mod precheck;
mod queues;
mod reassignment;
mod recovery;
mod replicas;
mod reply;
mod roles;
mod security;
mod settings;
mod storage_quotas;
#[cfg(test)]
mod tests;
mod tiering;
mod topics;

pub use archive::{ArchiveRecord, FORGET_TOPICS, FORK_ARCHIVE, ForgetTopics, ForkArchive};
pub use checkpoint::CHECKPOINT_VERSION;
pub use cluster_command::*;
pub use command::*;
pub use deleted_topics::{DeletedTopics, Deletion, EarlyPurge, PurgeCause};
pub use grace_period::{GRACE_PERIOD, GracePeriod};
pub use group_settings::{ALTER_GROUP_SETTINGS, AllGroupSettings, AlterGroupSettings};
pub use metadata::{Addresses, AdminState, GroupPurpose, Metadata, Node, Placement, Replica, ReplicaState, Topic};
pub use mirror_edit::{EDIT_MIRROR, EditMirror, FollowTopic, MirrorEdit, Rejoin};
pub use mirrors::{Detached, Link, LinkState, LinkedTopic, Mirrors, SharedHistory};
pub use reassignment::Reassignment;
pub use recovery::{RECOVER, Recover, Recoveries, Restart};
pub use reply::{Rejection, Reply};
pub use security::{AclIndex, CHANGE_SECURITY, ChangeSecurity, Security, Subject, User};
pub use settings::{COMPRESSION, MAX_BATCH_BYTES, RETENTION_BYTES, RETENTION_MS, SettingError, Settings};

use super::placement::{NodeLoad, node_loads};
use bytes::Bytes;
use highwater_protocol::{limits, types::NodeId};
use highwater_raft::{
    GroupId, ReplicaId,
    machine::{Command as RawCommand, Damaged, EntryContext, Machine},
};
use std::{collections::BTreeMap, sync::Arc};

/// The type of side effects that an applied entry requests from the leader. The controller has none. Every node acts on
/// the metadata that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {}

/// The controller's replicated state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerMachine {
    metadata: Arc<Metadata>,
    /// The [`node_loads`] of `metadata`, kept so that the cost of a command does not grow with the number of topics.
    loads: BTreeMap<NodeId, NodeLoad>,
    next_group: u64,
    next_replica: u64,
    next_producer_block: u64,
    feature_level: u32,
}

impl Default for ControllerMachine {
    fn default() -> Self {
        Self {
            metadata: Arc::default(),
            loads: BTreeMap::new(),
            next_group: limits::PARTITION_GROUP_MIN,
            next_replica: u64::from(limits::NODE_ID_END),
            next_producer_block: 0,
            feature_level: 0,
        }
    }
}

impl ControllerMachine {
    /// Returns the cluster's feature level, the number that says which commands and settings may be used. The level
    /// never goes down.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns a snapshot of the metadata after all commands applied so far.
    pub fn metadata(&self) -> Arc<Metadata> {
        self.metadata.clone()
    }

    /// Increments the metadata's version and returns the metadata for editing.
    fn edit_metadata(&mut self) -> &mut Metadata {
        let metadata = Arc::make_mut(&mut self.metadata);
        metadata.version += 1;
        metadata
    }

    fn require_cluster_id(&self) -> Result<u64, Rejection> {
        self.metadata.cluster_id.ok_or(Rejection::NotBootstrapped)
    }

    fn allocate_group_id(&mut self) -> GroupId {
        let group = GroupId(self.next_group);
        self.next_group += 1;
        group
    }

    fn allocate_replica_id(&mut self) -> ReplicaId {
        let replica = ReplicaId(self.next_replica);
        self.next_replica += 1;
        replica
    }

    fn apply_command(&mut self, raw: &RawCommand) -> Result<Reply, Rejection> {
        // Below their feature level, commands are as unknown as they are to the replicas of older releases.
        let required_level = match raw.kind {
            FORK_ARCHIVE | FORGET_TOPICS => limits::ARCHIVE_REPAIR_SINCE,
            GRACE_PERIOD => limits::UNDELETE_SINCE,
            CHANGE_SECURITY => limits::SECURITY_SINCE,
            ALTER_GROUP_SETTINGS => limits::KAFKA_GROUPS_SINCE,
            EDIT_MIRROR => limits::MIRRORS_SINCE,
            SET_CATCH_UP_RATE => limits::CATCH_UP_RATE_SINCE,
            kind if kind == RECOVER || CLUSTER_COMMANDS.contains(&kind) => limits::REASSIGNMENTS_SINCE,
            _ => 0,
        };
        let command = Command::decode(raw).filter(|_| self.feature_level >= required_level);
        let command = command.ok_or(Rejection::UnknownCommand { kind: raw.kind })?;
        let command = command.map_err(|reason| Rejection::Malformed { kind: raw.kind, reason })?;
        let version = self.metadata.version;
        let result = self.execute(command);

        // Changes of placements update the loads themselves: a node that is rebuilt causes two for each replica.
        let changes_nodes = [BOOTSTRAP, REGISTER_NODE, SET_ADMIN_STATE, FINISH_REMOVAL, SET_NODE_RACK];
        if self.metadata.version != version && changes_nodes.contains(&raw.kind) {
            self.loads = node_loads(&self.metadata);
        }
        result
    }

    fn execute(&mut self, command: Command) -> Result<Reply, Rejection> {
        match command {
            Command::Bootstrap(command) => self.bootstrap(command),
            Command::RegisterNode(command) => self.register_node(command),
            Command::CreateTopic(command) => {
                self.check_name_is_not_mirrored(&command.name).and_then(|()| self.create_topic(command))
            }
            Command::AlterTopic(command) => self.alter_topic(command),
            Command::DeleteTopic(command) => self.delete_topic(&command),
            Command::GracePeriod(command) => self.apply_grace_period(command),
            Command::ReplicaFaulty(command) => self.mark_faulty(command),
            Command::ReplicaCaughtUp(command) => self.mark_caught_up(command),
            Command::VotersChanged(command) => self.record_voters(&command),
            Command::AllocateProducerIds(command) => self.allocate_producer_ids(command),
            Command::Reassign(plan) => self.reassign(&plan),
            Command::CancelReassignments(command) => Ok(self.cancel_reassignments(&command)),
            Command::ReportMembers(command) => Ok(self.record_members(&command)),
            Command::SetAdminState(command) => self.set_admin_state(&command),
            Command::FinishRemoval(command) => Ok(self.finish_removal(command)),
            Command::SetNodeRack(SetNodeRack { node, rack }) => self.edit_node(node, |node| node.rack = rack),
            Command::SetNodeRates(SetNodeRates { node, send, receive }) => {
                self.edit_node(node, |node| (node.send_rate, node.receive_rate) = (send, receive))
            }
            Command::ForkArchive(command) => Ok(self.fork_archive(command)),
            Command::ForgetTopics(command) => Ok(self.forget_topics(&command)),
            Command::ChangeSecurity(command) => self.change_security(command),
            Command::AlterGroupSettings(command) => Ok(self.alter_group_settings(command)),
            Command::SetCatchUpRate(SetCatchUpRate { rate }) => {
                self.edit_metadata().catch_up_rate = rate;
                Ok(Reply::Recorded)
            }
            Command::EditMirror(command) => self.edit_mirror(command),
            Command::Recover(command) => Ok(self.recover(command)),
            Command::RaiseFeatureLevel(RaiseFeatureLevel { level }) => {
                if self.feature_level < limits::ROLES_SINCE && level >= limits::ROLES_SINCE {
                    self.migrate_roles();
                }
                self.feature_level = self.feature_level.max(level);
                Ok(Reply::Recorded)
            }
        }
    }
}

impl Machine for ControllerMachine {
    type Reply = Reply;
    type Effect = Effect;

    fn apply(&mut self, _at: EntryContext, command: &RawCommand, _effects: &mut Vec<Effect>) -> Reply {
        let before = self.summary();
        let reply = self.apply_command(command).unwrap_or_else(Reply::Rejected);
        self.assert_invariants(before, &reply);
        reply
    }

    fn checkpoint(&self) -> Bytes {
        checkpoint::write(self)
    }

    fn restore(&mut self, checkpoint: &Bytes) -> Result<(), Damaged> {
        *self = checkpoint::read(checkpoint)?;
        Ok(())
    }

    fn on_promoted(&self) -> Vec<Effect> {
        Vec::new()
    }
}
