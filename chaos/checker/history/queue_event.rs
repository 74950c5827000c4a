//! Events of the work queue workload that follow a job from its producer to its last outcome.
//!
//! A job is named by its number, which its producer gave it, or by its partition and offset in the queue's topic. A
//! digest is a hash over a record's key, its value and the headers that its producer set.

use super::Partition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An event of the work queue workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum QueueEvent {
    /// Declares that leaders move only by plan (transfers and graceful stops), and that no worker crashes.
    PlannedMovesOnly,
    /// Declares the filter of the worker `process`.
    WorkerFilter {
        /// The classes of job that the filter matches.
        classes: BTreeSet<u64>,
    },
    /// The producer hands a job to the client library.
    Sent {
        /// The job's number.
        job: u64,
        /// The record's digest.
        digest: u64,
        /// For a scheduled job, the time from this event to its due time, in milliseconds.
        delay_ms: Option<u64>,
    },
    /// A job's send was acknowledged.
    Acked {
        /// The job's number.
        job: u64,
    },
    /// A client requests the cancellation of a scheduled job. Without a later `Cancelled` the outcome is unknown.
    CancelRequested {
        /// The job's number.
        job: u64,
    },
    /// A scheduled job's cancellation was confirmed.
    Cancelled {
        /// The job's number.
        job: u64,
    },
    /// A worker is about to report a failed attempt.
    Failing {
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
        /// Whether the worker rejects the job, which dead-letters it at once.
        is_rejection: bool,
    },
    /// At the end: scheduled jobs were still waiting long after their due time, and were purged.
    SchedulePurged,
    /// At the end: a job was found in the queue's topic.
    Stored {
        /// The partition.
        partition: Partition,
        /// The record's offset.
        offset: u64,
        /// The job's number.
        job: u64,
        /// The record's digest.
        digest: u64,
    },
    /// At the end: all of the queue's topic and its dead letters have been read.
    Audited,
}

/// What a worker was told about a job that it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDetails {
    /// The job's number.
    pub job: u64,
    /// The job's class, by which workers filter.
    pub class: u64,
    /// Number of earlier deliveries that the queue counted as failures, if the worker's protocol tells it.
    pub failures: Option<u32>,
    /// Whether the delivery was marked as a possible redelivery.
    pub redelivered: bool,
}
