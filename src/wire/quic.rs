//! Frame streams over QUIC, each carried by one bidirectional QUIC stream. Used by both client and gateway. A frame has
//! a fixed-size header, an encoded message and a body (record batches).
//!
//! Invariants:
//! - no buffer is larger than its frame, or than twice what has arrived, whatever a header claims;
//! - limits and admission are checked before the first byte is buffered;
//! - `receive` may be dropped at any await: what has arrived stays in the stream;
//! - a malformed or truncated frame closes the connection, and the reason is sent to the peer;
//! - a send that is cancelled in the middle of a frame resets its stream; the connection's other streams are
//!   unaffected;
//! - small pieces are copied into contiguous buffers for sending, large ones are sent without a copy.
//!
//! Not here: certificates (`tls`), and the admission of clients (`gateway`).

use super::{
    Connection, Done, Frame, FrameError, Gate, HEADER_LEN, Header, Link, LinkClosed, LinkReceiver, LinkSender,
    link::{WRITE_STALL_MAX, took_nothing},
};
use crate::{clock, limits, tls::ALPN_NATIVE};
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
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};

/// Idle timeout: a connection on which nothing arrives for this long is dead.
pub const IDLE_MAX: Duration = Duration::from_secs(10);
/// Interval between a client's keep-alive packets.
pub const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// The time after which a partly received frame is abandoned if no more of it arrives.
pub const FRAME_STALL_MAX: Duration = Duration::from_secs(10);
/// Maximum number of streams that one connection may have open at a time.
pub const LINKS_MAX: u32 = 256;

/// The receive window of one stream: the maximum bytes that may be in flight to a receiver that does not read.
const LINK_WINDOW: u32 = 2 << 20;
/// The receive window for all streams of a connection together, in bytes.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Size in bytes below which buffers are copied together before they are written.
const PIECE_BYTES_MIN: usize = 16 << 10;
/// Maximum bytes taken from a stream in one read.
const CHUNK_BYTES: usize = 64 << 10;
/// Initial size of a frame's receive buffer, in bytes; the buffer grows only as bytes arrive.
const FIRST_BUFFER: usize = 16 << 10;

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
const CLOSED: VarInt = VarInt::from_u32(0);
/// QUIC error code for a close because of a malformed frame.
const MALFORMED: VarInt = VarInt::from_u32(1);

/// The kind of network path between the two sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Both sides are on the same machine: packets have [`LOOPBACK_MTU`] bytes.
    Loopback,
    /// The path crosses a network: packets have 1,200 B, or as many as path MTU discovery allows.
    Network,
}

impl Way {
    /// Returns the kind of path to or from `remote`.
    pub fn to(remote: SocketAddr) -> Self {
        if remote.ip().to_canonical().is_loopback() { Way::Loopback } else { Way::Network }
    }
}

