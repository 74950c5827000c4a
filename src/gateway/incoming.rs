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
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// The idle timeout between requests: longer than usual scrape intervals.
const IDLE_MAX: Duration = Duration::from_secs(75);

/// Accepts connections for axum.
pub(super) struct Incoming {
    socket: TcpListener,
    /// Senders that each close one open connection, oldest connection first.
    open: VecDeque<oneshot::Sender<()>>,
}

impl Incoming {
    pub(super) fn new(socket: TcpListener) -> Self {
        Self { socket, open: VecDeque::new() }
    }
}

impl axum::serve::Listener for Incoming {
    type Io = Timed<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let (stream, from) = axum::serve::Listener::accept(&mut self.socket).await;

        self.open.retain(|connection| !connection.is_closed());
        if self.open.len() >= limits::HTTP_CONNECTIONS_MAX
            && let Some(oldest) = self.open.pop_front()
        {
            let _ = oldest.send(());
        }

        let (close, closed) = oneshot::channel();
        self.open.push_back(close);
        (Timed::new(stream, closed), from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// A stream that fails when its client exceeds a timeout, or when it is evicted for a newer connection.
pub(super) struct Timed<S> {
    stream: S,
    closed: Option<oneshot::Receiver<()>>,
    /// Whether a request has started and has no response yet.
    is_asking: bool,
    until: Pin<Box<Sleep>>,
}

impl<S> Timed<S> {
    fn new(stream: S, closed: oneshot::Receiver<()>) -> Self {
        let until = Box::pin(sleep_until(clock::now() + REQUEST_WAIT_MAX));
        Self { stream, closed: Some(closed), is_asking: false, until }
    }

    fn give(&mut self, wait: Duration) {
        let until: Instant = clock::now() + wait;
        self.until.as_mut().reset(until);
    }

    /// Resolves when the connection has timed out, or is evicted for a newer one.
    fn poll_over(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if let Some(closed) = &mut self.closed
            && let Poll::Ready(close) = Pin::new(closed).poll(context)
        {
            self.closed = None;
            if close.is_ok() {
                return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
            }
        }
        ready!(self.until.as_mut().poll(context));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Timed<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(over) = self.poll_over(context) {
            return Poll::Ready(Err(over));
        }
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        if into.filled().len() > before && !std::mem::replace(&mut self.is_asking, true) {
            self.give(REQUEST_WAIT_MAX);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Timed<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Poll::Ready(over) = self.poll_over(context) {
            return Poll::Ready(Err(over));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        self.is_asking = false;
        self.give(IDLE_MAX);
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
    async fn a_client_has_a_time_for_each_request_and_between_them() {
        let (mut client, server) = duplex(100);
        let (_close, closed) = oneshot::channel();
        let mut server = Timed::new(server, closed);
        let begun = clock::now();
        let seconds = || begun.elapsed().as_secs();

        client.write_all(b"GET /").await.unwrap();
        server.read_exact(&mut [0; 5]).await.unwrap();
        server.write_all(b"ok").await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;

        // Sending one byte at a time does not extend the request's timeout.
        let slow = async {
            for _ in 0..5 {
                client.write_all(b"G").await.unwrap();
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        };
        let ended = async { server.read_exact(&mut [0; 100]).await.map_err(|error| (error.kind(), seconds())) };
        assert_eq!(futures_util::join!(ended, slow).0, Err((io::ErrorKind::TimedOut, 70)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_says_nothing_is_let_go() {
        let (_client, server) = duplex(100);
        let (close, closed) = oneshot::channel();
        let mut server = Timed::new(server, closed);
        let begun = clock::now();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(begun.elapsed(), REQUEST_WAIT_MAX);
        assert!(!close.is_closed());

        let (_client, server) = duplex(100);
        let (close, closed) = oneshot::channel();
        let mut server = Timed::new(server, closed);
        close.send(()).unwrap();
        assert_eq!(server.read(&mut [0; 1]).await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}
