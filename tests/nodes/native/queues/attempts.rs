//! Tests of which deliveries count as attempts: those of lost workers, lost responses, leader moves and interruptions
//! must not.

use super::*;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::types::NodeId;
use tokio::time::sleep;

/// Runs one worker after another until the queue is empty, and returns how many have crashed. A worker crashes while it
/// processes a poisonous record, before any job that started with that one has ended.
async fn work_with_crashes(cluster: &TestCluster, observer: &Client, concurrency: usize, poison: &[u32]) -> u32 {
    let mut crashes = 0;
    let work = async {
        loop {
            let client = cluster.client().await;
            let mut jobs = start_worker(&client, concurrency).await;
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some(is_crash) = running.next() => if is_crash { break },
                    job = jobs.next() => running.push(async {
                        let job: Job = job.unwrap().unwrap();
                        let is_poison = poison.contains(&record_number(&job.record));
                        sleep(Duration::from_millis(if is_poison { 20 } else { 50 })).await;
                        if is_poison {
                            client.close();
                        } else {
                            let _ = job.done().await;
                        }
                        is_poison
                    }),
                }
            }
            crashes += 1;
        }
    };

    let drained = async {
        while total(observer, |state| state.unsettled).await > 0 {
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        biased;
        drained = timeout(4 * TIMEOUT, drained) => drained.expect("the queue should be drained"),
        () = work => {}
    }
    crashes
}

fn assert_only_poison_dies(partitions: u32, queue: &str, concurrency: usize, poison: &[u32]) {
    TestCluster::builder().nodes(if partitions > 2 { 3 } else { 1 }).seed(70).run(async |cluster| {
        let client = setup(&cluster, partitions, &format!("backoff=10ms lease=1s {queue}"), 20).await;
        let crashes = work_with_crashes(&cluster, &client, concurrency, poison).await;

        let mut dead: Vec<_> = dead_letters(&client).await.iter().map(record_number).collect();
        dead.sort_unstable();
        assert_eq!(dead, poison, "after {crashes} crashes");
        assert!(crashes as usize <= 6 * poison.len(), "{crashes} crashes");
    });
}

#[test]
fn record_that_crashes_its_worker_is_dead_lettered_without_its_neighbours() {
    assert_only_poison_dies(1, "attempts=5", 20, &[7]);
    assert_only_poison_dies(1, "attempts=1", 20, &[0]);
}

#[test]
fn record_that_crashes_its_worker_spares_the_records_of_other_partitions() {
    assert_only_poison_dies(4, "attempts=1", 20, &[7]);
}

#[test]
fn several_records_that_crash_their_workers_spare_all_others() {
    assert_only_poison_dies(3, "attempts=2", 8, &[2, 3, 11]);
}

#[test]
fn record_that_crashes_its_worker_spares_other_keys() {
    assert_only_poison_dies(2, "mode=keyed attempts=1", 20, &[8]);
}

#[test]
fn record_that_crashes_a_serial_worker_is_dead_lettered() {
    assert_only_poison_dies(1, "attempts=3", 1, &[4]);
}

/// Lets workers take the queue's only record and crash.
async fn lose_workers(cluster: &TestCluster, count: u32) {
    for _ in 0..count {
        let client = cluster.client().await;
        let mut jobs = start_worker(&client, 2).await;
        let job = next_job(&mut jobs).await;
        client.close();
        drop(job);
    }
}

#[test]
fn record_of_two_lost_workers_runs_after_all_other_jobs_and_before_any_new_one() {
    TestCluster::builder().nodes(1).seed(71).run(async |cluster| {
        let client = setup(&cluster, 1, "backoff=0", 1).await;
        lose_workers(&cluster, 1).await;
        let second = cluster.client().await;
        let suspect = next_job(&mut start_worker(&second, 2).await).await;
        produce(&client, 1..2).await;
        let mut jobs = start_worker(&client, 5).await;
        let neighbour = next_job(&mut jobs).await;

        second.close();
        drop(suspect);
        sleep(Duration::from_secs(1)).await;
        produce(&client, 2..3).await;
        assert!(drain_jobs(&mut jobs).await.is_empty(), "the worker should wait for its running job");

        neighbour.done().await.unwrap();
        let mut alone = drain_jobs(&mut jobs).await;
        assert_eq!(record_numbers(&alone), [0]);
        assert_eq!((alone[0].record.attempt, alone[0].failures()), (3, 0));
        alone.remove(0).done().await.unwrap();
        assert_eq!(record_numbers(&drain_jobs(&mut jobs).await), [2]);
    });
}

