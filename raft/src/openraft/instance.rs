//! An instance: openraft running over a replica's log, and its helper tasks. A replica has one while it is loaded.

use super::{
    apply::Applier,
    lifecycle::Loaded,
    network::ClientFactory,
    proposer,
    replica::{Replica, State},
    resumption::TermSplit,
    runtime, serve,
    store::LogStore,
    types::{Raft, StoredMembership, TypeConfig},
};
use crate::{
    NodeId, ReplicaId, clock,
    group::{HostOptions, Member, Role},
};
use ::openraft::{Config, ServerState, SnapshotPolicy, alias, errors::Fatal, metrics::RaftServerMetrics};
use highwater_util::Bug;
use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use std::{
    future::{Future, poll_fn},
    io,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// A loaded replica. It dereferences to the [`Replica`], which holds all state that outlives the instance.
pub(crate) struct Instance {
    replica: Arc<Replica>,
    pub(super) raft: Raft,
    pub(super) loaded_at: Instant,
    /// Time of the last proposal or membership change. The driver of an idle group waits for this value to change.
    pub(super) last_activity: super::watch::Sender<Instant>,
    /// The time until which this replica, a leader without a quorum, sends no heartbeats, so that its followers' leases
    /// expire.
    pub(super) heartbeats_paused_until: Mutex<Option<Instant>>,
    /// Whether the driver has no heartbeat to send, and no election to start that could succeed.
    pub(super) is_driver_idle: AtomicBool,
    /// The index below which a purge was requested. openraft postpones it while replication needs the entries.
    pub(super) purge_end: AtomicU64,
    scope: Arc<runtime::Scope>,
    is_stopped: Arc<AtomicBool>,
}

impl Deref for Instance {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl Instance {
    /// Starts openraft, which gets no requests until [`Instance::serve`]. With `resumes_leading`, the replica
    /// [resumes](super::resumption) the term of its stored vote, if it has won that.
    pub(super) async fn start(
        replica: Arc<Replica>,
        mut applier: Applier,
        resumes_leading: bool,
    ) -> io::Result<Loaded> {
        let shared = &replica.shared;
        debug_assert!(replica.current_instance().is_none(), "a replica has one instance at a time");
        debug_assert_eq!(shared.unflushed_appends.load(Relaxed), 0, "openraft takes the whole log as durable");

        let term = replica.role.borrow().term;
        let is_voter = shared.voters.lock().contains(&shared.replica);
        let has_won = is_voter && shared.stored_leader(term) == Some(shared.replica);
        let resumes_leading = has_won && (resumes_leading || Bug::LeaderRestore.is_injected());
        let split = if resumes_leading { applier.split_term(term).await? } else { TermSplit::default() };
        *shared.term_split.lock() = split;

        let config = openraft_config(&shared.options).validate().map_err(io::Error::other)?;
        let returned = applier.return_on_drop();
        let network = ClientFactory(shared.clone());
        let raft = Raft::new(shared.replica, Arc::new(config), network, LogStore(shared.clone()), applier);
        let scope = Arc::new(runtime::Scope { tasks: replica.tasks.clone(), panic_report: Default::default() });
        let raft = scope.enter(raft).await.map_err(io::Error::other)?;
        // Until openraft's core has run, its metrics show no term and no members.
        raft.with_raft_state(|_| ()).await.map_err(io::Error::other)?;
        let mut metrics = raft.server_metrics();
        metrics.wake_only_if(has_role_changed());
        if split.is_resumed() {
            metrics.wait_until(|metrics| metrics.state == ServerState::Leader).await.map_err(io::Error::other)?;
        }

        let now = clock::now();
        // A leader that is loaded for something other than a proposal needs no heartbeats.
        let last_activity = now.checked_sub(shared.options.timing.idle).filter(|_| resumes_leading).unwrap_or(now);
        let instance = Arc::new(Instance {
            replica,
            raft,
            loaded_at: now,
            last_activity: super::watch::Sender::new(last_activity),
            heartbeats_paused_until: Mutex::default(),
            is_driver_idle: AtomicBool::new(false),
            purge_end: 0.into(),
            scope,
            is_stopped: Arc::default(),
        });
        Ok(Loaded { instance, applier: returned })
    }

    /// Starts the helper tasks, and makes this the replica's current instance.
    pub(super) fn serve(self: &Arc<Self>) {
        self.shared.net.residency.record_load(self.shared.group);
        self.set_role(self.current_role());
        self.spawn_critical("Raft monitor", monitor_raft(self.clone(), self.scope.panic_report.subscribe()));
        self.spawn_critical("checkpoint task", serve_checkpoint_requests(self.clone()));
        self.spawn_critical("proposer", proposer::run(self.clone()));
        self.spawn_critical("Raft request server", self.scope.enter(serve::serve(self.clone())));
        self.state.send_replace(State::Loaded(self.clone()));
    }

    fn spawn_critical(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.replica.supervise(name, task));
    }

    /// Runs a task in the replica's task group, and drops the task when this instance is stopped.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (is_stopped, mut task) = (self.is_stopped.clone(), Box::pin(task));
        self.tasks
            .spawn(poll_fn(move |cx| if is_stopped.load(Relaxed) { Poll::Ready(()) } else { task.as_mut().poll(cx) }));
    }

    /// Ends the helper tasks. The instance then no longer counts as loaded.
    pub(super) fn stop_tasks(&self) {
        if !self.is_stopped.swap(true, Relaxed) {
            self.tasks.wake_all();
            self.shared.net.residency.record_unload(self.shared.group);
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

    pub(super) fn current_role(&self) -> Role {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let synced_term = metrics.vote.leader_id.term.number();
        let was_leading = match metrics.state {
            ServerState::Shutdown => self.role.borrow().leading,
            state => state == ServerState::Leader,
        };
        // The metrics wait for the sync of a vote, but clients must leave a deposed leader at once.
        let stored_term = self.shared.stored_vote().filter(|_| was_leading).map(|vote| vote.leader_id.term.number());
        let term = synced_term.max(stored_term.unwrap_or(0)).max(self.role.borrow().term);
        let leading = was_leading && self.shared.stored_leader(term) == Some(self.shared.replica);
        Role {
            leader: self.current_leader(&metrics.membership_config, term, leading),
            leading,
            ready: leading && self.shared.applied.get().is_some_and(|applied| applied.term == term),
            ..role_with(term, &metrics.membership_config)
        }
    }

    fn current_leader(&self, members: &StoredMembership, term: u64, leading: bool) -> Option<(ReplicaId, NodeId)> {
        let contact = self.shared.leader_contact().filter(|contact| contact.term == term);
        let leader = self.shared.stored_leader(term).or(contact.map(|contact| contact.replica))?;
        if leader == self.shared.replica {
            // After a restart the saved vote may name this replica although it does not lead.
            return leading.then_some((leader, self.shared.net.node));
        }
        let member_node = members.membership().get_node(&leader).copied();
        Some((leader, member_node.or(contact.map(|contact| contact.node))?))
    }
}

/// Returns the role of a replica that knows no leader.
pub(super) fn role_with(term: u64, membership: &StoredMembership) -> Role {
    let voters: Vec<ReplicaId> = membership.voter_ids().collect();
    let member =
        |(replica, node): (&ReplicaId, &NodeId)| (*replica, Member { node: *node, voter: voters.contains(replica) });
    Role {
        term,
        members: membership.nodes().map(member).collect(),
        members_at: membership.log_id().as_ref().map_or(0, |id| id.index),
        ..Role::default()
    }
}

/// Capacity, in commands, of the queue from openraft's core to the state machine. While the queue is full the core
/// waits, so a replica that applies nothing for minutes stops taking appends.
const STATE_MACHINE_QUEUE_CAPACITY: u64 = 1 << 16;

/// Returns openraft's settings: its timers are off, since the driver replaces them, and it never builds snapshots on
/// its own.
fn openraft_config(options: &HostOptions) -> Config {
    let timing = &options.timing;
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let election_min = ms(timing.election_min.max(timing.election_max * 7 / 8));
    // openraft requires both intervals together to be shorter than that.
    let heartbeat_min = ms(timing.heartbeat_min).min(election_min.saturating_sub(ms(timing.heartbeat) + 1));

    Config {
        cluster_name: "highwater".into(),
        heartbeat_interval: ms(timing.heartbeat),
        heartbeat_min_interval: Some(heartbeat_min),
        election_timeout_min: election_min,
        election_timeout_max: ms(timing.election_max),
        max_payload_entries: 1024,
        max_append_entries: Some(4096),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(1024),
        api_batch_capacity: Some(256),
        state_machine_channel_size: Some(STATE_MACHINE_QUEUE_CAPACITY),
        enable_tick: false,
        enable_elect: false,
        // It applies only to a resumed term: other instances start with an uncommitted vote.
        enable_leader_restore: Some(true),
        // openraft's probing after a quorum loss would also hold back the read-index that wakes an idle group; the
        // driver itself pauses the heartbeats of a leader without a quorum.
        quorum_loss_probe_interval: None,
        ..Config::default()
    }
}

/// Returns a filter of server metrics that ignores the time of the leader's last message, which changes with each append.
fn has_role_changed() -> impl FnMut(&RaftServerMetrics<TypeConfig>) -> bool {
    let mut previous = None;
    move |metrics| {
        let memberships =
            [&metrics.membership_config, &metrics.committed_membership_config].map(|stored| *stored.log_id());
        let role = (metrics.vote, metrics.state, metrics.current_leader, memberships);
        previous.replace(role) != Some(role)
    }
}

/// Reports role changes, and the end of Raft, to the owner.
async fn monitor_raft(replica: Arc<Instance>, mut panic_report: watch::Receiver<Option<String>>) {
    let mut metrics: alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>> = replica.raft.server_metrics();

    loop {
        let changed = tokio::select! {
            biased;
            // openraft's core may outlive a task that panicked, and anything that waits for that task would hang.
            Ok(_) = panic_report.wait_for(Option::is_some) => false,
            changed = metrics.changed() => changed.is_ok(),
            () = replica.shared.role_changed.notified() => true,
        };
        if !changed {
            break;
        }

        drop(metrics.borrow_and_update());
        // Simulation only: on a real node, peers may learn of a new leader before this replica's owner does.
        if let Some(delay) = replica.env.injected_delay() {
            tokio::time::sleep(delay).await;
        }
        replica.set_role(replica.current_role());
    }

    let panic_report = panic_report.borrow().clone();
    let reason = panic_report.unwrap_or_else(|| match &replica.raft.metrics().borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => "Raft has stopped".to_owned(),
        Err(fatal) => fatal.to_string(),
    });
    replica.fail(reason).await;
}

/// Serves the log's requests for checkpoints. Each checkpoint is taken between two batches of applied entries.
async fn serve_checkpoint_requests(replica: Arc<Instance>) {
    while let Some(reply) = replica.checkpoint_requests.recv().await {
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