fn transport(way: Way) -> TransportConfig {
    let mut acknowledge = AckFrequencyConfig::default();
    acknowledge.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK)).max_ack_delay(Some(ACK_DELAY));

    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(LINKS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(LINK_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .ack_frequency_config(Some(acknowledge))
        .max_idle_timeout(Some(VarInt::from_u32(10_000).into()));

    const { assert!(IDLE_MAX.as_millis() == 10_000 && KEEP_ALIVE.as_millis() * 3 < IDLE_MAX.as_millis()) };
    if way == Way::Loopback {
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
pub fn client_config(mut tls: rustls::ClientConfig, way: Way) -> Result<quinn::ClientConfig, NoInitialCipherSuite> {
    tls.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let mut transport = transport(way);
    transport.keep_alive_interval(Some(KEEP_ALIVE));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Builds the QUIC config of a gateway, with [`ALPN_NATIVE`] as the ALPN protocol name.
pub fn server_config(mut tls: rustls::ServerConfig, way: Way) -> Result<quinn::ServerConfig, NoInitialCipherSuite> {
    tls.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    config.transport_config(Arc::new(transport(way)));
    Ok(config)
}

/// Configures an endpoint to accept packets as large as those sent over loopback.
pub fn take_large_packets(config: &mut EndpointConfig) {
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
) -> Result<QuicConnection, LinkClosed> {
    let connecting = endpoint.connect_with(config, address, name);
    let connecting = connecting.map_err(|e| LinkClosed(format!("failed to start connecting to {address}: {e}")))?;
    let connection =
        connecting.await.map_err(|e| LinkClosed(format!("failed to connect to {address}: {}", closed_by(e).0)))?;
    Ok(QuicConnection { connection, head_bytes_max: limits::ANSWER_HEAD_BYTES_MAX })
}

/// A connection over QUIC.
#[derive(Clone)]
pub struct QuicConnection {
    connection: quinn::Connection,
    /// Size limit of a received frame's message, in bytes. A client's limit is higher than a node's, as responses may
    /// be longer than requests.
    head_bytes_max: u32,
}

impl QuicConnection {
    /// Wraps an established connection on the accepting side.
    pub fn new(connection: quinn::Connection) -> Self {
        Self { connection, head_bytes_max: limits::FRAME_HEAD_BYTES_MAX }
    }

    #[cfg(test)]
    pub(crate) fn quinn(&self) -> &quinn::Connection {
        &self.connection
    }

    /// Returns the address of the peer.
    pub fn remote_address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Resolves when the connection is closed, by either side.
    pub async fn closed(&self) -> LinkClosed {
        closed_by(self.connection.closed().await)
    }

    fn link(&self, (send, receive): (quinn::SendStream, quinn::RecvStream)) -> Link {
        Link { sender: Box::new(self.sender(send)), receiver: Box::new(self.receiver(receive)) }
    }

    fn sender(&self, stream: quinn::SendStream) -> QuicSender {
        QuicSender { connection: self.connection.clone(), stream, writes: false, stall: WRITE_STALL_MAX }
    }

    fn receiver(&self, stream: quinn::RecvStream) -> QuicReceiver {
        QuicReceiver {
            connection: self.connection.clone(),
            head_bytes_max: self.head_bytes_max,
            stream,
            gate: None,
            chunk: Bytes::new(),
            header: [0; HEADER_LEN],
            header_len: 0,
            coming: None,
            buffer: Vec::new(),
            skipped: 0,
            heard: clock::now(),
            stall: FRAME_STALL_MAX,
        }
    }
}

impl Connection for QuicConnection {
    fn open(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        Box::pin(async move { self.connection.open_bi().await.map(|s| self.link(s)).map_err(closed_by) })
    }

    fn accept(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        Box::pin(async move { self.connection.accept_bi().await.map(|s| self.link(s)).map_err(closed_by) })
    }

    fn close(&self, reason: &str) {
        self.connection.close(CLOSED, reason.as_bytes());
    }
}

/// The error message for a client that presented no certificate to a listener with `client_certificates`.
pub const NEEDS_CERTIFICATE: &str = "client certificate required (signed by the cluster CA)";
/// Number of the TLS alert `certificate_required` (RFC 8446), which QUIC carries as in RFC 9001, section 4.8.
const CERTIFICATE_REQUIRED: u8 = 116;

fn closed_by(error: ConnectionError) -> LinkClosed {
    LinkClosed(match error {
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::crypto(CERTIFICATE_REQUIRED) =>
        {
            NEEDS_CERTIFICATE.into()
        }
        ConnectionError::ConnectionClosed(close) => {
            let said = String::from_utf8_lossy(&close.reason).into_owned();
            // The message of our own verifier is embedded in the TLS library's error text.
            match said.split_once("Other(OtherError(") {
                Some((_, ours)) => ours.strip_suffix("))").unwrap_or(ours).to_owned(),
                None => ConnectionError::ConnectionClosed(close).to_string(),
            }
        }
        ConnectionError::ApplicationClosed(close) => String::from_utf8_lossy(&close.reason).into_owned(),
        ConnectionError::LocallyClosed => "closed locally".into(),
        ConnectionError::TimedOut => format!("idle timeout: nothing received from peer for {} s", IDLE_MAX.as_secs()),
        ConnectionError::Reset => "reset by peer, which has restarted".into(),
        other => other.to_string(),
    })
}

struct QuicSender {
    connection: quinn::Connection,
    stream: quinn::SendStream,
    /// Whether a write is in progress, or was abandoned midway.
    writes: bool,
    /// Longest time for which the peer may read nothing.
    stall: Duration,
}

impl QuicSender {
    async fn write(&mut self, frames: Vec<Frame>) -> Result<(), LinkClosed> {
        let mut pieces = pieces(frames);
        let mut left = &mut pieces[..];
        while !left.is_empty() {
            let Ok(written) = timeout(self.stall, self.stream.write_chunks(left)).await else {
                let LinkClosed(reason) = took_nothing(self.stall);
                self.connection.close(CLOSED, reason.as_bytes());
                return Err(LinkClosed(reason));
            };
            let written = written.map_err(|error| match error {
                WriteError::ConnectionLost(error) => closed_by(error),
                WriteError::Stopped(_) => LinkClosed("stream closed by peer".into()),
                other => LinkClosed(other.to_string()),
            })?;
            left = &mut left[written.chunks..];
        }
        Ok(())
    }
}

impl LinkSender for QuicSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move {
            self.writes = true;
            self.write(frames).await?;
            self.writes = false;
            Ok(())
        })
    }
}

impl Drop for QuicSender {
    fn drop(&mut self) {
        if self.writes {
            // Dropping alone would finish the stream, and the peer would close the whole connection over the
            // truncated frame.
            let _ = self.stream.reset(CLOSED);
        }
    }
}

/// Encodes frames into buffers for writing: adjacent small parts are copied together, large parts are shared.
fn pieces(frames: Vec<Frame>) -> Vec<Bytes> {
    let mut pieces = Vec::with_capacity(frames.len());
    let mut small = BytesMut::new();
    for frame in frames {
        for part in std::iter::once(frame.encode_head()).chain(frame.body) {
            if part.len() < PIECE_BYTES_MIN {
                small.extend_from_slice(&part);
                if small.len() >= PIECE_BYTES_MIN {
                    pieces.push(small.split().freeze());
                }
            } else {
                if !small.is_empty() {
                    pieces.push(small.split().freeze());
                }
                pieces.push(part);
            }
        }
    }

    if !small.is_empty() {
        pieces.push(small.freeze());
    }
    pieces
}

struct QuicReceiver {
    connection: quinn::Connection,
    head_bytes_max: u32,
    stream: quinn::RecvStream,
    gate: Option<Gate>,
    /// Bytes read from the stream and not yet consumed.
    chunk: Bytes,
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// The current frame's header, once complete, and whether the frame was admitted.
    coming: Option<(Header, bool)>,
    /// The bytes of the current frame buffered so far.
    buffer: Vec<u8>,
    /// The number of the current frame's bytes that were discarded.
    skipped: usize,
    /// Time at which bytes last arrived.
    heard: Instant,
    /// Longest wait for more bytes of a partly received frame.
    stall: Duration,
}

impl QuicReceiver {
    async fn frame(&mut self) -> Result<Frame, LinkClosed> {
        let (header, mut admitted) = match self.coming {
            Some(coming) => coming,
            None => {
                while self.header_len < HEADER_LEN {
                    self.more().await?;
                    if self.header_len == 0 {
                        // Restart the stall timer: this frame's first bytes may have arrived long ago, with the
                        // previous frame.
                        self.heard = clock::now();
                    }
                    let take = self.chunk.len().min(HEADER_LEN - self.header_len);
                    self.chunk.copy_to_slice(&mut self.header[self.header_len..self.header_len + take]);
                    self.header_len += take;
                }
                let header = Header::decode_up_to(self.head_bytes_max, &self.header).map_err(|e| self.malformed(&e))?;
                let first = 0..header.rest_len().min(FIRST_BUFFER);
                let admitted = self.gate.as_mut().is_none_or(|gate| gate(&header, first));
                *self.coming.insert((header, admitted))
            }
        };

        while self.buffer.len() + self.skipped < header.rest_len() {
            self.more().await?;
            let take = self.chunk.len().min(header.rest_len() - self.buffer.len() - self.skipped);
            if admitted && !self.keep(take, &header) {
                // Discard the whole frame, including the bytes buffered so far.
                admitted = false;
                self.coming = Some((header, admitted));
                self.skipped = std::mem::take(&mut self.buffer).len();
            }
            if !admitted {
                self.skipped += take;
                self.chunk.advance(take);
            }
        }

        (self.coming, self.header_len, self.skipped) = (None, 0, 0);
        if !admitted {
            return Ok(Frame::new(header.correlation, Done {}));
        }
        let rest = Bytes::from(std::mem::take(&mut self.buffer));
        Frame::decode(header, rest).map_err(|e| self.malformed(&e))
    }

    /// Moves `count` bytes into a buffer that grows to the frame's length at most, and never far ahead of the bytes
    /// received. Returns false, with nothing moved, if the admission check rejects a larger buffer.
    fn keep(&mut self, take: usize, header: &Header) -> bool {
        let len = self.buffer.len();
        let want = header.rest_len();
        let admitted = self.buffer.capacity().max(want.min(FIRST_BUFFER));
        if self.buffer.capacity() < len + take {
            let capacity = (2 * len).max(FIRST_BUFFER).max(len + take).min(want);
            if capacity > admitted && !self.gate.as_mut().is_none_or(|gate| gate(header, admitted..capacity)) {
                return false;
            }
            self.buffer.reserve_exact(capacity - len);
        }

        self.buffer.extend_from_slice(&self.chunk.split_to(take));
        true
    }

    /// Reads from the stream into `chunk`, unless `chunk` still has unconsumed bytes.
    async fn more(&mut self) -> Result<(), LinkClosed> {
        if !self.chunk.is_empty() {
            return Ok(());
        }

        let begun = self.header_len > 0;
        let read = self.stream.read_chunk(CHUNK_BYTES, true);
        let read = if begun { timeout_at(self.heard + self.stall, read).await } else { Ok(read.await) };
        let Ok(read) = read else { return Err(self.stalled()) };

        match read {
            Ok(Some(chunk)) => {
                self.heard = clock::now();
                self.chunk = chunk.bytes;
                Ok(())
            }
            Ok(None) => Err(self.ended()),
            Err(ReadError::ConnectionLost(error)) => Err(closed_by(error)),
            Err(other) => Err(LinkClosed(other.to_string())),
        }
    }

    /// Returns the received and the total bytes of the current frame.
    fn progress(&self) -> (usize, usize) {
        let rest = self.coming.map_or(0, |(header, _)| header.rest_len());
        (self.header_len + self.buffer.len() + self.skipped, HEADER_LEN + rest)
    }

    fn ended(&self) -> LinkClosed {
        match self.progress() {
            (0, _) => LinkClosed("stream closed".into()),
            (found, expected) => self.malformed(&FrameError::CutOff { found, expected }),
        }
    }

    fn stalled(&self) -> LinkClosed {
        let (found, expected) = self.progress();
        let seconds = self.stall.as_secs();
        self.close(format!("read timed out: no data for {seconds} s after {found} of {expected} bytes of a frame"))
    }

    fn malformed(&self, error: &FrameError) -> LinkClosed {
        self.close(error.to_string())
    }

    fn close(&self, reason: String) -> LinkClosed {
        self.connection.close(MALFORMED, reason.as_bytes());
        LinkClosed(reason)
    }
}

impl LinkReceiver for QuicReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, LinkClosed>> {
        Box::pin(self.frame())
    }

    fn is_arriving(&self) -> bool {
        self.header_len > 0
    }

    fn set_gate(&mut self, gate: Gate) {
        self.gate = Some(gate);
    }
}

