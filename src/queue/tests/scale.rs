//! Tests of the memory and time that work queues with many records take. Run them with `HIGHWATER_RECORDS=1000000` and
//! `--nocapture` to print the figures for that many records.

use super::*;

fn record_count(default: u64) -> u64 {
    std::env::var("HIGHWATER_RECORDS").map_or(default, |records| records.parse().unwrap())
}

impl QueueHarness {
    fn with_records(mode: QueueMode, records: u64) -> Self {
        let mut harness = Self::new(mode);
        (0..records / 1_000).for_each(|_| harness.produce(1_000));
        harness
    }

    fn lease(&mut self, records_max: usize) -> Vec<u64> {
        let params = AcquireParams { owner: 5, lease: self.term << 32, records_max };
        let cursor = &self.machine.queues()[&QUEUE];
        let end = self.machine.next_offset();
        let granted = self.leases.acquire(cursor, end, params, self.now, self.now_ms);
        granted.iter().flat_map(|lease| lease.first..lease.end).collect()
    }

    fn change(&mut self, offsets: &[u64], change: &RecordChange) {
        let updates = self.leases.build_updates(offsets, |_| change.clone());
        self.apply(&UpdateRecords { queue: QUEUE, updates }.command());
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
        self.elect_new_leader();
        checkpoint.len() as u64
    }
}

/// Returns a queue in which one failing key holds up `parked` records, and the key hashes of all records. Every second
/// record has that key, so each leaves a gap among the accepted records, which is the worst case for memory.
fn blocked_queue(parked: u64) -> (QueueHarness, Vec<Option<u64>>) {
    let mut harness = QueueHarness::with_records(QueueMode::Keyed, 2 * parked);
    let keys: Vec<_> = (0..2 * parked).map(|n| Some(if n.is_multiple_of(2) { 0 } else { n % 2_000 })).collect();
    harness.leases.add_keys(&harness.machine.queues()[&QUEUE], 0, &keys);

    assert_eq!(harness.lease(1), [0]);
    harness.release(0, u64::MAX);

    for _ in 0..parked / 1_000 {
        let offsets = harness.lease(2_000);
        assert_eq!(offsets.len(), 1_000, "each round must lease one record per unblocked key");
        harness.change(&offsets, &RecordChange::Accept);
    }
    (harness, keys)
}

#[test]
fn work_queue_uses_at_most_16_bytes_per_record_blocked_behind_failing_record_with_same_key() {
    let parked = record_count(100_000);
    let (mut harness, keys) = blocked_queue(parked);
    let before = harness.heap_bytes();

    let checkpoint = harness.elect_new_replica();
    harness.leases.add_keys(&harness.machine.queues()[&QUEUE], 0, &keys);
    let after = harness.heap_bytes();
    println!("{parked} parked: {before} B, with a new leader {after} B; checkpoint {checkpoint} B");
    assert!(before.max(after) <= 16 * parked);

    let blocked = harness.leases.keys().count_blocked(&harness.machine.queues()[&QUEUE]).unwrap();
    assert_eq!((blocked.keys, blocked.records, blocked.worst), (1, parked - 1, 0));
    harness.update_record(0, RecordChange::Purge);
    assert_eq!(harness.lease(9), [2]);
}

#[test]
fn work_queue_delivers_large_blocked_backlog_once_per_key_ordering_is_turned_off() {
    let (mut harness, _) = blocked_queue(crate::limits::QUEUE_RUNS_MAX as u64 + 1_000);
    harness.set_mode(QueueMode::Any);
    assert_eq!(harness.lease(3), [2, 4, 6]);
}

#[test]
fn work_queue_memory_and_checkpoint_size_grow_at_most_linearly_with_unacknowledged_records() {
    let cost = |records: u64, have_failed: bool| {
        let mut harness = QueueHarness::with_records(QueueMode::Any, records);
        for n in (0..records / 100).filter(|_| have_failed) {
            let offsets = harness.lease(100);
            harness.change(&offsets, &RecordChange::Release { not_before_ms: 2_000 + n % 2, reason: "x".into() });
        }

        let checkpoint = harness.elect_new_replica();
        assert_eq!(harness.machine.queues()[&QUEUE].unsettled_count(records), records);

        harness.advance_time(2_000);
        let bytes = harness.heap_bytes();
        let started = clock::now();
        for _ in 0..50 {
            let offsets = harness.lease(64);
            assert_eq!(offsets.len(), 64);
            harness.change(&offsets, &RecordChange::Accept);
        }

        let time = (clock::now() - started) / 50;
        println!(
            "{records} unsettled, failed: {have_failed}: {bytes} B, checkpoint {checkpoint} B, \
             64 leased and accepted in {time:?}"
        );
        (bytes, checkpoint)
    };

    let records = record_count(5_000);
    for have_failed in [false, true] {
        let few = cost(records, have_failed);
        let many = cost(10 * records, have_failed);
        // Larger offsets take more bytes in a checkpoint.
        assert!(many.0 <= 10 * few.0 && many.1 <= 11 * few.1, "{few:?} {many:?}");
    }
}
