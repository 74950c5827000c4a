//! Finding the *cluster file*, which tells a client how to reach the cluster: `--cluster FILE`, then
//! `$HIGHWATER_CLUSTER`, then `./highwater-dev/dev.toml`. The file is either one that `highwater dev` wrote, or a
//! node's config.

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Where `dev` leaves its cluster file, below the working directory.
pub const DEV_CLUSTER_FILE: &str = "highwater-dev/dev.toml";

/// The information that a client needs to reach a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The cluster's name.
    pub name: String,
    /// Path of the certificate of the CA that signed the nodes' certificates; relative to the cluster file.
    pub ca: PathBuf,
    /// Whether the nodes run a build without optimizations.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub debug_build: bool,
    /// The cluster's nodes.
    #[serde(rename = "node")]
    pub nodes: Vec<ClusterNode>,
    /// Further addresses of native listeners of the cluster; tried after those of `nodes`.
    #[serde(skip)]
    pub fallback_addresses: Vec<String>,
    /// Whether this was read from a file that `dev` wrote.
    #[serde(skip)]
    pub from_dev: bool,
}

/// A node of a [`ClusterFile`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// The node's id.
    pub id: u32,
    /// The node's native listener, `host:port`.
    pub native: String,
    /// The node's HTTP listener, `host:port`.
    pub http: String,
    /// The node's listener for clients of Apache Kafka, `host:port`; empty when it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kafka: String,
    /// The node's config file; relative to the cluster file.
    pub config: PathBuf,
    /// The node's process id, while `dev` runs the node.
    #[serde(default)]
    pub pid: Option<u32>,
}

impl ClusterFile {
    /// Reads a file that `dev` wrote, and resolves the paths `ca` and `config` against the file's directory.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        let mut file: Self =
            toml::from_str(&text).with_context(|| format!("invalid cluster file {}", path.display()))?;
        let dir = path.parent().unwrap_or(Path::new("."));
        file.from_dev = true;
        file.ca = dir.join(&file.ca);
        for node in &mut file.nodes {
            node.config = dir.join(&node.config);
        }
        Ok(file)
    }

    /// Writes the file atomically: a reader sees either the old contents or the new.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text =
            format!("# Written by `highwater dev`; commands read it to find the cluster.\n{}", toml::to_string(self)?);
        let temp_path = path.with_extension("toml.new");
        std::fs::write(&temp_path, text).with_context(|| format!("failed to write {}", temp_path.display()))?;
        std::fs::rename(&temp_path, path).with_context(|| format!("failed to write {}", path.display()))
    }

    /// Whether the file was written by a `highwater dev` that has stopped since.
    pub fn is_stopped(&self) -> bool {
        self.from_dev && self.nodes.iter().all(|node| node.pid.is_none())
    }

    /// Returns the addresses of the nodes' listeners for the native protocol.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.native.clone()).chain(self.fallback_addresses.clone()).collect()
    }
}

/// Finds the cluster file: the given path, else `$HIGHWATER_CLUSTER`, else the file that `dev` wrote.
pub fn find_cluster_file(explicit_path: Option<&Path>) -> anyhow::Result<ClusterFile> {
    find_cluster_file_with_ca(explicit_path, None)
}

/// Like [`find_cluster_file`]; `ca` replaces the CA certificate that the file names.
pub(super) fn find_cluster_file_with_ca(
    explicit_path: Option<&Path>,
    ca: Option<&Path>,
) -> anyhow::Result<ClusterFile> {
    let (path, source) = match explicit_path {
        Some(path) => (path.to_owned(), "--cluster"),
        None => match std::env::var_os("HIGHWATER_CLUSTER") {
            Some(path) => (PathBuf::from(path), "$HIGHWATER_CLUSTER"),
            None => (PathBuf::from(DEV_CLUSTER_FILE), "default"),
        },
    };

    if !path.exists() {
        if source == "default" {
            bail!(
                "no cluster found: {DEV_CLUSTER_FILE} does not exist; start one with `highwater dev`, or select one \
                 with --cluster FILE or $HIGHWATER_CLUSTER, or name its nodes with --server"
            );
        }
        bail!(
            "{} (from {source}) does not exist; specify the dev.toml of a `highwater dev` cluster or a node's config file",
            path.display()
        );
    }

    let text = std::fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let table: toml::Table = text.parse().with_context(|| format!("invalid TOML in {}", path.display()))?;
    // Environment variables may supply a config's `[cluster]`. In a `dev.toml`, `node` is a list.
    let is_config = ["cluster", "node", "tls"].iter().any(|key| table.get(*key).is_some_and(toml::Value::is_table));
    let mut cluster =
        if is_config { super::config::cluster_file_from_config(&path)? } else { ClusterFile::read(&path)? };

    match ca {
        Some(ca) => cluster.ca = ca.to_owned(),
        None if is_config => cluster.ca = locate_ca(&cluster.ca, &path)?,
        None => {}
    }
    Ok(cluster)
}

