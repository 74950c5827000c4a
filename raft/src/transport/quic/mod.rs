//! The network over QUIC.
//!
//! Each node dials a control, a data and a bulk connection to each peer, and sends only on the
//! connections that it dialled. These three are the lanes; a link holds the lanes to one peer. There are two UDP
//! ports: control has a thread of its own, so that a busy actor thread never silences the failure detector; data and
//! bulk run on the caller's runtime, or on those given to [`QuicNetwork::start_on`]. Between two nodes that both have
//! several runtimes, further connections join the first data connection, and last exactly as long as it does.
//!
//! ```text
//!  send ─▶ outbox (bytes bounded) ─▶ writer per stream: 1 control │ 3 data │ 1 bulk ─▶ QUIC ─▶ reader ─▶ inbox
//! ```
//!
//! **Invariant:** HELLO is the first message of a connection, and its node is the one that the certificate proves;
//! every message's sender is the connection's identity.
//! **Invariant:** the messages of a `(peer, lane, key)` go over one stream, in order; a lost connection is reported
//! (`down`) on both sides before a later one delivers.
//! **Invariant:** the dialling side pings each idle connection, and dials again when no acknowledgement arrives.
//! A node that is not in the list of peers but has a certificate of the cluster may connect, in order to join. It is
//! dialled back at the addresses in its HELLO for as long as it stays connected.
//!
//! A boot is one run of a node's process, and has a random boot id. A start is one opening of a data directory; starts
//! are numbered. A lineage lists a directory's last starts with their boot ids, and shows whether a node runs on an
//! older or diverged copy of its directory.

mod acceptor;
mod config;
mod dialler;
mod hello;
mod lineage;
mod link;
mod outbox;
mod placement;
mod port;
mod starts;
mod writer;

pub use config::Mtu;
pub use lineage::Lineages;
#[doc(hidden)]
pub use placement::runtime_for_key;
pub use starts::{BOOTS_MAX, Boots};

#[doc(hidden)]
pub use crate::released::quic::*;

use super::{
    Inbox, Lane, Network, Path, Peer, SendError,
    tls::{Credentials, IdentityError, NodeIdentity},
};
use crate::{
    BootId, DirectoryId, NodeId, Payload,
    env::{Env, Socket},
};
use arc_swap::ArcSwap;
use config::QuicProfile;
use hello::CloseReason;
use link::PeerLink;
use parking_lot::{Mutex, MutexGuard};
use placement::Placement;
use port::PortTask;
use rustls::pki_types::CertificateDer;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, SetOnce, mpsc, oneshot, watch},
    time::timeout,
};

/// Newest start of each admitted peer: its boot id, its data directory, and the number of times that directory was
/// opened.
pub type PeerStarts = BTreeMap<NodeId, (BootId, DirectoryId, u64)>;

/// Settings of a node's QUIC network.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's id and certificates.
    pub identity: NodeIdentity,
    /// This node's boot id.
    pub boot: BootId,
    /// The cluster's id, if it is already known.
    pub cluster_id: Option<[u8; 16]>,
    /// The id of this node's data directory, and how often it was opened ([`starts`](crate::log::Directory::starts)).
    /// Peers use both to reject an older copy of the directory.
    pub directory: Option<(DirectoryId, u64)>,
    /// The boot ids of the data directory's last starts, at most [`BOOTS_MAX`]. The current start must be among them,
    /// and already on disk.
    pub boots: Boots,
    /// The newest start of each peer, as saved by an earlier run of this node ([`QuicNetwork::changed_starts`]).
    pub peer_starts: PeerStarts,
    /// The last starts of other nodes' data directories, as saved by an earlier run of this node
    /// ([`QuicNetwork::lineages`]).
    pub lineages: Lineages,
    /// Listen address for data and bulk connections.
    pub address: SocketAddr,
    /// Listen address for control connections.
    pub control_address: SocketAddr,
    /// The data and control addresses (`host:port`) advertised to peers that do not know this node; `None` uses the
    /// listen addresses.
    pub advertised: Option<(String, String)>,
    /// Maximum bytes in the send queue of each peer and lane.
    pub waiting_max: usize,
    /// Maximum message size in bytes, except on the bulk lane.
    pub message_max: usize,
    /// Maximum message size in bytes on the bulk lane, where a whole Raft snapshot is one message. The receiver
    /// allocates only as bytes arrive.
    pub bulk_message_max: usize,
    /// Rate limit of the bulk lane to one peer, in bytes per second. There is none by default: Raft limits catch-up and
    /// moves separately.
    pub bulk_rate: u64,
    /// Packet size settings for connections to other machines.
    pub mtu: Mtu,
    /// Packet size settings for connections to loopback addresses.
    pub mtu_loopback: Mtu,
}

