//! Tests of the lease table without a partition actor, under any order of workers' requests, timeouts and elections.

mod modes;
mod scale;

use super::leases::{AcquireParams, LeaseTable};
use crate::{
    api::{Lease, SettleResult},
    batch::{Builder, Compression},
    clock,
    partition::machine::{
        AttachQueue, DeliveryState, PartitionMachine, QueueEffect, RangeUpdate, RecordChange, UpdateRecords, produce,
    },
    types::QueueMode,
};
use highwater_raft::machine::{Command, EntryContext, Machine};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tokio::time::{Duration, Instant};

const QUEUE: u64 = 64;
const LEASE: Duration = Duration::from_secs(10);

/// A leader's machine and lease table, with the leases that its workers hold.
struct QueueHarness {
    mode: QueueMode,
    /// The queue mode whose ordering rules the test asserts; some tests set it apart from `mode`.
    asserted_mode: QueueMode,
    machine: PartitionMachine,
    leases: LeaseTable,
    term: u64,
    lease_counter: u64,
    now: Instant,
    now_ms: u64,
    /// The leases that workers hold, one per record.
    held: Vec<Lease>,
}

impl QueueHarness {
    fn new(mode: QueueMode) -> Self {
        let mut machine = PartitionMachine::default();
        let lease_ms = u64::try_from(LEASE.as_millis()).unwrap();
        let attach = AttachQueue { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms, version: 0 };
        let at = EntryContext { index: 1, term: 1, stamp_ms: 1_000 };
        machine.apply(at, &attach.command(), &mut Vec::new());

        let leases = LeaseTable::new(&machine.queues()[&QUEUE], clock::now());
        Self {
            mode,
            asserted_mode: mode,
            machine,
            leases,
            term: 1,
            lease_counter: 0,
            now: clock::now(),
            now_ms: 1_000,
            held: Vec::new(),
        }
    }

