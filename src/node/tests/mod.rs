//! Tests of complete nodes in virtual time, on one thread, with simulated disks and a simulated network.

use super::*;
use crate::testing::{Outage, Server};
use highwater_broker::{
    controller::{
        CommandOutput,
        machine::{Command, CreateTopic},
    },
    partition::{Handle, Produce, ProduceError, Produced, ReadResult, Role, ServedBatch},
    runtime::{BytePermit, Env, ReplySlot, TaskSet},
};
use highwater_protocol::{
    batch::{Batch, Builder as BatchBuilder, Compression},
    types::{AckLevel, Position, TopicId, TopicPartition},
    wire,
};
use highwater_raft::testing::{
    disk::{SimDisk, SimLimits},
    network::{Hub, Timing},
};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::{task::LocalSet, time::Instant};

mod clocks;
mod compaction;
mod controller;
mod damage;
mod embedding;
mod fetching;
mod groups;
mod health;
mod lagging_replica;
mod leaders;
mod metrics;
mod move_throttle;
mod positions;
mod producer_expiry;
mod reassignments;
mod rebuild;
mod recovery;
mod removal;
mod repair;
mod retention;
mod routing;
mod scrub;
mod seeds;
mod segment_files;
mod storage;
mod storage_reports;
mod task_failures;
mod upgrades;

const EPOCH_MS: u64 = 1_700_000_000_000;
/// The longest allowed time from a leader's death to the next acknowledgement: failure detection, an election, and a
/// write.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(2);

struct World {
    hub: Hub,
    seed: u64,
    servers: Vec<Server>,
    incarnations: u64,
    started: Instant,
    /// The sum of all `jump_clocks` so far, in milliseconds, so that a restarted node has the same time as the others.
    jumped_ms: std::cell::Cell<i64>,
}

impl World {
    async fn new(nodes: u16, seed: u64) -> Self {
        Self::with_config(nodes, seed, |_| ()).await
    }

    async fn with_config(nodes: u16, seed: u64, configure: impl Fn(&mut Config)) -> Self {
        let mut world = Self::stopped(nodes, seed, configure);
        for n in 0..world.servers.len() {
            world.start(n).await;
        }
        for server in &world.servers {
            within_secs(30, server.node.as_ref().unwrap().serving()).await;
        }
        world
    }

    /// Creates a cluster in which no node runs yet.
    fn stopped(nodes: u16, seed: u64, configure: impl Fn(&mut Config)) -> Self {
        let hub = Hub::new(seed, Timing::default());
        let new_server = |id: u16| {
            let mut config = Config::local(id, nodes);
            config.listeners.0.clear();
            config.log.wal_file_bytes = 1 << 20;
            config.log.segment_bytes = 1 << 20;
            config.log.free_bytes_min = 1 << 20;
            configure(&mut config);
            let env = Env::simulated(seed + u64::from(id), EPOCH_MS, TaskSet::default());
            Server::new(config, env, SimLimits::default(), Some(hub.clone()))
        };

        let servers = (1..=nodes).map(new_server).collect();
        Self { hub, seed, servers, incarnations: 0, started: Instant::now(), jumped_ms: Default::default() }
    }

    async fn start(&mut self, n: usize) {
        self.incarnations += 1;
        let tasks = TaskSet::default();
        let now_ms = EPOCH_MS + u64::try_from(self.started.elapsed().as_millis()).unwrap();
        let env = Env::simulated(self.seed * 1_000 + self.incarnations, now_ms, tasks.clone());
        env.jump_clock(self.jumped_ms.get());
        let node = tasks.tag(self.servers[n].boot(env, tasks.clone()).start()).await.unwrap();
        self.servers[n].serve(node);
    }

    fn crash(&mut self, n: usize) {
        self.servers[n].crash(Outage::PowerLost);
    }

    /// Crashes a node and gives it an empty disk.
    fn wipe(&mut self, n: usize) {
        self.crash(n);
        let env = Env::simulated(self.seed + 77 + n as u64, EPOCH_MS, TaskSet::default());
        self.servers[n].disk = SimDisk::new(env, SimLimits::default());
    }

    /// Moves the wall clocks of all nodes by `ms` milliseconds.
    fn jump_clocks(&self, ms: i64) {
        self.jumped_ms.set(self.jumped_ms.get() + ms);
        self.servers.iter().for_each(|server| server.env.jump_clock(ms));
    }

