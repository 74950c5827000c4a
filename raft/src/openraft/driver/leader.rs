//! The election driver on a leader: when it sends heartbeats, and what it does without a quorum.

use super::{ElectionDriver, LivenessMap, has_restarted_or_recovered, is_suspected, request_election};
use crate::{
    ReplicaId,
    group::Role,
    observe,
    openraft::{heartbeat_history::Heartbeat, instance::Instance, types::LogId},
};
use highwater_util::Bug;
use openraft_rt::{Instant as _, WatchReceiver, WatchSender as _};
use std::time::Duration;
use tokio::time::Instant;

/// Number of leases for which a leader waits for a live quorum while its node has that many active leaders.
const CROWDED_QUORUM_TIMEOUT_LEASES: u32 = 8;

impl ElectionDriver {
    pub(super) async fn step_leader(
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
        let has_pending_appends = Self::has_uncommitted(instance);
        if self.warm_permit.is_some() && !has_pending_appends {
            return ack_age >= lease / 2;
        }

        // The other leaders take turns, and each sends one heartbeat per lease.
        let periods_per_lease = (lease.as_nanos() / self.timing().heartbeat.as_nanos().max(1)).max(1);
        let turn = u128::from(self.heartbeat_period(now)) + u128::from(self.replica.shared.group.0);
        // Pending appends take the place of heartbeats, until the followers have been silent for half the quorum timeout.
        let silence_max = if has_pending_appends { lease * CROWDED_QUORUM_TIMEOUT_LEASES / 2 } else { lease };
        // openraft does not count the responses to commit notifications.
        let shared = &self.replica.shared;
        let has_responded = |id: &ReplicaId| {
            now.checked_sub(silence_max).is_some_and(|since| shared.followers.has_responded_since(*id, since))
        };
        ack_age >= lease
            && turn.is_multiple_of(periods_per_lease)
            && !role.members.keys().all(|id| *id == shared.replica || has_responded(id))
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
        // A follower responds only after it has synced its vote for this term.
        let delay = self.replica.shared.net.commit_time(role) * 2;

        let mut paused_until = instance.heartbeats_paused_until.lock();
        if let Some(until) = paused_until.filter(|until| now < *until) {
            return Some(until);
        }
        if paused_until.take().is_some() {
            self.active_since = self.active_since.map(|_| now);
            self.heartbeats.clear();
        }

        let active_since = self.active_since?;
        if role.members.values().filter(|member| member.voter).count() < 2
            || now - active_since <= quorum_timeout + delay
        {
            return None;
        }

        // Time since the sending of the newest message that a quorum has acknowledged.
        let ack_age = instance.raft.data_metrics().borrow_watched().last_quorum_acked.map(|ack_age| ack_age.elapsed());
        if ack_age.is_some_and(|ack_age| ack_age <= quorum_timeout + delay) {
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
    pub(super) fn newly_recovered_replicas(&self, role: &Role, liveness: &LivenessMap) -> Vec<ReplicaId> {
        let returned = role.members.iter().filter(|(_, member)| {
            has_restarted_or_recovered(self.previous_liveness.get(&member.node), liveness.get(&member.node))
        });
        returned.map(|(replica, _)| *replica).collect()
    }

    /// Whether this leader sends heartbeats. One that has no response to its last proposal always does, so that it
    /// notices the loss of its quorum.
    fn is_active(&mut self, instance: &Instance, now: Instant) -> bool {
        let quiet_time = now - instance.last_activity.get();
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
        let index = |id: Option<&LogId>| id.map(|id| id.index);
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
}
