//! Tests of the checker on small constructed histories: a clean history (without anomalies), and variants that each
//! contain an anomaly.

mod admin;
mod consumer_groups;
mod health;
mod liveness;
mod membership;
mod nodes;
mod queues;
mod scale;
mod storage;
mod transactions;

use super::*;
use crate::history::{CORRUPT_VALUE, EventKind, FailureReason, NodeEvent, Operation, Value};

/// Builds a history without anomalies, an event per microsecond: two producers, an assigned reader, a group of one
/// member.
fn clean_events() -> Vec<EventKind> {
    use EventKind::*;
    vec![
        Send { partition: 0, value: 10 },
        Send { partition: 0, value: 11 },
        SendOk { partition: 0, value: 10, offset: 0, epoch: 2 },
        SendOk { partition: 0, value: 11, offset: 1, epoch: 2 },
        WatermarkQueried { partition: 0, requested_at: 4, offset: 2 },
        Send { partition: 0, value: 12 },
        SendFail { partition: 0, value: 12 },
        Send { partition: 0, value: 13 },
        SendInfo { partition: 0, value: 13 },
        Poll { partition: 0, records: vec![(0, 10), (1, 11)], assigned: true },
        Delivered { group: 1, partition: 0, offset: 0, value: 10, epoch: 2, redelivered: false },
        Delivered { group: 1, partition: 0, offset: 0, value: 10, epoch: 2, redelivered: true },
        Delivered { group: 1, partition: 0, offset: 1, value: 11, epoch: 2, redelivered: false },
        Delivered { group: 1, partition: 0, offset: 2, value: 13, epoch: 2, redelivered: false },
        ReplicaDigest { node: 1, partition: 0, log_start: 0, high_watermark: 3, digest: 7 },
        ReplicaDigest { node: 2, partition: 0, log_start: 0, high_watermark: 3, digest: 7 },
        FinalRead { partition: 0, start: 0, records: vec![(0, 10), (1, 11), (2, 13)] },
    ]
}

fn build_history(events: Vec<EventKind>) -> History {
    let mut history = History::default();
    for (at, kind) in events.into_iter().enumerate() {
        history.push(at as u64, 1, kind);
    }
    history
}

fn anomaly_kinds_of(history: &History) -> Vec<&'static str> {
    let mut kinds: Vec<_> = check(history).anomalies.into_iter().map(|a| a.kind).collect();
    kinds.dedup();
    kinds
}

fn anomaly_kinds(events: Vec<EventKind>) -> Vec<&'static str> {
    anomaly_kinds_of(&build_history(events))
}

fn clean_with(kind: EventKind) -> Vec<EventKind> {
    let mut events = clean_events();
    let end = events.len() - 3;
    events.insert(end, kind);
    events
}

fn clean_replacing(position: usize, kind: EventKind) -> Vec<EventKind> {
    let mut events = clean_events();
    events[position] = kind;
    events
}

fn clean_with_final_read(records: Vec<(u64, Value)>) -> Vec<EventKind> {
    clean_replacing(clean_events().len() - 1, EventKind::FinalRead { partition: 0, start: 0, records })
}

const NO_ANOMALIES: [&str; 0] = [];

fn observed(incarnation: u64, node_event: NodeEvent) -> EventKind {
    EventKind::Node { incarnation, node_event }
}

fn watermarks_event(log_start: u64, high_watermark: u64, bytes: u64) -> NodeEvent {
    NodeEvent::Watermarks { group: 1024, partition: 0, replica: 1, log_start, high_watermark, bytes, is_leader: true }
}

#[test]
fn history_checker_reports_no_anomalies_for_a_correct_history() {
    let verdict = check(&build_history(clean_events()));
    assert_eq!((verdict.sent, verdict.acked, verdict.read, verdict.redelivered), (4, 2, 3, 1));
    assert_eq!(verdict.anomalies, []);
}

