//! Acquirer: the task of a work queue's worker that leases records from partition leaders, one partition after the
//! other, and turns each record into a job for the application. A leader without records is watched by a long poll.
//!
//! The worker's credit is the number of records and bytes that it may hold at a time. A verdict reports the outcome
//! of a leased record to the leader: done, failed or returned.

use super::{
    Job, JobLease, WorkError, WorkerState,
    credit::CreditAmount,
    is_queue_setting_for,
    settler::{RENEWALS_PER_LEASE, Settlement},
};
use crate::{
    api::{Acquire, Acquired, AcquiredPartition, Code, Lease, Message, Verdict},
    batch::{self, Record},
    client::{Delivery, LookupError, RequestError, cluster::Route, pool::unexpected_response},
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
const RECORDS_PER_REQUEST_MAX: usize = 1_000;
/// Timeout of the long poll at a leader that has no records.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the response to an `Acquire` request may take beyond the time for which the request lets the leader wait.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// Delay before the next request to a node that rejected a request or did not respond.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which topics are checked for added partitions.
const PARTITION_DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time for which sending a verdict is retried; if the record's lease is longer, its length applies.
const SETTLE_TIMEOUT_MIN: Duration = Duration::from_secs(30);

type RoutesByNode = BTreeMap<NodeId, BTreeMap<TopicPartition, Route>>;
type LongPollResult = (NodeId, Result<Frame, RequestError>);

pub(super) struct Acquirer {
    shared: Arc<WorkerState>,
    jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
    settlements: mpsc::UnboundedSender<Settlement>,
    routes: RoutesByNode,
    /// Long polls that resolve when records are available, each with its node.
    long_polls: FuturesUnordered<BoxFuture<'static, LongPollResult>>,
    polled_nodes: BTreeSet<NodeId>,
    node_retry_at: BTreeMap<NodeId, Instant>,
    /// Partition that is requested first, until it has supplied as many records as the worker's credit allows at a
    /// time, or has no more.
    current_partition: Option<TopicPartition>,
    /// Number of records that may still be acquired from the partition in `current_partition`.
    remaining_quota: usize,
}

impl Acquirer {
    pub(super) fn new(
        shared: Arc<WorkerState>,
        jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
        settlements: mpsc::UnboundedSender<Settlement>,
    ) -> Self {
        Self {
            shared,
            jobs,
            settlements,
            routes: RoutesByNode::new(),
            long_polls: FuturesUnordered::new(),
            polled_nodes: BTreeSet::new(),
            node_retry_at: BTreeMap::new(),
            current_partition: None,
            remaining_quota: 0,
        }
    }

    /// Acquires records until the receiver of jobs is gone or an error stops the worker.
    pub(super) async fn run(mut self) {
        let jobs = self.jobs.clone();
        let result = tokio::select! {
            biased;
            () = jobs.closed() => return,
            result = self.acquire_loop() => result,
        };
        if let Err(error) = result {
            let _ = jobs.send(Err(error));
        }
    }

    async fn acquire_loop(&mut self) -> Result<(), WorkError> {
        let mut changes = self.shared.inner.cluster.subscribe_changes();
        loop {
            let available = self.shared.credit.wait_available().await;
            changes.mark_unchanged();
            if self.shared.inner.cluster.pool.is_closed() {
                return Err(WorkError::Closed);
            }

            let all_leaders_known = self.update_routes()?;
            // Watches are polled also while other nodes have records.
            while let Some(Some(poll_result)) = self.long_polls.next().now_or_never() {
                self.handle_long_poll_result(poll_result)?;
            }

            let now = clock::now();
            if let Some(node) = self.select_next_node(now) {
                let is_single_partition = self.routes.values().map(BTreeMap::len).sum::<usize>() == 1;
                let records =
                    if is_single_partition { available.records } else { available.records.min(self.remaining_quota) };
                self.acquire_from(node, CreditAmount { records: records.min(RECORDS_PER_REQUEST_MAX), ..available })
                    .await?;
                continue;
            }

            if !all_leaders_known {
                self.shared.inner.cluster.request_refresh();
            }

            let next_retry_at = self.node_retry_at.values().filter(|until| **until > now).min().copied();
            let wake_at = next_retry_at
                .unwrap_or(now + if all_leaders_known { PARTITION_DISCOVERY_INTERVAL } else { RETRY_DELAY });
            tokio::select! {
                biased;
                Some(poll_result) = self.long_polls.next() => self.handle_long_poll_result(poll_result)?,
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(wake_at) => if all_leaders_known { self.shared.inner.cluster.request_refresh() },
            }
        }
    }

    fn handle_long_poll_result(&mut self, (node, poll_result): LongPollResult) -> Result<(), WorkError> {
        self.polled_nodes.remove(&node);
        match poll_result {
            Ok(frame) => self.check_response(node, &frame).map(drop),
            Err(error) => self.handle_request_error(node, &error),
        }
    }

    /// Chooses the partition to request next, round-robin among those that may have records, and returns its leader.
    fn select_next_node(&mut self, now: Instant) -> Option<NodeId> {
        let is_available = |node: &NodeId| {
            !self.polled_nodes.contains(node) && self.node_retry_at.get(node).is_none_or(|until| *until <= now)
        };
        let candidates = self.routes.iter().filter(|(node, _)| is_available(node)).flat_map(|(_, routes)| routes);

        let was_served = |partition| {
            if self.remaining_quota > 0 {
                Some(partition) < self.current_partition
            } else {
                Some(partition) <= self.current_partition
            }
        };
        let (partition, route) = candidates.min_by_key(|(partition, _)| (was_served(**partition), **partition))?;

        if self.current_partition.replace(*partition) != Some(*partition) || self.remaining_quota == 0 {
            self.remaining_quota = self.shared.credit.limit.records;
        }
        Some(route.node)
    }

    /// Updates `routes` from the client's metadata; returns whether every partition has a known leader.
    fn update_routes(&mut self) -> Result<bool, WorkError> {
        let cluster = &self.shared.inner.cluster;
        let mut routes = RoutesByNode::new();
        let mut all_leaders_known = true;
        for topic in &self.shared.topics {
            let known = cluster.cached_topic(&topic.name).filter(|known| known.id == topic.id);
            let known = known.ok_or_else(|| LookupError::UnknownTopic { topic: topic.name.clone() })?;
            for partition in 0..known.partitions {
                let partition = TopicPartition { topic: topic.id, partition };
                match cluster.route(partition) {
                    Some(route) => drop(routes.entry(route.node).or_default().insert(partition, route)),
                    None => all_leaders_known = false,
                }
            }
        }

        if routes != self.routes {
            // Nodes that are watched may lead other partitions by now.
            self.long_polls.clear();
            self.polled_nodes.clear();
            self.routes = routes;
        }
        Ok(all_leaders_known)
    }

    fn request_records(
        &self,
        node: NodeId,
        capacity: CreditAmount,
        wait: Duration,
    ) -> BoxFuture<'static, Result<Frame, RequestError>> {
        let mut partitions: Vec<_> = self.routes.get(&node).into_iter().flat_map(BTreeMap::keys).collect();
        partitions.sort_by_key(|partition| Some(**partition) < self.current_partition);

        let acquire = Acquire {
            group: self.shared.group.clone(),
            partitions: partitions.iter().map(|partition| (partition.topic, partition.partition)).collect(),
            records_max: u32::try_from(capacity.records).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(capacity.bytes).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        };

        let inner = self.shared.inner.clone();
        Box::pin(async move { inner.cluster.call(node, acquire, wait + RESPONSE_TIMEOUT_MARGIN).await })
    }

    /// Acquires records from a node and turns them into jobs; starts a long poll at the node if it has no records.
    async fn acquire_from(&mut self, node: NodeId, capacity: CreditAmount) -> Result<(), WorkError> {
        // The request has its own task, so that its records are returned to the queue even if the acquirer stops
        // waiting for them.
        let (response_tx, response_rx) = tokio::sync::oneshot::channel();
        let request = self.request_records(node, capacity, Duration::ZERO);
        let sent_at = clock::now();
        let remaining_quota = std::mem::take(&mut self.remaining_quota);
        let settlements = self.settlements.clone();
        self.shared.inner.host.spawn(Box::pin(async move {
            drop(
                response_tx
                    .send(request.await.map(|frame| AcquireResponseGuard { frame, settlements: Some(settlements) })),
            );
        }));

        let partitions = self.routes.get(&node).into_iter().flat_map(BTreeMap::keys).copied().collect();
        let response = async { response_rx.await.unwrap_or(Err(RequestError::Closed)) };
        let response = self.shared.await_while_leader(node, partitions, response).await;
        let mut response = match response {
            Ok(response) => response,
            Err(error) => return self.handle_request_error(node, &error),
        };

        let acquired = self.check_response(node, &response.frame)?;
        response.settlements = None;

        let mut body = response.frame.body();
        let mut has_records = false;
        for partition_response in &acquired.partitions {
            let batches = body.split_to((partition_response.bytes as usize).min(body.len()));
            has_records |= !partition_response.leases.is_empty();
            let filled_request =
                partition_response.leases.iter().map(|it| it.end - it.first).sum::<u64>() == capacity.records as u64;
            if filled_request
                && self.current_partition
                    == Some(TopicPartition { topic: partition_response.topic, partition: partition_response.partition })
            {
                self.remaining_quota = remaining_quota.saturating_sub(capacity.records);
            }
            self.create_jobs(partition_response, batches, sent_at);
        }

        if !has_records && !self.node_retry_at.contains_key(&node) {
            self.start_long_poll(node);
        }
        Ok(())
    }

    /// Starts a long poll at a node. The request has a task of its own, so that it continues while the acquirer waits
    /// for credit.
    fn start_long_poll(&mut self, node: NodeId) {
        let request = self.request_records(node, CreditAmount::default(), LONG_POLL_TIMEOUT);
        let (mut response_tx, response_rx) = tokio::sync::oneshot::channel();
        self.shared.inner.host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = response_tx.closed() => {}
                response = request => drop(response_tx.send(response)),
            }
        }));

        self.polled_nodes.insert(node);
        self.long_polls.push(Box::pin(async move { (node, response_rx.await.unwrap_or(Err(RequestError::Closed))) }));
    }

    /// Extracts a node's response about its partitions, and handles rejections.
    fn check_response<'f>(&mut self, node: NodeId, frame: &'f Frame) -> Result<&'f Acquired, WorkError> {
        let Message::Acquired(acquired) = &frame.message else {
            return Err(unexpected_response(&format!("node {node}"), "Acquire", &frame.message).into());
        };
        self.node_retry_at.remove(&node);

        let cluster = &self.shared.inner.cluster;
        for partition_response in &acquired.partitions {
            let Some(rejection) = &partition_response.error else { continue };
            let partition = TopicPartition { topic: partition_response.topic, partition: partition_response.partition };
            self.node_retry_at.insert(node, clock::now() + RETRY_DELAY);
            let Some(topic) = self.shared.topics.iter().find(|topic| topic.id == partition_response.topic) else {
                continue;
            };

            match rejection.code {
                Code::NotLeader | Code::ShuttingDown | Code::UnknownPartition => {
                    if let Some(route) = self.routes.get(&node).and_then(|routes| routes.get(&partition)) {
                        cluster.handle_rejection(partition, *route, rejection);
                    }
                }
                // Either the node does not know the new queue yet, or this client does not know that it was removed.
                Code::UnknownGroup => {
                    let known = cluster.cached_topic(&topic.name);
                    let is_group_queue = |(name, _): &(String, String)| is_queue_setting_for(name, &self.shared.group);
                    if known.is_some_and(|known| !known.settings.iter().any(is_group_queue)) {
                        let group = self.shared.group.clone();
                        let topic = Some(topic.name.clone());
                        return Err(WorkError::NoQueue { group, topic });
                    }
                    cluster.request_refresh();
                }
                code if code.is_retriable() || code == Code::UnknownTopic || code == Code::Offline => {
                    cluster.request_refresh()
                }
                _ => {
                    let topic = topic.name.clone();
                    let partition = partition_response.partition;
                    let rejection = rejection.clone();
                    return Err(WorkError::Refused { topic, partition, refused: rejection });
                }
            }
        }
        Ok(acquired)
    }

    fn handle_request_error(&mut self, node: NodeId, error: &RequestError) -> Result<(), WorkError> {
        if *error == RequestError::Closed {
            return Err(WorkError::Closed);
        }

        tracing::debug!(%node, %error, "failed to acquire records");
        self.node_retry_at.insert(node, clock::now() + RETRY_DELAY);
        self.shared.inner.cluster.request_refresh();
        Ok(())
    }

    /// Turns a partition's acquired records into jobs. `sent_at` is the time at which the request was sent.
    fn create_jobs(&self, partition_response: &AcquiredPartition, batches: Bytes, sent_at: Instant) {
        let partition = TopicPartition { topic: partition_response.topic, partition: partition_response.partition };
        let Some(topic) = self.shared.topics.iter().find(|topic| topic.id == partition_response.topic) else { return };

        if partition_response.lease_ms > 0 {
            let is_shorter = |known: &mut u64| {
                partition_response.lease_ms < std::mem::replace(known, partition_response.lease_ms.min(*known))
            };
            self.shared.lease_ms.send_if_modified(is_shorter);
        }

        let lease_term =
            partition_response.is_ordered.then_some((sent_at, Duration::from_millis(partition_response.lease_ms)));
        // A response that took as long as its lease is void: the next record of a key may be with another worker.
        if lease_term.is_some_and(|(since, length)| since + length <= clock::now()) {
            return return_records(partition_response, &self.settlements);
        }

        let mut records = decode_records(batches);
        for leased in &partition_response.leases {
            for offset in leased.first..leased.end {
                let lease = Lease { first: offset, end: offset + 1, ..*leased };
                let record = records.remove(&offset);
                let job_lease = JobLease {
                    partition,
                    lease,
                    settle_timeout: SETTLE_TIMEOUT_MIN.max(Duration::from_millis(partition_response.lease_ms)),
                    settlements: self.settlements.clone(),
                    credit: Some(
                        self.shared.credit.acquire(record.as_ref().map_or(0, |(record, _)| record_size(record))),
                    ),
                    lost: self.shared.track_lease(partition, lease, lease_term),
                    is_delivered: false,
                };

                match record {
                    Some((record, leader_epoch)) => {
                        let record =
                            to_delivery(&topic.name, partition.partition, record, leader_epoch, leased.attempt);
                        let _ = self.jobs.send(Ok(Job { record, lease: job_lease }));
                    }
                    None => job_lease
                        .reject("failed to decode record: its batch is corrupt or exceeds the decompressed size limit"),
                }
            }
        }

        if lease_term.is_some_and(|(since, length)| since + length / RENEWALS_PER_LEASE <= clock::now()) {
            self.shared.renewal_needed.notify_one();
        }
    }
}

