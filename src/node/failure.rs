//! The failure that stops a node, and how it reaches everybody who waits for the node or uses its clients.

use super::NodeError;
use highwater_client::ClientSet;
use highwater_protocol::types::NodeId;
use std::sync::Arc;
use tokio::sync::watch;

/// The first failure of a node. Clones share it.
#[derive(Clone)]
pub(super) struct FirstFailure {
    node: NodeId,
    error: Arc<watch::Sender<Option<NodeError>>>,
    /// The node's own clients, which cannot work without it.
    clients: Arc<ClientSet>,
}

impl FirstFailure {
    pub(super) fn new(node: NodeId, clients: Arc<ClientSet>) -> Self {
        Self { node, error: Arc::new(watch::Sender::new(None)), clients }
    }

    /// Stores a failure unless there is an earlier one, and closes the node's clients with it.
    pub(super) fn record(&self, error: NodeError) {
        self.error.send_modify(|first| _ = first.get_or_insert(error));
        if let Some(reason) = self.describe() {
            self.clients.open_clients().iter().for_each(|client| client.close_with_node_failure(&reason));
        }
    }

    /// Like [`record`](Self::record), and logs the failure.
    pub(super) fn report(&self, error: NodeError) {
        let message = error.to_string();
        self.record(error);
        // Logged last: if the disk has failed, logging may fail too.
        tracing::error!(error = message, "fatal error; stopping the node");
    }

    pub(super) async fn wait(&self) -> NodeError {
        let mut changes = self.error.subscribe();
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            // The sender is in `self`: it cannot be gone while this waits.
            let _ = changes.changed().await;
        }
    }

    /// Returns the failure, to each caller.
    pub(super) fn check(&self) -> Result<(), NodeError> {
        self.error.borrow().as_ref().map_or(Ok(()), |error| Err(error.duplicate()))
    }

    /// Describes the failure for a client's error.
    pub(super) fn describe(&self) -> Option<String> {
        self.error.borrow().as_ref().map(|error| format!("node {} has failed: {error}", self.node))
    }
}
