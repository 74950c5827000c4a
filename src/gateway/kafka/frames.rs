//! Reading length-prefixed frames from the socket. A frame's bytes are reserved in one of the node's memory pools
//! before they are buffered, in steps that follow the pace of the client.

use super::{
    apis::{self, PRODUCE, frame_bytes_max},
    handler::{CloseReason, RawRequest},
    wire,
};
use crate::{
    clock, limits,
    quota::{ClientMeter, Pools},
    runtime::{BytePermit, BytePool, Claim, is_slow_transfer},
};
use bytes::{BufMut, Bytes, BytesMut};
use std::{cell::Cell, io, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader},
    time::timeout,
};

/// Bytes of a request's first fields: API key, version and correlation id.
const HEADER_PREFIX_BYTES: usize = 8;
/// Bytes of a frame that must arrive before more pool memory is reserved, so that a length prefix alone holds almost
/// none.
const INITIAL_RESERVE_BYTES: usize = 4 << 10;
/// Largest part of a frame that is read with one timeout, and after which the client's pace is measured, in bytes.
const READ_STEP_BYTES: usize = 256 << 10;
/// Longest idle time before a request: the default of Kafka's `connections.max.idle.ms`.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest wait for the next part of a partly received frame.
const PARTIAL_FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for capacity in a frame's pool. Meanwhile the socket's buffers fill up, which slows the client.
const MEMORY_RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The end of a connection.
#[derive(Debug)]
pub(super) struct Closed {
    pub(super) reason: String,
    /// Present if the node closes the connection because of its client.
    pub(super) fault: Option<ClientFault>,
    /// Whether pending responses are dropped.
    pub(super) is_abrupt: bool,
}

/// What is known of the request for which a connection is closed.
#[derive(Debug, Default)]
pub(super) struct ClientFault {
    /// The request's API key and version.
    pub(super) request: Option<(i16, i16)>,
    /// The client id, if the request could not be read completely.
    pub(super) client: Option<String>,
}

impl Closed {
    /// Describes an end that needs no attention.
    pub(super) fn ordinary(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), fault: None, is_abrupt: false }
    }

    /// Describes an end after which the client must receive nothing more.
    pub(super) fn abrupt(reason: impl Into<String>) -> Self {
        Self { is_abrupt: true, ..Self::ordinary(reason) }
    }

    /// Describes an end that the client has caused, by the request with this API key and version if one is known.
    pub(super) fn rejected(request: Option<(i16, i16)>, reason: impl Into<CloseReason>) -> Self {
        Self { fault: Some(ClientFault { request, client: None }), ..Self::ordinary(reason.into().0) }
    }
}

/// Reader of a connection's request frames.
pub(super) struct FrameReader<R> {
    reader: BufReader<R>,
    pools: Pools,
    meter: ClientMeter,
    /// The size limit of any frame, in bytes. Most requests have a lower one.
    bytes_max: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(reader: R, pools: Pools) -> Self {
        let reader = BufReader::with_capacity(4 << 10, reader);
        Self { reader, pools, meter: ClientMeter::default(), bytes_max: limits::FRAME_BODY_BYTES_MAX as usize }
    }

    /// Lowers the size limit of the next frames; `None` restores it.
    pub(super) fn limit_frames(&mut self, bytes_max: Option<usize>) {
        self.bytes_max = bytes_max.unwrap_or(limits::FRAME_BODY_BYTES_MAX as usize);
    }

    /// Applies a client's quotas to the next requests.
    pub(super) fn set_meter(&mut self, meter: ClientMeter) {
        self.meter = meter;
    }

    /// Waits until the client's quotas allow a request of `len` bytes, and charges it. The connection is not read
    /// meanwhile, which holds back clients that ignore `throttle_time_ms` (KIP-219).
    pub(super) async fn wait_for_quota(&self, key: i16, len: usize) {
        self.meter.admit(apis::kind_of(key), len as u64).await;
    }

    /// Reads a SASL message that has only a length prefix.
    pub(super) async fn read_sasl_message(&mut self) -> Result<(Bytes, BytePermit), Closed> {
        let mut bytes = BytesMut::new();
        let len = self.read_length(&mut bytes, 0).await?;
        let permit = self.read_into_pool(&mut bytes, len, self.pools.control.clone()).await?;
        Ok((bytes.freeze(), permit))
    }

    /// Waits for the first byte of the next request, without a timeout.
    pub(super) async fn wait_for_request(&mut self) -> Result<(), Closed> {
        match self.reader.fill_buf().await {
            Ok([]) => Err(Closed::ordinary("connection closed by client")),
            Ok(_) => Ok(()),
            Err(error) => Err(read_error(&error)),
        }
    }

