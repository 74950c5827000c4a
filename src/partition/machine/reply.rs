//! Replies to the proposer of a partition command.

use crate::{
    advice::{Advice, Reaction},
    batch::BatchError,
    types::ProducerId,
};
use thiserror::Error;

/// The outcome of a command. Followers use it too, to learn which batches of an entry are served and at which offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The batch is in the log, newly appended or as a duplicate of an earlier append.
    Produced {
        /// Offset of the batch's first record; for a duplicate, that of the original append.
        base_offset: u64,
        /// The number of records in the batch, which have the offsets `base_offset .. base_offset + records`.
        records: u32,
        /// The batch's highest record timestamp, in milliseconds since 1970.
        max_timestamp: i64,
        /// Whether the batch was in the log already; this copy is then not served.
        duplicate: bool,
    },
    /// A trim was applied, whether or not it moved the log start.
    Trimmed {
        /// The log start: the first offset that is retained.
        log_start: u64,
    },
    /// Idle producers were expired.
    Expired {
        /// The number of producers that were forgotten.
        producers: u32,
    },
    /// A work queue was attached, changed or detached, or got its dead-letter producer. Also the reply if the command
    /// was outdated.
    Noted,
    /// A `Steps` command, which changes the states of ranges of a work queue's records, was applied.
    Stepped {
        /// The number of records that changed state.
        records: u64,
        /// The offset ranges `first .. end` whose state did not allow the requested change, in the command's order.
        /// Steps that grant or renew a lease are never listed.
        missed: Vec<(u64, u64)>,
    },
    /// Nothing was changed.
    Refused(Refusal),
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The batch's first sequence number does not follow the producer's last batch.
    #[error("producer {producer} sent sequence {found}, expected {expected}")]
    OutOfOrder {
        /// The producer's id.
        producer: ProducerId,
        /// The sequence number that the producer's next batch must begin with.
        expected: u32,
        /// The batch's first sequence.
        found: u32,
    },
    /// A newer epoch of the producer has written.
    #[error("producer {producer} has epoch {current} by now, the batch has {found}")]
    Fenced {
        /// The producer's id.
        producer: ProducerId,
        /// The newest epoch of this producer that the partition has seen.
        current: u16,
        /// The producer epoch in the batch.
        found: u16,
    },
    /// The partition does not know the producer, and the batch does not begin at sequence number 0.
    #[error("producer {producer} is not known here (any more), and sequence {found} is not its first")]
    UnknownProducer {
        /// The producer's id.
        producer: ProducerId,
        /// The batch's first sequence.
        found: u32,
    },
    /// The bytes are not a batch that a producer may send.
    #[error(transparent)]
    BadBatch(#[from] BatchError),
    /// The batch's offsets would exceed `i64::MAX`.
    #[error("{records} records behind offset {next_offset} would leave the range of offsets")]
    NoOffsets {
        /// The offset that the batch's first record would get.
        next_offset: u64,
        /// The number of records in the batch.
        records: u32,
    },
    /// The requested log start is beyond the end of the log.
    #[error("the log cannot start at {offset}: it ends at {next_offset}")]
    TrimBeyondEnd {
        /// The requested log start.
        offset: u64,
        /// The end of the log: the offset that the next record gets.
        next_offset: u64,
    },
    /// The queue is not attached to the partition yet, or was detached.
    #[error("the partition has no queue {queue} (any more)")]
    UnknownQueue {
        /// The queue's id.
        queue: u64,
    },
    /// The partition has reached its limit of queues.
    #[error("the partition has {queues} queues already")]
    TooManyQueues {
        /// The current number of queues.
        queues: usize,
    },
    /// The bytes of a command do not decode.
    #[error("command {kind} does not decode: {why}")]
    Malformed {
        /// The number that identifies the command's type in the log.
        kind: u8,
        /// The decoder's error message.
        why: String,
    },
    /// The command is of a type that this release does not know.
    #[error("command {kind} is not known to this version")]
    UnknownCommand {
        /// The number that identifies the command's type in the log.
        kind: u8,
    },
}

impl Advice for Refusal {
    fn reaction(&self) -> Reaction {
        match self {
            Self::BadBatch(error) => error.reaction(),
            Self::UnknownQueue { .. } => Reaction::Refresh,
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::OutOfOrder { .. } => {
                "send the batches that come before it first; if all of them are acknowledged, take a new producer id".into()
            }
            Self::Fenced { .. } => "stop this producer: another one with the same id has taken over".into(),
            Self::UnknownProducer { .. } => {
                "send again behind the batches that come before it; if all of them are acknowledged, take a new producer id".into()
            }
            Self::BadBatch(error) => error.advice(),
            Self::NoOffsets { .. } => "make another topic: this partition is full".into(),
            Self::TrimBeyondEnd { next_offset, .. } => format!("trim to {next_offset} at most"),
            Self::UnknownQueue { .. } => "look whether the topic still has the queue (highwater topic describe)".into(),
            Self::TooManyQueues { .. } => "wait until queues that were removed are gone, or use another topic".into(),
            Self::Malformed { .. } | Self::UnknownCommand { .. } => "bring all nodes to the same version".into(),
        }
    }
}
