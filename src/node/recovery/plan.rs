//! The plan of a repair: a pure function of the metadata and the reports of the reachable nodes.
//!
//! **Invariant:** a Raft group whose reachable replicas can elect a leader is never in the plan. That is judged by the
//! membership in the most recent log, since the metadata lags behind it while replicas are replaced or moved.

use super::{
    lost_records,
    survey::{NodeReport, ReplicaReport},
};
use highwater_broker::controller::{
    CONTROLLER_GROUP,
    machine::{GroupPurpose, Metadata, Placement, Recover, ReplicaState, Restart},
};
use highwater_protocol::{
    api::{GroupRepair, RepairPlan, Survivor},
    construct,
    types::{NodeId, encode},
};
use highwater_raft::{DirectoryId, GroupId, ReplicaId, group::TERMS_PER_ERA};
use std::{cmp::Reverse, collections::BTreeSet};

/// The Raft groups without a reachable majority, ordered by id.
pub(super) struct Plan<'a>(Vec<LostGroup<'a>>);

struct LostGroup<'a> {
    placement: &'a Placement,
    survivors: Vec<(NodeId, &'a ReplicaReport)>,
    restart: Restart,
    /// The missing data directories that hold replicas of the group.
    fence: Vec<(NodeId, DirectoryId)>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(metadata: &'a Metadata, reports: &'a [NodeReport]) -> Self {
        let cluster = Cluster { metadata, reports };
        Self(metadata.groups.iter().filter_map(|(group, placement)| cluster.plan_group(*group, placement)).collect())
    }

    /// Returns the node from which the controller continues, if it has lost its majority.
    pub(super) fn controller_node(&self) -> Option<NodeId> {
        self.0.first().filter(|lost| lost.restart.group == CONTROLLER_GROUP).map(|lost| lost.restart.node)
    }

    pub(super) fn to_command(&self, plan: u32, allow_empty: bool) -> Recover {
        let restarted = || self.0.iter().filter(|lost| allow_empty || !lost.restart.empty);
        let mut fence = Vec::new();
        for directory in restarted().flat_map(|lost| &lost.fence) {
            if !fence.contains(directory) {
                fence.push(*directory);
            }
        }
        Recover { plan, fence, restarts: restarted().map(|lost| lost.restart).collect() }
    }

    /// Describes the plan for the operator, without end offsets.
    pub(super) fn describe(&self, metadata: &Metadata, reports: &[NodeReport]) -> RepairPlan {
        let command = self.to_command(0, true);
        let is_lost = |node: &NodeId| {
            command.fence.iter().any(|(fenced, _)| fenced == node) && reports.iter().all(|report| report.node != *node)
        };
        let lost_nodes: Vec<_> = metadata.nodes.keys().copied().filter(is_lost).collect();

        let mut orphans = Vec::new();
        for report in reports {
            let forgotten = report.replicas.iter().filter(|r| metadata.recoveries.has_forgotten(r.group, r.id));
            orphans.extend(forgotten.map(|replica| (report.node, replica.group.0)));
        }

        // A restart changes which replicas there are, so the lost records of its group are left to the next plan.
        let is_restarted = |group: &GroupId| self.0.iter().any(|lost| lost.restart.group == *group);
        let damaged = reports.iter().flat_map(|report| &report.replicas).filter(|replica| !replica.damage.is_empty());
        let damaged: BTreeSet<_> = damaged.map(|replica| replica.group).filter(|group| !is_restarted(group)).collect();
        let lost_records = lost_records::plan(metadata, reports, damaged.into_iter());

        let id = crc32c::crc32c(&encode(&(metadata.cluster_id, &command, &lost_nodes)));
        let id = lost_records.iter().fold(id, |id, it| {
            crc32c::crc32c_append(id, &encode(&(it.group, it.entries, &it.unreachable, &it.aborted_from, &it.notes)))
        });
        construct!(RepairPlan {
            id,
            groups: self.0.iter().map(|lost| lost.describe(metadata)).collect(),
            lost_nodes,
            orphans,
            lost_records
        })
    }
}

impl LostGroup<'_> {
    fn describe(&self, metadata: &Metadata) -> GroupRepair {
        let (topic, partition) = match self.placement.purpose {
            GroupPurpose::Partition(it) => (metadata.label_of(it.topic), it.partition),
            GroupPurpose::Controller | GroupPurpose::Coordinator => (None, 0),
        };
        let survivors = self.survivors.iter().map(|(node, replica)| {
            let (term, last_index) = replica.last.unwrap_or_default();
            let voter = replica.voter_sets.iter().any(|voters| voters.contains(&replica.id));
            construct!(Survivor { node: *node, voter, term, last_index, end_offset: None })
        });
        let nodes = self.placement.nodes();
        construct!(GroupRepair { group: self.restart.group.0, topic, partition, nodes, survivors: survivors.collect() })
    }
}

