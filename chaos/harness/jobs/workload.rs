//! The settings of the work queue workload: the mix of jobs, and the behaviour of workers.
//!
//! A setting named `…_one_in` selects the jobs whose number is a multiple of it, unless it says that it is a chance.
//! The value 0 selects none.

use highwater_protocol::types::QueueMode;
use serde::{Deserialize, Serialize};

/// Settings of the work queue workload. A range `(min, max)` is drawn from at random, with both ends included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueWorkload {
    /// Number of failed attempts after which a job is dead-lettered.
    pub attempts: u32,
    /// Maximum number of jobs that a worker holds at a time.
    pub concurrency: usize,
    /// Whether each worker has a filter that matches only some classes of job.
    pub filters: bool,
    /// Whether, in a simulation, one of the workers runs its jobs in a pool of actors.
    pub actors: bool,

    /// Number of jobs that the producer sends at once.
    pub burst: (u64, u64),
    /// Pause between two bursts, in milliseconds.
    pub pause_ms: (u64, u64),
    /// Jobs that have a large, incompressible value.
    pub large_one_in: u64,
    /// Size of a large value, in bytes.
    pub large_bytes: (u64, u64),

    /// Jobs that are scheduled with a delay of `delay_ms`.
    pub scheduled_one_in: u64,
    /// Delay of a scheduled job, in milliseconds.
    pub delay_ms: (u64, u64),
    /// Jobs that are scheduled with a delay of `far_delay_ms`.
    pub far_one_in: u64,
    /// Delay of a far-off job, in milliseconds.
    pub far_delay_ms: (u64, u64),
    /// Chance that a scheduled job is cancelled.
    pub cancel_one_in: u64,
    /// Time from a job's acknowledgement to its cancellation, in per cent of its delay.
    pub cancel_after_percent: (u64, u64),
    /// The schedule's `retention.ms`. A short one makes leaders rewrite the far-off jobs.
    pub schedule_retention_ms: Option<u64>,

    /// Duration of an attempt, in milliseconds.
    pub job_ms: (u64, u64),
    /// Chance that an attempt takes `slow_ms`, while faults are injected.
    pub slow_one_in: u64,
    /// Duration of a slow attempt, in milliseconds.
    pub slow_ms: (u64, u64),
    /// Jobs that fail at every attempt.
    pub failing_one_in: u64,
    /// Jobs that workers reject, so that they are dead-lettered at once.
    pub rejected_one_in: u64,
    /// Jobs that crash every worker that runs them.
    pub poison_one_in: u64,
    /// Chance that an attempt of any other job fails.
    pub flaky_one_in: u64,

    /// Time after which a worker leaves and a new one joins, in milliseconds.
    pub worker_lifetime_ms: (u64, u64),
    /// Chance that a worker crashes instead of leaving, while faults are injected.
    pub worker_crash_one_in: u64,
}

impl Default for QueueWorkload {
    fn default() -> Self {
        Self {
            attempts: 3,
            concurrency: 3,
            filters: false,
            actors: false,
            burst: (1, 1),
            pause_ms: (0, 60),
            large_one_in: 0,
            large_bytes: (10_000, 100_000),
            scheduled_one_in: 3,
            delay_ms: (0, 1_000),
            far_one_in: 0,
            far_delay_ms: (4_000, 6_000),
            cancel_one_in: 0,
            cancel_after_percent: (0, 110),
            schedule_retention_ms: None,
            job_ms: (5, 35),
            slow_one_in: 60,
            // Longer than a leader election.
            slow_ms: (2_500, 2_500),
            failing_one_in: 5,
            rejected_one_in: 0,
            poison_one_in: 0,
            flaky_one_in: 10,
            worker_lifetime_ms: (1_000, 11_000),
            worker_crash_one_in: 3,
        }
    }
}

impl QueueWorkload {
    /// Returns a workload with every kind of job that a queue of this mode can keep up with.
    pub fn mixed(mode: QueueMode) -> Self {
        Self {
            // In the other modes a single worker receives all jobs of a partition.
            filters: matches!(mode, QueueMode::Any | QueueMode::Keyed),
            actors: true,
            burst: (1, 3),
            pause_ms: (0, 150),
            large_one_in: 35,
            far_one_in: 13,
            cancel_one_in: 4,
            schedule_retention_ms: Some(1_000),
            rejected_one_in: 17,
            // In an ordered mode each crash blocks keys for a whole lease, so the backlog would keep growing.
            poison_one_in: if mode == QueueMode::Any { 97 } else { 0 },
            ..Self::default()
        }
    }

    /// Whether these are the default settings.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether workers ever crash.
    pub fn crashes_workers(&self) -> bool {
        self.worker_crash_one_in > 0 || self.poison_one_in > 0
    }

    /// Returns the longest delay of a scheduled job, in milliseconds.
    pub(super) fn delay_ms_max(&self) -> u64 {
        if self.far_one_in > 0 { self.far_delay_ms.1.max(self.delay_ms.1) } else { self.delay_ms.1 }
    }
}
