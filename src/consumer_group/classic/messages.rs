//! Requests and responses of Kafka's classic group protocol.

use crate::{
    api::{self, Refused},
    consumer_group::handle::{AnswerSlot, CommittedOffset},
    types::{GroupName, TopicPartition},
};
use bytes::Bytes;
use std::time::Duration;

/// The channel for the response to a member's request. The outer error is the coordinator's rejection, the inner one a
/// protocol error.
pub(in crate::consumer_group) type Reply<T> = AnswerSlot<Result<T, Wrong>>;

/// A request to a coordinator's replica on this node.
#[derive(Debug)]
pub(in crate::consumer_group) enum Request {
    Join(Join, Reply<Joined>),
    Sync(Sync, Reply<Synced>),
    Heartbeat(Who, Reply<()>),
    Leave(GroupName, Vec<(String, Option<String>)>, AnswerSlot<Vec<Result<(), Wrong>>>),
    Commit(Who, Vec<api::CommitOffset>, Reply<api::Committed>),
    /// Deletes committed offsets; allowed whenever the sender may commit.
    Uncommit(Who, Vec<TopicPartition>, Reply<api::Committed>),
    /// Requests all committed offsets of a group.
    Offsets(GroupName, AnswerSlot<Vec<CommittedOffset>>),
    Describe(GroupName, AnswerSlot<Option<Description>>),
    Overview(AnswerSlot<Vec<Overview>>),
}

impl Request {
    /// Fails the request with `error`, without carrying it out.
    pub(in crate::consumer_group) fn refuse(self, why: &Refused) {
        match self {
            Self::Join(_, reply) => reply.answer(Err(why.clone())),
            Self::Sync(_, reply) => reply.answer(Err(why.clone())),
            Self::Heartbeat(_, reply) => reply.answer(Err(why.clone())),
            Self::Leave(_, _, reply) => reply.answer(Err(why.clone())),
            Self::Commit(_, _, reply) | Self::Uncommit(_, _, reply) => reply.answer(Err(why.clone())),
            Self::Offsets(_, reply) => reply.answer(Err(why.clone())),
            Self::Describe(_, reply) => reply.answer(Err(why.clone())),
            Self::Overview(reply) => reply.answer(Err(why.clone())),
        }
    }
}

/// An error of the classic group protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wrong {
    /// The member must rejoin with this id.
    MemberIdRequired(String),
    /// The group does not know the member (any more).
    UnknownMember,
    /// The request names a generation other than the group's current one.
    IllegalGeneration,
    /// The group is rebalancing: the member must join again.
    Rebalancing,
    /// The members have no assignment protocol in common, or the group has members that speak Highwater's native
    /// protocol.
    InconsistentProtocol,
    /// Another member has taken over this static member's instance id.
    FencedInstance,
    /// The session timeout is too short or too long.
    SessionTimeout,
    /// The group or its coordinator has no capacity for more members or assignments.
    Full,
}

/// A request to join a group, or to rebalance it.
#[derive(Clone, Debug)]
pub struct Join {
    /// The consumer group.
    pub group: GroupName,
    /// The member's id; empty when it has none.
    pub member: String,
    /// An unused member id, which the member gets if it has none.
    pub fresh: String,
    /// The instance id of a static member, which survives restarts.
    pub instance: Option<String>,
    /// The id that the Kafka client gives itself (`client.id`).
    pub client: String,
    /// The client's host.
    pub host: String,
    /// The session timeout.
    pub session: Duration,
    /// The time that the member may take to rejoin in a rebalance.
    pub rebalance: Duration,
    /// The protocol type, such as `consumer`.
    pub kind: String,
    /// The supported assignment protocols in order of preference, each with the member's metadata.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether a new member must repeat its join with the id it is given (KIP-394), so that a lost reply leaves no
    /// phantom member.
    pub is_asked_twice: bool,
    /// Whether the client, if it is the group's leader, can be told to skip computing an assignment because the group
    /// has one (KIP-814).
    pub may_skip: bool,
}

impl Join {
    pub(super) fn bytes(&self) -> usize {
        let named = self.fresh.len() + self.client.len() + self.instance.as_ref().map_or(0, String::len);
        named + self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
    }
}

/// The response to a join: the generation as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    /// The generation's number.
    pub generation: i32,
    /// The protocol type.
    pub kind: String,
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
pub struct Who {
    /// The consumer group.
    pub group: GroupName,
    /// The member's id.
    pub member: String,
    /// The instance id of a static member.
    pub instance: Option<String>,
    /// The generation that the member knows; −1 if it knows none.
    pub generation: i32,
}

/// A member's request for its assignment; the group leader's request carries the assignments of all members.
#[derive(Clone, Debug)]
pub struct Sync {
    /// The requesting member.
    pub who: Who,
    /// The protocol type that the member expects.
    pub kind: Option<String>,
    /// The assignment protocol that the member expects.
    pub protocol: Option<String>,
    /// The assignments by member id; only the group's leader sends any.
    pub assignments: Vec<(String, Bytes)>,
}

/// The response to a sync: the member's assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Synced {
    /// The protocol type.
    pub kind: String,
    /// The assignment protocol.
    pub protocol: String,
    /// The member's assignment, as the leader encoded it.
    pub assignment: Bytes,
}

/// The description of a group and its members, as Kafka's `DescribeGroups` returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The group's state, by Kafka's name for it.
    pub state: &'static str,
    /// The protocol type.
    pub kind: String,
    /// The assignment protocol.
    pub protocol: String,
    /// The group's members.
    pub members: Vec<Member>,
}

/// A member of a [`Description`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub id: String,
    /// The instance id of a static member.
    pub instance: Option<String>,
    /// The id that the member's Kafka client gives itself (`client.id`).
    pub client: String,
    /// The client's host.
    pub host: String,
    /// The member's metadata for the chosen assignment protocol; for a consumer, its subscription.
    pub metadata: Bytes,
    /// The member's assignment, as the group's leader encoded it.
    pub assignment: Bytes,
}

/// An entry in a listing of groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overview {
    /// The consumer group.
    pub group: GroupName,
    /// The group's state, by Kafka's name for it.
    pub state: &'static str,
    /// The protocol type.
    pub kind: String,
    /// The current number of members.
    pub members: usize,
}

/// Parses the subscribed topics from a consumer's protocol metadata, where every version has them first. Returns `None`
/// for metadata of another shape, which is not an error: only the members need to understand their metadata.
pub fn subscribed(metadata: &[u8]) -> Option<Vec<&str>> {
    let (_version, rest) = metadata.split_first_chunk::<2>()?;
    let (count, mut rest) = rest.split_first_chunk::<4>()?;
    let mut topics = Vec::new();
    for _ in 0..i32::from_be_bytes(*count) {
        let (len, after) = rest.split_first_chunk::<2>()?;
        let (name, after) = after.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
        topics.push(std::str::from_utf8(name).ok()?);
        rest = after;
    }
    Some(topics)
}
