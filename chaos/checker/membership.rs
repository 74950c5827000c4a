//! Checks that every accepted membership change has finished by the end of a run, and has left nothing behind.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{ClusterLayout, Event, EventKind, GroupLayout, MembershipChange, NodeEvent, Operation};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum number of voters of the controller and the coordinators, if the cluster has as many active nodes.
const SYSTEM_VOTERS_MIN: usize = 3;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    // The accepted changes that no later request may have overridden.
    let mut expected: Vec<&MembershipChange> = Vec::new();
    let mut topic_groups: &[u64] = &[];
    let mut committed: BTreeMap<u64, (u64, &str)> = BTreeMap::new();

    for event in events {
        match &event.kind {
            EventKind::RaftGroups { groups } => topic_groups = groups,
            EventKind::Admin { operation: Operation::Membership { change } } => {
                expected.retain(|earlier| !may_override(change, earlier));
            }
            EventKind::AdminOk { operation: Operation::Membership { change } } => expected.push(change),
            EventKind::Node { node_event: NodeEvent::Voters { group, index, sets }, .. } => {
                let newest = committed.entry(*group).or_default();
                *newest = (*newest).max((*index, sets.as_str()));
            }
            EventKind::FinalLayout(layout) => {
                anomalies.extend(find_unfinished_changes(layout));
                anomalies.extend(layout.groups.iter().filter_map(|group| {
                    let (_, sets) = committed.get(&group.group)?;
                    compare_voters(group, sets)
                }));

                let lost = expected.iter().filter(|change| !has_taken_effect(change, layout, topic_groups));
                let describe = |change| format!("{change:?} was accepted, but has not taken effect");
                anomalies.extend(lost.map(|change| anomaly("change lost", 0, describe(change))));
            }
            _ => {}
        }
    }
}

/// Lists what keeps `layout` from being final: changes in progress, and replicas that are yet to be deleted.
pub fn find_unfinished_changes(layout: &ClusterLayout) -> Vec<Anomaly> {
    let removals = layout.removing.iter().map(|node| format!("node {node} is still being removed"));
    let mut anomalies: Vec<_> = removals.map(|text| anomaly("change unfinished", 0, text)).collect();

    for group in &layout.groups {
        let GroupLayout { group: id, voters, assigned, stored, leaders, .. } = group;
        let mut report = |kind, text: String| {
            anomalies.push(anomaly(kind, raft_group_as_partition(*id), format!("Raft group {id} {text}")));
        };

        if group.is_changing {
            report("change unfinished", format!("is still changing: voters {voters:?}, replicas on {assigned:?}"));
        }
        if group.is_system && voters.len() < SYSTEM_VOTERS_MIN && layout.active.len() >= SYSTEM_VOTERS_MIN {
            report("change unfinished", format!("has the voters {voters:?}, with active nodes {:?}", layout.active));
        }
        if let Some(node) = leaders.intersection(&layout.draining).next()
            && voters.iter().any(|(_, node)| layout.active.contains(node))
        {
            report("change unfinished", format!("is led by node {node}, which is draining"));
        }
        if let Some(node) = stored.difference(assigned).next() {
            report("replica not deleted", format!("is stored on node {node}, but assigned to {assigned:?}"));
        }
    }
    anomalies
}

/// Compares the voters in the metadata with those that the Raft group has committed.
fn compare_voters(group: &GroupLayout, sets: &str) -> Option<Anomaly> {
    let mut voters = BTreeSet::new();
    voters.extend(group.voters.iter().map(|(replica, _)| *replica));
    let is_settled = !group.is_changing && !group.assigned.is_empty();

    (is_settled && NodeEvent::parse_voter_sets(sets) != [voters]).then(|| {
        let text = format!("Raft group {} has the voters {sets}, but its metadata {:?}", group.group, group.voters);
        anomaly("voters differ", raft_group_as_partition(group.group), text)
    })
}

/// Whether requesting `later`, with any outcome, may change the result of `earlier`.
fn may_override(later: &MembershipChange, earlier: &MembershipChange) -> bool {
    use MembershipChange::*;
    match (earlier, later) {
        (Drain(node) | Undrain(node) | Remove(node), Drain(other) | Undrain(other)) => node == other,
        (Drain(node) | Undrain(node), Remove(other)) => node == other,
        (Move(partition, _), Move(other, _)) => partition == other,
        (Move(..), Remove(_) | Rebalance | SetReplicationFactor(_) | Cancel) => true,
        (SetReplicationFactor(_), Move(..) | SetReplicationFactor(_) | Cancel) => true,
        // Undoing a removal cancels every move away from that node.
        (Remove(_), Cancel) | (Move(..) | SetReplicationFactor(_), Undrain(_)) => true,
        _ => false,
    }
}

fn has_taken_effect(change: &MembershipChange, layout: &ClusterLayout, topic_groups: &[u64]) -> bool {
    let voters_of = |id: &u64| layout.groups.iter().find(|group| group.group == *id).map_or(&[][..], |it| &it.voters);
    match change {
        MembershipChange::Drain(node) => !layout.active.contains(node),
        MembershipChange::Undrain(node) => layout.active.contains(node),
        MembershipChange::Remove(node) => !layout.active.contains(node) && !layout.draining.contains(node),
        MembershipChange::Move(partition, nodes) => topic_groups.get(*partition as usize).is_none_or(|group| {
            let voters = voters_of(group);
            voters.len() == nodes.len() && voters.iter().all(|(_, node)| nodes.contains(node))
        }),
        MembershipChange::SetReplicationFactor(factor) => {
            topic_groups.iter().all(|group| voters_of(group).len() == *factor as usize)
        }
        MembershipChange::Rebalance | MembershipChange::Cancel => true,
    }
}
