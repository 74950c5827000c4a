//! Tests of the rules about what nodes report: watermarks, replicas, leaders, durability, wake-ups and credit.

use super::*;

#[test]
fn history_checker_reports_high_watermark_or_log_start_offset_moving_backwards() {
    use EventKind::*;
    assert_eq!(anomaly_kinds(clean_with(OutOfRange { partition: 0, offset: 3 })), ["false out-of-range"]);
    assert_eq!(anomaly_kinds(clean_with(OutOfRange { partition: 0, offset: 9 })), NO_ANOMALIES);

    assert_eq!(
        anomaly_kinds(clean_replacing(4, WatermarkQueried { partition: 0, requested_at: 4, offset: 1 })),
        ["watermark regressed"]
    );
    assert_eq!(anomaly_kinds(clean_with(WatermarkQueried { partition: 0, requested_at: 9, offset: 2 })), NO_ANOMALIES);
    assert_eq!(
        anomaly_kinds(clean_with(WatermarkQueried { partition: 0, requested_at: 14, offset: 2 })),
        ["watermark regressed"],
        "offset 2 was delivered"
    );
    assert_eq!(
        anomaly_kinds(clean_replacing(4, WatermarkQueried { partition: 0, requested_at: 2, offset: 0 })),
        NO_ANOMALIES,
        "requested before the watermark was observed"
    );

    let check_after = |later_incarnation: u64, node_event: NodeEvent| {
        anomaly_kinds(vec![observed(1, watermarks_event(1, 5, 50)), observed(later_incarnation, node_event)])
    };
    assert_eq!(check_after(1, watermarks_event(1, 4, 50)), ["watermark regressed"]);
    assert_eq!(check_after(1, watermarks_event(0, 5, 50)), ["log start regressed"]);
    assert_eq!(
        check_after(2, watermarks_event(0, 4, 50)),
        NO_ANOMALIES,
        "a new incarnation starts from its checkpoint"
    );
}

#[test]
fn history_checker_reports_replicas_whose_contents_differ() {
    let replica = |digest| EventKind::ReplicaDigest { node: 2, partition: 0, log_start: 0, high_watermark: 3, digest };
    assert_eq!(anomaly_kinds(clean_replacing(15, replica(8))), ["replicas differ"]);

    let applied = |incarnation, term, digest| {
        observed(incarnation, NodeEvent::Applied { group: 1, replica: incarnation, index: 7, term, digest })
    };
    assert_eq!(anomaly_kinds(vec![applied(1, 2, 3), applied(2, 2, 3), applied(3, 2, 3)]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![applied(1, 2, 3), applied(2, 2, 4)]), ["entries differ"]);
    assert_eq!(anomaly_kinds(vec![applied(1, 2, 3), applied(2, 3, 3)]), ["entries differ"]);

    let checkpoint = |incarnation, digest| {
        observed(incarnation, NodeEvent::Checkpointed { group: 1, replica: incarnation, index: 7, digest })
    };
    assert_eq!(anomaly_kinds(vec![checkpoint(1, 3), checkpoint(2, 3)]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![checkpoint(1, 3), checkpoint(2, 4)]), ["checkpoints differ"]);
}

#[test]
fn history_checker_reports_two_leaders_in_one_raft_term() {
    let elected =
        |incarnation, replica, term| observed(incarnation, NodeEvent::LeaderElected { group: 1, replica, term });
    assert_eq!(anomaly_kinds(vec![elected(1, 1, 4), elected(1, 2, 5), elected(2, 1, 6)]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![elected(1, 1, 4), elected(1, 2, 4)]), ["two leaders"]);
}

#[test]
fn history_checker_reports_synced_log_entries_that_are_missing_after_restart() {
    let synced = |end| observed(1, NodeEvent::Synced { group: 1, replica: 1, end });
    let truncated = |end| observed(1, NodeEvent::Truncated { group: 1, replica: 1, end });
    let opened = |end, applied_end| observed(2, NodeEvent::Opened { group: 1, replica: 1, end, applied_end });

    assert_eq!(
        anomaly_kinds(vec![opened(0, 0), synced(5), synced(7), opened(8, 7), synced(9), opened(9, 9)]),
        NO_ANOMALIES
    );
    assert_eq!(anomaly_kinds(vec![synced(5), opened(4, 0)]), ["durable entries lost"]);
    assert_eq!(anomaly_kinds(vec![synced(5), truncated(3), opened(3, 0)]), NO_ANOMALIES, "the entries were truncated");
    assert_eq!(anomaly_kinds(vec![synced(5), truncated(3), synced(4), opened(3, 0)]), ["durable entries lost"]);
    assert_eq!(anomaly_kinds(vec![synced(5), EventKind::Tampered, opened(4, 0)]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![synced(5), opened(5, 6)]), ["state ahead of its log"]);

    let faulty = observed(1, NodeEvent::Faulty { group: 1, replica: 1, reason: "entry 7 is missing".into() });
    assert_eq!(anomaly_kinds(vec![faulty.clone()]), ["damaged by itself"]);
    assert_eq!(anomaly_kinds(vec![EventKind::Tampered, faulty]), NO_ANOMALIES);

    let stopped =
        |disk_failed| anomaly_kinds(vec![EventKind::Stopped { reason: "storage failed".into(), disk_failed }]);
    assert_eq!(stopped(false), ["stopped by itself"]);
    assert_eq!(stopped(true), NO_ANOMALIES);
}