#[test]
fn application_that_keeps_its_jobs_still_receives_a_record_that_should_run_alone() {
    TestCluster::builder().nodes(1).seed(72).run(async |cluster| {
        let client = setup(&cluster, 1, "backoff=0", 1).await;
        lose_workers(&cluster, 2).await;

        let mut jobs = start_worker(&client, 2).await;
        let alone = next_job(&mut jobs).await;
        produce(&client, 1..2).await;
        let other = timeout(2 * TIMEOUT, jobs.next()).await.expect("acquiring should resume").unwrap().unwrap();
        Job::done_all([alone, other]).await.unwrap();
    });
}

#[test]
fn long_job_is_charged_for_a_lost_worker_unless_another_job_has_joined_it() {
    for (is_joined, failures) in [(false, 3), (true, 0)] {
        TestCluster::builder().nodes(1).seed(77).run(async |cluster| {
            let client = setup(&cluster, 1, "backoff=0", 1).await;
            lose_workers(&cluster, 2).await;
            let crashing = cluster.client().await;
            let mut jobs = start_worker(&crashing, 2).await;
            let mut held = vec![next_job(&mut jobs).await];

            sleep(Duration::from_secs(35)).await;
            if is_joined {
                produce(&client, 1..2).await;
            }
            held.extend(drain_jobs(&mut jobs).await);
            assert_eq!(held.len(), 1 + usize::from(is_joined));
            crashing.close();

            let mut jobs = start_worker(&client, 1).await;
            let mut job = next_job(&mut jobs).await;
            if job.record.offset == 1 {
                job.done().await.unwrap();
                job = next_job(&mut jobs).await;
            }
            assert_eq!(job.failures(), failures);
        });
    }
}

#[test]
fn grant_whose_response_died_with_the_leader_costs_neither_an_attempt_nor_a_whole_lease() {
    TestCluster::builder().seed(73).run(async |cluster| {
        let client = setup(&cluster, 1, "mode=keyed attempts=1 lease=10m", 2).await;
        let leader = cluster.leader(&jobs_topic(), 0).await;
        let mut jobs = start_worker(&client, 1).await;
        next_job(&mut jobs).await.done().await.unwrap();
        cluster.delay_frames_to_clients(leader, TIMEOUT);
        wait_for_state(&cluster.client().await, |state| state.leased == 1).await;
        cluster.kill(leader);

        let job = next_job(&mut jobs).await;
        assert_eq!((record_number(&job.record), job.failures()), (1, 0));
        job.done().await.unwrap();
        assert_eq!(queue_state(&client).await.accepted, 2);
    });
}

#[test]
fn grant_whose_response_was_lost_is_abandoned_even_if_the_worker_has_stopped() {
    TestCluster::builder().nodes(1).seed(74).run(async |cluster| {
        let client = setup(&cluster, 1, "mode=keyed attempts=1 lease=10m", 2).await;
        let mut jobs = start_worker(&client, 1).await;
        next_job(&mut jobs).await.done().await.unwrap();
        cluster.delay_frames_to_clients(NodeId(1), TIMEOUT);
        sleep(Duration::from_millis(200)).await;

        let closed = jobs.close();
        cluster.isolate_clients(Duration::from_millis(500));
        closed.await;
        assert_eq!(accept_jobs(&cluster.client().await, 1).await, [1]);
    });
}

/// Stops a node cleanly, and starts it again.
async fn restart(cluster: &TestCluster, node: NodeId) {
    cluster.node(node).unwrap().shutdown().await.unwrap();
    cluster.kill(node);
    sleep(Duration::from_secs(1)).await;
    cluster.start(node).await;
}

/// Asserts that jobs which started just before `disturb` are neither cancelled nor given to a second, idle worker.
fn assert_jobs_survive(nodes: u16, disturb: impl AsyncFn(&TestCluster, &Client, NodeId)) {
    for mode in ["any", "keyed"] {
        TestCluster::builder().nodes(nodes).seed(75).run(async |cluster| {
            let client = setup(&cluster, 1, &format!("mode={mode} lease=10m"), 7).await;
            let leader = cluster.leader(&jobs_topic(), 0).await;
            let (busy, idle) = (cluster.client().await, cluster.client().await);
            let mut busy = start_worker(&busy, 7).await;
            let mut running = busy.batch(7).await.unwrap().unwrap();
            assert_eq!(running.len(), 7);
            let mut idle = start_worker(&idle, 7).await;

            disturb(&cluster, &client, leader).await;
            let repeat = timeout(Duration::from_secs(18), idle.next()).await;
            assert!(repeat.is_err(), "mode {mode}: {repeat:?}");
            for job in &mut running {
                assert!(timeout(Duration::ZERO, job.lost()).await.is_err(), "mode {mode}: lost {job:?}");
            }
            Job::done_all(running).await.unwrap();
        });
    }
}

