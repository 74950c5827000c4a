//! Tests of work queues on a simulated cluster, mostly of three nodes whose leaders are killed.

mod credit;
mod leaders;
mod nonsense;

use super::{BOUND, TestCluster};
use crate::{
    api::{
        Acquire, Acquired, Code, DeleteRecords, Hello, Lease, Message, Refused, Settle, SettlePartition, Settled,
        Standing, Verdict,
    },
    client::{Client, Delivery, Failure, Job, Jobs, NewTopic, QueuePartition, Record, WorkError},
    types::{GroupName, Position, TopicId, TopicName},
    wire::{Connection as _, Frame, Link},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::timeout;

fn jobs() -> TopicName {
    "jobs".parse().unwrap()
}

fn workers() -> GroupName {
    "workers".parse().unwrap()
}

/// Creates a topic with a queue, produces `records` records to it, and returns the client.
async fn begin(cluster: &TestCluster, partitions: u32, queue: &str, records: u32) -> Client {
    let client = cluster.client().await;
    let topic = NewTopic::new(jobs()).partitions(partitions).setting("queue.workers", queue);
    client.admin().create_topic(topic).await.unwrap();
    produce(&client, 0..records).await;
    client
}

async fn produce(client: &Client, records: std::ops::Range<u32>) {
    let producer = client.producer().build();
    for n in records {
        drop(producer.send(Record::new(jobs(), n.to_string()).key((n % 7).to_string())).await.unwrap());
    }
    producer.close().await.unwrap();
}

fn number(record: &Delivery) -> u32 {
    std::str::from_utf8(record.value.as_deref().unwrap()).unwrap().parse().unwrap()
}

/// Kills the leader of the first partition, and starts it again once another node leads.
async fn replace_leader(cluster: &TestCluster) {
    let leader = cluster.leader(&jobs(), 0).await;
    cluster.kill(leader);
    cluster.leader(&jobs(), 0).await;
    cluster.start(leader).await;
}

async fn worker(client: &Client, concurrency: usize) -> Jobs {
    client.worker(workers()).concurrency(concurrency).jobs().await.unwrap()
}

async fn next(jobs: &mut Jobs) -> Job {
    timeout(BOUND, jobs.next()).await.expect("a job should arrive").unwrap().unwrap()
}

/// Takes jobs (records leased to the worker) until none has arrived for a second, and returns them.
async fn all_there(jobs: &mut Jobs) -> Vec<Job> {
    let mut all = Vec::new();
    while let Ok(batch) = timeout(Duration::from_secs(1), jobs.batch(usize::MAX)).await {
        all.extend(batch.unwrap().unwrap());
    }
    all
}

/// Returns the queue's state in the first partition.
async fn state(client: &Client) -> QueuePartition {
    client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap().remove(0).state
}

async fn state_when(client: &Client, is_so: impl Fn(&QueuePartition) -> bool) -> QueuePartition {
    let until = crate::clock::now() + BOUND;
    loop {
        let state = state(client).await;
        if is_so(&state) {
            return state;
        }
        assert!(crate::clock::now() < until, "{state:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn dead_letters(client: &Client) -> Vec<Delivery> {
    let mut all = client.read_all(&"jobs.workers.dead".parse().unwrap()).await.unwrap();
    let mut letters = Vec::new();
    while let Some(records) = all.next().await.unwrap() {
        letters.extend(records);
    }
    letters
}

#[test]
fn every_record_is_done_though_some_fail_and_leaders_die() {
    TestCluster::builder().seed(21).run(|cluster| async move {
        let client = begin(&cluster, 3, "backoff=100ms attempts=10", 300).await;

        let done: Arc<Mutex<BTreeMap<u32, Vec<u32>>>> = Arc::default();
        let seen = done.clone();
        let work = move |record: Delivery| {
            let seen = seen.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                let n = number(&record);
                seen.lock().entry(n).or_default().push(record.attempt);
                if n.is_multiple_of(10) && record.attempt == 1 {
                    Err("first attempt fails")?
                }
                Ok(())
            }
        };
        let worker = client.worker(workers()).concurrency(8).run(work);

        let count = |of: fn(&[u32]) -> bool| done.lock().values().filter(|attempts| of(attempts)).count();
        let until = async |good: &dyn Fn() -> bool| {
            while !good() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        let all = async {
            until(&|| count(|_| true) >= 50).await;
            let leader = cluster.leader(&jobs(), 0).await;
            cluster.kill(leader);
            until(&|| count(|_| true) >= 200).await;
            cluster.start(leader).await;
            until(&|| count(|_| true) == 300 && count(|attempts| attempts.iter().any(|n| *n > 1)) >= 30).await;
        };

        tokio::select! {
            ended = worker => panic!("{ended:?}"),
            all = timeout(BOUND, all) => all.unwrap_or_else(|_| panic!("{:?}", done.lock())),
        }
    });
}

/// Returns the values of the record's `dead-letter-` headers with these names.
fn facts(record: &Delivery, names: &[&str]) -> Vec<String> {
    let fact = |name: &&str| {
        let header = record.headers.iter().find(|header| header.name == format!("dead-letter-{name}")).unwrap();
        String::from_utf8(header.value.clone().unwrap().to_vec()).unwrap()
    };
    names.iter().map(fact).collect()
}

#[test]
fn what_always_fails_is_a_dead_letter_once_though_its_leaders_die() {
    TestCluster::builder().seed(24).run(|cluster| async move {
        let client = begin(&cluster, 2, "backoff=20ms attempts=2", 40).await;

        let work = |record: Delivery| async move {
            match number(&record) {
                n if n.is_multiple_of(10) => Err(Failure::dead("permanent failure")),
                n if n.is_multiple_of(5) => Err("retryable failure".into()),
                _ => Ok(()),
            }
        };
        let worker = client.worker(workers()).concurrency(4).run(work);

        let settled = async {
            for partition in [0, 1, 0] {
                let leader = cluster.leader(&jobs(), partition).await;
                cluster.kill(leader);
                tokio::time::sleep(Duration::from_secs(2)).await;
                cluster.start(leader).await;
            }

            loop {
                let states = client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap();
                let left: u64 = states.iter().map(|it| it.state.unsettled).sum();
                if left == 0 {
                    break states
                        .iter()
                        .map(|it| (it.state.accepted, it.state.dead))
                        .fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };

        let counts = tokio::select! {
            ended = worker => panic!("{ended:?}"),
            counts = timeout(BOUND, settled) => counts.expect("all records should be settled"),
        };
        assert_eq!(counts, (32, 8), "each record should be either accepted or dead-lettered");

        let letters = dead_letters(&client).await;
        let mut found: Vec<_> = letters.iter().map(number).collect();
        found.sort_unstable();
        assert_eq!(found, [0, 5, 10, 15, 20, 25, 30, 35], "each record should be dead-lettered once");

        let letter = |n| letters.iter().find(|letter| number(letter) == n).unwrap();
        assert_eq!(
            facts(letter(5), &["topic", "group", "attempts", "reason"]),
            ["jobs", "workers", "2", "retryable failure"]
        );
        assert_eq!(facts(letter(10), &["reason"]), ["permanent failure"]);
        assert_eq!(letter(5).key.as_deref(), Some(&b"5"[..]));
    });
}

#[test]
fn a_queue_that_is_not_there_is_named() {
    TestCluster::builder().nodes(1).seed(22).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 1).await;
        let error = client.worker("nobody".parse().unwrap()).topics([jobs()]).jobs().await.unwrap_err();
        assert!(matches!(error, WorkError::NoQueue { topic: Some(_), .. }), "{error}");
        let error = client.worker("nobody".parse().unwrap()).jobs().await.unwrap_err();
        assert!(matches!(error, WorkError::NoQueue { topic: None, .. }), "{error}");
    });
}

#[test]
fn no_more_records_are_out_than_the_worker_may_have_and_what_is_dropped_comes_again() {
    TestCluster::builder().seed(23).run(|cluster| async move {
        let client = begin(&cluster, 12, "backoff=0 attempts=3", 100).await;
        let mut jobs = client.worker(workers()).concurrency(10).jobs().await.unwrap();

        let mut out = Vec::new();
        while let Ok(job) = timeout(Duration::from_secs(2), jobs.next()).await {
            out.push(job.unwrap().unwrap());
        }
        assert_eq!(out.len(), 10);
        assert!(out.iter().all(|job| job.record.attempt == 1 && !job.record.redelivered));

        let first = number(&out.remove(0).record);
        let again = loop {
            let job = timeout(BOUND, jobs.next()).await.expect("the worker should have capacity").unwrap().unwrap();
            if number(&job.record) == first {
                break job;
            }
            job.done().await.unwrap();
        };
        assert_eq!((again.record.attempt, again.record.redelivered), (2, true));

        again.fail(Failure::again("no").after(Duration::from_secs(3_600))).await.unwrap();
        drop(out);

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
type Diary = Arc<Mutex<Vec<(u32, u32, bool)>>>;

/// Processes all records (keyed by `n % 7`) while a leader dies, and returns the `WorkLog` of the workers' actions.
/// Records whose number `n` is a multiple of `fail_every` fail their first attempt.
async fn in_order(cluster: &TestCluster, client: &Client, records: u32, failures: u32) -> Vec<(u32, u32, bool)> {
    let diary = Diary::default();
    let written = diary.clone();
    let work = move |record: Delivery| {
        let diary = written.clone();
        async move {
            let n = number(&record);
            diary.lock().push((n % 7, n, false));
            tokio::time::sleep(Duration::from_millis(15)).await;
            diary.lock().push((n % 7, n, true));
            if n.is_multiple_of(failures) && record.attempt == 1 {
                Err("first attempt fails")?
            }
            Ok(())
        }
    };

    let first = client.worker(workers()).concurrency(4).run(work.clone());
    let second = client.worker(workers()).concurrency(4).run(work);

    let settled = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let leader = cluster.leader(&jobs(), 0).await;
        cluster.kill(leader);
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.start(leader).await;

        loop {
            let states = client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap();
            let done: u64 = states.iter().map(|it| it.state.accepted).sum();
            if done == u64::from(records) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };

    tokio::select! {
        ended = first => panic!("{ended:?}"),
        ended = second => panic!("{ended:?}"),
        settled = timeout(2 * BOUND, settled) => settled.unwrap_or_else(|_| panic!("{:?}", diary.lock())),
    }
    Arc::try_unwrap(diary).map_or_else(|diary| diary.lock().clone(), |diary| diary.into_inner())
}

/// Asserts that records are processed one at a time and in order.
fn assert_one_by_one(diary: &[(u32, u32, bool)]) {
    for pair in diary.windows(2) {
        let (_, before, is_done) = pair[0];
        let (_, n, ends) = pair[1];
        assert!(if is_done { !ends && n >= before } else { ends && n == before }, "{diary:?}");
    }
}

#[test]
fn records_of_a_key_are_done_one_by_one_and_in_order() {
    TestCluster::builder().seed(25).run(|cluster| async move {
        let client = begin(&cluster, 2, "mode=keyed backoff=50ms lease=5s attempts=9", 140).await;
        let diary = in_order(&cluster, &client, 140, 10).await;
        for key in 0..7 {
            let of_key: Vec<_> = diary.iter().filter(|(of, ..)| *of == key).copied().collect();
            assert_one_by_one(&of_key);
        }
        let at_once = diary.windows(2).filter(|pair| !pair[0].2 && !pair[1].2).count();
        assert!(at_once > 20, "different keys should run concurrently: {at_once} overlaps");
    });
}

#[test]
fn an_exclusive_queue_is_done_in_the_order_of_its_partition() {
    TestCluster::builder().seed(26).run(|cluster| async move {
        let client = begin(&cluster, 1, "mode=exclusive backoff=50ms lease=5s attempts=9", 60).await;
        assert_one_by_one(&in_order(&cluster, &client, 60, 10).await);
    });
}

async fn ask(link: &mut Link, message: impl Into<Message>) -> Message {
    link.sender.send(vec![Frame::new(1, message)]).await.unwrap();
    timeout(BOUND, link.receiver.receive()).await.expect("every request should get a response").unwrap().message
}

#[test]
fn records_that_somebody_deletes_leave_the_queue() {
    TestCluster::builder().nodes(1).seed(28).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 5).await;
        let topic = client.topic(&jobs()).await.unwrap().id;
        let connection = cluster.node(cluster.leader(&jobs(), 0).await).unwrap().local();
        let mut link = connection.open().await.unwrap();
        ask(&mut link, Hello { version_min: 1, version_max: 2, client: "test".into() }).await;

        let below = |offset| DeleteRecords { topic, partition: 0, offset };
        let Message::Refused(refused) = ask(&mut link, below(9)).await else {
            panic!("deleting past the log end should fail")
        };
        assert_eq!(refused.code, Code::OffsetOutOfRange);
        let Message::Done(_) = ask(&mut link, below(3)).await else {
            panic!("deleting existing records should succeed")
        };

        let begins = client.admin().list_offsets(&jobs(), Position::Earliest).await.unwrap();
        assert_eq!(begins[&0], 3, "the records should be deleted before the response");
        assert_eq!(take(&client, 2).await, [3, 4]);
    });
}

#[test]
fn a_worker_that_is_closed_at_any_moment_keeps_no_record() {
    TestCluster::builder().nodes(1).seed(28).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 1).await;
        for (ms, turns) in (0..4).flat_map(|ms| (0..12).map(move |turns| (ms, turns))) {
            let jobs = worker(&client, 1).await;
            tokio::time::sleep(Duration::from_millis(ms)).await;
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            jobs.close().await;
            assert_eq!(state(&client).await.leased, 0, "after {ms} ms and {turns} yields");
        }
    });
}

