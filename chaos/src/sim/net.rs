//! The simulated network of nodes and clients. In frames mode it carries whole messages in memory; in full mode it
//! carries UDP datagrams, with QUIC and TLS on top.
//!
//! Faults refer to nodes and mean the same in both modes, except for loss, duplication and reordering: only datagrams
//! suffer those, and QUIC hides them from the frames above.

use super::{
    Options, coverage,
    link::{Line, SimDialer},
};
use highwater::{
    client::{Dialer, QuicDialer},
    testing::quic::Certificates,
    tls::Pem,
    types,
};
use highwater_raft::{
    NodeId,
    env::{Env, TaskSet},
    testing::{
        network::{Hub, Timing},
        wire::{LinkQuality, Wire},
    },
    transport::Lane,
};
use std::{
    cell::Cell,
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

/// Each node's port for native clients; `PEER_PORT` and `CONTROL_PORT` are its ports for other nodes.
pub(super) const NATIVE_PORT: u16 = 7420;
pub(super) const PEER_PORT: u16 = 7421;
pub(super) const CONTROL_PORT: u16 = 7422;

/// One-way delays from distant nodes to the middle of the network, so that round trips take 2 to 100 ms.
const DISTANCES_MS: [u64; 5] = [0, 1, 10, 25, 25];
/// Datagrams that are lost between distant nodes, per thousand.
const DISTANT_LOSS: u16 = 5;

/// The network of one simulation, in one of the two modes.
pub(super) enum Net {
    /// Frames mode: messages between nodes arrive intact and in order, or are lost with their connection.
    Frames(Hub),
    /// Full mode: datagrams, with QUIC and TLS above them.
    Full(Lan),
}

/// A simulated LAN of hosts, each with an IP address.
pub(super) struct Lan {
    wire: Wire,
    certificates: Certificates,
    nodes: u32,
    /// First byte of all IP addresses: 127 gives QUIC its initial window and round trip for loopback, 10 those for
    /// other paths.
    first_octet: u8,
    /// The seed of the nodes' distances, if they are distant.
    distance_seed: Option<u64>,
    /// Whether nodes spread their sockets and connections as they do with many arbiters.
    has_large_nodes: bool,
    /// The quality of links that have no fault of their own.
    quality: Cell<NetworkQuality>,
}

/// A client's transport to the nodes. Clones share it.
#[derive(Clone)]
pub(super) enum ClientTransport {
    /// Frames mode: connections in memory.
    Frames(SimDialer),
    /// Full mode: QUIC from the client's own simulated host, which has this address.
    Full(Arc<QuicDialer>, IpAddr),
}

/// Network quality: jitter, breaks and loss.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NetworkQuality {
    pub(super) jitter_ms: u64,
    /// In frames mode: maximum delay in milliseconds between the two ends noticing a broken connection.
    pub(super) detection_skew_ms: u64,
    /// In frames mode: a message breaks its connection with a chance of 1 in this number; 0: never.
    pub(super) break_one_in: u64,
    /// Datagrams lost, per thousand; `duplicated` and `delayed` are the rates of duplicated and of long delayed ones.
    pub(super) lost: u16,
    pub(super) duplicated: u16,
    pub(super) delayed: u16,
}

impl NetworkQuality {
    fn link_quality(self) -> LinkQuality {
        let baseline = LinkQuality::HEALTHY;
        LinkQuality {
            delay: baseline.delay,
            jitter: baseline.jitter + Duration::from_millis(self.jitter_ms),
            lost: baseline.lost + self.lost,
            twice: baseline.twice + self.duplicated,
            late: baseline.late + self.delayed,
        }
    }
}

impl Net {
    pub(super) fn new(options: &Options, seed: u64) -> Net {
        if !options.full_mode {
            return Net::Frames(Hub::new(seed, Timing::default()));
        }
        let first_octet = if options.seed.is_multiple_of(2) { 127 } else { 10 };
        let node_id_max = options.node_id_max();
        let nodes = (1..=node_id_max).map(|node| (types::NodeId(node), host_address(first_octet, 0, node)));
        let certificates = Certificates::new("sim", seed, nodes);
        let lan = Lan {
            wire: Wire::new(seed, LinkQuality::HEALTHY),
            certificates,
            nodes: node_id_max,
            first_octet,
            distance_seed: options.schedule.distant.then_some(options.seed),
            has_large_nodes: options.seed % 3 == 2,
            quality: Cell::default(),
        };
        lan.set_quality(NetworkQuality::default());
        Net::Full(lan)
    }

    /// Creates the transport of the client with id `process`. Its tasks belong to no node, so no node's crash ends
    /// them.
    pub(super) fn new_client_transport(&self, env: &Env, process: u32, link: Line) -> ClientTransport {
        match self {
            Net::Frames(_) => ClientTransport::Frames(SimDialer::over(link)),
            Net::Full(lan) => {
                let address = host_address(lan.first_octet, 1, process);
                let host = lan.wire.join(address);
                for (node, extra_delay) in link.farther {
                    let baseline = LinkQuality::HEALTHY;
                    let quality = LinkQuality { delay: baseline.delay + extra_delay, ..baseline };
                    lan.wire.set_quality_of(address, lan.node_address(node), quality);
                    lan.wire.set_quality_of(lan.node_address(node), address, quality);
                }
                let client_env = Env::simulated(env.random_u64(), env.now_ms(), TaskSet::default());
                ClientTransport::Full(lan.certificates.dialer(&client_env, &*host, address), address)
            }
        }
    }