#[test]
fn planned_leader_move_repeats_and_cancels_no_running_job() {
    assert_jobs_survive(3, async |_, client, leader| {
        client.admin().transfer_leader(&jobs_topic(), 0, NodeId(leader.0 % 3 + 1)).await.unwrap();
    });
}

#[test]
fn clean_restart_of_the_leader_repeats_and_cancels_no_running_job() {
    assert_jobs_survive(3, async |cluster, _, leader| restart(cluster, leader).await);
}

#[test]
fn clean_restart_of_a_single_node_repeats_and_cancels_no_running_job() {
    assert_jobs_survive(1, async |cluster, _, leader| restart(cluster, leader).await);
}

#[test]
fn leader_crash_repeats_no_job_that_has_been_running_for_a_second() {
    assert_jobs_survive(3, async |cluster, _, leader| {
        sleep(Duration::from_secs(1)).await;
        cluster.kill(leader);
    });
}

#[test]
fn every_repeat_after_a_leader_crash_is_marked_as_redelivered_and_is_not_charged() {
    for running_ms in [0, 1_000] {
        TestCluster::builder().seed(76).run(async |cluster| {
            let client = setup(&cluster, 1, "attempts=1 lease=3s backoff=0", 8).await;
            let leader = cluster.leader(&jobs_topic(), 0).await;
            let first = cluster.client().await;
            let running = start_worker(&first, 8).await.batch(8).await.unwrap().unwrap();
            assert_eq!(running.len(), 8);
            sleep(Duration::from_millis(running_ms)).await;
            cluster.kill(leader);
            first.close();

            let mut jobs = start_worker(&client, 8).await;
            for _ in 0..8 {
                let job = next_job(&mut jobs).await;
                assert!(job.record.redelivered && job.failures() == 0, "after {running_ms} ms: {job:?}");
                job.done().await.unwrap();
            }
        });
    }
}

#[test]
fn interrupted_job_is_redelivered_without_using_up_an_attempt() {
    in_both_modes("attempts=2 backoff=0", 1, async |cluster, client| {
        let mut jobs = start_worker(client, 1).await;
        let counts = |job: &Job| (job.record.attempt, job.record.redelivered, job.failures());
        next_job(&mut jobs).await.give_back().await.unwrap();

        let job = next_job(&mut jobs).await;
        assert_eq!(counts(&job), (1, false, 0));
        job.interrupt().await.unwrap();

        let job = next_job(&mut jobs).await;
        assert_eq!(counts(&job), (2, true, 0));
        job.fail("failed").await.unwrap();

        let job = next_job(&mut jobs).await;
        assert_eq!(counts(&job), (3, true, 1));
        let interrupted_ms = cluster.now_ms();
        job.fail(Failure::interrupted().after(Duration::from_secs(8))).await.unwrap();

        replace_leader(cluster).await;
        let job = next_job(&mut jobs).await;
        assert_eq!(counts(&job), (4, true, 1));
        assert!(cluster.now_ms() - interrupted_ms >= 8_000);
        job.fail("failed again").await.unwrap();
        wait_for_state(client, |state| state.dead == 1).await;
    });
}

#[test]
fn failed_records_are_redelivered_in_offset_order() {
    in_both_modes("backoff=1s", 7, async |_, client| {
        let mut jobs = start_worker(client, 7).await;
        let held = drain_jobs(&mut jobs).await;
        let closed = jobs.close();
        for job in held.into_iter().rev() {
            job.fail("failed").await.unwrap();
        }
        closed.await;
        sleep(Duration::from_secs(2)).await;

        assert_eq!(process_in_turn(&mut start_worker(client, 1).await).await, [0, 1, 2, 3, 4, 5, 6]);
    });
}

#[test]
fn transfer_to_the_current_leader_does_not_pause_deliveries() {
    TestCluster::builder().nodes(3).seed(76).run(async |cluster| {
        let client = setup(&cluster, 1, "", 1).await;
        let leader = cluster.leader(&jobs_topic(), 0).await;
        client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();

        client.admin().transfer_leader(&jobs_topic(), 0, leader).await.unwrap();
        assert_eq!(timeout(Duration::from_secs(1), accept_jobs(&client, 1)).await.unwrap(), [0]);
    });
}
