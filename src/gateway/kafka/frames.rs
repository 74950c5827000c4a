//! Reading Kafka's request frames: their size limits, quotas and pools.

use super::{
    apis::{self, PRODUCE, frame_bytes_max},
    handler::{CloseReason, RawRequest},
    wire,
};
use crate::tcp::{FrameSource, INITIAL_RESERVE_BYTES, StreamEnded};
use bytes::{Bytes, BytesMut};
use highwater_broker::{
    quota::{ClientMeter, Pools},
    runtime::BytePermit,
};
use highwater_protocol::limits;
use tokio::io::AsyncRead;

/// Bytes of a request's first fields: API key, version and correlation id.
const HEADER_PREFIX_BYTES: usize = 8;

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

impl From<StreamEnded> for Closed {
    fn from(ended: StreamEnded) -> Self {
        match ended {
            StreamEnded::Ordinary(reason) => Self::ordinary(reason),
            StreamEnded::Rejected(reason) => Self::rejected(None, reason),
        }
    }
}

/// Reader of a connection's request frames.
pub(super) struct FrameReader<R> {
    pub(super) source: FrameSource<R>,
    pub(super) pools: Pools,
    pub(super) meter: ClientMeter,
    /// The size limit of any frame, in bytes. Most requests have a lower one.
    bytes_max: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(reader: R, pools: Pools) -> Self {
        let source = FrameSource::new(reader, 4 << 10);
        Self { source, pools, meter: ClientMeter::default(), bytes_max: limits::FRAME_BODY_BYTES_MAX as usize }
    }

    /// Lowers the size limit of the next frames; `None` restores it.
    pub(super) fn limit_frames(&mut self, bytes_max: Option<usize>) {
        self.bytes_max = bytes_max.unwrap_or(limits::FRAME_BODY_BYTES_MAX as usize);
    }

    /// Waits until the client's quotas allow a request of `len` bytes, and charges it. The connection is not read
    /// meanwhile, which holds back clients that ignore `throttle_time_ms` (KIP-219).
    pub(super) async fn wait_for_quota(&self, key: i16, len: usize) {
        self.meter.admit(apis::kind_of(key), len as u64).await;
    }

    /// Reads a SASL message that has only a length prefix.
    pub(super) async fn read_sasl_message(&mut self) -> Result<(Bytes, BytePermit), Closed> {
        let mut bytes = BytesMut::new();
        let len = self.source.read_length(&mut bytes, 0..=self.bytes_max).await?;
        let permit = self.source.read_into_pool(&mut bytes, len, &self.pools.control).await?;
        Ok((bytes.freeze(), permit))
    }

    /// Reads the next request.
    pub(super) async fn read_request(&mut self) -> Result<RawRequest, Closed> {
        self.source.wait_for_frame_or_idle_timeout().await?;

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
                    bytes.extend_from_slice(self.source.buffered());
                    fault.client = wire::client_id(bytes.freeze()).ok().flatten().map(|id| id.to_string());
                }
                Err(closed)
            }
        }
    }

    /// Reads a frame without its length prefix into `bytes`, and returns the reservation of its memory.
    async fn read_frame(&mut self, bytes: &mut BytesMut) -> Result<BytePermit, Closed> {
        let len = self.source.read_length(bytes, HEADER_PREFIX_BYTES..=self.bytes_max).await?;
        self.source.fill(bytes, HEADER_PREFIX_BYTES).await?;
        let (key, version) = api_of(bytes);
        let max = frame_bytes_max(key, version) as usize;
        if len > max {
            return Err(Closed::rejected(None, format!("request is too large: {len} bytes (max {max})")));
        }

        self.wait_for_quota(key, len).await;
        let pool = if key == PRODUCE { &self.pools.produce } else { &self.pools.control };
        Ok(self.source.read_into_pool(bytes, len, pool).await?)
    }
}

/// Returns the API key and version at the start of a frame.
fn api_of(frame: &[u8]) -> (i16, i16) {
    (i16::from_be_bytes([frame[0], frame[1]]), i16::from_be_bytes([frame[2], frame[3]]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tcp::PARTIAL_FRAME_TIMEOUT;
    use futures_util::future::join;
    use highwater_broker::config;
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
