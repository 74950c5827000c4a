//! Errors of the log, one enum per operation.

use crate::{GroupId, ReplicaId};
use std::io;

/// Error of opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A disk operation failed.
    #[error("failed to open data directory: {0}")]
    Io(#[from] io::Error),
    /// Data that all groups depend on cannot be read: the directory's identity or its whole write-ahead log.
    #[error("failed to open data directory: {file:?} is damaged: {why}")]
    Damaged {
        /// Name of the damaged file.
        file: String,
        /// Human-readable description of the damage.
        why: String,
    },
    /// A file was written by a later release.
    #[error("data directory: {file} has unsupported format version {found} (this release reads up to {known})")]
    Version {
        /// Name of the file with the newer format.
        file: String,
        /// Format version of the file.
        found: u16,
        /// Highest format version that this release reads.
        known: u16,
    },
}

/// Error of creating a group.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// The directory already holds another replica of the group.
    #[error("cannot create replica {wanted} of Raft group {group}: replica {existing} already exists on this node")]
    Exists {
        /// Group that was to be created.
        group: GroupId,
        /// Replica that the directory already holds.
        existing: ReplicaId,
        /// Replica that was to be created.
        wanted: ReplicaId,
    },
    /// The directory held this replica before and found it damaged; a replica id is never used again.
    #[error("replica id {replica} of Raft group {group} was already used on this node and is faulty or removed")]
    Dead {
        /// Group that was to be created.
        group: GroupId,
        /// Replica whose id cannot be used again.
        replica: ReplicaId,
    },
    /// A disk operation failed.
    #[error("failed to create Raft group: {0}")]
    Io(#[from] io::Error),
}

/// Error of reading applied entries.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Retention has removed the requested offset.
    #[error("offset is below the log start offset {start}")]
    BelowStart {
        /// Log start: the first offset that retention has kept.
        start: u64,
    },
    /// The entries are damaged, and no peer has supplied them.
    #[error("entries {first}..{end} are damaged on this disk")]
    Damaged {
        /// Index of the first damaged entry.
        first: u64,
        /// Index after the last damaged entry.
        end: u64,
    },
    /// A disk operation failed.
    #[error("failed to read the log: {0}")]
    Io(#[from] io::Error),
}

impl ReadError {
    pub(super) fn relocated() -> Self {
        Self::Io(io::Error::other("read retries exhausted: entries were relocated concurrently"))
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io(error) => error,
            ReadError::Damaged { .. } => Self::new(io::ErrorKind::InvalidData, error.to_string()),
            ReadError::BelowStart { .. } => Self::other(error),
        }
    }
}
