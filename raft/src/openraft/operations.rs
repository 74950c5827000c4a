//! Replica operations other than proposals: read barriers, membership changes, leadership transfers, log compaction.

use super::{
    driver::{self, Command},
    instance::Instance,
    replica::{Replica, Stopped},
    types::{TypeConfig, from_openraft_log_id, leader_hint},
};
use crate::{
    NodeId, ReplicaId, clock,
    group::{BarrierError, ChangeError, TransferError},
    log, observe,
    transport::delays::{Elapsed, timeout_with},
};
use ::openraft::{
    ReadPolicy,
    errors::{ChangeMembershipError, ClientWriteError, Fatal, LinearizableReadError, RaftError},
    raft::linearizable_read::LinearizerOption,
    type_config::TypeConfigExt as _,
};
use openraft_rt::WatchReceiver;
use openraft_rt::WatchSender as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

/// Maximum lag, in entries, of the target of a leadership transfer; a target further behind is rejected at once.
const TRANSFER_LAG_MAX: u64 = 1_024;
/// The round trips of a transfer: the last entries, the request, the votes, and the new leader's first append.
const TRANSFER_ROUND_TRIPS: u32 = 4;
/// Timeout of a membership change, which may need two entries committed (joint consensus).
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for openraft's snapshot during compaction. No state is serialized: the snapshot is a checkpoint that the
/// log already has.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(10);

impl Replica {
    pub(crate) fn campaign_first(&self) {
        // An error means that the replica has stopped, and the command no longer matters.
        let _ = self.commands.send(Command::CampaignFirst);
    }

    pub(crate) fn prioritize_election(&self) {
        if !self.is_leader_awaited.swap(true, Relaxed) {
            self.load_requested.notify_one();
        }
    }

    pub(crate) fn resign(&self, term: u64) {
        let _ = self.commands.send(Command::Resign { term });
    }

    pub(crate) fn progress(&self) -> Option<BTreeMap<ReplicaId, Option<log::LogId>>> {
        let Some(instance) = self.current_instance() else {
            let summary = self.summary.lock();
            return (!summary.progress.is_empty()).then(|| summary.progress.iter().copied().collect());
        };

        let (term, _) = self.membership();
        let metrics = instance.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let summary = self.summary.lock();
        // A leader that resumes its term has to find the end of each follower's log again.
        let merge = |(replica, matching): (&ReplicaId, &Option<_>)| {
            let earlier = summary.progress.iter().find(|(id, _)| id == replica && summary.term == term);
            (*replica, matching.as_ref().map(from_openraft_log_id).max(earlier.and_then(|(_, matching)| *matching)))
        };
        Some(metrics.replication.as_ref()?.iter().map(merge).collect())
    }

    /// Compacts the log: moves its start to `start_offset`, has openraft take a snapshot, then purges the entries
    /// before the start. The log deletes files after the purge.
    pub(crate) async fn compact(&self, start_offset: u64) -> io::Result<()> {
        let Some(upto) = self.shared.log.trim(start_offset) else { return Ok(()) };
        self.load().await?.purge(upto).await
    }
}

