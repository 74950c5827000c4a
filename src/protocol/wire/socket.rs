//! The TLS socket beneath a connection over TCP. It counts the traffic, and keeps little unsent data.
//!
//! All streams share one ordered byte stream, so a heartbeat waits for everything that was written before it. The
//! pieces in which streams take turns, and the kernel's unsent bytes, therefore follow the measured rate.
//!
//! The `h2` crate stops reading while it cannot write a ping or its acknowledgement. The write that makes room for such
//! a frame is therefore buffered, so that requests are still read while responses are held up.

use super::{Traffic, pace::SLOW_ROUND_TRIP};
use crate::clock;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::TlsStream;

/// The period over which the rate is measured, and the least number of pieces that fit into it.
const PERIOD: Duration = Duration::from_secs(1);
const PIECES_PER_PERIOD: usize = 32;
const PIECE_BYTES_MIN: usize = 2 << 10;
const PIECE_BYTES_MAX: usize = 512 << 10;
const UNSENT_PIECES_MAX: usize = 8;
/// The most bytes that TLS buffers, and the most while a ping is waiting.
const TLS_BUFFER_BYTES: usize = 64 << 10;
const TLS_BUFFER_BYTES_FOR_PINGS: usize = PIECE_BYTES_MAX + 2 * TLS_BUFFER_BYTES;
/// The consecutive fast pings after which a link no longer counts as slow.
const FAST_PINGS_MIN: usize = 3;

/// Limits the bytes that the kernel holds beyond those in flight. Where that is unsupported, frames only wait longer.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "only Linux has the option"))]
pub fn limit_unsent_bytes(socket: &TcpStream, bytes: usize) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(u32::try_from(bytes).unwrap_or(u32::MAX));
}

/// The link that the connections of one client share.
#[derive(Debug, Default)]
pub struct SharedLink {
    /// The bytes that connections have transferred while their round trips were slow.
    slow_bytes: AtomicU64,
}

/// The measurements of a socket.
#[derive(Default)]
pub(super) struct Meter {
    sent: AtomicU64,
    received: AtomicU64,
    /// The number of writes that succeeded after waiting for the peer's acknowledgements.
    resumed_writes: AtomicU64,
    piece_bytes: AtomicUsize,
    fast_pings_needed: AtomicUsize,
    /// Whether HTTP/2 may have a ping or an acknowledgement to write before it reads again.
    is_ping_waiting: AtomicBool,
    link: Arc<SharedLink>,
}

impl Meter {
    pub(super) fn announce_ping(&self) {
        self.is_ping_waiting.store(true, Relaxed);
    }

    /// Returns the bytes that all connections of the link have transferred while their round trips were slow.
    pub(super) fn slow_link_bytes(&self) -> u64 {
        self.link.slow_bytes.load(Relaxed)
    }

    fn record_transfer(&self, counter: &AtomicU64, bytes: usize) {
        counter.fetch_add(bytes as u64, Relaxed);
        if self.traffic().is_slow {
            self.link.slow_bytes.fetch_add(bytes as u64, Relaxed);
        }
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic {
            sent: self.sent.load(Relaxed),
            received: self.received.load(Relaxed),
            is_slow: self.fast_pings_needed.load(Relaxed) > 0,
        }
    }

    pub(super) fn record_ping(&self, round_trip: Duration) {
        let remaining = self.fast_pings_needed.load(Relaxed).saturating_sub(1);
        self.fast_pings_needed.store(if round_trip >= SLOW_ROUND_TRIP { FAST_PINGS_MIN } else { remaining }, Relaxed);
    }

    /// Returns a number that rises whenever the peer sends or accepts bytes.
    pub(super) fn peer_activity(&self) -> u64 {
        self.received.load(Relaxed) + self.resumed_writes.load(Relaxed)
    }

    /// Returns the most bytes that a stream sends before the others get their turn.
    pub(super) fn piece_bytes(&self) -> usize {
        self.piece_bytes.load(Relaxed)
    }
}

pub(super) struct Socket {
    stream: TlsStream<TcpStream>,
    meter: Arc<Meter>,
    is_blocked: bool,
    period_start: Instant,
    period_bytes: usize,
    was_blocked_in_period: bool,
}

impl Socket {
    pub(super) fn new(stream: TlsStream<TcpStream>, link: Arc<SharedLink>) -> (Self, Arc<Meter>) {
        let meter = Arc::new(Meter { link, ..Meter::default() });
        let socket = Self {
            stream,
            meter: meter.clone(),
            is_blocked: false,
            period_start: clock::now(),
            period_bytes: 0,
            was_blocked_in_period: false,
        };
        socket.set_piece_bytes(PIECE_BYTES_MIN);
        (socket, meter)
    }

    fn set_piece_bytes(&self, bytes: usize) {
        self.meter.piece_bytes.store(bytes, Relaxed);
        limit_unsent_bytes(self.stream.get_ref().0, bytes * UNSENT_PIECES_MAX);
    }

    /// Pieces grow at once, and shrink only after a period in which the link was the limit.
    fn record_write(&mut self, bytes: usize) {
        self.meter.record_transfer(&self.meter.sent, bytes);
        self.period_bytes = self.period_bytes.saturating_add(bytes);

        let fitting = 1 << (self.period_bytes / PIECES_PER_PERIOD).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX).ilog2();
        let is_period_over = self.period_start.elapsed() >= PERIOD;
        if fitting > self.meter.piece_bytes() || is_period_over && self.was_blocked_in_period {
            self.set_piece_bytes(fitting);
        }
        if is_period_over {
            (self.period_start, self.period_bytes, self.was_blocked_in_period) = (clock::now(), 0, false);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.meter.record_transfer(&self.meter.received, buffer.filled().len() - filled);
        // HTTP/2 reads until nothing is left, and writes before that only to acknowledge a frame.
        self.meter.is_ping_waiting.store(read.is_ready(), Relaxed);
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Otherwise TLS would buffer what the kernel does not.
        ready!(self.as_mut().poll_flush(context))?;
        let limit = Some(if self.is_blocked { TLS_BUFFER_BYTES_FOR_PINGS } else { TLS_BUFFER_BYTES });
        match &mut self.stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(limit),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(limit),
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.record_write(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        if std::mem::replace(&mut self.is_blocked, flushed.is_pending()) && flushed.is_ready() {
            self.meter.resumed_writes.fetch_add(1, Relaxed);
            self.was_blocked_in_period = true;
        }
        // HTTP/2 flushes again once it has finished reading.
        if self.is_blocked && self.meter.is_ping_waiting.load(Relaxed) { Poll::Ready(Ok(())) } else { flushed }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