    /// Returns a node's bootstrap address for clients.
    pub(super) fn bootstrap_address(&self, node: u32) -> String {
        match self {
            Net::Frames(_) => format!("node-{node}"),
            Net::Full(lan) => format!("{}:{NATIVE_PORT}", lan.node_address(node)),
        }
    }

    /// Detaches a node that is down: nothing that it sends from now on arrives.
    pub(super) fn detach(&self, node: u32) {
        match self {
            Net::Frames(hub) => hub.cut(NodeId(node)),
            Net::Full(lan) => lan.wire.cut(lan.node_address(node)),
        }
    }

    /// Blocks traffic from one node to another until healed.
    pub(super) fn block(&self, from: u32, to: u32) {
        match self {
            Net::Frames(hub) => hub.block(NodeId(from), NodeId(to)),
            Net::Full(lan) => lan.wire.block(lan.node_address(from), lan.node_address(to)),
        }
    }

    /// Returns the datagram network; `None` in frames mode.
    pub(super) fn wire(&self) -> Option<&Wire> {
        match self {
            Net::Frames(_) => None,
            Net::Full(lan) => Some(&lan.wire),
        }
    }

    /// Removes the blocks between two nodes.
    pub(super) fn heal_between(&self, a: u32, b: u32) {
        match self {
            Net::Frames(hub) => hub.heal_between(NodeId(a), NodeId(b)),
            Net::Full(lan) => {
                lan.wire.unblock(lan.node_address(a), lan.node_address(b));
                lan.wire.unblock(lan.node_address(b), lan.node_address(a));
            }
        }
    }

    /// Removes all blocks.
    pub(super) fn heal(&self) {
        match self {
            Net::Frames(hub) => hub.heal(),
            Net::Full(lan) => {
                lan.wire.heal();
                lan.set_quality(lan.quality.get());
            }
        }
    }

    /// Breaks the connections from one node to another; in full mode, blocks both directions until healed.
    pub(super) fn break_connection(&self, from: u32, to: u32) {
        match self {
            Net::Frames(hub) => {
                Lane::ALL.into_iter().for_each(|lane| hub.break_connection(NodeId(from), NodeId(to), lane));
            }
            Net::Full(_) => {
                self.block(from, to);
                self.block(to, from);
            }
        }
    }

    /// Sets the quality of all links.
    pub(super) fn set_quality(&self, quality: NetworkQuality) {
        match self {
            Net::Frames(hub) => {
                let jitter = Timing::default().jitter + Duration::from_millis(quality.jitter_ms);
                hub.set_timing(Timing {
                    jitter,
                    apart: Duration::from_millis(quality.detection_skew_ms),
                    ..Timing::default()
                });
                hub.break_one_in(quality.break_one_in);
            }
            Net::Full(lan) => lan.set_quality(quality),
        }
    }

    /// Sets the quality of the link from one node to another; 0: any node. In frames mode, sets that of all links.
    pub(super) fn set_link_quality(&self, from: u32, to: u32, quality: NetworkQuality) {
        let Net::Full(lan) = self else { return self.set_quality(quality) };
        if (from, to) == (0, 0) {
            return self.set_quality(quality);
        }
        let matching_nodes = |node: u32| if node == 0 { 1..=lan.nodes } else { node..=node };
        for (from, to) in matching_nodes(from).flat_map(|from| matching_nodes(to).map(move |to| (from, to))) {
            lan.set_link_quality(from, to, quality);
        }
    }

    /// In full mode: returns how many datagrams were lost, duplicated, delayed and blocked, each under the name of its
    /// coverage counter.
    pub(super) fn coverage_counts(&self) -> Vec<(&'static str, u64)> {
        let Net::Full(lan) = self else { return Vec::new() };
        let counts = lan.wire.counts();
        vec![
            (coverage::DATAGRAM_LOST, counts.lost),
            (coverage::DATAGRAM_DUPLICATED, counts.twice),
            (coverage::DATAGRAM_DELAYED, counts.late),
            (coverage::DATAGRAM_BLOCKED, counts.blocked),
        ]
    }

    #[cfg(test)]
    pub(super) fn datagrams_delivered(&self) -> u64 {
        if let Net::Full(lan) = self { lan.wire.counts().delivered } else { 0 }
    }

