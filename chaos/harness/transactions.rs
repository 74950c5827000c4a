//! The transaction workload, which runs alongside the main topic's, on simulated and on real nodes.
//!
//! ```text
//!             ┌▶ txn.input ─▶ consumer group ─▶ txn.copies
//!  producers ─┤
//!             └▶ txn.jobs ──▶ work queue ─────▶ txn.results
//! ```
//! Each step is a transaction. While faults are injected, some are aborted after their records were written, and some
//! clients crash during a commit or lose their leases before it.

use super::jobs::{QueueHarness, by_chance, read_topic, wait_until_empty};
use futures_util::future::{join, join_all};
use highwater_checker::history::{EventKind, TransactionEvent, TransactionTopic};
use highwater_client::{Client, Delivery, Job, NewQueue, NewTopic, Record, Transaction};
use highwater_protocol::{
    api::Code,
    types::{GroupName, Position, TopicName},
};
use std::{cell::Cell, time::Duration};
use tokio::time::{sleep, timeout};

const PARTITIONS: u32 = 2;
const COPIERS: GroupName = GroupName::from_static("txn-copiers");
const TOPICS: [TransactionTopic; 4] =
    [TransactionTopic::Input, TransactionTopic::Copies, TransactionTopic::Jobs, TransactionTopic::Results];

/// Ids in the history of the consumer group's members.
pub const COPIER_IDS: [u32; 2] = [87, 88];
/// Those of the other clients.
const PRODUCER_IDS: [u32; 2] = [85, 86];
const WORKER_IDS: [u32; 2] = [89, 90];
const AUDITOR_ID: u32 = 91;

/// The timeout of transactions and of group sessions, and the length of leases. A crash stops the flow that long.
const TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The most records that a consumer or a worker processes in one transaction.
const BATCH_RECORDS_MAX: usize = 16;
/// Chances of a transaction's misfortunes, as one in this many.
const ABORT_ONE_IN: u64 = 6;
const CRASH_ONE_IN: u64 = 30;
const LEASE_LOSS_ONE_IN: u64 = 12;
/// The latest time of a crash after the start of a commit, in microseconds.
const CRASH_DELAY_US_MAX: u64 = 30_000;

fn worker_group(harness: &impl QueueHarness) -> GroupName {
    harness.shared_queue_name().unwrap_or(GroupName::from_static("txn-workers"))
}

/// Returns the name of one of the workload's topics.
pub fn name_of(topic: TransactionTopic) -> TopicName {
    TopicName::from_static(match topic {
        TransactionTopic::Input => "txn.input",
        TransactionTopic::Copies => "txn.copies",
        TransactionTopic::Jobs => "txn.jobs",
        TransactionTopic::Results => "txn.results",
    })
}

/// Whether a topic belongs to this workload.
pub fn is_transaction_topic(name: &TopicName) -> bool {
    name.as_str().starts_with("txn.")
}

/// Returns the value of a record with this id and source.
pub fn format_ids(id: u64, source: Option<u64>) -> String {
    source.map_or_else(|| id.to_string(), |source| format!("{id} {source}"))
}

/// Returns the id in a record's value, and that of its source.
pub fn parse_ids(value: &[u8]) -> (u64, Option<u64>) {
    let text = String::from_utf8_lossy(value);
    let mut ids = text.split(' ').map(|id| id.parse().unwrap_or(u64::MAX));
    (ids.next().unwrap_or(u64::MAX), ids.next())
}

