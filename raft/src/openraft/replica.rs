//! A replica: an openraft instance over its log, and its helper tasks, which end at the latest with [`Replica::stop`].
//!
//! The owner is the holder of the group's state machine, and receives the replica's events. The driver is the task that
//! sends heartbeats and starts elections in place of openraft's timers (ticks). A checkpoint is a snapshot of the state
//! machine.

use super::{
    apply::Applier,
    completions::CompletionSender,
    driver::{self, Command},
    network::ClientFactory,
    node::NodeNetwork,
    proposer::{self, QueuedProposal},
    runtime,
    serve::{self, InboundRequest},
    store::{LogStore, UnappliedEntries},
    types::{Raft, TypeConfig},
};
use crate::{
    BootId, GroupId, NodeId, Payload, ReplicaId, clock,
    env::{Env, supervisor},
    group::{Event, HostOptions, Member, Owner, Role, Timing},
    log, observe,
};
use ::openraft::{
    Config, ServerState, SnapshotPolicy, alias,
    errors::Fatal,
    metrics::RaftServerMetrics,
    raft::{StreamAppendError, StreamAppendResult},
};
use highwater_util::Bug;
use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::Future,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// State shared by the storage, state machine, network and tasks of one replica.
pub(crate) struct SharedReplicaState {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) log: log::Group,
    pub(super) owner: Arc<dyn Owner>,
    pub(super) options: Arc<HostOptions>,
    pub(super) net: Arc<NodeNetwork>,
    pub(super) unapplied: UnappliedEntries,
    /// Bytes that were appended to the log since the replica was opened, counted as replication counts them.
    pub(super) appended_bytes: std::sync::atomic::AtomicU64,
    /// The index from which replication last failed to read because of a damaged segment; `u64::MAX` if it never has.
    pub(super) unreadable_index: std::sync::atomic::AtomicU64,
    /// Channel for the log's flush completions.
    pub(super) completions: CompletionSender,
    pub(super) applied: watch::Sender<Option<log::LogId>>,
    leader_contact: Mutex<Option<LeaderContact>>,
    /// Per follower, the term and the highest index that it acknowledged to this replica as leader.
    follower_acks: Mutex<BTreeMap<ReplicaId, (u64, u64)>>,
}

/// The sender, term and arrival time of the last append or heartbeat from a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderContact {
    pub(super) term: u64,
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
    pub(super) boot: Option<BootId>,
    pub(super) received_at: Instant,
}

impl SharedReplicaState {
    /// Records a message from a leader as the last contact, unless one from a later term is already recorded.
    pub(super) fn record_leader_contact(&self, contact: LeaderContact) {
        let mut last = self.leader_contact.lock();
        if last.is_none_or(|last| last.term <= contact.term) {
            *last = Some(contact);
        }
    }

    pub(super) fn leader_contact(&self) -> Option<LeaderContact> {
        *self.leader_contact.lock()
    }
    /// Records a follower's response to an append that this replica sent in `term`. Returns false if the follower now
    /// lacks entries that it acknowledged before, which never happens to a healthy replica.
    pub(super) fn record_append_result(
        &self,
        follower: ReplicaId,
        term: u64,
        result: &StreamAppendResult<TypeConfig>,
    ) -> bool {
        let mut acked = self.follower_acks.lock();
        let acked_index = acked.get(&follower).filter(|(acked_term, _)| *acked_term == term).map(|(_, index)| *index);
        match result {
            Ok(Some(matching)) => {
                acked.insert(follower, (term, acked_index.unwrap_or(0).max(matching.index)));
                true
            }
            Err(StreamAppendError::Conflict(conflict)) => {
                acked_index.is_none_or(|acked_index| conflict.index > acked_index)
            }
            Ok(None) | Err(StreamAppendError::HigherVote(_)) => true,
        }
    }
}

