//! Connections of an HTTP listener, limited in number and in idle time.
//!
//! **Invariant:** however many connections monitors leave open, they hold at most [`limits::HTTP_CONNECTIONS_MAX`] file
//! descriptors, and a new connection is always served: at the limit the oldest one is closed, if possible one
//! that is not being served.

use crate::{
    bad_input::{BadInput, BadInputLog},
    tcp::{Security, Stream, Tls},
};
use axum::{extract::connect_info::Connected, serve::IncomingStream};
use futures_util::{FutureExt as _, future::BoxFuture};
use highwater_protocol::{clock, limits};
use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::{Instant, Sleep, sleep_until},
};

/// The timeout for a complete request, from its first byte. Larger requests than those of monitors get more time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout before a request: longer than usual scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum size of a request, which is parsed before its client has logged in.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The number of a request's first bytes that are kept for the log.
const REQUEST_LINE_BYTES_MAX: usize = 100;
/// The starts of the responses with which the HTTP library rejects a request that it cannot parse.
const PARSE_ERROR_RESPONSES: [&[u8]; 3] = [b"HTTP/1.1 400", b"HTTP/1.1 414", b"HTTP/1.1 431"];
/// Those responses lack this header, which tells them from a handler's.
const CONTENT_TYPE: &[u8] = b"content-type:";

/// The limits of one request, until the first byte of its response.
#[derive(Clone, Copy)]
pub(crate) struct RequestLimits {
    pub(crate) timeout: Duration,
    pub(crate) bytes_max: usize,
}

impl RequestLimits {
    const MONITORING: Self = Self { timeout: REQUEST_TIMEOUT, bytes_max: REQUEST_BYTES_MAX };
}

/// Accepts connections for axum.
pub(crate) struct BoundedListener {
    socket: TcpListener,
    tls: Tls,
    /// Senders that each close one open connection, oldest connection first, each with [`Peer::is_being_served`].
    close_senders: VecDeque<(oneshot::Sender<()>, Arc<AtomicBool>)>,
    log: Arc<BadInputLog>,
    pub(crate) limits: RequestLimits,
}

