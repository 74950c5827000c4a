//! Which deliveries count as failures, and which are marked as repeats.

use super::*;

#[tokio::test(start_paused = true)]
async fn only_the_record_that_crashes_its_worker_becomes_a_dead_letter() {
    let mut leader = Leader::new("attempts=4 backoff=0", [PLAIN; 20]);
    let mut crashes = 0;
    while leader.cursor().outstanding(0, 20).next().is_some() {
        let worker = worker(crashes + 1);
        let grant = leader.grant(worker, 20);
        let leases = single_leases(&grant);
        assert!(crashes == 0 || leases.len() == 1, "suspects are delivered one at a time");
        assert!(crashes == 0 || leader.acquire(worker, 20).is_empty());

        if grant.suspect.is_some_and(|suspect| suspect.must_run_alone) {
            let confirmation = leader.begin_renew(worker, leases[0], true);
            leader.finish(confirmation);
        }
        if offsets(&leases).contains(&7) {
            crashes += 1;
            leader.disconnect(worker);
        } else {
            leader.settle(worker, &leases, &Verdict::Accept);
        }
    }

    let dead = leader.cursor().pending_forwards().map(|it| (it.first, it.end, it.failures.unwrap().attempts));
    assert_eq!(dead.collect::<Vec<_>>(), [(7, 8, 4)]);
    assert_eq!((crashes, leader.cursor().counts().accepted), (4, 19));
}

#[tokio::test(start_paused = true)]
async fn suspect_that_never_ran_alone_is_not_charged_however_often_its_worker_is_lost() {
    let mut leader = Leader::new("attempts=1", [PLAIN]);
    for id in 1..=5 {
        assert_eq!(leader.acquire(worker(id), 1)[0].attempt, u32::try_from(id).unwrap());
        leader.disconnect(worker(id));
    }
    let (state, details) = leader.describe(Some(0));
    assert_eq!((state.dying, state.failed, details.suspects, details.record.unwrap().deliveries), (0, 0, 1, 5));
}

#[tokio::test(start_paused = true)]
async fn record_of_a_serial_worker_runs_alone_after_the_first_loss() {
    let mut leader = Leader::new("", [PLAIN; 2]);
    leader.acquire(Worker { is_serial: true, ..worker(1) }, 1);
    leader.disconnect(worker(1));
    let grant = leader.grant(worker(2), 2);
    assert_eq!((offsets(&single_leases(&grant)), grant.suspect.unwrap().must_run_alone), (vec![0], true));
}

