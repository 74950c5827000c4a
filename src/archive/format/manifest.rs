//! A *manifest*: what has changed, in one *round*, in the Raft groups that one node leads. It has no blocks.
//!
//! Of all entries with the same key, that of the highest term counts, and within a term that of the last round. So a
//! deposed leader's manifest changes nothing, however late it arrives.

use highwater_broker::{partition::machine::archive::Object, queue::machine::QueueCursor};
use highwater_protocol::{
    api::Binary,
    types::{TopicId, TopicPartition},
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    #[serde(rename = "e")]
    pub(crate) entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    #[serde(rename = "k")]
    pub(crate) key: Key,
    /// The term in which the writer led the Raft group.
    #[serde(rename = "t")]
    pub(crate) term: u64,
    /// The value in MessagePack.
    #[serde(rename = "b")]
    pub(crate) body: Binary,
    /// Accompanies [`Key::Cluster`], except from release 0.1.3.
    #[serde(rename = "h", default, skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<TopicHistory>,
    /// Accompanies [`Key::Tail`]: the objects that are known to be damaged, each with the block if it is one.
    #[serde(rename = "x", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) damaged: Vec<(Object, Option<usize>)>,
}

/// Tells a deleted topic from one that a cluster has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicHistory {
    /// The version of the cluster's metadata.
    #[serde(rename = "v")]
    pub(crate) version: u64,
    /// The tiered topics that it has deleted; `None` below the feature level that records them.
    #[serde(rename = "d")]
    pub(crate) deleted: Option<Vec<TopicId>>,
    /// The index and a checksum of the controller's last applied entry. Versions repeat after a return to older disks.
    #[serde(rename = "e", default)]
    pub(crate) last_entry: Option<(u64, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Key {
    /// The value is a `ClusterState`.
    #[serde(rename = "c")]
    Cluster,
    /// The value is a list of `GroupState`s, for the consumer groups of the coordinator with this number.
    #[serde(rename = "g")]
    Offsets(u64),
    /// The value is a list of `Object`s.
    #[serde(rename = "o")]
    Objects(TopicPartition),
    /// The value is a [`Tail`].
    #[serde(rename = "t")]
    Tail(TopicPartition),
    /// The value is a [`SavedQueues`].
    #[serde(rename = "q")]
    Queues(TopicPartition),
    /// The value is like that of [`Key::Offsets`], and has an upper bound wherever a newer offset waits. It needs feature
    /// level 5.
    #[serde(rename = "r")]
    Readers(u64),
}

impl Key {
    pub(crate) fn partition(self) -> Option<TopicPartition> {
        match self {
            Self::Cluster | Self::Offsets(_) | Self::Readers(_) => None,
            Self::Objects(partition) | Self::Tail(partition) | Self::Queues(partition) => Some(partition),
        }
    }
}

/// A partition's log start, and its records in the packs of the entry's writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tail {
    #[serde(rename = "l")]
    pub(crate) log_start: u64,
    /// The first offset that is in no object.
    #[serde(rename = "s")]
    pub(crate) start: u64,
    /// The offset after the last record in a pack.
    #[serde(rename = "e")]
    pub(crate) end: u64,
    /// The first and the last round whose packs have the records; `None` if there are none.
    #[serde(rename = "r")]
    pub(crate) rounds: Option<(u64, u64)>,
    /// The size of the records.
    #[serde(rename = "b")]
    pub(crate) bytes: u64,
    /// When the last record in a pack was appended, in milliseconds since 1970.
    #[serde(rename = "n", skip_serializing_if = "Option::is_none")]
    pub(crate) newest_ms: Option<u64>,
}

/// The state of a partition's work queues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedQueues {
    /// The end of the log that the cursors refer to.
    #[serde(rename = "e")]
    pub(crate) end: u64,
    /// The cursors by the ids of their queues.
    #[serde(rename = "c")]
    pub(crate) cursors: Vec<(u64, QueueCursor)>,
}

impl SavedQueues {
    /// Returns a queue's cursor for a log that ends at `end`.
    pub(crate) fn cursor_at(&self, queue: u64, end: u64) -> Option<QueueCursor> {
        let (_, cursor) = self.cursors.iter().find(|(id, _)| *id == queue)?;
        Some(if self.end > end { cursor.rewound_to(end) } else { cursor.clone().without_leases() })
    }
}
