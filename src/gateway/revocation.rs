//! The end of the connections whose client certificates a listener no longer accepts.

use highwater_broker::{Broker, config::Listener, security::auth::Caller};
use highwater_protocol::tls::{self, ClientVerifier};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

/// The certificates from the client's up to its CA, which is left out.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// A listener's current verifier of client certificates. Clones share it.
#[derive(Clone)]
pub(crate) struct ClientTrust {
    verifier: watch::Sender<Option<ClientVerifier>>,
    broker: Broker,
    caller: Caller,
}

impl ClientTrust {
    pub(crate) fn new(broker: Broker, listener: &Listener, verifier: Option<ClientVerifier>) -> Self {
        Self { verifier: watch::Sender::new(verifier), broker, caller: Caller::for_listener(listener.bind, false) }
    }

    /// Replaces the verifier. Call it after the listener's TLS config has been replaced.
    pub(crate) fn install(&self, verifier: Option<ClientVerifier>) {
        self.verifier.send_replace(verifier);
    }

    /// Starts to watch for changes. Call it before the connection takes its TLS config, so that none is missed.
    pub(crate) fn watch(&self) -> TrustWatch {
        TrustWatch { changes: self.verifier.subscribe(), trust: self.clone() }
    }
}

/// One connection's view of a [`ClientTrust`].
pub(crate) struct TrustWatch {
    changes: watch::Receiver<Option<ClientVerifier>>,
    trust: ClientTrust,
}

impl TrustWatch {
    /// Returns the name in a verified certificate.
    pub(crate) fn name_in(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        match &*self.changes.borrow() {
            Some(verifier) => verifier.name_in(chain.first()?),
            None => tls::name_in(chain.first()?),
        }
    }

    /// Resolves, with the reason, when a change rejects the chain of the client at `address`. That is audited.
    pub(crate) async fn revoked(mut self, chain: Chain, address: String) -> String {
        let certificate = self.name_in(&chain);
        // `self` keeps the sender alive, so `changed` does not fail.
        let error = loop {
            let _ = self.changes.changed().await;
            if let Some(Err(error)) = self.changes.borrow_and_update().as_ref().map(|it| it.verify(&chain)) {
                break error;
            }
        };

        let reason = format!("the client's certificate is no longer accepted: {error}");
        let ClientTrust { broker, caller, .. } = self.trust;
        let caller = broker.authenticator().with_certificate_user(Caller { address, certificate, ..caller });
        broker.audit().login_ended(&caller, &reason);
        reason
    }
}