/// Takes and accepts `records` jobs with a new worker, and returns their numbers, sorted.
async fn take(client: &Client, records: usize) -> Vec<u32> {
    let mut jobs = client.worker(workers()).concurrency(20).jobs().await.unwrap();
    let mut taken = Vec::new();
    while taken.len() < records {
        let job = timeout(BOUND, jobs.next()).await;
        let job = job.unwrap_or_else(|_| panic!("expected {records} jobs, got only {taken:?}")).unwrap().unwrap();
        taken.push(number(&job.record));
        job.done().await.unwrap();
    }
    jobs.close().await;
    taken.sort_unstable();
    taken
}

#[test]
fn partitions_that_are_added_belong_to_the_queue_and_one_that_is_made_again_begins_anew() {
    TestCluster::builder().seed(28).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 10).await;
        let admin = client.admin();
        let queue = async |spec: Option<&str>| {
            admin.alter_topic(&jobs(), vec![("queue.workers".into(), spec.map(Into::into))], 0).await.unwrap();
        };
        let unsettled = async || -> u64 {
            let states = admin.describe_queue(&workers(), &[jobs()], None).await.unwrap();
            states.iter().map(|it| it.state.unsettled).sum()
        };

        assert_eq!(take(&client, 10).await, (0..10).collect::<Vec<_>>());
        admin.alter_topic(&jobs(), Vec::new(), 4).await.unwrap();
        replace_leader(&cluster).await;
        // A new client knows the added partitions.
        let client = cluster.client().await;
        produce(&client, 10..60).await;
        assert_eq!(take(&client, 50).await, (10..60).collect::<Vec<_>>());

        // Changing the queue's limits keeps its progress.
        queue(Some("attempts=2 lease=5s")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(unsettled().await, 0);

        queue(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        queue(Some("attempts=2")).await;
        replace_leader(&cluster).await;
        assert_eq!(take(&client, 60).await, (0..60).collect::<Vec<_>>(), "a recreated queue should start over");

        queue(None).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        queue(Some("start=latest")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        produce(&client, 60..65).await;
        replace_leader(&cluster).await;
        assert_eq!(take(&client, 5).await, (60..65).collect::<Vec<_>>(), "start=latest should skip older records");
    });
}

