//! Requests and responses of Kafka's classic group protocol.

use crate::consumer_group::{
    handle::{GroupOffsets, ResponseSlot},
    machine::GroupType,
};
use bytes::{Buf as _, BufMut, Bytes};
use highwater_protocol::{
    api::{self, Refused},
    limits,
    types::{GroupName, TopicName, TopicPartition},
};
use std::{collections::BTreeSet, time::Duration};

/// Kafka's protocol type of the members whose subscriptions and assignments name partitions.
pub const CONSUMER_PROTOCOL_TYPE: &str = "consumer";
/// Limit on the assignment protocols in a join. Real clients name a few; the limit bounds the cost of comparing
/// members' lists.
const PROTOCOLS_MAX: usize = 32;

/// The channel for the response to a member's request. The outer error is the coordinator's rejection, the inner one a
/// protocol error.
pub(in crate::consumer_group) type Responder<T> = ResponseSlot<Result<T, GroupError>>;

/// A request to a coordinator's replica on this node.
#[derive(Debug)]
pub(in crate::consumer_group) enum Request {
    Join(JoinRequest, Responder<JoinResponse>),
    Sync(SyncRequest, Responder<SyncResponse>),
    Heartbeat(MemberIdentity, Responder<()>),
    Leave(GroupName, Vec<(String, Option<String>)>, ResponseSlot<Vec<Result<(), GroupError>>>),
    Commit(MemberIdentity, Vec<api::CommitOffset>, Responder<api::Committed>),
    /// Deletes committed offsets; allowed whenever the sender may commit.
    DeleteOffsets(MemberIdentity, Vec<TopicPartition>, Responder<api::Committed>),
    /// Stores the options of an existing group.
    SetOptions(GroupName, super::KafkaOptions, ResponseSlot<api::Done>),
    /// Requests all committed offsets of a group.
    FetchOffsets(GroupName, ResponseSlot<GroupOffsets>),
    Describe(GroupName, ResponseSlot<Option<GroupDescription>>),
    ListGroups(ResponseSlot<Vec<GroupOverview>>),
}

impl Request {
    /// Fails the request with `error`, without carrying it out.
    pub(in crate::consumer_group) fn reject(self, error: Refused) {
        match self {
            Self::Join(_, responder) => responder.respond(Err(error)),
            Self::Sync(_, responder) => responder.respond(Err(error)),
            Self::Heartbeat(_, responder) => responder.respond(Err(error)),
            Self::Leave(_, _, responder) => responder.respond(Err(error)),
            Self::Commit(_, _, responder) | Self::DeleteOffsets(_, _, responder) => responder.respond(Err(error)),
            Self::SetOptions(_, _, responder) => responder.respond(Err(error)),
            Self::FetchOffsets(_, responder) => responder.respond(Err(error)),
            Self::Describe(_, responder) => responder.respond(Err(error)),
            Self::ListGroups(responder) => responder.respond(Err(error)),
        }
    }
}

/// An error of Kafka's group protocols.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupError {
    /// The member must rejoin with this id.
    MemberIdRequired(String),
    /// The group does not know the member (any more).
    UnknownMember,
    /// The request names a generation other than the group's current one.
    IllegalGeneration,
    /// The group is rebalancing: the member must join again.
    RebalanceInProgress,
    /// The members have no assignment protocol in common, or the group has members that speak Highwater's native
    /// protocol.
    InconsistentProtocol,
    /// Another member has taken over this static member's instance id.
    FencedInstance,
    /// The session timeout is too short or too long.
    InvalidSessionTimeout,
    /// The group or its coordinator has no capacity for more members or assignments.
    CapacityExceeded,
    /// The group does not exist, or has another type than the request needs.
    GroupNotFound,
    /// A heartbeat names an epoch that the member does not have: it must give up its partitions and rejoin.
    FencedMemberEpoch,
    /// A request about offsets names an earlier epoch: the member may retry with its current one.
    StaleMemberEpoch,
    /// A member with the same instance id has not left.
    UnreleasedInstance,
    /// A subscription's regular expression is invalid, for this reason.
    InvalidPattern(String),
}

