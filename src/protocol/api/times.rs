//! `SystemTime` and `Duration` for the fields of responses and settings that hold milliseconds.

use super::{OutOfSyncReplica, QueueDetails, RecordState, WorkerLeases};
use crate::types::{QueueConfig, QueueSpec, time_from_ms};
use std::time::{Duration, SystemTime};

/// Converts a time for which 0 means none.
fn optional_time(ms: u64) -> Option<SystemTime> {
    (ms != 0).then(|| time_from_ms(i64::try_from(ms).unwrap_or(i64::MAX)))
}

impl RecordState {
    /// Returns the time of the first failure.
    pub fn first_failure(&self) -> Option<SystemTime> {
        optional_time(self.first_ms)
    }

    /// Returns the time of the last failure.
    pub fn last_failure(&self) -> Option<SystemTime> {
        optional_time(self.last_ms)
    }

    /// Returns the earliest time of the next delivery, if the record is delayed.
    pub fn not_before(&self) -> Option<SystemTime> {
        optional_time(self.not_before_ms)
    }
}

impl QueueDetails {
    /// Returns the timestamp of the oldest unsettled record, or its due time if that is later.
    pub fn oldest_time(&self) -> Option<SystemTime> {
        self.oldest_timestamp.map(time_from_ms)
    }

    /// Returns the time by which the most overdue scheduled record has missed its due time.
    pub fn lateness(&self) -> Duration {
        Duration::from_millis(self.lateness_ms)
    }
}

impl WorkerLeases {
    /// Returns the time for which the worker has held its oldest record under the current leader.
    pub fn held(&self) -> Duration {
        Duration::from_millis(self.held_ms)
    }
}

impl OutOfSyncReplica {
    /// Returns the time since the replica fell behind.
    pub fn lag(&self) -> Duration {
        Duration::from_millis(self.lag_ms)
    }
}

impl QueueSpec {
    /// Returns the delay after a record's first failure.
    pub fn backoff(&self) -> Duration {
        Duration::from_millis(self.backoff_ms)
    }

    /// Returns how long a worker may keep a record without renewing its lease.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// Returns the age at which an unsettled record expires.
    pub fn ttl(&self) -> Option<Duration> {
        self.ttl_ms.map(Duration::from_millis)
    }
}

impl QueueConfig {
    /// Returns the time limit of one attempt.
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout_ms.map(Duration::from_millis)
    }
}