impl Options {
    /// Returns options with the default limits.
    pub fn new(identity: NodeIdentity, boot: BootId, address: SocketAddr, control_address: SocketAddr) -> Self {
        Options {
            identity,
            boot,
            cluster_id: None,
            directory: None,
            boots: Boots::new(),
            peer_starts: PeerStarts::new(),
            lineages: Lineages::default(),
            address,
            control_address,
            advertised: None,
            waiting_max: 64 << 20,
            message_max: 32 << 20,
            bulk_message_max: 1 << 30,
            bulk_rate: u64::MAX,
            mtu: Mtu::INTERNET,
            mtu_loopback: Mtu::JUMBO,
        }
    }

    fn message_bytes_max(&self, lane: Lane) -> usize {
        if lane == Lane::Bulk { self.bulk_message_max } else { self.message_max }
    }
}

/// Why a network failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// This node's certificate, key, CA or cluster name is not usable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// An address cannot be bound.
    #[error("failed to listen on {address}/udp: {error}")]
    Bind {
        /// The listen address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// The configured MTU is out of range: packets of that size would be lost silently.
    #[error("invalid MTU {mtu}: {why}")]
    Mtu {
        /// The configured MTU, in bytes.
        mtu: u16,
        /// The limit that the MTU violates.
        why: &'static str,
    },
    /// QUIC rejects the TLS settings.
    #[error("failed to configure QUIC: {0}")]
    Tls(String),
    /// The thread of the control lane could not be started.
    #[error("failed to start the control thread: {0}")]
    Thread(io::Error),
}

/// Returns the number of QUIC streams that a lane's ordered messages are spread over. Each stream costs a writer and a
/// reader: four streams take 3 to 8 % more CPU than two. The bulk lane has more, so that a large snapshot holds up the
/// messages of few other Raft groups.
fn stream_count(lane: Lane) -> usize {
    match lane {
        Lane::Control => 1,
        Lane::Data => 2,
        Lane::Bulk => 4,
    }
}

/// Why a lane to a peer is not connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionProblem {
    /// The peer's node id.
    pub node: NodeId,
    /// The lane that is not connected.
    pub lane: Lane,
    /// The reason, worded for an operator.
    pub why: String,
}

/// A peer's statement, in its HELLO, that it belongs to a cluster which this node is not known to belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterClaim {
    /// The peer, as its certificate proves.
    pub node: NodeId,
    /// The id of the peer's cluster.
    pub cluster_id: [u8; 16],
    /// Whether that cluster has this node as a member, at the address that the peer dialled. Peers of older releases
    /// always say so.
    pub lists_this_node: bool,
}

/// A node's QUIC endpoints. Dropping it stops them without waiting; see [`QuicNetwork::shutdown`].
pub struct QuicNetwork {
    shared: Arc<NetworkState>,
    local_addresses: (SocketAddr, SocketAddr),
    stop: watch::Sender<bool>,
    endpoints_closed: Mutex<Option<mpsc::Receiver<()>>>,
}

