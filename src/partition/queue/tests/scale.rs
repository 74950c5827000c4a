//! Tests of the memory and time that work queues with many records take. Run them with `HIGHWATER_RECORDS=1000000` and
//! `--nocapture` to print the figures for that many records.

use super::*;

fn records(default: u64) -> u64 {
    std::env::var("HIGHWATER_RECORDS").map_or(default, |records| records.parse().unwrap())
}

impl World {
    fn filled(mode: QueueMode, records: u64) -> Self {
        let mut world = Self::new(mode);
        (0..records / 1_000).for_each(|_| world.produce(1_000));
        world
    }

    fn lease(&mut self, records_max: usize) -> Vec<u64> {
        let asked = Asked { owner: 5, lease: self.term << 32, records_max };
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        let given = self.leases.take(cursor, end, asked, self.now, self.now_ms);
        given.iter().flat_map(|it| it.first..it.end).collect()
    }

    fn change(&mut self, offsets: &[u64], change: &Change) {
        let steps = self.leases.steps(offsets, |_| change.clone());
        self.apply(&Steps { queue: QUEUE, steps }.command());
    }

    fn heap_bytes(&self) -> u64 {
        (self.machine.queues()[&QUEUE].heap_bytes() + self.leases.heap_bytes()) as u64
    }

    /// Restores the machine from its checkpoint and starts a new term on it. Returns the checkpoint's size in bytes.
    fn elect_new_replica(&mut self) -> u64 {
        let checkpoint = self.machine.checkpoint();
        let mut machine = PartitionMachine::default();
        machine.restore(&checkpoint).unwrap();
        assert!(machine == self.machine);
        self.machine = machine;
        self.elect();
        checkpoint.len() as u64
    }
}

/// Returns a queue in which one failing key holds up `parked` records, and the key hashes of all records. Every second
/// record has that key, so each leaves a gap among the accepted records, which is the worst case for memory.
fn blocked(parked: u64) -> (World, Vec<Option<u64>>) {
    let mut world = World::filled(QueueMode::Keyed, 2 * parked);
    let keys: Vec<_> = (0..2 * parked).map(|n| Some(if n.is_multiple_of(2) { 0 } else { n % 2_000 })).collect();
    world.leases.learn(&world.machine.queues()[&QUEUE], 0, &keys);

    assert_eq!(world.lease(1), [0]);
    world.release(0, u64::MAX);

    for _ in 0..parked / 1_000 {
        let offsets = world.lease(2_000);
        assert_eq!(offsets.len(), 1_000, "each round must lease one record per unblocked key");
        world.change(&offsets, &Change::Accept);
    }
    (world, keys)
}

#[test]
fn a_key_that_fails_holds_up_itself_alone_at_16_bytes_a_record() {
    let parked = records(100_000);
    let (mut world, keys) = blocked(parked);
    let before = world.heap_bytes();

    let checkpoint = world.elect_new_replica();
    world.leases.learn(&world.machine.queues()[&QUEUE], 0, &keys);
    let after = world.heap_bytes();
    println!("{parked} parked: {before} B, with a new leader {after} B; checkpoint {checkpoint} B");
    assert!(before.max(after) <= 16 * parked);

    let blocked = world.leases.keys().blocked(&world.machine.queues()[&QUEUE]).unwrap();
    assert_eq!((blocked.keys, blocked.records, blocked.worst), (1, parked - 1, 0));
    world.step(0, Change::Purge);
    assert_eq!(world.lease(9), [2]);
}

#[test]
fn parked_records_beyond_the_limit_of_runs_are_given_in_mode_any() {
    let (mut world, _) = blocked(crate::limits::QUEUE_RUNS_MAX as u64 + 1_000);
    world.alter(QueueMode::Any);
    assert_eq!(world.lease(3), [2, 4, 6]);
}

#[test]
fn ten_times_as_many_unsettled_records_cost_ten_times_as_much_at_most() {
    let cost = |records: u64, have_failed: bool| {
        let mut world = World::filled(QueueMode::Any, records);
        for n in (0..records / 100).filter(|_| have_failed) {
            let offsets = world.lease(100);
            world.change(&offsets, &Change::Release { not_before_ms: 2_000 + n % 2, reason: "x".into() });
        }

        let checkpoint = world.elect_new_replica();
        assert_eq!(world.machine.queues()[&QUEUE].unsettled(records), records);

        world.wait(2_000);
        let bytes = world.heap_bytes();
        let begun = clock::now();
        for _ in 0..50 {
            let offsets = world.lease(64);
            assert_eq!(offsets.len(), 64);
            world.change(&offsets, &Change::Accept);
        }

        let time = (clock::now() - begun) / 50;
        println!(
            "{records} unsettled, failed: {have_failed}: {bytes} B, checkpoint {checkpoint} B, \
             64 leased and accepted in {time:?}"
        );
        (bytes, checkpoint)
    };

    let records = records(5_000);
    for have_failed in [false, true] {
        let few = cost(records, have_failed);
        let many = cost(10 * records, have_failed);
        // Larger offsets take more bytes in a checkpoint.
        assert!(many.0 <= 10 * few.0 && many.1 <= 11 * few.1, "{few:?} {many:?}");
    }
}
