//! A replica: an openraft instance over its log, and its helper tasks, which end at the latest with [`Replica::stop`].
//!
//! The owner is the holder of the group's state machine, and receives the replica's events. The driver is the task that
//! sends heartbeats and starts elections in place of openraft's timers (ticks). A checkpoint is a snapshot of the state
//! machine.

use super::{
    apply::Applier,
    completions::CompletionSender,
    driver::{self, Command},
    network::Factory,
    node::Net,
    proposer::{self, Proposed},
    runtime,
    serve::{self, Inbound},
    store::{Store, Tail},
    types::{Raft, Types},
};
use crate::{
    BootId, GroupId, NodeId, ReplicaId, clock,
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
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// State shared by the storage, state machine, network and tasks of one replica.
pub(crate) struct Shared {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) log: log::Group,
    pub(super) owner: Arc<dyn Owner>,
    pub(super) options: Arc<HostOptions>,
    pub(super) net: Arc<Net>,
    pub(super) tail: Tail,
    /// Channel for the log's flush completions.
    pub(super) way: CompletionSender,
    pub(super) applied: watch::Sender<Option<log::LogId>>,
    contact: Mutex<Option<Contact>>,
    /// Per follower, the term and the highest index that it acknowledged to this replica as leader.
    acked: Mutex<BTreeMap<ReplicaId, (u64, u64)>>,
}

/// The sender, term and arrival time of the last append or heartbeat from a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contact {
    pub(super) term: u64,
    pub(super) replica: ReplicaId,
    pub(super) node: NodeId,
    pub(super) boot: Option<BootId>,
    pub(super) at: Instant,
}

impl Shared {
    /// Records a message from a leader as the last contact, unless one from a later term is already recorded.
    pub(super) fn heard(&self, contact: Contact) {
        let mut last = self.contact.lock();
        if last.is_none_or(|last| last.term <= contact.term) {
            *last = Some(contact);
        }
    }

    pub(super) fn contact(&self) -> Option<Contact> {
        *self.contact.lock()
    }
    /// Records a follower's response to an append that this replica sent in `term`. Returns false if the follower now
    /// lacks entries that it acknowledged before, which never happens to a healthy replica.
    pub(super) fn plausible(&self, follower: ReplicaId, term: u64, answer: &StreamAppendResult<Types>) -> bool {
        let mut acked = self.acked.lock();
        let before = acked.get(&follower).filter(|(of, _)| *of == term).map(|(_, index)| *index);
        match answer {
            Ok(Some(matching)) => {
                acked.insert(follower, (term, before.unwrap_or(0).max(matching.index)));
                true
            }
            Err(StreamAppendError::Conflict(at)) => before.is_none_or(|before| at.index > before),
            Ok(None) | Err(StreamAppendError::HigherVote(_)) => true,
        }
    }
}

