//! The load on real nodes: pipelining producers and a consumer group of two members, all recorded in the history (the
//! list of events that the checker reads). The observers, a standalone reader and a watcher of offsets, are in
//! `readers`; the final comparison of replicas is in `replicas`. A process is a client, by its id in the history.

mod queue;
mod readers;
mod replicas;

use super::ends;
use crate::chaos::{
    history::{History, Operation, Value, What},
    recorder,
    workload::{decode, encode, told},
};
use crate::{
    client::{AdminError, Client, Code, ConsumeError, Delivery, Dialer, NewTopic, ProduceError, Producer, Record},
    types::{GroupName, Position, TopicName},
};
use anyhow::Context as _;
use futures_util::FutureExt as _;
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
    onlooker: Client,
    /// The dialer of both clients.
    dialer: Arc<dyn Dialer>,
    topic: TopicName,
    partitions: u32,
    begun: Instant,
    /// The load's start time in microseconds, on the monotonic clock with which nodes also stamp their internal events.
    begun_us: u64,
    history: RefCell<History>,
    acks: RefCell<Vec<Ack>>,
    /// The time at which producers were stopped.
    over: Cell<Option<Instant>>,
    /// Offsets that were delivered to the consumer group, per partition.
    got: RefCell<Got>,
    /// The next offset of the standalone reader, which follows one partition.
    followed: Cell<u64>,
    /// Whether the readers have caught up and may stop.
    caught_up: Cell<bool>,
}

/// A record that was acknowledged.
#[derive(Clone, Copy)]
pub(super) struct Ack {
    pub(super) partition: u32,
    pub(super) sent: Instant,
    pub(super) at: Instant,
}

type Got = BTreeMap<u32, BTreeSet<u64>>;

/// A record that was sent and has neither been acknowledged nor failed yet.
struct Open {
    partition: u32,
    value: Value,
    sent: Instant,
    receipt: crate::client::producer::Receipt,
}

/// Interval at which producers check their pending sends for outcomes.
const LOOK: Duration = Duration::from_millis(1);
/// Delay after a failed poll.
const AGAIN: Duration = Duration::from_millis(50);
/// The producers' delivery timeout.
const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum number of unacknowledged records per producer.
const OPEN_MAX: usize = 2_000;
/// The consumer group's id in the history.
const GROUP: u32 = 1;
/// Id in the history of the client that creates, lists and deletes the topic.
const ADMIN: u32 = 203;
/// Time for which a node's topic list may be stale after the last fault.
const LISTED_MAX: Duration = Duration::from_secs(20);
/// Time limit for removing an interrupted run's topic and group: longer than the session timeout of the group's
/// departed members.
const ABANDON_MAX: Duration = Duration::from_secs(15);
/// Time limit for readers to receive all records once producers have stopped.
const CATCH_UP: Duration = Duration::from_secs(120);

impl Load {
    pub(super) fn new(
        [client, onlooker]: [Client; 2],
        dialer: Arc<dyn Dialer>,
        topic: TopicName,
        partitions: u32,
    ) -> Self {
        Self {
            client,
            onlooker,
            dialer,
            topic,
            partitions,
            begun: Instant::now(),
            begun_us: recorder::machine_us(),
            history: RefCell::default(),
            acks: RefCell::default(),
            over: Cell::default(),
            got: RefCell::default(),
            followed: Cell::default(),
            caught_up: Cell::default(),
        }
    }

    /// Creates the load's topic, as the run's first operation.
    pub(super) async fn create(&self) -> anyhow::Result<()> {
        let operation = Operation::Create { topic: self.topic.to_string(), partitions: self.partitions };
        let topic = NewTopic::new(self.topic.clone()).partitions(self.partitions);
        Ok(self.ask(operation, self.client.admin().create_topic(topic)).await.map(drop)?)
    }

    /// Deletes the topic, as the run's last operation, and records the topic list before and after.
    async fn delete(&self) -> anyhow::Result<()> {
        self.list(|there| there).await?;
        let operation = Operation::Delete { topic: self.topic.to_string() };
        self.ask(operation, self.client.admin().delete_topic(&self.topic)).await?;
        self.list(|there| !there).await
    }

