//! Events of the transaction workload. Every record has a unique id, which the start of its transaction declares.

use serde::{Deserialize, Serialize};

/// A topic of the transaction workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionTopic {
    /// Records that a consumer group copies.
    Input,
    /// The copies of those records.
    Copies,
    /// Records of a work queue.
    Jobs,
    /// The results of those jobs.
    Results,
}

/// An event of the transaction workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum TransactionEvent {
    /// A client starts a transaction.
    Began {
        /// The id of its first record, which also names the transaction.
        first: u64,
        /// The number of its records, which have consecutive ids.
        records: u64,
    },
    /// The client has learned the outcome of a transaction. Without this event, the outcome is unknown.
    Ended {
        /// The id of the transaction's first record.
        first: u64,
        /// Whether it was committed; otherwise it was aborted.
        is_committed: bool,
    },
    /// A consumer or a worker received a record.
    Received {
        /// The record's id.
        id: u64,
    },
    /// At the end: a consumer found a record.
    Stored {
        /// The record's topic.
        topic: TransactionTopic,
        /// The record's id.
        id: u64,
        /// For a copy or a result, the id of the record that it was made from.
        source: Option<u64>,
    },
    /// At the end: the consumer group and the queue have no records left, and all topics were read.
    Audited,
}
