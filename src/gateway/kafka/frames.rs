//! Reading length-prefixed frames from the socket, allocating only as bytes arrive. The bytes are first reserved in one
//! of the node's memory pools, of which each connection may hold only a share.

use super::{
    apis::{PRODUCE, frame_bytes_max},
    handler::{CloseReason, RawRequest},
};
use crate::{
    limits,
    quota::Pools,
    runtime::{BytePermit, BytePool},
};
use bytes::{BufMut, BytesMut};
use std::{io, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, BufReader},
    time::timeout,
};

/// Bytes of a request's first fields: API key, version and correlation id.
const HEADER_PREFIX_BYTES: usize = 8;
/// Largest step by which a frame's buffer grows, so that memory follows the bytes received.
const BUFFER_STEP_BYTES: usize = 256 << 10;
/// Bytes reserved from a pool at a time, enough for nearly any frame in one step: connections that each hold a part of
/// what they need would block one another.
const RESERVE_STEP_BYTES: usize = limits::BATCH_BYTES_MAX as usize + (64 << 10);
/// Bytes of a frame that must arrive before more pool memory is reserved, so that a length prefix alone holds almost
/// none.
const INITIAL_RESERVE_BYTES: usize = 4 << 10;
/// Interval at which a connection that has used up its share of a pool tries again.
const MEMORY_QUOTA_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Longest wait for the first request of a new connection.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest idle time between two requests: the default of Kafka's `connections.max.idle.ms`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest wait for the next bytes of a partly received frame.
const PARTIAL_FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for capacity in a frame's pool. Meanwhile the socket's buffers fill up, which slows the client.
const MEMORY_RESERVATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Reader of a connection's request frames.
pub(super) struct FrameReader<R> {
    reader: BufReader<R>,
    pools: Pools,
    is_first: bool,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(reader: R, pools: Pools) -> Self {
        Self { reader: BufReader::with_capacity(4 << 10, reader), pools, is_first: true }
    }

    /// Reads the next request.
    pub(super) async fn read_request(&mut self) -> Result<RawRequest, CloseReason> {
        let idle_timeout = if self.is_first { FIRST_REQUEST_TIMEOUT } else { IDLE_TIMEOUT };
        let len = match timeout(idle_timeout, self.reader.read_i32()).await {
            Ok(Ok(len)) => len,
            Ok(Err(error)) => return Err(read_error(&error)),
            Err(_) => return Err(format!("idle timeout: no request for {} s", idle_timeout.as_secs()).into()),
        };
        let len = usize::try_from(len)
            .ok()
            .filter(|len| (HEADER_PREFIX_BYTES..=limits::FRAME_BODY_BYTES_MAX as usize).contains(len));
        let len = len.ok_or("invalid frame length")?;

        let mut bytes = BytesMut::with_capacity(HEADER_PREFIX_BYTES);
        self.fill(&mut bytes, HEADER_PREFIX_BYTES).await?;
        let i16_at = |at: usize| i16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let key = i16_at(0);
        let version = i16_at(2);
        let correlation_id = i32::from_be_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);

        let max = frame_bytes_max(key, version) as usize;
        if len > max {
            return Err(format!("request with API key {key} is too large: {len} bytes (max {max})").into());
        }

        let pool = if key == PRODUCE { self.pools.produce.clone() } else { self.pools.control.clone() };
        let mut permit = reserve_frame_memory(&pool, len.min(INITIAL_RESERVE_BYTES), 0).await?;
        self.fill(&mut bytes, len.min(INITIAL_RESERVE_BYTES)).await?;
        while bytes.len() < len {
            let step = (len - bytes.len()).min(BUFFER_STEP_BYTES);
            if bytes.len() + step > usize::try_from(permit.bytes()).unwrap_or(usize::MAX) {
                let more =
                    reserve_frame_memory(&pool, (len - bytes.len()).min(RESERVE_STEP_BYTES), permit.bytes()).await?;
                permit.merge(more);
            }
            let end = bytes.len() + step;
            self.fill(&mut bytes, end).await?;
        }

        self.is_first = false;
        Ok(RawRequest { api_key: key, version, correlation_id, frame: bytes.freeze(), permit })
    }

    /// Reads from the socket until `bytes` is `end` bytes long.
    async fn fill(&mut self, bytes: &mut BytesMut, end: usize) -> Result<(), CloseReason> {
        bytes.reserve(end - bytes.len());
        while bytes.len() < end {
            let remaining = end - bytes.len();
            match timeout(PARTIAL_FRAME_TIMEOUT, self.reader.read_buf(&mut (&mut *bytes).limit(remaining))).await {
                Ok(Ok(0)) => return Err("connection closed by client in the middle of a frame".into()),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(read_error(&error)),
                Err(_) => return Err("timed out reading the rest of a frame".into()),
            }
        }
        Ok(())
    }
}

fn read_error(error: &io::Error) -> CloseReason {
    format!("failed to read request: {error}").into()
}