    /// Runs an admin operation and records its outcome.
    async fn ask<T>(
        &self,
        operation: Operation,
        asking: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        self.note(ADMIN, What::Admin { operation: operation.clone() });
        let answer = asking.await;
        self.note(ADMIN, told(operation, &answer));
        answer
    }

    /// Records whether the run's topic exists, and with how many partitions; other topics are ignored. A node may lag,
    /// so the listing is repeated until `expected`, given whether the topic exists, returns true or `LISTING_TIMEOUT`
    /// has passed.
    async fn list(&self, expected: impl Fn(bool) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + LISTED_MAX;
        loop {
            let listed = self.client.admin().topics().await;
            let is_last = Instant::now() > deadline;
            match listed {
                Err(error) if is_last => return Err(error).context("failed to list topics"),
                Ok(topics) => {
                    let count = |partitions: usize| u32::try_from(partitions).unwrap_or(u32::MAX);
                    let ours = topics.into_iter().filter(|topic| topic.name == self.topic);
                    let topics: BTreeMap<_, _> =
                        ours.map(|topic| (topic.name.to_string(), count(topic.partitions.len()))).collect();
                    let last = is_last || expected(!topics.is_empty());
                    self.note(ADMIN, What::Topics { topics, last });
                    if last {
                        return Ok(());
                    }
                }
                Err(_) => {}
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    pub(super) fn begun(&self) -> Instant {
        self.begun
    }

    pub(super) fn begun_us(&self) -> u64 {
        self.begun_us
    }

    /// Takes the history so far, leaving an empty one.
    pub(super) fn history(&self) -> History {
        self.history.take()
    }

    /// Returns the acknowledgements in order of arrival.
    pub(super) fn acks(&self) -> Ref<'_, Vec<Ack>> {
        self.acks.borrow()
    }

    /// Returns each acknowledgement's time since the start, and its latency.
    pub(super) fn acked_at(&self) -> Vec<(Duration, Duration)> {
        self.acks().iter().map(|ack| (ack.at - self.begun, ack.at - ack.sent)).collect()
    }

    /// Counts the records acknowledged within the last second.
    pub(super) fn rate(&self) -> usize {
        let now = Instant::now();
        self.acks().iter().rev().take_while(|ack| now - ack.at < Duration::from_secs(1)).count()
    }

    /// Signals the producers to stop sending.
    pub(super) fn stop(&self) {
        self.over.set(Some(Instant::now()));
    }

    /// Returns when producers were stopped, or now if they were not.
    pub(super) fn end(&self) -> Instant {
        self.over.get().unwrap_or_else(Instant::now)
    }

    pub(super) fn note_fault(&self, text: String) {
        self.note(0, What::Fault { text });
    }

    /// Records which nodes are healthy and fully reachable from here on.
    pub(super) fn note_well(&self, nodes: impl IntoIterator<Item = u32>) {
        let none = BTreeSet::new;
        let well = nodes.into_iter().collect();
        self.note(0, What::Reach { well, apart: BTreeSet::new(), parted: none(), deaf: none() });
    }

    fn note(&self, process: u32, what: What) {
        let at = self.now_us();
        self.history.borrow_mut().push(at, process, what);
    }

    /// Returns the microseconds since the load started.
    fn now_us(&self) -> u64 {
        recorder::machine_us() - self.begun_us
    }

    /// Logs a failed poll. A damaged batch is recorded as an anomaly, whatever the client does about it.
    fn note_failed(&self, process: u32, error: &ConsumeError) {
        if let ConsumeError::Damaged { partition, .. } = error {
            self.note(process, What::Damaged { partition: *partition, text: error.to_string() });
        }
        tracing::warn!(%error, process, "poll failed");
    }

    /// Returns the current leader of each partition.
    pub(super) async fn leaders(&self) -> anyhow::Result<BTreeMap<u32, u32>> {
        let topic = self.client.admin().describe_topic(&self.topic).await?;
        let leaders = (0u32..).zip(topic.partitions).filter_map(|(p, facts)| facts.leader.map(|leader| (p, leader.0)));
        Ok(leaders.collect())
    }

    /// Sends `rate` records per second until stopped, then one more record to each partition, and waits for every
    /// outcome.
    pub(super) async fn produce(self: Rc<Self>, process: u32, rate: u32) -> anyhow::Result<()> {
        let producer = self.client.producer().linger(Duration::from_millis(2)).delivery_timeout(PATIENCE).build();
        self.note(process, What::Patience { ms: u64::try_from(PATIENCE.as_millis()).unwrap_or(u64::MAX) });

        let mut open: VecDeque<Open> = VecDeque::new();
        let mut count = 0u64;
        let begun = Instant::now();
        while self.over.get().is_none() {
            let due = begun.elapsed().as_secs_f64() * f64::from(rate);
            #[allow(clippy::cast_precision_loss, reason = "the record count is far below 2^53")]
            if (count as f64) >= due || open.len() >= OPEN_MAX {
                self.settle(process, &mut open);
                tokio::time::sleep(LOOK).await;
                continue;
            }
            count += 1;
            open.push_back(self.send(&producer, process, count).await?);
        }

        // The earlier records may all predate the last fault; one more per partition shows that each has recovered.
        for _ in 0..self.partitions {
            count += 1;
            open.push_back(self.send(&producer, process, count).await?);
        }

        while !open.is_empty() {
            self.settle(process, &mut open);
            tokio::time::sleep(LOOK).await;
        }

        let _ = producer.close().await;
        Ok(())
    }

    async fn send(&self, producer: &Producer, process: u32, count: u64) -> anyhow::Result<Open> {
        let value = (u64::from(process) << 32) | count;
        let partition = u32::try_from(count % u64::from(self.partitions)).unwrap_or(0);
        let record = Record::new(self.topic.clone(), encode(value)).partition(partition);
        let sent = Instant::now();
        let receipt = producer.send(record).await?;
        self.note(process, What::Send { partition, value });
        Ok(Open { partition, value, sent, receipt })
    }

    /// Records the outcomes of completed sends.
    fn settle(&self, process: u32, open: &mut VecDeque<Open>) {
        // Partitions complete independently, so pending sends stay in the queue while later ones leave it.
        open.retain_mut(|one| {
            let Some(outcome) = (&mut one.receipt).now_or_never() else { return true };
            let Open { partition, value, sent, .. } = *one;
            let what = match outcome {
                Ok(acked) => {
                    self.acks.borrow_mut().push(Ack { partition, sent, at: Instant::now() });
                    match acked.offset {
                        Some(offset) => What::SendOk { partition, value, offset, epoch: acked.leader_epoch },
                        None => What::SendInfo { partition, value },
                    }
                }
                Err(ProduceError::Refused { maybe_appended: false, .. } | ProduceError::Batch(_)) => {
                    What::SendFail { partition, value }
                }
                Err(ProduceError::TimedOut { maybe_appended: false, .. }) => What::SendFail { partition, value },
                Err(_) => What::SendInfo { partition, value },
            };

            self.note(process, what);
            false
        });
    }

    /// Runs a member of the consumer group until `wait_for_readers` stops the readers.
    pub(super) async fn consume(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let builder = self.client.consumer().start(Position::Earliest);
        let mut consumer = builder.subscribe(self.group()?, [self.topic.clone()]).await?;
        self.note(process, What::Joined { group: GROUP });

        while !self.caught_up.get() {
            match consumer.poll(Duration::from_millis(200)).await {
                Ok(records) if records.is_empty() => {}
                Ok(records) => {
                    self.note(process, What::Polled { group: GROUP });
                    records.iter().for_each(|record| self.given(process, record));
                }
                Err(error) => {
                    self.note_failed(process, &error);
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }

        Ok(consumer.close().await?)
    }

    fn group(&self) -> anyhow::Result<GroupName> {
        Ok(format!("{}-readers", self.topic).parse()?)
    }

    fn given(&self, process: u32, record: &Delivery) {
        let partition = record.partition;
        let offset = record.offset;
        let redelivered = record.redelivered;
        self.got.borrow_mut().entry(partition).or_default().insert(offset);
        let value = decode(record);
        let epoch = record.leader_epoch;
        self.note(process, What::Given { group: GROUP, partition, offset, value, epoch, redelivered });
    }

    /// Waits, once producers have stopped, for all readers to catch up, and stops them. After a timeout, returns a
    /// description of each lag.
    pub(super) async fn catch_up(&self) -> anyhow::Result<Vec<String>> {
        let group = self.group()?;
        let ends = ends(&self.client, &self.topic).await?;
        let deadline = Instant::now() + CATCH_UP;
        loop {
            let mut missing = missing(&group, &ends, &self.got.borrow());
            missing.extend(readers::behind(&ends, self.followed.get()));
            if missing.is_empty() || Instant::now() > deadline {
                self.caught_up.set(true);
                return Ok(missing);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Reads every partition with a fresh reader, compares the replicas, then deletes the topic and the consumer group.
    pub(super) async fn finish(&self) -> anyhow::Result<()> {
        let ends = ends(&self.client, &self.topic).await?;
        let all = ends.keys().map(|partition| (self.topic.clone(), *partition, Position::Earliest));
        let mut consumer = self.client.consumer().assign(all).await?;
        let mut logs: BTreeMap<u32, Vec<(u64, Value)>> =
            ends.keys().map(|partition| (*partition, Vec::new())).collect();

        let deadline = Instant::now() + Duration::from_secs(120);
        while !ends.iter().all(|(p, end)| *end == 0 || logs[p].last().is_some_and(|last| last.0 + 1 >= *end)) {
            anyhow::ensure!(Instant::now() < deadline, "the final read timed out after 120 s");
            let polled =
                consumer.poll(Duration::from_millis(500)).await.inspect_err(|error| self.note_failed(0, error));
            for record in polled.context("the final read failed")? {
                logs.entry(record.partition).or_default().push((record.offset, decode(&record)));
            }
        }
        consumer.close().await?;

        for (partition, records) in logs {
            self.note(0, What::Final { partition, start: 0, records });
        }

        self.compare_replicas(&ends).await?;
        self.delete().await?;
        self.client.admin().delete_group(&self.group()?).await?;

        self.onlooker.close();
        self.client.close();
        Ok(())
    }

    /// Deletes the topic and consumer group of an interrupted run; prints a hint if that fails.
    pub(super) async fn abandon(&self) {
        if !matches!(tokio::time::timeout(ABANDON_MAX, self.remove()).await, Ok(Ok(()))) {
            eprintln!(
                "topic {0} and consumer group {0}-readers may still exist; \
                 remove them with `highwater topic delete {0}` and `highwater group delete {0}-readers`",
                self.topic
            );
        }
        self.client.close();
    }

    async fn remove(&self) -> anyhow::Result<()> {
        let admin = self.client.admin();
        let group = self.group()?;
        admin.delete_topic(&self.topic).await?;
        // The group's members stopped with the run, but their sessions expire only a little later.
        while let Err(error) = admin.delete_group(&group).await {
            if error.code() == Some(Code::UnknownGroup) {
                break;
            }
            tokio::time::sleep(AGAIN).await;
        }
        Ok(())
    }
}

fn missing(group: &GroupName, ends: &BTreeMap<u32, u64>, got: &Got) -> Vec<String> {
    let lacks = |(partition, end): (&u32, &u64)| {
        let given = got.get(partition).map_or(0, |got| got.len() as u64);
        let text =
            || format!("consumer group {group} is missing {} of {end} records of partition {partition}", end - given);
        (given < *end).then(text)
    };
    ends.iter().filter_map(lacks).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_group_did_not_get_is_told() {
        let group = "readers".parse().unwrap();
        let ends = BTreeMap::from([(0, 3), (1, 2), (2, 0), (3, 4)]);
        let got = Got::from([(0, BTreeSet::from([0, 1, 2])), (3, BTreeSet::from([1]))]);
        let told = [
            "consumer group readers is missing 2 of 2 records of partition 1",
            "consumer group readers is missing 3 of 4 records of partition 3",
        ];
        assert_eq!(missing(&group, &ends, &got), told);
    }
}