#[test]
fn a_queue_holds_its_records_against_retention_until_they_expire() {
    TestCluster::builder().seed(29).run(|cluster| async move {
        let client = begin(&cluster, 1, "ttl=90s", 20).await;
        let admin = client.admin();
        let set = async |name: &str, value: &str| {
            admin.alter_topic(&jobs(), vec![(name.into(), Some(value.into()))], 0).await.unwrap();
        };
        let state = async || admin.describe_queue(&workers(), &[jobs()], None).await.unwrap()[0].state.clone();
        let start = async || admin.list_offsets(&jobs(), crate::types::Position::Earliest).await.unwrap()[&0];

        take(&client, 5).await;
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
fn what_is_scheduled_comes_once_when_it_is_due_though_leaders_die() {
    TestCluster::builder().seed(30).run(|cluster| async move {
        let client = begin(&cluster, 2, "", 0).await;
        let admin = client.admin();
        let schedule = admin.ensure_schedule(&jobs()).await.unwrap();
        let begun = cluster.now_ms();

        let producer = client.producer().build();
        let mut receipts = Vec::new();
        for n in 0..30_u32 {
            let record = Record::new(jobs(), n.to_string()).key((n % 5).to_string());
            let record = record.deliver_at(&schedule, begun + 10_000 + u64::from(n % 10) * 500);
            receipts.push(producer.send(record).await.unwrap().await.unwrap());
        }

        let ended =
            async || admin.list_offsets(&jobs(), crate::types::Position::Latest).await.unwrap().values().sum::<u64>();
        let first = &receipts[0];
        assert!(admin.cancel(&schedule, first.partition, first.offset.unwrap()).await.unwrap());
        assert!(!admin.cancel(&schedule, first.partition, first.offset.unwrap()).await.unwrap(), "already cancelled");

        tokio::time::sleep(Duration::from_secs(8)).await;
        assert_eq!(ended().await, 0, "no record should be delivered before it is due");
        for partition in [0, 1] {
            let leader = cluster.leader(&schedule, partition).await;
            cluster.kill(leader);
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster.start(leader).await;
        }

        assert_eq!(take(&client, 29).await, (1..30).collect::<Vec<_>>());
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(ended().await, 29, "each record should be delivered once");

        let late = &receipts[9];
        assert!(!admin.cancel(&schedule, late.partition, late.offset.unwrap()).await.unwrap(), "already delivered");
        assert!(admin.cancel(&schedule, 0, 9_999).await.is_err());
    });
}

#[test]
fn a_schedule_goes_with_its_topic_and_a_plain_topic_of_that_name_stays() {
    TestCluster::builder().seed(33).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 0).await;
        let admin = client.admin();
        let names = async || admin.topics().await.unwrap().into_iter().map(|topic| topic.name).collect::<Vec<_>>();
        let schedule = admin.ensure_schedule(&jobs()).await.unwrap();
        admin.delete_topic(&jobs()).await.unwrap();
        assert_eq!(names().await, [], "the schedule should be deleted with its topic");

        admin.create_topic(NewTopic::new(jobs())).await.unwrap();
        admin.ensure_schedule(&jobs()).await.expect("the schedule should be recreated");
        admin.delete_topic(&schedule).await.unwrap();
        admin.create_topic(NewTopic::new(schedule.clone()).setting("queue.w", "dead=jobs")).await.unwrap();
        admin.delete_topic(&jobs()).await.unwrap();
        assert_eq!(names().await, [schedule]);
    });
}

