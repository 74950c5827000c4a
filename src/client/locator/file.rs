//! The *cluster file* that `highwater dev` writes. Every other locator is converted to the same description.

use highwater_protocol::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::{
    io,
    path::{Path, PathBuf},
};

/// Where `dev` leaves its cluster file, below the working directory.
pub const DEV_CLUSTER_FILE: &str = "highwater-dev/dev.toml";

/// The information that a client needs to reach a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The node's name server for the classic clients of Apache RocketMQ, `host:port`; empty when it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rocketmq: String,
    /// The node's listener for the gRPC clients of Apache RocketMQ, `host:port`; empty when it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rocketmq_grpc: String,
    /// The node's listener for clients of AMQP 1.0, `host:port`; empty when it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub amqp: String,
    /// The node's config file; relative to the cluster file.
    pub config: PathBuf,
    /// The node's process id, while `dev` runs the node.
    #[serde(default)]
    pub pid: Option<u32>,
}

impl ClusterFile {
    /// Reads a file that `dev` wrote, and resolves the paths `ca` and `config` against the file's directory.
    pub fn read(path: &Path) -> Result<Self> {
        Self::from_table(read_table(path)?, path)
    }

    pub(super) fn from_table(table: toml::Table, path: &Path) -> Result<Self> {
        let mut file: Self = table.try_into().map_err(|error| invalid_file("invalid cluster file", path, &error))?;
        let directory = directory_of(path);
        file.from_dev = true;
        file.ca = directory.join(&file.ca);
        for node in &mut file.nodes {
            node.config = directory.join(&node.config);
        }
        Ok(file)
    }

    /// Writes the file atomically: a reader sees either the old contents or the new.
    pub fn write(&self, path: &Path) -> Result<()> {
        let write = || {
            let text = toml::to_string(self).map_err(io::Error::other)?;
            let temp_path = path.with_extension("toml.new");
            std::fs::write(
                &temp_path,
                format!("# Written by `highwater dev`; clients read it to find the cluster.\n{text}"),
            )?;
            std::fs::rename(&temp_path, path)
        };
        write().map_err(|error| Error::new(ErrorKind::Io, format!("failed to write {}: {error}", path.display())))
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

const FILE_ADVICE: &str = "specify the dev.toml of a `highwater dev` cluster or a node's config file";

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

pub(super) fn read_table(path: &Path) -> Result<toml::Table> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        let error = match error.kind() {
            io::ErrorKind::NotFound => Error::new(ErrorKind::NotFound, format!("{} does not exist", path.display())),
            _ => Error::new(ErrorKind::Io, format!("failed to read {}: {error}", path.display())),
        };
        error.with_advice(FILE_ADVICE)
    })?;
    parse_table(&text, path)
}

pub(super) fn parse_table(text: &str, path: &Path) -> Result<toml::Table> {
    text.parse().map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let place = format!("{}:{}", path.display(), 1 + before.matches('\n').count());
        invalid_file("invalid TOML in", Path::new(&place), &error)
    })
}

/// Describes a file's problem without quoting its line: the path may be that of a secret by mistake.
pub(super) fn invalid_file(what: &str, path: &Path, error: &toml::de::Error) -> Error {
    Error::new(ErrorKind::Invalid, format!("{what} {}: {}", path.display(), error.message())).with_advice(FILE_ADVICE)
}
