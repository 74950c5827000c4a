//! Memory and work with large backlogs.

use super::*;
use highwater_protocol::limits;

/// Fails the records at even offsets of `leases`, each with a reason of its own, and accepts the others.
fn fail_every_other(leader: &mut Leader, leases: Vec<Lease>) {
    let verdict = |lease: &Lease| match lease.first % 2 {
        0 => Verdict::Release { delay_ms: None, reason: format!("order {} is unknown", lease.first) },
        _ => Verdict::Accept,
    };
    let verdicts = leases.into_iter().map(|lease| (lease, verdict(&lease))).collect();
    let response = leader.call(|slot| QueueRequest::Settle { owner: 1, verdicts, transaction: None, slot });
    leader.finish(response);
}

#[tokio::test(start_paused = true)]
async fn retries_beyond_the_exact_ones_cost_a_few_bytes_each_and_all_return_on_time() {
    const COMPACT: u64 = 5_000;
    let retries = limits::QUEUE_EXACT_RETRIES_MAX as u64 + COMPACT;
    let mut leader = Leader::new("backoff=1h", (0..=2 * retries).map(|_| PLAIN));
    let mut sizes = Vec::new();
    for round in 1..=retries / 500 {
        let leases = leader.acquire(worker(1), 1_000);
        fail_every_other(&mut leader, leases);
        if [retries - COMPACT, retries].contains(&(500 * round)) {
            sizes.push([leader.heap_bytes() as u64, leader.machine.checkpoint().len() as u64]);
        }
    }
    assert!((0..2).all(|n| sizes[1][n] - sizes[0][n] < 16 * COMPACT), "{sizes:?}");

    leader.hand_over();
    leader.wait(3_599_000).await;
    let healthy = (0..10).flat_map(|_| leader.acquire(worker(1), 9)).collect::<Vec<_>>();
    assert_eq!(offsets(&healthy), [2 * retries]);
    leader.settle(worker(1), &healthy, &Verdict::Accept);
    let (state, details) = leader.describe(Some(2 * retries - 2));
    assert_eq!((state.failed, details.delayed, details.ready), (retries, retries, 0));
    assert!(state.record.unwrap().reason.starts_with("one of many failures at the same time, such as: order"));

    leader.wait(1_000 + 3_600_000 / 8).await;
    let mut redelivered = Vec::new();
    for _ in 0..retries / 1_000 {
        let leases = leader.acquire(worker(1), 1_000);
        leader.settle(worker(1), &leases, &Verdict::Accept);
        redelivered.extend(leases);
    }
    assert!(redelivered.iter().map(|it| (it.first, it.attempt)).eq((0..retries).map(|n| (2 * n, 2))));
    assert_eq!(leader.cursor().heap_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn new_leader_scans_no_settled_records_behind_an_old_one() {
    let mut leader = Leader::new("mode=keyed backoff=1h", (0..100_000).map(keyed));
    let old = leader.acquire(worker(1), 1);
    leader.settle(worker(1), &old, &failure());
    leader.purge(1, 99_999);

    leader.crash();
    leader.scanned_records = 0;
    assert_eq!(offsets(&leader.acquire(worker(1), 1)), [99_999]);
    assert_eq!(leader.scanned_records, 1_001);
}

#[tokio::test(start_paused = true)]
async fn record_behind_a_failing_one_of_its_key_costs_at_most_16_bytes() {
    const PARKED: u64 = 50_000;
    let mut leader = Leader::new("mode=keyed backoff=1h", (0..=PARKED).map(|_| keyed(1)));
    let head = leader.acquire(worker(1), 1);
    leader.settle(worker(1), &head, &failure());
    assert!(leader.acquire(worker(1), 1).is_empty());
    assert!(leader.heap_bytes() as u64 <= 16 * PARKED);

    let blocked = leader.describe(None).0.blocked.unwrap();
    assert_eq!((blocked.keys, blocked.records, blocked.worst), (1, PARKED, 0));
    leader.configure("backoff=1h");
    assert_eq!(offsets(&leader.acquire(worker(1), 3)), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn healthy_records_are_delivered_while_many_dead_letters_wait_to_be_forwarded() {
    let mut leader = Leader::new("attempts=1", vec![PLAIN; 6_001]);
    let leases = leader.acquire(worker(1), 6_000);
    fail_every_other(&mut leader, leases);
    assert_eq!(offsets(&leader.acquire(worker(1), 1)), [6_000]);

    leader.send(QueueRequest::ForwardingError(Some("the disk is full".into())));
    let (state, details) = leader.describe(None);
    assert_eq!((state.dying, details.pauses), (3_000, vec!["the disk is full".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn time_to_live_expires_a_fragmented_backlog_in_several_entries() {
    let mut leader = Leader::new("", vec![PLAIN; 10_000]);
    let purge = |n: u64| RangeUpdate { first: 2 * n + 1, end: 2 * n + 2, change: RecordChange::Purge };
    leader.apply(&UpdateRecords { queue: QUEUE, updates: (0..5_000).map(purge).collect() }.command());

    leader.send(QueueRequest::Expire([(0, u64::MAX, Disposition::Expired)].into()));
    assert_eq!(leader.in_flight.len(), 1);
    leader.resolve_next(true);
    assert!((1..5_000).contains(&leader.cursor().counts().expired));
    leader.commit();
    assert_eq!(leader.cursor().counts().expired, 5_000);
}

#[tokio::test(start_paused = true)]
async fn pending_dead_letters_get_short_reasons_beyond_30_000_and_pause_the_queue_at_200_000() {
    let mut leader = Leader::new("", vec![PLAIN; 200_010]);
    // Adjacent records count as one only if they fail together, so each gets a reason of its own.
    let reject = |leader: &mut Leader, offsets: std::ops::Range<u64>| {
        let update = |n| RangeUpdate {
            first: n,
            end: n + 1,
            change: RecordChange::Reject { reason: format!("{n:<100}").into() },
        };
        leader.apply(&UpdateRecords { queue: QUEUE, updates: offsets.map(update).collect() }.command());
    };
    reject(&mut leader, 10..30_010);
    reject(&mut leader, 30_010..200_009);
    assert_eq!([30_009, 30_010].map(|offset| leader.describe(Some(offset)).0.record.unwrap().reason.len()), [100, 80]);
    assert_eq!(offsets(&leader.acquire(worker(1), 1)), [0]);

    reject(&mut leader, 200_009..200_010);
    assert_eq!(leader.acquire(worker(2), 1), []);
    leader.purge(10, 11);
    assert_eq!(offsets(&leader.acquire(worker(2), 1)), [1]);
}
