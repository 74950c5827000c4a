//! The transport interface between a client and a gateway: a connection opens streams, and a stream carries frames both
//! ways, in order. It is implemented by QUIC, by TCP, and by in-memory channels (in-process clients, simulation).

use super::{Frame, Header};
use crate::{
    advice::{Advice, Reaction},
    api::{Done, Kind, Message},
};
use futures_util::future::BoxFuture;
use std::{ops::Range, time::Duration};
use tokio::sync::mpsc;

/// Error for a stream that was closed, or whose connection was lost. The text gives the reason, if known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("connection closed: {0}")]
pub struct StreamClosed(pub String);

impl Advice for StreamClosed {
    fn reaction(&self) -> Reaction {
        Reaction::Refresh
    }

    fn advice(&self) -> String {
        "reconnect, or connect to another node".into()
    }
}

/// The bytes that a connection has carried so far, including the transport's own.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Traffic {
    /// Bytes to the peer.
    pub sent: u64,
    /// Bytes from the peer.
    pub received: u64,
    /// Whether recent round trips were [slow](super::pace::SLOW_ROUND_TRIP).
    pub is_slow: bool,
}

/// A connection between a client and a node, which carries many streams.
pub trait Connection: Send + Sync + 'static {
    /// Opens a stream (client side).
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>>;
    /// Waits for a stream that the peer opened (broker side).
    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>>;
    /// Closes the connection, and sends `reason` to the peer.
    fn close(&self, reason: &str);
    /// Returns the traffic so far; zero on transports that do not count it.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
    /// Lets the peer send one stream's window more, for good, so that a stream that is not read does not hold up the
    /// others. Returns false on transports whose streams share no window.
    fn widen_receive_window(&self) -> bool {
        false
    }
}

/// An ordered, bidirectional stream of frames within a connection.
pub struct FrameStream {
    /// Sender of frames to the peer.
    pub sender: Box<dyn FrameSender>,
    /// Receiver of the peer's frames.
    pub receiver: Box<dyn FrameReceiver>,
}

/// The time after which a peer that reads nothing more is disconnected, however much it read before.
pub(super) const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The sending half of a stream.
pub trait FrameSender: Send + 'static {
    /// Whether `send` has failed because the peer read nothing.
    fn has_timed_out(&self) -> bool {
        false
    }
    /// Sends all frames in one write. Returns once they are handed to the transport, which bounds what it buffers;
    /// fails if the peer reads nothing for a minute.
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>>;
}

/// The receiving half of a stream.
pub trait FrameReceiver: Send + 'static {
    /// Waits for the next frame. A frame that does not decode closes the connection.
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>>;
    /// Waits for the next frame's header, without admitting or buffering the rest; `receive` then returns that frame.
    /// Returns `None` at once if the transport cannot do that.
    fn peek_header(&mut self) -> BoxFuture<'_, Result<Option<Header>, StreamClosed>> {
        Box::pin(std::future::ready(Ok(None)))
    }
    /// Whether part of the next frame has arrived, however long the rest takes. Always false on transports that deliver
    /// complete frames.
    fn is_arriving(&self) -> bool {
        false
    }
    /// Returns the message of the frame whose body is still arriving, if the transport can tell.
    fn arriving_message(&self) -> Option<Message> {
        None
    }
    /// Returns the frame for which `receive` has closed the connection, if it did.
    fn bad_frame(&self) -> Option<BadFrame> {
        None
    }
    /// Installs an admission check. It is called for each frame, in order, before the frame's first bytes are buffered,
    /// and again each time the buffer must grow. A rejected frame is discarded as it comes in, and `receive` returns
    /// [`Done`] without a body in its place; the caller must track which frames were rejected.
    fn set_gate(&mut self, check: AdmissionCheck);
}

/// A frame that was malformed, or whose rest did not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadFrame {
    /// The kind of its message, if its header names a known one.
    pub kind: Option<Kind>,
}

/// Admission check for a range of a frame's bytes that is about to be buffered; a range from 0 starts a new frame.
/// Memory is allocated as bytes arrive, never for the full length that a header declares.
pub type AdmissionCheck = Box<dyn FnMut(&Header, Range<usize>) -> bool + Send>;

/// Either end of an in-memory connection.
pub struct MemoryConnection {
    opened_tx: mpsc::Sender<FrameStream>,
    accepted_rx: tokio::sync::Mutex<mpsc::Receiver<FrameStream>>,
    closed: std::sync::Arc<tokio::sync::watch::Sender<Option<String>>>,
}

/// Maximum frames queued in one direction of an in-memory stream.
const QUEUED_FRAMES_MAX: usize = 64;

/// Creates an in-memory connection and returns both of its ends.
pub fn memory_connection() -> (MemoryConnection, MemoryConnection) {
    let (to_b, from_a) = mpsc::channel(16);
    let (to_a, from_b) = mpsc::channel(16);
    let closed = std::sync::Arc::new(tokio::sync::watch::Sender::new(None));
    let endpoint = |opened, accepted| MemoryConnection {
        opened_tx: opened,
        accepted_rx: tokio::sync::Mutex::new(accepted),
        closed: closed.clone(),
    };
    (endpoint(to_b, from_b), endpoint(to_a, from_a))
}

