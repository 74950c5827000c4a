//! State shared by the replicas of a node.
//!
//! A node is suspected when the failure detector considers it down.

use super::{
    codec::to_log_entry,
    commit_hold::CommitHolds,
    completions::IoCompletionChannels,
    full_nodes::FullNodes,
    rate_limiter::{MoveThrottle, RateLimiter},
    replica::Replica,
    residency::Residency,
    rounds::RoundsByRuntime,
    serve::Demux,
    types::{Entry, EntryContent, Membership, to_openraft_log_id},
};
use crate::{
    GroupId, NodeId, ReplicaId, clock,
    env::Env,
    group::{HostOptions, OpenError, Owner, Role},
    log,
    transport::{
        Network, Peer,
        delays::Delays,
        detector::{self, Detector, HealthReport, PeerLiveness, State, Subscribers, Suspicion},
        rpc::{self, Rpc},
    },
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, oneshot, watch},
    time::Instant,
};

const ROUND_TRIP_AGE_MAX: Duration = Duration::from_secs(1);

/// RPC access to the other nodes, and their liveness.
pub(crate) struct NodeNetwork {
    pub(crate) node: NodeId,
    pub(crate) rpc: Arc<Rpc>,
    pub(super) liveness: watch::Receiver<BTreeMap<NodeId, PeerLiveness>>,
    pub(super) liveness_subscribers: Arc<Subscribers>,
    pub(crate) delays: Delays,
    pub(crate) full_nodes: FullNodes,
    next_stream_id: AtomicU64,
    /// Number of appends, heartbeats, vote requests, checkpoints and transfers that this node has sent.
    pub(crate) requests_sent: AtomicU64,
    /// Bytes that this node's leaders have appended, and that its log has not flushed yet.
    pub(super) unflushed_proposal_bytes: AtomicUsize,
    /// Rate limiter of the catch-up traffic (old entries and snapshots) that this node sends to followers.
    pub(crate) catch_up_limiter: RateLimiter,
    pub(crate) move_throttle: MoveThrottle,
    /// The instant from which all groups count their heartbeat intervals, so that their heartbeats leave together.
    pub(crate) heartbeat_epoch: Instant,
    /// One permit for each leader that may keep its lease alive between proposals.
    pub(crate) warm_leaders: Arc<Semaphore>,
    pub(super) commit_holds: CommitHolds,
    pub(crate) residency: Residency,
    /// The longest round trip, and when it was read from the network.
    round_trip: Mutex<Option<(Instant, Duration)>>,
}

impl NodeNetwork {
    /// Returns a new id for an append stream (a leader's pipeline to one follower). Ids count up from a random
    /// start, so that they do not repeat after a restart.
    pub(super) fn allocate_stream_id(&self) -> u64 {
        self.next_stream_id.fetch_add(1, Relaxed)
    }

    /// Whether this node has so many active leaders, or so many loaded replicas, that some leaders get no permit to stay
    /// warm.
    pub(super) fn is_crowded(&self) -> bool {
        self.warm_leaders.available_permits() == 0 || self.residency.is_crowded()
    }

