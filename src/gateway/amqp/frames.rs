//! Reading frames from the socket into the produce pool.
//!
//! **Invariants**
//! - A message holds its bytes in the pool from its first frame until its outcome.
//! - Small frames without a message take no permit, so acknowledgements and credit never wait for other clients.
//! - A connection with incomplete messages is one transfer to the pool, which evicts it if it is slow.

use super::{Wire, dispatch::Dispatcher};
use crate::tcp::{FrameSource, StreamEnded};
use bytes::{Bytes, BytesMut};
use highwater_broker::runtime::{BytePermit, BytePool, Claim, is_slow_transfer};
use highwater_protocol::{
    clock,
    limits::{AMQP_FRAME_BYTES_MAX, AMQP_MESSAGE_BYTES_MAX},
};
use std::{cell::Cell, time::Duration};
use tokio::{
    io::AsyncRead,
    time::{Instant, timeout, timeout_at},
};

/// Size of a frame's length prefix, which counts itself.
const SIZE_BYTES: usize = 4;
/// Size of an empty frame.
const FRAME_BYTES_MIN: usize = 8;
/// Bytes after the length prefix that tell a frame's kind: the rest of its header, and a short descriptor.
const PEEK_BYTES: usize = 7;
/// The descriptor of the performative `transfer`.
const TRANSFER: u8 = 0x14;
/// Size in bytes up to which a frame without a message takes no permit.
const SMALL_FRAME_BYTES_MAX: usize = 2 << 10;
/// Number of frames after which the reader lets the links, the writer and other connections run.
const FRAMES_PER_TURN: u32 = 256;
/// Longest time for a message of several frames to end, or to grow by the size of a full frame.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a frame of the handshake, without its length prefix. It counts against no pool.
pub(super) async fn read_unpooled(
    source: &mut FrameSource<impl AsyncRead + Unpin>,
    bytes_max: usize,
) -> Result<Bytes, StreamEnded> {
    source.wait_for_frame().await?;
    let mut bytes = BytesMut::new();
    let len = source.read_length(&mut bytes, FRAME_BYTES_MIN..=bytes_max).await? - SIZE_BYTES;
    source.fill(&mut bytes, len).await?;
    Ok(bytes.freeze())
}

/// The reading side of an open connection.
pub(super) struct Reader<'a> {
    pub(super) wire: &'a Wire,
    pub(super) dispatcher: &'a Dispatcher,
    pub(super) pool: &'a BytePool,
    /// Whether the reader waits for the client, and not for the node.
    pub(super) is_listening: &'a Cell<bool>,
}

