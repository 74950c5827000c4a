//! The accepting side: admits peers' connections and reads their messages.
//!
//! HELLO is the first message on a connection, in which the peer identifies itself. The inbox is the receiver of all
//! incoming messages.

use super::{
    Shared,
    hello::{self, Close, Hello, VERSION, Welcome, explain, lane_of},
    link::{LaneLink, Link},
    outbox::Framer,
};
use crate::{
    NodeId,
    env::Seldom,
    transport::{Lane, Peer, tls::named},
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use highwater_util::Bug;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, RecvStream, rustls::pki_types::CertificateDer};
use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::timeout;

/// Timeout of the handshake, and separately of each step of reading HELLO.
const PATIENCE: Duration = Duration::from_secs(3);
/// Bytes read from a stream before the reader yields to other tasks.
const READ_BYTES: usize = 256 << 10;

/// Number of concurrent handshakes at which new peers must first validate their address (QUIC Retry), which costs this
/// node no state.
const HANDSHAKES_PROVED: usize = 16;
/// Maximum number of concurrent handshakes: a cluster's nodes need a few each.
const HANDSHAKES_MAX: usize = 256;

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<Shared>, endpoint: Endpoint, control: bool) {
    let under_way = Arc::new(());
    while let Some(incoming) = endpoint.accept().await {
        let count = Arc::strong_count(&under_way) - 1;
        if count >= HANDSHAKES_MAX {
            shared.refusals.note(incoming.remote_address(), "too many concurrent handshakes");
            incoming.refuse();
        } else if count >= HANDSHAKES_PROVED && incoming.may_retry() {
            // This fails only when `may_retry` is false.
            let _ = incoming.retry();
        } else {
            shared.env.spawn(visit(shared.clone(), incoming, control, under_way.clone()));
        }
    }
}

/// Counter and rate-limited log of rejected connections: unknown peers, a wrong certificate or config, overload.
#[derive(Default)]
pub(super) struct Refusals(Seldom);

impl Refusals {
    fn note(&self, remote: SocketAddr, why: impl fmt::Display) {
        match self.0.note() {
            Some(count) => tracing::warn!(%remote, count, %why, "peer connection rejected"),
            None => tracing::debug!(%remote, %why, "peer connection rejected"),
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.count()
    }
}

/// Serves one incoming connection. `handshake_guard` counts it as a handshake until the peer is identified.
async fn visit(shared: Arc<Shared>, incoming: Incoming, control: bool, under_way: Arc<()>) {
    let remote = incoming.remote_address();
    let connection = match incoming.accept() {
        Ok(connecting) => timeout(PATIENCE, connecting).await,
        Err(error) => Ok(Err(error)),
    };
    let connection = match connection {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) if gave_up(&error) => return,
        Ok(Err(error)) => return shared.refusals.note(remote, explain(&error)),
        Err(_) => return shared.refusals.note(remote, "handshake timed out"),
    };

    let visitor = greet(&shared, &connection, control).await;
    drop(under_way);
    match visitor {
        Ok(visitor) => visitor.stay(&shared).await,
        Err(close) => {
            // A link that is being stopped does not count as a rejection.
            if close != Close::Bye {
                shared.refusals.note(remote, &close);
            }
            close.close(&connection);
            // Wait until the connection is closed.
            connection.closed().await;
        }
    }
}

/// Whether the peer abandoned a handshake through no fault of this node, and will dial again.
fn gave_up(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => close.reason.is_empty(),
        ConnectionError::ApplicationClosed(_) | ConnectionError::Reset | ConnectionError::LocallyClosed => true,
        _ => false,
    }
}

/// An incoming connection whose HELLO was accepted.
struct Visitor {
    connection: Connection,
    link: Arc<Link>,
    lane: Lane,
    number: u64,
}

/// Closes the connection if the inbox panics on a message, so that the connection is not left open without a reader.
impl Drop for Visitor {
    fn drop(&mut self) {
        if std::thread::panicking() {
            Close::Broken { what: "message handler panicked" }.close(&self.connection);
        }
    }
}

