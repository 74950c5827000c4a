//! Administration: the counters of the nodes.

use super::{Admin, AdminError};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{Message, ReadStatistics, Statistics},
    types::NodeId,
};
use std::{collections::BTreeMap, time::Duration};

impl Admin {
    /// Returns the counters of the nodes that respond within `timeout`.
    #[doc(hidden)]
    pub async fn statistics(&self, timeout: Duration) -> BTreeMap<NodeId, Statistics> {
        let cluster = &self.client().cluster;
        if cluster.nodes().is_empty() {
            let _ = tokio::time::timeout(timeout, cluster.refresh()).await;
        }

        let read = |node| async move {
            let response = tokio::time::timeout(timeout, cluster.call(node, ReadStatistics {}, timeout)).await;
            match response.ok()?.ok()?.message {
                Message::Statistics(statistics) => Some((node, statistics)),
                _ => None,
            }
        };
        join_all(cluster.nodes().into_keys().map(read)).await.into_iter().flatten().collect()
    }

    /// Fails unless the client may read the counters.
    #[doc(hidden)]
    pub async fn check_statistics_access(&self) -> Result<(), AdminError> {
        self.client().cluster.call_any_node(ReadStatistics {}).await?;
        Ok(())
    }
}