/// Response to an `Acquire` request whose records have not become jobs yet. If it is dropped in that state, the records
/// return to their queue unprocessed.
struct AcquireResponseGuard {
    frame: Frame,
    /// Channel on which the records are returned to their queue; `None` once the records become jobs.
    settlements: Option<mpsc::UnboundedSender<Settlement>>,
}

impl Drop for AcquireResponseGuard {
    fn drop(&mut self) {
        if let (Message::Acquired(acquired), Some(settlements)) = (&self.frame.message, &self.settlements) {
            acquired.partitions.iter().for_each(|partition_response| return_records(partition_response, settlements));
        }
    }
}

fn return_records(partition_response: &AcquiredPartition, settlements: &mpsc::UnboundedSender<Settlement>) {
    let partition = TopicPartition { topic: partition_response.topic, partition: partition_response.partition };
    for lease in &partition_response.leases {
        let deadline = clock::now() + SETTLE_TIMEOUT_MIN;
        let lease = *lease;
        let verdict = Verdict::Return;
        let _ = settlements.send(Settlement {
            partition,
            lease,
            verdict,
            deadline,
            result_tx: None,
            is_retry: false,
            _credit: None,
        });
    }
}

/// Counts the bytes of a record's key, value and headers.
fn record_size(record: &Record) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers: usize = record.headers.iter().map(|header| header.name.len() + len(&header.value)).sum();
    len(&record.key) + len(&record.value) + headers
}

/// Decodes batches into a map from offset to record, each with the epoch of the leader that appended it. Undecodable
/// data is left out.
fn decode_records(batches: Bytes) -> BTreeMap<u64, (Record, u64)> {
    let mut records = BTreeMap::new();
    for batch in batch::split_trusted(batches).map_while(Result::ok) {
        let epoch = u64::try_from(batch.header().partition_leader_epoch).unwrap_or(0);
        records.extend(batch.records().map_while(Result::ok).map(|record| (record.offset, (record, epoch))));
    }
    records
}

fn to_delivery(topic: &TopicName, partition: u32, record: Record, leader_epoch: u64, attempt: u32) -> Delivery {
    let Record { offset, timestamp, key, value, headers } = record;
    let topic = topic.clone();
    let redelivered = attempt > 1;
    Delivery { topic, partition, offset, timestamp, key, value, headers, leader_epoch, attempt, redelivered }
}
