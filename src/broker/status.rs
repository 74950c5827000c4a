//! Cluster status, and leadership transfers at an operator's request.

use super::Broker;
use crate::{
    api::{self, Code, Done, Refused},
    controller::{
        ReplicaTrouble,
        machine::{Metadata, Purpose, ReplicaState},
    },
    limits,
    partition::Role,
    types::{NodeId, TopicPartition},
};
use highwater_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};

impl Broker {
    pub(super) fn alive(&self) -> BTreeSet<NodeId> {
        self.peer_client.others().into_iter().chain([self.node()]).collect()
    }

    pub(super) fn status(&self) -> api::ClusterStatusAnswer {
        let metadata = self.controller.metadata();
        let alive = self.alive();

        let mut led: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut partitions = 0;
        let mut leaderless = 0;
        let mut offline = 0;
        for group in metadata.topics.values().flat_map(|topic| &topic.partitions) {
            partitions += 1;
            match self.controller.leaders().of(*group).and_then(|leader| leader.node) {
                Some(node) if alive.contains(&node) => *led.entry(node).or_default() += 1,
                _ => leaderless += 1,
            }
            offline += u32::from(metadata.groups.get(group).is_some_and(|placement| placement.is_offline()));
        }

        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let of_topics = |node| {
            let hosted = metadata.hosted_by(node).filter(|(group, ..)| group.0 >= limits::PARTITION_GROUP_MIN);
            count(hosted.count())
        };
        let nodes = metadata.nodes.iter().map(|(node, at)| api::NodeStatus {
            node: *node,
            address: at.addresses.native.clone(),
            alive: alive.contains(node),
            leaders: led.get(node).copied().unwrap_or(0),
            replicas: of_topics(*node),
            full: self.controller.replica_health().is_full(*node),
        });

        api::ClusterStatusAnswer {
            name: self.config.cluster.name.clone(),
            cluster_id: self.cluster_id(),
            controller: self.controller.leader().filter(|node| alive.contains(node)),
            nodes: nodes.collect(),
            topics: count(metadata.topics.len()),
            partitions,
            leaderless,
            offline,
            replicas: self.unwell(&metadata),
        }
    }

    /// Lists the unhealthy and catching-up replicas, from the metadata and from the health reports of their nodes.
    pub(super) fn unwell(&self, metadata: &Metadata) -> Vec<api::ReplicaStatus> {
        let about = |group: &GroupId, node: NodeId, replica: u64, state| {
            let purpose = metadata.groups.get(group).map(|placement| placement.purpose);
            let of = if let Some(Purpose::Partition(of)) = purpose { Some(of) } else { None };
            let topic = of.and_then(|of| metadata.name_of(of.topic).cloned());
            let partition = of.map_or(0, |of| of.partition);
            api::ReplicaStatus { group: group.0, topic, partition, node, replica, state }
        };

        let mut unwell = Vec::new();
        for (group, placement) in &metadata.groups {
            for replica in &placement.replicas {
                let state = match replica.state {
                    ReplicaState::Voter | ReplicaState::Observer => continue,
                    ReplicaState::Learner => api::ReplicaState::Learner,
                    ReplicaState::Ready => api::ReplicaState::Ready,
                    ReplicaState::Dying => api::ReplicaState::Faulty,
                };
                unwell.push(about(group, replica.node, replica.id.0, state));
            }
        }

        for (node, said) in self.controller.replica_health().all() {
            for (group, how) in said {
                let hosted = metadata.groups.get(&group).and_then(|placement| placement.hosted_by(node));
                let state = match how {
                    ReplicaTrouble::Failed => api::ReplicaState::Failed,
                    ReplicaTrouble::Repairing => api::ReplicaState::Mending,
                    // Once the controller has recorded the damage, the replica is listed from the metadata above.
                    ReplicaTrouble::Damaged if hosted.is_some_and(|r| r.state != ReplicaState::Voter) => continue,
                    ReplicaTrouble::Damaged => api::ReplicaState::Faulty,
                };
                unwell.push(about(&group, node, hosted.map_or(0, |replica| replica.id.0), state));
            }
        }

        unwell
    }

    pub(super) async fn transfer(&self, transfer: &api::TransferLeader) -> Result<Done, Refused> {
        let partition = TopicPartition { topic: transfer.topic, partition: transfer.partition };
        let handle = self.find(partition)?;
        if handle.marks().role != Role::Leader {
            return Err(self.elsewhere(partition));
        }

        let metadata = self.controller.metadata();
        let replica = metadata.placement_of(partition).and_then(|placement| placement.hosted_by(transfer.to));
        let Some(replica) = replica else {
            let said = format!("node {} has no replica of this partition: choose a node that hosts one", transfer.to);
            return Err(Refused::new(Code::BadSetting, said));
        };

        let transferred = handle.transfer(replica.id).await;
        transferred.map_err(|error| Refused::new(Code::NotReady, error.to_string()))?;
        Ok(Done {})
    }
}