struct NetworkState {
    options: Options,
    /// The spread of the data lane.
    placement: Placement,
    /// This node's TLS configs; the endpoints watch for replacements.
    credentials: watch::Sender<Credentials>,
    /// The check of connected peers, once the identity has been replaced.
    peer_check: watch::Sender<Option<super::tls::PeerCheck>>,
    rejections: acceptor::RejectionLog,
    /// Signal that a peer rejected this node because this node runs on an older copy of its data directory.
    rejected_as_older_copy: Notify,
    /// Signal that a peer rejected this node because another process runs with the same node id.
    rejected_as_duplicate: Notify,
    cluster_claims: watch::Sender<Option<ClusterClaim>>,
    unconfirmed_peers: Mutex<BTreeSet<NodeId>>,
    peer_starts: Mutex<PeerStarts>,
    lineages: Mutex<Lineages>,
    starts_changed: Notify,
    env: Env,
    advertised: Peer,
    cluster_id: OnceLock<[u8; 16]>,
    inbox: SetOnce<Arc<dyn Inbox>>,
    links: ArcSwap<BTreeMap<NodeId, Arc<PeerLink>>>,
    /// Channels that pass new links to the two endpoint tasks (a handful per change of the cluster). The lock
    /// serialises changes of `links`.
    endpoints: Mutex<Vec<mpsc::UnboundedSender<Arc<PeerLink>>>>,
}

impl QuicNetwork {
    /// Binds both sockets and starts accepting connections. Messages wait until `set_inbox`; listed peers are
    /// dialled after `set_peers`.
    pub async fn start(options: Options, env: Env) -> Result<Arc<QuicNetwork>, StartError> {
        Self::start_on(options, env, Vec::new()).await
    }

    /// Like [`start`](Self::start), but spreads the data and bulk lanes over `runtimes`, which need I/O and time
    /// drivers. Each of the first eight gets a socket on the data port, and a data connection to each peer that has
    /// several runtimes too. So the inbox is called from several threads at once, also for one peer and lane.
    pub async fn start_on(options: Options, env: Env, runtimes: Vec<Handle>) -> Result<Arc<QuicNetwork>, StartError> {
        let credentials = options.identity.credentials(&env)?;

        let bind = |address| env.bind_udp(address, config::bind).map_err(|error| StartError::Bind { address, error });
        let (data_socket, granted) = bind(options.address)?;
        let (control_socket, _) = bind(options.control_address)?;
        config::warn_if_buffers_small(granted);
        let profile = Arc::new(QuicProfile::new(&options, granted)?);

        let local_of =
            |socket: &Socket, address| socket.local_addr().map_err(|error| StartError::Bind { address, error });
        let local = (local_of(&data_socket, options.address)?, local_of(&control_socket, options.control_address)?);
        let (address, control_address) =
            options.advertised.clone().unwrap_or_else(|| (local.0.to_string(), local.1.to_string()));
        let advertised = Peer { node: options.identity.node, address, control_address };
        let cluster_id = OnceLock::new();
        if let Some(id) = options.cluster_id {
            let _ = cluster_id.set(id);
        }

        let (to_data, data_links) = mpsc::unbounded_channel();
        let (to_control, control_links) = mpsc::unbounded_channel();
        let shared = Arc::new(NetworkState {
            peer_starts: Mutex::new(options.peer_starts.clone()),
            lineages: Mutex::new(options.lineages.clone()),
            starts_changed: Notify::new(),
            options,
            placement: Placement::new(runtimes.len()),
            credentials: watch::Sender::new(credentials),
            peer_check: watch::Sender::new(None),
            rejections: acceptor::RejectionLog::default(),
            rejected_as_older_copy: Notify::new(),
            rejected_as_duplicate: Notify::new(),
            cluster_claims: watch::Sender::new(None),
            unconfirmed_peers: Mutex::default(),
            env: env.clone(),
            advertised,
            cluster_id,
            inbox: SetOnce::new(),
            links: ArcSwap::default(),
            endpoints: Mutex::new(vec![to_data, to_control]),
        });

        let stop = watch::Sender::new(false);
        let (running_guard, endpoints_closed) = mpsc::channel(1);
        let port = |control| PortTask {
            shared: shared.clone(),
            profile: profile.clone(),
            is_control: control,
            stop: stop.subscribe(),
            _running_guard: running_guard.clone(),
        };

        let data = port(false);
        let endpoints = data.listen(data_socket, &runtimes)?;
        endpoints[0].enter(|| env.spawn_critical(data.task_name(), data.run(endpoints.clone(), data_links)));

        let control = port(true);
        let supervisor = env.clone();
        let (listening_sender, listening) = oneshot::channel();
        env.spawn_socket_thread("highwater-control", move || {
            Box::pin(async move {
                match control.listen(control_socket, &[]) {
                    Ok(endpoints) => {
                        let _ = listening_sender.send(Ok(()));
                        supervisor.supervise(control.task_name(), control.run(endpoints, control_links)).await;
                    }
                    Err(error) => drop(listening_sender.send(Err(error))),
                }
            })
        })
        .map_err(StartError::Thread)?;

        listening
            .await
            .unwrap_or_else(|_| Err(StartError::Thread(io::Error::other("thread exited during startup"))))?;
        Ok(Arc::new(QuicNetwork {
            shared,
            local_addresses: local,
            stop,
            endpoints_closed: Mutex::new(Some(endpoints_closed)),
        }))
    }

