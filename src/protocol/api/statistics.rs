//! Messages about a node's activity, from which the console draws its charts.

use serde::{Deserialize, Serialize};

/// Lowest feature level at which a node knows [`ReadStatistics`].
pub(super) const STATISTICS_SINCE: u32 = 3;

/// Requests the counters of the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadStatistics {}

/// Response to [`ReadStatistics`]. The counters start at zero with the node's process.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Statistics {
    /// Records that the node has acknowledged.
    #[serde(rename = "r", default)]
    pub produce_records: u64,
    /// Bytes of the batches that it has acknowledged.
    #[serde(rename = "b", default)]
    pub produce_bytes: u64,
    /// Bytes of the batches that it has sent to consumers.
    #[serde(rename = "f", default)]
    pub fetch_bytes: u64,
    /// Records that the consumer groups which it coordinates have not committed.
    #[serde(rename = "l", default)]
    pub lag_records: u64,
    /// Produce requests by latency. The first bucket ends at 0.1 ms, and each further one at twice the previous.
    #[serde(rename = "h", default)]
    pub produce_latencies: Vec<u64>,
}
