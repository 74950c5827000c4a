//! TLS with a Kafka broker, whose certificate may be older than the rules of today's libraries.
//!
//! **Invariant:** a common name counts only if the URL allows that, the certificate has no alternative name, and
//! no CA above it has name constraints, which concern only those.

mod version_1;

use crate::{
    error::{Error, printable},
    source::Url,
};
use highwater_protocol::tls::{self, Identity, Roots};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use std::sync::Arc;
use version_1::Version1;

pub(super) fn client_config(
    url: &Url,
    roots: &Roots,
    identity: Option<&Identity>,
) -> Result<ClientConfig, tls::TlsError> {
    let mut config = tls::client_config_for(rustls::ALL_VERSIONS, roots, identity)?;
    if url.accepts_common_name() {
        let algorithms = config.crypto_provider().signature_verification_algorithms;
        config.dangerous().set_certificate_verifier(Arc::new(CommonNameVerifier { roots: roots.store(), algorithms }));
    }
    Ok(config)
}

/// Describes a failed handshake, with the URL's parameter that may help.
pub(super) fn handshake_error(address: &str, url: &Url, error: &std::io::Error) -> Error {
    let may_have_common_name = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::UnsupportedCertVersion))
        }
        Some(error) => lacks_alternative_names(error),
        None => false,
    };
    let advice = match (may_have_common_name, url.accepts_common_name()) {
        (true, false) => "; to accept a certificate that has only a common name, add common_name=true to the URL",
        _ => "",
    };
    Error::Invalid(format!("TLS with {address} failed: {}{advice}", printable(error)))
}

fn lacks_alternative_names(error: &rustls::Error) -> bool {
    let rustls::Error::InvalidCertificate(error) = error else { return false };
    matches!(error, CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty())
}

/// Verifies as usual, but takes the common name for the host's if a certificate has no other.
#[derive(Debug)]
struct CommonNameVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for CommonNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(certificate) = Version1::parse(certificate) {
            certificate.verify(&self.roots, now, &self.algorithms)?;
        } else {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
            match verify_server_name(&parsed, host) {
                Err(error) if lacks_alternative_names(&error) => {}
                result => return result.map(|()| ServerCertVerified::assertion()),
            }

            let roots = self.roots.roots.iter().filter(|root| root.name_constraints.is_none()).cloned().collect();
            let is_unconstrained = |ca: &&CertificateDer<'_>| {
                webpki::anchor_from_trusted_cert(ca).is_ok_and(|anchor| anchor.name_constraints.is_none())
            };
            let intermediates: Vec<_> = intermediates.iter().filter(is_unconstrained).cloned().collect();
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &intermediates, now, self.algorithms.all)
                .map_err(|_| rustls::Error::General("a CA with name constraints must use alternative names".into()))?;
        }

        let name = tls::common_name_in(certificate);
        if name.as_ref().is_some_and(|name| names_host(name, host)) {
            return Ok(ServerCertVerified::assertion());
        }
        let presented = name.iter().map(|name| format!("the common name {name:?}")).collect();
        Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented }.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match Version1::parse(certificate) {
            Some(certificate) => certificate.verify_tls12_signature(message, signed, &self.algorithms),
            None => crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match Version1::parse(certificate) {
            Some(Version1 { key, .. }) => {
                crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A `*` stands for the first label of a DNS name, below a domain of at least two labels.
fn names_host(common_name: &str, host: &ServerName<'_>) -> bool {
    let text = host.to_str();
    match common_name.strip_prefix("*.") {
        Some(domain) if domain.contains('.') && matches!(host, ServerName::DnsName(_)) => {
            text.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => text.eq_ignore_ascii_case(common_name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_name_matches_its_host_and_a_wildcard_only_one_label() {
        for (name, host, matches) in [
            ("Kafka-1", "kafka-1", true),
            ("kafka-1", "kafka-2", false),
            ("10.0.0.1", "10.0.0.1", true),
            ("*.shop.example", "kafka.shop.example", true),
            ("*.shop.example", "a.kafka.shop.example", false),
            ("*.shop.example", "shop.example", false),
            ("*.example", "shop.example", false),
            ("*.0.0.1", "10.0.0.1", false),
        ] {
            assert_eq!(names_host(name, &host.try_into().unwrap()), matches, "{name} for {host}");
        }
    }
}
