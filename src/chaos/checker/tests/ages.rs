//! Tests of the liveness rules: work that could proceed and does not. Times are seconds.

use super::{NONE, kinds_of};
use crate::chaos::history::{Fact, History, What};

const PRODUCER: u32 = 1;
const READER: u32 = 11;

/// Builds the first events of each test: three nodes, each with a voter of partition 0, a producer with a delivery
/// timeout of 30 s, and a reader.
fn world() -> Vec<(f64, u32, What)> {
    let mut events = vec![(0.0, 0, What::Groups { groups: vec![7] })];
    for node in 1..=3u32 {
        let opened = Fact::Opened { group: 7, replica: u64::from(node) * 10, end: 0, state: 0 };
        events.push((0.0, node, What::Saw { life: node.into(), fact: opened }));
    }
    let voters = Fact::Voters { group: 7, index: 1, sets: "10,20,30".into() };
    events.push((0.0, 1, What::Saw { life: 1, fact: voters }));
    events.push((0.0, 0, reach(&[1, 2, 3], &[])));
    events.push((0.0, PRODUCER, What::Patience { ms: 30_000 }));
    events.push((0.0, READER, What::Seek { partition: 0 }));
    events
}

fn reach(well: &[u32], apart: &[(u32, u32)]) -> What {
    What::Reach {
        well: well.iter().copied().collect(),
        apart: apart.iter().copied().collect(),
        parted: Default::default(),
        deaf: Default::default(),
    }
}

fn send(at: f64, value: u64) -> (f64, u32, What) {
    (at, PRODUCER, What::Send { partition: 0, value })
}

fn ok(at: f64, value: u64) -> (f64, u32, What) {
    (at, PRODUCER, What::SendOk { partition: 0, value, offset: value, epoch: 1 })
}

fn poll(at: f64, value: u64) -> (f64, u32, What) {
    (at, READER, What::Poll { partition: 0, records: vec![(value, value)], assigned: true })
}

/// Returns the kinds of anomalies in a history that consists of the events of `initial_events` plus `events` and ends
/// at second `end`.
fn found(events: Vec<(f64, u32, What)>, end: f64) -> Vec<&'static str> {
    let mut all = [world(), events, vec![(end, 0, What::Fault { text: "end of history".into() })]].concat();
    all.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut history = History::default();
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "test times are small and positive")]
    all.into_iter().for_each(|(at, process, what)| history.push((at * 1e6) as u64, process, what));
    kinds_of(&history)
}

/// Builds the event that stops the reader, so that its waits are not checked from `at` on.
fn rests(at: f64) -> (f64, u32, What) {
    (at, READER, What::Rests)
}

#[test]
fn records_that_wait_while_a_majority_could_take_them_are_a_gap() {
    let waits = |more: Vec<(f64, u32, What)>| [vec![rests(0.0), send(1.0, 1), ok(1.1, 1), send(2.0, 2)], more].concat();
    assert_eq!(found(waits(vec![]), 11.9), NONE);
    assert_eq!(found(waits(vec![]), 12.1), ["write gap"], "even without a leader failure");
    assert_eq!(found(waits(vec![ok(13.0, 2)]), 14.0), ["write gap"], "even if the record is acknowledged later");

    let fell = |well: &[u32]| vec![(3.0, 0, reach(well, &[]))];
    assert_eq!(found(waits(fell(&[2, 3])), 14.0), ["write gap"], "two of three nodes are a majority");
    assert_eq!(found(waits(fell(&[3])), 25.0), NONE, "one node is not a majority");
    assert_eq!(found(waits(vec![(3.0, 0, reach(&[1, 2, 3], &[(2, 1), (3, 1), (3, 2)]))]), 25.0), NONE);
    let apart = vec![(3.0, 0, reach(&[1, 2, 3], &[(2, 1), (3, 1)]))];
    assert_eq!(found(waits(apart), 14.0), ["write gap"], "two nodes are still connected");

    let back = vec![(3.0, 0, reach(&[3], &[])), (13.0, 0, reach(&[2, 3], &[]))];
    assert_eq!(found(waits(back.clone()), 22.9), NONE, "the wait counts from when the majority is restored");
    assert_eq!(found(waits(back), 23.1), ["write gap"]);

    let other = Fact::Opened { group: 8, replica: 5, end: 0, state: 0 };
    let wiped =
        vec![(3.0, 0, reach(&[3], &[])), (4.0, 2, What::Saw { life: 9, fact: other }), (4.0, 0, reach(&[2, 3], &[]))];
    assert_eq!(found(waits(wiped), 25.0), NONE, "the voter on node 2 no longer exists");
    let empty = vec![(3.0, 0, reach(&[3], &[])), (3.5, 2, What::Wiped), (4.0, 0, reach(&[2, 3], &[]))];
    assert_eq!(found(waits(empty), 25.0), NONE, "even before the wiped node opens a replica");

    let saw = |at, fact| (at, 2, What::Saw { life: 9, fact });
    let promoted = vec![
        (3.0, 0, reach(&[2, 3], &[])),
        saw(3.0, Fact::Opened { group: 7, replica: 21, end: 0, state: 0 }),
        saw(11.0, Fact::Voters { group: 7, index: 2, sets: "10,21,30".into() }),
    ];
    assert_eq!(found(waits(promoted.clone()), 20.9), NONE, "a learner does not count towards a majority");
    assert_eq!(found(waits(promoted), 21.1), ["write gap"]);
}

