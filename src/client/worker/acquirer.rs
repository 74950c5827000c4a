//! Acquirer: the task of a work queue's worker that leases records from partition leaders, one partition after the
//! other, and turns each record into a job for the application. A leader without records is watched by a long poll.
//!
//! The worker's credit is the number of records and bytes that it may hold at a time. A verdict reports the outcome
//! of a leased record to the leader: done, failed or returned.

use super::{
    Hold, Job, Shared, WorkError,
    credit::Room,
    is_queue_of,
    settler::{RENEWALS, Settling},
};
use crate::{
    api::{Acquire, Acquired, AcquiredPartition, Code, Lease, Message, Verdict},
    batch::{self, Record},
    client::{Delivery, LookupError, RequestError, cluster::Route, pool::unexpected},
    clock,
    types::{NodeId, TopicName, TopicPartition},
    wire::Frame,
};
use bytes::Bytes;
use futures_util::{
    future::{BoxFuture, FutureExt as _},
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// Maximum number of records that one request acquires.
const RECORDS_MAX: usize = 1_000;
/// Timeout of the long poll at a leader that has no records.
const WATCH_WAIT: Duration = Duration::from_secs(30);
/// Time that the response to an `Acquire` request may take beyond the time for which the request lets the leader wait.
const ANSWER_SLACK: Duration = Duration::from_secs(5);
/// Delay before the next request to a node that rejected a request or did not respond.
const PAUSE: Duration = Duration::from_millis(100);
/// Interval at which topics are checked for added partitions.
const FOLLOW_EVERY: Duration = Duration::from_secs(2);
/// Minimum time for which sending a verdict is retried; if the record's lease is longer, its length applies.
const PATIENCE_MIN: Duration = Duration::from_secs(30);

type Routes = BTreeMap<NodeId, BTreeMap<TopicPartition, Route>>;
type Notified = (NodeId, Result<Frame, RequestError>);

pub(super) struct Acquirer {
    shared: Arc<Shared>,
    jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
    settles: mpsc::UnboundedSender<Settling>,
    routes: Routes,
    /// Long polls that resolve when records are available, each with its node.
    watches: FuturesUnordered<BoxFuture<'static, Notified>>,
    watched: BTreeSet<NodeId>,
    pauses: BTreeMap<NodeId, Instant>,
    /// Partition that is requested first, until it has supplied as many records as the worker's credit allows at a
    /// time, or has no more.
    turn: Option<TopicPartition>,
    /// Number of records that may still be acquired from the partition in `current_partition`.
    turn_left: usize,
}

impl Acquirer {
    pub(super) fn new(
        shared: Arc<Shared>,
        jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
        settles: mpsc::UnboundedSender<Settling>,
    ) -> Self {
        Self {
            shared,
            jobs,
            settles,
            routes: Routes::new(),
            watches: FuturesUnordered::new(),
            watched: BTreeSet::new(),
            pauses: BTreeMap::new(),
            turn: None,
            turn_left: 0,
        }
    }

    /// Acquires records until the receiver of jobs is gone or an error stops the worker.
    pub(super) async fn run(mut self) {
        let jobs = self.jobs.clone();
        let ended = tokio::select! {
            biased;
            () = jobs.closed() => return,
            ended = self.take_all() => ended,
        };
        if let Err(error) = ended {
            let _ = jobs.send(Err(error));
        }
    }

    async fn take_all(&mut self) -> Result<(), WorkError> {
        let mut changes = self.shared.inner.cluster.changes();
        loop {
            let free = self.shared.credit.free().await;
            changes.mark_unchanged();
            if self.shared.inner.cluster.pool.is_closed() {
                return Err(WorkError::Closed);
            }

            let is_whole = self.follow()?;
            // Watches are polled also while other nodes have records.
            while let Some(Some(notified)) = self.watches.next().now_or_never() {
                self.heard(notified)?;
            }

            let now = clock::now();
            if let Some(node) = self.next_turn(now) {
                let is_alone = self.routes.values().map(BTreeMap::len).sum::<usize>() == 1;
                let records = if is_alone { free.records } else { free.records.min(self.turn_left) };
                self.take(node, Room { records: records.min(RECORDS_MAX), ..free }).await?;
                continue;
            }

            if !is_whole {
                self.shared.inner.cluster.ask();
            }

            let pauses = self.pauses.values().filter(|until| **until > now).min().copied();
            let again_at = pauses.unwrap_or(now + if is_whole { FOLLOW_EVERY } else { PAUSE });
            tokio::select! {
                biased;
                Some(notified) = self.watches.next() => self.heard(notified)?,
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(again_at) => if is_whole { self.shared.inner.cluster.ask() },
            }
        }
    }

    fn heard(&mut self, (node, notified): Notified) -> Result<(), WorkError> {
        self.watched.remove(&node);
        match notified {
            Ok(frame) => self.said(node, &frame).map(drop),
            Err(error) => self.failed(node, &error),
        }
    }

    /// Chooses the partition to request next, round-robin among those that may have records, and returns its leader.
    fn next_turn(&mut self, now: Instant) -> Option<NodeId> {
        let is_free =
            |node: &NodeId| !self.watched.contains(node) && self.pauses.get(node).is_none_or(|until| *until <= now);
        let free = self.routes.iter().filter(|(node, _)| is_free(node)).flat_map(|(_, routes)| routes);

        let had_turn =
            |partition| if self.turn_left > 0 { Some(partition) < self.turn } else { Some(partition) <= self.turn };
        let (partition, route) = free.min_by_key(|(partition, _)| (had_turn(**partition), **partition))?;

        if self.turn.replace(*partition) != Some(*partition) || self.turn_left == 0 {
            self.turn_left = self.shared.credit.limit.records;
        }
        Some(route.node)
    }

    /// Updates `routes` from the client's metadata; returns whether every partition has a known leader.
    fn follow(&mut self) -> Result<bool, WorkError> {
        let cluster = &self.shared.inner.cluster;
        let mut routes = Routes::new();
        let mut is_whole = true;
        for topic in &self.shared.topics {
            let known = cluster.known(&topic.name).filter(|known| known.id == topic.id);
            let known = known.ok_or_else(|| LookupError::UnknownTopic { topic: topic.name.clone() })?;
            for partition in 0..known.partitions {
                let partition = TopicPartition { topic: topic.id, partition };
                match cluster.route(partition) {
                    Some(route) => drop(routes.entry(route.node).or_default().insert(partition, route)),
                    None => is_whole = false,
                }
            }
        }

        if routes != self.routes {
            // Nodes that are watched may lead other partitions by now.
            self.watches.clear();
            self.watched.clear();
            self.routes = routes;
        }
        Ok(is_whole)
    }

    fn ask(&self, node: NodeId, room: Room, wait: Duration) -> BoxFuture<'static, Result<Frame, RequestError>> {
        let mut partitions: Vec<_> = self.routes.get(&node).into_iter().flat_map(BTreeMap::keys).collect();
        partitions.sort_by_key(|partition| Some(**partition) < self.turn);

        let acquire = Acquire {
            group: self.shared.group.clone(),
            partitions: partitions.iter().map(|partition| (partition.topic, partition.partition)).collect(),
            records_max: u32::try_from(room.records).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(room.bytes).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        };

        let inner = self.shared.inner.clone();
        Box::pin(async move { inner.cluster.call(node, acquire, wait + ANSWER_SLACK).await })
    }

    /// Acquires records from a node and turns them into jobs; starts a long poll at the node if it has no records.
    async fn take(&mut self, node: NodeId, room: Room) -> Result<(), WorkError> {
        // The request has its own task, so that its records are returned to the queue even if the acquirer stops
        // waiting for them.
        let (given, hears) = tokio::sync::oneshot::channel();
        let asked = self.ask(node, room, Duration::ZERO);
        let sent = clock::now();
        let turn_left = std::mem::take(&mut self.turn_left);
        let settles = self.settles.clone();
        self.shared.inner.host.spawn(Box::pin(async move {
            drop(given.send(asked.await.map(|frame| Unopened { frame, returns: Some(settles) })));
        }));

        let partitions = self.routes.get(&node).into_iter().flat_map(BTreeMap::keys).copied().collect();
        let answer = async { hears.await.unwrap_or(Err(RequestError::Closed)) };
        let answer = self.shared.while_leading(node, partitions, answer).await;
        let mut answer = match answer {
            Ok(answer) => answer,
            Err(error) => return self.failed(node, &error),
        };

        let acquired = self.said(node, &answer.frame)?;
        answer.returns = None;

        let mut body = answer.frame.body();
        let mut is_some = false;
        for said in &acquired.partitions {
            let part = body.split_to((said.bytes as usize).min(body.len()));
            is_some |= !said.leased.is_empty();
            let is_full = said.leased.iter().map(|it| it.end - it.first).sum::<u64>() == room.records as u64;
            if is_full && self.turn == Some(TopicPartition { topic: said.topic, partition: said.partition }) {
                self.turn_left = turn_left.saturating_sub(room.records);
            }
            self.give(said, part, sent);
        }

        if !is_some && !self.pauses.contains_key(&node) {
            self.watch(node);
        }
        Ok(())
    }

    /// Starts a long poll at a node. The request has a task of its own, so that it continues while the acquirer waits
    /// for credit.
    fn watch(&mut self, node: NodeId) {
        let asked = self.ask(node, Room::default(), WATCH_WAIT);
        let (mut notified, hears) = tokio::sync::oneshot::channel();
        self.shared.inner.host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = notified.closed() => {}
                answer = asked => drop(notified.send(answer)),
            }
        }));

        self.watched.insert(node);
        self.watches.push(Box::pin(async move { (node, hears.await.unwrap_or(Err(RequestError::Closed))) }));
    }

    /// Extracts a node's response about its partitions, and handles rejections.
    fn said<'f>(&mut self, node: NodeId, frame: &'f Frame) -> Result<&'f Acquired, WorkError> {
        let Message::Acquired(acquired) = &frame.message else {
            return Err(unexpected(&format!("node {node}"), "Acquire", &frame.message).into());
        };
        self.pauses.remove(&node);

        let cluster = &self.shared.inner.cluster;
        for said in &acquired.partitions {
            let Some(refused) = &said.refused else { continue };
            let partition = TopicPartition { topic: said.topic, partition: said.partition };
            self.pauses.insert(node, clock::now() + PAUSE);
            let Some(topic) = self.shared.topics.iter().find(|topic| topic.id == said.topic) else { continue };

            match refused.code {
                Code::NotLeader | Code::ShuttingDown | Code::UnknownPartition => {
                    if let Some(route) = self.routes.get(&node).and_then(|routes| routes.get(&partition)) {
                        cluster.refused(partition, *route, refused);
                    }
                }
                // Either the node does not know the new queue yet, or this client does not know that it was removed.
                Code::UnknownGroup => {
                    let known = cluster.known(&topic.name);
                    let has = |(name, _): &(String, String)| is_queue_of(name, &self.shared.group);
                    if known.is_some_and(|known| !known.settings.iter().any(has)) {
                        let group = self.shared.group.clone();
                        let topic = Some(topic.name.clone());
                        return Err(WorkError::NoQueue { group, topic });
                    }
                    cluster.ask();
                }
                code if code.is_retriable() || code == Code::UnknownTopic || code == Code::Offline => cluster.ask(),
                _ => {
                    let topic = topic.name.clone();
                    let partition = said.partition;
                    let refused = refused.clone();
                    return Err(WorkError::Refused { topic, partition, refused });
                }
            }
        }
        Ok(acquired)
    }

    fn failed(&mut self, node: NodeId, error: &RequestError) -> Result<(), WorkError> {
        if *error == RequestError::Closed {
            return Err(WorkError::Closed);
        }

        tracing::debug!(%node, %error, "failed to acquire records");
        self.pauses.insert(node, clock::now() + PAUSE);
        self.shared.inner.cluster.ask();
        Ok(())
    }

    /// Turns a partition's acquired records into jobs. `sent_at` is the time at which the request was sent.
    fn give(&self, said: &AcquiredPartition, part: Bytes, sent: Instant) {
        let partition = TopicPartition { topic: said.topic, partition: said.partition };
        let Some(topic) = self.shared.topics.iter().find(|topic| topic.id == said.topic) else { return };

        if said.lease_ms > 0 {
            let is_shorter = |known: &mut u64| said.lease_ms < std::mem::replace(known, said.lease_ms.min(*known));
            self.shared.lease_ms.send_if_modified(is_shorter);
        }

        let term = said.is_ordered.then_some((sent, Duration::from_millis(said.lease_ms)));
        // A response that took as long as its lease is void: the next record of a key may be with another worker.
        if term.is_some_and(|(since, length)| since + length <= clock::now()) {
            return give_back(said, &self.settles);
        }

        let mut records = read(part);
        for leased in &said.leased {
            for offset in leased.first..leased.end {
                let lease = Lease { first: offset, end: offset + 1, ..*leased };
                let record = records.remove(&offset);
                let hold = Hold {
                    partition,
                    lease,
                    patience: PATIENCE_MIN.max(Duration::from_millis(said.lease_ms)),
                    settles: self.settles.clone(),
                    credit: Some(self.shared.credit.take(record.as_ref().map_or(0, |(record, _)| size(record)))),
                    lost: self.shared.hold(partition, lease, term),
                    is_begun: false,
                };

                match record {
                    Some((record, leader_epoch)) => {
                        let record = delivery(&topic.name, partition.partition, record, leader_epoch, leased.attempt);
                        let _ = self.jobs.send(Ok(Job { record, hold }));
                    }
                    None => hold
                        .refuse("failed to decode record: its batch is corrupt or exceeds the decompressed size limit"),
                }
            }
        }

        if term.is_some_and(|(since, length)| since + length / RENEWALS <= clock::now()) {
            self.shared.came_late.notify_one();
        }
    }
}

