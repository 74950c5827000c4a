//! QUIC and TLS for simulated nodes and clients: certificates that are a function of the seed, and dialling from a
//! simulated host.

use highwater_client::QuicDialer;
use highwater_protocol::{
    tls::{self, Authority, Pem, Roots},
    types::NodeId,
    wire::quic::allow_large_packets,
};
use highwater_raft::env::{Datagrams, Env};
use quinn::EndpointConfig;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// Validity of the certificates in days: long enough that no simulated clock jump expires them.
const VALIDITY_DAYS: u32 = 100 * 365;

/// The certificates of a simulated cluster.
pub struct Certificates {
    ca: String,
    roots: Roots,
    nodes: Vec<(NodeId, Pem)>,
}

impl Certificates {
    /// Issues certificates for nodes at these addresses; the same seed gives the same ones.
    ///
    /// # Panics
    /// When `cluster` is not a valid cluster name.
    pub fn new(cluster: &str, seed: u64, nodes: impl IntoIterator<Item = (NodeId, IpAddr)>) -> Self {
        let authority = Authority::seeded(cluster, VALIDITY_DAYS, seed).expect("invalid cluster name");
        let ca = authority.certificate_pem().to_owned();
        let issue = |(node, address): (NodeId, IpAddr)| {
            let issued = authority
                .issue_node(node, &[address.to_string()], VALIDITY_DAYS)
                .expect("an IP address should be a valid host");
            (node, Pem { ca: ca.clone(), certificate: issued.certificate_pem, key: issued.key_pem })
        };
        let nodes = nodes.into_iter().map(issue).collect();
        Self { roots: authority.roots().expect("the generated CA certificate should parse"), ca, nodes }
    }

    /// Returns a node's certificate, key and CA.
    ///
    /// # Panics
    /// If no certificate was issued for the node.
    pub fn of(&self, node: NodeId) -> Pem {
        let found = self.nodes.iter().find(|(id, _)| *id == node);
        found.map(|(_, pem)| pem.clone()).unwrap_or_else(|| panic!("no certificate was issued for node {node}"))
    }

    /// The CA's certificate.
    pub fn ca(&self) -> &str {
        &self.ca
    }

    /// Creates a dialer for a client on a simulated host. The dialer's tasks run in `env`, and its only socket is bound
    /// on `host` at `address`.
    ///
    /// # Panics
    /// If `address` is not an address of `host`.
    pub fn dialer(&self, env: &Env, host: &dyn Datagrams, address: IpAddr) -> Arc<QuicDialer> {
        let socket =
            host.bind(SocketAddr::new(address, 0)).expect("failed to bind to the address on the simulated host");
        let mut config = EndpointConfig::default();
        allow_large_packets(&mut config);
        let socket = highwater_raft::env::Socket::Simulated(socket);
        let endpoint = env.endpoint(config, None, socket).expect("any runtime should accept a simulated socket");
        let tls = tls::client_config(&self.roots, None).expect("the generated CA should be valid");
        let dialer = QuicDialer::over(endpoint, tls, |config| env.seed_connection_ids(config));
        Arc::new(dialer.expect("the crypto provider should support QUIC"))
    }
}