#[tokio::test(start_paused = true)]
async fn interrupted_delivery_raises_the_attempt_but_not_the_failures_and_a_return_raises_neither() {
    let mut leader = Leader::new("attempts=1", [PLAIN]);
    for (verdict, attempt) in [(Verdict::Return, 1), (Verdict::Interrupt { delay_ms: 0 }, 1), (Verdict::Return, 2)] {
        let leases = leader.acquire(worker(1), 1);
        assert_eq!(leases[0].attempt, attempt);
        leader.settle(worker(1), &leases, &verdict);
    }
    assert_eq!(leader.grant(worker(1), 1).uncharged, [(0, 1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn grant_that_died_with_its_leader_is_not_charged_and_can_be_abandoned() {
    for is_abandoned in [false, true] {
        let mut leader = Leader::new("mode=keyed attempts=1", [keyed(1), keyed(1)]);
        leader.acquire(worker(1), 1);
        leader.crash();
        assert!(leader.acquire(worker(2), 1).is_empty());

        if is_abandoned {
            let response = leader.call(|slot| QueueRequest::Abandon(vec![1], slot));
            leader.finish(response);
        } else {
            leader.wait(30_000).await;
        }
        let lease = leader.acquire(worker(2), 1)[0];
        assert_eq!((lease.first, lease.attempt), (0, if is_abandoned { 1 } else { 2 }));
    }
}

#[tokio::test(start_paused = true)]
async fn planned_change_of_leader_keeps_running_jobs_and_marks_no_other_record() {
    let mut leader = Leader::new("", [PLAIN; 8]);
    let logged = leader.acquire(worker(1), 2);
    let unlogged = leader.acquire(worker(1), 2);
    assert_eq!(leader.cursor().state(2), None);

    leader.hand_over();
    let others = leader.acquire(worker(2), 8);
    assert_eq!(offsets(&others), [4, 5, 6, 7]);
    assert!(others.iter().all(|lease| lease.attempt == 1));
    leader.settle(worker(3), &[logged, unlogged].concat(), &Verdict::Accept);
}

#[tokio::test(start_paused = true)]
async fn crash_of_the_leader_keeps_old_jobs_and_marks_only_records_near_the_last_delivery() {
    let mut leader = Leader::new("", [PLAIN; 100]);
    leader.acquire(worker(1), 1);
    leader.acquire(worker(1), 1);
    leader.wait(500).await;
    assert_eq!(offsets(&leader.acquire(worker(1), 1)), [2]);

    leader.crash();
    let leases = leader.acquire(worker(2), 100);
    let repeats: Vec<_> = leases.iter().filter(|lease| lease.attempt > 1).map(|lease| lease.first).collect();
    assert_eq!((leases[0].first, repeats), (2, vec![2]));
}

#[tokio::test(start_paused = true)]
async fn short_jobs_in_a_closed_loop_wait_for_no_write_before_they_are_delivered() {
    let mut leader = Leader::new("", [PLAIN; 100]);
    for round in 0..25 {
        let mut response = leader.begin_acquire(worker(1), 4, 0);
        assert_eq!(leader.in_flight.is_empty(), round > 0);
        leader.commit();
        let grant = (&mut response).now_or_never().unwrap().unwrap();
        leader.settle(worker(1), &grant.leases, &Verdict::Accept);
    }
}

#[tokio::test(start_paused = true)]
async fn durable_lease_outlives_its_connection_and_its_leader_for_the_requested_time() {
    let mut leader = Leader::new("", [PLAIN; 2]);
    let leases = leader.acquire(Worker { is_durable: true, lease_ms: 120_000, ..worker(1) }, 2);
    leader.disconnect(worker(1));
    leader.crash();
    leader.wait(119_000).await;
    assert!(leader.acquire(worker(2), 2).is_empty());
    assert_eq!(leader.describe(None).1.workers[0].name, "worker 1");

    leader.settle(worker(3), &leases[..1], &Verdict::Accept);
    leader.wait(1_000).await;
    assert_eq!(offsets(&leader.acquire(worker(2), 2)), [1]);
}

#[tokio::test(start_paused = true)]
async fn leader_enforces_the_time_limit_for_a_worker_of_an_older_release() {
    let mut leader = Leader::new("timeout=20s", [PLAIN]);
    // Such a worker sends no request id.
    let lease = leader.acquire(worker(0), 1)[0];
    leader.wait(20_000).await;
    assert_eq!(leader.renew(worker(0), lease), SettleResult::Applied);
    leader.wait(5_000).await;
    assert_eq!(leader.renew(worker(0), lease), SettleResult::LeaseLost);

    let record = leader.describe(Some(0)).0.record.unwrap();
    assert_eq!((record.attempts, record.reason.as_str()), (1, "the job exceeded the queue's time limit"));
}

#[tokio::test(start_paused = true)]
async fn queue_writes_only_what_older_replicas_read_until_it_is_upgraded() {
    let mut leader = Leader::before_upgrade("backoff=0", [PLAIN; 3]);
    let leases = leader.acquire(worker(1), 3);
    leader.wait(500).await;
    leader.settle(worker(1), &leases[..1], &Verdict::Interrupt { delay_ms: 0 });
    leader.disconnect(worker(1));

    assert_eq!(leader.machine.checkpoint()[0], 2);
    assert_eq!(leader.cursor().reservation(), Default::default());
    let failures =
        [0, 1].map(|offset| leader.cursor().state(offset).and_then(|it| it.failures()).map(|it| it.attempts));
    assert_eq!(failures, [None, Some(1)]);
}

#[tokio::test(start_paused = true)]
async fn outage_or_stall_of_the_leader_makes_no_record_a_suspect() {
    for has_quorum in [false, true] {
        let mut leader = Leader::new("mode=keyed lease=3s", [keyed(1), keyed(2)]);
        let leases = leader.acquire(worker(1), 2);
        leader.status.ready = has_quorum;
        leader.turn(None, None);
        tokio::time::advance(Duration::from_secs(5)).await;
        leader.status.ready = true;
        leader.turn(None, None);

        leader.wait(2_000).await;
        leader.settle(worker(1), &leases[..1], &Verdict::Accept);
        leader.wait(2_000).await;
        let grant = leader.grant(worker(2), 2);
        assert_eq!((grant.uncharged, grant.suspect), (vec![(1, 2, 1)], None));
    }
}
