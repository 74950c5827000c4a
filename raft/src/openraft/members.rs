//! Conditional membership changes: a leader confirms its members, decides on a change, and makes it only if neither the
//! leader nor the members have changed meanwhile.

use super::{
    instance::Instance,
    replica::Replica,
    types::{StoredMembership, TypeConfig, from_openraft_log_id, to_openraft_log_id},
};
use crate::{
    NodeId, ReplicaId,
    group::{BarrierError, ChangeError},
    log::LogId,
};
use ::openraft::{ChangeMembers, Precondition};
use std::collections::{BTreeMap, BTreeSet};

/// The members of a group, as a replica has them in its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Members {
    /// The replica's term.
    pub term: u64,
    /// The entry that set these members.
    pub entry: Option<LogId>,
    /// The voters; in joint consensus, the new ones.
    pub voters: BTreeSet<ReplicaId>,
    /// Whether the group is in joint consensus, in which the former voters are needed as well. It lasts until the next
    /// change if the leader that began it has failed.
    pub is_joint: bool,
    /// All members, learners included, with their nodes.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

impl Members {
    fn new(term: u64, stored: &StoredMembership) -> Self {
        let mut nodes = BTreeMap::new();
        nodes.extend(stored.nodes().map(|(replica, node)| (*replica, *node)));
        let voter_sets = stored.get_joint_config();
        Self {
            term,
            entry: stored.log_id().as_ref().map(from_openraft_log_id),
            voters: voter_sets.last().cloned().unwrap_or_default(),
            is_joint: voter_sets.len() > 1,
            nodes,
        }
    }
}

/// A change of a group's members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberChange {
    /// Adds learners. An entry is appended even if all of them are members already.
    AddLearners(BTreeMap<ReplicaId, NodeId>),
    /// Removes learners.
    RemoveLearners(BTreeSet<ReplicaId>),
    /// Sets the voters, which must be members already.
    SetVoters {
        /// The new voters.
        voters: BTreeSet<ReplicaId>,
        /// Whether the former voters stay as learners.
        keep_former: bool,
    },
}

impl Replica {
    pub(crate) fn members(&self) -> Members {
        let (term, membership) = self.membership();
        Members::new(term, &membership)
    }
}

impl Instance {
    pub(crate) async fn confirm_members(&self, term: u64) -> Result<Members, ChangeError> {
        self.read_index_barrier().await.map_err(|error| match error {
            BarrierError::NotLeader { hint } => ChangeError::NotLeader { hint },
            BarrierError::NoQuorum { after } => ChangeError::TimedOut { after },
            BarrierError::Gone { why } => ChangeError::Gone { why },
        })?;

        // The metrics may not show the latest change yet.
        let read = self.raft.with_raft_state(|state| {
            let members = &state.membership_state;
            let is_committed = members.committed().log_id() == members.effective().log_id();
            (Members::new(state.vote_ref().leader_id.term.number(), members.effective()), is_committed)
        });
        match read.await.map_err(|fatal| ChangeError::Gone { why: fatal.to_string() })? {
            (members, _) if members.term != term => Err(ChangeError::NotLeader { hint: None }),
            (members, true) => Ok(members),
            (_, false) => Err(ChangeError::InProgress),
        }
    }

    pub(crate) async fn change_members(&self, current: &Members, change: MemberChange) -> Result<(), ChangeError> {
        let (change, keep_former) = match change {
            MemberChange::AddLearners(learners) => (ChangeMembers::AddNodes(learners), true),
            MemberChange::RemoveLearners(learners) => (ChangeMembers::RemoveNodes(learners), true),
            MemberChange::SetVoters { voters, keep_former } => (ChangeMembers::ReplaceAllVoters(voters), keep_former),
        };

        let leader = to_openraft_log_id(LogId { term: current.term, index: 0 }).leader_id;
        let conditions: [Precondition<TypeConfig>; 2] = [
            Precondition::CommittedLeaderId { committed_leader_id: leader },
            Precondition::LastMembershipLogId {
                last_membership_log_id: current.entry.map(|entry| self.shared.term_split().translate(entry)),
            },
        ];
        self.run_membership_change(self.raft.change_membership_if(change, keep_former, conditions)).await
    }
}
