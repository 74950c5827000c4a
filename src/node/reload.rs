//! Reloads the certificates of the peer network and the files of the archive. Listeners, OAuth providers and mirrors
//! reload their own. If new files are unusable, the previous ones stay in use.

use crate::{Node, preflight};
use highwater_broker::config::Config;
use highwater_protocol::tls::{FileWatcher, Pem};
use highwater_raft::transport::quic::QuicNetwork;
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
    mut watch: FileWatcher,
    config: Config,
    supplied: Option<Pem>,
    quic: Arc<QuicNetwork>,
) {
    loop {
        watch.changed().await;
        let identity = preflight::peer_identity(&config, supplied.as_ref()).map_err(|error| error.to_string());
        match identity.and_then(|identity| quic.replace_identity(&identity).map_err(|error| error.to_string())) {
            Ok(()) => tracing::info!("reloaded the [tls] files for peer connections"),
            Err(error) => tracing::warn!(
                error,
                "failed to reload the [tls] files for peer connections; keeping the previous certificates"
            ),
        }
    }
}

#[cfg(feature = "archive")]
pub(crate) async fn archive_files(mut reloads: tokio::sync::watch::Receiver<()>, bucket: highwater_archive::Bucket) {
    while reloads.changed().await.is_ok() {
        match bucket.reload() {
            Ok(()) => tracing::info!("reloaded the [archive] files"),
            Err(error) => tracing::warn!(error, "failed to reload the [archive] files; keeping the previous ones"),
        }
    }
}
