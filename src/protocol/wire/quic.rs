//! Frame streams over QUIC, each carried by one bidirectional QUIC stream. Used by both client and gateway. A frame has
//! a fixed-size header, an encoded message and a body (record batches).
//!
//! Invariants:
//! - no buffer is larger than its frame, or, on a node, than twice what has arrived, whatever a header claims;
//! - limits and admission are checked before the first byte is buffered;
//! - `receive` may be dropped at any await: what has arrived stays in the stream;
//! - a malformed or truncated frame closes the connection, and the reason is sent to the peer;
//! - a send that is cancelled in the middle of a frame resets its stream; the connection's other streams are
//!   unaffected;
//! - small pieces are copied into contiguous buffers for sending, large ones are sent without a copy.
//!
//! Not here: certificates (`tls`), and the admission of clients (`gateway`).

use super::{
    AdmissionCheck, BadFrame, Connection, Frame, FrameError, FrameReceiver, FrameSender, FrameStream, HEADER_LEN,
    Header, StreamClosed,
    stream::{WRITE_STALL_TIMEOUT, write_timeout_error},
};
use crate::{
    api::{Done, Kind},
    clock, limits,
    tls::ALPN_NATIVE,
    types::CauseTag,
};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use quinn::{
    AckFrequencyConfig, ConnectionError, EndpointConfig, ReadError, TransportConfig, VarInt, WriteError,
    congestion::CubicConfig,
    crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig},
};
use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};

/// Idle timeout: a connection on which nothing arrives for this long is dead.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between a client's keep-alive packets.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The time after which a partly received frame is abandoned if no more of it arrives.
pub const READ_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of streams that one connection may have open at a time.
pub const STREAMS_MAX: u32 = 256;

/// The receive window of one stream: the maximum bytes that may be in flight to a receiver that does not read.
pub const STREAM_WINDOW: u32 = 2 << 20;
/// The receive window for all streams of a connection together, in bytes.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Size in bytes below which buffers are copied together before they are written.
const COALESCE_THRESHOLD_BYTES: usize = 16 << 10;
/// Maximum bytes taken from a stream in one read.
const READ_CHUNK_BYTES: usize = 64 << 10;
/// Initial size of a frame's receive buffer, in bytes; the buffer grows only as bytes arrive.
const INITIAL_BUFFER_BYTES: usize = 16 << 10;
/// The same on a client: enough for a full fetch response, whose records would be copied each time the buffer grows.
const CLIENT_INITIAL_BUFFER_BYTES: usize = limits::FETCH_BYTES_MAX as usize + (1 << 20);

/// Requested size of a UDP socket's send and receive buffers: with the usual 208 KiB a burst of large frames loses
/// packets in the kernel.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Packet size on the loopback interface, in bytes. Segmentation offload sends ten packets as one datagram, so larger
/// ones would be lost.
pub const LOOPBACK_MTU: u16 = 6500;
/// The initial congestion window on loopback, in bytes. With quinn's default of 12,000 B and a large MTU, nothing is
/// sent at all.
const LOOPBACK_WINDOW: u64 = 1 << 20;
/// Packets that may be received before an ACK is due. Most ACKs then travel with a response and need no packet of their
/// own.
const PACKETS_PER_ACK: u32 = 8;
/// The longest time for which a QUIC ACK may be delayed.
const ACK_DELAY: Duration = Duration::from_millis(5);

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
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK)).max_ack_delay(Some(ACK_DELAY));

    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .ack_frequency_config(Some(ack_frequency))
        .max_idle_timeout(Some(VarInt::from_u32(10_000).into()));

    const { assert!(IDLE_TIMEOUT.as_millis() == 10_000 && KEEP_ALIVE_INTERVAL.as_millis() * 3 < IDLE_TIMEOUT.as_millis()) };
    if path == NetworkPath::Loopback {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(LOOPBACK_WINDOW);
        // No `min_mtu`, unlike between nodes: a client's loopback address may be a forwarded port that drops large
        // packets.
        transport
            .initial_mtu(LOOPBACK_MTU)
            .mtu_discovery_config(None)
            .initial_rtt(Duration::from_millis(1))
            .congestion_controller_factory(Arc::new(cubic));
    }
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
    transport.keep_alive_interval(Some(KEEP_ALIVE_INTERVAL));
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
    config.transport_config(Arc::new(transport_config(path)));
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
    Ok(QuicConnection {
        message_bytes_max: limits::RESPONSE_MESSAGE_BYTES_MAX,
        initial_buffer_bytes: CLIENT_INITIAL_BUFFER_BYTES,
        ..QuicConnection::new(connection)
    })
}

