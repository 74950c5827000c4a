//! Checks of work queues: each job ends exactly once, as done or as a dead letter; jobs of one key run one at a time
//! and in order. The submodules check the single deliveries, and the contents of the topics at the end.

mod contents;
mod deliveries;

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, Partition, QueueEvent};
use std::collections::{BTreeMap, BTreeSet};

/// A verdict that takes longer, in microseconds, may have been resent to a new leader. It is then confirmed even if
/// that leader has already given the job to another worker.
const FAILOVER_US_MIN: u64 = 250_000;

type JobId = (Partition, u64);

/// A delivery of a job to a worker: the job's partition and offset, and the times at which the work started and
/// stopped.
struct JobAttempt {
    job_id: JobId,
    started_at: u64,
    stopped_at: Option<u64>,
}

#[derive(Default)]
struct QueueChecker {
    /// The lease time in microseconds, if the queue keeps each key in order.
    keyed_lease_us: Option<u64>,
    /// Deliveries by partition and job key, in the order in which they started.
    attempts_by_key: BTreeMap<(Partition, u64), Vec<JobAttempt>>,
    keys: BTreeMap<JobId, u64>,
    /// Time at which each job's completion was acknowledged.
    done_at: BTreeMap<JobId, u64>,
    /// Times at which a worker submitted the unconfirmed failures of a job. After a failover there can be two.
    failing_at: BTreeMap<(u32, JobId), Vec<u64>>,
    /// Number of failures of each job that the queue has certainly stored.
    failures: BTreeMap<JobId, u32>,
    dead_letters: BTreeMap<JobId, u64>,
    credit: usize,
    /// Number of jobs that each worker is processing.
    active_jobs: BTreeMap<u32, usize>,
    /// Sequence numbers of the scheduled (delayed) jobs that arrived in the queue's topic.
    released: BTreeSet<u64>,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    deliveries::check(events, anomalies);
    contents::check(events, anomalies);

    let mut checker = QueueChecker::default();
    for event in events {
        checker.handle_event(event, anomalies);
    }

    for ((partition, offset), dead_letters) in &checker.dead_letters {
        if *dead_letters > 1 {
            let text = format!("job {offset} was dead-lettered {dead_letters} times");
            anomalies.push(anomaly("dead-lettered twice", *partition, text));
        }
        if checker.done_at.contains_key(&(*partition, *offset)) {
            let text = format!("job {offset} was both completed and dead-lettered");
            anomalies.push(anomaly("left in two ways", *partition, text));
        }
    }

    for event in events {
        if let EventKind::ScheduleTotals { released } = event.kind
            && released != checker.released.len() as u64
        {
            let text = format!(
                "the broker reports {released} scheduled jobs as released, but {} arrived",
                checker.released.len()
            );
            anomalies.push(anomaly("left in none or two ways", 0, text));
        }

        let EventKind::QueueTotals { partition, end, settled } = event.kind else { continue };
        let dead_letters = checker.dead_letters.keys().filter(|job_id| job_id.0 == partition).count() as u64;
        let done = checker.done_at.keys().filter(|job_id| job_id.0 == partition).count() as u64;
        let [accepted, dead, ..] = settled;

        if settled.iter().sum::<u64>() != end {
            let text = format!("the accepted, dead, expired and purged counts {settled:?} do not sum to {end} jobs");
            anomalies.push(anomaly("left in none or two ways", partition, text));
        }

        let is_delivered = |job_id: &&JobId| job_id.0 == partition && !checker.dead_letters.contains_key(job_id);
        let delivered = checker.keys.keys().filter(is_delivered).count() as u64;
        if accepted > delivered {
            let text = format!(
                "the queue reports {accepted} jobs as done, but workers received only {delivered} \
                 that were not dead-lettered"
            );
            anomalies.push(anomaly("left in none or two ways", partition, text));
        }

        if dead != dead_letters || accepted < done {
            let text = format!(
                "the queue reports {dead} dead and {accepted} done jobs; \
                 clients saw {dead_letters} dead letters and {done} confirmed completions"
            );
            anomalies.push(anomaly("left in none or two ways", partition, text));
        }
    }
}