impl Instance {
    /// Confirms with a quorum that this replica still leads, and waits until all that is committed is applied (a
    /// read-index barrier); see [`crate::group::Group::barrier`].
    pub(crate) async fn read_index_barrier(&self) -> Result<u64, BarrierError> {
        let timeout = self.shared.options.timing.election_max;
        if self.are_heartbeats_paused() {
            return Err(BarrierError::NoQuorum { after: Duration::ZERO });
        }

        let delays = &self.shared.net.delays;
        let confirmation = async {
            loop {
                let local_responses = self.shared.followers.local_responses();
                let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(delays.extend(timeout));
                let result = self.raft.get_read_linearizer(option).await;
                // The delays may have grown meanwhile.
                if matches!(result, Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))))
                    && !self.are_heartbeats_paused()
                {
                    continue;
                }
                if result.is_err() || self.shared.followers.local_responses() == local_responses {
                    return result;
                }
                observe::reached("barrier repeated after a local response");
            }
        };
        let no_quorum = BarrierError::NoQuorum { after: timeout };
        let linearizer = match delays.timeout(timeout, confirmation).await {
            Ok(Ok(linearizer)) => linearizer,
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                return Err(BarrierError::NotLeader { hint: leader_hint(&forward) });
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => return Err(no_quorum),
            Ok(Err(RaftError::Fatal(fatal))) => return Err(BarrierError::Gone { why: fatal.to_string() }),
        };

        let index = linearizer.read_log_id().index();
        let mut applied = self.shared.applied.subscribe();
        let caught_up = applied.wait_until(|applied| applied.is_some_and(|applied| applied.index >= index));
        match delays.timeout(timeout, caught_up).await {
            Ok(Ok(_)) => Ok(index),
            Ok(Err(_)) => Err(Stopped.into()),
            Err(_) => Err(no_quorum),
        }
    }

    /// Renews the lease, without which Raft rejects writes. The followers on live nodes are not asked: the write itself
    /// does that.
    pub(super) async fn renew_lease(&self) {
        if self.are_heartbeats_paused() {
            return;
        }
        self.shared.followers.set_renewing_lease(true);
        let renewal = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let _ = tokio::time::timeout(self.shared.options.timing.election_max, renewal).await;
        self.shared.followers.set_renewing_lease(false);
    }

    pub(crate) async fn add_learner(&self, replica: ReplicaId, node: NodeId) -> Result<(), ChangeError> {
        self.run_membership_change(self.raft.add_learner(replica, node, false)).await
    }

    pub(crate) async fn set_voters(&self, voters: BTreeSet<ReplicaId>, remove_others: bool) -> Result<(), ChangeError> {
        self.run_membership_change(self.raft.change_membership(voters, !remove_others)).await
    }

    pub(super) async fn run_membership_change<T>(
        &self,
        change: impl Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    ) -> Result<(), ChangeError> {
        // The barrier renews the leader lease, which expires in an idle group; without a lease a change is rejected.
        match self.read_index_barrier().await {
            Ok(_) | Err(BarrierError::NoQuorum { .. }) => {}
            Err(BarrierError::NotLeader { hint }) => return Err(ChangeError::NotLeader { hint }),
            Err(BarrierError::Gone { why: reason }) => return Err(ChangeError::Gone { why: reason }),
        }

        self.last_activity.send_replace(clock::now());
        match self.shared.net.delays.timeout(MEMBERSHIP_CHANGE_TIMEOUT, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(error))) => Err(to_change_error(error)),
            Ok(Err(RaftError::Fatal(fatal))) => Err(change_error_from_fatal(&fatal)),
            Err(_) => Err(ChangeError::TimedOut { after: MEMBERSHIP_CHANGE_TIMEOUT }),
        }
    }

    /// Confirms that the voter `to` responds and has all entries written so far, while this leader goes on serving. A
    /// transfer cannot be undone, so one to a replica that is closed or slow would stop the group until an election.
    pub(crate) async fn confirm_successor(&self, to: ReplicaId) -> Result<(), TransferError> {
        let role = self.role.borrow().clone();
        if !role.leading {
            return Err(TransferError::NotLeader { hint: role.leader });
        }
        if to == self.shared.replica {
            return Ok(());
        }

        let Some(member) = role.members.get(&to).filter(|member| member.voter) else {
            return Err(TransferError::NotVoter { to });
        };
        if self.shared.net.is_suspected(member.node) {
            return Err(TransferError::NotReady { to, why: format!("node {} is suspected to be down", member.node) });
        }
        // If this leader cannot commit records either, nothing is lost, and a move may need the transfer to free space.
        if self.shared.net.full_nodes.contains(member.node) && !self.lacks_space_for_records() {
            return Err(TransferError::NotReady { to, why: format!("the disk of node {} is full", member.node) });
        }

        let matching = self.progress().and_then(|progress| progress.get(&to).copied().flatten());
        let last = self.shared.log.last().map_or(0, |last| last.index);
        let lag = last.saturating_sub(matching.map_or(0, |id| id.index));
        if lag > TRANSFER_LAG_MAX {
            return Err(TransferError::NotReady {
                to,
                why: format!("its log lags too far behind (last replicated entry: {matching:?})"),
            });
        }

        // A heartbeat would renew the lease of a leader that has given up.
        if self.are_heartbeats_paused() {
            return Ok(());
        }

        let (asked_at, started) = (TypeConfig::now(), crate::clock::now());
        let mut metrics = self.raft.data_metrics();
        let confirmed = async {
            // A read sends a heartbeat to every member. A plain heartbeat skips those that have just responded, and an
            // idle group sends no other.
            let _ = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
            loop {
                let acknowledged = metrics.borrow_watched().heartbeat.as_ref().and_then(|sent| *sent.get(&to)?);
                let matching = self.progress().and_then(|progress| progress.get(&to).copied().flatten());
                if acknowledged.is_some_and(|sent| *sent >= asked_at)
                    && self.shared.followers.has_responded_since(to, started)
                    && matching.is_some_and(|matching| matching.index >= last)
                {
                    return Ok(());
                }
                metrics.changed().await.map_err(|_| TransferError::from(Stopped))?;
            }
        };

        let late = |Elapsed(timeout)| TransferError::NotReady {
            to,
            why: format!("it did not respond and catch up within {timeout:?}"),
        };
        timeout_with(self.shared.options.timing.transfer, || self.transfer_timeout(), confirmed).await.map_err(late)?
    }

    fn transfer_timeout(&self) -> Duration {
        let net = &self.shared.net;
        self.shared.options.timing.transfer
            + TRANSFER_ROUND_TRIPS * net.round_trip().max(net.commit_time(&self.role.borrow()))
    }

    pub(crate) async fn transfer(&self, to: ReplicaId) -> Result<(), TransferError> {
        let role = self.role.borrow().clone();
        if !role.leading {
            return Err(TransferError::NotLeader { hint: role.leader });
        }
        if to == self.shared.replica {
            return Ok(());
        }
        if !role.members.get(&to).is_some_and(|member| member.voter) {
            return Err(TransferError::NotVoter { to });
        }

        tracing::debug!(group = %self.shared.group, term = role.term, %to, "transferring leadership");
        observe::reached("transfer started");
        let mut roles = self.role.subscribe();
        let mut guard = TransferGuard { replica: self, term: role.term, finished: false };
        self.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|fatal| TransferError::Gone { why: fatal.to_string() })?;

        let transferred = roles.wait_for(|current| current.term > role.term && current.leader.is_some());
        let transferred =
            timeout_with(self.shared.options.timing.transfer, || self.transfer_timeout(), transferred).await;
        guard.finished = transferred.is_ok();

        match transferred {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Stopped.into()),
            Err(Elapsed(timeout)) => {
                observe::reached("transfer timed out");
                Err(TransferError::TimedOut { to, after: timeout })
            }
        }
    }

    async fn purge(&self, upto: log::LogId) -> io::Result<()> {
        let is_lagging = |matching: &Option<log::LogId>| matching.is_none_or(|id| id.index < upto.index);
        if self.progress().is_some_and(|progress| progress.values().any(is_lagging)) {
            observe::reached("trim past a follower");
        }

        let mut metrics = self.raft.data_metrics();
        let snapshot_taken = async {
            // A leader that resumes its term has to commit its last entry again.
            let applied = metrics.wait_until(|metrics| metrics.last_applied.is_some_and(|id| id.index >= upto.index));
            applied.await.map_err(|_| Stopped)?;
            self.raft.trigger().snapshot().await.map_err(io::Error::other)?;
            while metrics.borrow_watched().snapshot.as_ref().is_none_or(|snapshot| snapshot.index < upto.index) {
                if metrics.changed().await.is_err() {
                    return Err(io::Error::from(Stopped));
                }
            }
            Ok(())
        };
        match self.shared.net.delays.timeout(COMPACTION_TIMEOUT, snapshot_taken).await {
            Ok(snapshot_taken) => snapshot_taken?,
            Err(_) => {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("timed out after {COMPACTION_TIMEOUT:?} waiting for a checkpoint at {upto:?}"),
                ));
            }
        }

        debug_assert!(self.shared.applied.get() >= Some(upto), "only applied entries are purged");
        self.purge_end.fetch_max(upto.index + 1, Relaxed);
        self.raft.trigger().purge_log(upto.index).await.map_err(io::Error::other)
    }
}

