//! Connections of an HTTP listener, limited in number and in idle time.
//!
//! **Invariant:** however many connections monitors leave open, they hold at most [`limits::HTTP_CONNECTIONS_MAX`] file
//! descriptors, and a new connection is always served: at the limit the oldest one is closed.

use crate::{clock, limits};
use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::{Instant, Sleep, sleep_until},
};

/// The timeout for a complete request, from the connection's start or the request's first byte.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout between requests: longer than usual scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Accepts connections for axum.
pub(super) struct BoundedListener {
    socket: TcpListener,
    /// Senders that each close one open connection, oldest connection first.
    close_senders: VecDeque<oneshot::Sender<()>>,
}

impl BoundedListener {
    pub(super) fn new(socket: TcpListener) -> Self {
        Self { socket, close_senders: VecDeque::new() }
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = TimeoutStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let (stream, address) = axum::serve::Listener::accept(&mut self.socket).await;

        self.close_senders.retain(|connection| !connection.is_closed());
        if self.close_senders.len() >= limits::HTTP_CONNECTIONS_MAX
            && let Some(oldest) = self.close_senders.pop_front()
        {
            let _ = oldest.send(());
        }

        let (close, closed) = oneshot::channel();
        self.close_senders.push_back(close);
        (TimeoutStream::new(stream, closed), address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// A stream that fails when its client exceeds a timeout, or when it is evicted for a newer connection.
pub(super) struct TimeoutStream<S> {
    stream: S,
    closed: Option<oneshot::Receiver<()>>,
    /// Whether a request has started and has no response yet.
    request_in_progress: bool,
    deadline: Pin<Box<Sleep>>,
}

impl<S> TimeoutStream<S> {
    fn new(stream: S, closed: oneshot::Receiver<()>) -> Self {
        let deadline = Box::pin(sleep_until(clock::now() + REQUEST_TIMEOUT));
        Self { stream, closed: Some(closed), request_in_progress: false, deadline }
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
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if buffer.filled().len() > filled_before && !std::mem::replace(&mut self.request_in_progress, true) {
            self.reset_deadline(REQUEST_TIMEOUT);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Poll::Ready(error) = self.poll_expired(context) {
            return Poll::Ready(Err(error));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        self.request_in_progress = false;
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
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    #[tokio::test(start_paused = true)]
    async fn http_request_timeout_starts_at_first_byte_and_is_not_extended_by_later_bytes() {
        let (mut client, server) = duplex(100);
        let (_close, closed) = oneshot::channel();
        let mut server = TimeoutStream::new(server, closed);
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
        let mut server = TimeoutStream::new(server, closed);
        let started = clock::now();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), REQUEST_TIMEOUT);
        assert!(!close.is_closed());

        let (_client, server) = duplex(100);
        let (close, closed) = oneshot::channel();
        let mut server = TimeoutStream::new(server, closed);
        close.send(()).unwrap();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