    fn node(&self, n: usize) -> &Node {
        self.servers[n].node.as_ref().unwrap()
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.servers.iter().filter_map(|server| server.node.as_deref())
    }

    async fn create_topic(&self, name: &str, partitions: u32, replication_factor: u32) -> TopicId {
        self.create_topic_with_settings(name, partitions, replication_factor, &[]).await
    }

    async fn create_topic_with_settings(
        &self,
        name: &str,
        partitions: u32,
        replication_factor: u32,
        settings: &[(&str, &str)],
    ) -> TopicId {
        let id = TopicId::from_random([name.as_bytes()[0]; 16]);
        let name = name.parse().unwrap();
        let create = CreateTopic {
            name,
            id,
            partitions,
            replication_factor,
            settings: settings.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            avoid: Default::default(),
            creator: None,
        };
        let response = self.node(0).controller().execute(Command::CreateTopic(create), secs(20)).await.unwrap();
        assert!(matches!(response, CommandOutput::TopicCreated { .. }), "{response:?}");
        id
    }

    /// Waits until a partition has a leader that serves, and returns the index of its node in `servers` and the
    /// replica's handle.
    async fn wait_for_leader(&self, partition: TopicPartition) -> (usize, Handle) {
        let find = async {
            loop {
                for (n, server) in self.servers.iter().enumerate() {
                    let handle = server.node.as_ref().and_then(|node| node.partitions().find(partition));
                    if let Some(handle) =
                        handle.filter(|handle| handle.watermarks().role == Role::Leader && handle.watermarks().ready)
                    {
                        return (n, handle);
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        within_secs(20, find).await
    }
}

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

async fn within_secs<T>(timeout_secs: u64, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(secs(timeout_secs), future)
        .await
        .unwrap_or_else(|_| panic!("timed out after {timeout_secs} s of virtual time"))
}

fn batch(value: &str) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(1_000, None, Some(value.as_bytes()), &[]).unwrap();
    builder.build().unwrap()
}

async fn produce(handle: &Handle, ack: AckLevel, value: &str) -> Result<Produced, ProduceError> {
    let (slot, response) = ReplySlot::channel();
    handle.produce(Produce { ack, batches: vec![batch(value)], permit: BytePermit::for_internal_request(), slot });
    within_secs(20, response).await
}

/// Produces a record at the partition's current leader, and retries until the record is acknowledged.
async fn produce_with_retry(world: &World, partition: TopicPartition, value: &str) -> Produced {
    loop {
        let (_, handle) = world.wait_for_leader(partition).await;
        match produce(&handle, AckLevel::Quorum, value).await {
            Ok(produced) => return produced,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn read(handle: &Handle, offset: u64) -> Vec<ServedBatch> {
    match handle.read(offset, 1 << 20) {
        ReadResult::Cached(served) => served,
        ReadResult::FromDisk(served) => within_secs(5, served).await.unwrap(),
        ReadResult::Empty => Vec::new(),
        ReadResult::Rejected(error) => panic!("{error}"),
    }
}

fn values(served: &[ServedBatch]) -> Vec<String> {
    served
        .iter()
        .flat_map(|served| Batch::parse([&served.prefix[..], &served.rest[..]].concat().into()).unwrap().records())
        .map(|record| String::from_utf8(record.unwrap().value.unwrap().to_vec()).unwrap())
        .collect()
}

async fn run_local<T>(test: impl Future<Output = T>) -> T {
    // With a box, the executor is compiled once instead of once for each test.
    LocalSet::new().run_until(futures_util::FutureExt::boxed_local(test)).await
}

#[tokio::test(start_paused = true)]
async fn single_node_keeps_acknowledged_records_across_restart() {
    run_local(async {
        let mut world = World::new(1, 7).await;
        let topic = world.create_topic("alpha", 2, 1).await;
        let partition = TopicPartition { topic, partition: 1 };
        let (_, handle) = world.wait_for_leader(partition).await;

        for n in 0..5 {
            let produced = produce(&handle, AckLevel::Quorum, &format!("v{n}")).await.unwrap();
            assert_eq!((produced.base_offset, produced.quorum, produced.voters), (Some(n), 1, 1));
        }
        let leader_acked = produce(&handle, AckLevel::Leader, "leader").await.unwrap();
        assert_eq!((leader_acked.base_offset, leader_acked.level), (None, AckLevel::Leader));

        within_secs(5, handle.barrier()).await.unwrap();
        assert_eq!(handle.resolve_position(Position::Latest).await.unwrap().offset, 6);
        assert_eq!(handle.resolve_position(Position::Time(1_000)).await.unwrap().offset, 0);
        let before = values(&read(&handle, 0).await);
        assert_eq!(before, ["v0", "v1", "v2", "v3", "v4", "leader"]);

        world.crash(0);
        world.start(0).await;
        within_secs(30, world.node(0).serving()).await;
        let (_, handle) = world.wait_for_leader(partition).await;
        assert_eq!(values(&read(&handle, 0).await), before);
        assert_eq!(produce(&handle, AckLevel::Quorum, "next").await.unwrap().base_offset, Some(6));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn produce_with_leader_only_ack_does_not_wait_for_followers() {
    run_local(async {
        let world = World::new(3, 13).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, handle) = world.wait_for_leader(partition).await;
        assert_eq!(produce(&handle, AckLevel::Quorum, "replicated").await.unwrap().base_offset, Some(0));

        world.hub.isolate(world.servers[n].config.node.id.into());
        let started = tokio::time::Instant::now();
        let leader_acked = produce(&handle, AckLevel::Leader, "leader only").await.unwrap();
        assert_eq!((leader_acked.level, leader_acked.quorum, leader_acked.voters), (AckLevel::Leader, 1, 3));
        assert!(started.elapsed() < Duration::from_millis(20), "{:?}", started.elapsed());
        assert_eq!(handle.watermarks().high_watermark, 1, "the record must not be committed");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_keep_serving_after_leader_crash() {
    run_local(async {
        let mut world = World::new(3, 11).await;
        let topic = world.create_topic("alpha", 3, 3).await;
        let partition = TopicPartition { topic, partition: 0 };

        let mut acknowledged = Vec::new();
        for n in 0..10 {
            let value = format!("a{n}");
            let produced = produce_with_retry(&world, partition, &value).await;
            assert_eq!((produced.quorum, produced.voters), (2, 3));
            acknowledged.push((produced.base_offset.unwrap(), value));
        }

        let (first, _) = world.wait_for_leader(partition).await;
        world.crash(first);
        let crashed = Instant::now();
        for n in 0..10 {
            let value = format!("b{n}");
            acknowledged.push((produce_with_retry(&world, partition, &value).await.base_offset.unwrap(), value));
            if n == 0 {
                eprintln!("time from crash to next acknowledgement: {:?} of virtual time", crashed.elapsed());
                assert!(crashed.elapsed() < FAILOVER_TIME_MAX, "{:?}", crashed.elapsed());
            }
        }

        world.start(first).await;
        within_secs(30, world.node(first).serving()).await;
        acknowledged.push((produce_with_retry(&world, partition, "c").await.base_offset.unwrap(), "c".into()));
        let (_, handle) = world.wait_for_leader(partition).await;
        let stored = values(&read(&handle, 0).await);
        for (offset, value) in &acknowledged {
            assert_eq!(&stored[usize::try_from(*offset).unwrap()], value);
        }

        // The restarted node catches up and has all records too.
        let caught_up = async {
            loop {
                let restarted = world.node(first).partitions().find(partition);
                if let Some(restarted) =
                    restarted.filter(|handle| handle.watermarks().high_watermark >= stored.len() as u64)
                {
                    return restarted;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let restarted = within_secs(20, caught_up).await;
        assert_eq!(values(&read(&restarted, 0).await), stored);

        // Every node knows the leader.
        tokio::time::sleep(secs(1)).await;
        let (_, handle) = world.wait_for_leader(partition).await;
        let epoch = handle.watermarks().epoch;
        for node in world.running_nodes() {
            assert!(
                node.controller().leader_of(partition).is_some_and(|(_, known)| known == epoch),
                "node {}",
                node.id()
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn storage_error_stops_node_with_error() {
    run_local(async {
        let world = World::new(1, 17).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let (_, handle) = world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;

        world.servers[0].disk.fail_next_sync();
        let (slot, response) = ReplySlot::channel();
        handle.produce(Produce {
            ack: AckLevel::Quorum,
            batches: vec![batch("lost")],
            permit: BytePermit::for_internal_request(),
            slot,
        });

        let result = within_secs(20, world.node(0).run()).await;
        assert!(matches!(result, Err(NodeError::Storage(_))), "{result:?}");
        assert!(within_secs(20, response).await.is_err(), "an unsynced record must not be acknowledged");
        assert_eq!(handle.watermarks().role, Role::Gone);
    })
    .await;
}
