//! How clients and nodes alike use QUIC: cryptography, congestion control, pings, and the settings that depend on the
//! network path.

mod congestion;
pub mod ping;

use crate::congestion::Settings;
use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt, rustls::crypto::CryptoProvider};
use std::{sync::Arc, time::Duration};

/// The largest packet, in bytes. Segmentation offload sends ten packets as one datagram, so larger ones would be lost.
pub const PACKET_BYTES_MAX: u16 = 6500;
/// Initial congestion window to other machines, in bytes. It is small because the path may be narrow, and doubles with
/// each round trip.
const INITIAL_WINDOW: u64 = 32 << 10;
const INITIAL_WINDOW_LOOPBACK: u64 = 1 << 20;
/// Initial estimate of the round trip to other machines; QUIC resends the first packet after three times this. It is a
/// compromise: sites are some 10 to 100 ms apart, but within a site a lost first packet costs that whole wait.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(30);
const INITIAL_ROUND_TRIP_LOOPBACK: Duration = Duration::from_millis(1);

/// Number of packets that may arrive before an acknowledgement is due.
pub(crate) const PACKETS_PER_ACK: u32 = 8;
const ACK_DELAY_MAX: Duration = Duration::from_millis(5);

/// A packet that was overtaken is lost after so many later packets, or round trips. QUIC's defaults, 3 and 9/8, take
/// slight reordering for heavy loss, and unlike TCP, quinn neither adapts them nor undoes its reaction.
const LOSS_PACKETS: u32 = 32;
const LOSS_ROUND_TRIPS: f32 = 1.5;

/// Returns the cryptography of all TLS connections, also those over TCP. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the provider that rustls prefers would add a second, much larger C library")]
pub fn crypto_provider() -> CryptoProvider {
    quinn::rustls::crypto::ring::default_provider()
}

/// Returns the shell command that lets sockets on this operating system have buffers of `bytes`.
pub fn socket_buffer_command(bytes: usize) -> String {
    if cfg!(target_os = "linux") {
        format!("sysctl -w net.core.rmem_max={bytes} net.core.wmem_max={bytes}")
    } else {
        // On macOS and the BSDs, the limit includes the kernel's overhead.
        format!("sysctl -w kern.ipc.maxsockbuf={}", bytes.saturating_mul(2))
    }
}

/// Returns the settings of congestion control and acknowledgements. Up to `burst_bytes` are in flight on any path, and
/// more only as far as its round trip needs them. That should fit into the receiver's socket buffer.
pub fn transport_config(is_loopback: bool, burst_bytes: u64) -> TransportConfig {
    let (round_trip, initial_window) = match is_loopback {
        true => (INITIAL_ROUND_TRIP_LOOPBACK, INITIAL_WINDOW_LOOPBACK),
        false => (INITIAL_ROUND_TRIP, INITIAL_WINDOW),
    };
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK)).max_ack_delay(Some(ACK_DELAY_MAX));

    let mut transport = TransportConfig::default();
    transport
        .initial_rtt(round_trip)
        .packet_threshold(LOSS_PACKETS)
        .time_threshold(LOSS_ROUND_TRIPS)
        .ack_frequency_config(Some(ack_frequency))
        .congestion_controller_factory(Arc::new(Settings { initial_window, burst_bytes, pads_packets: false }))
        .datagram_receive_buffer_size(None);
    transport
}

/// Pads each packet to another machine to the largest size of its path.
pub fn pad_packets(transport: &mut TransportConfig, burst_bytes: u64) {
    let settings = Settings { initial_window: INITIAL_WINDOW, burst_bytes, pads_packets: true };
    transport.pad_to_mtu(true).congestion_controller_factory(Arc::new(settings));
}

/// Returns the settings of a search for the largest packet of a path, which also finds jumbo frames.
pub fn mtu_discovery() -> MtuDiscoveryConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES_MAX);
    discovery
}
