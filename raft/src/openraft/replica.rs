//! A replica: its log, role and queues, and the openraft [`Instance`] that runs over them while it is loaded. Its tasks
//! end at the latest with [`Replica::stop`].
//!
//! The owner is the holder of the group's state machine, and receives the replica's events. The driver is the task that
//! sends heartbeats and starts elections in place of openraft's timers (ticks). A checkpoint is a snapshot of the state
//! machine.

use super::{
    apply::Applier,
    codec,
    commit_hold::CommitDemand,
    completions::CompletionSender,
    driver::{self, Command},
    followers::Followers,
    instance::{Instance, role_with},
    lifecycle,
    mailbox::Mailbox,
    node::NodeNetwork,
    proposer::QueuedProposal,
    resumption::TermSplit,
    rounds::Rounds,
    runtime,
    serve::InboundRequest,
    store::{LogStore, UnappliedEntries},
    types::{StoredMembership, Vote},
};
use crate::{
    BootId, GroupId, NodeId, Payload, ReplicaId,
    env::{Env, TaskGroup, supervisor},
    group::{Event, HostOptions, Owner, Refusal, Role},
    log, observe,
};
use ::openraft::{RaftLogReader as _, StorageHelper};
use futures_util::future::BoxFuture;
use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use std::{
    future::Future,
    io,
    ops::{Deref, Range},
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::Instant,
};

/// Timeout for Raft's shutdown after a failure.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub(super) appended_bytes: AtomicU64,
    /// Where the current instance's term is split, if it has resumed one.
    pub(super) term_split: Mutex<TermSplit>,
    /// Whether openraft's core waits for the sync of a vote. It does nothing else meanwhile.
    pub(super) is_saving_vote: AtomicBool,
    /// When this replica last granted a pre-vote. The candidate then syncs its own vote, before anyone sees its term.
    pub(super) pre_vote_granted_at: Mutex<Option<Instant>>,
    /// An entry that a peer knows to be committed, although no leader has said so.
    reported_commit: Mutex<Option<log::LogId>>,
    /// Channel for the log's flush completions.
    pub(super) completions: CompletionSender,
    pub(super) rounds: Rounds,
    pub(super) applied: super::watch::Sender<Option<log::LogId>>,
    /// Notified when the role may have changed although openraft's metrics have not.
    pub(super) role_changed: Notify,
    pub(super) usage: Usage,
    pub(crate) commit_demand: CommitDemand,
    /// The number of appends that the log has not flushed yet.
    pub(super) unflushed_appends: AtomicUsize,
    /// The voters, as last published in the role.
    pub(super) voters: Mutex<Vec<ReplicaId>>,
    leader_contact: Mutex<Option<LeaderContact>>,
    pub(super) followers: Followers,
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
    pub(super) fn term_split(&self) -> TermSplit {
        *self.term_split.lock()
    }

    /// Returns the log's vote, which may not be synced yet.
    pub(super) fn stored_vote(&self) -> Option<Vote> {
        // The replica would not have started with a vote that does not decode.
        codec::decode_vote(self.log.vote()?).ok()
    }

    /// Returns the leader of `term`, if the stored vote names it.
    pub(super) fn stored_leader(&self, term: u64) -> Option<ReplicaId> {
        let vote = self.stored_vote().filter(|vote| vote.committed && vote.leader_id.term.number() == term)?;
        Some(vote.leader_id.voted_for)
    }

    /// Records a message from a leader as the last contact, unless one from a later term is already recorded.
    pub(super) fn record_leader_contact(&self, contact: LeaderContact) {
        let mut last = self.leader_contact.lock();
        if last.is_none_or(|last| last.term < contact.term) {
            self.role_changed.notify_one();
        }
        if last.is_none_or(|last| last.term <= contact.term) {
            *last = Some(contact);
        }
    }

    pub(super) fn leader_contact(&self) -> Option<LeaderContact> {
        *self.leader_contact.lock()
    }
}

/// The counts of the operations that keep a replica loaded while they run.
#[derive(Default)]
pub(super) struct Usage {
    started: AtomicU64,
    finished: AtomicU64,
}

impl Usage {
    pub(super) fn is_in_use(&self) -> bool {
        self.count_if_unused().is_none()
    }

    fn count_if_unused(&self) -> Option<u64> {
        let finished = self.finished.load(SeqCst);
        (self.started.load(SeqCst) == finished).then_some(finished)
    }
}

