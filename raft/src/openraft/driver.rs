//! The election driver, which replaces openraft's timers (ticks): it sends a leader's heartbeats and starts a
//! follower's elections.
//!
//! A leader sends heartbeats while it has recent proposals or uncommitted entries; otherwise the group is idle and its
//! lease expires. Beyond [`WARM_LEADERS_MAX`], a leader is idle as soon as a quorum has responded, and sends
//! no heartbeat while its lease lasts.
//!
//! A follower starts elections when its leader's node is suspected or has restarted, when its leader has
//! left the group, when no leader is known, or when it is asked to. Live voters campaign by rank: rank k waits k times
//! `rank_step` after the lease that it granted ends, and retries until a leader is known. In a newly bootstrapped group
//! one replica campaigns first; the others wait out a lease. A replica that has just started first asks for a leader,
//! except that the former leader campaigns at once: any successor has a higher term, and rejects its pre-vote.
//!
//! **Invariant:** a campaign is not interrupted while its votes are being synced: the waits follow the measured delays.
//! **Invariant:** a group with a live quorum does not stay leaderless: after `Timing::backstop`, a voter no longer
//! yields to the pre-votes of others.
//! **Invariant:** the heartbeat timers of all groups of a node are aligned, so that their heartbeats leave together.
//!
//! A lease is the time (`Timing::election_max`) after a message from a leader during which a follower rejects other
//! candidates. A voter's rank is the number of live voters that campaign before it. A node is suspected when the
//! failure detector considers it down.

mod follower;
mod leader;

use self::follower::LeaderStatus;
use super::{
    codec::{Request, Route},
    election_backoff::ElectionBackoff,
    heartbeat_history::HeartbeatHistory,
    instance::Instance,
    replica::{Replica, SharedReplicaState},
};
use crate::{
    NodeId, ReplicaId, clock,
    group::{Role, Timing},
    transport::{
        Lane,
        detector::{PeerLiveness, State, Subscription},
        rpc::ELECT,
    },
};
use futures_util::future::OptionFuture;
use highwater_util::Bug;
use openraft_rt::{WatchReceiver as _, WatchSender as _};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

/// A command to the driver.
pub(super) enum Command {
    /// A request to start an election, because the leader of this term cannot continue.
    Elect {
        /// The leader's term.
        term: u64,
    },
    /// A request from a replica that has just started, asking the leader to announce itself.
    FindLeader {
        /// The replica that asks.
        from: ReplicaId,
    },
    /// This replica cannot continue as leader of `term`: a leadership transfer failed, or its owner has resigned.
    Resign {
        /// The term that this replica gives up.
        term: u64,
    },
    /// The group has never had a leader, and this replica should campaign first.
    CampaignFirst,
}

/// Number of a node's leaders that send heartbeats for `Timing::idle` after a proposal, which saves their next proposal
/// a round trip. Without a limit, one record to each of thousands of groups causes 50 times as many heartbeats, whose
/// late responses then cost the leaders their quorums.
pub(super) const WARM_LEADERS_MAX: usize = 64;

/// Time for which a stopped leader keeps asking the voters to start an election. A voter that is unreachable for longer
/// notices the loss of the leader in other ways.
const ELECTION_REQUEST_RETRY_MAX: Duration = Duration::from_secs(60);

/// Factor on a simulated delay: the number of drivers assumed to run before this one when the failure detector wakes
/// all of them at once.
const SIMULATED_WAKEUP_DELAY_FACTOR: u32 = 50;

/// Number of consecutive syncs in an election: the candidate's vote, the voters' votes, and the first entry.
pub(super) const COMMITS_PER_ELECTION: u32 = 3;

/// The liveness of the nodes of a group's members and leader.
type LivenessMap = BTreeMap<NodeId, PeerLiveness>;

