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
    /// The parameter `common_name`.
    common_name: Option<bool>,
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

        let mut others: Vec<_> = query.split('&').collect();
        let mechanism = take_parameter(&mut others, "mechanism")?.map(parse_mechanism).transpose()?;
        let common_name = take_parameter(&mut others, "common_name")?.map(str::parse).transpose();
        let common_name = common_name.map_err(|_| "parameter common_name must be true or false")?;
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

        let url = Self { protocol, addresses, ca, access, mechanism, common_name };
        url.check_parameters()?;
        Ok(url)
    }

    fn check_parameters(&self) -> Result<(), &'static str> {
        let Access { certificate, user, token_file, server_name, transport, .. } = &self.access;
        let takes_password = self.mechanism.is_some_and(|mechanism| mechanism != Mechanism::OAuthBearer);
        let has_tls_parameter = certificate.is_some() || server_name.is_some() || self.common_name.is_some();
        match self.protocol {
            Protocol::Highwater if self.mechanism.is_some() || self.common_name.is_some() => {
                Err("parameters mechanism and common_name are for Kafka only")
            }
            Protocol::Highwater => Ok(()),
            Protocol::Kafka if transport.is_some() => Err("parameter transport is for Highwater only"),
            Protocol::Kafka if self.mechanism == Some(Mechanism::OAuthBearer) && token_file.is_none() => {
                Err("mechanism oauthbearer needs token_file=FILE, and no user")
            }
            Protocol::Kafka if user.is_some() != takes_password => Err(
                "user and mechanism must be given together; the mechanisms are plain, scram-sha-256 and scram-sha-512",
            ),
            Protocol::Kafka if self.ca.is_none() && has_tls_parameter => {
                Err("certificate, server_name and common_name need TLS; add ca=FILE")
            }
            Protocol::Kafka => Ok(()),
        }
    }

    /// Whether a Kafka broker's certificate may have its name only as the common name. Stating the name that it must
    /// have allows that too.
    pub(super) fn accepts_common_name(&self) -> bool {
        self.common_name.unwrap_or(self.access.server_name.is_some())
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
        Ok(Some((user, read_secret(file, "secret_file")?)))
    }

    /// Reads the bearer token.
    pub(super) fn read_token(&self) -> Result<Option<String>> {
        self.access.token_file.as_ref().map(|file| read_secret(file, "token_file")).transpose()
    }
}

fn read_secret(file: &Path, parameter: &str) -> Result<String> {
    // The error of the library would repeat the file's name, which may be the secret.
    let opened =
        std::fs::File::open(file).map_err(|error| file_error(format!("failed to open {parameter}: {error}")))?;
    highwater_client::read_secret(opened, parameter).map_err(file_error)
}

/// Removes a parameter that only mirrors have, and returns its value.
fn take_parameter<'a>(parameters: &mut Vec<&'a str>, name: &str) -> Result<Option<&'a str>, String> {
    let value_of = |parameter: &&'a str| parameter.strip_prefix(name)?.strip_prefix('=');
    let values: Vec<_> = parameters.iter().filter_map(value_of).collect();
    parameters.retain(|parameter| value_of(parameter).is_none());
    if values.len() > 1 { Err(format!("parameter {name} is given twice")) } else { Ok(values.first().copied()) }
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
    let mechanism = Mechanism::from_name(&name.to_ascii_uppercase());
    mechanism.ok_or("the mechanism must be plain, scram-sha-256, scram-sha-512 or oauthbearer")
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
            ("kafka://a?common_name=true", "need TLS"),
            ("kafka://a?ca=c&common_name=s3cret", "true or false"),
            ("highwater://a?ca=c&common_name=true", "Kafka only"),
            ("kafka://a?mechanism=oauthbearer", "needs token_file"),
            ("kafka://a?mechanism=plain&token_file=s3cret", "user and mechanism"),
        ] {
            let message = parse(url).unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("s3"), "{url}: {message}");
        }
    }
}