#[cfg(all(test, feature = "node"))]
mod tests {
    use super::*;
    use crate::api::{Done, Hello, Kind, Produced};

    struct Pair {
        client: QuicConnection,
        server: QuicConnection,
        _endpoints: [quinn::Endpoint; 2],
    }

    async fn pair() -> Pair {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());

        let server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)
            .unwrap();

        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();

        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = quinn::Endpoint::server(server_config(server, Way::Network).unwrap(), any).unwrap();
        let dialler = quinn::Endpoint::client(any).unwrap();
        let config = client_config(client, Way::Network).unwrap();
        let address = listener.local_addr().unwrap();
        let (dialled, accepted) = tokio::join!(connect(&dialler, config, address, "localhost"), async {
            listener.accept().await.unwrap().await.unwrap()
        });
        Pair { client: dialled.unwrap(), server: QuicConnection::new(accepted), _endpoints: [listener, dialler] }
    }

    #[tokio::test]
    async fn frames_arrive_whole_and_in_order_whatever_their_size() {
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        let sizes = [0_usize, 1, 15, 16 << 10, 100, 3 << 20, 7];
        let frames: Vec<_> = (0_u32..)
            .zip(sizes)
            .map(|(n, len)| {
                let parts =
                    vec![Bytes::from(vec![u8::try_from(n).unwrap(); len / 2]), Bytes::from(vec![9; len - len / 2])];
                Frame::new(n, Produced::default()).with_body(parts)
            })
            .collect();

        let sent = frames.clone();
        let (_, got) = tokio::join!(async { here.sender.send(sent).await.unwrap() }, async {
            let mut there = pair.server.accept().await.unwrap();
            let mut got = Vec::new();
            for _ in 0..sizes.len() {
                got.push(there.receiver.receive().await.unwrap());
            }
            there.sender.send(vec![Frame::new(99, Done {})]).await.unwrap();
            got
        });

        for (sent, got) in frames.iter().zip(&got) {
            assert_eq!((sent.correlation, &sent.message, sent.body()), (got.correlation, &got.message, got.body()));
        }
        assert_eq!(here.receiver.receive().await.unwrap().correlation, 99);
    }

    #[tokio::test]
    async fn answers_may_have_longer_heads_than_requests() {
        let long = || Hello { client: "x".repeat(2 << 20), ..Hello::default() };
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        here.sender.send(vec![Frame::new(1, Hello::default())]).await.unwrap();
        let mut there = pair.server.accept().await.unwrap();
        there.receiver.receive().await.unwrap();

        let (sent, got) = tokio::join!(there.sender.send(vec![Frame::new(2, long())]), here.receiver.receive());
        assert_eq!((sent, got.unwrap().message), (Ok(()), long().into()));
        let (_, refused) = tokio::join!(here.sender.send(vec![Frame::new(3, long())]), there.receiver.receive());
        assert!(refused.unwrap_err().0.contains("the limit is 1048576"));
    }

    #[tokio::test]
    async fn a_dropped_receive_loses_nothing() {
        let pair = pair().await;
        let (mut send, _receive) = pair.client.connection.open_bi().await.unwrap();
        let frame = Frame::new(5, Produced::default()).with_body(vec![Bytes::from(vec![3; 1000])]);
        let bytes: Vec<u8> = pieces(vec![frame.clone()]).concat();
        send.write_all(&bytes[..20]).await.unwrap();
        let mut there = pair.server.accept().await.unwrap();

        let early = tokio::time::timeout(Duration::from_millis(50), there.receiver.receive()).await;
        assert!(early.is_err(), "a partial frame must not be returned");

        send.write_all(&bytes[20..]).await.unwrap();
        assert_eq!(there.receiver.receive().await.unwrap(), frame);
    }

    #[tokio::test]
    async fn half_a_frame_is_waited_for_as_long_as_more_of_it_comes() {
        let pair = pair().await;
        let (mut send, _receive) = pair.client.connection.open_bi().await.unwrap();
        let frame = Frame::new(5, Produced::default()).with_body(vec![Bytes::from(vec![3; 1000])]);
        let bytes: Vec<u8> = pieces(vec![frame.clone()]).concat();
        send.write_all(&bytes[..20]).await.unwrap();

        let (_, stream) = pair.server.connection.accept_bi().await.unwrap();
        let mut there = pair.server.receiver(stream);
        there.stall = Duration::from_secs(3600);
        let dropped = tokio::time::timeout(Duration::from_millis(50), there.receive()).await;
        assert!(dropped.is_err(), "a partial frame must not be returned");

        send.write_all(&bytes[20..40]).await.unwrap();
        while there.progress().0 < 40 {
            let _ = tokio::time::timeout(Duration::from_millis(1), there.receive()).await;
        }

        there.stall = Duration::ZERO;
        let reason = format!("read timed out: no data for 0 s after 40 of {} bytes of a frame", bytes.len());
        let given_up = tokio::time::timeout(Duration::from_secs(30), there.receive()).await;
        assert_eq!(given_up.expect("receive should fail once the frame stalls").unwrap_err().0, reason);
        assert_eq!(pair.client.closed().await.0, reason);
    }

    /// A slow reader receives the start of a frame along with the previous frame; the stall timeout must not count from
    /// that moment.
    #[tokio::test]
    async fn a_frame_stands_still_from_when_it_is_looked_at() {
        let pair = pair().await;
        let (mut send, _receive) = pair.client.connection.open_bi().await.unwrap();
        let frame = Frame::new(5, Produced::default());
        let bytes = [frame.encode_head(), frame.encode_head()].concat();
        send.write_all(&bytes[..bytes.len() - 1]).await.unwrap();
        let (_, stream) = pair.server.connection.accept_bi().await.unwrap();
        let mut there = pair.server.receiver(stream);
        assert_eq!(there.receive().await.unwrap(), frame);

        there.heard -= FRAME_STALL_MAX;
        let waits = tokio::time::timeout(Duration::from_millis(50), there.receive()).await;
        assert!(waits.is_err(), "{waits:?}");

        send.write_all(&bytes[bytes.len() - 1..]).await.unwrap();
        assert_eq!(there.receive().await.unwrap(), frame);
    }

    #[tokio::test]
    async fn a_request_that_is_given_up_half_written_ends_its_link_alone() {
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 8 << 20])]);
        let dropped = tokio::time::timeout(Duration::from_millis(100), here.sender.send(vec![large])).await;
        assert!(dropped.is_err(), "send should block on the full flow-control window");
        drop(here);

        let mut half = pair.server.accept().await.unwrap();
        half.receiver.receive().await.unwrap_err();

        let mut here = pair.client.open().await.unwrap();
        let small = Frame::new(2, Done {});
        here.sender.send(vec![small.clone()]).await.unwrap();
        let mut there = pair.server.accept().await.unwrap();
        assert_eq!(there.receiver.receive().await.unwrap(), small);
    }

    #[tokio::test]
    async fn who_takes_nothing_is_cut_off() {
        let pair = pair().await;
        let (stream, _receive) = pair.client.connection.open_bi().await.unwrap();
        let mut here = pair.client.sender(stream);
        here.stall = Duration::ZERO;
        let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 16 << 20])]);
        let reason = "write timed out: peer read nothing for 0 s";
        assert_eq!(here.send(vec![large]).await, Err(LinkClosed(reason.into())));
        pair.server.closed().await;
    }

    #[tokio::test]
    async fn what_the_gate_refuses_is_thrown_away_and_the_next_frame_is_whole() {
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 1 << 20])]);
        let small = Frame::new(2, Produced::default()).with_body(vec![Bytes::from(vec![2; 10])]);
        let sent = vec![large, small.clone()];

        tokio::join!(async { here.sender.send(sent).await.unwrap() }, async {
            let mut there = pair.server.accept().await.unwrap();
            there.receiver.set_gate(Box::new(|header, _| header.body_len < 1000));
            assert_eq!(there.receiver.receive().await.unwrap(), Frame::new(1, Done {}));
            assert_eq!(there.receiver.receive().await.unwrap(), small);
        });
    }

    #[tokio::test]
    async fn the_gate_is_asked_for_what_came_and_may_refuse_in_the_middle() {
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        let large = Frame::new(1, Produced::default()).with_body(vec![Bytes::from(vec![1; 1 << 20])]);
        let small = Frame::new(2, Produced::default()).with_body(vec![Bytes::from(vec![2; 10])]);
        let sent = vec![large, small.clone()];

        tokio::join!(async { here.sender.send(sent).await.unwrap() }, async {
            let mut there = pair.server.accept().await.unwrap();
            let asked = Arc::new(parking_lot::Mutex::new(Vec::new()));
            let noted = asked.clone();
            there.receiver.set_gate(Box::new(move |_, bytes| {
                noted.lock().push(bytes.clone());
                bytes.end < 300_000
            }));
            assert_eq!(there.receiver.receive().await.unwrap(), Frame::new(1, Done {}));
            assert_eq!(there.receiver.receive().await.unwrap(), small);

            let asked = asked.lock();
            let (of_large, of_small) = asked.split_at(asked.len() - 1);
            assert_eq!((of_large[0].clone(), of_small[0].start), (0..FIRST_BUFFER, 0));
            assert!(
                of_large.windows(2).all(|two| two[0].end == two[1].start),
                "each byte must be checked exactly once: {of_large:?}"
            );
        });
    }

    #[tokio::test]
    async fn the_other_side_is_told_why() {
        let pair = pair().await;
        let mut here = pair.client.open().await.unwrap();
        here.sender.send(vec![Frame::new(0, Hello::default())]).await.unwrap();
        let _there = pair.server.accept().await.unwrap();
        pair.server.close("this node is shutting down");
        assert_eq!(here.receiver.receive().await.unwrap_err().0, "this node is shutting down");
    }

    #[tokio::test]
    async fn bytes_that_are_no_frame_close_the_connection_with_the_reason() {
        let long = |at: usize| {
            let mut bytes = Frame::new(0, Done {}).encode_head().to_vec();
            bytes[at..at + 4].copy_from_slice(&(1_u32 << 31).to_be_bytes());
            bytes
        };
        let table: [(Vec<u8>, &str); 6] = [
            (vec![7; 64], "unsupported frame version 7: expected 1"),
            (vec![1, 250, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "unknown frame kind 250"),
            (long(8), "frame message is too large: 2147483648 bytes, the limit is 1048576"),
            (long(12), "frame body is too large: 2147483648 bytes, the limit is 67108864"),
            (
                vec![1, Kind::Hello as u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0xc1],
                "failed to decode Hello message",
            ),
            (vec![1, Kind::Hello as u8, 0, 0, 0], "frame is truncated: got 5 of 16 bytes"),
        ];

        for (bytes, reason) in table {
            let pair = pair().await;
            let (mut send, _receive) = pair.client.connection.open_bi().await.unwrap();
            send.write_all(&bytes).await.unwrap();
            send.finish().unwrap();

            let mut there = pair.server.accept().await.unwrap();
            let error = there.receiver.receive().await.unwrap_err();
            assert!(error.0.starts_with(reason), "{}", error.0);
            assert!(pair.client.closed().await.0.starts_with(reason));
        }
    }
}
