//! The simulated cluster of a test: nodes whose disks survive restarts, a network, and external clients.

use super::{Outage, Server, link::SimDialer};
use crate::Node;
use futures_util::future::BoxFuture;
use highwater_broker::config::Config;
use highwater_client::{Client, Host};
use highwater_protocol::types::{NodeId, TopicName};
use highwater_raft::{
    env::{Env, TaskSet},
    testing::{
        disk::{DiskSnapshot, SimDisk, SimLimits},
        network::{Hub, Timing},
    },
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    rc::{Rc, Weak},
    sync::{self, Arc},
    time::Duration,
};
use tokio::sync::oneshot;

/// Wall-clock time at which clusters start, in milliseconds since 1970: 2026-01-01.
const START_TIME_UNIX_MS: u64 = 1_767_225_600_000;
/// Virtual time for which the cluster's helpers wait for a condition; after that the test panics and names the
/// condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Latency between a client and the nodes, each way.
const CLIENT_LATENCY: Duration = Duration::from_micros(200);

/// A builder of a simulated cluster.
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    nodes: u16,
    seed: u64,
    log_file_bytes: Option<u64>,
    coordinators: u64,
    configure: fn(&mut Config),
    /// What is added to a node's id to give the number in its address.
    address_offset: u32,
}

impl Builder {
    /// Sets the number of nodes, 1 to 7; an even number of nodes tolerates no more failures than the odd number below
    /// it. Default: 3.
    pub fn nodes(mut self, nodes: u16) -> Self {
        self.nodes = nodes;
        self
    }

    /// Sets the seed of all randomness. Default: 1.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Sets the size in bytes of write-ahead log files and segments. With a small size, files are recycled and segments
    /// sealed within a short test.
    pub fn log_file_bytes(mut self, bytes: u64) -> Self {
        self.log_file_bytes = Some(bytes);
        self
    }

    /// Sets the number of consumer group coordinators.
    #[doc(hidden)]
    pub fn coordinators(mut self, coordinators: u64) -> Self {
        self.coordinators = coordinators;
        self
    }

    /// Sets a function that changes the config of each node.
    #[doc(hidden)]
    pub fn configure(mut self, configure: fn(&mut Config)) -> Self {
        self.configure = configure;
        self
    }

    /// Runs a test against a ready cluster, in virtual time, and returns the test's result.
    ///
    /// # Panics
    /// If the test panics, if the cluster does not come up, or if called within a runtime: call it from a plain
    /// `#[test]`.
    pub fn run<F: Future>(self, test: impl FnOnce(TestCluster) -> F) -> F::Output {
        let runtime = super::runtime(self.seed).expect("failed to build the tokio runtime");
        let local_tasks = tokio::task::LocalSet::new();
        // Clients and the connections that they open start local tasks, also from a task of `tokio::spawn`.
        let _context = local_tasks.enter();
        let run = async move {
            eprintln!("{self}");
            #[cfg(feature = "mirror")]
            super::mirrors::reset();
            #[cfg(feature = "archive")]
            super::bucket::reset();
            let cluster = TestCluster(Rc::new(ClusterState::new(self)));
            let _guard = ShutdownGuard(Rc::downgrade(&cluster.0));
            cluster.start_all().await;
            test(cluster.clone()).await
        };
        // With a box, the executor is compiled once instead of once for each test.
        local_tasks.block_on(&runtime, futures_util::FutureExt::boxed_local(run))
    }
}

/// The description of the cluster that a failed test shows.
impl fmt::Display for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(super::REPLAYS))
    }
}

impl Builder {
    /// Describes the cluster. Unless `replays` (a seed reproduces a run exactly in this build), adds how to enable
    /// exact replay.
    #[doc(hidden)]
    pub fn describe(&self, replays: bool) -> String {
        let cluster = format!("simulated cluster of {} nodes with seed {}", self.nodes, self.seed);
        match replays {
            true => cluster,
            false => format!("{cluster} (not exactly reproducible): {}", super::HOW_TO_REPLAY),
        }
    }
}

/// A guard that stops all nodes when dropped, however the test ended.
struct ShutdownGuard(Weak<ClusterState>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        if let Some(inner) = self.0.upgrade() {
            inner.nodes().for_each(|node| inner.stop_node(node, Outage::Killed));
            if let Some(second) = inner.second.take() {
                drop(Self(Rc::downgrade(&second.0)));
            }
        }
    }
}

/// A simulated cluster; see the [module](super). Clones are the same cluster.
#[derive(Clone)]
pub struct TestCluster(Rc<ClusterState>);

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TestCluster").field(&self.0.config).finish()
    }
}