pub(super) struct ElectionDriver {
    replica: Arc<Replica>,
    /// The time of the replica's first load.
    started_at: Instant,
    /// The term that this replica led before it was opened, until it is first unloaded.
    led_term: Option<u64>,
    /// The highest term whose leader is treated as dead, because an election was requested.
    deposed_term: Option<u64>,
    /// The term that this replica leads but has given up.
    abandoned_term: Option<u64>,
    /// Whether this replica campaigns first, in a group that never had a leader.
    campaigns_first: bool,
    election: Option<ElectionState>,
    backoff: ElectionBackoff,
    /// The term at the last call of `step` that knew a leader or planned an election.
    previous_term: Option<u64>,
    /// The term for which this replica has already done the set-up of a new leader.
    leader_term: Option<u64>,
    /// The time at which the leader last started to send heartbeats, after being idle or paused; `None` while it is
    /// idle or does not lead.
    active_since: Option<Instant>,
    /// This leader's place among the node's [`WARM_LEADERS_MAX`].
    warm_permit: Option<OwnedSemaphorePermit>,
    /// Number of the heartbeat interval, counted from the node's `NodeNetwork::heartbeat_epoch`, in which the last
    /// heartbeat was sent.
    last_heartbeat_period: Option<u32>,
    /// The latest heartbeat periods, as many as fit in the longest quorum timeout.
    heartbeats: HeartbeatHistory,
    subscription: Subscription,
    previous_liveness: LivenessMap,
    /// Replicas that sent `FindLeader` since the previous step.
    restarted_replicas: Vec<ReplicaId>,
    /// The earliest time of this replica's next `FindLeader`.
    next_leader_request: Option<Instant>,
}

/// Election state while the group has no leader.
#[derive(Clone, Copy)]
struct ElectionState {
    leaderless_since: Instant,
    /// The instant from which the rank delay counts; moved forward when another replica's campaign is seen.
    rank_delay_start: Instant,
    term: u64,
    /// Whether another replica campaigns in this term, or is expected to.
    has_rival: bool,
    /// Whether `Timing::backstop` has passed.
    is_overdue: bool,
    /// Earliest time of the next attempt.
    next_attempt: Option<Instant>,
    /// The term before the last election attempt.
    term_before_attempt: Option<u64>,
    /// Number of election attempts so far. The delay doubles with each, so that the vote requests of many groups never
    /// crowd out the responses.
    attempts: u32,
}

impl ElectionDriver {
    pub(super) fn new(replica: Arc<Replica>, led_term: Option<u64>) -> Self {
        Self {
            subscription: replica.shared.net.liveness_subscribers.subscribe(),
            replica,
            started_at: clock::now(),
            led_term,
            deposed_term: None,
            abandoned_term: None,
            campaigns_first: false,
            election: None,
            backoff: ElectionBackoff::default(),
            previous_term: None,
            leader_term: None,
            active_since: None,
            warm_permit: None,
            last_heartbeat_period: None,
            heartbeats: HeartbeatHistory::default(),
            previous_liveness: LivenessMap::new(),
            restarted_replicas: Vec::new(),
            next_leader_request: None,
        }
    }

    /// Starts the timers of a replica that has been loaded for the first time.
    pub(super) fn start(&mut self, is_for_message: bool) {
        self.started_at = clock::now();
        // The message is most likely from a leader or a candidate, which makes asking for one unnecessary.
        let waits = is_for_message && self.led_term.is_none();
        self.next_leader_request = waits.then(|| self.started_at + self.timing().heartbeat_min);
    }

    /// Whether this replica campaigns as soon as it is loaded, without waiting for any timer.
    pub(super) fn campaigns_at_once(&self) -> bool {
        self.campaigns_first || self.led_term.is_some()
    }

    /// Drives an instance. Cancel safe while `Instance::is_driver_idle` is set.
    pub(super) async fn run(&mut self, instance: &Instance) -> ! {
        let mut roles = instance.role.subscribe();
        let mut last_activity = instance.last_activity.subscribe();

        loop {
            instance.is_driver_idle.store(false, Relaxed);
            let role = roles.borrow_and_update().clone();
            let liveness = self.watch_liveness(&role);
            drop(last_activity.borrow_and_update());
            let wake_at = self.step(instance, clock::now(), &role, liveness).await;

            let is_hopeless = || !role.leading && !instance.shared.net.has_live_majority(&role);
            instance.is_driver_idle.store(wake_at.is_none() || is_hopeless(), Relaxed);
            let is_idle_leader = role.leading && wake_at.is_none();
            tokio::select! {
                biased;
                Some(command) = instance.commands.recv() => self.handle_command(&command),
                _ = roles.changed() => {}
                () = self.subscription.changed() => {
                    if let Some(delay) = instance.env.injected_delay() {
                        tokio::time::sleep(delay * SIMULATED_WAKEUP_DELAY_FACTOR).await;
                    }
                }
                _ = last_activity.changed(), if is_idle_leader => {}
                Some(()) = OptionFuture::from(wake_at.map(tokio::time::sleep_until)) => {}
            }
        }
    }

