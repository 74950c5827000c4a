//! The nodes that a client last found through a node's config file, cached in `~/.cache/highwater`. They keep the file
//! usable after the nodes that it names have left the cluster. Failures to use the cache are ignored.
//!
//! **Invariant:** a cached address is used only for the cluster that reported it. The CA does not show that, since
//! clusters may share one.

use super::{ClusterFile, Environment};
use crate::{Builder, Client, ConnectError};
use ring::digest::{SHA256, digest};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Longest delay of a new client for the list of nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Numbers the temporary files of this process.
static WRITES: AtomicU64 = AtomicU64::new(0);

/// Connects to a node that `cluster` names, or that an earlier client has found through it.
pub(super) async fn connect(
    builder: Builder,
    cluster: &ClusterFile,
    environment: &Environment,
) -> Result<Client, ConnectError> {
    let connect_to = |addresses: Vec<String>| addresses.into_iter().fold(builder.clone(), Builder::bootstrap).connect();
    let Some(known) = KnownNodes::read(cluster, environment) else { return connect_to(cluster.addresses()).await };

    let mut client = connect_to(known.addresses()).await?;
    if !known.admits(client.cluster_id()) {
        client.disconnect().await;
        client = connect_to(cluster.addresses()).await?;
    }
    known.update(&client).await;
    Ok(client)
}

/// The cached nodes of one config file. The cache file has a line with their cluster's id, then one for each address.
struct KnownNodes {
    path: PathBuf,
    configured: Vec<String>,
    cluster_id: Option<u64>,
    cached: Vec<String>,
}

impl KnownNodes {
    /// Reads the cache of a node's config file. `None` for other ways to name a cluster, and without a home directory.
    fn read(cluster: &ClusterFile, environment: &Environment) -> Option<Self> {
        Self::read_in(&environment.xdg_directory("XDG_CACHE_HOME", ".cache")?, cluster)
    }

    fn read_in(directory: &Path, cluster: &ClusterFile) -> Option<Self> {
        if cluster.from_dev || cluster.nodes.is_empty() {
            return None;
        }

        let configured = cluster.addresses();
        let described = format!("{} {}", cluster.name, configured.join(" "));
        let key = digest(&SHA256, &[fs::read(&cluster.ca).ok()?, described.into_bytes()].concat());
        let name: String = key.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();

        let path = directory.join(format!("nodes-{name}"));
        let text = fs::read_to_string(&path).unwrap_or_default();
        let mut lines = text.lines();
        let cluster_id: Option<u64> = lines.next().and_then(|line| line.parse().ok());
        let cached = lines.filter(|_| cluster_id.is_some()).map(str::to_owned).collect();
        Some(Self { path, configured, cluster_id, cached })
    }

    /// Returns the addresses to try: the file's own node, the cached nodes, then the file's other seeds.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for address in self.configured.iter().take(1).chain(&self.cached).chain(&self.configured) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Whether a client may use the cluster that responded at one of the [`addresses`](Self::addresses).
    fn admits(&self, cluster_id: Option<u64>) -> bool {
        self.cached.is_empty() || cluster_id == self.cluster_id
    }

    /// Asks the cluster for its nodes, and caches them.
    async fn update(&self, client: &Client) {
        if let Ok(Ok(current)) = tokio::time::timeout(REQUEST_TIMEOUT, client.node_addresses()).await
            && let Some(cluster_id) = client.cluster_id()
            && let Err(error) = self.store(cluster_id, &current)
        {
            tracing::debug!(path = %self.path.display(), %error, "failed to cache the cluster's nodes");
        }
    }

    /// Writes nothing as long as the config file alone leads to all nodes.
    fn store(&self, cluster_id: u64, current: &[String]) -> std::io::Result<()> {
        let is_needed = !self.cached.is_empty() || current.iter().any(|address| !self.configured.contains(address));
        let is_unchanged = self.cluster_id == Some(cluster_id) && current == self.cached;
        if !is_needed || current.is_empty() || is_unchanged {
            return Ok(());
        }

        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let writer = WRITES.fetch_add(1, Relaxed);
        let temporary = self.path.with_extension(format!("{}-{writer}", std::process::id()));
        fs::write(&temporary, format!("{cluster_id}\n{}\n", current.join("\n")))?;
        fs::rename(temporary, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locator::tests::describe_local_config;

    #[test]
    fn config_file_leads_to_nodes_that_joined_later_but_not_to_those_of_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = ClusterFile { ca: dir.path().join("ca.pem"), ..describe_local_config(1, 2) };
        fs::write(&cluster.ca, "one CA").unwrap();
        let cache = dir.path().join("cache");
        let read = || KnownNodes::read_in(&cache, &cluster).unwrap();

        read().store(1, &cluster.addresses()).unwrap();
        assert!(!cache.exists() && read().admits(Some(2)));

        for joined in ["c:1", "d:1"] {
            read().store(1, &[joined.to_owned()]).unwrap();
            assert_eq!(read().addresses(), ["127.0.0.1:7420", joined, "127.0.0.1:7430"]);
        }

        assert_eq!([Some(1), Some(2), None].map(|id| read().admits(id)), [true, false, false]);
        read().store(2, &["d:1".to_owned()]).unwrap();
        assert!(read().admits(Some(2)), "the cluster was created again at the same addresses");

        let other_seeds = ClusterFile { fallback_addresses: Vec::new(), ..cluster.clone() };
        assert_eq!(KnownNodes::read_in(&cache, &other_seeds).unwrap().addresses(), other_seeds.addresses());

        fs::write(&cluster.ca, "another CA").unwrap();
        assert_eq!(read().addresses(), cluster.addresses());
    }
}
