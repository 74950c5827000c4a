//! Counts the outcomes of a worker's jobs, and reports those that did not succeed.

use super::{
    console::Console,
    job::{FinishedJob, Outcome},
    monitor::QueueMonitor,
};
use crate::{error_with_advice, output::format_count};
use highwater_client::{Delivery, WorkError};
use std::fmt;

/// Counts of the records' outcomes so far.
#[derive(Default, serde::Serialize)]
pub(super) struct JobCounts {
    done: u64,
    /// Number of failed attempts after which the record is retried.
    failed: u64,
    dead: u64,
    /// Number of attempts that ended without counting as a failure.
    interrupted: u64,
}

impl fmt::Display for JobCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [done, failed, dead] = [self.done, self.failed, self.dead].map(format_count);
        write!(f, "{done} done, {failed} failed and retried, {dead} dead-lettered")?;
        if self.interrupted > 0 {
            write!(f, ", {} interrupted", format_count(self.interrupted))?;
        }
        Ok(())
    }
}

/// Formats a record's position as `TOPIC/PARTITION:OFFSET`.
pub(super) fn location(record: &Delivery) -> String {
    format!("{}/{}:{}", record.topic, record.partition, record.offset)
}

/// Receiver of the finished jobs.
pub(super) struct Reporter<'a> {
    monitor: &'a QueueMonitor<'a>,
    console: Console,
    pub(super) counts: JobCounts,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(monitor: &'a QueueMonitor<'a>, console: Console) -> Self {
        Self { monitor, console, counts: JobCounts::default() }
    }

    pub(super) fn record(&mut self, FinishedJob { location, earlier_failures, outcome, settled }: FinishedJob) {
        if let Err(error) = settled {
            return self.console.report(match error {
                WorkError::NoQueue { group, .. } => {
                    format!("{location}: the job's result was not stored, because queue {group} was removed")
                }
                error => error_with_advice(error).to_string(),
            });
        }

        let counts = &mut self.counts;
        let attempts_max = self.monitor.attempts_max();
        let attempt = earlier_failures.saturating_add(1);
        let failure = |reason, action| format!("{location}, attempt {attempt} of {attempts_max}: {reason}; {action}");
        let (count, message) = match outcome {
            Outcome::Done => {
                counts.done += 1;
                return;
            }
            Outcome::Failed(reason) if attempt < attempts_max => {
                (&mut counts.failed, failure(reason, "will be retried"))
            }
            Outcome::Failed(reason) | Outcome::Rejected(reason) => (&mut counts.dead, failure(reason, "dead-lettered")),
            Outcome::Interrupted(cause) => (
                &mut counts.interrupted,
                format!("{location}: {cause}; the record will be redelivered, and no failure is counted"),
            ),
            Outcome::LeaseLost => (
                &mut counts.interrupted,
                format!(
                    "{location}: lease lost, command terminated; another worker may have the record \
                     (see `highwater why {location}`)"
                ),
            ),
        };
        *count += 1;
        self.console.report(message);
    }
}