/// A replica of a group.
pub(crate) struct Replica {
    pub(crate) shared: Arc<Shared>,
    pub(super) raft: Raft,
    pub(crate) role: watch::Sender<Role>,
    pub(super) commands: mpsc::UnboundedSender<Command>,
    proposals: mpsc::UnboundedSender<Proposed>,
    /// Time of the last proposal or membership change. The driver of an idle group waits for this value to change.
    pub(super) stirred: watch::Sender<Instant>,
    /// The time until which this replica, a leader without a quorum, sends no heartbeats, so that its followers' leases
    /// expire.
    pub(super) silent_until: Mutex<Option<Instant>>,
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
        net: Arc<Net>,
        env: Env,
        messages: mpsc::UnboundedReceiver<Inbound>,
        way: CompletionSender,
    ) -> io::Result<Arc<Replica>> {
        runtime::seed(&env);
        let shared = Arc::new(Shared {
            group,
            replica,
            applied: watch::Sender::new(None),
            log,
            owner,
            options,
            net,
            tail: Tail::default(),
            way,
            contact: Mutex::default(),
            acked: Mutex::default(),
        });

        let applier = Applier::start(shared.clone()).await?;
        let end = shared.log.last().map_or(0, |last| last.index + 1);
        observe::opened(group, replica, end, applier.applied().map_or(0, |index| index + 1));
        shared.tail.load(&shared.log, applier.applied()).await?;

        let config = config(&shared.options).validate().map_err(io::Error::other)?;
        let raft = Raft::new(replica, Arc::new(config), Factory(shared.clone()), Store(shared.clone()), applier);
        let panic_report = runtime::PanicReport::default();
        let raft = runtime::watched(panic_report.clone(), raft).await.map_err(io::Error::other)?;

        let (commands, orders) = mpsc::unbounded_channel();
        let (proposals, proposed) = mpsc::unbounded_channel();
        let this = Arc::new(Replica {
            shared,
            raft,
            role: watch::Sender::default(),
            commands,
            proposals,
            stirred: watch::Sender::new(clock::now()),
            silent_until: Mutex::default(),
            stop: watch::Sender::new(false),
            failed: AtomicBool::new(false),
            env,
        });

        this.publish();
        this.spawn_critical("Raft monitor", watch_raft(this.clone(), panic_report.subscribe()));
        this.spawn_critical("checkpoint task", checkpoints(this.clone()));
        this.spawn_critical("proposer", proposer::propose(this.clone(), proposed));
        this.spawn_critical("Raft request server", serve::serve(this.clone(), messages));
        this.spawn_critical("election driver", driver::drive(this.clone(), orders));
        Ok(this)
    }

    /// Spawns a task that is critical to this replica: a panic in the task fails the replica, which the owner may then
    /// open again.
    fn spawn_critical(self: &Arc<Self>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let this = self.clone();
        self.spawn(async move {
            if let Err(why) = supervisor::catch_panic(what, task).await {
                this.fail(why).await;
            }
        });
    }

    /// Shuts Raft down after a failure and reports the reason to the owner. Only the first call has an effect.
    async fn fail(&self, why: String) {
        if self.failed.swap(true, Relaxed) {
            return;
        }

        tracing::error!(group = %self.shared.group, replica = %self.shared.replica, %why, "replica failed");
        if self.role.borrow().leading {
            driver::ask_until_heard(self);
        }

        // The owner must be notified even if openraft's core does not stop.
        let _ = tokio::time::timeout(LEAVE, self.raft.shutdown()).await;
        self.role.send_modify(|role| {
            let members = std::mem::take(&mut role.members);
            *role = Role { term: role.term, members, members_at: role.members_at, ..Role::default() }
        });
        self.shared.owner.event(Event::Failed { why });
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

    pub(crate) fn propose(&self, proposed: Proposed) {
        if let Err(mpsc::error::SendError(proposed)) = self.proposals.send(proposed) {
            self.refuse(&proposed);
        }
    }

    /// Whether this replica leads without a quorum and has paused its heartbeats, so that the others can elect a
    /// leader.
    pub(super) fn is_silent(&self) -> bool {
        let until = self.silent_until.lock();
        until.is_some_and(|until| clock::now() < until)
    }

    /// Ends the pause in heartbeats, once the term in which this replica led without a quorum is over.
    pub(super) fn end_silence(&self) {
        *self.silent_until.lock() = None;
    }

    fn refuse(&self, proposed: &Proposed) {
        let why = crate::group::Refusal::Fatal;
        self.shared.owner.event(Event::Refused { proposal: proposed.proposal, why });
    }

    /// Shuts Raft down. A leader first asks the other voters to start an election.
    pub(crate) async fn stop(&self) {
        if self.role.borrow().leading {
            driver::ask_until_heard(self);
        }
        self.stop.send_replace(true);
        let _ = self.raft.shutdown().await;
    }

    /// Recomputes this replica's `Role` (term, leader, members), and notifies the owner if it changed.
    fn publish(&self) {
        let role = self.observe();
        let changed = self.role.send_if_modified(|current| {
            let changed = *current != role;
            current.clone_from(&role);
            changed
        });
        if changed {
            self.shared.owner.event(Event::Role(role));
        }
    }

    fn observe(&self) -> Role {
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
            leader: self.leader(&metrics, leading),
            leading,
            ready: leading && self.shared.applied.borrow().is_some_and(|applied| applied.term == term),
            members: membership.nodes().map(member).collect(),
            members_at: metrics.membership_config.log_id().as_ref().map_or(0, |id| id.index),
        }
    }

    fn leader(&self, metrics: &RaftServerMetrics<Types>, leading: bool) -> Option<(ReplicaId, NodeId)> {
        let leader = metrics.current_leader?;
        if leader == self.shared.replica {
            // After a restart the saved vote may name this replica although it does not lead.
            return leading.then_some((leader, self.shared.net.node));
        }
        let known = metrics.membership_config.membership().get_node(&leader).copied();
        let heard = self.shared.contact().filter(|contact| contact.replica == leader).map(|contact| contact.node);
        Some((leader, known.or(heard)?))
    }
}

