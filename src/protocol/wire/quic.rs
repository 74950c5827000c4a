//! The native protocol over QUIC: each frame stream is one bidirectional QUIC stream. Used by both client and gateway.
//!
//! Not here: certificates (`tls`), and the admission of clients (`gateway`).

use super::{
    Connection, FrameStream, StreamClosed, Traffic,
    framing::{ByteReceiver, ByteSender, Side},
    pace::{SLOW_ROUND_TRIP, SLOW_SILENCE_MAX},
};
use crate::{tls::ALPN_NATIVE, types::CauseTag};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use highwater_quic::ping::{retry_stalled_sends, shows_full_queue, unanswered};
use quinn::{
    ConnectionError, EndpointConfig, ReadError, TransportConfig, VarInt, WriteError,
    crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig},
};
use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::oneshot;

/// Idle timeout: a connection on which nothing arrives for this long is dead, unless its link is slow.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between a client's keep-alive packets.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The silence after which a node sends a keep-alive packet itself.
const NODE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The time after which a partly received frame is abandoned if no more of it arrives.
pub const READ_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The round trip from which that time is extended. A connection that was opened behind a full queue has no shorter one
/// to compare it with.
const QUEUED_ROUND_TRIP: Duration = Duration::from_millis(100);
/// Maximum number of streams that one connection may have open at a time.
pub const STREAMS_MAX: u32 = 256;

/// A node's receive window of one stream: the maximum bytes that may be in flight to a receiver that does not read.
pub const STREAM_WINDOW: u32 = 2 << 20;
/// The same on a client, which may be far from the node.
pub(super) const CLIENT_STREAM_WINDOW: u32 = 8 << 20;
/// The receive window for all streams of a connection together, in bytes.
pub(super) const CONNECTION_WINDOW: u32 = 16 << 20;
/// The same on a client, where one stream that is not read must leave room for the others.
pub(super) const CLIENT_CONNECTION_WINDOW: u32 = 8 * CLIENT_STREAM_WINDOW;
/// Maximum bytes taken from a stream in one read.
pub(super) const READ_CHUNK_BYTES: usize = 64 << 10;

/// Requested size of a UDP socket's send and receive buffers: with the usual 208 KiB a burst of large frames loses
/// packets in the kernel.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Packet size on the loopback interface, in bytes. Segmentation offload sends ten packets as one datagram, so larger
/// ones would be lost.
pub const LOOPBACK_MTU: u16 = highwater_quic::PACKET_BYTES_MAX;

/// QUIC error code for a deliberate close.
const CLOSE_CODE_NORMAL: VarInt = VarInt::from_u32(0);
/// QUIC error code for a close because of a malformed frame.
const CLOSE_CODE_MALFORMED: VarInt = VarInt::from_u32(1);

/// The kind of network path between the two sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkPath {
    /// Both sides are on the same machine: packets have [`LOOPBACK_MTU`] bytes.
    Loopback,
    /// The path crosses a network: packets have 1,200 B, or as many as path MTU discovery allows.
    Remote,
}

impl NetworkPath {
    /// Returns the kind of path to or from `remote`.
    pub fn for_address(remote: SocketAddr) -> Self {
        if remote.ip().to_canonical().is_loopback() { NetworkPath::Loopback } else { NetworkPath::Remote }
    }
}

fn transport_config(path: NetworkPath) -> TransportConfig {
    let is_loopback = path == NetworkPath::Loopback;
    // QUIC fixes its timeout in the handshake, so the `Watchdog` enforces the shorter ones.
    let idle_timeout = if is_loopback { IDLE_TIMEOUT } else { SLOW_SILENCE_MAX };
    let mut transport = highwater_quic::transport_config(is_loopback, SOCKET_BUFFER_BYTES as u64);
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .max_idle_timeout(quinn::IdleTimeout::try_from(idle_timeout).ok());

    const { assert!(KEEP_ALIVE_INTERVAL.as_millis() * 3 < IDLE_TIMEOUT.as_millis()) };
    match is_loopback {
        // No `min_mtu`, unlike between nodes: a client's loopback address may be a forwarded port that drops large
        // packets.
        true => transport.initial_mtu(LOOPBACK_MTU).mtu_discovery_config(None),
        false => transport.mtu_discovery_config(Some(highwater_quic::mtu_discovery())),
    };
    transport
}

