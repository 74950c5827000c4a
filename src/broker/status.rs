//! Cluster status, and leadership transfers at an operator's request.

use super::Broker;
use crate::{
    api::{self, Code, Done, Refused},
    controller::{
        ReplicaProblem,
        machine::{GroupPurpose, Metadata, ReplicaState},
    },
    limits,
    partition::Role,
    types::{NodeId, TopicPartition},
};
use highwater_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};

impl Broker {
    pub(super) fn alive_nodes(&self) -> BTreeSet<NodeId> {
        self.peer_client.live_peers().into_iter().chain([self.node()]).collect()
    }

    pub(super) fn cluster_status(&self) -> api::ClusterStatusAnswer {
        let metadata = self.controller.metadata();
        let alive = self.alive_nodes();

        let mut leader_counts: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut partitions = 0;
        let mut leaderless = 0;
        let mut offline = 0;
        for group in metadata.topics.values().flat_map(|topic| &topic.partitions) {
            partitions += 1;
            match self.controller.leaders().get(*group).and_then(|leader| leader.node) {
                Some(node) if alive.contains(&node) => *leader_counts.entry(node).or_default() += 1,
                _ => leaderless += 1,
            }
            offline += u32::from(metadata.groups.get(group).is_some_and(|placement| placement.is_offline()));
        }

        let to_u32 = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let partition_replica_count = |node| {
            let hosted = metadata.hosted_by(node).filter(|(group, ..)| group.0 >= limits::PARTITION_GROUP_MIN);
            to_u32(hosted.count())
        };
        let nodes = metadata.nodes.iter().map(|(node, info)| api::NodeStatus {
            node: *node,
            address: info.addresses.native.clone(),
            alive: alive.contains(node),
            leaders: leader_counts.get(node).copied().unwrap_or(0),
            replicas: partition_replica_count(*node),
            full: self.controller.replica_health().is_disk_full(*node),
        });

        api::ClusterStatusAnswer {
            name: self.config.cluster.name.clone(),
            cluster_id: self.cluster_id(),
            controller: self.controller.leader().filter(|node| alive.contains(node)),
            nodes: nodes.collect(),
            topics: to_u32(metadata.topics.len()),
            partitions,
            leaderless,
            offline,
            replicas: self.unhealthy_replicas(&metadata),
        }
    }

    /// Lists the unhealthy and catching-up replicas, from the metadata and from the health reports of their nodes.
    pub(super) fn unhealthy_replicas(&self, metadata: &Metadata) -> Vec<api::ReplicaStatus> {
        let replica_status = |group: &GroupId, node: NodeId, replica: u64, state| {
            let purpose = metadata.groups.get(group).map(|placement| placement.purpose);
            let topic_partition =
                if let Some(GroupPurpose::Partition(topic_partition)) = purpose { Some(topic_partition) } else { None };
            let topic = topic_partition.and_then(|topic_partition| metadata.name_of(topic_partition.topic).cloned());
            let partition = topic_partition.map_or(0, |topic_partition| topic_partition.partition);
            api::ReplicaStatus { group: group.0, topic, partition, node, replica, state }
        };

        let mut unhealthy = Vec::new();
        for (group, placement) in &metadata.groups {
            for replica in &placement.replicas {
                let state = match replica.state {
                    ReplicaState::Voter | ReplicaState::Observer => continue,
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

        unhealthy
    }

    pub(super) async fn transfer_leadership(&self, request: &api::TransferLeader) -> Result<Done, Refused> {
        let partition = TopicPartition { topic: request.topic, partition: request.partition };
        let handle = self.find_partition(partition)?;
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