/// A connection over QUIC.
#[derive(Clone)]
pub struct QuicConnection {
    connection: quinn::Connection,
    /// Size limit of a received frame's message, in bytes. A client's limit is higher than a node's, as responses may
    /// be longer than requests.
    message_bytes_max: u32,
    /// Bytes allocated for a received frame before they have arrived.
    initial_buffer_bytes: usize,
    /// The connection's receive window, in bytes.
    receive_window: Arc<AtomicU32>,
}

impl QuicConnection {
    /// Wraps an established connection on the accepting side.
    pub fn new(connection: quinn::Connection) -> Self {
        let receive_window = Arc::new(AtomicU32::new(CONNECTION_WINDOW));
        Self {
            connection,
            message_bytes_max: limits::FRAME_MESSAGE_BYTES_MAX,
            initial_buffer_bytes: INITIAL_BUFFER_BYTES,
            receive_window,
        }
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
        map_connection_error(self.connection.closed().await)
    }

    fn wrap_stream(&self, (send, receive): (quinn::SendStream, quinn::RecvStream)) -> FrameStream {
        FrameStream { sender: Box::new(self.sender(send)), receiver: Box::new(self.receiver(receive)) }
    }

    fn sender(&self, stream: quinn::SendStream) -> QuicSender {
        QuicSender {
            connection: self.connection.clone(),
            stream,
            is_writing: false,
            has_timed_out: false,
            stall_timeout: WRITE_STALL_TIMEOUT,
        }
    }

    fn receiver(&self, stream: quinn::RecvStream) -> QuicReceiver {
        QuicReceiver {
            connection: self.connection.clone(),
            message_bytes_max: self.message_bytes_max,
            initial_buffer_bytes: self.initial_buffer_bytes,
            stream,
            admission_check: None,
            chunk: Bytes::new(),
            header: [0; HEADER_LEN],
            header_len: 0,
            current_frame: None,
            buffer: Vec::new(),
            skipped: 0,
            last_received_at: clock::now(),
            stall_timeout: READ_STALL_TIMEOUT,
            bad_frame: None,
        }
    }
}

impl Connection for QuicConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(
            async move { self.connection.open_bi().await.map(|s| self.wrap_stream(s)).map_err(map_connection_error) },
        )
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(
            async move { self.connection.accept_bi().await.map(|s| self.wrap_stream(s)).map_err(map_connection_error) },
        )
    }

    fn close(&self, reason: &str) {
        self.connection.close(CLOSE_CODE_NORMAL, reason.as_bytes());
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
const CERTIFICATE_REQUIRED_ALERT: u8 = 116;
/// Numbers of the TLS alerts that reject a certificate: `bad_certificate`, `unsupported_certificate`,
/// `certificate_revoked`, `certificate_expired`, `certificate_unknown`, `unknown_ca`, and `decrypt_error`, which
/// reports a bad signature.
const UNTRUSTED_CERTIFICATE_ALERTS: [u8; 7] = [42, 43, 44, 45, 46, 48, 51];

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

struct QuicSender {
    connection: quinn::Connection,
    stream: quinn::SendStream,
    /// Whether a write is in progress, or was abandoned midway.
    is_writing: bool,
    has_timed_out: bool,
    /// Longest time for which the peer may read nothing.
    stall_timeout: Duration,
}

impl QuicSender {
    async fn write(&mut self, frames: Vec<Frame>) -> Result<(), StreamClosed> {
        let mut chunks = encode_chunks(frames);
        let mut remaining = &mut chunks[..];
        while !remaining.is_empty() {
            let Ok(written) = timeout(self.stall_timeout, self.stream.write_chunks(remaining)).await else {
                self.has_timed_out = true;
                let StreamClosed(reason) = write_timeout_error(self.stall_timeout);
                self.connection.close(CLOSE_CODE_NORMAL, reason.as_bytes());
                return Err(StreamClosed(reason));
            };
            let written = written.map_err(|error| match error {
                WriteError::ConnectionLost(error) => map_connection_error(error),
                WriteError::Stopped(_) => StreamClosed("stream closed by peer".into()),
                other => StreamClosed(other.to_string()),
            })?;
            remaining = &mut remaining[written.chunks..];
        }
        Ok(())
    }
}

impl FrameSender for QuicSender {
    fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(async move {
            self.is_writing = true;
            self.write(frames).await?;
            self.is_writing = false;
            Ok(())
        })
    }
}

