//! Reloads the certificates of the peer network and the files of the archive. Listeners, OAuth providers and mirrors
//! reload their own. If new files are unusable, the previous ones stay in use.

use crate::{Node, preflight, startup::Startup};
use highwater_broker::{config::Config, runtime::Reload};
use highwater_protocol::tls::{FileWatcher, Pem};
use highwater_raft::transport::{quic::QuicNetwork, tls::NodeIdentity};
use std::{path::PathBuf, sync::Arc};

impl Node {
    /// Reads the node's certificates and credential files again, as `highwater serve` does on SIGHUP. That happens in
    /// the background, and each result is logged. If files are unusable, the previous ones stay in use. The config is
    /// not read again.
    pub fn reload_credentials(&self) {
        tracing::info!("reloading certificates and credential files");
        let broker = self.0.broker.clone();
        self.0.arbiters.spawn_background(&self.0.env, move || async move { broker.reload_credentials() });
    }
}

/// Returns the files that [`preflight::peer_identity`] reads.
pub(crate) fn peer_files(config: &Config, supplied: Option<&Pem>) -> Vec<PathBuf> {
    let identity_files = [&config.tls.ca, &config.tls.certificate, &config.tls.key];
    identity_files.into_iter().filter(|_| supplied.is_none()).chain(&config.tls.revoked).cloned().collect()
}

pub(crate) async fn peer_certificates(
    Startup { config, env, controller, .. }: Startup,
    mut watch: FileWatcher,
    supplied: Option<Pem>,
    quic: Arc<QuicNetwork>,
) {
    let mut reload = Reload::new(controller.background(), "reload the [tls] files for peer connections");
    let mut in_use = quic.initial_identity().clone();
    loop {
        reload.due(watch.changed()).await;
        let replaced = preflight::verified_identity(&config, supplied.as_ref(), &env).and_then(|(identity, _)| {
            quic.replace_identity(&identity).map_err(|error| preflight::FileError::identity(&config, error))?;
            in_use = identity;
            Ok(())
        });

        // Other files that are unusable delay no revocation. Of two lists of one CA, the first counts.
        if let (Err(_), Ok(revocations)) = (&replaced, preflight::revocations(&config)) {
            let ca_pem = [&revocations[..], b"\n", &in_use.ca_pem].concat();
            // The failure of the reload is reported.
            let _ = quic.replace_identity(&NodeIdentity { ca_pem, ..in_use.clone() });
        }
        if reload.record(&replaced) {
            tracing::info!("reloaded the [tls] files for peer connections");
        }
    }
}

#[cfg(feature = "archive")]
pub(crate) async fn archive_files(
    mut requests: tokio::sync::watch::Receiver<()>,
    mut credentials: FileWatcher,
    bucket: highwater_archive::Bucket,
    node: Startup,
) {
    let mut reload = Reload::new(node.controller.background(), "reload the [archive] files");
    while requests.has_changed().is_ok() {
        reload.due(futures_util::future::select(Box::pin(requests.changed()), Box::pin(credentials.changed()))).await;
        if reload.record(&bucket.reload()) {
            tracing::info!("reloaded the [archive] files");
        }
    }
}
