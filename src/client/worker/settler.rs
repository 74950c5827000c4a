//! Settler: the task of a worker that sends the verdicts of its jobs to partition leaders, in batches and with at most
//! one request in flight per node. A verdict keeps its job's credit until the leader has confirmed it.

use super::{WorkError, WorkerState, credit::CreditPermit, pacing::Pacing};
use crate::{
    RequestError,
    connection::{cluster::Route, pool::unexpected_response},
};
use futures_util::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use highwater_protocol::{
    api::{Code, Lease, Message, Refused, Settle, SettlePartition, SettleResult, SettledPartition, Verdict},
    clock,
    types::{NodeId, QueueConfig, QueueMode, TopicId, TopicPartition, settings::TopicSettings as _},
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::Instant,
};

/// Maximum number of verdicts per request: even with the longest failure reasons they fit into the size limit of a
/// request.
pub(crate) const VERDICTS_PER_REQUEST_MAX: usize = 1_000;
/// Delay before a verdict is sent again.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum time for which sending a verdict is retried; if the record's lease is longer, its length applies.
pub(super) const SETTLE_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// A verdict on a record, to be sent to its partition.
pub(super) struct Settlement {
    pub(super) partition: TopicPartition,
    pub(super) lease: Lease,
    pub(super) verdict: Verdict,
    /// Time after which the verdict is no longer retried; the lease has ended by then anyway.
    pub(super) deadline: Instant,
    pub(super) result_tx: Option<oneshot::Sender<Result<(), WorkError>>>,
    /// Whether the verdict was sent before, and may have been applied then.
    pub(super) is_retry: bool,
    /// The job's credit, freed once the broker has the verdict.
    pub(super) _credit: Option<CreditPermit>,
    /// A value of the submitter that is dropped at the same time.
    pub(super) _guard: Option<Box<dyn Send + Sync>>,
}

impl Settlement {
    /// Creates a verdict that holds no credit, and whose result is not reported.
    pub(super) fn new(partition: TopicPartition, lease: Lease, verdict: Verdict) -> Self {
        let deadline = clock::now() + SETTLE_TIMEOUT_MIN;
        Self { partition, lease, verdict, deadline, result_tx: None, is_retry: false, _credit: None, _guard: None }
    }
}

/// The input of a settler, which runs until this and all jobs that were leased with it are dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct Settlements(pub(super) mpsc::UnboundedSender<Settlement>, pub(super) Arc<Notify>);

impl Settlements {
    /// Has the held verdicts and all later ones sent without delay.
    pub fn stop_pacing(&self) {
        self.1.notify_one();
    }
}

/// The verdicts of one request, by partition.
type SettlementBatch = BTreeMap<TopicPartition, (Route, Vec<Settlement>)>;
type CompletedRequest = (NodeId, SettlementBatch, Result<Vec<SettledPartition>, RequestError>);

/// Verdicts for the partitions that one node leads, oldest first.
#[derive(Default)]
struct NodeQueue {
    waiting: VecDeque<(Route, Settlement)>,
    has_request_in_flight: bool,
    pacing: Pacing,
}

pub(super) struct Settler {
    shared: Arc<WorkerState>,
    queues: BTreeMap<NodeId, NodeQueue>,
    /// Verdicts whose partition has no known leader, or whose request failed. They wait until `retry_at`.
    delayed: Vec<Settlement>,
    retry_at: Instant,
    /// The topics whose acknowledgements may be paced, because no delivery depends on them.
    paced_topics: Vec<TopicId>,
    stop_pacing: Arc<Notify>,
    in_flight: FuturesUnordered<BoxFuture<'static, CompletedRequest>>,
}

impl Settler {
    pub(super) fn new(shared: Arc<WorkerState>) -> Self {
        let in_flight = FuturesUnordered::new();
        Self {
            shared,
            queues: BTreeMap::new(),
            delayed: Vec::new(),
            retry_at: clock::now(),
            paced_topics: Vec::new(),
            stop_pacing: Arc::default(),
            in_flight,
        }
    }

    /// Paces acknowledgements in mode `any`. This suits only a consumer whose credit does not depend on its verdicts.
    pub(super) fn with_pacing(mut self, stop: Arc<Notify>) -> Self {
        self.stop_pacing = stop;
        let WorkerState { topics, group, .. } = &*self.shared;
        let is_unordered = |queue: QueueConfig| queue.spec.mode == QueueMode::Any;
        let unordered = topics.iter().filter(|topic| topic.settings.queue(group).is_some_and(is_unordered));
        self.paced_topics = unordered.map(|topic| topic.id).collect();
        self
    }