struct ClusterState {
    env: Env,
    hub: Hub,
    config: Builder,
    slots: RefCell<BTreeMap<NodeId, NodeSlot>>,
    /// Dialers of the live clients, kept so that a fault can break or delay the connections of all clients.
    dialers: RefCell<Vec<sync::Weak<SimDialer>>>,
    second: RefCell<Option<TestCluster>>,
}

struct NodeSlot {
    server: Server,
    /// Guard of a node's start in progress; dropping it cancels the start.
    start_guard: Option<oneshot::Sender<()>>,
    /// The error with which the node stopped by itself, if that is how its last run ended.
    stop_reason: Option<String>,
}

impl TestCluster {
    /// Returns a builder with three nodes and seed 1.
    pub fn builder() -> Builder {
        Builder { nodes: 3, seed: 1, log_file_bytes: None, coordinators: 2, configure: |_| (), address_offset: 0 }
    }

    /// Returns the ids of all nodes, up or down.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.0.nodes()
    }

    /// Connects a new client, which runs outside the nodes and finds those that are up.
    ///
    /// # Panics
    /// If no node accepts the client within 60 virtual seconds.
    pub async fn client(&self) -> Client {
        self.client_named("test").await
    }

    /// Like [`client`](Self::client), with this client id.
    #[doc(hidden)]
    pub async fn client_named(&self, name: &str) -> Client {
        let dialer = self.0.create_dialer();
        let host = self.client_host();
        wait_for("a node to accept a client", async || {
            let builder = Client::builder().dialer(dialer.clone()).host(host.clone()).name(name);
            let builder =
                self.nodes().fold(builder, |builder, node| builder.bootstrap(format!("node-{}", self.0.number(node))));
            builder.connect().await.ok()
        })
        .await
    }

    /// Returns the clock, randomness and task spawner for a client that has its own dialer.
    #[doc(hidden)]
    pub fn client_host(&self) -> Arc<dyn Host> {
        Arc::new(ClientHost { env: self.0.env.clone() })
    }

    /// Returns the node, if it is up.
    pub fn node(&self, node: NodeId) -> Option<Rc<Node>> {
        self.0.slots.borrow().get(&node)?.server.node.clone()
    }

    /// Waits until a partition has a live leader, and returns it.
    ///
    /// # Panics
    /// If the partition has no live leader within 60 virtual seconds.
    pub async fn leader(&self, topic: &TopicName, partition: u32) -> NodeId {
        let client = self.client().await;
        let leader = wait_for("a partition to have a leader", async || {
            let topic = client.admin().describe_topic(topic).await.ok()?;
            let leader = topic.partitions.get(usize::try_from(partition).ok()?)?.leader?;
            self.node(leader).map(|_| leader)
        })
        .await;
        client.close();
        leader
    }

    /// Kills a node's process. Its unsynced writes survive, as they would in the operating system's cache.
    pub fn kill(&self, node: NodeId) {
        self.0.stop_node(node, Outage::Killed);
    }

    /// Cuts the power of a node's machine, which loses the writes that no `fdatasync` has covered.
    pub fn lose_power(&self, node: NodeId) {
        self.0.stop_node(node, Outage::PowerLost);
    }

    /// Starts a node that is down, with what its disk kept. If it is killed or loses power meanwhile, it stays down.
    ///
    /// # Panics
    /// If the node fails to start.
    pub async fn start(&self, node: NodeId) {
        if let Err(reason) = self.0.start(node).await {
            panic!("failed to start node {node}: {reason}");
        }
    }

    /// Cuts the links between two nodes, both ways.
    pub fn partition(&self, a: NodeId, b: NodeId) {
        self.0.hub.partition(a.into(), b.into());
    }

    /// Cuts a node off from all others, those that are down included. Clients can still reach it.
    pub fn isolate(&self, node: NodeId) {
        self.nodes().filter(|other| *other != node).for_each(|other| self.partition(node, other));
    }

    /// Cuts all clients off from all nodes for `duration`.
    pub fn isolate_clients(&self, duration: Duration) {
        self.0.live_dialers().iter().for_each(|dialer| dialer.isolate(duration));
    }

    /// Delays a node's frames to clients until `duration` has passed.
    #[doc(hidden)]
    pub fn delay_frames_to_clients(&self, node: NodeId, duration: Duration) {
        self.0.live_dialers().iter().for_each(|dialer| dialer.lag(self.0.number(node), duration));
    }

    /// Cuts all clients off from a node: their dials get no response.
    #[doc(hidden)]
    pub fn partition_clients_from(&self, node: NodeId) {
        self.0.live_dialers().iter().for_each(|dialer| dialer.partition(self.0.number(node)));
    }

    /// Restores all links between nodes.
    pub fn heal(&self) {
        self.0.hub.heal();
    }

    /// Returns the simulated wall clock of nodes and clients, in milliseconds since 1970. The clock starts at
    /// 2026-01-01.
    pub fn now_ms(&self) -> u64 {
        self.0.env.now_ms()
    }

    /// Sets the wall clocks of all nodes and clients forward, at no cost. Retention, schedules and expiry follow; leases
    /// and timeouts do not.
    pub fn advance_wall_clock(&self, time: Duration) {
        let ms = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.0.env.jump_clock(ms);
        self.0.slots.borrow().values().for_each(|slot| slot.server.env.jump_clock(ms));
    }

    /// Returns a node's disk, which a test can fill up, stall, fail or corrupt.
    pub fn disk(&self, node: NodeId) -> Arc<SimDisk> {
        self.0.slots.borrow()[&node].server.disk.clone()
    }

    /// Changes the config for a node's next start.
    #[doc(hidden)]
    pub fn configure(&self, node: NodeId, change: impl FnOnce(&mut Config)) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(&node) {
            change(&mut slot.server.config);
        }
    }

    /// Gives a node that is down an empty disk.
    #[doc(hidden)]
    pub fn replace_disk(&self, node: NodeId) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(&node) {
            slot.server.disk = SimDisk::new(slot.server.env.clone(), SimLimits::default());
        }
    }

    /// Puts a snapshot back on the disk of a node that is down.
    #[doc(hidden)]
    pub fn restore_disk(&self, node: NodeId, snapshot: &DiskSnapshot) {
        if let Some(slot) = self.0.slots.borrow_mut().get_mut(&node) {
            slot.server.disk = slot.server.disk.restart_from(snapshot, slot.server.env.clone());
        }
    }

    /// Returns the reason, such as a storage error, if a node stopped by itself and was not started again.
    pub fn stopped(&self, node: NodeId) -> Option<String> {
        self.0.slots.borrow()[&node].stop_reason.clone()
    }

    /// Starts a second cluster like this one, which stops with it. The numbers in its addresses are 100 higher.
    #[doc(hidden)]
    pub async fn start_second_cluster(&self) -> Self {
        let address_offset = self.0.config.address_offset + 100;
        let config = Builder { seed: self.0.env.random_u64(), address_offset, ..self.0.config.clone() };
        let second = Self(Rc::new(ClusterState::new(config)));
        self.0.second.replace(Some(second.clone()));
        second.start_all().await;

        // A client dials a node without an address by its id, which would lead to the first cluster.
        let has_addresses = |id| {
            let nodes = second.node(id).map(|node| node.controller().metadata().nodes.clone()).unwrap_or_default();
            nodes.values().filter(|node| !node.addresses.native.is_empty()).count() == second.nodes().count()
        };
        wait_for("the nodes to register", async || second.nodes().all(has_addresses).then_some(())).await;
        second
    }

    /// Returns the URL at which a mirror reaches this cluster.
    #[doc(hidden)]
    pub fn url(&self) -> String {
        let addresses: Vec<_> = self.nodes().map(|node| format!("node-{}", self.0.number(node))).collect();
        format!("highwater://{}", addresses.join(","))
    }

    async fn start_all(&self) {
        for node in self.nodes() {
            self.start(node).await;
        }
        self.client().await.close();
        // A node answers for the cluster a moment before it accepts all requests.
        for node in self.nodes().filter_map(|node| self.node(node)) {
            let _ = tokio::time::timeout(Duration::from_secs(1), node.serving()).await;
        }
    }
}

