//! The certificates that listeners present and trust: given as PEM text, or in files that are reloaded when they
//! change.
//!
//! **Invariants**
//! - A new certificate is used from the next handshake on; existing connections stay open.
//! - Unusable files change nothing: the node keeps its current certificates and logs a warning.
//! - From 30 days before a certificate expires, a warning is logged once a day; a metric has the expiry time.

use super::Gateway;
use crate::{
    config::{self, Listener},
    metrics::OfListener,
    runtime::Phase,
    tls::{self, Clients, Identity, Pem, Revoked, Roots, TlsError, Watch},
};
use rustls::ServerConfig;
use std::{path::PathBuf, sync::atomic::Ordering, time::Duration};

/// The time before a certificate's expiry at which warnings begin, in seconds.
const WARN_BEFORE_S: u64 = 30 * DAY_S;
/// The interval between checks of the expiry while no warning is due.
const CHECK_AGAIN: Duration = Duration::from_secs(60);
/// The interval between warnings of a certificate's expiry.
const WARN_AGAIN: Duration = Duration::from_secs(DAY_S);
const DAY_S: u64 = 24 * 3_600;

/// Certificates and key of a node.
#[derive(Clone, Debug)]
pub struct Certificates {
    cluster: String,
    files: config::Tls,
    given: Option<Pem>,
}

impl Certificates {
    /// Uses `pem` if it is given, and otherwise the files that the config names.
    pub fn new(config: &config::Config, given: Option<Pem>) -> Self {
        Self { cluster: config.cluster.name.clone(), files: config.tls.clone(), given }
    }

    /// Loads the node's own certificate and key.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        match &self.given {
            Some(given) => Identity::from_pem(&given.certificate, &given.key),
            None => Identity::read(&self.files.certificate, &self.files.key),
        }
    }

    /// Builds a listener's TLS config, which accepts all clients unless the listener requires client certificates.
    pub(super) fn answer(&self, identity: &Identity, listener: &Listener) -> Result<ServerConfig, TlsError> {
        let clients = listener.client_certificates.then(|| self.clients(listener)).transpose()?;
        tls::listener_config(identity, clients.as_ref())
    }

    fn clients(&self, listener: &Listener) -> Result<Clients, TlsError> {
        let roots = match (&listener.client_ca, &self.given) {
            (Some(ca), _) => Roots::read(ca)?,
            (None, Some(given)) => Roots::from_pem(&given.ca)?,
            (None, None) => Roots::read(&self.files.ca)?,
        };
        let revoked = self.files.revoked.as_deref().map_or(Ok(Revoked::default()), Revoked::read)?;
        Ok(Clients { cluster: self.cluster.clone(), roots, revoked, unnamed: listener.client_ca.is_some() })
    }

    /// Returns the files that a listener's TLS config is built from.
    fn files(&self, listener: &Listener) -> Vec<PathBuf> {
        let own = [&self.files.certificate, &self.files.key].into_iter().filter(|_| self.given.is_none());
        let of_clients = [Some(&self.files.ca), self.files.revoked.as_ref(), listener.client_ca.as_ref()];
        let of_clients = of_clients.into_iter().flatten().filter(|_| listener.client_certificates);
        own.chain(of_clients).cloned().collect()
    }
}

impl Gateway {
    /// Returns an explanation for failing handshakes if the node's certificate has expired.
    pub fn certificate_over(&self) -> Option<String> {
        let ends_s = self.0.certificate_ends_s.load(Ordering::Relaxed);
        (ends_s > 0 && ends_s <= self.now_s()).then(|| {
            let ago = in_words(self.now_s() - ends_s);
            format!(
                "node certificate expired {ago} ago and clients reject it; issue a new one with `highwater cert node`"
            )
        })
    }

    fn now_s(&self) -> u64 {
        self.0.env.now_ms() / 1_000
    }

    /// Records the expiry of the certificate now in use.
    pub(super) fn note_end(&self, listener: &Listener, identity: &Identity) {
        let ends_s = identity.ends_s().unwrap_or(0);
        self.0.certificate_ends_s.store(ends_s, Ordering::Relaxed);
        let shown = i64::try_from(ends_s).unwrap_or(i64::MAX);
        let of = OfListener { listener: listener.bind.to_string() };
        self.0.broker.metrics().certificate_expiration_timestamp_seconds.get_or_create(&of).set(shown);
    }

    /// Warns of the certificate's expiry, and reloads the listener's files when they change, until the node drains.
    pub(super) fn renew(
        self,
        certificates: Certificates,
        listener: Listener,
        take: impl Fn(ServerConfig),
    ) -> impl Future<Output = ()> {
        // No files are watched in a simulation: virtual time does not advance while another thread reads them.
        let files = if self.0.env.is_simulated() { Vec::new() } else { certificates.files(&listener) };
        self.renew_from(Watch::new(files), certificates, listener, take)
    }

    async fn renew_from(
        self,
        mut watch: Watch,
        certificates: Certificates,
        listener: Listener,
        take: impl Fn(ServerConfig),
    ) {
        let mut draining = std::pin::pin!(self.0.phases.reached(Phase::Draining));
        loop {
            let pause = if self.warn_of_end() || watch.is_empty() { WARN_AGAIN } else { CHECK_AGAIN };
            tokio::select! {
                biased;
                () = &mut draining => return,
                () = watch.changed() => {}
                () = tokio::time::sleep(pause) => continue,
            }

            match certificates.identity().and_then(|it| Ok((certificates.answer(&it, &listener)?, it))) {
                Ok((answer, identity)) => {
                    take(answer);
                    self.note_end(&listener, &identity);
                    tracing::info!(listener = %listener.bind, "reloaded TLS certificates");
                }
                Err(error) => tracing::warn!(
                    listener = %listener.bind,
                    %error,
                    "failed to reload the changed [tls] files; keeping the current certificates"
                ),
            }
        }
    }

    /// Logs a warning if the certificate expires soon or has expired. Returns whether it did.
    pub(super) fn warn_of_end(&self) -> bool {
        let ends_s = self.0.certificate_ends_s.load(Ordering::Relaxed);
        let left = ends_s.saturating_sub(self.now_s());
        if ends_s == 0 || left > WARN_BEFORE_S {
            return false;
        }

        match self.certificate_over() {
            Some(message) => tracing::error!("{message}"),
            None => tracing::warn!(
                "node certificate expires in {}, after which clients and peers will reject it; issue a new one with \
                 `highwater cert node` (no restart needed)",
                in_words(left)
            ),
        }
        true
    }
}

fn in_words(seconds: u64) -> String {
    match seconds {
        0..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / DAY_S),
    }
}
