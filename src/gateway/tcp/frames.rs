//! Reading length-prefixed frames from the socket. A frame's bytes are reserved in one of the node's memory pools
//! before they are buffered, in steps that follow the pace of the client.

use bytes::{BufMut, BytesMut};
use highwater_broker::runtime::{BytePermit, BytePool, Claim, is_slow_transfer};
use highwater_protocol::clock;
use std::{cell::Cell, io, ops::RangeInclusive, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader},
    time::timeout,
};

/// Bytes of a frame that must arrive before more pool memory is reserved, so that a length prefix alone holds almost
/// none.
pub(crate) const INITIAL_RESERVE_BYTES: usize = 4 << 10;
/// Largest part of a frame after which the client's pace is measured, in bytes.
const READ_STEP_BYTES: usize = 256 << 10;
/// Longest idle time before a request: the default of Kafka's `connections.max.idle.ms`.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Bytes of a partly received frame that must arrive within [`PARTIAL_FRAME_TIMEOUT`].
const PROGRESS_BYTES_MIN: usize = 16 << 10;
/// Longest wait for the next part of a partly received frame.
pub(crate) const PARTIAL_FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for capacity in a frame's pool. Meanwhile the socket's buffers fill up, which slows the client.
const MEMORY_RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a connection can no longer be read or written.
#[derive(Debug)]
pub(crate) enum StreamEnded {
    /// An end that needs no attention.
    Ordinary(String),
    /// The node closes the connection because of its client.
    Rejected(String),
}

impl StreamEnded {
    pub(crate) fn ordinary(reason: impl Into<String>) -> Self {
        Self::Ordinary(reason.into())
    }

    pub(crate) fn rejected(reason: impl Into<String>) -> Self {
        Self::Rejected(reason.into())
    }
}

/// The reading side of a connection. No read of a part of a frame is cancel safe.
pub(crate) struct FrameSource<R> {
    reader: BufReader<R>,
}

impl<R: AsyncRead + Unpin> FrameSource<R> {
    /// Creates a source that reads up to `buffer_bytes` ahead, which count against no pool.
    pub(crate) fn new(reader: R, buffer_bytes: usize) -> Self {
        Self { reader: BufReader::with_capacity(buffer_bytes, reader) }
    }

    /// Returns the bytes that were read ahead.
    pub(crate) fn buffered(&self) -> &[u8] {
        self.reader.buffer()
    }

    /// Waits for the first byte of the next frame, without a timeout.
    pub(crate) async fn wait_for_frame(&mut self) -> Result<(), StreamEnded> {
        match self.reader.fill_buf().await {
            Ok([]) => Err(StreamEnded::ordinary("connection closed by client")),
            Ok(_) => Ok(()),
            Err(error) => Err(read_error(&error)),
        }
    }

    /// Waits for the first byte of the next frame, for at most [`IDLE_TIMEOUT`].
    pub(crate) async fn wait_for_frame_or_idle_timeout(&mut self) -> Result<(), StreamEnded> {
        if !self.buffered().is_empty() {
            return Ok(());
        }
        let idle = |_| StreamEnded::ordinary(format!("idle timeout: no request for {} s", IDLE_TIMEOUT.as_secs()));
        timeout(IDLE_TIMEOUT, self.wait_for_frame()).await.map_err(idle)?
    }

    /// Reads and checks a frame's length prefix, and leaves `bytes` empty.
    pub(crate) async fn read_length(
        &mut self,
        bytes: &mut BytesMut,
        allowed: RangeInclusive<usize>,
    ) -> Result<usize, StreamEnded> {
        self.fill(bytes, size_of::<u32>()).await?;
        let len = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
        bytes.clear();
        match allowed.contains(&len) {
            true => Ok(len),
            false => Err(StreamEnded::rejected(format!("invalid frame length {len} (max {})", allowed.end()))),
        }
    }

