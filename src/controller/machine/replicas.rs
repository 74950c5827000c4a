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
    ControllerMachine, Placement, Refusal, Replica, ReplicaCaughtUp, ReplicaFaulty, ReplicaState, Reply, Swapped,
    nodes::CONTROLLER,
};
use crate::types::NodeId;
use highwater_raft::{DirectoryId, GroupId, ReplicaId};

impl ControllerMachine {
    pub(super) fn replica_faulty(&mut self, command: ReplicaFaulty) -> Result<Reply, Refusal> {
        let ReplicaFaulty { group, replica } = command;
        if self.find(group, replica)?.state != ReplicaState::Dying {
            self.lose(group, replica, None);
        }
        Ok(Reply::Noted)
    }

    pub(super) fn replica_caught_up(&mut self, command: ReplicaCaughtUp) -> Result<Reply, Refusal> {
        let ReplicaCaughtUp { group, replica } = command;
        if self.find(group, replica)?.state == ReplicaState::Learner {
            self.edit(group, |placement| {
                for learner in placement.replicas.iter_mut().filter(|r| r.id == replica) {
                    learner.state = ReplicaState::Ready;
                }
            });
        }
        Ok(Reply::Noted)
    }

    pub(super) fn swapped(&mut self, command: &Swapped) -> Result<Reply, Refusal> {
        let Swapped { group, voters } = command;
        let placement = self.metadata.groups.get(group).ok_or(Refusal::UnknownGroup { group: *group })?;

        let is_in = |r: &Replica| r.state == ReplicaState::Ready && voters.contains(&r.id);
        // A faulty replica is removed only once Raft's voters exclude it. A report that names no replica of this
        // placement is ignored.
        let named = placement.replicas.iter().any(|r| voters.contains(&r.id));
        let is_out = |r: &Replica| named && r.state == ReplicaState::Dying && !voters.contains(&r.id);

        if placement.replicas.iter().any(|r| is_in(r) || is_out(r)) {
            self.edit(*group, |placement| {
                placement.replicas.retain(|r| !is_out(r));
                for replica in placement.replicas.iter_mut().filter(|r| is_in(r)) {
                    replica.state = ReplicaState::Voter;
                }
            });
            self.succeed(*group);
        }
        Ok(Reply::Noted)
    }

    /// Marks all replicas of a node as lost, because the node no longer has the data directory `previous_directory`.
    /// Returns their number.
    pub(super) fn lose_replicas_of(&mut self, node: NodeId, left_in: DirectoryId) -> u32 {
        let alive = |r: &&Replica| r.node == node && r.state != ReplicaState::Dying;
        let of = |(id, group): (&GroupId, &Placement)| {
            group.replicas.iter().filter(alive).map(|r| (*id, r.id)).collect::<Vec<_>>()
        };
        let lost: Vec<_> = self.metadata.groups.iter().flat_map(of).collect();
        for (group, replica) in &lost {
            self.lose(*group, *replica, Some(left_in));
        }
        u32::try_from(lost.len()).unwrap_or(u32::MAX)
    }

    /// Restores a node's replicas of offline Raft groups when the node returns with the data directory that holds them.
    pub(super) fn regain_replicas_of(&mut self, node: NodeId, directory: DirectoryId) {
        let regains = |(id, group): (&GroupId, &Placement)| {
            let here = || group.replicas.iter().filter(|r| r.node == node);
            let replica = here().find(|r| r.left_in == Some(directory))?;
            // A replacement that has caught up may already have taken this replica's place among Raft's voters.
            let votes = here().all(|r| r.id == replica.id || r.state == ReplicaState::Learner);
            (votes && group.is_offline() && *id != CONTROLLER).then_some((*id, replica.id))
        };

        let regained: Vec<_> = self.metadata.groups.iter().filter_map(regains).collect();
        for (group, regained) in regained {
            self.edit(group, |placement| {
                placement.replicas.retain(|r| r.node != node || r.id == regained);
                for replica in placement.replicas.iter_mut().filter(|r| r.id == regained) {
                    replica.state = ReplicaState::Voter;
                    replica.left_in = None;
                }
            });
            self.succeed(group);
        }
    }

    /// Marks a replica as lost. If Raft may count it as a voter, it stays as faulty until Raft removes it; a learner or
    /// observer gets a new id at once.
    fn lose(&mut self, group: GroupId, lost: ReplicaId, left_in: Option<DirectoryId>) {
        let Ok(&Replica { state, .. }) = self.find(group, lost) else { return };
        let left_in = left_in.filter(|_| state == ReplicaState::Voter);
        let (id, state) = match state {
            ReplicaState::Learner | ReplicaState::Observer => (self.new_replica(), state),
            ReplicaState::Voter | ReplicaState::Ready | ReplicaState::Dying => (lost, ReplicaState::Dying),
        };

        self.edit(group, |placement| {
            for replica in placement.replicas.iter_mut().filter(|r| r.id == lost) {
                *replica = Replica { id, state, left_in, ..*replica };
            }
        });
        self.succeed(group);
    }

    /// Adds a replacement for each faulty replica that has none, unless the majority is lost.
    fn succeed(&mut self, group: GroupId) {
        let Some(placement) = self.metadata.groups.get(&group) else { return };
        if placement.is_offline() && group != CONTROLLER {
            return;
        }

        let alone = |r: &&Replica| placement.hosted_by(r.node) == Some(*r) && r.state == ReplicaState::Dying;
        let alone: Vec<_> = placement.replicas.iter().filter(alone).map(|r| r.node).collect();
        for node in alone {
            let id = self.new_replica();
            self.edit(group, |placement| {
                let last =
                    placement.replicas.iter().rposition(|r| r.node == node).expect("the node has a faulty replica");
                placement.replicas.insert(last + 1, Replica::new(id, node, ReplicaState::Learner));
            });
        }
    }

    fn find(&self, group: GroupId, replica: ReplicaId) -> Result<&Replica, Refusal> {
        let placement = self.metadata.groups.get(&group).ok_or(Refusal::UnknownGroup { group })?;
        placement.replica(replica).ok_or(Refusal::UnknownReplica { group, replica })
    }

    fn edit(&mut self, group: GroupId, edit: impl FnOnce(&mut Placement)) {
        if let Some(placement) = self.change().groups.get_mut(&group) {
            edit(placement);
        }
    }
}
