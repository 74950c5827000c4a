//! Requests for the cache of known nodes and for `highwater doctor`. They leave the client's view of the cluster
//! unchanged.

use super::{Client, RequestError};
use crate::connection::pool::unexpected_response;
use highwater_protocol::api::{Message, Metadata};

impl Client {
    /// Returns the id of the cluster; `None` while only nodes that do not know it yet have responded.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        self.inner.cluster.pool.cluster_id()
    }

    /// Returns the addresses of the nodes' native listeners.
    pub(crate) async fn node_addresses(&self) -> Result<Vec<String>, RequestError> {
        let request = Metadata { topics: Some(Vec::new()), ..Metadata::default() };
        match self.inner.cluster.call_any_node(request).await?.1.message {
            Message::MetadataAnswer(metadata) => {
                Ok(metadata.nodes.into_iter().map(|node| node.address).filter(|it| !it.is_empty()).collect())
            }
            other => Err(unexpected_response("the node", "Metadata", &other)),
        }
    }

    /// Returns the nodes' wall clocks, as one node reads them.
    #[doc(hidden)]
    pub async fn read_clocks(&self) -> Result<highwater_protocol::api::Clocks, RequestError> {
        match self.inner.cluster.call_any_node(highwater_protocol::api::ReadClocks {}).await?.1.message {
            Message::Clocks(clocks) => Ok(clocks),
            other => Err(unexpected_response("the node", "ReadClocks", &other)),
        }
    }
}