#[test]
fn history_checker_reports_lost_writes_duplicates_and_reads_of_failed_writes() {
    use EventKind::*;
    assert_eq!(anomaly_kinds(clean_with_final_read(vec![(0, 10), (2, 13)])), ["gap", "lost write"]);
    assert_eq!(anomaly_kinds(clean_with_final_read(vec![(0, 10)])), ["unseen"]);

    let trimmed = EventKind::FinalRead { partition: 0, start: 1, records: vec![(1, 11), (2, 13)] };
    let mut events = clean_replacing(clean_events().len() - 1, trimmed);
    assert_eq!(anomaly_kinds(events.clone()), ["trimmed without cause"]);
    events.insert(0, TopicCreated { retention: true });
    assert_eq!(anomaly_kinds(events), NO_ANOMALIES, "retention deleted the first record");

    assert_eq!(anomaly_kinds(clean_with_final_read(vec![(1, 11), (2, 13)])), ["lost write"]);
    assert_eq!(
        anomaly_kinds(clean_with_final_read(vec![(0, 11), (1, 10), (2, 13)])),
        ["duplicate", "inconsistent offset", "lost write", "reordered"]
    );
    assert_eq!(
        anomaly_kinds(clean_with_final_read(vec![(0, 10), (1, 11), (2, 13), (3, 13)])),
        ["duplicate", "group lost"]
    );
    assert_eq!(
        anomaly_kinds(clean_with_final_read(vec![(0, 10), (1, 11), (2, 12)])),
        ["aborted read", "inconsistent offset", "lost write"]
    );
    assert_eq!(
        anomaly_kinds(clean_with(DamagedBatch { partition: 0, text: "wrong checksum".into() })),
        ["damaged batch"]
    );
}

#[test]
fn history_checker_lists_the_anomaly_with_the_shortest_description_first() {
    use EventKind::*;
    // Both partitions miss an offset. The gap in the lower partition is found first, but has the longer evidence.
    let partition = |partition: u32, first: u64| {
        let values = [first, first + 2].map(|offset| (offset, 1_000 * u64::from(partition) + offset));
        let sends = values.map(|(_, value)| Send { partition, value });
        let acks = values.map(|(offset, value)| SendOk { partition, value, offset, epoch: 2 });
        [&sends[..], &acks[..], &[FinalRead { partition, start: first, records: values.to_vec() }]].concat()
    };
    let verdict =
        check(&build_history([vec![TopicCreated { retention: true }], partition(0, 98), partition(7, 1)].concat()));

    let evidence: Vec<_> = verdict.anomalies.iter().map(|a| (a.partition, a.evidence.as_str())).collect();
    assert_eq!(evidence, [(7, "no records between offsets 1 and 3"), (0, "no records between offsets 98 and 100")]);
    let lines: Vec<_> = verdict.lines().collect();
    assert_eq!(lines, ["2 x gap in partition 7: no records between offsets 1 and 3"]);
}

#[test]
fn history_checker_reports_consumed_record_as_lost_if_missing_from_the_final_log() {
    use EventKind::*;
    // The send of 13 has an unknown outcome; the value is read at offset 1.
    let events_with = |read: EventKind, start: u64, final_read: &[(u64, Value)]| {
        vec![
            Send { partition: 0, value: 10 },
            Send { partition: 0, value: 13 },
            SendOk { partition: 0, value: 10, offset: 0, epoch: 2 },
            SendInfo { partition: 0, value: 13 },
            read,
            Send { partition: 0, value: 11 },
            SendOk { partition: 0, value: 11, offset: 2, epoch: 2 },
            FinalRead { partition: 0, start, records: final_read.to_vec() },
        ]
    };
    let by_poll = || Poll { partition: 0, records: vec![(0, 10), (1, 13)], assigned: true };
    let by_group = Delivered { group: 1, partition: 0, offset: 1, value: 13, epoch: 2, redelivered: false };
    let incomplete = [(0, 10), (2, 11)];

    assert_eq!(anomaly_kinds(events_with(by_poll(), 0, &[(0, 10), (1, 13), (2, 11)])), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(events_with(by_poll(), 0, &incomplete)), ["gap", "lost write"]);
    assert_eq!(anomaly_kinds(events_with(by_group, 0, &incomplete)), ["gap", "group lost", "lost write"]);
    assert_eq!(
        anomaly_kinds(events_with(Seek { partition: 0 }, 0, &incomplete)),
        ["gap"],
        "the value may never have been appended"
    );

    let mut late = events_with(by_poll(), 0, &[(0, 10)]);
    late.remove(6);
    assert_eq!(anomaly_kinds(late), NO_ANOMALIES, "the value may have been appended after the final read");

    let trimmed = events_with(by_poll(), 2, &[(2, 11)]);
    assert_eq!(check(&build_history(trimmed.clone())).count("trimmed without cause"), 2);
    assert_eq!(anomaly_kinds([vec![TopicCreated { retention: true }], trimmed].concat()), NO_ANOMALIES);
}