impl ClusterState {
    fn new(config: Builder) -> Self {
        let env = Env::simulated(config.seed, START_TIME_UNIX_MS, TaskSet::default());
        let hub = Hub::new(env.random_u64(), Timing::default());
        let new_slot = |node| {
            let node_env = Env::simulated(env.random_u64(), START_TIME_UNIX_MS, TaskSet::default());
            let mut server =
                Server::new(config.node_config(NodeId(node)), node_env, SimLimits::default(), Some(hub.clone()));
            server.number += config.address_offset;
            (NodeId(node), NodeSlot { server, start_guard: None, stop_reason: None })
        };
        let slots = RefCell::new((1..=u32::from(config.nodes)).map(new_slot).collect());
        Self { env, hub, config, slots, dialers: RefCell::default(), second: RefCell::default() }
    }

    fn number(&self, node: NodeId) -> u32 {
        node.0 + self.config.address_offset
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=u32::from(self.config.nodes)).map(NodeId)
    }

    async fn start(self: &Rc<Self>, id: NodeId) -> Result<(), String> {
        let tasks = TaskSet::default();
        let env = Env::simulated(self.env.random_u64(), self.env.now_ms(), tasks.clone());
        let (start_guard, cancelled) = oneshot::channel();

        let builder = {
            let mut slots = self.slots.borrow_mut();
            let slot = slots.get_mut(&id).ok_or("node not found")?;
            if slot.server.node.is_some() {
                return Ok(());
            }
            if slot.start_guard.is_some() {
                return Err("node is already starting".into());
            }
            (slot.start_guard, slot.stop_reason) = (Some(start_guard), None);
            slot.server.boot(env, tasks.clone())
        };

        let started = tokio::select! {
            biased;
            _ = cancelled => return Ok(()),
            started = tasks.tag(builder.start()) => started,
        };
        let node = started.inspect_err(|_| self.stop_node(id, Outage::Killed)).map_err(|error| error.to_string())?;

        let mut slots = self.slots.borrow_mut();
        let slot = slots.get_mut(&id).ok_or("node not found")?;
        slot.start_guard = None;
        let running = slot.server.serve(node);
        let cluster = Rc::downgrade(self);
        tasks.spawn_local(async move {
            if let (Err(error), Some(cluster)) = (running.run().await, cluster.upgrade()) {
                // A separate task stops the node: this one belongs to the node, and cannot abort itself.
                let instance = Rc::downgrade(&running);
                tokio::task::spawn_local(async move { cluster.record_stop(id, &instance, error.to_string()) });
            }
        });
        Ok(())
    }

    /// Records that a node stopped by itself. Does nothing if `instance` was already taken down: a
    /// newer one may be running.
    fn record_stop(&self, id: NodeId, instance: &Weak<Node>, reason: String) {
        let is_same_instance = |current: &Rc<Node>| std::ptr::eq(Rc::as_ptr(current), instance.as_ptr());
        if !self.slots.borrow()[&id].server.node.as_ref().is_some_and(is_same_instance) {
            return;
        }
        self.stop_node(id, Outage::Killed);
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            slot.stop_reason = Some(reason);
        }
    }

    /// Stops a node that is running or starting, and cuts its client connections.
    fn stop_node(&self, id: NodeId, outage: Outage) {
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id)
            && (slot.start_guard.take().is_some() || slot.server.node.is_some())
        {
            slot.server.crash(outage);
            self.live_dialers().iter().for_each(|dialer| dialer.cut(self.number(id)));
        }
    }

    /// Creates a dialer for a new client, and forgets those of dropped clients.
    fn create_dialer(&self) -> Arc<SimDialer> {
        let dialer = Arc::new(SimDialer::new(CLIENT_LATENCY));
        let mut dialers = self.dialers.borrow_mut();
        dialers.retain(|existing| existing.strong_count() > 0);
        dialers.push(Arc::downgrade(&dialer));
        dialer
    }

    fn live_dialers(&self) -> Vec<Arc<SimDialer>> {
        self.dialers.borrow().iter().filter_map(sync::Weak::upgrade).collect()
    }
}

