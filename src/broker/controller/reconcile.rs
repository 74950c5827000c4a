//! Reconciliation of a node's replicas with the metadata: a pure comparison that yields steps.
//!
//! After a restart, a metadata snapshot may be older than one that this node has already acted on. The caller must skip
//! such snapshots, or a Raft group with data would look deleted. Even then a snapshot may name an outdated replica of
//! the controller group, if this node's replica was replaced meanwhile. That is harmless: replica ids only grow, and a
//! lower one never replaces a higher one.

use super::machine::{GroupPurpose, Metadata, Placement, Replica, ReplicaState};
use highwater_protocol::types::NodeId;
use highwater_raft::{GroupId, ReplicaId};
use std::collections::BTreeMap;

/// An action that brings this node's replicas in line with the metadata. `plan` lists removals first: a node holds one
/// replica of a group, so the old one must go before its replacement is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcileStep {
    /// Close the replica and delete its data.
    Remove {
        /// The Raft group.
        group: GroupId,
    },
    /// Open the replica, or create it if the data directory does not have it.
    Open {
        /// The Raft group.
        group: GroupId,
        /// The replica's id.
        replica: ReplicaId,
        /// The group's purpose.
        purpose: GroupPurpose,
        /// The group's initial membership, if the replica is one of the group's initial voters.
        initial: Option<InitialMembership>,
    },
}

/// The first membership of a group. Each of these voters writes the same membership into its log before it opens, so
/// the group can start even if a minority of them never does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMembership {
    /// The voters and their nodes.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// Whether this replica stands for election at once, without waiting for an election timeout.
    pub starts_election: bool,
}

/// Returns the steps that turn `hosted`, the replicas that `node` has now, into those that `metadata` assigns to it.
pub fn plan(metadata: &Metadata, node: NodeId, hosted: &BTreeMap<GroupId, ReplicaId>) -> Vec<ReconcileStep> {
    let assigned = |group: &GroupId| metadata.groups.get(group)?.hosted_by(node);
    let is_wanted = |(group, replica): &(&GroupId, &ReplicaId)| match assigned(group) {
        Some(assigned) => assigned.id <= **replica,
        None => metadata.recoveries.has_forgotten(**group, **replica),
    };
    let removals =
        hosted.iter().filter(|entry| !is_wanted(entry)).map(|(group, _)| ReconcileStep::Remove { group: *group });

    let missing = metadata.hosted_by(node).filter(|(group, _, replica)| {
        hosted.get(group).is_none_or(|current| *current < replica.id) && replica.state != ReplicaState::Faulty
    });
    let additions = missing.map(|(group, placement, replica)| ReconcileStep::Open {
        group,
        replica: replica.id,
        purpose: placement.purpose,
        initial: initial_membership(placement, replica.id),
    });

    removals.chain(additions).collect()
}

/// Returns the group's initial membership if `replica` is one of its initial voters and still votes. The first such
/// voter in placement order starts the election.
fn initial_membership(placement: &Placement, replica: ReplicaId) -> Option<InitialMembership> {
    let is_initial_voter =
        |r: &&Replica| r.state == ReplicaState::Voter && placement.initial_voters.contains_key(&r.id);
    let rank = placement.replicas.iter().filter(is_initial_voter).position(|r| r.id == replica)?;
    Some(InitialMembership { voters: placement.initial_voters.clone(), starts_election: rank == 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::{TopicId, TopicPartition};

    fn metadata() -> Metadata {
        let voter = |id, node| (ReplicaId(id), NodeId(node));
        let partition = |n, voters: Vec<_>| {
            Placement::new(GroupPurpose::Partition(TopicPartition { topic: TopicId::default(), partition: n }), &voters)
        };
        let mut metadata = Metadata::default();
        metadata.groups.insert(GroupId(1024), partition(0, vec![voter(70, 1), voter(71, 2)]));
        metadata.groups.insert(GroupId(1025), partition(1, vec![voter(72, 2), voter(73, 1)]));
        metadata
    }

    #[test]
    fn node_opens_newly_assigned_replicas_and_only_the_first_voter_starts_an_election() {
        let steps = plan(&metadata(), NodeId(1), &BTreeMap::from([(GroupId(1030), ReplicaId(80))]));
        let [
            ReconcileStep::Remove { group: GroupId(1030) },
            ReconcileStep::Open {
                replica: ReplicaId(70),
                initial: Some(InitialMembership { voters, starts_election: true }),
                ..
            },
            ReconcileStep::Open {
                replica: ReplicaId(73),
                initial: Some(InitialMembership { starts_election: false, .. }),
                ..
            },
        ] = &steps[..]
        else {
            panic!("{steps:?}")
        };
        assert_eq!(voters.len(), 2);
    }

    #[test]
    fn node_keeps_its_replica_when_stale_metadata_lists_an_earlier_replica_id() {
        let hosted = BTreeMap::from([(GroupId(1024), ReplicaId(95)), (GroupId(1025), ReplicaId(73))]);
        assert_eq!(plan(&metadata(), NodeId(1), &hosted), []);
    }

    #[test]
    fn node_removes_its_faulty_replica_before_opening_the_replacement() {
        let mut metadata = metadata();
        let group = metadata.groups.get_mut(&GroupId(1024)).unwrap();
        group.replicas[0].state = ReplicaState::Faulty;
        group.replicas.insert(1, Replica::new(ReplicaId(90), NodeId(1), ReplicaState::Learner));
        let hosted = BTreeMap::from([(GroupId(1024), ReplicaId(70)), (GroupId(1025), ReplicaId(73))]);

        let steps = plan(&metadata, NodeId(1), &hosted);
        assert!(
            matches!(
                &steps[..],
                [ReconcileStep::Remove { .. }, ReconcileStep::Open { replica: ReplicaId(90), initial: None, .. }]
            ),
            "{steps:?}"
        );

        let steps = plan(&metadata, NodeId(2), &BTreeMap::from([(GroupId(1025), ReplicaId(72))]));
        let [ReconcileStep::Open { replica: ReplicaId(71), initial: Some(initial), .. }] = &steps[..] else {
            panic!("{steps:?}")
        };
        let voters = BTreeMap::from([(ReplicaId(70), NodeId(1)), (ReplicaId(71), NodeId(2))]);
        assert_eq!(
            *initial,
            InitialMembership { voters, starts_election: true },
            "the faulty replica does not start the election, but is still an initial voter"
        );
    }
}
