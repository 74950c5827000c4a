//! The patterns that derive a user's name from a certificate of another CA.

use crate::types::security::UserName;
use rustls::pki_types::CertificateDer;
use std::str::FromStr;
use webpki::EndEntityCert;
use yasna::models::{ObjectIdentifier, TaggedDerValue};

/// Stands for the user's name in a pattern.
const PLACEHOLDER: &str = "{user}";
/// The object identifier of the attribute `commonName`.
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

type Attribute = (ObjectIdentifier, TaggedDerValue);

/// A pattern such as `cn:{user}.example.org` or `uri:spiffe://example.org/sa/{user}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserPattern {
    field: Field,
    before: String,
    after: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    CommonName,
    /// A subject that has only a common name, written as in Kafka's principals: `CN=shop`.
    Subject,
    Uri,
}

impl FromStr for UserPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid pattern {text:?}; use cn:, dn: or uri:, then text with one {PLACEHOLDER}");
        let (field, pattern) = match text.split_once(':') {
            Some(("cn", pattern)) => (Field::CommonName, pattern),
            Some(("dn", pattern)) => (Field::Subject, pattern),
            Some(("uri", pattern)) => (Field::Uri, pattern),
            _ => return Err(invalid()),
        };
        let parts = pattern.split_once(PLACEHOLDER).filter(|(_, after)| !after.contains(PLACEHOLDER));
        parts.map(|(before, after)| Self { field, before: before.into(), after: after.into() }).ok_or_else(invalid)
    }
}

impl UserPattern {
    /// Returns the user that a verified certificate names, if it matches.
    pub(super) fn user_in(&self, certificate: &CertificateDer<'_>) -> Option<UserName> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let user_in = |name: &str| name.strip_prefix(&self.before)?.strip_suffix(&self.after)?.parse().ok();
        match self.field {
            Field::CommonName => user_in(&common_name(&attributes(certificate.subject())?)?),
            Field::Subject => {
                let attributes = attributes(certificate.subject()).filter(|all| all.len() == 1)?;
                user_in(&format!("CN={}", common_name(&attributes)?))
            }
            Field::Uri => certificate.valid_uri_names().find_map(user_in),
        }
    }
}

/// Returns the common name of a certificate's subject, if it has exactly one.
#[doc(hidden)]
pub fn common_name_in(certificate: &CertificateDer<'_>) -> Option<String> {
    // Unlike `EndEntityCert`, it reads X.509 version 1 too.
    common_name(&attributes(&webpki::anchor_from_trusted_cert(certificate).ok()?.subject)?)
}

/// Returns the types and values of a subject's attributes.
fn attributes(subject: &[u8]) -> Option<Vec<Attribute>> {
    let name = yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(subject)));
    let read_attribute = |reader: yasna::BERReader<'_, '_>| {
        reader.read_sequence(|reader| Ok((reader.next().read_oid()?, reader.next().read_tagged_der()?)))
    };
    let parts =
        yasna::parse_ber(&name, |reader| reader.collect_sequence_of(|part| part.collect_set_of(read_attribute)));
    Some(parts.ok()?.into_iter().flatten().collect())
}

/// Returns the common name among `attributes`, if there is exactly one.
fn common_name(attributes: &[Attribute]) -> Option<String> {
    let mut names = attributes.iter().filter(|(id, _)| *id.components() == COMMON_NAME);
    let (_, name) = names.next().filter(|_| names.next().is_none())?;
    String::from_utf8(name.value().to_vec()).ok()
}
