//! Cluster status and health, and leadership transfers at an operator's request.

use crate::{
    Broker,
    controller::{
        ReplicaProblem,
        machine::{Metadata, ReplicaState},
    },
    health::{ClusterHealth, locate},
    partition::Role,
    security::auth::Resource,
};
use highwater_protocol::{
    api::{self, Code, Done, NodeState, RaftGroupState, Refused},
    types::{NodeId, TopicName, TopicPartition},
};
use highwater_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};

impl Broker {
    pub(super) fn alive_nodes(&self) -> BTreeSet<NodeId> {
        self.peer_client.live_peers().into_iter().chain([self.node()]).collect()
    }

    /// Returns the cluster's health as this node sees it.
    pub fn health(&self) -> ClusterHealth {
        ClusterHealth::new(&self.controller, &*self.peer_client)
    }

    /// Returns why this node cannot serve: it is isolated, or its disk is stalled.
    pub fn node_fault(&self) -> Option<NodeState> {
        self.controller.replica_health().fault_of(self.node())
    }

    /// Whether any other node has reported to this one since it started; `true` if there is no other node.
    pub fn has_heard_from_a_peer(&self) -> bool {
        let mut peers = self.nodes();
        peers.retain(|node| *node != self.node());
        peers.is_empty() || peers.into_iter().any(|node| self.has_heard_from(node))
    }

    /// Whether a node has reported its listeners and its state to this one.
    pub fn has_heard_from(&self, node: NodeId) -> bool {
        self.controller.replica_health().feature_level_of(node).is_some()
    }

    pub(super) fn describe_health(&self, request: &api::DescribeHealth) -> api::HealthReport {
        let health = self.health();
        let mut report = health.report(request.topic.as_ref());
        report.groups.retain(|group| self.may_list_partition_of(group.topic.as_ref()));
        report.damage.retain(|range| self.may_list_partition_of(range.topic.as_ref()));
        if request.topic.is_none() {
            report.versions = health.versions();
        }
        // Risks and the problems of mirrors and of the archive name topics.
        if request.topic.is_none() && self.may_list_partition_of(None) {
            report.risks = health.risks();
        } else {
            report.mirror_problems.clear();
            report.problems.clear();
            report.storage.iter_mut().for_each(|storage| storage.archive_problems.clear());
        }
        report
    }

    /// Whether the caller may see a Raft group: a partition of `topic`, or with `None` one of the cluster's own.
    pub(super) fn may_list_partition_of(&self, topic: Option<&TopicName>) -> bool {
        self.may_list(topic.map_or(Resource::Cluster, Resource::from))
    }

    pub(super) fn safe_to_stop(&self, node: NodeId) -> Result<api::StopVerdict, Refused> {
        let mut verdict = self.health().safe_to_stop(node);
        // The errors of background work may name topics.
        verdict
            .problems
            .retain(|problem| problem.cause != api::ProblemCause::BackgroundWork || self.may_list_partition_of(None));
        if !verdict.may_be_stale && !self.nodes().contains(&node) {
            let message = format!("the cluster has no node {node}; list the nodes with `highwater cluster status`");
            return Err(Refused::new(Code::BadRequest, message));
        }
        Ok(verdict)
    }

