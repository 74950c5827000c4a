//! What a program that embeds a node uses: opening it, its clients, and waiting for its failure.

use super::{Builder, Node, Source};
use futures_util::{FutureExt as _, future::BoxFuture};
use highwater_broker::{runtime::Phase, security::auth::Caller};
use highwater_client::{Client, Dialer, Host, TokioHost, start_client_thread};
use highwater_protocol::{
    Error, ErrorKind, Result,
    types::NodeId,
    wire::{Connection, StreamClosed},
};
use highwater_raft::transport::detector::State;
use std::{sync::Arc, time::Duration};

/// Interval between the log lines of a node that is not ready yet.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

impl Builder {
    /// Starts the node and waits until it is ready, as [`Node::open`] does.
    ///
    /// # Errors
    /// The same as for [`Node::open`].
    pub async fn open(mut self) -> Result<Node> {
        self.rejects_missing_peers = true;
        let node = self.start().await?;
        node.stop_on_failure();
        if let Err(error) = node.ready().await {
            // The directory and the ports are free when this returns.
            let _ = node.stop().await;
            return Err(error);
        }
        Ok(node)
    }
}

impl Node {
    /// Starts a node in this process, and waits until it is [ready](Self::ready). `source` is one of:
    ///
    /// - A data directory, which is created if needed. The node is a cluster by itself, opens no port and needs no
    ///   certificate.
    /// - A config file (an existing file, or a name that ends in `.toml`), or a
    ///   [`Config`](highwater_broker::config::Config). The node is one of the cluster that the config describes, and
    ///   opens the config's listeners.
    ///
    /// ```no_run
    /// # mod highwater { pub use {highwater_node::{self as node, embed}, highwater_protocol::Result}; }
    /// # async fn run() -> highwater::Result<()> {
    /// let node = highwater::node::Node::open("data").await?;
    /// let client = node.client();
    /// // ...
    /// node.shutdown().await?;
    /// # Ok(()) }
    /// ```
    /// The node has threads of its own, so any tokio or actix runtime may call this. A node that fails later stops by
    /// itself: see [`failed`](Self::failed).
    ///
    /// There is no timeout. A new cluster starts once all its seed nodes run, and an existing one needs a majority, so
    /// open several nodes of one process concurrently. Dropping the future or the node stops it, and the directory
    /// can be opened again at once.
    ///
    /// # Errors
    /// Fails if the config file, the data directory, a certificate or a port cannot be used, or if the cluster rejects
    /// the node.
    pub async fn open(source: impl Into<Source>) -> Result<Self> {
        Self::builder(source.into().into_config()?).open().await
    }

    /// Waits until the node belongs to its cluster and serves requests. Meanwhile it logs a warning every five seconds,
    /// which names the nodes that it cannot reach. Cancel-safe.
    ///
    /// # Errors
    /// Returns the node's failure, or an error of the kind [`Closed`](ErrorKind::Closed) after a shutdown.
    pub async fn ready(&self) -> Result<()> {
        let state = &self.0;
        loop {
            tokio::select! {
                biased;
                error = state.failure.wait() => return Err(error.into()),
                () = state.phases.wait_for(Phase::Serving) => break,
                () = tokio::time::sleep(WAITING_LOG_INTERVAL) => self.log_missing_peers(),
            }
        }

        match state.phases.current() {
            Phase::Serving => Ok(()),
            _ => Err(Error::new(ErrorKind::Closed, format!("node {} was shut down", self.id()))
                .with_advice("open the node again")),
        }
    }

    fn log_missing_peers(&self) {
        let state = &self.0;
        let live = state.peer_client.live_peers();
        let seeds = state.config.cluster.seeds.iter().filter(|seed| seed.id != self.id() && !live.contains(&seed.id));
        let unreachable: Vec<_> = seeds.map(|seed| format!("node {} ({})", seed.id, seed.peer)).collect();
        tracing::warn!(
            node = self.id().0,
            unreachable = unreachable.join(", "),
            "waiting for other nodes: a new cluster needs all seed nodes, and an existing one a majority"
        );
    }

