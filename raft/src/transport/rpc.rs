//! Requests and responses over the [`Network`] interface.
//!
//! This module keeps the calls that wait for a response, and the registered services. A lane is one of the three
//! separate connections to a peer (control, data, bulk). A boot id is the random id of one run of a node's process.
//!
//! **Invariant:** a call's message is handed to the network before `call` returns, so calls with one `(to, lane, key)`
//! keep their order. Responses are matched by id and may overtake each other.
//! **Invariant:** each call ends once: by its response, by its deadline, or by the loss of the lane; nothing waits for
//! ever.
//! **Invariant:** a call whose response could not be sent fails as soon as the connection back to the caller is up
//! again, not at its deadline: a lane may have lost its connection in one direction only.
//! **Invariant:** ids begin at a random number per process, so that a response to an earlier process of this node never
//! matches a call of the current one. Retries are left to the caller, which knows what may be repeated. The sender's
//! identity (`from`) is that of the connection.
//!
//! ```text
//!  kind u8 │ service u8 │ zero u16 │ id u64 │ key u64 │ body …          (little-endian)
//! ```

use super::{Inbox, Lane, Network, SendError};
use crate::{BootId, NodeId, Payload, clock, env::Env};
use arc_swap::ArcSwap;
use bytes::{BufMut, Bytes};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::oneshot;

#[doc(hidden)]
pub use crate::released::rpc::*;

/// Service id of Raft's appends and heartbeats.
pub const APPEND: u8 = 1;
/// Service id of votes and pre-votes.
pub const VOTE: u8 = 2;
/// Service id of Raft snapshots (checkpoints) sent to a follower that is behind the log start.
pub const SNAPSHOT: u8 = 3;
/// Service id of leadership transfers and of requests to start an election.
pub const ELECT: u8 = 4;
/// Service id of the failure detector's heartbeats.
pub const HEARTBEAT: u8 = 5;
/// Service id of broker-to-broker requests.
pub const BROKER: u8 = 6;
/// Service id of client connections that one broker routes to another.
pub const ROUTING: u8 = 7;

/// Size in bytes of the header in front of each body.
pub const HEADER_BYTES: usize = 20;
/// Size in bytes up to which a body is copied behind its header, which takes fewer allocations than sharing it.
const COPIED_BODY_BYTES_MAX: usize = 128;
/// Maximum number of lost responses remembered per peer and lane, to notify their callers later.
const LOST_RESPONSES_MAX: usize = 4096;

/// The handler of one service's calls. Called on the network's threads: an implementation passes the work on and never
/// waits.
pub trait Service: Send + Sync + 'static {
    /// Handles a message from an identified node. For a one-way message `reply` is discarded.
    fn call(&self, from: NodeId, body: Payload, reply: ReplySender);
}

/// A listener for lanes going up and down. Called on the network's threads.
pub trait Observer: Send + Sync + 'static {
    /// Reports that a lane to a peer is connected in both directions; see [`Inbox::up`].
    fn up(&self, peer: NodeId, boot: BootId, lane: Lane);
    /// Reports that a lane to or from a peer broke; see [`Inbox::down`].
    fn down(&self, peer: NodeId, lane: Lane);
}

/// Why a call has no response. All variants but `NotSent` leave open whether the peer acted on the call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The network did not take the message: the peer never saw it.
    #[error(transparent)]
    NotSent(#[from] SendError),
    /// The connection broke, or the failure detector suspects the peer.
    #[error("{lane} connection to node {node} lost before the response arrived")]
    Down {
        /// The called node.
        node: NodeId,
        /// The lane that the call was sent on.
        lane: Lane,
    },
    /// No response came before the call's deadline.
    #[error("request to node {node} timed out after {} ms", after.as_millis())]
    TimedOut {
        /// The called node.
        node: NodeId,
        /// The call's deadline.
        after: Duration,
    },
    /// The peer's service dropped the request, for example because its target is gone, or the peer could not send the
    /// response.
    #[error("node {node} dropped the request")]
    Dropped {
        /// The called node.
        node: NodeId,
    },
    /// The peer has no such service (yet).
    #[error("node {node} has no handler for RPC service {service}")]
    NotServed {
        /// The called node.
        node: NodeId,
        /// Id of the called service.
        service: u8,
    },
}

