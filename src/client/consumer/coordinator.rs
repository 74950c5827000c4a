//! Requests to a consumer group's coordinator, which may die, move to another node, or not know yet that it was
//! replaced.
//!
//! A request is parked when the coordinator deliberately delays its response until there is a change (a long poll), as
//! with heartbeats.

use crate::{
    api::{Code, FindGroup, Message},
    client::{
        Inner, RequestError,
        pool::{lock, unexpected},
    },
    clock,
    types::{GroupName, NodeId},
    wire::Frame,
};
use highwater_util::Backoff;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Timeout of one attempt at a request that is not parked; the next attempt may find another coordinator.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Time by which a response must be overdue before the client checks whether the coordinator has moved.
const LATE: Duration = Duration::from_millis(250);
/// Interval between coordinator lookups while a response is overdue.
const COORDINATOR_CHECK: Duration = Duration::from_secs(1);
/// Delays between retries of a request to the coordinator.
pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// Handle for requests to a group's coordinator; it caches the node that the coordinator was last found on.
pub(in crate::client) struct Coordinator {
    group: GroupName,
    node: Mutex<Option<NodeId>>,
}

impl Coordinator {
    pub(in crate::client) fn new(group: GroupName) -> Self {
        Self { group, node: Mutex::default() }
    }

    /// Sends an idempotent request to the coordinator, and retries transient failures until the request timeout.
    /// Returns the response, and the time at which the successful attempt was sent.
    pub(in crate::client) async fn ask(
        &self,
        inner: &Inner,
        message: impl Into<Message>,
    ) -> Result<(Frame, Instant), RequestError> {
        let message = message.into();
        let begun = clock::now();
        let mut backoff = RETRY_BACKOFF;

        loop {
            let sent_at = clock::now();
            let error = match self.ask_once(inner, message.clone(), Duration::ZERO, ANSWER_WAIT).await {
                Ok(frame) => return Ok((frame, sent_at)),
                Err(error) => error,
            };

            if !passes(&error) || begun.elapsed() >= inner.request_timeout {
                return Err(error);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Sends a request to the coordinator once. The coordinator may hold the request for `max_wait`; the timeout is
    /// `max_wait` plus `margin`. Fails early when another node turns out to be the coordinator.
    pub(super) async fn ask_once(
        &self,
        inner: &Inner,
        message: impl Into<Message>,
        parked: Duration,
        slack: Duration,
    ) -> Result<Frame, RequestError> {
        let known = *lock(&self.node);
        let coordinator = match known {
            Some(coordinator) => coordinator,
            None => self.find(inner).await?,
        };
        *lock(&self.node) = Some(coordinator);

        let call = inner.cluster.call(coordinator, message, parked + slack);
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            now = self.another(inner, coordinator, parked + LATE) => Err(RequestError::Unreachable {
                node: format!("node {coordinator} (coordinator of consumer group {})", self.group),
                why: format!("the coordinator moved to node {now}"),
            }),
        };

        if answer.as_ref().is_err_and(passes) {
            *lock(&self.node) = None;
        }
        answer
    }

    /// Waits until the cluster names a different node as the coordinator, and returns that node. The first lookup
    /// comes only after `initial_delay`, as each member of each group has a parked request nearly all the time.
    async fn another(&self, inner: &Inner, coordinator: NodeId, late: Duration) -> NodeId {
        tokio::time::sleep(late).await;
        loop {
            let found = tokio::time::timeout(COORDINATOR_CHECK, self.find(inner)).await;
            if let Ok(Ok(now)) = found
                && now != coordinator
            {
                return now;
            }
            tokio::time::sleep(COORDINATOR_CHECK).await;
        }
    }

    async fn find(&self, inner: &Inner) -> Result<NodeId, RequestError> {
        let group = &self.group;
        let (node, frame) = inner.cluster.any(FindGroup { group: group.clone() }).await?;
        let Message::GroupFound(found) = frame.message else {
            return Err(unexpected(&format!("node {node}"), "FindGroup", &frame.message));
        };

        let Some(coordinator) = found.node else {
            let node = format!("the coordinator of consumer group {group}");
            return Err(RequestError::Unreachable { node, why: "leader election in progress".into() });
        };

        inner.cluster.pool.set_addresses(&BTreeMap::from([(coordinator, found.address)]));
        Ok(coordinator)
    }
}

/// Whether the error is transient, so that a retry may succeed.
pub(super) fn passes(error: &RequestError) -> bool {
    match error {
        RequestError::Refused { refused } => refused.code.is_retriable() || matches!(refused.code, Code::Internal),
        RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => true,
        RequestError::Unexpected { .. } | RequestError::Closed => false,
    }
}
