//! Connections of a client, one per node, which are re-established with backoff when they break. Fetches may use a
//! [second one](super::bulk).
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

use super::{
    bulk::{BulkConnections, FetchedBytes},
    deadline::{Deadline, Expired, FixedTimeouts, Link, Liveness, SLOW_LINK_ALLOWANCE, long_poll_time},
    dial::Dialer,
    events::Connectivity,
    login::{Authentication, LOGIN_TIMEOUT, LoginStream, login_rejection},
    pipeline::Pipeline,
};
use crate::{
    credentials::{Credentials, Source},
    error::RequestError,
    host::{Host, HostKind, run_remotely},
    stats::Counters,
};
use highwater_protocol::{
    api::{Code, ErrorCode, Hello, Message, Refused, Welcome},
    clock,
    types::NodeId,
    wire::{Frame, FrameReceiver, FrameStream, StreamClosed},
};
use highwater_util::{Backoff, Bug};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout_at},
};

/// Oldest version of the native protocol that this client speaks.
const PROTOCOL_MIN: u16 = 1;
/// Newest version of the native protocol that this client speaks. From version 2 on, responses may carry longer lists,
/// such as those of all topics, and from version 3 on the queue option `hold`.
const PROTOCOL_MAX: u16 = 4;
/// Maximum number of idle streams that a connection keeps for reuse.
const IDLE_STREAMS_MAX: usize = 8;
/// Maximum number of pipelines per connection. Partitions are spread over them, so that a slow partition holds up few
/// others.
const PIPELINES_MAX: usize = 16;
/// Default time in which a connection must be established.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after a failed attempt to connect to a node.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Backoff after a node has rejected the password. Nodes limit wrong passwords by user and address, so faster retries
/// would also lock out the clients on this host that have the new password.
const PASSWORD_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));
/// Number of consecutive requests without a response after which a connection counts as broken.
const CONSECUTIVE_TIMEOUTS_MAX: u32 = 2;

/// Connections to all nodes.
pub(crate) struct ConnectionPool {
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) host: Arc<dyn Host>,
    client_name: String,
    authentication: Option<Arc<Authentication>>,
    /// The rejections of the password, by address; `None` if the client has no password.
    password_rejections: Option<Mutex<BTreeMap<String, DialFailure>>>,
    pub(crate) link: Arc<Link>,
    pub(super) counters: Arc<Counters>,
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    pub(super) bulk: Arc<BulkConnections>,
    pub(super) fetched_bytes: FetchedBytes,
    /// Id of the cluster, set by the first node that reports one in its handshake.
    cluster_id: OnceLock<u64>,
    pub(super) closed: watch::Sender<bool>,
    pub(crate) connectivity: Arc<Connectivity>,
}

struct Peer {
    node: NodeId,
    address: Mutex<String>,
    connection: Mutex<Option<Arc<NodeConnection>>>,
    dial_state: tokio::sync::Mutex<Option<DialFailure>>,
}

/// The latest of consecutive failures to connect or log in, which is repeated to requests until `retry_at`.
struct DialFailure {
    error: RequestError,
    retries: u32,
    retry_at: Instant,
}