#[test]
fn history_checker_reports_consumed_value_that_no_producer_sent() {
    use EventKind::*;
    let polled = |value| clean_with(Poll { partition: 0, records: vec![(2, value)], assigned: true });
    assert_eq!(anomaly_kinds(polled(13)), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(polled(99)), ["inconsistent offset", "value of nobody"]);
    let delivery = |value| Delivered { group: 1, partition: 0, offset: 2, value, epoch: 2, redelivered: true };
    assert_eq!(anomaly_kinds(clean_with(delivery(CORRUPT_VALUE))), ["inconsistent offset", "value of nobody"]);
    assert_eq!(
        anomaly_kinds(clean_with_final_read(vec![(0, 10), (1, 11), (2, 13), (3, CORRUPT_VALUE)])),
        ["group lost", "value of nobody"]
    );

    let elsewhere = vec![
        Send { partition: 1, value: 14 },
        Poll { partition: 0, records: vec![(2, 13), (3, 14)], assigned: true },
        SendInfo { partition: 1, value: 14 },
    ];
    assert_eq!(
        anomaly_kinds([clean_events(), elsewhere].concat()),
        ["value of nobody"],
        "the value was sent to another partition"
    );
}

#[test]
fn history_checker_reports_partition_that_was_not_read_back_at_end_of_test() {
    use EventKind::*;
    let other = || vec![Send { partition: 1, value: 14 }, SendOk { partition: 1, value: 14, offset: 0, epoch: 2 }];
    let read = FinalRead { partition: 1, start: 0, records: vec![(0, 14)] };
    let delivery = Delivered { group: 1, partition: 1, offset: 0, value: 14, epoch: 2, redelivered: false };
    assert_eq!(anomaly_kinds([other(), clean_events()].concat()), ["no final read"]);
    assert_eq!(anomaly_kinds([other(), vec![delivery, read], clean_events()].concat()), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(other()), NO_ANOMALIES, "the run never reached its final read");
}

#[test]
fn history_checker_reports_record_deleted_before_its_retention_time_elapsed() {
    let run = |steps: Vec<(u64, EventKind)>| {
        let mut history = History::default();
        history.push(0, 1, EventKind::TopicCreated { retention: true });
        history.push(0, 1, EventKind::RetentionTime { ms: 8_000 });
        for (at, value, offset) in [(0, 10, 0), (5_000_000, 11, 1)] {
            history.push(at, 1, EventKind::Send { partition: 0, value });
            history.push(at, 1, EventKind::SendOk { partition: 0, value, offset, epoch: 2 });
        }
        steps.into_iter().for_each(|(at, kind)| history.push(at, 1, kind));
        anomaly_kinds_of(&history)
    };

    let trimmed = |to: u64| observed(1, watermarks_event(to, 2, 20));
    assert_eq!(run(vec![(9_000_000, trimmed(1)), (14_000_000, trimmed(2))]), NO_ANOMALIES);
    assert_eq!(run(vec![(9_000_000, trimmed(2))]), ["trimmed too early"], "the second record is only 4 s old");

    let with_skew = |ahead_ms| run(vec![(9_000_000, EventKind::ClockSkew { ahead_ms }), (9_000_000, trimmed(2))]);
    assert_eq!([with_skew(5_000), with_skew(-5_000)], [NO_ANOMALIES, NO_ANOMALIES]);
    assert_eq!(with_skew(1_000), ["trimmed too early"], "1 s of clock skew does not explain a deletion 4 s early");
    assert_eq!(with_skew(600_000), ["trimmed too early"], "no other node confirms that clock");

    let final_read = |start, records| EventKind::FinalRead { partition: 0, start, records };
    assert_eq!(run(vec![(9_000_000, final_read(1, vec![(1, 11)]))]), NO_ANOMALIES);
    assert_eq!(run(vec![(9_000_000, final_read(2, vec![]))]), ["trimmed too early"]);
}

