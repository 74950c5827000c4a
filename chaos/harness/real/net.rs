//! The network between a scenario's nodes: proxies, which need no privileges, or namespaces.

use super::{namespaces, namespaces::Namespaces, proxy::Proxies, scenario::Port};
use std::{collections::BTreeMap, io, net::SocketAddr, num::NonZeroU32, time::Duration};

/// The faults applied to datagrams in one direction between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LinkRule {
    pub(super) cut: bool,
    pub(super) delay: Duration,
    pub(super) jitter: Duration,
    /// Percent of datagrams lost.
    pub(super) loss_percent: u32,
    /// Percent of datagrams duplicated.
    pub(super) duplicate_percent: u32,
    /// The port whose datagrams are dropped. Only proxies apply it.
    pub(super) blocked_port: Option<Port>,
    /// The rate in kilobits per second, for all ports together. Only proxies apply it.
    pub(super) kbit: Option<NonZeroU32>,
}

/// Rules by `(from, to)`; a direction without a rule passes everything.
pub(super) type LinkRules = BTreeMap<(u32, u32), LinkRule>;

/// The pseudo node id that stands for all clients in a proxy rule.
pub(super) const CLIENTS_PSEUDO_NODE_ID: u32 = 0;

/// The network between a cluster's nodes: UDP proxies, or Linux network namespaces.
pub(super) enum ClusterNetwork {
    Proxies(Proxies),
    Namespaces(Namespaces),
}

/// Builds rules that block traffic from any of `from` to any of `to`.
pub(super) fn cut_links(from: &[u32], to: &[u32]) -> LinkRules {
    let links = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    links.filter(|(from, to)| from != to).map(|link| (link, LinkRule { cut: true, ..LinkRule::default() })).collect()
}

/// Applies a rule to both directions of the links between two sets of nodes.
pub(super) fn between(left: &[u32], right: &[u32], rule: LinkRule) -> LinkRules {
    cut_links(left, right).into_keys().flat_map(|(from, to)| [((from, to), rule), ((to, from), rule)]).collect()
}

impl ClusterNetwork {
    /// Returns the address at which a node binds this port.
    pub(super) fn bind_address(&self, node: u16, port: u16) -> SocketAddr {
        match self {
            Self::Proxies(_) => SocketAddr::from(([127, 0, 0, 1], port)),
            Self::Namespaces(_) => SocketAddr::new(namespaces::address(node.into()), port),
        }
    }

    /// Whether the network uses proxies, which support all rules without privileges.
    pub(super) fn is_proxied(&self) -> bool {
        matches!(self, Self::Proxies(_))
    }

    /// Runs `action` in the node's network namespace, if it has one.
    pub(super) fn run_in_namespace<T>(&self, node: u32, action: impl FnOnce() -> T) -> io::Result<T> {
        match self {
            Self::Proxies(_) => Ok(action()),
            Self::Namespaces(namespaces) => namespaces.run_in_namespace(node, action),
        }
    }

    /// Replaces all rules.
    pub(super) fn set_rules(&self, rules: LinkRules) -> anyhow::Result<()> {
        match self {
            Self::Proxies(proxies) => proxies.set_rules(rules),
            Self::Namespaces(namespaces) => namespaces.set_rules(&rules)?,
        }
        Ok(())
    }

    /// Returns the number of dropped datagrams.
    pub(super) fn dropped_packet_count(&self) -> u64 {
        match self {
            Self::Proxies(proxies) => proxies.dropped_packet_count(),
            Self::Namespaces(namespaces) => namespaces.dropped_packet_count(),
        }
    }

    /// Takes a node's network interface down, as if its cable were pulled, or brings it up again (`is_up`). Fails with
    /// proxies.
    pub(super) fn set_interface_up(&self, node: u32, is_up: bool) -> anyhow::Result<()> {
        match self {
            Self::Proxies(_) => anyhow::bail!("unplugging a node requires network namespaces"),
            Self::Namespaces(namespaces) => namespaces.set_interface_up(node, is_up),
        }
    }
}
