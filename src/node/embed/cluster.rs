//! A complete cluster embedded in a program.

use crate::{Node, NodeError};
use futures_util::future::{join_all, select_all};
use highwater_broker::config::{Config, Listener, ListenerKind};
use highwater_client::{Client, ClientSet, ConnectError, shut_down_all, shutdown_reserve};
use highwater_protocol::{
    clock, limits,
    tls::{Authority, TlsError},
};
use highwater_raft::env::Env;
use std::{
    fs::File,
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

/// The cluster's name, which its certificates carry.
const CLUSTER_NAME: &str = "embedded";

/// Cluster whose nodes all run in this process. They keep everything in one directory: data, certificates, and a config
/// file each.
///
/// ```no_run
/// # mod highwater { pub use {highwater_node::{self as node, embed}, highwater_protocol::Result}; }
/// use highwater::embed::LocalCluster;
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = LocalCluster::open("data", 3).await?;
/// let client = cluster.client().await?;
/// tokio::select! {
///     error = cluster.failed() => return Err(error.into()),
///     signal = tokio::signal::ctrl_c() => signal?,
/// }
/// cluster.shutdown().await?;
/// # Ok(()) }
/// ```
/// Other programs on this machine, such as the command line, can reach the cluster while it runs:
/// `highwater --cluster data/node-1.toml topic list`.
pub struct LocalCluster {
    nodes: Vec<Node>,
    directory: PathBuf,
    clients: ClientSet,
}

impl LocalCluster {
    /// Starts the cluster of `nodes` nodes stored in `directory`, or creates it there, and resolves when all nodes
    /// are serving. The first start creates certificates and chooses ports on 127.0.0.1, which later starts reuse.
    ///
    /// # Errors
    /// When the directory cannot be written, a port is in use, or a node does not start. Nodes that had started are
    /// stopped again first.
    pub async fn open(directory: impl AsRef<Path>, nodes: u16) -> Result<Self, NodeError> {
        let directory = directory.as_ref();
        std::fs::create_dir_all(directory).map_err(|error| directory_error(directory, &error))?;
        let directory = directory.canonicalize().map_err(|error| directory_error(directory, &error))?;
        let configs = load_or_create_configs(&directory, nodes.max(1))?;
        ensure_certificates(&directory, &configs).map_err(|error| NodeError::Identity(error.to_string()))?;

        let mut cluster = Self { nodes: Vec::new(), directory, clients: ClientSet::default() };
        for config in configs {
            match Node::builder(config).start().await {
                Ok(node) => {
                    node.stop_on_failure();
                    cluster.nodes.push(node);
                }
                Err(error) => {
                    let _ = cluster.shutdown().await;
                    return Err(error);
                }
            }
        }

        let serving = async {
            for node in &cluster.nodes {
                node.serving().await;
            }
        };
        let error = tokio::select! {
            biased;
            error = cluster.failed() => error,
            () = serving => return Ok(cluster),
        };
        let _ = cluster.shutdown().await;
        Err(error)
    }

    /// Connects a client to the nodes over in-process channels. It keeps working while a majority of the nodes does.
    ///
    /// # Errors
    /// When no node responds.
    pub async fn client(&self) -> Result<Client, ConnectError> {
        match &self.nodes[..] {
            // This client is closed with the node's error when the node fails.
            [node] => Ok(node.client()),
            nodes => Client::in_process(nodes).await.inspect(|client| self.clients.insert(client)),
        }
    }

    /// Returns the cluster's nodes, in the order of their ids.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the path of the CA certificate for clients in other programs to trust.
    pub fn ca(&self) -> PathBuf {
        self.directory.join("certs/ca.pem")
    }

    /// Resolves with the error of the first node that fails, for every caller. The other nodes keep serving, as long as
    /// they are a majority. Cancel-safe.
    pub async fn failed(&self) -> NodeError {
        let wait_for_failure = |node: &Node| {
            let node = node.clone();
            Box::pin(async move {
                match node.run().await {
                    Err(error) => error,
                    // A node that was stopped on purpose has not failed.
                    Ok(()) => std::future::pending().await,
                }
            })
        };
        if self.nodes.is_empty() {
            return std::future::pending().await;
        }
        select_all(self.nodes.iter().map(wait_for_failure)).await.0
    }

    /// [Shuts down](Client::shutdown_within) the clients of the cluster and of its nodes, then stops all nodes, and
    /// returns within `timeout`. All acknowledged records are on their disks.
    ///
    /// # Errors
    /// The same as for [`Node::shutdown_within`].
    pub async fn shutdown_within(self, timeout: Duration) -> highwater_protocol::Result<()> {
        let timeout = timeout.min(Duration::from_millis(limits::CLIENT_TIMEOUT_MS_MAX));
        let deadline = clock::now() + timeout;
        let clients = shut_down_all(self.open_clients(), timeout - shutdown_reserve(timeout)).await;

        let stop = |_| {
            let (nodes, clients) = (self.nodes.clone(), clients.clone());
            async move { join_all(nodes.iter().map(|node| node.stop_by(deadline, clients.clone()))).await }
        };
        self.nodes[0].on_client_thread(stop).await.into_iter().collect()
    }

    /// Like [`shutdown_within`](Self::shutdown_within), with `node.drain_ms` (10 s by default) for the clients. It then
    /// waits until the nodes have stopped.
    ///
    /// # Errors
    /// The error of the first node that failed, or else that of the clients; all nodes are stopped regardless.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        let timeout = self.nodes.iter().map(Node::drain_time).max().unwrap_or_default();
        let clients = shut_down_all(self.open_clients(), timeout).await;

        // Stopped together, the nodes hold no elections to replace each other.
        let nodes = join_all(self.nodes.iter().map(Node::stop)).await;
        nodes.into_iter().chain([clients.map_err(|error| NodeError::client_shutdown(&error))]).collect()
    }

    fn open_clients(&self) -> Vec<Client> {
        let sets = self.nodes.iter().map(|node| &*node.0.clients).chain([&self.clients]);
        sets.flat_map(ClientSet::open_clients).collect()
    }
}

