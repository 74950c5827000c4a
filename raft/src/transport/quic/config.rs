//! Sockets and QUIC settings, with the limits that depend on each other.

use super::{Options, StartError};
use crate::transport::{Lane, tls::Credentials};
use highwater_quic::{self as quic, PACKET_BYTES_MAX};
use quinn::{
    ClientConfig, EndpointConfig, ServerConfig, TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

/// Requested size of each socket buffer, in bytes: with the usual 208 KiB, QUIC's own bursts lose packets.
pub(super) const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Flow control window of one stream, and the most bytes that a data or bulk connection buffers for sending. Congestion
/// control decides how much of it is used.
const STREAM_WINDOW: u32 = 16 << 20;
/// The most bytes in flight on a short path, as a fraction of the socket buffer that the system has granted.
const BURSTS_PER_SOCKET_BUFFER: usize = 2;
const BURST_BYTES_MIN: usize = 512 << 10;
/// The largest MTU, in bytes, that segmentation offload can carry: ten segments must fit one UDP datagram.
const MTU_WITH_OFFLOAD_MAX: u16 = 6550;

const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Only the dialling side pings, so that whatever it receives proves both directions.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Packet size settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mtu {
    /// UDP payload size, in bytes, that the path is known to carry.
    pub initial: u16,
    /// Whether to probe for larger payloads, up to the 6500 bytes of `JUMBO`.
    pub discover: bool,
    /// Whether to use the kernel's segmentation offload.
    pub offload: bool,
}

impl Mtu {
    /// Packet sizes that are safe on any path, with probing for the largest that the path carries.
    pub const INTERNET: Mtu = Mtu { initial: 1200, discover: true, offload: true };
    /// Packet sizes for loopback, which take half the CPU per byte of those on Ethernet.
    pub const JUMBO: Mtu = Mtu { initial: 6500, discover: false, offload: true };

    fn validate(self) -> Result<(), StartError> {
        let invalid = |reason| Err(StartError::Mtu { mtu: self.initial, why: reason });
        if self.initial < 1200 {
            return invalid("QUIC requires at least 1200 bytes");
        }
        if self.offload && self.initial > MTU_WITH_OFFLOAD_MAX {
            return invalid("the limit with segmentation offload is 6550 bytes, larger packets are lost silently");
        }
        Ok(())
    }
}

/// The burst and packet sizes from which the QUIC configs of a node's endpoints are built.
pub(super) struct QuicProfile {
    burst_bytes: u64,
    mtu: Mtu,
    mtu_loopback: Mtu,
}

impl QuicProfile {
    pub(super) fn new(options: &Options, granted: usize) -> Result<Self, StartError> {
        options.mtu.validate()?;
        options.mtu_loopback.validate()?;
        let burst_bytes = (granted.min(SOCKET_BUFFER_BYTES) / BURSTS_PER_SOCKET_BUFFER).max(BURST_BYTES_MIN) as u64;
        Ok(QuicProfile { burst_bytes, mtu: options.mtu, mtu_loopback: options.mtu_loopback })
    }

    fn transport_config(&self, lane: Lane, remote: SocketAddr) -> TransportConfig {
        let is_loopback = remote.ip().to_canonical().is_loopback();
        let mtu = if is_loopback { self.mtu_loopback } else { self.mtu };
        let send_window = if lane == Lane::Control { self.burst_bytes } else { STREAM_WINDOW.into() };

        let mut transport = quic::transport_config(is_loopback, self.burst_bytes);
        transport
            .max_concurrent_bidi_streams(VarInt::from_u32(1))
            .max_concurrent_uni_streams(VarInt::from_u32(8))
            .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
            .receive_window(VarInt::from_u32(2 * STREAM_WINDOW))
            .send_window(send_window)
            // Without fairness, a stream that always has data starves the other stream, and with it half of the Raft
            // groups.
            .send_fairness(true)
            .max_idle_timeout(quinn::IdleTimeout::try_from(IDLE_TIMEOUT).ok())
            .initial_mtu(mtu.initial)
            // Without discovery nothing raises the MTU again, so a few losses would leave packets small for good.
            .min_mtu(if mtu.discover { Mtu::INTERNET.initial } else { mtu.initial })
            .mtu_discovery_config(mtu.discover.then(quic::mtu_discovery))
            .enable_segmentation_offload(mtu.offload);
        transport
    }

    pub(super) fn endpoint_config(&self) -> Result<EndpointConfig, StartError> {
        let mut config = EndpointConfig::default();
        let largest = self.mtu.initial.max(self.mtu_loopback.initial).max(PACKET_BYTES_MAX);
        config.max_udp_payload_size(largest).map_err(|error| StartError::Tls(error.to_string()))?;
        Ok(config)
    }

    pub(super) fn client_config(
        &self,
        tls: &Credentials,
        lane: Lane,
        remote: SocketAddr,
    ) -> Result<ClientConfig, StartError> {
        let crypto =
            QuicClientConfig::try_from(tls.client.clone()).map_err(|error| StartError::Tls(error.to_string()))?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        let mut transport = self.transport_config(lane, remote);
        transport.keep_alive_interval(Some(PING_INTERVAL));
        // These pings find a path that drops only large packets. On the other lanes, padding would waste bandwidth.
        if lane == Lane::Bulk && !remote.ip().to_canonical().is_loopback() {
            quic::pad_packets(&mut transport, self.burst_bytes);
        }
        config.transport_config(Arc::new(transport));
        Ok(config)
    }

    /// Builds the config of the accepting side. That side sends little but acknowledgements, so the settings of a
    /// control connection also serve data and bulk connections.
    pub(super) fn server_config(&self, tls: &Credentials, local: SocketAddr) -> Result<ServerConfig, StartError> {
        let crypto =
            QuicServerConfig::try_from(tls.server.clone()).map_err(|error| StartError::Tls(error.to_string()))?;
        let mut config = ServerConfig::with_crypto(Arc::new(crypto));
        let mut transport = self.transport_config(Lane::Control, local);
        transport.mtu_discovery_config(None);
        config.transport_config(Arc::new(transport)).migration(false).max_incoming(1024);
        Ok(config)
    }
}

/// Binds a socket; returns it with the granted size, in bytes, of the smaller of its send and receive buffers.
pub(super) fn bind(address: SocketAddr) -> io::Result<(UdpSocket, usize)> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::DGRAM,
        Some(socket2::Protocol::UDP),
    )?;
    if address.ip().is_unspecified() && address.is_ipv6() {
        // `[::]` should accept IPv4 too, whatever the system's default is.
        let _ = socket.set_only_v6(false);
    }

    // Errors are ignored: the granted sizes are read back below.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);

    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;

    // Linux reports twice what it grants.
    let divisor = if cfg!(target_os = "linux") { 2 } else { 1 };
    let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / divisor;
    Ok((socket.into(), granted))
}