impl BoundedListener {
    pub(crate) fn new(socket: TcpListener, tls: Tls) -> Self {
        Self { socket, tls, close_senders: VecDeque::new(), log: Arc::default(), limits: RequestLimits::MONITORING }
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = TimeoutStream<LazyStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let (stream, address) = axum::serve::Listener::accept(&mut self.socket).await;

        self.close_senders.retain(|(close, _)| !close.is_closed());
        let oldest_idle = self.close_senders.iter().position(|(_, is_being_served)| !is_being_served.load(Relaxed));
        if self.close_senders.len() >= limits::HTTP_CONNECTIONS_MAX
            && let Some((close, _)) = self.close_senders.remove(oldest_idle.unwrap_or(0))
        {
            let _ = close.send(());
        }

        let (close, closed) = oneshot::channel();
        let peer = Peer { address, security: Arc::default(), is_being_served: Arc::default() };
        self.close_senders.push_back((close, peer.is_being_served.clone()));

        let handshake = handshake(self.tls.clone(), stream, peer.clone(), self.log.clone()).boxed();
        let stream = LazyStream { peer, handshake: Some(handshake), stream: None };
        let mut stream = TimeoutStream::new(stream, closed, address, self.log.clone());
        stream.limits = self.limits;
        (stream, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// The client of a connection, which handlers get as `ConnectInfo<Peer>`.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    /// Set by the handshake, and so before the first request.
    pub(crate) security: Arc<OnceLock<Security>>,
    /// Set while a request that has logged in is handled. Such connections are the last to make room for new ones.
    pub(crate) is_being_served: Arc<AtomicBool>,
}

impl Peer {
    pub(crate) fn security(&self) -> Security {
        self.security.get().cloned().unwrap_or_default()
    }

    /// Whether passwords and tokens may be sent on the connection.
    pub(crate) fn is_private(&self) -> bool {
        self.security().is_encrypted || self.address.ip().to_canonical().is_loopback()
    }
}

impl Connected<IncomingStream<'_, BoundedListener>> for Peer {
    fn connect_info(incoming: IncomingStream<'_, BoundedListener>) -> Self {
        incoming.io().stream.peer.clone()
    }
}

async fn handshake(tls: Tls, socket: TcpStream, peer: Peer, log: Arc<BadInputLog>) -> io::Result<Stream> {
    let stream = tls.accept(socket).await.map_err(|error| {
        log.record(&BadInput::new("http", &peer.address.to_string(), "", &error.to_string()));
        io::ErrorKind::ConnectionAborted
    })?;
    peer.security.get_or_init(|| stream.security());
    Ok(stream)
}

/// A connection whose TLS handshake runs when it is first used, so that a slow client delays no other.
pub(crate) struct LazyStream {
    peer: Peer,
    handshake: Option<BoxFuture<'static, io::Result<Stream>>>,
    stream: Option<Stream>,
}

impl LazyStream {
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Stream>>> {
        if let Some(handshake) = &mut self.handshake {
            let result = ready!(handshake.poll_unpin(context));
            self.handshake = None;
            self.stream = Some(result?);
        }
        Poll::Ready(self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

impl AsyncRead for LazyStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_stream(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for LazyStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_stream(context))?.poll_write(context, bytes)
    }

    // Neither of these waits for a handshake: the node would not shut down while a client is silent.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.as_mut().map_or(Poll::Ready(Ok(())), |stream| Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.as_mut().map_or(Poll::Ready(Ok(())), |stream| Pin::new(stream).poll_shutdown(context))
    }
}

/// A stream that fails when its client exceeds a timeout, or when it is evicted for a newer connection. It logs a
/// connection that the node closes over an invalid or incomplete request.
pub(crate) struct TimeoutStream<S> {
    stream: S,
    closed: Option<oneshot::Receiver<()>>,
    /// Whether a request has started and has no response yet.
    request_in_progress: bool,
    /// The bytes received since the last response.
    request_bytes: usize,
    limits: RequestLimits,
    deadline: Pin<Box<Sleep>>,
    address: SocketAddr,
    log: Arc<BadInputLog>,
    /// The first bytes of the latest request.
    request_start: Vec<u8>,
    /// What is wrong with the latest request, should the node close the connection now.
    fault: Option<&'static str>,
}

impl<S> Drop for TimeoutStream<S> {
    fn drop(&mut self) {
        let Some(reason) = self.fault else { return };
        let start = String::from_utf8_lossy(&self.request_start);
        let address = self.address.to_string();
        // The request line ends in the version.
        self.log.record(&BadInput { request: start.lines().next(), ..BadInput::new("http", &address, "", reason) });
    }
}

impl<S> TimeoutStream<S> {
    fn new(stream: S, closed: oneshot::Receiver<()>, address: SocketAddr, log: Arc<BadInputLog>) -> Self {
        Self {
            stream,
            closed: Some(closed),
            request_in_progress: false,
            request_bytes: 0,
            limits: RequestLimits::MONITORING,
            deadline: Box::pin(sleep_until(clock::now() + IDLE_TIMEOUT)),
            address,
            log,
            request_start: Vec::new(),
            fault: None,
        }
    }

    fn reset_deadline(&mut self, timeout: Duration) {
        let deadline: Instant = clock::now() + timeout;
        self.deadline.as_mut().reset(deadline);
    }

    /// Resolves when the connection has timed out, or is evicted for a newer one.
    fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if let Some(closed) = &mut self.closed
            && let Poll::Ready(close) = Pin::new(closed).poll(context)
        {
            self.closed = None;
            if close.is_ok() {
                return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
            }
        }
        ready!(self.deadline.as_mut().poll(context));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(error) = self.poll_expired(context) {
            return Poll::Ready(Err(error));
        }
        let filled_before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        let received = &buffer.filled()[filled_before..];
        if received.is_empty() {
            // The client has closed the connection itself.
            self.fault = None;
        } else if !std::mem::replace(&mut self.request_in_progress, true) {
            let timeout = self.limits.timeout;
            self.reset_deadline(timeout);
            self.request_start = received[..received.len().min(REQUEST_LINE_BYTES_MAX)].to_vec();
            self.fault = Some("request is incomplete or not HTTP/1");
        }

