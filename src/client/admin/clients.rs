//! Administration: the clients that are connected to the nodes.

use super::Admin;
use crate::connection::cluster::RETRY_BACKOFF;
use futures_util::future::join_all;
use highwater_protocol::{
    Error, Result,
    api::{ClientUsage, CloseConnections, Code, ListClients, Refused},
    clock,
    error::RequestError,
    types::NodeId,
};
use highwater_util::retry;

/// The result of [`Admin::clients`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClientListing {
    /// The clients, by node.
    pub clients: Vec<ClientUsage>,
    /// Number of clients that nodes left out because they have too many; these transfer the fewest bytes.
    pub omitted: u64,
    /// The nodes whose clients are missing, each with the reason.
    pub failed_nodes: Vec<(NodeId, Error)>,
}

impl Admin {
    /// Lists the clients of all nodes and protocols with their recent usage, optionally only those of one user or with
    /// one client id.
    ///
    /// # Errors
    /// Fails if no node returns a list, for example because the client may not describe the cluster's settings.
    pub async fn clients(&self, user: Option<&str>, client_id: Option<&str>) -> Result<ClientListing> {
        let client = self.client();
        let nodes = self.current_nodes().await?;
        let request = &ListClients { user: user.map(str::to_owned), client_id: client_id.map(str::to_owned) };
        let list = |node| client.cluster.query_node(node, request.clone(), client.request_timeout);
        let results = join_all(nodes.iter().copied().map(list)).await;

        let mut listing = ClientListing::default();
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(list) => {
                    listing.clients.extend(list.clients);
                    listing.omitted += list.omitted;
                }
                Err(error) => listing.failed_nodes.push((*node, error.into())),
            }
        }
        match listing.failed_nodes.first() {
            Some((_, error)) if listing.failed_nodes.len() == nodes.len() => Err(error.clone()),
            _ => Ok(listing),
        }
    }

    /// Closes the selected connections to `node`, or to all nodes. Returns each node with the number of its closed
    /// connections, or with its error. Clients usually connect again by themselves.
    ///
    /// # Errors
    /// Fails if the cluster has no such node, or if no node accepts the request, for example because the client may not
    /// alter the cluster.
    pub async fn close_connections(
        &self,
        node: Option<NodeId>,
        selection: &CloseConnections,
    ) -> Result<Vec<(NodeId, Result<u64>)>> {
        let client = self.client();
        let mut nodes = self.current_nodes().await?;
        nodes.retain(|known| node.is_none_or(|node| node == *known));
        if let Some(node) = node.filter(|_| nodes.is_empty()) {
            let message = format!("the cluster has no node {node}; list the nodes with `highwater cluster status`");
            return Err(RequestError::Refused { refused: Refused::new(Code::BadRequest, message) }.into());
        }

        let close = |node| async move {
            Ok(client.cluster.query_node(node, selection.clone(), client.request_timeout).await?.connections)
        };
        let results: Vec<Result<u64>> = join_all(nodes.iter().copied().map(close)).await;
        match results.first() {
            Some(Err(error)) if results.iter().all(Result::is_err) => Err(error.clone()),
            _ => Ok(nodes.into_iter().zip(results).collect()),
        }
    }

    async fn current_nodes(&self) -> Result<Vec<NodeId>> {
        let client = self.client();
        let started = clock::now();
        let is_retried = |error: &crate::RequestError| {
            error.code().is_some_and(Code::is_retriable) && started.elapsed() < client.request_timeout
        };
        retry(RETRY_BACKOFF, is_retried, || client.cluster.refresh()).await?;
        Ok(client.cluster.nodes().into_keys().collect())
    }
}
