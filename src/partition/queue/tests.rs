//! Tests of the lease table without a partition actor, under any order of workers' requests, timeouts and elections.

mod modes;
mod scale;

use super::leases::{Asked, Leases};
use crate::{
    api::{Lease, Standing},
    batch::{Builder, Compression},
    clock,
    partition::machine::{Attach, Change, Effect, PartitionMachine, State, Step, Steps, produce},
    types::QueueMode,
};
use highwater_raft::machine::{At, Command, Machine};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tokio::time::{Duration, Instant};

const QUEUE: u64 = 64;
const LEASE: Duration = Duration::from_secs(10);

/// A leader's machine and lease table, with the leases that its workers hold.
struct World {
    mode: QueueMode,
    /// The queue mode whose ordering rules the test asserts; some tests set it apart from `mode`.
    judge: QueueMode,
    machine: PartitionMachine,
    leases: Leases,
    term: u64,
    given: u64,
    now: Instant,
    now_ms: u64,
    /// The leases that workers hold, one per record.
    held: Vec<Lease>,
}

impl World {
    fn new(mode: QueueMode) -> Self {
        let mut machine = PartitionMachine::default();
        let lease_ms = u64::try_from(LEASE.as_millis()).unwrap();
        let attach = Attach { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms, version: 0 };
        let at = At { index: 1, term: 1, stamp_ms: 1_000 };
        machine.apply(at, &attach.command(), &mut Vec::new());

        let leases = Leases::new(&machine.queues()[&QUEUE], clock::now());
        Self {
            mode,
            judge: mode,
            machine,
            leases,
            term: 1,
            given: 0,
            now: clock::now(),
            now_ms: 1_000,
            held: Vec::new(),
        }
    }

    fn apply(&mut self, command: &Command) {
        let mut effects = Vec::new();
        self.machine.apply(At { index: 1, term: self.term, stamp_ms: self.now_ms }, command, &mut effects);
        for Effect { first, end, became, .. } in effects {
            self.leases.became(&self.machine.queues()[&QUEUE], first, end, became);
        }
    }

    fn produce(&mut self, records: u64) {
        let mut builder = Builder::new(Compression::None);
        (0..records).for_each(|_| builder.push(0, None, None, &[]).unwrap());
        self.apply(&produce(builder.build().unwrap().into_bytes()));
    }

    /// Returns the key of the record at `offset`: 0, 1, 2, or `None` for a record without a key.
    fn key(offset: u64) -> Option<u64> {
        Some(offset * 7 / 3 % 4).filter(|key| *key < 3)
    }

    /// Returns the record's ordering key: a number shared by records that must not be leased at the same time. `None`
    /// if no order applies.
    fn chain(&self, offset: u64) -> Option<u64> {
        match self.judge {
            QueueMode::Any | QueueMode::Schedule => None,
            QueueMode::Keyed => Self::key(offset),
            QueueMode::Exclusive | QueueMode::Failover => Some(0),
        }
    }

    fn take(&mut self, records_max: usize) -> usize {
        self.given += 1;
        let asked = Asked { owner: 5, lease: (self.term << 32) | self.given, records_max };
        loop {
            let cursor = &self.machine.queues()[&QUEUE];
            let end = self.machine.next_offset();
            let given = self.leases.take(cursor, end, asked, self.now, self.now_ms);
            if given.is_empty() {
                let Some(from) = self.leases.wants_keys(cursor, end) else { return 0 };
                let keys: Vec<_> = (from..end.min(from + 3)).map(Self::key).collect();
                self.leases.learn(cursor, from, &keys);
                continue;
            }

            if self.mode != QueueMode::Any {
                let until_ms = self.now_ms + u64::try_from(LEASE.as_millis()).unwrap();
                let change = Change::Lease { lease: asked.lease, until_ms };
                let step = |it: &Lease| Step { first: it.first, end: it.end, change: change.clone() };
                self.apply(&Steps { queue: QUEUE, steps: given.iter().map(step).collect() }.command());
            }

            let mut count = 0;
            for it in given {
                for first in it.first..it.end {
                    self.begins(first);
                    self.held.push(Lease { first, end: first + 1, ..it });
                    count += 1;
                }
            }
            return count;
        }
    }

