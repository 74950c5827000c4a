//! Tests that change a work queue's mode while records are leased to workers.

use super::*;

impl World {
    pub(super) fn alter(&mut self, mode: QueueMode) {
        let attach =
            Attach { queue: QUEUE, start: 0, mode, attempts_max: 3, backoff_ms: 0, lease_ms: 10_000, version: 0 };
        self.apply(&attach.command());
        (self.mode, self.judge) = (mode, mode);
        self.leases.follow(&self.machine.queues()[&QUEUE], self.now);
    }

    /// Writes the leases of all workers to the log, as their renewals do in an ordered mode.
    fn log_leases(&mut self) {
        for held in self.held.clone() {
            self.step(held.first, Change::Lease { lease: held.lease, until_ms: 0 });
        }
    }

    fn settle_at(&mut self, offset: u64, change: Change) {
        self.settle(self.held.iter().position(|held| held.first == offset).unwrap(), change);
    }

    /// Returns a queue that changed to mode `keyed` while records 0, 1 and 2 were leased. Records 0 and 2 have the same
    /// key.
    fn newly_keyed() -> Self {
        let mut world = Self::new(QueueMode::Any);
        world.produce(3);
        world.take(3);
        world.alter(QueueMode::Keyed);
        world
    }
}

fn failure() -> Change {
    Change::Release { not_before_ms: 0, reason: "x".into() }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn records_given_after_a_change_of_mode_follow_the_new_mode(
        phases in prop::collection::vec(
            (prop::sample::select(vec![QueueMode::Any, QueueMode::Keyed, QueueMode::Exclusive]), operations()),
            2..5,
        ),
    ) {
        let mut world = World::new(QueueMode::Any);
        for (mode, operations) in phases {
            world.alter(mode);
            for operation in operations {
                if matches!(operation, Operation::Elect) && mode != QueueMode::Any {
                    world.log_leases();
                }
                world.run(operation);
            }
        }
        world.drain();
    }
}

#[test]
fn a_record_that_comes_back_waits_for_others_of_its_key_that_are_still_out() {
    for (back, out) in [(0, 2), (2, 0)] {
        for change in [failure(), Change::Return] {
            let mut world = World::newly_keyed();
            world.settle_at(back, change);
            assert_eq!(world.take(9), 0);
            world.settle_at(1, failure());
            assert_eq!(world.take(9), 1, "other keys must not be blocked");
            world.settle_at(out, Change::Accept);
            assert_eq!(world.take(9), 1);
        }
    }
}

#[test]
fn a_key_does_not_advance_past_a_leased_record() {
    let mut world = World::newly_keyed();
    world.log_leases();
    world.elect();
    world.produce(5);
    world.take(9);
    world.take(9);
    world.settle_at(0, Change::Accept);
    while world.take(9) > 0 {}
    assert!(World::key(7) == World::key(2) && !world.leases.has(7));
    world.drain();
}

#[test]
fn a_lease_that_no_entry_recorded_ends_with_its_leader_in_an_ordered_mode() {
    let mut world = World::newly_keyed();
    world.elect();
    let said = world.held[2];
    assert_eq!(world.says(&said), Err(Standing::Lost));
}

#[test]
fn a_pause_outlives_a_change_of_mode() {
    let mut world = World::new(QueueMode::Any);
    world.produce(1);
    let pause = world.leases.pause();
    world.alter(QueueMode::Keyed);
    assert_eq!(world.take(1), 0);
    drop(pause);
    assert_eq!(world.take(1), 1);
}

#[test]
fn keys_that_arrive_after_mode_keyed_has_ended_are_ignored() {
    let mut world = World::new(QueueMode::Keyed);
    world.produce(2);
    world.alter(QueueMode::Exclusive);
    world.leases.learn(&world.machine.queues()[&QUEUE], 0, &[Some(0), Some(1)]);
    assert_eq!(world.take(9), 1);
}
