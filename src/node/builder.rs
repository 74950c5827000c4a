//! The node builder. Parts that are not supplied default to the real implementation.

use super::{
    FirstFailure, Node, NodeError, NodeState, no_network::NoNetwork, replicas::ReplicaManager, startup::Startup,
};
use crate::node_client::RoutedNodeClient;
use crate::{
    cluster::bootstrap::ClusterDiscovery,
    directory_lock,
    log_filter::LogFilter,
    monitoring::{lag, queue_metrics, status::NodeHealth, storage_metrics},
    preflight,
    recovery::{entries_service, rollback_detection},
    reload, upgrade,
};
use futures_util::future::LocalBoxFuture;
use highwater_broker::{
    Broker,
    config::{Config, Listener, Protocol},
    consumer_group::Groups,
    controller::{
        Controller, ListenerAddress,
        machine::{Addresses, Rejection},
    },
    metrics::Metrics,
    operations::NodeClient,
    partition::{PartitionContext, Partitions, TailBudget},
    peer::{self, Peers},
    quota::{self, Pools},
    replica::Leaders,
    runtime::{Arbiters, Env, PeerClient, Phase, PhaseTracker},
};
use highwater_client::ClientSet;
use highwater_gateway::{self as gateway, Gateway, ListenError, routing::Router};
use highwater_protocol::{advice::Advice as _, limits, tls};
use highwater_raft::{
    BootId,
    disk::Disk,
    group::{self, HostOptions, RaftHost, Timing},
    log::{Directory, Options},
    transport::{
        Network,
        quic::{self, QuicNetwork},
        tls::CLUSTER_NAME_BYTES_MAX,
    },
};
use std::{net::SocketAddr, sync::Arc, time::Duration};

const _: () = assert!(
    limits::CERTIFIED_NAME_BYTES_MAX == CLUSTER_NAME_BYTES_MAX,
    "the config and the peer transport must have the same limit on cluster name length"
);

/// A builder for a node.
#[must_use]
pub struct Builder {
    config: Config,
    env: Option<Env>,
    disk: Option<Arc<dyn Disk>>,
    network: Option<Arc<dyn Network>>,
    native_address: Option<String>,
    certificates: Option<tls::Pem>,
    boot: Option<BootId>,
    accept_older_copies: bool,
    listens_before_founding: bool,
    filters_log: bool,
    /// Whether it is an error if the config has no peers, but the data directory has.
    pub(super) rejects_missing_peers: bool,
    #[cfg(feature = "mirror")]
    mirror_network: Option<Arc<dyn highwater_mirror::Network>>,
    #[cfg(feature = "archive")]
    archive_store: Option<Arc<dyn highwater_archive::store::Store>>,
}