    fn apply(&mut self, command: &Command) {
        let mut effects = Vec::new();
        self.machine.apply(EntryContext { index: 1, term: self.term, stamp_ms: self.now_ms }, command, &mut effects);
        for QueueEffect { first, end, new_state: became, .. } in effects {
            self.leases.apply_state_change(&self.machine.queues()[&QUEUE], first, end, became);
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
    fn ordering_key(&self, offset: u64) -> Option<u64> {
        match self.asserted_mode {
            QueueMode::Any | QueueMode::Schedule => None,
            QueueMode::Keyed => Self::key(offset),
            QueueMode::Exclusive | QueueMode::Failover => Some(0),
        }
    }

    fn acquire(&mut self, records_max: usize) -> usize {
        self.lease_counter += 1;
        let params = AcquireParams { owner: 5, lease: (self.term << 32) | self.lease_counter, records_max };
        loop {
            let cursor = &self.machine.queues()[&QUEUE];
            let end = self.machine.next_offset();
            let granted = self.leases.acquire(cursor, end, params, self.now, self.now_ms);
            if granted.is_empty() {
                let Some(from) = self.leases.next_offset_to_read_keys_from(cursor, end) else { return 0 };
                let keys: Vec<_> = (from..end.min(from + 3)).map(Self::key).collect();
                self.leases.add_keys(cursor, from, &keys);
                continue;
            }

            if self.mode != QueueMode::Any {
                let until_ms = self.now_ms + u64::try_from(LEASE.as_millis()).unwrap();
                let change = RecordChange::Lease { lease: params.lease, until_ms };
                let update = |lease: &Lease| RangeUpdate { first: lease.first, end: lease.end, change: change.clone() };
                self.apply(&UpdateRecords { queue: QUEUE, updates: granted.iter().map(update).collect() }.command());
            }

            let mut count = 0;
            for lease in granted {
                for first in lease.first..lease.end {
                    self.assert_deliverable(first);
                    self.held.push(Lease { first, end: first + 1, ..lease });
                    count += 1;
                }
            }
            return count;
        }
    }

    /// Asserts that a record may be delivered: no record that it is ordered with is leased, and the earlier ones among
    /// those have left the queue or are due for the dead-letter topic.
    fn assert_deliverable(&self, offset: u64) {
        assert!(!self.held.iter().any(|held| held.first == offset), "record {offset} delivered to two workers");
        let Some(key) = self.ordering_key(offset) else { return };
        let has_same_key = |other: u64| self.ordering_key(other) == Some(key);
        assert!(
            !self.held.iter().any(|held| has_same_key(held.first)),
            "record {offset} delivered while another of its key is leased"
        );

        let cursor = &self.machine.queues()[&QUEUE];
        let is_outstanding = |other: u64| {
            !matches!(cursor.state(other), Some(DeliveryState::Settled | DeliveryState::PendingDeadLetter { .. }))
        };
        assert!(
            !(0..offset).any(|other| has_same_key(other) && is_outstanding(other)),
            "record {offset} delivered out of key order"
        );
    }

    /// Ends the lease of the `nth` leased record with `change`, as its worker's verdict would.
    fn settle(&mut self, nth: usize, change: RecordChange) {
        if self.held.is_empty() {
            return;
        }
        let lease = self.held.swap_remove(nth % self.held.len());
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        let offsets =
            self.leases.settle(cursor, &lease, (5, self.term, end), self.now).expect("the worker holds the lease");
        let updates = self.leases.build_updates(&offsets, |_| change.clone());
        match (&change, cursor.state(lease.first)) {
            (RecordChange::Return, None | Some(DeliveryState::Waiting { .. })) => {
                self.leases.return_records(cursor, &offsets)
            }
            _ => self.apply(&UpdateRecords { queue: QUEUE, updates }.command()),
        }
    }

    fn advance_time(&mut self, ms: u64) {
        (self.now, self.now_ms) = (self.now + Duration::from_millis(ms), self.now_ms + ms);
        let offsets: BTreeSet<u64> = self.leases.expire_leases(self.now).into_iter().collect();
        self.held.retain(|held| !offsets.contains(&held.first));
        let offsets: Vec<u64> = offsets.into_iter().collect();
        let change = RecordChange::Release { not_before_ms: self.now_ms, reason: "lease expired".into() };
        let updates = self.leases.build_updates(&offsets, |_| change.clone());
        self.apply(&UpdateRecords { queue: QUEUE, updates }.command());
    }

    /// Starts a new term, whose leader rebuilds the lease table from the replicated state alone.
    fn elect_new_leader(&mut self) {
        self.term += 1;
        self.lease_counter = 0;
        self.leases = LeaseTable::new(&self.machine.queues()[&QUEUE], self.now);
        if self.mode == QueueMode::Any {
            // The new leader does not know the old leases and may give these records to a second worker.
            self.held.clear();
        }
    }
}

#[derive(Clone, Debug)]
enum Operation {
    Produce(u64),
    Acquire(usize),
    Settle(usize, RecordChange),
    AdvanceTime(u64),
    Elect,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let change = prop_oneof![
        6 => Just(RecordChange::Accept),
        3 => (0..9_000_u64).prop_map(|delay_ms| RecordChange::Release { not_before_ms: 1_000 + delay_ms, reason: "x".into() }),
        1 => Just(RecordChange::Reject { reason: "x".into() }),
        1 => Just(RecordChange::Return),
    ];
    let operation = prop_oneof![
        2 => (1..12_u64).prop_map(Operation::Produce),
        5 => (1..6_usize).prop_map(Operation::Acquire),
        6 => (any::<usize>(), change).prop_map(|(nth, change)| Operation::Settle(nth, change)),
        1 => (0..12_000_u64).prop_map(Operation::AdvanceTime),
        1 => Just(Operation::Elect),
    ];
    prop::collection::vec(operation, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn work_queue_redelivers_unacknowledged_records_without_violating_its_ordering_mode(
        mode in prop::sample::select(vec![QueueMode::Any, QueueMode::Keyed, QueueMode::Exclusive, QueueMode::Failover]),
        operations in operations(),
    ) {
        let mut harness = QueueHarness::new(mode);
        operations.into_iter().for_each(|operation| harness.run(operation));
        harness.drain();
    }
}

impl QueueHarness {
    fn run(&mut self, operation: Operation) {
        match operation {
            Operation::Produce(records) => self.produce(records),
            Operation::Acquire(records) => drop(self.acquire(records)),
            Operation::Settle(nth, change) => self.settle(nth, change),
            Operation::AdvanceTime(ms) => self.advance_time(ms),
            Operation::Elect => self.elect_new_leader(),
        }
    }

    /// Accepts every record that is delivered, and checks that none is left undelivered.
    fn drain(&mut self) {
        for _ in 0..2_000 {
            if self.acquire(3) == 0 && self.held.is_empty() {
                self.advance_time(20_000);
                if self.acquire(3) == 0 {
                    break;
                }
            }
            self.settle(0, RecordChange::Accept);
        }

        let cursor = &self.machine.queues()[&QUEUE];
        assert_eq!(cursor.unsettled_count(self.machine.next_offset()), cursor.pending_dead_letter_count());
    }

    /// Submits a worker's verdict to the lease table only, without applying an entry.
    fn submit_verdict(&mut self, lease: &Lease) -> Result<Vec<u64>, SettleResult> {
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        self.leases.settle(cursor, lease, (5, self.term, end), self.now)
    }

    fn renew(&mut self, lease: &Lease) -> Result<(), SettleResult> {
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        self.leases.renew(cursor, lease, (5, self.term, end), self.now + LEASE)
    }

    fn update_record(&mut self, first: u64, change: RecordChange) {
        let updates = vec![RangeUpdate { first, end: first + 1, change }];
        self.apply(&UpdateRecords { queue: QUEUE, updates }.command());
    }

    fn release(&mut self, first: u64, not_before_ms: u64) {
        self.update_record(first, RecordChange::Release { not_before_ms, reason: "x".into() });
    }
}

#[test]
fn work_queue_rejects_lease_renewal_after_worker_has_reported_the_outcome_of_the_record() {
    let mut harness = QueueHarness::new(QueueMode::Exclusive);
    harness.produce(2);
    harness.acquire(1);
    let lease = harness.held.pop().unwrap();
    assert_eq!(harness.renew(&lease), Ok(()));
    harness.submit_verdict(&lease).unwrap();
    assert_eq!(harness.renew(&lease), Err(SettleResult::AlreadySettled), "an entry in flight ends the lease");
    harness.release(0, 0);
    assert_eq!(harness.renew(&lease), Err(SettleResult::LeaseLost));
    assert_eq!(harness.acquire(1), 1);
    assert_eq!((harness.held[0].first, harness.held[0].attempt), (0, 2));
}

#[test]
fn work_queue_lease_expires_even_if_its_raft_entry_is_applied_after_its_deadline() {
    let mut harness = QueueHarness::new(QueueMode::Exclusive);
    harness.produce(1);
    let params = AcquireParams { owner: 5, lease: 1 << 32, records_max: 1 };
    let granted = harness.leases.acquire(&harness.machine.queues()[&QUEUE], 1, params, harness.now, harness.now_ms);
    harness.now += 2 * LEASE;
    assert!(harness.leases.expire_leases(harness.now).is_empty());
    harness.update_record(0, RecordChange::Lease { lease: granted[0].id, until_ms: 0 });
    assert_eq!(harness.leases.expire_leases(harness.now), [0]);
}

#[test]
fn work_queue_lease_expires_only_once_when_its_renewal_is_applied_after_the_deadline() {
    let mut harness = QueueHarness::new(QueueMode::Exclusive);
    harness.produce(1);
    harness.acquire(1);
    let lease = harness.held[0];
    harness.renew(&lease).unwrap();
    harness.now += 2 * LEASE;
    assert_eq!(harness.leases.expire_leases(harness.now), [0]);
    harness.update_record(0, RecordChange::Lease { lease: lease.id, until_ms: 99_000 });
    assert!(harness.leases.expire_leases(harness.now).is_empty(), "a second release would cost a second attempt");
}

#[test]
fn new_work_queue_leader_honors_lease_from_previous_leader_when_worker_renews_it() {
    let mut harness = QueueHarness::new(QueueMode::Any);
    harness.produce(4);
    harness.acquire(3);
    let before = std::mem::take(&mut harness.held);

    harness.elect_new_leader();
    assert_eq!(harness.renew(&before[0]), Ok(()));
    let beyond_end = Lease { first: 4, end: 5, ..before[0] };
    assert_eq!(harness.renew(&beyond_end), Err(SettleResult::LeaseLost));

    // A second worker returns a record that the new leader has not delivered yet.
    let returned = harness.submit_verdict(&before[1]).unwrap();
    harness.leases.return_records(&harness.machine.queues()[&QUEUE], &returned);

    harness.acquire(9);
    let granted: Vec<_> = harness.held.iter().map(|held| held.first).collect();
    assert_eq!(granted, [1, 2, 3], "each record once, except the renewed one");
    assert_eq!(harness.renew(&before[2]), Err(SettleResult::LeaseLost), "the record is leased to another worker");
}

#[test]
fn strictly_ordered_work_queue_resumes_delivery_when_record_awaiting_retry_is_purged() {
    let mut harness = QueueHarness::new(QueueMode::Exclusive);
    harness.produce(2);
    harness.acquire(1);
    harness.held.clear();
    harness.release(0, 3_600_000);
    assert_eq!(harness.acquire(1), 0, "the delayed first record blocks the second");
    harness.update_record(0, RecordChange::Purge);
    assert_eq!((harness.acquire(1), harness.held[0].first), (1, 1));
}

#[test]
fn work_queue_redelivers_all_failed_records_after_switching_back_to_unordered_mode() {
    let mut harness = QueueHarness::new(QueueMode::Any);
    let set_mode = |harness: &mut QueueHarness, mode| {
        let attach =
            AttachQueue { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 10_000, version: 0 };
        harness.apply(&attach.command());
        (harness.mode, harness.asserted_mode) = (mode, QueueMode::Any);
    };

    harness.produce(3);
    harness.acquire(3);
    (0..3).for_each(|_| harness.settle(0, RecordChange::Release { not_before_ms: 0, reason: "x".into() }));

    set_mode(&mut harness, QueueMode::Exclusive);
    harness.elect_new_leader();
    set_mode(&mut harness, QueueMode::Any);
    harness.leases.rebuild_if_mode_changed(&harness.machine.queues()[&QUEUE], harness.now);
    assert_eq!(harness.acquire(9), 3);
}

#[test]
fn work_queue_keeps_its_records_and_leases_when_its_ordering_mode_changes() {
    for (from, to) in [(QueueMode::Keyed, QueueMode::Any), (QueueMode::Any, QueueMode::Exclusive)] {
        let mut harness = QueueHarness::new(from);
        harness.produce(20);
        assert_eq!(harness.acquire(2), 2);
        harness.settle(0, RecordChange::Release { not_before_ms: 0, reason: "x".into() });

        let attach = AttachQueue {
            queue: QUEUE,
            start: 0,
            mode: to,
            attempts_max: 3,
            backoff_ms: 0,
            lease_ms: 10_000,
            version: 0,
        };
        harness.apply(&attach.command());
        (harness.mode, harness.asserted_mode) = (to, QueueMode::Any);
        harness.leases.rebuild_if_mode_changed(&harness.machine.queues()[&QUEUE], harness.now);

        let lease = harness.held[0];
        assert!(harness.leases.is_leased(lease.first), "the lease must survive the mode change");

        for _ in 0..30 {
            harness.settle(0, RecordChange::Accept);
            harness.acquire(1);
        }
        assert_eq!(harness.machine.queues()[&QUEUE].unsettled_count(20), 0, "{from} to {to}");
    }
}

#[test]
#[should_panic(expected = "delivered while another of its key is leased")]
fn work_queue_test_harness_detects_violation_of_per_key_ordering() {
    let mut harness = QueueHarness::new(QueueMode::Any);
    harness.asserted_mode = QueueMode::Keyed;
    harness.produce(12);
    harness.acquire(12);
}

#[test]
fn existing_leases_keep_their_duration_when_work_queue_settings_change() {
    let mut harness = QueueHarness::new(QueueMode::Any);
    harness.produce(3);
    harness.acquire(3);

    let mode = QueueMode::Exclusive;
    harness.apply(
        &AttachQueue { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 1_000, version: 0 }
            .command(),
    );
    (harness.mode, harness.asserted_mode) = (mode, mode);

    let cursor = &harness.machine.queues()[&QUEUE];
    harness.leases.rebuild_if_mode_changed(cursor, harness.now);
    harness.leases.renew(cursor, &harness.held[0], (5, 1, 3), harness.now + Duration::from_secs(1)).unwrap();
    assert_eq!(harness.leases.next_deadline(), Some(harness.now + LEASE));

    for granted in [0, 0, 1] {
        harness.settle(0, RecordChange::Release { not_before_ms: 0, reason: "x".into() });
        assert_eq!(harness.acquire(9), granted);
    }
}
