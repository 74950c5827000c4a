//! Replies to the proposer of a partition command.

use highwater_protocol::{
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
    Applied,
    /// A `UpdateRecords` command, which changes the states of ranges of a work queue's records, was applied.
    RecordsUpdated {
        /// The number of records that changed state.
        records: u64,
        /// The offset ranges `first .. end` whose state did not allow the requested change, in the command's order.
        /// Updates that grant or renew a lease are never listed.
        skipped: Vec<(u64, u64)>,
    },
    /// Nothing was changed.
    Rejected(CommandRejection),
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CommandRejection {
    /// The batch's first sequence number does not follow the producer's last batch.
    #[error("out-of-order sequence number {found} from producer {producer}, expected {expected}")]
    OutOfOrder {
        /// The producer's id.
        producer: ProducerId,
        /// The sequence number that the producer's next batch must begin with.
        expected: u32,
        /// The batch's first sequence.
        found: u32,
    },
    /// A newer epoch of the producer has written.
    #[error("producer {producer} is fenced: batch epoch {found} is older than current epoch {current}")]
    Fenced {
        /// The producer's id.
        producer: ProducerId,
        /// The newest epoch of this producer that the partition has seen.
        current: u16,
        /// The producer epoch in the batch.
        found: u16,
    },
    /// The partition does not know the producer, and the batch does not begin at sequence number 0.
    #[error("producer {producer} is unknown or has expired, and its sequence number is {found} instead of 0")]
    UnknownProducer {
        /// The producer's id.
        producer: ProducerId,
        /// The batch's first sequence.
        found: u32,
    },
    /// The producer has no open transaction of this epoch in the partition.
    #[error("producer {producer} has no open transaction in this partition")]
    NotEnlisted {
        /// The producer's id.
        producer: ProducerId,
    },
    /// The batch is not transactional, although its producer has an open transaction in the partition.
    #[error("producer {producer} has an open transaction, but the batch is not transactional")]
    TransactionOpen {
        /// The producer's id.
        producer: ProducerId,
    },
    /// The partition is a mirror, or is being drained for one.
    #[error("the partition is read-only while its mirror changes roles")]
    ReadOnly,
    /// The bytes are not a batch that a producer may send.
    #[error(transparent)]
    BadBatch(#[from] BatchError),
    /// The batch's offsets would exceed `i64::MAX`.
    #[error("appending {records} records at offset {next_offset} would exceed the maximum offset")]
    OffsetOverflow {
        /// The offset that the batch's first record would get.
        next_offset: u64,
        /// The number of records in the batch.
        records: u32,
    },
    /// The requested log start is beyond the end of the log.
    #[error("cannot trim to offset {offset}: the log ends at {next_offset}")]
    TrimBeyondEnd {
        /// The requested log start.
        offset: u64,
        /// The end of the log: the offset that the next record gets.
        next_offset: u64,
    },
    /// The queue is not attached to the partition yet, or was detached.
    #[error("queue {queue} not found in this partition")]
    UnknownQueue {
        /// The queue's id.
        queue: u64,
    },
    /// The partition has reached its limit of queues.
    #[error("too many queues: the partition already has {queues}")]
    TooManyQueues {
        /// The current number of queues.
        queues: usize,
    },
    /// The bytes of a command do not decode.
    #[error("failed to decode command of type {kind}: {reason}")]
    Malformed {
        /// The number that identifies the command's type in the log.
        kind: u8,
        /// The decoder's error message.
        reason: String,
    },
    /// The command is of a type that this release does not know.
    #[error("command type {kind} is not supported by this version")]
    UnknownCommand {
        /// The number that identifies the command's type in the log.
        kind: u8,
    },
}

impl Advice for CommandRejection {
    fn reaction(&self) -> Reaction {
        match self {
            Self::BadBatch(error) => error.reaction(),
            Self::UnknownQueue { .. } | Self::ReadOnly => Reaction::Refresh,
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::OutOfOrder { .. } => {
                "send the earlier batches first; if all are acknowledged, get a new producer id".into()
            }
            Self::Fenced { .. } => "stop this producer: another one with the same id has taken over".into(),
            Self::UnknownProducer { .. } => {
                "resend after the earlier batches; if all are acknowledged, get a new producer id".into()
            }
            Self::NotEnlisted { .. } => "enlist the partition in the transaction, and send the request again".into(),
            Self::TransactionOpen { .. } => "end the transaction first, or use another producer".into(),
            Self::ReadOnly => "retry; `highwater mirror status` shows the state of the topic".into(),
            Self::BadBatch(error) => error.advice(),
            Self::OffsetOverflow { .. } => "create another topic: this partition has run out of offsets".into(),
            Self::TrimBeyondEnd { next_offset, .. } => format!("use an offset of at most {next_offset}"),
            Self::UnknownQueue { .. } => "check that the queue still exists with `highwater topic describe`".into(),
            Self::TooManyQueues { .. } => "wait until removed queues are cleaned up, or use another topic".into(),
            Self::Malformed { .. } | Self::UnknownCommand { .. } => "run the same version on all nodes".into(),
        }
    }
}
