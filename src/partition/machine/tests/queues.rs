//! Tests of a work queue's cursor, which stores records' states by ranges, against a model that keeps one state per
//! record.

use super::*;
use crate::types::QueueMode;
use proptest::prelude::*;

/// The model's state of one record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Known {
    #[default]
    Fresh,
    Settled,
    Waiting(u32, u64),
    Leased(u32, u64),
    Dying(u32, u64),
}

#[derive(Clone, Debug)]
enum Operation {
    Produce(u8),
    Change(u64, u64, Change),
    Trim(u64),
    Attempts(u32),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let reason = || prop_oneof![Just("a".into()), Just("b".into())];
    let change = prop_oneof![
        4 => Just(Change::Accept),
        4 => (0..3u64, reason()).prop_map(|(not_before_ms, reason)| Change::Release { not_before_ms, reason }),
        1 => reason().prop_map(|reason| Change::Reject { reason }),
        2 => (1..3u64).prop_map(|lease| Change::Lease { lease, until_ms: 9 }),
        1 => Just(Change::Return),
        1 => Just(Change::Buried),
        1 => Just(Change::Purge),
        1 => Just(Change::Cancel),
        1 => Just(Change::Expire),
    ];

    let operation = prop_oneof![
        2 => (1..9u8).prop_map(Operation::Produce),
        8 => (0..40u64, 0..12u64, change)
            .prop_map(|(first, len, change)| Operation::Change(first, first + len, change)),
        1 => (0..40u64).prop_map(Operation::Trim),
        1 => (1..4u32).prop_map(Operation::Attempts),
    ];
    prop::collection::vec(operation, 1..60)
}

fn attach(attempts_max: u32) -> Command {
    Attach { queue: 64, start: 0, mode: QueueMode::Any, attempts_max, backoff_ms: 0, lease_ms: 1_000, version: 0 }
        .command()
}

/// The model of a cursor: each record's state, and counts of the ways in which records left the queue.
#[derive(Default)]
struct List {
    records: Vec<Known>,
    attempts_max: u32,
    log_start: usize,
    counts: Counts,
}

impl List {
    fn change(&mut self, first: u64, end: u64, change: &Change) {
        let first = usize::try_from(first).unwrap();
        let end = usize::try_from(end).unwrap().min(self.records.len());
        for n in first..end {
            let old = self.records[n].clone();
            let failures = match old {
                Known::Fresh => 0,
                Known::Waiting(failures, _) | Known::Leased(failures, _) => failures,
                Known::Settled | Known::Dying(..) => {
                    let counts = &mut self.counts;
                    match (&old, change) {
                        (Known::Dying(..), Change::Buried) => counts.dead += 1,
                        (Known::Dying(..), Change::Purge) => counts.purged += 1,
                        _ => continue,
                    }
                    self.records[n] = Known::Settled;
                    continue;
                }
            };

            let mut die = |failures| {
                self.counts.dying += 1;
                Known::Dying(failures, self.counts.dying - 1)
            };
            self.records[n] = match change {
                Change::Accept => {
                    self.counts.accepted += 1;
                    Known::Settled
                }
                Change::Expire => {
                    self.counts.expired += 1;
                    Known::Settled
                }
                Change::Purge | Change::Cancel => {
                    self.counts.purged += 1;
                    Known::Settled
                }
                Change::Release { .. } if failures + 1 >= self.attempts_max => die(failures + 1),
                Change::Release { not_before_ms, .. } => Known::Waiting(failures + 1, *not_before_ms),
                Change::Reject { .. } => die(failures + 1),
                Change::Lease { lease, .. } => match old {
                    Known::Leased(_, by) if by != *lease => old,
                    _ => Known::Leased(failures, *lease),
                },
                Change::Return if failures == 0 => Known::Fresh,
                Change::Return => Known::Waiting(failures, 0),
                Change::Buried => old,
            };
        }
    }

    fn trim(&mut self, to: u64) {
        let to = usize::try_from(to).unwrap();
        if to > self.records.len() {
            return;
        }
        for known in &mut self.records[..to] {
            self.counts.expired += u64::from(*known != Known::Settled);
            *known = Known::Settled;
        }
        self.log_start = self.log_start.max(to);
    }
}

