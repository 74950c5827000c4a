//! Events of the workload on a compacted topic. One client numbers all writes; a write is a value or a tombstone.

use serde::{Deserialize, Serialize};

/// A record as a reader found it: its offset, and the number of its write.
pub type FoundWrite = (u64, u64);

/// An event on the compacted topic, which has one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionEvent {
    /// The topic was created with this `delete.retention.ms`.
    Created(u64),
    /// A write was handed to the producer.
    Sent {
        /// The write's number; later writes have higher ones.
        write: u64,
        /// Its key.
        key: u64,
        /// Whether it deletes the key.
        is_tombstone: bool,
    },
    /// A write was acknowledged at an offset.
    Acked(FoundWrite),
    /// A consumer has read the topic from its start.
    Scanned {
        /// When it began, in microseconds since the start of the run.
        started_at: u64,
        /// The offset that it reached.
        end: u64,
        /// The records that it received.
        records: Vec<FoundWrite>,
    },
    /// At the end, the replica on the event's node had these records, after time enough to compact them all.
    Stored(Vec<FoundWrite>),
}
