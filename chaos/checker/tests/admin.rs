//! Tests of the rules about admin requests and commits, whose outcomes may be unknown.

use super::*;

pub(super) fn create(partitions: u32) -> Operation {
    Operation::Create { topic: "t".into(), partitions }
}

fn alter(partitions: u32) -> Operation {
    Operation::Alter { topic: "t".into(), partitions }
}

pub(super) fn delete() -> Operation {
    Operation::Delete { topic: "t".into() }
}

pub(super) fn succeeded(operation: Operation) -> Vec<EventKind> {
    vec![EventKind::Admin { operation: operation.clone() }, EventKind::AdminOk { operation }]
}

fn unknown_outcome(operation: Operation) -> Vec<EventKind> {
    vec![EventKind::Admin { operation: operation.clone() }, EventKind::AdminInfo { operation }]
}

pub(super) fn rejected(operation: Operation, reason: FailureReason) -> Vec<EventKind> {
    vec![EventKind::Admin { operation: operation.clone() }, EventKind::AdminFail { operation, reason }]
}

fn final_listing(partitions: Option<u32>) -> Vec<EventKind> {
    let topics = partitions.map(|partitions| ("t".into(), partitions)).into_iter().collect();
    vec![EventKind::TopicsListed { topics, is_final: true }]
}

#[test]
fn history_checker_reports_topic_state_that_contradicts_earlier_admin_requests() {
    let check_parts = |parts: Vec<Vec<EventKind>>| anomaly_kinds(parts.concat());
    let exists = || rejected(create(1), FailureReason::AlreadyExists);
    let not_found = |operation| rejected(operation, FailureReason::NotFound);
    let lifecycle = || {
        vec![
            succeeded(create(1)),
            exists(),
            succeeded(alter(2)),
            final_listing(Some(2)),
            succeeded(delete()),
            not_found(alter(0)),
        ]
    };

    assert_eq!(check_parts(lifecycle()), NO_ANOMALIES);
    assert_eq!(check_parts([lifecycle(), vec![final_listing(None)]].concat()), NO_ANOMALIES);

    assert_eq!(check_parts(vec![succeeded(create(1)), final_listing(None)]), ["topic lost"]);
    assert_eq!(check_parts(vec![succeeded(create(1)), not_found(alter(2))]), ["topic lost"]);
    assert_eq!(
        check_parts(vec![unknown_outcome(create(1)), final_listing(None)]),
        NO_ANOMALIES,
        "the creation may never take effect"
    );
    assert_eq!(check_parts(vec![succeeded(create(1)), unknown_outcome(delete()), final_listing(None)]), NO_ANOMALIES);
    assert_eq!(
        check_parts(vec![succeeded(create(1)), rejected(delete(), FailureReason::NotFound), final_listing(None)]),
        NO_ANOMALIES,
        "an earlier attempt of the rejected deletion may have succeeded"
    );

    assert_eq!(check_parts([lifecycle(), vec![final_listing(Some(2))]].concat()), ["topic came back"]);
    assert_eq!(check_parts([lifecycle(), vec![succeeded(alter(2))]].concat()), ["topic came back"]);
    let late = vec![unknown_outcome(create(1)), succeeded(create(1)), succeeded(delete()), final_listing(Some(1))];
    assert_eq!(check_parts(late), NO_ANOMALIES, "the first creation takes effect late");

    assert_eq!(check_parts(vec![succeeded(create(1)), succeeded(create(1))]), ["topic made twice"]);
    assert_eq!(check_parts(vec![succeeded(create(1)), unknown_outcome(delete()), succeeded(create(1))]), NO_ANOMALIES);
    assert_eq!(check_parts(vec![final_listing(Some(1))]), ["topic of nobody"]);
    assert_eq!(check_parts(vec![unknown_outcome(create(1)), final_listing(Some(1))]), NO_ANOMALIES);

    assert_eq!(
        check_parts(vec![succeeded(create(1)), succeeded(alter(3)), final_listing(Some(1))]),
        ["partitions differ"]
    );
    assert_eq!(
        check_parts(vec![succeeded(create(1)), unknown_outcome(alter(3)), final_listing(Some(1))]),
        NO_ANOMALIES
    );
    assert_eq!(
        check_parts(vec![succeeded(create(1)), unknown_outcome(alter(3)), final_listing(Some(2))]),
        ["partitions differ"]
    );
}

