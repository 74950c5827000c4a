//! The accepting side: admits peers' connections and reads their messages.
//!
//! HELLO is the first message on a connection, in which the peer identifies itself. The inbox is the receiver of all
//! incoming messages.

use super::{
    ClusterClaim, NetworkState,
    hello::{self, CloseReason, Hello, HelloResponse, VERSION, describe_error, lane_from_number},
    link::{LaneLink, PeerLink},
    outbox::Framer,
};
use crate::{
    NodeId,
    env::{LogLimiter, PlacedEndpoint, is_stray_packet},
    transport::{Lane, Peer, tls::node_in_certificate},
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use highwater_util::Bug;
use quinn::{Connection, ConnectionError, Incoming, RecvStream, rustls::pki_types::CertificateDer};
use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::timeout;

/// Timeout of the handshake, and separately of each step of reading HELLO.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes read from a stream before the reader yields to other tasks.
const YIELD_AFTER_BYTES: usize = 256 << 10;

/// Number of concurrent handshakes at which new peers must first validate their address (QUIC Retry), which costs this
/// node no state.
const ADDRESS_VALIDATION_THRESHOLD: usize = 16;
/// Maximum number of concurrent handshakes of an endpoint: a cluster's nodes need a few each.
const HANDSHAKES_MAX: usize = 256;

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<NetworkState>, endpoint: PlacedEndpoint, is_control: bool) {
    let handshakes = Arc::new(());
    while let Some(incoming) = endpoint.quic.accept().await {
        let count = Arc::strong_count(&handshakes) - 1;
        if count >= HANDSHAKES_MAX {
            shared.rejections.record(incoming.remote_address(), "too many concurrent handshakes");
            incoming.refuse();
        } else if count >= ADDRESS_VALIDATION_THRESHOLD && incoming.may_retry() {
            // This fails only when `may_retry` is false.
            let _ = incoming.retry();
        } else {
            let connection = serve_connection(shared.clone(), incoming, is_control, handshakes.clone());
            endpoint.enter(|| shared.env.spawn(connection));
        }
    }
}

/// Counter and rate-limited log of rejected connections: unknown peers, a wrong certificate or config, overload.
#[derive(Default)]
pub(super) struct RejectionLog(LogLimiter);

impl RejectionLog {
    fn record(&self, remote: SocketAddr, reason: impl fmt::Display) {
        match self.0.record() {
            Some(count) => tracing::warn!(%remote, count, %reason, "peer connection rejected"),
            None => tracing::debug!(%remote, %reason, "peer connection rejected"),
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.count()
    }
}

/// Serves one incoming connection. `handshake_guard` counts it as a handshake until the peer is identified.
pub(super) async fn serve_connection(
    shared: Arc<NetworkState>,
    incoming: Incoming,
    is_control: bool,
    handshake_guard: Arc<()>,
) {
    let remote = incoming.remote_address();
    let connection = match incoming.accept() {
        Ok(connecting) => timeout(HANDSHAKE_TIMEOUT, connecting).await,
        Err(error) if is_stray_packet(&error) => return,
        Err(error) => Ok(Err(error)),
    };
    let connection = match connection {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) if is_abandoned_handshake(&error) => return,
        Ok(Err(error)) => return shared.rejections.record(remote, describe_error(&error)),
        Err(_) => return shared.rejections.record(remote, "handshake timed out"),
    };

    let inbound = accept_hello(&shared, &connection, is_control).await;
    drop(handshake_guard);
    match inbound {
        Ok(inbound) => inbound.read_streams(&shared).await,
        Err(close) => {
            // A link that is being stopped does not count as a rejection, nor does a connection that comes too late to
            // join its lane, or a peer that left before its HELLO.
            let has_left = connection.close_reason().is_some_and(|error| is_abandoned_handshake(&error));
            if !matches!(close, CloseReason::Shutdown | CloseReason::LaneLost) && !has_left {
                shared.rejections.record(remote, &close);
            }
            close.close_connection(&connection);
            // Wait until the connection is closed.
            connection.closed().await;
        }
    }
}

/// Whether the peer abandoned a handshake through no fault of this node, and will dial again.
fn is_abandoned_handshake(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => close.reason.is_empty(),
        ConnectionError::ApplicationClosed(_) | ConnectionError::Reset | ConnectionError::LocallyClosed => true,
        _ => false,
    }
}

/// An incoming connection whose HELLO was accepted.
struct InboundConnection {
    connection: Connection,
    link: Arc<PeerLink>,
    lane: Lane,
    generation: u64,
}

/// Closes the connection if the inbox panics on a message, so that the connection is not left open without a reader.
impl Drop for InboundConnection {
    fn drop(&mut self) {
        if std::thread::panicking() {
            CloseReason::Protocol { reason: "message handler panicked" }.close_connection(&self.connection);
        }
    }
}

