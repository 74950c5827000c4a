//! Tests of work queues on a simulated cluster, mostly of three nodes whose leaders are killed.

mod actors;
mod attempts;
mod credit;
mod forwarding;
mod invalid_input;
mod isolation;
mod leaders;
mod lease_options;
mod letters;
mod metrics;
mod scheduling;
mod selection;
mod settings;
mod transactions;

use super::{TIMEOUT, TestCluster};
use highwater_client::{Client, Delivery, Failure, Job, Jobs, NewTopic, QueuePartition, Record, WorkError};
use highwater_protocol::{
    api::{
        Acquire, Acquired, Code, Hello, Lease, Message, Refused, Settle, SettlePartition, SettleResult, Settled,
        Verdict,
    },
    types::{GroupName, Position, TopicId, TopicName},
    wire::{Connection as _, Frame, FrameStream},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::timeout;

fn jobs_topic() -> TopicName {
    "jobs".parse().unwrap()
}

fn workers_group() -> GroupName {
    "workers".parse().unwrap()
}

/// Creates a topic with a queue, produces `records` records to it, and returns the client.
async fn setup(cluster: &TestCluster, partitions: u32, queue: &str, records: u32) -> Client {
    let client = cluster.client().await;
    let topic = NewTopic::new(jobs_topic()).partitions(partitions).setting("queue.workers", queue);
    client.admin().create_topic(topic).await.unwrap();
    produce(&client, 0..records).await;
    client
}

async fn produce(client: &Client, records: std::ops::Range<u32>) {
    let producer = client.producer().build();
    for n in records {
        drop(producer.send(Record::new(jobs_topic(), n.to_string()).key((n % 7).to_string())).await.unwrap());
    }
    producer.close().await.unwrap();
}

fn record_number(record: &Delivery) -> u32 {
    std::str::from_utf8(record.value.as_deref().unwrap()).unwrap().parse().unwrap()
}

fn record_numbers(jobs: &[Job]) -> Vec<u32> {
    jobs.iter().map(|job| record_number(&job.record)).collect()
}

/// Runs a test in two queue modes: `any`, whose leases only the leader knows, and `keyed`, whose leases are in the log.
fn in_both_modes(queue: &str, records: u32, test: impl AsyncFn(&TestCluster, &Client)) {
    for mode in ["any", "keyed"] {
        TestCluster::builder().seed(40).run(async |cluster| {
            eprintln!("mode {mode}");
            test(&cluster, &setup(&cluster, 1, &format!("mode={mode} {queue}"), records).await).await;
        });
    }
}

/// Kills the leader of the first partition, and starts it again once another node leads.
async fn replace_leader(cluster: &TestCluster) {
    let leader = cluster.leader(&jobs_topic(), 0).await;
    cluster.kill(leader);
    cluster.leader(&jobs_topic(), 0).await;
    cluster.start(leader).await;
}

async fn start_worker(client: &Client, concurrency: usize) -> Jobs {
    client.worker(workers_group()).concurrency(concurrency).jobs().await.unwrap()
}

async fn next_job(jobs: &mut Jobs) -> Job {
    timeout(TIMEOUT, jobs.next()).await.expect("a job should arrive").unwrap().unwrap()
}

/// Takes jobs (records leased to the worker) until none has arrived for a second, and returns them.
async fn drain_jobs(jobs: &mut Jobs) -> Vec<Job> {
    let mut all = Vec::new();
    while let Ok(batch) = timeout(Duration::from_secs(1), jobs.batch(usize::MAX)).await {
        all.extend(batch.unwrap().unwrap());
    }
    all
}

/// Accepts jobs one by one until none has arrived for a second, and returns their numbers in that order.
async fn process_in_turn(jobs: &mut Jobs) -> Vec<u32> {
    let mut numbers = Vec::new();
    while let Ok(job) = timeout(Duration::from_secs(1), jobs.next()).await {
        let job = job.unwrap().unwrap();
        numbers.push(record_number(&job.record));
        job.done().await.unwrap();
    }
    numbers
}

/// Adds up a counter of the queue over all partitions.
async fn total(client: &Client, counter: impl Fn(&QueuePartition) -> u64) -> u64 {
    let states = client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();
    states.iter().map(|queue| counter(&queue.state)).sum()
}

/// Returns the queue's state in the first partition.
async fn queue_state(client: &Client) -> QueuePartition {
    client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap().remove(0).state
}

async fn wait_for_state(client: &Client, condition: impl Fn(&QueuePartition) -> bool) -> QueuePartition {
    let deadline = highwater_protocol::clock::now() + TIMEOUT;
    loop {
        let state = queue_state(client).await;
        if condition(&state) {
            return state;
        }
        assert!(highwater_protocol::clock::now() < deadline, "{state:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn dead_letters(client: &Client) -> Vec<Delivery> {
    let mut reader = client.read_all(&"jobs.workers.dead".parse().unwrap()).await.unwrap();
    let mut letters = Vec::new();
    while let Some(records) = reader.next().await.unwrap() {
        letters.extend(records);
    }
    letters
}

#[test]
fn work_queue_processes_every_record_despite_handler_failures_and_a_leader_crash() {
    TestCluster::builder().seed(21).run(|cluster| async move {
        let client = setup(&cluster, 3, "backoff=100ms attempts=10", 300).await;

        let attempts_by_record: Arc<Mutex<BTreeMap<u32, Vec<u32>>>> = Arc::default();
        let shared_attempts = attempts_by_record.clone();
        let work = move |record: Delivery| {
            let shared_attempts = shared_attempts.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                let n = record_number(&record);
                shared_attempts.lock().entry(n).or_default().push(record.attempt);
                if n.is_multiple_of(10) && record.attempt == 1 {
                    Err("first attempt fails")?
                }
                Ok(())
            }
        };
        let worker = client.worker(workers_group()).concurrency(8).run(work);

        let count = |predicate: fn(&[u32]) -> bool| attempts_by_record.lock().values().filter(|attempts| predicate(attempts)).count();
        let wait_until = async |condition: &dyn Fn() -> bool| {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        let scenario = async {
            wait_until(&|| count(|_| true) >= 50).await;
            let leader = cluster.leader(&jobs_topic(), 0).await;
            cluster.kill(leader);
            wait_until(&|| count(|_| true) >= 200).await;
            cluster.start(leader).await;
            wait_until(&|| count(|_| true) == 300 && count(|attempts| attempts.iter().any(|n| *n > 1)) >= 30).await;
        };

        tokio::select! {
            result = worker => panic!("{result:?}"),
            scenario = timeout(TIMEOUT, scenario) => scenario.unwrap_or_else(|_| panic!("{:?}", attempts_by_record.lock())),
        }
    });
}

/// Returns the values of the record's `dead-letter-` headers with these names.
fn dead_letter_headers(record: &Delivery, names: &[&str]) -> Vec<String> {
    let header_value = |name: &&str| {
        let header = record.headers.iter().find(|header| header.name == format!("dead-letter-{name}")).unwrap();
        String::from_utf8(header.value.clone().unwrap().to_vec()).unwrap()
    };
    names.iter().map(header_value).collect()
}

#[test]
fn failing_record_is_dead_lettered_once_despite_leader_crashes() {
    TestCluster::builder().seed(24).run(|cluster| async move {
        let client = setup(&cluster, 2, "backoff=20ms attempts=2", 40).await;

        let work = |record: Delivery| async move {
            match record_number(&record) {
                n if n.is_multiple_of(10) => Err(Failure::dead("permanent failure")),
                n if n.is_multiple_of(5) => Err("retryable failure".into()),
                _ => Ok(()),
            }
        };
        let worker = client.worker(workers_group()).concurrency(4).run(work);

        let settled = async {
            for partition in [0, 1, 0] {
                let leader = cluster.leader(&jobs_topic(), partition).await;
                cluster.kill(leader);
                tokio::time::sleep(Duration::from_secs(2)).await;
                cluster.start(leader).await;
            }

            loop {
                let states = client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();
                let unsettled: u64 = states.iter().map(|it| it.state.unsettled).sum();
                if unsettled == 0 {
                    break states
                        .iter()
                        .map(|it| (it.state.accepted, it.state.dead))
                        .fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };

        let counts = tokio::select! {
            result = worker => panic!("{result:?}"),
            counts = timeout(TIMEOUT, settled) => counts.expect("all records should be settled"),
        };
        assert_eq!(counts, (32, 8), "each record should be either accepted or dead-lettered");

        let letters = dead_letters(&client).await;
        let mut found: Vec<_> = letters.iter().map(record_number).collect();
        found.sort_unstable();
        assert_eq!(found, [0, 5, 10, 15, 20, 25, 30, 35], "each record should be dead-lettered once");

        let letter = |n| letters.iter().find(|letter| record_number(letter) == n).unwrap();
        assert_eq!(
            dead_letter_headers(letter(5), &["topic", "group", "attempts", "reason"]),
            ["jobs", "workers", "2", "retryable failure"]
        );
        assert_eq!(dead_letter_headers(letter(10), &["reason"]), ["permanent failure"]);
        assert_eq!(letter(5).key.as_deref(), Some(&b"5"[..]));
    });
}

#[test]
fn worker_fails_to_start_when_its_queue_does_not_exist() {
    TestCluster::builder().nodes(1).seed(22).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 1).await;
        let error = client.worker("nobody".parse().unwrap()).topics([jobs_topic()]).jobs().await.unwrap_err();
        assert!(matches!(error, WorkError::NoQueue { topic: Some(_), .. }), "{error}");
        let error = client.worker("nobody".parse().unwrap()).jobs().await.unwrap_err();
        assert!(matches!(error, WorkError::NoQueue { topic: None, .. }), "{error}");
    });
}

#[test]
fn queue_worker_holds_no_more_jobs_than_its_concurrency_limit() {
    TestCluster::builder().seed(23).run(|cluster| async move {
        let client = setup(&cluster, 12, "backoff=0 attempts=3", 100).await;
        let mut jobs = client.worker(workers_group()).concurrency(10).jobs().await.unwrap();

        let mut held = Vec::new();
        while let Ok(job) = timeout(Duration::from_secs(2), jobs.next()).await {
            held.push(job.unwrap().unwrap());
        }
        assert_eq!(held.len(), 10);
        assert!(held.iter().all(|job| job.record.attempt == 1 && !job.record.redelivered));

        let first = record_number(&held.remove(0).record);
        let redelivered = loop {
            let job = timeout(TIMEOUT, jobs.next()).await.expect("the worker should have capacity").unwrap().unwrap();
            if record_number(&job.record) == first {
                break job;
            }
            job.done().await.unwrap();
        };
        assert_eq!((redelivered.record.attempt, redelivered.record.redelivered), (2, true));

        redelivered.fail(Failure::again("no").after(Duration::from_secs(3_600))).await.unwrap();
        drop(held);

        let mut done = 0;
        while let Ok(job) = timeout(Duration::from_secs(2), jobs.next()).await {
            job.unwrap().unwrap().done().await.unwrap();
            done += 1;
        }
        assert!(done >= 9, "{done}");
        jobs.close().await;
    });
}

/// The workers' actions, in order: the key, the record's number, and `false` for the start of the work or `true` for
/// its end.
type WorkLog = Arc<Mutex<Vec<(u32, u32, bool)>>>;

/// Processes all records (keyed by `n % 7`) while a leader dies, and returns the `WorkLog` of the workers' actions.
/// Records whose number `n` is a multiple of `fail_every` fail their first attempt.
async fn process_with_leader_crash(
    cluster: &TestCluster,
    client: &Client,
    records: u32,
    fail_every: u32,
) -> Vec<(u32, u32, bool)> {
    let work_log = WorkLog::default();
    let shared_log = work_log.clone();
    let work = move |record: Delivery| {
        let work_log = shared_log.clone();
        async move {
            let n = record_number(&record);
            work_log.lock().push((n % 7, n, false));
            tokio::time::sleep(Duration::from_millis(15)).await;
            work_log.lock().push((n % 7, n, true));
            if n.is_multiple_of(fail_every) && record.attempt == 1 {
                Err("first attempt fails")?
            }
            Ok(())
        }
    };

    let first = client.worker(workers_group()).concurrency(4).run(work.clone());
    let second = client.worker(workers_group()).concurrency(4).run(work);

    let settled = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let leader = cluster.leader(&jobs_topic(), 0).await;
        cluster.kill(leader);
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.start(leader).await;

        loop {
            let states = client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();
            let done: u64 = states.iter().map(|it| it.state.accepted).sum();
            if done == u64::from(records) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };

    tokio::select! {
        result = first => panic!("{result:?}"),
        result = second => panic!("{result:?}"),
        settled = timeout(2 * TIMEOUT, settled) => settled.unwrap_or_else(|_| panic!("{:?}", work_log.lock())),
    }
    Arc::try_unwrap(work_log).map_or_else(|work_log| work_log.lock().clone(), |work_log| work_log.into_inner())
}

/// Asserts that records are processed one at a time and in order.
fn assert_sequential(work_log: &[(u32, u32, bool)]) {
    for pair in work_log.windows(2) {
        let (_, previous, previous_is_end) = pair[0];
        let (_, n, is_end) = pair[1];
        assert!(if previous_is_end { !is_end && n >= previous } else { is_end && n == previous }, "{work_log:?}");
    }
}

#[test]
fn keyed_work_queue_processes_records_with_the_same_key_one_at_a_time_in_order() {
    TestCluster::builder().seed(25).run(|cluster| async move {
        let client = setup(&cluster, 2, "mode=keyed backoff=50ms lease=5s attempts=9", 140).await;
        let work_log = process_with_leader_crash(&cluster, &client, 140, 10).await;
        for key in 0..7 {
            let key_events: Vec<_> = work_log.iter().filter(|(event_key, ..)| *event_key == key).copied().collect();
            assert_sequential(&key_events);
        }
        let overlaps = work_log.windows(2).filter(|pair| !pair[0].2 && !pair[1].2).count();
        assert!(overlaps > 20, "different keys should run concurrently: {overlaps} overlaps");
    });
}

#[test]
fn work_queue_in_exclusive_mode_processes_records_of_a_partition_one_at_a_time_in_order() {
    TestCluster::builder().seed(26).run(|cluster| async move {
        let client = setup(&cluster, 1, "mode=exclusive backoff=50ms lease=5s attempts=9", 60).await;
        assert_sequential(&process_with_leader_crash(&cluster, &client, 60, 10).await);
    });
}

async fn send_request(stream: &mut FrameStream, message: impl Into<Message>) -> Message {
    stream.sender.send(vec![Frame::new(1, message)]).await.unwrap();
    timeout(TIMEOUT, stream.receiver.receive()).await.expect("every request should get a response").unwrap().message
}

#[test]
fn closing_a_queue_worker_at_any_moment_releases_all_its_leases() {
    TestCluster::builder().nodes(1).seed(28).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 1).await;
        for (ms, yields) in (0..4).flat_map(|ms| (0..12).map(move |yields| (ms, yields))) {
            let jobs = start_worker(&client, 1).await;
            tokio::time::sleep(Duration::from_millis(ms)).await;
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
            jobs.close().await;
            assert_eq!(queue_state(&client).await.leased, 0, "after {ms} ms and {yields} yields");
        }
    });
}