impl Drop for QuicSender {
    fn drop(&mut self) {
        if self.is_writing {
            // Dropping alone would finish the stream, and the peer would close the whole connection over the
            // truncated frame.
            let _ = self.stream.reset(CLOSE_CODE_NORMAL);
        }
    }
}

/// Encodes frames into buffers for writing: adjacent small parts are copied together, large parts are shared.
fn encode_chunks(frames: Vec<Frame>) -> Vec<Bytes> {
    let mut chunks = Vec::with_capacity(frames.len());
    let mut coalesced = BytesMut::new();
    for frame in frames {
        for part in std::iter::once(frame.encode_without_body()).chain(frame.body) {
            if part.len() < COALESCE_THRESHOLD_BYTES {
                coalesced.extend_from_slice(&part);
                if coalesced.len() >= COALESCE_THRESHOLD_BYTES {
                    chunks.push(coalesced.split().freeze());
                }
            } else {
                if !coalesced.is_empty() {
                    chunks.push(coalesced.split().freeze());
                }
                chunks.push(part);
            }
        }
    }

    if !coalesced.is_empty() {
        chunks.push(coalesced.freeze());
    }
    chunks
}

struct QuicReceiver {
    connection: quinn::Connection,
    message_bytes_max: u32,
    initial_buffer_bytes: usize,
    stream: quinn::RecvStream,
    admission_check: Option<AdmissionCheck>,
    /// Bytes read from the stream and not yet consumed.
    chunk: Bytes,
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// The current frame's header, once complete, and whether the frame was admitted.
    current_frame: Option<(Header, bool)>,
    /// The bytes of the current frame buffered so far.
    buffer: Vec<u8>,
    /// The number of the current frame's bytes that were discarded.
    skipped: usize,
    /// Time at which bytes last arrived.
    last_received_at: Instant,
    /// Longest wait for more bytes of a partly received frame.
    stall_timeout: Duration,
    bad_frame: Option<BadFrame>,
}

impl QuicReceiver {
    /// Waits for the next frame's header. It stays buffered until the frame is complete.
    async fn read_header(&mut self) -> Result<Header, StreamClosed> {
        while self.header_len < HEADER_LEN {
            self.fill_chunk().await?;
            if self.header_len == 0 {
                // Restart the stall timer: this frame's first bytes may have arrived long ago, with the previous frame.
                self.last_received_at = clock::now();
            }
            let count = self.chunk.len().min(HEADER_LEN - self.header_len);
            self.chunk.copy_to_slice(&mut self.header[self.header_len..self.header_len + count]);
            self.header_len += count;
        }
        Header::decode_with_limit(self.message_bytes_max, &self.header).map_err(|e| self.close_malformed(&e))
    }

    async fn read_frame(&mut self) -> Result<Frame, StreamClosed> {
        let (header, mut admitted) = match self.current_frame {
            Some(current) => current,
            None => {
                if self.header_len == HEADER_LEN {
                    // The time since `peek_header` is not the peer's delay.
                    self.last_received_at = clock::now();
                }
                let header = self.read_header().await?;
                let initial_range = 0..header.payload_len().min(self.initial_buffer_bytes);
                let admitted = self.admission_check.as_mut().is_none_or(|check| check(&header, initial_range));
                *self.current_frame.insert((header, admitted))
            }
        };

        while self.buffer.len() + self.skipped < header.payload_len() {
            self.fill_chunk().await?;
            let count = self.chunk.len().min(header.payload_len() - self.buffer.len() - self.skipped);
            if admitted && !self.buffer_bytes(count, &header) {
                // Discard the whole frame, including the bytes buffered so far.
                admitted = false;
                self.current_frame = Some((header, admitted));
                self.skipped = std::mem::take(&mut self.buffer).len();
            }
            if !admitted {
                self.skipped += count;
                self.chunk.advance(count);
            }
        }

        let payload = Bytes::from(std::mem::take(&mut self.buffer));
        let frame = match admitted {
            true => Frame::decode(header, payload).map_err(|e| self.close_malformed(&e)),
            false => Ok(Frame::new(header.correlation_id, Done {})),
        };
        (self.current_frame, self.header_len, self.skipped) = (None, 0, 0);
        frame
    }

