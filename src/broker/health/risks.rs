//! What one more failure would stop: the Raft groups that commit now, but depend on one node or one rack.

use super::{ClusterHealth, count_by_purpose};
use crate::controller::machine::AdminState;
use highwater_protocol::{
    api::{RaftGroupHealth, Risk, RiskCause},
    construct, limits,
    types::NodeId,
};
use std::collections::{BTreeMap, BTreeSet};

/// The lowest number of voters that survives the failure of one.
const FAULT_TOLERANT_VOTERS: usize = 3;
/// Maximum number of topics that a message names.
const NAMED_TOPICS_MAX: usize = 3;

impl ClusterHealth {
    /// Returns the ways in which the failure of one node or one rack would stop a Raft group.
    pub fn risks(&self) -> Vec<Risk> {
        let staying = || self.metadata.nodes.values().filter(|node| node.state != AdminState::Removing);
        let nodes = staying().count();
        let mut racks = BTreeSet::new();
        racks.extend(staying().filter_map(|node| node.rack.as_deref()));

        // Some remedies differ between partitions and the cluster's own Raft groups.
        let mut exposed = BTreeMap::<(RiskCause, bool), Vec<RaftGroupHealth>>::new();
        for group in self.groups().filter(|group| group.state.can_commit()) {
            let cause = match group.in_sync.len() - group.quorum as usize {
                0 if group.needs_every_replica() && nodes < FAULT_TOLERANT_VOTERS => RiskCause::TooFewNodes,
                0 if group.needs_every_replica() => RiskCause::TooFewVoters,
                0 => RiskCause::ReplicaOutOfSync,
                spare if racks.len() > 1 && self.most_in_one_rack(&group.in_sync) > spare => {
                    let voters = group.in_sync.len() + group.out_of_sync.len();
                    let is_placement = self.most_in_one_rack(&group.in_sync) > voters - group.quorum as usize;
                    if is_placement { RiskCause::SameRack } else { RiskCause::ReplicaOutOfSync }
                }
                _ => continue,
            };
            let is_separate = matches!(cause, RiskCause::TooFewVoters | RiskCause::SameRack) && group.topic.is_some();
            exposed.entry((cause, is_separate)).or_default().push(group);
        }

        let risk = |((cause, _), groups): ((RiskCause, bool), Vec<RaftGroupHealth>)| {
            construct!(Risk {
                cause,
                raft_groups: u32::try_from(groups.len()).unwrap_or(u32::MAX),
                message: describe(cause, &groups, nodes, racks.len()),
            })
        };
        exposed.into_iter().map(risk).chain(self.sole_seeds()).collect()
    }

    /// Returns a risk for each node that has peers, but could not find them with an empty data directory.
    fn sole_seeds(&self) -> impl Iterator<Item = Risk> {
        let is_exposed = |node: &&NodeId| self.nodes.len() > 1 && self.controller.replica_health().is_sole_seed(**node);
        self.nodes.keys().filter(is_exposed).map(|node| {
            let message = format!(
                "node {node} is the sole seed in its config, so with an empty disk it could found a second cluster; \
                 add the other nodes to its cluster.seeds, and restart it"
            );
            construct!(Risk { cause: RiskCause::SoleSeed, message })
        })
    }

    /// Returns the highest number of `nodes` that share a rack.
    fn most_in_one_rack(&self, nodes: &[NodeId]) -> usize {
        let rack_of = |node: &NodeId| self.metadata.nodes.get(node)?.rack.as_deref();
        let count_in = |rack| nodes.iter().filter(|node| rack_of(node) == Some(rack)).count();
        nodes.iter().filter_map(rack_of).map(count_in).max().unwrap_or(0)
    }
}

fn describe(cause: RiskCause, groups: &[RaftGroupHealth], nodes: usize, racks: usize) -> String {
    let mut topics = BTreeSet::new();
    topics.extend(groups.iter().filter_map(|group| Some(group.topic.as_ref()?.as_str())));
    let mut exposed = count_by_purpose(groups);
    if !topics.is_empty() {
        let named: Vec<_> = topics.iter().take(NAMED_TOPICS_MAX).copied().collect();
        exposed += &format!(" ({}{})", named.join(", "), if topics.len() > named.len() { ", ..." } else { "" });
    }

    match cause {
        RiskCause::TooFewNodes => format!(
            "a cluster of {} does not survive a failure; for production, run at least {FAULT_TOLERANT_VOTERS} nodes",
            if nodes == 1 { "one node" } else { "two nodes" }
        ),
        RiskCause::TooFewVoters if topics.is_empty() => format!(
            "the failure of one node would stop {exposed}: fewer than {FAULT_TOLERANT_VOTERS} nodes vote; voters are \
             added automatically once {FAULT_TOLERANT_VOTERS} nodes are active and all nodes run this release"
        ),
        RiskCause::TooFewVoters => format!(
            "the failure of one node would stop {exposed}: there are fewer than {FAULT_TOLERANT_VOTERS} replicas; run \
             `highwater topic alter {} --replication-factor {}`",
            topics.first().filter(|_| topics.len() == 1).unwrap_or(&"TOPIC"),
            limits::REPLICATION_FACTOR_DEFAULT
        ),
        RiskCause::SameRack if topics.is_empty() => format!(
            "the failure of one rack would stop {exposed}: too many voters share a rack; add a node in another rack, \
             and the voters are spread automatically"
        ),
        RiskCause::SameRack => {
            let can_spread = |group: &RaftGroupHealth| {
                let voters = group.in_sync.len() + group.out_of_sync.len();
                voters.div_ceil(racks) <= voters - group.quorum as usize
            };
            let remedy = if groups.iter().any(can_spread) { "run" } else { "add nodes in another rack, then run" };
            format!(
                "the failure of one rack would stop {exposed}: too many replicas share a rack; {remedy} `highwater \
                 cluster rebalance`"
            )
        }
        _ => {
            let mut nodes = BTreeSet::new();
            nodes.extend(groups.iter().flat_map(|group| &group.out_of_sync).map(|replica| replica.node));
            let nodes: Vec<_> = nodes.iter().map(|node| format!("node {node}")).collect();
            format!(
                "one more failure would stop {exposed}: replicas on {} are out of sync; bring them back before you \
                 stop another node",
                nodes.join(", ")
            )
        }
    }
}
