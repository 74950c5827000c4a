//! The state machine of a consumer group coordinator, as a function of its log: members, partition ownership, offsets.
//!
//! ```text
//!  target  (intended owner)       p0 → b        p0 → b
//!  owner   (current owner)        p0 → a, revoked ──── a: Reconcile without p0 ────▶ p0 → b, granted
//!                                       └───────────── a left or expired ──────────────┘
//! ```
//! **Invariants**, for each group
//! * A partition has at most one owner. It goes to another member only after the owner has left, expired, or reported
//!   that it gave the partition up, in a generation no older than the revocation.
//! * While a topic has subscribers, each of its partitions has exactly one target; loads of members with equal
//!   subscriptions differ by at most one; a change moves no more partitions than balance needs.
//! * A partition whose owner is its target is never revoked and granted again: a rebalance does not pause partitions
//!   that stay.
//! * Offsets change by the owner's commit in a generation no older than its grant, by a reset or non-member's commit
//!   while the group has no members, or by a start where there was no offset. A member's commits apply in the order in
//!   which it sent them. Self-assigning members own no partitions, and their commits are not fenced (`self_assigning`).
//!
//! Not here: timers and parked heartbeats (the group's actor), watermarks and lag (the partitions).

mod assign;
mod checkpoint;
mod command;
mod export;
mod invariants;
mod kafka;
mod membership;
mod mirror;
mod offsets;
mod reply;
mod roster;
mod self_assigning;
mod spec;
mod state;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;

pub use assign::assign;
pub use checkpoint::CHECKPOINT_VERSION;
pub use command::*;
pub use kafka::{Assignor, GroupType, KafkaHeartbeat, KafkaMember, MemberStage, to_native_id};
pub use reply::{Effect, Rejection, Reply};
pub use roster::{OpaqueBytes, Roster, RosterMember};
pub use self_assigning::{Client, CommitUnfenced, Configure, Lock, Register, Unlock};
pub use spec::{GroupSpec, Kind};
pub use state::{AssignedPartition, Group, KafkaOptions, Member, OffsetAndMetadata};
pub use transactions::{StageOffsets, TRANSACTION, TransactionCommand};