/// Takes and accepts `records` jobs with a new worker, and returns their numbers, sorted.
async fn accept_jobs(client: &Client, records: usize) -> Vec<u32> {
    let mut jobs = client.worker(workers_group()).concurrency(20).jobs().await.unwrap();
    let mut accepted = Vec::new();
    while accepted.len() < records {
        let job = timeout(TIMEOUT, jobs.next()).await;
        let job = job.unwrap_or_else(|_| panic!("expected {records} jobs, got only {accepted:?}")).unwrap().unwrap();
        accepted.push(record_number(&job.record));
        job.done().await.unwrap();
    }
    jobs.close().await;
    accepted.sort_unstable();
    accepted
}

#[test]
fn work_queue_delivers_from_added_partitions_and_starts_over_when_recreated() {
    TestCluster::builder().seed(28).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 10).await;
        let admin = client.admin();
        let set_queue = async |spec: Option<&str>| {
            admin.alter_topic(&jobs_topic(), vec![("queue.workers".into(), spec.map(Into::into))], 0).await.unwrap();
        };
        let unsettled = async || -> u64 {
            let states = admin.describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap();
            states.iter().map(|it| it.state.unsettled).sum()
        };

        assert_eq!(accept_jobs(&client, 10).await, (0..10).collect::<Vec<_>>());
        admin.alter_topic(&jobs_topic(), Vec::new(), 4).await.unwrap();
        replace_leader(&cluster).await;
        // A new client knows the added partitions.
        let client = cluster.client().await;
        produce(&client, 10..60).await;
        assert_eq!(accept_jobs(&client, 50).await, (10..60).collect::<Vec<_>>());

        // Changing the queue's limits keeps its progress.
        set_queue(Some("attempts=2 lease=5s")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(unsettled().await, 0);

        set_queue(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        set_queue(Some("attempts=2")).await;
        replace_leader(&cluster).await;
        assert_eq!(accept_jobs(&client, 60).await, (0..60).collect::<Vec<_>>(), "a recreated queue should start over");

        set_queue(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        set_queue(Some("start=latest")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        produce(&client, 60..65).await;
        replace_leader(&cluster).await;
        assert_eq!(
            accept_jobs(&client, 5).await,
            (60..65).collect::<Vec<_>>(),
            "start=latest should skip older records"
        );
    });
}

#[test]
fn retention_keeps_records_that_a_work_queue_has_not_processed_until_their_ttl_expires() {
    TestCluster::builder().seed(29).run(|cluster| async move {
        let client = setup(&cluster, 1, "ttl=90s", 20).await;
        let admin = client.admin();
        let set = async |name: &str, value: &str| {
            admin.alter_topic(&jobs_topic(), vec![(name.into(), Some(value.into()))], 0).await.unwrap();
        };
        let state =
            async || admin.describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap()[0].state.clone();
        let start = async || {
            admin.list_offsets(&jobs_topic(), highwater_protocol::types::Position::Earliest).await.unwrap()[&0]
        };

        accept_jobs(&client, 5).await;
        let settled = state().await.start;
        set("retention.ms", "1000").await;
        replace_leader(&cluster).await;
        tokio::time::sleep(Duration::from_secs(65)).await;
        assert_eq!((start().await, state().await.unsettled), (settled, 15), "only settled records should be deleted");

        tokio::time::sleep(Duration::from_secs(65)).await;
        let after = state().await;
        assert_eq!((after.unsettled, after.accepted, after.expired), (0, 5, 15));

        produce(&client, 20..30).await;
        set("retention.hold", "none").await;
        tokio::time::sleep(Duration::from_secs(65)).await;
        let after = state().await;
        assert_eq!((start().await, after.unsettled, after.expired), (30, 0, 25));
    });
}

#[test]
fn scheduled_records_are_delivered_once_when_due_despite_leader_crashes() {
    TestCluster::builder().seed(30).run(|cluster| async move {
        let client = setup(&cluster, 2, "", 0).await;
        let admin = client.admin();
        let schedule = admin.ensure_schedule(&jobs_topic()).await.unwrap();
        let started_ms = cluster.now_ms();

        let producer = client.producer().build();
        let mut receipts = Vec::new();
        for n in 0..30_u32 {
            let record = Record::new(jobs_topic(), n.to_string()).key((n % 5).to_string());
            let record = record.deliver_at(&schedule, started_ms + 10_000 + u64::from(n % 10) * 500);
            receipts.push(producer.send(record).await.unwrap().await.unwrap());
        }

        let delivered_count = async || {
            admin
                .list_offsets(&jobs_topic(), highwater_protocol::types::Position::Latest)
                .await
                .unwrap()
                .values()
                .sum::<u64>()
        };
        let first = &receipts[0];
        assert!(admin.cancel(&schedule, first.partition, first.offset.unwrap()).await.unwrap());
        assert!(!admin.cancel(&schedule, first.partition, first.offset.unwrap()).await.unwrap(), "already cancelled");

        tokio::time::sleep(Duration::from_secs(8)).await;
        assert_eq!(delivered_count().await, 0, "no record should be delivered before it is due");
        for partition in [0, 1] {
            let leader = cluster.leader(&schedule, partition).await;
            cluster.kill(leader);
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster.start(leader).await;
        }

        assert_eq!(accept_jobs(&client, 29).await, (1..30).collect::<Vec<_>>());
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(delivered_count().await, 29, "each record should be delivered once");

        let late = &receipts[9];
        assert!(!admin.cancel(&schedule, late.partition, late.offset.unwrap()).await.unwrap(), "already delivered");
        assert!(admin.cancel(&schedule, 0, 9_999).await.is_err());
    });
}

#[test]
fn deleting_a_topic_also_deletes_the_internal_topic_that_holds_its_scheduled_records() {
    TestCluster::builder().seed(33).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 0).await;
        let admin = client.admin();
        let names = async || admin.topics().await.unwrap().into_iter().map(|topic| topic.name).collect::<Vec<_>>();
        let schedule = admin.ensure_schedule(&jobs_topic()).await.unwrap();
        admin.delete_topic(&jobs_topic()).await.unwrap();
        assert_eq!(names().await, [], "the schedule should be deleted with its topic");

        admin.create_topic(NewTopic::new(jobs_topic())).await.unwrap();
        admin.ensure_schedule(&jobs_topic()).await.expect("the schedule should be recreated");
        admin.delete_topic(&schedule).await.unwrap();
        admin.create_topic(NewTopic::new(schedule.clone()).setting("queue.w", "dead=jobs")).await.unwrap();
        admin.delete_topic(&jobs_topic()).await.unwrap();
        assert_eq!(names().await, [schedule]);
    });
}