/// Locates the CA certificate that a node's config names: relative to the working directory, else to the config file.
/// The node resolves the path from its own working directory, which may be neither of these.
fn locate_ca(ca: &Path, config: &Path) -> anyhow::Result<PathBuf> {
    let next_to_config = config.parent().unwrap_or(Path::new(".")).join(ca);
    if let Some(found) = [ca, &next_to_config].into_iter().find(|path| path.exists()) {
        return Ok(found.to_owned());
    }

    let ca = ca.display().to_string();
    let next_to_config = next_to_config.display().to_string();
    let config = config.display();
    let searched = if ca == next_to_config { ca } else { format!("{ca} or {next_to_config}") };
    bail!(
        "CA certificate not found at {searched} (set in {config}); run this command in the node's working directory, or \
         copy that file here (a newly created CA would not match the cluster)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_resolves_relative_paths_in_cluster_file_against_the_directory_of_that_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dev.toml");
        let node = ClusterNode {
            id: 1,
            native: "127.0.0.1:7420".into(),
            http: "127.0.0.1:7423".into(),
            kafka: "127.0.0.1:9092".into(),
            config: "node-1.toml".into(),
            pid: Some(17),
        };
        ClusterFile {
            name: "dev".into(),
            ca: "ca.pem".into(),
            nodes: vec![node],
            fallback_addresses: Vec::new(),
            from_dev: false,
            debug_build: false,
        }
        .write(&path)
        .unwrap();

        let file = find_cluster_file(Some(&path)).unwrap();
        assert_eq!(file.ca, dir.path().join("ca.pem"));
        assert_eq!(file.nodes[0].config, dir.path().join("node-1.toml"));
        assert_eq!(file.addresses(), ["127.0.0.1:7420"]);
    }

    #[test]
    fn cli_finds_ca_certificate_relative_to_the_node_config_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-1.toml");
        let config = super::super::config::build_dev_config(17420, 1, 1).unwrap();
        std::fs::write(&path, super::super::config::render_dev_config(&config)).unwrap();

        let message = find_cluster_file(Some(&path)).unwrap_err().to_string();
        let next_to_config = dir.path().join("certs/ca.pem");
        assert!(message.contains(&format!("not found at certs/ca.pem or {}", next_to_config.display())), "{message}");

        std::fs::create_dir(dir.path().join("certs")).unwrap();
        std::fs::write(&next_to_config, "a certificate").unwrap();
        assert_eq!(find_cluster_file(Some(&path)).unwrap().ca, next_to_config);
    }

    #[test]
    fn cli_falls_back_on_the_other_seeds_of_a_node_config_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-2.toml");
        let configs = [1, 2, 3].map(|node| super::super::config::build_dev_config(17420, 3, node).unwrap());
        std::fs::write(&path, super::super::config::render_dev_config(&configs[1])).unwrap();

        let expected = [1, 0, 2].map(|index| super::super::config::dev_node(&configs[index]).native);
        assert_eq!(super::super::config::cluster_file_from_config(&path).unwrap().addresses(), expected);
    }

    #[test]
    fn cli_error_for_missing_cluster_file_says_which_file_to_specify() {
        let error = find_cluster_file(Some(Path::new("/nowhere/x.toml"))).unwrap_err().to_string();
        assert_eq!(
            error,
            "/nowhere/x.toml (from --cluster) does not exist; specify the dev.toml of a `highwater dev` cluster or a \
             node's config file"
        );
    }
}
