//! Administration: the health of the cluster.

use super::{Admin, AdminError};
use crate::{
    RequestError, TIMEOUT_MAX,
    connection::{
        cluster::RETRY_BACKOFF,
        pool::{is_retriable, unreachable_error},
        requests::TypedRequest,
    },
};
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_protocol::{
    api::{Code, DescribeHealth, HealthReport, Message, NodeState, SafeToStop, StopVerdict},
    clock,
    types::{NodeId, TopicName},
};
use highwater_util::retry;
use std::time::Duration;

/// Longest wait for a better response, once a node that cannot follow the cluster has responded.
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_secs(1);

impl Admin {
    /// Returns the state of each node, and the Raft groups that lack a leader, a quorum or a replica. The report is
    /// that of an isolated node only if no other node responds; see [`HealthReport::may_be_stale`].
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds, with [`Code::Unsupported`] if all that do run an older
    /// release.
    pub async fn cluster_health(&self) -> Result<HealthReport, AdminError> {
        let report = self.health(None).await?;
        Ok(self.report_of_better_connected_node(&report).await.unwrap_or(report))
    }

    /// To each end of a broken link, the other end is unreachable. A node that reaches both reports only the link.
    async fn report_of_better_connected_node(&self, report: &HealthReport) -> Option<HealthReport> {
        let unreachable =
            |report: &HealthReport| report.nodes.iter().filter(|(_, state)| *state == NodeState::Unreachable).count();
        let names_link = |report: &HealthReport| report.problems.iter().any(|problem| problem.peer.is_some());
        if unreachable(report) == 0 || !names_link(report) {
            return None;
        }

        let client = self.client();
        let mut calls = Vec::new();
        for (node, _) in report.nodes.iter().filter(|(node, state)| *node != report.reporter && state.can_serve()) {
            let call = client.cluster.query_node(*node, DescribeHealth { topic: None }, client.request_timeout);
            calls.push(tokio::time::timeout(SECOND_OPINION_TIMEOUT, call));
        }
        let others = join_all(calls).await.into_iter().flatten().flatten();
        let others = others.filter(|other| !other.may_be_stale() && names_link(other));
        others.min_by_key(unreachable).filter(|other| unreachable(other) < unreachable(report))
    }

    /// Like [`cluster_health`](Self::cluster_health), but reports only the partitions of one topic.
    ///
    /// # Errors
    /// The same as for [`cluster_health`](Self::cluster_health).
    pub async fn topic_health(&self, topic: &TopicName) -> Result<HealthReport, AdminError> {
        self.health(Some(topic.clone())).await
    }

    /// Like [`cluster_health`](Self::cluster_health), for callers that poll: asks all nodes only if the first response
    /// may be stale.
    #[doc(hidden)]
    pub async fn cluster_health_of_any_node(&self) -> Result<HealthReport, AdminError> {
        let request = self.client().cluster.query(DescribeHealth { topic: None });
        match tokio::time::timeout(SECOND_OPINION_TIMEOUT, request).await {
            Ok(Ok(report)) if !report.may_be_stale() => {
                Ok(self.report_of_better_connected_node(&report).await.unwrap_or(report))
            }
            _ => self.cluster_health().await,
        }
    }

    async fn health(&self, topic: Option<TopicName>) -> Result<HealthReport, AdminError> {
        Ok(DescribeHealth::response(self.call_informed_node(DescribeHealth { topic }.into()).await?)?)
    }

    /// Asks whether all partitions, the controller and the coordinators keep a quorum of in-sync replicas if `node`
    /// stops now. The verdict reserves nothing: stop one node at a time.
    ///
    /// # Errors
    /// The same as for [`cluster_health`](Self::cluster_health); also [`Code::BadRequest`] if the cluster has no such
    /// node.
    pub async fn safe_to_stop(&self, node: NodeId) -> Result<StopVerdict, AdminError> {
        Ok(SafeToStop::response(self.call_informed_node(SafeToStop { node }.into()).await?)?)
    }

    /// Returns the state of the cluster as `node` sees it.
    #[doc(hidden)]
    pub async fn cluster_status_at(&self, node: NodeId) -> Result<crate::ClusterStatus, AdminError> {
        let client = self.client();
        Ok(client.cluster.query_node(node, highwater_protocol::api::ClusterStatus {}, client.request_timeout).await?)
    }

    /// Like [`call_all_nodes`](Self::call_all_nodes), but retries transient failures until the request timeout.
    async fn call_informed_node(&self, request: Message) -> Result<Message, RequestError> {
        let started = clock::now();
        let is_retried = |error: &RequestError| is_retriable(error) && started.elapsed() < self.client.request_timeout;
        retry(RETRY_BACKOFF, is_retried, || self.call_all_nodes(&request)).await
    }

    /// Sends a request to all nodes, and returns the first complete response. Next best is that of an older release,
    /// and then a stale one.
    async fn call_all_nodes(&self, request: &Message) -> Result<Message, RequestError> {
        let client = self.client();
        // A node that has not joined its cluster has no metadata, but still reports on itself.
        if client.cluster.nodes().is_empty()
            && let Err(error @ (RequestError::TimedOut { .. } | RequestError::Closed)) = client.cluster.refresh().await
        {
            return Err(error);
        }

        let call = |node| async move {
            let response = client.cluster.call(node, request.clone(), client.request_timeout).await;
            response.map(|frame| frame.message)
        };
        let mut calls: FuturesUnordered<_> = client.cluster.pool.nodes().into_iter().map(call).collect();

        let mut best = Err(unreachable_error(&NodeId(0), "no known nodes"));
        loop {
            let has_response = matches!(best, Ok(_) | Err(RequestError::Refused { .. }));
            let timeout = if has_response { SECOND_OPINION_TIMEOUT } else { TIMEOUT_MAX };
            match tokio::time::timeout(timeout, calls.next()).await {
                Ok(Some(Ok(response))) if !may_be_stale(&response) && covers_links(&response) => return Ok(response),
                Ok(Some(Err(error))) if error.code() == Some(Code::BadRequest) => return Err(error),
                Ok(Some(_)) if best.as_ref().is_ok_and(|best| !may_be_stale(best)) => {}
                Ok(Some(result)) if result.is_ok() || !has_response => best = result,
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return best,
            }
        }
    }
}

fn may_be_stale(response: &Message) -> bool {
    match response {
        Message::HealthReport(report) => report.may_be_stale(),
        Message::StopVerdict(verdict) => verdict.may_be_stale,
        _ => false,
    }
}

/// Whether a response is from release 0.1.4 or later, which tests its links.
fn covers_links(response: &Message) -> bool {
    match response {
        Message::HealthReport(report) => report.upgrade.is_some(),
        Message::StopVerdict(verdict) => verdict.covers_links,
        _ => true,
    }
}
