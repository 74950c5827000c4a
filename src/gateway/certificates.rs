//! The certificates that listeners present and trust: given as PEM text, or in files that are reloaded when they
//! change.
//!
//! **Invariants**
//! - A new certificate is used from the next handshake on; existing connections stay open, unless the
//!   listener no longer accepts their client certificates (`revocation`).
//! - An unusable certificate replaces none, and delays no revocation. The failure shows in the log and in health.
//! - A certificate that is not valid for its listener's advertised host is logged when it is loaded, but still used:
//!   clients may be configured to expect another name. It does not replace one that is valid.
//! - From 30 days before a certificate expires, a warning is logged once a day; a metric has the expiry time.

#[cfg(any(feature = "http", feature = "kafka", feature = "rocketmq", feature = "amqp"))]
use super::tcp::Tls;
use super::{Gateway, revocation::ClientTrust};
use highwater_broker::{
    config::{self, Listener, Protocol, TlsMode},
    metrics::ListenerLabel,
    runtime::{Env, Phase, run_critical},
};
use highwater_protocol::{
    clock,
    tls::{self, ClientVerifier, Clients, FileWatcher, Identity, Pem, Revoked, Roots, TlsError},
};
use highwater_raft::{NodeId, transport::tls::NodeIdentity};
use rustls::ServerConfig;
use std::{path::PathBuf, sync::atomic::Ordering, time::Duration};

/// The time before a certificate's expiry at which warnings begin, in seconds.
const EXPIRY_WARN_THRESHOLD_S: u64 = 30 * DAY_S;
/// The interval between checks of the expiry while no warning is due.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between warnings of a certificate's expiry.
const EXPIRY_WARN_INTERVAL: Duration = Duration::from_secs(DAY_S);
const DAY_S: u64 = 24 * 3_600;

/// Certificates and key of a node.
#[derive(Clone, Debug)]
pub struct Certificates {
    cluster: String,
    node: NodeId,
    files: config::Tls,
    pem: Option<Pem>,
}

impl Certificates {
    /// Uses `pem` if it is given, and otherwise the files that the config names.
    pub fn new(config: &config::Config, pem: Option<Pem>) -> Self {
        Self { cluster: config.cluster.name.clone(), node: config.node.id.into(), files: config.tls.clone(), pem }
    }

    /// Loads the node's own certificate and key.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        match &self.pem {
            Some(pem) => Identity::from_pem(&pem.certificate, &pem.key),
            None => Identity::read(&self.files.certificate, &self.files.key),
        }
    }

    /// Checks the files without which a listener cannot be opened.
    #[doc(hidden)]
    pub fn check(&self, listener: &Listener) -> Result<(), TlsError> {
        if needs_certificate(listener) {
            listener.client_ca.as_deref().map(Roots::read).transpose()?;
            self.server_config(&self.identity_of(listener)?, listener)?;
        }
        Ok(())
    }

    /// Loads the certificate and key that a listener presents: its own, or else the node's.
    pub(super) fn identity_of(&self, listener: &Listener) -> Result<Identity, TlsError> {
        match &listener.certificate {
            Some(certificate) => Identity::read(certificate, listener.key.as_ref().unwrap_or(certificate)),
            None => self.identity(),
        }
    }

    /// Like [`identity_of`](Self::identity_of), but fails for a certificate that must not replace a working one.
    fn renewed_identity_of(
        &self,
        listener: &Listener,
        in_use: Option<&Identity>,
        env: &Env,
    ) -> Result<Identity, TlsError> {
        let identity = self.identity_of(listener)?;
        self.server_config(&identity, listener)?;

        let file = listener.certificate.as_ref().unwrap_or(&self.files.certificate);
        let invalid = |why: String| TlsError::Pem { file: file.display().to_string(), what: "certificate", why };
        let has_expired =
            |identity: &Identity| identity.expires_at_s().is_some_and(|at_s| at_s <= env.now_ms() / 1_000);
        if has_expired(&identity) {
            return Err(invalid("it has expired".into()));
        }
        let mismatch = |identity: &Identity| listener.certificate_mismatch(&identity.certificate());
        let works = in_use.is_some_and(|in_use| !has_expired(in_use) && mismatch(in_use).is_none());
        if let Some(problem) = mismatch(&identity).filter(|_| works) {
            return Err(invalid(problem));
        }
        if listener.certificate.is_none() && self.pem.is_none() {
            let [ca_pem, cert_pem, key_pem] = [&self.files.ca, file, &self.files.key]
                .map(|file| tls::pem::plain(&std::fs::read(file).unwrap_or_default()));
            let node = NodeIdentity { cluster_name: self.cluster.clone(), node: self.node, ca_pem, cert_pem, key_pem };
            node.credentials(env).map_err(|error| invalid(error.to_string()))?;
        }
        Ok(identity)
    }

    /// Builds a listener's TLS config, which accepts all clients unless the listener requires client certificates.
    pub(super) fn server_config(&self, identity: &Identity, listener: &Listener) -> Result<ServerConfig, TlsError> {
        let clients = listener.client_certificates.then(|| self.client_auth(listener)).transpose()?;
        if listener.protocol().uses_udp() {
            return tls::listener_config(identity, clients.as_ref());
        }

        let mut config = tls::tcp_listener_config(identity, clients.as_ref())?;
        if listener.protocol() == Protocol::RocketmqGrpc {
            // gRPC clients close a connection on which HTTP/2 was not negotiated.
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        Ok(config)
    }

    /// Builds the verifier of a listener's client certificates, if it requires them.
    pub(super) fn client_verifier(&self, listener: &Listener) -> Result<Option<ClientVerifier>, TlsError> {
        let patterns = listener.certificate_users.iter().filter_map(|pattern| pattern.parse().ok()).collect();
        listener.client_certificates.then(|| ClientVerifier::new(&self.client_auth(listener)?, patterns)).transpose()
    }

    fn client_auth(&self, listener: &Listener) -> Result<Clients, TlsError> {
        let roots = match (&listener.client_ca, &self.pem) {
            (Some(ca), _) => Roots::read(ca)?,
            (None, Some(pem)) => Roots::from_pem(&pem.ca)?,
            (None, None) => Roots::read(&self.files.ca)?,
        };
        let revoked = self.files.revoked.as_deref().map_or(Ok(Revoked::default()), Revoked::read)?;
        Ok(Clients { cluster: self.cluster.clone(), roots, revoked, unnamed: listener.client_ca.is_some() })
    }

    /// Returns the files that a listener's TLS config is built from.
    fn watched_files(&self, listener: &Listener) -> Vec<PathBuf> {
        let identity_files = match &listener.certificate {
            Some(certificate) => [Some(certificate), listener.key.as_ref()],
            None => [&self.files.certificate, &self.files.key].map(|file| self.pem.is_none().then_some(file)),
        };
        let client_auth_files = [Some(&self.files.ca), self.files.revoked.as_ref(), listener.client_ca.as_ref()];
        let client_auth_files = client_auth_files.into_iter().flatten().filter(|_| listener.client_certificates);
        identity_files.into_iter().flatten().chain(client_auth_files).cloned().collect()
    }
}

