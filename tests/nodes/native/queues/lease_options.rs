//! Tests of a worker's own settings: its name, time limits, lease lengths, and leases that outlive a connection.

use super::*;
use highwater_client::{DetachedJob, QueueQuery};
use tokio::time::sleep;

#[test]
fn handler_that_exceeds_the_shorter_time_limit_is_cancelled_and_fails_its_attempt() {
    for (queue, worker_secs) in [("timeout=2s", None), ("", Some(2)), ("timeout=2s", Some(60)), ("timeout=1m", Some(2))]
    {
        TestCluster::builder().nodes(1).seed(80).run(async |cluster| {
            let client = setup(&cluster, 1, &format!("mode=exclusive attempts=2 backoff=0 {queue}"), 2).await;
            let mut worker = client.worker(workers_group());
            if let Some(secs) = worker_secs {
                worker = worker.timeout(Duration::from_secs(secs));
            }
            let worker = worker.run(|record| async move {
                sleep(Duration::from_millis(if record_number(&record) == 0 { 3_600_000 } else { 1_900 })).await;
                Ok(())
            });

            tokio::select! {
                result = worker => panic!("{result:?}"),
                state = wait_for_state(&client, |state| state.unsettled == 0) => {
                    assert_eq!((state.accepted, state.dead), (1, 1));
                }
            }
            let headers = dead_letter_headers(&dead_letters(&client).await[0], &["attempts", "reason"]);
            assert_eq!(headers, ["2", "the job exceeded its time limit of 2s"]);
        });
    }
}

#[test]
fn job_that_is_kept_beyond_its_time_limit_loses_its_lease() {
    TestCluster::builder().nodes(1).seed(81).run(async |cluster| {
        let client = setup(&cluster, 1, "timeout=3s lease=2s backoff=0", 1).await;
        let mut hung = next_job(&mut start_worker(&client, 1).await).await;
        assert_eq!(hung.time_limit(), Some(Duration::from_secs(3)));
        assert!(timeout(Duration::from_secs(3), hung.lost()).await.is_err());
        timeout(Duration::from_secs(6), hung.lost()).await.expect("the lease should be given up");

        let job = next_job(&mut start_worker(&cluster.client().await, 1).await).await;
        assert!(job.record.redelivered);
    });
}

#[test]
fn time_limit_starts_when_the_job_is_handed_out() {
    TestCluster::builder().nodes(1).seed(82).run(async |cluster| {
        let client = setup(&cluster, 1, "timeout=2s lease=2s attempts=1", 1).await;
        let mut jobs = start_worker(&client, 1).await;
        sleep(Duration::from_secs(12)).await;

        let job = next_job(&mut jobs).await;
        assert_eq!(job.record.attempt, 1);
        job.done().await.unwrap();
    });
}

#[test]
fn worker_with_a_lease_or_timeout_out_of_range_fails_to_start() {
    TestCluster::builder().nodes(1).seed(83).run(async |cluster| {
        let client = setup(&cluster, 1, "", 0).await;
        let worker = || client.worker(workers_group());
        for (worker, expected) in [
            (worker().lease(Duration::from_millis(999)), "invalid lease duration 999ms: expected between 1 s and 12 h"),
            (worker().lease(Duration::MAX), "expected between 1 s and 12 h"),
            (worker().timeout(Duration::ZERO), "invalid job timeout"),
        ] {
            let error = worker.jobs().await.unwrap_err();
            assert!(error.to_string().contains(expected) && error.code() == Some(Code::BadSetting), "{error}");
        }

        produce(&client, 0..1).await;
        let mut jobs = worker().lease(Duration::from_secs(12 * 3_600)).timeout(Duration::MAX).jobs().await.unwrap();
        next_job(&mut jobs).await.done().await.unwrap();
    });
}

#[test]
fn record_stays_with_a_silent_worker_for_the_lease_that_it_asked_for() {
    for (queue, lease_secs) in [("lease=10m", 3), ("lease=1s", 20)] {
        in_both_modes(&format!("backoff=0 {queue}"), 1, async |cluster, client| {
            let silent = cluster.client().await;
            let lease = Duration::from_secs(lease_secs);
            let worker = silent.worker(workers_group()).lease(lease).keep_leases_on_disconnect();
            let job = next_job(&mut worker.jobs().await.unwrap()).await;
            silent.close();
            drop(job);

            let closed_ms = cluster.now_ms();
            next_job(&mut start_worker(client, 1).await).await.done().await.unwrap();
            let waited_ms = cluster.now_ms() - closed_ms;
            assert!(waited_ms.abs_diff(lease_secs * 1_000) < 1_000, "{queue}: {waited_ms} ms");
        });
    }
}

