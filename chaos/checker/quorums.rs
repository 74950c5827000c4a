//! Checks the safety of Raft membership changes, from the entries that replicas hold and never from the metadata.
//!
//! A replica uses the newest membership in its log, committed or not, so replicas may disagree about the voters. A
//! replica that has missed some changes knows a majority that shares nothing with the current one. That is harmless as
//! long as those voters reject it because their logs are newer. The rule therefore compares the majorities that could
//! *elect* a replica: any two of them must intersect.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent};
use std::collections::{BTreeMap, BTreeSet};

/// Number of entries by which a learner that has caught up may still lag.
const CATCH_UP_LAG_MAX: u64 = 64;

/// Replica ids.
type Voters = BTreeSet<u64>;
/// One set of voters, or the old and the new one of a joint membership.
type Membership = Vec<Voters>;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut groups: BTreeMap<u64, RaftGroup> = BTreeMap::new();
    let mut tampered = BTreeSet::new();
    // Raft groups that are newer than the run's topic are deleted with their topics.
    let mut last_permanent_group = 0;

    for event in events {
        let node = event.process;
        let node_event = match &event.kind {
            EventKind::Node { node_event, .. } => node_event,
            EventKind::RaftGroups { groups } => {
                last_permanent_group = groups.iter().copied().max().unwrap_or(0);
                continue;
            }
            EventKind::Tampered => {
                tampered.insert(node);
                continue;
            }
            _ => continue,
        };

        let Some(id) = group_of(node_event) else { continue };
        let group = groups.entry(id).or_default();
        let mut report = |kind, text: String| {
            let text = format!("Raft group {id} at {} µs: {text}", event.at);
            anomalies.push(anomaly(kind, raft_group_as_partition(id), text));
        };

        match node_event {
            NodeEvent::Opened { replica, end, .. } => {
                let committed_end = group.committed_end;
                let replica = group.replicas.entry(*replica).or_default();
                replica.committed_end_at_creation.get_or_insert(committed_end);
                replica.log_end = replica.log_end.max(*end);
                // A replica with damaged files does not vote on what is left of its log.
                if !tampered.contains(&node) {
                    replica.entries.split_off(end);
                }
            }
            NodeEvent::Truncated { replica, end, .. } => {
                group.replicas.entry(*replica).or_default().entries.split_off(end);
            }
            NodeEvent::Synced { replica, end, .. } => {
                let replica = group.replicas.entry(*replica).or_default();
                replica.log_end = replica.log_end.max(*end);
            }
            NodeEvent::Applied { index, .. } => group.committed_end = group.committed_end.max(index + 1),
            NodeEvent::Faulty { replica, .. } => group.replicas.entry(*replica).or_default().is_faulty = true,
            NodeEvent::Appended { replica, term, index, sets, .. } => {
                group.replicas.entry(*replica).or_default().append(*term, *index, sets);
                group.find_disjoint_majorities().into_iter().for_each(|text| report("disjoint majorities", text));
            }
            NodeEvent::Voters { index, sets, .. } => {
                let promoted = group.commit_membership(*index, NodeEvent::parse_voter_sets(sets));
                let lagging = promoted.into_iter().filter_map(|replica| group.describe_early_promotion(replica));
                lagging.for_each(|text| report("promoted too early", text));
            }
            NodeEvent::Deleted { replica, .. } => {
                let replica = group.replicas.entry(*replica).or_default();
                replica.is_deleted = !replica.is_faulty && !tampered.contains(&node);
            }
            _ => {}
        }

        if id <= last_permanent_group && matches!(node_event, NodeEvent::Voters { .. } | NodeEvent::Deleted { .. }) {
            group.take_deleted_voter().into_iter().for_each(|text| report("voter deleted", text));
        }
    }
}

fn group_of(event: &NodeEvent) -> Option<u64> {
    match event {
        NodeEvent::Opened { group, .. }
        | NodeEvent::Truncated { group, .. }
        | NodeEvent::Synced { group, .. }
        | NodeEvent::Applied { group, .. }
        | NodeEvent::Faulty { group, .. }
        | NodeEvent::Appended { group, .. }
        | NodeEvent::Voters { group, .. }
        | NodeEvent::Deleted { group, .. } => Some(*group),
        _ => None,
    }
}

#[derive(Default)]
struct Replica {
    /// The term and membership of Raft's own entries in the log, by index. An entry that starts a term repeats the
    /// membership before it.
    entries: BTreeMap<u64, (u64, Option<Membership>)>,
    /// The index below which the replica has had all entries.
    log_end: u64,
    /// The index below which all entries were committed when the replica was first opened.
    committed_end_at_creation: Option<u64>,
    is_faulty: bool,
    /// Whether the replica was deleted while it was intact.
    is_deleted: bool,
}

impl Replica {
    fn append(&mut self, term: u64, index: u64, sets: &str) {
        self.entries.split_off(&index);
        let membership = match sets {
            "" => self.membership().cloned(),
            sets => Some(NodeEvent::parse_voter_sets(sets)),
        };
        self.entries.insert(index, (term, membership));
        self.log_end = self.log_end.max(index + 1);
    }

