//! Tests of the work queue checks: each anomaly is put into an otherwise correct history and must be found.

mod contents;
mod deliveries;

use super::*;

/// Builds a clean history with two jobs of one key: the first fails once and is then done, the second becomes a dead
/// letter.
fn clean_events() -> Vec<EventKind> {
    use EventKind::*;
    let at = |offset| (0, offset);
    let started = |(partition, offset), attempt| JobStarted { partition, offset, key: 3, attempt, details: None };
    let stopped = |(partition, offset)| JobStopped { partition, offset };

    vec![
        QueueCreated { is_keyed: true, credit: 2, lease_ms: 5_000, attempts_max: None },
        started(at(0), 1),
        stopped(at(0)),
        JobFailed { partition: 0, offset: 0 },
        started(at(0), 2),
        stopped(at(0)),
        JobDone { partition: 0, offset: 0 },
        started(at(1), 1),
        stopped(at(1)),
        JobFailed { partition: 0, offset: 1 },
        QueueTotals { partition: 0, end: 2, settled: [1, 1, 0, 0] },
        DeadLetter { partition: 0, offset: 1, digest: None },
        JobReleased { partition: 0, job: 7 },
        ScheduleTotals { released: 1 },
    ]
}

fn anomalies_replacing(position: usize, kind: EventKind) -> Vec<&'static str> {
    let mut events = clean_events();
    events[position] = kind;
    anomaly_kinds(events)
}

#[test]
fn history_checker_reports_violations_of_work_queue_delivery_guarantees() {
    use EventKind::*;
    assert_eq!(anomaly_kinds(clean_events()), NO_ANOMALIES);
    assert_eq!(
        anomalies_replacing(4, JobStarted { partition: 0, offset: 0, key: 3, attempt: 1, details: None }),
        ["attempts lost"]
    );
    assert_eq!(anomalies_replacing(2, ReaderPaused), ["key overlap"]);
    assert_eq!(
        anomalies_replacing(10, QueueTotals { partition: 0, end: 3, settled: [1, 1, 0, 0] }),
        ["left in none or two ways"]
    );
    assert_eq!(anomalies_replacing(11, DeadLetter { partition: 0, offset: 0, digest: None }), ["left in two ways"]);

    let appending = |kind: EventKind| clean_events().into_iter().chain([kind]).collect::<Vec<_>>();
    assert!(
        anomaly_kinds(appending(DeadLetter { partition: 0, offset: 1, digest: None })).contains(&"dead-lettered twice")
    );
    assert_eq!(anomaly_kinds(appending(JobReleased { partition: 0, job: 7 })), ["released twice"]);
    assert_eq!(anomalies_replacing(12, ReaderPaused), ["left in none or two ways"]);
    assert_eq!(
        anomalies_replacing(10, QueueTotals { partition: 0, end: 3, settled: [2, 1, 0, 0] }),
        ["left in none or two ways"]
    );

    let three_jobs = (2..5).map(|offset| JobStarted { partition: 1, offset, key: offset, attempt: 1, details: None });
    assert_eq!(anomaly_kinds(clean_events().into_iter().chain(three_jobs).collect::<Vec<_>>()), ["credit exceeded"]);
    let redelivery = JobStarted { partition: 0, offset: 0, key: 3, attempt: 3, details: None };
    assert_eq!(anomaly_kinds(appending(redelivery)), ["key reordered", "settled then delivered"]);

    let mut events = clean_events();
    events.swap(1, 7);
    assert!(anomaly_kinds(events).contains(&"key reordered"));
}
