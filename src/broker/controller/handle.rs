//! A node's handle to the controller: a metadata snapshot to read, and commands that are routed to the leader.
//!
//! The *feature level* is a number that says which commands and settings the cluster may use. Each release knows them
//! up to some level, and the cluster's level is raised only when the releases of all nodes know the new one.

use super::{
    actor::{ControllerLogic, Request},
    machine::{
        ALTER_TOPIC, AllocateProducerIds, CREATE_TOPIC, Command, ControllerMachine, Deletion, GracePeriod, Metadata,
        PurgeCause, RaiseFeatureLevel, Reply, SetNodeRack, VotersChanged,
    },
    replica_health::ReplicaHealth,
    response::{CommandOutput, ExecuteError, ExecuteResponse},
};
use crate::{
    peer::{clock_monitor::ClockMonitor, clocks::read_peer_clocks},
    replica::{self, ActorAddress, Leader, Leaders, ReplicaHandle, ReplicaIdentity},
    runtime::{Background, Delays, Env, PeerClient, ReplySlot, Service},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use highwater_protocol::{
    api::{Code, Refused},
    clock, limits,
    types::{NodeId, ProducerId, TopicId, TopicName, TopicPartition, decode, encode},
};
use highwater_raft::{GroupId, machine::Command as RawCommand};
use highwater_util::{Backoff, retry};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{Mutex, watch};

/// The Raft group of the controller.
pub const CONTROLLER_GROUP: GroupId = GroupId(limits::CONTROLLER_GROUP);

/// Timeout for a controller command, including the wait for its effects. It is shorter than the clients' request
/// timeout, so that they do not give up on a command that succeeds.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay between attempts to find the leader.
const RETRY_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(50));
/// Timeout of one request to the leader, after which the leader is looked up again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the report of a node that has just joined.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's view of the controller. Clones share the same state, and may be used from any thread.
#[derive(Clone)]
pub struct Controller(Arc<ControllerView>);

pub(super) struct ControllerView {
    pub(super) node: NodeId,
    metadata: ArcSwap<Metadata>,
    version: watch::Sender<u64>,
    security_version: watch::Sender<u64>,
    /// The leader's metadata version in its first response since this node's start; `u64::MAX` until then.
    first_leader_version: AtomicU64,
    /// Whether this node saw security state before its start.
    expects_security: AtomicBool,
    /// Whether this node has been unable to confirm its security state for too long.
    has_stale_security: AtomicBool,
    /// The topics that are too far over a quota to take dead letters.
    overfull_topics: ArcSwap<BTreeSet<TopicId>>,
    feature_level: AtomicU32,
    feature_level_raised: watch::Sender<()>,
    baseline_level: AtomicU32,
    address: ActorAddress<Request>,
    leaders: Leaders,
    pub(super) replica_health: ReplicaHealth,
    pub(super) peer_client: Arc<dyn PeerClient>,
    delays: Delays,
    background: Background,
    clock_monitor: parking_lot::Mutex<ClockMonitor>,
    producer_id_block: Mutex<(i64, u64)>,
}

impl ControllerView {
    /// Records the cluster's committed feature level; a level lower than the known one is ignored.
    pub(super) fn publish_feature_level(&self, level: u32) {
        if self.feature_level.fetch_max(level, Relaxed) < level {
            self.feature_level_raised.send_replace(());
        }
    }

    /// Rejects a raise that ends a rollback while a node is down: it may return with an older release than it reported.
    pub(super) fn check_no_node_is_down(&self, level: u32) -> Result<(), Refused> {
        // Every release to which a cluster can return has the Kafka commands.
        if level <= self.baseline_level.load(Relaxed).max(limits::KAFKA_COMMANDS_SINCE) {
            return Ok(());
        }

        let live = self.peer_client.live_peers();
        let down = self.metadata.load().nodes.keys().copied().find(|node| *node != self.node && !live.contains(node));
        let Some(node) = down else { return Ok(()) };
        let message = format!("cannot raise the feature level while node {node} is unreachable; start or remove it");
        Err(Refused::new(Code::NotReady, message))
    }

