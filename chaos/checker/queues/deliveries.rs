//! Checks of the deliveries of jobs: repeats are marked and have a cause, filters hold, and a job is charged only for
//! its own failures.
//!
//! A job is *charged* when the queue counts a failure against it. That needs either a failure that a worker reported,
//! or an attempt that ended without a verdict while the worker ran no other job: then the job may have crashed it.

use super::{Anomaly, JobId, anomaly};
use crate::history::{Event, EventKind, JobDetails, QueueEvent};
use std::collections::{BTreeMap, BTreeSet};

/// The deliveries of one job so far.
#[derive(Default)]
struct JobHistory {
    starts: u32,
    /// Time of the delivery that was not marked as redelivered. It need not be the first to arrive: a deposed leader's
    /// response may be overtaken by its successor's.
    unmarked_at: Option<u64>,
    /// Number of failures that workers reported, whether or not they were confirmed.
    reported_failures: u32,
    is_rejected: bool,
    /// The worker of each attempt that has no confirmed verdict, and that no other job of that worker overlapped.
    lone_attempts: Vec<u32>,
}

impl JobHistory {
    fn remove_lone_attempt(&mut self, worker: u32) {
        if let Some(index) = self.lone_attempts.iter().rposition(|other| *other == worker) {
            self.lone_attempts.remove(index);
        }
    }
}

#[derive(Default)]
struct WorkerHistory {
    /// The classes of job that the worker's filter matches; absent without a filter.
    classes: Option<BTreeSet<u64>>,
    active_jobs: usize,
    /// The job that started while the worker was idle, until it stops or another one starts.
    running_alone: Option<JobId>,
    /// Jobs whose latest attempt on this worker ran alone from start to stop.
    ran_alone: BTreeSet<JobId>,
}

#[derive(Default)]
struct DeliveryChecker {
    attempts_max: Option<u32>,
    has_planned_moves_only: bool,
    jobs: BTreeMap<JobId, JobHistory>,
    workers: BTreeMap<u32, WorkerHistory>,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut checker = DeliveryChecker::default();
    for event in events {
        checker.handle_event(event, anomalies);
    }
}

impl DeliveryChecker {
    fn handle_event(&mut self, event: &Event, anomalies: &mut Vec<Anomaly>) {
        match &event.kind {
            EventKind::QueueCreated { attempts_max, .. } => self.attempts_max = *attempts_max,
            EventKind::Queue(QueueEvent::PlannedMovesOnly) => self.has_planned_moves_only = true,
            EventKind::Queue(QueueEvent::WorkerFilter { classes }) => {
                self.workers.entry(event.process).or_default().classes = Some(classes.clone());
            }
            EventKind::JobStarted { partition, offset, details: Some(details), .. } => {
                self.check_delivery(event, (*partition, *offset), details, anomalies);
                self.start_attempt(event.process, (*partition, *offset));
            }
            EventKind::JobStopped { partition, offset } => {
                let worker = self.workers.entry(event.process).or_default();
                worker.active_jobs = worker.active_jobs.saturating_sub(1);
                worker.ran_alone.extend(worker.running_alone.take_if(|job_id| *job_id == (*partition, *offset)));
            }
            EventKind::Queue(QueueEvent::Failing { partition, offset, is_rejection }) => {
                let job = self.jobs.entry((*partition, *offset)).or_default();
                job.reported_failures += 1;
                job.is_rejected |= is_rejection;
            }
            EventKind::JobDone { partition, offset } | EventKind::JobFailed { partition, offset } => {
                let job_id = (*partition, *offset);
                if self.workers.entry(event.process).or_default().ran_alone.remove(&job_id) {
                    self.jobs.entry(job_id).or_default().remove_lone_attempt(event.process);
                }
            }
            EventKind::DeadLetter { partition, offset, .. } => self.check_dead_letter((*partition, *offset), anomalies),
            _ => {}
        }
    }

    fn check_delivery(&mut self, event: &Event, job_id: JobId, details: &JobDetails, anomalies: &mut Vec<Anomaly>) {
        let (partition, offset) = job_id;
        let job = self.jobs.entry(job_id).or_default();
        let JobHistory { starts, reported_failures, .. } = *job;

        if !details.redelivered
            && let Some(earlier) = job.unmarked_at.replace(event.at)
        {
            let text = format!("job {offset} was delivered unmarked at {earlier} µs and again at {} µs", event.at);
            anomalies.push(anomaly("repeat unmarked", partition, text));
        }

        if self.has_planned_moves_only && starts > reported_failures {
            let text = format!(
                "job {offset} was started again at {} µs, after {starts} starts and {reported_failures} failures, \
                 although leaders moved only by plan",
                event.at
            );
            anomalies.push(anomaly("repeated by planned move", partition, text));
        }

        let failures = details.failures.unwrap_or(0);
        if failures > reported_failures && job.lone_attempts.is_empty() {
            let text = format!(
                "job {offset} was delivered at {} µs with {} failures, but workers reported {reported_failures}, \
                 and none was lost while it ran only this job",
                event.at, failures
            );
            anomalies.push(anomaly("charged without failure", partition, text));
        }

        let classes = self.workers.get(&event.process).and_then(|worker| worker.classes.as_ref());
        if let Some(classes) = classes.filter(|classes| !classes.contains(&details.class)) {
            let text = format!(
                "job {offset} of class {} was delivered to worker {}, whose filter matches {classes:?}",
                details.class, event.process
            );
            anomalies.push(anomaly("filter ignored", partition, text));
        }
    }

    fn start_attempt(&mut self, process: u32, job_id: JobId) {
        let worker = self.workers.entry(process).or_default();
        worker.active_jobs += 1;
        worker.ran_alone.remove(&job_id);
        if let Some(other) = worker.running_alone.take() {
            self.jobs.entry(other).or_default().remove_lone_attempt(process);
        }

        let job = self.jobs.entry(job_id).or_default();
        job.starts += 1;
        if worker.active_jobs == 1 {
            worker.running_alone = Some(job_id);
            job.lone_attempts.push(process);
        }
    }

    fn check_dead_letter(&mut self, job_id: JobId, anomalies: &mut Vec<Anomaly>) {
        let Some(attempts_max) = self.attempts_max else { return };
        let job = self.jobs.entry(job_id).or_default();
        if !job.is_rejected && job.reported_failures < attempts_max && job.lone_attempts.is_empty() {
            let text = format!(
                "job {} was dead-lettered after {} starts and {} of {attempts_max} allowed failures, \
                 and no worker was lost while it ran only this job",
                job_id.1, job.starts, job.reported_failures
            );
            anomalies.push(anomaly("dead without cause", job_id.0, text));
        }
    }
}
