//! The deleted topics that are in their *grace period*, in which they can be undeleted.
//!
//! **Invariants**
//! * Such a topic is absent from [`Metadata::topics`] and from the nodes' loads, so it has no name, limit or quota.
//! * Its Raft groups stay in [`Metadata::groups`], so their replicas are replaced and moved like any others.

use super::{GroupPurpose, Metadata, Placement, ReplicaState, Topic};
use crate::transaction::machine::Marker;
use highwater_protocol::types::{NodeId, TopicId, TopicName, TopicPartition};
use highwater_raft::GroupId;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of early purges that are remembered.
pub(super) const EARLY_PURGES_MAX: usize = 100;

/// A deleted topic, with the schedules that were deleted with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The name that the topic had.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// The topic.
    #[serde(rename = "t")]
    pub topic: Topic,
    /// The topics of its scheduled records and of its half messages.
    #[serde(rename = "s", default)]
    pub schedules: Vec<(TopicName, Topic)>,
    /// The metadata version at the deletion, which orders deletions.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// The start of the grace period by a trusted clock, in milliseconds since 1970.
    #[serde(rename = "a", default)]
    pub started_ms: Option<u64>,
    /// The length of the grace period, in milliseconds.
    #[serde(rename = "g", default)]
    pub grace_ms: u64,
    /// The outcomes of transactions that were open at the deletion. The partitions get them before the topic returns.
    #[serde(rename = "m", default)]
    pub markers: Vec<(Marker, Vec<TopicPartition>)>,
}

impl Deletion {
    /// Returns the end of the grace period, in milliseconds since 1970.
    pub fn deadline_ms(&self) -> Option<u64> {
        Some(self.started_ms?.saturating_add(self.grace_ms))
    }

    /// Iterates over the topic and its schedules.
    pub fn topics(&self) -> impl Iterator<Item = (&TopicName, &Topic)> {
        [(&self.name, &self.topic)].into_iter().chain(self.schedules.iter().map(|(name, topic)| (name, topic)))
    }

    /// Iterates over the Raft groups of all their partitions.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.topics().flat_map(|(_, topic)| topic.partitions.iter().copied())
    }
}

/// Why a grace period ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PurgeCause {
    /// A client has requested it.
    #[serde(rename = "r")]
    Request,
    /// The deadline is no later than this trusted time, in milliseconds since 1970.
    #[serde(rename = "e")]
    Expiry(u64),
    /// A node needs the disk space.
    #[serde(rename = "d")]
    DiskSpace(NodeId),
    /// A node has too many replicas or deleted topics.
    #[serde(rename = "c")]
    Capacity(NodeId),
    /// A node is being removed, and the topic lacks the majority to move away.
    #[serde(rename = "n")]
    NodeRemoval(NodeId),
}

impl PurgeCause {
    /// Whether the cluster ends the grace period before its deadline.
    pub fn is_early(self) -> bool {
        !matches!(self, Self::Request | Self::Expiry(_))
    }
}

impl fmt::Display for PurgeCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request => f.write_str("a client requested it"),
            Self::Expiry(_) => f.write_str("its grace period ended"),
            Self::DiskSpace(node) => write!(f, "node {node} was low on disk space"),
            Self::Capacity(node) => write!(f, "node {node} reached its limit of replicas or of deleted topics"),
            Self::NodeRemoval(node) => write!(f, "it had no majority when node {node} was removed"),
        }
    }
}

/// The record of a topic that the cluster has purged before its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyPurge {
    /// The name that the topic had.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// The deadline that it had.
    #[serde(rename = "d", default)]
    pub deadline_ms: Option<u64>,
    /// The reason.
    #[serde(rename = "c")]
    pub cause: PurgeCause,
}

/// All deleted topics in their grace period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedTopics {
    /// The deletions, by the id of the topic that each has named.
    #[serde(rename = "t", default)]
    pub(super) deletions: OrdMap<TopicId, Deletion>,
    /// The latest early purges, oldest first.
    #[serde(rename = "p", default)]
    pub early_purges: Vec<EarlyPurge>,
    /// The key in `deletions` of each topic and schedule; derived.
    #[serde(skip)]
    pub(super) keys: OrdMap<TopicId, TopicId>,
}

impl DeletedTopics {
    pub(super) fn is_unused(&self) -> bool {
        self.deletions.is_empty() && self.early_purges.is_empty()
    }

    /// Iterates over the deletions.
    pub fn iter(&self) -> impl Iterator<Item = &Deletion> {
        self.deletions.values()
    }

    /// Returns the deletion that includes a topic or schedule.
    pub fn get(&self, topic: TopicId) -> Option<&Deletion> {
        self.deletions.get(self.keys.get(&topic)?)
    }

    /// Returns the Raft group of a deleted partition.
    pub fn group_of(&self, partition: TopicPartition) -> Option<GroupId> {
        self.find(partition.topic)?.1.partitions.get(partition.partition as usize).copied()
    }

    fn find(&self, id: TopicId) -> Option<(&TopicName, &Topic)> {
        self.get(id)?.topics().find(|(_, topic)| topic.id == id)
    }

    pub(super) fn insert(&mut self, deletion: Deletion) {
        self.keys.extend(deletion.topics().map(|(_, topic)| (topic.id, deletion.topic.id)));
        self.deletions.insert(deletion.topic.id, deletion);
    }

    pub(super) fn remove(&mut self, deletion: &Deletion) {
        self.deletions.remove(&deletion.topic.id);
        for (_, topic) in deletion.topics() {
            self.keys.remove(&topic.id);
        }
    }
}

impl Metadata {
    /// Whether a topic is deleted, but in its grace period. [`Metadata::topic`] does not find it.
    pub fn is_recoverable(&self, topic: TopicId) -> bool {
        self.deleted.keys.contains_key(&topic)
    }

    /// Whether a Raft group is a partition of such a topic.
    pub fn is_deleted(&self, purpose: GroupPurpose) -> bool {
        matches!(purpose, GroupPurpose::Partition(partition) if self.is_recoverable(partition.topic))
    }

    /// Whether a Raft group counts for the cluster's health. That of a deleted topic does only while a replica is being
    /// rebuilt, so that an operator waits before replacing the next disk.
    pub fn affects_health(&self, placement: &Placement) -> bool {
        let is_rebuilding =
            || !placement.is_offline() && placement.replicas.iter().any(|replica| replica.state != ReplicaState::Voter);
        !self.is_deleted(placement.purpose) || is_rebuilding()
    }

    /// Returns a topic's name for reports. That of a deleted one, such as `orders.deleted-5f3a09c1`, has the start of
    /// its id, since another topic may have its name.
    pub fn label_of(&self, topic: TopicId) -> Option<TopicName> {
        match self.deleted.find(topic) {
            Some((name, _)) => format!("{:.200}.deleted-{:.8}", name.as_str(), topic.to_string()).parse().ok(),
            None => self.name_of(topic).cloned(),
        }
    }
}