impl Builder {
    fn node_config(&self, id: NodeId) -> Config {
        let mut config = Config::local(u16::try_from(id.0).expect("node id should fit in u16"), self.nodes);
        config.cluster.name = "test".into();
        config.cluster.home_groups = self.coordinators;
        // The threshold is low because a simulated disk is small.
        config.log.free_bytes_min = 1 << 20;
        config.listeners.0.clear();
        if let Some(bytes) = self.log_file_bytes {
            (config.log.wal_file_bytes, config.log.segment_bytes) = (bytes, bytes);
        }
        (self.configure)(&mut config);
        config
    }
}

/// Calls `poll` until it returns a value; panics after `WAIT_TIMEOUT`.
async fn wait_for<T>(condition: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let found = tokio::time::timeout(WAIT_TIMEOUT, polling).await;
    found.unwrap_or_else(|_| {
        panic!("timed out after {} s of virtual time waiting for {condition}", WAIT_TIMEOUT.as_secs())
    })
}

/// The clock, randomness and task spawner of a client. They belong to no node, so a node's outage does not affect them.
struct ClientHost {
    env: Env,
}

impl Host for ClientHost {
    fn kind(&self) -> highwater_client::HostKind {
        highwater_client::HostKind::Simulated
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(self.env.now_ms()).unwrap_or(i64::MAX)
    }

    fn random_u64(&self) -> u64 {
        self.env.random_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.env.spawn_local(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_cluster_discards_connection_factories_of_dropped_clients() {
        TestCluster::builder().nodes(1).run(|cluster| async move {
            let kept = cluster.client().await;
            for _ in 0..5 {
                cluster.client().await.close();
            }
            // The closed clients' pending work ends.
            tokio::time::sleep(WAIT_TIMEOUT).await;
            let newest = cluster.client().await;
            assert_eq!(cluster.0.dialers.borrow().len(), 2, "only the first and the last dialer should remain");
            assert_eq!(cluster.0.live_dialers().len(), 2);
            drop((kept, newest));
        });
    }
}
