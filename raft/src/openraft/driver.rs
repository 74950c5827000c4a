//! The election driver, which replaces openraft's timers (ticks): it sends a leader's heartbeats and starts a
//! follower's elections.
//!
//! A leader sends heartbeats while it has recent proposals or uncommitted entries; otherwise the group is idle and its
//! lease expires. A follower starts elections when its leader's node is suspected or has restarted, when its leader has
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
    patience::Patience,
    replica::{Replica, Shared},
};
use crate::{
    GroupId, NodeId, ReplicaId, clock,
    group::{Member, Role, Timing},
    observe,
    transport::{
        Lane,
        detector::{Life, State},
        rpc::ELECT,
    },
};
use ::openraft::ServerState;
use futures_util::future::OptionFuture;
use highwater_util::{Backoff, Bug};
use openraft_rt::{Instant as _, WatchReceiver};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// A command to the driver.
pub(super) enum Command {
    /// A request to start an election, because the leader of this term cannot continue.
    Elect {
        /// The leader's term.
        term: u64,
    },
    /// A request from a replica that has just started, asking the leader to announce itself.
    Greet {
        /// The replica that asks.
        from: ReplicaId,
    },
    /// This replica cannot continue as leader of `term`, because a leadership transfer failed.
    Abandoned {
        /// The term in which the transfer failed.
        term: u64,
    },
    /// The group has never had a leader, and this replica should campaign first.
    StandFirst,
}

/// Number of election attempts after which the delays between attempts get random jitter.
const TRIES_APART: u32 = 4;
/// Time for which a stopped leader keeps asking the voters to start an election. A voter that is unreachable for longer
/// notices the loss of the leader in other ways.
const ASKED_AT_MOST: Duration = Duration::from_secs(60);

/// Factor on a simulated delay: the number of drivers assumed to run before this one when the failure detector wakes
/// all of them at once.
const DRIVERS_BEFORE: u32 = 50;

type Lives = BTreeMap<NodeId, Life>;

struct Driver {
    replica: Arc<Replica>,
    opened: Instant,
    /// The highest term whose leader is treated as dead, because an election was requested.
    deposed: Option<u64>,
    /// The term that this replica leads but has given up, after a failed transfer.
    abandoned: Option<u64>,
    /// Whether this replica campaigns first, in a group that never had a leader.
    first: bool,
    leaderless: Option<Leaderless>,
    patience: Patience,
    /// The term at the previous call of `step`.
    seen_term: Option<u64>,
    ticking: bool,
    /// The term for which this replica has already done the set-up of a new leader.
    leads: Option<u64>,
    /// The time at which the leader last started to send heartbeats, after being idle or paused; `None` while it is
    /// idle or does not lead.
    active_since: Option<Instant>,
    /// Number of the heartbeat interval, counted from the node's `NodeNetwork::heartbeat_epoch`, in which the last
    /// heartbeat was sent.
    sent: Option<u32>,
    /// Send times of the latest heartbeats, as many as fit in a lease.
    beats_sent: VecDeque<Instant>,
    greeted: Lives,
    /// Replicas that sent `FindLeader` since the previous step.
    newcomers: Vec<ReplicaId>,
    /// The time at which this replica last sent `FindLeader`.
    asked: Option<Instant>,
}

/// Election state while the group has no leader.
#[derive(Clone, Copy)]
struct Leaderless {
    since: Instant,
    /// The instant from which the rank delay counts; moved forward when another replica's campaign is seen.
    base: Instant,
    term: u64,
    /// Earliest time of the next attempt.
    next: Option<Instant>,
    /// The term before the last election attempt.
    before: Option<u64>,
    /// Number of election attempts so far. The delay doubles with each, so that the vote requests of many groups never
    /// crowd out the responses.
    tries: u32,
}

