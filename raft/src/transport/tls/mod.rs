//! A node's TLS identity: the cluster's CA, the node's certificate, and the rustls configs made of them.
//!
//! A certificate names its node twice: as URI `highwater://<cluster>/node/<id>`, which says who the peer is, and as DNS
//! name `node-<id>.<cluster>.highwater`, which is dialled (a URI alone never passes the check of a server's name). A CA
//! with name constraints must permit both: DNS names below `highwater`, and no constraint on URIs, which webpki rejects
//! altogether.
//!
//! **Invariant:** TLS 1.3, mutual, one crypto provider given explicitly; no resumption and no 0-RTT, since both skip
//! the checks here.
//! **Invariant:** a certificate that passes verification belongs to this cluster and identifies exactly one node.
//! This module does not create certificates.

mod verify;

pub use verify::{NotTrusted, extract_reason};

#[doc(hidden)]
pub use crate::released::tls::*;

use crate::{NodeId, env::Env};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier},
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
    time_provider::TimeProvider,
    version::TLS13,
};
use std::{fmt, sync::Arc, time::Duration};

/// The ALPN id of the protocol between nodes.
pub const ALPN: &[u8] = b"highwater-peer/1";

/// Maximum length of a cluster's name, in bytes.
pub const CLUSTER_NAME_BYTES_MAX: usize = 40;

/// A node's certificate, key and trusted CAs, as PEM.
#[derive(Clone)]
pub struct NodeIdentity {
    /// The cluster's name: lower-case letters, digits and inner hyphens, at most [`CLUSTER_NAME_BYTES_MAX`] bytes.
    pub cluster_name: String,
    /// The node that the certificate is for.
    pub node: NodeId,
    /// The CA (or several) that signed the certificates of all nodes. Revocation lists in the same PEM are enforced.
    pub ca_pem: Vec<u8>,
    /// The node's certificate, then intermediates if there are any.
    pub cert_pem: Vec<u8>,
    /// The certificate's private key.
    pub key_pem: Vec<u8>,
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", uri_name(&self.cluster_name, self.node))
    }
}

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The cluster's name cannot be used as a label of a certificate's DNS name.
    #[error(
        "invalid cluster name {name:?}: expected 1 to {CLUSTER_NAME_BYTES_MAX} lower-case letters, digits or inner \
         hyphens"
    )]
    ClusterName {
        /// The configured name.
        name: String,
    },
    /// A PEM file does not hold the expected content.
    #[error("failed to parse {what} as PEM: {why}")]
    Pem {
        /// The content that was expected, such as "private key".
        what: &'static str,
        /// The parser's error.
        why: String,
    },
    /// Certificate and private key do not belong together.
    #[error("certificate and private key do not match: {0}")]
    Key(rustls::Error),
    /// The node's own certificate would be rejected by its peers.
    #[error("peers will reject this node's own certificate: {0}")]
    Own(NotTrusted),
    /// The TLS crypto provider lacks something that QUIC needs.
    #[error("failed to configure TLS: {0}")]
    Tls(String),
}

/// The client and server TLS configs of a node.
#[derive(Clone)]
pub struct Credentials {
    /// TLS config for dialling; the name to dial is [`dns_name`].
    pub client: Arc<ClientConfig>,
    /// TLS config for accepting.
    pub server: Arc<ServerConfig>,
}

