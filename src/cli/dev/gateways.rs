//! The listeners of a `dev` cluster for Kafka's and RocketMQ's clients: their ports, and their lines in the banner.

use crate::{
    cli::ClusterNode,
    config::{Config, Listener, Protocol},
    limits,
};
use anyhow::Context as _;
use std::net::TcpListener;

/// Arguments of `dev` that choose the ports of these listeners.
#[derive(clap::Args, Default)]
pub(super) struct GatewayPorts {
    /// First Kafka port of a new cluster; each further node uses the next port [default: 9092, or 9192, 9292, … if that
    /// is in use; with --port, the port after each node's four]
    #[arg(long)]
    pub(super) kafka_port: Option<u16>,
    /// First RocketMQ name server port of a new cluster, like --kafka-port [default: 9876; with --port, each node's
    /// sixth port]
    #[arg(long)]
    pub(super) rocketmq_port: Option<u16>,
    /// First RocketMQ gRPC port of a new cluster, like --kafka-port [default: 8081; with --port, each node's seventh
    /// port]
    #[arg(long)]
    pub(super) rocketmq_grpc_port: Option<u16>,
}

impl GatewayPorts {
    /// Adds the listeners to the nodes of a new cluster. `cluster_port` is the value of `--port`.
    pub(super) fn add_listeners(&self, configs: &mut [Config], cluster_port: Option<u16>) -> anyhow::Result<()> {
        let nodes = u16::try_from(configs.len())?;
        let spaced = |first: u16, step: u16| -> Option<Vec<u16>> {
            (0..nodes).map(|node| first.checked_add(node * step)).collect()
        };

        for (protocol, chosen, offset, default) in [
            (Protocol::Kafka, self.kafka_port, 4, limits::PORT_KAFKA),
            (Protocol::Rocketmq, self.rocketmq_port, 5, limits::PORT_ROCKETMQ),
            (Protocol::RocketmqGrpc, self.rocketmq_grpc_port, 6, limits::PORT_ROCKETMQ_GRPC),
        ] {
            // An explicit port suggests a second cluster on this machine, so these ports derive from it.
            let derived = cluster_port.and_then(|port| spaced(port.checked_add(offset)?, limits::PORT_STEP));
            // If ports are taken, by Kafka or RocketMQ itself for example, the next free hundred is used.
            let defaults = (0..10).filter_map(|hundred| spaced(default + 100 * hundred, 1));
            let candidates: Vec<_> = match chosen {
                Some(first) => spaced(first, 1).into_iter().collect(),
                None => derived.into_iter().chain(defaults).collect(),
            };

            let free = candidates.iter().find(|ports| ports.iter().all(|port| is_free(*port, configs)));
            let ports = free.or(candidates.first()).with_context(|| format!("not enough ports for {nodes} nodes"))?;
            for (config, port) in configs.iter_mut().zip(ports) {
                config.listeners.0.push(Listener::with_protocol(protocol, ([127, 0, 0, 1], *port).into()));
            }
        }
        Ok(())
    }
}

fn is_free(port: u16, configs: &[Config]) -> bool {
    let mut listeners = configs.iter().flat_map(|config| &config.listeners.0);
    listeners.all(|listener| listener.bind.port() != port) && TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Formats a line for each of these protocols that the nodes serve, with the addresses as its clients take them. Each
/// line starts with a line break.
pub(super) fn format_addresses(nodes: &[ClusterNode]) -> String {
    let line = |protocol: Protocol, separator: &str, address: fn(&ClusterNode) -> &str| {
        let addresses: Vec<_> = nodes.iter().map(address).filter(|address| !address.is_empty()).collect();
        match addresses.is_empty() {
            true => String::new(),
            false => format!("\n{} {}", protocol.kind_name(), addresses.join(separator)),
        }
    };
    [
        line(Protocol::Kafka, ",", |node| &node.kafka),
        line(Protocol::Rocketmq, ";", |node| &node.rocketmq),
        line(Protocol::RocketmqGrpc, ";", |node| &node.rocketmq_grpc),
    ]
    .concat()
}