struct StopOnDrop(Option<Arbiters>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(Arbiters::stop);
    }
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Builder {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config,
            env: None,
            disk: None,
            network: None,
            native_address: None,
            certificates: None,
            boot: None,
            accept_older_copies: false,
            listens_before_founding: false,
            filters_log: true,
            rejects_missing_peers: false,
            #[cfg(feature = "mirror")]
            mirror_network: None,
            #[cfg(feature = "archive")]
            archive_store: None,
        }
    }

    /// Sets the source of time, randomness and tasks. A simulated one puts the whole node on the current thread's
    /// `LocalSet`.
    #[doc(hidden)]
    pub fn env(mut self, env: Env) -> Self {
        self.env = Some(env);
        self
    }

    /// Uses `disk` instead of the config's data directory.
    #[doc(hidden)]
    pub fn disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = Some(disk);
        self
    }

    /// Uses `network` instead of QUIC to reach peers.
    #[doc(hidden)]
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.network = Some(network);
        self
    }

    /// Connects mirrors to their sources through a simulated network.
    #[cfg(all(feature = "mirror", feature = "testing"))]
    pub(crate) fn mirror_network(mut self, network: Arc<dyn highwater_mirror::Network>) -> Self {
        self.mirror_network = Some(network);
        self
    }

    /// Uses `store` instead of the one that the config's `archive.url` names, if it names one.
    #[cfg(all(feature = "archive", feature = "testing"))]
    pub(crate) fn archive_store(mut self, store: Arc<dyn highwater_archive::store::Store>) -> Self {
        self.archive_store = Some(store);
        self
    }

    /// Sets the address advertised to clients, instead of the first native listener's.
    pub fn native_address(mut self, address: impl Into<String>) -> Self {
        self.native_address = Some(address.into());
        self
    }

    /// Uses these certificates and key instead of the files that the config names.
    pub fn certificates(mut self, pem: tls::Pem) -> Self {
        self.certificates = Some(pem);
        self
    }

    /// Sets the boot id, which identifies this run of the node to its peers. A supplied network must have the same one.
    /// Default: random.
    #[doc(hidden)]
    pub fn boot(mut self, boot: BootId) -> Self {
        self.boot = Some(boot);
        self
    }

    /// Lets data directories that were rolled back to an older copy join: durably forgets which starts of its peers
    /// this node has seen, and that any peer rejected this node's directory. Use it for one start of all nodes after a
    /// restore from backups; records acknowledged since the backups may be lost.
    pub fn accept_older_copies(mut self, accept: bool) -> Self {
        self.accept_older_copies = accept;
        self
    }

    /// Makes a seed with an empty data directory wait briefly for nodes of an existing cluster before it founds one.
    #[doc(hidden)]
    pub fn listen_before_founding(mut self, listens: bool) -> Self {
        self.listens_before_founding = listens;
        self
    }

    /// Passes openraft's routine messages to the program's subscriber too. They are several hundred for each start.
    pub fn unfiltered_log(mut self) -> Self {
        self.filters_log = false;
        self
    }

    /// Builds and starts the node, which then finds its cluster by itself: see [`Node::ready`] and [`Node::run`].
    /// [`open`](Self::open) also waits until it is ready.
    pub async fn start(self) -> Result<Node, NodeError> {
        let env = self.env.clone().unwrap_or_else(Env::real);
        let thread_error = |error: std::io::Error| NodeError::Threads(error.to_string());
        let arbiters = if env.is_simulated() {
            Arbiters::current_thread()
        } else {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let count =
                if self.config.node.arbiters == 0 { cores.saturating_sub(1) } else { self.config.node.arbiters };
            Arbiters::spawn(&format!("highwater-{}", self.config.node.id), count).map_err(thread_error)?
        };

        // The threads stop if the node fails to start, or this future is dropped.
        let mut guard = StopOnDrop(Some(arbiters.clone()));
        let node_env = env.clone();
        let node_arbiters = arbiters.clone();
        let built = arbiters.run(&env, 0, move || self.build_boxed(node_env, node_arbiters)).await;
        let node = built.unwrap_or_else(|error| Err(NodeError::Threads(error.to_string())))?;
        guard.0 = None;
        Ok(node)
    }

    /// An `async fn` is compiled in each crate that awaits it, and this one leads to nearly all code of a node.
    #[inline(never)]
    fn build_boxed(self, env: Env, arbiters: Arbiters) -> LocalBoxFuture<'static, Result<Node, NodeError>> {
        Box::pin(self.build(env, arbiters))
    }

    async fn build(self, env: Env, arbiters: Arbiters) -> Result<Node, NodeError> {
        let Self { mut config, disk, network, native_address, certificates, boot, accept_older_copies, .. } = self;
        let log_filter = match self.filters_log && !env.is_simulated() {
            true => LogFilter::install_on(&arbiters, &env).await,
            false => LogFilter::default(),
        };

        for problem in config.problems().into_iter().chain(config.warnings()) {
            tracing::warn!(problem, "configuration problem");
        }
        if !env.is_simulated() {
            quota::fit_to_memory(&mut config);
        }

        let pem = certificates.as_ref();
        let peer_files = if env.is_simulated() { Vec::new() } else { reload::peer_files(&config, pem) };
        let certificate_watch = tls::FileWatcher::new(peer_files).with_revocations(config.tls.revoked.is_some());
        let node = config.node.id;
        let boot = boot.unwrap_or_else(|| BootId(env.random_u64()));

        // The previous node of a directory may still hold the ports. A new directory is created only after the checks.
        let lock = async || {
            let locked = directory_lock::lock(&config.node.data_dir, &arbiters).await;
            locked.map_err(|error| NodeError::Directory(error.to_string()))
        };
        let was_used = disk.is_none() && config.node.data_dir.join("lock").exists();
        let mut locked_disk = if was_used { Some(lock().await?) } else { None };
        let is_alone = network.is_none() && config.listeners.0.is_empty() && config.cluster.is_only(node);
        if network.is_none() && !is_alone && !env.is_simulated() {
            directory_lock::wait_for_control_port(&config.node).await;
            preflight::check(&config, pem, &env)?;
        }

        let metrics = Metrics::new(node);
        #[cfg(feature = "archive")]
        let bucket = highwater_archive::Bucket::open(&config.archive, self.archive_store, &env, metrics.clone());
        #[cfg(feature = "archive")]
        let bucket = bucket.map_err(NodeError::archive)?;
        #[cfg(not(feature = "archive"))]
        if config.archive.url.is_some() {
            return Err(NodeError::archive(
                "this build has no tiered storage; enable the Cargo feature `archive`".into(),
            ));
        }

        let disk: Arc<dyn Disk> = match (disk, locked_disk.clone()) {
            (Some(disk), _) => disk,
            (None, Some(locked)) => locked,
            (None, None) => locked_disk.insert(lock().await?).clone(),
        };
        let directory = Directory::open(disk, log_options(&config), env.clone()).await.map_err(NodeError::Log)?;
        if directory.groups().is_empty() {
            tracing::info!(
                path = %config.node.data_dir.display(),
                "the data directory is empty; starting without records"
            );
        }

        // Peers must not see this directory under another node's id.
        if let Some(owner) = ClusterDiscovery::founder_of(&directory).filter(|owner| *owner != node) {
            directory.close().await;
            let rejection = Rejection::DirectoryMismatch { owner, node };
            return Err(NodeError::Refused { why: format!("{rejection}; {}", rejection.advice()) });
        }

        let baseline = upgrade::load_baseline(&directory).await?;
        super::recovery::check_not_fenced(&directory, accept_older_copies).await?;

        let (network, quic) = match network {
            Some(network) => (network, None),
            None if is_alone => (Arc::new(NoNetwork) as Arc<dyn Network>, None),
            None => {
                let quic =
                    start_quic_network(&config, &directory, pem, boot, accept_older_copies, &env, &arbiters).await?;
                (quic.clone() as Arc<dyn Network>, Some(quic))
            }
        };

        let arbiter_ages: group::Arbiters = Arc::new({
            let arbiters = arbiters.clone();
            move || arbiters.heartbeat_ages()
        });
        let timing = raft_timing(&config);
        let arbiter_age_max = timing.arbiter_age_max();
        let options =
            HostOptions { timing, arbiters: Some(arbiter_ages.clone()), ..HostOptions::new(node.into(), boot) };
        let host = RaftHost::start(options, directory.clone(), network, env.clone())
            .map_err(|error| NodeError::Threads(error.to_string()))?;

        let peer_client: Arc<dyn PeerClient> = Arc::new(Peers::new(host.clone()));
        let controller = Controller::new(node, Leaders::default(), peer_client.clone());
        controller.set_baseline_level(baseline);
        if !env.is_simulated() {
            controller.replica_health().set_replica_capacity(node, quota::replicas_max(&config));
        }

        let flush_metrics = metrics.clone();
        directory.observe_flushes(move |elapsed| {
            flush_metrics.wal_flushes.inc();
            flush_metrics.wal_flush_seconds.observe(elapsed.as_secs_f64());
        });

        let groups = Groups::new(Arc::new(controller.clone()), metrics.clone());
        groups.set_retention(config.groups.retention_ms.0);
        let partitions = Partitions::with_queue_cache(quota::queue_cache_bytes(&config));
        let tail_budget = TailBudget::new(config.log.tail_bytes);
        #[cfg(feature = "archive")]
        let block_cache = bucket.clone().map(|bucket| highwater_archive::BlockCache::new(bucket, controller.clone()));
        let context = PartitionContext {
            env: env.clone(),
            directory: directory.clone(),
            metrics: metrics.clone(),
            tail_budget: tail_budget.clone(),
            #[cfg(feature = "archive")]
            bucket: block_cache.clone().map(|cache| Arc::new(cache) as _),
            #[cfg(not(feature = "archive"))]
            bucket: None,
        };

        let (manager, failures) = ReplicaManager::new(
            (env.clone(), arbiters.clone()),
            (host.clone(), directory.clone()),
            controller.clone(),
            groups.clone(),
            (partitions.clone(), context),
            quota::ReplicaMemory::new(&config, &env),
        );

        let discovery = ClusterDiscovery::new(&config, directory.clone(), peer_client.clone(), env.clone())
            .with_network(quic.clone(), self.listens_before_founding);
        let members = discovery.address_book().borrow().nodes.len();
        if self.rejects_missing_peers && is_alone && members > 1 {
            // The program may go on to do that at once.
            directory.close().await;
            let _ = locked_disk.as_ref().map(directory_lock::unlock);
            let reason = format!("it belongs to a cluster of {members} nodes; open the node with its config");
            return Err(NodeError::Directory(reason));
        }

        let pools = Pools::new(&config.pools);
        let broker = Broker::new(
            env.clone(),
            &config,
            metrics.clone(),
            (partitions.clone(), controller.clone(), groups.clone()),
            peer_client.clone(),
            pools.response.clone(),
        );

        let responder = discovery.clone();
        let (recovery, recovery_inbox) = super::recovery::service();
        host.serve(Arc::new(peer::PeerServer {
            claim: broker.claim_service(),
            gateway: broker.gateway_service(),
            reply: broker.reply_service(),
            transaction: broker.transaction_service(),
            recovery,
            host: Some(host.clone()),
            controller: controller.clone(),
            partitions: partitions.clone(),
            seed: Arc::new(move |request| responder.handle_seed_request(request)),
            entries: entries_service::handler(directory.clone(), manager.clone()),
            usage: crate::cluster::moves::usage_handler(manager.clone(), controller.clone()),
            append: highwater_broker::queue::forwarding::append_handler(partitions.clone(), controller.clone()),
            env: env.clone(),
        }));

        let phases = PhaseTracker::default();
        let gateway = Gateway::new(env.clone(), arbiters.clone(), phases.clone(), pools, broker.clone());

        let (router, acceptor) = Router::new(node, host.rpc(), env.clone());
        let node_client: Arc<dyn NodeClient> =
            Arc::new(RoutedNodeClient::new(router.clone(), &controller, env.clone()));
        broker.set_node_client(&node_client);
        let members = controller.clone();
        let is_member = Box::new(move |peer| members.metadata().nodes.contains_key(&peer));
        let routed_connections = gateway.serve_routed(router.clone(), acceptor, is_member);

        let health = Arc::new(NodeHealth {
            controller: controller.clone(),
            directory: directory.clone(),
            host: host.clone(),
            manager: manager.clone(),
            quic: quic.clone(),
            arbiter_ages,
            arbiter_age_max,
            gateway: gateway.clone(),
            tail_budget,
            cache_bytes: config.log.cache_bytes,
            phases: phases.clone(),
            metrics: metrics.clone(),
        });

        let listeners = open_listeners(&config, pem, &health, &env).await?;
        let addresses = advertised_addresses(&config, &listeners, native_address);

        #[cfg(feature = "mirror")]
        let mirrors = highwater_mirror::Service {
            env: env.clone(),
            broker: broker.clone(),
            controller: controller.clone(),
            partitions: partitions.clone(),
            peer_client: peer_client.clone(),
            connect: RoutedNodeClient::connector(router.clone(), &controller, env.clone()),
            secrets_dir: config.node.secrets_dir.clone().unwrap_or_else(|| "highwater-secrets".into()),
            replication_factor: config.topics.replication_factor,
            network: self.mirror_network,
        };

        #[cfg(feature = "archive")]
        let archive = block_cache.map(|cache| highwater_archive::Service {
            cache,
            directory: directory.clone(),
            broker: broker.clone(),
            controller: controller.clone(),
            partitions: partitions.clone(),
            groups: groups.clone(),
            peer_client: peer_client.clone(),
            connect: RoutedNodeClient::connector(router.clone(), &controller, env.clone()),
            cluster_name: config.cluster.name.clone(),
        });

        let clients = Arc::<ClientSet>::default();
        let failure = FirstFailure::new(node, clients.clone());
        let arbiter_failure = failure.clone();
        arbiters.on_unexpected_exit(move |error| arbiter_failure.report(NodeError::Threads(error.to_string())));

        let startup = Startup {
            config,
            commits: Default::default(),
            backlogs: Default::default(),
            env,
            arbiters,
            directory,
            host,
            quic,
            controller,
            manager,
            partitions,
            peer_client,
            discovery,
            addresses,
            gateway,
            broker,
            phases,
            failure,
            #[cfg(feature = "archive")]
            archive,
        };
        let state = NodeState {
            components: startup.clone(),
            router,
            _node_client: node_client,
            clients,
            client_thread: std::sync::OnceLock::new(),
            dialers: Arc::default(),
            log_filter,
            health,
            listeners,
            locked_disk,
            log_is_closed: tokio::sync::Mutex::default(),
        };

        if let Some(quic) = startup.quic.clone().filter(|_| !certificate_watch.is_empty()) {
            let watch = certificate_watch.with_reloads(startup.broker.watch_reloads());
            startup.spawn_task("certificate reloader", move |node| {
                reload::peer_certificates(node, watch.clone(), certificates.clone(), quic.clone())
            });
        }
        #[cfg(feature = "archive")]
        if let Some(bucket) = bucket {
            let reloads = startup.broker.watch_reloads();
            let credentials = tls::FileWatcher::new(Vec::from_iter(startup.config.archive.credentials_file.clone()));
            startup.spawn_task("archive reloader", move |node| {
                reload::archive_files(reloads.clone(), credentials.clone(), bucket.clone(), node)
            });
        }
        startup.spawn_independent("queue monitor", queue_metrics::run);
        startup.spawn_independent("storage monitor", storage_metrics::run);
        startup.spawn_independent("consumer lag monitor", lag::run);
        startup.spawn_independent("client monitor", |node| node.gateway.monitor_clients());
        #[cfg(feature = "mirror")]
        startup.spawn_independent("mirrors", move |_| mirrors.clone().run());
        #[cfg(feature = "archive")]
        if let Some(archive) = startup.archive.clone() {
            startup.spawn_independent("archive", move |_| archive.clone().run());
        }
        startup.spawn_task("security monitor", |node| node.broker.confirm_security());
        startup.spawn_task("storage quota monitor", |node| node.broker.monitor_storage_quotas());
        startup.spawn_task("transactions", |node| node.broker.run_transactions());
        startup.spawn_critical("router", routed_connections);
        super::recovery::spawn(&startup, recovery_inbox);
        startup.spawn_tasks(failures);
        let node = Node(Arc::new(state));
        directory_lock::register(&node);
        Ok(node)
    }
}

