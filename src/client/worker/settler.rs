//! Settler: the task of a work queue's worker that sends verdicts to partition leaders in batches, and renews the
//! leases of the records that have no verdict yet.
//!
//! A job is a leased record, and its verdict is its outcome: done, failed or returned. Each job holds a part of
//! the worker's credit, the number of records and bytes that the worker may hold at a time.

use super::{WorkError, WorkerState, credit::CreditPermit};
use crate::{
    api::{
        Lease, Message, Refused, Renew, RenewPartition, Settle, SettlePartition, SettleResult, Settled,
        SettledPartition, Verdict,
    },
    client::{
        RequestError,
        cluster::Route,
        pool::{lock, unexpected_response},
    },
    clock,
    types::{NodeId, TopicPartition},
};
use futures_util::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Maximum number of verdicts per request: even with the longest failure reasons they fit into the size limit of a
/// request.
const VERDICTS_PER_REQUEST_MAX: usize = 1_000;
/// Delay before a verdict is sent again.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay before a renewal that failed is repeated.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of times that a lease is renewed within one lease length.
pub(super) const RENEWALS_PER_LEASE: u32 = 3;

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
}

type Routes = BTreeMap<TopicPartition, Route>;
type SettlementsByPartition = BTreeMap<TopicPartition, Vec<Settlement>>;

enum CompletedRequest {
    Settle(NodeId, Routes, SettlementsByPartition, Result<Settled, RequestError>),
    /// Result of a renewal: the time at which it was sent, its leases, and the response.
    Renew(Instant, Vec<(TopicPartition, Vec<Lease>)>, Result<Settled, RequestError>),
}

/// Runs until the worker has no jobs left and all verdicts are sent.
pub(super) async fn run(shared: Arc<WorkerState>, mut settlement_rx: mpsc::UnboundedReceiver<Settlement>) {
    let mut pending = SettlementsByPartition::new();
    let mut is_accepting = true;
    let mut in_flight: FuturesUnordered<BoxFuture<'static, CompletedRequest>> = FuturesUnordered::new();
    let mut busy_nodes = BTreeSet::new();
    let mut received = Vec::new();
    let mut renewed_at = clock::now();
    let mut settle_retry_at: Option<Instant> = None;
    // Time at which a failed renewal is retried.
    let mut renew_retry_at: Option<Instant> = None;
    // Time at which the next lease expires.
    let mut next_expiry_at: Option<Instant> = None;
    let mut lease_changes = shared.lease_ms.subscribe();

    loop {
        let now = clock::now();
        if shared.inner.cluster.pool.is_closed() {
            pending.clear();
        }

        settle_retry_at = settle_retry_at.filter(|at| *at > now);
        if settle_retry_at.is_none() && send_settlements(&shared, &mut pending, &mut busy_nodes, &in_flight) {
            // Some verdicts are for a partition without a known leader.
            shared.inner.cluster.request_refresh();
            settle_retry_at = Some(now + SETTLE_RETRY_DELAY);
        }
        if !is_accepting && pending.is_empty() && in_flight.is_empty() {
            return;
        }

        let renew_interval = Duration::from_millis(*shared.lease_ms.borrow()) / RENEWALS_PER_LEASE;
        let renew_at =
            [renew_retry_at, next_expiry_at].into_iter().flatten().fold(renewed_at + renew_interval, Instant::min);
        if renew_at <= now {
            renewed_at = now;
            renew_retry_at = None;
            next_expiry_at = shared.expire_overdue_leases(now);
            if !renew_leases(&shared, &in_flight) {
                shared.inner.cluster.request_refresh();
                renew_retry_at = Some(now + RENEW_RETRY_DELAY);
            }
            continue;
        }

        let wake_at = settle_retry_at.map_or(renew_at, |settle_retry_at| settle_retry_at.min(renew_at));
        tokio::select! {
            biased;
            Some(completed) = in_flight.next() => {
                let is_renewal = matches!(completed, CompletedRequest::Renew(..));
                match handle_completed_request(&shared, completed, &mut pending, &mut busy_nodes) {
                    true if is_renewal => {
                        shared.inner.cluster.request_refresh();
                        renew_retry_at.get_or_insert(clock::now() + RENEW_RETRY_DELAY);
                    }
                    true => settle_retry_at = Some(clock::now() + SETTLE_RETRY_DELAY),
                    false => {}
                }
            }
            count = settlement_rx.recv_many(&mut received, VERDICTS_PER_REQUEST_MAX), if is_accepting => {
                is_accepting = count > 0;
                for settlement in received.drain(..) {
                    shared.untrack_lease(settlement.partition, &settlement.lease);
                    pending.entry(settlement.partition).or_default().push(settlement);
                }
            }
            // A shorter lease was seen: the time of the next renewal is computed again.
            _ = lease_changes.changed() => {}
            () = shared.renewal_needed.notified() => renew_retry_at = Some(clock::now()),
            () = tokio::time::sleep_until(wake_at) => {}
        }
    }
}

