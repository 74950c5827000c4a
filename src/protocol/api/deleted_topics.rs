//! Messages about deleted topics that are in their grace period.

use crate::types::{TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Requests the deleted topics that the caller may describe.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ListDeletedTopics {}

/// The deleted topics that can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeletedTopicList {
    /// The topics, in the order of their deletion. Several may have had the same name.
    #[serde(rename = "t", default)]
    pub topics: Vec<DeletedTopic>,
    /// What prevents or shortens grace periods at present.
    #[serde(rename = "w", default)]
    pub warnings: Vec<String>,
    /// The latest topics that the cluster has purged, although their deadline has not passed; each with the reason.
    #[serde(rename = "p", default)]
    pub purged_early: Vec<(TopicName, String)>,
}

/// A deleted topic in its grace period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeletedTopic {
    /// Name that the topic had.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id of the topic.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// Number of partitions.
    #[serde(rename = "p", default)]
    pub partitions: u32,
    /// Start of the grace period, in milliseconds since 1970; absent until a node's clock is trusted.
    #[serde(rename = "d", default)]
    pub deleted_at_ms: Option<u64>,
    /// End of the grace period, in milliseconds since 1970; absent until it has started.
    #[serde(rename = "e", default)]
    pub deadline_ms: Option<u64>,
}

impl DeletedTopic {
    #[doc(hidden)]
    pub fn new(name: TopicName, id: TopicId) -> Self {
        Self { name, id, partitions: 0, deleted_at_ms: None, deadline_ms: None }
    }
}

/// Brings back a deleted topic with its records, work queues, schedules and committed offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndeleteTopic {
    /// Name that the topic had.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id of the topic, which makes the request safe to repeat. Required if several deleted topics had the name.
    #[serde(rename = "i", default)]
    pub id: Option<TopicId>,
    /// Name that the topic gets.
    #[serde(rename = "a")]
    pub new_name: TopicName,
}

/// Deletes a topic without a grace period, or ends the grace period of a deleted one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeTopic {
    /// Name that the topic has, or had.
    #[serde(rename = "n")]
    pub name: TopicName,
    /// Id that the topic must have. Required if several deleted topics had the name.
    #[serde(rename = "i", default)]
    pub id: Option<TopicId>,
    /// Whether the topic is a deleted one. The request then never affects a topic that exists.
    #[serde(rename = "d", default)]
    pub is_deleted: bool,
}