/// RPC counters since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Incoming messages whose header could not be decoded.
    pub broken: u64,
    /// Responses that arrived after their caller had stopped waiting.
    pub late: u64,
    /// Messages for services that nobody registered.
    pub unserved: u64,
    /// Responses of this node that could not be sent.
    pub answers_lost: u64,
    /// Calls that are waiting for a response.
    pub pending: u64,
}

/// The RPC endpoint of one node: calls, one-way messages and services. Clones refer to the same endpoint.
#[derive(Clone)]
pub struct Rpc {
    shared: Arc<RpcState>,
}

struct RpcState {
    network: Arc<dyn Network>,
    next_id: AtomicU64,
    pending: Mutex<BTreeMap<(NodeId, Lane), BTreeMap<u64, ResultSender>>>,
    /// The newest incoming calls whose response could not be sent. Their callers may still be connected to this node
    /// and would wait until their deadline, so they are notified when the lane is up again.
    unreported_losses: Mutex<BTreeMap<(NodeId, Lane), VecDeque<Header>>>,
    services: ArcSwap<BTreeMap<u8, Arc<dyn Service>>>,
    observers: ArcSwap<Vec<Arc<dyn Observer>>>,
    malformed_messages: AtomicU64,
    late_responses: AtomicU64,
    unhandled_messages: AtomicU64,
    lost_responses: AtomicU64,
}

type ResultSender = oneshot::Sender<Result<Payload, CallError>>;

impl Rpc {
    /// Creates the endpoint and registers it as the network's inbox; set the network's peers afterwards.
    pub fn new(network: Arc<dyn Network>, env: Env) -> Arc<Rpc> {
        let shared = Arc::new(RpcState {
            network: network.clone(),
            next_id: AtomicU64::new(env.random_u64()),
            pending: Mutex::default(),
            unreported_losses: Mutex::default(),
            services: ArcSwap::default(),
            observers: ArcSwap::default(),
            malformed_messages: AtomicU64::default(),
            late_responses: AtomicU64::default(),
            unhandled_messages: AtomicU64::default(),
            lost_responses: AtomicU64::default(),
        });
        // The network gets a weak reference, to avoid a reference cycle.
        network.set_inbox(Arc::new(RpcInbox(Arc::downgrade(&shared))));
        Arc::new(Rpc { shared })
    }

    /// Returns the underlying network.
    pub fn network(&self) -> &Arc<dyn Network> {
        &self.shared.network
    }

    /// Sends a request now; the future waits for the response. Dropping the future forgets the call.
    pub fn call(
        &self,
        to: NodeId,
        lane: Lane,
        key: u64,
        service: u8,
        body: Payload,
        deadline: Duration,
    ) -> impl Future<Output = Result<Payload, CallError>> + Send + use<> {
        let call = self.try_call(to, lane, key, service, body, deadline);
        async move { call?.await }
    }

    /// Sends a request like `call`, but reports at once whether the network took it.
    ///
    /// # Errors
    /// Fails if the network rejects the message.
    pub fn try_call(
        &self,
        to: NodeId,
        lane: Lane,
        key: u64,
        service: u8,
        body: Payload,
        deadline: Duration,
    ) -> Result<impl Future<Output = Result<Payload, CallError>> + Send + use<>, SendError> {
        let response = self.start_call(to, lane, key, service, body)?;
        let expires_at = clock::now() + deadline;
        let timed_out = CallError::TimedOut { node: to, after: deadline };
        Ok(async move { tokio::time::timeout_at(expires_at, response).await.unwrap_or(Err(timed_out)) })
    }

    /// Sends a request like `try_call`, for a caller that watches the deadline itself.
    pub(crate) fn start_call(
        &self,
        to: NodeId,
        lane: Lane,
        key: u64,
        service: u8,
        body: Payload,
    ) -> Result<PendingCall, SendError> {
        let id = self.shared.next_id.fetch_add(1, Relaxed);
        let (sender, response) = oneshot::channel();
        self.shared.pending().entry((to, lane)).or_default().insert(id, sender);
        let call = PendingCall { shared: self.shared.clone(), destination: (to, lane), id, response };

        let header = Header { kind: MessageKind::Call, service, id, key };
        self.shared.network.send(to, lane, key, header.prepend_to(&body))?;
        Ok(call)
    }