#[test]
fn long_work_is_done_once_though_its_leader_dies() {
    TestCluster::builder().seed(31).run(|cluster| async move {
        let client = begin(&cluster, 1, "lease=3s", 1).await;

        let begun: Arc<Mutex<Vec<u32>>> = Arc::default();
        let seen = begun.clone();
        let work = move |record: Delivery| {
            seen.lock().push(record.attempt);
            async {
                tokio::time::sleep(Duration::from_secs(15)).await;
                Ok(())
            }
        };
        let worker = client.worker(workers()).run(work);

        let state = async || client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap()[0].state.clone();
        let settled = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert_eq!(state().await.failed, 0, "the lease should be renewed in time");
            let leader = cluster.leader(&jobs(), 0).await;
            cluster.kill(leader);
            while state().await.accepted == 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };

        tokio::select! {
            ended = worker => panic!("{ended:?}"),
            settled = timeout(BOUND, settled) => settled.unwrap_or_else(|_| panic!("{:?}", begun.lock())),
        }
        assert_eq!(*begun.lock(), [1]);
    });
}

#[test]
fn the_dead_wait_for_a_majority() {
    TestCluster::builder().seed(32).run(|cluster| async move {
        let client = begin(&cluster, 1, "", 50).await;
        let mut jobs_of = client.worker(workers()).concurrency(50).jobs().await.unwrap();
        let mut told = Vec::new();
        for _ in 0..50 {
            told.push(jobs_of.next().await.unwrap().unwrap().fail(Failure::dead("permanent failure")));
        }
        futures_util::future::join_all(told).await;

        let leader = cluster.leader(&jobs(), 0).await;
        let others: Vec<_> = (1..=3).map(crate::types::NodeId).filter(|node| *node != leader).collect();
        others.iter().for_each(|node| cluster.kill(*node));
        tokio::time::sleep(Duration::from_secs(30)).await;
        for node in others {
            cluster.start(node).await;
        }

        let dead = async {
            while client.admin().describe_queue(&workers(), &[jobs()], None).await.unwrap()[0].state.dead < 50 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(BOUND, dead).await.expect("all records should be dead-lettered");
    });
}
