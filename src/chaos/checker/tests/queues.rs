//! Tests of the work queue checks: each anomaly is put into an otherwise correct history and must be found.

use super::*;

/// Builds a clean history with two jobs of one key: the first fails once and is then done, the second becomes a dead
/// letter.
fn clean() -> Vec<What> {
    use What::*;
    let at = |offset| (0, offset);
    let begun = |(partition, offset), attempt| JobBegun { partition, offset, key: 3, attempt };
    let ended = |(partition, offset)| JobEnded { partition, offset };

    vec![
        Queue { is_keyed: true, credit: 2, lease_ms: 5_000 },
        begun(at(0), 1),
        ended(at(0)),
        JobFailed { partition: 0, offset: 0 },
        begun(at(0), 2),
        ended(at(0)),
        JobDone { partition: 0, offset: 0 },
        begun(at(1), 1),
        ended(at(1)),
        JobFailed { partition: 0, offset: 1 },
        QueueLeft { partition: 0, end: 2, settled: [1, 1, 0, 0] },
        DeadLetter { partition: 0, offset: 1 },
        JobReleased { partition: 0, job: 7 },
        ScheduleLeft { released: 1 },
    ]
}

fn but(place: usize, what: What) -> Vec<&'static str> {
    let mut events = clean();
    events[place] = what;
    kinds(events)
}

#[test]
fn what_becomes_of_jobs() {
    use What::*;
    assert_eq!(kinds(clean()), NONE);
    assert_eq!(but(4, JobBegun { partition: 0, offset: 0, key: 3, attempt: 1 }), ["attempts lost"]);
    assert_eq!(but(2, Rests), ["key overlap"]);
    assert_eq!(but(10, QueueLeft { partition: 0, end: 3, settled: [1, 1, 0, 0] }), ["left in none or two ways"]);
    assert_eq!(but(11, DeadLetter { partition: 0, offset: 0 }), ["left in two ways"]);

    let again = |what: What| clean().into_iter().chain([what]).collect::<Vec<_>>();
    assert!(kinds(again(DeadLetter { partition: 0, offset: 1 })).contains(&"dead-lettered twice"));
    assert_eq!(kinds(again(JobReleased { partition: 0, job: 7 })), ["released twice"]);
    assert_eq!(but(12, Rests), ["left in none or two ways"]);
    assert_eq!(but(10, QueueLeft { partition: 0, end: 3, settled: [2, 1, 0, 0] }), ["left in none or two ways"]);

    let three = (2..5).map(|offset| JobBegun { partition: 1, offset, key: offset, attempt: 1 });
    assert_eq!(kinds(clean().into_iter().chain(three).collect::<Vec<_>>()), ["credit exceeded"]);
    let given = JobBegun { partition: 0, offset: 0, key: 3, attempt: 3 };
    assert_eq!(kinds(again(given)), ["key reordered", "settled then delivered"]);

    let mut events = clean();
    events.swap(1, 7);
    assert!(kinds(events).contains(&"key reordered"));
}
