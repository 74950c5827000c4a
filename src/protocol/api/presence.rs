//! Messages of self-assigning members of consumer groups, such as RocketMQ's consumers.
//!
//! The coordinator assigns no partitions to such members. It tells each client which clients are present, and the
//! client computes its own share. A client has one member for each of its connections to a gateway, and is present
//! while any of them is.

use super::CommitOffset;
use crate::types::{GroupName, MemberId, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Feature level from which consumer groups can have self-assigning members, locks and settings.
pub const SELF_ASSIGNMENT_SINCE: u32 = 3;

/// Adds a self-assigning member to a consumer group, which is created when it does not exist. The member then sends
/// [`Heartbeat`](super::Heartbeat) and [`Leave`](super::Leave) like any other. Its generation rises when a client
/// arrives, departs or releases a lock, or offsets are reset. One member of each client gets the offsets of a reset as
/// its assignment, with the generation of that reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterMember {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the member, which the sender chooses.
    #[serde(rename = "m")]
    pub member: MemberId,
    /// Client that the member stands for.
    #[serde(rename = "c")]
    pub client: GroupClient,
    /// Topics that the client subscribes to.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicName>,
}

/// Client of a self-assigning member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct GroupClient {
    /// Id that the client gives itself.
    #[serde(rename = "i", default)]
    pub id: String,
    /// Address from which the client connected.
    #[serde(rename = "a", default)]
    pub address: String,
    /// Free text that the client's gateway stores with the member.
    #[serde(rename = "d", default)]
    pub details: String,
}

/// Requests the settings of a consumer group, and optionally its clients or some of its offsets. The response is never
/// stale. A group that does not exist has none of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Whether to list the clients of the self-assigning members.
    #[serde(rename = "c", default)]
    pub with_clients: bool,
    /// Partitions whose committed offsets are requested, as topic id and partition number.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicId, u32)>,
}

/// Response to [`ReadGroup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRead {
    /// Settings from the last [`ConfigureGroup`].
    #[serde(rename = "s", default)]
    pub settings: String,
    /// Ids of the clients that are present, sorted, each once.
    #[serde(rename = "c", default)]
    pub clients: Vec<String>,
    /// Committed offset of each requested partition; absent when there is none.
    #[serde(rename = "o", default)]
    pub offsets: Vec<Option<u64>>,
}

/// Replaces the settings of a consumer group, which is created when it does not exist. A group with settings does not
/// expire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigureGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Free text that only gateways interpret. Empty text removes the settings, and creates no group.
    #[serde(rename = "s", default)]
    pub settings: String,
}

/// Commits offsets, whichever client consumes their partitions; they may go backwards. Rejected while the group has
/// members that are not self-assigning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitUnfenced {
    /// Name of the consumer group, which is created when it does not exist.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Offsets to commit.
    #[serde(rename = "o", default)]
    pub offsets: Vec<CommitOffset>,
    /// Whether the group's clients must move to these offsets.
    #[serde(rename = "r", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reset: bool,
}

/// Acquires or renews a client's locks on those of the partitions that no other client of the group has locked. A lock
/// lasts at least 60 seconds from the time at which the request was sent, even if the client leaves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPartitions {
    /// Name of the consumer group, which is created when it does not exist.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the client.
    #[serde(rename = "c", default)]
    pub client: String,
    /// Partitions, as topic name and partition number. They need not exist yet.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicName, u32)>,
}

/// Response to [`LockPartitions`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionsLocked {
    /// Whether the client now holds the lock, for each requested partition.
    #[serde(rename = "l", default)]
    pub is_locked: Vec<bool>,
    /// Number of this grant, higher than that of every earlier one in the group.
    #[serde(rename = "n", default)]
    pub grant: u64,
}

/// Releases a client's locks on partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockPartitions {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// Id of the client.
    #[serde(rename = "c", default)]
    pub client: String,
    /// Partitions, as topic name and partition number.
    #[serde(rename = "p", default)]
    pub partitions: Vec<(TopicName, u32)>,
    /// Newest grant that the sender knows. Locks of later grants stay, so that a late retry releases none of them.
    #[serde(rename = "n", default)]
    pub grant: u64,
}
