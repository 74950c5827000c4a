//! The simulated world of the tests: nodes with a disk, a network and one replica each of one group.

use super::request_counts::{CountingNetwork, RequestCounts};
use crate::{
    BootId, GroupId, NodeId, Payload, ReplicaId,
    disk::Disk,
    env::{Env, TaskSet},
    group::{AppliedAnswer, Event, Group, HostOptions, MachineState, Owner, RaftHost, Refusal, Role},
    log::{self, LogId, Stamp},
    testing::{
        disk::{DiskSnapshot, SimDisk, SimLimits},
        network::{Hub, Timing},
    },
    transport::Peer,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    future::Future,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

pub(super) const GROUP: GroupId = GroupId(1024);

/// Runs a simulation in virtual time.
pub(super) fn simulate<T>(seed: u64, test: impl Future<Output = T>) -> T {
    eprintln!("seed {seed}");
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.build().unwrap();
    // With a box, the executor is compiled once instead of once for each test.
    tokio::task::LocalSet::new().block_on(&runtime, futures_util::FutureExt::boxed_local(test))
}

pub(super) struct World {
    seed: u64,
    pub(super) hub: Hub,
    pub(super) nodes: BTreeMap<u32, SimNode>,
    pub(super) log_options: log::Options,
    pub(super) started: Instant,
    boot_count: u64,
    peers: Vec<u32>,
    /// Options for the Raft hosts that start from now on; the node id and boot id in them are replaced for each node.
    pub(super) host_options: HostOptions,
    /// Counts of the requests between nodes.
    pub(super) request_counts: RequestCounts,
    /// Whether the nodes unload a replica as soon as it is idle. `HIGHWATER_UNLOAD=1` sets it for all tests.
    unloads: bool,
}

pub(super) struct SimNode {
    pub(super) env: Env,
    pub(super) disk: Arc<SimDisk>,
    pub(super) tasks: TaskSet,
    pub(super) host: Option<RaftHost>,
    pub(super) group: Option<Group>,
    pub(super) directory: Option<log::Directory>,
    pub(super) replica: ReplicaId,
    pub(super) owner: Arc<TestOwner>,
}

impl SimNode {
    pub(super) fn group(&self) -> &Group {
        self.group.as_ref().unwrap()
    }
}

impl World {
    /// Starts nodes 1 to `node_count`, each with a replica whose id is the node's number. The first three are the
    /// group's initial voters.
    pub(super) async fn start(seed: u64, node_count: u32) -> World {
        let log_options = log::Options { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..log::Options::default() };
        Self::start_with_log_options(seed, node_count, log_options).await
    }

    pub(super) async fn start_with_log_options(seed: u64, node_count: u32, log_options: log::Options) -> World {
        Self::start_with_options(seed, node_count, log_options, |_| ()).await
    }

    pub(super) async fn start_with_options(
        seed: u64,
        node_count: u32,
        log_options: log::Options,
        configure: impl FnOnce(&mut HostOptions),
    ) -> World {
        let mut host_options = HostOptions::new(NodeId(0), BootId(0));
        configure(&mut host_options);

        let hub = Hub::new(seed, Timing::default());
        let started = Instant::now();
        let mut world = World {
            seed,
            hub,
            nodes: BTreeMap::new(),
            // A simulated disk is no larger than the default minimum.
            log_options: log::Options { free_bytes_min: 0, ..log_options },
            started,
            boot_count: 0,
            peers: (1..=node_count).collect(),
            host_options,
            request_counts: RequestCounts::default(),
            unloads: std::env::var_os("HIGHWATER_UNLOAD").is_some(),
        };

        let initial_voters: BTreeMap<_, _> =
            (1..=node_count.min(3)).map(|id| (ReplicaId(id.into()), NodeId(id))).collect();
        for id in 1..=node_count {
            let initial_voters = if id <= 3 { initial_voters.clone() } else { BTreeMap::new() };
            world.bootstrap_node(id, u64::from(id), initial_voters).await;
        }

        world.node(1).group().campaign_first();
        world
    }

    /// Makes all nodes, also after a restart, unload a replica as soon as it is idle.
    pub(super) fn enable_unloading(&mut self) {
        self.unloads = true;
        self.live_nodes().for_each(|(_, node)| node.host.as_ref().unwrap().set_loaded_replicas_max(0));
    }

    /// Gives all nodes room for their replicas, for a test of a state that only loaded replicas have.
    pub(super) fn disable_unloading(&mut self) {
        self.unloads = false;
        self.live_nodes().for_each(|(_, node)| node.host.as_ref().unwrap().set_loaded_replicas_max(1_000));
    }

    /// Returns the number of loaded replicas on all live nodes.
    pub(super) fn loaded_replicas(&self) -> usize {
        self.live_nodes().map(|(_, node)| node.host.as_ref().unwrap().loaded_groups().len()).sum()
    }

    pub(super) async fn wait_until_unloaded(&self) {
        for _ in 0..600 {
            if self.loaded_replicas() == 0 {
                return;
            }
            self.sleep_ms(50).await;
        }
        panic!("{} replicas are still loaded after 30 s", self.loaded_replicas());
    }

    /// Starts a node with an empty disk and the given replica id.
    pub(super) async fn start_empty(&mut self, id: u32, replica: u64) {
        self.bootstrap_node(id, replica, BTreeMap::new()).await;
    }

    async fn bootstrap_node(&mut self, id: u32, replica: u64, initial_voters: BTreeMap<ReplicaId, NodeId>) {
        let tasks = TaskSet::default();
        let env = self.new_env(&tasks);
        let disk = SimDisk::new(env.clone(), SimLimits::default());
        self.start_node(id, ReplicaId(replica), (disk, tasks, env), initial_voters).await;
    }

    fn new_env(&mut self, tasks: &TaskSet) -> Env {
        self.boot_count += 1;
        Env::simulated(self.seed.wrapping_mul(1_000).wrapping_add(self.boot_count), 1_000_000, tasks.clone())
    }

    async fn start_node(
        &mut self,
        id: u32,
        replica: ReplicaId,
        (disk, tasks, env): (Arc<SimDisk>, TaskSet, Env),
        initial_voters: BTreeMap<ReplicaId, NodeId>,
    ) {
        let boot = BootId(self.boot_count);
        let owner = Arc::new(TestOwner::default());
        let network =
            Arc::new(CountingNetwork::new(NodeId(id), self.hub.join(NodeId(id), boot, &env), &self.request_counts));
        let peer =
            |node: &u32| Peer { node: NodeId(*node), address: format!("{node}"), control_address: format!("{node}") };
        let peers: Vec<_> = self.peers.iter().filter(|node| **node != id).map(peer).collect();
        let host_options = HostOptions { node: NodeId(id), boot, ..self.host_options.clone() };
        let log_options = self.log_options.clone();
        let group_owner = owner.clone();
        let storage = disk.clone() as Arc<dyn Disk>;
        let node_env = env.clone();
        let unloads = self.unloads;

        let startup = tasks.tag(async move {
            let directory = log::Directory::open(storage, log_options, env.clone()).await.unwrap();
            directory.allow_shared_files();
            for (_, _, health) in directory.groups() {
                assert_eq!(health, log::Health::Good, "node {id}");
            }

            let host = RaftHost::start(host_options, directory.clone(), network, env).unwrap();
            host.set_peers(peers);
            if unloads {
                host.set_loaded_replicas_max(0);
            }
            if !initial_voters.is_empty() {
                assert!(host.bootstrap(GROUP, replica, &initial_voters).await.unwrap());
            }
            let group = host.open(GROUP, replica, group_owner).await.unwrap();
            (host, group, directory)
        });

        let (host, group, directory) = startup.await;
        let node = SimNode {
            env: node_env,
            disk,
            tasks,
            host: Some(host),
            group: Some(group),
            directory: Some(directory),
            replica,
            owner,
        };
        self.nodes.insert(id, node);
    }

    pub(super) fn node(&self, id: u32) -> &SimNode {
        &self.nodes[&id]
    }

    pub(super) fn live_nodes(&self) -> impl Iterator<Item = (u32, &SimNode)> {
        self.nodes.iter().filter(|(_, node)| node.group.is_some()).map(|(id, node)| (*id, node))
    }

    /// Sleeps for `ms` milliseconds of virtual time.
    pub(super) async fn sleep_ms(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Waits until the leader of the highest term has applied an entry of that term, and returns its node's number.
    pub(super) async fn wait_for_leader(&self) -> u32 {
        for _ in 0..3_000 {
            let term = self.live_nodes().map(|(_, node)| node.owner.role().term).max();
            let ready =
                self.live_nodes().find(|(_, node)| node.owner.role().ready && Some(node.owner.role().term) == term);
            if let Some((id, _)) = ready {
                return id;
            }
            self.sleep_ms(5).await;
        }
        panic!(
            "no leader within 15 s: {:?}",
            self.live_nodes().map(|(id, node)| (id, node.owner.role())).collect::<Vec<_>>()
        );
    }

    pub(super) fn leaders(&self) -> Vec<u32> {
        self.live_nodes().filter(|(_, node)| node.owner.role().leading).map(|(id, _)| id).collect()
    }

    pub(super) fn propose(&self, id: u32, numbers: Range<u64>) {
        let node = self.node(id);
        let term = node.owner.role().term;
        for number in numbers {
            node.group().propose(number, term, payload(number));
        }
    }

    /// Waits until each live replica has applied `count` commands.
    pub(super) async fn wait_all_applied(&self, count: u64) {
        for _ in 0..6_000 {
            if self.live_nodes().all(|(_, node)| node.owner.applied_count() >= count) {
                return;
            }
            self.sleep_ms(5).await;
        }
        let counts: Vec<_> =
            self.live_nodes().map(|(id, node)| (id, node.owner.applied_count(), node.owner.role())).collect();
        panic!("timed out after 30 s waiting for {count} applied commands: {counts:?}");
    }

    /// Waits until the replica on node `id` has applied `count` commands.
    pub(super) async fn wait_applied(&self, id: u32, count: u64) {
        for _ in 0..1_000 {
            if self.node(id).owner.applied_count() >= count {
                return;
            }
            self.sleep_ms(5).await;
        }
        panic!("timed out after 5 s: node {id} applied {} of {count} commands", self.node(id).owner.applied_count());
    }

    /// Asserts that all live replicas have applied the same commands and that none has failed.
    pub(super) fn assert_converged(&self) {
        let digests: Vec<_> =
            self.live_nodes().map(|(id, node)| (id, node.owner.applied_count(), node.owner.digest())).collect();
        assert!(digests.windows(2).all(|pair| pair[0].1 == pair[1].1 && pair[0].2 == pair[1].2), "{digests:?}");
        for (id, node) in self.live_nodes() {
            assert_eq!(node.owner.failure(), None, "node {id}");
        }
    }

    /// Crashes a node: cuts its network, stops its disk and drops its tasks.
    pub(super) fn crash(&mut self, id: u32) {
        self.hub.cut(NodeId(id));
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk.crash();
        node.tasks.crash();
        node.host = None;
        node.group = None;
        node.directory = None;
    }

    /// Restarts a crashed node with the synced contents of its disk.
    pub(super) async fn restart(&mut self, id: u32) {
        let tasks = TaskSet::default();
        let env = self.new_env(&tasks);
        let node = self.nodes.remove(&id).unwrap();
        let disk = node.disk.restart_losing_unsynced(env.clone());
        self.start_node(id, node.replica, (disk, tasks, env), BTreeMap::new()).await;
    }

    /// Restarts a crashed node from an older copy of its disk.
    pub(super) async fn restart_from(&mut self, id: u32, copy: &DiskSnapshot) {
        let tasks = TaskSet::default();
        let env = self.new_env(&tasks);
        let node = self.nodes.remove(&id).unwrap();
        let disk = node.disk.restart_from(copy, env.clone());
        self.start_node(id, node.replica, (disk, tasks, env), BTreeMap::new()).await;
    }

    pub(super) async fn restart_all(&mut self) {
        let node_ids: Vec<u32> = self.nodes.keys().copied().collect();
        node_ids.iter().for_each(|id| self.crash(*id));
        self.sleep_ms(10).await;
        for id in node_ids {
            self.restart(id).await;
        }
    }
}

pub(super) fn payload(number: u64) -> Payload {
    let mut bytes = BytesMut::with_capacity(64);
    bytes.put_u64(number);
    bytes.resize(64, b'x');
    bytes.freeze().into()
}

/// A state machine that counts and digests commands. It handles events at once, except between `pause_apply` and
/// `resume_apply`.
#[derive(Default)]
pub(super) struct TestOwner(Mutex<OwnerState>, AtomicBool);

#[derive(Default)]
struct OwnerState {
    last_index: Option<u64>,
    applied_count: u64,
    digest: u64,
    /// Numbers of the commands applied since the node last started.
    applied: Vec<u64>,
    outcomes: Vec<(u64, Outcome)>,
    role: Role,
    flushed: Option<u64>,
    restore_count: u32,
    failure: Option<String>,
    /// The `Committed` and `Checkpoint` events queued since `pause_apply`; `None` while events are handled at once.
    held_events: Option<Vec<Event>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Appended,
    Rejected(Refusal),
}

impl TestOwner {
    fn state(&self) -> MutexGuard<'_, OwnerState> {
        self.0.lock()
    }

    pub(super) fn role(&self) -> Role {
        self.state().role.clone()
    }

    pub(super) fn applied_count(&self) -> u64 {
        self.state().applied_count
    }

    pub(super) fn digest(&self) -> u64 {
        self.state().digest
    }

    pub(super) fn restore_count(&self) -> u32 {
        self.state().restore_count
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    pub(super) fn applied_proposals(&self) -> Vec<u64> {
        self.state().applied.clone()
    }

    pub(super) fn outcomes(&self) -> Vec<(u64, Outcome)> {
        self.state().outcomes.clone()
    }

    /// Stops applying entries: their events are queued until `resume_apply`.
    pub(super) fn pause_apply(&self) {
        self.state().held_events = Some(Vec::new());
    }

    /// Applies the held events and stops holding new ones.
    pub(super) fn resume_apply(&self) {
        let held = self.state().held_events.take();
        held.into_iter().flatten().for_each(|event| self.event(event));
    }

    /// Makes the state machine panic on the next committed entries.
    pub(super) fn inject_panic(&self) {
        self.1.store(true, Relaxed);
    }

    pub(super) fn rejection_count(&self) -> usize {
        self.state().outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Rejected(_))).count()
    }
}

