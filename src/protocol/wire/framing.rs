//! Frames over the byte streams of a connection, for QUIC and TCP alike. A frame has a fixed-size header, an encoded
//! message and a body (record batches).
//!
//! Invariants:
//! - no buffer is larger than its frame, or, on a node, than twice what has arrived, whatever a header claims;
//! - limits and admission are checked before the first byte is buffered;
//! - `receive` may be dropped at any await: what has arrived stays in the stream;
//! - a malformed or truncated frame closes the connection, and the reason is sent to the peer;
//! - a send that is cancelled in the middle of a frame resets its stream; the connection's other streams are
//!   unaffected;
//! - small pieces are copied into contiguous buffers for sending, large ones are sent without a copy.

use super::{
    AdmissionCheck, BadFrame, Frame, FrameError, FrameReceiver, FrameSender, FrameStream, HEADER_LEN, Header,
    StreamClosed, Traffic,
    pace::SLOW_SILENCE_MAX,
    quic::READ_STALL_TIMEOUT,
    stream::{WRITE_STALL_TIMEOUT, write_timeout_error},
};
use crate::{
    api::{Done, Kind, Message},
    clock, limits,
};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use std::{ops::Range, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Size in bytes below which buffers are copied together before they are written.
const COALESCE_THRESHOLD_BYTES: usize = 16 << 10;
/// Initial size of a frame's receive buffer, in bytes; the buffer grows only as bytes arrive.
const INITIAL_BUFFER_BYTES: usize = 16 << 10;
/// The same on a client: enough for a full fetch response, whose records would be copied each time the buffer grows.
const CLIENT_INITIAL_BUFFER_BYTES: usize = limits::FETCH_BYTES_MAX as usize + (1 << 20);

/// The sending half of a byte stream. Dropping it ends the stream.
pub(super) trait ByteSender: Send + 'static {
    /// Writes at least one byte from the front of `chunks`, and returns how many of them are complete. It is
    /// cancel safe.
    fn write(&mut self, chunks: &mut [Bytes]) -> impl Future<Output = Result<usize, StreamClosed>> + Send;
    /// Ends the stream with an error.
    fn reset(&mut self);
    fn traffic(&self) -> Traffic;
    fn close_connection(&self, reason: &str);
}

/// The receiving half of a byte stream.
pub(super) trait ByteReceiver: Send + 'static {
    /// Returns the next bytes, or `None` at the end of the stream. It is cancel safe.
    fn read(&mut self) -> impl Future<Output = Result<Option<Bytes>, StreamClosed>> + Send;
    fn traffic(&self) -> Traffic;
    fn close_connection(&self, reason: &str);
}

/// An end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side {
    Client,
    Node,
}

impl Side {
    pub(super) fn frame_stream(self, (sender, receiver): (impl ByteSender, impl ByteReceiver)) -> FrameStream {
        FrameStream { sender: Box::new(Sender::new(sender)), receiver: Box::new(Receiver::new(self, receiver)) }
    }
}

/// The timer of a stream that makes no progress. It does not expire while other streams keep a slow link busy.
struct StallTimer {
    timeout: Duration,
    check_at: Instant,
    /// The connection's bytes at the previous check.
    bytes: Option<u64>,
    /// The time for which the checks have found no such traffic.
    stalled_for: Duration,
}

impl StallTimer {
    /// Rates above that of keep-alives, and below those at which every stream soon gets its turn.
    const SLOW_BYTES_PER_S: Range<u64> = 256..1 << 20;

    fn new(since: Instant, timeout: Duration) -> Self {
        Self { timeout, check_at: since + timeout / 4, bytes: None, stalled_for: Duration::ZERO }
    }

    /// Called at `check_at`, with the bytes that the connection has carried in the stream's direction.
    fn has_expired(&mut self, bytes: u64, is_slow: bool) -> bool {
        let interval = self.timeout * 3 / 4;
        self.check_at = clock::now() + interval;
        let rate = self.bytes.replace(bytes).and_then(|previous| (bytes - previous).checked_div(interval.as_secs()));
        let is_stalled = rate.is_some_and(|rate| !Self::SLOW_BYTES_PER_S.contains(&rate));
        self.stalled_for = if is_stalled { self.stalled_for + interval } else { Duration::ZERO };
        interval.as_secs() == 0 || is_stalled && (!is_slow || self.stalled_for >= SLOW_SILENCE_MAX)
    }
}