/// A running operation. Until it is dropped, the replica is not unloaded.
pub(super) struct UsageGuard(Arc<SharedReplicaState>);

impl UsageGuard {
    pub(super) fn new(shared: Arc<SharedReplicaState>) -> Self {
        shared.usage.started.fetch_add(1, SeqCst);
        Self(shared)
    }
}

impl Deref for UsageGuard {
    type Target = SharedReplicaState;

    fn deref(&self) -> &SharedReplicaState {
        &self.0
    }
}

impl Drop for UsageGuard {
    fn drop(&mut self) {
        let finished = self.0.usage.finished.fetch_add(1, SeqCst);
        debug_assert!(finished < self.0.usage.started.load(SeqCst), "more operations finished than started");
    }
}

/// An instance that stays loaded until this value is dropped.
pub(crate) struct InstanceInUse {
    instance: Arc<Instance>,
    _usage: UsageGuard,
}

impl Deref for InstanceInUse {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        &self.instance
    }
}

/// The error of an operation on a replica that has stopped.
#[derive(Debug)]
pub(crate) struct Stopped;

#[derive(Clone)]
pub(super) enum State {
    Loaded(Arc<Instance>),
    Unloaded,
    Stopped,
}

/// What the previous instance knew, or the log at first, to answer queries without a load.
pub(super) struct Summary {
    pub(super) term: u64,
    pub(super) membership: Arc<StoredMembership>,
    /// The last matching entry of each member; empty unless the replica led.
    pub(super) progress: Vec<(ReplicaId, Option<log::LogId>)>,
}

/// A replica of a group.
pub(crate) struct Replica {
    pub(crate) shared: Arc<SharedReplicaState>,
    pub(crate) role: watch::Sender<Role>,
    pub(super) state: watch::Sender<State>,
    /// Held while an instance starts or stops.
    pub(super) transition: tokio::sync::Mutex<()>,
    pub(super) load_requested: Notify,
    pub(super) keeps_loaded: AtomicBool,
    /// Whether a client has waited for a leader since this replica was last unloaded.
    pub(super) is_leader_awaited: AtomicBool,
    pub(super) summary: Mutex<Summary>,
    pub(super) commands: Mailbox<Command>,
    pub(super) proposals: Mailbox<QueuedProposal>,
    pub(super) messages: Arc<Mailbox<InboundRequest>>,
    pub(super) checkpoint_requests: Arc<Mailbox<oneshot::Sender<log::Checkpoint>>>,
    /// The test for entries that this replica rejects while its disk is full; without one it accepts all.
    pub(crate) holds_records: OnceLock<fn(&Payload) -> bool>,
    /// Members whose data are lost or damaged, although their node may be alive.
    pub(crate) faulty_members: Mutex<Vec<ReplicaId>>,
    stop_requested: Notify,
    /// Whether the owner was notified that this replica failed.
    failed: AtomicBool,
    /// All tasks of the replica and of its instances.
    pub(super) tasks: TaskGroup,
    pub(super) env: Env,
}

/// Stops the replica's tasks when its lifecycle task is dropped, since the replica and its instance refer to each other.
struct StopOnDrop(Arc<Replica>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop_tasks();
    }
}

