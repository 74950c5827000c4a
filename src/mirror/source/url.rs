//! The URL of a source: `kafka://HOSTS?PARAMETERS` or `highwater://HOSTS?PARAMETERS`.
//!
//! **Invariants**
//! - A URL holds no secret, and no error repeats a parameter's value, which may be one by mistake.
//! - A URL names files in `node.secrets_dir` only, so an administrator cannot have other files sent to a host.

use crate::error::{Error, Result};
use highwater_client::locator::{Access, parse_parameters};
use highwater_protocol::{
    sasl::Mechanism,
    tls::{Identity, Roots},
    types::Address,
};
use std::path::{Path, PathBuf};

const KAFKA_PORT: u16 = 9092;
const URL_BYTES_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Kafka,
    Highwater,
}

#[derive(Clone, Debug)]
pub(crate) struct Url {
    pub(crate) protocol: Protocol,
    pub(super) addresses: Vec<String>,
    ca: Option<PathBuf>,
    pub(super) access: Access,
    pub(super) mechanism: Option<Mechanism>,
}

impl Url {
    pub(crate) fn parse(text: &str, secrets_dir: &Path) -> Result<Self> {
        Self::parse_parts(text.trim(), secrets_dir).map_err(|problem| Error::Invalid(format!("invalid URL: {problem}")))
    }

    fn parse_parts(text: &str, secrets_dir: &Path) -> Result<Self, String> {
        let (protocol, rest) = match text.split_once("://") {
            _ if text.len() > URL_BYTES_MAX => return Err(format!("it is longer than {URL_BYTES_MAX} bytes")),
            _ if text.contains(char::is_control) => return Err("it contains a control character".into()),
            Some(("kafka", rest)) => (Protocol::Kafka, rest),
            Some(("highwater", rest)) => (Protocol::Highwater, rest),
            _ => return Err("it must start with kafka:// or highwater://".into()),
        };
        let (hosts, query) = rest.split_once('?').unwrap_or((rest, ""));
        if hosts.contains('@') || query.split('&').any(|it| it.split('=').next().is_some_and(|name| name.contains('@')))
        {
            return Err("it must not contain a password; write ?user=NAME&secret_file=FILE".into());
        }
        let addresses = hosts.trim_end_matches('/').split(',').map(|host| parse_address(protocol, host));
        let addresses = addresses.collect::<Result<_, _>>()?;

        let (mechanisms, others): (Vec<_>, Vec<_>) = query.split('&').partition(|it| it.starts_with("mechanism="));
        let mechanism = match mechanisms[..] {
            [] => None,
            [parameter] => Some(parse_mechanism(&parameter["mechanism=".len()..])?),
            _ => return Err("parameter mechanism is given twice".into()),
        };
        let (mut ca, mut access) = parse_parameters(&others.join("&"), Path::new(""))?;
        let Access { certificate, key, secret_file, token_file, .. } = &mut access;
        for file in [&mut ca, certificate, key, secret_file, token_file].into_iter().flatten() {
            if file.file_name() != Some(file.as_os_str()) {
                return Err(
                    "name each file without a directory, and put it into `node.secrets_dir` on every node".into()
                );
            }
            *file = secrets_dir.join(&*file);
        }

        let url = Self { protocol, addresses, ca, access, mechanism };
        url.check_parameters()?;
        Ok(url)
    }

