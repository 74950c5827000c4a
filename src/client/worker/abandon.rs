//! Abandonment of `Acquire` requests whose outcome the worker does not know.
//!
//! A leader may have granted records although its response never arrived. Told the request's id, the partition's
//! current leader returns them to the queue at once and counts no attempt. Each id is sent in a request of its own,
//! which needs no credit, and which names only the partitions from which that request produced no jobs.

use super::{WorkerState, grant::partition_of, settler::is_transient};
use crate::{RequestError, connection::cluster::Route};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{Acquire, AcquireOptions, Code, Message},
    clock,
    types::{NodeId, TopicPartition},
    wire::Frame,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::Semaphore;

/// Maximum number of requests that are being abandoned. The records of further ones return when their leases expire.
const ABANDONED_MAX: usize = 32;
/// Delay before an abandonment is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time for which an abandonment is retried even though the worker has stopped.
const RETRY_TIME_MIN: Duration = Duration::from_secs(30);

pub(super) struct Abandoner {
    shared: Arc<WorkerState>,
    /// Closed when the worker stops acquiring.
    slots: Arc<Semaphore>,
}

impl Abandoner {
    pub(super) fn new(shared: Arc<WorkerState>) -> Self {
        Self { shared, slots: Arc::new(Semaphore::new(ABANDONED_MAX)) }
    }

    /// Abandons a request in these partitions, in the background, until the leader of each has confirmed that.
    pub(super) fn abandon(&self, request: u64, mut partitions: Vec<TopicPartition>) {
        if partitions.is_empty() {
            return;
        }
        let Ok(slot) = self.slots.clone().try_acquire_owned() else { return };

        let shared = self.shared.clone();
        let retry_until = clock::now() + RETRY_TIME_MIN;
        self.shared.inner.host.spawn(Box::pin(async move {
            loop {
                partitions = send_to_leaders(&shared, request, partitions).await;
                let is_obsolete = slot.semaphore().is_closed() && clock::now() >= retry_until;
                if partitions.is_empty() || is_obsolete || shared.inner.cluster.pool.is_closed() {
                    return;
                }

                shared.inner.cluster.request_refresh();
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }));
    }
}

impl Drop for Abandoner {
    fn drop(&mut self) {
        self.slots.close();
    }
}

/// Returns the partitions of a leasing request that may have leased records although the worker received none.
pub(super) fn undecided_partitions(
    requested: Vec<TopicPartition>,
    response: &Result<Frame, RequestError>,
) -> Vec<TopicPartition> {
    // A leader that lost its role or its majority cannot tell whether its grant will still be committed.
    let is_undecided = |code| {
        matches!(code, Code::NotLeader | Code::NoQuorum | Code::OutcomeUnknown | Code::TimedOut | Code::ShuttingDown)
    };

    match response {
        Ok(Frame { message: Message::Acquired(acquired), .. }) => {
            let partitions = acquired.partitions.iter();
            let failed = partitions.filter(|it| it.error.as_ref().is_some_and(|error| is_undecided(error.code)));
            failed.map(partition_of).collect()
        }
        Err(RequestError::Unreachable { .. } | RequestError::TimedOut { .. }) => requested,
        _ => Vec::new(),
    }
}

/// Sends the abandonment to the partitions' leaders, and returns the partitions for which it has to be repeated.
async fn send_to_leaders(shared: &WorkerState, request: u64, partitions: Vec<TopicPartition>) -> Vec<TopicPartition> {
    let mut remaining = Vec::new();
    let mut by_node: BTreeMap<NodeId, BTreeMap<TopicPartition, Route>> = BTreeMap::new();
    for partition in partitions {
        match shared.inner.cluster.route(partition) {
            Some(route) => drop(by_node.entry(route.node).or_default().insert(partition, route)),
            None => remaining.push(partition),
        }
    }

    let requests: Vec<_> = by_node.into_iter().map(|(node, routes)| send(shared, request, node, routes)).collect();
    remaining.extend(join_all(requests).await.into_iter().flatten());
    remaining
}

async fn send(
    shared: &WorkerState,
    request: u64,
    node: NodeId,
    routes: BTreeMap<TopicPartition, Route>,
) -> Vec<TopicPartition> {
    let cluster = &shared.inner.cluster;
    let acquire = Acquire {
        group: shared.group.clone(),
        partitions: routes.keys().map(|partition| (partition.topic, partition.partition)).collect(),
        records_max: 0,
        bytes_max: 0,
        wait_ms: 0,
        options: AcquireOptions { abandoned: vec![request], ..shared.options.clone() },
    };

    let call = cluster.call(node, acquire, shared.inner.request_timeout);
    let response = shared.inner.cluster.await_while_leader(node, routes.keys().copied().collect(), call).await;
    let Ok(Message::Acquired(acquired)) = response.map(|frame| frame.message) else {
        return routes.into_keys().collect();
    };

    let mut remaining = Vec::new();
    for response in acquired.partitions {
        let partition = partition_of(&response);
        if let Some((rejection, route)) = response.error.filter(is_transient).zip(routes.get(&partition)) {
            cluster.handle_rejection(partition, *route, &rejection);
            remaining.push(partition);
        }
    }
    remaining
}
