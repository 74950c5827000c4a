//! Tests of the liveness rules: work that could proceed and does not. Times are seconds.

use super::{NO_ANOMALIES, anomaly_kinds_of};
use crate::history::{EventKind, History, NodeEvent};

const PRODUCER: u32 = 1;
const READER: u32 = 11;

/// Builds the first events of each test: three nodes, each with a voter of partition 0, a producer with a delivery
/// timeout of 30 s, and a reader.
fn initial_events() -> Vec<(f64, u32, EventKind)> {
    let mut events = vec![(0.0, 0, EventKind::RaftGroups { groups: vec![7] })];
    for node in 1..=3u32 {
        let opened = NodeEvent::Opened { group: 7, replica: u64::from(node) * 10, end: 0, applied_end: 0 };
        events.push((0.0, node, EventKind::Node { incarnation: node.into(), node_event: opened }));
    }
    let voters = NodeEvent::Voters { group: 7, index: 1, sets: "10,20,30".into() };
    events.push((0.0, 1, EventKind::Node { incarnation: 1, node_event: voters }));
    events.push((0.0, 0, reachability(&[1, 2, 3], &[])));
    events.push((0.0, PRODUCER, EventKind::Timeout { ms: 30_000 }));
    events.push((0.0, READER, EventKind::Seek { partition: 0 }));
    events
}

fn reachability(healthy: &[u32], cut_links: &[(u32, u32)]) -> EventKind {
    EventKind::Reachability {
        healthy: healthy.iter().copied().collect(),
        cut_links: cut_links.iter().copied().collect(),
        unreachable_nodes: Default::default(),
        isolated_clients: Default::default(),
    }
}

fn send(at: f64, value: u64) -> (f64, u32, EventKind) {
    (at, PRODUCER, EventKind::Send { partition: 0, value })
}

fn ack(at: f64, value: u64) -> (f64, u32, EventKind) {
    (at, PRODUCER, EventKind::SendOk { partition: 0, value, offset: value, epoch: 1 })
}

fn poll(at: f64, value: u64) -> (f64, u32, EventKind) {
    (at, READER, EventKind::Poll { partition: 0, records: vec![(value, value)], assigned: true })
}

/// Returns the kinds of anomalies in a history that consists of the events of `initial_events` plus `events` and ends
/// at second `end`.
fn anomalies_until(events: Vec<(f64, u32, EventKind)>, end: f64) -> Vec<&'static str> {
    let mut all =
        [initial_events(), events, vec![(end, 0, EventKind::Fault { text: "end of history".into() })]].concat();
    all.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut history = History::default();
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "test times are small and positive")]
    all.into_iter().for_each(|(at, process, kind)| history.push((at * 1e6) as u64, process, kind));
    anomaly_kinds_of(&history)
}

/// Builds the event that stops the reader, so that its waits are not checked from `at` on.
fn pause_reader(at: f64) -> (f64, u32, EventKind) {
    (at, READER, EventKind::ReaderPaused)
}

#[test]
fn history_checker_reports_write_that_stalls_while_a_majority_of_nodes_is_healthy() {
    let pending_send = |more: Vec<(f64, u32, EventKind)>| {
        [vec![pause_reader(0.0), send(1.0, 1), ack(1.1, 1), send(2.0, 2)], more].concat()
    };
    assert_eq!(anomalies_until(pending_send(vec![]), 11.9), NO_ANOMALIES);
    assert_eq!(anomalies_until(pending_send(vec![]), 12.1), ["write gap"], "even without a leader failure");
    assert_eq!(
        anomalies_until(pending_send(vec![ack(13.0, 2)]), 14.0),
        ["write gap"],
        "even if the record is acknowledged later"
    );

    let only_healthy = |healthy: &[u32]| vec![(3.0, 0, reachability(healthy, &[]))];
    assert_eq!(
        anomalies_until(pending_send(only_healthy(&[2, 3])), 14.0),
        ["write gap"],
        "two of three nodes are a majority"
    );
    assert_eq!(anomalies_until(pending_send(only_healthy(&[3])), 25.0), NO_ANOMALIES, "one node is not a majority");
    assert_eq!(
        anomalies_until(pending_send(vec![(3.0, 0, reachability(&[1, 2, 3], &[(2, 1), (3, 1), (3, 2)]))]), 25.0),
        NO_ANOMALIES
    );
    let partitioned = vec![(3.0, 0, reachability(&[1, 2, 3], &[(2, 1), (3, 1)]))];
    assert_eq!(anomalies_until(pending_send(partitioned), 14.0), ["write gap"], "two nodes are still connected");

    let recovered = vec![(3.0, 0, reachability(&[3], &[])), (13.0, 0, reachability(&[2, 3], &[]))];
    assert_eq!(
        anomalies_until(pending_send(recovered.clone()), 22.9),
        NO_ANOMALIES,
        "the wait counts from when the majority is restored"
    );
    assert_eq!(anomalies_until(pending_send(recovered), 23.1), ["write gap"]);

    let other = NodeEvent::Opened { group: 8, replica: 5, end: 0, applied_end: 0 };
    let wiped = vec![
        (3.0, 0, reachability(&[3], &[])),
        (4.0, 2, EventKind::Node { incarnation: 9, node_event: other }),
        (4.0, 0, reachability(&[2, 3], &[])),
    ];
    assert_eq!(anomalies_until(pending_send(wiped), 25.0), NO_ANOMALIES, "the voter on node 2 no longer exists");
    let empty =
        vec![(3.0, 0, reachability(&[3], &[])), (3.5, 2, EventKind::DiskWiped), (4.0, 0, reachability(&[2, 3], &[]))];
    assert_eq!(anomalies_until(pending_send(empty), 25.0), NO_ANOMALIES, "even before the wiped node opens a replica");

    let observed = |at, node_event| (at, 2, EventKind::Node { incarnation: 9, node_event });
    let promoted = vec![
        (3.0, 0, reachability(&[2, 3], &[])),
        observed(3.0, NodeEvent::Opened { group: 7, replica: 21, end: 0, applied_end: 0 }),
        observed(11.0, NodeEvent::Voters { group: 7, index: 2, sets: "10,21,30".into() }),
    ];
    assert_eq!(
        anomalies_until(pending_send(promoted.clone()), 20.9),
        NO_ANOMALIES,
        "a learner does not count towards a majority"
    );
    assert_eq!(anomalies_until(pending_send(promoted), 21.1), ["write gap"]);
}