    pub(super) fn publish_metadata(&self, metadata: Arc<Metadata>) {
        let version = metadata.version;
        if self.metadata.load().version < version {
            let security = metadata.security.version();
            self.metadata.store(metadata);
            self.version.send_replace(version);
            self.security_version.send_if_modified(|known| std::mem::replace(known, security) != security);
        }
    }
}

impl Controller {
    /// Creates the controller handle of `node`. The node's replica is started later, by `Controller::start_replica`.
    pub fn new(node: NodeId, leaders: Leaders, peer_client: Arc<dyn PeerClient>) -> Self {
        Self(Arc::new(ControllerView {
            node,
            metadata: ArcSwap::default(),
            version: watch::Sender::new(0),
            security_version: watch::Sender::new(0),
            first_leader_version: AtomicU64::new(u64::MAX),
            expects_security: AtomicBool::new(false),
            has_stale_security: AtomicBool::new(false),
            overfull_topics: Default::default(),
            feature_level: AtomicU32::new(0),
            feature_level_raised: watch::Sender::new(()),
            baseline_level: AtomicU32::new(limits::FEATURE_LEVEL),
            address: ActorAddress::default(),
            leaders,
            replica_health: ReplicaHealth::default(),
            delays: peer_client.delays(),
            background: Background::default(),
            clock_monitor: parking_lot::Mutex::default(),
            peer_client,
            producer_id_block: Mutex::new((0, 0)),
        }))
    }

