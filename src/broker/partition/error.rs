//! Errors of partition operations, and their conversion to the error responses of the native protocol.

use super::machine::CommandRejection;
use crate::runtime::LostResponse;
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused},
    types::{CauseTag, NodeId},
};
use highwater_raft::log::{Group, ReadError};
use std::ops::Range;

fn describe_leader(leader: &Option<NodeId>) -> String {
    leader.map_or_else(|| "unknown".into(), |node| format!("node {node}"))
}

/// Why batches were not appended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// Another replica leads.
    #[error("this node is not the partition leader (leader: {})", describe_leader(leader))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
        /// The leader's epoch.
        epoch: u64,
    },
    /// The state machine rejected a batch.
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
    /// No quorum responds; the batches were certainly not appended.
    #[error("no quorum of replicas is reachable")]
    NoQuorum,
    /// The leader, or a replica that a majority needs, has too little free space.
    #[error("free space is below the minimum on the leader, or on a node that a majority needs")]
    DiskFull,
    /// The leader lost its role with the batches in flight: they may or may not be appended.
    #[error("the leader changed while the batches were in flight (new leader: {})", describe_leader(leader))]
    OutcomeUnknown {
        /// The current leader, if known.
        leader: Option<NodeId>,
        /// The leader's epoch.
        epoch: u64,
    },
    /// The replica has failed, was removed, or the node shuts down.
    #[error("the replica is no longer running on this node")]
    Gone,
}

impl<T> LostResponse for Result<T, ProduceError> {
    fn lost() -> Self {
        Err(ProduceError::OutcomeUnknown { leader: None, epoch: 0 })
    }
}

impl ProduceError {
    /// Adjusts a batch's error if an earlier batch of the same request was appended: `NotLeader`, `NoQuorum` and
    /// `Gone`, which would imply that nothing was appended, become `OutcomeUnknown`.
    pub(super) fn after_partial_append(self) -> Self {
        match self {
            Self::NotLeader { leader, epoch } => Self::OutcomeUnknown { leader, epoch },
            Self::NoQuorum | Self::Gone => Self::OutcomeUnknown { leader: None, epoch: 0 },
            other => other,
        }
    }

    /// Converts the error to an error response of the native protocol.
    pub fn to_error_response(&self) -> Refused {
        let (code, leader, leader_epoch) = match self {
            Self::NotLeader { leader, epoch } => (Code::NotLeader, *leader, *epoch),
            Self::OutcomeUnknown { leader, epoch } => (Code::OutcomeUnknown, *leader, *epoch),
            Self::Rejected(rejection) => return Refused::with_error_code(error_code(rejection), self.to_string()),
            Self::NoQuorum => (Code::NoQuorum, None, 0),
            Self::DiskFull => (Code::DiskFull, None, 0),
            Self::Gone => (Code::NotLeader, None, 0),
        };
        Refused { leader, leader_epoch, ..Refused::new(code, self.to_string()) }
    }
}

fn error_code(rejection: &CommandRejection) -> ErrorCode {
    match rejection {
        CommandRejection::OutOfOrder { .. } => ErrorCode::OUT_OF_ORDER_SEQUENCE,
        CommandRejection::Fenced { .. } => ErrorCode::PRODUCER_FENCED,
        CommandRejection::UnknownProducer { .. } => ErrorCode::UNKNOWN_PRODUCER,
        CommandRejection::NotEnlisted { .. } => ErrorCode::NOT_ENLISTED,
        CommandRejection::TransactionOpen { .. } => ErrorCode::INVALID_TRANSACTION_STATE,
        CommandRejection::ReadOnly => ErrorCode::NOT_READY,
        CommandRejection::BadBatch(_) => ErrorCode::BAD_BATCH,
        CommandRejection::OffsetOverflow { .. }
        | CommandRejection::TrimBeyondEnd { .. }
        | CommandRejection::UnknownQueue { .. }
        | CommandRejection::TooManyQueues { .. }
        | CommandRejection::Malformed { .. }
        | CommandRejection::UnknownCommand { .. } => ErrorCode::INTERNAL,
    }
}

impl Advice for ProduceError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotLeader { .. } | Self::OutcomeUnknown { .. } | Self::Gone => Reaction::Refresh,
            Self::DiskFull => Reaction::Retry { after_ms: 1_000 },
            Self::NoQuorum => Reaction::Retry { after_ms: 200 },
            Self::Rejected(rejection) => rejection.reaction(),
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotLeader { .. } | Self::Gone => "refresh metadata and produce to the current leader".into(),
            Self::OutcomeUnknown { .. } => {
                "resend the batches with the same sequence numbers to the new leader; it discards duplicates".into()
            }
            Self::NoQuorum => "retry; if the error persists, start the nodes that are down".into(),
            Self::Rejected(rejection) => rejection.advice(),
            Self::DiskFull => "free up disk space on the full nodes, or shorten the retention of their topics".into(),
        }
    }
}

/// The reason why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The offset is below the log start.
    #[error("offset {offset} is below the log start offset {log_start}")]
    OutOfRange {
        /// The requested offset.
        offset: u64,
        /// The first available offset.
        log_start: u64,
    },
    /// The offset is above this replica's high watermark. The replica may lag, so a retry or another replica may have
    /// the offset.
    #[error("offset {offset} is above the high watermark {high_watermark} of this replica")]
    AboveHighWatermark {
        /// The requested offset.
        offset: u64,
        /// This replica's high watermark.
        high_watermark: u64,
    },
    /// This replica does not serve readers: it has failed, was removed, or has not opened its log yet.
    #[error("this node cannot currently serve the partition (leader: {})", describe_leader(leader))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
        /// The leader's epoch.
        epoch: u64,
    },
    /// This replica, leader or follower, is not ready to serve the read yet.
    #[error("the replica is not ready to serve reads yet (leader epoch {epoch})")]
    NotReady {
        /// The leader's epoch.
        epoch: u64,
    },
    /// The records are damaged on this node's disk, and no other replica has supplied them.
    #[error("the log is corrupt at offset {offset}: {reason}")]
    Corrupt {
        /// The offset that could not be read.
        offset: u64,
        /// The damaged offsets, or a description of the check that failed.
        reason: String,
    },
    /// Reading from the disk failed.
    #[error("failed to read the log: {reason}")]
    Io {
        /// The operating system's error message.
        reason: String,
    },
}

