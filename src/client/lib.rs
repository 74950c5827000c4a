//! The client of a cluster, over the network or in process. Programs use it as `highwater::client`, which has examples.
//!
//! **Owns:** [`Producer`], [`Consumer`], [`Worker`], [`Admin`], transactions, backups, and finding and connecting to a
//! cluster. The gateways and the command line are built on it too.
//!
//! **May use:** `highwater-protocol`. With the feature `node` it also uses actix and the `Env` of `highwater-raft`.
//!
//! # Architecture
//! ```text
//!  Producer ─ window per partition ─┐                             ┌ pipelines: produce requests, responses in order
//!  Consumer ─ cursors ─ fetchers ───┼─ Cluster ── ConnectionPool ─┼ stream per long poll, heartbeat or other request
//!  Worker ─ jobs ───────────────────┤  (leaders)  (one connection └ stream per push subscription
//!  Admin ───────────────────────────┘              per node)
//! ```
//! The rules are in state machines without a runtime ([`producer`]'s window, [`consumer`]'s cursors); tasks only carry
//! out their decisions.
//!
//! **Invariants**
//! - A request in flight is rejected at most once per change of leader, and after the first rejection nothing new goes
//!   to the old node; [`Stats`] counts violations.
//! - Records of one producer to one partition are acknowledged in the order in which they were sent, and never twice in
//!   the log.
//! - A consumer holds no more than its prefetch budget, a subscription no more than its credit.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]
#![deny(missing_debug_implementations)]
// Programs spawn these futures, and the snapshot of the API cannot see whether they are `Send`.
#![cfg_attr(not(test), deny(clippy::future_not_send))]

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod actors;
mod admin;
mod background;
mod backup;
mod browse;
mod connection;
pub mod consumer;
mod convert;
mod credentials;
mod diagnostics;
mod embedded;
mod error;
mod host;
#[doc(hidden)]
pub mod locator;
mod payload;
pub mod producer;
mod queues;
mod record;
mod released;
mod replay;
mod request;
mod runner;
mod schedule;
mod shutdown;
mod stats;
mod times;
#[cfg(feature = "topic-files")]
pub mod topic_files;
mod trace;
mod transaction;
pub mod worker;

pub use admin::{
    Admin, AdminError, ChangeOutcome, ChangeProgress, ClientListing, CreatedAccessKey, CreatedToken, DeadLetter,
    DeadLetters, Ensured, GroupDetails, GroupLag, GroupListing, HoldingTransaction, NewTopic, NodeScrub, NodeVersions,
    OffsetBeyondEnd, RecordExplanation, RecordHistory, RecordProgress, RepairOutcome, ScrubState, WithoutSurvivor,
};
#[doc(hidden)]
pub use admin::{GroupCoordinator, StateCopier};
#[doc(hidden)]
pub use backup::LetterRenaming;
pub use backup::{
    BackupError, BackupProgress, BackupStage, BackupSummary, EncryptionKeys, InvalidKeyFile, RestoreOptions,
    SecurityBackupSummary, TopicSummary, verify_backup, verify_encrypted_backup,
};
pub use browse::Browse;
pub use connection::cluster::Topic;
pub use consumer::{Consumer, GroupConsumer};

