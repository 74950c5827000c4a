//! The options that make a `dev` cluster reachable from other machines or from outside its container. They change only
//! the listeners for clients: the nodes always reach each other on loopback.

use crate::{config::join_host_and_port, output};
use anyhow::{anyhow, bail};
use highwater_broker::config::{Address, Config, Listener, Protocol};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The addresses of the nodes' listeners. An existing cluster keeps its own unless an option is given.
#[derive(Default, clap::Args)]
pub(super) struct Exposure {
    /// IP address on which the nodes accept clients, without authentication; use 0.0.0.0 in a container [default:
    /// 127.0.0.1, or as at the last start]
    #[arg(long, value_name = "IP")]
    pub(super) bind: Option<IpAddr>,
    /// Host name or IP address by which clients reach the nodes [default: the address of --bind, or loopback if that is
    /// a wildcard]
    #[arg(long, value_name = "HOST")]
    pub(super) advertise: Option<String>,
}

impl Exposure {
    /// Applies the options to all listeners.
    pub(super) fn apply(&self, configs: &mut [Config]) -> anyhow::Result<()> {
        if self.bind.is_none() && self.advertise.is_none() {
            return Ok(());
        }

        let mut listeners = configs.iter_mut().flat_map(|config| &mut config.listeners.0);
        listeners.try_for_each(|listener| self.apply_to(listener))
    }

    fn apply_to(&self, listener: &mut Listener) -> anyhow::Result<()> {
        listener.bind.set_ip(self.bind.unwrap_or(listener.bind.ip()));
        let port = listener.bind.port();

        // The supervisor polls the HTTP listener, so its address must work on this machine.
        let advertised = match self.advertise.as_deref().filter(|_| listener.protocol() != Protocol::Http) {
            Some(host) => parse_advertised(host, port)?,
            None => SocketAddr::new(local_address(listener.bind.ip()), port).into(),
        };

        let is_local = listener.bind.ip().is_loopback() && advertised.is_loopback();
        listener.anonymous = !is_local && !listener.client_certificates && !listener.require_login;
        listener.advertised = (advertised != Address::from(listener.bind)).then_some(advertised);
        Ok(())
    }
}

fn parse_advertised(host: &str, port: u16) -> anyhow::Result<Address> {
    let address = join_host_and_port(host, port)
        .map_err(|_| anyhow!("invalid --advertise {host:?}; use a host name or an IP address, without a port"))?;
    if address.is_wildcard() {
        bail!("--advertise {host} is a wildcard address, which nobody can connect to; pass it to --bind instead");
    }
    Ok(address)
}

/// Returns the address at which this machine reaches a socket that is bound to `bind`.
fn local_address(bind: IpAddr) -> IpAddr {
    match bind {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

/// Prints a warning if clients on the network can use the cluster without authentication.
pub(super) fn warn_if_exposed(configs: &[Config]) {
    let mut listeners = configs.iter().flat_map(|config| &config.listeners.0);
    if let Some(open) = listeners.find(|listener| listener.anonymous && !listener.bind.ip().is_loopback()) {
        output::eprint_line(format!(
            "warning: the cluster accepts all clients on {} without authentication; --bind 127.0.0.1 limits it to this \
             machine",
            open.bind.ip()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exposed(bind: &str, advertise: Option<&str>) -> anyhow::Result<Config> {
        let mut configs = [Config::local(1, 1)];
        Exposure { bind: Some(bind.parse()?), advertise: advertise.map(str::to_owned) }.apply(&mut configs)?;
        let [config] = configs;
        Ok(config)
    }

    #[test]
    fn bind_and_advertise_options_give_valid_configs_whose_peer_ports_stay_on_loopback() {
        for (bind, advertise, expected) in [
            ("0.0.0.0", None, ["127.0.0.1:7420", "127.0.0.1:7423"]),
            ("0.0.0.0", Some("broker"), ["broker:7420", "127.0.0.1:7423"]),
            ("::", Some("fd00::1"), ["[fd00::1]:7420", "[::1]:7423"]),
            ("10.0.0.1", None, ["10.0.0.1:7420", "10.0.0.1:7423"]),
        ] {
            let config = exposed(bind, advertise).unwrap();
            let advertised: Vec<_> = config.listeners.0.iter().map(|it| it.advertised().to_string()).collect();
            assert_eq!(advertised, expected);
            assert_eq!(config.problems(), Vec::<String>::new());
            assert_eq!(config.node, Config::local(1, 1).node);
        }
        assert_eq!(exposed("127.0.0.1", None).unwrap(), Config::local(1, 1));
    }

    #[test]
    fn advertise_option_rejects_a_wildcard_or_a_port() {
        for host in ["0.0.0.0", "::", "broker:9092"] {
            assert!(exposed("0.0.0.0", Some(host)).is_err(), "{host}");
        }
    }
}
