//! Raw Kafka requests, their encoded responses, and the traits that request handlers implement. Requests and responses
//! count against the node's memory pools.

use super::{
    client::Client,
    wire::{self, KafkaRequest, RequestResponsePair},
};
use crate::runtime::BytePermit;
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use std::{collections::BTreeSet, rc::Rc, time::Duration};

/// Size in bytes up to which a response reserves nothing in the response pool.
const SMALL_REPLY_BYTES: usize = 64 << 10;
/// Longest wait of a response above `SMALL_RESPONSE_BYTES` for capacity in the response pool.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(10);

/// The reason why a connection is closed, for the log.
#[derive(Debug)]
pub(super) struct Ended(pub(super) String);

impl<T: Into<String>> From<T> for Ended {
    fn from(why: T) -> Self {
        Self(why.into())
    }
}

/// A request frame of which only API key, version and correlation id are decoded.
pub(super) struct Call {
    pub(super) key: i16,
    pub(super) version: i16,
    pub(super) correlation: i32,
    /// The entire frame after its length prefix.
    pub(super) frame: Bytes,
    /// Permit for the frame's bytes in a memory pool.
    pub(super) permit: BytePermit,
}

impl Call {
    pub(super) fn decode<R: KafkaRequest>(&self) -> Result<R, Ended> {
        let failed = |error| Ended(format!("failed to decode {} v{}: {error}", R::NAME, self.version));
        wire::decode(self.frame.clone(), self.version).map_err(failed)
    }
}

/// An encoded response, in chunks. Its byte permit is held until it is sent.
pub(super) struct Reply {
    pub(super) pieces: Vec<Bytes>,
    pub(super) _permit: Option<BytePermit>,
}

/// Future of a request's response, polled once the request is the oldest in-flight request of its connection. Nothing
/// is sent for `None`.
pub(super) type PendingReply = LocalBoxFuture<'static, Result<Option<Reply>, Ended>>;

/// The handler of a Kafka API. Requests that need only a plain response implement [`SimpleHandler`] instead.
pub(super) trait Api: Sized {
    /// Starts the request. Work that must keep the order of requests is done before this returns.
    async fn begin(client: &Rc<Client>, call: Call) -> PendingReply;
}

/// A handler that returns one response message. It runs only after all earlier requests of its connection have their
/// responses.
pub(super) trait Serve: RequestResponsePair + 'static {
    /// Whether the request may wait for other clients' requests. If so, it releases its permit first, as those requests
    /// may need the bytes.
    const WAITS: bool = false;

    async fn serve(self, client: &Client, version: i16) -> Self::Response;
}

impl<R: Serve> Api for R {
    async fn begin(client: &Rc<Client>, call: Call) -> PendingReply {
        let client = client.clone();
        async move {
            // Decoded only when its turn comes: the decoded request takes more memory than its frame.
            let request = call.decode::<R>()?;
            let Call { version, correlation, permit, frame, .. } = call;
            drop(frame);

            let permit = (!R::WAITS).then_some(permit);
            let response = request.serve(&client, version).await;
            drop(permit);

            let bytes = wire::encode::<R>(correlation, version, &response)?;
            drop(response);

            let mut permit = None;
            if bytes.len() > SMALL_REPLY_BYTES {
                let room = tokio::time::timeout(ROOM_WAIT_MAX, client.broker.responses.wait(bytes.len() as u64));
                permit = Some(room.await.map_err(|_| "timed out waiting for memory in the response pool")?);
            }
            Ok(Some(Reply { pieces: vec![bytes], _permit: permit }))
        }
        .boxed_local()
    }
}

pub(super) fn reply<R: RequestResponsePair>(
    correlation: i32,
    version: i16,
    response: &R::Response,
) -> Result<Option<Reply>, Ended> {
    let bytes = wire::encode::<R>(correlation, version, response)?;
    Ok(Some(Reply { pieces: vec![bytes], _permit: None }))
}

/// Returns a pending response that closes the connection after the responses to all earlier requests.
pub(super) fn failed(why: impl Into<Ended>) -> PendingReply {
    std::future::ready(Err(why.into())).boxed_local()
}

/// Drops duplicate entries of a request. Otherwise a small request could cause a response of gigabytes.
pub(super) fn distinct<T, K: Ord>(mut entries: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(key(entry)));
    entries
}

/// Finds the keys that occur more than once.
pub(super) fn repeated<K: Ord + Copy>(keys: impl Iterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    keys.filter(|key| !seen.insert(*key)).collect()
}