/// Capacity, in commands, of the queue from openraft's core to the state machine. While the queue is full the core
/// waits, so a replica that applies nothing for minutes stops taking appends.
const COMMITS_MAX: u64 = 1 << 16;
/// Capacity, in notifications, of the queue from the state machine and replication to openraft's core. If this queue
/// and that of `STATE_MACHINE_QUEUE_CAPACITY` were both full, core and state machine would deadlock. So the capacity
/// exceeds the number of responses that followers can send while the core waits: they get only entries that the core
/// appended before. Unused capacity costs nothing.
const TOLD_MAX: u64 = 1 << 20;

/// Timeout for Raft's shutdown.
const LEAVE: Duration = Duration::from_secs(5);

/// Returns the timeouts for responses to heartbeats and to vote requests, which openraft gets as its heartbeat interval
/// and minimum election timeout. openraft drops later responses, so with shorter timeouts a leader whose followers are
/// slow, but respond within its lease, would never reach a quorum.
fn answered_within(timing: &Timing) -> (Duration, Duration) {
    let vote = timing.election_min.max(timing.election_max * 7 / 8);
    // openraft requires `heartbeat_min`, the period and one tick (a fifth of the period) to fit into the election
    // timeout.
    let answer = vote.saturating_sub(timing.heartbeat_min) * 4 / 5;
    (timing.heartbeat.max(answer), vote)
}

/// Returns openraft's settings: ticks are off, since the driver starts elections, and openraft never builds snapshots
/// on its own.
fn config(options: &HostOptions) -> Config {
    let timing = &options.timing;
    let ms = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (answer, vote) = answered_within(timing);

    Config {
        cluster_name: "highwater".into(),
        heartbeat_interval: ms(answer),
        heartbeat_min_interval: Some(ms(timing.heartbeat_min)),
        election_timeout_min: ms(vote),
        election_timeout_max: ms(timing.election_max),
        max_payload_entries: 1024,
        max_append_entries: Some(4096),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(1024),
        api_batch_capacity: 256,
        notification_channel_size: Some(TOLD_MAX),
        state_machine_channel_size: Some(COMMITS_MAX),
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
async fn watch_raft(replica: Arc<Replica>, mut panic_report: watch::Receiver<Option<String>>) {
    let mut metrics: alias::WatchReceiverOf<Types, RaftServerMetrics<Types>> = replica.raft.server_metrics();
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
        if let Some(time) = replica.env.dawdle() {
            tokio::time::sleep(time).await;
        }
        replica.publish();
    }

    let panic_report = panic_report.borrow().clone();
    let why = panic_report.unwrap_or_else(|| match &replica.raft.metrics().borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => "Raft has stopped".to_owned(),
        Err(fatal) => fatal.to_string(),
    });
    replica.fail(why).await;
}

/// Serves the log's requests for checkpoints. Each checkpoint is taken between two batches of applied entries.
async fn checkpoints(replica: Arc<Replica>) {
    let (ask, mut asked) = mpsc::unbounded_channel::<oneshot::Sender<log::Checkpoint>>();
    replica.shared.log.set_checkpointer(Box::new(move |reply| drop(ask.send(reply))));
    while let Some(reply) = asked.recv().await {
        // Dropping `reply` tells the log that there is no checkpoint.
        let taken = replica.raft.external_state_machine_request(move |applier: &mut Applier| {
            Box::pin(async move {
                if let Some(checkpoint) = applier.checkpoint().await {
                    let _ = reply.send(checkpoint);
                }
            })
        });
        if taken.await.is_err() {
            return;
        }
    }
}