    /// Runs until the channel is closed and all verdicts are sent.
    pub(super) async fn run(mut self, mut settlement_rx: mpsc::UnboundedReceiver<Settlement>) {
        let mut metadata_changes = self.shared.inner.cluster.subscribe_changes();
        let stop_pacing = self.stop_pacing.clone();
        let mut is_accepting = true;
        let mut received = Vec::new();
        let mut held_until: Option<Instant> = None;

        while is_accepting || !self.delayed.is_empty() || !self.in_flight.is_empty() {
            let retry_at = self.retry_at;
            tokio::select! {
                biased;
                _ = metadata_changes.changed() => self.reroute(),
                () = async { tokio::time::sleep_until(retry_at).await }, if !self.delayed.is_empty() => self.reroute(),
                () = async { tokio::time::sleep_until(held_until.unwrap_or(retry_at)).await }, if held_until.is_some() => {}
                () = stop_pacing.notified(), if held_until.is_some() => {
                    self.paced_topics.clear();
                    self.queues.values_mut().for_each(|queue| queue.pacing.expedite());
                }
                Some(completed) = self.in_flight.next() => self.handle_response(completed),
                count = settlement_rx.recv_many(&mut received, VERDICTS_PER_REQUEST_MAX), if is_accepting => {
                    is_accepting = count > 0;
                    for settlement in received.drain(..) {
                        self.shared.leases.remove(settlement.partition, &settlement.lease);
                        self.enqueue(settlement);
                    }
                }
            }
            held_until = self.send_requests(is_accepting);
        }
    }

    fn enqueue(&mut self, settlement: Settlement) {
        match self.shared.inner.cluster.route(settlement.partition) {
            Some(route) => {
                let queue = self.queues.entry(route.node).or_default();
                let is_awaited = settlement.result_tx.is_some() || settlement.verdict != Verdict::Accept;
                if is_awaited || !self.paced_topics.contains(&settlement.partition.topic) {
                    queue.pacing.expedite();
                }
                queue.waiting.push_back((route, settlement));
            }
            None => self.delay(settlement),
        }
    }

    fn delay(&mut self, settlement: Settlement) {
        if self.delayed.is_empty() {
            self.retry_at = clock::now() + SETTLE_RETRY_DELAY;
            self.shared.inner.cluster.request_refresh();
        }
        self.delayed.push(settlement);
    }

    /// Looks up the leader again for all verdicts that are not in flight, and gives up those that are overdue.
    fn reroute(&mut self) {
        let mut settlements = std::mem::take(&mut self.delayed);
        for queue in self.queues.values_mut() {
            settlements.extend(queue.waiting.drain(..).map(|(_, settlement)| settlement));
        }
        // Dropping a verdict reports to its job that the client is closed.
        if self.shared.inner.cluster.pool.is_closed() {
            return;
        }

        let now = clock::now();
        for settlement in settlements {
            if settlement.deadline <= now {
                // No leader has responded, so nothing suggests that an earlier copy was applied.
                self.report_result(Settlement { is_retry: false, ..settlement }, Ok(SettleResult::LeaseLost));
            } else {
                self.enqueue(settlement);
            }
        }
    }

    /// Sends the verdicts that are due, and returns the time at which the first of those that are held will be.
    fn send_requests(&mut self, may_hold: bool) -> Option<Instant> {
        let now = clock::now();
        let mut held_until = None;
        for (node, queue) in &mut self.queues {
            if queue.has_request_in_flight || queue.waiting.is_empty() {
                continue;
            }
            if let Some(until) = queue.pacing.held_until(queue.waiting.len(), now).filter(|_| may_hold) {
                held_until = Some(until.min(held_until.unwrap_or(until)));
                continue;
            }

            let count = queue.waiting.len().min(VERDICTS_PER_REQUEST_MAX);
            let mut batch = SettlementBatch::new();
            for (route, settlement) in queue.waiting.drain(..count) {
                batch.entry(settlement.partition).or_insert_with(|| (route, Vec::new())).1.push(settlement);
            }
            queue.pacing.record_request(count, queue.waiting.len(), now);
            queue.has_request_in_flight = true;
            self.in_flight.push(Box::pin(send_batch(self.shared.clone(), *node, batch)));
        }
        held_until
    }