/// Builds the QUIC config of a client, with [`ALPN_NATIVE`] as the ALPN protocol name.
pub fn client_config(
    mut tls: rustls::ClientConfig,
    path: NetworkPath,
) -> Result<quinn::ClientConfig, NoInitialCipherSuite> {
    tls.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let mut transport = transport_config(path);
    transport
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .stream_receive_window(CLIENT_STREAM_WINDOW.into())
        .receive_window(CLIENT_CONNECTION_WINDOW.into());
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Builds the QUIC config of a gateway, with [`ALPN_NATIVE`] as the ALPN protocol name.
pub fn server_config(
    mut tls: rustls::ServerConfig,
    path: NetworkPath,
) -> Result<quinn::ServerConfig, NoInitialCipherSuite> {
    tls.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    let mut transport = transport_config(path);
    // A full congestion window holds back a client's keep-alives, but not its acknowledgements of these.
    transport.keep_alive_interval((path == NetworkPath::Remote).then_some(NODE_KEEP_ALIVE_INTERVAL));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Configures an endpoint to accept packets as large as those sent over loopback.
pub fn allow_large_packets(config: &mut EndpointConfig) {
    config.max_udp_payload_size(LOOPBACK_MTU).expect("LOOPBACK_MTU is a valid QUIC payload size");
}

/// Binds a UDP socket with buffers for a burst of large frames. Also returns the receive buffer size that the system
/// granted.
pub fn bind(address: SocketAddr) -> io::Result<(UdpSocket, usize)> {
    let socket = UdpSocket::bind(address)?;
    let state = quinn::udp::UdpSocketState::new((&socket).into())?;
    // Errors are ignored: the caller sees the granted size.
    let _ = state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
    let _ = state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES);
    let granted = state.recv_buffer_size((&socket).into())?;
    Ok((socket, granted))
}

/// Returns the shell command that lets [`bind`] get buffers of the full size.
#[doc(hidden)]
pub fn socket_buffer_command() -> String {
    highwater_quic::socket_buffer_command(SOCKET_BUFFER_BYTES)
}

/// Connects to `address`, whose certificate must be valid for `name`. The caller sets the deadline.
pub async fn connect(
    endpoint: &quinn::Endpoint,
    config: quinn::ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<QuicConnection, StreamClosed> {
    let connecting = endpoint.connect_with(config, address, name);
    let connecting = connecting.map_err(|e| StreamClosed(format!("failed to start connecting to {address}: {e}")))?;
    let connection = connecting
        .await
        .map_err(|e| StreamClosed(format!("failed to connect to {address}: {}", map_connection_error(e).0)))?;

    Ok(QuicConnection::for_side(connection, Side::Client))
}

/// A task that closes a connection after its idle timeout.
struct Watchdog {
    has_expired: Arc<AtomicBool>,
    /// Ends the task, by being dropped.
    _stop: oneshot::Sender<()>,
}

impl Watchdog {
    fn spawn(connection: quinn::Connection, side: Side, path: NetworkPath) -> Self {
        let (stop, stopped) = oneshot::channel();
        let has_expired = Arc::new(AtomicBool::new(false));
        let watchdog = Self { has_expired: has_expired.clone(), _stop: stop };

        tokio::spawn(async move {
            // On loopback, QUIC's own timeout comes first, unless a pause has extended it.
            let after_quic = IDLE_TIMEOUT + KEEP_ALIVE_INTERVAL * 2;
            let timeout = match path {
                NetworkPath::Loopback => after_quic..=after_quic,
                NetworkPath::Remote => IDLE_TIMEOUT..=SLOW_SILENCE_MAX,
            };
            tokio::select! {
                biased;
                _ = stopped => {}
                _ = connection.closed() => {}
                () = retry_stalled_sends(&connection), if matches!((side, path), (Side::Client, NetworkPath::Remote)) => {}
                () = unanswered(&connection, timeout) => {
                    has_expired.store(true, Relaxed);
                    connection.close(CLOSE_CODE_NORMAL, b"idle timeout");
                }
            }
        });
        watchdog
    }
}

fn traffic_of(connection: &quinn::Connection) -> Traffic {
    let stats = connection.stats();
    Traffic { sent: stats.udp_tx.bytes, received: stats.udp_rx.bytes, is_slow: stats.path.rtt >= SLOW_ROUND_TRIP }
}

/// A connection over QUIC.
#[derive(Clone)]
pub struct QuicConnection {
    connection: quinn::Connection,
    side: Side,
    /// The connection's receive window, in bytes.
    receive_window: Arc<AtomicU32>,
    watchdog: Option<Arc<Watchdog>>,
}

impl QuicConnection {
    /// Wraps an established connection on the accepting side. Must be called within a tokio runtime.
    pub fn new(connection: quinn::Connection) -> Self {
        Self::for_side(connection, Side::Node)
    }

    fn for_side(connection: quinn::Connection, side: Side) -> Self {
        let path = NetworkPath::for_address(connection.remote_address());
        let is_watched = matches!(side, Side::Client) || path == NetworkPath::Remote;
        let watchdog = is_watched.then(|| Arc::new(Watchdog::spawn(connection.clone(), side, path)));
        Self { connection, side, receive_window: Arc::new(AtomicU32::new(CONNECTION_WINDOW)), watchdog }
    }

    fn map_error(&self, error: ConnectionError) -> StreamClosed {
        let has_expired = self.watchdog.as_ref().is_some_and(|watchdog| watchdog.has_expired.load(Relaxed));
        map_connection_error(if has_expired { ConnectionError::TimedOut } else { error })
    }

    /// Sets the connection's flow-control window for each direction, in bytes.
    #[must_use]
    pub fn with_window(self, bytes: u32) -> Self {
        self.connection.set_send_window(bytes.into());
        self.connection.set_receive_window(bytes.into());
        self.receive_window.store(bytes, Relaxed);
        self
    }

    /// Returns the underlying connection, for tests that bypass the framing.
    #[cfg(any(test, feature = "testing"))]
    pub fn quinn_connection(&self) -> &quinn::Connection {
        &self.connection
    }

    /// Returns the address of the peer.
    pub fn remote_address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Resolves when the connection is closed, by either side.
    pub async fn closed(&self) -> StreamClosed {
        self.map_error(self.connection.closed().await)
    }

    pub(super) async fn open_bytes(&self) -> Result<ByteStream, StreamClosed> {
        self.wrap(self.connection.open_bi().await)
    }

    pub(super) async fn accept_bytes(&self) -> Result<ByteStream, StreamClosed> {
        self.wrap(self.connection.accept_bi().await)
    }

    fn wrap(
        &self,
        stream: Result<(quinn::SendStream, quinn::RecvStream), ConnectionError>,
    ) -> Result<ByteStream, StreamClosed> {
        let (send, receive) = stream.map_err(|error| self.map_error(error))?;
        Ok((Half(self.clone(), send), Half(self.clone(), receive)))
    }
}

impl Connection for QuicConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move { Ok(self.side.frame_stream(self.open_bytes().await?)) })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move { Ok(self.side.frame_stream(self.accept_bytes().await?)) })
    }

    fn close(&self, reason: &str) {
        self.connection.close(CLOSE_CODE_NORMAL, reason.as_bytes());
    }

    fn traffic(&self) -> Traffic {
        traffic_of(&self.connection)
    }

    fn widen_receive_window(&self) -> bool {
        let window = self.receive_window.fetch_add(STREAM_WINDOW, Relaxed).saturating_add(STREAM_WINDOW);
        self.connection.set_receive_window(window.into());
        true
    }
}

