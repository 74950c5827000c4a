//! The next step that takes a Raft group's members towards its placement: a pure function, run by the group's leader.
//!
//! **Invariants**
//! - A move changes the voters only while every new voter, and a majority of the resulting voters, is in sync.
//! - A leader never removes itself. It hands over first, after making the new replicas voters if no remaining voter
//!   is fit to lead.

use super::machine::{Placement, Replica, ReplicaState};
use highwater_protocol::types::NodeId;
use highwater_raft::{
    ReplicaId,
    group::{MemberChange, Members},
};
use std::collections::{BTreeMap, BTreeSet};

/// What a leader knows about its Raft group.
pub struct LeaderView<'a> {
    /// The leading replica.
    pub leader: ReplicaId,
    /// Raft's members.
    pub members: &'a Members,
    /// The members that are alive and have caught up, the leader included.
    pub in_sync: &'a BTreeSet<ReplicaId>,
    /// The learners whose turn to copy has not come yet.
    pub queued: &'a BTreeSet<ReplicaId>,
    /// The nodes that should not lead: they are full, draining or shutting down.
    pub unfit: &'a BTreeSet<NodeId>,
}

/// One step of a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// Make a change.
    Change(MemberChange),
    /// Set these voters, after a fresh entry has shown that they are still in sync. Joint consensus with a replica that
    /// has just died could stop the group.
    Switch(BTreeSet<ReplicaId>),
    /// Transfer leadership to one of these voters, which are in order of preference.
    HandOver(Vec<ReplicaId>),
    /// Report the voters to the controller.
    ReportVoters,
}

/// Returns the learners that the controller should be told have caught up.
pub fn caught_up_learners(placement: &Placement, view: &LeaderView<'_>) -> Vec<ReplicaId> {
    let learners = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Learner);
    learners.map(|replica| replica.id).filter(|id| view.in_sync.contains(id)).collect()
}

/// Returns the leader's next step; `None` if there is nothing to do for now.
pub fn next_step(placement: &Placement, view: &LeaderView<'_>) -> Option<MemberStep> {
    let Members { voters, is_joint, .. } = view.members;
    if *is_joint {
        return match voters.contains(&view.leader) {
            true => Some(set_voters(placement, voters.clone())),
            false => hand_over(placement, view, voters),
        };
    }

    change_learners(placement, view)
        .or_else(|| change_voters(placement, view))
        .or_else(|| needs_report(placement, voters).then_some(MemberStep::ReportVoters))
}

fn change_learners(placement: &Placement, view: &LeaderView<'_>) -> Option<MemberStep> {
    let Members { voters, nodes, .. } = view.members;
    let mut missing = BTreeMap::new();
    for replica in placement.desired_members().filter(|r| !nodes.contains_key(&r.id) && !view.queued.contains(&r.id)) {
        missing.insert(replica.id, replica.node.into());
    }
    if !missing.is_empty() {
        return Some(MemberStep::Change(MemberChange::AddLearners(missing)));
    }

    let is_obsolete = |id: &ReplicaId| !voters.contains(id) && placement.desired_members().all(|r| r.id != *id);
    let mut obsolete = BTreeSet::new();
    obsolete.extend(nodes.keys().copied().filter(is_obsolete));
    (!obsolete.is_empty()).then_some(MemberStep::Change(MemberChange::RemoveLearners(obsolete)))
}

fn change_voters(placement: &Placement, view: &LeaderView<'_>) -> Option<MemberStep> {
    let Members { voters, nodes, .. } = view.members;
    let mut desired = placement.desired_voters(voters);
    if desired == *voters || !desired.iter().all(|id| nodes.contains_key(id)) {
        return None;
    }

    // A replacement is never worse than the faulty voter whose place it takes.
    let only_replaces = placement.reassignment.is_none() && desired.len() <= voters.len();
    if only_replaces && desired.contains(&view.leader) {
        return Some(set_voters(placement, desired));
    }

    let has_majority = 2 * desired.intersection(view.in_sync).count() > desired.len();
    if !has_majority || !desired.difference(voters).all(|id| view.in_sync.contains(id)) {
        return None;
    }
    if !desired.contains(&view.leader) {
        let is_fit = |id: &ReplicaId| {
            view.in_sync.contains(id) && placement.replica(*id).is_some_and(|it| !view.unfit.contains(&it.node))
        };
        let needs_new_voter = !desired.intersection(voters).any(is_fit) && desired.difference(voters).any(is_fit);
        if !needs_new_voter && let Some(step) = hand_over(placement, view, &desired) {
            return Some(step);
        }
        desired.insert(view.leader);
    }
    Some(MemberStep::Switch(desired))
}

fn set_voters(placement: &Placement, voters: BTreeSet<ReplicaId>) -> MemberStep {
    // The former voters of a move follow the log until the controller drops them: the move may yet be cancelled.
    MemberStep::Change(MemberChange::SetVoters { voters, keep_former: placement.reassignment.is_some() })
}

/// Returns the step that hands leadership to one of `future_voters`, if any of them already votes and is in sync.
fn hand_over(placement: &Placement, view: &LeaderView<'_>, future_voters: &BTreeSet<ReplicaId>) -> Option<MemberStep> {
    let can_lead = |id: &ReplicaId| view.members.voters.contains(id) && view.in_sync.contains(id);
    let mut successors: Vec<_> = future_voters.iter().copied().filter(can_lead).collect();

    let preferred = placement.target_nodes().first().and_then(|node| placement.hosted_by(*node));
    let position = successors.iter().position(|id| preferred.is_some_and(|preferred| preferred.id == *id));
    successors.rotate_left(position.unwrap_or(0));
    (!successors.is_empty()).then_some(MemberStep::HandOver(successors))
}

/// Whether a report of these voters would change the placement.
fn needs_report(placement: &Placement, voters: &BTreeSet<ReplicaId>) -> bool {
    let is_outdated = |replica: &Replica| match (replica.state, voters.contains(&replica.id)) {
        (ReplicaState::CaughtUp, votes) => votes || placement.is_leaving(replica.node),
        (ReplicaState::Faulty, votes) => !votes,
        (ReplicaState::Voter, votes) => !votes && placement.epoch > 0,
        (ReplicaState::Learner | ReplicaState::Observer, _) => false,
    };
    placement.replicas.iter().any(is_outdated) || placement.target_voters().as_ref() == Some(voters)
}