use bytes::Bytes;
use highwater_protocol::types::{Generation, GroupName, TopicId, TopicName};
use highwater_raft::machine::{Command as Raw, Damaged, EntryContext, Machine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Returns the index, 0 to `coordinators` − 1, of a group's coordinator. This mapping must never change, or groups
/// would lose their offsets.
pub fn coordinator_index(group: &GroupName, coordinators: u64) -> u64 {
    coordinator_index_of_key(group.as_str(), coordinators)
}

/// Like [`coordinator_index`], for a group's name or a transactional id.
pub fn coordinator_index_of_key(key: &str, coordinators: u64) -> u64 {
    u64::from(crc32c::crc32c(key.as_bytes())) % coordinators.max(1)
}

/// The replicated state machine of one coordinator. Its encoding is the body of a checkpoint; decode it with
/// [`Machine::restore`], which validates it and rebuilds the derived fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(expecting = "struct Checkpoint")]
pub struct CoordinatorMachine {
    #[serde(rename = "g", default)]
    groups: BTreeMap<GroupName, Group>,
    #[serde(rename = "t", default)]
    topics: BTreeMap<TopicId, TopicInfo>,
    /// Topic ids by name; derived from `topics`.
    #[serde(skip)]
    topic_ids: BTreeMap<TopicName, TopicId>,
    /// The deleted topics that can be undeleted, with their numbers of partitions.
    #[serde(rename = "d", default, skip_serializing_if = "BTreeMap::is_empty")]
    retained_topics: BTreeMap<TopicId, u32>,
    #[serde(rename = "v", default)]
    topics_version: u64,
    #[serde(rename = "a", default)]
    last_group_id: u64,
    #[serde(rename = "b", default)]
    last_member_id: u64,
    /// The last number that was given to a session or to a grant of locks.
    #[serde(rename = "c", default)]
    last_session_id: u64,
    /// The highest generation of any deleted group. New groups start at this generation, so that a group recreated
    /// under the same name accepts no request meant for the old one.
    #[serde(rename = "f", default)]
    generation_floor: Generation,
    /// Total bytes of the client metadata stored with committed offsets; derived from `groups`.
    #[serde(skip)]
    metadata_bytes: u64,
    /// The last stable generation of each group of Kafka's classic protocol. Omitted when empty, so that old and new
    /// releases write the same bytes during an upgrade.
    #[serde(rename = "r", default, skip_serializing_if = "BTreeMap::is_empty")]
    rosters: BTreeMap<GroupName, Roster>,
    /// Total bytes of the rosters (the stored generations of groups of Kafka's classic protocol); derived from
    /// `rosters`.
    #[serde(skip)]
    roster_bytes: usize,
    #[serde(rename = "x", default, skip_serializing_if = "transactions::Transactions::is_empty")]
    transactions: transactions::Transactions,
}

impl CoordinatorMachine {
    /// Returns the coordinator's groups by name.
    pub fn groups(&self) -> &BTreeMap<GroupName, Group> {
        &self.groups
    }

    /// Returns a group by name.
    pub fn group(&self, name: &GroupName) -> Option<&Group> {
        self.groups.get(name)
    }

    /// Returns the topics as this coordinator knows them. The coordinator's leader proposes any differences from the
    /// cluster's metadata.
    pub fn topics(&self) -> &BTreeMap<TopicId, TopicInfo> {
        &self.topics
    }

    /// Returns the version of the cluster's metadata from which the coordinator's topics were taken; 0 before the first
    /// update.
    pub fn topics_version(&self) -> u64 {
        self.topics_version
    }

    /// Returns the total bytes of the client metadata stored with committed offsets.
    pub fn metadata_bytes(&self) -> u64 {
        self.metadata_bytes
    }

    fn apply_command(&mut self, at: EntryContext, raw: &Raw, effects: &mut Vec<Effect>) -> Result<Reply, Rejection> {
        if raw.kind == TRANSACTION {
            return self.apply_transaction_command(at, raw);
        }
        let command = Command::decode(raw).ok_or(Rejection::UnknownCommand { kind: raw.kind })?;
        let command = command.map_err(|reason| Rejection::Malformed { kind: raw.kind, reason })?;

        // A group with members counts as in use, so members' commits need not record a time of use: their leave or
        // expiry does.
        let used_group = match &command {
            Command::Join(Join { group, .. })
            | Command::Leave(Leave { group, .. })
            | Command::Expire(Expire { group, .. })
            | Command::Commit(Commit { group, member: None, .. })
            | Command::StoreRoster(StoreRoster { group, .. })
            | Command::RestoreOffsets(RestoreOffsets { group, .. })
            | Command::MirrorOffsets(MirrorOffsets { group, .. })
            | Command::Register(Register { group, .. })
            | Command::CommitUnfenced(CommitUnfenced { group, .. })
            | Command::Lock(Lock { group, .. })
            | Command::Configure(Configure { group, .. })
            | Command::Reset(Reset { group, .. }) => Some(group.clone()),
            Command::KafkaHeartbeat(heartbeat) => Some(heartbeat.group.clone()),
            _ => None,
        };

        let reply = match command {
            Command::Join(command) => self.join(command, effects),
            Command::Leave(command) => self.leave(&command, effects),
            Command::Expire(command) => self.expire(&command, effects),
            Command::Reconcile(command) => self.reconcile(&command, effects),
            Command::Commit(command) => self.commit(command),
            Command::Start(command) => self.set_start_offsets(&command),
            Command::Reset(command) => self.reset(command),
            Command::Delete(command) => self.delete(&command),
            Command::TopicsChanged(command) => Ok(self.topics_changed(command, effects)),
            Command::DeleteOffsets(command) => self.delete_offsets(&command),
            Command::StoreRoster(command) => self.store_roster(command),
            Command::SetKafkaOptions(command) => self.set_kafka_options(command),
            Command::RestoreOffsets(command) => self.restore_offsets(command),
            Command::MirrorOffsets(command) => self.mirror_offsets(command),
            Command::SetStartPosition(command) => self.set_start_position(command),
            Command::Register(command) => self.register(command, effects),
            Command::CommitUnfenced(command) => self.commit_unfenced(command, effects),
            Command::Lock(command) => self.lock(command),
            Command::Unlock(command) => Ok(self.unlock(&command, effects)),
            Command::Configure(command) => self.configure(command),
            Command::KafkaHeartbeat(command) => Ok(Reply::KafkaHeartbeat(self.kafka_heartbeat(&command, effects))),
            Command::EnsureEmptyShareGroup(command) => self.ensure_empty_share_group(&command.group),
        }?;

        if let Some(group) = used_group.and_then(|name| self.groups.get_mut(&name)) {
            group.last_used_ms = group.last_used_ms.max(at.stamp_ms);
        }
        Ok(reply)
    }
}

impl Machine for CoordinatorMachine {
    type Reply = Reply;
    type Effect = Effect;

    fn apply(&mut self, at: EntryContext, command: &Raw, effects: &mut Vec<Effect>) -> Reply {
        // A checkpoint is not validated against every invariant.
        let is_checked = cfg!(debug_assertions) && self.is_small() && self.check_invariants().is_ok();
        let reply = self.apply_command(at, command, effects).unwrap_or_else(Reply::Rejected);
        if is_checked {
            debug_assert_eq!(self.check_invariants(), Ok(()), "after entry {} of kind {}", at.index, command.kind);
        }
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
        self.groups
            .iter()
            .flat_map(|(name, group)| group.members.iter().map(move |(id, member)| member.session_timer(name, id)))
            .collect()
    }
}