#[test]
fn history_checker_reports_fetch_that_keeps_waiting_after_its_data_is_available() {
    let parked = |token, by_bytes, threshold| {
        observed(1, NodeEvent::Parked { group: 1024, partition: 0, token, by_bytes, threshold })
    };
    let woken = |token| observed(1, NodeEvent::Woken { group: 1024, token, ready: true });
    let check_virtual = |events: Vec<(u64, EventKind)>| {
        let mut history = History::default();
        events.into_iter().for_each(|(time, kind)| history.push(time, 1, kind));
        anomaly_kinds_of(&history)
    };
    let watermarks = |offset, bytes| observed(1, watermarks_event(0, offset, bytes));

    assert_eq!(
        check_virtual(vec![(1, watermarks(1, 10)), (2, parked(7, true, 11)), (3, watermarks(2, 20)), (3, woken(7))]),
        NO_ANOMALIES
    );
    assert_eq!(
        check_virtual(vec![(1, watermarks(1, 10)), (2, parked(7, true, 11)), (3, watermarks(2, 20)), (4, woken(7))]),
        ["woken late"]
    );
    // The waiter is parked although its threshold is already reached, and is never woken.
    assert_eq!(
        check_virtual(vec![(1, watermarks(5, 10)), (2, parked(7, false, 5)), (9, watermarks(6, 20))]),
        ["woken late"]
    );
    let unparked = observed(1, NodeEvent::Unparked { group: 1024, token: 7 });
    assert_eq!(
        check_virtual(vec![(1, watermarks(5, 10)), (2, parked(7, false, 5)), (9, unparked.clone())]),
        ["woken late"]
    );
    assert_eq!(
        check_virtual(vec![(1, watermarks(5, 10)), (2, parked(7, false, 6)), (9, unparked.clone())]),
        NO_ANOMALIES
    );

    let check_real_time =
        |events: Vec<(u64, EventKind)>| check_virtual([vec![(0, EventKind::RealTime)], events].concat());
    assert_eq!(
        check_real_time(vec![(1, watermarks(1, 10)), (2, parked(7, true, 11)), (3, watermarks(2, 20)), (90, woken(7))]),
        NO_ANOMALIES
    );
    let already_reached = vec![(1, watermarks(5, 10)), (2, parked(7, false, 5)), (3, watermarks(6, 20))];
    assert_eq!(
        check_real_time([already_reached.clone(), vec![(90, woken(7))]].concat()),
        NO_ANOMALIES,
        "the waiter was parked in the turn that reported these watermarks"
    );
    assert_eq!(
        check_real_time([already_reached.clone(), vec![(90, watermarks(7, 30)), (91, woken(7))]].concat()),
        ["woken late"]
    );
    assert_eq!(
        check_real_time([already_reached, vec![(90, unparked)]].concat()),
        NO_ANOMALIES,
        "the waiter may have left in the turn in which it was due"
    );
    let never = vec![
        (1, watermarks(1, 10)),
        (2, parked(7, true, 11)),
        (3, watermarks(2, 20)),
        (4, watermarks(3, 30)),
        (5, watermarks(4, 40)),
    ];
    assert_eq!(check_real_time(never), ["woken late"]);
}

#[test]
fn history_checker_reports_broker_that_delivers_more_than_flow_control_allows() {
    let granted = |is_initial, records, bytes| {
        observed(1, NodeEvent::CreditGranted { session: 1, stream: 2, is_initial, records, bytes })
    };
    let delivered = |records, bytes| observed(1, NodeEvent::Delivered { session: 1, stream: 2, records, bytes });

    assert_eq!(
        anomaly_kinds(vec![granted(true, 5, 500), delivered(5, 500), granted(false, 1, 100), delivered(1, 90)]),
        NO_ANOMALIES
    );
    assert_eq!(anomaly_kinds(vec![granted(true, 5, 500), delivered(6, 500)]), ["credit overdrawn"]);
    assert_eq!(anomaly_kinds(vec![granted(true, 5, 500), delivered(5, 400), delivered(0, 101)]), ["credit overdrawn"]);
    assert_eq!(
        anomaly_kinds(vec![granted(true, 5, 500), granted(true, 5, 500), delivered(6, 10)]),
        ["credit overdrawn"],
        "a new subscription on a stream starts with its own credit"
    );
}
