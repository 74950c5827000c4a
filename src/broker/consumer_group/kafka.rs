//! Requests and responses of Kafka's consumer protocol (KIP-848) and of its share groups, in which the coordinator
//! assigns the partitions. The state machine has their rules.

pub use super::machine::{Assignor, GroupType, KafkaHeartbeat, KafkaMember, MemberStage};

use super::{
    classic::{ClassicGroups, GroupError, MemberIdentity, Responder},
    handle::ResponseSlot,
    machine::CoordinatorMachine,
};
use highwater_protocol::{
    api::{self, Refused},
    types::{GroupName, TopicName, TopicPartition},
};
use tokio::time::Instant;

/// A request to a coordinator's replica on this node.
#[derive(Debug)]
pub(super) enum Request {
    /// Carries the version of the cluster's metadata that the sender has.
    Heartbeat(Box<KafkaHeartbeat>, u64, Responder<HeartbeatResponse>),
    /// Checks the epoch of a member that fetches offsets.
    CheckEpoch(MemberIdentity, Responder<()>),
    Describe(GroupName, ResponseSlot<Option<GroupDescription>>),
    /// Creates a share group unless it exists, and fails if it has members.
    EnsureEmptyShareGroup(GroupName, ResponseSlot<api::Done>),
}

impl Request {
    /// Fails the request with `error`, without carrying it out.
    pub(super) fn reject(self, error: Refused) {
        match self {
            Self::Heartbeat(.., responder) => responder.respond(Err(error)),
            Self::CheckEpoch(_, responder) => responder.respond(Err(error)),
            Self::Describe(_, slot) => slot.respond(Err(error)),
            Self::EnsureEmptyShareGroup(_, slot) => slot.respond(Err(error)),
        }
    }
}

/// A coordinator's response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatResponse {
    /// The heartbeat was accepted.
    Accepted(MemberUpdate),
    /// The metadata has changed since the member's regular expression was last matched. The heartbeat must be repeated
    /// with the topics that this expression matches now.
    MatchPattern(String),
}

/// What a member learns from its heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberUpdate {
    /// The member's epoch.
    pub epoch: i32,
    /// The partitions to consume, in order; `None` if the member knows them.
    pub assignment: Option<Vec<TopicPartition>>,
    /// Whether the member waits for partitions that others are giving up.
    pub is_waiting: bool,
}

/// The description of a group and its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    /// The group's type. A `Classic` group is described without its members.
    pub group_type: GroupType,
    /// The group's state, by Kafka's name for it.
    pub state: &'static str,
    /// The group's epoch.
    pub epoch: i32,
    /// The assignor in use.
    pub assignor: Assignor,
    /// The group's members.
    pub members: Vec<MemberDescription>,
}

/// A member of a [`GroupDescription`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDescription {
    /// The member's identity, subscription and epoch.
    pub member: KafkaMember,
    /// The partitions that the member is to consume now, in order.
    pub assignment: Vec<TopicPartition>,
    /// The partitions that are meant for the member, in order.
    pub target: Vec<TopicPartition>,
}

impl GroupDescription {
    /// Iterates over the topics that the members subscribe to, with repeats.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.members.iter().flat_map(|it| it.member.names.iter().chain(&it.member.matched))
    }
}

pub(super) fn describe(machine: &CoordinatorMachine, name: &GroupName) -> Option<GroupDescription> {
    let group = machine.group(name)?;
    let members = group.kafka_members().map(|(key, member)| MemberDescription {
        member: member.clone(),
        assignment: machine.kafka_assignment(group, key),
        target: group.target_of(key).collect(),
    });
    Some(GroupDescription {
        group_type: group.group_type(),
        state: group.kafka_state(),
        epoch: group.epoch(),
        assignor: group.assignor(),
        members: members.collect(),
    })
}

/// Checks that a Kafka client may commit offsets of `partitions` now, whatever its group's protocol. A client that is
/// not a member may commit only while the group has no members.
pub(super) fn validate_commit(
    classic: &mut ClassicGroups,
    machine: &CoordinatorMachine,
    identity: &MemberIdentity,
    partitions: &mut dyn Iterator<Item = TopicPartition>,
    now: Instant,
) -> Result<(), GroupError> {
    let group = match machine.group(&identity.group) {
        Some(group) if group.group_type() == GroupType::Share => return Err(GroupError::GroupNotFound),
        Some(group) if group.kafka_members().next().is_some() => group,
        _ => return classic.validate_commit(identity, now),
    };

    let (key, member) = group.kafka_member(&identity.member, identity.instance_id.as_deref())?;
    for partition in partitions {
        if !group.may_commit(key, identity.generation, partition) {
            return Err(stale_epoch_error(member));
        }
    }
    Ok(())
}

/// Checks that a member of a group of the consumer protocol states its current epoch.
pub(super) fn check_epoch(machine: &CoordinatorMachine, identity: &MemberIdentity) -> Result<(), GroupError> {
    let Some(group) = machine.group_of_type(&identity.group, GroupType::Consumer) else { return Ok(()) };
    let (_, member) = group.kafka_member(&identity.member, identity.instance_id.as_deref())?;
    if member.epoch == identity.generation { Ok(()) } else { Err(stale_epoch_error(member)) }
}

pub(super) fn stale_epoch_error(member: &KafkaMember) -> GroupError {
    if member.is_classic() { GroupError::IllegalGeneration } else { GroupError::StaleMemberEpoch }
}