/// A request to join a group, or to rebalance it.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The consumer group.
    pub group: GroupName,
    /// The member's id; empty when it has none.
    pub member: String,
    /// An unused member id, which the member gets if it has none.
    pub new_member_id: String,
    /// The instance id of a static member, which survives restarts.
    pub instance_id: Option<String>,
    /// The id that the Kafka client gives itself (`client.id`).
    pub client_id: String,
    /// The client's host.
    pub client_host: String,
    /// The session timeout.
    pub session_timeout: Duration,
    /// The time that the member may take to rejoin in a rebalance.
    pub rebalance_timeout: Duration,
    /// The protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The supported assignment protocols in order of preference, each with the member's metadata.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether a new member must repeat its join with the id it is given (KIP-394), so that a lost reply leaves no
    /// phantom member.
    pub requires_member_id: bool,
    /// Whether the client, if it is the group's leader, can be told to skip computing an assignment because the group
    /// has one (KIP-814).
    pub can_skip_assignment: bool,
}

impl JoinRequest {
    /// Checks the rules that do not depend on the group.
    pub(in crate::consumer_group) fn validate(&self) -> Result<(), GroupError> {
        let session_ms = u64::try_from(self.session_timeout.as_millis()).unwrap_or(u64::MAX);
        if !(limits::SESSION_GRACE_MS_MIN..=limits::SESSION_GRACE_MS_MAX).contains(&session_ms) {
            return Err(GroupError::InvalidSessionTimeout);
        }
        if self.protocol_type.is_empty() || self.protocols.len() > PROTOCOLS_MAX {
            return Err(GroupError::InconsistentProtocol);
        }
        Ok(())
    }

    pub(super) fn size_bytes(&self) -> usize {
        let id_bytes =
            self.new_member_id.len() + self.client_id.len() + self.instance_id.as_ref().map_or(0, String::len);
        id_bytes + self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
    }
}

/// The response to a join: the generation as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinResponse {
    /// The generation's number.
    pub generation: i32,
    /// The protocol type.
    pub protocol_type: String,
    /// The chosen assignment protocol.
    pub protocol: String,
    /// The id of the group's leader: the member that assigns partitions.
    pub leader: String,
    /// The member's id.
    pub member: String,
    /// Each member's id, instance id and protocol metadata if the response goes to the group's leader; otherwise empty.
    pub members: Vec<(String, Option<String>, Bytes)>,
    /// Whether the leader can skip assigning, because nothing has changed.
    pub skip_assignment: bool,
}

/// The identity that a member states in a request.
#[derive(Clone, Debug)]
pub struct MemberIdentity {
    /// The consumer group.
    pub group: GroupName,
    /// The member's id.
    pub member: String,
    /// The instance id of a static member.
    pub instance_id: Option<String>,
    /// The generation that the member knows; −1 if it knows none.
    pub generation: i32,
}

impl MemberIdentity {
    /// Whether the client names neither a member nor a generation.
    pub(in crate::consumer_group) fn is_non_member(&self) -> bool {
        self.generation < 0 && self.member.is_empty() && self.instance_id.is_none()
    }
}

/// A member's request for its assignment; the group leader's request carries the assignments of all members.
#[derive(Clone, Debug)]
pub struct SyncRequest {
    /// The requesting member.
    pub identity: MemberIdentity,
    /// The protocol type that the member expects.
    pub protocol_type: Option<String>,
    /// The assignment protocol that the member expects.
    pub protocol: Option<String>,
    /// The assignments by member id; only the group's leader sends any.
    pub assignments: Vec<(String, Bytes)>,
}

/// The response to a sync: the member's assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncResponse {
    /// The protocol type.
    pub protocol_type: String,
    /// The assignment protocol.
    pub protocol: String,
    /// The member's assignment, as the leader encoded it.
    pub assignment: Bytes,
}

/// The description of a group and its members, as Kafka's `DescribeGroups` returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    /// The group's state, by Kafka's name for it.
    pub state: &'static str,
    /// The protocol type.
    pub protocol_type: String,
    /// The assignment protocol.
    pub protocol: String,
    /// The group's members.
    pub members: Vec<MemberDescription>,
}

/// A member of a [`GroupDescription`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberDescription {
    /// The member's id.
    pub id: String,
    /// The instance id of a static member.
    pub instance_id: Option<String>,
    /// The id that the member's Kafka client gives itself (`client.id`).
    pub client_id: String,
    /// The client's host.
    pub client_host: String,
    /// The member's metadata for the chosen assignment protocol; for a consumer, its subscription.
    pub metadata: Bytes,
    /// The member's assignment, as the group's leader encoded it.
    pub assignment: Bytes,
}