fn log_options(config: &Config) -> Options {
    Options {
        wal_file_bytes: config.log.wal_file_bytes,
        wal_files_max: config.log.wal_files_max as usize,
        segment_bytes: config.log.segment_bytes,
        cache_bytes: usize::try_from(config.log.cache_bytes).unwrap_or(usize::MAX),
        free_bytes_min: config.log.free_bytes_min,
        ..Options::default()
    }
}

fn raft_timing(config: &Config) -> Timing {
    let ms = Duration::from_millis;
    let raft = &config.raft;
    Timing {
        heartbeat: ms(raft.heartbeat_ms),
        heartbeat_min: ms(raft.heartbeat_ms / 2),
        election_min: ms(raft.election_ms_min),
        election_max: ms(raft.election_ms_max),
        suspicion: ms(raft.suspicion_ms),
        rank_step: ms(raft.rank_step_ms),
        transfer: ms(raft.transfer_ms),
        ..Timing::default()
    }
}

async fn start_quic_network(
    config: &Config,
    directory: &Directory,
    certificates: Option<&tls::Pem>,
    boot: BootId,
    accept_older_copies: bool,
    env: &Env,
    arbiters: &Arbiters,
) -> Result<Arc<QuicNetwork>, NodeError> {
    let identity = preflight::peer_identity(config, certificates)?;
    let (peer, control) = config.advertised_to_peers();
    let mut options = quic::Options::new(identity, boot, config.node.peer_bind, config.node.control_bind);
    options.message_max = limits::PEER_MESSAGE_BYTES_MAX as usize;
    options.advertised = Some((peer.to_string(), control.to_string()));

    if accept_older_copies {
        rollback_detection::reset_rollback_detection(directory).await.map_err(NodeError::Storage)?;
    }
    rollback_detection::prepare_transport(directory, &mut options).await?;
    QuicNetwork::start_on(options, env.clone(), arbiters.network_runtimes(env)).await.map_err(NodeError::Network)
}

