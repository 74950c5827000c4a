//! A broker node: its start-up order, failure policy and shutdown. Programs use it as `highwater::node`.
//!
//! **Owns:** [`Node`], which wires the log, the broker and the gateways together, and its background work: the
//! cluster's membership, monitoring, recovery, retention and compaction. Also the support for programs that [`embed`]
//! nodes, and the simulated cluster for their tests.
//!
//! **May use:** `highwater-raft`, and every crate of `src/` except the command line.
//!
//! ```text
//!  start:  checks → disk → log → network → Raft host → peers → controller, groups, partitions → gateways
//!          → find the cluster → open the controller's replica → register → host the replicas in the metadata
//!  stop:   shut down its clients → stop accepting → transfer leaderships → finish in-flight requests → close Raft
//!          → seal log → stop threads
//! ```
//! **Invariants**
//! - A storage error stops the node, and the host program keeps running. Every caller of [`Node::failed`],
//!   [`Node::ready`], [`Node::run`] or [`Node::shutdown`] gets the error, as do the node's own clients.
//! - A panic in one replica's actor stops only that replica.
//! - Several nodes can run in one process without sharing anything; in simulation all of a node runs on the current
//!   thread.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]
#![deny(missing_debug_implementations)]

mod builder;
mod cluster;
mod compaction_timer;
mod deleted_topics;
mod directory_lock;
pub mod embed;
mod embedding;
mod error;
mod failure;
mod log_filter;
mod monitoring;
mod no_network;
mod node_client;
#[doc(hidden)]
pub mod preflight;
mod queues;
mod recovery;
mod released;
mod reload;
mod replicas;
mod restart_backoff;
mod retention;
mod scrubber;
mod shutdown;
mod startup;
mod sweep;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod upgrade;

pub use builder::Builder;
#[cfg(any(test, feature = "testing"))]
pub(crate) use cluster::bootstrap::{FoundingRecord, SeedStatus};
pub use error::NodeError;
pub use highwater_broker::config::source::Source;
#[doc(hidden)]
pub use log_filter::ROUTINE_ERROR_TARGETS;
#[cfg(any(test, feature = "testing"))]
pub(crate) use recovery::entries_service::{EntriesPage, EntriesRequest, PageEntry};

use failure::FirstFailure;
use highwater_broker::{
    config::Config,
    consumer_group::Groups,
    controller::Controller,
    partition::Partitions,
    quota::Pools,
    runtime::{Phase, PhaseTracker},
};
use highwater_client::{ClientSet, Host};
use highwater_gateway::{Health as _, routing::Router};
use highwater_protocol::{types::NodeId, wire::MemoryConnection};
use highwater_raft::{disk::RealDisk, log::Directory};
use monitoring::status::NodeHealth;
use startup::Startup;
use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

/// A running node, from [`Node::open`]. Clones refer to the same node, which runs until [`Node::shutdown`], a failure,
/// or until its last clone and [client](Node::client) are dropped.
#[derive(Clone)]
pub struct Node(Arc<NodeState>);

struct NodeState {
    components: Startup,
    router: Router,
    /// The broker holds this client only weakly.
    _node_client: Arc<dyn highwater_broker::operations::NodeClient>,
    /// The clients from [`Node::client`].
    clients: Arc<ClientSet>,
    /// The thread for their tasks, which starts with the first of them.
    client_thread: OnceLock<Arc<dyn Host>>,
    /// Counts the handles of the node that those clients hold, plus one.
    dialers: Arc<()>,
    log_filter: log_filter::LogFilter,
    health: Arc<NodeHealth>,
    listeners: Vec<SocketAddr>,
    /// The data directory, if this node has locked it.
    locked_disk: Option<Arc<RealDisk>>,
    /// Whether the log's threads write no more. The lock is held while the node closes; if the closing future is
    /// dropped, the next holder finishes the remaining steps.
    log_is_closed: tokio::sync::Mutex<bool>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id()).field("phase", &self.0.phases.current()).finish_non_exhaustive()
    }
}

impl std::ops::Deref for NodeState {
    type Target = Startup;

    fn deref(&self) -> &Startup {
        &self.components
    }
}

impl Drop for NodeState {
    fn drop(&mut self) {
        self.phases.advance_to(Phase::Stopped);
        self.router.stop(&format!("node {} has stopped", self.config.node.id));
        self.host.stop_serving();
        self.arbiters.stop();
    }
}

