//! A consumer group's specification: its kind and start position. Only a mirror changes that of an existing group.

use highwater_protocol::types::Position;
use serde::{Deserialize, Serialize};

/// The way a group tracks its progress through a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Kind {
    /// The group commits one offset per partition, and its members divide the partitions among them.
    #[default]
    #[serde(rename = "o")]
    Offset,
    /// Leases on single records. No group has this kind, because a join that asks for it is always rejected; the
    /// variant is kept for the stored format. Work queues do not use it: they belong to topics and have no members at a
    /// coordinator.
    #[serde(rename = "l")]
    Lease,
}

/// A group's identity and settings at its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    /// The group's id within its coordinator. A group that is deleted and recreated under the same name gets a new id.
    #[serde(rename = "i", default)]
    pub id: u64,
    /// The version of this specification; always 1.
    #[serde(rename = "e", default)]
    pub epoch: u64,
    /// The way the group tracks its progress; always `Kind::Offset`.
    #[serde(rename = "k", default)]
    pub kind: Kind,
    /// The position at which the group starts in a partition without a committed offset.
    #[serde(rename = "s")]
    pub start: Position,
}