    /// Returns the round trip to the most distant peer, without queues.
    pub(super) fn round_trip(&self) -> Duration {
        let mut cached = self.round_trip.lock();
        if cached.is_none_or(|(read_at, _)| clock::now() - read_at > ROUND_TRIP_AGE_MAX) {
            let longest = self.rpc.network().paths().iter().map(|path| path.round_trip_min).max();
            // A connection that has just broken still matters for the election that follows.
            *cached = longest.map(|longest| (clock::now(), longest)).or(*cached);
        }
        cached.map_or(Duration::ZERO, |(_, round_trip)| round_trip)
    }

    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.liveness.borrow().get(&node).is_some_and(|peer| matches!(peer.state, State::Suspected(_)))
    }

    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        node == self.node || self.liveness.borrow().get(&node).is_some_and(|peer| peer.state == State::Alive)
    }

    /// Whether a majority of the voters is on nodes that are alive.
    pub(super) fn has_live_majority(&self, role: &Role) -> bool {
        let voters = || role.members.values().filter(|member| member.voter);
        2 * voters().filter(|member| self.is_alive(member.node)).count() > voters().count()
    }

    /// Waits until the node is not suspected.
    pub(super) async fn wait_until_not_suspected(&self, node: NodeId) {
        let not_suspected = |liveness: &BTreeMap<NodeId, PeerLiveness>| {
            !liveness.get(&node).is_some_and(|peer| matches!(peer.state, State::Suspected(_)))
        };
        // An error means that the failure detector has stopped, and this node stops with it.
        let _ = self.liveness.clone().wait_for(not_suspected).await;
    }

    /// Whether `node` may send heartbeats, but could not commit: its disk hangs, or its data lane is broken.
    pub(super) fn is_unfit_to_lead(&self, node: NodeId) -> bool {
        match self.liveness.borrow().get(&node).map(|peer| peer.state) {
            Some(State::Suspected(reason)) => reason == Suspicion::Disk || self.delays.lacks_data_lane(node),
            _ => false,
        }
    }

    /// Returns the time in which the live voters can store something and say so; zero if it is negligible.
    pub(super) fn commit_time(&self, role: &Role) -> Duration {
        self.delays.commit_time(|node| role.members.values().any(|member| member.voter && member.node == node))
    }
}

/// The replicas of a node, and their shared state.
pub(crate) struct RaftNode {
    options: Arc<HostOptions>,
    pub(super) directory: log::Directory,
    pub(crate) env: Env,
    pub(crate) net: Arc<NodeNetwork>,
    detector: Detector,
    demux: Arc<Demux>,
    completions: IoCompletionChannels,
    rounds: RoundsByRuntime,
    replicas: Mutex<BTreeMap<GroupId, ReplicaSlot>>,
    /// Notified when the opening of a group succeeds or fails.
    open_finished: Notify,
    /// Groups that were closed in this process and not flushed since: their last appends may not be on disk yet.
    closed_unflushed: Mutex<BTreeSet<GroupId>>,
}

/// A group that is open, or about to be.
enum ReplicaSlot {
    Opening(ReplicaId),
    Open(Arc<Replica>),
}

impl RaftNode {
    pub(crate) fn start(
        options: HostOptions,
        directory: log::Directory,
        network: Arc<dyn Network>,
        env: Env,
    ) -> io::Result<Arc<RaftNode>> {
        let rpc = Rpc::new(network, env.clone());

        let suspicion = options.timing.suspicion;
        let timing = detector::Timing {
            // Nodes send heartbeats at a fixed interval, and one may be lost.
            suspicion: suspicion.max(detector::Timing::default().heartbeat * 5 / 2),
            flush_age_max: options.timing.flush_age_max(),
            arbiter_age_max: options.timing.arbiter_age_max(),
            ..detector::Timing::default()
        };
        let health_reporter = {
            let directory = directory.clone();
            let arbiters = options.arbiters.clone();
            Arc::new(move || HealthReport {
                arbiters: arbiters.as_ref().map(|ages| ages()).unwrap_or_default(),
                flush: directory.take_longest_flush(),
            })
        };
        let detector = Detector::start_as(
            Some(options.node),
            detector::Options { boot: options.boot, timing, vouch: health_reporter },
            &rpc,
            &env,
        )?;

        let demux = Arc::new(Demux::default());
        for service in [rpc::APPEND, rpc::VOTE, rpc::SNAPSHOT, rpc::ELECT] {
            rpc.serve(service, demux.clone());
        }

        let net = Arc::new(NodeNetwork {
            node: options.node,
            rpc,
            liveness: detector.liveness(),
            liveness_subscribers: detector.subscribers(),
            delays: detector.delays(),
            full_nodes: FullNodes::default(),
            next_stream_id: AtomicU64::new(env.random_u64()),
            requests_sent: 0.into(),
            unflushed_proposal_bytes: 0.into(),
            catch_up_limiter: RateLimiter::new(options.catch_up_bytes_per_s),
            move_throttle: MoveThrottle::default(),
            heartbeat_epoch: clock::now(),
            warm_leaders: Arc::new(Semaphore::new(super::driver::WARM_LEADERS_MAX)),
            commit_holds: CommitHolds::default(),
            round_trip: Mutex::default(),
            residency: Residency::new(directory.groups().len()),
        });
        let options = Arc::new(options);
        Ok(Arc::new(RaftNode {
            options,
            directory,
            env,
            net,
            detector,
            demux,
            completions: IoCompletionChannels::default(),
            rounds: RoundsByRuntime::default(),
            replicas: Mutex::default(),
            open_finished: Notify::new(),
            closed_unflushed: Mutex::default(),
        }))
    }