impl ConnectionPool {
    pub(crate) fn new(
        dialer: Arc<dyn Dialer>,
        host: Arc<dyn Host>,
        client_name: String,
        timeouts: FixedTimeouts,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            dialer,
            host,
            client_name,
            authentication: None,
            password_rejections: None,
            link: Arc::new(Link::new(timeouts)),
            counters,
            peers: Mutex::default(),
            bulk: Arc::default(),
            fetched_bytes: FetchedBytes::default(),
            cluster_id: OnceLock::new(),
            closed: watch::Sender::new(false),
            connectivity: Arc::default(),
        }
    }

    /// Makes each connection log in with these credentials.
    pub(crate) fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        let password_rejections =
            matches!(credentials, Some(Credentials(Source::Password { .. }))).then(Mutex::default);
        Self { authentication: credentials.map(Authentication::new).map(Arc::new), password_rejections, ..self }
    }

    /// Returns a pool for the same cluster and login, whose connections appear in neither the client's counters nor its
    /// events.
    pub(super) fn detached(&self, dialer: Arc<dyn Dialer>) -> Self {
        Self {
            authentication: self.authentication.clone(),
            cluster_id: self.cluster_id.clone(),
            ..Self::new(dialer, self.host.clone(), self.client_name.clone(), self.link.fixed, Arc::default())
        }
    }

    /// Returns a node's address, which is empty if it is unknown.
    pub(super) fn address_of(&self, node: NodeId) -> String {
        self.peers.lock().get(&node).map(|peer| peer.address.lock().clone()).unwrap_or_default()
    }

    /// Whether a node is connected, and continues the fetches of a sequence.
    pub(crate) fn supports_fetch_sequences(&self, node: NodeId) -> bool {
        let connection = self.peers.lock().get(&node).and_then(|peer| peer.usable_connection());
        connection.is_some_and(|connection| connection.welcome.supports_fetch_sequences)
    }

    /// Returns the id of the cluster, once a node has reported it.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        self.cluster_id.get().copied()
    }

    /// Connects to an address whose node is not known yet.
    pub(crate) async fn bootstrap(&self, address: &str) -> Result<Arc<NodeConnection>, RequestError> {
        let connection = self.dial(None, address).await?;
        let peer = self.get_or_insert_peer(connection.welcome.node, address);
        self.store_connection(&peer, connection)
    }

    /// Stores a new connection and returns the one to use, which is an older connection to the node if that still
    /// works. If the client was closed meanwhile, closes the new connection and fails.
    fn store_connection(
        &self,
        peer: &Peer,
        connection: Arc<NodeConnection>,
    ) -> Result<Arc<NodeConnection>, RequestError> {
        let mut current = peer.connection.lock();
        if self.is_closed() {
            connection.close();
            return Err(RequestError::Closed);
        }
        if let Some(existing) = current.as_ref().filter(|existing| !existing.is_broken()) {
            return Ok(existing.clone());
        }
        *current = Some(connection.clone());
        self.connectivity.record_connection(peer.node);
        Ok(connection)
    }

    /// Updates the nodes' addresses from metadata; an empty address does not overwrite a known one.
    pub(crate) fn set_addresses(&self, nodes: &BTreeMap<NodeId, String>) {
        for (node, address) in nodes {
            let peer = self.get_or_insert_peer(*node, address);
            if !address.is_empty() {
                address.clone_into(&mut peer.address.lock());
            }
        }
    }

    /// Forgets the nodes that are not among `nodes`: they were removed from the cluster. Requests in flight keep their
    /// connections.
    pub(crate) fn retain_nodes(&self, nodes: &BTreeMap<NodeId, String>) {
        self.peers.lock().retain(|node, _| nodes.contains_key(node));
    }

    /// Returns the connection to a node, and dials it when there is none.
    pub(crate) async fn connection(self: &Arc<Self>, node: NodeId) -> Result<Arc<NodeConnection>, RequestError> {
        if self.is_closed() {
            return Err(RequestError::Closed);
        }

        let peer = self.peers.lock().get(&node).cloned();
        let peer = peer.ok_or_else(|| unreachable_error(&node, "its address is unknown"))?;
        if let Some(connection) = peer.usable_connection() {
            return Ok(connection);
        }

        if self.host.kind() != HostKind::Dedicated {
            return self.reconnect(&peer).await;
        }

        // Others wait for this dial, so it must not stall when a handler blocks the caller's thread.
        let pool = self.clone();
        let reconnect = Box::pin(async move { pool.reconnect(&peer).await });
        run_remotely(|task| self.host.spawn(task), reconnect).await.unwrap_or(Err(RequestError::Closed))
    }

    async fn reconnect(&self, peer: &Peer) -> Result<Arc<NodeConnection>, RequestError> {
        let node = peer.node;
        let mut state = peer.dial_state.lock().await;
        if let Some(connection) = peer.usable_connection() {
            return Ok(connection);
        }
        if let Some(failure) = state.as_ref().filter(|failure| failure.retry_at > clock::now()) {
            return Err(failure.error.clone());
        }

        let address = peer.address.lock().clone();
        match self.dial(Some(node), &address).await {
            Ok(connection) => {
                *state = None;
                self.store_connection(peer, connection)
            }
            Err(error) => {
                let retries = state.as_ref().map_or(0, |previous| previous.retries.saturating_add(1));
                let delay = RECONNECT_BACKOFF.delay(retries);
                let jitter = u8::try_from(self.host.random_u64() % 256).unwrap_or(0);
                let retry_at = clock::now() + delay + delay.mul_f64(f64::from(jitter) / 1024.0);
                let is_rejected = login_rejection(&error).is_some();
                let repeated = if is_rejected { error.clone() } else { unreachable_error(&node, &error.to_string()) };
                *state = Some(DialFailure { error: repeated, retries, retry_at });
                Err(error)
            }
        }
    }

    /// Returns all known nodes, those with a working connection first.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let peers = self.peers.lock();
        let (connected, others): (Vec<_>, Vec<_>) = peers.values().partition(|peer| peer.usable_connection().is_some());
        connected.iter().chain(&others).map(|peer| peer.node).collect()
    }

    /// Returns the earliest and the latest time on the wall clocks of this client and its nodes, in milliseconds.
    pub(crate) fn clock_range_ms(&self) -> (i64, i64) {
        let own = self.host.now_ms();
        let peers = self.peers.lock();
        let times = peers.values().filter_map(|peer| peer.usable_connection()?.now_ms());
        times.fold((own, own), |(earliest, latest), time| (earliest.min(time), latest.max(time)))
    }

    /// Closes all connections, and makes all later attempts to connect fail.
    pub(crate) fn close(&self) {
        self.connectivity.close();
        self.closed.send_replace(true);
        for peer in self.peers.lock().values() {
            if let Some(connection) = peer.connection.lock().take() {
                connection.close();
            }
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Waits until the client is closed.
    pub(crate) async fn closed(&self) {
        // It cannot fail: the pool owns the sender.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// Waits until the nodes have been notified of all connections that were closed.
    pub(crate) async fn wait_until_notified(&self) {
        self.dialer.told().await;
    }

    fn get_or_insert_peer(&self, node: NodeId, address: &str) -> Arc<Peer> {
        let new_peer = || {
            let address = Mutex::new(address.to_owned());
            let connection = Mutex::default();
            let dial_state = Default::default();
            Arc::new(Peer { node, address, connection, dial_state })
        };
        self.peers.lock().entry(node).or_insert_with(new_peer).clone()
    }

    pub(super) async fn dial(&self, node: Option<NodeId>, address: &str) -> Result<Arc<NodeConnection>, RequestError> {
        if self.is_closed() {
            return Err(RequestError::Closed);
        }
        if let Some(error) = self.recent_password_rejection(address) {
            return Err(error);
        }

        let label = node.map_or_else(|| address.to_owned(), |node| format!("node {node} ({address})"));
        let login_time = self.authentication.as_ref().map_or(Duration::ZERO, |_| LOGIN_TIMEOUT);
        let result = self
            .within_dial_timeout(address, &label, login_time, Box::pin(self.handshake(node, address, &label)))
            .await
            .unwrap_or_else(Err);
        Counters::increment(if result.is_ok() { &self.counters.connections } else { &self.counters.dials_failed });
        self.record_login(address, result.as_ref().err());
        result
    }

    async fn within_dial_timeout<T>(
        &self,
        address: &str,
        label: &str,
        extra: Duration,
        step: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        let (timeout, allowance) =
            self.link.fixed.dial.map_or((DIAL_TIMEOUT, SLOW_LINK_ALLOWANCE), |fixed| (fixed, Duration::ZERO));
        // Before the first connection, nothing can have shown that the link is slow, and no failover is held up.
        let may_be_slow = is_remote(address) && self.peers.lock().is_empty();
        let waited = timeout + extra + if may_be_slow { allowance } else { Duration::ZERO };
        self.link
            .timeout(waited, allowance, step)
            .await
            .map_err(|_| RequestError::TimedOut { node: label.to_owned(), waited })
    }

    fn recent_password_rejection(&self, address: &str) -> Option<RequestError> {
        let rejections = self.password_rejections.as_ref()?.lock();
        rejections.get(address).filter(|it| it.retry_at > clock::now()).map(|it| it.error.clone())
    }

    fn record_login(&self, address: &str, error: Option<&RequestError>) {
        let Some(mut rejections) = self.password_rejections.as_ref().map(Mutex::lock) else { return };
        match error {
            None => drop(rejections.remove(address)),
            Some(error) if error.error_code() == Some(ErrorCode::LOGIN_FAILED) => {
                let retries = rejections.get(address).map_or(0, |previous| previous.retries.saturating_add(1));
                let retry_at = clock::now() + PASSWORD_BACKOFF.delay(retries);
                rejections.insert(address.to_owned(), DialFailure { error: error.clone(), retries, retry_at });
            }
            Some(_) => {}
        }
    }

    async fn handshake(
        &self,
        node: Option<NodeId>,
        address: &str,
        label: &str,
    ) -> Result<Arc<NodeConnection>, RequestError> {
        let to_error = |StreamClosed(reason)| RequestError::Unreachable { node: label.to_owned(), why: reason };
        let started = clock::now();
        let connection = self
            .within_dial_timeout(address, label, Duration::ZERO, self.dialer.dial(node, address))
            .await?
            .map_err(to_error)?;
        // A handshake takes about two round trips.
        self.link.record_round_trip(started.elapsed() / 2);
        let mut stream = connection.open().await.map_err(to_error)?;

        let login = LoginStream { stream: &mut stream, label, client_name: &self.client_name };
        let refresh = match &self.authentication {
            Some(authentication) => Box::pin(authentication.log_in(login)).await?,
            None => None,
        };

        let hello =
            Hello { version_min: PROTOCOL_MIN, version_max: PROTOCOL_MAX, client_name: self.client_name.clone() };
        stream.sender.send(vec![Frame::new(0, hello)]).await.map_err(to_error)?;
        let welcome = match stream.receiver.receive().await.map_err(to_error)?.message {
            Message::Welcome(welcome) => welcome,
            Message::Refused(rejection) => return Err(RequestError::Refused { refused: rejection }),
            other => return Err(unexpected_response(label, "Hello", &other)),
        };

        if let Some(expected) = node.filter(|node| *node != welcome.node) {
            let reason = format!("node id mismatch: expected node {expected}, found node {}", welcome.node);
            return Err(RequestError::Unreachable { node: label.to_owned(), why: reason });
        }

        // A node that has just been started may not know its cluster's id yet.
        if welcome.cluster_id != 0 && *self.cluster_id.get_or_init(|| welcome.cluster_id) != welcome.cluster_id {
            let reason =
                "cluster id mismatch: it belongs to a different cluster than the nodes contacted earlier".to_owned();
            return Err(RequestError::Unreachable { node: label.to_owned(), why: reason });
        }

        let (alive, dropped) = oneshot::channel();
        let connection = Arc::new(NodeConnection {
            welcome,
            welcomed_at: clock::now(),
            connectivity: self.connectivity.clone(),
            liveness: Liveness::new(connection, self.link.clone(), self.host.clone()),
            counters: self.counters.clone(),
            idle_streams: Mutex::new(vec![stream]),
            pipelines: Mutex::default(),
            in_flight_bytes: Arc::default(),
            broken: AtomicBool::new(false),
            closed_by_client: AtomicBool::new(false),
            consecutive_timeouts: AtomicU32::new(0),
            _alive: alive,
        });
        if let Some(refresh) = refresh {
            let refresh = Box::pin(refresh.run(Arc::downgrade(&connection)));
            self.host.spawn(Box::pin(async move { drop(futures_util::future::select(dropped, refresh).await) }));
        }
        Ok(connection)
    }
}

impl Peer {
    fn usable_connection(&self) -> Option<Arc<NodeConnection>> {
        self.connection.lock().as_ref().filter(|connection| !connection.is_broken()).cloned()
    }
}

type ArrivalObserver<'a> = dyn FnMut(&dyn FrameReceiver) + Send + 'a;

/// Connection whose handshake is done.
pub(crate) struct NodeConnection {
    pub(crate) welcome: Welcome,
    welcomed_at: Instant,
    connectivity: Arc<Connectivity>,
    pub(crate) liveness: Arc<Liveness>,
    counters: Arc<Counters>,
    idle_streams: Mutex<Vec<FrameStream>>,
    pipelines: Mutex<BTreeMap<usize, Pipeline>>,
    /// Bytes of in-flight requests in all pipelines.
    in_flight_bytes: Arc<AtomicUsize>,
    broken: AtomicBool,
    /// Whether the connection ended because the client was closed.
    closed_by_client: AtomicBool,
    consecutive_timeouts: AtomicU32,
    /// Ends the task that replaces the connection's token, by being dropped.
    _alive: oneshot::Sender<()>,
}

impl NodeConnection {
    pub(crate) fn node(&self) -> NodeId {
        self.welcome.node
    }

    /// Estimates the node's wall clock from its reading in the handshake.
    fn now_ms(&self) -> Option<i64> {
        let reading = Some(self.welcome.time_ms).filter(|time_ms| *time_ms > 0)?;
        i64::try_from(u128::from(reading) + self.welcomed_at.elapsed().as_millis()).ok()
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Relaxed)
    }

    /// Closes the connection because the client is closed.
    pub(super) fn close(&self) {
        self.closed_by_client.store(true, Relaxed);
        self.broken.store(true, Relaxed);
        self.liveness.connection.close("client closed");
    }

    /// Closes the connection after a failure; it is never used again.
    pub(crate) fn abort(&self, reason: &str) {
        if !self.broken.swap(true, Relaxed) {
            Counters::increment(&self.counters.connections_lost);
            tracing::debug!(node = %self.node(), reason = reason, "connection lost");
            self.connectivity.record_disconnection(self.node(), reason);
            self.liveness.connection.close(reason);
        }
    }

    /// Marks the connection as broken, and returns the error for the request: `Closed` if the client itself was closed.
    fn handle_stream_closed(&self, StreamClosed(reason): &StreamClosed) -> RequestError {
        self.abort(reason);
        if self.closed_by_client.load(Relaxed) { RequestError::Closed } else { unreachable_error(&self.node(), reason) }
    }

    /// Sends a request on a stream of its own and waits for the response. `timeout` includes the wait of a long poll,
    /// and is [extended](super::deadline) while the node makes progress. The future may be dropped at any point.
    pub(crate) async fn call(&self, message: impl Into<Message>, timeout: Duration) -> Result<Frame, RequestError> {
        self.call_observed(message.into(), timeout, &mut |_| ()).await
    }

    /// Fails if the node runs a release that does not have this kind of request.
    pub(crate) fn check_supports(&self, kind: highwater_protocol::api::Kind) -> Result<(), Refused> {
        if self.welcome.feature_level >= kind.feature_level() {
            return Ok(());
        }
        let reason =
            format!("node {} runs an older release, which has no {kind:?} request; upgrade all nodes", self.node());
        Err(Refused::new(Code::Unsupported, reason))
    }

    /// Like [`call`](Self::call), but calls `observe` repeatedly while an overdue response is arriving.
    pub(crate) async fn call_observed(
        &self,
        message: Message,
        timeout: Duration,
        observe: &mut ArrivalObserver<'_>,
    ) -> Result<Frame, RequestError> {
        self.check_supports(message.kind()).map_err(|refused| RequestError::Refused { refused })?;

        let started = clock::now();
        let wait = long_poll_time(&message).min(timeout);
        let limit = if Bug::FetchCutShort.is_injected() {
            timeout
        } else {
            timeout.max(self.liveness.link.response_time_max())
        };
        let mut deadline = Deadline::new(&self.liveness, started + wait, timeout - wait, started + limit);
        let timed_out = || {
            let waited = Duration::from_secs(started.elapsed().as_secs()).clamp(timeout, limit);
            RequestError::TimedOut { node: format!("node {}", self.node()), waited }
        };

        // A timeout while all streams are in use by other requests does not count against the node.
        let stream = deadline.run(self.acquire_stream()).await.map_err(|_| timed_out())?;
        let mut stream = stream.map_err(|closed| self.handle_stream_closed(&closed))?;
        // Nor does a timeout while the request is still being sent.
        let sent = deadline.run(stream.sender.send(vec![Frame::new(0, message)])).await.map_err(|_| timed_out())?;
        let response = match sent {
            Ok(()) => self.receive_response(stream, deadline, observe).await,
            Err(closed) => Err(closed),
        };

        match response {
            Ok(Some(frame)) => {
                self.consecutive_timeouts.store(0, Relaxed);
                self.liveness.record_response(&frame.message);
                self.counters.record_throttling(&frame.message);
                match frame.message {
                    Message::Refused(rejection) => Err(RequestError::Refused { refused: rejection }),
                    _ => Ok(frame),
                }
            }
            Err(closed) => Err(self.handle_stream_closed(&closed)),
            Ok(None) => {
                if self.consecutive_timeouts.fetch_add(1, Relaxed) + 1 >= CONSECUTIVE_TIMEOUTS_MAX {
                    self.abort("too many consecutive request timeouts");
                }
                Err(timed_out())
            }
        }
    }

    async fn acquire_stream(&self) -> Result<FrameStream, StreamClosed> {
        let idle = self.idle_streams.lock().pop();
        match idle {
            Some(stream) => Ok(stream),
            None => self.liveness.connection.open().await,
        }
    }

    /// Waits for the response on a stream, and keeps the stream for reuse; `None` when no byte of the response has come
    /// by `deadline`.
    async fn receive_response(
        &self,
        mut stream: FrameStream,
        mut deadline: Deadline<'_>,
        observe: &mut ArrivalObserver<'_>,
    ) -> Result<Option<Frame>, StreamClosed> {
        let response = loop {
            if let Ok(response) = timeout_at(deadline.check_at, stream.receiver.receive()).await {
                break response?;
            }
            if stream.receiver.is_arriving() && !Bug::FetchCutShort.is_injected() {
                deadline.record_arrival();
                observe(&*stream.receiver);
            } else if let Err(Expired) = deadline.check() {
                return Ok(None);
            }
        };
        let mut idle = self.idle_streams.lock();
        if idle.len() < IDLE_STREAMS_MAX {
            idle.push(stream);
        }
        Ok(Some(response))
    }

    /// Opens a new stream for a push subscription, on which the node streams records to a consumer.
    pub(crate) async fn open_stream(&self) -> Result<FrameStream, RequestError> {
        self.liveness.connection.open().await.map_err(|closed| self.handle_stream_closed(&closed))
    }

    /// Returns the pipeline for produce requests that `key` maps to, and starts it if needed. `response_timeout` is the
    /// time that the node has to respond.
    pub(crate) fn pipeline(self: &Arc<Self>, key: usize, response_timeout: Duration) -> Pipeline {
        let mut pipelines = self.pipelines.lock();
        if let Some(pipeline) = pipelines.get(&(key % PIPELINES_MAX)).filter(|pipeline| !pipeline.is_closed()) {
            return pipeline.clone();
        }

        let connection = Arc::downgrade(self);
        let on_close = move |reason: &str| {
            if let Some(connection) = connection.upgrade() {
                connection.abort(reason);
            }
        };
        let (pipeline, driver) =
            Pipeline::new(self.liveness.clone(), response_timeout, self.in_flight_bytes.clone(), on_close);
        self.liveness.host.spawn(Box::pin(driver));
        pipelines.insert(key % PIPELINES_MAX, pipeline.clone());
        pipeline
    }
}

fn is_remote(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(socket) => !socket.ip().is_loopback(),
        Err(_) => address.rsplit_once(':').is_some_and(|(host, _)| host != "localhost"),
    }
}

