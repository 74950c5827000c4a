//! Connections of a client, one per node, which are re-established with backoff when they break.
//!
//! A pipeline is a stream on which produce requests follow each other without waiting for their responses.
//!
//! Invariants:
//! - at most one dial per node is in progress, and the next one waits for its backoff: a request that needs the
//!   connection during the backoff fails at once;
//! - a stream is used by one request at a time, except by pipelines; the stream of a cancelled request is dropped, not
//!   reused;
//! - a request's timeout covers only the start of its response: a response that is arriving is not abandoned;
//! - all connections are to one cluster, the first that responded;
//! - a connection on which anything broke is never used again.

use super::{dial::Dialer, error::RequestError, host::Host, pipeline::Pipeline, stats::Counters};
use crate::{
    api::{Hello, Message, Welcome},
    clock,
    types::NodeId,
    wire::{Connection, Frame, Link, LinkClosed},
};
use highwater_util::{Backoff, Bug};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// Oldest version of the native protocol that this client speaks.
const PROTOCOL_MIN: u16 = 1;
/// Newest version of the native protocol that this client speaks. From version 2 on, responses may carry longer lists,
/// such as those of all topics.
const PROTOCOL_MAX: u16 = 2;
/// Maximum number of idle streams that a connection keeps for reuse.
const IDLE_LINKS_MAX: usize = 8;
/// Maximum number of pipelines per connection. Partitions are spread over them, so that a slow partition holds up few
/// others.
const PIPELINES: usize = 16;
/// Backoff after a failed attempt to connect to a node.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Number of consecutive requests without a response after which a connection counts as broken.
const SILENT_MAX: u32 = 2;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Connections to all nodes.
pub(super) struct Pool {
    dialer: Arc<dyn Dialer>,
    host: Arc<dyn Host>,
    name: String,
    dial_timeout: Duration,
    counters: Arc<Counters>,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// Id of the cluster, set by the first node that reports one in its handshake.
    cluster: OnceLock<u64>,
    closed: watch::Sender<bool>,
}

struct Peer {
    node: NodeId,
    address: Mutex<String>,
    live: Mutex<Option<Arc<Live>>>,
    dialing: tokio::sync::Mutex<DialState>,
}

/// Failed attempts to connect to a node since the last successful one.
#[derive(Default)]
struct DialState {
    failures: u32,
    retry_at: Option<Instant>,
    last_error: String,
}

impl Pool {
    pub(super) fn new(
        dialer: Arc<dyn Dialer>,
        host: Arc<dyn Host>,
        name: String,
        dial_timeout: Duration,
        counters: Arc<Counters>,
    ) -> Self {
        let peers = Mutex::default();
        let cluster = OnceLock::new();
        let closed = watch::Sender::new(false);
        Self { dialer, host, name, dial_timeout, counters, peers, cluster, closed }
    }

    /// Connects to an address whose node is not known yet.
    pub(super) async fn bootstrap(&self, address: &str) -> Result<Arc<Live>, RequestError> {
        let live = self.dial(None, address).await?;
        let peer = self.peer(live.welcome.node, address);
        self.keep(&peer, live)
    }

    /// Stores a new connection and returns the one to use, which is an older connection to the node if that still
    /// works. If the client was closed meanwhile, closes the new connection and fails.
    fn keep(&self, peer: &Peer, live: Arc<Live>) -> Result<Arc<Live>, RequestError> {
        let mut current = lock(&peer.live);
        if self.is_closed() {
            live.end();
            return Err(RequestError::Closed);
        }
        if let Some(known) = current.as_ref().filter(|known| !known.is_broken()) {
            return Ok(known.clone());
        }
        *current = Some(live.clone());
        Ok(live)
    }

    /// Updates the nodes' addresses from metadata; an empty address does not overwrite a known one.
    pub(super) fn set_addresses(&self, nodes: &BTreeMap<NodeId, String>) {
        for (node, address) in nodes {
            let peer = self.peer(*node, address);
            if !address.is_empty() {
                address.clone_into(&mut lock(&peer.address));
            }
        }
    }

