//! Messages of consumer groups, to and from their coordinators.
//!
//! A coordinator is a Raft group that keeps the members and offsets of consumer groups. A group's generation counts its
//! assignments.

use super::{CommitOffset, GroupClient, Refused};
use crate::types::{Generation, GroupName, MemberId, NodeId, Position, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Requests the coordinator of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
}

/// Response to [`FindGroup`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupFound {
    /// Node that leads the coordinator; absent while the coordinator elects a leader, in which case the client tries
    /// again.
    #[serde(rename = "n", default)]
    pub node: Option<NodeId>,
    /// Address of the coordinator's node for clients, `host:port`.
    #[serde(rename = "a", default)]
    pub address: String,
}

/// How a group distributes its work. Work queues are settings of topics and have no members: a join with kind
/// `Lease` is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum GroupKind {
    /// Partitions are distributed among members, which commit offsets.
    #[default]
    #[serde(rename = "o")]
    Offset,
    /// Single records are leased to workers, as in a work queue.
    #[serde(rename = "l")]
    Lease,
}

/// Joins a consumer group, which is created when it does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Member id that the client had in the group before; when absent, the coordinator assigns a new one.
    #[serde(rename = "m", default)]
    pub member: Option<MemberId>,
    /// Topics to subscribe to.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicName>,
    /// Session timeout, in milliseconds: if the member is silent for this long, its partitions go to other members. 0
    /// selects the node's default (`[groups] session_grace_ms`).
    #[serde(rename = "w", default)]
    pub session_timeout_ms: u32,
    /// How the group distributes its work; fixed when the group is created.
    #[serde(rename = "k", default)]
    pub kind: GroupKind,
    /// Position at which partitions without a committed offset start; fixed when the group is created.
    #[serde(rename = "s", default)]
    pub start: Option<Position>,
}

/// Response to [`Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// Member id that the client uses in its later requests.
    #[serde(rename = "m")]
    pub member: MemberId,
    /// Session timeout in effect, in milliseconds: the requested value, or the node's default.
    #[serde(rename = "w", default)]
    pub session_timeout_ms: u32,
    /// Whether this join created the group.
    #[serde(rename = "n", default)]
    pub created: bool,
    /// Position at which the group starts in partitions without a committed offset.
    #[serde(rename = "s")]
    pub start: Position,
}

/// Keeps a member's session alive, and reports the partitions that it consumes. The response is delayed until the
/// assignment is newer than `generation`, or `wait_ms` passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the member.
    #[serde(rename = "m")]
    pub member: MemberId,
    /// Newest generation that the member knows.
    #[serde(rename = "e", default)]
    pub generation: Generation,
    /// Partitions that the member consumes now, each with the offset up to which its records were delivered.
    #[serde(rename = "o", default)]
    pub owned: Vec<OwnedPartition>,
    /// Longest time for which the coordinator may delay its response, in milliseconds; capped at half the session
    /// timeout.
    #[serde(rename = "w", default)]
    pub wait_ms: u32,
}

/// Partition that a member consumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Offset after the last record that was delivered to this member or, as far as it knows, to an earlier owner of
    /// the partition; 0 while that offset is unknown.
    #[serde(rename = "d", default)]
    pub delivered_offset: u64,
}

/// Response to [`Heartbeat`]: the member's assignment. The member stops consuming partitions that are not in the list
/// *before* it omits them from a heartbeat; only then are they assigned to others. Partitions that it keeps are
/// consumed without interruption.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HeartbeatAnswer {
    /// Generation of this assignment.
    #[serde(rename = "e", default)]
    pub generation: Generation,
    /// Partitions assigned to the member.
    #[serde(rename = "a", default)]
    pub assigned: Vec<AssignedPartition>,
}

/// Partition that is assigned to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Name of the topic.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Committed offset; absent when there is none, in which case the group's start position applies.
    #[serde(rename = "o", default)]
    pub committed: Option<u64>,
    /// Offset after the last record that was delivered to earlier members: records below it are delivered again, and
    /// count as redelivered. It is [`DELIVERED_UNKNOWN`](crate::types::DELIVERED_UNKNOWN) after a member whose session
    /// expired: any record below the present high watermark may have been delivered then.
    #[serde(rename = "d", default)]
    pub delivered_offset: u64,
    /// Number of times that the records from `committed` to `delivered_offset` have been delivered before.
    #[serde(rename = "x", default)]
    pub attempts: u32,
    /// Generation in which the partition was assigned to the member. If this generation is the same as in the previous
    /// assignment, no other member has had the partition, and the member keeps its position. Otherwise the member
    /// restarts at `committed`.
    #[serde(rename = "e", default)]
    pub assigned_generation: Generation,
}

/// Removes a member from its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the member.
    #[serde(rename = "m")]
    pub member: MemberId,
}

/// Commits offsets: all records below them were consumed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the member; absent for a commit by a non-member, which is accepted only while the group has no members.
    #[serde(rename = "m", default)]
    pub member: Option<MemberId>,
    /// Newest generation that the member knows.
    #[serde(rename = "e", default)]
    pub generation: Generation,
    /// Sequence number of the commit, counted by the member from 1. A commit that arrives after a later one is
    /// rejected, so that a late retry moves no offset back. 0 turns this check off.
    #[serde(rename = "n", default)]
    pub sequence: u64,
    /// Offsets to commit.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
}

