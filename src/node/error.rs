//! Errors that keep a node from starting, or stop it.

use highwater_protocol::{Error, ErrorKind};
use highwater_protocol::{
    advice::{Advice, Reaction},
    types::{CauseTag, NodeId},
};
use highwater_raft::{group, log, transport::quic};
use std::io;

/// An error that keeps a node from starting, or stops it.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error("cannot use the data directory: {0}")]
    Directory(String),
    /// The node's log cannot be opened.
    #[error(transparent)]
    Log(log::OpenError),
    /// A replica failed to open.
    #[error(transparent)]
    Replica(group::OpenError),
    /// A write or sync failed. The node stops, since it could lose records that it acknowledges.
    #[error("storage failed: {0}")]
    Storage(io::Error),
    /// The certificates or the key do not identify this node of this cluster.
    #[error("TLS certificate error: {0}")]
    Identity(String),
    /// The network to other nodes cannot be started.
    #[error("failed to start the peer network: {0}")]
    Network(quic::StartError),
    /// An address cannot be listened on.
    #[error("failed to open {what}: {why}")]
    Listen {
        /// A description of the listener, with its address.
        what: String,
        /// A description of the problem.
        why: String,
    },
    /// Config sections that must match on all nodes differ at another node.
    #[error("config mismatch with node {node} in {sections}")]
    OtherConfig {
        /// The node's id.
        node: NodeId,
        /// The sections that differ.
        sections: &'static str,
    },
    /// The data directory and the config's seed nodes belong to different clusters.
    #[error("the data directory belongs to cluster {stored:016x}, but the seed nodes belong to cluster {found:016x}")]
    OtherCluster {
        /// The cluster id in the data directory.
        stored: u64,
        /// The cluster id that the seed nodes report.
        found: u64,
    },
    /// The cluster rejected this node.
    #[error("the cluster rejected this node: {why}")]
    Refused {
        /// The cluster's reason.
        why: String,
    },
    /// A thread or task of the node could not be started, or ended unexpectedly.
    #[error("thread or task failed: {0}")]
    Threads(String),
}

/// What a node fails to open if it cannot use its bucket.
const ARCHIVE: &str = "the archive";

impl NodeError {
    pub(crate) fn client_shutdown(error: &Error) -> Self {
        Self::Threads(CauseTag::ClientShutdown.attach(error.to_string()))
    }

    pub(crate) fn listen(address: std::net::SocketAddr, reason: &dyn std::fmt::Display) -> Self {
        Self::Listen { what: format!("listener {address}"), why: reason.to_string() }
    }

    /// Creates the error for an `[archive]` section that cannot be used. The released enum can get no variant for it.
    pub(crate) fn archive(reason: String) -> Self {
        Self::Listen { what: ARCHIVE.into(), why: reason }
    }

    /// Returns an error with the same text and advice, which `Clone` cannot do because of `io::Error`.
    pub(super) fn duplicate(&self) -> Self {
        use {group::OpenError as Replica, log::CreateError};
        let copy = |error: &io::Error| match error.raw_os_error() {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::new(error.kind(), error.to_string()),
        };

        match self {
            Self::Directory(why) => Self::Directory(why.clone()),
            &Self::Replica(Replica::AlreadyOpen { group, replica }) => {
                Self::Replica(Replica::AlreadyOpen { group, replica })
            }
            Self::Replica(Replica::Start { group, why }) => {
                Self::Replica(Replica::Start { group: *group, why: why.clone() })
            }
            Self::Replica(Replica::Log { group, source }) => {
                let source = match source {
                    &CreateError::Exists { group, existing, wanted } => CreateError::Exists { group, existing, wanted },
                    &CreateError::Dead { group, replica } => CreateError::Dead { group, replica },
                    CreateError::Io(error) => CreateError::Io(copy(error)),
                };
                Self::Replica(Replica::Log { group: *group, source })
            }
            Self::Storage(error) => Self::Storage(copy(error)),
            Self::Identity(why) => Self::Identity(why.clone()),
            Self::Listen { what, why } => Self::Listen { what: what.clone(), why: why.clone() },
            &Self::OtherConfig { node, sections } => Self::OtherConfig { node, sections },
            &Self::OtherCluster { stored, found } => Self::OtherCluster { stored, found },
            Self::Refused { why } => Self::Refused { why: why.clone() },
            Self::Threads(why) => Self::Threads(why.clone()),
            // These only keep a node from starting, so they have one receiver.
            Self::Log(_) | Self::Network(_) => Self::Threads(self.to_string()),
        }
    }
}

impl Advice for NodeError {
    fn reaction(&self) -> Reaction {
        Reaction::Stop
    }

    fn advice(&self) -> String {
        match self {
            Self::Directory(_) => {
                "check `node.data_dir`: it must exist or be creatable, be writable, and be used by one node only".into()
            }
            Self::Log(error) => error.advice(),
            Self::Replica(error) => error.advice(),
            Self::Network(error) => error.advice(),
            Self::Storage(_) => "check the disk, then restart the node: all acknowledged records are kept".into(),
            Self::Identity(_) => {
                "check that the [tls] files exist, are readable, and were created by `highwater cert` for \
                 `cluster.name` and `node.id`"
                    .into()
            }
            Self::Listen { what, .. } if what == ARCHIVE => {
                "check the [archive] section with `highwater doctor`".into()
            }
            Self::Listen { .. } => "check that the address belongs to this machine and is not in use".into(),
            Self::OtherConfig { node, sections } => {
                format!("make {sections} identical in the configs of this node and node {node}")
            }
            Self::OtherCluster { .. } => {
                "use the data directory of this cluster, or an empty one to join it as a new node".into()
            }
            Self::Refused { .. } => "fix the reported problem, then restart the node".into(),
            Self::Threads(why) if CauseTag::ClientShutdown.is_in(why) => {
                "check that a majority of the nodes was running; unacknowledged records may not be stored, and \
                 uncommitted ones are delivered again"
                    .into()
            }
            Self::Threads(_) => {
                "check this user's process and memory limits; after a panic, restart the node and report the bug".into()
            }
        }
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Self {
        let kind = match error {
            NodeError::Directory(_)
            | NodeError::Log(_)
            | NodeError::Replica(_)
            | NodeError::Storage(_)
            | NodeError::Network(_)
            | NodeError::Listen { .. } => ErrorKind::Io,
            NodeError::Identity(_) => ErrorKind::Invalid,
            NodeError::OtherConfig { .. } | NodeError::OtherCluster { .. } => ErrorKind::Conflict,
            NodeError::Refused { .. } => ErrorKind::Denied,
            NodeError::Threads(_) => ErrorKind::Internal,
        };
        Self::wrap(kind.into(), error)
    }
}