/// Creates the workload's topics, retrying until all exist.
pub async fn create_topics(harness: &impl QueueHarness, client: &Client) {
    for topic in TOPICS {
        let mut new_topic = NewTopic::new(name_of(topic)).partitions(PARTITIONS);
        if topic == TransactionTopic::Jobs {
            let queue = NewQueue::new(worker_group(harness), [name_of(topic)]);
            let queue = queue.lease(TIMEOUT).backoff(Duration::ZERO).attempts(100);
            let (name, spec) = queue.setting();
            new_topic = new_topic.setting(name, spec);
        }

        while let Err(error) = client.admin().create_topic(new_topic.clone()).await {
            if error.code() == Some(Code::TopicExists) {
                break;
            }
            harness.set_wait_reason(format!("topic {} to be created (last error: {error})", name_of(topic)));
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Runs all clients until the faults have stopped and all records are processed, and records the topics' contents.
/// `other_producers` may write inputs and jobs too, until it returns.
pub async fn run(harness: &impl QueueHarness, other_producers: impl Future<Output = ()>) {
    let workload = Workload { harness, next_id: Cell::new(0), is_drained: Cell::new(false) };
    let produce_and_audit = async {
        join(join_all(PRODUCER_IDS.map(|process| workload.produce(process))), other_producers).await;
        workload.audit().await;
    };
    tokio::join!(
        biased;
        produce_and_audit,
        join_all(COPIER_IDS.map(|process| workload.copy(process))),
        join_all(WORKER_IDS.map(|process| workload.work(process))),
    );
}

struct Workload<'a, H> {
    harness: &'a H,
    next_id: Cell<u64>,
    is_drained: Cell<bool>,
}

/// The state of a client after a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Survives,
    Crashes,
}

impl<H: QueueHarness> Workload<'_, H> {
    fn record(&self, process: u32, event: TransactionEvent) {
        self.harness.record(process, EventKind::Transaction(event));
    }

    fn has_misfortune(&self, one_in: u64) -> bool {
        !self.harness.faults_stopped() && by_chance(self.harness.env(), one_in)
    }

    /// Whether a client that connected after this many switchovers still has work to do.
    fn keeps_client(&self, switchovers: u32) -> bool {
        !self.is_drained.get() && self.harness.switchovers() == switchovers
    }

    /// Records that a record was received, and returns its id as the source of an output.
    fn receive(&self, process: u32, record: &Delivery) -> Option<u64> {
        let (id, _) = parse_ids(record.value.as_deref().unwrap_or_default());
        self.record(process, TransactionEvent::Received { id });
        Some(id)
    }

    async fn produce(&self, process: u32) {
        let env = self.harness.env();
        let mut switchovers = self.harness.switchovers();
        let mut client = self.harness.connect(process).await;
        while !self.harness.faults_stopped() {
            if std::mem::replace(&mut switchovers, self.harness.switchovers()) != switchovers {
                client.close();
                client = self.harness.connect(process).await;
            }
            let topic = || if by_chance(env, 2) { TransactionTopic::Input } else { TransactionTopic::Jobs };
            let outputs = (0..=env.random_below(5)).map(|_| (topic(), None)).collect();
            if self.transact(process, &client, client.transaction(), outputs).await == Fate::Crashes {
                client = self.harness.connect(process).await;
            }
            sleep(Duration::from_millis(env.random_below(150)) + self.harness.transaction_pause()).await;
        }
        client.close();
    }

    async fn copy(&self, process: u32) {
        while !self.is_drained.get() {
            let switchovers = self.harness.switchovers();
            let client = self.harness.connect(process).await;
            let builder = client.consumer().start(Position::Earliest).session(TIMEOUT);
            let joined = builder.poll_records_max(BATCH_RECORDS_MAX).join(COPIERS, [name_of(TransactionTopic::Input)]);
            let report = |error: &_| self.harness.set_wait_reason(format!("a member to join (last error: {error})"));
            let mut consumer = joined.await.inspect_err(report).ok();

            while let Some(consumer) = consumer.as_mut().filter(|_| self.keeps_client(switchovers)) {
                let Ok(batch) = timeout(RETRY_DELAY, consumer.batch()).await else { continue };
                let Ok(batch) = batch else { break };
                let outputs = batch.iter().map(|it| (TransactionTopic::Copies, self.receive(process, it))).collect();
                let mut transaction = client.transaction();
                transaction.finish(batch);
                if self.transact(process, &client, transaction, outputs).await == Fate::Crashes {
                    break;
                }
            }

            client.close();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn work(&self, process: u32) {
        while !self.is_drained.get() {
            let switchovers = self.harness.switchovers();
            let mut client = self.harness.connect(process).await;
            let worker = client.worker(worker_group(self.harness)).topics([name_of(TransactionTopic::Jobs)]);
            let mut stream = worker.concurrency(BATCH_RECORDS_MAX).jobs().await.ok();

            while let Some(stream) = stream.as_mut().filter(|_| self.keeps_client(switchovers)) {
                let Ok(jobs) = timeout(RETRY_DELAY, stream.batch(BATCH_RECORDS_MAX)).await else { continue };
                let Some(Ok(jobs)) = jobs else { break };
                let outputs = jobs.iter().map(|it| (TransactionTopic::Results, self.receive(process, &it.record)));
                let outputs = outputs.collect();

                // The worker's connections close, which frees its leases, and it commits over new ones.
                let loses_leases = self.has_misfortune(LEASE_LOSS_ONE_IN);
                if loses_leases {
                    client.close();
                    client = self.harness.connect(process).await;
                }

                let mut transaction = client.transaction();
                jobs.into_iter().for_each(|job| transaction.done(job));
                if self.transact(process, &client, transaction, outputs).await == Fate::Crashes || loses_leases {
                    break;
                }
            }

            client.close();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Adds records with these topics and sources to a transaction, ends it, and records what the client learns.
    async fn transact(
        &self,
        process: u32,
        client: &Client,
        transaction: Transaction,
        outputs: Vec<(TransactionTopic, Option<u64>)>,
    ) -> Fate {
        let records = outputs.len() as u64;
        let first = self.next_id.replace(self.next_id.get() + records);
        self.record(process, TransactionEvent::Began { first, records });

        let mut transaction = transaction.timeout(TIMEOUT);
        let is_sent = send_all(&mut transaction, first, outputs).await.is_ok();
        if !is_sent || self.has_misfortune(ABORT_ONE_IN) {
            drop(transaction.write_records().await);
            self.record(process, TransactionEvent::Ended { first, is_committed: false });
            join_all(transaction.abort().into_iter().map(Job::interrupt)).await;
            return Fate::Survives;
        }

        let fate = if self.has_misfortune(CRASH_ONE_IN) { Fate::Crashes } else { Fate::Survives };
        let crash = async {
            if fate == Fate::Crashes {
                sleep(Duration::from_micros(self.harness.env().random_below(CRASH_DELAY_US_MAX))).await;
                client.close();
            }
        };
        let (result, ()) = tokio::join!(biased; transaction.commit(), crash);
        if !matches!(&result, Err(error) if error.maybe_done()) {
            self.record(process, TransactionEvent::Ended { first, is_committed: result.is_ok() });
        }
        fate
    }

    /// Waits until the consumer group and the queue have processed all records, and reads the topics.
    async fn audit(&self) {
        let harness = self.harness;
        let client = harness.connect(AUDITOR_ID).await;
        let admin = client.admin();
        let input = name_of(TransactionTopic::Input);

        // Reading to the end waits for the open transactions, so no more inputs or jobs appear afterwards.
        self.record_contents(&client, [TransactionTopic::Input, TransactionTopic::Jobs]).await;
        wait_until_empty(harness, &client, &worker_group(harness), name_of(TransactionTopic::Jobs)).await;
        loop {
            let ends = admin.list_offsets(&input, Position::Latest).await;
            let committed = admin.committed(&COPIERS, &input).await;
            if ends.is_ok() && ends == committed {
                break;
            }
            harness.set_wait_reason(format!("group {COPIERS} to get from the offsets {committed:?} to {ends:?}"));
            sleep(RETRY_DELAY).await;
        }

        self.is_drained.set(true);
        self.record_contents(&client, [TransactionTopic::Copies, TransactionTopic::Results]).await;
        self.record(AUDITOR_ID, TransactionEvent::Audited);
        client.close();
    }

    async fn record_contents(&self, client: &Client, topics: [TransactionTopic; 2]) {
        for topic in topics {
            self.harness.set_wait_reason(format!("a complete read of topic {}", name_of(topic)));
            for record in read_topic(self.harness, client, &name_of(topic)).await {
                let (id, source) = parse_ids(record.value.as_deref().unwrap_or_default());
                self.record(AUDITOR_ID, TransactionEvent::Stored { topic, id, source });
            }
        }
    }
}

async fn send_all(
    transaction: &mut Transaction,
    first: u64,
    outputs: Vec<(TransactionTopic, Option<u64>)>,
) -> anyhow::Result<()> {
    for (id, (topic, source)) in (first..).zip(outputs) {
        let partition = u32::try_from(id % u64::from(PARTITIONS)).unwrap_or(0);
        transaction.send(Record::new(name_of(topic), format_ids(id, source)).partition(partition)).await?;
    }
    Ok(())
}
