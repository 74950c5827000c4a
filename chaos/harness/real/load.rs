//! The load on real nodes: pipelining producers and a consumer group of two members, all recorded in the history (the
//! list of events that the checker reads). The observers, a standalone reader and a watcher of offsets, are in
//! `readers`; the final comparison of replicas is in `replicas`. A process is a client, by its id in the history.

mod health;
mod queue;
mod readers;
mod replicas;

use super::end_offsets;
use crate::{
    recorder,
    workload::{admin_outcome, decode, encode},
};
use anyhow::Context as _;
use futures_util::FutureExt as _;
use highwater_checker::history::{EventKind, History, Operation, Value};
use highwater_client::{
    AdminError, Client, Code, ConsumeError, Delivery, Dialer, NewTopic, ProduceError, Producer, Record,
};
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::{
    cell::{Cell, Ref, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

pub(super) struct Load {
    client: Client,
    /// The observers' client. It has its own connections, so that its abandoned requests do not disturb the load.
    observer_client: Client,
    /// The dialer of both clients.
    dialer: Arc<dyn Dialer>,
    topic: TopicName,
    partitions: u32,
    started_at: Instant,
    /// The load's start time in microseconds, on the monotonic clock with which nodes also stamp their internal events.
    started_at_us: u64,
    history: RefCell<History>,
    acks: RefCell<Vec<Ack>>,
    /// The time at which producers were stopped.
    stopped_at: Cell<Option<Instant>>,
    /// Offsets that were delivered to the consumer group, per partition.
    delivered: RefCell<DeliveredOffsets>,
    /// The next offset of the standalone reader, which follows one partition.
    reader_offset: Cell<u64>,
    /// Whether the readers have caught up and may stop.
    caught_up: Cell<bool>,
}

/// A record that was acknowledged.
#[derive(Clone, Copy)]
pub(super) struct Ack {
    pub(super) partition: u32,
    pub(super) sent_at: Instant,
    pub(super) acked_at: Instant,
}

type DeliveredOffsets = BTreeMap<u32, BTreeSet<u64>>;

/// A record that was sent and has neither been acknowledged nor failed yet.
struct PendingSend {
    partition: u32,
    value: Value,
    sent_at: Instant,
    receipt: highwater_client::producer::Receipt,
}

/// Interval at which producers check their pending sends for outcomes.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The producers' delivery timeout.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of unacknowledged records per producer. Each partition has an equal share.
const IN_FLIGHT_MAX: usize = 2_000;
/// The consumer group's id in the history.
const GROUP: u32 = 1;
/// Id in the history of the client that creates, lists and deletes the topic.
const ADMIN_CLIENT_ID: u32 = 203;
/// Time for which a node's topic list may be stale after the last fault.
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for removing an interrupted run's topic and group: longer than the session timeout of the group's
/// departed members.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for readers to receive all records once producers have stopped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

impl Load {
    pub(super) fn new(
        [client, observer_client]: [Client; 2],
        dialer: Arc<dyn Dialer>,
        topic: TopicName,
        partitions: u32,
    ) -> Self {
        Self {
            client,
            observer_client,
            dialer,
            topic,
            partitions,
            started_at: Instant::now(),
            started_at_us: recorder::monotonic_us(),
            history: RefCell::default(),
            acks: RefCell::default(),
            stopped_at: Cell::default(),
            delivered: RefCell::default(),
            reader_offset: Cell::default(),
            caught_up: Cell::default(),
        }
    }

    /// Creates the load's topic, as the run's first operation.
    pub(super) async fn create_topic(&self) -> anyhow::Result<()> {
        let operation = Operation::Create { topic: self.topic.to_string(), partitions: self.partitions };
        let topic = NewTopic::new(self.topic.clone()).partitions(self.partitions);
        Ok(self.run_admin_operation(operation, self.client.admin().create_topic(topic)).await.map(drop)?)
    }

    /// Deletes the topic, as the run's last operation, and records the topic list before and after.
    async fn delete_topic(&self) -> anyhow::Result<()> {
        self.record_topic_listing(|exists| exists).await?;
        let operation = Operation::Delete { topic: self.topic.to_string() };
        self.run_admin_operation(operation, self.client.admin().purge_topic(&self.topic)).await?;
        self.record_topic_listing(|exists| !exists).await
    }

    /// Runs an admin operation and records its outcome.
    async fn run_admin_operation<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        self.record(ADMIN_CLIENT_ID, EventKind::Admin { operation: operation.clone() });
        let result = request.await;
        self.record(ADMIN_CLIENT_ID, admin_outcome(operation, &result));
        result
    }

    /// Records whether the run's topic exists, and with how many partitions; other topics are ignored. A node may lag,
    /// so the listing is repeated until `expected`, given whether the topic exists, returns true or `LISTING_TIMEOUT`
    /// has passed.
    async fn record_topic_listing(&self, expected: impl Fn(bool) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + LISTING_TIMEOUT;
        loop {
            let listed = self.client.admin().topics().await;
            let is_expired = Instant::now() > deadline;
            match listed {
                Err(error) if is_expired => return Err(error).context("failed to list topics"),
                Ok(topics) => {
                    let count = |partitions: usize| u32::try_from(partitions).unwrap_or(u32::MAX);
                    let ours = topics.into_iter().filter(|topic| topic.name == self.topic);
                    let topics: BTreeMap<_, _> =
                        ours.map(|topic| (topic.name.to_string(), count(topic.partitions.len()))).collect();
                    let is_final = is_expired || expected(!topics.is_empty());
                    self.record(ADMIN_CLIENT_ID, EventKind::TopicsListed { topics, is_final });
                    if is_final {
                        return Ok(());
                    }
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub(super) fn started_at(&self) -> Instant {
        self.started_at
    }

    pub(super) fn started_at_us(&self) -> u64 {
        self.started_at_us
    }

    /// Takes the history so far, leaving an empty one.
    pub(super) fn take_history(&self) -> History {
        self.history.take()
    }

    /// Returns the acknowledgements in order of arrival.
    pub(super) fn acks(&self) -> Ref<'_, Vec<Ack>> {
        self.acks.borrow()
    }

    /// Returns each acknowledgement's time since the start, and its latency.
    pub(super) fn ack_samples(&self) -> Vec<(Duration, Duration)> {
        self.acks().iter().map(|ack| (ack.acked_at - self.started_at, ack.acked_at - ack.sent_at)).collect()
    }

    /// Counts the records acknowledged within the last second.
    pub(super) fn rate(&self) -> usize {
        let now = Instant::now();
        self.acks().iter().rev().take_while(|ack| now - ack.acked_at < Duration::from_secs(1)).count()
    }

    /// Signals the producers to stop sending.
    pub(super) fn stop(&self) {
        self.stopped_at.set(Some(Instant::now()));
    }

    /// Returns when producers were stopped, or now if they were not.
    pub(super) fn stopped_at(&self) -> Instant {
        self.stopped_at.get().unwrap_or_else(Instant::now)
    }

    pub(super) fn record_fault(&self, text: String) {
        self.record(0, EventKind::Fault { text });
    }

    /// Records that a node's wall clock is `offset_s` seconds ahead from now on.
    pub(super) fn record_clock_offset(&self, node: u32, offset_s: i64) {
        self.record(node, EventKind::ClockSkew { ahead_ms: offset_s.saturating_mul(1_000) });
    }

    /// Records which nodes are healthy and fully reachable from here on.
    pub(super) fn record_healthy_nodes(&self, nodes: impl IntoIterator<Item = u32>) {
        let none = BTreeSet::new;
        let healthy = nodes.into_iter().collect();
        self.record(
            0,
            EventKind::Reachability {
                healthy,
                cut_links: BTreeSet::new(),
                unreachable_nodes: none(),
                isolated_clients: none(),
            },
        );
    }

    fn record(&self, process: u32, kind: EventKind) {
        let at = self.now_us();
        self.history.borrow_mut().push(at, process, kind);
    }

    /// Returns the microseconds since the load started.
    fn now_us(&self) -> u64 {
        recorder::monotonic_us() - self.started_at_us
    }

    /// Logs a failed poll. A damaged batch is recorded as an anomaly, whatever the client does about it.
    fn record_poll_error(&self, process: u32, error: &ConsumeError) {
        if let ConsumeError::Damaged { partition, .. } = error {
            self.record(process, EventKind::DamagedBatch { partition: *partition, text: error.to_string() });
        }
        tracing::warn!(%error, process, "poll failed");
    }

    /// Returns the current leader of each partition.
    pub(super) async fn leaders(&self) -> anyhow::Result<BTreeMap<u32, u32>> {
        let topic = self.client.admin().describe_topic(&self.topic).await?;
        let leaders = (0u32..).zip(topic.partitions).filter_map(|(p, info)| info.leader.map(|leader| (p, leader.0)));
        Ok(leaders.collect())
    }

    /// Returns the nodes of each partition's replicas.
    pub(super) async fn replicas(&self) -> anyhow::Result<Vec<Vec<u32>>> {
        let topic = self.client.admin().describe_topic(&self.topic).await?;
        Ok(topic.partitions.iter().map(|partition| partition.replicas.iter().map(|node| node.0).collect()).collect())
    }

    /// Sends `rate` records per second until stopped, then one more record to each partition, and waits for every
    /// outcome.
    pub(super) async fn produce(self: Rc<Self>, process: u32, rate: u32) -> anyhow::Result<()> {
        let producer =
            self.client.producer().linger(Duration::from_millis(2)).delivery_timeout(DELIVERY_TIMEOUT).build();
        self.record(
            process,
            EventKind::Timeout { ms: u64::try_from(DELIVERY_TIMEOUT.as_millis()).unwrap_or(u64::MAX) },
        );

        let mut pending: Vec<VecDeque<PendingSend>> = (0..self.partitions).map(|_| VecDeque::new()).collect();
        let share = IN_FLIGHT_MAX.div_ceil(pending.len());
        let mut count = 0u64;
        let started = Instant::now();
        while self.stopped_at.get().is_none() {
            let due = started.elapsed().as_secs_f64() * f64::from(rate);
            #[allow(clippy::cast_precision_loss, reason = "the record count is far below 2^53")]
            if (count as f64) >= due || pending.iter().all(|sends| sends.len() >= share) {
                pending.iter_mut().for_each(|sends| self.record_outcomes(process, sends));
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            count += 1;
            // A stalled partition is skipped, so that the others still get records.
            let sends = &mut pending[self.partition_of(count) as usize];
            if sends.len() < share {
                sends.push_back(self.send(&producer, process, count).await?);
            }
        }

        // The earlier records may all predate the last fault; one more per partition shows that each has recovered.
        for _ in 0..self.partitions {
            count += 1;
            pending[self.partition_of(count) as usize].push_back(self.send(&producer, process, count).await?);
        }

        while !pending.iter().all(VecDeque::is_empty) {
            pending.iter_mut().for_each(|sends| self.record_outcomes(process, sends));
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let _ = producer.close().await;
        Ok(())
    }

    fn partition_of(&self, count: u64) -> u32 {
        u32::try_from(count % u64::from(self.partitions)).unwrap_or(0)
    }

    async fn send(&self, producer: &Producer, process: u32, count: u64) -> anyhow::Result<PendingSend> {
        let value = (u64::from(process) << 32) | count;
        let partition = self.partition_of(count);
        let record = Record::new(self.topic.clone(), encode(value)).partition(partition);
        let sent_at = Instant::now();
        let receipt = producer.send(record).await?;
        self.record(process, EventKind::Send { partition, value });
        Ok(PendingSend { partition, value, sent_at, receipt })
    }

    /// Records the outcomes of completed sends.
    fn record_outcomes(&self, process: u32, pending: &mut VecDeque<PendingSend>) {
        pending.retain_mut(|send| {
            let Some(outcome) = (&mut send.receipt).now_or_never() else { return true };
            let PendingSend { partition, value, sent_at, .. } = *send;
            let kind = match outcome {
                Ok(acked) => {
                    self.acks.borrow_mut().push(Ack { partition, sent_at, acked_at: Instant::now() });
                    match acked.offset {
                        Some(offset) => EventKind::SendOk { partition, value, offset, epoch: acked.leader_epoch },
                        None => EventKind::SendInfo { partition, value },
                    }
                }
                Err(ProduceError::Refused { maybe_appended: false, .. } | ProduceError::Batch(_)) => {
                    EventKind::SendFail { partition, value }
                }
                Err(ProduceError::TimedOut { maybe_appended: false, .. }) => EventKind::SendFail { partition, value },
                Err(_) => EventKind::SendInfo { partition, value },
            };

            self.record(process, kind);
            false
        });
    }

    /// Runs a member of the consumer group until `wait_for_readers` stops the readers.
    pub(super) async fn consume(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let builder = self.client.consumer().start(Position::Earliest);
        let mut consumer = builder.subscribe(self.consumer_group_name()?, [self.topic.clone()]).await?;
        self.record(process, EventKind::Joined { group: GROUP });

        while !self.caught_up.get() {
            match consumer.poll(Duration::from_millis(200)).await {
                Ok(records) if records.is_empty() => {}
                Ok(records) => {
                    self.record(process, EventKind::MemberPolled { group: GROUP });
                    records.iter().for_each(|record| self.record_delivery(process, record));
                }
                Err(error) => {
                    self.record_poll_error(process, &error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }

        Ok(consumer.close().await?)
    }

    fn consumer_group_name(&self) -> anyhow::Result<GroupName> {
        Ok(format!("{}-readers", self.topic).parse()?)
    }

    fn record_delivery(&self, process: u32, record: &Delivery) {
        let partition = record.partition;
        let offset = record.offset;
        let redelivered = record.redelivered;
        self.delivered.borrow_mut().entry(partition).or_default().insert(offset);
        let value = decode(record);
        let epoch = record.leader_epoch;
        self.record(process, EventKind::Delivered { group: GROUP, partition, offset, value, epoch, redelivered });
    }

    /// Waits, once producers have stopped, for all readers to catch up, and stops them. After a timeout, returns a
    /// description of each lag.
    pub(super) async fn wait_for_readers(&self) -> anyhow::Result<Vec<String>> {
        let group = self.consumer_group_name()?;
        let ends = end_offsets(&self.client, &self.topic).await?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let mut missing = describe_group_lag(&group, &ends, &self.delivered.borrow());
            missing.extend(readers::describe_lag(&ends, self.reader_offset.get()));
            if missing.is_empty() || Instant::now() > deadline {
                self.caught_up.set(true);
                return Ok(missing);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads every partition with a fresh reader, compares the replicas, then deletes the topic and the consumer group.
    pub(super) async fn finish(&self) -> anyhow::Result<()> {
        let ends = end_offsets(&self.client, &self.topic).await?;
        let all = ends.keys().map(|partition| (self.topic.clone(), *partition, Position::Earliest));
        let mut consumer = self.client.consumer().assign(all).await?;
        let mut logs: BTreeMap<u32, Vec<(u64, Value)>> =
            ends.keys().map(|partition| (*partition, Vec::new())).collect();

        let deadline = Instant::now() + Duration::from_secs(120);
        while !ends.iter().all(|(p, end)| *end == 0 || logs[p].last().is_some_and(|last| last.0 + 1 >= *end)) {
            anyhow::ensure!(Instant::now() < deadline, "the final read timed out after 120 s");
            let polled =
                consumer.poll(Duration::from_millis(500)).await.inspect_err(|error| self.record_poll_error(0, error));
            for record in polled.context("the final read failed")? {
                logs.entry(record.partition).or_default().push((record.offset, decode(&record)));
            }
        }
        consumer.close().await?;

        for (partition, records) in logs {
            self.record(0, EventKind::FinalRead { partition, start: 0, records });
        }

        self.compare_replicas(&ends).await?;
        self.delete_topic().await?;
        self.client.admin().delete_group(&self.consumer_group_name()?).await?;

        self.observer_client.close();
        self.client.close();
        Ok(())
    }

    /// Deletes the topic and consumer group of an interrupted run; prints a hint if that fails.
    pub(super) async fn clean_up_interrupted_run(&self) {
        if !matches!(tokio::time::timeout(CLEANUP_TIMEOUT, self.delete_topic_and_group()).await, Ok(Ok(()))) {
            eprintln!(
                "topic {0} and consumer group {0}-readers may still exist; \
                 remove them with `highwater topic delete {0}` and `highwater group delete {0}-readers`",
                self.topic
            );
        }
        self.client.close();
    }

    async fn delete_topic_and_group(&self) -> anyhow::Result<()> {
        let admin = self.client.admin();
        let group = self.consumer_group_name()?;
        admin.purge_topic(&self.topic).await?;
        // The group's members stopped with the run, but their sessions expire only a little later.
        while let Err(error) = admin.delete_group(&group).await {
            if error.code() == Some(Code::UnknownGroup) {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

fn describe_group_lag(group: &GroupName, ends: &BTreeMap<u32, u64>, delivered: &DeliveredOffsets) -> Vec<String> {
    let describe = |(partition, end): (&u32, &u64)| {
        let received = delivered.get(partition).map_or(0, |delivered| delivered.len() as u64);
        let text = || {
            format!("consumer group {group} is missing {} of {end} records of partition {partition}", end - received)
        };
        (received < *end).then(text)
    };
    ends.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_tool_reports_how_many_records_a_consumer_group_is_missing_per_partition() {
        let group = "readers".parse().unwrap();
        let ends = BTreeMap::from([(0, 3), (1, 2), (2, 0), (3, 4)]);
        let delivered = DeliveredOffsets::from([(0, BTreeSet::from([0, 1, 2])), (3, BTreeSet::from([1]))]);
        let expected = [
            "consumer group readers is missing 2 of 2 records of partition 1",
            "consumer group readers is missing 3 of 4 records of partition 3",
        ];
        assert_eq!(describe_group_lag(&group, &ends, &delivered), expected);
    }
}
