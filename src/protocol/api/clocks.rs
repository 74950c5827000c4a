//! Messages that compare the wall clocks of nodes.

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
}
