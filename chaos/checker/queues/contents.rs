//! Checks of the contents of the queue's topic and of its dead letters: acknowledged jobs arrive whole and reach a
//! worker, scheduled ones never before their due time, and cancelled ones never.

use super::{Anomaly, JobId, anomaly};
use crate::history::{Event, EventKind, QueueEvent};
use std::collections::{BTreeMap, BTreeSet};

/// Time by which a scheduled job may seem early, in microseconds: wall clocks count whole milliseconds, and on real
/// nodes they drift against the history's monotonic clock.
const EARLY_SLACK_US: u64 = 20_000;

/// What became of a job that its producer sent.
#[derive(Default)]
struct SentJob {
    digest: u64,
    /// The due time of a scheduled job, in the history's time.
    due_at: Option<u64>,
    is_acked: bool,
    is_cancel_requested: bool,
    is_cancelled: bool,
    is_stored: bool,
}

#[derive(Default)]
struct ContentChecker {
    /// The jobs by number.
    sent: BTreeMap<u64, SentJob>,
    started: BTreeSet<JobId>,
    /// The digest of each record in the queue's topic.
    stored: BTreeMap<JobId, u64>,
    dead_letters: BTreeMap<JobId, u64>,
    /// The most that any node's clock has been ahead so far, in microseconds.
    clock_ahead_us: u64,
    has_slow_clock: bool,
    is_schedule_purged: bool,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut checker = ContentChecker::default();
    for event in events {
        match &event.kind {
            EventKind::ClockSkew { ahead_ms } if *ahead_ms < 0 => checker.has_slow_clock = true,
            EventKind::ClockSkew { ahead_ms } => {
                checker.clock_ahead_us = checker.clock_ahead_us.max(ahead_ms.unsigned_abs() * 1_000);
            }
            EventKind::JobStarted { partition, offset, details: Some(details), .. } => {
                checker.check_start(event.at, (*partition, *offset), details.job, anomalies);
            }
            EventKind::DeadLetter { partition, offset, digest: Some(digest) } => {
                checker.dead_letters.insert((*partition, *offset), *digest);
            }
            EventKind::Queue(queue_event) => checker.handle_queue_event(event.at, queue_event, anomalies),
            _ => {}
        }
    }
}

impl ContentChecker {
    fn handle_queue_event(&mut self, at: u64, event: &QueueEvent, anomalies: &mut Vec<Anomaly>) {
        match *event {
            QueueEvent::Sent { job, digest, delay_ms } => {
                let due_at = delay_ms.map(|delay_ms| at + delay_ms * 1_000);
                self.sent.insert(job, SentJob { digest, due_at, ..SentJob::default() });
            }
            QueueEvent::Acked { job } => self.sent.entry(job).or_default().is_acked = true,
            QueueEvent::CancelRequested { job } => self.sent.entry(job).or_default().is_cancel_requested = true,
            QueueEvent::Cancelled { job } => self.sent.entry(job).or_default().is_cancelled = true,
            QueueEvent::SchedulePurged => self.is_schedule_purged = true,
            QueueEvent::Stored { partition, offset, job, digest } => {
                self.check_stored((partition, offset), job, digest, anomalies);
            }
            QueueEvent::Audited => {
                self.check_missing_jobs(anomalies);
                self.check_dead_letters(anomalies);
            }
            QueueEvent::PlannedMovesOnly | QueueEvent::WorkerFilter { .. } | QueueEvent::Failing { .. } => {}
        }
    }

    fn check_start(&mut self, at: u64, job_id: JobId, job: u64, anomalies: &mut Vec<Anomaly>) {
        self.started.insert(job_id);
        if let Some(due_at) = self.sent.get(&job).and_then(|sent| sent.due_at)
            && at + self.clock_ahead_us + EARLY_SLACK_US < due_at
        {
            let text = format!("scheduled job {job} was due at {due_at} µs, but delivered at {at} µs");
            anomalies.push(anomaly("released early", job_id.0, text));
        }
    }

    fn check_stored(&mut self, job_id: JobId, job: u64, digest: u64, anomalies: &mut Vec<Anomaly>) {
        let (partition, offset) = job_id;
        self.stored.insert(job_id, digest);
        let sent = self.sent.entry(job).or_default();
        sent.is_stored = true;

        if sent.digest != digest {
            let text = format!("the record at offset {offset} differs from job {job} as it was sent");
            anomalies.push(anomaly("job damaged", partition, text));
        }
        if sent.is_cancelled {
            let text = format!("scheduled job {job} was cancelled, but arrived at offset {offset}");
            anomalies.push(anomaly("cancelled then released", partition, text));
        }
        if !self.started.contains(&job_id) {
            let text = format!("job {offset} left the queue, but no worker received it");
            anomalies.push(anomaly("job skipped", partition, text));
        }
    }

    fn check_missing_jobs(&self, anomalies: &mut Vec<Anomaly>) {
        // By a clock that is behind, the purged jobs were not due yet.
        let is_purge_explained = self.is_schedule_purged && self.has_slow_clock;
        for (job, sent) in self.sent.iter().filter(|(_, sent)| sent.is_acked && !sent.is_stored) {
            let text = match sent.due_at {
                None => format!("job {job} was acknowledged, but is not in the queue's topic"),
                Some(_) if sent.is_cancel_requested || is_purge_explained => continue,
                Some(due_at) => format!("scheduled job {job} was due at {due_at} µs, but never arrived"),
            };
            anomalies.push(anomaly("job lost", 0, text));
        }
    }

    fn check_dead_letters(&self, anomalies: &mut Vec<Anomaly>) {
        for (job_id, digest) in &self.dead_letters {
            if self.stored.get(job_id) != Some(digest) {
                let text = format!("the dead letter of job {} differs from that job", job_id.1);
                anomalies.push(anomaly("dead letter damaged", job_id.0, text));
            }
        }
    }
}
