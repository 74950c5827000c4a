//! Replacement of replicas whose data is lost or damaged. Such a replica is *faulty*, and the membership change that
//! exchanges it for its replacement is a *swap*. A Raft group without a majority of intact voters is *offline*.
//!
//! ```text
//!  A voter   A voter               A voter                 A voter
//!  B voter   B voter     caught    B voter       swapped   B voter
//!  C voter ▶ C faulty      up    ▶ C faulty    (one change ▶ D voter
//!            D learner  ────────▶  D caught up  of voters)
//! ```
//! Each step is taken when a node reports it; a repeated report changes nothing. A replacement is on the same node as
//! the replica it replaces and directly follows it in the placement, so preferred leaders do not move.
//!
//! If a majority is lost there is nothing to copy from: no replacement starts, and the remaining data stays. The
//! majority may turn out to be intact: if a swap was made but not yet reported, replacements start with that report; if
//! a node returns with its missing directory, its replica is restored. The controller group is exempt, since each
//! command it commits proves a quorum.
//!
//! **Invariant:** a node gets a lost replica's id back only together with the data directory that holds that replica.

use super::{
    ControllerMachine, Placement, Rejection, Replica, ReplicaCaughtUp, ReplicaFaulty, ReplicaState, Reply,
    VotersChanged, nodes::CONTROLLER_GROUP,
};
use crate::controller::placement::count_group;
use highwater_protocol::types::NodeId;
use highwater_raft::{DirectoryId, GroupId, ReplicaId};

impl ControllerMachine {
    pub(super) fn mark_faulty(&mut self, command: ReplicaFaulty) -> Result<Reply, Rejection> {
        let ReplicaFaulty { group, replica } = command;
        if self.find_replica(group, replica)?.state != ReplicaState::Faulty {
            self.mark_lost(group, replica, None);
        }
        Ok(Reply::Recorded)
    }

    pub(super) fn mark_caught_up(&mut self, command: ReplicaCaughtUp) -> Result<Reply, Rejection> {
        let ReplicaCaughtUp { group, replica } = command;
        if self.find_replica(group, replica)?.state == ReplicaState::Learner {
            self.edit_placement(group, |placement| {
                for learner in placement.replicas.iter_mut().filter(|r| r.id == replica) {
                    learner.state = ReplicaState::CaughtUp;
                }
            });
        }
        Ok(Reply::Recorded)
    }

    pub(super) fn record_voters(&mut self, command: &VotersChanged) -> Result<Reply, Rejection> {
        let VotersChanged { group, voters } = command;
        let placement = self.metadata.groups.get(group).ok_or(Rejection::UnknownRaftGroup { group: *group })?;
        // This report has no epoch, so it may be older than a reassignment. Such groups use `ReportMembers`.
        if placement.epoch > 0 {
            return Ok(Reply::Recorded);
        }

        let is_promoted = |r: &Replica| r.state == ReplicaState::CaughtUp && voters.contains(&r.id);
        // A faulty replica is removed only once Raft's voters exclude it. A report that names no replica of this
        // placement is ignored.
        let names_any_replica = placement.replicas.iter().any(|r| voters.contains(&r.id));
        let is_removed = |r: &Replica| names_any_replica && r.state == ReplicaState::Faulty && !voters.contains(&r.id);

        if placement.replicas.iter().any(|r| is_promoted(r) || is_removed(r)) {
            self.edit_placement(*group, |placement| {
                placement.replicas.retain(|r| !is_removed(r));
                for replica in placement.replicas.iter_mut().filter(|r| is_promoted(r)) {
                    replica.state = ReplicaState::Voter;
                }
            });
            self.add_learners(*group);
        }
        Ok(Reply::Recorded)
    }

    /// Marks all replicas of a node as lost, because the node no longer has the data directory `previous_directory`.
    /// Returns their number.
    pub(super) fn mark_node_replicas_lost(&mut self, node: NodeId, previous_directory: DirectoryId) -> u32 {
        let is_live = |r: &&Replica| r.node == node && r.state != ReplicaState::Faulty;
        let live_replicas = |(id, group): (&GroupId, &Placement)| {
            group.replicas.iter().filter(is_live).map(|r| (*id, r.id)).collect::<Vec<_>>()
        };
        let lost: Vec<_> = self.metadata.groups.iter().flat_map(live_replicas).collect();
        for (group, replica) in &lost {
            self.mark_lost(*group, *replica, Some(previous_directory));
        }
        u32::try_from(lost.len()).unwrap_or(u32::MAX)
    }

