//! What only `highwater dev` offers: demo traffic, and killing nodes.

use super::{inputs, views};

inputs! {
    /// A node to kill.
    struct KillNode {
        /// The node's id.
        node: u32,
        /// The node's id again.
        confirm: String,
    }

    /// Starts or pauses the demo traffic.
    struct SetDemo {
        /// Whether the traffic runs.
        running: bool,
    }
}

views! {
    /// The state of the demo traffic.
    struct DevView {
        /// Whether the traffic runs.
        is_running: bool,
        /// The topic of the traffic.
        topic: String,
        /// The topic of the demo's work queue.
        queue_topic: String,
        /// The name of that queue.
        queue: String,
        /// Records that the cluster has acknowledged.
        acknowledged: u64,
        /// Acknowledged records that were read back from their offsets, with the right contents.
        verified: u64,
        /// Acknowledged records that were missing or different when their offsets were read.
        lost: u64,
        /// The node that was killed last.
        killed_node: Option<u32>,
        /// When it was killed.
        killed_at_ms: Option<u64>,
        /// The longest wait for an acknowledgement since then.
        failover_ms: Option<u64>,
        /// Why the traffic is interrupted.
        problem: Option<String>,
    }
}
