//! Administration: the counters and measurements of the nodes.

use super::{Admin, AdminError};
use crate::connection::requests::TypedRequest;
use futures_util::future::join_all;
use highwater_protocol::{
    api::{
        Activity, InspectTopic, ReadActivity, ReadStatistics, ReadTopicSizes, Statistics, TopicInspection, TopicSizes,
    },
    types::{NodeId, TopicName},
};
use std::{collections::BTreeMap, time::Duration};

impl Admin {
    /// Returns the counters of the nodes that respond within `timeout`.
    #[doc(hidden)]
    pub async fn statistics(&self, timeout: Duration) -> BTreeMap<NodeId, Statistics> {
        self.poll_nodes(ReadStatistics {}, timeout).await.0
    }

    /// Returns the recent traffic of the nodes that respond within `timeout`.
    #[doc(hidden)]
    pub async fn activity(&self, timeout: Duration) -> BTreeMap<NodeId, Activity> {
        self.poll_nodes(ReadActivity {}, timeout).await.0
    }

    /// Returns the sizes of the topics on the nodes that respond within `timeout`, and whether all did.
    pub async fn topic_sizes(&self, timeout: Duration) -> (BTreeMap<NodeId, TopicSizes>, bool) {
        self.poll_nodes(ReadTopicSizes {}, timeout).await
    }

    /// Returns a topic's effective settings and its consumer groups from the nodes that respond within `timeout`, and
    /// whether all did.
    pub async fn inspect_topic(
        &self,
        topic: &TopicName,
        timeout: Duration,
    ) -> (BTreeMap<NodeId, TopicInspection>, bool) {
        self.poll_nodes(InspectTopic { topic: topic.clone() }, timeout).await
    }

    /// Fails unless the client may read the counters.
    #[doc(hidden)]
    pub async fn check_statistics_access(&self) -> Result<(), AdminError> {
        self.client().cluster.call_any_node(ReadStatistics {}).await?;
        Ok(())
    }

    /// Sends a request to each node once. Returns the successful responses, and whether every node gave one.
    async fn poll_nodes<R: TypedRequest + Clone + Sync>(
        &self,
        request: R,
        timeout: Duration,
    ) -> (BTreeMap<NodeId, R::Response>, bool) {
        let cluster = &self.client().cluster;
        if cluster.nodes().is_empty() {
            let _ = tokio::time::timeout(timeout, cluster.refresh()).await;
        }

        let request = &request;
        let read = |node| async move {
            let response = tokio::time::timeout(timeout, cluster.query_node(node, request.clone(), timeout)).await;
            Some((node, response.ok()?.ok()?))
        };
        let responses = join_all(cluster.nodes().into_keys().map(read)).await;
        let is_complete = !responses.is_empty() && responses.iter().all(Option::is_some);
        (responses.into_iter().flatten().collect(), is_complete)
    }
}
