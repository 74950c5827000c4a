//! The network paths from a running node to the others.

use super::{Check, Finding, Status};
use highwater_protocol::api::PeerPath;
use indicatif::HumanBytes;

/// The longest round trip that the default timers suit, in milliseconds.
const ROUND_TRIP_MS_MAX: f64 = 100.0;
/// The loss from which congestion control takes every lost packet for congestion.
const LOSS_PERCENT_MAX: f64 = 2.0;
/// Fewer packets than this give no rate of loss that is worth a warning.
const PACKETS_MIN: u64 = 500;

pub(super) fn check(path: &PeerPath) -> Finding {
    let round_trip_ms = path.round_trip_us as f64 / 1_000.0;
    let loss_percent = 100.0 * path.lost_packets as f64 / path.sent_packets.max(1) as f64;
    let is_lossy = path.sent_packets >= PACKETS_MIN && loss_percent > LOSS_PERCENT_MAX;
    let wanted = format!("under {ROUND_TRIP_MS_MAX} ms and {LOSS_PERCENT_MAX}% loss");
    Check::new(format!("path to node {}", path.node), wanted).result(
        Status::from_conditions(false, round_trip_ms > ROUND_TRIP_MS_MAX || is_lossy),
        format!(
            "{round_trip_ms:.1} ms, {loss_percent:.1}% loss, window {}, packets of {} B",
            HumanBytes(path.window_bytes),
            path.packet_bytes
        ),
        "look for a full or faulty link; between distant sites, scale the times in [raft]",
    )
}
