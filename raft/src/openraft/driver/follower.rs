//! The election driver on a follower: whether its leader is alive, and when it campaigns.

use super::{COMMITS_PER_ELECTION, ElectionDriver, ElectionState, LivenessMap, find_leader, is_suspected};
use crate::{
    GroupId, NodeId, ReplicaId,
    group::{Member, Role},
    observe,
    openraft::instance::Instance,
    transport::detector::State,
};
use ::openraft::ServerState;
use highwater_util::Backoff;
use openraft_rt::WatchReceiver;
use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};
use tokio::time::Instant;

/// Number of election attempts after which the delays between attempts get random jitter.
const ATTEMPTS_WITHOUT_JITTER: u32 = 4;

impl ElectionDriver {
    pub(super) async fn step_follower(
        &mut self,
        instance: &Instance,
        now: Instant,
        role: &Role,
        liveness: &LivenessMap,
    ) -> Option<Instant> {
        if !self.may_campaign(instance, role) {
            self.election = None;
            return None;
        }

        let rank_delay = match self.leader_status(now, role, liveness) {
            LeaderStatus::Alive => {
                self.campaigns_first = false;
                self.election = None;
                return None;
            }
            LeaderStatus::Leaving { until } => {
                self.election = None;
                return Some(until);
            }
            LeaderStatus::Unknown { until } => {
                return Some(until.min(self.look_for_leader(instance, now, role).await));
            }
            LeaderStatus::Dead if self.campaigns_first => Duration::ZERO,
            LeaderStatus::Dead => self.campaign_rank(role, liveness) * self.backoff.scale(self.rank_step()),
        };

        let lease = self.timing().election_max;
        let yields_to_first = self.is_newly_bootstrapped() && !self.campaigns_first;
        let default_lease_end = if yields_to_first { self.started_at + lease } else { self.started_at };
        let lease_end =
            self.replica.shared.leader_contact().map_or(default_lease_end, |contact| contact.received_at + lease);

        let campaigning = instance.raft.server_metrics().borrow_watched().state == ServerState::Candidate;
        // A new term without a leader means that another replica campaigns, most likely the target of a leadership
        // transfer. It has passed a pre-vote, and campaigning against it now would end its term.
        let has_rival = !campaigning && self.previous_term.is_some_and(|seen| seen < role.term);
        let shared = &self.replica.shared;
        let commit_time = shared.net.commit_time(role);
        let request_timeout = self.backoff.scale(self.timing().heartbeat) + commit_time;
        let backstop = self.backoff.scale(self.timing().backstop) + commit_time * COMMITS_PER_ELECTION;

        let election = self.election.get_or_insert(ElectionState {
            leaderless_since: now.max(lease_end),
            rank_delay_start: now.max(lease_end),
            term: role.term,
            has_rival,
            is_overdue: false,
            next_attempt: None,
            term_before_attempt: None,
            attempts: 0,
        });
        if election.term != role.term {
            let offset = if campaigning {
                retry_offset(shared.replica, role.term, shared.options.timing.rank_step)
            } else {
                Duration::ZERO
            };
            (election.term, election.has_rival, election.rank_delay_start) = (role.term, has_rival, now + offset);
        }
        if now >= election.leaderless_since + backstop && !std::mem::replace(&mut election.is_overdue, true) {
            tracing::warn!(raft_group = %shared.log.name(), term = role.term, "Raft group has no leader");
        }
        // The next role shows whom the vote was for. An attempt that was queued until then would end that term.
        if shared.is_saving_vote.load(Relaxed)
            || shared.stored_vote().is_some_and(|vote| vote.leader_id.term.number() > role.term)
        {
            return Some(now + shared.options.timing.heartbeat_min);
        }

        let rank_delay = rank_delay.min(backstop);
        // A running campaign gets one request timeout before the next starts.
        let head_start = if campaigning || election.has_rival { request_timeout } else { Duration::ZERO };
        let granted_at = shared.pre_vote_granted_at.lock().filter(|_| !campaigning && !election.is_overdue);
        let earliest = [election.next_attempt, granted_at.map(|granted_at| granted_at + request_timeout)];
        let mut due =
            earliest.into_iter().flatten().fold(election.rank_delay_start + head_start + rank_delay, Instant::max);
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

        // The measured delays may shrink meanwhile.
        Some(due.min(now + lease))
    }