#[test]
fn workers_own_lease_length_applies_to_renewals_at_a_new_leader() {
    in_both_modes("lease=1s", 1, async |cluster, client| {
        let worker = client.worker(workers_group()).lease(Duration::from_secs(15));
        let mut job = next_job(&mut worker.jobs().await.unwrap()).await;
        sleep(Duration::from_secs(1)).await;

        replace_leader(cluster).await;
        assert!(timeout(Duration::from_secs(12), job.lost()).await.is_err(), "the lease should be renewed");
        job.done().await.unwrap();
    });
}

#[test]
fn durable_lease_survives_a_reconnect_and_an_ordinary_one_does_not() {
    TestCluster::builder().nodes(1).seed(84).run(async |cluster| {
        let client = setup(&cluster, 1, "lease=10m backoff=0", 2).await;
        let worker = client.worker(workers_group()).keep_leases_on_disconnect();
        let durable = next_job(&mut worker.jobs().await.unwrap()).await;
        let mut ordinary = next_job(&mut start_worker(&client, 1).await).await;

        cluster.isolate_clients(Duration::from_secs(1));
        timeout(Duration::from_secs(5), ordinary.lost()).await.expect("the worker should renew after reconnecting");
        let redelivered = drain_jobs(&mut start_worker(&client, 2).await).await;
        assert_eq!(record_numbers(&redelivered), [1]);
        durable.done().await.unwrap();
    });
}

#[test]
fn detached_job_is_settled_by_another_client_after_a_leader_crash() {
    in_both_modes("lease=1m attempts=1", 2, async |cluster, client| {
        let first = cluster.client().await;
        let mut jobs = first.worker(workers_group()).keep_leases_on_disconnect().jobs().await.unwrap();
        let detached = [next_job(&mut jobs).await.detach(), next_job(&mut jobs).await.detach()];
        let [done, failed]: [DetachedJob; 2] =
            serde_json::from_str(&serde_json::to_string(&detached).unwrap()).unwrap();
        jobs.close().await;
        first.close();

        replace_leader(cluster).await;
        assert!(drain_jobs(&mut start_worker(client, 2).await).await.is_empty());
        client.settle_job(&done, Ok(())).await.unwrap();
        client.settle_job(&failed, Err(Failure::again("failed"))).await.unwrap();
        assert!(matches!(client.settle_job(&done, Ok(())).await, Err(WorkError::Lost { offset: 0, .. })));
        wait_for_state(client, |state| (state.accepted, state.dead) == (1, 1)).await;
    });
}

#[test]
fn job_of_an_ordered_queue_is_told_to_stop_well_before_the_next_job_of_its_key_starts() {
    TestCluster::builder().nodes(1).seed(85).run(async |cluster| {
        let client = setup(&cluster, 1, "mode=keyed lease=5s backoff=0", 1).await;
        let cut_off = cluster.client().await;
        let mut job = next_job(&mut start_worker(&cut_off, 1).await).await;
        let mut jobs = start_worker(&client, 1).await;
        cut_off.close();

        job.lost().await;
        let lost_ms = cluster.now_ms();
        let _next = next_job(&mut jobs).await;
        assert!(cluster.now_ms() - lost_ms >= 1_000, "{} ms", cluster.now_ms() - lost_ms);
    });
}

#[test]
fn queue_reports_the_names_of_the_workers_that_hold_records() {
    TestCluster::builder().nodes(1).seed(86).run(async |cluster| {
        let client = setup(&cluster, 1, "", 2).await;
        let _named = next_job(&mut client.worker(workers_group()).name("resizer").jobs().await.unwrap()).await;
        let _unnamed = next_job(&mut start_worker(&cluster.client().await, 1).await).await;

        let states = client.admin().inspect_queue(&workers_group(), &[jobs_topic()], QueueQuery::default()).await;
        let names: Vec<_> = states.unwrap().remove(0).1.workers.into_iter().map(|worker| worker.name).collect();
        assert!(names.len() == 2 && names[0] == "resizer" && names[1].starts_with("worker-"), "{names:?}");
    });
}