pub use connection::dial::Dialer;
pub use connection::events::{ConnectionEvent, ConnectionEvents};
pub use connection::quic::{QuicDialer, Transport};
#[doc(hidden)]
pub use connection::{cluster::Route, routes::Routes};
#[doc(hidden)]
pub use credentials::read_secret;
pub use credentials::{Credentials, read_secret_file};
pub use error::{ConnectError, ConsumeError, LookupError, ProduceError, SendError};
pub use highwater_protocol::api::{
    AccessKeyInfo, BackgroundTask, Blocked, ChangeAccepted, ChangePlan, ClusterChange, ClusterMember,
    ClusterStatusAnswer as ClusterStatus, Code, DamagedRange, DeletedTopic, DeletedTopicList, ErrorCode, GroupKind,
    GroupRepair, GroupSummary, HealthReport, LostRecords, Membership, MoveList, NodeState, NodeStatus, OutOfSyncReason,
    OutOfSyncReplica, PartitionMetadata, PartitionTarget, Problem, ProblemCause, QueueDetails, QueuePartition,
    RaftGroupHealth, RaftGroupState, RecordDetails, RecordState, Refused, RepairPlan, ReplicaMove, ReplicaState,
    ReplicaStatus, Risk, RiskCause, ScrubStatus, SecurityDescription, Stage, StopVerdict, StorageReport, Survivor,
    TaskProgress, TokenInfo, TopicMetadata, TransactionDescription, TransactionList, TransactionState, UpgradeStatus,
    UserInfo, UserList, WorkerLeases,
};
pub use highwater_protocol::error::RequestError;
pub use host::{Host, TokioHost};
#[doc(hidden)]
pub use host::{HostKind, run_remotely};
pub use payload::CONTENT_TYPE_HEADER;
pub use producer::Producer;
pub use queues::{NewQueue, QueueQuery, QueueState};
pub use record::{Acked, Delivery, Record};
pub use replay::{Replay, ReplayError, SkippedLetter};
pub use request::{Reply, Request};
pub use runner::{HandlerResult, SharedHandler, Work, WorkGuard};
pub use shutdown::{RecordId, Unfinished};
#[doc(hidden)]
pub use shutdown::{shut_down_all, shutdown_reserve};
pub use stats::Stats;
pub use trace::TraceContext;
pub use transaction::Transaction;
pub use worker::{DetachedJob, Failure, Job, Jobs, WorkError, Worker};

// Types that appear in responses, re-exported so that applications need not know the protocol.
pub use highwater_protocol::api::{
    AccessExplanation, AccessStep, AccessTrace, ClientUsage, CloseConnections, StorageQuota, TopicInspection,
    TopicReader, TopicSizes,
};
pub use highwater_protocol::api::{
    ArchiveDescription, ArchivedCluster, ArchivedRecords, ClusterRestore, LostObject, PartitionStorage, RecoveryPoint,
};
pub use highwater_protocol::api::{
    MirrorConfig, MirrorPlan, MirrorState, MirrorStatus, MirroredPartition, MirroredTopic, Promotion, PromotionMode,
};

use connection::{cluster::Cluster, pool::ConnectionPool};
#[doc(hidden)]
pub use embedded::{ClientSet, ConnectsTo, LocalNode, start_client_thread};
#[doc(hidden)]
pub use highwater_protocol::api::{GroupClient, raft_group_name};
use highwater_protocol::{
    limits,
    tls::{self, Identity, Roots},
    types::{GroupName, NodeId, TopicName},
};
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

/// Default time that a request waits for its response. A node that has to ask other nodes to serve a request gives up
/// sooner than this (asserted in `tests/nodes`).
#[doc(hidden)]
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one offset lookup at one node. After it the partition's leader is looked up again, as the leader may
/// have changed.
const LIST_OFFSETS_TIMEOUT: Duration = Duration::from_secs(2);
/// Upper limit (one year) of the client's timeouts and other durations; longer settings are reduced to it.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_millis(limits::CLIENT_TIMEOUT_MS_MAX);
/// Longest wait for nodes to be notified of closed connections. A node that misses the notification finds out when the
/// connection times out.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// Client of a cluster, from which producers, consumers and workers are created. Clones share connections, metadata and
/// counters.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientState>,
    /// The producer of [`publish`](Self::publish). It refers to `inner`, so it cannot be part of that.
    default_producer: Arc<std::sync::OnceLock<Producer>>,
}

