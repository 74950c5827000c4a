//! The order of deliveries: retries, priorities, filters and keys.

use super::*;

#[tokio::test(start_paused = true)]
async fn due_retries_are_delivered_in_offset_order_before_new_records() {
    let mut leader = Leader::new("", [PLAIN; 8]);
    let leases = leader.acquire(worker(1), 6);
    for n in [5, 1, 3] {
        leader.settle(worker(1), &leases[n..=n], &failure());
        leader.wait(10).await;
    }
    leader.settle(worker(1), &leases[2..=2], &Verdict::Return);
    leader.wait(1_000).await;

    let order: Vec<_> = (0..6).map(|_| leader.acquire(worker(1), 1)[0].first).collect();
    assert_eq!(order, [1, 2, 3, 5, 6, 7]);
}

#[tokio::test(start_paused = true)]
async fn backoff_doubles_with_each_failure_up_to_its_limit() {
    let mut leader = Leader::new("attempts=100 backoff=100s", [PLAIN]);
    let mut leases = leader.acquire(worker(1), 1);
    for delay_ms in [100_000, 200_000, 400_000, 600_000, 600_000] {
        leader.settle(worker(1), &leases, &failure());
        leader.wait(delay_ms - 1).await;
        assert!(leader.acquire(worker(1), 1).is_empty());
        leader.wait(1).await;
        leases = leader.acquire(worker(1), 1);
        assert_eq!(leases.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_keep_failing_leave_four_in_five_deliveries_to_new_records() {
    let mut leader = Leader::new("attempts=1000 backoff=0", vec![PLAIN; 10_000]);
    let mut healthy = 0;
    for round in 0..150 {
        let (failing, others): (Vec<_>, Vec<_>) =
            leader.acquire(worker(1), 50).into_iter().partition(|it| it.first < 200);
        healthy += if round >= 50 { others.len() } else { 0 };
        leader.settle(worker(1), &failing, &failure());
        leader.settle(worker(1), &others, &Verdict::Accept);
    }
    assert!(healthy.abs_diff(4_000) <= 50, "{healthy} of 5,000 is more than one round off");
}

#[tokio::test(start_paused = true)]
async fn highest_priority_among_the_oldest_million_records_goes_first() {
    let priority = |priority| ScannedRecord { priority, ..PLAIN };
    let mut leader = Leader::new("priorities=on backoff=0", [priority(0), PLAIN, priority(5)]);
    leader.produce(vec![PLAIN; 999_996]);
    leader.produce([priority(9)]);

    let first = leader.acquire(worker(1), 1);
    assert_eq!(offsets(&first), [999_999]);
    leader.settle(worker(1), &first, &failure());
    leader.produce([priority(7)]);
    let order: Vec<_> = (0..5).map(|_| leader.acquire(worker(1), 1)[0].first).collect();
    assert_eq!(order, [999_999, 1_000_000, 2, 1, 3]);
}

#[tokio::test(start_paused = true)]
async fn filter_of_a_worker_leaves_other_records_to_other_workers() {
    let mut leader = Leader::new("backoff=0", [PLAIN; 6]);
    let even = Worker { filter: Some(EVEN), ..worker(1) };
    let unfiltered = leader.acquire(worker(2), 2);
    assert_eq!(leader.describe(None).1.matching, None);

    let selected = leader.acquire(even, 9);
    assert_eq!(offsets(&selected), [2, 4]);
    leader.settle(even, &selected, &Verdict::Accept);
    assert_eq!(leader.describe(None).1.matching, Some(1));

    let mut watch = leader.watch(even, 1);
    assert!((&mut watch).now_or_never().is_none(), "no matching record is ready");
    leader.settle(worker(2), &unfiltered, &failure());
    assert_eq!(leader.finish(watch), Availability::Ready);
    assert_eq!(offsets(&leader.acquire(even, 9)), [0]);
    assert_eq!(offsets(&leader.acquire(worker(2), 9)), [1, 3, 5]);
}

#[tokio::test(start_paused = true)]
async fn expired_and_filtered_records_leave_the_queue_without_being_leased() {
    let dropped = |disposition| vec![ScannedRecord { disposition, ..PLAIN }; 5_000];
    let records = [dropped(Disposition::Expired), dropped(Disposition::Filtered), vec![PLAIN]].concat();
    let mut leader = Leader::new("filter=a = 1", records);
    assert_eq!(offsets(&leader.acquire(worker(1), 1)), [10_000]);
    let (state, details) = leader.describe(None);
    assert_eq!((state.expired, details.filtered, state.unsettled), (5_000, 5_000, 1));
}

#[tokio::test(start_paused = true)]
async fn ordered_queue_resumes_when_the_record_that_waits_for_a_retry_is_purged() {
    for mode in ["keyed", "exclusive"] {
        let mut leader = Leader::new(&format!("mode={mode} backoff=1h"), [keyed(1); 2]);
        let leases = leader.acquire(worker(1), 2);
        leader.settle(worker(1), &leases, &failure());
        assert!(leader.acquire(worker(1), 2).is_empty(), "the delayed first record blocks the second");
        leader.purge(0, 1);
        assert_eq!(offsets(&leader.acquire(worker(1), 2)), [1]);
    }
}

#[tokio::test(start_paused = true)]
async fn newly_keyed_queue_delays_a_retry_while_another_record_of_its_key_is_leased() {
    for (released, still_leased) in [(0, 2), (2, 0)] {
        for verdict in [failure(), Verdict::Return] {
            let mut leader = Leader::new("backoff=0", [keyed(1), keyed(2), keyed(1)]);
            let leases = leader.acquire(worker(1), 3);
            leader.configure("mode=keyed backoff=0");

            leader.settle(worker(1), &[leases[released]], &verdict);
            assert!(leader.acquire(worker(1), 9).is_empty());
            leader.settle(worker(1), &[leases[1]], &failure());
            assert_eq!(offsets(&leader.acquire(worker(1), 9)), [1], "other keys must not be blocked");
            leader.settle(worker(1), &[leases[still_leased]], &Verdict::Accept);
            assert_eq!(offsets(&leader.acquire(worker(1), 9)), [released as u64]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_workers_are_notified_one_per_record() {
    let mut leader = Leader::new("", []);
    let mut watches: Vec<_> = (0..3).map(|token| leader.watch(worker(1), token)).collect();
    leader.produce([PLAIN]);
    assert_eq!(watches.iter_mut().filter_map(|watch| watch.now_or_never()).count(), 1);
    let soon = clock::now() + Duration::from_millis(100);
    assert!(leader.deadline.unwrap() < soon, "the notified worker may never acquire the record");

    leader.acquire(worker(1), 1);
    assert!(leader.deadline.unwrap() > soon);
}

#[tokio::test(start_paused = true)]
async fn one_grant_does_not_mix_priorities() {
    let mut leader = Leader::new("priorities=on", [PLAIN, PLAIN, ScannedRecord { priority: 9, ..PLAIN }]);
    assert_eq!(offsets(&leader.acquire(worker(1), 9)), [2]);
    assert_eq!(offsets(&leader.acquire(worker(1), 9)), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn worker_whose_filter_is_one_too_many_waits_without_displacing_the_others() {
    let mut leader = Leader::new("", []);
    let filtered = |n: usize| Worker { filter: Some(n.to_string().leak()), ..worker(1) };
    (0..highwater_protocol::limits::QUEUE_WORKER_FILTERS_MAX).for_each(|n| drop(leader.acquire(filtered(n), 1)));
    leader.produce([PLAIN]);

    let surplus = Worker { filter: Some(EVEN), ..worker(2) };
    assert!(leader.acquire(surplus, 1).is_empty());
    assert!(leader.describe(None).1.pauses[0].contains("different filters"));
    leader.wait(40_000).await;
    assert_eq!(offsets(&leader.acquire(surplus, 1)), [0]);
}

#[tokio::test(start_paused = true)]
async fn failover_queue_reserves_only_records_that_the_active_worker_accepts() {
    let mut leader = Leader::new("mode=failover", [PLAIN; 3]);
    let even = Worker { filter: Some(EVEN), ..worker(1) };
    let leases = leader.acquire(even, 1);
    leader.settle(even, &leases, &Verdict::Accept);

    let leases = leader.acquire(worker(2), 1);
    assert_eq!(offsets(&leases), [1]);
    leader.settle(worker(2), &leases, &Verdict::Accept);
    assert!(leader.acquire(even, 1).is_empty(), "the second worker is the active one now");
}