/// Reserves `bytes` of the pool for a frame that holds `held` bytes of the pool already.
async fn reserve_frame_memory(pool: &BytePool, bytes: usize, held: u64) -> Result<BytePermit, CloseReason> {
    let reservation = async {
        loop {
            match pool.try_acquire(bytes as u64) {
                Ok(permit) => return permit,
                // The pool's wait queue ignores shares, so only a connection's oldest request may join it.
                Err(_) if pool.used() <= held => return pool.acquire(bytes as u64).await,
                Err(_) => tokio::time::sleep(MEMORY_QUOTA_RETRY_INTERVAL).await,
            }
        }
    };
    let result = timeout(MEMORY_RESERVATION_TIMEOUT, reservation).await;
    result.map_err(|_| "timed out waiting for memory in the request pool".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use futures_util::future::join;
    use tokio::io::AsyncWriteExt;

    #[tokio::test(start_paused = true)]
    async fn kafka_frame_over_64_kib_is_rejected_if_it_is_a_handshake_or_unsupported_request() {
        for (key, version, is_read) in
            [(18, 3, false), (36, 1, false), (200, 0, false), (0, 0, false), (0, 3, true), (3, 1, true)]
        {
            let mut frame = vec![0_u8; 4 + 0x1_0001];
            frame[..8].copy_from_slice(&[0, 1, 0, 1, 0, key, 0, version]);
            let mut frames = FrameReader::new(&frame[..], Pools::new(&config::Pools::default()));
            assert_eq!(frames.read_request().await.is_ok(), is_read, "API key {key}, version {version}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn kafka_frame_with_oversized_length_prefix_is_rejected_before_its_body_is_read() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_u32(limits::FRAME_BODY_BYTES_MAX + 1).await.unwrap();
        let CloseReason(reason) =
            FrameReader::new(server, Pools::new(&config::Pools::default())).read_request().await.err().unwrap();
        assert_eq!(reason, "invalid frame length");
    }

    #[tokio::test(start_paused = true)]
    async fn first_produce_request_on_kafka_connection_reserves_memory_only_as_its_bytes_arrive() {
        let pools = Pools::new(&config::Pools::default());
        for (sent, max_taken) in
            [(HEADER_PREFIX_BYTES, INITIAL_RESERVE_BYTES), (3 << 20, (3 << 20) + RESERVE_STEP_BYTES)]
        {
            let (mut client, server) = tokio::io::duplex(4 << 20);
            let mut partial_frame = vec![0; sent];
            partial_frame[3] = 3;
            client.write_u32(limits::FRAME_BODY_BYTES_MAX).await.unwrap();
            client.write_all(&partial_frame).await.unwrap();

            let taken = async {
                tokio::time::sleep(PARTIAL_FRAME_TIMEOUT / 2).await;
                usize::try_from(pools.produce.used()).unwrap()
            };
            let (request, taken) = join(FrameReader::new(server, pools.for_connection()).read_request(), taken).await;
            assert!(request.is_err() && (sent..=max_taken).contains(&taken), "{taken} bytes for {sent}");
            assert_eq!(pools.produce.used(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_kafka_connection_can_hold_at_most_half_of_the_memory_for_requests() {
        let pools = Pools::new(&config::Pools::default());
        let mut frame = vec![0; 4 + (1 << 20)];
        frame[..6].copy_from_slice(&[0, 0x10, 0, 0, 0, 3]);

        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(&frame[..12]).await.unwrap();
        let mut frames = FrameReader::new(server, pools.for_connection());
        let (_, taken) = join(frames.read_request(), async { pools.control.used() }).await;
        assert_eq!(taken, INITIAL_RESERVE_BYTES as u64);

        let sent = frame.repeat(8);
        let mut frames = FrameReader::new(&sent[..], pools.for_connection());
        let mut requests = Vec::new();
        while let Ok(request) = frames.read_request().await {
            requests.push(request);
        }
        assert_eq!(requests.len(), 4, "one connection may hold half of the pool");
    }

    #[tokio::test(start_paused = true)]
    async fn two_kafka_requests_that_together_exceed_the_memory_limit_do_not_deadlock() {
        const LEN: usize = 1 << 20;
        let pools = Pools::new(&config::Pools { produce_bytes: 3 << 19, ..config::Pools::default() });

        let read = |pools: Pools| async move {
            let (mut client, server) = tokio::io::duplex(64 << 10);
            let mut frames = FrameReader::new(server, pools);
            let sent = async {
                client.write_i32(i32::try_from(LEN).unwrap()).await.unwrap();
                // Produce of version 3.
                client.write_all(&[0, 0, 0, 3]).await.unwrap();
                client.write_all(&vec![0; LEN - 4]).await.unwrap();
                std::future::pending().await
            };
            tokio::select! {
                request = frames.read_request() => request.map(|request| request.frame.len()),
                ended = sent => ended,
            }
        };

        let (one, other) = join(read(pools.clone()), read(pools.clone())).await;
        assert_eq!((one.unwrap(), other.unwrap()), (LEN, LEN));
        assert_eq!(pools.produce.used(), 0);
    }
}
