//! What the cases share: temporary topics, bulk loading, workers, and waiting for the cluster.

use super::{Case, QueuesArgs};
use crate::{CommandContext, bench::delete_temp_topic, error_with_advice};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use highwater_client::{Client, Job, Jobs, NewTopic, Producer, Record, WorkError, Worker};
use highwater_protocol::{
    batch::Compression,
    clock, limits,
    types::{GroupName, Position, QueueConfig, QueueMode, QueueSpec, TopicName, settings::Setting},
};
use std::{cell::RefCell, collections::BTreeSet, fmt::Display, slice, time::Duration};

/// Name of the queue of each case.
pub(super) const QUEUE: GroupName = GroupName::from_static("bench");
/// Time without progress after which a case fails.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of jobs that a worker holds when it settles records in bulk.
const BULK_CONCURRENCY: usize = 20_000;
/// Time for which a bulk load waits to fill a batch.
const BULK_LINGER: Duration = Duration::from_secs(5);
/// The number and size of the records that fill the nodes' caches: 320 MB, above [`limits::CACHE_BYTES_DEFAULT`].
const FILLER_RECORDS: u64 = 320_000;
const FILLER_RECORD_BYTES: usize = 1_000;
/// Bounds of the interval at which an offset is polled. It is a hundredth of the time waited so far.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The parameters and temporary topics of one case.
pub(super) struct Fixture<'a> {
    pub(super) context: &'a CommandContext,
    pub(super) args: &'a QueuesArgs,
    pub(super) client: &'a Client,
    pub(super) records: u64,
    pub(super) case: Case,
    value: Bytes,
    pub(super) topic_prefix: String,
    topics: RefCell<BTreeSet<TopicName>>,
}

impl<'a> Fixture<'a> {
    pub(super) fn new(context: &'a CommandContext, args: &'a QueuesArgs, client: &'a Client, case: Case) -> Self {
        let (records, size) = case.default_load();
        Self {
            context,
            args,
            client,
            records: args.records.unwrap_or(records),
            case,
            value: vec![b'x'; args.size.unwrap_or(size)].into(),
            topic_prefix: format!("bench-{:016x}", highwater_raft::env::Env::real().random_u64()),
            topics: RefCell::default(),
        }
    }

    pub(super) fn mode(&self) -> QueueMode {
        self.args.mode.unwrap_or_default()
    }

    /// Returns the definition of a queue in the chosen mode.
    pub(super) fn queue_config(&self) -> QueueConfig {
        QueueSpec { mode: self.mode(), ..QueueSpec::default() }.into()
    }

    pub(super) fn report_progress(&self, step: impl Display) {
        self.context.print_hint(|| format!("{}: {step}", self.case.name()));
    }

    /// Creates a temporary topic, and with `queue` the queue [`QUEUE`] so defined. Returns when it has leaders.
    pub(super) async fn create_topic(
        &self,
        role: &str,
        partitions: u32,
        queue: Option<&QueueConfig>,
    ) -> anyhow::Result<TopicName> {
        let name: TopicName = format!("{}-{role}", self.topic_prefix).parse()?;
        self.topics.borrow_mut().insert(name.clone());

        let mut topic = NewTopic::new(name.clone()).partitions(partitions);
        if let Some(config) = queue {
            topic = topic.with(Setting::Queue(&QUEUE, config));
        }
        self.client.admin().create_topic(topic).await.map_err(error_with_advice)?;
        self.record_count(&name).await?;
        Ok(name)
    }

    /// Deletes the temporary topics, with their schedules and dead-letter topics.
    pub(super) async fn delete_topics(&self) -> anyhow::Result<()> {
        let admin = self.client.admin();
        for topic in self.topics.take() {
            delete_temp_topic(&admin, &topic).await?;
        }

        // Derived topics go last, because a queue with pending dead letters would create its topic again.
        for topic in admin.topics().await.map_err(error_with_advice)? {
            if topic.name.as_str().starts_with(&self.topic_prefix) {
                delete_temp_topic(&admin, &topic.name).await?;
            }
        }
        Ok(())
    }

    /// Returns a record of the case's size. In a keyed queue, each `number` has a key of its own.
    pub(super) fn record(&self, topic: &TopicName, number: u64) -> Record {
        let record = self.unkeyed_record(topic);
        if self.mode() == QueueMode::Keyed { record.key(number.to_string()) } else { record }
    }

    pub(super) fn unkeyed_record(&self, topic: &TopicName) -> Record {
        Record::new(topic.clone(), self.value.clone())
    }

    /// Returns a producer that sends each record at once.
    pub(super) fn prompt_producer(&self) -> Producer {
        self.client.producer().compression(self.args.compression).linger(Duration::ZERO).build()
    }

    /// Produces records in full batches, and returns the time until all were acknowledged.
    pub(super) async fn produce(&self, records: impl Iterator<Item = Record>) -> anyhow::Result<Duration> {
        self.produce_with(self.args.compression, records).await
    }