    /// Asserts that a record may be delivered: no record that it is ordered with is leased, and the earlier ones among
    /// those have left the queue or are due for the dead-letter topic.
    fn begins(&self, offset: u64) {
        assert!(!self.held.iter().any(|held| held.first == offset), "record {offset} delivered to two workers");
        let Some(chain) = self.chain(offset) else { return };
        let same = |other: u64| self.chain(other) == Some(chain);
        assert!(
            !self.held.iter().any(|held| same(held.first)),
            "record {offset} delivered while another of its key is leased"
        );

        let cursor = &self.machine.queues()[&QUEUE];
        let is_left = |other: u64| !matches!(cursor.state(other), Some(State::Settled | State::Dying { .. }));
        assert!(!(0..offset).any(|other| same(other) && is_left(other)), "record {offset} delivered out of key order");
    }

    /// Ends the lease of the `nth` leased record with `change`, as its worker's verdict would.
    fn settle(&mut self, nth: usize, change: Change) {
        if self.held.is_empty() {
            return;
        }
        let said = self.held.swap_remove(nth % self.held.len());
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        let offsets =
            self.leases.settle(cursor, &said, (5, self.term, end), self.now).expect("the worker holds the lease");
        let steps = self.leases.steps(&offsets, |_| change.clone());
        match (&change, cursor.state(said.first)) {
            (Change::Return, None | Some(State::Waiting { .. })) => self.leases.give_back(cursor, &offsets),
            _ => self.apply(&Steps { queue: QUEUE, steps }.command()),
        }
    }

    fn wait(&mut self, ms: u64) {
        (self.now, self.now_ms) = (self.now + Duration::from_millis(ms), self.now_ms + ms);
        let offsets: BTreeSet<u64> = self.leases.expired(self.now).into_iter().collect();
        self.held.retain(|held| !offsets.contains(&held.first));
        let offsets: Vec<u64> = offsets.into_iter().collect();
        let change = Change::Release { not_before_ms: self.now_ms, reason: "lease expired".into() };
        let steps = self.leases.steps(&offsets, |_| change.clone());
        self.apply(&Steps { queue: QUEUE, steps }.command());
    }

    /// Starts a new term, whose leader rebuilds the lease table from the replicated state alone.
    fn elect(&mut self) {
        self.term += 1;
        self.given = 0;
        self.leases = Leases::new(&self.machine.queues()[&QUEUE], self.now);
        if self.mode == QueueMode::Any {
            // The new leader does not know the old leases and may give these records to a second worker.
            self.held.clear();
        }
    }
}

#[derive(Clone, Debug)]
enum Operation {
    Produce(u64),
    Take(usize),
    Settle(usize, Change),
    Wait(u64),
    Elect,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let change = prop_oneof![
        6 => Just(Change::Accept),
        3 => (0..9_000_u64).prop_map(|later| Change::Release { not_before_ms: 1_000 + later, reason: "x".into() }),
        1 => Just(Change::Reject { reason: "x".into() }),
        1 => Just(Change::Return),
    ];
    let operation = prop_oneof![
        2 => (1..12_u64).prop_map(Operation::Produce),
        5 => (1..6_usize).prop_map(Operation::Take),
        6 => (any::<usize>(), change).prop_map(|(nth, change)| Operation::Settle(nth, change)),
        1 => (0..12_000_u64).prop_map(Operation::Wait),
        1 => Just(Operation::Elect),
    ];
    prop::collection::vec(operation, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn each_record_is_given_until_it_is_settled_and_those_of_a_key_one_by_one(
        mode in prop::sample::select(vec![QueueMode::Any, QueueMode::Keyed, QueueMode::Exclusive, QueueMode::Failover]),
        operations in operations(),
    ) {
        let mut world = World::new(mode);
        operations.into_iter().for_each(|operation| world.run(operation));
        world.drain();
    }
}

impl World {
    fn run(&mut self, operation: Operation) {
        match operation {
            Operation::Produce(records) => self.produce(records),
            Operation::Take(records) => drop(self.take(records)),
            Operation::Settle(nth, change) => self.settle(nth, change),
            Operation::Wait(ms) => self.wait(ms),
            Operation::Elect => self.elect(),
        }
    }

