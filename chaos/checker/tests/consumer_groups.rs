//! Tests of the rules about consumer groups: deliveries, committed offsets and the ownership of partitions.

use super::*;

#[test]
fn history_checker_reports_record_that_consumer_group_missed_or_got_twice_as_new() {
    use EventKind::*;
    let unmarked = Delivered { group: 1, partition: 0, offset: 0, value: 10, epoch: 2, redelivered: false };
    assert_eq!(anomaly_kinds(clean_replacing(11, unmarked)), ["group unmarked"]);
    assert_eq!(anomaly_kinds(clean_replacing(12, Seek { partition: 0 })), ["group lost"]);

    let queried = |requested_at, offset| CommitQueried { group: 1, partition: 0, requested_at, offset };
    let twice = |second| [clean_events(), vec![queried(17, 3), second]].concat();
    assert_eq!(anomaly_kinds(twice(queried(18, 3))), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(twice(queried(16, 2))), NO_ANOMALIES, "requested before the first response");
    assert_eq!(anomaly_kinds(twice(queried(18, 2))), ["commit regressed"]);
    assert_eq!(
        anomaly_kinds(clean_with(Joined { group: 2 })),
        ["group lost"],
        "the consumer group received no records"
    );
}

#[test]
fn history_checker_reports_committed_offset_moving_backwards_without_an_offset_reset() {
    let commit = |incarnation, index, offset, reset| {
        observed(
            incarnation,
            NodeEvent::Committed { group_name: "g".into(), index, topic_partition: "t/0".into(), offset, reset },
        )
    };

    let good = vec![commit(1, 5, 10, false), commit(2, 5, 10, false), commit(1, 6, 12, false), commit(3, 5, 10, false)];
    assert_eq!(anomaly_kinds(good), NO_ANOMALIES, "a lagging replica repeats an earlier commit");
    assert_eq!(anomaly_kinds(vec![commit(1, 5, 10, false), commit(1, 6, 9, false)]), ["commit regressed"]);

    let operation = Operation::Reset { group: 1, group_name: "g".into(), partition: 0, offset: 0 };
    assert_eq!(
        anomaly_kinds(vec![commit(1, 5, 10, false), EventKind::Admin { operation }, commit(1, 6, 0, true)]),
        NO_ANOMALIES
    );
}

#[test]
fn history_checker_reports_partition_owned_by_two_members_of_one_consumer_group() {
    let assigned = |member: &str, generation, partitions: &str| {
        observed(
            1,
            NodeEvent::AssignmentSent {
                group_name: "g".into(),
                member: member.into(),
                generation,
                partitions: partitions.into(),
            },
        )
    };
    let reported = |member: &str, generation, partitions: &str| {
        observed(
            1,
            NodeEvent::OwnershipReported {
                group_name: "g".into(),
                member: member.into(),
                generation,
                partitions: partitions.into(),
            },
        )
    };
    let removed = |member: &str, generation, index| {
        observed(1, NodeEvent::MemberRemoved { group_name: "g".into(), member: member.into(), generation, index })
    };
    let start = || vec![assigned("a", 1, "t/0 t/1"), reported("a", 1, "t/0 t/1"), assigned("a", 2, "t/0")];
    let then = |more: Vec<EventKind>| anomaly_kinds(start().into_iter().chain(more).collect());

    assert_eq!(then(vec![reported("a", 2, "t/0"), assigned("b", 3, "t/1")]), NO_ANOMALIES);
    assert_eq!(then(vec![assigned("b", 3, "t/1")]), ["ownership overlaps"]);
    assert_eq!(
        then(vec![reported("a", 1, "t/0"), assigned("b", 3, "t/1")]),
        ["ownership overlaps"],
        "the member has not seen the revocation yet"
    );
    assert_eq!(then(vec![removed("a", 2, 9), assigned("b", 3, "t/0 t/1")]), NO_ANOMALIES);
    let both = vec![removed("a", 3, 9), removed("b", 3, 9), removed("a", 3, 9), assigned("c", 3, "t/0 t/1")];
    assert_eq!(
        then([vec![reported("a", 2, "t/0"), assigned("b", 3, "t/1")], both].concat()),
        NO_ANOMALIES,
        "one entry removes two members"
    );
    assert_eq!(
        then(vec![removed("a", 2, 9), assigned("b", 3, "t/0 t/1"), assigned("a", 2, "t/0")]),
        NO_ANOMALIES,
        "a former coordinator sends an assignment to a removed member"
    );
}
