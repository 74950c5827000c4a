//! Routing: native connections from any node to any other, carried by the nodes' own connections.
//!
//! ```text
//!  entry node                                                    serving node
//!  Client for a Caller ─ connection ─┐                        ┌─ connection ─ gateway ─ Broker for that Caller
//!  Client for a Caller ─ connection ─┴─ link ─ data lane ─ link ┴─ connection ─ gateway ─ Broker for that Caller
//! ```
//! A routed connection is a [`Connection`] like one over QUIC, so every request works through it, and the serving node
//! authorizes and meters it with the same code. All connections from one node to another share a *link*, which has the
//! flow control.
//!
//! **Invariants**
//! - A caller's identity is accepted only from a peer that the transport has authenticated as a node.
//! - Routed traffic takes a small, fixed part of the lane's send queue, however many connections there are.
//! - When the lane breaks, or the peer is suspected or restarts, the link and its connections end at both nodes.
//!   Nothing is sent again here: clients reconnect and retry as they do over QUIC.

mod dialer;
mod link;
mod packet;
mod stream;
#[cfg(test)]
mod tests;

pub use dialer::{Refreshes, RoutingDialer};

use bytes::Bytes;
use dialer::RefreshSender;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use highwater_broker::{runtime::Env, security::auth::Caller};
use highwater_client::{Client, Host};
use highwater_protocol::{
    types::{NodeId, decode, encode},
    wire::{Connection, StreamClosed, memory_connection},
};
use highwater_raft::{
    BootId, Payload,
    transport::{
        Lane,
        rpc::{CallError, Observer, ROUTING, ReplySender, Rpc, Service},
    },
};
use link::{ConnectionEnds, Link, STREAM_KEY, send_reset};
use packet::{Envelope, Kind, Packet, Side};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};
use stream::RoutedConnection;
use tokio::sync::{mpsc, watch};

/// Interval between a link's keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for a peer to confirm a new link.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's end of routing. Clones share the same links.
#[derive(Clone)]
pub struct Router(Arc<RouterState>);

struct RouterState {
    node: NodeId,
    env: Env,
    rpc: Arc<Rpc>,
    /// The newest link to and from each peer, by this node's side of it.
    links: Mutex<BTreeMap<(NodeId, Side), Arc<Link>>>,
    events: mpsc::UnboundedSender<Event>,
    stop_reason: OnceLock<String>,
}

/// Work for [`Acceptor::run`].
enum Event {
    Connected(Box<Accepted>),
    /// A link was started; the future maintains it until it fails.
    LinkStarted(BoxFuture<'static, ()>),
}

/// A connection that this node is to serve.
pub struct Accepted {
    /// The entry node, which may be this one.
    pub from: NodeId,
    /// The client on whose behalf the entry node has connected.
    pub caller: Caller,
    /// The caller's later logins.
    pub refreshes: Refreshes,
    /// The serving end of the connection.
    pub connection: Arc<dyn Connection>,
}

/// The receiver of the connections that are routed to a node.
pub struct Acceptor(mpsc::UnboundedReceiver<Event>);

impl Acceptor {
    /// Passes each connection to `serve`, and maintains the node's links, until the future is dropped.
    pub async fn run(mut self, mut serve: impl FnMut(Accepted)) {
        let mut links = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = links.next() => {}
                event = self.0.recv() => match event {
                    Some(Event::Connected(accepted)) => serve(*accepted),
                    Some(Event::LinkStarted(maintenance)) => links.push(maintenance),
                    None => return,
                },
            }
        }
    }
}

impl Router {
    /// Creates the router of `node`, and registers it with the node's RPC endpoint.
    pub fn new(node: NodeId, rpc: Arc<Rpc>, env: Env) -> (Self, Acceptor) {
        let (events, receiver) = mpsc::unbounded_channel();
        let state = RouterState { node, env, rpc, links: Mutex::default(), events, stop_reason: OnceLock::new() };
        let state = Arc::new(state);
        state.rpc.serve(ROUTING, state.clone());
        state.rpc.observe(state.clone());
        (Self(state), Acceptor(receiver))
    }

    /// Returns a client of the whole cluster whose requests are those of `caller`. It connects to a node when it first
    /// needs it, which takes no socket and no TLS handshake.
    pub fn client(&self, caller: Caller, host: Arc<dyn Host>) -> Client {
        self.refreshable_client(caller, host).0
    }

    /// Like [`client`](Self::client); also returns the client's dialer, through which its login can be replaced.
    pub fn refreshable_client(&self, caller: Caller, host: Arc<dyn Host>) -> (Client, Arc<RoutingDialer>) {
        let builder = Client::builder().name(caller.client.clone());
        let dialer = self.dialer(caller);
        (builder.build_in_node(self.0.node, dialer.clone(), host), dialer)
    }

    /// Returns a dialer whose connections are those of `caller`.
    pub fn dialer(&self, caller: Caller) -> Arc<RoutingDialer> {
        Arc::new(RoutingDialer::new(self.clone(), caller))
    }

    /// Opens a connection to a node, which may be this one. A rejection by that node closes the connection.
    ///
    /// # Errors
    /// Fails if this node has stopped, or is not connected to the other.
    pub fn connect(&self, to: NodeId, caller: &Caller) -> Result<Arc<dyn Connection>, StreamClosed> {
        self.open(to, caller).map(|(connection, _)| connection)
    }