    /// Accepts every record that is delivered, and checks that none is left undelivered.
    fn drain(&mut self) {
        for _ in 0..2_000 {
            if self.take(3) == 0 && self.held.is_empty() {
                self.wait(20_000);
                if self.take(3) == 0 {
                    break;
                }
            }
            self.settle(0, Change::Accept);
        }

        let cursor = &self.machine.queues()[&QUEUE];
        assert_eq!(cursor.unsettled(self.machine.next_offset()), cursor.dying_len());
    }

    /// Submits a worker's verdict to the lease table only, without applying an entry.
    fn says(&mut self, said: &Lease) -> Result<Vec<u64>, Standing> {
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        self.leases.settle(cursor, said, (5, self.term, end), self.now)
    }

    fn renew(&mut self, said: &Lease) -> Result<(), Standing> {
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        self.leases.renew(cursor, said, (5, self.term, end), self.now + LEASE)
    }

    fn step(&mut self, first: u64, change: Change) {
        let steps = vec![Step { first, end: first + 1, change }];
        self.apply(&Steps { queue: QUEUE, steps }.command());
    }

    fn release(&mut self, first: u64, not_before_ms: u64) {
        self.step(first, Change::Release { not_before_ms, reason: "x".into() });
    }
}

#[test]
fn a_lease_that_is_renewed_behind_its_end_is_nobodys() {
    let mut world = World::new(QueueMode::Exclusive);
    world.produce(2);
    world.take(1);
    let said = world.held.pop().unwrap();
    assert_eq!(world.renew(&said), Ok(()));
    world.says(&said).unwrap();
    assert_eq!(world.renew(&said), Err(Standing::Before), "an entry in flight ends the lease");
    world.release(0, 0);
    assert_eq!(world.renew(&said), Err(Standing::Lost));
    assert_eq!(world.take(1), 1);
    assert_eq!((world.held[0].first, world.held[0].attempt), (0, 2));
}

#[test]
fn a_lease_whose_time_ran_out_before_its_entry_was_applied_ends_all_the_same() {
    let mut world = World::new(QueueMode::Exclusive);
    world.produce(1);
    let asked = Asked { owner: 5, lease: 1 << 32, records_max: 1 };
    let given = world.leases.take(&world.machine.queues()[&QUEUE], 1, asked, world.now, world.now_ms);
    world.now += 2 * LEASE;
    assert!(world.leases.expired(world.now).is_empty());
    world.step(0, Change::Lease { lease: given[0].lease, until_ms: 0 });
    assert_eq!(world.leases.expired(world.now), [0]);
}

#[test]
fn a_lease_ends_once_though_its_renewal_is_applied_late() {
    let mut world = World::new(QueueMode::Exclusive);
    world.produce(1);
    world.take(1);
    let said = world.held[0];
    world.renew(&said).unwrap();
    world.now += 2 * LEASE;
    assert_eq!(world.leases.expired(world.now), [0]);
    world.step(0, Change::Lease { lease: said.lease, until_ms: 99_000 });
    assert!(world.leases.expired(world.now).is_empty(), "a second release would cost a second attempt");
}

#[test]
fn a_new_leader_learns_from_workers_who_has_what() {
    let mut world = World::new(QueueMode::Any);
    world.produce(4);
    world.take(3);
    let before = std::mem::take(&mut world.held);

    world.elect();
    assert_eq!(world.renew(&before[0]), Ok(()));
    let unborn = Lease { first: 4, end: 5, ..before[0] };
    assert_eq!(world.renew(&unborn), Err(Standing::Lost));

    // A second worker returns a record that the new leader has not delivered yet.
    let back = world.says(&before[1]).unwrap();
    world.leases.give_back(&world.machine.queues()[&QUEUE], &back);

    world.take(9);
    let given: Vec<_> = world.held.iter().map(|held| held.first).collect();
    assert_eq!(given, [1, 2, 3], "each record once, except the renewed one");
    assert_eq!(world.renew(&before[2]), Err(Standing::Lost), "the record is leased to another worker");
}

#[test]
fn what_waits_for_its_time_and_is_purged_holds_up_nothing() {
    let mut world = World::new(QueueMode::Exclusive);
    world.produce(2);
    world.take(1);
    world.held.clear();
    world.release(0, 3_600_000);
    assert_eq!(world.take(1), 0, "the delayed first record blocks the second");
    world.step(0, Change::Purge);
    assert_eq!((world.take(1), world.held[0].first), (1, 1));
}

#[test]
fn what_failed_is_given_again_by_the_rules_that_came_since() {
    let mut world = World::new(QueueMode::Any);
    let alter = |world: &mut World, mode| {
        let attach =
            Attach { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 10_000, version: 0 };
        world.apply(&attach.command());
        (world.mode, world.judge) = (mode, QueueMode::Any);
    };

    world.produce(3);
    world.take(3);
    (0..3).for_each(|_| world.settle(0, Change::Release { not_before_ms: 0, reason: "x".into() }));

    alter(&mut world, QueueMode::Exclusive);
    world.elect();
    alter(&mut world, QueueMode::Any);
    world.leases.follow(&world.machine.queues()[&QUEUE], world.now);
    assert_eq!(world.take(9), 3);
}

#[test]
fn records_outlive_a_change_of_mode() {
    for (from, to) in [(QueueMode::Keyed, QueueMode::Any), (QueueMode::Any, QueueMode::Exclusive)] {
        let mut world = World::new(from);
        world.produce(20);
        assert_eq!(world.take(2), 2);
        world.settle(0, Change::Release { not_before_ms: 0, reason: "x".into() });

        let attach =
            Attach { queue: QUEUE, start: 0, mode: to, attempts_max: 3, backoff_ms: 0, lease_ms: 10_000, version: 0 };
        world.apply(&attach.command());
        (world.mode, world.judge) = (to, QueueMode::Any);
        world.leases.follow(&world.machine.queues()[&QUEUE], world.now);

        let said = world.held[0];
        assert!(world.leases.has(said.first), "the lease must survive the mode change");

        for _ in 0..30 {
            world.settle(0, Change::Accept);
            world.take(1);
        }
        assert_eq!(world.machine.queues()[&QUEUE].unsettled(20), 0, "{from} to {to}");
    }
}

#[test]
#[should_panic(expected = "delivered while another of its key is leased")]
fn a_queue_without_an_order_is_caught() {
    let mut world = World::new(QueueMode::Any);
    world.judge = QueueMode::Keyed;
    world.produce(12);
    world.take(12);
}

#[test]
fn records_that_are_out_keep_the_length_of_their_lease_and_come_back_in_the_order_of_a_new_mode() {
    let mut world = World::new(QueueMode::Any);
    world.produce(3);
    world.take(3);

    let mode = QueueMode::Exclusive;
    world.apply(
        &Attach { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 1_000, version: 0 }.command(),
    );
    (world.mode, world.judge) = (mode, mode);

    let cursor = &world.machine.queues()[&QUEUE];
    world.leases.follow(cursor, world.now);
    world.leases.renew(cursor, &world.held[0], (5, 1, 3), world.now + Duration::from_secs(1)).unwrap();
    assert_eq!(world.leases.next_deadline(), Some(world.now + LEASE));

    for given in [0, 0, 1] {
        world.settle(0, Change::Release { not_before_ms: 0, reason: "x".into() });
        assert_eq!(world.take(9), given);
    }
}