async fn open_listeners(
    config: &Config,
    certificates: Option<&tls::Pem>,
    health: &Arc<NodeHealth>,
    env: &Env,
) -> Result<Vec<SocketAddr>, NodeError> {
    let gateway = &health.gateway;
    let certificates = gateway::Certificates::new(config, certificates.cloned());
    let mut opened = Vec::new();
    let mut kafka_addresses = Vec::new();
    let mut announced = Vec::new();

    for (listener, name) in config.listeners.0.iter().zip(config.listeners.names()) {
        let protocol = listener.protocol();
        #[cfg(any(feature = "kafka", feature = "rocketmq"))]
        let index = config.listeners.0[..opened.len()].iter().filter(|other| other.protocol() == protocol).count();
        let listen_error = |reason: String| NodeError::listen(listener.bind, &reason);
        let convert_error = |error| match error {
            ListenError::Tls(error) => NodeError::Identity(error.to_string()),
            error => listen_error(error.to_string()),
        };

        let address = match protocol {
            Protocol::Native => {
                let native = gateway.listen_native(listener, &certificates).map_err(convert_error)?;
                let address = native.local_addr().map_err(|error| listen_error(error.to_string()))?;
                let stopping = health.phases.clone();
                env.spawn(async move {
                    stopping.wait_for(Phase::Closing).await;
                    native.close().await;
                });
                address
            }
            #[cfg(feature = "http")]
            Protocol::Http => {
                let opened = gateway.listen_http(listener, &certificates, health.clone()).await;
                opened.map_err(convert_error)?.local_addr()
            }
            #[cfg(feature = "kafka")]
            Protocol::Kafka => gateway.listen_kafka(listener, index, &certificates).await.map_err(convert_error)?,
            #[cfg(feature = "rocketmq")]
            Protocol::Rocketmq => {
                gateway.listen_rocketmq(listener, index, &certificates).await.map_err(convert_error)?
            }
            #[cfg(feature = "rocketmq")]
            Protocol::RocketmqGrpc => {
                gateway.listen_rocketmq_grpc(listener, &certificates).await.map_err(convert_error)?
            }
            #[cfg(feature = "amqp")]
            Protocol::Amqp => gateway.listen_amqp(listener, &certificates).await.map_err(convert_error)?,
            _ => return Err(listen_error(preflight::missing_gateway(protocol))),
        };
        opened.push(address);

        let advertised = listener.advertised.as_ref().map_or_else(|| address.to_string(), ToString::to_string);
        match protocol {
            Protocol::Kafka => kafka_addresses.push(advertised),
            Protocol::Native if !is_further_native_address(&config.listeners.0, listener) => {}
            Protocol::Native | Protocol::Rocketmq | Protocol::RocketmqGrpc => {
                announced.push(ListenerAddress::new(protocol, &name, advertised));
                // The listener already serves routes, which need its address.
                health.controller.replica_health().set_listeners(config.node.id, announced.clone());
            }
            _ => {}
        }
    }

    health.controller.replica_health().set_kafka_addresses(config.node.id, kafka_addresses);
    Ok(opened)
}