struct Sender<S: ByteSender> {
    stream: S,
    /// Whether a write is in progress, or was abandoned midway.
    is_writing: bool,
    has_timed_out: bool,
    /// Longest time for which the peer may read nothing.
    stall_timeout: Duration,
}

impl<S: ByteSender> Sender<S> {
    fn new(stream: S) -> Self {
        Self { stream, is_writing: false, has_timed_out: false, stall_timeout: WRITE_STALL_TIMEOUT }
    }

    async fn write(&mut self, frames: Vec<Frame>) -> Result<(), StreamClosed> {
        let mut chunks = encode_chunks(frames);
        let mut remaining = &mut chunks[..];
        self.is_writing = true;
        while !remaining.is_empty() {
            let mut stall = StallTimer::new(clock::now(), self.stall_timeout);
            let written = loop {
                if let Ok(written) = timeout_at(stall.check_at, self.stream.write(remaining)).await {
                    break written?;
                }
                let traffic = self.stream.traffic();
                if stall.has_expired(traffic.sent, traffic.is_slow) {
                    self.has_timed_out = true;
                    let error = write_timeout_error(self.stall_timeout);
                    self.stream.close_connection(&error.0);
                    return Err(error);
                }
            };
            remaining = &mut remaining[written..];
        }
        self.is_writing = false;
        Ok(())
    }
}

impl<S: ByteSender> FrameSender for Sender<S> {
    fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(self.write(frames))
    }
}

impl<S: ByteSender> Drop for Sender<S> {
    fn drop(&mut self) {
        if self.is_writing {
            // Dropping alone would finish the stream, and the peer would close the whole connection over the
            // truncated frame.
            self.stream.reset();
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

struct Receiver<R> {
    message_bytes_max: u32,
    initial_buffer_bytes: usize,
    stream: R,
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
    /// The timer since then, which outlives a cancelled `receive`.
    stall: Option<StallTimer>,
    /// Longest wait for more bytes of a partly received frame.
    stall_timeout: Duration,
    bad_frame: Option<BadFrame>,
}

impl<R: ByteReceiver> Receiver<R> {
    fn new(side: Side, stream: R) -> Self {
        // Responses may be longer than requests.
        let (message_bytes_max, initial_buffer_bytes) = match side {
            Side::Client => (limits::RESPONSE_MESSAGE_BYTES_MAX, CLIENT_INITIAL_BUFFER_BYTES),
            Side::Node => (limits::FRAME_MESSAGE_BYTES_MAX, INITIAL_BUFFER_BYTES),
        };
        Self {
            message_bytes_max,
            initial_buffer_bytes,
            stream,
            admission_check: None,
            chunk: Bytes::new(),
            header: [0; HEADER_LEN],
            header_len: 0,
            current_frame: None,
            buffer: Vec::new(),
            skipped: 0,
            last_received_at: clock::now(),
            stall: None,
            stall_timeout: READ_STALL_TIMEOUT,
            bad_frame: None,
        }
    }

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
        let read = loop {
            if !is_mid_frame {
                break self.stream.read().await;
            }
            let stall = self.stall.get_or_insert_with(|| StallTimer::new(self.last_received_at, self.stall_timeout));
            if let Ok(read) = timeout_at(stall.check_at, self.stream.read()).await {
                break read;
            }
            let traffic = self.stream.traffic();
            if stall.has_expired(traffic.received, traffic.is_slow) {
                return Err(self.close_stalled());
            }
        };

        self.stall = None;
        self.chunk = read?.ok_or_else(|| self.handle_eof())?;
        self.last_received_at = clock::now();
        Ok(())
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
        self.stream.close_connection(&reason);
        StreamClosed(reason)
    }
}

impl<R: ByteReceiver> FrameReceiver for Receiver<R> {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(self.read_frame())
    }

    fn peek_header(&mut self) -> BoxFuture<'_, Result<Option<Header>, StreamClosed>> {
        Box::pin(async move { self.read_header().await.map(Some) })
    }

    fn is_arriving(&self) -> bool {
        self.header_len > 0
    }

    fn arriving_message(&self) -> Option<Message> {
        let (header, _) = self.current_frame?;
        Message::decode(header.kind, self.buffer.get(..header.message_len as usize)?).ok()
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