    /// Returns the bound addresses: first the one for data and bulk, then the one for control.
    pub fn local_addresses(&self) -> (SocketAddr, SocketAddr) {
        self.local_addresses
    }

    /// Sets the cluster's id, which each HELLO is checked against from then on. Later calls are ignored.
    pub fn set_cluster_id(&self, id: [u8; 16]) {
        if self.shared.cluster_id.set(id).is_err() {
            return;
        }
        // Unlisted peers were admitted without this check, and may belong to a cluster that had this node's id before.
        for link in self.shared.links.load().values().filter(|link| link.unlisted.load(Relaxed)) {
            Lane::ALL.into_iter().for_each(|lane| link.lane(lane).close(&CloseReason::Replaced));
        }
    }

    /// Watches the latest claim of a peer whose cluster id differs from this node's, or came before this node had one.
    pub fn cluster_claims(&self) -> watch::Receiver<Option<ClusterClaim>> {
        self.shared.cluster_claims.subscribe()
    }

    /// Names the peers that this node dials at addresses which its cluster does not list for them. They are told so:
    /// see [`ClusterClaim::lists_this_node`].
    pub fn set_unconfirmed_peers(&self, peers: BTreeSet<NodeId>) {
        *self.shared.unconfirmed_peers.lock() = peers;
    }

    /// Replaces the certificate and trusted CAs for new connections; existing ones continue. So certificates are
    /// renewed while the node runs: read the files again and pass them here, at any time, on any thread.
    ///
    /// The node id and cluster name in `identity` are ignored: they cannot change after the start.
    ///
    /// # Errors
    /// Fails if peers would reject the new certificate, or if it cannot be used at all. The previous one then stays in
    /// use, but the connections of revoked peers are closed.
    pub fn replace_identity(&self, identity: &NodeIdentity) -> Result<(), IdentityError> {
        let NodeIdentity { cluster_name, node, .. } = self.shared.options.identity.clone();
        let identity = NodeIdentity { cluster_name, node, ..identity.clone() };
        self.shared.peer_check.send_replace(Some(identity.peer_check(&self.shared.env)?));
        self.shared.credentials.send_replace(identity.credentials(&self.shared.env)?);
        Ok(())
    }

    /// Returns the identity that the network was started with.
    pub fn initial_identity(&self) -> &NodeIdentity {
        &self.shared.options.identity
    }

    /// Returns the number of connections rejected on the peer ports: unknown peers, nodes with a wrong certificate or
    /// config, and overload. The reasons are logged, rate-limited.
    pub fn rejected_connections(&self) -> u64 {
        self.shared.rejections.count()
    }