/// Whether a native listener is announced by its name. The first one is in the metadata instead. One that serves only
/// this machine is left out unless the first does too: its address would lead the clients of other machines astray.
fn is_further_native_address(listeners: &[Listener], listener: &Listener) -> bool {
    let is_local = |listener: &Listener| listener.bind.ip().is_loopback() && listener.advertised().is_loopback();
    let first = listeners.iter().find(|other| other.protocol() == Protocol::Native);
    first.is_some_and(|first| first != listener && (is_local(first) || !is_local(listener)))
}

/// Returns the addresses advertised to other nodes and clients.
fn advertised_addresses(config: &Config, listeners: &[SocketAddr], native: Option<String>) -> Addresses {
    let (peer, control) = config.advertised_to_peers();
    let address_of = |protocol| {
        let found = config.listeners.0.iter().zip(listeners).find(|(listener, _)| listener.protocol() == protocol);
        found.map(|(listener, bound)| {
            listener.advertised.as_ref().map_or_else(|| bound.to_string(), ToString::to_string)
        })
    };
    Addresses {
        native: native.or_else(|| address_of(Protocol::Native)).unwrap_or_default(),
        peer: peer.to_string(),
        control: control.to_string(),
        http: address_of(Protocol::Http).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Listener, Protocol, is_further_native_address};

    #[test]
    fn native_listener_on_loopback_is_announced_only_if_the_first_is_on_loopback_too() {
        let announced = |binds: [&str; 3]| {
            let listeners = binds.map(|bind| Listener::with_protocol(Protocol::Native, bind.parse().unwrap()));
            listeners.each_ref().map(|listener| is_further_native_address(&listeners, listener))
        };
        assert_eq!(announced(["192.0.2.1:1", "127.0.0.1:2", "192.0.2.1:3"]), [false, false, true]);
        assert_eq!(announced(["127.0.0.1:1", "127.0.0.1:2", "192.0.2.1:3"]), [false, true, true]);
    }
}
