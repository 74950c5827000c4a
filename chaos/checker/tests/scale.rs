//! Tests that the checker's work grows linearly with the history's length. Counts of examined items are asserted; the
//! time of each family of checks is only printed (`--nocapture`).

use super::{
    admin::{create, delete, rejected, succeeded},
    *,
};
use crate::history::Event;
use tokio::time::Instant;

/// Number of records in a history of size 1; the next two constants are its partitions, and the partitions per group
/// member.
const RECORDS: u64 = 1_500;
const PARTITIONS: u64 = 50;
const PARTITIONS_PER_MEMBER: u64 = 5;

/// Builds a clean history. Its duration, partitions and consumer group grow with `size`, as they do in longer and
/// larger runs.
fn large_history(size: u64) -> History {
    let partitions = size * PARTITIONS;
    let mut history = History::default();
    let mut logs: Vec<Vec<(u64, Value)>> = vec![Vec::new(); usize::try_from(partitions).unwrap()];

    for n in 0..size * RECORDS {
        let partition = u32::try_from(n % partitions).unwrap();
        let value = n + 1;
        let offset = n / partitions;
        let at = 100 * n;
        logs[partition as usize].push((offset, value));
        for (i, kind) in (0..).zip(
            [
                client_events(partition, offset, value, at),
                node_and_admin_events(n, partition, offset),
                group_events(n, partitions),
            ]
            .concat(),
        ) {
            history.push(at + i, 1, kind);
        }
    }

    let end = 100 * size * RECORDS;
    for (partition, records) in (0..).zip(logs) {
        history.push(end, 1, EventKind::FinalRead { partition, start: 0, records });
    }
    history.push(end, 1, EventKind::TopicsListed { topics: [].into(), is_final: true });
    history
}

/// Builds the client events of one record, from send to commit. Their `requested_at` times assume that the caller
/// records the first event at `at` and the others 1 µs apart.
fn client_events(partition: u32, offset: u64, value: Value, at: u64) -> Vec<EventKind> {
    vec![
        EventKind::Send { partition, value },
        EventKind::SendOk { partition, value, offset, epoch: 2 },
        EventKind::WatermarkQueried { partition, requested_at: at + 2, offset: offset + 1 },
        EventKind::Poll { partition, records: vec![(offset, value)], assigned: true },
        EventKind::Delivered { group: 1, partition, offset, value, epoch: 2, redelivered: false },
        EventKind::CommitOk { group: 1, partition, requested_at: at + 5, offset: offset + 1 },
        EventKind::CommitQueried { group: 1, partition, requested_at: at + 6, offset: offset + 1 },
    ]
}

/// Builds the events that nodes report for record `n`, and a request to create or delete a topic with its response.
fn node_and_admin_events(n: u64, partition: u32, offset: u64) -> Vec<EventKind> {
    let raft_group = 1024 + u64::from(partition);
    let high_watermark = offset + 1;
    let applied = |incarnation| {
        observed(
            incarnation,
            NodeEvent::Applied { group: raft_group, replica: incarnation, index: offset, term: 2, digest: offset },
        )
    };
    let parked =
        NodeEvent::Parked { group: raft_group, partition, token: n, by_bytes: false, threshold: high_watermark + 1 };
    let unparked = NodeEvent::Unparked { group: raft_group, token: n };

    let node_events = [
        NodeEvent::Synced { group: raft_group, replica: 1, end: offset },
        NodeEvent::Watermarks {
            group: raft_group,
            partition,
            replica: 1,
            log_start: 0,
            high_watermark,
            bytes: 10 * offset,
            is_leader: true,
        },
        parked,
        unparked,
        NodeEvent::CreditGranted { session: n % 10, stream: 1, is_initial: false, records: 1, bytes: 10 },
        NodeEvent::Delivered { session: n % 10, stream: 1, records: 1, bytes: 10 },
        NodeEvent::Committed {
            group_name: "g".into(),
            index: n,
            topic_partition: format!("t/{partition}"),
            offset: high_watermark,
            reset: false,
        },
    ];

    let topic = match n % 3 {
        0 => succeeded(create(1)),
        1 => rejected(create(1), FailureReason::AlreadyExists),
        _ => succeeded(delete()),
    };

    [vec![applied(1), applied(2)], node_events.map(|node_event| observed(1, node_event)).into(), topic].concat()
}