    /// Produces enough uncompressed records to fill the nodes' caches.
    pub(super) async fn fill_caches(&self, topic: &TopicName) -> anyhow::Result<()> {
        let value = Bytes::from(vec![b'x'; FILLER_RECORD_BYTES]);
        let records = (0..FILLER_RECORDS).map(|_| Record::new(topic.clone(), value.clone()));
        self.produce_with(Compression::None, records).await.map(drop)
    }

    async fn produce_with(
        &self,
        compression: Compression,
        records: impl Iterator<Item = Record>,
    ) -> anyhow::Result<Duration> {
        let producer = self.client.producer().compression(compression).linger(BULK_LINGER);
        let producer = producer.batch_bytes(limits::BATCH_BYTES_MAX as usize).build();

        let started = clock::now();
        for record in records {
            drop(producer.send(record).await.map_err(error_with_advice)?);
            // The batches are sent by other tasks of this thread.
            tokio::task::coop::consume_budget().await;
        }
        producer.close().await.map_err(error_with_advice)?;
        Ok(clock::now() - started)
    }

    /// Returns the number of records that were ever appended to a topic.
    pub(super) async fn record_count(&self, topic: &TopicName) -> anyhow::Result<u64> {
        let ends = self.client.admin().list_offsets(topic, Position::Latest).await.map_err(error_with_advice)?;
        Ok(ends.values().sum())
    }

    /// Waits until a topic has `count` records. Fails if it gets more, since none may be delivered twice.
    pub(super) async fn wait_for_records(&self, topic: &TopicName, count: u64) -> anyhow::Result<()> {
        wait_for_count(&format!("records in {topic}"), count, async || self.record_count(topic).await).await
    }

    /// Waits until the queue [`QUEUE`] of a topic has moved `count` records to its dead-letter topic.
    pub(super) async fn wait_for_dead_letters(&self, topic: &TopicName, count: u64) -> anyhow::Result<()> {
        let admin = self.client.admin();
        wait_for_count("dead letters", count, async || {
            let states = admin.describe_queue(&QUEUE, slice::from_ref(topic), None).await.map_err(error_with_advice)?;
            Ok(states.iter().map(|partition| partition.state.dead).sum())
        })
        .await
    }

    /// Returns a worker of the queue [`QUEUE`].
    pub(super) fn worker(&self, topic: &TopicName) -> Worker {
        self.client.worker(QUEUE).topics([topic.clone()])
    }

    /// Takes `count` jobs from the queue [`QUEUE`] as fast as possible, and settles each with `settle`.
    pub(super) async fn settle_in_bulk<F: Future<Output = Result<(), WorkError>>>(
        &self,
        topic: &TopicName,
        count: u64,
        settle: impl Fn(Job) -> F,
    ) -> anyhow::Result<()> {
        let mut jobs = self.worker(topic).concurrency(BULK_CONCURRENCY).jobs().await.map_err(error_with_advice)?;
        let mut settling = FuturesUnordered::<F>::new();
        let mut taken = 0;
        while taken < count || !settling.is_empty() {
            tokio::select! {
                biased;
                Some(settled) = settling.next() => settled.map_err(error_with_advice)?,
                batch = next_jobs(&mut jobs, BULK_CONCURRENCY), if taken < count => {
                    let batch = batch?;
                    taken += batch.len() as u64;
                    settling.extend(batch.into_iter().map(&settle));
                }
            }
        }
        jobs.close().await;
        Ok(())
    }
}

/// Waits for at least one job, and returns up to `count_max`. Cancel safe.
pub(super) async fn next_jobs(jobs: &mut Jobs, count_max: usize) -> anyhow::Result<Vec<Job>> {
    let batch = tokio::time::timeout(STALL_TIMEOUT, jobs.batch(count_max)).await;
    let batch = batch.with_context(|| format!("no job arrived within {} s", STALL_TIMEOUT.as_secs()))?;
    batch.context("the worker stopped")?.map_err(error_with_advice)
}

/// Polls a growing count until it is `expected`.
pub(super) async fn wait_for_count(
    what: &str,
    expected: u64,
    read: impl AsyncFn() -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let started = clock::now();
    let mut progress = (0, started);
    loop {
        let count = read().await?;
        anyhow::ensure!(count <= expected, "expected {expected} {what}, but found {count}");
        if count == expected {
            return Ok(());
        }

        let now = clock::now();
        if count > progress.0 {
            progress = (count, now);
        }
        let stalled = now - progress.1;
        anyhow::ensure!(stalled < STALL_TIMEOUT, "stalled for {} s at {count} of {expected} {what}", stalled.as_secs());
        tokio::time::sleep(((now - started) / 100).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

pub(super) fn per_second(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}

pub(super) fn to_millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