    fn lock_replicas(&self) -> MutexGuard<'_, BTreeMap<GroupId, ReplicaSlot>> {
        self.replicas.lock()
    }

    /// Marks the group as being opened. The returned guard ends that state however the opening ends, also when a future
    /// is dropped.
    pub(super) fn start_opening(&self, group: GroupId, replica: ReplicaId) -> Result<OpeningGuard<'_>, OpenError> {
        match self.lock_replicas().entry(group) {
            std::collections::btree_map::Entry::Occupied(slot) => {
                let replica = match slot.get() {
                    ReplicaSlot::Opening(replica) => *replica,
                    ReplicaSlot::Open(replica) => replica.shared.replica,
                };
                Err(OpenError::AlreadyOpen { group, replica })
            }
            std::collections::btree_map::Entry::Vacant(slot) => {
                slot.insert(ReplicaSlot::Opening(replica));
                Ok(OpeningGuard { node: self, group, opened: None })
            }
        }
    }

    /// Returns the log of a replica, and creates it if it is missing.
    pub(super) async fn get_or_create_log(&self, group: GroupId, replica: ReplicaId) -> Result<log::Group, OpenError> {
        match self.directory.group(group).filter(|log| log.replica() == replica) {
            Some(log) => Ok(log),
            None => self.directory.create(group, replica).await.map_err(|source| OpenError::Log { group, source }),
        }
    }

    pub(crate) async fn bootstrap(
        &self,
        group: GroupId,
        replica: ReplicaId,
        voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Result<bool, OpenError> {
        let _opening = self.start_opening(group, replica)?;
        let log = self.get_or_create_log(group, replica).await?;
        if log.last().is_some() {
            return Ok(false);
        }
        let result = append_and_flush(&log, vec![initial_membership_entry(voters)]).await;
        result.map(|()| true).map_err(|source| OpenError::Log { group, source: source.into() })
    }

    pub(crate) async fn open(
        &self,
        group: GroupId,
        replica: ReplicaId,
        owner: Arc<dyn Owner>,
    ) -> Result<Arc<Replica>, OpenError> {
        let mut opening = self.start_opening(group, replica)?;
        let log = self.get_or_create_log(group, replica).await?;
        self.flush_if_reopened(group, &log).await.map_err(|source| OpenError::Log { group, source: source.into() })?;

        let rounds = self.rounds.for_current_runtime(&self.env, log.wal_waker());
        let messages = self.demux.add(group, replica);
        let started = Replica::start(
            group,
            replica,
            log,
            owner,
            self.options.clone(),
            self.net.clone(),
            self.env.clone(),
            messages,
            self.completions.sender_for_current_runtime(&self.env),
            rounds,
        );
        let started = started.await.map_err(|error| OpenError::Start { group, why: error.to_string() })?;
        opening.opened = Some(started.clone());
        Ok(started)
    }

    /// Flushes the log of a reopened group: a starting replica assumes that its whole log is durable, and would
    /// acknowledge it.
    async fn flush_if_reopened(&self, group: GroupId, log: &log::Group) -> io::Result<()> {
        if self.lock_groups_closed_without_flush().contains(&group) {
            append_and_flush(log, Vec::new()).await?;
            self.lock_groups_closed_without_flush().remove(&group);
        }
        Ok(())
    }

    fn lock_groups_closed_without_flush(&self) -> MutexGuard<'_, BTreeSet<GroupId>> {
        self.closed_unflushed.lock()
    }

    pub(crate) fn replica(&self, group: GroupId) -> Option<Arc<Replica>> {
        match self.lock_replicas().get(&group) {
            Some(ReplicaSlot::Open(replica)) => Some(replica.clone()),
            Some(ReplicaSlot::Opening(_)) | None => None,
        }
    }

    pub(crate) async fn close(&self, group: GroupId) {
        self.wait_until_opened(group).await;
        self.demux.remove(group);
        if let Some(replica) = self.replica(group) {
            self.lock_groups_closed_without_flush().insert(group);
            replica.stop().await;
            self.net.residency.record_close(group);
            let mut replicas = self.lock_replicas();
            replicas.remove(&group);
            self.net.residency.set_open(replicas.len());
        }
    }

    /// Waits until the group is no longer being opened. `close` needs this, or the tasks that the opening starts would
    /// outlive it.
    async fn wait_until_opened(&self, group: GroupId) {
        loop {
            let open_finished = self.open_finished.notified();
            if !matches!(self.lock_replicas().get(&group), Some(ReplicaSlot::Opening(_))) {
                return;
            }
            open_finished.await;
        }
    }

    pub(crate) async fn remove(&self, group: GroupId) -> io::Result<()> {
        self.close(group).await;
        self.lock_groups_closed_without_flush().remove(&group);
        if let Some(log) = self.directory.group(group) {
            crate::observe::replica_deleted(group, log.replica());
        }
        self.directory.remove(group).await
    }

    pub(crate) fn set_peers(&self, peers: Vec<Peer>) {
        let others = peers.iter().map(|peer| peer.node).filter(|node| *node != self.net.node).collect();
        self.detector.set_peers(others);
        self.net.rpc.network().set_peers(peers);
    }

    pub(crate) fn liveness(&self) -> watch::Receiver<BTreeMap<NodeId, PeerLiveness>> {
        self.net.liveness.clone()
    }

    pub(crate) async fn shutdown(&self) {
        let groups: Vec<GroupId> = self.lock_replicas().keys().copied().collect();
        for group in groups {
            self.close(group).await;
        }
        self.net.rpc.close();
    }
}

