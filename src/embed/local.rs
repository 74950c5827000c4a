//! Clients of nodes in the same process.

use crate::{
    client::{Client, ConnectError, Dialer, Host},
    node::Node,
    types::NodeId,
    wire::{Connection, MemoryConnection, StreamClosed},
};
use futures_util::future::BoxFuture;
use highwater_raft::env::Env;
use std::{collections::BTreeMap, sync::Arc};

type ConnectFn = dyn Fn() -> MemoryConnection + Send + Sync;

/// Dialer that reaches nodes of this process over channels, and all others through the dialer passed to `fallback`.
#[derive(Default)]
pub struct LocalDialer {
    local_nodes: BTreeMap<NodeId, Box<ConnectFn>>,
    fallback: Option<Arc<dyn Dialer>>,
}

impl LocalDialer {
    /// Creates a dialer without nodes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a node of this process. The dialer keeps a handle of the node, so the node stays alive as long as the
    /// dialer does.
    pub fn node(self, node: &Node) -> Self {
        let handle = node.clone();
        self.node_with_connector(node.id(), move || handle.local())
    }

    /// Adds a node, with the function that connects to it.
    pub fn node_with_connector(
        mut self,
        node: NodeId,
        connect: impl Fn() -> MemoryConnection + Send + Sync + 'static,
    ) -> Self {
        self.local_nodes.insert(node, Box::new(connect));
        self
    }

    /// Sets the dialer that is used for nodes in other processes.
    pub fn fallback(mut self, dialer: Arc<dyn Dialer>) -> Self {
        self.fallback = Some(dialer);
        self
    }

    /// Returns the bootstrap address of a node in this process, used before a handshake has reported the node's id.
    pub fn address(node: NodeId) -> String {
        format!("local:{node}")
    }
}

impl std::fmt::Debug for LocalDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalDialer").field("local_nodes", &self.local_nodes.keys()).finish_non_exhaustive()
    }
}

impl Dialer for LocalDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let node_from_address = || address.strip_prefix("local:").and_then(|id| id.parse().ok()).map(NodeId);
        let connector = node.or_else(node_from_address).and_then(|node| self.local_nodes.get(&node));
        match (connector, &self.fallback) {
            (Some(connect), _) => {
                let connection: Arc<dyn Connection> = Arc::new(connect());
                Box::pin(std::future::ready(Ok(connection)))
            }
            (None, Some(fallback)) if !address.is_empty() => fallback.dial(node, address),
            (None, _) => {
                let node = node.map_or_else(|| address.to_owned(), |node| format!("node {node}"));
                Box::pin(std::future::ready(Err(StreamClosed(format!("{node} is not running in this process")))))
            }
        }
    }
}

impl Client {
    /// Connects a client to nodes of this process, without a network port. Pass **all** nodes of the cluster, or build
    /// the client with a [`LocalDialer`] that can reach the [others](LocalDialer::fallback): the client can neither
    /// produce to nor consume from a partition whose leader it does not reach.
    pub async fn in_process<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Result<Self, ConnectError> {
        let mut dialer = LocalDialer::new();
        let mut builder = Client::builder().name("in-process");
        for node in nodes {
            dialer = dialer.node(node);
            builder = builder.bootstrap(LocalDialer::address(node.id()));
        }
        builder.dialer(Arc::new(dialer)).connect().await
    }
}

/// A client of simulated nodes takes time, randomness and tasks from the nodes' `Env`.
impl Host for Env {
    fn now_ms(&self) -> i64 {
        i64::try_from(Env::now_ms(self)).unwrap_or(i64::MAX)
    }

    fn random_u64(&self) -> u64 {
        Env::random_u64(self)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        Env::spawn(self, task);
    }
}
