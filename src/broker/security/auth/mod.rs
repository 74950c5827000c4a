//! Admission and authentication of clients, their identity ([`Caller`]), and the audit log. `Broker` authorizes.
//!
//! **Invariants**
//! - No listener is open to the network by accident: [`admission_policy`] is checked before it is bound, wherever the
//!   config came from.
//! - Each administrative request is logged with its sender.

mod audit;
mod caller;
mod login;
mod resource;
#[cfg(any(test, feature = "testing"))]
pub mod test_provider;

pub use crate::controller::machine::Security;
pub use audit::{AUDIT_TARGET, Audit};
pub use caller::{Caller, GatewayProtocol, Login, Proof, Rights};
pub use highwater_protocol::api::Permission;
pub use login::{
    Authenticator, Channel, Exchange, LOGIN_BYTES_MAX, LOGIN_TIMEOUT, Logins, Step, jwt, unusable_jwks_files,
};
pub use resource::Resource;

use crate::config::Listener;
use highwater_protocol::advice::Advice;
use std::net::SocketAddr;

/// A listener's admission policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionPolicy {
    /// Clients without a certificate. They must log in if the listener has `require_login`.
    Anonymous,
    /// Clients with a certificate signed by the cluster CA.
    ClientCertificate,
}

/// Error for a listener that would allow anonymous clients from the network although its config does not say so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The listener is not on loopback, requires no certificates, and is not explicitly anonymous.
    #[error("listener on {bind} would accept unauthenticated connections from the network")]
    OpenToNetwork {
        /// The listener's address.
        bind: SocketAddr,
    },
}

impl Advice for AdmissionError {
    fn advice(&self) -> String {
        match self {
            Self::OpenToNetwork { bind } => format!(
                "issue client certificates with `highwater cert client` and set client_certificates = true, \
                 bind to 127.0.0.1:{}, or set anonymous = true to allow unauthenticated access",
                bind.port()
            ),
        }
    }
}

/// Returns a listener's admission policy.
pub fn admission_policy(listener: &Listener) -> Result<AdmissionPolicy, AdmissionError> {
    let is_intended = listener.anonymous || listener.require_login || listener.bind.ip().is_loopback();
    match (listener.client_certificates, is_intended) {
        (true, _) => Ok(AdmissionPolicy::ClientCertificate),
        (false, true) => Ok(AdmissionPolicy::Anonymous),
        (false, false) => Err(AdmissionError::OpenToNetwork { bind: listener.bind }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ListenerKind;

    #[test]
    fn listener_allows_anonymous_clients_by_default_only_on_a_loopback_address() {
        let listener = |ip: [u8; 4], anonymous, client_certificates| Listener {
            anonymous,
            client_certificates,
            ..Listener::new(ListenerKind::Native, (ip, 7420).into())
        };

        assert_eq!(admission_policy(&listener([127, 0, 0, 1], false, false)), Ok(AdmissionPolicy::Anonymous));
        assert_eq!(admission_policy(&listener([127, 0, 0, 1], false, true)), Ok(AdmissionPolicy::ClientCertificate));
        assert_eq!(admission_policy(&listener([0, 0, 0, 0], true, false)), Ok(AdmissionPolicy::Anonymous));
        assert_eq!(admission_policy(&listener([10, 0, 0, 1], false, true)), Ok(AdmissionPolicy::ClientCertificate));
        assert!(admission_policy(&listener([10, 0, 0, 1], false, false)).is_err());
    }
}