    fn check_parameters(&self) -> Result<(), &'static str> {
        let Access { certificate, user, token_file, server_name, transport, .. } = &self.access;
        match self.protocol {
            Protocol::Highwater if self.mechanism.is_some() => Err("parameter mechanism is for Kafka only"),
            Protocol::Highwater => Ok(()),
            Protocol::Kafka if token_file.is_some() || transport.is_some() => {
                Err("parameters token_file and transport are for Highwater only")
            }
            Protocol::Kafka if user.is_some() != self.mechanism.is_some() => Err(
                "user and mechanism must be given together; the mechanisms are plain, scram-sha-256 and scram-sha-512",
            ),
            Protocol::Kafka if self.ca.is_none() && (certificate.is_some() || server_name.is_some()) => {
                Err("certificate and server_name need TLS; add ca=FILE")
            }
            Protocol::Kafka => Ok(()),
        }
    }

    /// Reads the CAs and the client certificate; `None` without TLS.
    pub(super) fn read_tls_files(&self) -> Result<Option<(Roots, Option<Identity>)>> {
        let Some(ca) = &self.ca else { return Ok(None) };
        let files = self.access.certificate.as_ref().zip(self.access.key.as_ref());
        let identity = files.map(|(certificate, key)| Identity::read(certificate, key)).transpose();
        Ok(Some((Roots::read(ca).map_err(file_error)?, identity.map_err(file_error)?)))
    }

    /// Returns the user, and reads the password.
    pub(super) fn read_login(&self) -> Result<Option<(&str, String)>> {
        let Some((user, file)) = self.access.user.as_deref().zip(self.access.secret_file.as_ref()) else {
            return Ok(None);
        };
        // The error of the library would repeat the file's name, which may be the password.
        let opened =
            std::fs::File::open(file).map_err(|error| file_error(format!("failed to open secret_file: {error}")))?;
        Ok(Some((user, highwater_client::read_secret(opened, "secret_file").map_err(file_error)?)))
    }
}

fn file_error(error: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("{error}; every node needs the files of the URL in its `node.secrets_dir`"))
}

fn parse_address(protocol: Protocol, host: &str) -> Result<String, String> {
    let host = host.trim();
    match protocol {
        _ if host.is_empty() => Err("a host is missing".into()),
        Protocol::Highwater => highwater_client::locator::parse_server_address(host),
        Protocol::Kafka if host.contains(':') && !host.ends_with(']') => Ok(host.parse::<Address>()?.to_string()),
        Protocol::Kafka => parse_address(protocol, &format!("{host}:{KAFKA_PORT}")),
    }
}

fn parse_mechanism(name: &str) -> Result<Mechanism, &'static str> {
    let mechanism = Mechanism::from_name(&name.to_ascii_uppercase()).filter(|it| *it != Mechanism::OAuthBearer);
    mechanism.ok_or("the mechanism must be plain, scram-sha-256 or scram-sha-512")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Url> {
        Url::parse(text, Path::new("/secrets"))
    }

    #[test]
    fn url_has_default_ports_and_files_in_the_secrets_directory() {
        let url = parse("kafka://a,[::1],b:1/?ca=ca.pem&user=x%40y&secret_file=pw&mechanism=scram-sha-512").unwrap();
        assert_eq!(url.addresses, ["a:9092", "[::1]:9092", "b:1"]);
        assert_eq!(url.ca.unwrap(), Path::new("/secrets/ca.pem"));
        assert_eq!((url.access.user.unwrap().as_str(), url.mechanism), ("x@y", Some(Mechanism::ScramSha512)));
        assert_eq!(parse("highwater://a?ca=ca.pem").unwrap().addresses, ["a:7420"]);
    }

    #[test]
    fn invalid_url_names_the_cause_but_no_secret() {
        for (url, cause) in [
            ("a:9092", "must start with"),
            ("kafka://", "host is missing"),
            ("kafka://me:s3cret@a", "must not contain a password"),
            ("kafka://me:s3?cret@a", "must not contain a password"),
            ("kafka://a?password=s3cret", "unknown parameter password"),
            ("kafka://a?user=me&secret_file=pw", "user and mechanism"),
            ("kafka://a?user=me&secret_file=pw&mechanism=gssapi", "mechanism must be"),
            ("kafka://a?user=me&mechanism=plain&secret_file=/etc/s3cret", "without a directory"),
            ("kafka://a?user=me&mechanism=plain&secret_file=..%2Fs3cret", "without a directory"),
            ("highwater://a?ca=..", "without a directory"),
            ("kafka://a?certificate=c&key=k", "need TLS"),
        ] {
            let message = parse(url).unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("s3"), "{url}: {message}");
        }
    }
}