impl std::fmt::Debug for LocalCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalCluster").field("directory", &self.directory).field("nodes", &self.nodes.len()).finish()
    }
}

/// Loads the nodes' configs from `directory`, with their paths updated to its current location, or creates new configs.
fn load_or_create_configs(directory: &Path, nodes: u16) -> Result<Vec<Config>, NodeError> {
    let config_path = |id: u16| directory.join(format!("node-{id}.toml"));
    let mut configs = Vec::new();
    if config_path(1).exists() {
        for id in 1..=nodes {
            configs
                .push(Config::load(&config_path(id)).map_err(|problems| NodeError::Directory(problems.to_string()))?);
        }
        if configs[0].cluster.seeds.len() != configs.len() {
            let count = configs[0].cluster.seeds.len();
            return Err(NodeError::Directory(format!(
                "{} contains a cluster of {count} nodes, not {nodes}",
                directory.display()
            )));
        }
    } else {
        let ports = find_free_ports(usize::from(nodes)).map_err(|error| directory_error(directory, &error))?;
        configs.extend((1..=nodes).map(|id| node_config(id, &ports)));
    }

    for (id, config) in (1..).zip(&mut configs) {
        config.node.data_dir = directory.join(format!("node-{id}"));
        config.tls.ca = directory.join("certs/ca.pem");
        config.tls.certificate = directory.join(format!("certs/node-{id}.pem"));
        config.tls.key = directory.join(format!("certs/node-{id}.key"));
    }

    // The config of node 1 is written last, so that its presence means that all configs exist.
    for (id, config) in (1..=nodes).zip(&configs).rev() {
        write_atomically(&config_path(id), &config.to_toml()).map_err(|error| directory_error(directory, &error))?;
    }
    Ok(configs)
}

