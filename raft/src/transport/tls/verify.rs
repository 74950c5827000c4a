//! The checks of a peer's certificate, with a reason that a person can act on.

use super::{dns_name, node_in_certificate};
use crate::NodeId;
use rustls::{
    CertificateError, DistinguishedName, Error, OtherError,
    client::{
        WebPkiServerVerifier,
        danger::{ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use std::{fmt, sync::Arc};

/// Implements the methods of a rustls verifier that check a handshake's signatures, by passing them to its field
/// `inner`.
#[doc(hidden)]
#[macro_export]
macro_rules! signatures_by_inner {
    () => {
        $crate::signatures_by_inner!(verify_tls12_signature verify_tls13_signature);
        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
    ($($verify:ident)+) => {$(
        fn $verify(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            self.inner.$verify(message, certificate, signature)
        }
    )+};
}

/// Why a certificate is not trusted.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotTrusted {
    /// The certificate is signed by another CA.
    #[error(
        "the certificate of {whose} is signed by another CA: all nodes need the same ca.pem and certificates signed \
         by that CA"
    )]
    OtherCa {
        /// The node that the certificate names, as text for the message.
        whose: String,
    },
    /// The certificate has expired.
    #[error("the certificate of {whose} expired {seconds_ago} s ago: create a new one with `highwater cert`")]
    Expired {
        /// The node that the certificate names, as text for the message.
        whose: String,
        /// Seconds since the certificate expired.
        seconds_ago: u64,
    },
    /// The certificate is not valid yet.
    #[error("the certificate of {whose} is not valid for another {seconds_ahead} s: check the clocks of both machines")]
    NotYetValid {
        /// The node that the certificate names, as text for the message.
        whose: String,
        /// Seconds until the certificate becomes valid.
        seconds_ahead: u64,
    },
    /// The certificate is for another cluster.
    #[error(
        "the certificate is for cluster \"{actual}\", expected \"{expected}\": check cluster.name and certificates"
    )]
    OtherCluster {
        /// The name of this node's cluster.
        expected: String,
        /// The cluster that the certificate names.
        actual: String,
    },
    /// The certificate is for another node.
    #[error(
        "the certificate is for node {actual}, expected node {expected}: check node ids, addresses and certificates"
    )]
    OtherNode {
        /// The expected node.
        expected: NodeId,
        /// The node that the certificate names.
        actual: NodeId,
    },
    /// The certificate names no node.
    #[error("the certificate has no node identity: create one with `highwater cert`")]
    NoNode,
    /// Any other verification failure.
    #[error("the certificate of {whose} was rejected: {why}")]
    Other {
        /// The node that the certificate names, as text for the message.
        whose: String,
        /// The TLS library's error.
        why: String,
    },
}

/// Formats like `Display`, because rustls prints foreign errors with `Debug`.
impl fmt::Debug for NotTrusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<NotTrusted> for Error {
    fn from(error: NotTrusted) -> Self {
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
    }
}

/// Extracts the reason of a [`NotTrusted`] from the error text that rustls and QUIC wrapped around it. Other text is
/// returned as is.
pub fn extract_reason(text: &str) -> &str {
    match text.split_once("Other(OtherError(") {
        Some((_, inner)) => inner.strip_suffix("))").unwrap_or(inner),
        None => text,
    }
}

fn classify_error(error: Error, certificate: &CertificateDer<'_>, now: UnixTime) -> NotTrusted {
    let subject =
        node_in_certificate(certificate).map_or("an unidentified node".into(), |(_, node)| format!("node {node}"));
    let Error::InvalidCertificate(error) = error else {
        return NotTrusted::Other { whose: subject, why: error.to_string() };
    };
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => NotTrusted::OtherCa { whose: subject },
        CertificateError::ExpiredContext { not_after, .. } => {
            NotTrusted::Expired { whose: subject, seconds_ago: now.as_secs().saturating_sub(not_after.as_secs()) }
        }
        CertificateError::NotValidYetContext { not_before, .. } => NotTrusted::NotYetValid {
            whose: subject,
            seconds_ahead: not_before.as_secs().saturating_sub(now.as_secs()),
        },
        other => NotTrusted::Other { whose: subject, why: other.to_string() },
    }
}

fn check_cluster(certificate: &CertificateDer<'_>, expected: &str) -> Result<NodeId, NotTrusted> {
    let (cluster, node) = node_in_certificate(certificate).ok_or(NotTrusted::NoNode)?;
    if cluster != expected {
        return Err(NotTrusted::OtherCluster { expected: expected.into(), actual: cluster });
    }
    Ok(node)
}

/// The verifier of the certificates of peers that we dial.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) inner: Arc<WebPkiServerVerifier>,
    pub(super) cluster: String,
}

impl ServerVerifier {
    /// Checks that the certificate and its chain identify `node`.
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        node: NodeId,
        now: UnixTime,
    ) -> Result<(), NotTrusted> {
        let name = ServerName::try_from(dns_name(&self.cluster, node))
            .map_err(|error| NotTrusted::Other { whose: format!("node {node}"), why: error.to_string() })?;
        let verified = self.inner.verify_server_cert(certificate, chain, &name, &[], now);

        // Chain errors take precedence over name errors: names in a certificate of another CA mean nothing.
        match verified {
            Err(error @ Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
                let actual = check_cluster(certificate, &self.cluster)?;
                if actual == node {
                    return Err(classify_error(error, certificate, now));
                }
                Err(NotTrusted::OtherNode { expected: node, actual })
            }
            Err(error) => Err(classify_error(error, certificate, now)),
            Ok(_) => match check_cluster(certificate, &self.cluster)? {
                actual if actual != node => Err(NotTrusted::OtherNode { expected: node, actual }),
                _ => Ok(()),
            },
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let dialled = server_name.to_str();
        let node = dialled.strip_prefix("node-").and_then(|rest| rest.split_once('.')?.0.parse().ok()).map(NodeId);
        let node = node.ok_or_else(|| Error::General(format!("invalid node DNS name: {dialled}")))?;
        self.check(end_entity, intermediates, node, now)?;
        Ok(ServerCertVerified::assertion())
    }

    crate::signatures_by_inner!();
}

/// The verifier of the certificates of peers that dial us. The node id is checked later, against the peer's first
/// message (HELLO).
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    pub(super) cluster: String,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Without hints a client with another CA's certificate still presents it, and learns why it is rejected.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.inner
            .verify_client_cert(end_entity, intermediates, now)
            .map_err(|error| classify_error(error, end_entity, now))?;
        check_cluster(end_entity, &self.cluster)?;
        Ok(ClientCertVerified::assertion())
    }

    crate::signatures_by_inner!();
}
