//! The simulated cluster that ages, and the measurement of what it stores and does.

use super::{
    disk::{Accesses, Metered},
    report::{Storage, Work},
};
use futures_util::future::BoxFuture;
use highwater::{
    Client,
    client::Host,
    config::Config,
    node::Node,
    testing::{Outage, Server, bucket, link::SimDialer},
};
use highwater_raft::{
    disk::Disk,
    env::{Env, TaskSet, supervisor},
    testing::{
        disk::SimLimits,
        network::{Hub, Timing},
    },
};
use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

pub(super) const NODES: u16 = 3;
/// The URL of the nodes' simulated bucket.
pub(super) const BUCKET: &str = "bucket";
/// Wall-clock time at which the cluster starts, in milliseconds since 1970: 2026-01-01.
const START_UNIX_MS: u64 = 1_767_225_600_000;
/// Latency between a client and the nodes, each way.
const CLIENT_LATENCY: Duration = Duration::from_micros(200);
/// Virtual time in which the nodes learn each other's feature levels and listeners.
const GOSSIP_TIME: Duration = Duration::from_secs(6);

pub(super) struct Cluster {
    servers: RefCell<Vec<Server>>,
    hub: Hub,
    accesses: Arc<Accesses>,
    /// The clock and the tasks of the clients.
    env: Env,
    client_tasks: TaskSet,
}

impl Cluster {
    pub(super) async fn start(seed: u64) -> anyhow::Result<Self> {
        bucket::reset();
        let client_tasks = TaskSet::default();
        let env = Env::simulated(seed, START_UNIX_MS, client_tasks.clone());
        let hub = Hub::new(env.random_u64(), Timing::default());
        let accesses = Arc::new(Accesses::default());

        let mut servers = Vec::new();
        for id in 1..=NODES {
            let tasks = TaskSet::default();
            let node_env = Env::simulated(env.random_u64(), env.now_ms(), tasks.clone());
            let mut server = Server::new(node_config(id), node_env.clone(), SimLimits::default(), Some(hub.clone()));
            let builder = server.boot(node_env, tasks.clone());
            let disk = Metered::<dyn Disk>::new(server.disk.clone(), accesses.clone());

            let node = server.serve(tasks.tag(builder.disk(Arc::new(disk)).start()).await?);
            node.controller().replica_health().set_kafka_addresses(node.id(), vec![format!("node-{id}:9092")]);
            // A node that stops fails the workloads.
            tasks.spawn_local(async move { drop(node.run().await.inspect_err(|error| tracing::error!(%error))) });
            servers.push(server);
        }

        tokio::time::sleep(GOSSIP_TIME).await;
        Ok(Self { servers: servers.into(), hub, accesses, env, client_tasks })
    }

    pub(super) fn stop(&self) {
        self.servers.borrow_mut().iter_mut().for_each(|server| server.crash(Outage::Killed));
        self.client_tasks.crash();
    }

    /// Returns a node, by its id from 1 to [`NODES`].
    pub(super) fn node(&self, id: u32) -> Rc<Node> {
        self.servers.borrow()[id as usize - 1].node.clone().expect("the nodes run until the test ends")
    }

    /// Connects a new native client.
    pub(super) async fn connect(&self) -> anyhow::Result<Client> {
        let dialer = Arc::new(SimDialer::new(CLIENT_LATENCY));
        let builder = Client::builder().dialer(dialer).host(Arc::new(ClientHost(self.env.clone())));
        Ok((1..=NODES).fold(builder, |builder, id| builder.bootstrap(format!("node-{id}"))).connect().await?)
    }

    /// Returns the wall clock, in milliseconds since 1970.
    pub(super) fn now_ms(&self) -> u64 {
        self.env.now_ms()
    }

    /// Sets the wall clocks of all nodes and clients forward.
    pub(super) fn jump_clocks(&self, time: Duration) {
        let ms = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.env.jump_clock(ms);
        self.servers.borrow().iter().for_each(|server| server.env.jump_clock(ms));
    }

    /// Frees the memory that only the simulation keeps of finished tasks.
    pub(super) fn forget_finished_tasks(&self) {
        supervisor::testing::forget_finished();
        self.client_tasks.forget_finished();
        self.servers.borrow().iter().for_each(|server| server.tasks.forget_finished());
    }

    /// Returns the work of all nodes so far.
    pub(super) fn work(&self, allocations: u64) -> Work {
        Work {
            read_bytes: self.accesses.read_bytes.load(Relaxed),
            written_bytes: self.accesses.written_bytes.load(Relaxed),
            syncs: self.accesses.syncs.load(Relaxed),
            messages: self.hub.delivered(),
            allocations,
        }
    }

    /// Returns what all nodes store.
    pub(super) fn storage(&self) -> anyhow::Result<Storage> {
        let mut storage = Storage::default();
        for Server { disk, .. } in self.servers.borrow().iter() {
            let files = disk.files();
            let restart_checkpoints = files.iter().filter(|(path, _)| path.ends_with("/restart"));
            storage.files += files.len() as u64;
            storage.bytes += SimLimits::default().bytes - disk.free_bytes()?;
            storage.checkpoint_bytes += restart_checkpoints.map(|(_, len)| len).sum::<u64>();
        }
        Ok(storage)
    }
}

/// Builds a node's config. Files and caches are so small that they are full after a few generations: until then their
/// growth could not be told from a leak.
fn node_config(id: u16) -> Config {
    let mut config = Config::local(id, NODES);
    config.cluster.home_groups = 2;
    config.listeners.0.clear();
    config.log.wal_file_bytes = 256 << 10;
    config.log.segment_bytes = 8 << 10;
    config.log.cache_bytes = 64 << 10;
    config.log.tail_bytes = 128 << 10;
    config.log.free_bytes_min = 1 << 20;
    config.retention.check_ms = 1_000;
    config.retention.compaction_bytes = 64 << 10;
    config.archive.url = Some(BUCKET.into());
    config.archive.object_bytes = 4 << 10;
    config.archive.object_age_ms = 100;
    // Both divide the time for which the idle cluster is observed, so that it does the same work in each generation.
    config.archive.recovery_interval_ms = 1_000;
    config.archive.delete_delay_ms = 2_000;
    config
}

struct ClientHost(Env);

impl Host for ClientHost {
    fn now_ms(&self) -> i64 {
        self.0.now_ms().cast_signed()
    }

    fn random_u64(&self) -> u64 {
        self.0.random_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn_local(task);
    }
}
