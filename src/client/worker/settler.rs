//! Settler: the task of a work queue's worker that sends verdicts to partition leaders in batches, and renews the
//! leases of the records that have no verdict yet.
//!
//! A job is a leased record, and its verdict is its outcome: done, failed or returned. Each job holds a part of
//! the worker's credit, the number of records and bytes that the worker may hold at a time.

use super::{Shared, WorkError, credit::Share};
use crate::{
    api::{
        Lease, Message, Refused, Renew, RenewPartition, Settle, SettlePartition, Settled, SettledPartition, Standing,
        Verdict,
    },
    client::{
        RequestError,
        cluster::Route,
        pool::{lock, unexpected},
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
const RECORDS_MAX: usize = 1_000;
/// Delay before a verdict is sent again.
const PAUSE: Duration = Duration::from_millis(50);
/// Delay before a renewal that failed is repeated.
const RENEW_AGAIN: Duration = Duration::from_millis(200);
/// Number of times that a lease is renewed within one lease length.
pub(super) const RENEWALS: u32 = 3;

/// A verdict on a record, to be sent to its partition.
pub(super) struct Settling {
    pub(super) partition: TopicPartition,
    pub(super) lease: Lease,
    pub(super) verdict: Verdict,
    /// Time after which the verdict is no longer retried; the lease has ended by then anyway.
    pub(super) until: Instant,
    pub(super) answer: Option<oneshot::Sender<Result<(), WorkError>>>,
    /// Whether the verdict was sent before, and may have been applied then.
    pub(super) is_repeated: bool,
    /// The job's credit, freed once the broker has the verdict.
    pub(super) _credit: Option<Share>,
}

type Routes = BTreeMap<TopicPartition, Route>;
type Open = BTreeMap<TopicPartition, Vec<Settling>>;

enum Landed {
    Settled(NodeId, Routes, Open, Result<Settled, RequestError>),
    /// Result of a renewal: the time at which it was sent, its leases, and the response.
    Renewed(Instant, Vec<(TopicPartition, Vec<Lease>)>, Result<Settled, RequestError>),
}

/// Runs until the worker has no jobs left and all verdicts are sent.
pub(super) async fn run(shared: Arc<Shared>, mut settles: mpsc::UnboundedReceiver<Settling>) {
    let mut open = Open::new();
    let mut is_open = true;
    let mut flights: FuturesUnordered<BoxFuture<'static, Landed>> = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut came = Vec::new();
    let mut renewed_at = clock::now();
    let mut again_at: Option<Instant> = None;
    // Time at which a failed renewal is retried.
    let mut retry_at: Option<Instant> = None;
    // Time at which the next lease expires.
    let mut overdue_at: Option<Instant> = None;
    let mut shorter = shared.lease_ms.subscribe();

    loop {
        let now = clock::now();
        if shared.inner.cluster.pool.is_closed() {
            open.clear();
        }

        again_at = again_at.filter(|at| *at > now);
        if again_at.is_none() && tell(&shared, &mut open, &mut busy, &flights) {
            // Some verdicts are for a partition without a known leader.
            shared.inner.cluster.ask();
            again_at = Some(now + PAUSE);
        }
        if !is_open && open.is_empty() && flights.is_empty() {
            return;
        }

        let every = Duration::from_millis(*shared.lease_ms.borrow()) / RENEWALS;
        let renew_at = [retry_at, overdue_at].into_iter().flatten().fold(renewed_at + every, Instant::min);
        if renew_at <= now {
            renewed_at = now;
            retry_at = None;
            overdue_at = shared.end_overdue(now);
            if !renew(&shared, &flights) {
                shared.inner.cluster.ask();
                retry_at = Some(now + RENEW_AGAIN);
            }
            continue;
        }

        let wake_at = again_at.map_or(renew_at, |again_at| again_at.min(renew_at));
        tokio::select! {
            biased;
            Some(landed) = flights.next() => {
                let is_renewal = matches!(landed, Landed::Renewed(..));
                match land(&shared, landed, &mut open, &mut busy) {
                    true if is_renewal => {
                        shared.inner.cluster.ask();
                        retry_at.get_or_insert(clock::now() + RENEW_AGAIN);
                    }
                    true => again_at = Some(clock::now() + PAUSE),
                    false => {}
                }
            }
            count = settles.recv_many(&mut came, RECORDS_MAX), if is_open => {
                is_open = count > 0;
                for settling in came.drain(..) {
                    shared.let_go(settling.partition, &settling.lease);
                    open.entry(settling.partition).or_default().push(settling);
                }
            }
            // A shorter lease was seen: the time of the next renewal is computed again.
            _ = shorter.changed() => {}
            () = shared.came_late.notified() => retry_at = Some(clock::now()),
            () = tokio::time::sleep_until(wake_at) => {}
        }
    }
}

/// Sends waiting verdicts, with at most one request in flight per node. Returns whether some verdict's partition has no
/// known leader.
fn tell(
    shared: &Arc<Shared>,
    open: &mut Open,
    busy: &mut BTreeSet<NodeId>,
    flights: &FuturesUnordered<BoxFuture<'static, Landed>>,
) -> bool {
    let now = clock::now();
    let mut by_node: BTreeMap<NodeId, (Routes, Open)> = BTreeMap::new();
    let mut is_unled = false;
    let mut later = Open::new();

    // The partition that has waited longest comes first, since a request may not have capacity for all.
    let mut waiting: Vec<_> = std::mem::take(open).into_iter().collect();
    waiting.sort_by_key(|(_, settlings)| settlings.first().map(|settling| settling.until));
    for (partition, mut settlings) in waiting {
        for late in settlings.extract_if(.., |settling| settling.until <= now) {
            answer(shared, late, Err(None));
        }
        if settlings.is_empty() {
            continue;
        }

        match shared.inner.cluster.route(partition) {
            Some(route) if !busy.contains(&route.node) => {
                let (routes, all) = by_node.entry(route.node).or_default();
                routes.insert(partition, route);
                let room = RECORDS_MAX - all.values().map(Vec::len).sum::<usize>();
                if settlings.len() > room {
                    later.insert(partition, settlings.split_off(room));
                }
                if room > 0 {
                    all.insert(partition, settlings);
                }
            }
            route => {
                is_unled |= route.is_none();
                later.insert(partition, settlings);
            }
        }
    }
    *open = later;

    for (node, (routes, all)) in by_node {
        let partition = |(partition, settlings): (&TopicPartition, &Vec<Settling>)| SettlePartition {
            topic: partition.topic,
            partition: partition.partition,
            settled: settlings.iter().map(|settling| (settling.lease, settling.verdict.clone())).collect(),
        };
        let settle = Settle { group: shared.group.clone(), partitions: all.iter().map(partition).collect() };

        let shared = shared.clone();
        busy.insert(node);
        flights.push(Box::pin(async move {
            let settled =
                shared.while_leading(node, all.keys().copied().collect(), call(&shared, node, settle.into())).await;
            Landed::Settled(node, routes, all, settled)
        }));
    }

    is_unled
}

async fn call(shared: &Shared, node: NodeId, message: Message) -> Result<Settled, RequestError> {
    match shared.inner.cluster.call(node, message, shared.inner.request_timeout).await?.message {
        Message::Settled(settled) => Ok(settled),
        other => Err(unexpected(&format!("node {node}"), "Settle", &other)),
    }
}

/// Renews all leases, and returns whether a leader is known for each.
fn renew(shared: &Arc<Shared>, flights: &FuturesUnordered<BoxFuture<'static, Landed>>) -> bool {
    let sent = clock::now();
    let mut is_led = true;
    let mut by_node: BTreeMap<NodeId, BTreeMap<TopicPartition, Vec<Lease>>> = BTreeMap::new();
    for ((partition, _), held) in &*lock(&shared.held) {
        if let Some(route) = shared.inner.cluster.route(*partition) {
            by_node.entry(route.node).or_default().entry(*partition).or_default().push(held.lease);
        } else {
            is_led = false;
        }
    }

    for (node, held) in by_node {
        let partition = |(partition, leases): (&TopicPartition, &Vec<Lease>)| RenewPartition {
            topic: partition.topic,
            partition: partition.partition,
            leases: leases.clone(),
        };
        let renew = Renew { group: shared.group.clone(), partitions: held.iter().map(partition).collect() };

        let shared = shared.clone();
        flights.push(Box::pin(async move {
            let renewed =
                shared.while_leading(node, held.keys().copied().collect(), call(&shared, node, renew.into())).await;
            Landed::Renewed(sent, held.into_iter().collect(), renewed)
        }));
    }

    is_led
}

/// Applies the response to a `Settle` or `Renew` request. Returns whether any part of the request has to be sent again.
fn land(shared: &Shared, landed: Landed, open: &mut Open, busy: &mut BTreeSet<NodeId>) -> bool {
    let mut is_again = false;
    match landed {
        Landed::Renewed(sent, held, Ok(renewed)) => {
            for ((partition, leases), said) in held.into_iter().zip(renewed.partitions) {
                is_again |= said.refused.is_some_and(|refused| refused.code.is_retriable());
                for (lease, standing) in leases.iter().zip(said.standing) {
                    match standing {
                        Standing::Done => shared.renewed(partition, lease, sent),
                        Standing::Lost => shared.let_go(partition, lease),
                        Standing::Before => {}
                    }
                }
            }
        }
        Landed::Renewed(.., Err(error)) => is_again = error != RequestError::Closed,
        Landed::Settled(node, routes, all, settled) => {
            busy.remove(&node);
            let said = settled.map(|settled| settled.partitions).unwrap_or_default();
            let mut said = said.into_iter();

            for (partition, settlings) in all {
                match said.next() {
                    Some(SettledPartition { refused: None, standing }) if standing.len() == settlings.len() => {
                        for (settling, standing) in settlings.into_iter().zip(standing) {
                            answer(shared, settling, Ok(standing));
                        }
                    }
                    Some(SettledPartition { refused: Some(refused), .. }) if !passes(&refused) => {
                        for settling in settlings {
                            answer(shared, settling, Err(Some(refused.clone())));
                        }
                    }
                    said => {
                        is_again = true;
                        if let Some((refused, route)) = said.and_then(|it| it.refused).zip(routes.get(&partition)) {
                            shared.inner.cluster.refused(partition, *route, &refused);
                        }
                        let repeated = settlings.into_iter().map(|settling| Settling { is_repeated: true, ..settling });
                        open.entry(partition).or_default().splice(0..0, repeated);
                    }
                }
            }
        }
    }

    is_again
}

/// Whether a rejected request may succeed later, or at another node.
fn passes(refused: &Refused) -> bool {
    use crate::api::Code;
    refused.code.is_retriable() || matches!(refused.code, Code::UnknownGroup | Code::Offline)
}

/// Reports the result of a verdict to its job. `result` is the leader's result for the record or its rejection;
/// `Err(None)` means that the verdict timed out.
fn answer(shared: &Shared, settling: Settling, standing: Result<Standing, Option<Refused>>) {
    let Some(answer) = settling.answer else { return };
    let topic = shared.topics.iter().find(|topic| topic.id == settling.partition.topic);
    let topic = topic.expect("job should belong to one of the worker's topics").name.clone();
    let partition = settling.partition.partition;
    let offset = settling.lease.first;

    let _ = answer.send(match standing {
        Ok(Standing::Done) => Ok(()),
        Ok(Standing::Before) if settling.is_repeated => Ok(()),
        Err(Some(refused)) => Err(WorkError::Refused { topic, partition, refused }),
        Ok(Standing::Lost | Standing::Before) | Err(None) => Err(WorkError::Lost { topic, partition, offset }),
    });
}