#[test]
fn history_checker_reports_request_served_too_slowly_after_all_faults_ended() {
    let served =
        |requested_at| vec![EventKind::Healed, EventKind::Served { description: "a record".into(), requested_at }];
    let mut history = build_history(served(0));
    assert_eq!(anomaly_kinds_of(&history), NO_ANOMALIES);
    history.events[1].at = 21_000_000;
    assert_eq!(anomaly_kinds_of(&history), ["served late"]);
    history.events[0].at = 5_000_000;
    assert_eq!(anomaly_kinds_of(&history), NO_ANOMALIES, "the request was made before healing");
}

#[test]
fn history_checker_reports_records_with_inconsistent_leader_epochs() {
    let delivery =
        |offset, value, epoch| EventKind::Delivered { group: 1, partition: 0, offset, value, epoch, redelivered: true };
    assert_eq!(anomaly_kinds(clean_with(delivery(2, 13, 2))), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(clean_with(delivery(2, 13, 3))), ["epochs differ"], "one offset has two epochs");
    assert_eq!(
        anomaly_kinds(clean_replacing(13, delivery(2, 13, 1))),
        ["epochs differ"],
        "the epoch is lower than at the previous offset"
    );
    let later = EventKind::SendOk { partition: 0, value: 11, offset: 1, epoch: 1 };
    assert_eq!(
        anomaly_kinds(clean_replacing(3, later)),
        ["epochs differ"],
        "acknowledged in an epoch before the record's own"
    );
}

#[test]
fn history_checker_reports_consumer_that_skips_offsets_or_goes_backwards() {
    let poll = |records: &[(u64, Value)]| EventKind::Poll { partition: 0, records: records.to_vec(), assigned: true };
    assert_eq!(anomaly_kinds(clean_with(poll(&[(0, 10)]))), ["nonmonotonic poll"]);
    assert_eq!(anomaly_kinds(clean_with(poll(&[(2, 13)]))), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(clean_with(poll(&[(2, 13), (1, 11)]))), ["internal nonmonotonic poll"]);
    assert_eq!(anomaly_kinds(clean_replacing(9, poll(&[(0, 10), (2, 13)]))), ["internal poll skip"]);

    let mut skipped = clean_replacing(9, poll(&[(0, 10)]));
    skipped.insert(10, poll(&[(2, 13)]));
    assert_eq!(anomaly_kinds(skipped.clone()), ["poll skip"]);
    skipped.insert(10, EventKind::Seek { partition: 0 });
    assert_eq!(anomaly_kinds(skipped), NO_ANOMALIES);

    let by_group = EventKind::Poll { partition: 0, records: vec![(0, 10)], assigned: false };
    assert_eq!(anomaly_kinds(clean_with(by_group)), NO_ANOMALIES);
}

#[test]
fn history_checker_requires_group_consumer_to_get_offsets_in_order_within_each_poll() {
    use EventKind::*;
    // Values 10 to 13 are at offsets 0 to 3; all but offset 2 are acknowledged.
    let check = |deliveries: Vec<EventKind>| {
        let sent = (0..4).map(|n| Send { partition: 0, value: 10 + n });
        let acked = [0, 1, 3].map(|n| SendOk { partition: 0, value: 10 + n, offset: n, epoch: 2 });
        anomaly_kinds(sent.chain(acked).chain(deliveries).collect())
    };
    let delivery =
        |offset, redelivered| Delivered { group: 1, partition: 0, offset, value: 10 + offset, epoch: 2, redelivered };
    let new = |offset| delivery(offset, false);
    let redelivery = |offset| delivery(offset, true);
    let polled = || MemberPolled { group: 1 };

    assert_eq!(check(vec![polled(), new(0), new(1), new(2), polled(), new(3)]), NO_ANOMALIES);
    assert_eq!(check(vec![polled(), new(0), new(2)]), ["internal poll skip"]);
    assert_eq!(check(vec![polled(), new(1), new(0)]), ["internal nonmonotonic poll"]);
    assert_eq!(check(vec![polled(), new(1), new(3)]), NO_ANOMALIES, "the skipped offset was never acknowledged");
    assert_eq!(
        check(vec![polled(), new(0), polled(), new(3), polled(), new(2)]),
        NO_ANOMALIES,
        "offsets may jump between polls"
    );
    assert_eq!(
        check(vec![polled(), new(1), redelivery(0), redelivery(3)]),
        NO_ANOMALIES,
        "the records are marked as redelivered"
    );
    let interleaved = vec![polled(), new(1), MemberPolled { group: 2 }, new(0)];
    assert_eq!(check(interleaved), ["internal nonmonotonic poll"], "the second poll belongs to another consumer group");
    assert_eq!(check(vec![new(0), new(3), new(2)]), NO_ANOMALIES, "poll boundaries were not recorded");

    let trimmed = |start, records| vec![polled(), new(0), new(3), FinalRead { partition: 0, start, records }];
    let all = [vec![TopicCreated { retention: true }], trimmed(3, vec![(3, 13)])].concat();
    assert_eq!(check(all), NO_ANOMALIES, "retention may have deleted the skipped records");
    let retained = [vec![TopicCreated { retention: true }], trimmed(1, vec![(1, 11), (2, 12), (3, 13)])].concat();
    assert_eq!(check(retained), ["group lost", "internal poll skip"]);
}