pub(super) async fn drive(replica: Arc<Replica>, mut commands: mpsc::UnboundedReceiver<Command>) {
    let mut roles = replica.role.subscribe();
    let mut lives = replica.shared.net.lives.clone();
    let mut stirred = replica.stirred.subscribe();
    let mut driver = Driver {
        replica: replica.clone(),
        opened: clock::now(),
        deposed: None,
        abandoned: None,
        first: false,
        leaderless: None,
        patience: Patience::default(),
        seen_term: None,
        ticking: false,
        leads: None,
        active_since: None,
        sent: None,
        beats_sent: VecDeque::new(),
        greeted: Lives::new(),
        newcomers: Vec::new(),
        asked: None,
    };

    loop {
        let role = roles.borrow_and_update().clone();
        let seen = lives.borrow_and_update().clone();
        stirred.borrow_and_update();
        let next = driver.step(clock::now(), &role, seen).await;

        let idle = role.leading && next.is_none();
        tokio::select! {
            biased;
            Some(command) = commands.recv() => driver.obey(&command),
            changed = roles.changed() => if changed.is_err() { return },
            changed = lives.changed() => match (changed, replica.env.dawdle()) {
                (Err(_), _) => return,
                (Ok(()), Some(time)) => tokio::time::sleep(time * DRIVERS_BEFORE).await,
                (Ok(()), None) => {}
            },
            changed = stirred.changed(), if idle => if changed.is_err() { return },
            Some(()) = OptionFuture::from(next.map(tokio::time::sleep_until)) => {}
        }
    }
}

impl Driver {
    fn timing(&self) -> &Timing {
        &self.replica.shared.options.timing
    }

    fn obey(&mut self, command: &Command) {
        match command {
            Command::Elect { term } => self.deposed = self.deposed.max(Some(*term)),
            Command::Abandoned { term } => self.abandoned = Some(*term),
            Command::Greet { from } => self.newcomers.push(*from),
            Command::StandFirst => (self.first, self.leaderless) = (true, None),
        }
    }

    /// Sends due heartbeats or starts a due election; returns when to run next.
    async fn step(&mut self, now: Instant, role: &Role, lives: Lives) -> Option<Instant> {
        let applied = self.replica.shared.applied.borrow().map(|applied| applied.term);
        self.patience.look(now, role.term, applied);

        let next = if role.leading {
            self.first = false;
            self.end_election();
            self.lead(now, role, &lives).await
        } else {
            self.leads = None;
            self.abandoned = None;
            self.active_since = None;
            self.replica.end_silence();
            self.follow(now, role, &lives).await
        };

        self.seen_term = Some(role.term);
        self.greeted = lives;
        self.newcomers.clear();
        next
    }

    async fn lead(&mut self, now: Instant, role: &Role, lives: &Lives) -> Option<Instant> {
        if self.leads != Some(role.term) {
            self.leads = Some(role.term);
            // A quorum has just elected this replica, so an earlier heartbeat pause no longer applies.
            self.replica.end_silence();
            tracing::debug!(group = %self.replica.shared.group, term = role.term, "became leader");
            observe::leads(self.replica.shared.group, self.replica.shared.replica, role.term);
            self.replica.stirred.send_if_modified(|last| {
                *last = now;
                false
            });
        }

        let mut back = self.came_back(role, lives);
        back.append(&mut self.newcomers);
        let beat = !back.is_empty();
        if beat {
            // Returning replicas may not know the leader, and replication to them may be in a long backoff.
            let _ = self.replica.raft.trigger().reset_backoff(back).await;
        }

        if self.abandoned == Some(role.term) {
            // Replication continues: a candidate that lacks entries of this replica would not get its vote.
            if beat {
                observe::reached("leader that gave up goes on sending");
            }
            ask_to_elect(&self.replica);
            return Some(now + self.timing().transfer);
        }

        let active = now - *self.replica.stirred.borrow() < self.timing().idle || self.has_uncommitted();
        if active && self.active_since.is_none() {
            // The first heartbeat waits for the next period, to leave with those of all other groups.
            self.active_since = Some(now);
            self.sent = Some(self.beats(now));
            self.beats_sent.clear();
        } else if !active {
            self.active_since = None;
        }
        if let Some(until) = self.silence(now, role) {
            return Some(until);
        }

        // One heartbeat per period, however late in it this replica runs.
        let next = self.next_beat(now);
        let due = self.sent != Some(self.beats(now));
        let due = if Bug::LateLeaderGivesUp.is_injected() { next - now > self.timing().heartbeat * 7 / 8 } else { due };
        if beat || (active && due) {
            if due {
                self.sent = Some(self.beats(now));
                self.beats_sent.push_back(now);
            }
            let _ = self.replica.raft.trigger().heartbeat().await;
        }

        active.then_some(next)
    }