/// The error message for a client that presented no certificate to a listener with `client_certificates`.
pub const CERTIFICATE_REQUIRED_MESSAGE: &str = CauseTag::CertificateRequired.text();
/// Number of the TLS alert `certificate_required` (RFC 8446), which QUIC carries as in RFC 9001, section 4.8.
pub(super) const CERTIFICATE_REQUIRED_ALERT: u8 = 116;
/// Numbers of the TLS alerts that reject a certificate: `bad_certificate`, `unsupported_certificate`,
/// `certificate_revoked`, `certificate_expired`, `certificate_unknown`, `unknown_ca`, and `decrypt_error`, which
/// reports a bad signature.
pub(super) const UNTRUSTED_CERTIFICATE_ALERTS: [u8; 7] = [42, 43, 44, 45, 46, 48, 51];

fn map_connection_error(error: ConnectionError) -> StreamClosed {
    let describe = |code: quinn::TransportErrorCode, error: ConnectionError| {
        let is_untrusted = UNTRUSTED_CERTIFICATE_ALERTS.map(quinn::TransportErrorCode::crypto).contains(&code);
        if is_untrusted { CauseTag::UntrustedCertificate.attach(error.to_string()) } else { error.to_string() }
    };

    StreamClosed(match error {
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::crypto(CERTIFICATE_REQUIRED_ALERT) =>
        {
            CERTIFICATE_REQUIRED_MESSAGE.into()
        }
        ConnectionError::ConnectionClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            // The message of our own verifier is embedded in the TLS library's error text.
            match reason.split_once("Other(OtherError(") {
                Some((_, message)) => message.strip_suffix("))").unwrap_or(message).to_owned(),
                None => describe(close.error_code, ConnectionError::ConnectionClosed(close)),
            }
        }
        ConnectionError::TransportError(error) => describe(error.code, ConnectionError::TransportError(error)),
        ConnectionError::ApplicationClosed(close) => String::from_utf8_lossy(&close.reason).into_owned(),
        ConnectionError::LocallyClosed => "closed locally".into(),
        ConnectionError::TimedOut => {
            format!("idle timeout: nothing received from peer for {} s", IDLE_TIMEOUT.as_secs())
        }
        ConnectionError::Reset => "reset by peer, which has restarted".into(),
        other => other.to_string(),
    })
}

