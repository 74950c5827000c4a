//! The controller's handling of the commands that bootstrap the cluster, register nodes, and allocate producer ids.

use super::{
    AllocateProducerIds, Bootstrap, ControllerMachine, GroupPurpose, Node, Placement, RegisterNode, Rejection, Replica,
    ReplicaState, Reply, Seed,
};
use crate::controller::placement::{NodeLoad, place};
use highwater_protocol::{
    limits,
    types::{NodeId, ProducerId},
};
use highwater_raft::{GroupId, ReplicaId};
use highwater_util::Bug;
use std::collections::BTreeMap;

pub(super) const CONTROLLER_GROUP: GroupId = GroupId(limits::CONTROLLER_GROUP);
/// Mask of the low 23 bits of the cluster id, which become the high bits of every producer id.
const CLUSTER_ID_MASK: u64 = (1 << 23) - 1;

impl ControllerMachine {
    pub(super) fn bootstrap(&mut self, command: Bootstrap) -> Result<Reply, Rejection> {
        let Bootstrap { cluster_id, seeds, coordinators } = command;
        match self.metadata.cluster_id {
            Some(known) if known == cluster_id => return Ok(Reply::Bootstrapped { cluster_id }),
            Some(known) => return Err(Rejection::AlreadyBootstrapped { cluster_id: known }),
            None => {}
        }

        let seeds: BTreeMap<NodeId, Seed> = seeds.into_iter().map(|seed| (seed.node, seed)).collect();
        let invalid = |reason| Err(Rejection::InvalidBootstrap { reason });
        if seeds.is_empty() || seeds.len() > limits::SEEDS_MAX {
            return invalid("expected 1 to 7 seeds");
        }
        if coordinators == 0 || coordinators > limits::COORDINATORS_MAX {
            return invalid("expected 1 to 16 consumer group coordinators");
        }
        seeds.keys().try_for_each(|node| check_node_id(*node))?;

        let controller: Vec<_> = seeds.keys().map(|node| (ReplicaId(u64::from(node.0)), *node)).collect();
        let nodes: BTreeMap<_, _> = seeds.keys().map(|node| (*node, NodeLoad::default())).collect();
        let replication_factor =
            u32::try_from(seeds.len()).map_or(1, |seeds| seeds.min(limits::REPLICATION_FACTOR_DEFAULT));
        let count = u32::try_from(coordinators).unwrap_or(0);
        let placed =
            place(&nodes, count, replication_factor).expect("the replication factor is at most the number of seeds");
        let coordinator_placements: Vec<_> =
            placed.iter().map(|nodes| self.new_placement(GroupPurpose::Coordinator, nodes)).collect();

        let metadata = self.edit_metadata();
        metadata.cluster_id = Some(cluster_id);
        metadata.coordinators = coordinators;
        let node = |(id, seed): (NodeId, Seed)| {
            (id, Node { directory: seed.directory, addresses: seed.addresses, ..Node::default() })
        };
        metadata.nodes = seeds.into_iter().map(node).collect();
        metadata.groups.insert(CONTROLLER_GROUP, Placement::new(GroupPurpose::Controller, &controller));
        metadata.groups.extend((1..).map(GroupId).zip(coordinator_placements));
        Ok(Reply::Bootstrapped { cluster_id })
    }

    /// Creates the placement of a new Raft group on `nodes`, the preferred leader first.
    pub(super) fn new_placement(&mut self, purpose: GroupPurpose, nodes: &[NodeId]) -> Placement {
        let voters: Vec<_> = nodes.iter().map(|node| (self.allocate_replica_id(), *node)).collect();
        Placement::new(purpose, &voters)
    }

    pub(super) fn register_node(&mut self, command: RegisterNode) -> Result<Reply, Rejection> {
        let RegisterNode { node, directory, addresses } = command;
        let cluster_id = self.require_cluster_id()?;
        check_node_id(node)?;
        if self.metadata.removed_nodes.contains(&node) {
            return Err(Rejection::NodeRemoved { node });
        }
        if self.metadata.recoveries.fenced.contains(&directory) {
            return Err(Rejection::DirectoryFenced);
        }

        let known = self.metadata.nodes.get(&node);
        let previous_directory =
            known.and_then(|known| known.directory).filter(|previous_directory| *previous_directory != directory);
        let lost = match previous_directory {
            Some(previous_directory) if !Bug::WipedKeepsId.is_injected() => {
                let lost = self.mark_node_replicas_lost(node, previous_directory);
                self.restore_node_replicas(node, directory);
                lost
            }
            _ => 0,
        };

        let known = self.metadata.nodes.get(&node).cloned().unwrap_or_default();
        let record = Node { directory: Some(directory), addresses, ..known };
        if self.metadata.nodes.get(&node) != Some(&record) {
            self.edit_metadata().nodes.insert(node, record);
        }
        let controller = self.controller_replica_of(node);
        Ok(Reply::Registered { cluster_id, controller, lost })
    }

    /// Returns a node's replica of the controller group, adding an observer (a permanent learner) if the node has none.
    fn controller_replica_of(&mut self, node: NodeId) -> ReplicaId {
        let hosted = self.metadata.groups.get(&CONTROLLER_GROUP).and_then(|group| group.hosted_by(node));
        if let Some(replica) = hosted {
            return replica.id;
        }
        let id = self.allocate_replica_id();
        self.edit_placement(CONTROLLER_GROUP, |group| {
            group.replicas.push(Replica::new(id, node, ReplicaState::Observer))
        });
        id
    }

    pub(super) fn allocate_producer_ids(&mut self, command: AllocateProducerIds) -> Result<Reply, Rejection> {
        let cluster_id = self.require_cluster_id()?;
        if !self.metadata.nodes.contains_key(&command.node) {
            return Err(Rejection::UnknownNode { node: command.node });
        }

        let count = limits::PRODUCER_ID_BLOCK;
        let end = self.next_producer_block.checked_add(1).and_then(|next| next.checked_mul(count));
        if end.is_none_or(|end| end > 1 << limits::PRODUCER_COUNTER_BITS) {
            return Err(Rejection::ProducerIdsExhausted);
        }

        let counter = self.next_producer_block * count;
        self.next_producer_block += 1;
        let id = ((cluster_id & CLUSTER_ID_MASK) << limits::PRODUCER_COUNTER_BITS) | counter;
        Ok(Reply::ProducerBlock { first: ProducerId(id.cast_signed()), count })
    }
}

fn check_node_id(node: NodeId) -> Result<(), Rejection> {
    if node.0 == 0 || node.0 >= limits::NODE_ID_END { Err(Rejection::InvalidNodeId { node }) } else { Ok(()) }
}