/// Response to [`Commit`]: the offsets that were rejected; all others are committed.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Committed {
    /// Errors, each with the index of the rejected offset in the request's list.
    #[serde(rename = "x", default)]
    pub errors: Vec<(u32, Refused)>,
}

/// Sets the start offsets of partitions without a committed offset. A member sends this request once it has resolved
/// the group's start position to offsets, and delivers nothing of these partitions before the response: later members
/// start at the same offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the member.
    #[serde(rename = "m")]
    pub member: MemberId,
    /// Newest generation that the member knows.
    #[serde(rename = "e", default)]
    pub generation: Generation,
    /// Start offsets that the member proposes.
    #[serde(rename = "o", default)]
    pub offsets: Vec<StartOffset>,
}

/// Response to [`Start`]: the offsets that are committed now. Partitions that the member does not own are left out.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Started {
    /// Offset at which each partition starts.
    #[serde(rename = "o", default)]
    pub offsets: Vec<StartOffset>,
}

/// Offset at which a group starts in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartOffset {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// First offset that is delivered.
    #[serde(rename = "o", default)]
    pub offset: u64,
}

/// Requests the consumer groups whose coordinators are led by the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListGroups {}

/// Response to [`ListGroups`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupList {
    /// Summaries of the groups that the responding node coordinates.
    #[serde(rename = "g", default)]
    pub groups: Vec<GroupSummary>,
    /// Numbers (from 1) of the coordinators that have a replica on the responding node but no reachable leader; their
    /// groups are missing from `groups`.
    #[serde(rename = "m", default)]
    pub unavailable_coordinators: Vec<u64>,
}

/// Summary of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSummary {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// How the group distributes its work.
    #[serde(rename = "k", default)]
    pub kind: GroupKind,
    /// Current number of members of the group.
    #[serde(rename = "m", default)]
    pub members: u32,
    /// Generation of the group's newest assignment.
    #[serde(rename = "e", default)]
    pub generation: Generation,
}

/// Requests the description of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
}

/// Response to [`DescribeGroup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDescription {
    /// How the group distributes its work.
    #[serde(rename = "k", default)]
    pub kind: GroupKind,
    /// Position at which the group starts in partitions without a committed offset.
    #[serde(rename = "s")]
    pub start: Position,
    /// Generation of the group's newest assignment.
    #[serde(rename = "e", default)]
    pub generation: Generation,
    /// Members with the topics that they subscribe to.
    #[serde(rename = "m", default)]
    pub members: Vec<(MemberId, Vec<TopicName>)>,
    /// Committed offset and assigned member of each of the group's partitions.
    #[serde(rename = "p", default)]
    pub partitions: Vec<GroupPartition>,
    /// Position from which lag counts in partitions without a committed offset; absent when that is `start`. Kafka
    /// clients choose their start themselves, so the lag of their groups counts from the earliest record.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub uncommitted_start: Option<Position>,
    /// Clients of those members that speak Kafka's protocol.
    #[serde(rename = "c", default, skip_serializing_if = "Vec::is_empty")]
    pub kafka_members: Vec<KafkaMember>,
    /// Clients of the self-assigning members, each with the one id under which `members` lists it. Such a client is the
    /// member of a partition while it holds that partition's lock.
    #[serde(rename = "l", default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<(MemberId, GroupClient)>,
}

/// Client of a consumer group's member that speaks Kafka's protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KafkaMember {
    /// Id of the member, with `_` for each character that a native member id cannot have.
    #[serde(rename = "m")]
    pub member: MemberId,
    /// Name that the client gives itself (`client.id`).
    #[serde(rename = "c", default)]
    pub client_id: String,
    /// Address from which the client joined, without the port.
    #[serde(rename = "h", default)]
    pub host: String,
}

impl KafkaMember {
    #[doc(hidden)]
    pub fn new(member: MemberId, client_id: String, host: String) -> Self {
        Self { member, client_id, host }
    }
}

/// Offset and member of a consumer group in one partition. Clients compute the lag with the high watermark from
/// [`ListOffsets`](super::ListOffsets).
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Name of the topic; empty when it was deleted.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Committed offset; absent when there is none.
    #[serde(rename = "o", default)]
    pub committed: Option<u64>,
    /// Member that the partition is assigned to.
    #[serde(rename = "m", default)]
    pub member: Option<MemberId>,
    /// Age of the oldest record that the group has not committed, in milliseconds, as of the coordinator's last sample
    /// of the high watermark; absent when it has none yet.
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Free text that the client has stored with the committed offset.
    #[serde(rename = "d", default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
}

/// Moves the committed offsets of a consumer group without members. The client resolves positions to offsets first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Offsets that replace the committed ones.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
}

/// Deletes a consumer group without members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
}

/// Deletes committed offsets of a consumer group without members: in these partitions the group starts as if it had
/// never read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteOffsets {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Partitions whose offsets are deleted, as topic id and partition number.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
}