    /// Starts this node's replica of the controller group on the current arbiter (actor thread).
    pub fn start_replica(&self, env: &Env, identity: ReplicaIdentity) -> ReplicaHandle {
        replica::start(env, self.0.address.clone(), ControllerLogic::new(self.0.clone()), identity)
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the metadata that this node has applied. Never waits.
    pub fn metadata(&self) -> Arc<Metadata> {
        self.0.metadata.load_full()
    }

    /// Reads the metadata that this node has applied, without writing to memory that other threads use.
    pub fn with_metadata<T>(&self, read: impl FnOnce(&Metadata) -> T) -> T {
        read(&self.0.metadata.load())
    }

    /// Whether `metadata` reflects every command that was committed before this node started. The node learns that from
    /// the response to its registration.
    pub fn has_caught_up(&self, metadata: &Metadata) -> bool {
        metadata.version >= self.0.first_leader_version.load(Relaxed)
    }

    /// Records that the cluster has security state, although this node's metadata may be too old to show it.
    pub fn expect_security(&self) {
        self.0.expects_security.store(true, Relaxed);
    }

    /// Whether this node has ever seen security state, before or after its start.
    pub fn has_seen_security(&self, metadata: &Metadata) -> bool {
        !metadata.security.is_unused() || self.0.expects_security.load(Relaxed)
    }

    pub(crate) fn is_overfull(&self, topic: TopicId) -> bool {
        self.0.overfull_topics.load().contains(&topic)
    }

    pub(crate) fn set_overfull_topics(&self, topics: BTreeSet<TopicId>) {
        self.0.overfull_topics.store(Arc::new(topics));
    }

    /// Whether this node has been unable to confirm its security state for too long.
    pub fn has_stale_security(&self) -> bool {
        self.0.has_stale_security.load(Relaxed)
    }

    /// Records whether that is so, and returns whether it has changed. Requests that wait check their rights again.
    pub(crate) fn set_stale_security(&self, is_stale: bool) -> bool {
        self.0.security_version.send_if_modified(|_| self.0.has_stale_security.swap(is_stale, Relaxed) != is_stale)
    }

    /// Subscribes to changes of the security state in [`Controller::metadata`].
    pub fn watch_security_version(&self) -> watch::Receiver<u64> {
        self.0.security_version.subscribe()
    }

    /// Returns the cluster's feature level, as far as this node knows.
    pub fn feature_level(&self) -> u32 {
        self.0.feature_level.load(Relaxed)
    }

    /// Subscribes to changes of [`Controller::feature_level`].
    pub fn watch_feature_level(&self) -> watch::Receiver<()> {
        self.0.feature_level_raised.subscribe()
    }

    /// Returns the feature level to which the cluster may rise by itself, because that prevents no rollback.
    pub fn baseline_level(&self) -> u32 {
        self.0.baseline_level.load(Relaxed)
    }

    /// Sets [`Controller::baseline_level`].
    pub fn set_baseline_level(&self, level: u32) {
        self.0.baseline_level.store(level, Relaxed);
    }

    /// Lowers [`Controller::baseline_level`] to `level` if it is higher.
    pub fn lower_baseline_level(&self, level: u32) {
        self.0.baseline_level.fetch_min(level, Relaxed);
    }

    /// Returns the highest feature level whose use prevents no rollback that is still possible.
    pub fn finalized_level(&self) -> u32 {
        self.feature_level().max(self.baseline_level())
    }

    /// Whether the features of `level` are available without finalizing an upgrade. This is the check for background
    /// work, and for requests that the previous release serves too.
    pub async fn has_feature_level(&self, level: u32, timeout: Duration) -> bool {
        level <= self.finalized_level() && self.ensure_feature_level(level, timeout).await.is_ok()
    }

    /// Raises the cluster's feature level to `level` if it is lower. A raise is rejected unless all nodes have reported
    /// that they know `level`; if no raise is needed, their reports do not matter.
    ///
    /// A raise prevents a rollback, so call this only for a request that cannot be served without `level`.
    pub async fn ensure_feature_level(&self, level: u32, timeout: Duration) -> Result<(), Refused> {
        if self.feature_level() >= level {
            return Ok(());
        }

        self.0.check_no_node_is_down(level)?;

        // The check cannot be left to the leader: a leader that runs Highwater's first release proposes any command
        // unchecked.
        let is_older =
            |node: &NodeId| *node != self.0.node && self.0.replica_health.feature_level_of(*node) < Some(level);
        if let Some(node) = self.metadata().nodes.keys().copied().find(is_older) {
            let message = format!(
                "node {node} runs an older release or has not reported its version yet: \
                 upgrade all nodes to this release"
            );
            let code = self.0.replica_health.feature_level_of(node).map_or(Code::NotReady, |_| Code::Unsupported);
            return Err(Refused::new(code, message));
        }
        if self.metadata().nodes.is_empty() {
            return Err(Refused::new(Code::NotReady, "this node has no cluster metadata yet; retry shortly"));
        }

        self.execute(Command::RaiseFeatureLevel(RaiseFeatureLevel { level }), timeout)
            .await
            .map_err(|error| error.to_api_error())?;
        self.0.publish_feature_level(level);
        Ok(())
    }

    /// Subscribes to changes of the version of [`Controller::metadata`].
    pub fn watch_metadata_version(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
    }

    /// Returns the measured delays of the cluster. They extend each timeout that this handle is given.
    pub fn delays(&self) -> &Delays {
        &self.0.delays
    }

    /// Returns the time by which records may expire, in milliseconds since 1970; `None` if this node's clock is not
    /// trusted. Each call reads the clocks of the other nodes.
    pub async fn trusted_time(&self, env: &Env) -> Option<u64> {
        let nodes = self.metadata().nodes.len();
        let peer_clocks = read_peer_clocks(&*self.0.peer_client, env, nodes).await;
        self.0.clock_monitor.lock().trusted_time(clock::now(), env.now_ms(), &peer_clocks)
    }

    /// Returns this node's background work.
    pub fn background(&self) -> &Background {
        &self.0.background
    }

    /// Returns the known leader of each Raft group.
    pub fn leaders(&self) -> &Leaders {
        &self.0.leaders
    }

    /// Returns the replica health that nodes have reported.
    pub fn replica_health(&self) -> &ReplicaHealth {
        &self.0.replica_health
    }

    /// Returns a partition's leader and its epoch, as far as this node knows.
    pub fn leader_of(&self, partition: TopicPartition) -> Option<(NodeId, u64)> {
        let Leader { node, epoch } = self.0.leaders.get(self.metadata().group_of(partition)?)?;
        node.map(|node| (node, epoch))
    }

    /// Returns the controller group's leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.leaders.get(CONTROLLER_GROUP)?.node
    }

    /// Runs a command at the leader and waits until this node's snapshot reflects it. Retries across elections:
    /// every command is safe to repeat.
    pub async fn execute(&self, command: Command, timeout: Duration) -> Result<CommandOutput, ExecuteError> {
        self.execute_and_wait(command, timeout).await.map(|response| response.output)
    }