impl NodeIdentity {
    /// Validates the identity, including the node's own certificate, and builds the TLS configs. Uses `env`'s clock.
    pub fn credentials(&self, env: &Env) -> Result<Credentials, IdentityError> {
        if !is_cluster_name(&self.cluster_name) {
            return Err(IdentityError::ClusterName { name: self.cluster_name.clone() });
        }

        let chain = parse_certificates("node certificate", &self.cert_pem)?;

        let parse_key =
            || PrivateKeyDer::from_pem_slice(&self.key_pem).map_err(|error| pem_error("private key", &error));

        let provider = Arc::new(highwater_quic::crypto_provider());
        let tls_error = |error: &dyn fmt::Display| IdentityError::Tls(error.to_string());
        let (server_verifier, client_verifier) = self.verifiers()?;
        let clock = Arc::new(WallClock(env.clone()));
        server_verifier.check(&chain[0], &chain[1..], self.node, clock.now()).map_err(IdentityError::Own)?;

        let mut client = ClientConfig::builder_with_details(provider.clone(), clock.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| tls_error(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(server_verifier))
            .with_client_auth_cert(chain.clone(), parse_key()?)
            .map_err(IdentityError::Key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        client.resumption = Resumption::disabled();
        client.enable_early_data = false;

        let mut server = ServerConfig::builder_with_details(provider, clock)
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| tls_error(&error))?
            .with_client_cert_verifier(Arc::new(client_verifier))
            .with_single_cert(chain, parse_key()?)
            .map_err(IdentityError::Key)?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.max_early_data_size = 0;

        Ok(Credentials { client: Arc::new(client), server: Arc::new(server) })
    }

    /// Checks that other nodes accept this identity when it connects to them. A single node starts without that.
    pub fn check_as_client(&self, env: &Env) -> Result<(), IdentityError> {
        let (chain, check) = (parse_certificates("node certificate", &self.cert_pem)?, self.peer_check(env)?);
        let verified = check.verifier.inner.verify_client_cert(&chain[0], &chain[1..], check.clock.now());
        verified
            .map(drop)
            .map_err(|error| IdentityError::Tls(format!("other nodes would reject it as a client: {error}")))
    }

    /// Returns the check of the peers that are connected when this identity replaces another.
    pub(crate) fn peer_check(&self, env: &Env) -> Result<PeerCheck, IdentityError> {
        Ok(PeerCheck { verifier: self.verifiers()?.1, clock: WallClock(env.clone()) })
    }

    fn verifiers(&self) -> Result<(verify::ServerVerifier, verify::ClientVerifier), IdentityError> {
        let mut roots = RootCertStore::empty();
        for ca in parse_certificates("CA certificate", &self.ca_pem)? {
            roots.add(ca).map_err(|error| pem_error("CA certificate", &error))?;
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(highwater_quic::crypto_provider());
        let tls_error = |error: &dyn fmt::Display| IdentityError::Tls(error.to_string());

        let revoked = CertificateRevocationListDer::pem_slice_iter(&self.ca_pem).collect::<Result<Vec<_>, _>>();
        let revoked = revoked.map_err(|error| pem_error("revocation list", &error))?;
        // A revocation list covers only its own CA, so certificates of a CA without a list are allowed.
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(revoked.clone())
            .allow_unknown_revocation_status()
            .build()
            .map_err(|error| tls_error(&error))?;
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(revoked)
            .allow_unknown_revocation_status()
            .build()
            .map_err(|error| tls_error(&error))?;

        let server_verifier = verify::ServerVerifier { inner: server_verifier, cluster: self.cluster_name.clone() };
        let client_verifier = verify::ClientVerifier { inner: client_verifier, cluster: self.cluster_name.clone() };
        Ok((server_verifier, client_verifier))
    }
}

/// Finds the connected peers whose certificates have been revoked.
pub(crate) struct PeerCheck {
    verifier: verify::ClientVerifier,
    clock: WallClock,
}

impl PeerCheck {
    /// Whether a revocation list names this chain. Other faults leave a connection open: the CA may be changing.
    pub(crate) fn is_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((certificate, intermediates)) = chain.split_first() else { return false };
        let verified = self.verifier.inner.verify_client_cert(certificate, intermediates, self.clock.now());
        matches!(verified, Err(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked)))
    }
}

/// Checks that a name is a valid cluster name, which must be usable as a DNS label in certificates.
pub fn is_cluster_name(name: &str) -> bool {
    let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    (1..=CLUSTER_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// Returns the DNS name in a node's certificate, which peers dial.
pub fn dns_name(cluster: &str, node: NodeId) -> String {
    format!("node-{node}.{cluster}.highwater")
}

/// Returns the URI name in a node's certificate, which identifies the node.
pub fn uri_name(cluster: &str, node: NodeId) -> String {
    format!("highwater://{cluster}/node/{node}")
}

/// Returns the cluster and node from a certificate's first `highwater://` URI name.
pub fn node_in_certificate(certificate: &CertificateDer<'_>) -> Option<(String, NodeId)> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_uri_names().find_map(|uri| {
        let (cluster, node) = uri.strip_prefix("highwater://")?.split_once("/node/")?;
        Some((cluster.to_owned(), NodeId(node.parse().ok()?)))
    })
}

fn parse_certificates(kind: &'static str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>().map_err(|error| pem_error(kind, &error))?;
    if certificates.is_empty() { Err(pem_error(kind, &"no certificate found")) } else { Ok(certificates) }
}

fn pem_error(kind: &'static str, reason: &dyn fmt::Display) -> IdentityError {
    IdentityError::Pem { what: kind, why: reason.to_string() }
}

/// The wall clock against which the validity periods of certificates are checked.
struct WallClock(Env);

impl WallClock {
    fn now(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_millis(self.0.now_ms()))
    }
}

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

#[cfg(test)]
pub(crate) mod tests;
