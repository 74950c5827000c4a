//! Metrics of the network paths to the other nodes.

use super::SampledGauges;
use highwater_protocol::api::PeerPath;
use prometheus_client::{encoding::EncodeLabelSet, registry::Registry};

/// The name, the help text and the value of a gauge.
type Definition = (&'static str, &'static str, fn(&PeerPath) -> u64);

const GAUGES: [Definition; 5] = [
    ("peer_round_trip_microseconds", "Smoothed round trip to a peer", |path| path.round_trip_us),
    ("peer_packets_sent", "Packets sent to a peer over the current connection", |path| path.sent_packets),
    ("peer_packets_lost", "Packets to a peer that the current connection has lost", |path| path.lost_packets),
    ("peer_window_bytes", "Congestion window to a peer", |path| path.window_bytes),
    ("peer_packet_bytes", "Size of the packets to a peer", |path| path.packet_bytes.into()),
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: u32,
}

/// The gauges of the connections for replication.
#[derive(Debug, Default)]
pub struct PathMetrics([SampledGauges<PeerLabel>; GAUGES.len()]);

impl PathMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for ((name, help, _), gauge) in GAUGES.into_iter().zip(&self.0) {
            registry.register(name, help, gauge.clone());
        }
    }

    /// Replaces all series.
    pub fn sample(&self, paths: &[PeerPath]) {
        for ((.., value_of), gauge) in GAUGES.into_iter().zip(&self.0) {
            gauge.replace(paths.iter().map(|path| (PeerLabel { peer: path.node.0 }, value_of(path))));
        }
    }
}