    /// Returns the liveness of the nodes in `role`, and subscribes to its changes.
    pub(super) fn watch_liveness(&mut self, role: &Role) -> LivenessMap {
        let net = &self.replica.shared.net;
        let nodes = role.members.values().map(|member| member.node).chain(role.leader.map(|(_, node)| node));
        self.subscription.set_nodes(nodes.filter(|node| *node != net.node));
        let liveness = net.liveness.borrow();
        self.subscription.nodes().iter().filter_map(|node| Some((*node, *liveness.get(node)?))).collect()
    }

    /// Waits until the result of [`watch_liveness`](Self::watch_liveness) may have changed. Cancel safe.
    pub(super) async fn liveness_changed(&self) {
        self.subscription.changed().await;
    }

    /// Forgets the state that belongs to an instance that is being unloaded.
    pub(super) fn suspend(&mut self) {
        self.led_term = None;
        self.election = None;
        self.warm_permit = None;
        self.heartbeats = HeartbeatHistory::default();
    }

    /// Whether an unloaded leader has a follower that has restarted, or that has returned and `may_lag`.
    pub(super) fn has_returned_follower(&self, liveness: &LivenessMap, may_lag: bool) -> bool {
        let role = self.replica.role.borrow();
        let has_recovered = || may_lag && !self.newly_recovered_replicas(&role, liveness).is_empty();
        role.leading && (!self.restarted_replicas.is_empty() || has_recovered())
    }

    /// Returns the delay after which an unloaded replica has to be loaded for an election; `None` if none is due.
    pub(super) fn election_delay(&self, liveness: &LivenessMap) -> Option<Duration> {
        let role = self.replica.role.borrow();
        if role.leading {
            return (self.abandoned_term == Some(role.term)).then_some(Duration::ZERO);
        }

        let is_voter = role.members.get(&self.replica.shared.replica).is_some_and(|member| member.voter);
        let has_leader = matches!(self.leader_status(clock::now(), &role, liveness), LeaderStatus::Alive);
        // Each node thus queues first the groups in which it campaigns first; their vote requests load the others.
        (is_voter && !has_leader && self.replica.shared.net.has_live_majority(&role))
            .then(|| self.campaign_rank(&role, liveness) * self.rank_step())
    }

    fn timing(&self) -> &Timing {
        &self.replica.shared.options.timing
    }

    /// Returns the time between the campaigns of two voters. It must let the first win, and reach the second.
    fn rank_step(&self) -> Duration {
        self.timing().rank_step + 2 * self.replica.shared.net.round_trip()
    }

    pub(super) fn handle_command(&mut self, command: &Command) {
        match command {
            Command::Elect { term } => self.deposed_term = self.deposed_term.max(Some(*term)),
            Command::Resign { term } => self.abandoned_term = Some(*term),
            Command::FindLeader { from } => self.restarted_replicas.push(*from),
            Command::CampaignFirst => (self.campaigns_first, self.election) = (true, None),
        }
    }

    /// Sends due heartbeats or starts a due election; returns when to run next.
    async fn step(&mut self, instance: &Instance, now: Instant, role: &Role, liveness: LivenessMap) -> Option<Instant> {
        let applied_term = self.replica.shared.applied.get().map(|applied_term| applied_term.term);
        self.backoff.update(now, role.term, applied_term);

        let next = if role.leading {
            self.campaigns_first = false;
            self.election = None;
            self.step_leader(instance, now, role, &liveness).await
        } else {
            self.leader_term = None;
            self.abandoned_term = None;
            self.warm_permit = None;
            self.active_since = None;
            instance.resume_heartbeats();
            self.step_follower(instance, now, role, &liveness).await
        };

        debug_assert!(self.previous_term <= Some(role.term), "the term must not decrease");
        debug_assert!(self.election.is_none() || !role.leading, "a leader does not campaign");
        // A replica that still looks for a leader after its start must remember that another has begun to campaign.
        if role.leader.is_some() || self.election.is_some() || self.previous_term.is_none() {
            self.previous_term = Some(role.term);
        }
        self.previous_liveness = liveness;
        self.restarted_replicas.clear();
        next
    }
}

