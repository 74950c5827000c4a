//! Certificates: the identities of nodes and clients, and the CAs that they trust.
//!
//! ```text
//!  ca.pem, ca.key ── signs ──┬─ node-<id>.pem, .key    URI  highwater://<cluster>/node/<id>
//!                            │                          DNS  node-<id>.<cluster>.highwater, localhost, given hosts
//!                            └─ client-<name>.pem, .key  URI  highwater://<cluster>/client/<name>
//! ```
//!
//! Nodes check each other's URI and connect under the first DNS name. Clients connect to a host name or address, and
//! check that the certificate has it. A *gateway* is a node's listener for clients; *native* is Highwater's own
//! protocol.
//!
//! **Invariants**
//! - TLS 1.3 only, except that TCP listeners also accept TLS 1.2.
//! - Only `ring`; no resumption (it would skip the check of certificates), no early data.
//! - A private key's file is readable by its owner alone, from its first byte.
//! - A CA is never overwritten: all certificates that it signed would be worthless.
//!
//! Not here: the checks between nodes (`highwater-raft`), and authorization (`auth`).

#[cfg(feature = "node")]
mod clients;
mod error;
#[cfg(feature = "node")]
mod file_watcher;
#[cfg(feature = "node")]
mod make;
#[doc(hidden)]
pub mod pem;
#[cfg(all(test, feature = "node"))]
mod tests;
#[cfg(feature = "node")]
mod users;

#[cfg(feature = "node")]
#[doc(hidden)]
pub use clients::{Certificate, ClientVerifier, tcp_listener_config};
#[cfg(feature = "node")]
pub use clients::{Clients, Revoked, listener_config, name_in};
pub use error::TlsError;
#[cfg(feature = "node")]
#[doc(hidden)]
pub use file_watcher::FileWatcher;
#[cfg(feature = "node")]
pub use make::{Authority, CLIENT_FOR_DAYS_DEFAULT, FOR_DAYS_DEFAULT, Issued, Names};
#[cfg(feature = "node")]
#[doc(hidden)]
pub use {
    make::keep_replaced_certificate,
    users::{UserPattern, common_name_in},
};

use crate::limits;
use ring::hmac;
use rustls::{
    ClientConfig, InconsistentKeys, RootCertStore, ServerConfig, SupportedProtocolVersion,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use std::{path::Path, sync::Arc};

/// The native protocol's ALPN id; the number is its major version.
pub const ALPN_NATIVE: &[u8] = b"highwater/1";

/// Whether a gateway asks its clients for certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// The gateway does not ask clients for certificates.
    Ignored,
    /// The gateway rejects clients without a certificate that the cluster's CA signed.
    Required,
}

/// A node's CA, certificate and key, as PEM texts instead of files.
#[derive(Clone)]
pub struct Pem {
    /// The CA's certificate.
    pub ca: String,
    /// The node's certificate.
    pub certificate: String,
    /// The node's private key.
    pub key: String,
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pem(…)")
    }
}

/// A certificate chain and its private key.
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Reads a certificate chain and its private key from PEM files.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let [certificate_name, key_name] = [certificate, key].map(|path| path.display().to_string());
        let identity = Self::parse(&read_file(certificate)?, &certificate_name, &read_file(key)?, &key_name)?;
        identity.check_key(&certificate_name, &key_name).map(|()| identity)
    }

    /// Parses a certificate chain and its private key from PEM texts.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, TlsError> {
        Self::parse(certificate.as_bytes(), "the certificate", key.as_bytes(), "the private key")
    }

    fn parse(certificate: &[u8], certificate_name: &str, key_pem: &[u8], key_name: &str) -> Result<Self, TlsError> {
        let invalid_key = |why: String| TlsError::Pem { file: key_name.into(), what: "private key", why };
        let key = PrivateKeyDer::from_pem_slice(&pem::plain(key_pem));
        let key = key.map_err(|error| invalid_key(pem::describe_problem(key_pem, &error)))?;
        Ok(Self { chain: parse_certificates(certificate, certificate_name)?, key })
    }

    /// Finds now what would fail later, when the names of the files are no longer known.
    fn check_key(&self, certificate_name: &str, key_name: &str) -> Result<(), TlsError> {
        let invalid_key = |why: String| TlsError::Pem { file: key_name.into(), what: "private key", why };
        let signer = provider().key_provider.load_private_key(self.key.clone_key()).map_err(|_| {
            invalid_key("unsupported key; use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits".into())
        })?;
        match CertifiedKey::new(self.chain.clone(), signer).keys_match() {
            Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(()),
            Err(rustls::Error::InconsistentKeys(_)) => Err(invalid_key(format!(
                "it does not belong to the first certificate in {certificate_name}, which must be the key's own"
            ))),
            Err(error) => {
                Err(TlsError::Pem { file: certificate_name.into(), what: "certificate", why: error.to_string() })
            }
        }
    }

    /// Derives a key for a purpose other than TLS: the same after each restart, and known to nobody without the private
    /// key.
    pub fn derived_key(&self, purpose: &str) -> hmac::Key {
        let root_key = hmac::Key::new(hmac::HMAC_SHA256, self.key.secret_der());
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&root_key, purpose.as_bytes()).as_ref())
    }
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key() }
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({} certificates)", self.chain.len())
    }
}