/// State shared by a client and all its producers, consumers and workers.
pub(crate) struct ClientState {
    cluster: Arc<Cluster>,
    host: Arc<dyn Host>,
    counters: Arc<stats::Counters>,
    request_timeout: Duration,
    components: shutdown::Components,
    handler_threads: runner::HandlerThreads,
    inbox: request::CurrentInbox,
    responders: request::Responders,
    reply_links: request::ReplyLinks,
    idle_sessions: transaction::IdleSessions,
    new_partitions: admin::NewPartitions,
    /// Failures that nobody had been told of when their producer was dropped.
    abandoned_failures: Arc<producer::UnreportedFailures>,
}

/// Settings of a [`Client`]; [`connect`](Self::connect) creates the client from them.
#[derive(Clone)]
#[must_use = "a builder does nothing until `connect` is called"]
pub struct Builder {
    bootstrap: Vec<String>,
    dialer: Option<Arc<dyn Dialer>>,
    tls: Option<rustls::ClientConfig>,
    roots: Option<Roots>,
    identity: Option<Identity>,
    server_name: Option<String>,
    transport: Option<Transport>,
    credentials: Option<Credentials>,
    host: Option<Arc<dyn Host>>,
    name: String,
    timeouts: connection::deadline::FixedTimeouts,
    cluster_wait: Duration,
}

impl Builder {
    /// Adds a bootstrap address (`host:port`): a node that may be contacted first, to learn of the others.
    pub fn bootstrap(mut self, address: impl Into<String>) -> Self {
        self.bootstrap.push(address.into());
        self
    }

    /// Verifies the nodes with these CAs.
    pub fn roots(mut self, roots: Roots) -> Self {
        self.roots = Some(roots);
        self
    }

    /// Presents this client certificate to the nodes.
    pub fn identity(mut self, identity: Identity) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Connects with these TLS settings. Superseded by [`roots`](Self::roots) and
    /// [`identity`](Self::identity), which do not depend on the version of `rustls`, and cannot be combined with this.
    pub fn tls(mut self, tls: rustls::ClientConfig) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Expects the nodes' certificates to be for this name instead of the host that is dialled.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Chooses between QUIC and TCP. Default: [`Transport::Auto`].
    pub fn transport(mut self, transport: Transport) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Connects with this dialer instead of QUIC or TCP.
    pub fn dialer(mut self, dialer: Arc<dyn Dialer>) -> Self {
        self.dialer = Some(dialer);
        self
    }

    /// Uses this `Host` for the wall clock, randomness and background tasks, instead of the operating system and a
    /// thread of the client's own. Workers and listeners then run their handlers there too, so these must not block.
    pub fn host(mut self, host: Arc<dyn Host>) -> Self {
        self.host = Some(host);
        self
    }

