//! Acquirer: the task of a worker that leases records from partition leaders, one request at a time and within the
//! worker's free credit, and passes them to the application as jobs. Partitions without records are watched by long
//! polls, which lease nothing and so need no credit.

use super::{
    Job, WorkError, WorkerState,
    abandon::{Abandoner, undecided_partitions},
    arrival,
    credit::{CreditAmount, CreditPermit},
    grant::{Grant, GrantedJobs, find_route, partition_of},
    isolation::{self, IsolatedJob},
    rotation::{Rotation, RoutedPartition, ShardId, Turn},
    settler::Settlement,
};
use crate::{
    LookupError, RequestError,
    connection::{login::login_rejection, pool::unexpected_response},
};
use futures_util::{
    future::{BoxFuture, FutureExt as _},
    stream::{FuturesUnordered, StreamExt},
};
use highwater_protocol::{
    api::{Acquire, AcquireOptions, Code, Message},
    clock,
    types::{NodeId, TopicPartition, settings::TopicSettings as _},
    wire::{Frame, pace::ResponseSize},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Timeout of the long poll on partitions that have no records.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a leasing request waits for records if it covers all partitions, which saves a busy worker the long
/// poll and a second request. It is short because closing the worker waits for the response, and because the term of a
/// lease counts from the request.
const LEASING_WAIT: Duration = Duration::from_millis(50);
/// Time that the response to an `Acquire` request may take beyond the time for which the request lets the leader wait.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// Delay before the next request to a node that rejected a request or did not respond.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which topics are checked for added partitions.
const PARTITION_DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

type LongPollResult = (ShardId, Result<Frame, RequestError>);

pub(super) struct Acquirer {
    shared: Arc<WorkerState>,
    jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
    settlements: mpsc::UnboundedSender<Settlement>,
    abandoner: Arc<Abandoner>,
    rotation: Rotation,
    response_size: ResponseSize,
    /// Time at which the routes are read again even if the metadata has not changed: bans on leaders end silently.
    routes_expire_at: Instant,
    /// Time at which the metadata is next refreshed to find added partitions.
    discovery_at: Instant,
    /// Long polls that resolve when records are available, one for each shard that is not ready.
    long_polls: FuturesUnordered<BoxFuture<'static, LongPollResult>>,
    /// Whether some long poll ignores suspects, because the worker held one when it was sent.
    do_polls_ignore_suspects: bool,
    node_retry_at: BTreeMap<NodeId, Instant>,
    /// A job that still ran alone when acquiring resumed.
    isolated: Option<IsolatedJob>,
}

impl Acquirer {
    pub(super) fn new(
        shared: Arc<WorkerState>,
        jobs: mpsc::UnboundedSender<Result<Job, WorkError>>,
        settlements: mpsc::UnboundedSender<Settlement>,
    ) -> Self {
        let now = clock::now();
        Self {
            abandoner: Arc::new(Abandoner::new(shared.clone())),
            rotation: Rotation::new(shared.credit.limit.records),
            response_size: ResponseSize::default(),
            shared,
            jobs,
            settlements,
            routes_expire_at: now,
            discovery_at: now + PARTITION_DISCOVERY_INTERVAL,
            long_polls: FuturesUnordered::new(),
            do_polls_ignore_suspects: false,
            node_retry_at: BTreeMap::new(),
            isolated: None,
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
            let _ = jobs.send(Err(self.shared.inner.cluster.node_failure().map_or(error, WorkError::Request)));
        }
    }

    async fn acquire_loop(&mut self) -> Result<(), WorkError> {
        let shared = self.shared.clone();
        let mut changes = shared.inner.cluster.subscribe_changes();
        loop {
            let available = shared.credit.wait_available().await;
            if shared.inner.cluster.pool.is_closed() {
                return Err(WorkError::Closed);
            }

            let now = clock::now();
            if self.routes_expire_at <= now || changes.has_changed().unwrap_or(false) {
                changes.mark_unchanged();
                self.update_routes(now)?;
            }
            if self.do_polls_ignore_suspects && !shared.credit.holds_suspect() {
                self.cancel_long_polls();
            }
            // Long polls are checked also while other partitions have records.
            while let Some(Some(poll_result)) = self.long_polls.next().now_or_never() {
                self.handle_long_poll_result(poll_result)?;
            }

            self.node_retry_at.retain(|_, until| *until > now);
            let is_usable = |node| !self.node_retry_at.contains_key(&node);
            if let Some(turn) = self.rotation.next_turn(available.records, is_usable) {
                self.acquire(&turn, available.bytes).await?;
                continue;
            }

            let wake_at = self.node_retry_at.values().copied().fold(self.routes_expire_at, Instant::min);
            tokio::select! {
                biased;
                Some(poll_result) = self.long_polls.next() => self.handle_long_poll_result(poll_result)?,
                _ = changes.changed() => self.routes_expire_at = now,
                () = shared.credit.wait_until_no_suspect(), if self.do_polls_ignore_suspects => {}
                () = tokio::time::sleep_until(wake_at) => {}
            }
        }
    }

    /// Reads the partitions and their leaders from the client's metadata.
    fn update_routes(&mut self, now: Instant) -> Result<(), WorkError> {
        let cluster = &self.shared.inner.cluster;
        let mut routes = Vec::new();
        let mut all_leaders_known = true;
        for topic in &self.shared.topics {
            let known = cluster.cached_topic(&topic.name).filter(|known| known.id == topic.id);
            let known = known.ok_or_else(|| LookupError::UnknownTopic { topic: topic.name.clone() })?;
            for partition in 0..known.partitions {
                let partition = TopicPartition { topic: topic.id, partition };
                match cluster.route(partition) {
                    Some(route) => routes.push((partition, route)),
                    None => all_leaders_known = false,
                }
            }
        }

        if !all_leaders_known || self.discovery_at <= now {
            cluster.request_refresh();
            self.discovery_at = now + PARTITION_DISCOVERY_INTERVAL;
        }
        self.routes_expire_at = if all_leaders_known { self.discovery_at } else { now + RETRY_DELAY };

        if self.rotation.set_routes(routes) {
            self.cancel_long_polls();
        }
        Ok(())
    }

    /// Builds a request; `id` is 0 for one that leases nothing.
    fn build_request(
        &self,
        id: u64,
        partitions: &[RoutedPartition],
        capacity: CreditAmount,
        wait: Duration,
    ) -> Acquire {
        let holds_suspect = self.shared.credit.holds_suspect();
        Acquire {
            group: self.shared.group.clone(),
            partitions: partitions.iter().map(|(partition, _)| (partition.topic, partition.partition)).collect(),
            records_max: u32::try_from(capacity.records).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(capacity.bytes).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            options: AcquireOptions { request: id, holds_suspect, ..self.shared.options.clone() },
        }
    }

    /// Acquires records and hands them out as jobs; starts long polls on the shards that have none.
    async fn acquire(&mut self, turn: &Turn, bytes_max: usize) -> Result<(), WorkError> {
        let started = clock::now();
        let grant = match self.request_records(turn, bytes_max.min(self.response_size.bytes())).await {
            Ok(grant) => grant,
            Err(error) => return self.handle_request_error(turn.node, &error),
        };

        self.check_response(turn.node, &turn.partitions, &grant.frame)?;
        let supplied = grant.count_records();
        let granted = grant.into_jobs(&self.shared, &turn.partitions)?;
        for shard in self.rotation.finish_turn(turn, &supplied) {
            if self.node_retry_at.contains_key(&turn.node) {
                self.rotation.mark_ready(shard);
            } else {
                self.start_long_poll(shard);
            }
        }

        match granted {
            GrantedJobs::Concurrent(jobs) => {
                let bytes = jobs.iter().filter_map(|job| job.lease.credit.as_ref()).map(CreditPermit::bytes).sum();
                self.response_size.record(bytes, started.elapsed(), LEASING_WAIT);
                if let Some(isolated) = self.isolated.take_if(|_| !jobs.is_empty()) {
                    isolated.end_isolation(&self.shared);
                }
                jobs.into_iter().for_each(|job| drop(self.jobs.send(Ok(job))));
            }
            GrantedJobs::Alone(job) => self.isolated = isolation::run_alone(&self.shared, *job, &self.jobs).await,
        }
        Ok(())
    }

    /// Sends a leasing request, and abandons it if its outcome stays unknown.
    async fn request_records(&mut self, turn: &Turn, bytes_max: usize) -> Result<Grant, RequestError> {
        let partitions = || turn.partitions.iter().map(|(partition, _)| *partition).collect();
        let connecting = self.shared.inner.cluster.connection(turn.node);
        let connection = self.shared.inner.cluster.await_while_leader(turn.node, partitions(), connecting).await?;

        let wait = if self.rotation.has_single_shard() { LEASING_WAIT } else { Duration::ZERO };
        let capacity = CreditAmount { records: turn.records_max, bytes: bytes_max };
        let id = self.shared.inner.host.random_u64().max(1);
        let request = self.build_request(id, &turn.partitions, capacity, wait);

        // The request has its own task, so that its records are returned to the queue even if the acquirer stops
        // waiting for them.
        let (response_tx, response_rx) = oneshot::channel();
        let settlements = self.settlements.clone();
        let abandoner = self.abandoner.clone();
        let requested = partitions();
        let mut sent_at = clock::now();
        self.shared.inner.host.spawn(Box::pin(async move {
            let response = arrival::acquire(&connection, request, wait + RESPONSE_TIMEOUT_MARGIN, &mut sent_at).await;
            abandoner.abandon(id, undecided_partitions(requested, &response));
            drop(response_tx.send(response.map(|frame| Grant::new(frame, sent_at, settlements))));
        }));

        let response = async { Ok(response_rx.await.unwrap_or(Err(RequestError::Closed))) };
        let response = self.shared.inner.cluster.await_while_leader(turn.node, partitions(), response).await;
        // The partitions have new leaders, which need not wait until the request to the old one times out.
        response.inspect_err(|_| self.abandoner.abandon(id, partitions()))?
    }

    /// Starts a long poll on a shard. The request has a task of its own, so that it continues while the acquirer waits
    /// for credit.
    fn start_long_poll(&mut self, shard: ShardId) {
        let (node, partitions) = self.rotation.shard(shard);
        let request = self.build_request(0, partitions, CreditAmount::default(), LONG_POLL_TIMEOUT);
        self.do_polls_ignore_suspects |= request.options.holds_suspect;

        let inner = self.shared.inner.clone();
        let (mut response_tx, response_rx) = oneshot::channel();
        self.shared.inner.host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = response_tx.closed() => {}
                response = inner.cluster.call(node, request, LONG_POLL_TIMEOUT + RESPONSE_TIMEOUT_MARGIN) => {
                    drop(response_tx.send(response));
                }
            }
        }));
        self.long_polls.push(Box::pin(async move { (shard, response_rx.await.unwrap_or(Err(RequestError::Closed))) }));
    }

    fn cancel_long_polls(&mut self) {
        self.long_polls.clear();
        self.do_polls_ignore_suspects = false;
        self.rotation.mark_all_ready();
    }

    fn handle_long_poll_result(&mut self, (shard, poll_result): LongPollResult) -> Result<(), WorkError> {
        self.rotation.mark_ready(shard);
        let (node, partitions) = self.rotation.shard(shard);
        let partitions = partitions.to_vec();
        match poll_result {
            Ok(frame) => self.check_response(node, &partitions, &frame),
            Err(error) => self.handle_request_error(node, &error),
        }
    }

    /// Handles the rejections in a node's response to a request for these partitions.
    fn check_response(&mut self, node: NodeId, requested: &[RoutedPartition], frame: &Frame) -> Result<(), WorkError> {
        let Message::Acquired(acquired) = &frame.message else {
            return Err(unexpected_response(&format!("node {node}"), "Acquire", &frame.message).into());
        };

        let cluster = &self.shared.inner.cluster;
        for response in &acquired.partitions {
            let Some(rejection) = &response.error else { continue };
            let now = clock::now();
            self.node_retry_at.insert(node, now + RETRY_DELAY);
            self.routes_expire_at = now;
            let Some(topic) = self.shared.topic(response.topic) else { continue };

            match rejection.code {
                Code::NotLeader | Code::ShuttingDown | Code::UnknownPartition => {
                    if let Some(route) = find_route(requested, partition_of(response)) {
                        cluster.handle_rejection(partition_of(response), route, rejection);
                    }
                }
                // Either the node does not know the new queue yet, or this client does not know that it was removed.
                Code::UnknownGroup => {
                    let known = cluster.cached_topic(&topic.name);
                    if known.is_some_and(|known| !known.settings.has_queue(&self.shared.group)) {
                        return Err(WorkError::NoQueue {
                            group: self.shared.group.clone(),
                            topic: Some(topic.name.clone()),
                        });
                    }
                    cluster.request_refresh();
                }
                code if code.is_retriable() || code == Code::UnknownTopic || code == Code::Offline => {
                    cluster.request_refresh();
                }
                _ => {
                    let topic = topic.name.clone();
                    return Err(WorkError::Refused {
                        topic,
                        partition: response.partition,
                        refused: rejection.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    fn handle_request_error(&mut self, node: NodeId, error: &RequestError) -> Result<(), WorkError> {
        match error {
            RequestError::Closed => return Err(WorkError::Closed),
            _ if login_rejection(error).is_some() => return Err(error.clone().into()),
            // The node does not accept the worker's options.
            RequestError::Refused { refused }
                if matches!(refused.code, Code::BadRequest | Code::BadSetting | Code::Unsupported) =>
            {
                return Err(error.clone().into());
            }
            _ => {}
        }

        tracing::debug!(%node, %error, "failed to acquire records");
        self.node_retry_at.insert(node, clock::now() + RETRY_DELAY);
        self.shared.inner.cluster.request_refresh();
        Ok(())
    }
}