/// Appends entries and waits until they and all before them are on disk.
pub(super) async fn append_and_flush(log: &log::Group, entries: Vec<log::Entry>) -> io::Result<()> {
    let (done, flushed) = oneshot::channel();
    log.append(entries, Box::new(move |result| drop(done.send(result))));
    flushed.await.unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))
}

/// Builds a group's initial membership entry, in term 0: identical on every replica.
fn initial_membership_entry(voters: &BTreeMap<ReplicaId, NodeId>) -> log::Entry {
    let membership = Membership::from(voters.clone());
    to_log_entry(Entry {
        log_id: to_openraft_log_id(log::LogId { term: 0, index: 0 }),
        payload: EntryContent::Membership(membership),
    })
}

pub(super) struct OpeningGuard<'n> {
    node: &'n RaftNode,
    group: GroupId,
    opened: Option<Arc<Replica>>,
}

impl Drop for OpeningGuard<'_> {
    fn drop(&mut self) {
        match self.opened.take() {
            Some(replica) => drop(self.node.lock_replicas().insert(self.group, ReplicaSlot::Open(replica))),
            None => {
                self.node.demux.remove(self.group);
                self.node.lock_replicas().remove(&self.group);
            }
        }
        self.node.net.residency.set_open(self.node.lock_replicas().len());
        self.node.open_finished.notify_waiters();
    }
}