    /// Pauses the heartbeats of a leader that gets no responses from a quorum, and returns when the pause ends.
    /// Followers that still received them would reject other candidates forever. The pause lasts two leases; the leader
    /// then sends heartbeats for one lease to probe for a quorum.
    fn silence(&mut self, now: Instant, role: &Role) -> Option<Instant> {
        let lease = self.timing().election_max;
        let patience = self.patience.stretch(lease);

        let mut silent = self.replica.silent_until.lock();
        if let Some(until) = silent.filter(|until| now < *until) {
            return Some(until);
        }
        if silent.take().is_some() {
            self.active_since = self.active_since.map(|_| now);
            self.beats_sent.clear();
        }

        let active_since = self.active_since?;
        if role.members.values().filter(|member| member.voter).count() < 2 || now - active_since <= patience {
            return None;
        }

        // Time since the sending of the newest message that a quorum has acknowledged.
        let acked = self.replica.raft.data_metrics().borrow_watched().last_quorum_acked.map(|acked| acked.elapsed());
        if acked.is_some_and(|acked| acked <= patience) {
            return None;
        }

        // A leader that was stalled itself has sent fewer heartbeats since, or has not read the responses yet.
        let in_lease = patience.as_nanos().div_ceil(self.timing().heartbeat.as_nanos().max(1));
        let in_lease = usize::try_from(in_lease).unwrap_or(usize::MAX);
        while self.beats_sent.len() > in_lease {
            self.beats_sent.pop_front();
        }
        let is_unanswered = |first: &Instant| acked.is_none_or(|acked| now - *first < acked);
        let in_vain = self.beats_sent.len() == in_lease && self.beats_sent.front().is_some_and(is_unanswered);
        if !in_vain && !Bug::LateLeaderGivesUp.is_injected() {
            return None;
        }

        let until = now + 2 * lease;
        *silent = Some(until);
        drop(silent);
        self.patience.lose(now);
        tracing::warn!(
            group = %self.replica.shared.group,
            term = role.term,
            "leader lost its quorum; pausing heartbeats so that other replicas can elect a leader"
        );
        ask_to_elect(&self.replica);
        Some(until)
    }

    /// Returns the replicas whose node has restarted or recovered from a suspicion since the previous step.
    fn came_back(&self, role: &Role, lives: &Lives) -> Vec<ReplicaId> {
        let back =
            role.members.iter().filter(|(_, member)| is_back(self.greeted.get(&member.node), lives.get(&member.node)));
        back.map(|(replica, _)| *replica).collect()
    }

    fn has_uncommitted(&self) -> bool {
        let metrics = self.replica.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: Option<&super::types::LogId>| id.map(|id| id.index);
        index(metrics.last_log.as_ref()) > index(metrics.local_committed.as_ref())
    }

    fn beats(&self, now: Instant) -> u32 {
        let beats = (now - self.replica.shared.net.epoch).as_nanos() / self.timing().heartbeat.as_nanos().max(1);
        u32::try_from(beats).unwrap_or(u32::MAX)
    }

    fn next_beat(&self, now: Instant) -> Instant {
        self.replica.shared.net.epoch + self.timing().heartbeat * (self.beats(now) + 1)
    }

