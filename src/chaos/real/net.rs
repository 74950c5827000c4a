//! The network between a scenario's nodes: proxies, which need no privileges, or namespaces.

use super::{proxy::Proxies, spaces, spaces::Spaces};
use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

/// The faults applied to datagrams in one direction between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) cut: bool,
    pub(super) delay: Duration,
    pub(super) jitter: Duration,
    /// Percent of datagrams lost.
    pub(super) loss: u32,
    /// Percent of datagrams duplicated.
    pub(super) twice: u32,
}

/// Rules by `(from, to)`; a direction without a rule passes everything.
pub(super) type Rules = BTreeMap<(u32, u32), Rule>;

/// The pseudo node id that stands for all clients in a proxy rule.
pub(super) const CLIENTS: u32 = 0;

/// The network between a cluster's nodes: UDP proxies, or Linux network namespaces.
pub(super) enum Net {
    Proxies(Proxies),
    Spaces(Spaces),
}

/// Builds rules that block traffic from any of `from` to any of `to`.
pub(super) fn cut(from: &[u32], to: &[u32]) -> Rules {
    let ways = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    ways.filter(|(from, to)| from != to).map(|way| (way, Rule { cut: true, ..Rule::default() })).collect()
}

impl Net {
    /// Returns the address at which a node binds this port.
    pub(super) fn at(&self, node: u16, port: u16) -> SocketAddr {
        match self {
            Self::Proxies(_) => SocketAddr::from(([127, 0, 0, 1], port)),
            Self::Spaces(_) => SocketAddr::new(spaces::address(node.into()), port),
        }
    }

    /// Whether the network uses proxies, which support all rules without privileges.
    pub(super) fn is_proxied(&self) -> bool {
        matches!(self, Self::Proxies(_))
    }

    /// Runs `action` in the node's network namespace, if it has one.
    pub(super) fn inside<T>(&self, node: u32, what: impl FnOnce() -> T) -> io::Result<T> {
        match self {
            Self::Proxies(_) => Ok(what()),
            Self::Spaces(spaces) => spaces.inside(node, what),
        }
    }

    /// Replaces all rules.
    pub(super) fn set(&self, rules: Rules) -> anyhow::Result<()> {
        match self {
            Self::Proxies(proxies) => proxies.set(rules),
            Self::Spaces(spaces) => spaces.set(&rules)?,
        }
        Ok(())
    }

    /// Returns the number of dropped datagrams.
    pub(super) fn dropped(&self) -> u64 {
        match self {
            Self::Proxies(proxies) => proxies.dropped(),
            Self::Spaces(spaces) => spaces.dropped(),
        }
    }

    /// Takes a node's network interface down, as if its cable were pulled, or brings it up again (`is_up`). Fails with
    /// proxies.
    pub(super) fn plug(&self, node: u32, is_in: bool) -> anyhow::Result<()> {
        match self {
            Self::Proxies(_) => anyhow::bail!("unplugging a node requires network namespaces"),
            Self::Spaces(spaces) => spaces.plug(node, is_in),
        }
    }
}
