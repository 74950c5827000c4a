//! The error of backups and restores.

use crate::{AdminError, RequestError};
use highwater_protocol::{
    advice::{Advice, Reaction},
    types::{NameError, TopicName},
};
use std::{
    io,
    path::{Path, PathBuf},
};

/// Error of a backup, of its verification, or of a restore.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file or directory could not be read or written.
    #[error("cannot access {}: {error}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The directory for a new backup has files already.
    #[error("directory {} is not empty", path.display())]
    NotEmpty {
        /// The directory.
        path: PathBuf,
    },
    /// The directory has no manifest.
    #[error("{} is missing: the directory is not a backup, or the backup did not finish", path.display())]
    Incomplete {
        /// The missing manifest.
        path: PathBuf,
    },
    /// A file of the backup is missing, truncated or altered.
    #[error("the backup is damaged: {} {problem}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// The backup is encrypted with a key that was not given.
    #[error("{} is encrypted with a key that was not given (id {key_id:016x})", path.display())]
    UnknownKey {
        /// The manifest.
        path: PathBuf,
        /// The id of the key.
        key_id: u64,
    },
    /// The backup has a format that this release does not know.
    #[error("{} has format version {version}, which this release cannot read", path.display())]
    UnsupportedVersion {
        /// The manifest.
        path: PathBuf,
        /// The version in the manifest.
        version: u64,
    },
    /// The topic to back up is the schedule of another topic.
    #[error("topic {topic} holds the scheduled records of topic {destination}, and is part of that topic's backups")]
    Schedule {
        /// The schedule.
        topic: TopicName,
        /// The topic to which it delivers.
        destination: TopicName,
    },
    /// Scheduled records were moved or delivered, and then deleted, before the backup had copied them.
    #[error("retention deleted records of {topic}/{partition} that were still waiting when the backup began")]
    ScheduleOvertaken {
        /// The schedule.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
    },
    /// A topic that the restore would create exists.
    #[error("topic {topic} already exists")]
    TopicExists {
        /// The topic.
        topic: TopicName,
    },
    /// The topic's restore from a backup has not finished, so it can be neither backed up nor restored from another.
    #[error("topic {topic} is an unfinished restore of backup {backup}")]
    Restoring {
        /// The topic.
        topic: TopicName,
        /// Id of the backup.
        backup: String,
    },
    /// The cluster has fewer nodes than the topic had replicas.
    #[error("topic {topic} needs {replication_factor} nodes for its replicas, but the cluster has {nodes}")]
    TooFewNodes {
        /// The topic.
        topic: TopicName,
        /// Number of replicas of each partition.
        replication_factor: u32,
        /// Number of nodes in the cluster.
        nodes: usize,
    },
    /// The new name is too long for the names of the schedule or of a dead-letter topic to be derived from it.
    #[error("cannot name the schedule or dead-letter topics of the restored topic: {0}")]
    Name(#[from] NameError),
    /// The cluster rejected a request, or did not respond.
    #[error(transparent)]
    Cluster(#[from] AdminError),
}

impl BackupError {
    /// Returns the function that adds `path` to an I/O error.
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self + '_ {
        move |error| Self::Io { path: path.to_owned(), error }
    }

    pub(super) fn damaged(path: &Path, problem: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), problem: problem.into() }
    }
}

impl From<RequestError> for BackupError {
    fn from(error: RequestError) -> Self {
        Self::Cluster(error.into())
    }
}

impl Advice for BackupError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Cluster(error) => error.reaction(),
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Io { .. } => "check the path, its permissions and the free space".into(),
            Self::NotEmpty { .. } => "specify a new or empty directory".into(),
            Self::Incomplete { .. } => "check the path, or take the backup again".into(),
            Self::Damaged { .. } => "copy the directory again from its origin, or use another backup".into(),
            Self::UnknownKey { .. } => "specify the file with the backup's key, with --key-file".into(),
            Self::UnsupportedVersion { .. } => "use the release that took the backup, or a later one".into(),
            Self::Schedule { destination, .. } => format!("back up {destination} instead"),
            Self::ScheduleOvertaken { .. } => "take the backup again".into(),
            Self::TopicExists { .. } => "restore under another name with --as NAME, or delete the topic first".into(),
            Self::Restoring { .. } => "run that restore again to finish it, or delete the topic".into(),
            Self::TooFewNodes { nodes, .. } => format!("add nodes, or restore with --replication-factor {nodes}"),
            Self::Name(_) => "choose a shorter name".into(),
            Self::Cluster(error) => error.advice(),
        }
    }
}
