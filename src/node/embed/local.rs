//! Clients of nodes in the same process.

use crate::Node;
use futures_util::future::BoxFuture;
use highwater_client::{Builder, Client, ConnectsTo, Dialer, LocalNode};
use highwater_protocol::{
    types::NodeId,
    wire::{Connection, MemoryConnection, StreamClosed},
};
use std::{collections::BTreeMap, sync::Arc};

type ConnectFn = dyn Fn() -> MemoryConnection + Send + Sync;

/// Dialer that reaches nodes of this process over channels. It reaches all others through the dialer passed to
/// `fallback`, or else through a node of this process.
#[derive(Default)]
pub struct LocalDialer {
    local_nodes: BTreeMap<NodeId, Box<ConnectFn>>,
    /// The local nodes that were added with their handles.
    nodes: BTreeMap<NodeId, Node>,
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
        let mut dialer = self.node_with_connector(node.id(), move || handle.local());
        dialer.nodes.insert(node.id(), node.clone());
        dialer
    }

    /// Adds a node, with the function that connects to it.
    pub fn node_with_connector(
        mut self,
        node: NodeId,
        connect: impl Fn() -> MemoryConnection + Send + Sync + 'static,
    ) -> Self {
        self.nodes.remove(&node);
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

    /// Connects to a node of another process, through the first local node that reaches it.
    fn route_to(&self, node: NodeId) -> Result<Arc<dyn Connection>, StreamClosed> {
        let mut connection = Err(StreamClosed(format!("node {node} is not running in this process")));
        for entry in self.nodes.values() {
            connection = connection.or_else(|_| entry.route_to(node));
        }
        connection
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
        let target = node.or_else(node_from_address);
        let connection = match (target, target.and_then(|node| self.local_nodes.get(&node)), &self.fallback) {
            (Some(node), Some(connect), _) => {
                let is_running = self.nodes.get(&node).map_or(Ok(()), Node::check_running);
                is_running.map(|()| Arc::new(connect()) as Arc<dyn Connection>)
            }
            (_, _, Some(fallback)) if !address.is_empty() => return fallback.dial(node, address),
            (Some(node), ..) => self.route_to(node),
            (None, ..) => Err(StreamClosed(format!("{address} is not running in this process"))),
        };
        Box::pin(std::future::ready(connection))
    }
}

impl ConnectsTo<Node> for Client {}

impl LocalNode for Node {
    fn client_builder<'a>(nodes: impl Iterator<Item = &'a Self>) -> Builder {
        let mut dialer = LocalDialer::new();
        let mut builder = Client::builder().name("in-process");
        for (index, node) in nodes.enumerate() {
            if let Some(thread) = (index == 0).then(|| node.client_thread()).flatten() {
                builder = builder.host(thread);
            }
            dialer = dialer.node(node);
            builder = builder.bootstrap(LocalDialer::address(node.id()));
        }
        builder.dialer(Arc::new(dialer))
    }
}