    fn membership(&self) -> Option<&Membership> {
        self.entries.last_key_value().and_then(|(_, (_, membership))| membership.as_ref())
    }

    /// Returns the term and index of the last of Raft's own entries. A replica rejects a candidate with a lower position.
    fn position(&self) -> (u64, u64) {
        self.entries.last_key_value().map_or((0, 0), |(index, (term, _))| (*term, *index))
    }
}

/// A replica that could win an election.
struct Candidate<'a> {
    id: u64,
    membership: &'a Membership,
    /// The voters whose logs are not newer than the candidate's.
    supporters: Voters,
}

#[derive(Default)]
struct RaftGroup {
    replicas: BTreeMap<u64, Replica>,
    /// The membership with which the group's first replicas start their logs.
    initial: Membership,
    /// The newest committed membership, and its index.
    committed: Option<(u64, Membership)>,
    /// The newest committed membership that is not joint.
    stable_voters: Option<Voters>,
    committed_end: u64,
    /// Whether disjoint majorities were reported, which is done once.
    is_split: bool,
}

impl RaftGroup {
    /// Records a committed membership. If it completes a change, returns the new voters.
    fn commit_membership(&mut self, index: u64, membership: Membership) -> Vec<u64> {
        if index == 0 {
            self.initial.clone_from(&membership);
        }
        if self.committed.as_ref().is_some_and(|(newest, _)| *newest >= index) {
            return Vec::new();
        }

        let mut promoted = Vec::new();
        if let [voters] = &membership[..]
            && let Some(previous) = self.stable_voters.replace(voters.clone())
        {
            promoted.extend(voters.difference(&previous));
        }
        self.committed = Some((index, membership));
        promoted
    }

    fn describe_early_promotion(&self, id: u64) -> Option<String> {
        let replica = self.replicas.get(&id);
        let log_end = replica.map_or(0, |replica| replica.log_end);
        let needed = replica.and_then(|replica| replica.committed_end_at_creation).unwrap_or(self.committed_end);
        (log_end + CATCH_UP_LAG_MAX < needed).then(|| {
            format!("replica {id} became a voter with {log_end} of the {needed} entries that were committed before it")
        })
    }

    /// Describes a voter that was deleted, once.
    fn take_deleted_voter(&mut self) -> Option<String> {
        let (index, membership) = self.committed.as_ref()?;
        let is_deleted = |id: &&u64| self.replicas.get(id).is_some_and(|replica| replica.is_deleted);
        let id = *membership.iter().flatten().find(is_deleted)?;
        self.replicas.get_mut(&id)?.is_deleted = false;
        Some(format!("replica {id} was deleted, but the committed voters at index {index} are {membership:?}"))
    }

    fn find_disjoint_majorities(&mut self) -> Option<String> {
        if self.is_split {
            return None;
        }

        let candidates: Vec<Candidate<'_>> = self.replicas.keys().filter_map(|id| self.as_candidate(*id)).collect();
        let mut pairs = candidates.iter().flat_map(|first| candidates.iter().map(move |second| (first, second)));
        let text = pairs.find_map(|(first, second)| describe_disjoint_majorities(first, second));
        self.is_split = text.is_some();
        text
    }

    fn as_candidate(&self, id: u64) -> Option<Candidate<'_>> {
        let replica = self.replicas.get(&id)?;
        let initial = Some(&self.initial).filter(|initial| initial.iter().any(|voters| voters.contains(&id)));
        let membership = replica.membership().or(initial)?;

        let is_supporter =
            |voter: &u64| self.replicas.get(voter).is_none_or(|voter| voter.position() <= replica.position());
        let mut supporters = Voters::new();
        supporters.extend(membership.iter().flatten().copied().filter(is_supporter));
        is_majority(membership, &supporters).then_some(Candidate { id, membership, supporters })
    }
}

fn is_majority(membership: &Membership, replicas: &Voters) -> bool {
    membership.iter().all(|voters| 2 * voters.intersection(replicas).count() > voters.len())
}

/// Tries every way to divide the supporters that the candidates have in common.
fn describe_disjoint_majorities(first: &Candidate<'_>, second: &Candidate<'_>) -> Option<String> {
    if first.id >= second.id || first.membership == second.membership {
        return None;
    }

    let common: Vec<u64> = first.supporters.intersection(&second.supporters).copied().collect();
    (0..1u64 << common.len()).find_map(|division| {
        let mut majorities = [first.supporters.clone(), second.supporters.clone()];
        for (bit, voter) in common.iter().enumerate() {
            majorities[usize::from(division >> bit & 1 == 1)].remove(voter);
        }

        let [ours, theirs] = majorities;
        (is_majority(first.membership, &ours) && is_majority(second.membership, &theirs)).then(|| {
            format!(
                "{ours:?} could elect replica {}, whose voters are {:?}; {theirs:?} could elect replica {}, whose voters \
                 are {:?}",
                first.id, first.membership, second.id, second.membership
            )
        })
    })
}