    fn handle_response(&mut self, (node, batch, response): CompletedRequest) {
        self.queues.entry(node).or_default().has_request_in_flight = false;
        let mut responses = response.unwrap_or_default().into_iter();

        for (partition, (route, settlements)) in batch {
            match responses.next() {
                Some(SettledPartition { error: None, results }) if results.len() == settlements.len() => {
                    for (settlement, result) in settlements.into_iter().zip(results) {
                        self.report_result(settlement, Ok(result));
                    }
                }
                Some(SettledPartition { error: Some(rejection), .. }) if self.is_final(partition, &rejection) => {
                    for settlement in settlements {
                        self.report_result(settlement, Err(&rejection));
                    }
                }
                response => {
                    if let Some(rejection) = response.and_then(|response| response.error) {
                        self.shared.inner.cluster.handle_rejection(partition, route, &rejection);
                    }
                    for settlement in settlements {
                        self.delay(Settlement { is_retry: true, ..settlement });
                    }
                }
            }
        }
    }

    /// Whether sending a rejected verdict again is useless. A node may not know a new queue yet, so a queue counts as
    /// removed only once the client's metadata lacks it too.
    fn is_final(&self, partition: TopicPartition, rejection: &Refused) -> bool {
        if rejection.code != Code::UnknownGroup {
            return !is_transient(rejection);
        }

        let WorkerState { inner, group, .. } = &*self.shared;
        let known = self.shared.topic(partition.topic).and_then(|topic| inner.cluster.cached_topic(&topic.name));
        known.is_some_and(|known| !known.settings.has_queue(group))
    }

    /// Reports the leader's result for a verdict, or its rejection, to the job.
    fn report_result(&self, settlement: Settlement, result: Result<SettleResult, &Refused>) {
        let is_of_handler =
            self.shared.has_runner && !matches!(settlement.verdict, Verdict::Return | Verdict::Interrupt { .. });
        if settlement.result_tx.is_none() && !is_of_handler {
            return;
        }

        let TopicPartition { topic, partition } = settlement.partition;
        let topic_name =
            || self.shared.topic(topic).expect("job should belong to one of the worker's topics").name.clone();

        // A verdict that returns a record ends its lease, so a second copy of it finds none.
        let returns_record =
            matches!(settlement.verdict, Verdict::Release { .. } | Verdict::Return | Verdict::Interrupt { .. });
        let result = match result {
            Ok(SettleResult::Applied) => Ok(()),
            Ok(SettleResult::AlreadySettled) if settlement.is_retry => Ok(()),
            Ok(SettleResult::LeaseLost) if settlement.is_retry && returns_record => Ok(()),
            Ok(SettleResult::LeaseLost | SettleResult::AlreadySettled) => {
                Err(WorkError::Lost { topic: topic_name(), partition, offset: settlement.lease.first })
            }
            Err(rejection) if rejection.code == Code::UnknownGroup => {
                Err(WorkError::NoQueue { group: self.shared.group.clone(), topic: Some(topic_name()) })
            }
            Err(rejection) => Err(WorkError::Refused { topic: topic_name(), partition, refused: rejection.clone() }),
        };
        match (settlement.result_tx, result) {
            (Some(result_tx), result) => drop(result_tx.send(result)),
            (None, Err(error)) => tracing::warn!(%error, "failed to settle job; it may be redelivered"),
            (None, Ok(())) => {}
        }
    }
}

async fn send_batch(shared: Arc<WorkerState>, node: NodeId, batch: SettlementBatch) -> CompletedRequest {
    let partitions = batch.iter().map(|(partition, (_, settlements))| SettlePartition {
        topic: partition.topic,
        partition: partition.partition,
        verdicts: settlements.iter().map(|settlement| (settlement.lease, settlement.verdict.clone())).collect(),
    });
    let request = Settle { group: shared.group.clone(), partitions: partitions.collect() };

    let call = async {
        match shared.inner.cluster.call(node, request, shared.inner.request_timeout).await?.message {
            Message::Settled(settled) => Ok(settled.partitions),
            other => Err(unexpected_response(&format!("node {node}"), "Settle", &other)),
        }
    };
    let response = shared.inner.cluster.await_while_leader(node, batch.keys().copied().collect(), call).await;
    (node, batch, response)
}

/// Whether a rejected request may succeed later, or at another node.
pub(super) fn is_transient(rejection: &Refused) -> bool {
    rejection.code.is_retriable() || matches!(rejection.code, Code::UnknownGroup | Code::Offline)
}
