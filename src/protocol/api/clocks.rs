//! Messages that compare the wall clocks of nodes, and describe the network between them.

use crate::types::NodeId;
use serde::{Deserialize, Serialize};

/// Lowest feature level at which a node knows [`ReadClocks`].
pub const CLOCKS_SINCE: u32 = 3;

/// Requests the wall clock of the responding node, and how those of the other nodes differ from it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadClocks {}

/// Response to [`ReadClocks`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Clocks {
    /// Wall clock of the responding node when it sent the response, in milliseconds since 1970.
    #[serde(rename = "t", default)]
    pub now_ms: u64,
    /// Each node of the cluster, with the milliseconds by which its clock is ahead of the responding node's; absent if
    /// the node did not report its clock.
    #[serde(rename = "n", default)]
    pub offsets_ms: Vec<(NodeId, Option<i64>)>,
    /// The network paths from the responding node to the others; empty before 0.1.3.
    #[serde(rename = "p", default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<PeerPath>,
}

/// The path to another node, as the connection for replication has seen it since it was established.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerPath {
    /// The other node.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The smoothed round trip, in microseconds.
    #[serde(rename = "r", default)]
    pub round_trip_us: u64,
    /// The number of packets that were sent.
    #[serde(rename = "s", default)]
    pub sent_packets: u64,
    /// The number of those that were lost.
    #[serde(rename = "l", default)]
    pub lost_packets: u64,
    /// The congestion window, in bytes.
    #[serde(rename = "w", default)]
    pub window_bytes: u64,
    /// The size of packets, in bytes.
    #[serde(rename = "m", default)]
    pub packet_bytes: u16,
}