    /// Returns the connection to a node, and dials it when there is none.
    pub(super) async fn connection(&self, node: NodeId) -> Result<Arc<Live>, RequestError> {
        if self.is_closed() {
            return Err(RequestError::Closed);
        }

        let peer = lock(&self.peers).get(&node).cloned();
        let peer = peer.ok_or_else(|| unreachable(&node, "its address is unknown"))?;
        if let Some(live) = peer.current() {
            return Ok(live);
        }

        let mut state = peer.dialing.lock().await;
        if let Some(live) = peer.current() {
            return Ok(live);
        }
        if state.retry_at.is_some_and(|at| at > clock::now()) {
            return Err(unreachable(&node, &state.last_error));
        }

        let address = lock(&peer.address).clone();
        match self.dial(Some(node), &address).await {
            Ok(live) => {
                *state = DialState::default();
                self.keep(&peer, live)
            }
            Err(error) => {
                let delay = RECONNECT_BACKOFF.delay(state.failures);
                let jitter = u8::try_from(self.host.random_u64() % 256).unwrap_or(0);
                state.failures += 1;
                state.retry_at = Some(clock::now() + delay + delay.mul_f64(f64::from(jitter) / 1024.0));
                state.last_error = error.to_string();
                Err(error)
            }
        }
    }