    /// Reports the nodes, and counts the topics and partitions that the caller may see.
    pub(super) fn cluster_status(&self) -> api::ClusterStatusAnswer {
        let metadata = self.controller.metadata();
        let alive = self.alive_nodes();

        let health = self.health();
        let mut partitions: Vec<_> = health.groups().collect();
        partitions.retain(|group| group.topic.as_ref().is_some_and(|topic| self.may_list(topic.into())));

        let mut leader_counts: BTreeMap<NodeId, u32> = BTreeMap::new();
        for leader in partitions.iter().filter_map(|partition| partition.leader) {
            *leader_counts.entry(leader).or_default() += 1;
        }

        let to_u32 = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let partition_replica_count = |node| {
            let placements = partitions.iter().filter_map(|partition| metadata.groups.get(&GroupId(partition.group)));
            to_u32(placements.filter(|placement| placement.hosted_by(node).is_some()).count())
        };
        let nodes = metadata.nodes.iter().map(|(node, info)| api::NodeStatus {
            node: *node,
            address: info.addresses.native.clone(),
            alive: alive.contains(node),
            leaders: leader_counts.get(node).copied().unwrap_or(0),
            replicas: partition_replica_count(*node),
            full: self.controller.replica_health().is_disk_full(*node),
        });

        let mut replicas = self.unhealthy_replicas(&metadata);
        replicas.retain(|replica| self.may_list_partition_of(replica.topic.as_ref()));

        api::ClusterStatusAnswer {
            name: self.config.cluster.name.clone(),
            cluster_id: self.cluster_id(),
            controller: self.controller.leader().filter(|node| alive.contains(node)),
            nodes: nodes.collect(),
            topics: to_u32(metadata.topics.keys().filter(|topic| self.may_list((*topic).into())).count()),
            partitions: to_u32(partitions.len()),
            leaderless: to_u32(partitions.iter().filter(|partition| !partition.state.can_commit()).count()),
            offline: to_u32(partitions.iter().filter(|partition| partition.state == RaftGroupState::Offline).count()),
            replicas,
        }
    }

    /// Lists the unhealthy and catching-up replicas, from the metadata and from the health reports of their nodes.
    pub(super) fn unhealthy_replicas(&self, metadata: &Metadata) -> Vec<api::ReplicaStatus> {
        let replica_status = |group: &GroupId, node: NodeId, replica: u64, state| {
            let (topic, partition) =
                metadata.groups.get(group).map_or((None, 0), |placement| locate(metadata, placement));
            api::ReplicaStatus { group: group.0, topic, partition, node, replica, state }
        };

        let mut unhealthy = Vec::new();
        for (group, placement) in &metadata.groups {
            for replica in &placement.replicas {
                let state = match replica.state {
                    ReplicaState::Voter | ReplicaState::Observer => continue,
                    // A move adds this replica; nothing is being repaired.
                    ReplicaState::Learner | ReplicaState::CaughtUp if placement.is_joining(replica.node) => continue,
                    ReplicaState::Learner => api::ReplicaState::Learner,
                    ReplicaState::CaughtUp => api::ReplicaState::Ready,
                    ReplicaState::Faulty => api::ReplicaState::Faulty,
                };
                unhealthy.push(replica_status(group, replica.node, replica.id.0, state));
            }
        }

        for (node, reports) in self.controller.replica_health().all_problems() {
            for (group, trouble) in reports {
                let hosted = metadata.groups.get(&group).and_then(|placement| placement.hosted_by(node));
                let state = match trouble {
                    ReplicaProblem::Failed => api::ReplicaState::Failed,
                    ReplicaProblem::Repairing => api::ReplicaState::Mending,
                    // Once the controller has recorded the damage, the replica is listed from the metadata above.
                    ReplicaProblem::Damaged if hosted.is_some_and(|r| r.state != ReplicaState::Voter) => continue,
                    ReplicaProblem::Damaged => api::ReplicaState::Faulty,
                };
                unhealthy.push(replica_status(&group, node, hosted.map_or(0, |replica| replica.id.0), state));
            }
        }

        unhealthy.retain(|replica| {
            metadata.groups.get(&GroupId(replica.group)).is_none_or(|placement| metadata.affects_health(placement))
        });
        unhealthy
    }

    pub(super) async fn transfer_leadership(&self, request: &api::TransferLeader) -> Result<Done, Refused> {
        let partition = TopicPartition { topic: request.topic, partition: request.partition };
        let handle = self.find_replica(partition)?;
        if handle.watermarks().role != Role::Leader {
            return Err(self.not_served_error(partition));
        }

        let metadata = self.controller.metadata();
        let replica = metadata.placement_of(partition).and_then(|placement| placement.hosted_by(request.target));
        let Some(replica) = replica else {
            let message =
                format!("node {} has no replica of this partition: choose a node that hosts one", request.target);
            return Err(Refused::new(Code::BadSetting, message));
        };

        let transferred = handle.transfer_leadership(replica.id).await;
        transferred.map_err(|error| Refused::new(Code::NotReady, error.to_string()))?;
        Ok(Done {})
    }
}