    /// Sends a message that has no response.
    pub fn send_one_way(&self, to: NodeId, lane: Lane, key: u64, service: u8, body: Payload) -> Result<(), SendError> {
        let header = Header { kind: MessageKind::OneWay, service, id: 0, key };
        self.shared.network.send(to, lane, key, header.prepend_to(&body))
    }

    /// Registers the handler of a service, replacing any earlier handler.
    pub fn serve(&self, service: u8, handler: Arc<dyn Service>) {
        self.shared.services.rcu(|services| {
            let mut services = BTreeMap::clone(services);
            services.insert(service, handler.clone());
            services
        });
    }

    /// Registers an observer that is notified whenever a lane goes up or down.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.shared.observers.rcu(|observers| {
            let mut observers = Vec::clone(observers);
            observers.push(observer.clone());
            observers
        });
    }

    /// Fails all calls to a node, on all lanes, as if its connections had broken.
    pub fn fail_pending(&self, node: NodeId) {
        Lane::ALL.into_iter().for_each(|lane| self.shared.fail_calls(node, lane));
    }

    /// Drops all services and observers, and fails all calls.
    pub fn close(&self) {
        self.shared.services.store(Arc::default());
        self.shared.observers.store(Arc::default());
        let lanes: Vec<_> = self.shared.pending().keys().copied().collect();
        lanes.into_iter().for_each(|(node, lane)| self.shared.fail_calls(node, lane));
    }

    /// Returns the RPC counters since the node started.
    pub fn stats(&self) -> Stats {
        let shared = &self.shared;
        let pending: usize = shared.pending().values().map(BTreeMap::len).sum();
        Stats {
            broken: shared.malformed_messages.load(Relaxed),
            late: shared.late_responses.load(Relaxed),
            unserved: shared.unhandled_messages.load(Relaxed),
            answers_lost: shared.lost_responses.load(Relaxed),
            pending: u64::try_from(pending).unwrap_or(u64::MAX),
        }
    }
}

/// The response to a call. Dropping it forgets the call.
pub(crate) struct PendingCall {
    shared: Arc<RpcState>,
    destination: (NodeId, Lane),
    id: u64,
    response: oneshot::Receiver<Result<Payload, CallError>>,
}

impl Future for PendingCall {
    type Output = Result<Payload, CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (node, lane) = self.destination;
        Pin::new(&mut self.response).poll(cx).map(|result| result.unwrap_or(Err(CallError::Down { node, lane })))
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.response.is_terminated()
            && let Some(calls) = self.shared.pending().get_mut(&self.destination)
        {
            calls.remove(&self.id);
        }
    }
}