/// Returns the intact replicas of a Raft group that have entries, on the nodes that `accepts`; the best one first.
pub(super) fn survivors(
    reports: &[NodeReport],
    group: GroupId,
    accepts: impl Fn(&NodeReport) -> bool,
) -> Vec<(NodeId, &ReplicaReport)> {
    let mut found = Vec::new();
    for report in reports.iter().filter(|report| accepts(report)) {
        let replica = report.replica_of(group).filter(|replica| replica.intact && replica.last.is_some());
        found.extend(replica.map(|replica| (report.node, replica)));
    }
    found.sort_by_key(|(_, replica)| (Reverse(replica.last), replica.needs_restart, replica.has_damaged_segments));
    found
}

struct Cluster<'a> {
    metadata: &'a Metadata,
    reports: &'a [NodeReport],
}

impl<'a> Cluster<'a> {
    /// Whether a node runs with the data directory that holds its replicas.
    fn has_its_directory(&self, report: &NodeReport) -> bool {
        self.metadata.nodes.get(&report.node).is_some_and(|node| node.directory == Some(report.directory))
    }

    fn report_of(&self, node: NodeId) -> Option<&'a NodeReport> {
        self.reports.iter().find(|report| report.node == node)
    }

    /// Whether a replica takes part in Raft, or will once its node has opened or created it.
    fn is_available(&self, group: GroupId, placement: &Placement, id: ReplicaId) -> bool {
        let is_intact = |stored: &ReplicaReport| stored.id == id && stored.intact;
        if group == CONTROLLER_GROUP {
            // A node opens this replica whatever the metadata says.
            let mut stored = self.reports.iter().filter_map(|report| report.replica_of(group));
            return stored.any(|stored| is_intact(stored) && !stored.needs_restart);
        }

        let listed = placement.replica(id).filter(|replica| replica.state != ReplicaState::Faulty);
        let report = listed.and_then(|replica| self.report_of(replica.node)).filter(|it| self.has_its_directory(it));
        report.is_some_and(|report| report.replica_of(group).is_none_or(|stored| stored.id < id || is_intact(stored)))
    }

    fn has_majority(&self, group: GroupId, placement: &Placement, best: Option<&ReplicaReport>) -> bool {
        let is_majority = |voters: &Vec<ReplicaId>| {
            2 * voters.iter().filter(|id| self.is_available(group, placement, **id)).count() > voters.len()
        };

        let restart = self.metadata.recoveries.restart_of(group);
        let is_pending = |restart: &&Restart| match best.and_then(|best| best.last) {
            Some((term, _)) => term < restart.term,
            None => restart.empty,
        };
        if let Some(restart) = restart.filter(is_pending) {
            return is_majority(&Vec::from_iter(restart.replica));
        }

        match best.filter(|best| !best.voter_sets.is_empty()) {
            Some(best) => best.voter_sets.iter().all(is_majority),
            // No replica has entries: the group is new, or all that had any are lost.
            None => is_majority(&placement.initial_voters.keys().copied().collect()),
        }
    }

    fn plan_group(&self, group: GroupId, placement: &'a Placement) -> Option<LostGroup<'a>> {
        // Damage that quarantines replicas also gives their directory a new id.
        let is_quarantined = |stored: &ReplicaReport| stored.needs_restart && placement.replica(stored.id).is_some();
        let survivors = survivors(self.reports, group, |report| {
            group == CONTROLLER_GROUP
                || self.has_its_directory(report)
                || report.replica_of(group).is_some_and(is_quarantined)
        });
        let best = survivors.first().copied();
        // Nothing is gained by restarting a deleted partition without its records.
        if best.is_none() && self.metadata.is_deleted(placement.purpose) {
            return None;
        }
        if self.has_majority(group, placement, best.map(|(_, replica)| replica)) {
            return None;
        }

        let node = best.map(|(node, _)| node).or_else(|| {
            let placed = placement.nodes().into_iter().filter_map(|node| self.report_of(node));
            Some(placed.chain(self.reports).find(|report| self.has_its_directory(report))?.node)
        })?;
        let seen_terms = self.reports.iter().filter_map(|report| Some(report.replica_of(group)?.term));
        let term = seen_terms.chain(self.metadata.recoveries.restart_of(group).map(|earlier| earlier.term)).max();
        let term = (term.unwrap_or(0) / TERMS_PER_ERA + 1) * TERMS_PER_ERA;
        let restart =
            Restart { group, node, replica: best.map(|(_, replica)| replica.id), empty: best.is_none(), term };

        let mut fence = Vec::new();
        for replica in placement.replicas.iter().filter(|replica| replica.state != ReplicaState::Observer) {
            let registered = self.metadata.nodes.get(&replica.node).and_then(|node| node.directory);
            let present = self.report_of(replica.node).map(|report| report.directory);
            let directories = registered.into_iter().chain(replica.previous_directory);
            fence.extend(directories.filter(|it| Some(*it) != present).map(|directory| (replica.node, directory)));
        }
        Some(LostGroup { placement, survivors, restart, fence })
    }
}