    async fn follow(&mut self, now: Instant, role: &Role, lives: &Lives) -> Option<Instant> {
        if !self.may_stand(role) {
            self.end_election();
            return None;
        }

        let wait = match self.leader_is(now, role, lives) {
            Leader::Alive => {
                self.first = false;
                self.end_election();
                return None;
            }
            Leader::Leaving { until } => {
                self.end_election();
                return Some(until);
            }
            Leader::Unheard { until } => {
                let next = self.asked.map_or(now, |asked| asked + self.timing().heartbeat_min);
                if now >= next {
                    self.asked = Some(now);
                    greet(&self.replica, role);
                }
                return Some(until.min(next.max(now) + self.timing().heartbeat_min));
            }
            Leader::Dead if self.first => Duration::ZERO,
            Leader::Dead => self.rank(role, lives) * self.patience.stretch(self.timing().rank_step),
        };

        let lease = self.timing().election_max;
        let waits = self.is_new() && !self.first;
        let unknown = if waits { self.opened + lease } else { self.opened };
        let lease_end = self.replica.shared.contact().map_or(unknown, |contact| contact.at + lease);

        let campaigning = self.replica.raft.server_metrics().borrow_watched().state == ServerState::Candidate;
        // A new term without a leader means that another replica campaigns, most likely the target of a leadership
        // transfer. It has passed a pre-vote, and campaigning against it now would end its term.
        let another = !campaigning && self.seen_term.is_some_and(|seen| seen < role.term);
        let request = self.patience.stretch(self.timing().heartbeat);
        let head_start = if another { request } else { Duration::ZERO };
        let base = now.max(lease_end) + head_start;

        let fallback_delay = self.patience.stretch(self.timing().backstop);
        let standing = self.leaderless.get_or_insert(Leaderless {
            since: base,
            base,
            term: role.term,
            next: None,
            before: None,
            tries: 0,
        });
        if standing.term != role.term {
            standing.term = role.term;
            standing.base = now + head_start;
        }

        // A running campaign gets one request timeout before the next starts.
        let mut due = standing.base + if campaigning { request } else { wait };
        let backstop = standing.since + fallback_delay;
        due = standing.next.map_or(due, |next| due.max(next));
        if now >= due {
            // The term rises only after a majority has granted a pre-vote.
            if campaigning && standing.before.is_some_and(|term| term < role.term) {
                observe::reached("split vote");
            }
            standing.before = Some(role.term);

            let timing = &self.replica.shared.options.timing;
            let most = self.patience.stretch(timing.election_min);
            let pause = Backoff::new(timing.retry, most).delay(standing.tries.min(8));
            // Jitter keeps two candidates from splitting the vote repeatedly. The first attempts need none: they meet
            // unexpired leases.
            let apart = if standing.tries < TRIES_APART { Duration::ZERO } else { pause };
            let spread = u64::try_from(apart.as_micros()).unwrap_or(u64::MAX);
            due = now + pause + Duration::from_micros(self.replica.env.random_below(spread));
            standing.next = Some(due);
            standing.tries = standing.tries.saturating_add(1);

            tracing::debug!(
                group = %self.replica.shared.group,
                term = role.term,
                attempt = standing.tries,
                "starting election"
            );
            let _ = self.replica.raft.trigger().elect(true).await;
        }

        if now >= backstop && !self.ticking {
            tracing::warn!(
                group = %self.replica.shared.group,
                term = role.term,
                "Raft group has no leader; enabling the fallback election timer"
            );
            self.replica.raft.runtime_config().tick(true);
            self.ticking = true;
        }

        // Wake up in time to switch openraft's own timer on, even if this replica's next attempt is later.
        Some(if self.ticking { due } else { due.min(backstop) })
    }

    /// Whether this replica may campaign: it is a voter in the newest or in the last committed membership. The latter
    /// matters for a leader that removed itself: it may be the only replica left with the entry that removes it, and no
    /// candidate without that entry can win.
    fn may_stand(&self, role: &Role) -> bool {
        let me = self.replica.shared.replica;
        let metrics = self.replica.raft.server_metrics();
        role.members.get(&me).is_some_and(|member| member.voter)
            || metrics.borrow_watched().committed_membership_config.membership().voter_ids().any(|voter| voter == me)
    }

