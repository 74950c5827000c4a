//! Authentication and admission of clients. A listener requires certificates of the cluster's CA, or admits anybody if
//! its config says so explicitly or only this machine can reach it.
//!
//! **Invariants**
//! - No listener is open to the network by accident: [`admission`] is asked before it is bound, whoever made the
//!   config.
//! - Each request of each protocol is judged by one table, [`Right::needed_for`]; a request without a row does not
//!   compile.
//! - Each administrative request leaves a line in the log that says who sent it ([`Caller`]).
//!
//! Not supported: SASL, principals with ACLs per topic and group, tokens.

mod rights;

pub use rights::{Caller, Right, allow};

use crate::{advice::Advice, config::Listener};
use std::net::SocketAddr;

/// A listener's admission policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Any client that can reach the listener.
    Anybody,
    /// Clients with a certificate of the cluster's CA.
    Certificate,
}

/// Error of a listener that would admit anybody from the network although its config does not say so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The listener is not on loopback, requires no certificates, and is not explicitly anonymous.
    #[error("a listener on {bind} would let in anybody who reaches it")]
    OpenToNetwork {
        /// The listener's address.
        bind: SocketAddr,
    },
}

impl Advice for AdmissionError {
    fn advice(&self) -> String {
        match self {
            Self::OpenToNetwork { bind } => format!(
                "make certificates for clients with `highwater cert client` and ask for them by client_certificates = true, \
                 bind 127.0.0.1:{}, or let everybody in by anonymous = true",
                bind.port()
            ),
        }
    }
}

/// Returns a listener's admission policy.
pub fn admission(listener: &Listener) -> Result<Admission, AdmissionError> {
    match (listener.client_certificates, listener.anonymous || listener.bind.ip().is_loopback()) {
        (true, _) => Ok(Admission::Certificate),
        (false, true) => Ok(Admission::Anybody),
        (false, false) => Err(AdmissionError::OpenToNetwork { bind: listener.bind }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ListenerKind;

    #[test]
    fn only_loopback_is_open_without_a_word() {
        let listener = |ip: [u8; 4], anonymous, client_certificates| Listener {
            anonymous,
            client_certificates,
            ..Listener::new(ListenerKind::Native, (ip, 7420).into())
        };
        assert_eq!(admission(&listener([127, 0, 0, 1], false, false)), Ok(Admission::Anybody));
        assert_eq!(admission(&listener([127, 0, 0, 1], false, true)), Ok(Admission::Certificate));
        assert_eq!(admission(&listener([0, 0, 0, 0], true, false)), Ok(Admission::Anybody));
        assert_eq!(admission(&listener([10, 0, 0, 1], false, true)), Ok(Admission::Certificate));
        assert!(admission(&listener([10, 0, 0, 1], false, false)).is_err());
    }
}
