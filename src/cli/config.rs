//! `highwater config`: checks a config file, and reads config files for the other commands.

use super::{
    find::{ClusterFile, ClusterNode},
    output::Output,
};
use crate::{
    config::{Address, Config, ListenerKind, Problems},
    limits,
    types::NodeId,
};
use anyhow::{Context as _, bail};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Subcommands of `highwater config`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Validate config files and report problems by line; exits with 1 if there are any
    Check {
        /// Config files to check
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Print a config file that documents every key and its default
    Template,
}

/// Free disk space, in bytes, below which the nodes of `dev` reject produce requests.
const DEV_FREE_BYTES_MIN: u64 = 128 << 20;

/// The result of checking a file.
#[derive(serde::Serialize)]
struct Checked {
    file: PathBuf,
    node: Option<u32>,
    cluster: Option<String>,
    /// The errors, each with its line; empty for a valid file.
    problems: Vec<String>,
    /// Warnings about settings that are allowed but seldom intended.
    remarks: Vec<String>,
}

/// Returns the warnings for a valid file, given the valid files checked before it.
fn remarks(file: &Path, config: &Config, before: &[(PathBuf, Config)]) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let nameless =
        (!Config::names_its_node(&text)).then(|| "node id is not set and defaults to 1; set `id` in [node]".to_owned());
    nameless.into_iter().chain(config.remarks()).chain(between(config, before)).collect()
}

/// Finds conflicts with the configs of other nodes of the same cluster.
fn between(config: &Config, before: &[(PathBuf, Config)]) -> Vec<String> {
    let mut said = Vec::new();
    for (file, other) in before.iter().filter(|(_, other)| other.cluster.name == config.cluster.name) {
        let file = file.display();
        if other.node.id == config.node.id {
            said.push(format!("node id {} is also used by {file}; give each node a unique id", config.node.id));
        }

        let sections = [("cluster", other.cluster != config.cluster), ("raft", other.raft != config.raft)];
        let differ = sections.iter().filter(|(_, differs)| *differs);
        said.extend(differ.map(|(name, _)| format!("[{name}] differs from {file}; it must be the same on all nodes")));
    }
    said
}

pub(super) fn run(output: Output, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Check { files } => check(output, files),
        Command::Template => {
            super::output::say(include_str!("../../config/highwater.toml").trim_end()).map(|()| ExitCode::SUCCESS)
        }
    }
}

