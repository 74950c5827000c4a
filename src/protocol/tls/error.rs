//! Errors of certificates and their files.

use crate::{
    advice::{Advice, Reaction},
    limits,
};
use thiserror::Error;

/// Why certificates cannot be read, created or used. A failed handshake is reported as an error of the connection, not
/// by this type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("failed to read {file}: {why}")]
    Read {
        /// The file's path.
        file: String,
        /// The operating system's error message.
        why: String,
    },
    /// A file cannot be written.
    #[error("failed to write {file}: {why}")]
    Write {
        /// The file's path.
        file: String,
        /// The operating system's error message.
        why: String,
    },
    /// A file does not hold the expected PEM content: a certificate, a key or a revocation list.
    #[error("no valid {what} in {file}: {why}")]
    Pem {
        /// Path of the file; for PEM text that came from no file, a description such as "the CA".
        file: String,
        /// The kind of content expected.
        what: &'static str,
        /// A description of the problem.
        why: String,
    },
    /// The TLS library rejects the certificate or key.
    #[error("invalid certificate or private key: {why}")]
    Refused {
        /// The library's error message.
        why: String,
    },
    /// The directory already holds a CA, which is never overwritten.
    #[error("{file} already exists")]
    AuthorityExists {
        /// Path of the existing CA certificate or key.
        file: String,
    },
    /// The CA is another cluster's, was not created by `highwater cert`, or does not match its private key.
    #[error("{file} was not created by `highwater cert` for cluster {cluster:?}, or does not match its private key")]
    OtherAuthority {
        /// Path of the CA's certificate.
        file: String,
        /// Name of the cluster that the CA was expected to belong to.
        cluster: String,
    },
    /// A cluster's or client's name is not valid in a certificate.
    #[error("invalid {what} name {name:?} for a certificate")]
    Name {
        /// The kind of name: `cluster` or `client`.
        what: &'static str,
        /// The rejected name.
        name: String,
    },
    /// A host for a node's certificate is neither a DNS name nor an IP address.
    #[error("invalid host {host:?}: expected a host name or an IP address")]
    Host {
        /// The rejected host.
        host: String,
    },
}

impl TlsError {
    pub(super) fn refused(error: impl ToString) -> Self {
        Self::Refused { why: error.to_string() }
    }
}

impl Advice for TlsError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Read { .. } | Self::Write { .. } | Self::Pem { .. } | Self::Refused { .. } => Reaction::Stop,
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Read { file, .. } => format!("check that {file} exists and is readable; `highwater cert` creates it"),
            Self::Write { file, .. } => format!("check that the directory of {file} is writable and has free space"),
            Self::Pem { file, .. } => format!("recreate {file} with `highwater cert`, or specify another PEM file"),
            Self::Refused { .. } => "specify a certificate and key that `highwater cert` created together".into(),
            Self::AuthorityExists { .. } => {
                "use the existing CA to issue more certificates, or choose another directory for a new cluster".into()
            }
            Self::OtherAuthority { .. } => {
                "pass the name from [cluster] in the config as --cluster-name, and the directory of that cluster's CA"
                    .into()
            }
            Self::Name { what, .. } => format!(
                "choose a {what} name of 1 to {} characters from a-z, 0-9 and '-' (not first or last)",
                limits::CERTIFIED_NAME_BYTES_MAX
            ),
            Self::Host { .. } => "specify a host name or an IP address without a port or brackets".into(),
        }
    }
}
