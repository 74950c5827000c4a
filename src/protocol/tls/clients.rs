//! Verification of client certificates, and reading the names and expiry of certificates.

use super::{
    Identity, Roots, TlsError, UserPattern, parse_certificates, pem, provider, read_file, server_config_with_verifier,
};
use rustls::{
    CertificateError, DistinguishedName, Error, OtherError, ServerConfig,
    pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use std::{path::Path, sync::Arc, time::Duration};
use webpki::{EndEntityCert, OwnedCertRevocationList};

/// The URI scheme of node and client names in a cluster's certificates.
const SCHEME: &str = "highwater://";

/// Revocation lists: certificates that are no longer trusted although they have not expired.
#[derive(Clone, Debug, Default)]
pub struct Revoked(Vec<CertificateRevocationListDer<'static>>);

impl Revoked {
    /// Reads a PEM file of revocation lists.
    pub fn read(file: &Path) -> Result<Self, TlsError> {
        let invalid = |why: String| TlsError::Pem { file: file.display().to_string(), what: "revocation list", why };
        let lists: Vec<CertificateRevocationListDer<'_>> = pem::parse_all(&read_file(file)?).map_err(invalid)?;
        for list in &lists {
            OwnedCertRevocationList::from_der(list).map_err(|error| {
                invalid(format!("{error}; it must be of version 2, with a number and the time of its next update"))
            })?;
        }
        Ok(Self(lists))
    }
}

/// A listener's policy for client certificates.
#[derive(Clone, Debug)]
pub struct Clients {
    /// The cluster's name. A certificate that names only other clusters is rejected, even if a trusted CA signed it.
    pub cluster: String,
    /// The trusted CAs.
    pub roots: Roots,
    /// The revoked certificates.
    pub revoked: Revoked,
    /// Whether certificates that name no cluster are admitted too. Meant for a CA that signs only for this listener's
    /// clients.
    pub unnamed: bool,
}

/// Builds the TLS config of a listener that admits only certificates that satisfy `clients`; with `None` it asks for no
/// certificate.
pub fn listener_config(identity: &Identity, clients: Option<&Clients>) -> Result<ServerConfig, TlsError> {
    server_config_with_verifier(identity, client_verifier(clients)?, &[&rustls::version::TLS13])
}

/// Like [`listener_config`], for a listener on TCP: it also accepts TLS 1.2, and negotiates no application protocol.
#[doc(hidden)]
pub fn tcp_listener_config(identity: &Identity, clients: Option<&Clients>) -> Result<ServerConfig, TlsError> {
    let mut config = server_config_with_verifier(identity, client_verifier(clients)?, rustls::ALL_VERSIONS)?;
    config.alpn_protocols.clear();
    Ok(config)
}

fn client_verifier(clients: Option<&Clients>) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
    Ok(clients.map(ClusterNameVerifier::new).transpose()?.map(|verifier| Arc::new(verifier) as Arc<_>))
}

/// Names the clients of a listener, and checks their certificates again after its files have changed.
#[derive(Debug)]
pub struct ClientVerifier {
    verifier: ClusterNameVerifier,
    patterns: Vec<UserPattern>,
}

impl ClientVerifier {
    /// Creates the verifier of a listener. `patterns` apply to the certificates that name no cluster.
    pub fn new(clients: &Clients, patterns: Vec<UserPattern>) -> Result<Self, TlsError> {
        Ok(Self { verifier: ClusterNameVerifier::new(clients)?, patterns })
    }

    /// Checks a chain as a handshake would now.
    pub fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (certificate, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verifier.verify_client_cert(certificate, intermediates, UnixTime::now()).map(drop)
    }

    /// Like [`name_in`]. A certificate that matches a pattern has the name of its user's own certificate.
    pub fn name_in(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        let is_named = EndEntityCert::try_from(certificate).ok()?.valid_uri_names().any(|it| it.starts_with(SCHEME));
        match self.patterns.iter().filter(|_| !is_named).find_map(|pattern| pattern.user_in(certificate)) {
            Some(user) => Some(format!("{}/client/{user}", self.verifier.cluster)),
            None => name_in(certificate),
        }
    }
}

/// Returns the name in a client's or node's certificate, without the URI scheme: `orders/client/shop`. For a
/// certificate without such a name, returns its serial number.
pub fn name_in(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let name = certificate.valid_uri_names().find_map(|uri| uri.strip_prefix(SCHEME));
    Some(name.map_or_else(|| format!("serial {}", serial_of(&certificate)), str::to_owned))
}

fn serial_of(certificate: &EndEntityCert<'_>) -> String {
    certificate.serial().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first certificate of a chain: the one that names its owner.
#[doc(hidden)]
pub struct Certificate(CertificateDer<'static>);

impl Certificate {
    /// Reads the first certificate of a PEM file.
    pub fn read(file: &Path) -> Result<Self, TlsError> {
        let mut chain = parse_certificates(&read_file(file)?, &file.display().to_string())?;
        Ok(Self(chain.swap_remove(0)))
    }

    /// Returns the certificate's serial number, in hexadecimal digits.
    pub fn serial(&self) -> Option<String> {
        EndEntityCert::try_from(&self.0).ok().as_ref().map(serial_of)
    }

    /// Returns the certificate's expiry, in seconds since 1970.
    pub fn expires_at_s(&self) -> Option<u64> {
        certificate_expiry_s(&self.0)
    }

    /// Whether a client that connects to `host`, a name or an IP address, finds it in this certificate.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let parsed = EndEntityCert::try_from(&self.0).ok().zip(ServerName::try_from(host).ok());
        parsed.is_some_and(|(certificate, name)| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    }
}

impl Identity {
    /// Returns the certificate that names this identity.
    #[doc(hidden)]
    pub fn certificate(&self) -> Certificate {
        Certificate(self.chain[0].clone())
    }

    /// Returns the earliest expiry in the certificate chain, in seconds since 1970.
    pub fn expires_at_s(&self) -> Option<u64> {
        self.chain.iter().filter_map(certificate_expiry_s).min()
    }
}

/// Returns a certificate's expiry in seconds since 1970, taken from the error of verifying it at the latest possible
/// time.
fn certificate_expiry_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    let latest_time = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    let usage = webpki::KeyUsage::client_auth();
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let verified =
        certificate.verify_for_usage(webpki::ALL_VERIFICATION_ALGS, &[], &[], latest_time, usage, None, None);
    match verified.err()? {
        webpki::Error::CertExpired { not_after, .. } => Some(not_after.as_secs()),
        _ => None,
    }
}

/// A verifier that requires this cluster's name in addition to the TLS checks.
#[derive(Debug)]
struct ClusterNameVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    cluster: String,
    allows_unnamed: bool,
}

/// Error that says why a client's certificate was rejected, for reasons that rustls has no error variant for.
#[derive(thiserror::Error)]
#[error("{0}")]
struct CertificateRejected(String);

/// Prints the plain message, because rustls formats foreign errors with `Debug`.
impl std::fmt::Debug for CertificateRejected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl ClusterNameVerifier {
    fn new(clients: &Clients) -> Result<Self, TlsError> {
        let builder = WebPkiClientVerifier::builder_with_provider(clients.roots.0.clone(), provider())
            .with_crls(clients.revoked.0.clone())
            // A revocation list covers only its own CA, so certificates of a CA without a list are accepted.
            .allow_unknown_revocation_status();
        let inner = builder.build().map_err(TlsError::refused)?;
        Ok(Self { inner, cluster: clients.cluster.clone(), allows_unnamed: clients.unnamed })
    }

    fn check_cluster(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
        let mut clusters =
            parsed.valid_uri_names().filter_map(|uri| Some(uri.strip_prefix(SCHEME)?.split_once('/')?.0));
        let cluster = &self.cluster;
        match clusters.next() {
            None if self.allows_unnamed => Ok(()),
            None => Err(format!(
                "the certificate has no client identity for cluster {cluster:?}: create one with \
                 `highwater cert client`, or set the listener's client_ca to a CA that signs only client certificates"
            )),
            Some(first) if first == cluster || clusters.any(|other| other == cluster) => Ok(()),
            Some(other) => Err(format!("the certificate is for cluster {other:?}, expected {cluster:?}")),
        }
    }
}

impl ClientCertVerifier for ClusterNameVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // The chain is verified before the names: names signed by an untrusted CA mean nothing.
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        let rejected = |reason| {
            Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(CertificateRejected(reason)))))
        };
        self.check_cluster(end_entity).map_err(rejected)?;
        Ok(verified)
    }

    highwater_raft::signatures_by_inner!();
}