impl Replica {
    /// Restores the owner's state from the log, and returns an unloaded replica whose first load is queued.
    #[allow(clippy::too_many_arguments, reason = "has a single caller")]
    pub(super) async fn start(
        group: GroupId,
        replica: ReplicaId,
        log: log::Group,
        owner: Arc<dyn Owner>,
        options: Arc<HostOptions>,
        net: Arc<NodeNetwork>,
        env: Env,
        messages: Arc<Mailbox<InboundRequest>>,
        completions: CompletionSender,
        rounds: Rounds,
    ) -> io::Result<Arc<Replica>> {
        runtime::seed_rng(&env);
        let shared = Arc::new(SharedReplicaState {
            group,
            replica,
            applied: super::watch::Sender::new(None),
            log,
            owner,
            options,
            net,
            unapplied: UnappliedEntries::default(),
            appended_bytes: 0.into(),
            term_split: Mutex::default(),
            is_saving_vote: AtomicBool::new(false),
            pre_vote_granted_at: Mutex::default(),
            reported_commit: Mutex::default(),
            voters: Mutex::default(),
            completions,
            rounds,
            role_changed: Notify::new(),
            usage: Usage::default(),
            commit_demand: CommitDemand::default(),
            unflushed_appends: 0.into(),
            leader_contact: Mutex::default(),
            followers: Followers::default(),
        });

        let mut applier = Applier::start(shared.clone()).await?;
        let end = shared.log.last().map_or(0, |last| last.index + 1);
        observe::replica_opened(group, replica, end, applier.applied_index().map_or(0, |index| index + 1));
        shared.unapplied.load(&shared.log, applier.applied_index()).await?;

        let mut store = LogStore(shared.clone());
        let vote = store.read_vote().await?;
        let term = vote.as_ref().map_or(0, |vote| vote.leader_id.term.number());
        let led_term = (shared.stored_leader(term) == Some(replica)).then_some(term);
        let memberships = StorageHelper::new(&mut store, &mut applier).get_membership().await;
        let membership = memberships.map_err(io::Error::other)?.effective().clone();

        let this = Arc::new(Replica {
            tasks: shared.owner.task_group().unwrap_or_else(|| TaskGroup::new(&env)),
            shared,
            role: watch::Sender::default(),
            state: watch::Sender::new(State::Unloaded),
            transition: tokio::sync::Mutex::default(),
            load_requested: Notify::new(),
            keeps_loaded: AtomicBool::new(false),
            is_leader_awaited: AtomicBool::new(false),
            summary: Mutex::new(Summary { term, membership: membership.clone(), progress: Vec::new() }),
            commands: Mailbox::default(),
            proposals: Mailbox::default(),
            messages,
            checkpoint_requests: Arc::default(),
            holds_records: OnceLock::new(),
            faulty_members: Mutex::default(),
            stop_requested: Notify::new(),
            failed: AtomicBool::new(false),
            env,
        });

        // The saved vote may name a leader, but that one may have restarted too.
        this.set_role(role_with(term, &membership));
        let checkpoint_requests = this.checkpoint_requests.clone();
        this.shared.log.set_checkpointer(Box::new(move |reply| drop(checkpoint_requests.send(reply))));

        let guard = StopOnDrop(this.clone());
        let lifecycle = this.supervise("election driver", lifecycle::run(this.clone(), applier, led_term));
        this.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = guard.0.stop_requested.notified() => {}
                () = lifecycle => {}
            }
            drop(guard);
        });
        Ok(this)
    }

    /// Publishes this replica's view of its group, and notifies the owner if it changed.
    pub(super) fn set_role(&self, role: Role) {
        debug_assert!(role.leading || !role.ready, "only a leader is ready: {role:?}");
        debug_assert_eq!(role.leading, role.leader.is_some_and(|(leader, _)| leader == self.shared.replica));

        *self.shared.voters.lock() = role.members.iter().filter(|(_, it)| it.voter).map(|(id, _)| *id).collect();
        let changed = self.role.send_if_modified(|current| {
            debug_assert!(role.term >= current.term, "the term must not decrease: {current:?} to {role:?}");
            let changed = *current != role;
            current.clone_from(&role);
            changed
        });
        if changed {
            self.shared.owner.event(Event::Role(role));
        }
    }

    /// Wraps a task that is critical to this replica: a panic in the task fails the replica, which the owner may then
    /// open again.
    pub(super) fn supervise(
        self: &Arc<Self>,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let this = self.clone();
        // Each future that wraps the task would otherwise have room for a copy of it.
        let task = Box::pin(task);
        Box::pin(async move {
            if let Err(reason) = supervisor::catch_panic(name, task).await {
                Box::pin(this.fail(reason)).await;
            }
        })
    }

    /// Shuts Raft down after a failure and reports the reason to the owner. Only the first call has an effect.
    pub(super) async fn fail(&self, reason: String) {
        if self.failed.swap(true, Relaxed) {
            return;
        }

        tracing::error!(raft_group = %self.shared.log.name(), replica = %self.shared.replica, %reason, "replica failed");
        if self.role.borrow().leading {
            driver::request_election_with_retries(self);
        }

        // The owner must be notified even if openraft's core does not stop.
        if let Some(instance) = self.current_instance() {
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, instance.raft.shutdown()).await;
        }
        self.role.send_modify(|role| {
            let members = std::mem::take(&mut role.members);
            *role = Role { term: role.term, members, members_at: role.members_at, ..Role::default() }
        });
        self.shared.owner.event(Event::Failed { why: reason });
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    /// Returns the instance if the replica is loaded.
    pub(super) fn current_instance(&self) -> Option<Arc<Instance>> {
        match &*self.state.borrow() {
            State::Loaded(instance) => Some(instance.clone()),
            State::Unloaded | State::Stopped => None,
        }
    }

    /// Returns the instance, after loading the replica if necessary. Cancel safe.
    pub(crate) async fn load(&self) -> Result<InstanceInUse, Stopped> {
        let usage = UsageGuard::new(self.shared.clone());
        let mut states = self.state.subscribe();
        loop {
            let state = states.borrow_and_update().clone();
            match state {
                State::Loaded(instance) => return Ok(InstanceInUse { instance, _usage: usage }),
                State::Unloaded => self.load_requested.notify_one(),
                State::Stopped => return Err(Stopped),
            }
            states.changed().await.map_err(|_| Stopped)?;
        }
    }

    /// Returns a number that rises with each operation and message; `None` while one is queued or running.
    pub(super) fn activity(&self) -> Option<u64> {
        let sent = self.proposals.sent_count() + self.messages.sent_count() + self.commands.sent_count();
        let is_drained = self.proposals.is_empty() && self.messages.is_empty() && self.commands.is_empty();
        self.shared.usage.count_if_unused().filter(|_| is_drained).map(|operations| operations + sent)
    }

    /// Returns the term and the newest membership.
    pub(super) fn membership(&self) -> (u64, Arc<StoredMembership>) {
        let Some(instance) = self.current_instance() else {
            let summary = self.summary.lock();
            return (summary.term, summary.membership.clone());
        };
        let metrics = instance.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.vote.leader_id.term.number(), metrics.membership_config.clone())
    }

    pub(super) fn save_summary(&self) {
        let (term, membership) = self.membership();
        let progress = self.progress().into_iter().flatten().collect();
        *self.summary.lock() = Summary { term, membership, progress };
    }

    pub(super) fn shrink_mailboxes(&self) {
        self.commands.shrink();
        self.proposals.shrink();
        self.messages.shrink();
        self.checkpoint_requests.shrink();
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        Some(self.shared.net.round_trip()).filter(|round_trip| !round_trip.is_zero())
    }

    pub(crate) fn report_committed(&self, entry: log::LogId) {
        *self.shared.reported_commit.lock() = Some(entry);
        self.load_requested.notify_one();
    }

    /// Returns the indexes that this replica has not applied, although a peer has reported them as committed.
    pub(super) fn unapplied_reported_commits(&self) -> Option<Range<u64>> {
        let reported = (*self.shared.reported_commit.lock())?;
        // An earlier entry of the same term is committed too.
        let index = reported.index.min(self.shared.log.last()?.index);
        let indexes = self.shared.applied.get().map_or(0, |applied| applied.index + 1)..index + 1;
        let is_in_log = self.shared.log.term_of(index) == Some(reported.term);
        (is_in_log && !indexes.is_empty() && !self.role.borrow().leading).then_some(indexes)
    }

    pub(crate) fn keep_loaded(&self) {
        self.keeps_loaded.store(true, Relaxed);
        self.load_requested.notify_one();
    }

    pub(crate) fn propose(&self, proposed: QueuedProposal) {
        if let Err(proposed) = self.proposals.send(proposed) {
            self.shared.owner.event(Event::Refused { proposal: proposed.id, why: Refusal::Fatal });
        }
    }

    /// Shuts Raft down. A leader first asks the other voters to start an election.
    pub(crate) async fn stop(&self) {
        let _transition = self.transition.lock().await;
        if self.role.borrow().leading {
            driver::request_election_with_retries(self);
        }

        let instance = self.current_instance();
        self.save_summary();
        self.stop_tasks();
        if let Some(instance) = instance {
            let _ = instance.raft.shutdown().await;
        }
    }

    fn stop_tasks(&self) {
        self.stop_requested.notify_one();
        if let State::Loaded(instance) = self.state.send_replace(State::Stopped) {
            instance.stop_tasks();
        }
        self.summary.lock().progress.clear();

        self.commands.close();
        self.proposals.close();
        self.messages.close();
        self.checkpoint_requests.close();
    }
}
