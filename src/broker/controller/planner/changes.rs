//! Plans for the changes that an operator names: removing a node, changing a replication factor, moving a partition.
//! Each copies only the replicas that the change requires.

use super::{Obstacle, Partition, Plan, Planner, Refusal, TopicLoads, replaced, without};
use highwater_protocol::{
    limits,
    types::{NodeId, TopicName},
};
use highwater_raft::GroupId;

impl Planner<'_> {
    /// Plans to move each partition off a live or dead node.
    pub fn remove_node(mut self, node: NodeId) -> Result<Plan, Refusal> {
        self.capacities.get_mut(&node).ok_or(Refusal::UnknownNode { node })?.obstacle = Some(Obstacle::Removing);
        if self.remaining_nodes() == 0 {
            return Err(Refusal::LastNode { node });
        }
        for (group, placement) in &self.metadata.groups {
            if placement.hosted_by(node).is_some() && !self.metadata.is_deleted(placement.purpose) {
                self.check_quorum(*group, placement)?;
            }
        }
        for deletion in self.immovable_deleted_topics(node) {
            self.warnings.push(format!("deleted topic {} has no majority, so the removal purges it", deletion.name));
        }
        self.set_fill_limits();

        let mut moved = Vec::new();
        for index in 0..self.partitions.len() {
            let partition = &self.partitions[index];
            if partition.nodes.contains(&node) {
                self.check_node_count(partition, partition.nodes.len())?;
                let successor = self.require_node(partition, &without(&partition.nodes, node))?;
                let nodes = replaced(&partition.nodes, node, successor);
                self.check_quorum_at(partition, &nodes)?;
                self.assign(index, nodes);
                moved.push(index);
            }
        }

        self.balance_leaders(&moved);
        self.warn_of_shared_racks(&moved);
        Ok(self.finish())
    }

    /// Plans to give each partition of a topic `replicas` replicas. Preferred leaders stay where possible.
    pub fn set_replication_factor(mut self, name: &TopicName, replicas: u32) -> Result<Plan, Refusal> {
        let topic = self.metadata.topics.get(name).ok_or_else(|| Refusal::UnknownTopic { topic: name.clone() })?;
        let replicas = replicas as usize;
        check_replica_count(replicas)?;

        let mut moved = Vec::new();
        for group in &topic.partitions {
            let index = self.index_of(*group)?;
            if self.partitions[index].nodes.len() == replicas {
                continue;
            }
            self.check_resize(&self.partitions[index], replicas)?;

            while self.partitions[index].nodes.len() != replicas {
                let partition = &self.partitions[index];
                let nodes = if partition.nodes.len() < replicas {
                    [&partition.nodes[..], &[self.require_node(partition, &partition.nodes)?]].concat()
                } else {
                    self.without_worst_replica(partition)
                };
                self.assign(index, nodes);
            }
            moved.push(index);
        }

        self.warnings.extend(replica_count_warning(name, replicas));
        self.warn_of_shared_racks(&moved);
        Ok(self.finish())
    }

    /// Adds the move of a partition to `nodes`, the preferred leader first. A refused move leaves the plan unchanged.
    pub fn add_move(&mut self, group: GroupId, nodes: &[NodeId]) -> Result<(), Refusal> {
        let index = self.index_of(group)?;
        let partition = &self.partitions[index];
        if partition.nodes == nodes {
            return Ok(());
        }

        let name = || self.name_of(group, partition.placement);
        check_replica_count(nodes.len())?;
        for (position, node) in nodes.iter().copied().enumerate() {
            if nodes[..position].contains(&node) {
                return Err(Refusal::DuplicateNode { partition: name(), node });
            }
            // A running move may be turned back to a node that still has its replica.
            let is_hosted = partition.placement.hosted_by(node).is_some();
            let applies = |obstacle: &Obstacle| !is_hosted || *obstacle == Obstacle::Removing;
            if !partition.nodes.contains(&node)
                && let Some(obstacle) = self.obstacle(partition, node).filter(applies)
            {
                return Err(Refusal::UnfitTarget { partition: name(), node, obstacle });
            }
        }
        self.check_resize(partition, nodes.len())?;
        self.check_quorum_at(partition, nodes)?;

        let overlap = |nodes: &[NodeId]| nodes.iter().map(|node| self.rack_overlap(*node, nodes)).max();
        let mut warnings = Vec::new();
        if overlap(nodes) > overlap(&partition.nodes) {
            warnings.push(format!("{} will have more replicas in one rack than it has now", name()));
        }
        if nodes.len() != partition.nodes.len() {
            warnings.extend(replica_count_warning(self.topics[partition.topic].name, nodes.len()));
        }

        // The partitions of a topic usually follow each other, and have the same warning.
        warnings.retain(|warning| !self.warnings.iter().rev().take(2).any(|known| known == warning));
        self.warnings.extend(warnings);
        self.assign(index, nodes.to_vec());
        Ok(())
    }

    fn index_of(&self, group: GroupId) -> Result<usize, Refusal> {
        let found = self.partitions.binary_search_by_key(&group, |partition| partition.group);
        found.map_err(|_| Refusal::UnknownPartition { group })
    }

    fn remaining_nodes(&self) -> usize {
        self.capacities.values().filter(|capacity| capacity.obstacle != Some(Obstacle::Removing)).count()
    }

    fn check_node_count(&self, partition: &Partition, replicas: usize) -> Result<(), Refusal> {
        let nodes = self.remaining_nodes();
        if replicas > nodes {
            return Err(Refusal::TooFewNodes { topic: self.topics[partition.topic].name.clone(), replicas, nodes });
        }
        Ok(())
    }

    /// Checks that a partition can change its members, and may have `replicas` of them.
    fn check_resize(&self, partition: &Partition, replicas: usize) -> Result<(), Refusal> {
        self.check_node_count(partition, replicas)?;

        let TopicLoads { name, topic, .. } = self.topics[partition.topic];
        if replicas < partition.nodes.len()
            && let Some(minimum) = topic.settings.kafka_min_insync_replicas().map(usize::from)
            && minimum > replicas / 2 + 1
        {
            return Err(Refusal::BelowMinInSync { topic: name.clone(), minimum, replicas });
        }
        self.check_quorum(partition.group, partition.placement)
    }

    fn check_quorum_at(&self, partition: &Partition, nodes: &[NodeId]) -> Result<(), Refusal> {
        let mut unreachable = nodes.iter().copied().filter(|node| !self.facts.is_alive(*node));
        match unreachable.nth(nodes.len().saturating_sub(1) / 2) {
            Some(node) => {
                Err(Refusal::NoQuorumAtTarget { partition: self.name_of(partition.group, partition.placement), node })
            }
            None => Ok(()),
        }
    }

    /// Chooses the node for a new replica beside `members`, or says why each of the other nodes cannot take it.
    fn require_node(&self, partition: &Partition, members: &[NodeId]) -> Result<NodeId, Refusal> {
        self.choose_node(partition, members, &|_| true).ok_or_else(|| {
            let others = self.loads.keys().filter(|node| !partition.nodes.contains(node));
            let obstacles = others.filter_map(|node| Some((*node, self.obstacle(partition, *node)?))).collect();
            Refusal::NoTarget { partition: self.name_of(partition.group, partition.placement), obstacles }
        })
    }

    /// Returns a partition's nodes without the one that it needs least.
    fn without_worst_replica(&self, partition: &Partition) -> Vec<NodeId> {
        let faulty = partition.placement.faulty_nodes();
        let worst = partition.nodes.iter().copied().max_by_key(|node| {
            let is_useless = !self.facts.is_alive(*node) || faulty.contains(node);
            let has_obstacle = self.capacities.get(node).is_none_or(|capacity| capacity.obstacle.is_some());
            let overlap = self.rack_overlap(*node, &partition.nodes);
            let is_follower = partition.nodes.first() != Some(node);
            (
                is_useless,
                partition.bytes_missing_on(*node, self.facts),
                has_obstacle,
                overlap,
                is_follower,
                self.load(*node).replicas,
            )
        });
        worst.map_or_else(Vec::new, |worst| without(&partition.nodes, worst))
    }

    /// Warns if the loss of one rack would stop any of these partitions, in a cluster that has several racks.
    pub(super) fn warn_of_shared_racks(&mut self, partitions: &[usize]) {
        let racks = || self.loads.values().filter_map(|load| load.rack);
        if racks().min() == racks().max() {
            return;
        }

        let depends_on_one_rack = |partition: &&Partition| {
            let overlap = partition.nodes.iter().map(|node| self.rack_overlap(*node, &partition.nodes)).max();
            overlap.is_some_and(|overlap| overlap > 0 && 2 * (overlap + 1) >= partition.nodes.len())
        };
        let mut exposed = partitions.iter().map(|index| &self.partitions[*index]).filter(depends_on_one_rack);
        if let Some(first) = exposed.next() {
            let names = self.name_with_count(first, exposed.count());
            self.warnings.push(format!("the loss of one rack would stop {names}; add nodes in another rack"));
        }
    }

    /// Returns `orders/0`, or `orders/0 and 5 more`.
    pub(super) fn name_with_count(&self, first: &Partition, others: usize) -> String {
        let name = self.name_of(first.group, first.placement);
        if others == 0 { name } else { format!("{name} and {others} more") }
    }
}

fn check_replica_count(replicas: usize) -> Result<(), Refusal> {
    let is_valid = (1..=limits::REPLICATION_FACTOR_MAX as usize).contains(&replicas);
    if is_valid { Ok(()) } else { Err(Refusal::InvalidReplicaCount { replicas }) }
}

fn replica_count_warning(topic: &TopicName, replicas: usize) -> Option<String> {
    match replicas {
        1 => Some(format!("with 1 replica, {topic} stops when a node fails, and loses records when a disk does")),
        2 => Some(format!("with 2 replicas, writes to {topic} need both, so no node may fail")),
        _ => None,
    }
}
