//! The nodes that a command last found through a node's config file, cached in `~/.cache/highwater`. They keep the file
//! usable after the nodes that it names have left the cluster.
//!
//! The cache holds only addresses: each node is still verified with the file's CA. Failures to use it are ignored.

use super::find::ClusterFile;
use crate::client::Client;
use ring::digest::{SHA256, digest};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// Longest delay of a command for the list of nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The cached nodes of one config file.
pub(super) struct KnownNodes {
    path: PathBuf,
    configured: Vec<String>,
    cached: Vec<String>,
}

impl KnownNodes {
    /// Reads the cache of a node's config file. `None` for other ways to name a cluster, and without a home directory.
    pub(super) fn read(cluster: &ClusterFile) -> Option<Self> {
        let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?;
        Self::read_in(&cache.join("highwater"), cluster)
    }

    fn read_in(directory: &Path, cluster: &ClusterFile) -> Option<Self> {
        let own = cluster.nodes.first().filter(|_| !cluster.from_dev)?;
        let key = digest(&SHA256, &[fs::read(&cluster.ca).ok()?, own.native.clone().into_bytes()].concat());
        let name: String = key.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();

        let path = directory.join(format!("nodes-{name}"));
        let cached = fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned).collect();
        Some(Self { path, configured: cluster.addresses(), cached })
    }

    /// Returns the addresses to try: the file's own node, the cached nodes, then the file's other seeds.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for address in self.configured.iter().take(1).chain(&self.cached).chain(&self.configured) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Asks the cluster for its nodes, and caches them.
    pub(super) async fn update(&self, client: &Client) {
        if let Ok(Ok(current)) = tokio::time::timeout(REQUEST_TIMEOUT, client.node_addresses()).await
            && let Err(error) = self.store(&current)
        {
            tracing::debug!(path = %self.path.display(), %error, "failed to cache the cluster's nodes");
        }
    }

    /// Writes nothing as long as the config file alone leads to all nodes.
    fn store(&self, current: &[String]) -> std::io::Result<()> {
        let is_needed = !self.cached.is_empty() || current.iter().any(|address| !self.configured.contains(address));
        if !is_needed || current.is_empty() || current == self.cached {
            return Ok(());
        }

        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let temporary = self.path.with_extension(std::process::id().to_string());
        fs::write(&temporary, current.join("\n") + "\n")?;
        fs::rename(temporary, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::config;

    #[test]
    fn config_file_leads_to_nodes_that_joined_later_but_not_to_those_of_another_ca() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node-1.toml");
        fs::write(&file, config::render_dev_config(&config::build_dev_config(17420, 2, 1).unwrap())).unwrap();
        let cluster = ClusterFile { ca: dir.path().join("ca.pem"), ..config::cluster_file_from_config(&file).unwrap() };
        fs::write(&cluster.ca, "one CA").unwrap();
        let cache = dir.path().join("cache");
        let read = || KnownNodes::read_in(&cache, &cluster).unwrap();

        read().store(&cluster.addresses()).unwrap();
        assert!(!cache.exists());

        for joined in ["c:1", "d:1"] {
            read().store(&[joined.to_owned()]).unwrap();
            assert_eq!(read().addresses(), ["127.0.0.1:17420", joined, "127.0.0.1:17430"]);
        }

        fs::write(&cluster.ca, "another CA").unwrap();
        assert_eq!(read().addresses(), cluster.addresses());
    }
}