/// Response to an `Acquire` request whose records have not become jobs yet. If it is dropped in that state, the records
/// return to their queue unprocessed.
struct Unopened {
    frame: Frame,
    /// Channel on which the records are returned to their queue; `None` once the records become jobs.
    returns: Option<mpsc::UnboundedSender<Settling>>,
}

impl Drop for Unopened {
    fn drop(&mut self) {
        if let (Message::Acquired(acquired), Some(returns)) = (&self.frame.message, &self.returns) {
            acquired.partitions.iter().for_each(|said| give_back(said, returns));
        }
    }
}

fn give_back(said: &AcquiredPartition, settles: &mpsc::UnboundedSender<Settling>) {
    let partition = TopicPartition { topic: said.topic, partition: said.partition };
    for lease in &said.leased {
        let until = clock::now() + PATIENCE_MIN;
        let lease = *lease;
        let verdict = Verdict::Return;
        let _ = settles.send(Settling {
            partition,
            lease,
            verdict,
            until,
            answer: None,
            is_repeated: false,
            _credit: None,
        });
    }
}

/// Counts the bytes of a record's key, value and headers.
fn size(record: &Record) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers: usize = record.headers.iter().map(|header| header.name.len() + len(&header.value)).sum();
    len(&record.key) + len(&record.value) + headers
}

/// Decodes batches into a map from offset to record, each with the epoch of the leader that appended it. Undecodable
/// data is left out.
fn read(part: Bytes) -> BTreeMap<u64, (Record, u64)> {
    let mut records = BTreeMap::new();
    for batch in batch::split_trusted(part).map_while(Result::ok) {
        let epoch = u64::try_from(batch.header().partition_leader_epoch).unwrap_or(0);
        records.extend(batch.records().map_while(Result::ok).map(|record| (record.offset, (record, epoch))));
    }
    records
}

fn delivery(topic: &TopicName, partition: u32, record: Record, leader_epoch: u64, attempt: u32) -> Delivery {
    let Record { offset, timestamp, key, value, headers } = record;
    let topic = topic.clone();
    let redelivered = attempt > 1;
    Delivery { topic, partition, offset, timestamp, key, value, headers, leader_epoch, attempt, redelivered }
}
