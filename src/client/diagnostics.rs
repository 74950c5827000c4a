//! Requests for the cache of known nodes and for `highwater doctor`. They leave the client's view of the cluster
//! unchanged.

use super::{Client, RequestError};
use highwater_protocol::api::Metadata;

impl Client {
    /// Returns the id of the cluster; `None` while only nodes that do not know it yet have responded.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        self.inner.cluster.pool.cluster_id()
    }

    /// Returns the addresses of the nodes' native listeners.
    pub(crate) async fn node_addresses(&self) -> Result<Vec<String>, RequestError> {
        let request = Metadata { topics: Some(Vec::new()), ..Metadata::default() };
        let nodes = self.inner.cluster.query(request).await?.nodes;
        Ok(nodes.into_iter().map(|node| node.address).filter(|address| !address.is_empty()).collect())
    }

    /// Returns the nodes' wall clocks, as one node reads them.
    #[doc(hidden)]
    pub async fn read_clocks(&self) -> Result<highwater_protocol::api::Clocks, RequestError> {
        self.inner.cluster.query(highwater_protocol::api::ReadClocks {}).await
    }
}