/// Whether a node has restarted or recovered since the last check, even from a suspicion that started and ended in
/// between.
fn has_restarted_or_recovered(previous: Option<&PeerLiveness>, current: Option<&PeerLiveness>) -> bool {
    match (previous, current) {
        (Some(previous), Some(current)) if current.state == State::Alive => {
            let was_suspected = previous.suspicions != current.suspicions && !Bug::SuspicionUnseen.is_injected();
            previous.boot != current.boot || previous.state != State::Alive || was_suspected
        }
        (None, Some(current)) => current.state == State::Alive,
        _ => false,
    }
}

fn is_suspected(liveness: &LivenessMap, node: NodeId) -> bool {
    liveness.get(&node).is_some_and(|peer| matches!(peer.state, State::Suspected(_)))
}

/// Asks all other voters to start an election, because the leader of the current term cannot continue.
pub(super) fn request_election(replica: &Replica) {
    let role = replica.role.borrow().clone();
    send_to_voters(replica, &role, &Request::Elect { term: role.term });
}

/// Asks the other voters to start an election, retrying until each has responded or `ELECTION_REQUEST_RETRY_MAX` has
/// passed. Used when a leading replica stops: its node stays up, so the failure detector would not alert the voters.
pub(super) fn request_election_with_retries(replica: &Replica) {
    let role = replica.role.borrow().clone();
    let timing = &replica.shared.options.timing;
    let timeout = timing.heartbeat;
    let retry_delay = timing.transfer;

    for (node, route) in other_voters(&replica.shared, &role) {
        let net = replica.shared.net.clone();
        let request = Request::Elect { term: role.term }.encode(route);
        replica.env.spawn(async move {
            let deadline = clock::now() + ELECTION_REQUEST_RETRY_MAX;
            let call = || net.rpc.call(node, Lane::Control, route.group.0, ELECT, request.clone(), timeout);
            while call().await.is_err() && clock::now() < deadline {
                tokio::time::sleep(retry_delay).await;
            }
        });
    }
}

/// Asks the leader, if there is one, to announce itself.
fn find_leader(replica: &Replica, role: &Role) {
    send_to_voters(replica, role, &Request::FindLeader);
}

fn send_to_voters(replica: &Replica, role: &Role, request: &Request) {
    let shared = &replica.shared;
    for (node, route) in other_voters(shared, role) {
        // Best effort: the request is repeated, and the voters' own timers are the fallback.
        let _ = shared.net.rpc.send_one_way(node, Lane::Control, shared.group.0, ELECT, request.encode(route));
    }
}

fn other_voters(shared: &SharedReplicaState, role: &Role) -> impl Iterator<Item = (NodeId, Route)> {
    let others = role.members.iter().filter(|(to, member)| member.voter && **to != shared.replica);
    others.map(|(to, member)| (member.node, Route { group: shared.group, from: shared.replica, to: *to }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BootId, transport::detector::Suspicion};

    #[test]
    fn peer_is_recognized_as_recovered_even_if_its_whole_outage_fell_between_two_checks() {
        let peer = |boot, state, suspicions| PeerLiveness { boot: Some(BootId(boot)), state, suspicions };
        let suspected = State::Suspected(Suspicion::Silent);
        let alive = peer(1, State::Alive, 4);
        let returned = |now: PeerLiveness| has_restarted_or_recovered(Some(&peer(1, State::Alive, 4)), Some(&now));

        assert!(!returned(alive) && !returned(peer(1, suspected, 5)));
        assert!(returned(peer(1, State::Alive, 5)), "a suspicion between two checks must reset the backoff");
        assert!(returned(peer(2, State::Alive, 4)));
        assert!(
            has_restarted_or_recovered(Some(&peer(1, suspected, 5)), Some(&peer(1, State::Alive, 5)))
                && has_restarted_or_recovered(None, Some(&alive))
        );
        assert!(!has_restarted_or_recovered(Some(&alive), None));
    }
}