fn known(cursor: &Cursor, offset: u64) -> Known {
    let first = cursor.runs().map(|(first, ..)| first).take_while(|first| *first <= offset).last().unwrap_or(0);
    match cursor.state(offset) {
        None => Known::Fresh,
        Some(State::Settled) => Known::Settled,
        Some(State::Waiting { failures, not_before_ms }) => Known::Waiting(failures.attempts, *not_before_ms),
        Some(State::Leased { failures, lease, .. }) => Known::Leased(failures.attempts, *lease),
        Some(State::Dying { failures, n }) => Known::Dying(failures.attempts, n + offset - first),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn runs_say_what_a_list_of_records_does(operations in operations()) {
        let mut machine = PartitionMachine::default();
        let mut one_by_one = PartitionMachine::default();
        let mut list = List { attempts_max: 3, ..List::default() };
        let at = At { index: 1, term: 1, stamp_ms: 7 };
        for machine in [&mut machine, &mut one_by_one] {
            machine.apply(at, &attach(3), &mut Vec::new());
        }

        for operation in operations {
            let command = match &operation {
                Operation::Produce(records) => {
                    list.records.resize(list.records.len() + usize::from(*records), Known::Fresh);
                    produce(batch(None, i32::from(*records)))
                }
                Operation::Change(first, end, change) => {
                    list.change(*first, *end, change);
                    let steps = vec![Step { first: *first, end: *end, change: change.clone() }];
                    Steps { queue: 64, steps }.command()
                }
                Operation::Trim(offset) => {
                    list.trim(*offset);
                    Trim { offset: *offset }.command()
                }
                Operation::Attempts(attempts) => {
                    list.attempts_max = *attempts;
                    attach(*attempts)
                }
            };

            machine.apply(at, &command, &mut Vec::new());
            match operation {
                Operation::Change(first, end, change) => {
                    let steps = (first..end).map(|n| Step { first: n, end: n + 1, change: change.clone() }).collect();
                    one_by_one.apply(at, &Steps { queue: 64, steps }.command(), &mut Vec::new());
                }
                _ => drop(one_by_one.apply(at, &command, &mut Vec::new())),
            }

            let cursor = &machine.queues()[&64];
            let said: Vec<_> = (0..list.records.len() as u64).map(|offset| known(cursor, offset)).collect();
            prop_assert_eq!(&said, &list.records);
            let settled = |known: &&Known| **known == Known::Settled;
            prop_assert_eq!(cursor.start(), list.records.iter().take_while(settled).count() as u64);
            let unsettled = list.records.iter().filter(|known| **known != Known::Settled).count() as u64;
            prop_assert_eq!(cursor.unsettled(machine.next_offset()), unsettled);

            prop_assert_eq!(cursor.counts(), list.counts);
            let Counts { accepted, dead, expired, purged, .. } = list.counts;
            let total = accepted + dead + expired + purged + unsettled;
            prop_assert_eq!(total, machine.next_offset(), "each record must be counted exactly once");
            prop_assert_eq!(&restored(&machine), &one_by_one, "range and per-record updates must give the same state");

            let next = list.records.iter().zip(0..).filter_map(|(known, offset)| match known {
                Known::Dying(_, n) => Some((*n, offset)),
                _ => None,
            });
            prop_assert_eq!(cursor.dying().map(|dying| (dying.n, dying.offset)), next.min());
            let first = list.records.iter().position(|known| *known == Known::Fresh).map(|n| n as u64);
            prop_assert_eq!(cursor.fresh(0, machine.next_offset()).map(|(first, _)| first), first);
        }
    }
}

#[test]
fn what_happens_to_a_million_records_takes_as_much_room_as_it_has_parts() {
    let mut machine = PartitionMachine::default();
    let at = At { index: 1, term: 1, stamp_ms: 7 };
    machine.apply(at, &attach(3), &mut Vec::new());
    machine.apply(at, &produce(batch(None, 1_000_000)), &mut Vec::new());
    let empty = machine.checkpoint().len();

    for n in 1..50_000 {
        let steps = vec![Step { first: n, end: n + 1, change: Change::Accept }];
        machine.apply(at, &Steps { queue: 64, steps }.command(), &mut Vec::new());
    }

    assert_eq!(machine.queues()[&64].runs_len(), 1);
    assert!(machine.checkpoint().len() < empty + 50);
}
