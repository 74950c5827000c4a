//! The ports of a rehearsal's nodes.

use anyhow::Context as _;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// Ports per node, as `highwater config node` assumes.
const PER_NODE: u16 = 10;
/// The highest node id that has ports.
pub(super) const NODE_ID_MAX: u16 = 32;
const PER_CLUSTER: u16 = (NODE_ID_MAX + 1) * PER_NODE;
const PER_RUN: u16 = 3 * PER_CLUSTER;

/// A port of a node. The value is its distance from the node's first port.
#[derive(Clone, Copy)]
pub(super) enum Port {
    Native,
    Peer,
    Control,
    Http,
    Kafka,
    RocketMq,
    Amqp,
    Superuser,
}

/// The ports of one cluster.
#[derive(Clone, Copy)]
pub(super) struct Ports(u16);

impl Ports {
    pub(super) fn address(self, node: u32, port: Port) -> String {
        format!("127.0.0.1:{}", u32::from(self.0 + port as u16) + u32::from(PER_NODE) * node)
    }
}

/// Finds free ports for three clusters. They are below the ephemeral range, where an outgoing connection could take
/// the port of a stopped node. The listener holds the first one, which no node uses, to keep other rehearsals out.
pub(super) fn reserve() -> anyhow::Result<(TcpListener, [Ports; 3])> {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let is_free = |port| listen(port).is_some() && UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let claim = |first: u16| {
        let claim = listen(first).filter(|_| (first + 1..first + PER_RUN).all(is_free))?;
        Some((claim, [0, 1, 2].map(|cluster| Ports(first + cluster * PER_CLUSTER))))
    };
    let found = (20_000..31_000).step_by(PER_RUN.into()).find_map(claim);
    found.with_context(|| format!("found no {PER_RUN} consecutive free ports from 20000 on"))
}
