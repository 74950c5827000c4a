//! Connections and frame streams over a link, with the behaviour of those over QUIC.
//!
//! A frame travels in pieces, and a piece holds bytes of one frame only. A frame of one piece is therefore decoded in
//! place, and keeps no other frame's memory alive. A larger one is copied once, when it is complete.

use super::{
    link::{ConnectionEnds, ConnectionShared, Link, STREAM_WINDOW_BYTES, StreamEnds, WINDOW_RETURN_DIVISOR},
    packet::{Kind, Packet, Side, window_cost},
};
use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    api::Done,
    limits,
    wire::{
        AdmissionCheck, BadFrame, Connection, Frame, FrameError, FrameReceiver, FrameSender, FrameStream, HEADER_LEN,
        Header, StreamClosed, quic::STREAMS_MAX,
    },
};
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{AcquireError, OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};

/// Maximum bytes of a piece: the most that one stream sends before the others get their turn.
pub(super) const PIECE_BYTES_MAX: usize = 256 << 10;
/// The time after which a connection is closed if its peer reads nothing, or sends no more of a frame.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const _: () = assert!(
    2 * PIECE_BYTES_MAX <= (STREAM_WINDOW_BYTES - STREAM_WINDOW_BYTES / WINDOW_RETURN_DIVISOR) as usize,
    "a piece must fit into a window of which a part has not been returned"
);

/// Either end of a routed connection.
pub(super) struct RoutedConnection {
    handle: ConnectionHandle,
    opened: tokio::sync::Mutex<mpsc::UnboundedReceiver<StreamEnds>>,
    stream_slots: Arc<Semaphore>,
}

#[derive(Clone)]
struct ConnectionHandle {
    link: Arc<Link>,
    id: u64,
    shared: Arc<ConnectionShared>,
}

impl ConnectionHandle {
    fn closed_error(&self) -> StreamClosed {
        StreamClosed(self.shared.close_reason.get().cloned().unwrap_or_else(|| "stream closed".into()))
    }

    fn close(&self, reason: String) -> StreamClosed {
        self.link.close_connection(self.id, &reason);
        StreamClosed(reason)
    }

    /// Returns the part of the connection's window that a received piece took, if it is part of a request.
    fn release(&self, piece: &Bytes) {
        if self.link.side == Side::Serving
            && let Some(credit) = self.shared.release(self.id, window_cost(piece.len()))
        {
            self.link.send(credit);
        }
    }
}

impl RoutedConnection {
    pub(super) fn new(link: Arc<Link>, ConnectionEnds { id, shared, opened, .. }: ConnectionEnds) -> Self {
        let stream_slots = Arc::new(Semaphore::new(STREAMS_MAX as usize));
        Self { handle: ConnectionHandle { link, id, shared }, opened: opened.into(), stream_slots }
    }

    /// Creates the two halves of a stream. It has a `slot` if this end opens it.
    fn wrap_stream(&self, ends: StreamEnds, slot: Option<OwnedSemaphorePermit>) -> FrameStream {
        let StreamEnds { id, pieces, window } = ends;
        let is_known_to_peer = AtomicBool::new(slot.is_none());
        let stream = Arc::new(StreamHandle { connection: self.handle.clone(), id, is_known_to_peer, slot });
        let sender = RoutedSender { stream: stream.clone(), window, is_writing: false, has_timed_out: false };
        let receiver = RoutedReceiver {
            stream,
            pieces,
            unreturned: 0,
            peeked: None,
            partial: None,
            admission_check: None,
            bad_frame: None,
        };
        FrameStream { sender: Box::new(sender), receiver: Box::new(receiver) }
    }
}

impl Connection for RoutedConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let slot = self.stream_slots.clone().acquire_owned().await.map_err(|_| self.handle.closed_error())?;
            let ends = self.handle.link.add_stream(self.handle.id).ok_or_else(|| self.handle.closed_error())?;
            Ok(self.wrap_stream(ends, Some(slot)))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let ends = self.opened.lock().await.recv().await.ok_or_else(|| self.handle.closed_error())?;
            Ok(self.wrap_stream(ends, None))
        })
    }

    fn close(&self, reason: &str) {
        self.handle.link.close_connection(self.handle.id, reason);
        self.stream_slots.close();
    }

    fn widen_receive_window(&self) -> bool {
        let credit = Packet { bytes: STREAM_WINDOW_BYTES, ..Packet::new(Kind::ConnectionCredit) };
        self.handle.link.send(Packet { connection: self.handle.id, ..credit });
        true
    }
}

