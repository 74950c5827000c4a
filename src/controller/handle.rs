//! A node's handle to the controller: a metadata snapshot to read, and commands that are routed to the leader.
//!
//! The *feature level* is a number that says which commands and settings the cluster may use. Each release knows them
//! up to some level, and the cluster's level is raised only when the releases of all nodes know the new one.

use super::{
    actor::{ControllerLogic, Request},
    answer::{Answer, ExecuteError, Executed},
    machine::{Command, Metadata, RaiseLevel, TakeProducerBlock},
    replica_health::ReplicaHealth,
};
use crate::{
    api::{Code, Refused},
    clock, limits,
    replica::{self, ActorAddress, Leader, Leaders, ReplicaHandle, ReplicaIdentity},
    runtime::{Env, PeerClient, ReplySlot, Service},
    types::{NodeId, ProducerId, TopicId, TopicPartition, decode, encode},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use highwater_raft::{GroupId, machine::Command as RawCommand};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{Mutex, watch};

/// The Raft group of the controller.
pub const GROUP: GroupId = GroupId(limits::CONTROLLER_GROUP);

/// Delay between attempts to find the leader.
const RETRY: Duration = Duration::from_millis(50);
/// Timeout of one request to the leader, after which the leader is looked up again.
const ATTEMPT: Duration = Duration::from_secs(2);

/// A node's view of the controller. Clones share the same state, and may be used from any thread.
#[derive(Clone)]
pub struct Controller(Arc<Shared>);

pub(super) struct Shared {
    pub(super) node: NodeId,
    metadata: ArcSwap<Metadata>,
    version: watch::Sender<u64>,
    feature_level: AtomicU32,
    address: ActorAddress<Request>,
    leaders: Leaders,
    pub(super) replica_health: ReplicaHealth,
    peer_client: Arc<dyn PeerClient>,
    producers: Mutex<(i64, u64)>,
}

impl Shared {
    /// Records the cluster's committed feature level; a level lower than the known one is ignored.
    pub(super) fn publish_level(&self, level: u32) {
        self.feature_level.fetch_max(level, Relaxed);
    }

    pub(super) fn publish(&self, metadata: Arc<Metadata>) {
        let version = metadata.version;
        if self.metadata.load().version < version {
            self.metadata.store(metadata);
            self.version.send_replace(version);
        }
    }
}

impl Controller {
    /// Creates the controller handle of `node`. The node's replica is started later, by `Controller::start_replica`.
    pub fn new(node: NodeId, leaders: Leaders, peer_client: Arc<dyn PeerClient>) -> Self {
        Self(Arc::new(Shared {
            node,
            metadata: ArcSwap::default(),
            version: watch::Sender::new(0),
            feature_level: AtomicU32::new(0),
            address: ActorAddress::default(),
            leaders,
            replica_health: ReplicaHealth::default(),
            peer_client,
            producers: Mutex::new((0, 0)),
        }))
    }

    /// Starts this node's replica of the controller group on the current arbiter (actor thread).
    pub(crate) fn host(&self, env: &Env, identity: ReplicaIdentity) -> ReplicaHandle {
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

    /// Returns the cluster's feature level, as far as this node knows.
    pub fn feature_level(&self) -> u32 {
        self.0.feature_level.load(Relaxed)
    }

    /// Raises the cluster's feature level to `level` if it is lower. A raise is rejected unless all nodes have reported
    /// that they know `level`; if no raise is needed, their reports do not matter.
    pub async fn require_level(&self, level: u32, deadline: Duration) -> Result<(), Refused> {
        if self.feature_level() >= level {
            return Ok(());
        }

        // The check cannot be left to the leader: a leader that runs Highwater's first release proposes any command
        // unchecked.
        let is_older = |node: &NodeId| *node != self.0.node && self.0.replica_health.level_of(*node) < Some(level);
        if let Some(node) = self.metadata().nodes.keys().copied().find(is_older) {
            let said = format!(
                "node {node} runs an older release or has not reported its version yet: \
                 upgrade all nodes to this release"
            );
            let code = self.0.replica_health.level_of(node).map_or(Code::NotReady, |_| Code::Unsupported);
            return Err(Refused::new(code, said));
        }
        if self.metadata().nodes.is_empty() {
            return Err(Refused::new(Code::NotReady, "this node has no cluster metadata yet; retry shortly"));
        }

        self.execute(Command::RaiseLevel(RaiseLevel { level }), deadline).await.map_err(|error| error.refused())?;
        self.0.publish_level(level);
        Ok(())
    }

    /// Subscribes to changes of the version of [`Controller::metadata`].
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.version.subscribe()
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
        let Leader { node, epoch } = self.0.leaders.of(self.metadata().group_of(partition)?)?;
        node.map(|node| (node, epoch))
    }

    /// Returns the controller group's leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.leaders.of(GROUP)?.node
    }

    /// Runs a command at the leader and waits until this node's snapshot reflects it. Retries across elections:
    /// every command is safe to repeat.
    pub async fn execute(&self, command: Command, deadline: Duration) -> Result<Answer, ExecuteError> {
        let until = clock::now() + deadline;
        let raw = command.encode();
        loop {
            let left = until.saturating_duration_since(clock::now()).min(ATTEMPT);
            let attempt = match self.leader() {
                Some(leader) if leader == self.0.node => self.execute_here(raw.clone(), left).await,
                Some(leader) => self.forward(leader, &raw, left).await,
                None => Err(ExecuteError::NotLeader { leader: None }),
            };

            match attempt {
                Ok(Executed { answer, version }) => {
                    let mut seen = self.changed();
                    // If this node's metadata lags past the deadline, the result is still valid: the command's effect
                    // is just not visible here yet.
                    let _ = tokio::time::timeout_at(until, seen.wait_for(|seen| *seen >= version)).await;
                    return Ok(answer);
                }
                Err(ExecuteError::Refused(refused)) => return Err(ExecuteError::Refused(refused)),
                Err(ExecuteError::NotLeader { .. } | ExecuteError::NoQuorum | ExecuteError::TimedOut) => {}
            }

            if clock::now() + RETRY >= until {
                return Err(ExecuteError::TimedOut);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Runs a command if this node leads; also serves commands that other nodes forward.
    pub async fn execute_here(&self, command: RawCommand, deadline: Duration) -> Result<Executed, ExecuteError> {
        let (slot, answer) = ReplySlot::channel();
        self.0.address.send(Request::Execute(command, slot));
        tokio::time::timeout(deadline, answer).await.unwrap_or(Err(ExecuteError::TimedOut))
    }

    async fn forward(
        &self,
        leader: NodeId,
        command: &RawCommand,
        deadline: Duration,
    ) -> Result<Executed, ExecuteError> {
        let mut request = Vec::with_capacity(1 + command.body.len());
        request.push(command.kind);
        request.extend_from_slice(&command.body);
        let answer = self.0.peer_client.ask(leader, Service::Execute, request.into(), deadline).await;
        let bytes = answer.map_err(|_| ExecuteError::NotLeader { leader: None })?;
        decode(&bytes).unwrap_or(Err(ExecuteError::TimedOut))
    }

    /// Serves [`Service::Execute`], a command that node `from` has forwarded. A node may register, or allocate producer
    /// ids, only for itself.
    pub async fn serve(&self, from: NodeId, mut request: Bytes) -> Bytes {
        let speaks_for = |kind| match Command::decode(&RawCommand { kind, body: request.slice(1..) })?.ok()? {
            Command::RegisterNode(register) => Some(register.node),
            Command::TakeProducerBlock(take) => Some(take.node),
            _ => None,
        };
        let stranger = request.first().and_then(|kind| speaks_for(*kind)).filter(|node| *node != from);

        let result = match (stranger, request.is_empty()) {
            (Some(node), _) => {
                let said =
                    format!("node {from} cannot act on behalf of node {node}; send the command from node {node}");
                Err(ExecuteError::Refused(Refused::new(Code::Denied, said)))
            }
            (None, true) => Err(ExecuteError::NotLeader { leader: None }),
            (None, false) => {
                let kind = request.split_to(1)[0];
                self.execute_here(RawCommand { kind, body: request }, ATTEMPT).await
            }
        };

        encode(&result)
    }

    /// Allocates a producer id that was never issued before.
    pub async fn take_producer(&self, deadline: Duration) -> Result<ProducerId, ExecuteError> {
        // The lock is held across the request, so that concurrent callers share the new block.
        let mut block =
            tokio::time::timeout(deadline, self.0.producers.lock()).await.map_err(|_| ExecuteError::TimedOut)?;
        if block.1 == 0 {
            let command = Command::TakeProducerBlock(TakeProducerBlock { node: self.0.node });
            match self.execute(command, deadline).await? {
                Answer::ProducerBlock { first, count } if is_block(first, count) => *block = (first.0, count),
                _ => return Err(ExecuteError::TimedOut),
            }
        }

        let id = ProducerId(block.0);
        *block = (block.0 + 1, block.1 - 1);
        Ok(id)
    }

    /// Waits until this node knows a leader of every partition of a topic. Returns `false` if `timeout` elapses first.
    pub async fn led(&self, topic: TopicId, deadline: Duration) -> bool {
        let mut changed = self.0.leaders.changed();
        let all_led = async {
            loop {
                changed.mark_unchanged();
                let metadata = self.metadata();
                let led = |group: &GroupId| self.0.leaders.of(*group).is_some_and(|leader| leader.node.is_some());
                if metadata.topic(topic).is_some_and(|topic| topic.partitions.iter().all(led))
                    || changed.changed().await.is_err()
                {
                    return;
                }
            }
        };
        tokio::time::timeout(deadline, all_led).await.is_ok()
    }
}

/// Checks that a block of producer ids, which may come from another node, is a valid range.
fn is_block(first: ProducerId, count: u64) -> bool {
    first.0 >= 0 && count > 0 && first.0.checked_add_unsigned(count).is_some()
}