/// One direction of a stream, with its connection.
pub(super) struct Half<S>(QuicConnection, S);

type ByteStream = (Half<quinn::SendStream>, Half<quinn::RecvStream>);

impl ByteSender for Half<quinn::SendStream> {
    async fn write(&mut self, chunks: &mut [Bytes]) -> Result<usize, StreamClosed> {
        self.1.write_chunks(chunks).await.map(|written| written.chunks).map_err(|error| match error {
            WriteError::ConnectionLost(error) => self.0.map_error(error),
            WriteError::Stopped(_) => StreamClosed("stream closed by peer".into()),
            other => StreamClosed(other.to_string()),
        })
    }

    fn traffic(&self) -> Traffic {
        traffic_of(&self.0.connection)
    }

    fn reset(&mut self) {
        let _ = self.1.reset(CLOSE_CODE_NORMAL);
    }

    fn close_connection(&self, reason: &str) {
        self.0.connection.close(CLOSE_CODE_NORMAL, reason.as_bytes());
    }
}

impl ByteReceiver for Half<quinn::RecvStream> {
    fn traffic(&self) -> Traffic {
        let traffic = traffic_of(&self.0.connection);
        let path = self.0.connection.stats().path;
        Traffic { is_slow: path.rtt >= QUEUED_ROUND_TRIP || shows_full_queue(path.rtt, path.min_rtt), ..traffic }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, StreamClosed> {
        match self.1.read_chunk(READ_CHUNK_BYTES, true).await {
            Ok(chunk) => Ok(chunk.map(|chunk| chunk.bytes)),
            Err(ReadError::ConnectionLost(error)) => Err(self.0.map_error(error)),
            Err(other) => Err(StreamClosed(other.to_string())),
        }
    }

    fn close_connection(&self, reason: &str) {
        self.0.connection.close(CLOSE_CODE_MALFORMED, reason.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_alert_decides_the_cause_of_a_closed_connection_whatever_its_reason() {
        let describe = |alert: u8| {
            let error_code = quinn::TransportErrorCode::crypto(alert);
            let close =
                quinn::ConnectionClose { error_code, frame_type: None, reason: Bytes::from_static(b"reworded") };
            map_connection_error(ConnectionError::ConnectionClosed(close)).0
        };
        let (handshake_failure, unknown_ca) = (40, 48);

        assert!(CauseTag::UntrustedCertificate.is_in(&describe(unknown_ca)));
        assert!(CauseTag::CertificateRequired.is_in(&describe(CERTIFICATE_REQUIRED_ALERT)));
        assert!(!CauseTag::UntrustedCertificate.is_in(&describe(handshake_failure)));
    }
}
