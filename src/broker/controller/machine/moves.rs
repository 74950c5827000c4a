//! The controller's handling of reassignments: starting, cancelling, and following the leaders' reports.
//!
//! The controller cannot know Raft's voters at any moment, so it works with replicas that *may* vote: all but learners
//! and observers.
//!
//! **Invariants**
//! - A leader makes only those replicas voters that the placement lists as caught up, so a learner can be dropped at
//!   any time.
//! - Any other replica is dropped only if the placement no longer wants it, and a leader that had read this very
//!   placement (it has the same epoch) has confirmed that the replica does not vote. No later leader can add it again,
//!   because each leader catches up with the controller before its first change.
//! - A replica of the controller group is not dropped, but becomes an observer.

use super::{
    AdminState, CancelReassignments, ControllerMachine, GroupMove, GroupPurpose, MembersReport, Placement, Reassign,
    Reassignment, Rejection, Replica, ReplicaState, Reply, ReportMembers,
};
use highwater_protocol::{limits, types::NodeId};
use highwater_raft::{GroupId, ReplicaId};
use std::collections::BTreeSet;

impl ControllerMachine {
    pub(super) fn reassign(&mut self, plan: &Reassign) -> Result<Reply, Rejection> {
        self.check_plan(plan)?;
        self.start_plan(plan);
        Ok(Reply::Recorded)
    }

    pub(super) fn check_plan(&self, plan: &Reassign) -> Result<(), Rejection> {
        let mut groups = BTreeSet::new();
        for GroupMove { group, from, to } in &plan.moves {
            let group = *group;
            let placement = self.metadata.groups.get(&group).ok_or(Rejection::UnknownRaftGroup { group })?;
            let invalid = |reason| Err(Rejection::InvalidReassignment { group, reason });

            if !groups.insert(group) {
                return invalid("the plan lists it twice");
            }
            if to.is_empty() || to.len() > limits::REPLICATION_FACTOR_MAX as usize {
                return invalid("the target must have 1 to 7 nodes");
            }
            if to.iter().enumerate().any(|(i, node)| to[..i].contains(node)) {
                return invalid("the target lists a node twice");
            }

            let current = placement.target_nodes();
            if !from.is_empty() && *from != current && *to != current {
                return invalid("its nodes have changed since the plan was made");
            }
            for node in to.iter().copied().filter(|node| !current.contains(node)) {
                match self.find_node(node)?.state {
                    AdminState::Active => {}
                    AdminState::Draining if placement.nodes().contains(&node) => {}
                    state => return Err(Rejection::NodeNotActive { node, state }),
                }
            }
        }
        Ok(())
    }

    /// Starts a plan that has passed [`Self::check_plan`].
    pub(super) fn start_plan(&mut self, plan: &Reassign) {
        for GroupMove { group, to, .. } in &plan.moves {
            self.set_target(*group, to, plan.throttle);
        }
        self.update_replication_factors(plan.moves.iter().map(|planned| planned.group));
    }

    pub(super) fn cancel_reassignments(&mut self, command: &CancelReassignments) -> Reply {
        for group in &command.groups {
            let reassignment = self.metadata.groups.get(group).and_then(|placement| placement.reassignment.clone());
            if let Some(reassignment) = reassignment {
                self.set_target(*group, &reassignment.original, reassignment.throttle);
            }
        }
        self.update_replication_factors(command.groups.iter().copied());
        Reply::Recorded
    }

    fn set_target(&mut self, group: GroupId, target: &[NodeId], throttle: Option<u64>) {
        self.edit_placement(group, |placement| {
            let nodes = placement.nodes();
            if placement.reassignment.is_none() && nodes == target {
                return;
            }

            let reassignment = placement
                .reassignment
                .get_or_insert_with(|| Box::new(Reassignment { original: nodes, ..Reassignment::default() }));
            reassignment.target = target.to_vec();
            reassignment.throttle = throttle;
            let is_undone = reassignment.original == target && !reassignment.may_have_switched;

            for replica in &mut placement.replicas {
                if replica.state == ReplicaState::Observer && target.contains(&replica.node) {
                    replica.state = ReplicaState::Learner;
                }
            }
            if is_undone && target.iter().all(|node| placement.hosted_by(*node).is_some()) {
                placement.drop_replicas(|replica| !target.contains(&replica.node));
                placement.finish_reassignment();
            } else {
                placement.drop_replicas(|r| r.state == ReplicaState::Learner && !target.contains(&r.node));
            }
        });
        self.add_learners(group);
    }