#[test]
fn history_checker_accepts_concurrent_admin_requests_taking_effect_in_either_order() {
    let check_steps = |steps: Vec<(u32, EventKind)>| {
        let mut history = History::default();
        (0..).zip(steps).for_each(|(at, (process, kind))| history.push(at, process, kind));
        anomaly_kinds_of(&history)
    };
    let request = |operation: Operation| EventKind::Admin { operation };
    let ok = |operation: Operation| EventKind::AdminOk { operation };
    let listing = |partitions: Option<u32>| final_listing(partitions).remove(0);
    let both = |first: Operation, second: Operation, last: Option<u32>| {
        let a = (1, first);
        let b = (2, second);
        check_steps(vec![
            (9, request(create(1))),
            (9, ok(create(1))),
            (a.0, request(a.1.clone())),
            (b.0, request(b.1.clone())),
            (a.0, ok(a.1)),
            (b.0, ok(b.1)),
            (9, listing(last)),
        ])
    };

    for last in [None, Some(1)] {
        assert_eq!(both(delete(), create(1), last), NO_ANOMALIES);
        assert_eq!(both(create(1), delete(), last), NO_ANOMALIES);
    }
}

#[test]
fn history_checker_reports_offset_reset_that_was_lost_or_never_requested() {
    let reset = |offset| Operation::Reset { group: 1, group_name: "g".into(), partition: 0, offset };
    let logged = |index, offset, reset| {
        vec![observed(
            1,
            NodeEvent::Committed { group_name: "g".into(), index, topic_partition: "t/0".into(), offset, reset },
        )]
    };
    // Event 0 is at 0 µs, and so on: each query is sent right before its response.
    let check = |parts: Vec<Vec<EventKind>>| {
        let mut events = parts.concat();
        for (at, event) in (0..).zip(&mut events) {
            if let EventKind::CommitQueried { requested_at, .. } = event {
                *requested_at = at;
            }
        }
        anomaly_kinds(events)
    };
    let queried = |offset| vec![EventKind::CommitQueried { group: 1, partition: 0, requested_at: 0, offset }];
    let good =
        || vec![logged(5, 10, false), queried(10), vec![EventKind::Admin { operation: reset(3) }], logged(6, 3, true)];
    let ok = || vec![EventKind::AdminOk { operation: reset(3) }];

    assert_eq!(check([good(), vec![ok(), queried(3), logged(7, 8, false), queried(8)]].concat()), NO_ANOMALIES);
    assert_eq!(
        check([good(), vec![queried(3), ok(), queried(3)]].concat()),
        NO_ANOMALIES,
        "the reset is visible before it is acknowledged"
    );
    let unsent = rejected(reset(5), FailureReason::NotSent);
    assert_eq!(
        check([good(), vec![ok(), logged(7, 8, false), unsent, queried(8)]].concat()),
        NO_ANOMALIES,
        "the second reset was never sent"
    );
    assert_eq!(
        check([good(), vec![ok(), logged(5, 10, false), queried(3)]].concat()),
        NO_ANOMALIES,
        "a lagging replica repeats an earlier commit"
    );

    assert_eq!(check([good(), vec![ok(), queried(10)]].concat()), ["reset lost"]);
    let unlogged = vec![logged(5, 10, false), queried(10), succeeded(reset(3)), queried(10)];
    assert_eq!(check(unlogged), ["reset lost"], "the coordinator's log does not contain the reset");
    assert_eq!(check([good(), vec![ok(), queried(2)]].concat()), ["reset lost"]);
    assert_eq!(check([good(), vec![ok(), logged(7, 8, false), queried(8), queried(2)]].concat()), ["commit regressed"]);
    assert_eq!(
        check(vec![queried(10), unknown_outcome(reset(3)), queried(10), queried(3), queried(4)]),
        NO_ANOMALIES,
        "the reset may take effect at any time"
    );
    assert_eq!(check(vec![queried(10), unknown_outcome(reset(3)), queried(2)]), ["commit regressed"]);
    assert_eq!(check(vec![queried(10), rejected(reset(3), FailureReason::NotSent), queried(3)]), ["commit regressed"]);

    assert_eq!(check(vec![logged(5, 10, false), logged(6, 3, true)]), ["reset of nobody"]);
    assert_eq!(
        check(vec![succeeded(reset(4)), logged(6, 3, true)]),
        ["reset of nobody"],
        "the requested reset has another offset"
    );
}