    fn open(&self, to: NodeId, caller: &Caller) -> Result<(Arc<dyn Connection>, RefreshSender), StreamClosed> {
        let state = &self.0;
        if let Some(reason) = state.stop_reason.get() {
            return Err(StreamClosed(reason.clone()));
        }

        if to == state.node {
            let (server, client) = memory_connection();
            let (sender, receiver) = watch::channel(Bytes::new());
            let refreshes = Refreshes(receiver);
            let accepted = Accepted { from: to, caller: caller.clone(), refreshes, connection: Arc::new(server) };
            let sent = state.events.send(Event::Connected(Box::new(accepted)));
            sent.map_err(|_| StreamClosed(format!("node {to} is shutting down")))?;
            return Ok((Arc::new(client), RefreshSender::Local(sender)));
        }

        let link = state.link_to(to)?;
        let ends = link.connect(encode(caller))?;
        let sender = RefreshSender::Remote { link: link.clone(), connection: ends.id };
        Ok((Arc::new(RoutedConnection::new(link, ends)), sender))
    }

    /// Ends all routed connections from and to this node, and rejects new ones.
    pub fn stop(&self, reason: &str) {
        let reason = self.0.stop_reason.get_or_init(|| reason.to_owned());
        let links = std::mem::take(&mut *self.0.links.lock());
        links.values().for_each(|link| link.reset(reason));
    }

    /// Returns the numbers of open connections and streams, from and to other nodes.
    #[cfg(any(test, feature = "testing"))]
    pub fn open_counts(&self) -> (usize, usize) {
        let links = self.0.links.lock();
        links.values().map(|link| link.open_counts()).fold((0, 0), |sum, link| (sum.0 + link.0, sum.1 + link.1))
    }
}

impl RouterState {
    /// Returns the link to a peer, and starts one if there is none. Packets may follow its `Start` at once.
    fn link_to(&self, peer: NodeId) -> Result<Arc<Link>, StreamClosed> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&(peer, Side::Entry)).filter(|link| !link.has_failed()) {
            return Ok(link.clone());
        }

        // Only a call is answered by a node that has no routing.
        let id = self.env.random_u64();
        let start = Packet::new(Kind::Start).encode(Envelope { sender: Side::Entry, link: id, sequence: 0 });
        let confirmed = self.rpc.try_call(peer.into(), Lane::Data, STREAM_KEY, ROUTING, start, START_TIMEOUT);
        let confirmed = confirmed.map_err(|error| StreamClosed(format!("{error} to node {}", self.node)))?;

        let link = Link::new(id, peer, Side::Entry, self.rpc.clone());
        links.insert((peer, Side::Entry), link.clone());
        let started = link.clone();
        let _ = self.events.send(Event::LinkStarted(Box::pin(async move {
            match confirmed.await {
                Ok(_) => keep_alive(started).await,
                Err(CallError::NotServed { .. }) => started.fail(&format!(
                    "node {peer} serves no requests routed through other nodes: it runs an older release, or is \
                     starting or stopping; upgrade all nodes, or connect to its listener"
                )),
                Err(error) => started.reset(&error.to_string()),
            }
        })));
        Ok(link)
    }

    fn accept_link(&self, peer: NodeId, id: u64) {
        let link = Link::new(id, peer, Side::Serving, self.rpc.clone());
        if let Some(replaced) = self.links.lock().insert((peer, Side::Serving), link.clone()) {
            replaced.fail(&format!("node {peer} has reconnected"));
        }
        let _ = self.events.send(Event::LinkStarted(Box::pin(keep_alive(link))));
    }

    fn accept_connection(&self, from: NodeId, link: Arc<Link>, ends: ConnectionEnds, caller: &Bytes) {
        let refreshes = Refreshes(ends.refreshed.clone());
        let connection = Arc::new(RoutedConnection::new(link, ends));
        match decode(caller) {
            // If the node is closing, the connection is dropped, which closes it.
            Ok(caller) => {
                let _ = self.events.send(Event::Connected(Box::new(Accepted { from, caller, refreshes, connection })));
            }
            Err(error) => connection.close(&format!("failed to decode the caller of a routed connection: {error}")),
        }
    }
}

async fn keep_alive(link: Arc<Link>) {
    while !link.has_failed() {
        tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
        link.keep_alive();
    }
}

impl Service for RouterState {
    fn call(&self, from: highwater_raft::NodeId, body: Payload, reply: ReplySender) {
        let from = NodeId::from(from);
        // A packet that does not decode leaves a gap in its link's sequence numbers.
        let Some((envelope, packet)) = Packet::decode(body.contiguous()) else { return };
        let side = envelope.sender.other();
        if packet.kind == Kind::Start && side == Side::Serving && self.stop_reason.get().is_none() {
            self.accept_link(from, envelope.link);
            return reply.send(Payload::default());
        }

        let link = self.links.lock().get(&(from, side)).filter(|link| link.id == envelope.link).cloned();
        match (link.filter(|link| !link.has_failed()), packet.kind) {
            (Some(link), Kind::Reset) => link.fail(&packet.reason()),
            (Some(link), _) => {
                if let Some((ends, caller)) = link.receive(envelope.sequence, packet) {
                    self.accept_connection(from, link, ends, &caller);
                }
            }
            (None, Kind::Reset) => {}
            (None, _) => {
                let lost = || format!("node {} has lost its connection to node {from}", self.node);
                send_reset(&self.rpc, from, side, envelope.link, &self.stop_reason.get().cloned().unwrap_or_else(lost));
            }
        }
    }
}

impl Observer for RouterState {
    fn up(&self, _: highwater_raft::NodeId, _: BootId, _: Lane) {}

    /// The failure detector disconnects the lane of a peer that it suspects, so this covers dead peers too.
    fn down(&self, peer: highwater_raft::NodeId, lane: Lane) {
        if lane != Lane::Data {
            return;
        }
        let peer = NodeId::from(peer);
        for side in [Side::Entry, Side::Serving] {
            if let Some(link) = self.links.lock().remove(&(peer, side)) {
                link.reset(&format!("node {} has lost its connection to node {peer}", self.node));
            }
        }
    }
}