/// The end of the reason of a [`FetchError::Corrupt`] for lost records. The released enum can get no variant for them.
const LOST: &str = "lost: no replica has an intact copy";

impl FetchError {
    /// Converts the error of a read from `offset`. A damaged entry has the offsets in its stamp, or else `chunk`.
    pub(crate) fn from_log(log: &Group, error: ReadError, offset: u64, chunk: Option<Range<u64>>) -> Self {
        let first = match error {
            ReadError::BelowStart { start } => return Self::OutOfRange { offset, log_start: start },
            ReadError::Io(error) => return Self::Io { reason: error.to_string() },
            ReadError::Damaged { first, .. } => first,
        };
        let Some(damage) = log.damage().into_iter().find(|damage| damage.entries.contains(&first)) else {
            return Self::Corrupt { offset, reason: error.to_string() };
        };
        let Range { start, end } = chunk.or(damage.offsets).filter(|it| !it.is_empty()).unwrap_or(offset..offset + 1);
        let state = match damage.is_lost {
            true => LOST,
            false => "damaged, and no other replica has supplied an intact copy",
        };
        Self::Corrupt { offset, reason: format!("offsets {start} to {} of {} are {state}", end - 1, log.name()) }
    }

    /// Converts the error to an error response of the native protocol.
    pub fn to_error_response(&self) -> Refused {
        let (code, leader, leader_epoch) = match self {
            Self::OutOfRange { .. } => (Code::OffsetOutOfRange, None, 0),
            Self::AboveHighWatermark { .. } => (Code::NotReady, None, 0),
            Self::NotReady { epoch } => (Code::NotReady, None, *epoch),
            Self::NotLeader { leader, epoch } => (Code::NotLeader, *leader, *epoch),
            Self::Corrupt { reason, .. } if reason.ends_with(LOST) => {
                return Refused::with_error_code(ErrorCode::RECORDS_LOST, self.to_string());
            }
            Self::Corrupt { reason, .. } if CauseTag::ArchiveDamaged.is_in(reason) => {
                return Refused::with_error_code(ErrorCode::ARCHIVE_DAMAGED, reason);
            }
            Self::Io { reason } if CauseTag::ArchiveUnavailable.is_in(reason) => {
                return Refused::with_error_code(ErrorCode::ARCHIVE_UNAVAILABLE, reason);
            }
            Self::Corrupt { .. } | Self::Io { .. } => (Code::Internal, None, 0),
        };
        Refused { leader, leader_epoch, ..Refused::new(code, self.to_string()) }
    }
}

impl Advice for FetchError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::OutOfRange { .. } => Reaction::Reject,
            Self::AboveHighWatermark { .. } | Self::NotReady { .. } => Reaction::Retry { after_ms: 50 },
            Self::NotLeader { .. } | Self::Corrupt { .. } | Self::Io { .. } => Reaction::Refresh,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::OutOfRange { log_start, .. } => {
                format!("resume at offset {log_start}, or increase retention so that consumers have time to read")
            }
            Self::AboveHighWatermark { .. } | Self::NotReady { .. } => "retry in a few milliseconds".into(),
            Self::NotLeader { .. } => "refresh metadata and read from the current leader".into(),
            Self::Corrupt { .. } => {
                "start the nodes that are down; if no copy is left, `highwater repair` drops the damaged records".into()
            }
            Self::Io { .. } => "read from another replica and check this node's disk".into(),
        }
    }
}

/// The reason why a replica could not confirm its leadership.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// Another replica leads.
    #[error("this node is not the leader (leader: {})", describe_leader(leader))]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
        /// The leader's epoch.
        epoch: u64,
    },
    /// No quorum responded in time.
    #[error("timed out waiting for a quorum of replicas")]
    NoQuorum,
    /// The replica has failed, was removed, or the node shuts down.
    #[error("the replica is no longer running on this node")]
    Gone,
}

/// A request that a replica drops without a response, as when its term ends, fails with `NotLeader`.
impl<T> LostResponse for Result<T, Unavailable> {
    fn lost() -> Self {
        Err(Unavailable::NotLeader { leader: None, epoch: 0 })
    }
}

impl Unavailable {
    /// Converts the error to an error response of the native protocol.
    pub fn to_error_response(&self) -> Refused {
        let (code, leader, leader_epoch) = match self {
            Self::NotLeader { leader, epoch } => (Code::NotLeader, *leader, *epoch),
            Self::NoQuorum => (Code::NoQuorum, None, 0),
            Self::Gone => (Code::NotLeader, None, 0),
        };
        Refused { leader, leader_epoch, ..Refused::new(code, self.to_string()) }
    }
}

impl Advice for Unavailable {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotLeader { .. } | Self::Gone => Reaction::Refresh,
            Self::NoQuorum => Reaction::Retry { after_ms: 200 },
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotLeader { .. } | Self::Gone => "refresh metadata to find the current leader".into(),
            Self::NoQuorum => "retry; if the error persists, start the nodes that are down".into(),
        }
    }
}