    /// Moves `count` bytes into a buffer that grows to the frame's length at most, and never far ahead of the bytes
    /// received. Returns false, with nothing moved, if the admission check rejects a larger buffer.
    fn buffer_bytes(&mut self, count: usize, header: &Header) -> bool {
        let len = self.buffer.len();
        let payload_len = header.payload_len();
        let admitted_bytes = self.buffer.capacity().max(payload_len.min(self.initial_buffer_bytes));
        if self.buffer.capacity() < len + count {
            let capacity = (2 * len).max(self.initial_buffer_bytes).max(len + count).min(payload_len);
            if capacity > admitted_bytes
                && !self.admission_check.as_mut().is_none_or(|check| check(header, admitted_bytes..capacity))
            {
                return false;
            }
            self.buffer.reserve_exact(capacity - len);
        }

        self.buffer.extend_from_slice(&self.chunk[..count]);
        self.chunk.advance(count);
        true
    }

    /// Reads from the stream into `chunk`, unless `chunk` still has unconsumed bytes.
    async fn fill_chunk(&mut self) -> Result<(), StreamClosed> {
        if !self.chunk.is_empty() {
            return Ok(());
        }

        let is_mid_frame = self.header_len > 0;
        let read = self.stream.read_chunk(READ_CHUNK_BYTES, true);
        let read = if is_mid_frame {
            timeout_at(self.last_received_at + self.stall_timeout, read).await
        } else {
            Ok(read.await)
        };
        let Ok(read) = read else { return Err(self.close_stalled()) };

        match read {
            Ok(Some(chunk)) => {
                self.last_received_at = clock::now();
                self.chunk = chunk.bytes;
                Ok(())
            }
            Ok(None) => Err(self.handle_eof()),
            Err(ReadError::ConnectionLost(error)) => Err(map_connection_error(error)),
            Err(other) => Err(StreamClosed(other.to_string())),
        }
    }

    /// Returns the received and the total bytes of the current frame.
    fn progress(&self) -> (usize, usize) {
        let payload_len = self.current_frame.map_or(0, |(header, _)| header.payload_len());
        (self.header_len + self.buffer.len() + self.skipped, HEADER_LEN + payload_len)
    }

    fn handle_eof(&mut self) -> StreamClosed {
        match self.progress() {
            (0, _) => StreamClosed("stream closed".into()),
            (found, expected) => self.close_malformed(&FrameError::Truncated { found, expected }),
        }
    }

    fn close_stalled(&mut self) -> StreamClosed {
        let (found, expected) = self.progress();
        let seconds = self.stall_timeout.as_secs();
        self.close(format!("read timed out: no data for {seconds} s after {found} of {expected} bytes of a frame"))
    }

    fn close_malformed(&mut self, error: &FrameError) -> StreamClosed {
        self.close(error.to_string())
    }

    fn close(&mut self, reason: String) -> StreamClosed {
        let kind = self.header[..self.header_len].get(1).and_then(|kind| Kind::from_u8(*kind));
        self.bad_frame = Some(BadFrame { kind });
        self.connection.close(CLOSE_CODE_MALFORMED, reason.as_bytes());
        StreamClosed(reason)
    }
}

impl FrameReceiver for QuicReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(self.read_frame())
    }

    fn peek_header(&mut self) -> BoxFuture<'_, Result<Option<Header>, StreamClosed>> {
        Box::pin(async move { self.read_header().await.map(Some) })
    }

    fn is_arriving(&self) -> bool {
        self.header_len > 0
    }

    fn bad_frame(&self) -> Option<BadFrame> {
        self.bad_frame
    }

    fn set_gate(&mut self, check: AdmissionCheck) {
        self.admission_check = Some(check);
    }
}

#[cfg(all(test, feature = "node"))]
mod tests;