    /// Resolves with the node's failure, such as a failed disk write, for every caller. It never resolves for a node
    /// that was shut down without one. Cancel-safe.
    ///
    /// A failure also closes the node's [clients](Self::client), whose operations then report it.
    ///
    /// ```no_run
    /// # mod highwater { pub use {highwater_node::{self as node, embed}, highwater_protocol::Result}; }
    /// # async fn run(node: highwater::node::Node) -> highwater::Result<()> {
    /// tokio::select! {
    ///     error = node.failed() => return Err(error),
    ///     signal = tokio::signal::ctrl_c() => signal?,
    /// }
    /// node.shutdown().await?;
    /// # Ok(()) }
    /// ```
    pub async fn failed(&self) -> Error {
        self.0.failure.wait().await.into()
    }

    /// Returns a new client of the whole cluster, with all permissions. It reaches the other nodes over this node's
    /// connections to them, so no node needs a listener. All nodes must run a release that has this function.
    ///
    /// The client keeps the node alive, and [`shutdown`](Self::shutdown) shuts it down first. The background tasks of
    /// a node's clients share a thread, which runs no handlers.
    pub fn client(&self) -> Client {
        let state = &self.0;
        let host = self.client_thread().unwrap_or_else(|| Arc::new(state.env.clone()));
        let builder = Client::builder().name(format!("embedded-{}", self.id()));
        let client = builder.build_in_node(
            self.id(),
            Arc::new(NodeDialer { node: self.clone(), _counted: state.dialers.clone() }),
            host,
        );
        let node = Arc::downgrade(state);
        client.report_outages(move || node.upgrade().is_none_or(|node| Self(node).reaches_majority()));

        // In this order, a concurrent failure or shutdown either finds the client or is seen here.
        state.clients.insert(&client);
        match state.failure.describe() {
            Some(reason) => client.close_with_node_failure(&reason),
            None if state.phases.current() >= Phase::Closing => client.close(),
            None => {}
        }
        client
    }

    /// Returns the thread for the tasks of clients; `None` in a simulation.
    pub(crate) fn client_thread(&self) -> Option<Arc<dyn Host>> {
        let start = || {
            start_client_thread().unwrap_or_else(|error| {
                tracing::error!(%error, "failed to start a thread for clients; a handler that blocks will stall them");
                Arc::new(TokioHost::current())
            })
        };
        (!self.0.env.is_simulated()).then(|| self.0.client_thread.get_or_init(start).clone())
    }

    /// Whether the application has dropped the node and its clients, so that this is its only handle besides those of
    /// the clients' remaining tasks.
    pub(crate) fn is_dropped(&self) -> bool {
        Arc::strong_count(&self.0) == Arc::strong_count(&self.0.dialers) && self.0.clients.are_all_dropped()
    }

    fn reaches_majority(&self) -> bool {
        let metadata = self.0.controller.metadata();
        let liveness = self.0.host.liveness();
        let peers = liveness.borrow();
        let suspected = peers.iter().filter(|(_, peer)| matches!(peer.state, State::Suspected(_)));
        2 * suspected.filter(|(node, _)| metadata.nodes.contains_key(&(**node).into())).count()
            < metadata.nodes.len().max(1)
    }

    /// Opens a connection with all permissions to any node of the cluster, through this one.
    pub(crate) fn route_to(&self, node: NodeId) -> Result<Arc<dyn Connection>, StreamClosed> {
        self.check_running()?;
        self.0.router.connect(node, &Caller::embedded(&self.0.controller))
    }

    /// Fails with the reason if the node has failed or stopped.
    pub(crate) fn check_running(&self) -> Result<(), StreamClosed> {
        let has_stopped = self.0.phases.current() == Phase::Stopped;
        let reason =
            self.0.failure.describe().or_else(|| has_stopped.then(|| format!("node {} has stopped", self.id())));
        reason.map_or(Ok(()), |reason| Err(StreamClosed(reason)))
    }

    /// Makes the node stop when it fails, whether or not anybody awaits [`run`](Self::run).
    pub(crate) fn stop_on_failure(&self) {
        let (node, failure) = (Arc::downgrade(&self.0), self.0.failure.clone());
        let supervise = move || async move {
            failure.wait().await;
            if let Some(node) = node.upgrade() {
                let _ = Self(node).close().await;
            }
        };
        // The first poll hands the task over to the node's own thread.
        let _ = self.0.arbiters.run(&self.0.env, 0, supervise).now_or_never();
    }
}

/// The dialer of a node's own clients, which keeps the node alive.
struct NodeDialer {
    node: Node,
    _counted: Arc<()>,
}

impl Dialer for NodeDialer {
    fn dial(&self, node: Option<NodeId>, _: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        Box::pin(std::future::ready(self.node.route_to(node.unwrap_or(self.node.id()))))
    }
}