    /// In frames mode: breaks clients' connections to a node.
    pub(super) fn break_client_connections<'a>(
        &self,
        node: u32,
        transports: impl Iterator<Item = &'a ClientTransport>,
    ) {
        for transport in transports {
            if let ClientTransport::Frames(dialer) = transport {
                dialer.cut(node);
            }
        }
    }

    /// Partitions a node from all clients, or reconnects it.
    pub(super) fn set_clients_blocked<'a>(
        &self,
        node: u32,
        blocked: bool,
        transports: impl Iterator<Item = &'a ClientTransport>,
    ) {
        for transport in transports {
            match (transport, self) {
                (ClientTransport::Frames(dialer), _) if blocked => dialer.partition(node),
                (ClientTransport::Frames(dialer), _) => dialer.heal(node),
                (ClientTransport::Full(_, client), Net::Full(lan)) if blocked => lan.block_client(*client, node),
                (ClientTransport::Full(_, client), Net::Full(lan)) => lan.unblock_client(*client, node),
                (ClientTransport::Full(..), Net::Frames(_)) => {}
            }
        }
    }

    /// Cuts a client off from all nodes until it is [reconnected](Net::reconnect_client).
    pub(super) fn isolate_client(&self, transport: &ClientTransport, duration: Duration) {
        match (transport, self) {
            (ClientTransport::Frames(dialer), _) => dialer.isolate(duration),
            (ClientTransport::Full(_, client), Net::Full(lan)) => {
                (1..=lan.nodes).for_each(|node| lan.block_client(*client, node))
            }
            (ClientTransport::Full(..), Net::Frames(_)) => {}
        }
    }

    /// Reconnects a client to all nodes except those in `unreachable_nodes`.
    pub(super) fn reconnect_client(&self, transport: &ClientTransport, unreachable_nodes: &BTreeSet<u32>) {
        if let (ClientTransport::Full(_, client), Net::Full(lan)) = (transport, self) {
            (1..=lan.nodes)
                .filter(|node| !unreachable_nodes.contains(node))
                .for_each(|node| lan.unblock_client(*client, node));
        }
    }

    /// Returns the hub that carries frames; `None` in full mode.
    pub(super) fn hub(&self) -> Option<Hub> {
        let Net::Frames(hub) = self else { return None };
        Some(hub.clone())
    }

    /// In full mode: attaches a booting node to the simulated LAN, and returns its certificates.
    pub(super) fn attach(&self, node: u32, env: &Env) -> Option<Pem> {
        let Net::Full(lan) = self else { return None };
        env.take_sockets_from(lan.wire.join(lan.node_address(node)));
        Some(lan.certificates.of(types::NodeId(node)))
    }

    /// In a third of the runs in full mode: gives a booting node the endpoints and connections of several arbiters.
    /// Their number changes with each `incarnation`; with none, the node connects as release 0.1.3 does.
    pub(super) fn choose_arbiters(&self, incarnation: u64, env: &Env) {
        if matches!(self, Net::Full(lan) if lan.has_large_nodes) {
            env.simulate_runtimes(match incarnation % 5 {
                0 => 0,
                2 => 11,
                3 => 5,
                _ => 4,
            });
        }
    }

    /// In full mode: returns a node's address.
    pub(super) fn address_of(&self, node: u32) -> Option<IpAddr> {
        match self {
            Net::Frames(_) => None,
            Net::Full(lan) => Some(lan.node_address(node)),
        }
    }
}

impl Lan {
    fn node_address(&self, node: u32) -> IpAddr {
        host_address(self.first_octet, 0, node)
    }

    fn block_client(&self, client: IpAddr, node: u32) {
        self.wire.block(client, self.node_address(node));
        self.wire.block(self.node_address(node), client);
    }

    fn unblock_client(&self, client: IpAddr, node: u32) {
        self.wire.unblock(client, self.node_address(node));
        self.wire.unblock(self.node_address(node), client);
    }

    fn set_link_quality(&self, from: u32, to: u32, quality: NetworkQuality) {
        let mut quality = quality.link_quality();
        if let Some(seed) = self.distance_seed {
            let distance_of = |node| DISTANCES_MS.iter().cycle().nth((seed % 5) as usize + node as usize);
            quality.delay += Duration::from_millis([from, to].into_iter().filter_map(distance_of).sum());
            quality.lost += DISTANT_LOSS;
        }
        self.wire.set_quality_of(self.node_address(from), self.node_address(to), quality);
    }

    fn set_quality(&self, quality: NetworkQuality) {
        self.quality.set(quality);
        self.wire.set_quality(quality.link_quality());
        if self.distance_seed.is_some() {
            for from in 1..=self.nodes {
                (1..=self.nodes).for_each(|to| self.set_link_quality(from, to, quality));
            }
        }
    }
}

fn host_address(first_octet: u8, kind: u8, number: u32) -> IpAddr {
    let [.., high, low] = number.to_be_bytes();
    Ipv4Addr::new(first_octet, kind, high, low).into()
}

impl ClientTransport {
    pub(super) fn dialer(&self) -> Arc<dyn Dialer> {
        match self {
            ClientTransport::Frames(dialer) => Arc::new(dialer.clone()),
            ClientTransport::Full(dialer, _) => dialer.clone(),
        }
    }
}
