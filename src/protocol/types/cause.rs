//! The causes of errors whose released types hold only text.
//!
//! `ConnectError`, `LookupError`, `NodeError` and `StreamClosed` can gain neither variants nor fields, yet their kind
//! and advice depend on the cause. The code that detects a failure therefore picks a [`CauseTag`] from typed evidence,
//! such as an error code or a TLS alert, and attaches it to the description. Only this module finds it there again.
//!
//! **Invariant:** the wording of a node, a library or another error decides nothing. The exception is
//! [`CauseTag::UnknownLoginFrame`], whose text old releases send.

/// The cause of a failure, in a form that survives being stored as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum CauseTag {
    /// A node rejected the client's credentials.
    LoginFailed,
    /// A node requires a login, and the client has no credentials.
    LoginRequired,
    /// A node requires a client certificate, and the client presented none.
    CertificateRequired,
    /// One side of a connection rejected the other's certificate.
    UntrustedCertificate,
    /// The client was closed.
    ClientClosed,
    /// An embedded node's client failed to shut down.
    ClientShutdown,
    /// A node of a release without logins closed the connection at the `LogIn` frame. It sends no error code.
    UnknownLoginFrame,
    /// A request to the bucket has failed.
    ArchiveUnavailable,
    /// An object in the bucket cannot be used.
    ArchiveDamaged,
}

impl CauseTag {
    /// Returns the text that stands for this cause.
    pub const fn text(self) -> &'static str {
        match self {
            Self::LoginFailed => "login failed",
            Self::LoginRequired => "login required",
            Self::CertificateRequired => "client certificate required (signed by the cluster CA)",
            Self::UntrustedCertificate => "invalid peer certificate",
            Self::ClientClosed => "the client is closed",
            Self::ClientShutdown => "shutdown of a client",
            Self::UnknownLoginFrame => "unknown frame kind 170",
            Self::ArchiveUnavailable => "the bucket is unavailable",
            Self::ArchiveDamaged => "unreadable archive",
        }
    }

    /// Returns `description` with this tag. A description that has it already stays as it is.
    pub fn attach(self, description: String) -> String {
        if self.is_in(&description) { description } else { format!("{}: {description}", self.text()) }
    }

    /// Whether a description has this tag.
    pub fn is_in(self, description: &str) -> bool {
        match self {
            // Each layer above a connection adds its context in front.
            Self::CertificateRequired | Self::UntrustedCertificate | Self::UnknownLoginFrame => {
                description.contains(self.text())
            }
            Self::ArchiveUnavailable | Self::ArchiveDamaged => description.starts_with(self.text()),
            Self::LoginFailed | Self::LoginRequired | Self::ClientClosed | Self::ClientShutdown => {
                description.starts_with(self.text())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [CauseTag; 7] = [
        CauseTag::LoginFailed,
        CauseTag::LoginRequired,
        CauseTag::CertificateRequired,
        CauseTag::UntrustedCertificate,
        CauseTag::ClientClosed,
        CauseTag::ClientShutdown,
        CauseTag::UnknownLoginFrame,
    ];

    #[test]
    fn description_has_exactly_the_attached_tag_and_has_it_once() {
        for tag in ALL {
            let description = tag.attach("any wording".into());
            assert_eq!(ALL.into_iter().filter(|other| other.is_in(&description)).collect::<Vec<_>>(), [tag]);
            assert_eq!(tag.attach(description.clone()), description);
        }
    }
}