    /// Waits until a peer has rejected this node because this node's data directory is an older copy. At most one task
    /// may wait at a time.
    pub async fn rejected_as_older_copy(&self) {
        self.shared.rejected_as_older_copy.notified().await;
    }

    /// Waits until a peer next rejects this node because it is connected to another process with this node's id. At
    /// most one task may wait at a time.
    pub async fn rejected_as_duplicate(&self) {
        self.shared.rejected_as_duplicate.notified().await;
    }

    /// Waits until a HELLO shows a new start of any node, then returns the newest start seen of each peer. At most one
    /// task may wait at a time.
    pub async fn changed_starts(&self) -> PeerStarts {
        self.shared.starts_changed.notified().await;
        self.shared.peer_starts.lock().clone()
    }

    /// Returns the known starts of other nodes' data directories. Each change of them wakes
    /// [`changed_starts`](Self::changed_starts).
    pub fn lineages(&self) -> Lineages {
        self.shared.lineages().clone()
    }

    /// Lists the lanes that are not connected, with reasons.
    pub fn connection_problems(&self) -> Vec<ConnectionProblem> {
        let links = self.shared.links.load();
        let lanes = links.values().flat_map(|link| Lane::ALL.map(|lane| (link, lane)));
        lanes
            .filter_map(|(link, lane)| {
                let reason = link.lane(lane).last_error()?;
                Some(ConnectionProblem { node: link.node, lane, why: reason })
            })
            .collect()
    }

    /// Closes the connections to all peers and waits, two seconds at most, until both endpoints are closed.
    pub async fn shutdown(&self) {
        self.stop.send_replace(true);
        let closed = self.endpoints_closed.lock().take();
        if let Some(mut closed) = closed {
            let _ = timeout(Duration::from_secs(2), closed.recv()).await;
        }
    }
}