/// A replica of a group.
pub(crate) struct Replica {
    pub(crate) shared: Arc<SharedReplicaState>,
    pub(super) raft: Raft,
    pub(crate) role: watch::Sender<Role>,
    pub(super) commands: mpsc::UnboundedSender<Command>,
    proposals: mpsc::UnboundedSender<QueuedProposal>,
    /// Time of the last proposal or membership change. The driver of an idle group waits for this value to change.
    pub(super) last_activity: watch::Sender<Instant>,
    /// The time until which this replica, a leader without a quorum, sends no heartbeats, so that its followers' leases
    /// expire.
    pub(super) heartbeats_paused_until: Mutex<Option<Instant>>,
    /// The test for entries that this replica rejects while its disk is full; without one it accepts all.
    pub(crate) holds_records: OnceLock<fn(&Payload) -> bool>,
    /// Members whose data are lost or damaged, although their node may be alive.
    pub(crate) faulty_members: Mutex<Vec<ReplicaId>>,
    stop: watch::Sender<bool>,
    /// Whether the owner was notified that this replica failed.
    failed: AtomicBool,
    pub(super) env: Env,
}

impl Replica {
    #[allow(clippy::too_many_arguments, reason = "has a single caller")]
    pub(super) async fn start(
        group: GroupId,
        replica: ReplicaId,
        log: log::Group,
        owner: Arc<dyn Owner>,
        options: Arc<HostOptions>,
        net: Arc<NodeNetwork>,
        env: Env,
        messages: mpsc::UnboundedReceiver<InboundRequest>,
        completions: CompletionSender,
    ) -> io::Result<Arc<Replica>> {
        runtime::seed_rng(&env);
        let shared = Arc::new(SharedReplicaState {
            group,
            replica,
            applied: watch::Sender::new(None),
            log,
            owner,
            options,
            net,
            unapplied: UnappliedEntries::default(),
            appended_bytes: 0.into(),
            unreadable_index: u64::MAX.into(),
            completions,
            leader_contact: Mutex::default(),
            follower_acks: Mutex::default(),
        });

        let applier = Applier::start(shared.clone()).await?;
        let end = shared.log.last().map_or(0, |last| last.index + 1);
        observe::replica_opened(group, replica, end, applier.applied_index().map_or(0, |index| index + 1));
        shared.unapplied.load(&shared.log, applier.applied_index()).await?;

        let config = openraft_config(&shared.options).validate().map_err(io::Error::other)?;
        let raft =
            Raft::new(replica, Arc::new(config), ClientFactory(shared.clone()), LogStore(shared.clone()), applier);
        let panic_report = runtime::PanicReport::default();
        let raft = runtime::with_panic_report(panic_report.clone(), raft).await.map_err(io::Error::other)?;

        let (commands, command_receiver) = mpsc::unbounded_channel();
        let (proposals, proposal_receiver) = mpsc::unbounded_channel();
        let this = Arc::new(Replica {
            shared,
            raft,
            role: watch::Sender::default(),
            commands,
            proposals,
            last_activity: watch::Sender::new(clock::now()),
            heartbeats_paused_until: Mutex::default(),
            holds_records: OnceLock::new(),
            faulty_members: Mutex::default(),
            stop: watch::Sender::new(false),
            failed: AtomicBool::new(false),
            env,
        });

        this.publish_role();
        this.spawn_critical("Raft monitor", monitor_raft(this.clone(), panic_report.subscribe()));
        this.spawn_critical("checkpoint task", serve_checkpoint_requests(this.clone()));
        this.spawn_critical("proposer", proposer::run(this.clone(), proposal_receiver));
        this.spawn_critical("Raft request server", serve::serve(this.clone(), messages));
        this.spawn_critical("election driver", driver::run(this.clone(), command_receiver));
        Ok(this)
    }

    /// Spawns a task that is critical to this replica: a panic in the task fails the replica, which the owner may then
    /// open again.
    fn spawn_critical(self: &Arc<Self>, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let this = self.clone();
        self.spawn(async move {
            if let Err(reason) = supervisor::catch_panic(name, task).await {
                this.fail(reason).await;
            }
        });
    }