/// Sends waiting verdicts, with at most one request in flight per node. Returns whether some verdict's partition has no
/// known leader.
fn send_settlements(
    shared: &Arc<WorkerState>,
    pending: &mut SettlementsByPartition,
    busy_nodes: &mut BTreeSet<NodeId>,
    in_flight: &FuturesUnordered<BoxFuture<'static, CompletedRequest>>,
) -> bool {
    let now = clock::now();
    let mut by_node: BTreeMap<NodeId, (Routes, SettlementsByPartition)> = BTreeMap::new();
    let mut has_unknown_leader = false;
    let mut deferred = SettlementsByPartition::new();

    // The partition that has waited longest comes first, since a request may not have capacity for all.
    let mut waiting: Vec<_> = std::mem::take(pending).into_iter().collect();
    waiting.sort_by_key(|(_, settlements)| settlements.first().map(|settlement| settlement.deadline));
    for (partition, mut settlements) in waiting {
        for expired in settlements.extract_if(.., |settlement| settlement.deadline <= now) {
            report_result(shared, expired, Err(None));
        }
        if settlements.is_empty() {
            continue;
        }

        match shared.inner.cluster.route(partition) {
            Some(route) if !busy_nodes.contains(&route.node) => {
                let (routes, batch) = by_node.entry(route.node).or_default();
                routes.insert(partition, route);
                let capacity = VERDICTS_PER_REQUEST_MAX - batch.values().map(Vec::len).sum::<usize>();
                if settlements.len() > capacity {
                    deferred.insert(partition, settlements.split_off(capacity));
                }
                if capacity > 0 {
                    batch.insert(partition, settlements);
                }
            }
            route => {
                has_unknown_leader |= route.is_none();
                deferred.insert(partition, settlements);
            }
        }
    }
    *pending = deferred;

    for (node, (routes, batch)) in by_node {
        let partition = |(partition, settlements): (&TopicPartition, &Vec<Settlement>)| SettlePartition {
            topic: partition.topic,
            partition: partition.partition,
            verdicts: settlements.iter().map(|settlement| (settlement.lease, settlement.verdict.clone())).collect(),
        };
        let settle = Settle { group: shared.group.clone(), partitions: batch.iter().map(partition).collect() };

        let shared = shared.clone();
        busy_nodes.insert(node);
        in_flight.push(Box::pin(async move {
            let settled = shared
                .await_while_leader(node, batch.keys().copied().collect(), call_leader(&shared, node, settle.into()))
                .await;
            CompletedRequest::Settle(node, routes, batch, settled)
        }));
    }

    has_unknown_leader
}

async fn call_leader(shared: &WorkerState, node: NodeId, message: Message) -> Result<Settled, RequestError> {
    match shared.inner.cluster.call(node, message, shared.inner.request_timeout).await?.message {
        Message::Settled(settled) => Ok(settled),
        other => Err(unexpected_response(&format!("node {node}"), "Settle", &other)),
    }
}