    /// Ends the grace period of deleted topics, and logs that.
    pub async fn purge(&self, deletions: &[&Deletion], cause: PurgeCause) -> Result<(), ExecuteError> {
        if deletions.is_empty() {
            return Ok(());
        }
        let ids = deletions.iter().map(|deletion| deletion.topic.id).collect();
        self.execute(Command::GracePeriod(GracePeriod::Purge(ids, cause)), COMMAND_TIMEOUT).await?;

        for Deletion { name, topic, .. } in deletions {
            match cause.is_early() {
                true => tracing::warn!(topic = %name, id = %topic.id, %cause, "purged deleted topic early"),
                false => tracing::info!(topic = %name, id = %topic.id, %cause, "purged deleted topic"),
            }
        }
        Ok(())
    }

    /// Waits until this node's snapshot reflects every command that was committed before the call.
    pub async fn sync(&self, timeout: Duration) -> Result<(), ExecuteError> {
        // A report without voters changes nothing, and leaders of all releases accept it.
        let no_change = VotersChanged { group: CONTROLLER_GROUP, voters: Default::default() };
        let response = self.execute_and_wait(Command::VotersChanged(no_change), timeout).await?;
        if self.metadata().version >= response.version { Ok(()) } else { Err(ExecuteError::TimedOut) }
    }

    async fn execute_and_wait(&self, command: Command, timeout: Duration) -> Result<ExecuteResponse, ExecuteError> {
        let started = clock::now();
        let raw = command.encode();
        let attempt = || async {
            match self.leader() {
                Some(leader) if leader == self.0.node => self.execute_local(raw.clone(), ATTEMPT_TIMEOUT).await,
                Some(leader) => self.forward(leader, &raw).await,
                None => Err(ExecuteError::NotLeader { leader: None }),
            }
        };
        let attempts = retry(RETRY_BACKOFF, |error| !matches!(error, ExecuteError::Rejected(_)), attempt);
        let response =
            self.delays().timeout(timeout, Box::pin(attempts)).await.map_err(|_| ExecuteError::TimedOut)??;
        self.0.first_leader_version.fetch_min(response.version, Relaxed);

        // If this node's metadata lags past the deadline, the result is still valid: the command's effect is just not
        // visible here yet.
        let mut versions = self.watch_metadata_version();
        let applied = async { versions.wait_for(|version| *version >= response.version).await.is_ok() };
        let _ = self.delays().timeout(timeout.saturating_sub(started.elapsed()), applied).await;
        Ok(response)
    }

    /// Returns the outcome that a command which creates or alters the topic `name` would have, judged by this node's
    /// metadata. Changes nothing.
    pub fn dry_run(&self, name: &TopicName, command: &Command) -> Result<CommandOutput, ExecuteError> {
        let capacity_of = |node| self.0.replica_health.replica_capacity_of(node);
        let reply = ControllerMachine::dry_run(self.metadata(), name, command, capacity_of);
        CommandOutput::from_reply(reply.unwrap_or_else(Reply::Rejected))
    }

    /// Runs a command if this node leads; also serves commands that other nodes forward.
    pub async fn execute_local(&self, command: RawCommand, timeout: Duration) -> Result<ExecuteResponse, ExecuteError> {
        if [CREATE_TOPIC, ALTER_TOPIC].contains(&command.kind) {
            self.propose_racks().await;
        }
        let (slot, response) = ReplySlot::channel();
        self.0.address.send((command, slot));
        self.delays().timeout(timeout, response).await.unwrap_or(Err(ExecuteError::TimedOut))
    }

    /// Returns the commands that copy the racks that nodes have reported into the metadata. A registration cannot carry
    /// the rack, because nodes of older releases apply it too.
    pub fn unrecorded_racks(&self) -> Vec<Command> {
        let reports = self.replica_health();
        let mut commands = Vec::new();
        for (node, known) in &self.metadata().nodes {
            let rack = reports.rack_of(*node);
            if rack != known.rack && reports.have_all_reported(self.0.node, [*node].into_iter()) {
                commands.push(Command::SetNodeRack(SetNodeRack { node: *node, rack }));
            }
        }
        commands
    }