    /// Shuts Raft down after a failure and reports the reason to the owner. Only the first call has an effect.
    async fn fail(&self, reason: String) {
        if self.failed.swap(true, Relaxed) {
            return;
        }

        tracing::error!(raft_group = %self.shared.log.name(), replica = %self.shared.replica, %reason, "replica failed");
        if self.role.borrow().leading {
            driver::request_election_with_retries(self);
        }

        // The owner must be notified even if openraft's core does not stop.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await;
        self.role.send_modify(|role| {
            let members = std::mem::take(&mut role.members);
            *role = Role { term: role.term, members, members_at: role.members_at, ..Role::default() }
        });
        self.shared.owner.event(Event::Failed { why: reason });
    }

    /// Runs a task on the current runtime, and drops the task when this replica is stopped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        self.env.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    pub(crate) fn propose(&self, proposed: QueuedProposal) {
        if let Err(mpsc::error::SendError(proposed)) = self.proposals.send(proposed) {
            self.reject(&proposed);
        }
    }

    /// Whether this replica leads without a quorum and has paused its heartbeats, so that the others can elect a
    /// leader.
    pub(super) fn are_heartbeats_paused(&self) -> bool {
        let until = self.heartbeats_paused_until.lock();
        until.is_some_and(|until| clock::now() < until)
    }

    /// Ends the pause in heartbeats, once the term in which this replica led without a quorum is over.
    pub(super) fn resume_heartbeats(&self) {
        *self.heartbeats_paused_until.lock() = None;
    }

    fn reject(&self, proposed: &QueuedProposal) {
        let reason = crate::group::Refusal::Fatal;
        self.shared.owner.event(Event::Refused { proposal: proposed.id, why: reason });
    }

    /// Shuts Raft down. A leader first asks the other voters to start an election.
    pub(crate) async fn stop(&self) {
        if self.role.borrow().leading {
            driver::request_election_with_retries(self);
        }
        self.stop.send_replace(true);
        let _ = self.raft.shutdown().await;
    }

    /// Recomputes this replica's `Role` (term, leader, members), and notifies the owner if it changed.
    fn publish_role(&self) {
        let role = self.current_role();
        let changed = self.role.send_if_modified(|current| {
            let changed = *current != role;
            current.clone_from(&role);
            changed
        });
        if changed {
            self.shared.owner.event(Event::Role(role));
        }
    }

    fn current_role(&self) -> Role {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        let leading = metrics.state == ServerState::Leader;
        let membership = metrics.membership_config.membership();
        let voters: Vec<ReplicaId> = membership.voter_ids().collect();
        let member = |(replica, node): (&ReplicaId, &NodeId)| {
            (*replica, Member { node: *node, voter: voters.contains(replica) })
        };

        Role {
            term,
            leader: self.current_leader(&metrics, leading),
            leading,
            ready: leading && self.shared.applied.borrow().is_some_and(|applied| applied.term == term),
            members: membership.nodes().map(member).collect(),
            members_at: metrics.membership_config.log_id().as_ref().map_or(0, |id| id.index),
        }
    }

    fn current_leader(&self, metrics: &RaftServerMetrics<TypeConfig>, leading: bool) -> Option<(ReplicaId, NodeId)> {
        let leader = metrics.current_leader?;
        if leader == self.shared.replica {
            // After a restart the saved vote may name this replica although it does not lead.
            return leading.then_some((leader, self.shared.net.node));
        }
        let member_node = metrics.membership_config.membership().get_node(&leader).copied();
        let contact_node =
            self.shared.leader_contact().filter(|contact| contact.replica == leader).map(|contact| contact.node);
        Some((leader, member_node.or(contact_node)?))
    }
}

/// Capacity, in commands, of the queue from openraft's core to the state machine. While the queue is full the core
/// waits, so a replica that applies nothing for minutes stops taking appends.
const STATE_MACHINE_QUEUE_CAPACITY: u64 = 1 << 16;
/// Capacity, in notifications, of the queue from the state machine and replication to openraft's core. If this queue
/// and that of `STATE_MACHINE_QUEUE_CAPACITY` were both full, core and state machine would deadlock. So the capacity
/// exceeds the number of responses that followers can send while the core waits: they get only entries that the core
/// appended before. Unused capacity costs nothing.
const NOTIFICATION_QUEUE_CAPACITY: u64 = 1 << 20;