impl Drop for RoutedConnection {
    fn drop(&mut self) {
        self.close("peer disconnected");
    }
}

/// The state that both halves of a stream share. The link forgets the stream when both are dropped.
struct StreamHandle {
    connection: ConnectionHandle,
    id: u64,
    is_known_to_peer: AtomicBool,
    /// The place among the connection's streams, at the end that opened the stream.
    slot: Option<OwnedSemaphorePermit>,
}

impl StreamHandle {
    fn packet(&self, kind: Kind) -> Packet {
        Packet { connection: self.connection.id, stream: self.id, ..Packet::new(kind) }
    }

    fn notify_peer(&self, packet: Packet) {
        if self.is_known_to_peer.load(Relaxed) {
            self.connection.link.send(packet);
        }
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        self.connection.link.remove_stream(self.connection.id, self.id);
    }
}

struct RoutedSender {
    stream: Arc<StreamHandle>,
    window: Arc<Semaphore>,
    /// Whether a write is in progress, or was abandoned midway.
    is_writing: bool,
    has_timed_out: bool,
}

impl RoutedSender {
    async fn write(&mut self, frame: Frame) -> Result<(), StreamClosed> {
        let mut parts = VecDeque::with_capacity(1 + frame.body.len());
        parts.push_back(frame.encode_without_body());
        parts.extend(frame.body.into_iter().filter(|part| !part.is_empty()));

        while !parts.is_empty() {
            let (body, len) = take_piece(&mut parts);
            let connection = &self.stream.connection;
            let windows = async {
                self.window.acquire_many(window_cost(len)).await?.forget();
                if connection.link.side == Side::Entry {
                    connection.shared.window.acquire_many(window_cost(len)).await?.forget();
                }
                Ok::<_, AcquireError>(())
            };
            match timeout(STALL_TIMEOUT, windows).await {
                Ok(acquired) => acquired.map_err(|_| connection.closed_error())?,
                Err(_) => {
                    self.has_timed_out = true;
                    let seconds = STALL_TIMEOUT.as_secs();
                    return Err(connection.close(format!("write timed out: peer read nothing for {seconds} s")));
                }
            }

            let kind = if self.stream.is_known_to_peer.swap(true, Relaxed) { Kind::Data } else { Kind::Open };
            if !connection.link.send_piece(Packet { body, ..self.stream.packet(kind) }).await {
                return Err(connection.closed_error());
            }
        }
        Ok(())
    }
}

/// Takes the parts of the next piece, without copying them. Also returns their length.
fn take_piece(parts: &mut VecDeque<Bytes>) -> (Vec<Bytes>, usize) {
    let mut piece = Vec::new();
    let mut len = 0;
    while len < PIECE_BYTES_MAX
        && let Some(mut part) = parts.pop_front()
    {
        if part.len() > PIECE_BYTES_MAX - len {
            parts.push_front(part.split_off(PIECE_BYTES_MAX - len));
        }
        len += part.len();
        piece.push(part);
    }
    (piece, len)
}

impl FrameSender for RoutedSender {
    fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(async move {
            // After an abandoned write, the peer would take the next frame for the rest of the previous one.
            if std::mem::replace(&mut self.is_writing, true) {
                return Err(self.stream.connection.closed_error());
            }
            for frame in frames {
                self.write(frame).await?;
            }
            self.is_writing = false;
            Ok(())
        })
    }
}

impl Drop for RoutedSender {
    fn drop(&mut self) {
        self.stream.notify_peer(self.stream.packet(Kind::Finish));
    }
}

struct RoutedReceiver {
    stream: Arc<StreamHandle>,
    pieces: mpsc::UnboundedReceiver<Bytes>,
    /// Bytes of the peer's window that were read and not yet returned.
    unreturned: u32,
    /// The first piece of the frame whose header `peek_header` has returned. It still takes its windows.
    peeked: Option<Bytes>,
    partial: Option<PartialFrame>,
    admission_check: Option<AdmissionCheck>,
    bad_frame: Option<BadFrame>,
}

struct PartialFrame {
    header: Header,
    /// Bytes that have arrived after the header.
    received: usize,
    /// Those bytes; absent if the frame was not admitted.
    pieces: Option<Vec<Bytes>>,
}

