//! Tests of the checks of job deliveries. In these histories a job's number is its offset, and its class is 0.

use super::*;
use crate::history::{JobDetails, QueueEvent};

const WORKER: u32 = 72;
const OTHER_WORKER: u32 = 73;

/// An event with the id of its process.
type Step = (u32, EventKind);

fn start(worker: u32, offset: u64, attempt: u32, failures: u32) -> Step {
    let details = Some(JobDetails { job: offset, class: 0, failures: Some(failures), redelivered: attempt > 1 });
    (worker, EventKind::JobStarted { partition: 0, offset, key: offset, attempt, details })
}

fn stop(worker: u32, offset: u64) -> Step {
    (worker, EventKind::JobStopped { partition: 0, offset })
}

/// Returns an attempt that runs alone and ends without a verdict.
fn lost_alone(worker: u32, offset: u64, attempt: u32, failures: u32) -> Vec<Step> {
    vec![start(worker, offset, attempt, failures), stop(worker, offset)]
}

/// Returns the first attempts of jobs 0 and 1, which end without a verdict when their worker crashes.
fn lost_together() -> Vec<Step> {
    vec![start(WORKER, 0, 1, 0), start(WORKER, 1, 1, 0), stop(WORKER, 0), stop(WORKER, 1)]
}

/// Returns an attempt of job 0 whose failure is confirmed.
fn failed(attempt: u32, failures: u32, is_rejection: bool) -> Vec<Step> {
    let failing = EventKind::Queue(QueueEvent::Failing { partition: 0, offset: 0, is_rejection });
    let verdict = vec![(WORKER, failing), (WORKER, EventKind::JobFailed { partition: 0, offset: 0 })];
    [lost_alone(WORKER, 0, attempt, failures), verdict].concat()
}

fn dead_letter(offset: u64) -> Vec<Step> {
    vec![(98, EventKind::DeadLetter { partition: 0, offset, digest: None })]
}

fn declare(process: u32, event: QueueEvent) -> Vec<Step> {
    vec![(process, EventKind::Queue(event))]
}

/// Checks the history of a queue that allows two failures.
fn anomalies(parts: &[Vec<Step>]) -> Vec<&'static str> {
    let mut history = History::default();
    history.push(0, 0, EventKind::QueueCreated { is_keyed: false, credit: 2, lease_ms: 5_000, attempts_max: Some(2) });
    for (at, (process, kind)) in (1..).zip(parts.concat()) {
        history.push(at, process, kind);
    }
    anomaly_kinds_of(&history)
}

#[test]
fn only_one_delivery_of_a_job_may_lack_the_redelivered_mark() {
    let first = lost_alone(WORKER, 0, 1, 0);
    let marked = lost_alone(OTHER_WORKER, 0, 2, 0);
    assert_eq!(anomalies(&[first.clone(), marked.clone()]), NO_ANOMALIES);
    assert_eq!(anomalies(&[marked, first.clone()]), NO_ANOMALIES, "a deposed leader's response may arrive last");
    assert_eq!(anomalies(&[first, lost_alone(OTHER_WORKER, 0, 1, 0)]), ["repeat unmarked"]);
}

#[test]
fn job_is_repeated_only_after_a_failure_when_leaders_move_by_plan() {
    let planned = declare(0, QueueEvent::PlannedMovesOnly);
    let running = vec![start(WORKER, 0, 1, 0)];
    assert_eq!(anomalies(&[planned.clone(), failed(1, 0, false), lost_alone(WORKER, 0, 2, 1)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[running.clone(), lost_alone(OTHER_WORKER, 0, 2, 0)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[planned, running, lost_alone(OTHER_WORKER, 0, 2, 0)]), ["repeated by planned move"]);
}

#[test]
fn jobs_that_were_lost_together_are_not_charged() {
    for offset in [0, 1] {
        assert_eq!(anomalies(&[lost_together(), lost_alone(OTHER_WORKER, offset, 2, 0)]), NO_ANOMALIES);
        assert_eq!(anomalies(&[lost_together(), lost_alone(OTHER_WORKER, offset, 2, 1)]), ["charged without failure"]);
        assert_eq!(anomalies(&[lost_together(), dead_letter(offset)]), ["dead without cause"]);
    }
}

#[test]
fn job_that_was_lost_while_it_ran_alone_may_be_charged_for_all_its_losses() {
    let poison = [lost_together(), lost_alone(WORKER, 0, 2, 0), lost_alone(WORKER, 0, 3, 2), dead_letter(0)];
    assert_eq!(anomalies(&poison), NO_ANOMALIES);

    let cut_off = vec![start(WORKER, 0, 1, 0)];
    assert_eq!(anomalies(&[cut_off, lost_alone(OTHER_WORKER, 0, 2, 1)]), NO_ANOMALIES);
}

#[test]
fn confirmed_failure_is_charged_exactly_once() {
    assert_eq!(anomalies(&[failed(1, 0, false), lost_alone(WORKER, 0, 2, 1)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[failed(1, 0, false), lost_alone(WORKER, 0, 3, 2)]), ["charged without failure"]);
    assert_eq!(anomalies(&[failed(1, 0, false), lost_alone(WORKER, 0, 2, 0)]), ["attempts lost"]);
}

#[test]
fn dead_letter_needs_a_rejection_or_all_allowed_failures() {
    assert_eq!(anomalies(&[failed(1, 0, true), dead_letter(0)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[failed(1, 0, false), failed(2, 1, false), dead_letter(0)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[failed(1, 0, false), dead_letter(0)]), ["dead without cause"]);
    assert_eq!(anomalies(&[dead_letter(0)]), ["dead without cause"]);
}

#[test]
fn worker_receives_only_the_classes_that_its_filter_matches() {
    let filter = |classes: [u64; 2]| declare(WORKER, QueueEvent::WorkerFilter { classes: classes.into() });
    assert_eq!(anomalies(&[filter([0, 1]), lost_alone(WORKER, 0, 1, 0)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[filter([1, 2]), lost_alone(OTHER_WORKER, 0, 1, 0)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[filter([1, 2]), lost_alone(WORKER, 0, 1, 0)]), ["filter ignored"]);
}

#[test]
fn failure_that_is_confirmed_after_a_failover_need_not_be_charged() {
    let anomalies_after = |delay_us: u64| {
        let mut history = History::default();
        let queue = EventKind::QueueCreated { is_keyed: false, credit: 2, lease_ms: 5_000, attempts_max: Some(2) };
        history.push(0, 0, queue);
        let mut at = 0;
        for (process, kind) in [failed(1, 0, false), lost_alone(WORKER, 0, 2, 0)].concat() {
            at += if matches!(kind, EventKind::JobFailed { .. }) { delay_us } else { 1 };
            history.push(at, process, kind);
        }
        anomaly_kinds_of(&history)
    };
    assert_eq!(anomalies_after(100_000), ["attempts lost"]);
    assert_eq!(anomalies_after(3_600_000), NO_ANOMALIES);
}
