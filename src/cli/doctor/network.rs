//! Checks of this node's ports, and of the paths to the seeds.
//!
//! A probe is a TLS handshake with the node's certificate. It ends before the first message, so the other side never
//! takes it for the node.

use super::{Check, Finding, Status};
use futures_util::future::{join_all, select_ok};
use highwater_broker::config::{Address, Config};
use highwater_protocol::{types::NodeId, wire::quic};
use highwater_raft::transport::tls::{Credentials, dns_name};
use quinn::{ConnectionError, Endpoint, EndpointConfig, TokioRuntime, crypto::rustls::QuicClientConfig};
use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    sync::Arc,
    time::Duration,
};
use tokio::time::timeout;

/// Timeout of a name's lookup, and of a handshake. It leaves time to resend a lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the other side to learn that a probe has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Why a probe failed.
enum ProbeError {
    Unresolved,
    NoResponse,
    /// The address responds, but not as the expected node.
    Handshake(String),
}

pub(super) fn is_peer_port_in_use(config: &Config) -> bool {
    UdpSocket::bind(config.node.peer_bind).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// `members` are the cluster's nodes, if known: seeds that have been removed are not probed.
pub(super) async fn check(
    config: &Config,
    credentials: Option<&Credentials>,
    is_running: bool,
    members: Option<&[NodeId]>,
) -> Vec<Finding> {
    let mut findings: Vec<_> = (!is_running).then(|| free_ports(config)).into_iter().collect();
    let Some(credentials) = credentials else {
        let check = Check::new("other nodes", "reachable");
        findings.push(check.result(Status::Skipped, "not probed", "fix the node's certificate first"));
        return findings;
    };

    let (peer, control) = config.advertised_to_peers();
    let own = is_running.then_some((config.node.id, &peer, &control));
    let is_other_member = |id: &NodeId| *id != config.node.id && members.is_none_or(|members| members.contains(id));
    let seeds = config.cluster.seeds.iter().filter(|seed| is_other_member(&seed.id));
    let nodes = own.into_iter().chain(seeds.map(|seed| (seed.id, &seed.peer, &seed.control)));
    let ports = nodes.flat_map(|(node, peer, control)| [(node, "peer", peer), (node, "control", control)]);

    // Before the cluster's first start, the other seeds need not be running.
    let silent = if is_running || members.is_some() { Status::Failed } else { Status::Warning };
    let probes = ports.map(|(node, port, address)| async move {
        let check = Check::new(format!("node {node} {port} port"), format!("{address} responds"));
        match probe(credentials, &dns_name(&config.cluster.name, node.into()), address).await {
            Ok(()) => check.passed("responds"),
            Err(ProbeError::Unresolved) => {
                check.result(silent, "unknown host", format!("add {} to DNS or /etc/hosts", address.host()))
            }
            Err(ProbeError::NoResponse) => check.result(
                silent,
                "no response",
                format!("start node {node}, and allow UDP to port {} in all firewalls", address.port()),
            ),
            Err(ProbeError::Handshake(error)) => check.result(
                Status::Failed,
                "TLS handshake failed",
                format!("check that {address} is node {node}, with a certificate of the same CA ({error})"),
            ),
        }
    });
    findings.extend(join_all(probes).await);
    findings
}

/// Checks that no seed can found a second cluster by itself. `members` are the cluster's nodes, if known.
pub(super) fn seeds(config: &Config, members: Option<&[NodeId]>) -> Option<Finding> {
    let warning = crate::config::sole_seed_warning(config, members.is_some_and(|members| members.len() > 1))?;
    Some(Check::new("seeds", "3 in a cluster of several nodes").result(Status::Warning, "1", warning))
}

/// Checks that the node can bind all of its addresses.
fn free_ports(config: &Config) -> Finding {
    let problem = highwater_node::preflight::check_ports(config).err().map(|error| error.to_string());

    // A node starts without these.
    let mut native = config.listeners.0.iter().filter(|listener| listener.protocol().uses_udp() && listener.tcp);
    let native_tcp_problem =
        native.find_map(|it| Some(format!("{}/TCP: {}", it.bind, TcpListener::bind(it.bind).err()?)));

    let check = Check::new("ports", "free");
    match (problem, native_tcp_problem) {
        (None, None) => check.passed("free"),
        (None, Some(problem)) => {
            check.result(Status::Warning, problem, "free the port for native clients without UDP, or set tcp = false")
        }
        (Some(problem), _) => {
            check.result(Status::Failed, problem, "bind an address of this machine, with a port that is not in use")
        }
    }
}

/// Connects to `address`, and verifies that its certificate is for `name`.
async fn probe(credentials: &Credentials, name: &str, address: &Address) -> Result<(), ProbeError> {
    let resolved = timeout(PROBE_TIMEOUT, tokio::net::lookup_host(address.to_string())).await;
    let remotes = resolved.ok().and_then(Result::ok).into_iter().flatten();
    let attempts: Vec<_> = remotes.map(|remote| Box::pin(handshake(credentials, name, remote))).collect();
    if attempts.is_empty() {
        return Err(ProbeError::Unresolved);
    }

    let connected = timeout(PROBE_TIMEOUT, select_ok(attempts)).await;
    connected.map_or(Err(ProbeError::NoResponse), |result| result.map(drop))
}

async fn handshake(credentials: &Credentials, name: &str, remote: SocketAddr) -> Result<(), ProbeError> {
    let failed = |error: &dyn std::fmt::Display| ProbeError::Handshake(error.to_string());
    let local: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut config = EndpointConfig::default();
    quic::allow_large_packets(&mut config);
    let endpoint = UdpSocket::bind((local, 0))
        .and_then(|socket| Endpoint::new(config, None, socket, Arc::new(TokioRuntime)))
        .map_err(|_| ProbeError::NoResponse)?;

    let tls = QuicClientConfig::try_from(credentials.client.clone()).map_err(|error| failed(&error))?;
    let connecting = endpoint.connect_with(quinn::ClientConfig::new(Arc::new(tls)), remote, name);
    match connecting.map_err(|error| failed(&error))?.await {
        Ok(connection) => connection.close(0_u32.into(), b""),
        Err(ConnectionError::TimedOut) => return Err(ProbeError::NoResponse),
        Err(error) => return Err(failed(&error)),
    }
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::certificates::{load_credentials, tests::certified_config};
    use highwater_broker::config::{Listener, ListenerKind};
    use highwater_raft::env::Env;
    use quinn::crypto::rustls::QuicServerConfig;

    const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// Accepts handshakes with the certificate of `config`; returns the address.
    fn start_peer(config: &Config) -> Address {
        let tls = QuicServerConfig::try_from(load_credentials(config, &Env::real()).unwrap().server).unwrap();
        let endpoint = Endpoint::server(quinn::ServerConfig::with_crypto(Arc::new(tls)), ANY_PORT).unwrap();
        let address = endpoint.local_addr().unwrap().into();
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                if let Ok(connection) = incoming.await {
                    connection.closed().await;
                }
            }
        });
        address
    }

    /// Returns the config of node 1, with ports that are always free, and node 2 at these addresses as the only seed.
    fn config_with_seed(directory: &std::path::Path, peer: Address, control: Address) -> Config {
        let mut config = certified_config(directory, 1);
        config.listeners.0.clear();
        (config.node.peer_bind, config.node.control_bind) = (ANY_PORT, ANY_PORT);
        config.cluster.seeds = vec![highwater_broker::config::Seed { id: NodeId(2), peer, control }];
        config
    }

    async fn statuses(config: &Config, members: Option<&[NodeId]>) -> Vec<Status> {
        let credentials = load_credentials(config, &Env::real()).unwrap();
        check(config, Some(&credentials), false, members).await.iter().map(|finding| finding.status).collect()
    }

    #[tokio::test]
    async fn doctor_reports_a_seed_address_that_belongs_to_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let [second, third] = [2, 3].map(|id| start_peer(&certified_config(dir.path(), id)));
        let config = config_with_seed(dir.path(), second, third);
        assert_eq!(statuses(&config, None).await, [Status::Ok, Status::Ok, Status::Failed]);
    }

    #[tokio::test(start_paused = true)]
    async fn doctor_fails_for_a_silent_seed_only_if_it_is_a_member_of_a_running_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let silent = UdpSocket::bind(ANY_PORT).unwrap();
        let address: Address = silent.local_addr().unwrap().into();
        let config = config_with_seed(dir.path(), address.clone(), address);

        assert_eq!(statuses(&config, None).await, [Status::Ok, Status::Warning, Status::Warning]);
        assert_eq!(statuses(&config, Some(&[NodeId(2)])).await, [Status::Ok, Status::Failed, Status::Failed]);
        assert_eq!(statuses(&config, Some(&[NodeId(3)])).await, [Status::Ok]);
    }

    #[test]
    fn doctor_reports_a_port_that_another_process_uses() {
        let taken = UdpSocket::bind(ANY_PORT).unwrap();
        let mut config = Config::default();
        (config.node.peer_bind, config.node.control_bind) = (ANY_PORT, taken.local_addr().unwrap());
        assert_eq!((is_peer_port_in_use(&config), free_ports(&config).status), (false, Status::Failed));
    }

    #[test]
    fn doctor_warns_if_native_clients_could_not_use_tcp() {
        // The same port number must be free for UDP.
        let mut sockets = std::iter::repeat_with(|| TcpListener::bind(ANY_PORT).unwrap());
        let taken = sockets.find(|socket| UdpSocket::bind(socket.local_addr().unwrap()).is_ok()).unwrap();
        let mut config = Config::default();
        (config.node.peer_bind, config.node.control_bind) = (ANY_PORT, ANY_PORT);
        config.listeners.0 = vec![Listener::new(ListenerKind::Native, taken.local_addr().unwrap())];
        assert_eq!(free_ports(&config).status, Status::Warning);

        config.listeners.0[0].tcp = false;
        assert_eq!(free_ports(&config).status, Status::Ok);
    }
}
