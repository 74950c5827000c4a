//! `highwater config node`: derives the config of a node from that of another node of its cluster.

use anyhow::{Context as _, anyhow, bail};
use highwater_broker::config::{Address, Config};
use highwater_protocol::{limits, types::NodeId};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

/// Arguments of `config node`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Config file of another node of the cluster
    #[arg(long, value_name = "FILE")]
    pub(super) from: PathBuf,
    /// Id of the node; never reuse the id of another or a removed node
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..i64::from(limits::NODE_ID_END)))]
    node: u32,
    /// Host name or IP address of the node's machine [default: the same machine, with ports ten higher for each id]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Rack or zone of the node
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
}

/// Returns `template` with the id, paths and addresses of the node that `args` describe.
pub(super) fn derive(template: &Config, args: &Args) -> anyhow::Result<Config> {
    let id = NodeId(args.node);
    let from = args.from.display();
    if id == template.node.id {
        bail!("{from} is the config of node {id}; choose another --node");
    }

    let mut config = template.clone();
    config.node.id = id;
    config.node.rack = args.rack.clone().unwrap_or_default();
    config.tls.certificate.set_file_name(format!("node-{id}.pem"));
    config.tls.key.set_file_name(format!("node-{id}.key"));
    if args.host.is_none() || config.node.data_dir.ends_with(format!("node-{}", template.node.id)) {
        config.node.data_dir.set_file_name(format!("node-{id}"));
    }

    let (peer, control) = template.advertised_to_peers();
    let change = match (&args.host, peer.is_loopback()) {
        (Some(host), false) => Change::Host(host),
        (None, true) => Change::Ports((i64::from(id.0) - i64::from(template.node.id.0)) * i64::from(limits::PORT_STEP)),
        (Some(_), true) => {
            bail!("the nodes of {from} listen on loopback, which other machines cannot reach; omit --host")
        }
        (None, false) => bail!("the nodes of {from} run on separate machines; add --host with this node's name"),
    };

    let is_seed = config.cluster.seeds.iter().any(|seed| seed.id == id);
    let node = &mut config.node;
    for (bind, advertised, address) in [
        (&mut node.peer_bind, &mut node.peer_advertised, peer),
        (&mut node.control_bind, &mut node.control_advertised, control),
    ] {
        *bind = change.bind(*bind)?;
        let address = change.advertised(&address)?;
        *advertised = (!is_seed && address != Address::from(*bind)).then_some(address);
    }
    for listener in &mut config.listeners.0 {
        let advertised = change.advertised(&listener.advertised())?;
        listener.bind = change.bind(listener.bind)?;
        listener.advertised = (advertised != Address::from(listener.bind)).then_some(advertised);
    }

    match config.problems().first() {
        Some(problem) => bail!("cannot derive a valid config from {from}: {problem}"),
        None => Ok(config),
    }
}

/// How the node's addresses differ from the template's.
enum Change<'a> {
    /// The node runs on this other machine, with the same ports.
    Host(&'a str),
    /// The node runs on the same machine, with ports that are higher by this number.
    Ports(i64),
}

impl Change<'_> {
    fn bind(&self, bind: SocketAddr) -> anyhow::Result<SocketAddr> {
        let ip = match self {
            Self::Host(host) if !bind.ip().is_loopback() && !bind.ip().is_unspecified() => {
                let wildcard: IpAddr =
                    if bind.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
                host.parse().unwrap_or(wildcard)
            }
            _ => bind.ip(),
        };
        Ok(SocketAddr::new(ip, self.port(bind.port())?))
    }

    fn advertised(&self, address: &Address) -> anyhow::Result<Address> {
        let host = match self {
            Self::Host(host) if !address.is_loopback() && !address.is_wildcard() => *host,
            _ => address.host(),
        };
        super::join_host_and_port(host, self.port(address.port())?)
            .map_err(|_| anyhow!("invalid --host {host:?}; use a host name or an IP address, without a port"))
    }

    fn port(&self, port: u16) -> anyhow::Result<u16> {
        let Self::Ports(shift) = self else { return Ok(port) };
        let shifted = u16::try_from(i64::from(port) + shift).ok().filter(|port| *port > 0);
        shifted.context("the ports for this node id are out of range; choose a smaller id")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derive_node(template: &Config, node: u32, host: Option<&str>) -> anyhow::Result<Config> {
        derive(template, &Args { from: "x.toml".into(), node, host: host.map(str::to_owned), rack: None })
    }

    #[test]
    fn config_for_a_node_on_the_same_machine_gets_its_own_ports_and_paths() {
        assert_eq!(derive_node(&Config::local(3, 3), 2, None).unwrap(), Config::local(2, 3));

        let joining = Config { cluster: Config::local(1, 1).cluster, ..Config::local(4, 4) };
        assert_eq!(derive_node(&Config::local(1, 1), 4, None).unwrap(), joining);
    }

    #[test]
    fn config_for_a_node_on_another_machine_advertises_its_host() {
        let mut template = Config::parse(include_str!("../../../config/broker-1.toml"), "broker-1.toml").unwrap();
        template.node.peer_bind = "192.0.2.1:7421".parse().unwrap();

        for (host, bind, advertised) in [("four", "0.0.0.0:7421", "four"), ("fd00::4", "[fd00::4]:7421", "[fd00::4]")] {
            let config = derive_node(&template, 4, Some(host)).unwrap();
            assert_eq!(config.node.peer_bind.to_string(), bind);
            assert_eq!(config.advertised_to_peers().0.to_string(), format!("{advertised}:7421"));
            assert_eq!(config.listeners.0[0].advertised().to_string(), format!("{advertised}:7420"));
            assert_eq!((&config.cluster, &config.node.data_dir), (&template.cluster, &template.node.data_dir));
        }

        for (node, host) in [(1, Some("one")), (4, None), (4, Some("four:1")), (4, Some("0.0.0.0"))] {
            assert!(derive_node(&template, node, host).is_err(), "{node} {host:?}");
        }
        assert!(derive_node(&Config::local(1, 1), 2, Some("two")).is_err());
        assert!(derive_node(&Config::local(1, 1), 9_000, None).is_err());
    }
}
