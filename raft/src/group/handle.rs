//! The handle of a local replica of a Raft group.

use super::{BarrierError, ChangeError, MemberChange, Members, Role, TransferError};
use crate::{
    GroupId, NodeId, Payload, ReplicaId,
    log::{self, LogId},
    openraft::{QueuedProposal, RaftNode, Replica},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// The handle of a Raft group's replica on this node. Clones refer to the same replica; usable from any thread.
#[derive(Clone)]
pub struct Group {
    pub(super) replica: Arc<Replica>,
    pub(super) node: Arc<RaftNode>,
}

impl Group {
    /// Returns the measured delays of the cluster's disks and links.
    pub fn delays(&self) -> &crate::transport::delays::Delays {
        &self.node.net.delays
    }

    /// Returns the group's id.
    pub fn id(&self) -> GroupId {
        self.replica.shared.group
    }

    /// Returns this replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.replica.shared.replica
    }

    /// Proposes an entry that may be appended only in `term`, and returns at once. The outcome comes as
    /// [`Event`](super::Event)s to the [`Owner`](super::Owner) that opened this replica; they repeat `proposal`, a
    /// number of the caller's choice, to be matched to this call.
    pub fn propose(&self, proposal: u64, term: u64, payload: Payload) {
        self.replica.propose(QueuedProposal { id: proposal, term, payload });
    }

    /// Returns the round trip to the most distant node, without queues; `None` until one is measured.
    #[doc(hidden)]
    pub fn round_trip(&self) -> Option<Duration> {
        self.replica.round_trip()
    }

    /// Subscribes to this replica's view of the group: term, leader and members.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.replica.role.subscribe()
    }

    /// Runs a read-index barrier: confirms with a quorum that this replica still leads, then waits until all entries
    /// committed before the call are applied here. Returns the index of the last of those entries.
    pub async fn barrier(&self) -> Result<u64, BarrierError> {
        self.replica.load().await?.read_index_barrier().await
    }

    /// Makes this replica campaign at once, while the other voters wait for the length of a leader lease. Meant for a
    /// group that was just [bootstrapped](super::RaftHost::bootstrap), where no lease can exist.
    pub fn campaign_first(&self) {
        self.replica.campaign_first();
    }

    /// Keeps this replica from being [unloaded](super::RaftHost::set_loaded_replicas_max), so that its operations and
    /// elections never wait for those of other groups.
    pub fn keep_loaded(&self) {
        self.replica.keep_loaded();
    }

    /// Lets this replica, while it follows, learn of a commit only with the next entry, or after two heartbeat intervals.
    /// That saves a round of messages for each entry. Changes of the leader or the members are still announced promptly.
    pub fn allow_lazy_commits(&self) {
        self.replica.shared.commit_demand.allow_lazy();
    }

    /// Notes that a client reads from this replica although it may not lead, which suspends
    /// [lazy commits](Self::allow_lazy_commits) for a minute.
    pub fn record_follower_read(&self) {
        self.replica.shared.commit_demand.record_read();
    }

    /// Notes that a client is waiting for this group to get a leader. If the replica is unloaded, its election then
    /// comes before those of other groups.
    pub fn prioritize_election(&self) {
        self.replica.prioritize_election();
    }

    /// Reports an entry that another replica has applied. This one then applies it too, even without a leader.
    pub fn report_committed(&self, entry: LogId) {
        self.replica.report_committed(entry);
    }

    /// Adds a replica that gets the log but does not vote.
    pub async fn add_learner(&self, replica: ReplicaId, node: NodeId) -> Result<(), ChangeError> {
        self.replica.load().await?.add_learner(replica, node).await
    }

    /// Sets the voters, which must be members already. Former voters leave the group if `remove_others` is set, else
    /// they stay as learners.
    pub async fn set_voters(&self, voters: BTreeSet<ReplicaId>, remove_others: bool) -> Result<(), ChangeError> {
        self.replica.load().await?.set_voters(voters, remove_others).await
    }

    /// Returns the members in this replica's log, which may be uncommitted or slightly outdated.
    pub fn members(&self) -> Members {
        self.replica.members()
    }

    /// Confirms with a quorum that this replica leads in `term`, and returns the members if they are committed.
    pub async fn confirm_members(&self, term: u64) -> Result<Members, ChangeError> {
        self.replica.load().await?.confirm_members(term).await
    }

    /// Makes a change, provided that the group still has the leader and the members of `current`.
    pub async fn change_members(&self, current: &Members, change: MemberChange) -> Result<(), ChangeError> {
        self.replica.load().await?.change_members(current, change).await
    }

    /// Transfers leadership to another voter, after confirming that it responds and has caught up. If `to` then has not
    /// taken over within `Timing::transfer`, the other voters are asked to start an election.
    pub async fn transfer(&self, to: ReplicaId) -> Result<(), TransferError> {
        let instance = self.replica.load().await?;
        instance.confirm_successor(to).await?;
        instance.transfer(to).await
    }

    /// Gives up the leadership of `term` without a successor and without using the disk: this replica stops sending
    /// heartbeats, and asks the other voters to elect a leader until the term ends.
    pub fn resign(&self, term: u64) {
        self.replica.resign(term);
    }

    /// Makes this replica reject the entries for which `holds_records` is true while its disk is low on space, except
    /// those that the group needs it for. Only the first call has an effect.
    pub fn reject_records_when_full(&self, holds_records: fn(&Payload) -> bool) {
        let _ = self.replica.holds_records.set(holds_records);
    }

    /// Sets the members whose data are lost or damaged, so that a full replica does not leave the records to them.
    pub fn set_faulty_members(&self, replicas: Vec<ReplicaId>) {
        *self.replica.faulty_members.lock() = replicas;
    }

    /// Whether a leader must not propose records, because its own disk is low on space, or no majority is left without
    /// the [full nodes](super::RaftHost::set_full_nodes). Takes no lock while no node is full.
    pub fn lacks_space_for_records(&self) -> bool {
        self.replica.lacks_space_for_records()
    }

    /// Returns, for each replica, the last log entry known to match the leader's; `None` if this replica does not lead.
    pub fn progress(&self) -> Option<BTreeMap<ReplicaId, Option<LogId>>> {
        self.replica.progress()
    }

    /// Drops whole segments below `start_offset` and purges their entries from Raft's log.
    pub async fn compact(&self, start_offset: u64) -> io::Result<()> {
        self.replica.compact(start_offset).await
    }

    /// Returns the replica's log, for reading applied entries.
    pub fn log(&self) -> log::Group {
        self.replica.shared.log.clone()
    }

    /// Closes this replica: it takes no part in Raft until the group is opened again. Its log stays on disk.
    pub async fn close(&self) {
        self.node.close(self.replica.shared.group).await;
    }
}