/// The trusted CAs. Clones share one store.
#[derive(Clone, Debug)]
pub struct Roots(Arc<RootCertStore>);

impl Roots {
    /// Reads a PEM file of one or more CA certificates.
    pub fn read(ca: &Path) -> Result<Self, TlsError> {
        Self::parse(&read_file(ca)?, &ca.display().to_string())
    }

    /// Parses a PEM text of one or more CA certificates.
    pub fn from_pem(ca: &str) -> Result<Self, TlsError> {
        Self::parse(ca.as_bytes(), "the CA")
    }

    /// Returns the CAs, for a verifier of another crate.
    #[doc(hidden)]
    pub fn store(&self) -> Arc<RootCertStore> {
        self.0.clone()
    }

    fn parse(ca: &[u8], name: &str) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in parse_certificates(ca, name)? {
            roots.add(certificate).map_err(|error| TlsError::Pem {
                file: name.into(),
                what: "CA certificate",
                why: error.to_string(),
            })?;
        }
        Ok(Self(Arc::new(roots)))
    }
}

/// Builds the TLS config of a native gateway. `roots` are used only when client certificates are required.
pub fn server_config(
    identity: &Identity,
    roots: &Roots,
    clients: ClientCertificates,
) -> Result<ServerConfig, TlsError> {
    let verifier = match clients {
        ClientCertificates::Ignored => None,
        ClientCertificates::Required => {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.0.clone(), provider()).build();
            Some(verifier.map_err(TlsError::refused)?)
        }
    };
    server_config_with_verifier(identity, verifier, &[&rustls::version::TLS13])
}

fn server_config_with_verifier(
    identity: &Identity,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ServerConfig, TlsError> {
    let builder =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions).map_err(TlsError::refused)?;
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let mut config =
        builder.with_single_cert(identity.chain.clone(), identity.key.clone_key()).map_err(TlsError::refused)?;
    config.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Builds the TLS config of a native client; `identity` is for gateways that require certificates.
pub fn client_config(roots: &Roots, identity: Option<&Identity>) -> Result<ClientConfig, TlsError> {
    let mut config = client_config_for(&[&rustls::version::TLS13], roots, identity)?;
    config.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
    Ok(config)
}

/// Builds the TLS config of a client of any protocol.
#[doc(hidden)]
pub fn client_config_for(
    versions: &[&'static rustls::SupportedProtocolVersion],
    roots: &Roots,
    identity: Option<&Identity>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)
        .map_err(TlsError::refused)?
        .with_root_certificates(roots.0.clone());
    let mut config = match identity {
        Some(identity) => builder
            .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())
            .map_err(TlsError::refused)?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Whether `name` is valid as a cluster's or client's name in a certificate: a lower-case DNS label of limited length.
pub fn is_cluster_name(name: &str) -> bool {
    let has_valid_chars = name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    has_valid_chars
        && (1..=limits::CERTIFIED_NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('-')
        && !name.ends_with('-')
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(highwater_quic::crypto_provider())
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| read_error(path, &error))
}

fn read_error(path: &Path, error: &std::io::Error) -> TlsError {
    TlsError::Read { file: path.display().to_string(), why: error.to_string() }
}

fn parse_certificates(text: &[u8], file: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    pem::parse_all(text).map_err(|why| TlsError::Pem { file: file.into(), what: "certificate", why })
}