#[test]
fn history_checker_reports_acknowledged_offset_commit_that_a_later_query_does_not_see() {
    let ok = |requested_at, offset| EventKind::CommitOk { group: 1, partition: 0, requested_at, offset };
    let queried = |requested_at, offset| EventKind::CommitQueried { group: 1, partition: 0, requested_at, offset };
    let unknown = |offset| EventKind::CommitInfo { group: 1, partition: 0, offset };
    let operation = || Operation::Reset { group: 1, group_name: "g".into(), partition: 0, offset: 3 };
    let request = || EventKind::Admin { operation: operation() };
    let done = || EventKind::AdminOk { operation: operation() };
    // Event 0 is at 0 µs, and so on.
    let check = |events: Vec<EventKind>| anomaly_kinds([vec![EventKind::Seek { partition: 0 }], events].concat());

    assert_eq!(check(vec![ok(1, 5), queried(2, 5), ok(3, 9), queried(4, 9)]), NO_ANOMALIES);
    assert_eq!(check(vec![ok(1, 5), queried(2, 4)]), ["commit regressed"]);
    assert_eq!(check(vec![ok(1, 5), queried(1, 4)]), NO_ANOMALIES, "queried before the commit was acknowledged");
    assert_eq!(check(vec![unknown(5), queried(2, 4)]), NO_ANOMALIES);

    assert_eq!(check(vec![ok(1, 9), request(), done(), queried(4, 3)]), NO_ANOMALIES, "the offset was reset");
    assert_eq!(check(vec![ok(1, 9), request(), done(), queried(4, 2)]), ["reset lost"]);
    assert_eq!(
        check(vec![request(), done(), ok(1, 9), queried(4, 3)]),
        NO_ANOMALIES,
        "the commit may have been applied before the reset"
    );
    assert_eq!(
        check(vec![request(), ok(2, 9), done(), queried(4, 3)]),
        NO_ANOMALIES,
        "the commit was acknowledged before the reset"
    );
    assert_eq!(check(vec![request(), done(), ok(3, 8), queried(4, 8)]), NO_ANOMALIES);
    assert_eq!(check(vec![request(), done(), ok(3, 8), queried(4, 3)]), ["commit regressed"]);
    assert_eq!(
        check(vec![request(), done(), unknown(8), queried(4, 8)]),
        NO_ANOMALIES,
        "the commit may have been applied"
    );
    let unknown_reset = vec![ok(1, 9), request(), EventKind::AdminInfo { operation: operation() }, queried(4, 3)];
    assert_eq!(check(unknown_reset), NO_ANOMALIES, "the reset may take effect at any time");
}

/// The time to check a response does not grow with the number of requests that may still take effect.
#[test]
fn history_checker_accepts_200000_events_with_many_requests_of_unknown_outcome() {
    let reset = || Operation::Reset { group: 1, group_name: "g".into(), partition: 0, offset: 3 };
    let mut events = Vec::new();
    for _ in 0..25_000 {
        events.extend(
            [unknown_outcome(create(1)), rejected(create(1), FailureReason::AlreadyExists), unknown_outcome(reset())]
                .concat(),
        );
        for _ in 0..2 {
            let requested_at = events.len() as u64;
            events.push(EventKind::CommitQueried { group: 1, partition: 0, requested_at, offset: 10 });
        }
    }

    assert_eq!(events.len(), 200_000);
    assert_eq!(anomaly_kinds(events), NO_ANOMALIES);
}
