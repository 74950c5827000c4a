//! The simulated network of nodes and clients. In frames mode it carries whole messages in memory; in full mode it
//! carries UDP datagrams, with QUIC and TLS on top.
//!
//! Faults refer to nodes and mean the same in both modes, except for loss, duplication and reordering: only datagrams
//! suffer those, and QUIC hides them from the frames above.

use super::{
    Options,
    link::{Line, SimDialer},
    sometimes,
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
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

/// Each node's port for native clients; `PEER_PORT` and `CONTROL_PORT` are its ports for other nodes.
pub(super) const NATIVE: u16 = 7420;
pub(super) const PEER: u16 = 7421;
pub(super) const CONTROL: u16 = 7422;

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
    /// First byte of all IP addresses: 127 (loopback) makes QUIC send large packets without MTU discovery, 10 small
    /// ones with it.
    net: u8,
}

/// A client's transport to the nodes. Clones share it.
#[derive(Clone)]
pub(super) enum ClientPath {
    /// Frames mode: connections in memory.
    Frames(SimDialer),
    /// Full mode: QUIC from the client's own simulated host, which has this address.
    Full(Arc<QuicDialer>, IpAddr),
}

/// Network quality: jitter, breaks and loss.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rough {
    pub(super) jitter_ms: u64,
    /// In frames mode: maximum delay in milliseconds between the two ends noticing a broken connection.
    pub(super) apart_ms: u64,
    /// In frames mode: a message breaks its connection with a chance of 1 in this number; 0: never.
    pub(super) break_one_in: u64,
    /// Datagrams lost, per thousand; `duplicated` and `delayed` are the rates of duplicated and of long delayed ones.
    pub(super) lost: u16,
    pub(super) twice: u16,
    pub(super) late: u16,
}

impl Rough {
    fn link_quality(self) -> LinkQuality {
        let calm = LinkQuality::CALM;
        LinkQuality {
            delay: calm.delay,
            jitter: calm.jitter + Duration::from_millis(self.jitter_ms),
            lost: calm.lost + self.lost,
            twice: calm.twice + self.twice,
            late: calm.late + self.late,
        }
    }
}

impl Net {
    pub(super) fn new(options: &Options, seed: u64) -> Net {
        if !options.full {
            return Net::Frames(Hub::new(seed, Timing::default()));
        }
        let net = if options.seed.is_multiple_of(2) { 127 } else { 10 };
        let nodes = (1..=options.nodes).map(|node| (types::NodeId(node), address(net, 0, node)));
        let certificates = Certificates::new("sim", seed, nodes);
        Net::Full(Lan { wire: Wire::new(seed, LinkQuality::CALM), certificates, nodes: options.nodes, net })
    }

    /// Creates the transport of the client with id `process`. Its tasks belong to no node, so no node's crash ends
    /// them.
    pub(super) fn way(&self, env: &Env, process: u32, line: Line) -> ClientPath {
        match self {
            Net::Frames(_) => ClientPath::Frames(SimDialer::over(line)),
            Net::Full(lan) => {
                let address = address(lan.net, 1, process);
                let host = lan.wire.join(address);
                for (node, farther) in line.farther {
                    let calm = LinkQuality::CALM;
                    let quality = LinkQuality { delay: calm.delay + farther, ..calm };
                    lan.wire.set_quality_of(address, lan.of(node), quality);
                    lan.wire.set_quality_of(lan.of(node), address, quality);
                }
                let own = Env::simulated(env.random_u64(), env.now_ms(), TaskSet::default());
                ClientPath::Full(lan.certificates.dialer(&own, &*host, address), address)
            }
        }
    }

    /// Returns a node's bootstrap address for clients.
    pub(super) fn bootstrap(&self, node: u32) -> String {
        match self {
            Net::Frames(_) => format!("node-{node}"),
            Net::Full(lan) => format!("{}:{NATIVE}", lan.of(node)),
        }
    }

    /// Detaches a node that is down: nothing that it sends from now on arrives.
    pub(super) fn cut(&self, node: u32) {
        match self {
            Net::Frames(hub) => hub.cut(NodeId(node)),
            Net::Full(lan) => lan.wire.cut(lan.of(node)),
        }
    }

    /// Blocks traffic from one node to another until healed.
    pub(super) fn block(&self, from: u32, to: u32) {
        match self {
            Net::Frames(hub) => hub.block(NodeId(from), NodeId(to)),
            Net::Full(lan) => lan.wire.block(lan.of(from), lan.of(to)),
        }
    }

    /// Removes the blocks between two nodes.
    pub(super) fn heal_between(&self, a: u32, b: u32) {
        match self {
            Net::Frames(hub) => hub.heal_between(NodeId(a), NodeId(b)),
            Net::Full(lan) => {
                lan.wire.unblock(lan.of(a), lan.of(b));
                lan.wire.unblock(lan.of(b), lan.of(a));
            }
        }
    }