    /// Sets the replication factor of the topics of these Raft groups, where all partitions agree on it.
    pub(super) fn update_replication_factors(&mut self, groups: impl Iterator<Item = GroupId>) {
        let mut names = BTreeSet::new();
        for placement in groups.filter_map(|group| self.metadata.groups.get(&group)) {
            if let GroupPurpose::Partition(partition) = placement.purpose {
                names.extend(self.metadata.name_of(partition.topic).cloned());
            }
        }

        for name in names {
            let topic = &self.metadata.topics[&name];
            let placements = topic.partitions.iter().filter_map(|group| self.metadata.groups.get(group));
            let mut counts = placements.map(|placement| u32::try_from(placement.target_nodes().len()).unwrap_or(0));
            if let Some(count) = counts.next().filter(|count| *count != topic.replication_factor)
                && counts.all(|other| other == count)
                && let Some(topic) = self.edit_metadata().topics.get_mut(&name)
            {
                topic.replication_factor = count;
            }
        }
    }

    pub(super) fn record_members(&mut self, command: &ReportMembers) -> Reply {
        for MembersReport { group, epoch, voters, caught_up } in &command.reports {
            self.edit_placement(*group, |placement| {
                let names_any_replica = placement.replicas.iter().any(|replica| voters.contains(&replica.id));
                if *epoch != 0 && placement.epoch == *epoch && names_any_replica {
                    placement.record_confirmed_voters(voters);
                }
                for replica in &mut placement.replicas {
                    if replica.state == ReplicaState::Learner && caught_up.contains(&replica.id) {
                        replica.state = ReplicaState::CaughtUp;
                    }
                }
            });
            self.add_learners(*group);
        }
        Reply::Recorded
    }
}

impl Placement {
    fn record_confirmed_voters(&mut self, voters: &BTreeSet<ReplicaId>) {
        let is_finished = self.target_voters().as_ref() == Some(voters);
        let target = self.reassignment.as_ref().map(|reassignment| reassignment.target.clone());
        let is_wanted = |replica: &Replica| {
            replica.state != ReplicaState::Faulty && target.as_ref().is_none_or(|target| target.contains(&replica.node))
        };
        self.drop_replicas(|replica| !voters.contains(&replica.id) && !is_wanted(replica));

        for replica in &mut self.replicas {
            replica.state = match replica.state {
                ReplicaState::CaughtUp if voters.contains(&replica.id) => ReplicaState::Voter,
                // The move was cancelled after Raft had replaced this voter, which now has to be added again.
                ReplicaState::Voter if !voters.contains(&replica.id) => ReplicaState::CaughtUp,
                state => state,
            };
        }

        self.confirmed_voters = Some(voters.len());
        if is_finished {
            self.finish_reassignment();
        }
    }

    /// Drops replicas that do not vote. Every node needs the metadata, so intact ones of the controller stay as
    /// observers.
    fn drop_replicas(&mut self, is_dropped: impl Fn(&Replica) -> bool) {
        let is_controller = self.purpose == GroupPurpose::Controller;
        self.replicas.retain_mut(|replica| {
            let keeps_observing = is_controller && replica.state != ReplicaState::Faulty;
            let is_dropped = is_dropped(replica);
            if is_dropped && keeps_observing {
                replica.state = ReplicaState::Observer;
            }
            !is_dropped || keeps_observing
        });
    }

    fn finish_reassignment(&mut self) {
        let Some(reassignment) = self.reassignment.take() else { return };
        let rank = |node| reassignment.target.iter().position(|other| *other == node).unwrap_or(usize::MAX);
        self.replicas.sort_by_key(|replica| rank(replica.node));
    }
}
