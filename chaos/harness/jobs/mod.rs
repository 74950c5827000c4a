//! The work queue workload, which runs alongside the main topic's: numbered jobs with keys, some of which are
//! scheduled, cancelled, slow, failing or poisonous, and workers that join, leave and crash. It runs on simulated and
//! on real nodes.
//!
//! The schedule is the topic that holds delayed jobs until they are due. The history is the list of events that the
//! checker reads; a process is a client, by its id there.

mod actors;
mod audit;
mod producer;
mod worker;
mod workload;

pub use audit::drain_and_record_outcomes;
pub(super) use audit::{read_topic, wait_until_empty};
pub use producer::produce;
pub use worker::{declare_filter, run_worker};
pub use workload::QueueWorkload;

use highwater_checker::history::EventKind;
use highwater_client::{Client, NewQueue, NewTopic};
use highwater_protocol::{
    batch::RecordHeader,
    types::{GroupName, QueueMode, TopicName, settings::Setting},
};
use highwater_raft::{env::Env, observe::digest};
use std::time::Duration;

/// Partitions of the queue's topic.
const PARTITIONS: u32 = 2;
/// Id in the history of the client that sends the jobs.
pub const PRODUCER_CLIENT_ID: u32 = 71;
/// Ids in the history of the workers.
pub const WORKER_CLIENT_IDS: std::ops::Range<u32> = 72..75;
/// Lease time, after which a silent worker loses its jobs.
const LEASE_DURATION: Duration = Duration::from_secs(5);
/// Delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Name of the header with the job's number.
pub const NUMBER_HEADER: &str = "job";
/// Name of the header with the job's class, by which workers filter.
pub const CLASS_HEADER: &str = "class";
/// Number of classes of job.
const CLASS_COUNT: u64 = 3;
/// Name of the header that a scheduled job has, with its delay in milliseconds.
const DELAY_HEADER: &str = "delay";

/// The interface that the queue workload needs from a simulated or real run.
#[allow(async_fn_in_trait, reason = "workloads run on one thread, so their futures need not be Send")]
pub trait QueueHarness: 'static {
    /// Returns the workload's settings.
    fn workload(&self) -> &QueueWorkload;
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
    /// Returns the name that all work queues must have instead of their own, so that a gateway's clients share them.
    fn shared_queue_name(&self) -> Option<GroupName> {
        None
    }
    /// Returns the number of switchovers so far. After one, clients must connect again to reach the primary cluster.
    fn switchovers(&self) -> u32 {
        0
    }
    /// Returns the time that producers of transactions wait after each one, besides their random pause.
    fn transaction_pause(&self) -> Duration {
        Duration::ZERO
    }
}

/// Serde helpers that write a queue mode by its name, for scripts and scenarios.
pub mod by_name {
    use highwater_protocol::types::QueueMode;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};

    /// Writes the mode by its name.
    pub fn serialize<S: Serializer>(mode: &Option<QueueMode>, serializer: S) -> Result<S::Ok, S::Error> {
        mode.map(QueueMode::name).serialize(serializer)
    }

    /// Reads a mode by its name.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<QueueMode>, D::Error> {
        String::deserialize(deserializer)?.parse().map(Some).map_err(D::Error::custom)
    }
}

fn schedule_topic() -> TopicName {
    "work.later".parse().expect("a valid topic name")
}

/// Returns the name of the queue's topic.
pub fn queue_topic() -> TopicName {
    "work".parse().expect("a valid topic name")
}

/// Whether a topic holds the queue's jobs or its dead letters.
pub fn is_queue_topic(name: &TopicName) -> bool {
    name.to_string() == "work" || name.to_string().starts_with("work.")
}

fn worker_group(harness: &impl QueueHarness) -> GroupName {
    harness.shared_queue_name().unwrap_or(GroupName::from_static("workers"))
}

/// Creates the queue's topic and its schedule, retrying until both exist.
pub async fn create_queue(harness: &impl QueueHarness, client: &Client, mode: QueueMode) {
    let workload = harness.workload();
    let queue = NewQueue::new(worker_group(harness), [queue_topic()])
        .mode(mode)
        .lease(LEASE_DURATION)
        .backoff(Duration::from_millis(50))
        .attempts(workload.attempts);
    let (name, spec) = queue.setting();
    let new_topic = NewTopic::new(queue_topic()).partitions(PARTITIONS).setting(name, spec);

    while let Err(error) = client.admin().create_topic(new_topic.clone()).await {
        if error.code() == Some(highwater_protocol::api::Code::TopicExists) {
            break;
        }
        harness.set_wait_reason(format!("the queue's topic to be created (last error: {error})"));
        tokio::time::sleep(RETRY_DELAY).await;
    }

    while let Err(error) = client.admin().ensure_schedule(&queue_topic()).await {
        harness.set_wait_reason(format!("the schedule topic to be created (last error: {error})"));
        tokio::time::sleep(RETRY_DELAY).await;
    }

    if let Some(retention_ms) = workload.schedule_retention_ms {
        let settings = vec![Setting::RetentionMs(Some(retention_ms)).change()];
        while let Err(error) = client.admin().alter_topic(&schedule_topic(), settings.clone(), 0).await {
            harness.set_wait_reason(format!("the schedule's retention to be set (last error: {error})"));
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    harness.record(
        0,
        EventKind::QueueCreated {
            is_keyed: mode != QueueMode::Any,
            credit: workload.concurrency,
            lease_ms: u64::try_from(LEASE_DURATION.as_millis()).unwrap_or(u64::MAX),
            attempts_max: Some(workload.attempts),
        },
    );
}

/// Whether a setting of the form `…_one_in` selects the job.
pub fn is_selected(job: u64, one_in: u64) -> bool {
    one_in > 0 && job.is_multiple_of(one_in)
}

/// Returns true with a chance of 1 in `one_in`; never, if that is 0.
pub fn by_chance(env: &Env, one_in: u64) -> bool {
    one_in > 0 && env.random_below(one_in) == 0
}

/// Draws a number from a range, with both ends included.
pub fn random_in(env: &Env, (min, max): (u64, u64)) -> u64 {
    min + env.random_below(max.saturating_sub(min) + 1)
}

/// Parses a decimal number; anything else is 0.
pub fn parse_number(text: Option<&[u8]>) -> u64 {
    text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0)
}

fn header_value<'a>(headers: &'a [RecordHeader], name: &str) -> Option<&'a [u8]> {
    headers.iter().find(|header| header.name == name)?.value.as_deref()
}

/// Returns a hash over everything that the producer put into a job's record.
fn job_digest(key: Option<&[u8]>, value: Option<&[u8]>, headers: &[RecordHeader]) -> u64 {
    let header_values = [NUMBER_HEADER, CLASS_HEADER, DELAY_HEADER].map(|name| header_value(headers, name));
    digest([key, value].into_iter().chain(header_values).flat_map(|field| [field.unwrap_or_default(), b"/"]))
}