    /// Removes all blocks.
    pub(super) fn heal(&self) {
        match self {
            Net::Frames(hub) => hub.heal(),
            Net::Full(lan) => lan.wire.heal(),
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
    pub(super) fn be(&self, rough: Rough) {
        match self {
            Net::Frames(hub) => {
                let jitter = Timing::default().jitter + Duration::from_millis(rough.jitter_ms);
                hub.set_timing(Timing { jitter, apart: Duration::from_millis(rough.apart_ms), ..Timing::default() });
                hub.break_one_in(rough.break_one_in);
            }
            Net::Full(lan) => lan.wire.set_quality(rough.link_quality()),
        }
    }

    /// Sets the quality of the link from one node to another; 0: any node. In frames mode, sets that of all links.
    pub(super) fn be_between(&self, from: u32, to: u32, rough: Rough) {
        let Net::Full(lan) = self else { return self.be(rough) };
        if (from, to) == (0, 0) {
            return self.be(rough);
        }
        let some = |one: u32| if one == 0 { 1..=lan.nodes } else { one..=one };
        for (from, to) in some(from).flat_map(|from| some(to).map(move |to| (from, to))) {
            lan.wire.set_quality_of(lan.of(from), lan.of(to), rough.link_quality());
        }
    }

    /// In full mode: returns how many datagrams were lost, duplicated, delayed and blocked, each under the name of its
    /// coverage counter.
    pub(super) fn reached(&self) -> Vec<(&'static str, u64)> {
        let Net::Full(lan) = self else { return Vec::new() };
        let counts = lan.wire.counts();
        vec![
            (sometimes::LOST, counts.lost),
            (sometimes::TWICE, counts.twice),
            (sometimes::LATE, counts.late),
            (sometimes::BLOCKED, counts.blocked),
        ]
    }

    /// In frames mode: breaks clients' connections to a node.
    pub(super) fn cut_clients<'a>(&self, node: u32, ways: impl Iterator<Item = &'a ClientPath>) {
        for way in ways {
            if let ClientPath::Frames(dialer) = way {
                dialer.cut(node);
            }
        }
    }

    /// Partitions a node from all clients, or reconnects it.
    pub(super) fn part_clients<'a>(&self, node: u32, part: bool, ways: impl Iterator<Item = &'a ClientPath>) {
        for way in ways {
            match (way, self) {
                (ClientPath::Frames(dialer), _) if part => dialer.part(node),
                (ClientPath::Frames(dialer), _) => dialer.join(node),
                (ClientPath::Full(_, client), Net::Full(lan)) if part => lan.part(*client, node),
                (ClientPath::Full(_, client), Net::Full(lan)) => lan.join(*client, node),
                (ClientPath::Full(..), Net::Frames(_)) => {}
            }
        }
    }

    /// Cuts a client off from all nodes until it is [reconnected](Net::reconnect_client).
    pub(super) fn deafen(&self, way: &ClientPath, time: Duration) {
        match (way, self) {
            (ClientPath::Frames(dialer), _) => dialer.deafen(time),
            (ClientPath::Full(_, client), Net::Full(lan)) => (1..=lan.nodes).for_each(|node| lan.part(*client, node)),
            (ClientPath::Full(..), Net::Frames(_)) => {}
        }
    }

    /// Reconnects a client to all nodes except those in `unreachable_nodes`.
    pub(super) fn hear(&self, way: &ClientPath, parted: &BTreeSet<u32>) {
        if let (ClientPath::Full(_, client), Net::Full(lan)) = (way, self) {
            (1..=lan.nodes).filter(|node| !parted.contains(node)).for_each(|node| lan.join(*client, node));
        }
    }

    /// Returns the hub that carries frames; `None` in full mode.
    pub(super) fn hub(&self) -> Option<Hub> {
        let Net::Frames(hub) = self else { return None };
        Some(hub.clone())
    }

    /// In full mode: attaches a booting node to the simulated LAN, and returns its certificates.
    pub(super) fn plug_in(&self, node: u32, env: &Env) -> Option<Pem> {
        let Net::Full(lan) = self else { return None };
        env.take_sockets_from(lan.wire.join(lan.of(node)));
        Some(lan.certificates.of(types::NodeId(node)))
    }

    /// In full mode: returns a node's address.
    pub(super) fn address_of(&self, node: u32) -> Option<IpAddr> {
        match self {
            Net::Frames(_) => None,
            Net::Full(lan) => Some(lan.of(node)),
        }
    }
}

impl Lan {
    fn of(&self, node: u32) -> IpAddr {
        address(self.net, 0, node)
    }

    fn part(&self, client: IpAddr, node: u32) {
        self.wire.block(client, self.of(node));
        self.wire.block(self.of(node), client);
    }

    fn join(&self, client: IpAddr, node: u32) {
        self.wire.unblock(client, self.of(node));
        self.wire.unblock(self.of(node), client);
    }
}

fn address(net: u8, kind: u8, number: u32) -> IpAddr {
    let [.., high, low] = number.to_be_bytes();
    Ipv4Addr::new(net, kind, high, low).into()
}

impl ClientPath {
    pub(super) fn dialer(&self) -> Arc<dyn Dialer> {
        match self {
            ClientPath::Frames(dialer) => Arc::new(dialer.clone()),
            ClientPath::Full(dialer, _) => dialer.clone(),
        }
    }
}
