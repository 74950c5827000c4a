//! Tests of the health rule. Times are seconds; the partition has a voter on each of three nodes.

use super::{NO_ANOMALIES, anomaly_kinds_of};
use crate::history::{EventKind, HealthSample, History, NodeEvent, Outages, UnhealthyPartitions};
use std::ops::Range;

type Events = Vec<(u64, u32, EventKind)>;

const SECOND_US: u64 = 1_000_000;
const GROUP: u64 = 7;
const HEALTHY: UnhealthyPartitions = UnhealthyPartitions { unavailable: 0, under_replicated: 0 };
const UNDER_REPLICATED: UnhealthyPartitions = UnhealthyPartitions { unavailable: 0, under_replicated: 1 };
const UNAVAILABLE: UnhealthyPartitions = UnhealthyPartitions { unavailable: 1, under_replicated: 0 };
const NOT_REPORTED: [&str; 1] = ["problem not reported"];
const FALSE_ALARM: [&str; 1] = ["false health alarm"];

fn node_event(at: u64, node: u32, node_event: NodeEvent) -> Events {
    vec![(at, node, EventKind::Node { incarnation: 1, node_event })]
}

fn watermarks(at: u64, node: u32, high_watermark: u64) -> Events {
    let replica = node.into();
    let marks = NodeEvent::Watermarks {
        group: GROUP,
        partition: 0,
        replica,
        log_start: 0,
        high_watermark,
        bytes: 0,
        is_leader: false,
    };
    node_event(at, node, marks)
}

fn healthy_nodes(at: u64, nodes: &[u32]) -> Events {
    let reachability = EventKind::Reachability {
        healthy: nodes.iter().copied().collect(),
        cut_links: Default::default(),
        unreachable_nodes: Default::default(),
        isolated_clients: Default::default(),
    };
    vec![(at, 0, reachability)]
}

fn outages(at: u64, stopped: &[u32], hung_disks: &[u32], blocked_links: &[(u32, u32)]) -> Events {
    let outages = Outages {
        stopped: stopped.iter().copied().collect(),
        hung_disks: hung_disks.iter().copied().collect(),
        blocked_links: blocked_links.iter().copied().collect(),
    };
    vec![(at, 0, EventKind::Outages(outages))]
}

/// Builds the events by which nodes 1 and 2 commit an entry that node 3 does not get.
fn commit_without_node_3(at: u64) -> Events {
    let applied = |node: u32| NodeEvent::Applied { group: GROUP, replica: node.into(), index: 5, term: 1, digest: 0 };
    [node_event(at, 1, applied(1)), node_event(at, 2, applied(2)), watermarks(at, 1, 1)].concat()
}

/// Builds a report of node 1 for each second.
fn samples(seconds: Range<u64>, sample: HealthSample) -> Events {
    let event = |at| (at, 1, EventKind::HealthReported(HealthSample { requested_at: at * SECOND_US, ..sample }));
    seconds.map(event).collect()
}

fn reports(seconds: Range<u64>, counts: UnhealthyPartitions) -> Events {
    samples(seconds, HealthSample { status: counts, metrics: counts, ..HealthSample::default() })
}

fn anomalies(parts: &[Events]) -> Vec<&'static str> {
    let open = |node: u32| NodeEvent::Opened { group: GROUP, replica: node.into(), end: 5, applied_end: 0 };
    let mut events: Events = (1..=3).flat_map(|node| node_event(0, node, open(node))).collect();
    events.extend(node_event(0, 1, NodeEvent::Voters { group: GROUP, index: 1, sets: "1,2,3".into() }));
    events.extend([watermarks(0, 1, 0), healthy_nodes(0, &[1, 2, 3]), parts.concat()].concat());
    events.sort_by_key(|(at, ..)| *at);

    let mut history = History::default();
    events.into_iter().for_each(|(at, process, kind)| history.push(at * SECOND_US, process, kind));
    anomaly_kinds_of(&history)
}

