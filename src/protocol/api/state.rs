//! The messages that export and import a cluster's state; see [`crate::copy`].

pub use crate::types::state::{ClusterState, CommitOffset, GroupConfig, GroupState, TopicState};

use super::TopicMetadata;
use crate::types::{AppendTimes, GroupName, Position, TopicId, TopicName};
use serde::{Deserialize, Serialize};

/// Requests the state of the cluster and of its topics, without the security state.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExportCluster {
    /// Names of the topics; all topics when absent.
    #[serde(rename = "t", default)]
    pub topics: Option<Vec<TopicName>>,
}

/// Response to [`ExportCluster`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExportedCluster {
    /// Version of the metadata.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Feature level of the cluster.
    #[serde(rename = "l", default)]
    pub feature_level: u32,
    /// The state, as far as the client may see it.
    #[serde(rename = "s", default)]
    pub state: ClusterState,
}

impl From<TopicMetadata> for TopicState {
    fn from(TopicMetadata { name, id, replication_factor, settings, partitions }: TopicMetadata) -> Self {
        let partitions = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        Self { name, id, partitions, replication_factor, settings, creator: None, is_tiered: false }
    }
}

/// Requests the state of a consumer group, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
}

/// Gives a consumer group the start position and the config of its original. The response is an error if the group keeps
/// its own, as one does that reads other topics than restored and mirrored ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportGroup {
    /// Name of the consumer group.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The start position. With one, the group is created if it does not exist.
    #[serde(rename = "s", default)]
    pub start: Option<Position>,
    /// The config; absent to leave it unchanged.
    #[serde(rename = "c", default)]
    pub config: Option<GroupConfig>,
    /// Whether to replace what the group has already, as a mirror does.
    #[serde(rename = "r", default)]
    pub replaces: bool,
}

/// Gives a restored partition the age of its records. The frame's body, if any, is the state of its work queues, as
/// `CompareMirror` returns it. That of a schedule is ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportPartition {
    /// Id of the topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// Number of the partition.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// The times at which the records were first appended.
    #[serde(rename = "a", default)]
    pub append_times: AppendTimes,
}