impl Drop for QuicNetwork {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl Network for QuicNetwork {
    fn send(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError> {
        match self.shared.links.load().get(&to) {
            Some(link) => link.lane(lane).outbox.push(key, message),
            None => Err(SendError::UnknownPeer { node: to }),
        }
    }

    fn send_unordered(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError> {
        match self.shared.links.load().get(&to) {
            Some(link) => link.lane(lane).outbox.push_unordered(key, message),
            None => Err(SendError::UnknownPeer { node: to }),
        }
    }

    fn paths(&self) -> Vec<Path> {
        self.shared.links.load().values().filter_map(|link| link.lane(Lane::Data).path()).collect()
    }

    fn is_connected(&self, peer: NodeId, lane: Lane) -> bool {
        self.shared.links.load().get(&peer).is_some_and(|link| link.lane(lane).is_up())
    }

    fn connection_problems(&self) -> Vec<ConnectionProblem> {
        QuicNetwork::connection_problems(self)
    }

    fn packets_received(&self, peer: NodeId) -> u64 {
        self.shared.links.load().get(&peer).map_or(0, |link| link.packets_received())
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        self.shared.set_peers(&peers);
    }

    fn set_inbox(&self, inbox: Arc<dyn Inbox>) {
        let _ = self.shared.inbox.set(inbox);
    }

    fn set_cluster_id(&self, id: [u8; 16]) {
        QuicNetwork::set_cluster_id(self, id);
    }

    fn disconnect(&self, peer: NodeId, lane: Lane) {
        if let Some(link) = self.shared.links.load().get(&peer) {
            link.lane(lane).close(&CloseReason::Suspected);
        }
    }
}

/// An inbox that ignores everything, used while none is set.
struct NullInbox;

impl Inbox for NullInbox {
    fn message(&self, _: NodeId, _: BootId, _: Lane, _: Payload) {}
    fn up(&self, _: NodeId, _: BootId, _: Lane) {}
    fn down(&self, _: NodeId, _: Lane) {}
}

impl NetworkState {
    fn inbox(&self) -> &dyn Inbox {
        self.inbox.get().map_or(&NullInbox, |inbox| &**inbox)
    }

    /// Resolves when the certificate of a connection's peer is revoked.
    async fn revoked(&self, connection: &quinn::Connection) -> CloseReason {
        let chain = connection.peer_identity().and_then(|it| it.downcast::<Vec<CertificateDer<'static>>>().ok());
        let is_revoked = |check: &Option<super::tls::PeerCheck>| {
            check.as_ref().zip(chain.as_ref()).is_some_and(|(check, chain)| check.is_revoked(chain))
        };
        // `self` keeps the sender alive, so the wait does not fail.
        let _ = self.peer_check.subscribe().wait_for(is_revoked).await;
        CloseReason::Protocol { reason: "the peer's certificate was revoked" }
    }

    fn credentials(&self) -> Credentials {
        self.credentials.borrow().clone()
    }

    fn cluster_id(&self) -> Option<[u8; 16]> {
        self.cluster_id.get().copied()
    }

    fn check_cluster_id(&self, theirs: Option<[u8; 16]>) -> Result<(), CloseReason> {
        match (self.cluster_id(), theirs) {
            (Some(ours), Some(theirs)) if ours != theirs => Err(CloseReason::ClusterIdMismatch),
            _ => Ok(()),
        }
    }

    fn lineages(&self) -> MutexGuard<'_, Lineages> {
        self.lineages.lock()
    }

    /// Rejects a peer whose data directory is an older copy, or whose lineages conflict with those known here;
    /// otherwise records the peer's start.
    fn check_peer_boot_history(
        &self,
        node: NodeId,
        boot: BootId,
        (directory, start): (DirectoryId, u64),
        boots: Boots,
        reported: &Lineages,
    ) -> Result<(), CloseReason> {
        let claimed = (boot, directory, start);
        let mut newest = self.peer_starts.lock();
        if let Some(&known) = newest.get(&node)
            && starts::is_stale_data_dir(known, claimed, &boots)
        {
            return Err(CloseReason::OlderCopy { node, known_start: known.2 });
        }

        let options = &self.options;
        let own = options.directory.map(|(own, _)| (options.identity.node, own, options.boots.clone()));
        let mut lineages = self.lineages();
        let previous = lineages.clone();
        lineages.check_and_store(own.as_ref(), &(node, directory, boots), reported)?;
        if newest.insert(node, claimed) != Some(claimed) || *lineages != previous {
            self.starts_changed.notify_one();
        }
        Ok(())
    }

    fn set_peers(&self, peers: &[Peer]) {
        let endpoints = self.endpoints.lock();
        let previous = self.links.load_full();
        let mut links: BTreeMap<_, _> =
            previous.iter().filter(|(_, link)| link.unlisted.load(Relaxed)).map(|(n, l)| (*n, l.clone())).collect();

        let mut added = Vec::new();
        for peer in peers.iter().filter(|peer| peer.node != self.options.identity.node) {
            let link = previous.get(&peer.node).cloned().unwrap_or_else(|| {
                let link = PeerLink::new(peer.clone(), false, self);
                added.push(link.clone());
                link
            });
            link.mark_as_configured_peer(peer);
            links.insert(peer.node, link);
        }

        let removed: Vec<_> = previous.values().filter(|link| !links.contains_key(&link.node)).cloned().collect();
        self.links.store(Arc::new(links));
        removed.iter().for_each(|link| link.stop());
        start_dialling(&endpoints, added);
    }

    /// Returns the link to a peer that sent HELLO. A peer that is not listed gets a new link, which lasts while
    /// that peer is connected.
    fn get_or_create_link(&self, peer: Peer) -> Arc<PeerLink> {
        let endpoints = self.endpoints.lock();
        let previous = self.links.load_full();
        if let Some(link) = previous.get(&peer.node) {
            return link.clone();
        }

        let link = PeerLink::new(peer, true, self);
        let mut links = BTreeMap::clone(&previous);
        links.insert(link.node, link.clone());
        self.links.store(Arc::new(links));
        start_dialling(&endpoints, vec![link.clone()]);
        link
    }

    /// Removes the link to an unlisted peer once it has disconnected, so that it is no longer dialled.
    fn remove_unconfigured_peer_link(&self, link: &Arc<PeerLink>) {
        let _endpoints = self.endpoints.lock();
        if !link.unlisted.load(Relaxed) || link.has_inbound() {
            return;
        }
        let mut links = BTreeMap::clone(&self.links.load());
        if links.get(&link.node).is_some_and(|current| Arc::ptr_eq(current, link)) {
            links.remove(&link.node);
            self.links.store(Arc::new(links));
            link.stop();
        }
    }
}

fn start_dialling(endpoints: &[mpsc::UnboundedSender<Arc<PeerLink>>], links: Vec<Arc<PeerLink>>) {
    for link in links {
        endpoints.iter().for_each(|endpoint| drop(endpoint.send(link.clone())));
    }
}

#[cfg(test)]
mod tests;

/// Fuzzes HELLO and message framing. Checks that a decoded HELLO round-trips, and that messages come out intact and
/// within the size limit however the bytes are split.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(data: &[u8]) {
    const MESSAGE_BYTES_MAX: usize = 1 << 20;
    let Some((chunk_size, stream)) = data.split_first() else { return };

    if let Some(decoded) = hello::decode::<hello::Hello>(stream) {
        let encoded = rmp_serde::to_vec_named(&decoded).expect("encoding into memory cannot fail");
        assert_eq!(rmp_serde::from_slice::<hello::Hello>(&encoded).expect("an encoded message must decode"), decoded);
        let _ = hello::lane_from_number(decoded.lane);
    }
    if let Some(decoded) = hello::decode::<hello::HelloResponse>(stream) {
        let encoded = rmp_serde::to_vec_named(&decoded).expect("encoding into memory cannot fail");
        assert_eq!(
            rmp_serde::from_slice::<hello::HelloResponse>(&encoded).expect("an encoded message must decode"),
            decoded
        );
    }

    let decode_frames = |step: usize| {
        let mut framer = outbox::Framer::new(MESSAGE_BYTES_MAX);
        let mut out = Vec::new();
        let result = stream.chunks(step.max(1)).try_for_each(|chunk| framer.feed(chunk, |message| out.push(message)));
        (out, result.is_err())
    };
    let (messages, rejected) = decode_frames(stream.len());
    assert!(messages.iter().map(|message| message.len() + 4).sum::<usize>() <= stream.len());
    assert_eq!(decode_frames(usize::from(*chunk_size)), (messages, rejected));
}

/// Returns seed inputs for the fuzzer.
#[cfg(feature = "testing")]
pub(crate) fn fuzz_seeds() -> Vec<Vec<u8>> {
    let request = hello::Hello {
        version: hello::VERSION,
        cluster: "prod".into(),
        cluster_id: Some([7; 16]),
        node: NodeId(2),
        boot: BootId(99),
        lane: 1,
        address: "host:7421".into(),
        control_address: "host:7422".into(),
        directory: Some((DirectoryId(7), 3)),
        boots: [(3, BootId(99))].into(),
        lineages: Lineages::default(),
        is_address_unconfirmed: false,
        joins: Some(1),
    };

    let response = hello::HelloResponse {
        version: hello::VERSION,
        cluster_id: None,
        node: NodeId(1),
        boot: BootId(5),
        joinable: Some(1),
    };
    let encoded = [rmp_serde::to_vec_named(&request), rmp_serde::to_vec_named(&response)];
    let messages = encoded.map(|bytes| bytes.expect("encoding into memory cannot fail"));
    let framed = b"\x03\0\0\0abc\0\0\0\0\x01\0\0\0x".to_vec();
    messages.into_iter().chain([framed]).map(|bytes| [&[5], &bytes[..]].concat()).collect()
}
