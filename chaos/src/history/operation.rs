//! Administrative operations in a history.

use super::Partition;
use serde::{Deserialize, Serialize};

/// A change that an administrator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Operation {
    /// Create a topic.
    Create {
        /// Its name.
        topic: String,
        /// How many partitions it is to have.
        partitions: u32,
    },
    /// Add partitions to a topic, or change its settings.
    Alter {
        /// Its name.
        topic: String,
        /// How many partitions it is to have; 0: as many as it has.
        partitions: u32,
    },
    /// Delete a topic.
    Delete {
        /// Its name.
        topic: String,
    },
    /// Reset a group's committed offset.
    Reset {
        /// The group.
        group: u32,
        /// The group's name.
        of: String,
        /// The partition.
        partition: Partition,
        /// The offset.
        offset: u64,
    },
}

/// The reason for a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Because {
    /// The topic exists: it did before, or by an attempt whose answer got lost.
    Exists,
    /// There is no such topic.
    Unknown,
    /// The request was never sent.
    NotSent,
}