impl QueueChecker {
    fn handle_event(&mut self, event: &Event, anomalies: &mut Vec<Anomaly>) {
        match event.kind {
            EventKind::QueueCreated { is_keyed, credit, lease_ms, .. } => {
                (self.keyed_lease_us, self.credit) = (is_keyed.then_some(lease_ms * 1_000), credit);
            }
            EventKind::JobReleased { partition, job } if !self.released.insert(job) => {
                anomalies.push(anomaly(
                    "released twice",
                    partition,
                    format!("scheduled job {job} arrived more than once"),
                ));
            }
            EventKind::JobStarted { partition, offset, key, attempt, details } => {
                let job_id = (partition, offset);
                if let Some(done_at) = self.done_at.get(&job_id) {
                    let text = format!("job {offset} was completed at {done_at} µs and redelivered at {} µs", event.at);
                    anomalies.push(anomaly("settled then delivered", partition, text));
                }

                let failures = self.failures.get(&job_id).copied().unwrap_or(0);
                let counted = details.and_then(|details| details.failures).unwrap_or(attempt.saturating_sub(1));
                if attempt <= failures || counted < failures {
                    let text = format!(
                        "job {offset} had failed {failures} times, \
                         but was delivered as attempt {attempt} with {counted} failures"
                    );
                    anomalies.push(anomaly("attempts lost", partition, text));
                }

                let active_jobs = self.active_jobs.entry(event.process).or_default();
                *active_jobs += 1;
                if *active_jobs > self.credit {
                    let text =
                        format!("worker {} held {active_jobs} jobs with a credit of {}", event.process, self.credit);
                    anomalies.push(anomaly("credit exceeded", partition, text));
                }

                self.keys.insert(job_id, key);
                self.start_attempt(event.at, job_id, key, anomalies);
            }
            EventKind::JobStopped { partition, offset } => {
                self.active_jobs
                    .entry(event.process)
                    .and_modify(|active_jobs| *active_jobs = active_jobs.saturating_sub(1));
                let Some(key) = self.keys.get(&(partition, offset)) else { return };
                let attempts = self.attempts_by_key.entry((partition, *key)).or_default().iter_mut().rev();
                if let Some(job_attempt) =
                    attempts.into_iter().find(|it| it.job_id.1 == offset && it.stopped_at.is_none())
                {
                    job_attempt.stopped_at = Some(event.at);
                }
            }
            EventKind::JobDone { partition, offset } => drop(self.done_at.insert((partition, offset), event.at)),
            EventKind::Queue(QueueEvent::Failing { partition, offset, .. }) => {
                self.failing_at.entry((event.process, (partition, offset))).or_default().push(event.at);
            }
            EventKind::JobFailed { partition, offset } => {
                let submitted_at = self.failing_at.get_mut(&(event.process, (partition, offset))).and_then(Vec::pop);
                let is_certain = submitted_at.is_none_or(|at| event.at < at + FAILOVER_US_MIN);
                *self.failures.entry((partition, offset)).or_default() += u32::from(is_certain);
            }
            EventKind::DeadLetter { partition, offset, .. } => {
                *self.dead_letters.entry((partition, offset)).or_default() += 1
            }
            _ => {}
        }
    }

    fn start_attempt(&mut self, at: u64, job_id: JobId, key: u64, anomalies: &mut Vec<Anomaly>) {
        let attempts = self.attempts_by_key.entry((job_id.0, key)).or_default();
        if let Some(lease_us) = self.keyed_lease_us {
            // A job counts as held only within its lease: a worker that is cut off may keep working on it indefinitely.
            let is_active = |attempt: &&JobAttempt| attempt.stopped_at.is_none() && at < attempt.started_at + lease_us;
            if let Some(other) = attempts.iter().rev().take(8).find(is_active) {
                let text = format!(
                    "job {} of key {key} was delivered at {at} µs while job {} was being processed",
                    job_id.1, other.job_id.1
                );
                anomalies.push(anomaly("key overlap", job_id.0, text));
            }

            // A job is redelivered until it is done or dead; no later job of its key may be delivered before then.
            if let Some(later) = attempts.iter().map(|attempt| attempt.job_id.1).max().filter(|later| *later > job_id.1)
            {
                let text = format!("job {} of key {key} was delivered after job {later}", job_id.1);
                anomalies.push(anomaly("key reordered", job_id.0, text));
            }
        }

        attempts.push(JobAttempt { job_id, started_at: at, stopped_at: None });
    }
}

/// Counts the distinct jobs acknowledged as done: for tests of the workload.
pub fn count_done_jobs(events: &[Event]) -> usize {
    let done = events.iter().filter_map(|event| match event.kind {
        EventKind::JobDone { partition, offset } => Some((partition, offset)),
        _ => None,
    });
    done.collect::<BTreeSet<JobId>>().len()
}
