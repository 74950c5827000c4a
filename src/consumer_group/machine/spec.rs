//! How a group consumes: decided once, at its coordinator, when the group is made.

use crate::types::Position;
use serde::{Deserialize, Serialize};

/// The kind of cursor that a group uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Kind {
    /// An offset per partition; partitions are shared out among members.
    #[default]
    #[serde(rename = "o")]
    Offset,
    /// Leases on records: those are the queues of topics, which have no members here.
    #[serde(rename = "l")]
    Lease,
}

/// A group's record at its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    /// The group's identity within its coordinator: a group made again under the same name has another.
    #[serde(rename = "i", default)]
    pub id: u64,
    /// Rises with each change of this record.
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
    /// A group of offset cursors.
    pub fn offsets(id: u64, start: Position) -> Self {
        Self { id, epoch: 1, kind: Kind::Offset, start }
    }
}