impl RpcState {
    fn pending(&self) -> MutexGuard<'_, BTreeMap<(NodeId, Lane), BTreeMap<u64, ResultSender>>> {
        self.pending.lock()
    }

    fn fail_calls(&self, node: NodeId, lane: Lane) {
        let calls = self.pending().get_mut(&(node, lane)).map(std::mem::take).unwrap_or_default();
        for sender in calls.into_values() {
            let _ = sender.send(Err(CallError::Down { node, lane }));
        }
    }

    fn complete_call(&self, from: NodeId, lane: Lane, id: u64, result: Result<Payload, CallError>) {
        let sender = self.pending().get_mut(&(from, lane)).and_then(|calls| calls.remove(&id));
        match sender {
            Some(sender) => drop(sender.send(result)),
            None => drop(self.late_responses.fetch_add(1, Relaxed)),
        }
    }

    fn lock_unreported_lost_responses(&self) -> MutexGuard<'_, BTreeMap<(NodeId, Lane), VecDeque<Header>>> {
        self.unreported_losses.lock()
    }

    /// Notifies the caller that the response to `header` was lost, now or when the lane is back.
    fn report_lost_response(&self, to: NodeId, lane: Lane, header: Header) {
        // A lost `Dropped` notice does not count as another lost response.
        self.lost_responses.fetch_add(u64::from(header.kind != MessageKind::Dropped), Relaxed);

        let mut unreported = self.lock_unreported_lost_responses();
        // Try again under the lock: if the lane came up since the failed send, `flush_lost_responses` has already run
        // without this call.
        let dropped = Header { kind: MessageKind::Dropped, ..header };
        if self.network.send(to, lane, header.key, dropped.prepend_to(&Payload::default())).is_ok() {
            return;
        }

        let calls = unreported.entry((to, lane)).or_default();
        if calls.len() == LOST_RESPONSES_MAX {
            calls.pop_front();
        }
        calls.push_back(header);
    }

    /// Notifies the peer `to` which responses on `lane` were lost, now that the lane is up again. The callers may have
    /// given up since.
    fn flush_lost_responses(&self, to: NodeId, lane: Lane) {
        let Some(calls) = self.lock_unreported_lost_responses().remove(&(to, lane)) else { return };
        for header in calls {
            let dropped = Header { kind: MessageKind::Dropped, ..header };
            match self.network.send(to, lane, header.key, dropped.prepend_to(&Payload::default())) {
                Ok(()) => crate::observe::reached("caller told that its answer was lost"),
                Err(_) => self.report_lost_response(to, lane, header),
            }
        }
    }

    fn receive(self: &Arc<Self>, (from, boot): (NodeId, BootId), lane: Lane, message: &Payload) {
        let Some((header, body)) = Header::split(message) else {
            self.malformed_messages.fetch_add(1, Relaxed);
            return;
        };

        match header.kind {
            MessageKind::Call | MessageKind::OneWay => {
                let expects_response = header.kind == MessageKind::Call;
                let route =
                    expects_response.then(|| ReplyRoute { shared: Arc::downgrade(self), to: from, lane, header });
                let service = self.services.load().get(&header.service).cloned();
                match service {
                    Some(service) => service.call(from, body, ReplySender { route, boot: Some(boot) }),
                    None => {
                        self.unhandled_messages.fetch_add(1, Relaxed);
                        if let Some(route) = route {
                            route.send(MessageKind::NotServed, &Payload::default());
                        }
                    }
                }
            }
            MessageKind::Response => self.complete_call(from, lane, header.id, Ok(body)),
            MessageKind::Dropped => self.complete_call(from, lane, header.id, Err(CallError::Dropped { node: from })),
            MessageKind::NotServed => {
                let error = CallError::NotServed { node: from, service: header.service };
                self.complete_call(from, lane, header.id, Err(error));
            }
        }
    }
}

/// The network's inbox. Holds a weak reference, since it must not keep the node alive.
struct RpcInbox(Weak<RpcState>);

impl Inbox for RpcInbox {
    fn message(&self, from: NodeId, boot: BootId, lane: Lane, message: Payload) {
        if let Some(shared) = self.0.upgrade() {
            shared.receive((from, boot), lane, &message);
        }
    }

    fn up(&self, peer: NodeId, boot: BootId, lane: Lane) {
        if let Some(shared) = self.0.upgrade() {
            shared.flush_lost_responses(peer, lane);
            shared.observers.load().iter().for_each(|observer| observer.up(peer, boot, lane));
        }
    }

    fn down(&self, peer: NodeId, lane: Lane) {
        if let Some(shared) = self.0.upgrade() {
            shared.fail_calls(peer, lane);
            shared.observers.load().iter().for_each(|observer| observer.down(peer, lane));
        }
    }

    fn lost(&self, peer: NodeId, lane: Lane, message: &Payload) {
        if let Some(shared) = self.0.upgrade()
            && let Some((header, _)) = Header::split(message)
            && !matches!(header.kind, MessageKind::Call | MessageKind::OneWay)
        {
            shared.report_lost_response(peer, lane, header);
        }
    }
}

/// The handle for responding to one request. Dropping it unused notifies the caller that no response will come.
#[derive(Debug)]
pub struct ReplySender {
    route: Option<ReplyRoute>,
    boot: Option<BootId>,
}

impl ReplySender {
    /// Creates a `ReplySender` that discards its response.
    pub fn nowhere() -> Self {
        ReplySender { route: None, boot: None }
    }