/// Whether the same request may succeed later, or at another node.
pub(crate) fn is_retriable(error: &RequestError) -> bool {
    match error {
        RequestError::Refused { refused } => refused.code.is_retriable(),
        RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => true,
        RequestError::Unexpected { .. } | RequestError::Closed => false,
    }
}

pub(crate) fn unreachable_error(node: &NodeId, reason: &str) -> RequestError {
    RequestError::Unreachable { node: format!("node {node}"), why: reason.to_owned() }
}

pub(crate) fn unexpected_response(node: &str, request_type: &'static str, response: &Message) -> RequestError {
    RequestError::Unexpected { node: node.to_owned(), asked: request_type, found: format!("{:?}", response.kind()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestHost;
    use futures_util::future::BoxFuture;
    use highwater_protocol::{api::Metadata, wire::Connection};

    /// Fake connection on which opening a stream never completes, as if all streams were in use.
    struct SaturatedConnection;

    impl Connection for SaturatedConnection {
        fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
            Box::pin(std::future::pending())
        }
        fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
            Box::pin(std::future::pending())
        }
        fn close(&self, _: &str) {}
    }

    /// Fake node that rejects every login, and counts them.
    #[derive(Default)]
    struct RejectingNode(Arc<AtomicU32>);

    impl Dialer for RejectingNode {
        fn dial(&self, _: Option<NodeId>, _: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
            let (server, client) = highwater_protocol::wire::memory_connection();
            let logins = self.0.clone();
            tokio::spawn(async move {
                let mut stream = server.accept().await.unwrap();
                while stream.receiver.receive().await.is_ok() {
                    logins.fetch_add(1, Relaxed);
                    let rejection = Refused::with_error_code(ErrorCode::LOGIN_FAILED, "login failed");
                    stream.sender.send(vec![Frame::new(0, rejection)]).await.unwrap();
                }
            });
            Box::pin(std::future::ready(Ok(Arc::new(client) as Arc<dyn Connection>)))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_connection_to_another_host_waits_for_a_slow_handshake() {
        let node = Arc::new(RejectingNode::default());
        let host = Arc::new(TestHost::new(1));
        let pool = ConnectionPool::new(node, host, String::new(), FixedTimeouts::default(), Arc::default());
        let dial = |address: &'static str| {
            pool.within_dial_timeout(address, address, Duration::ZERO, tokio::time::sleep(DIAL_TIMEOUT * 3))
        };

        assert!(dial("node-1:7420").await.is_ok());
        assert!(dial("127.0.0.1:7420").await.is_err());
        pool.get_or_insert_peer(NodeId(1), "node-1:7420");
        assert!(dial("node-1:7420").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn client_with_an_outdated_password_stays_below_the_limit_of_wrong_passwords() {
        let node = Arc::new(RejectingNode::default());
        let host = Arc::new(TestHost::new(1));
        let pool = ConnectionPool::new(node.clone(), host, String::new(), FixedTimeouts::default(), Arc::default())
            .with_credentials(Some(Credentials::password("ada", "outdated")));

        for _ in 0..120 {
            let error = pool.bootstrap("node-1").await.err().unwrap();
            assert_eq!(error.error_code(), Some(ErrorCode::LOGIN_FAILED));
            tokio::time::sleep(Duration::from_millis(500)).await;
        }

        // Six attempts, each with both mechanisms.
        assert_eq!(node.0.load(Relaxed), 12);
    }

    #[tokio::test(start_paused = true)]
    async fn client_keeps_connection_when_requests_time_out_waiting_for_a_free_stream() {
        let connection = NodeConnection {
            welcome: Welcome::default(),
            welcomed_at: clock::now(),
            connectivity: Arc::default(),
            liveness: Liveness::new(Arc::new(SaturatedConnection), Arc::default(), Arc::new(TestHost::new(1))),
            counters: Arc::default(),
            idle_streams: Mutex::default(),
            pipelines: Mutex::default(),
            in_flight_bytes: Arc::default(),
            broken: AtomicBool::new(false),
            closed_by_client: AtomicBool::new(false),
            consecutive_timeouts: AtomicU32::new(0),
            _alive: oneshot::channel().0,
        };

        for _ in 0..=CONSECUTIVE_TIMEOUTS_MAX {
            let result = connection.call(Metadata::default(), Duration::from_secs(1)).await;
            assert!(matches!(result, Err(RequestError::TimedOut { .. })), "{result:?}");
        }

        assert!(!connection.is_broken(), "closing the connection would fail the requests in flight on its streams");
    }
}
