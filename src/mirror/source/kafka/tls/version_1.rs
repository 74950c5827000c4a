//! Certificates of X.509 version 1, which webpki does not read. Before OpenSSL 3.2, `openssl x509 -req` writes one
//! unless it is given an extension, so many certificates with only a common name have this version.
//!
//! **Invariant:** such a certificate is accepted only if a trusted CA has signed it directly.

use rustls::{
    CertificateError, DigitallySignedStruct, RootCertStore,
    client::danger::HandshakeSignatureValid,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime},
};
use webpki::RawPublicKeyEntity;
use yasna::{
    models::TaggedDerValue,
    tags::{TAG_GENERALIZEDTIME, TAG_INTEGER, TAG_UTCTIME},
};

/// The form of a certificate's times, with the century. Texts of this form sort in the order of their times.
const TIME_FORMAT: &str = "%Y%m%d%H%M%SZ";

pub(super) struct Version1 {
    /// The part that the issuer has signed.
    signed: Vec<u8>,
    signature: Vec<u8>,
    algorithm: TaggedDerValue,
    issuer: TaggedDerValue,
    not_before: String,
    not_after: String,
    pub(super) key: SubjectPublicKeyInfoDer<'static>,
}

impl Version1 {
    /// Returns `None` for a certificate of another version, or a malformed one.
    pub(super) fn parse(certificate: &[u8]) -> Option<Self> {
        let [signed, _, signature] = elements(certificate)?;
        // Later versions begin with their number, and end with extensions.
        let [serial, algorithm, issuer, validity, _subject, key] = elements(&signed)?;
        let [not_before, not_after] = elements(&validity)?;
        value(&serial).filter(|serial| serial.tag() == TAG_INTEGER)?;

        let (signature, _) = yasna::parse_der(&signature, |reader| reader.read_bitvec_bytes()).ok()?;
        Some(Self {
            signed,
            signature,
            algorithm: value(&algorithm)?,
            issuer: value(&issuer)?,
            not_before: time(&not_before)?,
            not_after: time(&not_after)?,
            key: key.into(),
        })
    }

    /// Checks the issuer's signature and the period of validity.
    pub(super) fn verify(
        &self,
        roots: &RootCertStore,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), CertificateError> {
        let has_signed = |ca: &TrustAnchor<'_>| {
            let key = &ca.subject_public_key_info;
            let key = yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(key)));
            let named =
                algorithms.all.iter().filter(|algorithm| *algorithm.signature_alg_id() == *self.algorithm.value());
            is_signed_by(&key.into(), named, &self.signed, &self.signature)
        };
        // A CA's constraints concern alternative names, which this certificate would evade.
        let is_issuer = |ca: &&TrustAnchor<'_>| *ca.subject == *self.issuer.value() && ca.name_constraints.is_none();
        if !roots.roots.iter().filter(is_issuer).any(has_signed) {
            return Err(CertificateError::UnknownIssuer);
        }

        let now = i64::try_from(now.as_secs()).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
        match now.map(|now| now.strftime(TIME_FORMAT).to_string()) {
            Some(now) if now < self.not_before => Err(CertificateError::NotValidYet),
            Some(now) if now <= self.not_after => Ok(()),
            _ => Err(CertificateError::Expired),
        }
    }

    pub(super) fn verify_tls12_signature(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let named = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if is_signed_by(&self.key, named.flat_map(|(_, algorithms)| *algorithms), message, signed.signature()) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }
}

fn is_signed_by<'a>(
    key: &SubjectPublicKeyInfoDer<'_>,
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Ok(key) = RawPublicKeyEntity::try_from(key) else { return false };
    algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// Returns the encoded elements of a sequence that has exactly `N`.
fn elements<const N: usize>(sequence: &[u8]) -> Option<[Vec<u8>; N]> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()?.try_into().ok()
}

fn value(element: &[u8]) -> Option<TaggedDerValue> {
    yasna::parse_der(element, |reader| reader.read_tagged_der()).ok()
}

/// Returns a time in the [`TIME_FORMAT`].
fn time(element: &[u8]) -> Option<String> {
    let value = value(element)?;
    let text = std::str::from_utf8(value.value()).ok()?;
    let digits = text.strip_suffix('Z').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    match (value.tag(), digits.len()) {
        (TAG_GENERALIZEDTIME, 14) => Some(text.into()),
        // Years of two digits run from 1950 to 2049.
        (TAG_UTCTIME, 12) => Some(format!("{}{text}", if digits < "50" { 20 } else { 19 })),
        _ => None,
    }
}
