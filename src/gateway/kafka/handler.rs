//! Raw Kafka requests, their encoded responses, and the traits that request handlers implement. Requests and responses
//! count against the node's memory pools.

use super::{
    client::Client,
    metering::{self, MeteredResponse},
    wire::{self, KafkaRequest, RequestResponsePair},
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt as _, future::LocalBoxFuture, stream};
use highwater_broker::runtime::{BytePermit, Claim};
use highwater_protocol::clock;
use std::{collections::BTreeSet, rc::Rc, time::Duration};

/// Size in bytes up to which a response reserves nothing in the response pool.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// Longest wait of a response above `SMALL_RESPONSE_BYTES` for capacity in the response pool.
const RESPONSE_POOL_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of the topics, partitions or consumer groups of one request that are handled at a time.
const CONCURRENT_ITEMS_MAX: usize = 256;

/// The reason why a connection is closed, for the log.
#[derive(Debug)]
pub(super) struct CloseReason(pub(super) String);

impl<T: Into<String>> From<T> for CloseReason {
    fn from(reason: T) -> Self {
        Self(reason.into())
    }
}

/// A request frame of which only API key, version and correlation id are decoded.
pub(super) struct RawRequest {
    pub(super) api_key: i16,
    pub(super) version: i16,
    pub(super) correlation_id: i32,
    /// The entire frame after its length prefix.
    pub(super) frame: Bytes,
    /// Permit for the frame's bytes in a memory pool.
    pub(super) permit: BytePermit,
}

impl RawRequest {
    pub(super) fn decode<R: KafkaRequest>(&self) -> Result<R, CloseReason> {
        let decode_error = |error| CloseReason(format!("failed to decode {} v{}: {error}", R::NAME, self.version));
        wire::decode(self.frame.clone(), self.version).map_err(decode_error)
    }
}

/// An encoded response, in chunks. Its byte permit is held until it is sent.
pub(super) struct EncodedResponse {
    pub(super) chunks: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

/// Future of a request's response, polled once the request is the oldest in-flight request of its connection. Nothing
/// is sent for `None`.
pub(super) type PendingResponse = LocalBoxFuture<'static, Result<Option<EncodedResponse>, CloseReason>>;

/// The handler of a Kafka API. Requests that need only a plain response implement [`SimpleHandler`] instead.
pub(super) trait RequestHandler: Sized {
    /// Starts the request. Work that must keep the order of requests is done before this returns.
    async fn start(client: &Rc<Client>, raw: RawRequest) -> PendingResponse;
}

/// A handler that returns one response message. It runs only after all earlier requests of its connection have their
/// responses.
pub(super) trait SimpleHandler: RequestResponsePair<Response: MeteredResponse> + 'static {
    /// Whether the request may wait for other clients' requests. If so, it releases its permit first, as those requests
    /// may need the bytes.
    const WAITS_FOR_OTHER_CLIENTS: bool = false;

    async fn handle(self, client: &Client, version: i16) -> Self::Response;
}

impl<R: SimpleHandler> RequestHandler for R {
    async fn start(client: &Rc<Client>, raw: RawRequest) -> PendingResponse {
        let client = client.clone();
        let received = clock::now();
        async move {
            client.redirector.check(&client.broker, raw.api_key)?;
            client.wait_until_caught_up().await?;

            // Decoded only when its turn comes: the decoded request takes more memory than its frame.
            let request = raw.decode::<R>()?;
            let RawRequest { api_key, version, correlation_id, permit, frame, .. } = raw;
            drop(frame);

            let permit = (!R::WAITS_FOR_OTHER_CLIENTS).then_some(permit);
            let mut response = request.handle(&client, version).await;
            drop(permit);
            metering::record(&client, api_key, received, response.first_error());
            response.set_throttle_time_ms(client.throttle_time_ms(api_key));

            let bytes = wire::encode::<R>(correlation_id, version, &response)?;
            drop(response);

            let mut permit = None;
            if bytes.len() > SMALL_RESPONSE_BYTES {
                let len = bytes.len() as u64;
                let reservation = client.broker.response_pool.reserve(len, Claim::whole(len));
                let reservation = tokio::time::timeout(RESPONSE_POOL_TIMEOUT, reservation);
                permit = Some(reservation.await.map_err(|_| "timed out waiting for memory in the response pool")?);
            }
            Ok(Some(EncodedResponse { chunks: vec![bytes], permit }))
        }
        .boxed_local()
    }
}

pub(super) fn encode_response<R: RequestResponsePair>(
    correlation_id: i32,
    version: i16,
    response: &R::Response,
) -> Result<Option<EncodedResponse>, CloseReason> {
    let bytes = wire::encode::<R>(correlation_id, version, response)?;
    Ok(Some(EncodedResponse { chunks: vec![bytes], permit: None }))
}

/// Returns a pending response that closes the connection after the responses to all earlier requests.
pub(super) fn close_connection_with(reason: impl Into<CloseReason>) -> PendingResponse {
    std::future::ready(Err(reason.into())).boxed_local()
}

/// Handles the items of a request concurrently, so that their commands share log entries. Returns the results in the
/// order of the items.
pub(super) async fn concurrently<I, T>(items: impl IntoIterator<Item = I>, handle: impl AsyncFn(I) -> T) -> Vec<T> {
    let handle = &handle;
    stream::iter(items).map(move |item| handle(item)).buffered(CONCURRENT_ITEMS_MAX).collect().await
}

/// Drops duplicate entries of a request. Otherwise a small request could cause a response of gigabytes.
pub(super) fn dedup_by_key<T, K: Ord>(mut entries: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(key(entry)));
    entries
}

/// Finds the keys that occur more than once.
pub(super) fn duplicate_keys<K: Ord + Copy>(keys: impl Iterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    keys.filter(|key| !seen.insert(*key)).collect()
}
