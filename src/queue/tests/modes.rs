//! Tests that change a work queue's mode while records are leased to workers.

use super::*;

impl QueueHarness {
    pub(super) fn set_mode(&mut self, mode: QueueMode) {
        let attach =
            AttachQueue { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 10_000, version: 0 };
        self.apply(&attach.command());
        (self.mode, self.asserted_mode) = (mode, mode);
        self.leases.rebuild_if_mode_changed(&self.machine.queues()[&QUEUE], self.now);
    }

    /// Writes the leases of all workers to the log, as their renewals do in an ordered mode.
    fn log_leases(&mut self) {
        for held in self.held.clone() {
            self.update_record(held.first, RecordChange::Lease { lease: held.id, until_ms: 0 });
        }
    }

    fn settle_at(&mut self, offset: u64, change: RecordChange) {
        self.settle(self.held.iter().position(|held| held.first == offset).unwrap(), change);
    }

    /// Returns a queue that changed to mode `keyed` while records 0, 1 and 2 were leased. Records 0 and 2 have the same
    /// key.
    fn newly_keyed() -> Self {
        let mut harness = Self::new(QueueMode::Any);
        harness.produce(3);
        harness.acquire(3);
        harness.set_mode(QueueMode::Keyed);
        harness
    }
}

fn failure() -> RecordChange {
    RecordChange::Release { not_before_ms: 0, reason: "x".into() }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn work_queue_delivers_according_to_new_ordering_mode_after_the_mode_changes(
        phases in prop::collection::vec(
            (prop::sample::select(vec![QueueMode::Any, QueueMode::Keyed, QueueMode::Exclusive]), operations()),
            2..5,
        ),
    ) {
        let mut harness = QueueHarness::new(QueueMode::Any);
        for (mode, operations) in phases {
            harness.set_mode(mode);
            for operation in operations {
                if matches!(operation, Operation::Elect) && mode != QueueMode::Any {
                    harness.log_leases();
                }
                harness.run(operation);
            }
        }
        harness.drain();
    }
}

#[test]
fn key_ordered_work_queue_delays_redelivery_while_another_record_with_same_key_is_leased() {
    for (released, still_leased) in [(0, 2), (2, 0)] {
        for change in [failure(), RecordChange::Return] {
            let mut harness = QueueHarness::newly_keyed();
            harness.settle_at(released, change);
            assert_eq!(harness.acquire(9), 0);
            harness.settle_at(1, failure());
            assert_eq!(harness.acquire(9), 1, "other keys must not be blocked");
            harness.settle_at(still_leased, RecordChange::Accept);
            assert_eq!(harness.acquire(9), 1);
        }
    }
}

#[test]
fn key_ordered_work_queue_withholds_record_while_earlier_record_with_same_key_is_leased() {
    let mut harness = QueueHarness::newly_keyed();
    harness.log_leases();
    harness.elect_new_leader();
    harness.produce(5);
    harness.acquire(9);
    harness.acquire(9);
    harness.settle_at(0, RecordChange::Accept);
    while harness.acquire(9) > 0 {}
    assert!(QueueHarness::key(7) == QueueHarness::key(2) && !harness.leases.is_leased(7));
    harness.drain();
}

#[test]
fn key_ordered_work_queue_rejects_unreplicated_lease_after_leader_failover() {
    let mut harness = QueueHarness::newly_keyed();
    harness.elect_new_leader();
    let lease = harness.held[2];
    assert_eq!(harness.submit_verdict(&lease), Err(SettleResult::LeaseLost));
}

#[test]
fn paused_work_queue_stays_paused_when_its_ordering_mode_changes() {
    let mut harness = QueueHarness::new(QueueMode::Any);
    harness.produce(1);
    let pause = harness.leases.pause_deliveries();
    harness.set_mode(QueueMode::Keyed);
    assert_eq!(harness.acquire(1), 0);
    drop(pause);
    assert_eq!(harness.acquire(1), 1);
}

#[test]
fn work_queue_ignores_record_keys_loaded_after_per_key_ordering_is_turned_off() {
    let mut harness = QueueHarness::new(QueueMode::Keyed);
    harness.produce(2);
    harness.set_mode(QueueMode::Exclusive);
    harness.leases.add_keys(&harness.machine.queues()[&QUEUE], 0, &[Some(0), Some(1)]);
    assert_eq!(harness.acquire(9), 1);
}