    /// Reads the next request.
    pub(super) async fn read_request(&mut self) -> Result<RawRequest, Closed> {
        let idle = |_| Closed::ordinary(format!("idle timeout: no request for {} s", IDLE_TIMEOUT.as_secs()));
        timeout(IDLE_TIMEOUT, self.wait_for_request()).await.map_err(idle)??;

        let mut bytes = BytesMut::with_capacity(HEADER_PREFIX_BYTES);
        match self.read_frame(&mut bytes).await {
            Ok(permit) => {
                let (api_key, version) = api_of(&bytes);
                let correlation_id = i32::from_be_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
                Ok(RawRequest { api_key, version, correlation_id, frame: bytes.freeze(), permit })
            }
            Err(mut closed) => {
                if let Some(fault) = closed.fault.as_mut().filter(|_| bytes.len() >= HEADER_PREFIX_BYTES) {
                    fault.request = Some(api_of(&bytes));
                    bytes.truncate(INITIAL_RESERVE_BYTES);
                    bytes.extend_from_slice(self.reader.buffer());
                    fault.client = wire::client_id(bytes.freeze()).ok().flatten().map(|id| id.to_string());
                }
                Err(closed)
            }
        }
    }

    /// Reads a frame without its length prefix into `bytes`, and returns the reservation of its memory.
    async fn read_frame(&mut self, bytes: &mut BytesMut) -> Result<BytePermit, Closed> {
        let len = self.read_length(bytes, HEADER_PREFIX_BYTES).await?;
        self.fill(bytes, HEADER_PREFIX_BYTES).await?;
        let (key, version) = api_of(bytes);
        let max = frame_bytes_max(key, version) as usize;
        if len > max {
            return Err(Closed::rejected(None, format!("request is too large: {len} bytes (max {max})")));
        }

        self.wait_for_quota(key, len).await;
        let pool = if key == PRODUCE { self.pools.produce.clone() } else { self.pools.control.clone() };
        self.read_into_pool(bytes, len, pool).await
    }

    /// Reads and checks a frame's length prefix, and leaves `bytes` empty.
    async fn read_length(&mut self, bytes: &mut BytesMut, min: usize) -> Result<usize, Closed> {
        self.fill(bytes, size_of::<u32>()).await?;
        let len = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
        bytes.clear();
        match (min..=self.bytes_max).contains(&len) {
            true => Ok(len),
            false => Err(Closed::rejected(None, format!("invalid frame length {len} (max {})", self.bytes_max))),
        }
    }

    /// Reads the rest of a frame of `len` bytes, whose memory counts against `pool`.
    async fn read_into_pool(&mut self, bytes: &mut BytesMut, len: usize, pool: BytePool) -> Result<BytePermit, Closed> {
        let reserved = Cell::new(0);
        let body = self.read_body(bytes, len, &pool, &reserved);
        let watched = pool.watch_receive(|| reserved.get() as u64, body).await;
        watched.map_err(|evicted| Closed::rejected(None, evicted.to_string()))?
    }

    /// Reads until `bytes` has `len` bytes. `reserved` is kept at the number of bytes that the returned permit covers.
    async fn read_body(
        &mut self,
        bytes: &mut BytesMut,
        len: usize,
        pool: &BytePool,
        reserved: &Cell<usize>,
    ) -> Result<BytePermit, Closed> {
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
    async fn fill(&mut self, bytes: &mut BytesMut, end: usize) -> Result<(), Closed> {
        let read = async {
            while bytes.len() < end {
                let remaining = end - bytes.len();
                match self.reader.read_buf(&mut (&mut *bytes).limit(remaining)).await {
                    Ok(0) => return Err(Closed::ordinary("connection closed by client in the middle of a frame")),
                    Ok(_) => {}
                    Err(error) => return Err(read_error(&error)),
                }
            }
            Ok(())
        };
        let result = timeout(PARTIAL_FRAME_TIMEOUT, read).await;
        result.map_err(|_| Closed::rejected(None, "timed out reading the rest of a frame"))?
    }
}

/// Returns the API key and version at the start of a frame.
fn api_of(frame: &[u8]) -> (i16, i16) {
    (i16::from_be_bytes([frame[0], frame[1]]), i16::from_be_bytes([frame[2], frame[3]]))
}

fn read_error(error: &io::Error) -> Closed {
    let reason = format!("failed to read request: {error}");
    // TLS reports damaged records as invalid data.
    if error.kind() == io::ErrorKind::InvalidData { Closed::rejected(None, reason) } else { Closed::ordinary(reason) }
}

async fn reserve(pool: &BytePool, bytes: usize, claim: Claim) -> Result<BytePermit, Closed> {
    let reserved = timeout(MEMORY_RESERVATION_TIMEOUT, pool.reserve(bytes as u64, claim)).await;
    reserved.map_err(|_| Closed::rejected(None, "timed out waiting for memory in the request pool"))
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
        let Closed { reason, .. } =
            FrameReader::new(server, Pools::new(&config::Pools::default())).read_request().await.err().unwrap();
        assert_eq!(reason, "invalid frame length 67108865 (max 67108864)");
    }

    #[tokio::test(start_paused = true)]
    async fn first_produce_request_on_kafka_connection_reserves_memory_only_as_its_bytes_arrive() {
        let pools = Pools::new(&config::Pools::default());
        for (sent, max_taken) in [(HEADER_PREFIX_BYTES, INITIAL_RESERVE_BYTES), (3 << 20, 6 << 20)] {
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