#[test]
fn lagging_replica_must_be_reported_after_ten_seconds() {
    assert_eq!(anomalies(&[commit_without_node_3(5), reports(0..16, HEALTHY)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[commit_without_node_3(5), reports(0..17, HEALTHY)]), NOT_REPORTED);
    assert_eq!(anomalies(&[commit_without_node_3(5), reports(15..60, UNDER_REPLICATED)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[commit_without_node_3(5), reports(15..60, UNAVAILABLE)]), NO_ANOMALIES);
}

#[test]
fn problem_must_be_reported_by_both_status_and_metrics() {
    let in_status = HealthSample { status: UNDER_REPLICATED, ..HealthSample::default() };
    let in_metrics = HealthSample { metrics: UNDER_REPLICATED, ..HealthSample::default() };
    for sample in [in_status, in_metrics] {
        assert_eq!(anomalies(&[commit_without_node_3(5), samples(15..20, sample)]), NOT_REPORTED);
    }
}

#[test]
fn replica_does_not_lag_once_it_has_caught_up_or_was_replaced() {
    let synced = node_event(15, 3, NodeEvent::Synced { group: GROUP, replica: 3, end: 6 });
    let installed_checkpoint = watermarks(15, 3, 1);
    let replaced = [
        node_event(14, 3, NodeEvent::Opened { group: GROUP, replica: 4, end: 6, applied_end: 0 }),
        node_event(15, 1, NodeEvent::Voters { group: GROUP, index: 5, sets: "1,2,4".into() }),
    ];
    for recovery in [synced, installed_checkpoint, replaced.concat()] {
        assert_eq!(anomalies(&[commit_without_node_3(5), recovery, reports(0..60, HEALTHY)]), NO_ANOMALIES);
    }
}

#[test]
fn lag_in_another_topic_need_not_be_reported() {
    let topic = vec![(0, 0, EventKind::RaftGroups { groups: vec![GROUP + 1] })];
    assert_eq!(anomalies(&[topic, commit_without_node_3(5), reports(0..60, HEALTHY)]), NO_ANOMALIES);
}

#[test]
fn lost_quorum_must_be_reported_as_unavailable_whatever_its_cause() {
    let causes = [
        outages(5, &[2, 3], &[], &[]),
        outages(5, &[], &[2, 3], &[]),
        outages(5, &[2], &[3], &[]),
        outages(5, &[2], &[], &[(3, 1)]),
        outages(5, &[], &[], &[(1, 2), (2, 3), (3, 1)]),
    ];
    for cause in causes {
        assert_eq!(anomalies(&[cause.clone(), reports(0..16, UNDER_REPLICATED)]), NO_ANOMALIES, "{cause:?}");
        assert_eq!(anomalies(&[cause.clone(), reports(0..17, UNDER_REPLICATED)]), NOT_REPORTED, "{cause:?}");
        assert_eq!(anomalies(&[cause.clone(), reports(15..60, UNAVAILABLE)]), NO_ANOMALIES, "{cause:?}");
    }
}

#[test]
fn quorum_is_not_lost_while_some_voter_reaches_a_majority() {
    let interrupted = [outages(5, &[2, 3], &[], &[]), outages(14, &[3], &[], &[]), outages(15, &[2, 3], &[], &[])];
    for faults in [outages(5, &[3], &[], &[]), outages(5, &[], &[], &[(1, 2), (2, 1)]), interrupted.concat()] {
        assert_eq!(anomalies(&[faults, reports(0..25, UNDER_REPLICATED)]), NO_ANOMALIES);
    }
}

#[test]
fn node_has_ten_seconds_after_its_restart_to_learn_of_a_problem() {
    let restarted = || [commit_without_node_3(5), outages(20, &[1], &[], &[]), outages(21, &[], &[], &[])].concat();
    assert_eq!(anomalies(&[restarted(), reports(21..32, HEALTHY)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[restarted(), reports(21..33, HEALTHY)]), NOT_REPORTED);
}

#[test]
fn stale_node_must_report_a_lost_quorum_but_not_lag() {
    let stale = || samples(6..60, HealthSample { may_be_stale: true, ..HealthSample::default() });
    let no_quorum = || outages(5, &[2, 3], &[], &[]);
    assert_eq!(anomalies(&[reports(0..5, HEALTHY), commit_without_node_3(5), stale()]), NO_ANOMALIES);
    assert_eq!(anomalies(&[reports(0..5, HEALTHY), no_quorum(), stale()]), NOT_REPORTED);
    assert_eq!(anomalies(&[no_quorum(), stale()]), NO_ANOMALIES, "the node has never had the metadata");
}

#[test]
fn healthy_cluster_must_be_reported_as_healthy_after_twenty_seconds() {
    let fault = || [healthy_nodes(1, &[1, 2]), healthy_nodes(30, &[1, 2, 3])].concat();
    assert_eq!(anomalies(&[fault(), reports(0..50, UNDER_REPLICATED), reports(50..90, HEALTHY)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[fault(), reports(0..51, UNDER_REPLICATED)]), FALSE_ALARM);

    let in_metrics = HealthSample { metrics: UNAVAILABLE, ..HealthSample::default() };
    assert_eq!(anomalies(&[samples(40..51, in_metrics)]), FALSE_ALARM);
    let brief = [reports(40..49, UNAVAILABLE), reports(49..50, HEALTHY), reports(50..59, UNAVAILABLE)];
    assert_eq!(anomalies(&brief), NO_ANOMALIES);
}

#[test]
fn cluster_is_not_healthy_while_a_failed_replica_waits_to_be_reopened() {
    let failed = || node_event(5, 3, NodeEvent::Failed { group: GROUP + 1, delay_ms: 40_000 });
    assert_eq!(anomalies(&[failed(), reports(0..65, UNDER_REPLICATED)]), NO_ANOMALIES);
    assert_eq!(anomalies(&[failed(), reports(0..66, UNDER_REPLICATED)]), FALSE_ALARM);
}
