//! Administrative operations in a history.

use super::{MembershipChange, Partition};
use serde::{Deserialize, Serialize};

/// A change that an administrator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Operation {
    /// Create a topic.
    Create {
        /// The topic's name.
        topic: String,
        /// The requested number of partitions.
        partitions: u32,
    },
    /// Add partitions to a topic, or change its settings.
    Alter {
        /// The topic's name.
        topic: String,
        /// The requested number of partitions; 0: unchanged.
        partitions: u32,
    },
    /// Delete a topic.
    Delete {
        /// The topic's name.
        topic: String,
    },
    /// Reset a consumer group's committed offset in one partition.
    Reset {
        /// The consumer group's id in the history.
        group: u32,
        /// The consumer group's name.
        #[serde(rename = "of")]
        group_name: String,
        /// The partition.
        partition: Partition,
        /// The offset to reset to.
        offset: u64,
    },
    /// Change the cluster's nodes or the placement of replicas.
    Membership {
        /// The change.
        change: MembershipChange,
    },
}

/// The reason why an administrative operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureReason {
    /// The topic exists: it existed before, or was created by an earlier attempt whose response was lost.
    #[serde(rename = "exists")]
    AlreadyExists,
    /// There is no such topic.
    #[serde(rename = "unknown")]
    NotFound,
    /// The request was never sent.
    NotSent,
}