impl RoutedReceiver {
    /// Takes the next piece, and returns its windows.
    async fn next_piece(&mut self) -> Result<Bytes, StreamClosed> {
        let piece = self.wait_for_piece().await?;
        self.stream.connection.release(&piece);

        self.unreturned = self.unreturned.saturating_add(window_cost(piece.len()));
        if self.unreturned >= STREAM_WINDOW_BYTES / WINDOW_RETURN_DIVISOR {
            let bytes = std::mem::take(&mut self.unreturned);
            self.stream.notify_peer(Packet { bytes, ..self.stream.packet(Kind::Credit) });
        }
        Ok(piece)
    }

    async fn wait_for_piece(&mut self) -> Result<Bytes, StreamClosed> {
        if let Some(piece) = self.peeked.take() {
            return Ok(piece);
        }
        let piece = match &self.partial {
            None => self.pieces.recv().await,
            Some(partial) => timeout(STALL_TIMEOUT, self.pieces.recv()).await.map_err(|_| {
                self.bad_frame = Some(BadFrame { kind: Some(partial.header.kind) });
                let seconds = STALL_TIMEOUT.as_secs();
                self.stream.connection.close(format!("read timed out: no more of a frame arrived for {seconds} s"))
            })?,
        };
        piece.ok_or_else(|| self.stream.connection.closed_error())
    }

    fn decode_header(&self, piece: &[u8]) -> Result<Header, FrameError> {
        // The entry node reads responses, which may be longer than requests.
        let message_bytes_max = match self.stream.slot {
            Some(_) => limits::RESPONSE_MESSAGE_BYTES_MAX,
            None => limits::FRAME_MESSAGE_BYTES_MAX,
        };
        Header::decode_with_limit(message_bytes_max, piece)
    }

    fn close_malformed(&mut self, error: &FrameError) -> StreamClosed {
        self.bad_frame = Some(BadFrame { kind: None });
        self.stream.connection.close(error.to_string())
    }

    /// Adds a piece to the current frame, and returns the frame if it is complete.
    fn add_piece(&mut self, mut piece: Bytes) -> Result<Option<Frame>, FrameError> {
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => {
                let header = self.decode_header(&piece)?;
                piece.advance(HEADER_LEN);
                PartialFrame { header, received: 0, pieces: Some(Vec::new()) }
            }
        };

        let header = partial.header;
        let range = partial.received..partial.received + piece.len();
        if range.is_empty() || range.end > header.payload_len() {
            return Err(FrameError::Truncated { found: range.end, expected: header.payload_len() });
        }
        partial.received = range.end;
        if let Some(pieces) = &mut partial.pieces {
            match self.admission_check.as_mut().is_none_or(|check| check(&header, range)) {
                true => pieces.push(piece),
                false => partial.pieces = None,
            }
        }

        if partial.received < header.payload_len() {
            self.partial = Some(partial);
            return Ok(None);
        }
        match partial.pieces.as_deref() {
            None => Ok(Some(Frame::new(header.correlation_id, Done {}))),
            Some([piece]) => Frame::decode(header, piece.clone()).map(Some),
            Some(pieces) => Frame::decode(header, pieces.concat().into()).map(Some),
        }
    }
}

impl FrameReceiver for RoutedReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(async move {
            loop {
                let piece = self.next_piece().await?;
                if let Some(frame) = self.add_piece(piece).map_err(|error| self.close_malformed(&error))? {
                    return Ok(frame);
                }
            }
        })
    }

    fn peek_header(&mut self) -> BoxFuture<'_, Result<Option<Header>, StreamClosed>> {
        Box::pin(async move {
            if let Some(partial) = &self.partial {
                return Ok(Some(partial.header));
            }
            let piece = self.wait_for_piece().await?;
            let header = self.decode_header(&piece).map_err(|error| self.close_malformed(&error))?;
            self.peeked = Some(piece);
            Ok(Some(header))
        })
    }

    fn is_arriving(&self) -> bool {
        self.partial.is_some()
    }

    fn bad_frame(&self) -> Option<BadFrame> {
        self.bad_frame
    }

    fn set_gate(&mut self, check: AdmissionCheck) {
        self.admission_check = Some(check);
    }
}

impl Drop for RoutedReceiver {
    fn drop(&mut self) {
        self.pieces.close();
        // This takes the link's lock, so a piece that the link was queueing has arrived afterwards.
        self.stream.notify_peer(self.stream.packet(Kind::Stop));
        while let Some(piece) = self.peeked.take().or_else(|| self.pieces.try_recv().ok()) {
            self.stream.connection.release(&piece);
        }
    }
}
