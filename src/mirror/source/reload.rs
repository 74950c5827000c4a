//! Reconnects to a source when the node reloads its credential files.

use super::url::Url;
use crate::{Node, error::Result};

/// Runs a task of a mirror until it ends, or must start again with reloaded files. Unusable files leave it running.
pub(crate) async fn until_reloaded(node: &Node, mirror: String, task: impl Future<Output = ()>) {
    let mut reloads = node.service.broker.watch_reloads();
    let mut reload = node.service.broker.begin_reload("reload the files of a mirror");
    let mut task = Box::pin(task);
    loop {
        let requested = async {
            if reloads.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = &mut task => return,
            () = reload.due(requested) => {}
        }
        if reload.record(&check_files(node, &mirror).map_err(|error| format!("mirror {mirror}: {error}"))) {
            return tracing::info!(mirror, "reloaded the mirror's files; reconnecting to its source");
        }
    }
}

fn check_files(node: &Node, mirror: &str) -> Result<()> {
    if let Some(link) = node.metadata().mirrors.links.get(mirror) {
        let url = Url::parse(&link.config.source, &node.service.secrets_dir)?;
        url.read_tls_files()?;
        url.read_login()?;
        url.read_token()?;
    }
    Ok(())
}