    /// Restores a node's replicas of offline Raft groups when the node returns with the data directory that holds them.
    pub(super) fn restore_node_replicas(&mut self, node: NodeId, directory: DirectoryId) {
        let restorable = |(id, group): (&GroupId, &Placement)| {
            let on_node = || group.replicas.iter().filter(|r| r.node == node);
            let replica = on_node().find(|r| r.previous_directory == Some(directory))?;
            // A replacement that has caught up may already have taken this replica's place among Raft's voters.
            let is_still_voter = on_node().all(|r| r.id == replica.id || r.state == ReplicaState::Learner);
            (is_still_voter && group.is_offline() && *id != CONTROLLER_GROUP).then_some((*id, replica.id))
        };

        let restored: Vec<_> = self.metadata.groups.iter().filter_map(restorable).collect();
        for (group, restored) in restored {
            self.edit_placement(group, |placement| {
                placement.replicas.retain(|r| r.node != node || r.id == restored);
                for replica in placement.replicas.iter_mut().filter(|r| r.id == restored) {
                    replica.state = ReplicaState::Voter;
                    replica.previous_directory = None;
                }
            });
            self.add_learners(group);
        }
    }

    /// Marks a replica as lost. If Raft may count it as a voter, it stays as faulty until Raft removes it; a learner or
    /// observer gets a new id at once.
    fn mark_lost(&mut self, group: GroupId, lost: ReplicaId, previous_directory: Option<DirectoryId>) {
        let Ok(&Replica { state, .. }) = self.find_replica(group, lost) else { return };
        let previous_directory = previous_directory.filter(|_| state == ReplicaState::Voter);
        let (id, state) = match state {
            ReplicaState::Learner | ReplicaState::Observer => (self.allocate_replica_id(), state),
            ReplicaState::Voter | ReplicaState::CaughtUp | ReplicaState::Faulty => (lost, ReplicaState::Faulty),
        };

        self.edit_placement(group, |placement| {
            for replica in placement.replicas.iter_mut().filter(|r| r.id == lost) {
                *replica = Replica { id, state, previous_directory, ..*replica };
            }
        });
        self.add_learners(group);
    }

    /// Adds a learner on each node that should have an intact replica and has none, unless the majority is lost. A node
    /// that leaves the group gets none, except for an observer of the controller.
    pub(super) fn add_learners(&mut self, group: GroupId) {
        let Some(placement) = self.metadata.groups.get(&group) else { return };
        if placement.is_offline() && group != CONTROLLER_GROUP {
            return;
        }

        let mut nodes = placement.faulty_nodes();
        nodes.extend(placement.reassignment.iter().flat_map(|reassignment| &reassignment.target));
        for node in nodes {
            let placement = &self.metadata.groups[&group];
            let state = if placement.is_leaving(node) { ReplicaState::Observer } else { ReplicaState::Learner };
            if placement.hosted_by(node).is_some_and(|replica| replica.state != ReplicaState::Faulty)
                || (state == ReplicaState::Observer && group != CONTROLLER_GROUP)
            {
                continue;
            }

            let id = self.allocate_replica_id();
            self.edit_placement(group, |placement| {
                let last = placement.replicas.iter().rposition(|r| r.node == node);
                let position = last.map_or(placement.replicas.len(), |last| last + 1);
                placement.replicas.insert(position, Replica::new(id, node, state));
            });
        }
    }

    fn find_replica(&self, group: GroupId, replica: ReplicaId) -> Result<&Replica, Rejection> {
        let placement = self.metadata.groups.get(&group).ok_or(Rejection::UnknownRaftGroup { group })?;
        placement.replica(replica).ok_or(Rejection::UnknownReplica { group, replica })
    }

    /// Edits a placement. If that changes it, the metadata's version rises, and so does the epoch of a placement that
    /// has ever been reassigned.
    pub(super) fn edit_placement(&mut self, group: GroupId, edit: impl FnOnce(&mut Placement)) {
        let Some(before) = self.metadata.groups.get(&group) else { return };
        let mut placement = before.clone();
        edit(&mut placement);
        if placement == *before {
            return;
        }

        if group != CONTROLLER_GROUP && !self.metadata.is_deleted(placement.purpose) {
            count_group(&mut self.loads, before, u32::saturating_sub);
            count_group(&mut self.loads, &placement, u32::saturating_add);
        }

        let may_switch = placement.target_voters().is_some();
        if let Some(reassignment) = &mut placement.reassignment {
            reassignment.may_have_switched |= may_switch;
        }
        let metadata = self.edit_metadata();
        if placement.epoch > 0 || placement.reassignment.is_some() {
            placement.epoch = metadata.version;
        }
        metadata.groups.insert(group, placement);
    }
}