impl Gateway {
    /// Returns an explanation for failing handshakes if the node's certificate has expired.
    pub fn certificate_expiry_error(&self) -> Option<String> {
        let expires_at_s = self.0.certificate_expires_at_s.load(Ordering::Relaxed);
        (expires_at_s > 0 && expires_at_s <= self.now_s()).then(|| {
            let ago = format_duration(self.now_s() - expires_at_s);
            format!(
                "node certificate expired {ago} ago and clients reject it; issue a new one with `highwater cert node`"
            )
        })
    }

    fn now_s(&self) -> u64 {
        self.0.env.now_ms() / 1_000
    }

    /// Loads the TLS config of a TCP listener, and keeps it up to date. The config is absent if TLS is off, or if it is
    /// optional and the node has no usable certificate.
    #[cfg(any(feature = "http", feature = "kafka", feature = "rocketmq", feature = "amqp"))]
    pub(super) fn load_tcp_tls(&self, listener: &Listener, certificates: &Certificates) -> Result<Tls, TlsError> {
        if listener.tls_mode() == TlsMode::Off {
            return Ok(Tls::off());
        }

        let loaded =
            certificates.identity_of(listener).and_then(|it| Ok((certificates.server_config(&it, listener)?, it)));
        let (config, identity) = match loaded {
            Ok(loaded) => loaded,
            Err(error) if needs_certificate(listener) => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "no usable certificate: the listener accepts plaintext only");
                return Ok(Tls::off());
            }
        };

        let trust = ClientTrust::new(self.0.broker.clone(), listener, certificates.client_verifier(listener)?);
        let tls = Tls::new(config, listener.tls_mode() != TlsMode::Optional, trust.clone(), self.0.env.clone());
        self.record_certificate_expiry(listener, &identity);

        let current = tls.clone();
        self.spawn_certificate_reload(certificates.clone(), listener.clone(), trust, move |new| current.install(new));
        Ok(tls)
    }

    /// Records the expiry of the certificate now in use, and logs if that is not valid for the advertised host.
    pub(super) fn record_certificate_expiry(&self, listener: &Listener, identity: &Identity) {
        match listener.certificate_mismatch(&identity.certificate()) {
            Some(problem) if listener.tls_mode() == TlsMode::Required => tracing::error!("{problem}"),
            Some(problem) => tracing::warn!("{problem}"),
            None => {}
        }

        let expires_at_s = identity.expires_at_s().unwrap_or(0);
        if listener.certificate.is_none() {
            self.0.certificate_expires_at_s.store(expires_at_s, Ordering::Relaxed);
        }
        let gauge_value = i64::try_from(expires_at_s).unwrap_or(i64::MAX);
        let labels = ListenerLabel { listener: listener.bind.to_string() };
        self.0.broker.metrics().certificate_expiration_timestamp_seconds.get_or_create(&labels).set(gauge_value);
    }

    /// Warns of the certificate's expiry, and reloads the listener's files when they change, until the node drains.
    pub(super) fn spawn_certificate_reload(
        &self,
        certificates: Certificates,
        listener: Listener,
        trust: ClientTrust,
        install: impl Fn(ServerConfig) + Send + Sync + 'static,
    ) {
        // No files are watched in a simulation: virtual time does not advance while another thread reads them.
        let files = if self.0.env.is_simulated() { Vec::new() } else { certificates.watched_files(&listener) };
        let watch = FileWatcher::new(files)
            .with_revocations(listener.client_certificates)
            .with_reloads(self.0.broker.watch_reloads());
        let reload = self.clone().run_certificate_reload(watch, certificates, listener, trust, install);
        self.0.env.spawn(run_critical(self.0.env.clone(), "the certificate reload task", reload));
    }

    async fn run_certificate_reload(
        self,
        mut watch: FileWatcher,
        certificates: Certificates,
        listener: Listener,
        trust: ClientTrust,
        install: impl Fn(ServerConfig),
    ) {
        let mut draining = std::pin::pin!(self.0.phases.wait_for(Phase::Draining));
        let mut reload = self.0.broker.begin_reload("reload the TLS files of a listener");
        let mut in_use = certificates.identity_of(&listener).ok();
        let mut next_check = clock::now();
        loop {
            tokio::select! {
                biased;
                () = &mut draining => return,
                () = tokio::time::sleep_until(next_check) => {
                    let expires_at_s = in_use.as_ref().and_then(Identity::expires_at_s);
                    let has_warned = match listener.certificate {
                        Some(_) => self.warn_if_listener_certificate_expiring(&listener, expires_at_s),
                        None => self.warn_if_certificate_expiring(),
                    };
                    let is_daily = has_warned || watch.is_empty();
                    next_check = clock::now() + if is_daily { EXPIRY_WARN_INTERVAL } else { EXPIRY_CHECK_INTERVAL };
                    continue;
                }
                () = reload.due(watch.changed()) => {}
            }

            let renewed = certificates.renewed_identity_of(&listener, in_use.as_ref(), &self.0.env).map(|identity| {
                self.record_certificate_expiry(&listener, &identity);
                in_use = Some(identity);
            });
            let installed = in_use.as_ref().map_or(Ok::<(), TlsError>(()), |identity| {
                let verifier = certificates.client_verifier(&listener)?;
                install(certificates.server_config(identity, &listener)?);
                trust.install(verifier);
                Ok(())
            });
            if reload.record(&renewed.and(installed)) {
                next_check = clock::now();
                tracing::info!(listener = %listener.bind, "reloaded TLS certificates");
            }
        }
    }

    /// Logs a warning if a listener's own certificate expires soon or has expired. Returns whether it did.
    fn warn_if_listener_certificate_expiring(&self, listener: &Listener, expires_at_s: Option<u64>) -> bool {
        match expires_at_s.map(|expires_at_s| expires_at_s.saturating_sub(self.now_s())) {
            Some(0) => tracing::error!(listener = %listener.bind, "listener certificate has expired; replace it"),
            Some(remaining_s) if remaining_s <= EXPIRY_WARN_THRESHOLD_S => tracing::warn!(
                listener = %listener.bind,
                "listener certificate expires in {}; replace it (no restart needed)",
                format_duration(remaining_s)
            ),
            _ => return false,
        }
        true
    }

    /// Logs a warning if the node's certificate expires soon or has expired. Returns whether it did.
    pub fn warn_if_certificate_expiring(&self) -> bool {
        let expires_at_s = self.0.certificate_expires_at_s.load(Ordering::Relaxed);
        let remaining_s = expires_at_s.saturating_sub(self.now_s());
        if expires_at_s == 0 || remaining_s > EXPIRY_WARN_THRESHOLD_S {
            return false;
        }

        match self.certificate_expiry_error() {
            Some(message) => tracing::error!("{message}"),
            None => tracing::warn!(
                "node certificate expires in {}, after which clients and peers will reject it; issue a new one with \
                 `highwater cert node` (no restart needed)",
                format_duration(remaining_s)
            ),
        }
        true
    }
}

/// Whether a listener must offer TLS. One that offers it only by default may accept plaintext alone.
fn needs_certificate(listener: &Listener) -> bool {
    match listener.tls_mode() {
        TlsMode::Off => false,
        TlsMode::Optional => listener.tls.is_some() || listener.certificate.is_some(),
        _ => true,
    }
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..7_200 => format!("{} minutes", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / DAY_S),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_validity_is_given_in_the_largest_unit_of_which_there_are_two() {
        let texts = [7_199, 7_200, 172_799, 172_800].map(format_duration);
        assert_eq!(texts, ["119 minutes", "2 hours", "47 hours", "2 days"]);
    }
}