#[test]
fn history_checker_reports_records_stored_in_a_different_order_than_they_were_sent() {
    use EventKind::*;
    let acks = |first: u64, second: u64| {
        build_history(vec![
            Send { partition: 0, value: 10 },
            Send { partition: 0, value: 11 },
            SendOk { partition: 0, value: 10, offset: first, epoch: 2 },
            SendOk { partition: 0, value: 11, offset: second, epoch: 2 },
        ])
    };
    assert_eq!(anomaly_kinds_of(&acks(0, 1)), NO_ANOMALIES);
    assert_eq!(anomaly_kinds_of(&acks(1, 0)), ["nonmonotonic send"]);

    // Two producers: 20 is sent after 10 was acknowledged (or read), yet has the lower offset.
    let cycle = |between: EventKind| {
        let mut history = History::default();
        history.push(0, 1, Send { partition: 0, value: 10 });
        history.push(1, 1, between);
        history.push(2, 2, Send { partition: 0, value: 20 });
        history.push(3, 9, FinalRead { partition: 0, start: 0, records: vec![(0, 20), (1, 10)] });
        anomaly_kinds_of(&history)
    };

    assert_eq!(cycle(SendOk { partition: 0, value: 10, offset: 1, epoch: 2 }), ["G0"]);
    assert_eq!(cycle(Poll { partition: 0, records: vec![(1, 10)], assigned: true }), ["G1c"]);
    assert_eq!(cycle(SendInfo { partition: 0, value: 10 }), NO_ANOMALIES);
}

#[test]
fn chaos_test_histories_have_the_same_hash_only_if_their_events_are_equal() {
    assert_eq!(build_history(clean_events()).hash(), build_history(clean_events()).hash());
    assert_ne!(
        build_history(clean_events()).hash(),
        build_history(clean_with(EventKind::Seek { partition: 0 })).hash()
    );
}

#[test]
fn history_checker_reports_lost_value_that_was_acknowledged_without_an_offset() {
    use EventKind::*;
    let acked = |value| [Send { partition: 0, value }, SendOkWithoutOffset { partition: 0, value }];
    let kinds = |retention, before: &[EventKind], after: &[EventKind], records| {
        let first = [Send { partition: 0, value: 10 }, SendOk { partition: 0, value: 10, offset: 5, epoch: 1 }];
        let final_read = [FinalRead { partition: 0, start: 5, records }];
        anomaly_kinds([&[TopicCreated { retention }], before, &first, after, &final_read].concat())
    };

    assert_eq!(kinds(false, &[], &acked(11), vec![(5, 10), (6, 11)]), NO_ANOMALIES);
    assert_eq!(kinds(false, &[], &acked(11), vec![(5, 10)]), ["lost write"]);
    assert_eq!(kinds(false, &acked(9), &[], vec![(5, 10)]), ["lost write"]);
    assert_eq!(kinds(true, &[], &acked(11), vec![(5, 10)]), ["lost write"]);
    assert_eq!(kinds(true, &acked(9), &[], vec![(5, 10)]), NO_ANOMALIES, "retention may have removed the value");
}