/// Renews all leases, and returns whether a leader is known for each.
fn renew_leases(shared: &Arc<WorkerState>, in_flight: &FuturesUnordered<BoxFuture<'static, CompletedRequest>>) -> bool {
    let sent_at = clock::now();
    let mut all_leaders_known = true;
    let mut by_node: BTreeMap<NodeId, BTreeMap<TopicPartition, Vec<Lease>>> = BTreeMap::new();
    for ((partition, _), held) in &*lock(&shared.leases) {
        if let Some(route) = shared.inner.cluster.route(*partition) {
            by_node.entry(route.node).or_default().entry(*partition).or_default().push(held.lease);
        } else {
            all_leaders_known = false;
        }
    }

    for (node, held) in by_node {
        let partition = |(partition, leases): (&TopicPartition, &Vec<Lease>)| RenewPartition {
            topic: partition.topic,
            partition: partition.partition,
            leases: leases.clone(),
        };
        let request = Renew { group: shared.group.clone(), partitions: held.iter().map(partition).collect() };

        let shared = shared.clone();
        in_flight.push(Box::pin(async move {
            let renewed = shared
                .await_while_leader(node, held.keys().copied().collect(), call_leader(&shared, node, request.into()))
                .await;
            CompletedRequest::Renew(sent_at, held.into_iter().collect(), renewed)
        }));
    }

    all_leaders_known
}

/// Applies the response to a `Settle` or `Renew` request. Returns whether any part of the request has to be sent again.
fn handle_completed_request(
    shared: &WorkerState,
    completed: CompletedRequest,
    pending: &mut SettlementsByPartition,
    busy_nodes: &mut BTreeSet<NodeId>,
) -> bool {
    let mut needs_retry = false;
    match completed {
        CompletedRequest::Renew(sent_at, held, Ok(renewed)) => {
            for ((partition, leases), response) in held.into_iter().zip(renewed.partitions) {
                needs_retry |= response.error.is_some_and(|rejection| rejection.code.is_retriable());
                for (lease, result) in leases.iter().zip(response.results) {
                    match result {
                        SettleResult::Applied => shared.record_renewal(partition, lease, sent_at),
                        SettleResult::LeaseLost => shared.untrack_lease(partition, lease),
                        SettleResult::AlreadySettled => {}
                    }
                }
            }
        }
        CompletedRequest::Renew(.., Err(error)) => needs_retry = error != RequestError::Closed,
        CompletedRequest::Settle(node, routes, batch, settled) => {
            busy_nodes.remove(&node);
            let response = settled.map(|settled| settled.partitions).unwrap_or_default();
            let mut response = response.into_iter();

            for (partition, settlements) in batch {
                match response.next() {
                    Some(SettledPartition { error: None, results: result }) if result.len() == settlements.len() => {
                        for (settlement, result) in settlements.into_iter().zip(result) {
                            report_result(shared, settlement, Ok(result));
                        }
                    }
                    Some(SettledPartition { error: Some(rejection), .. }) if !is_transient(&rejection) => {
                        for settlement in settlements {
                            report_result(shared, settlement, Err(Some(rejection.clone())));
                        }
                    }
                    response => {
                        needs_retry = true;
                        if let Some((rejection, route)) = response.and_then(|it| it.error).zip(routes.get(&partition)) {
                            shared.inner.cluster.handle_rejection(partition, *route, &rejection);
                        }
                        let retries =
                            settlements.into_iter().map(|settlement| Settlement { is_retry: true, ..settlement });
                        pending.entry(partition).or_default().splice(0..0, retries);
                    }
                }
            }
        }
    }

    needs_retry
}

/// Whether a rejected request may succeed later, or at another node.
fn is_transient(rejection: &Refused) -> bool {
    use crate::api::Code;
    rejection.code.is_retriable() || matches!(rejection.code, Code::UnknownGroup | Code::Offline)
}

/// Reports the result of a verdict to its job. `result` is the leader's result for the record or its rejection;
/// `Err(None)` means that the verdict timed out.
fn report_result(shared: &WorkerState, settlement: Settlement, result: Result<SettleResult, Option<Refused>>) {
    let Some(result_tx) = settlement.result_tx else { return };
    let topic = shared.topics.iter().find(|topic| topic.id == settlement.partition.topic);
    let topic = topic.expect("job should belong to one of the worker's topics").name.clone();
    let partition = settlement.partition.partition;
    let offset = settlement.lease.first;

    let _ = result_tx.send(match result {
        Ok(SettleResult::Applied) => Ok(()),
        Ok(SettleResult::AlreadySettled) if settlement.is_retry => Ok(()),
        Err(Some(rejection)) => Err(WorkError::Refused { topic, partition, refused: rejection }),
        Ok(SettleResult::LeaseLost | SettleResult::AlreadySettled) | Err(None) => {
            Err(WorkError::Lost { topic, partition, offset })
        }
    });
}
