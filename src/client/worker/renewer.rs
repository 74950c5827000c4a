//! Renewer: the task of a worker that renews the leases of its jobs, and ends the jobs whose leases are lost.
//!
//! Leases are renewed at regular intervals, and at once when a partition has a new leader or a connection has changed:
//! a new leader learns from renewals which worker holds a record.

use super::WorkerState;
use crate::{
    RequestError,
    connection::{cluster::Route, requests::TypedRequest as _},
};
use futures_util::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use highwater_protocol::{
    api::{Renew, RenewPartition, SettleResult, SettledPartition},
    clock, limits,
    types::{NodeId, TopicPartition},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

/// Number of times that a lease is renewed within one lease length.
const RENEWALS_PER_LEASE: u32 = 3;
/// Longest interval between renewals. Only a request reveals that a connection has broken, so long leases are renewed
/// more often than their length requires.
const RENEW_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Delay before a renewal that failed is repeated.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Interval at which a worker that holds leases checks their leaders, its connections and its jobs' time limits. It is
/// shorter than the time for which the client watches the metadata after a request to do so.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the interval between renewals of a lease of this length.
pub(super) fn renew_interval(lease: Duration) -> Duration {
    (lease / RENEWALS_PER_LEASE).min(RENEW_INTERVAL_MAX)
}

pub(super) struct Renewer {
    shared: Arc<WorkerState>,
    /// Requests in flight; each resolves to whether it has to be repeated.
    in_flight: FuturesUnordered<BoxFuture<'static, bool>>,
    renewed_at: Instant,
    /// Time of a round of renewals ahead of the regular one.
    early_round_at: Option<Instant>,
    /// Number of connections that the client had established or lost at the last round.
    connection_events: u64,
}

impl Renewer {
    pub(super) fn new(shared: Arc<WorkerState>) -> Self {
        let connection_events = count_connection_events(&shared);
        Self {
            shared,
            in_flight: FuturesUnordered::new(),
            renewed_at: clock::now(),
            early_round_at: None,
            connection_events,
        }
    }

    /// Renews leases until the future is dropped.
    pub(super) async fn run(mut self) {
        let shared = self.shared.clone();
        let cluster = &shared.inner.cluster;
        let mut lease_changes = shared.lease_ms.subscribe();
        let mut metadata_changes = cluster.subscribe_changes();

        loop {
            let now = clock::now();
            let next_expiry_at = shared.leases.expire(now);
            if !shared.leases.is_empty() {
                cluster.request_refresh();
            }

            let interval = renew_interval(Duration::from_millis(*lease_changes.borrow_and_update()));
            if self.next_round_at(interval) <= now
                || self.connection_events != count_connection_events(&shared)
                || shared.leases.has_new_leader(|partition| cluster.route(partition))
            {
                self.start_round(now);
            }

            let wake_at = next_expiry_at.into_iter().fold(self.next_round_at(interval), Instant::min);
            tokio::select! {
                biased;
                Some(needs_retry) = self.in_flight.next() => if needs_retry {
                    self.early_round_at.get_or_insert(clock::now() + RENEW_RETRY_DELAY);
                },
                () = shared.renewal_needed.notified() => self.early_round_at = Some(now),
                _ = lease_changes.changed() => {}
                _ = metadata_changes.changed() => {}
                () = tokio::time::sleep_until(wake_at.min(now + CHECK_INTERVAL)) => {}
            }
        }
    }

    fn next_round_at(&self, interval: Duration) -> Instant {
        self.early_round_at.into_iter().fold(self.renewed_at + interval, Instant::min)
    }

    /// Sends a request to each leader of a partition in which the worker holds leases.
    fn start_round(&mut self, now: Instant) {
        self.renewed_at = now;
        self.early_round_at = None;
        self.connection_events = count_connection_events(&self.shared);

        let cluster = &self.shared.inner.cluster;
        let mut by_node: BTreeMap<NodeId, Vec<(Route, RenewPartition)>> = BTreeMap::new();
        for (route, renewal) in self.shared.leases.prepare_renewals(|partition| cluster.route(partition)) {
            match route {
                Some(route) => by_node.entry(route.node).or_default().push((route, renewal)),
                None => self.early_round_at = Some(now + RENEW_RETRY_DELAY),
            }
        }

        for (node, mut renewals) in by_node {
            while !renewals.is_empty() {
                let mut leases = 0;
                let fitting = renewals.iter().take_while(|(_, renewal)| {
                    leases += renewal.leases.len();
                    leases <= limits::QUEUE_SETTLED_MAX
                });
                let count = fitting.count().max(1);
                let request = renewals.drain(..count).collect();
                self.in_flight.push(Box::pin(renew(self.shared.clone(), node, request, now)));
            }
        }
    }
}

fn count_connection_events(shared: &WorkerState) -> u64 {
    let counters = &shared.inner.counters;
    counters.connections.load(Relaxed) + counters.connections_lost.load(Relaxed)
}

fn partition_of(renewal: &RenewPartition) -> TopicPartition {
    TopicPartition { topic: renewal.topic, partition: renewal.partition }
}

/// Renews leases at one node, and applies the results. Returns whether any renewal has to be sent again.
async fn renew(
    shared: Arc<WorkerState>,
    node: NodeId,
    renewals: Vec<(Route, RenewPartition)>,
    sent_at: Instant,
) -> bool {
    let cluster = &shared.inner.cluster;
    let partitions: Vec<_> = renewals.iter().map(|(_, renewal)| renewal.clone()).collect();
    let led = partitions.iter().map(partition_of).collect();
    let call = async {
        let request = Renew { group: shared.group.clone(), partitions };
        let frame = cluster.call(node, request, shared.inner.request_timeout).await?;
        Renew::response_from(format_args!("node {node}"), frame.message)
    };

    let responses = match shared.inner.cluster.await_while_leader(node, led, call).await {
        Ok(settled) => settled.partitions,
        Err(error) => {
            tracing::debug!(%node, %error, "failed to renew leases");
            return error != RequestError::Closed;
        }
    };

    let mut needs_retry = false;
    for ((route, renewal), SettledPartition { error, results }) in renewals.iter().zip(responses) {
        let partition = partition_of(renewal);
        if let Some(rejection) = error.filter(|rejection| rejection.code.is_retriable()) {
            cluster.handle_rejection(partition, *route, &rejection);
            needs_retry = true;
        }

        for (lease, result) in renewal.leases.iter().zip(results) {
            match result {
                SettleResult::Applied => shared.leases.record_renewal(partition, lease, sent_at, renewal.running_alone),
                SettleResult::LeaseLost => shared.leases.remove(partition, lease),
                SettleResult::AlreadySettled => shared.leases.record_settled(partition, lease),
            }
        }
    }
    needs_retry
}