#[test]
fn history_checker_reports_send_that_outlasts_delivery_timeout_even_during_faults() {
    let all_down = (0.5, 0, reachability(&[], &[]));
    let with_outcome =
        |outcome: EventKind, at| vec![pause_reader(0.0), all_down.clone(), send(1.0, 1), (at, PRODUCER, outcome)];
    let info = EventKind::SendInfo { partition: 0, value: 1 };
    assert_eq!(anomalies_until(with_outcome(info.clone(), 31.5), 40.0), NO_ANOMALIES);
    assert_eq!(anomalies_until(with_outcome(info, 32.5), 40.0), ["outcome late"]);
    assert_eq!(
        anomalies_until(vec![pause_reader(0.0), all_down, send(1.0, 1)], 40.0),
        ["outcome late"],
        "the send never has an outcome"
    );
}

#[test]
fn history_checker_reports_send_that_fails_without_a_recent_fault_or_election() {
    let failed_send = |before: Vec<(f64, u32, EventKind)>| {
        [before, vec![pause_reader(0.0), send(9.0, 1), (9.7, PRODUCER, EventKind::SendFail { partition: 0, value: 1 })]]
            .concat()
    };
    assert_eq!(anomalies_until(failed_send(vec![]), 10.0), ["failed for nothing"]);
    assert_eq!(anomalies_until(failed_send(vec![(5.0, 0, reachability(&[1, 2], &[]))]), 10.0), NO_ANOMALIES);

    let elected = |at| {
        (
            at,
            2,
            EventKind::Node { incarnation: 2, node_event: NodeEvent::LeaderElected { group: 7, replica: 20, term: 4 } },
        )
    };
    assert_eq!(anomalies_until(failed_send(vec![elected(8.0)]), 10.0), NO_ANOMALIES);
    assert_eq!(
        anomalies_until(failed_send(vec![elected(7.0)]), 10.0),
        ["failed for nothing"],
        "the grace period after the election has passed"
    );
}

#[test]
fn history_checker_reports_reader_that_stalls_while_cluster_is_healthy() {
    let undelivered = || vec![send(1.0, 1), ack(1.1, 1), poll(1.2, 1), send(2.0, 2), ack(2.0, 2)];
    assert_eq!(anomalies_until(undelivered(), 6.9), NO_ANOMALIES);
    assert_eq!(anomalies_until(undelivered(), 7.1), ["read late"]);

    let slow = || [undelivered(), vec![(0.0, READER, EventKind::Timeout { ms: 3_000 })]].concat();
    assert_eq!(anomalies_until(slow(), 9.9), NO_ANOMALIES, "the reader has a slow connection");
    assert_eq!(anomalies_until(slow(), 10.1), ["read late"]);

    assert_eq!(
        anomalies_until([undelivered(), vec![poll(6.0, 2)]].concat(), 20.0),
        NO_ANOMALIES,
        "all records were delivered"
    );
    assert_eq!(
        anomalies_until([undelivered(), vec![pause_reader(6.0)]].concat(), 20.0),
        NO_ANOMALIES,
        "the reader is paused"
    );
    assert_eq!(
        anomalies_until([undelivered(), vec![(3.0, 0, reachability(&[1], &[]))]].concat(), 20.0),
        NO_ANOMALIES,
        "the partition has no leader"
    );
    // The node that is down may be the leader.
    assert_eq!(
        anomalies_until([undelivered(), vec![(2.0, 0, reachability(&[1, 2], &[]))]].concat(), 20.0),
        ["read late"]
    );

    // A new reader may start past a record that is acknowledged soon after its seek.
    let late = |at, value| vec![(3.0, READER, EventKind::Seek { partition: 0 }), send(at, value), ack(at, value)];
    assert_eq!(anomalies_until([undelivered(), late(7.0, 3)].concat(), 20.0), NO_ANOMALIES);
    assert_eq!(anomalies_until([undelivered(), late(11.5, 3)].concat(), 20.0), ["read late"]);
}