    /// Asks the other voters for a leader, or for a pre-vote if this replica was the last leader that it knows. Returns
    /// when to ask again.
    async fn look_for_leader(&mut self, instance: &Instance, now: Instant, role: &Role) -> Instant {
        if let Some(next) = self.next_leader_request.filter(|next| now < *next) {
            return next;
        }

        let shared = &self.replica.shared;
        let campaigns = self.led_term == Some(role.term)
            && shared.net.has_live_majority(role)
            && !shared.log.is_low_on_space()
            && !shared.is_saving_vote.load(Relaxed)
            && instance.raft.server_metrics().borrow_watched().state != ServerState::Candidate;
        if campaigns {
            let _ = instance.raft.trigger().elect(true).await;
        }
        if !campaigns || self.next_leader_request.is_some() {
            find_leader(&self.replica, role);
        }
        *self.next_leader_request.insert(now + self.timing().heartbeat_min)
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

    pub(super) fn leader_status(&self, now: Instant, role: &Role, liveness: &LivenessMap) -> LeaderStatus {
        if self.deposed_term.is_some_and(|deposed| role.term <= deposed) {
            return LeaderStatus::Dead;
        }

        let grace_end = self.started_at + self.timing().suspicion;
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

    pub(super) fn campaign_rank(&self, role: &Role, liveness: &LivenessMap) -> u32 {
        let shared = &self.replica.shared;
        let is_live = |node: NodeId| {
            node == shared.net.node || liveness.get(&node).is_some_and(|peer| peer.state == State::Alive)
        };
        let is_impaired = |node: NodeId| shared.net.full_nodes.contains(node) || shared.net.delays.has_slow_disk(node);

        // Voters with a full or slow disk come after all others.
        let is_peer_of_same_kind = |node: NodeId| is_live(node) && is_impaired(node) == is_impaired(shared.net.node);
        let rank = campaign_rank(shared.group, shared.replica, &role.members, is_peer_of_same_kind);
        let unimpaired =
            role.members.values().filter(|member| member.voter && is_live(member.node) && !is_impaired(member.node));
        let preferred = if is_impaired(shared.net.node) { unimpaired.count() } else { 0 };
        rank.saturating_add(u32::try_from(preferred).unwrap_or(u32::MAX))
    }
}

/// Returns a delay below half a `rank_step` for a candidate's next campaign. Voters that disagree about whose disk is slow
/// can have the same rank, and would split the vote again in each term.
fn retry_offset(replica: ReplicaId, term: u64, rank_step: Duration) -> Duration {
    let random = crate::env::splitmix(&mut (replica.0.rotate_left(32) ^ term));
    rank_step * u32::try_from(random >> 56).unwrap_or(0) / 512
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
pub(super) enum LeaderStatus {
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

#[cfg(test)]
mod tests {
    use super::*;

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
    fn order_of_election_candidates_excludes_learners() {
        let voter = |id: u64| Member { node: NodeId(9), voter: id != 2 };
        let members = (1..=3).map(|id| (ReplicaId(id), voter(id))).collect();
        assert_eq!(campaign_rank(GroupId(0), ReplicaId(3), &members, |_| true), 1);
        assert_eq!(campaign_rank(GroupId(0), ReplicaId(5), &BTreeMap::new(), |_| true), 0);
    }

    #[test]
    fn candidates_of_the_same_rank_rarely_retry_within_a_millisecond_of_each_other() {
        let step = Duration::from_millis(150);
        let offsets = |term| [65_541, 65_542].map(|replica| retry_offset(ReplicaId(replica), term, step));
        let collisions = (0..1_000).map(offsets).filter(|[a, b]| a.abs_diff(*b) < Duration::from_millis(1)).count();
        assert!(collisions < 50, "{collisions} of 1,000");
        assert!((0..1_000).flat_map(offsets).all(|offset| offset < step / 2));
    }
}