async fn accept_hello(
    shared: &Arc<NetworkState>,
    connection: &Connection,
    is_control: bool,
) -> Result<InboundConnection, CloseReason> {
    let hello_failed = CloseReason::Protocol { reason: "HELLO exchange failed" };
    let certified = certified_node(connection).ok_or(CloseReason::Protocol { reason: "certificate has no node id" })?;
    let streams = timeout(HANDSHAKE_TIMEOUT, connection.accept_bi()).await;
    let Ok(Ok((mut response_stream, mut stream))) = streams else { return Err(hello_failed) };
    let request: Hello =
        timeout(HANDSHAKE_TIMEOUT, hello::read(&mut stream)).await.map_err(|_| hello_failed.clone())??;

    let ours = &shared.options.identity;
    if request.version != VERSION {
        return Err(CloseReason::VersionMismatch { ours: VERSION, theirs: request.version });
    }
    if request.cluster != ours.cluster_name {
        return Err(CloseReason::ClusterNameMismatch { ours: ours.cluster_name.clone(), theirs: request.cluster });
    }
    if request.node != certified {
        return Err(CloseReason::NodeIdMismatch { claimed: request.node, certified });
    }
    if request.node == ours.node {
        return Err(CloseReason::OwnNodeId { node: request.node });
    }
    if let Some(cluster_id) = request.cluster_id.filter(|id| shared.cluster_id() != Some(*id)) {
        let claim = ClusterClaim { node: request.node, cluster_id, lists_this_node: !request.is_address_unconfirmed };
        shared.cluster_claims.send_replace(Some(claim));
    }
    shared.check_cluster_id(request.cluster_id)?;
    let lane = lane_from_number(request.lane).ok_or(hello_failed)?;
    if is_control != (lane == Lane::Control) {
        return Err(CloseReason::WrongPort { lane });
    }

    let peer = Peer { node: request.node, address: request.address, control_address: request.control_address };
    let from = connection.remote_address().ip();
    let advertised = peer.address.clone();
    let link = shared.get_or_create_link(peer);
    if let Some((existing_ip, existing_address)) = link.find_process_with_same_node_id(request.boot, from, &advertised)
    {
        let existing = format!("{existing_ip} (advertised as {existing_address})");
        let duplicate = format!("{from} (advertised as {advertised})");
        return Err(CloseReason::DuplicateNode { node: request.node, existing, duplicate });
    }
    if let Some(directory) = request.directory.filter(|_| !Bug::OldDiskVotes.is_injected()) {
        shared
            .check_peer_boot_history(request.node, request.boot, directory, request.boots, &request.lineages)
            .inspect_err(|_| shared.remove_unconfigured_peer_link(&link))?;
    }

    link.close_stale_connections(request.boot);
    let lane_link = link.lane(lane);
    let generation = match request.joins {
        None => lane_link.on_inbound_established(connection, request.boot, shared.inbox()),
        Some(generation) => {
            lane_link
                .join_inbound(connection, generation, request.boot)
                .inspect_err(|_| shared.remove_unconfigured_peer_link(&link))?;
            generation
        }
    };
    if !lane_link.has_outbound() {
        lane_link.redial.notify_one();
    }

    let inbound = InboundConnection { connection: connection.clone(), link: link.clone(), lane, generation };
    if link.is_stopped() {
        inbound.unregister(shared);
        return Err(CloseReason::Shutdown);
    }

    let joinable = (lane == Lane::Data && shared.placement.connections() > 1).then_some(generation);
    let welcome = HelloResponse {
        version: VERSION,
        cluster_id: shared.cluster_id(),
        node: ours.node,
        boot: shared.options.boot,
        joinable,
    };
    if let Err(close) = hello::write(&mut response_stream, &welcome).await {
        inbound.unregister(shared);
        return Err(close);
    }
    let _ = response_stream.finish();
    Ok(inbound)
}

impl InboundConnection {
    /// Reads all streams until the connection ends.
    async fn read_streams(self, shared: &Arc<NetworkState>) {
        let connection = &self.connection;
        let lane = self.link.lane(self.lane);
        let mut readers = FuturesUnordered::new();
        let mut revoked = std::pin::pin!(shared.revoked(connection));
        loop {
            tokio::select! {
                biased;
                close = &mut revoked => {
                    close.close_connection(connection);
                    break;
                }
                stream = connection.accept_uni() => match stream {
                    Ok(stream) => readers.push(read_stream(shared, lane, self.generation, stream)),
                    Err(_) => break,
                },
                Some(Err(close)) = readers.next(), if !readers.is_empty() => {
                    close.close_connection(connection);
                    break;
                }
            }
        }

        drop(readers);
        self.unregister(shared);
    }

    fn unregister(&self, shared: &Arc<NetworkState>) {
        self.link.lane(self.lane).on_inbound_lost(self.generation, shared.inbox());
        shared.remove_unconfigured_peer_link(&self.link);
    }
}

/// Delivers a stream's messages. The end of a stream closes the connection, since peers never end a stream.
async fn read_stream(
    shared: &Arc<NetworkState>,
    lane: &LaneLink,
    generation: u64,
    mut stream: RecvStream,
) -> Result<(), CloseReason> {
    // A caller may wait for its response for as long as the connection lasts, so no message may be dropped.
    shared.inbox.wait().await;

    let mut framer = Framer::new(shared.options.message_bytes_max(lane.lane));
    let mut bytes_since_yield = 0;
    while let Ok(Some(chunk)) = stream.read_chunk(YIELD_AFTER_BYTES, true).await {
        framer
            .feed(&chunk.bytes, |message| lane.deliver(generation, message, shared.inbox()))
            .map_err(|_| CloseReason::Protocol { reason: "message exceeds the size limit" })?;

        bytes_since_yield += chunk.bytes.len();
        if bytes_since_yield >= YIELD_AFTER_BYTES {
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
    Err(CloseReason::Protocol { reason: "stream ended unexpectedly" })
}

/// Returns the node that the peer's certificate names.
fn certified_node(connection: &Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    node_in_certificate(chain.first()?).map(|(_, node)| node)
}
