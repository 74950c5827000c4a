//! Reconnects to a source when the node reloads its credential files.

use super::url::Url;
use crate::{Node, error::Result};

/// Runs a task of a mirror until it ends, or must start again with reloaded files. Unusable files leave it running.
pub(crate) async fn until_reloaded(node: &Node, mirror: String, task: impl Future<Output = ()>) {
    let mut reloads = node.service.broker.watch_reloads();
    let mut task = Box::pin(task);
    loop {
        tokio::select! {
            biased;
            () = &mut task => return,
            Ok(()) = reloads.changed() => {}
        }
        match check_files(node, &mirror) {
            Ok(()) => return tracing::info!(mirror, "reloaded the mirror's files; reconnecting to its source"),
            Err(error) => {
                tracing::warn!(mirror, %error, "failed to reload the mirror's files; keeping its connections")
            }
        }
    }
}

fn check_files(node: &Node, mirror: &str) -> Result<()> {
    if let Some(link) = node.metadata().mirrors.links.get(mirror) {
        let url = Url::parse(&link.config.source, &node.service.secrets_dir)?;
        url.read_tls_files()?;
        url.read_login()?;
    }
    Ok(())
}