impl MemoryConnection {
    fn closed_error(&self) -> StreamClosed {
        StreamClosed(self.closed.borrow().clone().unwrap_or_else(|| "peer disconnected".into()))
    }
}

type CloseReasonWatch = tokio::sync::watch::Receiver<Option<String>>;

async fn wait_closed(watch: &mut CloseReasonWatch) -> StreamClosed {
    match watch.wait_for(Option::is_some).await {
        Ok(reason) => StreamClosed(reason.clone().unwrap_or_default()),
        Err(_) => StreamClosed("peer disconnected".into()),
    }
}

impl Connection for MemoryConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            if self.closed.borrow().is_some() {
                return Err(self.closed_error());
            }

            let (a_out, b_in) = mpsc::channel(QUEUED_FRAMES_MAX);
            let (b_out, a_in) = mpsc::channel(QUEUED_FRAMES_MAX);
            let stream = |frames, incoming| FrameStream {
                sender: Box::new(MemorySender { frames, closed: self.closed.subscribe() }),
                receiver: Box::new(MemoryReceiver {
                    frames: incoming,
                    closed: self.closed.subscribe(),
                    admission_check: None,
                    peeked: None,
                }),
            };

            self.opened_tx.send(stream(b_out, b_in)).await.map_err(|_| self.closed_error())?;
            Ok(stream(a_out, a_in))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let mut accepted = self.accepted_rx.lock().await;
            let mut watch = self.closed.subscribe();
            tokio::select! {
                biased;
                error = wait_closed(&mut watch) => Err(error),
                stream = accepted.recv() => stream.ok_or_else(|| self.closed_error()),
            }
        })
    }

    fn close(&self, reason: &str) {
        self.closed.send_if_modified(|closed| {
            let is_first_close = closed.is_none();
            if is_first_close {
                *closed = Some(reason.into());
            }
            is_first_close
        });
    }
}

impl Drop for MemoryConnection {
    fn drop(&mut self) {
        self.close("peer disconnected");
    }
}

pub(super) fn write_timeout_error(timeout: Duration) -> StreamClosed {
    StreamClosed(format!("write timed out: peer read nothing for {} s", timeout.as_secs()))
}

struct MemorySender {
    /// A channel allocates 32 slots at once, and each long poll has a stream, so the slots are kept small.
    frames: mpsc::Sender<Box<Frame>>,
    closed: CloseReasonWatch,
}

impl FrameSender for MemorySender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(async move {
            for frame in frames {
                tokio::select! {
                    biased;
                    error = wait_closed(&mut self.closed) => return Err(error),
                    sent = self.frames.send(Box::new(frame)) => sent.map_err(|_| StreamClosed("stream closed".into()))?,
                    () = tokio::time::sleep(WRITE_STALL_TIMEOUT) => return Err(write_timeout_error(WRITE_STALL_TIMEOUT)),
                }
            }
            Ok(())
        })
    }
}

struct MemoryReceiver {
    frames: mpsc::Receiver<Box<Frame>>,
    closed: CloseReasonWatch,
    admission_check: Option<AdmissionCheck>,
    /// The frame whose header `peek_header` has returned.
    peeked: Option<Frame>,
}

/// Returns the header of a frame whose message is not encoded.
fn header_of(frame: &Frame) -> Header {
    let body_len = u32::try_from(frame.body.iter().map(bytes::Bytes::len).sum::<usize>()).unwrap_or(u32::MAX);
    Header { kind: frame.message.kind(), correlation_id: frame.correlation_id, message_len: 0, body_len }
}

impl MemoryReceiver {
    async fn next_frame(&mut self) -> Result<Frame, StreamClosed> {
        if let Some(frame) = self.peeked.take() {
            return Ok(frame);
        }
        tokio::select! {
            biased;
            frame = self.frames.recv() => frame.map(|frame| *frame).ok_or_else(|| {
                let reason = self.closed.borrow().clone();
                StreamClosed(reason.unwrap_or_else(|| "stream closed".into()))
            }),
            error = wait_closed(&mut self.closed) => Err(error),
        }
    }

    fn apply_admission_check(&mut self, frame: Frame) -> Frame {
        let header = header_of(&frame);
        match self.admission_check.as_mut().is_none_or(|check| check(&header, 0..header.payload_len())) {
            true => frame,
            false => Frame::new(frame.correlation_id, Done {}),
        }
    }
}

impl FrameReceiver for MemoryReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(async move {
            let frame = self.next_frame().await?;
            Ok(self.apply_admission_check(frame))
        })
    }

    fn peek_header(&mut self) -> BoxFuture<'_, Result<Option<Header>, StreamClosed>> {
        Box::pin(async move {
            let frame = self.next_frame().await?;
            Ok(Some(header_of(self.peeked.insert(frame))))
        })
    }

    fn set_gate(&mut self, check: AdmissionCheck) {
        self.admission_check = Some(check);
    }
}