/// Writes a file atomically.
fn write_atomically(path: &Path, text: &str) -> io::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|existing| existing == text) {
        return Ok(());
    }

    let temp_path = path.with_extension("toml.new");
    let mut file = File::create(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;

    std::fs::rename(temp_path, path)?;
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

fn node_config(id: u16, ports: &[[u16; 4]]) -> Config {
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut config = Config::local(id, u16::try_from(ports.len()).unwrap_or(u16::MAX));
    config.cluster.name = CLUSTER_NAME.into();
    for (seed, [_, peer, control, _]) in config.cluster.seeds.iter_mut().zip(ports) {
        seed.peer = loopback(*peer).into();
        seed.control = loopback(*control).into();
    }

    let [native, peer, control, http] = ports[usize::from(id) - 1];
    config.node.peer_bind = loopback(peer);
    config.node.control_bind = loopback(control);
    config.listeners.0 = vec![Listener::new(ListenerKind::Native, loopback(native))];
    if cfg!(feature = "http") {
        config.listeners.0.push(Listener::new(ListenerKind::Http, loopback(http)));
    }
    config.log.wal_file_bytes = limits::WAL_FILE_BYTES_DEV;
    config
}

/// Finds four unused ports for each node: for native clients, for the peer and control traffic between nodes, and for
/// HTTP. None is ephemeral, because any new socket could take such a port from a stopped node.
fn find_free_ports(nodes: usize) -> io::Result<Vec<[u16; 4]>> {
    let range = 20_000..32_768;
    let start = usize::try_from(Env::real().random_below(range.len() as u64)).unwrap_or(0);
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
    };

    let mut free = range.clone().cycle().skip(start).take(range.len()).filter(is_free);
    let ports: Option<_> = (0..nodes).map(|_| Some([free.next()?, free.next()?, free.next()?, free.next()?])).collect();
    ports.ok_or_else(|| io::Error::other(format!("too few ports in {range:?} can be bound on 127.0.0.1")))
}

fn ensure_certificates(directory: &Path, configs: &[Config]) -> Result<(), TlsError> {
    let certs = directory.join("certs");
    let now_ms = Env::real().now_ms();
    if configs.iter().all(|config| config.tls.certificate.exists() && config.tls.key.exists()) {
        return Ok(());
    }

    if !certs.join("ca.pem").exists() {
        // A key without its certificate is left from an interrupted start, and has signed nothing.
        let _ = std::fs::remove_file(certs.join("ca.key"));
    }
    let nodes = u16::try_from(configs.len()).unwrap_or(u16::MAX);
    Authority::write_local_cluster(&certs, CLUSTER_NAME, nodes, now_ms, |_| None)
}

fn directory_error(directory: &Path, error: &io::Error) -> NodeError {
    NodeError::Directory(format!("{}: {error}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_cluster_chooses_no_ephemeral_port() {
        assert!(find_free_ports(5).unwrap().as_flattened().iter().all(|port| *port < 32_768));
    }

    #[test]
    fn local_cluster_keeps_its_ports_when_its_directory_is_moved() {
        let parent = tempfile::tempdir().unwrap();
        let before = parent.path().join("before");
        let after = parent.path().join("after");
        std::fs::create_dir(&before).unwrap();
        let created = load_or_create_configs(&before, 3).unwrap();
        ensure_certificates(&before, &created).unwrap();

        std::fs::rename(&before, &after).unwrap();
        let reloaded = load_or_create_configs(&after, 3).unwrap();
        assert_eq!(reloaded[2].listeners, created[2].listeners);
        assert_eq!(reloaded[2].cluster, created[2].cluster);
        assert_eq!(reloaded[2].node.data_dir, after.join("node-3"));
        ensure_certificates(&after, &reloaded).unwrap();

        let error = load_or_create_configs(&after, 1).unwrap_err().to_string();
        assert!(error.contains("a cluster of 3 nodes, not 1"), "{error}");
    }

    /// Half-created configs and certificates are created again, as after a process that was killed, or a disk that
    /// filled up, during the first start.
    #[test]
    fn local_cluster_recreates_configs_and_certificates_after_interrupted_first_startup() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let obstacle = directory.join("node-2.toml");
        std::fs::create_dir(&obstacle).unwrap();
        load_or_create_configs(directory, 3).unwrap_err();
        std::fs::remove_dir(obstacle).unwrap();
        let created = load_or_create_configs(directory, 3).unwrap();

        // The CA's key is written before its certificate, so an interrupted start can leave only the key.
        std::fs::create_dir(directory.join("certs")).unwrap();
        std::fs::write(directory.join("certs/ca.key"), "orphaned key").unwrap();
        ensure_certificates(directory, &created).unwrap();
        assert_eq!(load_or_create_configs(directory, 3).unwrap()[1].listeners, created[1].listeners);
    }
}
