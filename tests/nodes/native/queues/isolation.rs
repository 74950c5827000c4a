//! Tests that what happens to one queue, partition or record does not happen to another.

use super::{TestCluster, drain_jobs};
use crate::native::two_topics::*;
use highwater_client::{Client, Failure, Job, Jobs, WorkError};
use highwater_protocol::{
    api::Code,
    types::{GroupName, Position},
};

const TWO_QUEUES: &[(&str, &str)] = &[("queue.billing", ""), ("queue.audit", "")];

/// Starts a worker, and returns it with all ready jobs, in the order of topic, partition and offset.
async fn take_all(client: &Client, queue: GroupName) -> (Jobs, Vec<Job>) {
    let mut worker = client.worker(queue).concurrency(20).jobs().await.unwrap();
    let mut jobs = drain_jobs(&mut worker).await;
    jobs.sort_by_key(|job| (job.record.topic.clone(), job.record.partition, job.record.offset));
    (worker, jobs)
}

/// Returns the queue's unsettled, accepted, dead-lettered and purged records in each of the four partitions.
async fn counts(client: &Client, queue: &GroupName) -> Vec<[u64; 4]> {
    let states = client.admin().describe_queue(queue, &[ORDERS, REFUNDS], None).await.unwrap();
    states.iter().map(|it| [it.state.unsettled, it.state.accepted, it.state.dead, it.state.purged]).collect()
}

#[test]
fn outcomes_and_purges_affect_only_their_own_queue_and_partition() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, TWO_QUEUES).await;
        assert_eq!(client.admin().purge_queue(&BILLING, &REFUNDS, 1, vec![(0, 1), (3, 9)]).await.unwrap(), 3);

        let (_worker, mut jobs) = take_all(&client, BILLING).await;
        let last_offsets: Vec<_> = jobs[9..].iter().map(|job| job.record.offset).collect();
        assert_eq!(last_offsets, [1, 2]);
        jobs.remove(5).fail(Failure::dead("invalid")).await.unwrap();
        Job::done_all(jobs.drain(1..4)).await.unwrap();
        sleep_secs(3).await;

        assert_eq!(counts(&client, &BILLING).await, [[1, 1, 0, 0], [1, 2, 0, 0], [3, 0, 1, 0], [2, 0, 0, 3]]);
        assert_eq!(counts(&client, &AUDIT).await, [2, 3, 4, 5].map(|records| [records, 0, 0, 0]));
        let (_other, jobs) = take_all(&client, AUDIT).await;
        assert!(jobs.len() == 14 && jobs.iter().all(|job| (job.record.attempt, job.record.redelivered) == (1, false)));
        assert_eq!(offsets(&client, Position::Earliest).await, [0; 4], "consumers still read all records");
    });
}

#[test]
fn acknowledging_a_purged_job_fails_and_purging_an_acknowledged_one_removes_nothing() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, TWO_QUEUES).await;
        let (_worker, mut jobs) = take_all(&client, BILLING).await;
        jobs.remove(0).done().await.unwrap();
        assert_eq!(client.admin().purge_queue(&BILLING, &ORDERS, 0, vec![(0, 2)]).await.unwrap(), 1);
        assert_eq!(jobs.remove(0).done().await, Err(WorkError::Lost { topic: ORDERS, partition: 0, offset: 1 }));
        assert_eq!(counts(&client, &BILLING).await[0], [0, 1, 0, 1]);

        for ranges in [vec![(0, 1), (2, 2)], vec![(0, 1), (2, 1)]] {
            let rejected = client.admin().purge_queue(&BILLING, &ORDERS, 1, ranges).await;
            assert_eq!(rejected.unwrap_err().code(), Some(Code::BadRequest));
        }
        assert_eq!(counts(&client, &BILLING).await[1], [3, 0, 0, 0]);
    });
}

#[test]
fn added_queue_starts_at_its_own_position_and_not_at_the_offsets_of_the_group_of_its_name() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        client.consumer().subscribe(BILLING, [ORDERS]).await.unwrap().close().await.unwrap();
        client.admin().reset_group(&BILLING, &[ORDERS], Position::Latest).await.unwrap();
        for (topic, billing, audit) in [(ORDERS, "", "start=latest"), (REFUNDS, "start=3", "start=latest")] {
            set(&client, &topic, "queue.billing", billing).await;
            set(&client, &topic, "queue.audit", audit).await;
        }
        sleep_secs(1).await;
        produce(&client, [1, 0, 0, 2]).await;

        for (queue, expected) in [(BILLING, [3, 3, 1, 4]), (AUDIT, [1, 0, 0, 2])] {
            assert_eq!(counts(&client, &queue).await, expected.map(|records| [records, 0, 0, 0]), "{queue}");
        }
    });
}

#[test]
fn removing_a_queue_leaves_the_state_of_the_other_queues() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, TWO_QUEUES).await;
        for queue in [BILLING, AUDIT] {
            let (worker, jobs) = take_all(&client, queue).await;
            Job::done_all(jobs).await.unwrap();
            worker.close().await;
        }
        client.admin().alter_topic(&ORDERS, vec![("queue.billing".into(), None)], 0).await.unwrap();
        set(&client, &ORDERS, "queue.billing", "").await;
        set(&client, &REFUNDS, "queue.billing", "attempts=9").await;
        sleep_secs(1).await;

        assert_eq!(counts(&client, &BILLING).await, [[2, 0, 0, 0], [3, 0, 0, 0], [0, 4, 0, 0], [0, 5, 0, 0]]);
        assert_eq!(counts(&client, &AUDIT).await, [2, 3, 4, 5].map(|records| [0, records, 0, 0]));
    });
}

#[test]
fn change_of_mode_spares_running_jobs_and_applies_to_later_deliveries_of_that_topic() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, TWO_QUEUES).await;
        let (mut worker, running) = take_all(&client, BILLING).await;
        set(&client, &ORDERS, "queue.billing", "mode=exclusive").await;
        sleep_secs(1).await;
        Job::done_all(running).await.unwrap();

        produce(&client, [3, 0, 3, 0]).await;
        let jobs = drain_jobs(&mut worker).await;
        let offsets = [ORDERS, REFUNDS].map(|topic| {
            jobs.iter().filter(|job| job.record.topic == topic).map(|job| job.record.offset).collect::<Vec<_>>()
        });
        assert_eq!(offsets, [&[2][..], &[4, 5, 6]]);
    });
}

#[test]
fn unresponsive_leader_delays_the_jobs_of_other_leaders_for_at_most_five_seconds() {
    TestCluster::builder().run(|cluster| async move {
        let client = setup(&cluster, TWO_QUEUES).await;
        let leaders = [cluster.leader(&ORDERS, 0).await, cluster.leader(&ORDERS, 1).await];
        assert_ne!(leaders[0], leaders[1]);
        let mut worker = client.worker(BILLING).topics([ORDERS]).concurrency(1).jobs().await.unwrap();
        let first = super::next_job(&mut worker).await;

        // It is the other partition's turn next.
        let (served, other) = (first.record.partition, 1 - first.record.partition);
        cluster.delay_frames_to_clients(leaders[other as usize], std::time::Duration::from_secs(60));
        first.done().await.unwrap();
        let started = highwater_protocol::clock::now();
        assert_eq!(super::next_job(&mut worker).await.record.partition, served);
        assert!(started.elapsed().as_secs() <= 5, "{:?}", started.elapsed());
    });
}
