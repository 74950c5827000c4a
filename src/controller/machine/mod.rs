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
//! * Snapshots with equal versions hold equal metadata.
//!
//! Out of scope: leadership and liveness (nodes observe those themselves), and the start of replicas (each node
//! compares [`Metadata::hosted_by`] with the replicas it hosts).

mod checkpoint;
mod command;
mod metadata;
mod nodes;
mod objection;
mod replicas;
mod reply;
mod settings;
#[cfg(test)]
mod tests;
mod topics;

pub use checkpoint::CHECKPOINT_VERSION;
pub use command::{
    ALTER_TOPIC, AlterTopic, BOOTSTRAP, Bootstrap, CREATE_TOPIC, Command, CreateTopic, DELETE_TOPIC, DeleteTopic,
    RAISE_LEVEL, REGISTER_NODE, REPLICA_CAUGHT_UP, REPLICA_FAULTY, RaiseLevel, RegisterNode, ReplicaCaughtUp,
    ReplicaFaulty, SWAPPED, Seed, Swapped, TAKE_PRODUCER_BLOCK, TakeProducerBlock,
};
pub use metadata::{Addresses, Metadata, Node, Placement, Purpose, Replica, ReplicaState, Topic};
pub use reply::{Refusal, Reply};
pub use settings::{COMPRESSION, MAX_BATCH_BYTES, NAMES, RETENTION_BYTES, RETENTION_MS, SettingError, Settings};

use crate::limits;
use bytes::Bytes;
use highwater_raft::{
    GroupId, ReplicaId,
    machine::{At, Command as RawCommand, Damaged, Machine},
};
use std::sync::Arc;

/// The type of side effects that an applied entry requests from the leader. The controller has none. Every node acts on
/// the metadata that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {}

/// The controller's replicated state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerMachine {
    metadata: Arc<Metadata>,
    next_group: u64,
    next_replica: u64,
    next_producer_block: u64,
    feature_level: u32,
}

impl Default for ControllerMachine {
    fn default() -> Self {
        Self {
            metadata: Arc::default(),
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
    fn change(&mut self) -> &mut Metadata {
        let metadata = Arc::make_mut(&mut self.metadata);
        metadata.version += 1;
        metadata
    }

    fn bootstrapped(&self) -> Result<u64, Refusal> {
        self.metadata.cluster_id.ok_or(Refusal::NotBootstrapped)
    }

    fn new_group(&mut self) -> GroupId {
        let group = GroupId(self.next_group);
        self.next_group += 1;
        group
    }

    fn new_replica(&mut self) -> ReplicaId {
        let replica = ReplicaId(self.next_replica);
        self.next_replica += 1;
        replica
    }

    fn step(&mut self, raw: &RawCommand) -> Result<Reply, Refusal> {
        let command = Command::decode(raw).ok_or(Refusal::UnknownCommand { kind: raw.kind })?;
        match command.map_err(|why| Refusal::Malformed { kind: raw.kind, why })? {
            Command::Bootstrap(command) => self.bootstrap(command),
            Command::RegisterNode(command) => self.register_node(command),
            Command::CreateTopic(command) => self.create_topic(command),
            Command::AlterTopic(command) => self.alter_topic(command),
            Command::DeleteTopic(command) => self.delete_topic(&command),
            Command::ReplicaFaulty(command) => self.replica_faulty(command),
            Command::ReplicaCaughtUp(command) => self.replica_caught_up(command),
            Command::Swapped(command) => self.swapped(&command),
            Command::TakeProducerBlock(command) => self.take_producer_block(command),
            Command::RaiseLevel(RaiseLevel { level }) => {
                self.feature_level = self.feature_level.max(level);
                Ok(Reply::Noted)
            }
        }
    }
}

impl Machine for ControllerMachine {
    type Reply = Reply;
    type Effect = Effect;

    fn apply(&mut self, _at: At, command: &RawCommand, _effects: &mut Vec<Effect>) -> Reply {
        self.step(command).unwrap_or_else(Reply::Refused)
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
