//! Requests to a consumer group's coordinator, which may die, move to another node, or not know yet that it was
//! replaced.
//!
//! A request is parked when the coordinator deliberately delays its response until there is a change (a long poll), as
//! with heartbeats.

use crate::{
    ClientState, RequestError,
    connection::{pool::is_retriable, requests::TypedRequest as _},
};
use highwater_protocol::{
    api::{Code, FindGroup, Message},
    clock,
    types::{GroupName, NodeId},
    wire::Frame,
};
use highwater_util::{Backoff, retry};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Timeout of one attempt at a request that is not parked; the next attempt may find another coordinator.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time by which a response must be overdue before the client checks whether the coordinator has moved.
const RESPONSE_OVERDUE_THRESHOLD: Duration = Duration::from_millis(250);
/// Interval between coordinator lookups while a response is overdue.
const COORDINATOR_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delays between retries of a request to the coordinator.
pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// Handle for requests to a group's coordinator; it caches the node that the coordinator was last found on.
pub(crate) struct Coordinator {
    group: GroupName,
    node: Mutex<Option<NodeId>>,
}

impl Coordinator {
    pub(crate) fn new(group: GroupName) -> Self {
        Self { group, node: Mutex::default() }
    }

    /// Returns the node that the coordinator was found on, unless a request to it has failed since.
    pub(super) fn node(&self) -> Option<NodeId> {
        *self.node.lock()
    }

    /// Sends an idempotent request to the coordinator, and retries transient failures until the request timeout.
    /// Returns the response, and the time at which the successful attempt was sent.
    pub(crate) async fn request(
        &self,
        inner: &ClientState,
        message: impl Into<Message>,
    ) -> Result<(Frame, Instant), RequestError> {
        let message = message.into();
        let started = clock::now();
        let waited = inner.cluster.pool.link.response_time_max();
        let timed_out = |_| {
            *self.node.lock() = None;
            RequestError::TimedOut { node: format!("the coordinator of consumer group {}", self.group), waited }
        };

        let is_retried =
            |error: &RequestError| is_transient(error) && started.elapsed() < inner.request_timeout.min(waited);
        let attempt = || async {
            let sent_at = clock::now();
            let request = self.request_once(inner, message.clone(), Duration::ZERO, ATTEMPT_TIMEOUT);
            let response = tokio::time::timeout_at(started + waited, request).await.map_err(timed_out);
            response.and_then(|frame| Ok((frame?, sent_at)))
        };
        retry(RETRY_BACKOFF, is_retried, attempt).await
    }

    /// Sends a request to the coordinator once. The coordinator may hold the request for `max_wait`; the timeout is
    /// `max_wait` plus `margin`. Fails early when another node turns out to be the coordinator.
    pub(crate) async fn request_once(
        &self,
        inner: &ClientState,
        message: impl Into<Message>,
        max_wait: Duration,
        margin: Duration,
    ) -> Result<Frame, RequestError> {
        let coordinator = match self.node() {
            Some(coordinator) => coordinator,
            None => self.find_coordinator(inner).await?,
        };
        *self.node.lock() = Some(coordinator);

        let call = inner.cluster.call(coordinator, message, max_wait + margin);
        let response = tokio::select! {
            biased;
            response = call => response,
            new_coordinator = self.wait_for_new_coordinator(inner, coordinator, max_wait + RESPONSE_OVERDUE_THRESHOLD) => Err(RequestError::Unreachable {
                node: format!("node {coordinator} (coordinator of consumer group {})", self.group),
                why: format!("the coordinator moved to node {new_coordinator}"),
            }),
        };

        if response.as_ref().is_err_and(is_transient) {
            *self.node.lock() = None;
        }
        response
    }

    /// Waits until the cluster names a different node as the coordinator, and returns that node. The first lookup
    /// comes only after `initial_delay`, as each member of each group has a parked request nearly all the time.
    async fn wait_for_new_coordinator(
        &self,
        inner: &ClientState,
        coordinator: NodeId,
        initial_delay: Duration,
    ) -> NodeId {
        tokio::time::sleep(initial_delay).await;
        loop {
            let found = inner.cluster.timeout(COORDINATOR_CHECK_INTERVAL, self.find_coordinator(inner)).await;
            if let Ok(Ok(new_coordinator)) = found
                && new_coordinator != coordinator
            {
                return new_coordinator;
            }
            tokio::time::sleep(COORDINATOR_CHECK_INTERVAL).await;
        }
    }

    async fn find_coordinator(&self, inner: &ClientState) -> Result<NodeId, RequestError> {
        let group = &self.group;
        let (node, frame) = inner.cluster.call_any_node(FindGroup { group: group.clone() }).await?;
        let found = FindGroup::response_from(format_args!("node {node}"), frame.message)?;

        let Some(coordinator) = found.node else {
            let node = format!("the coordinator of consumer group {group}");
            return Err(RequestError::Unreachable { node, why: "leader election in progress".into() });
        };

        inner.cluster.pool.set_addresses(&BTreeMap::from([(coordinator, found.address)]));
        Ok(coordinator)
    }
}

/// Whether the error is transient, so that a retry may succeed.
pub(crate) fn is_transient(error: &RequestError) -> bool {
    is_retriable(error) || matches!(error, RequestError::Refused { refused } if refused.code == Code::Internal)
}
