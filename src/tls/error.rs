//! Errors of certificates and their files.

use crate::{
    advice::{Advice, Reaction},
    limits,
};
use thiserror::Error;

/// Why certificates cannot be read, made or used. A failed handshake is reported as an error of the connection, not by
/// this type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {file}: {why}")]
    Read {
        /// The file's path.
        file: String,
        /// The operating system's error message.
        why: String,
    },
    /// A file cannot be written.
    #[error("cannot write {file}: {why}")]
    Write {
        /// The file's path.
        file: String,
        /// The operating system's error message.
        why: String,
    },
    /// A file does not hold the expected PEM content: a certificate, a key or a revocation list.
    #[error("{file} holds no usable {what}: {why}")]
    Pem {
        /// Path of the file; for PEM text that came from no file, a description such as "the CA".
        file: String,
        /// The kind of content expected.
        what: &'static str,
        /// A description of the problem.
        why: String,
    },
    /// The TLS library refuses certificate or key.
    #[error("certificate or private key is refused: {why}")]
    Refused {
        /// The library's error message.
        why: String,
    },
    /// The directory already holds a CA, which is never overwritten.
    #[error("{file} is there already")]
    AuthorityExists {
        /// Path of the existing CA certificate or key.
        file: String,
    },
    /// The CA is another cluster's, was not made by `highwater cert`, or does not match its private key.
    #[error("{file} was not made by `highwater cert` for a cluster named {cluster:?}, or its key is another's")]
    OtherAuthority {
        /// Path of the CA's certificate.
        file: String,
        /// Name of the cluster that the CA was expected to belong to.
        cluster: String,
    },
    /// A cluster's or client's name is not valid in a certificate.
    #[error("{name:?} cannot be a {what} name in a certificate")]
    Name {
        /// The kind of name: `cluster` or `client`.
        what: &'static str,
        /// The refused name.
        name: String,
    },
    /// A host for a node's certificate is neither a DNS name nor an IP address.
    #[error("{host:?} is neither a host name nor an IP address")]
    Host {
        /// The refused host.
        host: String,
    },
}

impl TlsError {
    pub(super) fn refused(error: rustls::Error) -> Self {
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
            Self::Read { file, .. } => format!("check that {file} exists and may be read; `highwater cert` makes it"),
            Self::Write { file, .. } => format!("check that the directory of {file} may be written and has room"),
            Self::Pem { file, .. } => format!("make {file} anew with `highwater cert`, or name another PEM file"),
            Self::Refused { .. } => {
                "name the certificate and the key that were made together by `highwater cert`".into()
            }
            Self::AuthorityExists { .. } => {
                "use the CA that is there to make more certificates, or choose another directory for a new cluster"
                    .into()
            }
            Self::OtherAuthority { .. } => {
                "give the cluster's name as in [cluster] of its config (--cluster-name), and the directory of its own CA".into()
            }
            Self::Name { what, .. } => format!(
                "choose a {what} name of 1 to {} of a-z, 0-9 and '-' (not at its ends)",
                limits::CERTIFIED_NAME_BYTES_MAX
            ),
            Self::Host { .. } => "give a host name or an IP address, without port and brackets".into(),
        }
    }
}