    fn leader_is(&self, now: Instant, role: &Role, lives: &Lives) -> Leader {
        if self.deposed.is_some_and(|deposed| role.term <= deposed) {
            return Leader::Dead;
        }

        let grace = self.opened + self.timing().suspicion;
        let heard = self.replica.shared.contact().filter(|contact| contact.term == role.term);
        match (role.leader, heard) {
            // This replica has just started: a live leader will respond to `FindLeader` with a heartbeat.
            (_, None)
                if now < grace && role.members.values().filter(|member| member.voter).count() > 1 && !self.is_new() =>
            {
                Leader::Unheard { until: grace }
            }
            (Some((_, node)), _) if is_suspected(lives, node) => Leader::Dead,
            (Some((leader, node)), Some(contact)) => {
                let boot = lives.get(&node).and_then(|life| life.boot);
                let replaced = contact.boot.is_some() && boot.is_some() && contact.boot != boot;
                let until = contact.at + self.timing().election_max;
                match role.members.contains_key(&leader) {
                    _ if replaced => Leader::Dead,
                    true => Leader::Alive,
                    false if now < until => Leader::Leaving { until },
                    false => Leader::Dead,
                }
            }
            _ => Leader::Dead,
        }
    }

    /// Whether the group was only just created: its log holds no more than the initial membership.
    fn is_new(&self) -> bool {
        self.replica.shared.log.last().is_none_or(|last| last.index == 0)
    }

    fn rank(&self, role: &Role, lives: &Lives) -> u32 {
        let shared = &self.replica.shared;
        let is_live =
            |node: NodeId| node == shared.net.node || lives.get(&node).is_some_and(|life| life.state == State::Alive);
        rank(shared.group, shared.replica, &role.members, is_live)
    }

    fn end_election(&mut self) {
        self.leaderless = None;
        if self.ticking {
            self.replica.raft.runtime_config().tick(false);
            self.ticking = false;
        }
    }
}