    /// Reads the rest of a frame of `len` bytes, whose memory counts against `pool`.
    pub(crate) async fn read_into_pool(
        &mut self,
        bytes: &mut BytesMut,
        len: usize,
        pool: &BytePool,
    ) -> Result<BytePermit, StreamEnded> {
        // A frame that has arrived completely needs no timer, and cannot be slow.
        if len <= bytes.len() + self.buffered().len()
            && let Ok(permit) = pool.try_reserve(len as u64, Claim::whole(len as u64))
        {
            bytes.reserve(len - bytes.len());
            self.take_buffered(bytes, len);
            pool.record_pace(len as u64, Duration::ZERO);
            return Ok(permit);
        }

        let reserved = Cell::new(0);
        let body = self.read_body(bytes, len, pool, &reserved);
        let watched = pool.watch_receive(|| reserved.get() as u64, body).await;
        watched.map_err(|evicted| StreamEnded::rejected(evicted.to_string()))?
    }

    /// Reads until `bytes` has `len` bytes. `reserved` is kept at the number of bytes that the returned permit covers.
    async fn read_body(
        &mut self,
        bytes: &mut BytesMut,
        len: usize,
        pool: &BytePool,
        reserved: &Cell<usize>,
    ) -> Result<BytePermit, StreamEnded> {
        let initial = len.min(INITIAL_RESERVE_BYTES);
        let mut permit = reserve(pool, initial, Claim::whole(initial as u64)).await?;
        reserved.set(initial);

        // Waits for memory do not count against the client's pace.
        let mut elapsed = Duration::ZERO;
        loop {
            bytes.reserve(reserved.get() - bytes.len());
            let started = clock::now();
            let end = reserved.get().min(bytes.len() + READ_STEP_BYTES);
            self.fill(bytes, end).await?;
            elapsed += started.elapsed();
            pool.record_pace(end as u64, elapsed);

            if end == len {
                return Ok(permit);
            }
            if end == reserved.get() {
                let claim =
                    Claim { total: len as u64, held: end as u64, is_slow: is_slow_transfer(end as u64, elapsed) };
                let step = usize::try_from(pool.request_step_bytes(claim)).unwrap_or(usize::MAX).min(len - end);
                if !permit.is_overdrawn() {
                    permit.merge(reserve(pool, step, claim).await?);
                }
                reserved.set(end + step);
            }
        }
    }

    /// Reads from the socket until `bytes` is `end` bytes long.
    pub(crate) async fn fill(&mut self, bytes: &mut BytesMut, end: usize) -> Result<(), StreamEnded> {
        self.take_buffered(bytes, end);
        while bytes.len() < end {
            let step_end = end.min(bytes.len() + PROGRESS_BYTES_MIN);
            let read = async {
                while bytes.len() < step_end {
                    let remaining = end - bytes.len();
                    match self.reader.read_buf(&mut (&mut *bytes).limit(remaining)).await {
                        Ok(0) => {
                            return Err(StreamEnded::ordinary("connection closed by client in the middle of a frame"));
                        }
                        Ok(_) => {}
                        Err(error) => return Err(read_error(&error)),
                    }
                }
                Ok(())
            };
            let result = timeout(PARTIAL_FRAME_TIMEOUT, read).await;
            result.map_err(|_| StreamEnded::rejected("timed out reading the rest of a frame"))??;
        }
        Ok(())
    }

    /// Moves bytes that have arrived to `bytes`, until it is `end` bytes long.
    fn take_buffered(&mut self, bytes: &mut BytesMut, end: usize) {
        let count = end.saturating_sub(bytes.len()).min(self.buffered().len());
        bytes.extend_from_slice(&self.buffered()[..count]);
        self.reader.consume(count);
    }
}

fn read_error(error: &io::Error) -> StreamEnded {
    let reason = format!("failed to read request: {error}");
    // TLS reports damaged records as invalid data.
    if error.kind() == io::ErrorKind::InvalidData {
        StreamEnded::rejected(reason)
    } else {
        StreamEnded::ordinary(reason)
    }
}

async fn reserve(pool: &BytePool, bytes: usize, claim: Claim) -> Result<BytePermit, StreamEnded> {
    let reserved = timeout(MEMORY_RESERVATION_TIMEOUT, pool.reserve(bytes as u64, claim)).await;
    reserved.map_err(|_| StreamEnded::rejected("timed out waiting for memory in the request pool"))
}