/// Builds the group events of step `n`: a member is assigned its partitions, or all but one; now and then it leaves, to
/// rejoin later.
fn group_events(n: u64, partitions: u64) -> Vec<EventKind> {
    let members = partitions / PARTITIONS_PER_MEMBER;
    let group_name = "g";
    let round = n / members;
    let member = format!("m-{}", n % members);
    let first = (n % members) * PARTITIONS_PER_MEMBER;
    let list_partitions = |count: u64| (first..first + count).map(|p| format!("t/{p}")).collect::<Vec<_>>().join(" ");
    let partitions =
        list_partitions(if round.is_multiple_of(2) { PARTITIONS_PER_MEMBER } else { PARTITIONS_PER_MEMBER - 1 });
    let assigned = NodeEvent::AssignmentSent {
        group_name: group_name.into(),
        member: member.clone(),
        generation: n,
        partitions: partitions.clone(),
    };
    let reported = NodeEvent::OwnershipReported {
        group_name: group_name.into(),
        member: member.clone(),
        generation: n,
        partitions,
    };
    let removed = NodeEvent::MemberRemoved { group_name: group_name.into(), member, generation: n, index: n };
    [Some(assigned), Some(reported), (round % 4 == 3).then_some(removed)]
        .into_iter()
        .flatten()
        .map(|node_event| observed(1, node_event))
        .collect()
}

#[test]
fn cost_of_history_checker_grows_linearly_with_the_number_of_events() {
    type Family = fn(&[Event], &HistoryIndex, &mut Vec<Anomaly>);
    let families: [(&str, Family); 11] = [
        ("writes", writes::check),
        ("order", order::check),
        ("watermarks", watermarks::check),
        ("retention", retention::check),
        ("groups", groups::check),
        ("replicas", |events, _, anomalies| replicas::check(events, anomalies)),
        ("durability", |events, _, anomalies| durability::check(events, anomalies)),
        ("commits", |events, _, anomalies| commits::check(events, anomalies)),
        ("topics", |events, _, anomalies| topics::check(events, anomalies)),
        ("wakeups", |events, _, anomalies| wakeups::check(events, anomalies)),
        ("credit", |events, _, anomalies| credit::check(events, anomalies)),
    ];

    let results = [1, 8].map(|size| {
        let history = large_history(size);
        let verdict = check(&history);
        assert!(verdict.is_clean(), "{:?}", verdict.lines().collect::<Vec<_>>());

        let events = &history.events;
        let started = Instant::now();
        let index = HistoryIndex::build(events);
        let mut timings = vec![("index", started.elapsed())];
        let examined = groups::check_ownership(events, &mut Vec::new());
        for (name, family) in families {
            let started = Instant::now();
            family(events, &index, &mut Vec::new());
            timings.push((name, started.elapsed()));
        }
        (events.len() as u64, examined, timings)
    });

    let [(small_count, small_examined, small), (large_count, large_examined, large)] = results;
    println!("{small_count} and {large_count} events; partitions examined: {small_examined} and {large_examined}");
    for ((name, small), (_, large)) in small.into_iter().zip(large) {
        let ns = |elapsed: std::time::Duration, events: u64| elapsed.as_nanos() / u128::from(events);
        println!("{name:>10}: {:>5} and {:>5} ns per event", ns(small, small_count), ns(large, large_count));
    }

    assert!(large_count > 7 * small_count && large_count < 9 * small_count, "{small_count} and {large_count} events");
    assert!(
        small_examined * 9 > large_examined && large_examined < 4 * PARTITIONS_PER_MEMBER * large_count,
        "{small_examined} and {large_examined}"
    );
}