/// Warns if the socket buffers are smaller than requested, and says how to raise the limit.
pub(super) fn warn_if_buffers_small(granted: usize) {
    if granted < SOCKET_BUFFER_BYTES {
        tracing::warn!(
            granted,
            wanted = SOCKET_BUFFER_BYTES,
            "UDP socket buffers are smaller than requested, so less data is sent at once; run: {}",
            quic::socket_buffer_command(SOCKET_BUFFER_BYTES)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quic_config_uses_lower_initial_rtt_and_larger_mtu_for_loopback_peers() {
        let options = |mtu| {
            let identity = crate::transport::tls::tests::TestCa::new().identity("prod", 1);
            let any_port = "127.0.0.1:0".parse().unwrap();
            Options { mtu, ..Options::new(identity, crate::BootId(1), any_port, any_port) }
        };

        let settings = |mtu, remote: &str| {
            let profile = QuicProfile::new(&options(mtu), SOCKET_BUFFER_BYTES).unwrap();
            format!("{:?}", profile.transport_config(Lane::Data, SocketAddr::new(remote.parse().unwrap(), 1)))
        };
        let assert_contains = |settings: &str, part: &str| assert!(settings.contains(part), "{part}: {settings}");

        assert_contains(&settings(Mtu::INTERNET, "10.0.0.1"), "initial_rtt: 30ms, initial_mtu: 1200, min_mtu: 1200");
        assert_contains(&settings(Mtu::JUMBO, "10.0.0.1"), "initial_rtt: 30ms, initial_mtu: 6500, min_mtu: 6500");
        for loopback in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_contains(&settings(Mtu::INTERNET, loopback), "initial_rtt: 1ms, initial_mtu: 6500, min_mtu: 6500");
        }
    }

    #[test]
    fn quic_config_rejects_mtu_outside_the_allowed_range() {
        assert!(Mtu::INTERNET.validate().is_ok());
        assert!(Mtu::JUMBO.validate().is_ok());
        for mtu in [Mtu { initial: 1199, ..Mtu::INTERNET }, Mtu { initial: 8900, ..Mtu::JUMBO }] {
            assert!(mtu.validate().is_err(), "{mtu:?}");
        }
        assert!(Mtu { initial: 8900, discover: false, offload: false }.validate().is_ok());
    }
}