    /// Proposes the racks of nodes that have just joined, so that the next command places its replicas by them.
    async fn propose_racks(&self) {
        // Below their feature level, the commands would raise it.
        if self.finalized_level() < limits::REASSIGNMENTS_SINCE || self.replica_health().rack_of(self.0.node).is_none()
        {
            return;
        }

        let deadline = clock::now() + FIRST_REPORT_TIMEOUT;
        let have_reported = || {
            let metadata = self.metadata();
            let joined = metadata.nodes.iter().filter(|(_, node)| node.directory.is_some() && node.rack.is_none());
            self.replica_health().have_all_reported(self.0.node, joined.map(|(id, _)| *id))
        };
        while !have_reported() && clock::now() < deadline {
            tokio::time::sleep(FIRST_REPORT_TIMEOUT / 20).await;
        }
        for command in self.unrecorded_racks() {
            self.0.address.send((command.encode(), ReplySlot::ignored()));
        }
    }

    async fn forward(&self, leader: NodeId, command: &RawCommand) -> Result<ExecuteResponse, ExecuteError> {
        let request = [&[command.kind], &command.body[..]].concat();
        let response = self.0.peer_client.send_request(leader, Service::Execute, request.into(), ATTEMPT_TIMEOUT).await;
        let bytes = response.map_err(|_| ExecuteError::NotLeader { leader: None })?;
        decode(&bytes).unwrap_or(Err(ExecuteError::TimedOut))
    }

    /// Serves [`Service::Execute`], a command that node `from` has forwarded. A node may register, or allocate producer
    /// ids, only for itself.
    pub async fn serve_forwarded(&self, from: NodeId, request: Bytes) -> Bytes {
        let command = request.first().map(|&kind| RawCommand { kind, body: request.slice(1..) });
        let node = match command.as_ref().and_then(Command::decode) {
            Some(Ok(Command::RegisterNode(register))) => register.node,
            Some(Ok(Command::AllocateProducerIds(allocate))) => allocate.node,
            _ => from,
        };

        let result = match command {
            _ if node != from => {
                let message =
                    format!("node {from} cannot act on behalf of node {node}; send the command from node {node}");
                Err(ExecuteError::Rejected(Refused::new(Code::Denied, message)))
            }
            Some(command) => self.execute_local(command, ATTEMPT_TIMEOUT).await,
            None => Err(ExecuteError::NotLeader { leader: None }),
        };

        encode(&result)
    }

    /// Allocates a producer id that was never issued before.
    pub async fn allocate_producer_id(&self, timeout: Duration) -> Result<ProducerId, ExecuteError> {
        // The lock is held across the request, so that concurrent callers share the new block.
        let mut block = self
            .delays()
            .timeout(timeout, self.0.producer_id_block.lock())
            .await
            .map_err(|_| ExecuteError::TimedOut)?;
        if block.1 == 0 {
            let command = Command::AllocateProducerIds(AllocateProducerIds { node: self.0.node });
            match self.execute(command, timeout).await? {
                CommandOutput::ProducerBlock { first, count } if is_valid_producer_id_block(first, count) => {
                    *block = (first.0, count)
                }
                _ => return Err(ExecuteError::TimedOut),
            }
        }

        let id = ProducerId(block.0);
        *block = (block.0 + 1, block.1 - 1);
        Ok(id)
    }

    /// Waits until this node knows a leader of every partition of a topic. Returns `false` if `timeout` elapses first.
    pub async fn wait_for_leaders(&self, topic: TopicId, timeout: Duration) -> bool {
        let mut changed = self.0.leaders.subscribe();
        let all_have_leaders = async {
            loop {
                changed.mark_unchanged();
                let metadata = self.metadata();
                let has_leader =
                    |group: &GroupId| self.0.leaders.get(*group).is_some_and(|leader| leader.node.is_some());
                if metadata.topic(topic).is_some_and(|topic| topic.partitions.iter().all(has_leader))
                    || changed.changed().await.is_err()
                {
                    return;
                }
            }
        };
        self.delays().timeout(timeout, all_have_leaders).await.is_ok()
    }
}

/// Checks that a block of producer ids, which may come from another node, is a valid range.
fn is_valid_producer_id_block(first: ProducerId, count: u64) -> bool {
    first.0 >= 0 && count > 0 && first.0.checked_add_unsigned(count).is_some()
}