async fn greet(shared: &Arc<Shared>, connection: &Connection, control: bool) -> Result<Visitor, Close> {
    let broken = Close::Broken { what: "HELLO exchange failed" };
    let proved = identity(connection).ok_or(Close::Broken { what: "certificate has no node id" })?;
    let streams = timeout(PATIENCE, connection.accept_bi()).await;
    let Ok(Ok((mut answer, mut stream))) = streams else { return Err(broken) };
    let said: Hello = timeout(PATIENCE, hello::read(&mut stream)).await.map_err(|_| broken.clone())??;

    let ours = &shared.options.identity;
    if said.version != VERSION {
        return Err(Close::Version { ours: VERSION, theirs: said.version });
    }
    if said.cluster != ours.cluster_name {
        return Err(Close::ClusterName { ours: ours.cluster_name.clone(), theirs: said.cluster });
    }
    if said.node != proved {
        return Err(Close::Node { said: said.node, proved });
    }
    if said.node == ours.node {
        return Err(Close::Itself { node: said.node });
    }
    shared.check_cluster_id(said.cluster_id)?;
    let lane = lane_of(said.lane).ok_or(broken)?;
    if control != (lane == Lane::Control) {
        return Err(Close::WrongPort { lane });
    }

    let peer = Peer { node: said.node, address: said.address, control_address: said.control_address };
    let from = connection.remote_address().ip();
    let listens = peer.address.clone();
    let link = shared.link_of_visitor(peer);
    if let Some((at, former)) = link.double(said.boot, from, &listens) {
        let one = format!("{at} (advertised as {former})");
        let other = format!("{from} (advertised as {listens})");
        return Err(Close::Double { node: said.node, one, other });
    }
    if let Some(directory) = said.directory.filter(|_| !Bug::OldDiskVotes.is_injected()) {
        shared
            .check_start(said.node, said.boot, directory, said.boots, &said.lineages)
            .inspect_err(|_| shared.forget_guest(&link))?;
    }

    link.end_other_lives(said.boot);
    let lane_link = link.lane(lane);
    let number = lane_link.inbound_stands(connection, said.boot, shared.inbox());
    if lane != Lane::Bulk && !lane_link.has_outbound() {
        lane_link.redial.notify_one();
    }

    let visitor = Visitor { connection: connection.clone(), link: link.clone(), lane, number };
    if link.is_stopped() {
        visitor.leave(shared);
        return Err(Close::Bye);
    }

    let welcome =
        Welcome { version: VERSION, cluster_id: shared.cluster_id(), node: ours.node, boot: shared.options.boot };
    if let Err(close) = hello::write(&mut answer, &welcome).await {
        visitor.leave(shared);
        return Err(close);
    }
    let _ = answer.finish();
    Ok(visitor)
}

impl Visitor {
    /// Reads all streams until the connection ends.
    async fn stay(self, shared: &Arc<Shared>) {
        let connection = &self.connection;
        let lane = self.link.lane(self.lane);
        let mut readers = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                stream = connection.accept_uni() => match stream {
                    Ok(stream) => readers.push(read(shared, lane, self.number, stream)),
                    Err(_) => break,
                },
                Some(Err(close)) = readers.next(), if !readers.is_empty() => {
                    close.close(connection);
                    break;
                }
            }
        }

        drop(readers);
        self.leave(shared);
    }

    fn leave(&self, shared: &Arc<Shared>) {
        self.link.lane(self.lane).inbound_lost(self.number, shared.inbox());
        shared.forget_guest(&self.link);
    }
}

/// Delivers a stream's messages. The end of a stream closes the connection, since peers never end a stream.
async fn read(shared: &Arc<Shared>, lane: &LaneLink, number: u64, mut stream: RecvStream) -> Result<(), Close> {
    let mut framer = Framer::new(shared.options.message_max(lane.lane));
    let mut turn = 0;
    while let Ok(Some(chunk)) = stream.read_chunk(READ_BYTES, true).await {
        framer
            .feed(&chunk.bytes, |message| lane.deliver(number, message, shared.inbox()))
            .map_err(|_| Close::Broken { what: "message exceeds the size limit" })?;

        turn += chunk.bytes.len();
        if turn >= READ_BYTES {
            turn = 0;
            tokio::task::yield_now().await;
        }
    }
    Err(Close::Broken { what: "stream ended unexpectedly" })
}

/// Returns the node that the peer's certificate names.
fn identity(connection: &Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    named(chain.first()?).map(|(_, node)| node)
}
