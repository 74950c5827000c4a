//! The work queue workload, which runs alongside the main topic's: jobs with keys, some of which are scheduled, slow
//! or always fail, and workers that join, leave and crash. It runs on simulated and on real nodes.
//!
//! The schedule is the topic that holds delayed jobs until they are due. The history is the list of events that the
//! checker reads; a process is a client, by its id there.

use crate::chaos::history::EventKind;
use crate::{
    client::{Admin, Client, Delivery, Failure, Job, NewQueue, NewTopic, QueueState, Record},
    types::{GroupName, QueueMode, SCHEDULE_HEADER, TopicName},
};
use highwater_raft::env::Env;
use std::{rc::Rc, time::Duration};

/// Partitions of the queue's topic.
const PARTITIONS: u32 = 2;
/// Number of distinct keys. Jobs of one key wait for each other if the queue's mode requires it.
const DISTINCT_KEY_COUNT: u64 = 11;
/// A job whose number is a multiple of this always fails.
const FAILING_JOB_ONE_IN: u64 = 5;
/// A job whose number is a multiple of this is scheduled for delivery up to a second later.
const SCHEDULED_JOB_ONE_IN: u64 = 3;
/// While faults are injected, one attempt in this many, at random, takes longer than a leader election.
const SLOW_ATTEMPT_ONE_IN: u64 = 60;
/// Maximum number of jobs that a worker holds at a time.
const JOBS_PER_WORKER_MAX: usize = 3;
/// Id in the history of the client that sends the jobs.
pub const PRODUCER_CLIENT_ID: u32 = 71;
/// Ids in the history of the workers.
pub const WORKER_CLIENT_IDS: std::ops::Range<u32> = 72..75;
/// Id in the history of the client that records the final outcomes of the jobs.
const AUDITOR_CLIENT_ID: u32 = 98;
/// Lease time, after which a silent worker loses its jobs.
const LEASE_DURATION: Duration = Duration::from_secs(5);

/// The interface that the queue workload needs from a simulated or real run.
#[allow(async_fn_in_trait, reason = "workloads run on one thread, so their futures need not be Send")]
pub trait QueueHarness: 'static {
    /// Adds an event to the history.
    fn record(&self, process: u32, kind: EventKind);
    /// Records the condition that the run is waiting for, to be reported if the wait times out.
    fn set_wait_reason(&self, reason: String);
    /// Returns the run's source of wall-clock time and random numbers.
    fn env(&self) -> &Env;
    /// Connects a new client, however long that takes.
    async fn connect(&self, process: u32) -> Client;
    /// Whether the run has stopped injecting faults.
    fn faults_stopped(&self) -> bool;
    /// Whether `drain_and_record_outcomes` has returned: the queue is empty and will get no more jobs.
    fn is_drained(&self) -> bool;
}