impl Owner for TestOwner {
    fn event(&self, event: Event) {
        assert!(!matches!(event, Event::Committed { .. }) || !self.1.swap(false, Relaxed), "injected panic");

        let mut state = self.state();
        if let (Event::Committed { .. } | Event::Checkpoint { .. }, Some(held)) = (&event, &mut state.held_events) {
            return held.push(event);
        }

        match event {
            Event::Committed { entries, checkpoint_after, done } => {
                let mut stamps = Vec::new();
                for entry in entries {
                    assert!(
                        state.last_index.is_none_or(|last| entry.index == last + 1),
                        "entry {} does not follow {:?}",
                        entry.index,
                        state.last_index
                    );
                    state.last_index = Some(entry.index);

                    let offset = state.applied_count;
                    if !entry.payload.is_empty() {
                        let number = entry.payload.slice(0..8).unwrap().get_u64();
                        state.applied_count += 1;
                        state.digest = (state.digest.rotate_left(7) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                        state.applied.push(number);
                    }

                    let offset_end = state.applied_count;
                    let note = Bytes::new();
                    stamps.push(Stamp { index: entry.index, offset, offset_end, max_timestamp: -1, note });
                }

                let machine = checkpoint_after.then(|| state.checkpoint());
                let _ = done.send(AppliedAnswer { stamps, machine });
            }
            Event::Checkpoint { reply } => {
                let _ = reply.send(state.checkpoint());
            }
            Event::Restore { mut machine, offset, last: LogId { index, .. }, done } => {
                state.last_index = Some(index);
                state.applied_count = machine.get_u64();
                state.digest = machine.get_u64();
                assert_eq!(state.applied_count, offset);
                state.restore_count += 1;
                let _ = done.send(Ok(()));
            }
            Event::HandedOver { proposal, .. } => state.outcomes.push((proposal, Outcome::Appended)),
            Event::Refused { proposal, why: reason } => state.outcomes.push((proposal, Outcome::Rejected(reason))),
            Event::Flushed { index } => {
                state.flushed = Some(index);
            }
            Event::Role(role) => state.role = role,
            Event::Failed { why: reason } => state.failure = Some(reason),
        }
    }
}

impl OwnerState {
    fn checkpoint(&self) -> MachineState {
        let mut bytes = BytesMut::new();
        bytes.put_u64(self.applied_count);
        bytes.put_u64(self.digest);
        MachineState { machine: bytes.freeze(), offset: self.applied_count }
    }
}