#[test]
fn history_checker_reports_frequent_leader_elections_in_a_healthy_cluster() {
    let elected = |at, term| {
        (
            at,
            2,
            EventKind::Node { incarnation: 2, node_event: NodeEvent::LeaderElected { group: 9, replica: 20, term } },
        )
    };
    let elections = |from: f64| (0u8..4).map(|n| elected(from + 2.0 * f64::from(n), n.into())).collect::<Vec<_>>();
    assert_eq!(anomalies_until(elections(6.0), 20.0), ["leaders restless"]);
    assert_eq!(anomalies_until(elections(4.0), 20.0), NO_ANOMALIES, "the nodes have just started");
    assert_eq!(
        anomalies_until([elections(6.0), vec![(7.0, 0, reachability(&[1, 2], &[]))]].concat(), 20.0),
        NO_ANOMALIES
    );
    assert_eq!(
        anomalies_until([elections(6.0), vec![(9.0, 51, EventKind::LeaderTransfer { partition: 0 })]].concat(), 20.0),
        NO_ANOMALIES
    );
}

#[test]
fn history_checker_reports_producer_that_stalls_while_another_makes_progress() {
    let slow_send = |others: u32| {
        let other = |n: u32| {
            [send(10.0, n.into()), ack(10.0 + 0.3 * f64::from(n), n.into())].map(|(at, _, kind)| (at, 2, kind))
        };
        (1..=others).flat_map(other).chain([pause_reader(0.0), send(10.0, 20), ack(13.0, 20)]).collect::<Vec<_>>()
    };
    assert_eq!(anomalies_until(slow_send(9), 14.0), ["left behind"]);
    assert_eq!(anomalies_until(slow_send(3), 14.0), NO_ANOMALIES, "the other producer waited too");
    assert_eq!(
        anomalies_until([slow_send(9), vec![(9.0, 0, reachability(&[1, 2], &[]))]].concat(), 14.0),
        NO_ANOMALIES,
        "a node failed"
    );
}

#[test]
fn replica_in_restart_backoff_does_not_count_towards_a_majority_until_it_is_due() {
    let on_node_1 = |at, incarnation, node_event| (at, 1, EventKind::Node { incarnation, node_event });
    let stalled = || {
        let failed = on_node_1(3.0, 1, NodeEvent::Failed { group: 7, delay_ms: 20_000 });
        vec![
            send(1.0, 1),
            ack(1.1, 1),
            poll(1.2, 1),
            send(2.0, 2),
            ack(2.0, 2),
            (3.0, 0, reachability(&[1, 3], &[])),
            failed,
        ]
    };
    assert_eq!(anomalies_until(stalled(), 27.9), NO_ANOMALIES);
    assert_eq!(anomalies_until(stalled(), 28.1), ["read late"]);

    let restarted = on_node_1(6.0, 9, NodeEvent::Opened { group: 7, replica: 10, end: 0, applied_end: 0 });
    assert_eq!(anomalies_until([stalled(), vec![restarted]].concat(), 11.1), ["read late"]);
}

#[test]
fn wait_after_healing_counts_from_the_end_of_a_restart_backoff() {
    let served = |at| {
        let failed = EventKind::Node { incarnation: 1, node_event: NodeEvent::Failed { group: 7, delay_ms: 40_000 } };
        let served = EventKind::Served { description: "a record".into(), requested_at: 5_000_000 };
        vec![(3.0, 1, failed), (5.0, 0, EventKind::Healed), (at, PRODUCER, served)]
    };
    assert_eq!(anomalies_until(served(62.9), 70.0), NO_ANOMALIES);
    assert_eq!(anomalies_until(served(63.1), 70.0), ["served late"]);
}

#[test]
fn slow_disks_lengthen_the_allowed_write_gap_until_they_recover() {
    let slowed = vec![pause_reader(0.0), (1.0, 0, EventKind::Slowed { commit_ms: 2_000 }), send(2.0, 1)];
    assert_eq!(anomalies_until(slowed.clone(), 21.9), NO_ANOMALIES);
    assert_eq!(anomalies_until(slowed.clone(), 22.1), ["write gap"]);

    let recovered = [slowed, vec![(3.0, 0, EventKind::Slowed { commit_ms: 0 })]].concat();
    assert_eq!(anomalies_until(recovered, 15.1), ["write gap"]);
}

#[test]
fn approved_stop_must_leave_a_connected_majority() {
    let stop = |node| vec![(1.0, 0, reachability(&[1, 2, 3], &[(2, 3)])), (2.0, node, EventKind::StopApproved)];
    assert_eq!(anomalies_until(stop(3), 3.0), NO_ANOMALIES);
    assert_eq!(anomalies_until(stop(1), 3.0), ["unsafe stop approved"]);
}