    /// Names the client; nodes log the name.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Limits the time that a request waits for its response, retries included. Default: 10 s, or up to 40 s
    /// while the node shows that it is working.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request = Some(timeout.min(TIMEOUT_MAX));
        self
    }

    /// Limits the time in which a connection must be established. Default: 2 s, or 10 s on a link that is
    /// known to be slow.
    pub fn dial_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.dial = Some(timeout.min(TIMEOUT_MAX));
        self
    }

    /// Keeps trying to connect for this long while no node is reachable, for a program that may start before its
    /// cluster. A rejected login or certificate still fails at once. Default: each address is tried once.
    pub fn wait_for_cluster(mut self, timeout: Duration) -> Self {
        self.cluster_wait = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Connects to the cluster; returns when one node has responded.
    ///
    /// The client gets a thread of its own, so that it sends records and heartbeats and renews leases even while the
    /// application blocks. With a [`host`](Self::host), its tasks run there instead. With only a
    /// [`dialer`](Self::dialer), they run on the current tokio runtime, and the client is closed when that is dropped.
    ///
    /// # Errors
    /// - [`ConnectError::NoBootstrap`] if no bootstrap address was added.
    /// - [`ConnectError::Setup`] if neither TLS settings nor a dialer were set, or [`QuicDialer::new`] fails,
    ///   or a node rejects the login.
    /// - [`ConnectError::Unreachable`] if connecting fails for every bootstrap address.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        if self.bootstrap.is_empty() {
            return Err(ConnectError::NoBootstrap);
        }

        let (host, dialer): (Arc<dyn Host>, Arc<dyn Dialer>) = match (self.host.clone(), self.dialer.clone()) {
            (host, Some(dialer)) => (host.unwrap_or_else(|| Arc::new(TokioHost::current())), dialer),
            (Some(host), None) => (host, Arc::new(self.quic_dialer()?)),
            (None, None) => {
                let host = background::BackgroundHost::start()
                    .map_err(|error| ConnectError::Setup { why: format!("failed to start a thread: {error}") })?;
                let dialer = host.dialer(|| self.quic_dialer())?;
                (Arc::new(host), dialer)
            }
        };

        let counters = Arc::<stats::Counters>::default();
        let pool = self.create_pool(dialer, &host, &counters);
        connection::bootstrap::connect(&pool, &self.bootstrap, self.cluster_wait).await?;

        let client = self.create_client(pool, host, counters);
        client.inner.cluster.report_outages();
        Ok(client)
    }

    fn quic_dialer(&self) -> Result<QuicDialer, ConnectError> {
        let setup_error = |why: &str| ConnectError::Setup { why: why.to_owned() };
        let tls = match (&self.tls, &self.roots, &self.identity) {
            (Some(tls), None, None) => tls.clone(),
            (Some(_), ..) => return Err(setup_error("`Builder::tls` cannot be combined with `roots` or `identity`")),
            (None, Some(roots), identity) => {
                tls::client_config(roots, identity.as_ref()).map_err(|error| setup_error(&error.to_string()))?
            }
            (None, None, _) => {
                return Err(setup_error(
                    "TLS settings are required to connect over the network: set them with `Builder::roots` or \
                     `Builder::tls`",
                ));
            }
        };

        let dialer = QuicDialer::new(tls)?.transport(self.transport.unwrap_or(Transport::Auto));
        Ok(match &self.server_name {
            Some(name) => dialer.server_name(name),
            None => dialer,
        })
    }

    fn create_pool(
        &self,
        dialer: Arc<dyn Dialer>,
        host: &Arc<dyn Host>,
        counters: &Arc<stats::Counters>,
    ) -> ConnectionPool {
        ConnectionPool::new(dialer, host.clone(), self.name.clone(), self.timeouts, counters.clone())
            .with_credentials(self.credentials.clone().map(|credentials| credentials.off_client_thread(host)))
    }

    fn create_client(self, pool: ConnectionPool, host: Arc<dyn Host>, counters: Arc<stats::Counters>) -> Client {
        let request_timeout = self.timeouts.request.unwrap_or(REQUEST_TIMEOUT);
        let (cluster, refresher) = Cluster::new(pool, self.bootstrap, request_timeout, counters.clone());
        host.spawn(Box::pin(refresher));
        let inner = ClientState {
            cluster,
            host,
            counters,
            request_timeout,
            components: Default::default(),
            handler_threads: Default::default(),
            inbox: Default::default(),
            responders: Default::default(),
            reply_links: Default::default(),
            idle_sessions: Default::default(),
            new_partitions: Default::default(),
            abandoned_failures: Arc::default(),
        };
        Client::from_state(Arc::new(inner))
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("bootstrap", &self.bootstrap).field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("nodes", &self.inner.cluster.nodes()).finish_non_exhaustive()
    }
}

impl Client {
    fn from_state(inner: Arc<ClientState>) -> Self {
        Self { inner, default_producer: Arc::default() }
    }

    /// Returns a builder with the default settings; [`Builder::connect`] creates the client.
    pub fn builder() -> Builder {
        Builder {
            bootstrap: Vec::new(),
            dialer: None,
            tls: None,
            roots: None,
            identity: None,
            server_name: None,
            transport: None,
            credentials: None,
            host: None,
            name: concat!("highwater-rust/", env!("CARGO_PKG_VERSION")).into(),
            timeouts: Default::default(),
            cluster_wait: Duration::ZERO,
        }
    }

