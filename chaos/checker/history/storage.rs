//! Events about damage to nodes' files.

use serde::{Deserialize, Serialize};

/// What an inspection of a node's disk shows. Each damaged entry has an intact copy on another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "disk", rename_all = "snake_case")]
#[non_exhaustive]
pub enum StorageEvent {
    /// A fault damaged a file. Unless a [`Tampered`](super::EventKind::Tampered) event says otherwise, the node must
    /// repair it without giving up a replica.
    Damaged,
    /// No trace of any damage is left on the disk.
    Repaired,
    /// At the end: damage is left, although the node has scrubbed its disk and has had time for repairs.
    NotRepaired {
        /// Description of the damage.
        text: String,
    },
}
