//! State that a worker's tasks share: its settings, its credit, and the leases that its jobs hold.

use super::{credit::WorkerCredit, held::HeldLeases};
use crate::{
    api::AcquireOptions,
    client::{ClientState, RequestError, Topic},
    types::{GroupName, NodeId, TopicId, TopicPartition},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::{Notify, watch};

/// Time without a response after which the worker refreshes its metadata, in case the leader has changed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct WorkerState {
    pub(super) inner: Arc<ClientState>,
    pub(super) group: GroupName,
    pub(super) topics: Vec<Arc<Topic>>,
    /// The options that are the same in all of the worker's `Acquire` requests.
    pub(super) options: AcquireOptions,
    /// The worker's own time limit for a job.
    pub(super) timeout: Option<Duration>,
    pub(super) credit: WorkerCredit,
    pub(super) leases: HeldLeases,
    /// Length of the shortest lease that the worker has been granted, in milliseconds.
    pub(super) lease_ms: watch::Sender<u64>,
    /// Signal that the leases must be renewed before the next regular round.
    pub(super) renewal_needed: Notify,
}

impl WorkerState {
    pub(super) fn topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.iter().find(|topic| topic.id == id)
    }

    /// Waits for a node's response, and fails early once other nodes lead all these partitions. Refreshes metadata
    /// meanwhile, since no other task may refresh it while the worker's credit is used up.
    pub(super) async fn await_while_leader<T>(
        &self,
        node: NodeId,
        partitions: Vec<TopicPartition>,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let cluster = &self.inner.cluster;
        let mut response = std::pin::pin!(response);
        loop {
            if let Ok(response) = tokio::time::timeout(LEADER_CHECK_INTERVAL, &mut response).await {
                return response.inspect_err(|_| cluster.request_refresh());
            }

            if partitions.iter().all(|partition| cluster.route(*partition).is_some_and(|route| route.node != node)) {
                return Err(RequestError::Unreachable {
                    node: format!("node {node}"),
                    why: "partition leadership moved to other nodes".into(),
                });
            }
            cluster.request_refresh();
        }
    }
}