/// An entry in a listing of groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupOverview {
    /// The group's Kafka id, if it cannot be derived from the group's name.
    pub id: Option<String>,
    /// The consumer group.
    pub group: GroupName,
    /// The group's state, by Kafka's name for it.
    pub state: &'static str,
    /// The protocol type.
    pub protocol_type: String,
    /// The group's type.
    pub group_type: GroupType,
    /// The current number of members.
    pub member_count: usize,
}

/// Parses the subscribed topics from a consumer's protocol metadata, where every version has them first. Returns `None`
/// for metadata of another shape, which is not an error: only the members need to understand their metadata.
pub fn parse_subscription(metadata: &[u8]) -> Option<Vec<&str>> {
    let mut rest = metadata.get(VERSION_BYTES..)?;
    (0..rest.try_get_i32().ok()?).map(|_| take_string(&mut rest)).collect()
}

/// Parses the partitions by topic from a consumer's assignment, where every version has them first. Returns `None` for
/// an assignment of another shape.
pub fn parse_assignment(assignment: &[u8]) -> Option<Vec<(&str, Vec<u32>)>> {
    take_partitions(&mut assignment.get(VERSION_BYTES..)?)
}

/// Whether a consumer's assignment has data of its assignor beside the partitions; `None` if it cannot be parsed.
pub(in crate::consumer_group) fn has_user_data(assignment: &[u8]) -> Option<bool> {
    let mut rest = assignment.get(VERSION_BYTES..)?;
    take_partitions(&mut rest)?;
    Some(rest.try_get_i32().is_ok_and(|len| len > 0))
}

/// Parses the partitions that a consumer keeps during a rebalance from its subscription, which has them from version 1.
pub(in crate::consumer_group) fn parse_owned_partitions(metadata: &[u8]) -> Option<Vec<(&str, Vec<u32>)>> {
    let mut rest = metadata.get(VERSION_BYTES..)?;
    (0..rest.try_get_i32().ok()?).try_for_each(|_| take_string(&mut rest).map(drop))?;
    let user_data_bytes = usize::try_from(rest.try_get_i32().ok()?).unwrap_or(0);
    take_partitions(&mut rest.get(user_data_bytes..)?)
}

/// Encodes a consumer's assignment in version 0, which every consumer reads.
pub(in crate::consumer_group) fn encode_assignment(topics: &[(&str, Vec<u32>)]) -> Bytes {
    let mut out = vec![0; VERSION_BYTES];
    out.put_uint(topics.len() as u64, 4);
    for (name, partitions) in topics {
        out.put_uint(name.len() as u64, 2);
        out.put_slice(name.as_bytes());
        out.put_uint(partitions.len() as u64, 4);
        partitions.iter().for_each(|partition| out.put_u32(*partition));
    }
    // No user data.
    out.put_i32(-1);
    out.into()
}

/// Encodes a consumer's subscription in version 0.
pub(in crate::consumer_group) fn encode_subscription(topics: &BTreeSet<TopicName>) -> Bytes {
    let mut out = vec![0; VERSION_BYTES];
    out.put_uint(topics.len() as u64, 4);
    for name in topics.iter().map(TopicName::as_str) {
        out.put_uint(name.len() as u64, 2);
        out.put_slice(name.as_bytes());
    }
    // No user data.
    out.put_i32(-1);
    out.into()
}

fn take_partitions<'a>(input: &mut &'a [u8]) -> Option<Vec<(&'a str, Vec<u32>)>> {
    let mut topics = Vec::new();
    for _ in 0..input.try_get_i32().ok()? {
        let name = take_string(input)?;
        let partitions = (0..input.try_get_i32().ok()?).map(|_| u32::try_from(input.try_get_i32().ok()?).ok());
        topics.push((name, partitions.collect::<Option<_>>()?));
    }
    Some(topics)
}

/// Length of the version number that subscriptions and assignments start with.
const VERSION_BYTES: usize = 2;

fn take_string<'a>(input: &mut &'a [u8]) -> Option<&'a str> {
    let len = usize::from(input.try_get_u16().ok()?);
    std::str::from_utf8(input.split_off(..len)?).ok()
}