impl Reader<'_> {
    /// Reads frames and dispatches their events. Returns only with an error.
    pub(super) async fn run(&self, source: &mut FrameSource<impl AsyncRead + Unpin>) -> Result<(), StreamEnded> {
        loop {
            for _ in 0..FRAMES_PER_TURN {
                let mut permit = BytePermit::for_internal_request();
                let frame = self.read_frame(source, Some(&mut permit)).await?;
                self.dispatcher.receive(frame, &mut permit);

                if self.wire.partial_bytes() > 0 {
                    let held = Cell::new(0);
                    let rest = self.complete_messages(source, permit, &held);
                    let watched = Box::pin(self.pool.watch_receive(|| held.get(), rest)).await;
                    watched.map_err(|evicted| StreamEnded::rejected(evicted.to_string()))??;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Reads frames until no message is incomplete. `held` is kept at the number of bytes that `permit` covers.
    async fn complete_messages(
        &self,
        source: &mut FrameSource<impl AsyncRead + Unpin>,
        mut permit: BytePermit,
        held: &Cell<u64>,
    ) -> Result<(), StreamEnded> {
        let mut progress = Progress::new();
        let mut frames_in_turn = 0;

        while let partial_bytes @ 1.. = self.wire.partial_bytes() as u64 {
            // Interleaved messages may never all be complete, but small ones must not keep a large one in memory.
            if progress.completed_bytes >= partial_bytes {
                progress = Progress::new();
            }

            if partial_bytes >= progress.partial_bytes + u64::from(AMQP_FRAME_BYTES_MAX) {
                (progress.partial_bytes, progress.deadline) = (partial_bytes, clock::now() + MESSAGE_TIMEOUT);
            }

            let deadline = progress.deadline;
            let next = async {
                held.set(permit.bytes().max(partial_bytes));
                self.reserve_next_frame(&mut permit, partial_bytes, progress.reading_time).await;
                held.set(permit.bytes().max(partial_bytes));

                let started = clock::now();
                let frame = self.read_frame(source, None).await;
                progress.reading_time += started.elapsed();
                frame
            };
            let overdue = |_| StreamEnded::rejected("timed out reading the rest of a message");
            let frame = timeout_at(deadline, next).await.map_err(overdue)??;

            self.dispatcher.receive(frame, &mut permit);
            progress.completed_bytes += partial_bytes.saturating_sub(self.wire.partial_bytes() as u64);

            frames_in_turn = (frames_in_turn + 1) % FRAMES_PER_TURN;
            if frames_in_turn == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Reads a frame without its length prefix. Its memory is added to `permit`, unless it was reserved before.
    async fn read_frame(
        &self,
        source: &mut FrameSource<impl AsyncRead + Unpin>,
        permit: Option<&mut BytePermit>,
    ) -> Result<Bytes, StreamEnded> {
        self.wire.readable().await;
        self.is_listening.set(true);
        source.wait_for_frame().await?;
        self.is_listening.set(false);

        let mut bytes = BytesMut::with_capacity(PEEK_BYTES);
        let len = source.read_length(&mut bytes, FRAME_BYTES_MIN..=AMQP_FRAME_BYTES_MAX as usize).await? - SIZE_BYTES;
        source.fill(&mut bytes, len.min(PEEK_BYTES)).await?;

        let is_small = match bytes[..] {
            [2, _, _, _, 0x00, 0x53, descriptor] => descriptor != TRANSFER && len <= SMALL_FRAME_BYTES_MAX,
            _ => len < PEEK_BYTES,
        };
        match permit.filter(|_| !is_small) {
            Some(permit) => permit.merge(source.read_into_pool(&mut bytes, len, self.pool).await?),
            None => {
                bytes.reserve(len - bytes.len());
                source.fill(&mut bytes, len).await?;
            }
        }
        Ok(bytes.freeze())
    }

    /// Extends a permit to the incomplete messages and one more frame. They count as one claim, which may complete
    /// outside the pool, so that connections with parts of large messages do not wait for each other.
    async fn reserve_next_frame(&self, permit: &mut BytePermit, partial_bytes: u64, reading_time: Duration) {
        let missing = (partial_bytes + u64::from(AMQP_FRAME_BYTES_MAX)).saturating_sub(permit.bytes());
        if missing > 0 && !permit.is_overdrawn() {
            let total = u64::from(AMQP_MESSAGE_BYTES_MAX + AMQP_FRAME_BYTES_MAX);
            let claim = Claim { total, held: permit.bytes(), is_slow: is_slow_transfer(partial_bytes, reading_time) };
            permit.merge(self.pool.reserve(missing, claim).await);
        }
    }
}

/// A client's progress with its incomplete messages.
struct Progress {
    deadline: Instant,
    /// The size of the incomplete messages when the deadline was last extended.
    partial_bytes: u64,
    /// The time spent waiting for the client, and not for memory.
    reading_time: Duration,
    /// The bytes that have left the incomplete messages.
    completed_bytes: u64,
}

impl Progress {
    fn new() -> Self {
        Self {
            deadline: clock::now() + MESSAGE_TIMEOUT,
            partial_bytes: 0,
            reading_time: Duration::ZERO,
            completed_bytes: 0,
        }
    }
}

/// Discards input until the client closes its side. Closing a socket with unread input resets it, which can destroy the
/// error that the client has yet to read.
pub(super) async fn linger(source: &mut FrameSource<impl AsyncRead + Unpin>) {
    const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

    let discard = async {
        while source.wait_for_frame().await.is_ok() {
            let len = source.buffered().len();
            let _ = source.fill(&mut BytesMut::new(), len).await;
        }
    };
    let _ = timeout(LINGER_TIMEOUT, discard).await;
}