/// Guard of a leadership transfer in progress; dropped before the transfer has finished, it asks the other voters to
/// start an election. openraft never cancels a transfer: after a failed or abandoned one, the leader accepts no write
/// and no read barrier in its term.
struct TransferGuard<'r> {
    replica: &'r Replica,
    term: u64,
    finished: bool,
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        if !self.finished && self.replica.role.borrow().term == self.term {
            driver::request_election(self.replica);
            self.replica.resign(self.term);
        }
    }
}

const STOPPED: &str = "replica has stopped";

impl From<Stopped> for BarrierError {
    fn from(_: Stopped) -> Self {
        Self::Gone { why: STOPPED.into() }
    }
}

impl From<Stopped> for ChangeError {
    fn from(_: Stopped) -> Self {
        Self::Gone { why: STOPPED.into() }
    }
}

impl From<Stopped> for TransferError {
    fn from(_: Stopped) -> Self {
        Self::Gone { why: STOPPED.into() }
    }
}

impl From<Stopped> for io::Error {
    fn from(_: Stopped) -> Self {
        Self::other(STOPPED)
    }
}

fn to_change_error(error: ClientWriteError<TypeConfig>) -> ChangeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) | ClientWriteError::LogEntryDiscarded(forward) => {
            ChangeError::NotLeader { hint: leader_hint(&forward) }
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => ChangeError::InProgress,
        ClientWriteError::ChangeMembershipError(error) => ChangeError::Impossible { why: error.to_string() },
        ClientWriteError::PreconditionFailed(error) => ChangeError::Impossible { why: error.to_string() },
    }
}

fn change_error_from_fatal(fatal: &Fatal<TypeConfig>) -> ChangeError {
    ChangeError::Gone { why: fatal.to_string() }
}