        self.request_bytes += received.len();
        if self.request_bytes > REQUEST_BYTES_MAX {
            let deadline = self.deadline.deadline() + highwater_protocol::wire::pace::transfer_time_max(received.len());
            self.deadline.as_mut().reset(deadline);
        }
        if self.request_bytes > self.limits.bytes_max {
            self.fault = Some("request is too large");
            buffer.set_filled(filled_before);
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Poll::Ready(error) = self.poll_expired(context) {
            return Poll::Ready(Err(error));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        if std::mem::take(&mut self.request_in_progress) {
            let is_rejection = PARSE_ERROR_RESPONSES.iter().any(|start| bytes.starts_with(start))
                && !bytes.windows(CONTENT_TYPE.len()).any(|window| window == CONTENT_TYPE);
            self.fault = is_rejection.then_some("invalid request");
        }
        self.request_bytes = 0;
        self.reset_deadline(IDLE_TIMEOUT);
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    fn accept(stream: DuplexStream, closed: oneshot::Receiver<()>) -> TimeoutStream<DuplexStream> {
        TimeoutStream::new(stream, closed, ([10, 0, 0, 1], 5_000).into(), Arc::default())
    }

    #[tokio::test(start_paused = true)]
    async fn http_connection_is_logged_only_if_it_is_closed_over_a_bad_request() {
        for (response, is_logged) in [("HTTP/1.1 200 OK", false), ("HTTP/1.1 400 Bad Request", true), ("", true)] {
            let (mut client, server) = duplex(100);
            let mut server = accept(server, oneshot::channel().1);
            client.write_all(b"GET / HTTP/9\r\n").await.unwrap();
            server.read_exact(&mut [0; 14]).await.unwrap();
            server.write_all(response.as_bytes()).await.unwrap();

            let log = server.log.clone();
            drop(server);
            let line = ("10.0.0.1".to_owned(), String::new(), Some("GET / HTTP/9".to_owned()), None);
            assert_eq!(log.logged(), Vec::from_iter(is_logged.then_some(line)), "{response}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn http_request_over_64_kib_fails_its_connection() {
        let (mut client, server) = duplex(1 << 20);
        let mut server = accept(server, oneshot::channel().1);
        client.write_all(&vec![b'a'; 2 * REQUEST_BYTES_MAX + 1]).await.unwrap();

        server.read_exact(&mut vec![0; REQUEST_BYTES_MAX]).await.unwrap();
        server.write_all(b"ok").await.unwrap();
        server.read_exact(&mut vec![0; REQUEST_BYTES_MAX]).await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test(start_paused = true)]
    async fn http_request_timeout_starts_at_first_byte_and_is_not_extended_by_later_bytes() {
        let (mut client, server) = duplex(100);
        let (_close, closed) = oneshot::channel();
        let mut server = accept(server, closed);
        let started = clock::now();
        let seconds = || started.elapsed().as_secs();

        client.write_all(b"GET /").await.unwrap();
        server.read_exact(&mut [0; 5]).await.unwrap();
        server.write_all(b"ok").await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;

        // Sending one byte at a time does not extend the request's timeout.
        let slow_client = async {
            for _ in 0..5 {
                client.write_all(b"G").await.unwrap();
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        };
        let read_result = async { server.read_exact(&mut [0; 100]).await.map_err(|error| (error.kind(), seconds())) };
        assert_eq!(futures_util::join!(read_result, slow_client).0, Err((io::ErrorKind::TimedOut, 70)));
    }

    #[tokio::test(start_paused = true)]
    async fn reading_from_http_connection_fails_when_client_stays_silent_or_is_evicted() {
        let (_client, server) = duplex(100);
        let (close, closed) = oneshot::channel();
        let mut server = accept(server, closed);
        let started = clock::now();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), IDLE_TIMEOUT);
        assert!(!close.is_closed());

        let (_client, server) = duplex(100);
        let (close, closed) = oneshot::channel();
        let mut server = accept(server, closed);
        close.send(()).unwrap();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
