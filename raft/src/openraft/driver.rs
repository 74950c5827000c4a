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
//! one replica campaigns first; the others wait out a lease.
//!
//! **Invariant:** a group with a live quorum does not stay leaderless: after `Timing::backstop`, openraft's own
//! election timer is on.
//! **Invariant:** the heartbeat timers of all groups of a node are aligned, so that their heartbeats leave together.
//!
//! A lease is the time (`Timing::election_max`) after a message from a leader during which a follower rejects other
//! candidates. A voter's rank is the number of live voters that campaign before it. A node is suspected when the
//! failure detector considers it down.

use super::{
    codec::Request,
    codec::Route,
    election_backoff::ElectionBackoff,
    heartbeat_history::{Heartbeat, HeartbeatHistory},
    instance::Instance,
    replica::{Replica, SharedReplicaState},
};
use crate::{
    GroupId, NodeId, ReplicaId, clock,
    group::{Member, Role, Timing},
    observe,
    transport::{
        Lane,
        detector::{PeerLiveness, State},
        rpc::ELECT,
    },
};
use ::openraft::ServerState;
use futures_util::future::OptionFuture;
use highwater_util::{Backoff, Bug};
use openraft_rt::{Instant as _, WatchReceiver};
use std::{
    collections::BTreeMap,
    convert::Infallible,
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
/// Number of leases for which a leader waits for a live quorum while its node has that many active leaders.
const CROWDED_QUORUM_TIMEOUT_LEASES: u32 = 8;

/// Number of election attempts after which the delays between attempts get random jitter.
const ATTEMPTS_WITHOUT_JITTER: u32 = 4;
/// Time for which a stopped leader keeps asking the voters to start an election. A voter that is unreachable for longer
/// notices the loss of the leader in other ways.
const ELECTION_REQUEST_RETRY_MAX: Duration = Duration::from_secs(60);

/// Factor on a simulated delay: the number of drivers assumed to run before this one when the failure detector wakes
/// all of them at once.
const SIMULATED_WAKEUP_DELAY_FACTOR: u32 = 50;

type LivenessMap = BTreeMap<NodeId, PeerLiveness>;

pub(super) struct ElectionDriver {
    replica: Arc<Replica>,
    opened_at: Instant,
    /// The highest term whose leader is treated as dead, because an election was requested.
    deposed_term: Option<u64>,
    /// The term that this replica leads but has given up.
    abandoned_term: Option<u64>,
    /// Whether this replica campaigns first, in a group that never had a leader.
    campaigns_first: bool,
    election: Option<ElectionState>,
    backoff: ElectionBackoff,
    /// The term at the previous call of `step`.
    previous_term: Option<u64>,
    fallback_timer_enabled: bool,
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
    previous_liveness: LivenessMap,
    /// Replicas that sent `FindLeader` since the previous step.
    restarted_replicas: Vec<ReplicaId>,
    /// The time at which this replica last sent `FindLeader`.
    leader_requested_at: Option<Instant>,
}

/// Election state while the group has no leader.
#[derive(Clone, Copy)]
struct ElectionState {
    leaderless_since: Instant,
    /// The instant from which the rank delay counts; moved forward when another replica's campaign is seen.
    rank_delay_start: Instant,
    term: u64,
    /// Earliest time of the next attempt.
    next_attempt: Option<Instant>,
    /// The term before the last election attempt.
    term_before_attempt: Option<u64>,
    /// Number of election attempts so far. The delay doubles with each, so that the vote requests of many groups never
    /// crowd out the responses.
    attempts: u32,
}

impl ElectionDriver {
    pub(super) fn new(replica: Arc<Replica>) -> Self {
        Self {
            replica,
            opened_at: clock::now(),
            deposed_term: None,
            abandoned_term: None,
            campaigns_first: false,
            election: None,
            backoff: ElectionBackoff::default(),
            previous_term: None,
            fallback_timer_enabled: false,
            leader_term: None,
            active_since: None,
            warm_permit: None,
            last_heartbeat_period: None,
            heartbeats: HeartbeatHistory::default(),
            previous_liveness: LivenessMap::new(),
            restarted_replicas: Vec::new(),
            leader_requested_at: None,
        }
    }

    /// Drives an instance. Cancel safe while `Instance::is_driver_idle` is set.
    pub(super) async fn run(&mut self, instance: &Instance) -> Infallible {
        let mut roles = instance.role.subscribe();
        let mut liveness = instance.shared.net.liveness.clone();
        let mut last_activity = instance.last_activity.subscribe();

        loop {
            instance.is_driver_idle.store(false, Relaxed);
            let role = roles.borrow_and_update().clone();
            let current_liveness = liveness.borrow_and_update().clone();
            last_activity.borrow_and_update();
            let wake_at = self.step(instance, clock::now(), &role, current_liveness).await;

            let is_hopeless = || !role.leading && !instance.shared.net.has_live_majority(&role);
            instance.is_driver_idle.store(wake_at.is_none() || is_hopeless(), Relaxed);
            let is_idle_leader = role.leading && wake_at.is_none();
            tokio::select! {
                biased;
                Some(command) = instance.commands.recv() => self.handle_command(&command),
                _ = roles.changed() => {}
                changed = liveness.changed() => match (changed, instance.env.injected_delay()) {
                    // The failure detector has stopped, and this node stops with it.
                    (Err(_), _) => return std::future::pending().await,
                    (Ok(()), Some(delay)) => tokio::time::sleep(delay * SIMULATED_WAKEUP_DELAY_FACTOR).await,
                    (Ok(()), None) => {}
                },
                _ = last_activity.changed(), if is_idle_leader => {}
                Some(()) = OptionFuture::from(wake_at.map(tokio::time::sleep_until)) => {}
            }
        }
    }

    /// Forgets the state that belongs to an instance that is being unloaded.
    pub(super) fn suspend(&mut self) {
        self.election = None;
        self.fallback_timer_enabled = false;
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
            .then(|| self.campaign_rank(&role, liveness) * self.timing().rank_step)
    }

    fn timing(&self) -> &Timing {
        &self.replica.shared.options.timing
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
        let applied_term = self.replica.shared.applied.borrow().map(|applied_term| applied_term.term);
        self.backoff.update(now, role.term, applied_term);

        let next = if role.leading {
            self.campaigns_first = false;
            self.clear_election(instance);
            self.step_leader(instance, now, role, &liveness).await
        } else {
            self.leader_term = None;
            self.abandoned_term = None;
            self.warm_permit = None;
            self.active_since = None;
            instance.resume_heartbeats();
            self.step_follower(instance, now, role, &liveness).await
        };

        self.previous_term = Some(role.term);
        self.previous_liveness = liveness;
        self.restarted_replicas.clear();
        next
    }

    async fn step_leader(
        &mut self,
        instance: &Instance,
        now: Instant,
        role: &Role,
        liveness: &LivenessMap,
    ) -> Option<Instant> {
        if self.leader_term != Some(role.term) {
            self.leader_term = Some(role.term);
            // A quorum has just elected this replica, so an earlier heartbeat pause no longer applies.
            instance.resume_heartbeats();
            tracing::debug!(group = %self.replica.shared.group, term = role.term, "became leader");
            observe::leader_elected(self.replica.shared.group, self.replica.shared.replica, role.term);
            instance.last_activity.send_if_modified(|last_activity| {
                *last_activity = now;
                false
            });
        }

        let mut returned = self.newly_recovered_replicas(role, liveness);
        returned.append(&mut self.restarted_replicas);
        let any_returned = !returned.is_empty();
        if any_returned {
            // Returning replicas may not know the leader, and replication to them may be in a long backoff.
            let _ = instance.raft.trigger().reset_backoff(returned).await;
        }

        if self.abandoned_term == Some(role.term) {
            // Replication continues: a candidate that lacks entries of this replica would not get its vote.
            if any_returned {
                observe::reached("leader that gave up goes on sending");
            }
            request_election(&self.replica);
            return Some(now + self.timing().transfer);
        }

        let active = self.is_active(instance, now);
        if active && self.active_since.is_none() {
            // The first heartbeat waits for the next period, to leave with those of all other groups.
            self.active_since = Some(now);
            self.last_heartbeat_period = Some(self.heartbeat_period(now));
            self.heartbeats.clear();
        } else if !active {
            self.active_since = None;
        }
        if let Some(until) = self.pause_heartbeats_if_quorum_lost(instance, now, role, liveness) {
            return Some(until);
        }

        // One heartbeat per period, however late in it this replica runs.
        let next = self.next_heartbeat_at(now);
        let due = self.last_heartbeat_period != Some(self.heartbeat_period(now));
        let due = if Bug::LateLeaderGivesUp.is_injected() { next - now > self.timing().heartbeat * 7 / 8 } else { due };
        if any_returned || (active && due) {
            let heartbeat = match any_returned || self.needs_heartbeat(instance, now, role, liveness) {
                true => Heartbeat::Sent,
                false => Heartbeat::Skipped,
            };
            if due {
                self.last_heartbeat_period = Some(self.heartbeat_period(now));
                let lease = self.timing().election_max;
                let timeout_max = self.backoff.scale(lease).max(lease * CROWDED_QUORUM_TIMEOUT_LEASES);
                let periods_max = self.heartbeat_periods_in(timeout_max);
                self.heartbeats.record(now, heartbeat, periods_max);
            }
            if heartbeat == Heartbeat::Sent {
                let _ = instance.raft.trigger().heartbeat().await;
            }
        }

        active.then_some(next)
    }

    /// Whether an active leader sends the heartbeat of this period. On a crowded node responses are late because of the
    /// load, and a heartbeat for each late response would delay them further.
    fn needs_heartbeat(&self, instance: &Instance, now: Instant, role: &Role, liveness: &LivenessMap) -> bool {
        if !self.is_crowded_with_live_quorum(role, liveness) {
            return true;
        }

        let lease = self.timing().election_max;
        let acked = instance.raft.data_metrics().borrow_watched().last_quorum_acked;
        let ack_age = acked.map_or(Duration::MAX, |acked| acked.elapsed());
        if self.warm_permit.is_some() {
            return ack_age >= lease / 2;
        }

        // The other leaders take turns, and each sends one heartbeat per lease.
        let periods_per_lease = (lease.as_nanos() / self.timing().heartbeat.as_nanos().max(1)).max(1);
        let turn = u128::from(self.heartbeat_period(now)) + u128::from(self.replica.shared.group.0);
        ack_age >= lease && turn.is_multiple_of(periods_per_lease)
    }

    /// Pauses the heartbeats of a leader that gets no responses from a quorum, and returns when the pause ends.
    /// Followers that still received them would reject other candidates forever. The pause lasts two leases; the leader
    /// then sends heartbeats for one lease to probe for a quorum.
    fn pause_heartbeats_if_quorum_lost(
        &mut self,
        instance: &Instance,
        now: Instant,
        role: &Role,
        liveness: &LivenessMap,
    ) -> Option<Instant> {
        let lease = self.timing().election_max;
        let quorum_timeout = match self.is_crowded_with_live_quorum(role, liveness) {
            true => lease * CROWDED_QUORUM_TIMEOUT_LEASES,
            false => self.backoff.scale(lease),
        };

        let mut paused_until = instance.heartbeats_paused_until.lock();
        if let Some(until) = paused_until.filter(|until| now < *until) {
            return Some(until);
        }
        if paused_until.take().is_some() {
            self.active_since = self.active_since.map(|_| now);
            self.heartbeats.clear();
        }

        let active_since = self.active_since?;
        if role.members.values().filter(|member| member.voter).count() < 2 || now - active_since <= quorum_timeout {
            return None;
        }

        // Time since the sending of the newest message that a quorum has acknowledged.
        let ack_age = instance.raft.data_metrics().borrow_watched().last_quorum_acked.map(|ack_age| ack_age.elapsed());
        if ack_age.is_some_and(|ack_age| ack_age <= quorum_timeout) {
            return None;
        }

        // A leader that was stalled itself has sent fewer heartbeats since, or has not read the responses yet.
        // Skipped heartbeats count only while the node is crowded: no follower could have responded to them.
        let is_crowded = self.replica.shared.net.is_crowded();
        let is_counted = |heartbeat: Heartbeat| is_crowded || heartbeat == Heartbeat::Sent;
        let first = self.heartbeats.start_of_latest(self.heartbeat_periods_in(quorum_timeout), is_counted);
        let all_unacknowledged = first.is_some_and(|first| ack_age.is_none_or(|ack_age| now - first < ack_age));
        if !all_unacknowledged && !Bug::LateLeaderGivesUp.is_injected() {
            return None;
        }

        let until = now + 2 * lease;
        *paused_until = Some(until);
        drop(paused_until);
        self.backoff.record_quorum_loss(now);
        tracing::warn!(
            raft_group = %self.replica.shared.log.name(),
            term = role.term,
            "leader lost its quorum; pausing heartbeats so that other replicas can elect a leader"
        );
        request_election(&self.replica);
        Some(until)
    }

    /// Whether this node has many active leaders, and the failure detector suspects only a minority of the voters. Late
    /// responses then mean overload, to which elections would add.
    fn is_crowded_with_live_quorum(&self, role: &Role, liveness: &LivenessMap) -> bool {
        let voters = || role.members.values().filter(|member| member.voter);
        self.replica.shared.net.is_crowded()
            && 2 * voters().filter(|member| is_suspected(liveness, member.node)).count() < voters().count()
    }

    /// Returns the replicas whose node has restarted or recovered from a suspicion since the previous step.
    fn newly_recovered_replicas(&self, role: &Role, liveness: &LivenessMap) -> Vec<ReplicaId> {
        let returned = role.members.iter().filter(|(_, member)| {
            has_restarted_or_recovered(self.previous_liveness.get(&member.node), liveness.get(&member.node))
        });
        returned.map(|(replica, _)| *replica).collect()
    }

    /// Whether this leader sends heartbeats. One that has no response to its last proposal always does, so that it
    /// notices the loss of its quorum.
    fn is_active(&mut self, instance: &Instance, now: Instant) -> bool {
        let quiet_time = now - *instance.last_activity.borrow();
        if quiet_time >= self.timing().idle {
            self.warm_permit = None;
            return Self::has_uncommitted(instance);
        }

        // A warm leader stays loaded, and so do its followers.
        if self.warm_permit.is_none() && !self.replica.shared.net.residency.is_crowded() {
            self.warm_permit = self.replica.shared.net.warm_leaders.clone().try_acquire_owned().ok();
        }
        let is_confirmed = || {
            let acked = instance.raft.data_metrics().borrow_watched().last_quorum_acked;
            acked.is_some_and(|acked| acked.elapsed() <= quiet_time)
        };
        self.warm_permit.is_some() || Self::has_uncommitted(instance) || !is_confirmed()
    }

    fn has_uncommitted(instance: &Instance) -> bool {
        let metrics = instance.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: Option<&super::types::LogId>| id.map(|id| id.index);
        index(metrics.last_log.as_ref()) > index(metrics.local_committed.as_ref())
    }

    fn heartbeat_period(&self, now: Instant) -> u32 {
        let periods =
            (now - self.replica.shared.net.heartbeat_epoch).as_nanos() / self.timing().heartbeat.as_nanos().max(1);
        u32::try_from(periods).unwrap_or(u32::MAX)
    }

    /// Returns the number of heartbeat periods in `duration`, rounded up.
    fn heartbeat_periods_in(&self, duration: Duration) -> usize {
        let periods = duration.as_nanos().div_ceil(self.timing().heartbeat.as_nanos().max(1));
        usize::try_from(periods).unwrap_or(usize::MAX)
    }

    fn next_heartbeat_at(&self, now: Instant) -> Instant {
        self.replica.shared.net.heartbeat_epoch + self.timing().heartbeat * (self.heartbeat_period(now) + 1)
    }

    async fn step_follower(
        &mut self,
        instance: &Instance,
        now: Instant,
        role: &Role,
        liveness: &LivenessMap,
    ) -> Option<Instant> {
        if !self.may_campaign(instance, role) {
            self.clear_election(instance);
            return None;
        }

        let rank_delay = match self.leader_status(now, role, liveness) {
            LeaderStatus::Alive => {
                self.campaigns_first = false;
                self.clear_election(instance);
                return None;
            }
            LeaderStatus::Leaving { until } => {
                self.clear_election(instance);
                return Some(until);
            }
            LeaderStatus::Unknown { until } => {
                let next =
                    self.leader_requested_at.map_or(now, |requested_at| requested_at + self.timing().heartbeat_min);
                if now >= next {
                    self.leader_requested_at = Some(now);
                    find_leader(&self.replica, role);
                }
                return Some(until.min(next.max(now) + self.timing().heartbeat_min));
            }
            LeaderStatus::Dead if self.campaigns_first => Duration::ZERO,
            LeaderStatus::Dead => self.campaign_rank(role, liveness) * self.backoff.scale(self.timing().rank_step),
        };

        let lease = self.timing().election_max;
        let yields_to_first = self.is_newly_bootstrapped() && !self.campaigns_first;
        let default_lease_end = if yields_to_first { self.opened_at + lease } else { self.opened_at };
        let lease_end =
            self.replica.shared.leader_contact().map_or(default_lease_end, |contact| contact.received_at + lease);

        let campaigning = instance.raft.server_metrics().borrow_watched().state == ServerState::Candidate;
        // A new term without a leader means that another replica campaigns, most likely the target of a leadership
        // transfer. It has passed a pre-vote, and campaigning against it now would end its term.
        let has_rival = !campaigning && self.previous_term.is_some_and(|seen| seen < role.term);
        let request_timeout = self.backoff.scale(self.timing().heartbeat);
        let head_start = if has_rival { request_timeout } else { Duration::ZERO };
        let base = now.max(lease_end) + head_start;

        let fallback_delay = self.backoff.scale(self.timing().backstop);
        let election = self.election.get_or_insert(ElectionState {
            leaderless_since: base,
            rank_delay_start: base,
            term: role.term,
            next_attempt: None,
            term_before_attempt: None,
            attempts: 0,
        });
        if election.term != role.term {
            election.term = role.term;
            election.rank_delay_start = now + head_start;
        }

        // A running campaign gets one request timeout before the next starts.
        let mut due = election.rank_delay_start + if campaigning { request_timeout } else { rank_delay };
        let fallback = election.leaderless_since + fallback_delay;
        due = election.next_attempt.map_or(due, |next| due.max(next));
        if now >= due {
            // The term rises only after a majority has granted a pre-vote.
            if campaigning && election.term_before_attempt.is_some_and(|term| term < role.term) {
                observe::reached("split vote");
            }
            election.term_before_attempt = Some(role.term);

            let timing = &self.replica.shared.options.timing;
            let delay_max = self.backoff.scale(timing.election_min);
            let delay = Backoff::new(timing.retry, delay_max).delay(election.attempts.min(8));
            // Jitter keeps two candidates from splitting the vote repeatedly. The first attempts need none: they meet
            // unexpired leases.
            let jitter_max = if election.attempts < ATTEMPTS_WITHOUT_JITTER { Duration::ZERO } else { delay };
            let jitter_max_us = u64::try_from(jitter_max.as_micros()).unwrap_or(u64::MAX);
            due = now + delay + Duration::from_micros(self.replica.env.random_below(jitter_max_us));
            election.next_attempt = Some(due);
            election.attempts = election.attempts.saturating_add(1);

            tracing::debug!(
                group = %self.replica.shared.group,
                term = role.term,
                attempt = election.attempts,
                "starting election"
            );
            let _ = instance.raft.trigger().elect(true).await;
        }

        if now >= fallback && !self.fallback_timer_enabled {
            tracing::warn!(
                raft_group = %self.replica.shared.log.name(),
                term = role.term,
                "Raft group has no leader; enabling the fallback election timer"
            );
            instance.raft.runtime_config().tick(true);
            self.fallback_timer_enabled = true;
        }

        // Wake up in time to switch openraft's own timer on, even if this replica's next attempt is later.
        Some(if self.fallback_timer_enabled { due } else { due.min(fallback) })
    }

    /// Whether this replica may campaign: it is a voter in the newest or in the last committed membership. The latter
    /// matters for a leader that removed itself: it may be the only replica left with the entry that removes it, and no
    /// candidate without that entry can win.
    fn may_campaign(&self, instance: &Instance, role: &Role) -> bool {
        let me = self.replica.shared.replica;
        let metrics = instance.raft.server_metrics();
        role.members.get(&me).is_some_and(|member| member.voter)
            || metrics.borrow_watched().committed_membership_config.membership().voter_ids().any(|voter| voter == me)
    }

    fn leader_status(&self, now: Instant, role: &Role, liveness: &LivenessMap) -> LeaderStatus {
        if self.deposed_term.is_some_and(|deposed| role.term <= deposed) {
            return LeaderStatus::Dead;
        }

        let grace_end = self.opened_at + self.timing().suspicion;
        let contact_in_term = self.replica.shared.leader_contact().filter(|contact| contact.term == role.term);
        match (role.leader, contact_in_term) {
            // This replica has just started: a live leader will respond to `FindLeader` with a heartbeat.
            (_, None)
                if now < grace_end
                    && role.members.values().filter(|member| member.voter).count() > 1
                    && !self.is_newly_bootstrapped() =>
            {
                LeaderStatus::Unknown { until: grace_end }
            }
            (Some((_, node)), _) if is_suspected(liveness, node) => LeaderStatus::Dead,
            (Some((leader, node)), Some(contact)) => {
                let boot = liveness.get(&node).and_then(|peer| peer.boot);
                let restarted = contact.boot.is_some() && boot.is_some() && contact.boot != boot;
                let until = contact.received_at + self.timing().election_max;
                match role.members.contains_key(&leader) {
                    _ if restarted => LeaderStatus::Dead,
                    true => LeaderStatus::Alive,
                    false if now < until => LeaderStatus::Leaving { until },
                    false => LeaderStatus::Dead,
                }
            }
            _ => LeaderStatus::Dead,
        }
    }

    /// Whether the group was only just created: its log holds no more than the initial membership.
    fn is_newly_bootstrapped(&self) -> bool {
        self.replica.shared.log.last().is_none_or(|last| last.index == 0)
    }

    fn campaign_rank(&self, role: &Role, liveness: &LivenessMap) -> u32 {
        let shared = &self.replica.shared;
        let is_live = |node: NodeId| {
            node == shared.net.node || liveness.get(&node).is_some_and(|peer| peer.state == State::Alive)
        };
        let is_full = |node: NodeId| shared.net.full_nodes.contains(node);

        // Voters with a full disk come after all others.
        let is_peer_of_same_kind = |node: NodeId| is_live(node) && is_full(node) == is_full(shared.net.node);
        let rank = campaign_rank(shared.group, shared.replica, &role.members, is_peer_of_same_kind);
        let with_space =
            role.members.values().filter(|member| member.voter && is_live(member.node) && !is_full(member.node));
        let preferred = if is_full(shared.net.node) { with_space.count() } else { 0 };
        rank.saturating_add(u32::try_from(preferred).unwrap_or(u32::MAX))
    }

    fn clear_election(&mut self, instance: &Instance) {
        self.election = None;
        if self.fallback_timer_enabled {
            instance.raft.runtime_config().tick(false);
            self.fallback_timer_enabled = false;
        }
    }
}

/// Counts the live voters that campaign before `replica`. The order is that of replica ids, rotated by the group id.
fn campaign_rank(
    group: GroupId,
    replica: ReplicaId,
    members: &BTreeMap<ReplicaId, Member>,
    is_live: impl Fn(NodeId) -> bool,
) -> u32 {
    let voters: Vec<_> = members.iter().filter(|(_, member)| member.voter).collect();
    let first = usize::try_from(group.0 % u64::try_from(voters.len().max(1)).unwrap_or(1)).unwrap_or(0);
    let order = voters.iter().cycle().skip(first).take(voters.len());
    let preceding = order.take_while(|(other, _)| **other != replica).filter(|(_, member)| is_live(member.node));
    u32::try_from(preceding.count()).unwrap_or(u32::MAX)
}

/// A follower's view of the leader.
enum LeaderStatus {
    Alive,
    /// The leader is no longer a member of the group: it is about to step down, and counts as dead from `until`, when
    /// its lease ends.
    Leaving {
        until: Instant,
    },
    /// This replica has just started and has received no message from a leader yet.
    Unknown {
        until: Instant,
    },
    Dead,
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

    /// Returns members 1..=n, each on the node of its own number; the last is a learner.
    fn members(n: u32) -> BTreeMap<ReplicaId, Member> {
        (1..=n).map(|id| (ReplicaId(id.into()), Member { node: NodeId(id), voter: id < n })).collect()
    }

    fn ranks(group: u64, n: u32, is_live: impl Fn(NodeId) -> bool) -> Vec<u32> {
        let members = members(n);
        let voters = (1..n).map(|id| campaign_rank(GroupId(group), ReplicaId(id.into()), &members, &is_live));
        voters.collect()
    }

    #[test]
    fn voters_start_elections_in_replica_id_order_rotated_by_raft_group_id() {
        let all_live = |_| true;
        assert_eq!(ranks(0, 4, all_live), [0, 1, 2]);
        assert_eq!(ranks(1, 4, all_live), [2, 0, 1]);
        assert_eq!(ranks(2, 4, all_live), [1, 2, 0]);
        assert_eq!(ranks(3, 4, all_live), ranks(0, 4, all_live));
        assert_eq!(ranks(7, 6, all_live), [3, 4, 0, 1, 2]);
    }

    #[test]
    fn order_of_election_candidates_excludes_dead_voters() {
        let all_except = |dead: u32| move |node: NodeId| node != NodeId(dead);
        assert_eq!(
            ranks(0, 4, all_except(1)),
            [0, 0, 1],
            "a replica has a rank even if its own node is considered dead"
        );
        assert_eq!(ranks(1, 4, all_except(3))[..2], [1, 0]);
        assert_eq!(ranks(0, 6, |node| node.0 > 3)[3..], [0, 1]);
    }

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

    #[test]
    fn order_of_election_candidates_excludes_learners() {
        let voter = |id: u64| Member { node: NodeId(9), voter: id != 2 };
        let members = (1..=3).map(|id| (ReplicaId(id), voter(id))).collect();
        assert_eq!(campaign_rank(GroupId(0), ReplicaId(3), &members, |_| true), 1);
        assert_eq!(campaign_rank(GroupId(0), ReplicaId(5), &BTreeMap::new(), |_| true), 0);
    }
}
