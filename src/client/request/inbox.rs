//! The requester's side: its reply destination, and the requests that wait for replies there.

use crate::{
    ClientState, RequestError,
    connection::{
        cluster::{Cluster, RETRY_DELAY_MAX},
        pool::NodeConnection,
        requests::TypedRequest as _,
    },
};
use futures_util::future::{FutureExt, Shared};
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{OpenReplyDestination, REPLY_ID_HEADER, ReceiveReplies, ReplyAddress},
    batch,
    types::NodeId,
};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tokio::sync::oneshot;

/// Time for which a node holds a poll for replies.
const POLL_WAIT_MS: u32 = 1_000;
/// Time after which a poll is repeated. The pool closes a connection after two timeouts in a row.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);

type Opening = Shared<oneshot::Receiver<Result<Arc<Inbox>>>>;

/// A client's inbox, which is opened by its first request and replaced when its connection ends.
#[derive(Default)]
pub(crate) struct CurrentInbox {
    opening: Mutex<Option<Opening>>,
    /// The node that the client is embedded in. A destination there lasts as long as the client's process.
    pub(crate) home: OnceLock<NodeId>,
}

impl CurrentInbox {
    /// Registers a request, and returns the ticket by which it gets its reply.
    pub(super) async fn register(&self, client: &ClientState) -> Result<Ticket> {
        loop {
            let inbox = self.get_or_open(client).await.map_err(|_| Error::from(RequestError::Closed))??;
            if let Some(ticket) = inbox.register() {
                return Ok(ticket);
            }
        }
    }

    fn get_or_open(&self, client: &ClientState) -> Opening {
        let mut current = self.opening.lock();
        // Polling a clone also finds a result that no request has waited for.
        let is_usable = |opening: &&Opening| match Opening::clone(opening).now_or_never() {
            None => true,
            Some(Ok(Ok(inbox))) => inbox.is_open(),
            Some(_) => false,
        };
        if let Some(opening) = current.as_ref().filter(is_usable) {
            return opening.clone();
        }

        // In a task, so that a dropped request leaves no half-opened destination.
        let (opened, opening) = oneshot::channel();
        let cluster = client.cluster.clone();
        let home = self.home.get().copied();
        client.host.spawn(Box::pin(async move {
            let inbox = Inbox::open(cluster, home).await;
            let weak = inbox.as_ref().map_or(Weak::new(), Arc::downgrade);
            drop(opened.send(inbox));
            receive_replies(weak).await;
        }));
        current.insert(opening.shared()).clone()
    }

    #[cfg(feature = "testing")]
    pub(super) fn waiting(&self) -> usize {
        let Some(Ok(Ok(inbox))) = self.opening.lock().clone().and_then(FutureExt::now_or_never) else { return 0 };
        inbox.state.lock().waiting.len()
    }
}

/// A reply destination, with the connection that owns it.
struct Inbox {
    connection: Arc<NodeConnection>,
    address: ReplyAddress,
    id_seed: (u64, u64),
    state: Mutex<InboxState>,
}

#[derive(Default)]
struct InboxState {
    requests: u64,
    waiting: BTreeMap<u128, oneshot::Sender<Result<batch::Record>>>,
    is_closed: bool,
}

impl Inbox {
    async fn open(cluster: Arc<Cluster>, home: Option<NodeId>) -> Result<Arc<Self>> {
        // Whatever fails here, no request has been sent.
        let not_sent = |error: RequestError| Error::from(error).with_maybe_done(false);
        let (node, response) = match home {
            Some(node) => {
                (node, cluster.call(node, OpenReplyDestination {}, cluster.request_timeout).await.map_err(not_sent)?)
            }
            None => cluster.call_any_node(OpenReplyDestination {}).await.map_err(not_sent)?,
        };
        let opened =
            OpenReplyDestination::response_from(format_args!("node {node}"), response.message).map_err(not_sent)?;

        let connection = cluster.pool.connection(node).await.map_err(not_sent)?;
        Ok(Arc::new(Self { connection, address: opened.address, id_seed: opened.id_seed, state: Mutex::default() }))
    }

    fn is_open(&self) -> bool {
        !self.state.lock().is_closed && !self.connection.is_broken()
    }

    /// Returns `None` if the inbox is closed.
    fn register(self: Arc<Self>) -> Option<Ticket> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }

        state.requests += 1;
        let hash =
            digest(&SHA256, [self.id_seed.0, self.id_seed.1, state.requests].map(u64::to_be_bytes).as_flattened());
        let id = u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
        let (sender, reply) = oneshot::channel();
        state.waiting.insert(id, sender);
        drop(state);
        Some(Ticket { inbox: self, id, reply })
    }

    /// Hands a reply to its request, if that still waits.
    fn complete(&self, reply: batch::Record) {
        let id = reply.headers.iter().find(|header| header.name == REPLY_ID_HEADER);
        let id = id.and_then(|header| u128::from_str_radix(str::from_utf8(header.value.as_ref()?).ok()?, 16).ok());
        let request = id.and_then(|id| self.state.lock().waiting.remove(&id));
        if let Some(request) = request {
            let _ = request.send(Ok(reply));
        }
    }

    /// Fails all waiting requests, whose replies can no longer arrive.
    fn close(&self, cause: RequestError) {
        let error = match cause {
            RequestError::Closed => Error::from(cause),
            _ => Error::new(ErrorKind::Lost, format!("the reply destination on node {} was lost", self.address.node()))
                .with_advice("send the request again, if its handler is idempotent")
                .with_source(cause),
        };
        let error = error.with_maybe_done(true);

        let mut state = self.state.lock();
        state.is_closed = true;
        for request in std::mem::take(&mut state.waiting).into_values() {
            let _ = request.send(Err(error.clone()));
        }
    }
}

/// Polls for replies until the destination is lost or the client is dropped.
async fn receive_replies(inbox: Weak<Inbox>) {
    while let Some(inbox) = inbox.upgrade() {
        let poll = ReceiveReplies { address: inbox.address, wait_ms: POLL_WAIT_MS };
        match inbox.connection.call(poll, POLL_TIMEOUT).await {
            Ok(response) => {
                // A reply that does not decode has no id either, so its request times out.
                let batches = batch::split_stored(response.body()).map_while(Result::ok);
                batches.filter_map(|batch| batch.records().next()?.ok()).for_each(|reply| inbox.complete(reply));
            }
            Err(RequestError::TimedOut { .. }) if !inbox.connection.is_broken() => {}
            Err(RequestError::Refused { refused }) if refused.code.is_retriable() => {
                tokio::time::sleep(RETRY_DELAY_MAX).await;
            }
            Err(error) => return inbox.close(error),
        }
    }
}

/// A request's claim to its reply. Dropping it makes the inbox forget the request.
pub(super) struct Ticket {
    inbox: Arc<Inbox>,
    id: u128,
    reply: oneshot::Receiver<Result<batch::Record>>,
}

impl Ticket {
    pub(super) fn address(&self) -> String {
        self.inbox.address.to_string()
    }

    pub(super) fn id(&self) -> String {
        format!("{:032x}", self.id)
    }

    pub(super) async fn reply(&mut self) -> Result<batch::Record> {
        (&mut self.reply).await.unwrap_or_else(|_| Err(RequestError::Closed.into()))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.inbox.state.lock().waiting.remove(&self.id);
    }
}