/// Serde helpers that write a queue mode by its name, for scripts and scenarios.
pub mod by_name {
    use crate::types::QueueMode;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(mode: &Option<QueueMode>, serializer: S) -> Result<S::Ok, S::Error> {
        mode.map(QueueMode::name).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<QueueMode>, D::Error> {
        String::deserialize(deserializer)?.parse().map(Some).map_err(D::Error::custom)
    }
}

fn schedule_topic() -> TopicName {
    "work.later".parse().expect("a valid topic name")
}

fn queue_topic() -> TopicName {
    "work".parse().expect("a valid topic name")
}

/// Whether a topic holds the queue's jobs or its dead letters.
pub fn is_queue_topic(name: &TopicName) -> bool {
    name.to_string() == "work" || name.to_string().starts_with("work.")
}

fn worker_group() -> GroupName {
    "workers".parse().expect("a valid group name")
}

/// Creates the queue's topic and its schedule, retrying until both exist.
pub async fn create_queue(harness: &impl QueueHarness, client: &Client, mode: QueueMode) {
    let queue = NewQueue::new(worker_group(), [queue_topic()])
        .mode(mode)
        .lease(LEASE_DURATION)
        .backoff(Duration::from_millis(50))
        .attempts(3);
    let (name, spec) = queue.setting();
    let new_topic = NewTopic::new(queue_topic()).partitions(PARTITIONS).setting(name, spec);

    while let Err(error) = client.admin().create_topic(new_topic.clone()).await {
        if error.code() == Some(crate::api::Code::TopicExists) {
            break;
        }
        harness.set_wait_reason(format!("the queue's topic to be created (last error: {error})"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    while let Err(error) = client.admin().ensure_schedule(&queue_topic()).await {
        harness.set_wait_reason(format!("the schedule topic to be created (last error: {error})"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let is_keyed = mode != QueueMode::Any;
    harness.record(
        0,
        EventKind::QueueCreated {
            is_keyed,
            credit: JOBS_PER_WORKER_MAX,
            lease_ms: u64::try_from(LEASE_DURATION.as_millis()).unwrap_or(u64::MAX),
        },
    );
}

/// Sends numbered jobs until the run stops injecting faults.
pub async fn produce(harness: Rc<impl QueueHarness>, process: u32) {
    let client = harness.connect(process).await;
    let producer = client.producer().build();

    let mut n = 0_u64;
    while !harness.faults_stopped() {
        let record = Record::new(queue_topic(), n.to_string()).key((n % DISTINCT_KEY_COUNT).to_string());
        let at_ms = harness.env().now_ms() + harness.env().random_below(1_000);
        let record =
            if n.is_multiple_of(SCHEDULED_JOB_ONE_IN) { record.deliver_at(&schedule_topic(), at_ms) } else { record };
        if let Ok(receipt) = producer.send(record).await {
            let _ = receipt.await;
        }
        n += 1;
        tokio::time::sleep(Duration::from_millis(harness.env().random_below(60))).await;
    }

    let _ = producer.close().await;
    client.close();
}

fn parse_number(text: Option<&[u8]>) -> u64 {
    text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0)
}

/// A guard that records the end of a job when dropped, including when its worker crashes.
struct JobGuard<R: QueueHarness> {
    harness: Rc<R>,
    process: u32,
    job_id: (u32, u64),
}

impl<R: QueueHarness> Drop for JobGuard<R> {
    fn drop(&mut self) {
        let (partition, offset) = self.job_id;
        self.harness.record(self.process, EventKind::JobStopped { partition, offset });
    }
}

async fn process_job(harness: Rc<impl QueueHarness>, process: u32, mut job: Job) {
    let Delivery { partition, offset, attempt, .. } = job.record;
    let n = parse_number(job.record.value.as_deref());
    let key = parse_number(job.record.key.as_deref());
    harness.record(process, EventKind::JobStarted { partition, offset, key, attempt });
    let guard = JobGuard { harness: harness.clone(), process, job_id: (partition, offset) };

    let is_slow = !harness.faults_stopped() && harness.env().random_below(SLOW_ATTEMPT_ONE_IN) == 0;
    let duration = Duration::from_millis(if is_slow { 2_500 } else { 5 + harness.env().random_below(30) });
    let is_lost = tokio::time::timeout(duration, job.lost()).await.is_ok();
    drop(guard);
    if is_lost {
        return;
    }

    if n.is_multiple_of(FAILING_JOB_ONE_IN) || harness.env().random_below(10) == 0 {
        let failure = Failure::again("injected failure");
        let failure = if n.is_multiple_of(FAILING_JOB_ONE_IN) { failure } else { failure.after(duration) };
        if job.fail(failure).await.is_ok() {
            harness.record(process, EventKind::JobFailed { partition, offset });
        }
    } else if job.done().await.is_ok() {
        harness.record(process, EventKind::JobDone { partition, offset });
    }
}

/// Runs a worker until no more jobs will come; occasionally the worker leaves, or crashes while it holds leased jobs.
pub async fn run_worker(harness: Rc<impl QueueHarness>, process: u32) {
    let mut client = harness.connect(process).await;
    while !harness.is_drained() {
        let Ok(mut jobs) =
            client.worker(worker_group()).topics([queue_topic()]).concurrency(JOBS_PER_WORKER_MAX).jobs().await
        else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };

        let mut running = tokio::task::JoinSet::new();
        let lifetime = Duration::from_millis(1_000 + harness.env().random_below(10_000));
        let receive_jobs = async {
            while let Some(Ok(job)) = jobs.next().await {
                running.spawn_local(process_job(harness.clone(), process, job));
            }
        };
        let _ = tokio::time::timeout(lifetime, receive_jobs).await;

        if !harness.faults_stopped() && harness.env().random_below(3) == 0 {
            client.close();
            running.abort_all();
            while running.join_next().await.is_some() {}
            client = harness.connect(process).await;
        } else {
            let closed = jobs.close();
            while running.join_next().await.is_some() {}
            let _ = tokio::time::timeout(LEASE_DURATION, closed).await;
        }
    }

    client.close();
}

/// Waits until schedule and queue are empty, and records the jobs' outcomes.
pub async fn drain_and_record_outcomes(harness: &impl QueueHarness) {
    let client = harness.connect(AUDITOR_CLIENT_ID).await;
    let scheduled = wait_until_drained(harness, &client, &Admin::schedule_group(), schedule_topic()).await;
    // A schedule counts the jobs that it released as dead.
    harness.record(
        AUDITOR_CLIENT_ID,
        EventKind::ScheduleTotals { released: scheduled.iter().map(|it| it.state.dead).sum() },
    );

    for QueueState { partition, state, .. } in
        wait_until_drained(harness, &client, &worker_group(), queue_topic()).await
    {
        let settled = [state.accepted, state.dead, state.expired, state.purged];
        harness.record(AUDITOR_CLIENT_ID, EventKind::QueueTotals { partition, end: state.end, settled });
    }

    for job in read_topic(harness, &client, &queue_topic())
        .await
        .iter()
        .filter(|job| header_value(job, SCHEDULE_HEADER).is_some())
    {
        harness.record(
            AUDITOR_CLIENT_ID,
            EventKind::JobReleased { partition: job.partition, job: parse_number(job.value.as_deref()) },
        );
    }

    for dead_letter in read_topic(harness, &client, &"work.workers.dead".parse().expect("a valid topic name")).await {
        let partition =
            u32::try_from(parse_number(header_value(&dead_letter, "dead-letter-partition"))).unwrap_or(u32::MAX);
        harness.record(
            AUDITOR_CLIENT_ID,
            EventKind::DeadLetter { partition, offset: parse_number(header_value(&dead_letter, "dead-letter-offset")) },
        );
    }

    client.close();
}

fn header_value<'a>(record: &'a Delivery, name: &str) -> Option<&'a [u8]> {
    record.headers.iter().find(|header| header.name == name)?.value.as_deref()
}

/// Waits until a queue is empty. Records still in the schedule are cancelled: its leader's clock may be minutes behind.
async fn wait_until_drained(
    harness: &impl QueueHarness,
    client: &Client,
    group: &GroupName,
    topic: TopicName,
) -> Vec<QueueState> {
    let admin = client.admin();
    loop {
        match admin.describe_queue(group, std::slice::from_ref(&topic), None).await {
            Ok(states) if states.iter().all(|it| it.state.unsettled == 0) => return states,
            states => {
                harness.set_wait_reason(format!("the queue of topic {topic} to drain (last state: {states:?})"));
                for QueueState { partition, state, .. } in
                    states.into_iter().flatten().filter(|_| topic == schedule_topic())
                {
                    for offset in state.start..state.end {
                        let _ = admin.cancel(&topic, partition, offset).await;
                    }
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Reads all records of a topic; none, if there is no such topic.
async fn read_topic(harness: &impl QueueHarness, client: &Client, topic: &TopicName) -> Vec<Delivery> {
    loop {
        let read_all = async {
            let mut records = Vec::new();
            if client.admin().topics().await?.iter().any(|known| known.name == *topic) {
                let mut reader = client.read_all(topic).await?;
                while let Some(batch) = reader.next().await? {
                    records.extend(batch);
                }
            }
            anyhow::Ok(records)
        };
        match read_all.await {
            Ok(records) => return records,
            Err(error) => harness.set_wait_reason(format!("a complete read of topic {topic} (last error: {error})")),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
