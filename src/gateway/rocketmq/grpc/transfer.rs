//! The bodies of requests and responses, whose bytes count against the node's pools while they are in transfer.

use super::{
    connection::Connection,
    status::{Code, Failure},
};
use bytes::Bytes;
use highwater_broker::runtime::{BytePermit, BytePool, Claim};
use highwater_protocol::wire::pace::transfer_time_max;
use hyper::body::{Body, Frame, Incoming};
use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{sync::oneshot, time::timeout};
use tonic::Streaming;

/// The size of what precedes a message: a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;
/// Longest wait for a request or a response whose connection makes no progress.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a transfer of `bytes` while the connection's `traffic` in its direction rises. The error is the time waited.
async fn while_progressing<T>(
    traffic: &AtomicU64,
    bytes: u64,
    transfer: impl Future<Output = T>,
) -> Result<T, Duration> {
    /// The first bytes only fill buffers.
    const BUFFERING_TIME: Duration = Duration::from_secs(5);
    /// More than heartbeats need.
    const PROGRESS_BYTES_MIN: u64 = 16 << 10;
    /// The transfers that may share the slowest link. This limits a stalled call on a busy connection.
    const SHARING_MAX: u32 = 8;

    let limit = transfer_time_max(usize::try_from(bytes).unwrap_or(usize::MAX)).saturating_mul(SHARING_MAX);
    let mut transfer = pin!(transfer);
    if let Ok(output) = timeout(BUFFERING_TIME, &mut transfer).await {
        return Ok(output);
    }

    let interval = TRANSFER_TIMEOUT - BUFFERING_TIME;
    let mut waited = BUFFERING_TIME;
    loop {
        let seen = traffic.load(Relaxed);
        if let Ok(output) = timeout(interval, &mut transfer).await {
            return Ok(output);
        }
        waited += interval;
        if waited >= limit || traffic.load(Relaxed) < seen + PROGRESS_BYTES_MIN {
            return Err(waited);
        }
    }
}

/// Waits for memory.
pub(super) async fn reserve(pool: &BytePool, bytes: usize) -> Result<BytePermit, Failure> {
    let bytes = bytes as u64;
    timeout(MEMORY_TIMEOUT, pool.reserve(bytes, Claim::whole(bytes))).await.map_err(|_| {
        Failure::new(Code::TooManyRequests, "this node has no memory for more requests; retry with fewer in flight")
    })
}

/// The body of a request, whose first bytes can be read ahead.
pub(super) struct RequestBody {
    start: Bytes,
    rest: Incoming,
}

impl RequestBody {
    pub(super) fn new(body: Incoming) -> Self {
        Self { start: Bytes::new(), rest: body }
    }

    /// Waits for the length of the first message.
    pub(super) async fn announced_bytes(&mut self) -> Result<usize, Failure> {
        let read = async {
            loop {
                if let Some([_, length @ ..]) = self.start.first_chunk::<PREFIX_BYTES>() {
                    return Ok(u32::from_be_bytes(*length) as usize);
                }
                let frame = poll_fn(|context| Pin::new(&mut self.rest).poll_frame(context)).await;
                let chunk = frame.and_then(|frame| frame.ok()?.into_data().ok()).ok_or_else(no_message)?;
                self.start = if self.start.is_empty() { chunk } else { [&self.start[..], &chunk[..]].concat().into() };
            }
        };
        timeout(TRANSFER_TIMEOUT, read).await.map_err(|_| timed_out(TRANSFER_TIMEOUT))?
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        match self.start.is_empty() {
            true => Pin::new(&mut self.rest).poll_frame(context),
            false => Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.start))))),
        }
    }
}

/// Reads the only message of a request, which holds `held` bytes of `pool`.
pub(super) async fn read_message(
    connection: &Connection,
    mut messages: Streaming<Bytes>,
    pool: &BytePool,
    held: u64,
) -> Result<Bytes, Failure> {
    let malformed = |status: tonic::Status| Failure::new(Code::BadRequest, status.message());
    let read = async {
        let message = messages.message().await.map_err(malformed)?.ok_or_else(no_message)?;
        match messages.message().await.map_err(malformed)? {
            None => Ok(message),
            Some(_) => Err(Failure::new(Code::BadRequest, "the request has more than one message")),
        }
    };

    match pool.watch_receive(|| held, while_progressing(&connection.received_bytes, held, read)).await {
        Ok(result) => result.map_err(timed_out)?,
        Err(evicted) => Err(Failure::new(Code::RequestTimeout, evicted.to_string())),
    }
}

fn no_message() -> Failure {
    Failure::new(Code::BadRequest, "the request ends before its message")
}

fn timed_out(waited: Duration) -> Failure {
    Failure::new(Code::RequestTimeout, format!("the request did not arrive within {} s", waited.as_secs()))
}

/// The memory of a response. Each of its chunks holds a clone until it is written to the socket.
#[derive(Clone)]
pub(super) struct Unsent {
    _held: Arc<(Vec<BytePermit>, oneshot::Sender<()>)>,
}

impl Unsent {
    /// Holds `permits`, and closes the connection if its client is too slow to read the response.
    pub(super) fn watch(connection: Arc<Connection>, permits: Vec<BytePermit>) -> Self {
        let (sender, sent) = oneshot::channel();
        let bytes: u64 = permits.iter().map(BytePermit::bytes).sum();
        connection.gateway.0.env.clone().spawn_local(async move {
            let shares = [&connection.pools.response, &connection.pools.produce];
            let watched = BytePool::watch_send(&shares, while_progressing(&connection.sent_bytes, bytes, sent)).await;
            if !matches!(watched, Ok(Ok(_))) {
                connection.stalled.notify_one();
            }
        });
        Self { _held: Arc::new((permits, sender)) }
    }
}

/// The body of a response.
pub(super) struct ResponseBody {
    pub(super) encoded: tonic::body::Body,
    /// Absent in a small response.
    pub(super) unsent: Option<Unsent>,
}

struct UnsentChunk {
    bytes: Bytes,
    _unsent: Unsent,
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = Pin::new(&mut self.encoded).poll_frame(context);
        let Some(unsent) = &self.unsent else { return frame };
        frame.map_ok(|frame| frame.map_data(|bytes| Bytes::from_owner(UnsentChunk { bytes, _unsent: unsent.clone() })))
    }

    fn is_end_stream(&self) -> bool {
        self.encoded.is_end_stream()
    }
}