impl Node {
    /// Returns a [`Builder`] for a node with this config. The node opens the config's listeners ([`Config::default`]
    /// has none), and its peer ports if the config names peers. Clients in this process need no listener
    /// ([`Node::client`]). [`Node::open`] is the short form.
    pub fn builder(config: Config) -> Builder {
        Builder::new(config)
    }

    /// The node's id.
    pub fn id(&self) -> NodeId {
        self.0.config.node.id
    }

    /// Returns the handle for reading the node's lifecycle phase and waiting for a later one.
    #[doc(hidden)]
    pub fn phases(&self) -> &PhaseTracker {
        &self.0.phases
    }

    /// Waits until the node serves: it belongs to a cluster and knows the metadata. Superseded by [`Node::ready`],
    /// which also reports a failure.
    pub async fn serving(&self) {
        self.0.phases.wait_for(Phase::Serving).await;
    }

    /// Resolves when the node has stopped: `Ok` after [`Node::shutdown`], an error when it failed. The future may be
    /// dropped at any time, as in a `select!` with a signal: [`Node::shutdown`] and [`Node::stop`] finish a stop that
    /// has started, and return its cause.
    pub async fn run(&self) -> Result<(), NodeError> {
        tokio::select! {
            biased;
            _ = self.0.failure.wait() => self.close().await,
            () = self.0.phases.wait_for(Phase::Stopped) => self.0.failure.check(),
        }
    }

    /// Opens an in-memory connection for a client in this process.
    #[doc(hidden)]
    pub fn local(&self) -> MemoryConnection {
        self.0.gateway.connect_as(highwater_broker::security::auth::Caller::embedded(&self.0.controller))
    }

    /// Opens an in-memory Kafka connection, for simulations.
    #[cfg(any(test, feature = "testing"))]
    #[doc(hidden)]
    pub fn local_kafka(&self) -> tokio::io::DuplexStream {
        self.0.gateway.connect_kafka()
    }

    /// Opens an in-memory connection of RocketMQ's Remoting protocol, for simulations.
    #[cfg(all(feature = "rocketmq", any(test, feature = "testing")))]
    #[doc(hidden)]
    pub fn local_rocketmq(&self) -> tokio::io::DuplexStream {
        self.0.gateway.connect_rocketmq()
    }

    /// Opens an in-memory connection of AMQP 1.0, for simulations.
    #[cfg(all(feature = "amqp", any(test, feature = "testing")))]
    #[doc(hidden)]
    pub fn local_amqp(&self) -> tokio::io::DuplexStream {
        self.0.gateway.connect_amqp()
    }

    /// Returns the state that the node's listeners share.
    #[cfg(any(test, feature = "testing"))]
    #[doc(hidden)]
    pub fn gateway(&self) -> &highwater_gateway::Gateway {
        &self.0.gateway
    }

    /// Returns the node's end of routing.
    #[doc(hidden)]
    pub fn router(&self) -> &Router {
        &self.0.router
    }

    /// The node's view of the controller.
    #[doc(hidden)]
    pub fn controller(&self) -> &Controller {
        &self.0.controller
    }

    /// Returns this node's handle to the coordinators of consumer groups.
    #[doc(hidden)]
    pub fn groups(&self) -> &Groups {
        self.0.manager.groups()
    }

    /// Returns the partitions that have a replica on this node.
    #[doc(hidden)]
    pub fn partitions(&self) -> &Partitions {
        &self.0.partitions
    }

    /// Returns the node's metrics, as served at `/metrics`.
    pub fn metrics(&self) -> String {
        self.0.health.metrics()
    }

    /// The pools that limit the node's bytes in flight.
    #[doc(hidden)]
    pub fn pools(&self) -> &Pools {
        self.0.gateway.pools()
    }

    /// Returns the node's data directory, which holds the logs of all its replicas.
    #[doc(hidden)]
    pub fn directory(&self) -> &Directory {
        &self.0.directory
    }

    /// The bound addresses of the node's listeners, in the order of the config (ports that the system chose are filled
    /// in).
    pub fn listeners(&self) -> &[SocketAddr] {
        &self.0.listeners
    }

    /// Fails this node's replica of a Raft group as a panic would, for simulations. Returns whether the node had such a
    /// replica.
    #[cfg(any(test, feature = "testing"))]
    pub fn fail_replica(&self, group: highwater_raft::GroupId) -> bool {
        let hosted = self.0.manager.hosted_replica(group);
        let failed_replica =
            hosted.map(|it| replicas::FailedReplica { group, replica: it.replica, reason: "injected failure".into() });
        failed_replica.map(|failed_replica| self.0.manager.report_failure(failed_replica)).is_some()
    }
}