/// Timeout for Raft's shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the timeouts for responses to heartbeats and to vote requests, which openraft gets as its heartbeat interval
/// and minimum election timeout. openraft drops later responses, so with shorter timeouts a leader whose followers are
/// slow, but respond within its lease, would never reach a quorum.
fn response_timeouts(timing: &Timing) -> (Duration, Duration) {
    let vote_timeout = timing.election_min.max(timing.election_max * 7 / 8);
    // openraft requires `heartbeat_min`, the period and one tick (a fifth of the period) to fit into the election
    // timeout.
    let heartbeat_timeout = vote_timeout.saturating_sub(timing.heartbeat_min) * 4 / 5;
    (timing.heartbeat.max(heartbeat_timeout), vote_timeout)
}

/// Returns openraft's settings: ticks are off, since the driver starts elections, and openraft never builds snapshots
/// on its own.
fn openraft_config(options: &HostOptions) -> Config {
    let timing = &options.timing;
    let ms = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (heartbeat_timeout, vote_timeout) = response_timeouts(timing);

    Config {
        cluster_name: "highwater".into(),
        heartbeat_interval: ms(heartbeat_timeout),
        heartbeat_min_interval: Some(ms(timing.heartbeat_min)),
        election_timeout_min: ms(vote_timeout),
        election_timeout_max: ms(timing.election_max),
        max_payload_entries: 1024,
        max_append_entries: Some(4096),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(1024),
        api_batch_capacity: 256,
        notification_channel_size: Some(NOTIFICATION_QUEUE_CAPACITY),
        state_machine_channel_size: Some(STATE_MACHINE_QUEUE_CAPACITY),
        log_stage_capacity: Some(16),
        enable_tick: false,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(Bug::LeaderRestore.is_injected()),
        // openraft's probing after a quorum loss would also hold back the read-index that wakes an idle group; the
        // driver itself pauses the heartbeats of a leader without a quorum.
        quorum_loss_probe_interval: None,
        ..Config::default()
    }
}

/// Reports role changes, and the end of Raft, to the owner.
async fn monitor_raft(replica: Arc<Replica>, mut panic_report: watch::Receiver<Option<String>>) {
    let mut metrics: alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>> = replica.raft.server_metrics();
    let mut applied = replica.shared.applied.subscribe();
    let mut term = None;

    loop {
        let changed = tokio::select! {
            biased;
            // openraft's core may outlive a task that panicked, and anything that waits for that task would hang.
            Ok(_) = panic_report.wait_for(Option::is_some) => false,
            changed = metrics.changed() => changed.is_ok(),
            // The first entry of a term makes its leader ready.
            _ = applied.wait_for(|last| last.map(|last| last.term) != term) => true,
        };
        if !changed {
            break;
        }

        drop(metrics.borrow_and_update());
        term = applied.borrow_and_update().map(|last| last.term);
        // Simulation only: on a real node, peers may learn of a new leader before this replica's owner does.
        if let Some(delay) = replica.env.injected_delay() {
            tokio::time::sleep(delay).await;
        }
        replica.publish_role();
    }

    let panic_report = panic_report.borrow().clone();
    let reason = panic_report.unwrap_or_else(|| match &replica.raft.metrics().borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => "Raft has stopped".to_owned(),
        Err(fatal) => fatal.to_string(),
    });
    replica.fail(reason).await;
}

/// Serves the log's requests for checkpoints. Each checkpoint is taken between two batches of applied entries.
async fn serve_checkpoint_requests(replica: Arc<Replica>) {
    let (sender, mut requests) = mpsc::unbounded_channel::<oneshot::Sender<log::Checkpoint>>();
    replica.shared.log.set_checkpointer(Box::new(move |reply| drop(sender.send(reply))));
    while let Some(reply) = requests.recv().await {
        // Dropping `reply` tells the log that there is no checkpoint.
        let submitted = replica.raft.external_state_machine_request(move |applier: &mut Applier| {
            Box::pin(async move {
                if let Some(checkpoint) = applier.take_checkpoint().await {
                    let _ = reply.send(checkpoint);
                }
            })
        });
        if submitted.await.is_err() {
            return;
        }
    }
}
