//! A consumer group's specification: its kind and start position, fixed when the coordinator creates the group.

use crate::types::Position;
use serde::{Deserialize, Serialize};

/// The kind of cursor that a group uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Kind {
    /// An offset per partition; partitions are shared out among members.
    #[default]
    #[serde(rename = "o")]
    Offset,
    /// Leases on single records. Work queues consume this way; they belong to topics and have no members at a coordinator.
    #[serde(rename = "l")]
    Lease,
}

/// A group's identity and settings at its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    /// The group's identity within its coordinator: a group made again under the same name has another.
    #[serde(rename = "i", default)]
    pub id: u64,
    /// The version of this specification; always 1, as no command changes a specification.
    #[serde(rename = "e", default)]
    pub epoch: u64,
    /// The kind of cursor.
    #[serde(rename = "k", default)]
    pub kind: Kind,
    /// Where a partition without a committed offset starts.
    #[serde(rename = "s")]
    pub start: Position,
}

impl GroupSpec {
    /// Creates the specification of a group that keeps an offset per partition.
    pub fn offsets(id: u64, start: Position) -> Self {
        Self { id, epoch: 1, kind: Kind::Offset, start }
    }
}