#[test]
fn queue_job_that_takes_longer_than_its_lease_period_runs_once_despite_a_leader_crash() {
    TestCluster::builder().seed(31).run(|cluster| async move {
        let client = setup(&cluster, 1, "lease=3s", 1).await;

        let attempts: Arc<Mutex<Vec<u32>>> = Arc::default();
        let shared_attempts = attempts.clone();
        let work = move |record: Delivery| {
            shared_attempts.lock().push(record.attempt);
            async {
                tokio::time::sleep(Duration::from_secs(15)).await;
                Ok(())
            }
        };
        let worker = client.worker(workers_group()).run(work);

        let state = async || {
            client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap()[0].state.clone()
        };
        let settled = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert_eq!(state().await.failed, 0, "the lease should be renewed in time");
            let leader = cluster.leader(&jobs_topic(), 0).await;
            cluster.kill(leader);
            while state().await.accepted == 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };

        tokio::select! {
            result = worker => panic!("{result:?}"),
            settled = timeout(TIMEOUT, settled) => settled.unwrap_or_else(|_| panic!("{:?}", attempts.lock())),
        }
        assert_eq!(*attempts.lock(), [1]);
    });
}

#[test]
fn dead_lettering_resumes_after_quorum_is_restored() {
    TestCluster::builder().seed(32).run(|cluster| async move {
        let client = setup(&cluster, 1, "", 50).await;
        let mut job_stream = client.worker(workers_group()).concurrency(50).jobs().await.unwrap();
        let mut rejections = Vec::new();
        for _ in 0..50 {
            rejections.push(job_stream.next().await.unwrap().unwrap().fail(Failure::dead("permanent failure")));
        }
        futures_util::future::join_all(rejections).await;

        let leader = cluster.leader(&jobs_topic(), 0).await;
        let others: Vec<_> = (1..=3).map(highwater_protocol::types::NodeId).filter(|node| *node != leader).collect();
        others.iter().for_each(|node| cluster.kill(*node));
        tokio::time::sleep(Duration::from_secs(30)).await;
        for node in others {
            cluster.start(node).await;
        }

        let dead = async {
            while client.admin().describe_queue(&workers_group(), &[jobs_topic()], None).await.unwrap()[0].state.dead
                < 50
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(TIMEOUT, dead).await.expect("all records should be dead-lettered");
    });
}