    /// Connects over QUIC to the cluster that the nodes at these addresses (`host:port`) belong to.
    ///
    /// Superseded by `highwater::connect`.
    ///
    /// # Errors
    /// The same as for [`Builder::connect`].
    pub async fn connect(
        bootstrap: impl IntoIterator<Item = impl Into<String>>,
        tls: rustls::ClientConfig,
    ) -> Result<Self, ConnectError> {
        bootstrap.into_iter().fold(Self::builder().tls(tls), Builder::bootstrap).connect().await
    }

    /// Returns a builder for a producer of this client; [`producer::Builder::build`] creates the producer.
    pub fn producer(&self) -> producer::Builder {
        producer::Builder::new(self.inner.clone())
    }

    /// Sends a record and waits for its acknowledgement, as [`Producer::publish`] does. All clones of this client share
    /// one producer with the default settings for this, so concurrent calls are batched.
    ///
    /// # Errors
    /// The same as for [`Producer::publish`].
    pub async fn publish(&self, record: Record) -> highwater_protocol::Result<Acked> {
        self.default_producer.get_or_init(|| self.producer().build()).publish(record).await
    }

    /// Returns a builder for a consumer of this client; [`consumer::Builder::assign`] or
    /// [`consumer::Builder::subscribe`] starts the consumer.
    pub fn consumer(&self) -> consumer::Builder {
        consumer::Builder::new(self.inner.clone())
    }

    /// Returns a builder for a worker, which processes records of this group's work queues; [`Worker::process`] or
    /// [`Worker::jobs`] starts the worker.
    pub fn worker(&self, group: GroupName) -> Worker {
        Worker::new(self.inner.clone(), group)
    }

    /// Returns a handle for administering topics, consumer groups and the cluster.
    pub fn admin(&self) -> Admin {
        Admin::new(self.inner.clone())
    }

    /// Looks up a topic. The result may come from the client's cached metadata, and so be slightly stale.
    ///
    /// # Errors
    /// - [`LookupError::UnknownTopic`] if the topic does not exist.
    /// - [`LookupError::Unreachable`] if no node responds within the request timeout, or the client is closed.
    pub async fn topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        self.inner.cluster.topic(name).await
    }

    /// Refreshes the metadata, and returns the cluster's nodes with the addresses at which clients reach them.
    ///
    /// # Errors
    /// Fails if no node returns metadata, or the client is closed.
    pub async fn nodes(&self) -> Result<BTreeMap<NodeId, String>, RequestError> {
        self.inner.cluster.refresh().await?;
        Ok(self.inner.cluster.nodes())
    }

    /// Returns the time of the client's wall clock, which in the test kit is the simulated one.
    pub fn now(&self) -> std::time::SystemTime {
        highwater_protocol::types::time_from_ms(self.inner.host.now_ms())
    }

    /// Returns the counters of this client since its creation.
    pub fn stats(&self) -> Stats {
        self.inner.counters.snapshot()
    }

    /// Closes all connections at once. Producers and consumers of this client fail from now on, as do their pending
    /// requests; [`shutdown`](Self::shutdown) closes them first. If the process exits right after this call, the nodes
    /// may not be notified; [`disconnect`](Self::disconnect) waits for that.
    pub fn close(&self) {
        self.inner.cluster.close();
    }

    /// Closes all connections like [`close`](Self::close), and waits up to 100 ms until the nodes have been notified.
    pub async fn disconnect(&self) {
        self.close();
        // A node that does not confirm in time detects the closed connection by its idle timeout.
        let _ = tokio::time::timeout(DISCONNECT_TIMEOUT, self.inner.cluster.pool.wait_until_notified()).await;
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
