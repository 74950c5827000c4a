//! The listeners of a `dev` cluster for Kafka, RocketMQ and AMQP clients: their ports, and their lines in the banner.

use crate::{ClusterNode, config::join_host_and_port, output};
use anyhow::Context as _;
use highwater_broker::config::{Config, Listener, Protocol};
use highwater_protocol::limits;
use std::net::{SocketAddr, TcpListener};

/// Arguments of `dev` that choose the ports of these listeners.
#[derive(clap::Args, Default)]
pub(super) struct GatewayPorts {
    /// First Kafka port of a new cluster; each further node uses the next port [default: 9092, or 9192, 9292, … if that
    /// is in use; with --port, the port after each node's four]
    #[arg(long)]
    pub(super) kafka_port: Option<u16>,
    /// First RocketMQ name server port, like --kafka-port [default: as at the last start, if that is free; else 9876, or
    /// with --port, each node's sixth port]
    #[arg(long)]
    pub(super) rocketmq_port: Option<u16>,
    /// First RocketMQ gRPC port, like --kafka-port [default: as at the last start, if that is free; else 8081, or with
    /// --port, each node's seventh port]
    #[arg(long)]
    pub(super) rocketmq_grpc_port: Option<u16>,
    /// First AMQP port, for JMS, like --kafka-port [default: as at the last start, if that is free; else 5672, or with
    /// --port, each node's eighth port]
    #[arg(long)]
    pub(super) amqp_port: Option<u16>,
}

impl GatewayPorts {
    /// Adds the Kafka listeners to the nodes of a new cluster. `cluster_port` is the value of `--port`.
    pub(super) fn add_kafka(&self, configs: &mut [Config], cluster_port: Option<u16>) -> anyhow::Result<()> {
        assign_ports(configs, Protocol::Kafka, self.kafka_port, after(cluster_port, 4), limits::PORT_KAFKA)
    }

    /// Adds the RocketMQ and AMQP listeners that are missing, and moves those whose ports are taken. Other programs
    /// often use these ports, and a cluster that has no such clients must start nevertheless.
    pub(super) fn assign_movable(&self, configs: &mut [Config], cluster_port: Option<u16>) -> anyhow::Result<()> {
        assign_ports(configs, Protocol::Rocketmq, self.rocketmq_port, after(cluster_port, 5), limits::PORT_ROCKETMQ)?;
        let derived = after(cluster_port, 6);
        assign_ports(configs, Protocol::RocketmqGrpc, self.rocketmq_grpc_port, derived, limits::PORT_ROCKETMQ_GRPC)?;
        assign_ports(configs, Protocol::Amqp, self.amqp_port, after(cluster_port, 7), limits::PORT_AMQP)
    }
}

/// An explicit first port suggests a second cluster on this machine, so the other ports derive from it.
fn after(cluster_port: Option<u16>, offset: u16) -> Option<u16> {
    cluster_port?.checked_add(offset)
}

/// Gives each node a listener of `protocol` on a free port, if there is one.
fn assign_ports(
    configs: &mut [Config],
    protocol: Protocol,
    chosen: Option<u16>,
    derived: Option<u16>,
    default: u16,
) -> anyhow::Result<()> {
    let nodes = u16::try_from(configs.len())?;
    let spaced =
        |first: u16, step: u16| -> Option<Vec<u16>> { (0..nodes).map(|node| first.checked_add(node * step)).collect() };
    let current: Option<Vec<_>> = configs.iter().map(|config| Some(find(config, protocol)?.bind.port())).collect();

    let listener_of = |config: &Config| find(config, protocol).cloned().or_else(|| like_native(config, protocol));
    let listeners: Option<Vec<_>> = configs.iter().map(listener_of).collect();
    let listeners = listeners.context("a node has no native listener; add one to its config")?;

    let derived = derived.and_then(|first| spaced(first, limits::PORT_STEP));
    // If ports are taken, by Kafka or RocketMQ itself for example, the next free hundred is used.
    let defaults = (0..10).filter_map(|hundred| spaced(default + 100 * hundred, 1));
    let candidates: Vec<_> = match chosen {
        Some(first) => spaced(first, 1).into_iter().collect(),
        None => current.clone().into_iter().chain(derived).chain(defaults).collect(),
    };

    let is_free = |(listener, port): (&Listener, &u16)| {
        let mut others = configs.iter().flat_map(|config| &config.listeners.0);
        others.all(|other| other.protocol() == protocol || other.bind.port() != *port)
            && TcpListener::bind(SocketAddr::new(listener.bind.ip(), *port)).is_ok()
    };
    let free = candidates.iter().find(|ports| listeners.iter().zip(*ports).all(is_free));
    let ports = free.or(candidates.first()).with_context(|| format!("not enough ports for {nodes} nodes"))?;
    if current.as_ref() == Some(ports) {
        return Ok(());
    }
    if let (None, Some([old, ..]), [new, ..]) = (chosen, current.as_deref(), &ports[..]) {
        let kind = protocol.kind_name();
        let article = if protocol == Protocol::Amqp { "an" } else { "a" };
        output::eprint_line(format!(
            "note: {article} {kind} port from {old} on is in use; these ports now start at {new}"
        ));
    }

    for ((config, mut listener), port) in configs.iter_mut().zip(listeners).zip(ports) {
        listener.bind.set_port(*port);
        let advertised = listener.advertised.map(|address| join_host_and_port(address.host(), *port));
        listener.advertised = advertised.transpose().map_err(anyhow::Error::msg)?;
        match config.listeners.0.iter_mut().find(|old| old.protocol() == protocol) {
            Some(old) => *old = listener,
            None => config.listeners.0.push(listener),
        }
    }
    Ok(())
}

/// Returns the configs without the listeners whose ports can change.
pub(super) fn without_movable(configs: &[Config]) -> Vec<Config> {
    let mut configs = configs.to_vec();
    for config in &mut configs {
        config
            .listeners
            .0
            .retain(|it| !matches!(it.protocol(), Protocol::Rocketmq | Protocol::RocketmqGrpc | Protocol::Amqp));
    }
    configs
}

fn find(config: &Config, protocol: Protocol) -> Option<&Listener> {
    config.listeners.0.iter().find(|listener| listener.protocol() == protocol)
}

/// Returns a listener with the addresses and the admission rules of the node's native one.
fn like_native(config: &Config, protocol: Protocol) -> Option<Listener> {
    let native = find(config, Protocol::Native)?.clone();
    let Listener { kind, newer_protocol, .. } = Listener::with_protocol(protocol, native.bind);
    Some(Listener { kind, newer_protocol, name: None, superuser: false, ..native })
}

/// Formats a line for each of these protocols that the nodes serve, with the addresses as its clients take them. Each
/// line starts with a line break.
pub(super) fn format_addresses(nodes: &[ClusterNode]) -> String {
    let line = |protocol: Protocol, separator: &str, address: fn(&ClusterNode) -> &str| {
        let addresses: Vec<_> = nodes.iter().map(address).filter(|address| !address.is_empty()).collect();
        let scheme = if protocol == Protocol::Amqp { "amqp://" } else { "" };
        match addresses.is_empty() {
            true => String::new(),
            false => format!("\n{} {scheme}{}", protocol.kind_name(), addresses.join(separator)),
        }
    };
    [
        line(Protocol::Kafka, ",", |node| &node.kafka),
        line(Protocol::Rocketmq, ";", |node| &node.rocketmq),
        line(Protocol::RocketmqGrpc, ";", |node| &node.rocketmq_grpc),
        line(Protocol::Amqp, ",amqp://", |node| &node.amqp),
    ]
    .concat()
}