fn check(output: Output, files: Vec<PathBuf>) -> anyhow::Result<ExitCode> {
    let mut good = Vec::new();
    let mut checked = Vec::new();
    for file in files {
        checked.push(match Config::load(&file) {
            Ok(config) => {
                let remarks = remarks(&file, &config, &good);
                let node = Some(config.node.id.0);
                let cluster = Some(config.cluster.name.clone());
                good.push((file.clone(), config));
                Checked { file, node, cluster, problems: Vec::new(), remarks }
            }
            Err(problems) => {
                let problems = problems.to_string().lines().map(str::to_owned).collect();
                Checked { file, node: None, cluster: None, problems, remarks: Vec::new() }
            }
        });
    }

    if output == Output::Json {
        output.value(&checked, String::new)?;
    } else {
        for Checked { file, node, cluster, problems, remarks } in &checked {
            if let (Some(node), Some(cluster)) = (node, cluster) {
                super::output::say(format!("{}: node {node} of cluster {cluster:?}, no problems", file.display()))?;
            }
            problems.iter().for_each(super::output::tell);
            remarks.iter().for_each(|remark| super::output::tell(format!("{}: {remark}", file.display())));
        }
    }

    Ok(if good.len() == checked.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads and checks a config file.
pub(super) fn load(path: &Path) -> anyhow::Result<Config> {
    Config::load(path).map_err(|problems: Problems| anyhow::anyhow!("{problems}"))
}

/// Derives a `ClusterFile` (addresses and CA for a client) from one node's config; the client discovers the other nodes
/// from that node.
pub(super) fn cluster_of(path: &Path) -> anyhow::Result<ClusterFile> {
    let config = load(path)?;
    let node = cluster_node(&config, path.to_owned());
    if node.native.is_empty() {
        bail!("{} has no native listener; use the config file of a node that has one", path.display());
    }
    Ok(ClusterFile { name: config.cluster.name, ca: config.tls.ca, nodes: vec![node], from_dev: false })
}

fn cluster_node(config: &Config, path: PathBuf) -> ClusterNode {
    let advertised = |kind| {
        let listener = config.listeners.0.iter().find(|listener| listener.kind == kind);
        listener.map(|listener| listener.advertised().to_string()).unwrap_or_default()
    };
    ClusterNode {
        id: config.node.id.0,
        native: advertised(ListenerKind::Native),
        http: advertised(ListenerKind::Http),
        kafka: advertised(ListenerKind::Kafka),
        config: path,
        pid: None,
    }
}

/// Returns the entry of a `highwater dev` node in the cluster file: its id, listener addresses and config path.
pub(super) fn dev_node(config: &Config) -> ClusterNode {
    cluster_node(config, format!("node-{}.toml", config.node.id).into())
}

/// Returns all addresses that a node listens on: UDP, then TCP.
pub(super) fn ports(config: &Config) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    let of = |tcp: bool| {
        let listeners = config.listeners.0.iter().filter(move |one| (one.kind != ListenerKind::Native) == tcp);
        listeners.map(|listener| listener.bind)
    };
    (of(false).chain([config.node.peer_bind, config.node.control_bind]).collect(), of(true).collect())
}

/// Renders the config file of a `dev` node; paths are relative to the data directory of `dev`.
pub(super) fn dev_config(config: &Config) -> String {
    format!("# Written by `highwater dev`. Every key is explained in config/highwater.toml.\n{}", config.to_toml())
}

/// Builds the config of node `id` in a `dev` cluster whose first port is `port`.
pub(super) fn dev(port: u16, nodes: u16, id: u16) -> anyhow::Result<Config> {
    let last = port.checked_add(nodes * limits::PORT_STEP);
    last.with_context(|| format!("not enough ports above {port} for {nodes} nodes"))?;

    let mut config = Config::local(id, nodes);
    let shift = |p: u16| p - limits::PORT_NATIVE + port;
    config.cluster.name = "dev".into();
    for seed in &mut config.cluster.seeds {
        seed.peer = loopback(shift(seed.peer.port()));
        seed.control = loopback(shift(seed.control.port()));
    }

    config.node.id = NodeId(id.into());
    config.node.peer_bind.set_port(shift(config.node.peer_bind.port()));
    config.node.control_bind.set_port(shift(config.node.control_bind.port()));
    for listener in &mut config.listeners.0 {
        listener.bind.set_port(shift(listener.bind.port()));
    }

    config.node.data_dir = format!("node-{id}").into();
    config.tls.ca = "certs/ca.pem".into();
    config.tls.certificate = format!("certs/node-{id}.pem").into();
    config.tls.key = format!("certs/node-{id}.key").into();

    config.log.wal_file_bytes = limits::WAL_FILE_BYTES_DEV;
    config.log.free_bytes_min = DEV_FREE_BYTES_MIN;
    Ok(config)
}

fn loopback(port: u16) -> Address {
    SocketAddr::from(([127, 0, 0, 1], port)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_one_cluster_fit_each_other() {
        let [one, two] = [1, 2].map(|id| dev(17420, 2, id).unwrap());
        let before = [(PathBuf::from("one.toml"), one)];
        assert_eq!(between(&two, &before), Vec::<String>::new());
        let mut twin = dev(17420, 3, 1).unwrap();
        twin.raft.heartbeat_ms += 1;
        insta::assert_snapshot!(between(&twin, &before).join("\n"), @r"
        node id 1 is also used by one.toml; give each node a unique id
        [cluster] differs from one.toml; it must be the same on all nodes
        [raft] differs from one.toml; it must be the same on all nodes
        ");
        twin.cluster.name = "another".into();
        assert_eq!(between(&twin, &before), Vec::<String>::new());
    }

    #[test]
    fn dev_configs_are_good_and_share_nothing() {
        for id in 1..=3 {
            let made = dev(17420, 3, id).unwrap();
            let config = Config::parse(&dev_config(&made), "dev").unwrap();
            assert_eq!(config.cluster, dev(17420, 3, 1).unwrap().cluster);
            assert_eq!(dev_node(&made).native, format!("127.0.0.1:{}", 17420 + 10 * (id - 1)));
        }
        assert!(dev(65530, 3, 1).is_err());
    }
}