/// Counts the live voters that campaign before `replica`. The order is that of replica ids, rotated by the group id.
fn rank(
    group: GroupId,
    replica: ReplicaId,
    members: &BTreeMap<ReplicaId, Member>,
    is_live: impl Fn(NodeId) -> bool,
) -> u32 {
    let voters: Vec<_> = members.iter().filter(|(_, member)| member.voter).collect();
    let first = usize::try_from(group.0 % u64::try_from(voters.len().max(1)).unwrap_or(1)).unwrap_or(0);
    let order = voters.iter().cycle().skip(first).take(voters.len());
    let before = order.take_while(|(other, _)| **other != replica).filter(|(_, member)| is_live(member.node));
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// A follower's view of the leader.
enum Leader {
    Alive,
    /// The leader is no longer a member of the group: it is about to step down, and counts as dead from `until`, when
    /// its lease ends.
    Leaving {
        until: Instant,
    },
    /// This replica has just started and has received no message from a leader yet.
    Unheard {
        until: Instant,
    },
    Dead,
}

/// Whether a node has restarted or recovered since the last check, even from a suspicion that started and ended in
/// between.
fn is_back(before: Option<&Life>, now: Option<&Life>) -> bool {
    match (before, now) {
        (Some(before), Some(now)) if now.state == State::Alive => {
            let suspected = before.suspicions != now.suspicions && !Bug::SuspicionUnseen.is_injected();
            before.boot != now.boot || before.state != State::Alive || suspected
        }
        (None, Some(now)) => now.state == State::Alive,
        _ => false,
    }
}

fn is_suspected(lives: &Lives, node: NodeId) -> bool {
    lives.get(&node).is_some_and(|life| matches!(life.state, State::Suspected(_)))
}

/// Asks all other voters to start an election, because the leader of the current term cannot continue.
pub(super) fn ask_to_elect(replica: &Replica) {
    let role = replica.role.borrow().clone();
    tell_voters(replica, &role, &Request::Elect { term: role.term });
}

/// Asks the other voters to start an election, retrying until each has responded or `ELECTION_REQUEST_RETRY_MAX` has
/// passed. Used when a leading replica stops: its node stays up, so the failure detector would not alert the voters.
pub(super) fn ask_until_heard(replica: &Replica) {
    let role = replica.role.borrow().clone();
    let timing = &replica.shared.options.timing;
    let timeout = timing.heartbeat;
    let retry_delay = timing.transfer;

    for (node, route) in other_voters(&replica.shared, &role) {
        let net = replica.shared.net.clone();
        let request = Request::Elect { term: role.term }.encode(route);
        replica.env.spawn(async move {
            let tried_until = clock::now() + ASKED_AT_MOST;
            let ask = || net.rpc.call(node, Lane::Control, route.group.0, ELECT, request.clone(), timeout);
            while ask().await.is_err() && clock::now() < tried_until {
                tokio::time::sleep(retry_delay).await;
            }
        });
    }
}

/// Asks the leader, if there is one, to announce itself.
fn greet(replica: &Replica, role: &Role) {
    tell_voters(replica, role, &Request::Greet);
}

fn tell_voters(replica: &Replica, role: &Role, request: &Request) {
    let shared = &replica.shared;
    for (node, route) in other_voters(shared, role) {
        // Best effort: the request is repeated, and the voters' own timers are the fallback.
        let _ = shared.net.rpc.tell(node, Lane::Control, shared.group.0, ELECT, request.encode(route));
    }
}

fn other_voters(shared: &Shared, role: &Role) -> impl Iterator<Item = (NodeId, Route)> {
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
        let voters = (1..n).map(|id| rank(GroupId(group), ReplicaId(id.into()), &members, &is_live));
        voters.collect()
    }

    #[test]
    fn voters_rank_by_their_ids_from_another_one_on_in_each_group() {
        let all = |_| true;
        assert_eq!(ranks(0, 4, all), [0, 1, 2]);
        assert_eq!(ranks(1, 4, all), [2, 0, 1]);
        assert_eq!(ranks(2, 4, all), [1, 2, 0]);
        assert_eq!(ranks(3, 4, all), ranks(0, 4, all));
        assert_eq!(ranks(7, 6, all), [3, 4, 0, 1, 2]);
    }

    #[test]
    fn the_dead_take_no_turn() {
        let but = |dead: u32| move |node: NodeId| node != NodeId(dead);
        assert_eq!(ranks(0, 4, but(1)), [0, 0, 1], "a replica has a rank even if its own node is considered dead");
        assert_eq!(ranks(1, 4, but(3))[..2], [1, 0]);
        assert_eq!(ranks(0, 6, |node| node.0 > 3)[3..], [0, 1]);
    }

    #[test]
    fn a_node_is_back_also_for_who_looks_late() {
        let life = |boot, state, suspicions| Life { boot: Some(BootId(boot)), state, suspicions };
        let suspected = State::Suspected(Suspicion::Silent);
        let alive = life(1, State::Alive, 4);
        let returned = |now: Life| is_back(Some(&life(1, State::Alive, 4)), Some(&now));

        assert!(!returned(alive) && !returned(life(1, suspected, 5)));
        assert!(returned(life(1, State::Alive, 5)), "a suspicion between two checks must reset the backoff");
        assert!(returned(life(2, State::Alive, 4)));
        assert!(is_back(Some(&life(1, suspected, 5)), Some(&life(1, State::Alive, 5))) && is_back(None, Some(&alive)));
        assert!(!is_back(Some(&alive), None));
    }

    #[test]
    fn nobody_waits_for_a_learner() {
        let voter = |id: u64| Member { node: NodeId(9), voter: id != 2 };
        let members = (1..=3).map(|id| (ReplicaId(id), voter(id))).collect();
        assert_eq!(rank(GroupId(0), ReplicaId(3), &members, |_| true), 1);
        assert_eq!(rank(GroupId(0), ReplicaId(5), &BTreeMap::new(), |_| true), 0);
    }
}
