//! Reconciliation of a node's replicas with the metadata: a pure comparison that yields steps.
//!
//! After a restart, a metadata snapshot may be older than one that this node has already acted on. The caller must skip
//! such snapshots, or a Raft group with data would look deleted. Even then a snapshot may name an outdated replica of
//! the controller group, if this node's replica was replaced meanwhile. That is harmless: replica ids only grow, and a
//! lower one never replaces a higher one.

use super::machine::{Metadata, Placement, Purpose, Replica, ReplicaState};
use crate::types::NodeId;
use highwater_raft::{GroupId, ReplicaId};
use std::collections::BTreeMap;

/// An action that brings this node's replicas in line with the metadata. `plan` lists removals first: a node holds one
/// replica of a group, so the old one must go before its replacement is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Close the replica and delete its data.
    Remove {
        /// The Raft group.
        group: GroupId,
    },
    /// Open the replica, or create it if the data directory does not have it.
    Host {
        /// The Raft group.
        group: GroupId,
        /// The replica's id.
        replica: ReplicaId,
        /// The group's purpose.
        purpose: Purpose,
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
    pub is_first: bool,
}

/// Returns the steps that turn `hosted`, the replicas that `node` has now, into those that `metadata` assigns to it.
pub fn plan(metadata: &Metadata, node: NodeId, hosted: &BTreeMap<GroupId, ReplicaId>) -> Vec<Step> {
    let wanted: BTreeMap<GroupId, (&Placement, ReplicaId, ReplicaState)> = metadata
        .hosted_by(node)
        .map(|(group, placement, replica)| (group, (placement, replica.id, replica.state)))
        .collect();

    let is_wanted =
        |(group, replica): &(&GroupId, &ReplicaId)| wanted.get(group).is_some_and(|(_, id, _)| id <= *replica);
    let removals = hosted.iter().filter(|entry| !is_wanted(entry)).map(|(group, _)| Step::Remove { group: *group });

    let additions = wanted
        .iter()
        .filter(|(group, (_, id, state))| {
            hosted.get(group).is_none_or(|here| here < id) && *state != ReplicaState::Dying
        })
        .map(|(group, (placement, id, _))| Step::Host {
            group: *group,
            replica: *id,
            purpose: placement.purpose,
            initial: initial(placement, *id),
        });

    removals.chain(additions).collect()
}

/// Returns the group's initial membership if `replica` is one of its initial voters and still votes. The first such
/// voter in placement order starts the election.
fn initial(placement: &Placement, replica: ReplicaId) -> Option<InitialMembership> {
    let may = |r: &&Replica| r.state == ReplicaState::Voter && placement.founders.contains_key(&r.id);
    let turn = placement.replicas.iter().filter(may).position(|r| r.id == replica)?;
    Some(InitialMembership { voters: placement.founders.clone(), is_first: turn == 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{TopicId, TopicPartition};

    fn metadata() -> Metadata {
        let voter = |id, node| Replica::new(ReplicaId(id), NodeId(node), ReplicaState::Voter);
        let partition = |n, replicas: Vec<Replica>| Placement {
            purpose: Purpose::Partition(TopicPartition { topic: TopicId::default(), partition: n }),
            founders: replicas.iter().map(|r| (r.id, r.node)).collect(),
            replicas,
        };
        let mut metadata = Metadata::default();
        metadata.groups.insert(GroupId(1024), partition(0, vec![voter(70, 1), voter(71, 2)]));
        metadata.groups.insert(GroupId(1025), partition(1, vec![voter(72, 2), voter(73, 1)]));
        metadata
    }

    #[test]
    fn what_is_missing_is_hosted_and_the_first_founder_leads() {
        let steps = plan(&metadata(), NodeId(1), &BTreeMap::from([(GroupId(1030), ReplicaId(80))]));
        let [
            Step::Remove { group: GroupId(1030) },
            Step::Host { replica: ReplicaId(70), initial: Some(InitialMembership { voters, is_first: true }), .. },
            Step::Host { replica: ReplicaId(73), initial: Some(InitialMembership { is_first: false, .. }), .. },
        ] = &steps[..]
        else {
            panic!("{steps:?}")
        };
        assert_eq!(voters.len(), 2);
    }

    #[test]
    fn a_replica_is_never_replaced_by_an_older_one() {
        let hosted = BTreeMap::from([(GroupId(1024), ReplicaId(95)), (GroupId(1025), ReplicaId(73))]);
        assert_eq!(plan(&metadata(), NodeId(1), &hosted), []);
    }

    #[test]
    fn a_successor_takes_the_place_of_a_dead_replica() {
        let mut metadata = metadata();
        let group = metadata.groups.get_mut(&GroupId(1024)).unwrap();
        group.replicas[0].state = ReplicaState::Dying;
        group.replicas.insert(1, Replica::new(ReplicaId(90), NodeId(1), ReplicaState::Learner));
        let hosted = BTreeMap::from([(GroupId(1024), ReplicaId(70)), (GroupId(1025), ReplicaId(73))]);

        let steps = plan(&metadata, NodeId(1), &hosted);
        assert!(
            matches!(&steps[..], [Step::Remove { .. }, Step::Host { replica: ReplicaId(90), initial: None, .. }]),
            "{steps:?}"
        );

        let steps = plan(&metadata, NodeId(2), &BTreeMap::from([(GroupId(1025), ReplicaId(72))]));
        let [Step::Host { replica: ReplicaId(71), initial: Some(initial), .. }] = &steps[..] else {
            panic!("{steps:?}")
        };
        let voters = BTreeMap::from([(ReplicaId(70), NodeId(1)), (ReplicaId(71), NodeId(2))]);
        assert_eq!(
            *initial,
            InitialMembership { voters, is_first: true },
            "the faulty replica does not start the election, but is still an initial voter"
        );
    }
}
