//! Tests of the checks of the queue's topic and its dead letters, on the history of a single job.

use super::*;
use crate::history::{
    JobDetails,
    QueueEvent::{self, *},
};

const JOB: u64 = 7;
const DIGEST: u64 = 0xfeed;

/// An event with its time in milliseconds.
type Step = (u64, EventKind);

fn at(ms: u64, event: QueueEvent) -> Vec<Step> {
    vec![(ms, EventKind::Queue(event))]
}

fn acked(delay_ms: Option<u64>) -> Vec<Step> {
    [at(0, Sent { job: JOB, digest: DIGEST, delay_ms }), at(1, Acked { job: JOB })].concat()
}

fn started(ms: u64) -> Vec<Step> {
    let details = Some(JobDetails { job: JOB, class: 0, failures: Some(0), redelivered: false });
    vec![(ms, EventKind::JobStarted { partition: 0, offset: 0, key: 0, attempt: 1, details })]
}

fn stored(digest: u64) -> Vec<Step> {
    at(9_000, Stored { partition: 0, offset: 0, job: JOB, digest })
}

fn clock(ahead_ms: i64) -> Vec<Step> {
    vec![(0, EventKind::ClockSkew { ahead_ms })]
}

fn anomalies(parts: &[Vec<Step>]) -> Vec<&'static str> {
    let mut history = History::default();
    history.push(0, 0, EventKind::QueueCreated { is_keyed: false, credit: 2, lease_ms: 5_000, attempts_max: Some(2) });
    for (ms, kind) in parts.concat().into_iter().chain(at(10_000, Audited)) {
        history.push(ms * 1_000, 1, kind);
    }
    anomaly_kinds_of(&history)
}

#[test]
fn acknowledged_job_is_stored_whole_and_reaches_a_worker() {
    assert_eq!(anomalies(&[acked(None), started(5), stored(DIGEST)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[at(0, Sent { job: JOB, digest: DIGEST, delay_ms: None })]), NO_ANOMALIES);
    assert_eq!(anomalies(&[acked(None)]), ["job lost"]);
    assert_eq!(anomalies(&[acked(None), started(5), stored(DIGEST + 1)]), ["job damaged"]);
    assert_eq!(anomalies(&[acked(None), stored(DIGEST)]), ["job skipped"]);
}

#[test]
fn dead_letter_has_the_contents_of_its_job() {
    let dead_letter = |digest| vec![(9_001, EventKind::DeadLetter { partition: 0, offset: 0, digest: Some(digest) })];
    assert_eq!(anomalies(&[acked(None), started(5), stored(DIGEST), dead_letter(DIGEST)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[acked(None), started(5), stored(DIGEST), dead_letter(1)]), ["dead letter damaged"]);
}

#[test]
fn scheduled_job_is_early_by_no_more_than_a_clock_is_ahead() {
    let delivered = |ahead_ms, ms| anomalies(&[clock(ahead_ms), acked(Some(3_000)), started(ms), stored(DIGEST)]);
    assert_eq!(delivered(0, 3_000), NO_ANOMALIES);
    assert_eq!(delivered(0, 2_900), ["released early"]);
    assert_eq!(delivered(1_000, 2_000), NO_ANOMALIES);
    assert_eq!(delivered(1_000, 1_900), ["released early"]);
    assert_eq!(delivered(-1_000, 2_900), ["released early"]);
}

#[test]
fn scheduled_job_arrives_unless_a_slow_clock_kept_it_until_the_purge() {
    assert_eq!(anomalies(&[acked(Some(3_000))]), ["job lost"]);
    assert_eq!(anomalies(&[acked(Some(3_000)), at(8_000, SchedulePurged)]), ["job lost"]);
    assert_eq!(anomalies(&[clock(-60_000), acked(Some(3_000))]), ["job lost"]);
    assert_eq!(anomalies(&[clock(-60_000), acked(Some(3_000)), at(8_000, SchedulePurged)]), NO_ANOMALIES);
}

#[test]
fn cancelled_job_never_arrives_and_an_unconfirmed_cancellation_allows_either_outcome() {
    let requested = [acked(Some(3_000)), at(100, CancelRequested { job: JOB })].concat();
    let cancelled = [requested.clone(), at(110, Cancelled { job: JOB })].concat();
    let arrives = [started(3_000), stored(DIGEST)].concat();

    assert_eq!(anomalies(&[requested.clone(), arrives.clone()]), NO_ANOMALIES);
    assert_eq!(anomalies(&[cancelled.clone(), arrives]), ["cancelled then released"]);
    assert_eq!(anomalies(&[requested]), NO_ANOMALIES);
    assert_eq!(anomalies(&[cancelled]), NO_ANOMALIES);
}