    /// Returns all known nodes, those with a working connection first.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let peers = lock(&self.peers);
        let (connected, others): (Vec<_>, Vec<_>) = peers.values().partition(|peer| peer.current().is_some());
        connected.iter().chain(&others).map(|peer| peer.node).collect()
    }

    /// Closes all connections, and makes all later attempts to connect fail.
    pub(super) fn close(&self) {
        self.closed.send_replace(true);
        for peer in lock(&self.peers).values() {
            if let Some(live) = lock(&peer.live).take() {
                live.end();
            }
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Waits until the client is closed.
    pub(super) async fn closed(&self) {
        // It cannot fail: the pool owns the sender.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// Waits until the nodes have been notified of all connections that were closed.
    pub(super) async fn told(&self) {
        self.dialer.told().await;
    }

    fn peer(&self, node: NodeId, address: &str) -> Arc<Peer> {
        let make = || {
            let address = Mutex::new(address.to_owned());
            let live = Mutex::default();
            let dialing = Default::default();
            Arc::new(Peer { node, address, live, dialing })
        };
        lock(&self.peers).entry(node).or_insert_with(make).clone()
    }

    async fn dial(&self, node: Option<NodeId>, address: &str) -> Result<Arc<Live>, RequestError> {
        if self.is_closed() {
            return Err(RequestError::Closed);
        }
        let label = node.map_or_else(|| address.to_owned(), |node| format!("node {node} ({address})"));
        let made = tokio::time::timeout(self.dial_timeout, self.handshake(node, address, &label)).await;
        let made = made.unwrap_or_else(|_| Err(RequestError::TimedOut { node: label, waited: self.dial_timeout }));
        Counters::one(if made.is_ok() { &self.counters.connections } else { &self.counters.dials_failed });
        made
    }

    async fn handshake(&self, node: Option<NodeId>, address: &str, label: &str) -> Result<Arc<Live>, RequestError> {
        let lost = |LinkClosed(why)| RequestError::Unreachable { node: label.to_owned(), why };
        let connection = self.dialer.dial(node, address).await.map_err(lost)?;
        let mut link = connection.open().await.map_err(lost)?;

        let hello = Hello { version_min: PROTOCOL_MIN, version_max: PROTOCOL_MAX, client: self.name.clone() };
        link.sender.send(vec![Frame::new(0, hello)]).await.map_err(lost)?;
        let welcome = match link.receiver.receive().await.map_err(lost)?.message {
            Message::Welcome(welcome) => welcome,
            Message::Refused(refused) => return Err(RequestError::Refused { refused }),
            other => return Err(unexpected(label, "Hello", &other)),
        };

        if let Some(expected) = node.filter(|node| *node != welcome.node) {
            let why = format!("node id mismatch: expected node {expected}, found node {}", welcome.node);
            return Err(RequestError::Unreachable { node: label.to_owned(), why });
        }

        // A node that has just been started may not know its cluster's id yet.
        if welcome.cluster_id != 0 && *self.cluster.get_or_init(|| welcome.cluster_id) != welcome.cluster_id {
            let why =
                "cluster id mismatch: it belongs to a different cluster than the nodes contacted earlier".to_owned();
            return Err(RequestError::Unreachable { node: label.to_owned(), why });
        }

        Ok(Arc::new(Live {
            welcome,
            connection,
            host: self.host.clone(),
            counters: self.counters.clone(),
            idle: Mutex::new(vec![link]),
            pipelines: Mutex::default(),
            unanswered: Arc::default(),
            broken: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            silent: AtomicU32::new(0),
        }))
    }
}

impl Peer {
    fn current(&self) -> Option<Arc<Live>> {
        lock(&self.live).as_ref().filter(|live| !live.is_broken()).cloned()
    }
}

/// Connection whose handshake is done.
pub(super) struct Live {
    pub(super) welcome: Welcome,
    pub(super) connection: Arc<dyn Connection>,
    host: Arc<dyn Host>,
    counters: Arc<Counters>,
    idle: Mutex<Vec<Link>>,
    pipelines: Mutex<BTreeMap<usize, Pipeline>>,
    /// Bytes of in-flight requests in all pipelines.
    unanswered: Arc<AtomicUsize>,
    broken: AtomicBool,
    /// Whether the connection ended because the client was closed.
    ended: AtomicBool,
    silent: AtomicU32,
}

impl Live {
    pub(super) fn node(&self) -> NodeId {
        self.welcome.node
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Relaxed)
    }

    /// Closes the connection because the client is closed.
    fn end(&self) {
        self.ended.store(true, Relaxed);
        self.broken.store(true, Relaxed);
        self.connection.close("client closed");
    }

    /// Closes the connection after a failure; it is never used again.
    pub(super) fn break_off(&self, why: &str) {
        if !self.broken.swap(true, Relaxed) {
            Counters::one(&self.counters.connections_lost);
            tracing::debug!(node = %self.node(), reason = why, "connection lost");
            self.connection.close(why);
        }
    }

    /// Marks the connection as broken, and returns the error for the request: `Closed` if the client itself was closed.
    fn lost(&self, LinkClosed(why): &LinkClosed) -> RequestError {
        self.break_off(why);
        if self.ended.load(Relaxed) { RequestError::Closed } else { unreachable(&self.node(), why) }
    }

    /// Sends a request on a stream of its own and waits for the response. `timeout` limits the time until the
    /// response's first byte; the rest may take longer, as long as bytes keep coming. The future may be dropped at any
    /// point.
    pub(super) async fn call(&self, message: impl Into<Message>, wait: Duration) -> Result<Frame, RequestError> {
        let message = message.into();
        let until = clock::now() + wait;
        let timed_out = || RequestError::TimedOut { node: format!("node {}", self.node()), waited: wait };

        // A timeout while all streams are in use by other requests does not count against the node.
        let link = timeout_at(until, self.link()).await.map_err(|_| timed_out())?;
        let mut link = link.map_err(|closed| self.lost(&closed))?;
        // Nor does a timeout while the request is still being sent.
        let sent = timeout_at(until, link.sender.send(vec![Frame::new(0, message)])).await.map_err(|_| timed_out())?;
        let answer = match sent {
            Ok(()) => self.answer(link, until).await,
            Err(closed) => Err(closed),
        };

        match answer {
            Ok(Some(frame)) => {
                self.silent.store(0, Relaxed);
                match frame.message {
                    Message::Refused(refused) => Err(RequestError::Refused { refused }),
                    _ => Ok(frame),
                }
            }
            Err(closed) => Err(self.lost(&closed)),
            Ok(None) => {
                if self.silent.fetch_add(1, Relaxed) + 1 >= SILENT_MAX {
                    self.break_off("too many consecutive request timeouts");
                }
                Err(timed_out())
            }
        }
    }

    async fn link(&self) -> Result<Link, LinkClosed> {
        let idle = lock(&self.idle).pop();
        match idle {
            Some(link) => Ok(link),
            None => self.connection.open().await,
        }
    }

    /// Waits for the response on a stream, and keeps the stream for reuse; `None` when no byte of the response has come
    /// by `deadline`.
    async fn answer(&self, mut link: Link, until: Instant) -> Result<Option<Frame>, LinkClosed> {
        let answer = match timeout_at(until, link.receiver.receive()).await {
            Ok(answer) => answer?,
            Err(_) if link.receiver.is_arriving() && !Bug::FetchCutShort.is_injected() => {
                link.receiver.receive().await?
            }
            Err(_) => return Ok(None),
        };
        let mut idle = lock(&self.idle);
        if idle.len() < IDLE_LINKS_MAX {
            idle.push(link);
        }
        Ok(Some(answer))
    }

    /// Opens a new stream for a push subscription, on which the node streams records to a consumer.
    pub(super) async fn open(&self) -> Result<Link, RequestError> {
        self.connection.open().await.map_err(|closed| self.lost(&closed))
    }

    /// Returns the pipeline for produce requests that `key` maps to, and starts it if needed. `response_timeout` is the
    /// time that the node has to respond.
    pub(super) fn pipeline(self: &Arc<Self>, key: usize, patience: Duration) -> Pipeline {
        let mut pipelines = lock(&self.pipelines);
        if let Some(pipeline) = pipelines.get(&(key % PIPELINES)).filter(|pipeline| !pipeline.is_closed()) {
            return pipeline.clone();
        }

        let live = Arc::downgrade(self);
        let ended = move |why: &str| {
            if let Some(live) = live.upgrade() {
                live.break_off(why);
            }
        };
        let (pipeline, driver) = Pipeline::new(self.connection.clone(), patience, self.unanswered.clone(), ended);
        self.host.spawn(Box::pin(driver));
        pipelines.insert(key % PIPELINES, pipeline.clone());
        pipeline
    }
}

pub(super) fn unreachable(node: &NodeId, why: &str) -> RequestError {
    RequestError::Unreachable { node: format!("node {node}"), why: why.to_owned() }
}

pub(super) fn unexpected(node: &str, asked: &'static str, found: &Message) -> RequestError {
    RequestError::Unexpected { node: node.to_owned(), asked, found: format!("{:?}", found.kind()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{api::Metadata, client::testing::TestHost};
    use futures_util::future::BoxFuture;

    /// Fake connection on which opening a stream never completes, as if all streams were in use.
    struct Full;

    impl Connection for Full {
        fn open(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
            Box::pin(std::future::pending())
        }
        fn accept(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
            Box::pin(std::future::pending())
        }
        fn close(&self, _: &str) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_whose_links_all_wait_is_not_broken() {
        let live = Live {
            welcome: Welcome::default(),
            connection: Arc::new(Full),
            host: Arc::new(TestHost::new(1)),
            counters: Arc::default(),
            idle: Mutex::default(),
            pipelines: Mutex::default(),
            unanswered: Arc::default(),
            broken: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            silent: AtomicU32::new(0),
        };

        for _ in 0..=SILENT_MAX {
            let asked = live.call(Metadata::default(), Duration::from_secs(1)).await;
            assert!(matches!(asked, Err(RequestError::TimedOut { .. })), "{asked:?}");
        }

        assert!(!live.is_broken(), "closing the connection would fail the requests in flight on its streams");
    }
}