#[test]
fn a_record_has_its_outcome_in_time_whatever_the_faults() {
    let nobody = (0.5, 0, reach(&[], &[]));
    let with = |end: What, at| vec![rests(0.0), nobody.clone(), send(1.0, 1), (at, PRODUCER, end)];
    let info = What::SendInfo { partition: 0, value: 1 };
    assert_eq!(found(with(info.clone(), 31.5), 40.0), NONE);
    assert_eq!(found(with(info, 32.5), 40.0), ["outcome late"]);
    assert_eq!(found(vec![rests(0.0), nobody, send(1.0, 1)], 40.0), ["outcome late"], "the send never has an outcome");
}

#[test]
fn a_record_may_fail_behind_a_fault_only() {
    let fails = |before: Vec<(f64, u32, What)>| {
        [before, vec![rests(0.0), send(9.0, 1), (9.7, PRODUCER, What::SendFail { partition: 0, value: 1 })]].concat()
    };
    assert_eq!(found(fails(vec![]), 10.0), ["failed for nothing"]);
    assert_eq!(found(fails(vec![(5.0, 0, reach(&[1, 2], &[]))]), 10.0), NONE);

    let leads = |at| (at, 2, What::Saw { life: 2, fact: Fact::Leads { group: 7, replica: 20, term: 4 } });
    assert_eq!(found(fails(vec![leads(8.0)]), 10.0), NONE);
    assert_eq!(
        found(fails(vec![leads(7.0)]), 10.0),
        ["failed for nothing"],
        "the grace period after the election has passed"
    );
}

#[test]
fn what_is_acknowledged_reaches_who_can_read_it() {
    let one = || vec![send(1.0, 1), ok(1.1, 1), poll(1.2, 1), send(2.0, 2), ok(2.0, 2)];
    assert_eq!(found(one(), 6.9), NONE);
    assert_eq!(found(one(), 7.1), ["read late"]);

    let slow = || [one(), vec![(0.0, READER, What::Patience { ms: 3_000 })]].concat();
    assert_eq!(found(slow(), 9.9), NONE, "the reader has a slow connection");
    assert_eq!(found(slow(), 10.1), ["read late"]);

    assert_eq!(found([one(), vec![poll(6.0, 2)]].concat(), 20.0), NONE, "all records were delivered");
    assert_eq!(found([one(), vec![rests(6.0)]].concat(), 20.0), NONE, "the reader is paused");
    assert_eq!(found([one(), vec![(3.0, 0, reach(&[1], &[]))]].concat(), 20.0), NONE, "the partition has no leader");
    // The node that is down may be the leader.
    assert_eq!(found([one(), vec![(2.0, 0, reach(&[1, 2], &[]))]].concat(), 20.0), ["read late"]);

    // A new reader may start past a record that is acknowledged soon after its seek.
    let late = |at, value| vec![(3.0, READER, What::Seek { partition: 0 }), send(at, value), ok(at, value)];
    assert_eq!(found([one(), late(7.0, 3)].concat(), 20.0), NONE);
    assert_eq!(found([one(), late(11.5, 3)].concat(), 20.0), ["read late"]);
}

#[test]
fn a_group_that_elects_again_and_again_needs_a_reason() {
    let leads = |at, term| (at, 2, What::Saw { life: 2, fact: Fact::Leads { group: 9, replica: 20, term } });
    let some = |from: f64| (0u8..4).map(|n| leads(from + 2.0 * f64::from(n), n.into())).collect::<Vec<_>>();
    assert_eq!(found(some(6.0), 20.0), ["leaders restless"]);
    assert_eq!(found(some(4.0), 20.0), NONE, "the nodes have just started");
    assert_eq!(found([some(6.0), vec![(7.0, 0, reach(&[1, 2], &[]))]].concat(), 20.0), NONE);
    assert_eq!(found([some(6.0), vec![(9.0, 51, What::Transfer { partition: 0 })]].concat(), 20.0), NONE);
}

#[test]
fn a_producer_that_waits_while_others_are_acknowledged_is_left_behind() {
    let waits = |others: u32| {
        let other =
            |n: u32| [send(10.0, n.into()), ok(10.0 + 0.3 * f64::from(n), n.into())].map(|(at, _, what)| (at, 2, what));
        (1..=others).flat_map(other).chain([rests(0.0), send(10.0, 20), ok(13.0, 20)]).collect::<Vec<_>>()
    };
    assert_eq!(found(waits(9), 14.0), ["left behind"]);
    assert_eq!(found(waits(3), 14.0), NONE, "the other producer waited too");
    assert_eq!(found([waits(9), vec![(9.0, 0, reach(&[1, 2], &[]))]].concat(), 14.0), NONE, "a node failed");
}