    /// Returns the boot id that the caller gave when it connected.
    pub fn boot(&self) -> Option<BootId> {
        self.boot
    }

    /// Whether the caller waits for a response.
    pub fn is_expected(&self) -> bool {
        self.route.is_some()
    }

    /// Sends the response.
    pub fn send(mut self, body: Payload) {
        if let Some(route) = self.route.take() {
            route.send(MessageKind::Response, &body);
        }
    }
}

impl Drop for ReplySender {
    fn drop(&mut self) {
        if let Some(route) = self.route.take() {
            route.send(MessageKind::Dropped, &Payload::default());
        }
    }
}

struct ReplyRoute {
    shared: Weak<RpcState>,
    to: NodeId,
    lane: Lane,
    header: Header,
}

impl ReplyRoute {
    fn send(self, kind: MessageKind, body: &Payload) {
        let Some(shared) = self.shared.upgrade() else { return };
        let header = Header { kind, ..self.header };
        if shared.network.send_unordered(self.to, self.lane, header.key, header.prepend_to(body)).is_err() {
            shared.report_lost_response(self.to, self.lane, self.header);
        }
    }
}

impl fmt::Debug for ReplyRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "call {} of node {} on {}", self.header.id, self.to, self.lane)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MessageKind {
    Call = 1,
    OneWay = 2,
    Response = 3,
    Dropped = 4,
    NotServed = 5,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Header {
    kind: MessageKind,
    service: u8,
    id: u64,
    key: u64,
}

impl Header {
    fn prepend_to(&self, body: &Payload) -> Payload {
        let is_copied = body.len() <= COPIED_BODY_BYTES_MAX;
        let mut header = Vec::with_capacity(HEADER_BYTES + if is_copied { body.len() } else { 0 });
        header.put_u8(self.kind as u8);
        header.put_u8(self.service);
        header.put_u16_le(0);
        header.put_u64_le(self.id);
        header.put_u64_le(self.key);
        if is_copied {
            body.parts().iter().for_each(|part| header.put_slice(part));
            return Bytes::from(header).into();
        }
        Payload::new(std::iter::once(header.into()).chain(body.parts().iter().cloned()))
    }

    fn split(message: &Payload) -> Option<(Header, Payload)> {
        let bytes = message.slice(0..HEADER_BYTES)?;
        let kind = match bytes[0] {
            1 => MessageKind::Call,
            2 => MessageKind::OneWay,
            3 => MessageKind::Response,
            4 => MessageKind::Dropped,
            5 => MessageKind::NotServed,
            _ => return None,
        };

        let u64_at = |at: usize| bytes[at..at + 8].try_into().ok().map(u64::from_le_bytes);
        let header = Header { kind, service: bytes[1], id: u64_at(4)?, key: u64_at(12)? };
        Some((header, skip_prefix(message, HEADER_BYTES)))
    }
}

/// Returns the message without its first `skip` bytes; nothing is copied.
fn skip_prefix(message: &Payload, mut skip: usize) -> Payload {
    let parts = message.parts().iter().filter_map(|part| {
        let skipped = skip.min(part.len());
        skip -= skipped;
        (skipped < part.len()).then(|| part.slice(skipped..))
    });
    Payload::new(parts)
}

/// Fuzzes headers. Checks that a split message can be joined and split again with the same result.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(data: &[u8]) {
    // Split the message in two, so that the header may straddle the parts.
    let (front, rest) = data.split_at(data.len() / 3);
    let message = Payload::new([front, rest].map(Bytes::copy_from_slice));
    let Some((header, body)) = Header::split(&message) else { return };
    assert_eq!(body.len() + HEADER_BYTES, data.len());
    assert_eq!(Header::split(&header.prepend_to(&body)), Some((header, body)));
}

/// Returns seed inputs for the fuzzer.
#[cfg(feature = "testing")]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let kinds =
        [MessageKind::Call, MessageKind::OneWay, MessageKind::Response, MessageKind::Dropped, MessageKind::NotServed];
    let header = |kind| Header { kind, service: 2, id: 77, key: 1024 };
    kinds.map(|kind| header(kind).prepend_to(&Bytes::from_static(b"body").into()).contiguous().to_vec()).into()
}

#[cfg(test)]
mod tests;
