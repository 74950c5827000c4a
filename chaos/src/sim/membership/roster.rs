//! The machines of the simulated cluster, which come and go with membership changes.

use crate::{
    history::EventKind,
    sim::{Options, inject::sleep_ms, nemesis::random_between, nodes::NodeSlot, world::World},
};
use highwater::types::NodeId;
use highwater_raft::env::Env;
use std::{collections::BTreeSet, rc::Rc};

pub(super) const SEED_REMOVED: &str = "seed node removed";

/// The ids of a run's nodes. An id is never used again.
pub(in crate::sim) struct Roster {
    /// Nodes whose machine exists, up or down.
    machines: BTreeSet<u32>,
    last_id: u32,
    /// Nodes whose removal was requested and has not been seen to finish.
    leaving: BTreeSet<u32>,
}

impl Roster {
    pub(in crate::sim) fn new(options: &Options) -> Self {
        Self { machines: (1..=options.nodes).collect(), last_id: options.nodes, leaving: BTreeSet::new() }
    }
}

/// Shuts down each node a while after its removal has finished, until the task is dropped. Some are restarted first,
/// which must not disturb the cluster.
pub(in crate::sim) async fn retire_removed_nodes(world: Rc<World>) {
    loop {
        sleep_ms(100).await;
        let Some(node) = world.leaving_nodes().into_iter().find(|node| world.is_removed(*node)) else { continue };

        sleep_ms(random_between(&world, 0, 1_000)).await;
        if one_in(&world.env, 3) && world.kill(node) {
            world.start(node).await;
            sleep_ms(random_between(&world, 0, 1_500)).await;
        }

        while world.is_starting(node) {
            sleep_ms(10).await;
        }
        world.retire(node);
    }
}

pub(super) fn one_in(env: &Env, count: u64) -> bool {
    count > 0 && env.random_below(count) == 0
}

impl World {
    /// Returns the ids of the nodes whose machine exists, up or down.
    pub(in crate::sim) fn node_ids(&self) -> std::vec::IntoIter<u32> {
        self.roster.borrow().machines.iter().copied().collect::<Vec<_>>().into_iter()
    }

    /// Whether a node's machine exists.
    pub(in crate::sim) fn has_machine(&self, node: u32) -> bool {
        self.roster.borrow().machines.contains(&node)
    }

    /// Returns the node after `node`, in cyclic order.
    pub(in crate::sim) fn next_node(&self, node: u32) -> u32 {
        self.node_ids().find(|next| *next > node).or_else(|| self.node_ids().next()).unwrap_or(node)
    }

    /// Returns how many more nodes can be added.
    pub(super) fn unused_ids(&self) -> u32 {
        self.options.node_id_max() - self.roster.borrow().last_id
    }

    /// Starts a new node, if an id is left.
    pub(super) async fn add_node(&self) -> bool {
        if self.unused_ids() == 0 {
            return false;
        }

        let id = self.roster.borrow().last_id + 1;
        let slot = NodeSlot::new(self, id);
        self.nodes.borrow_mut().insert(id, slot);
        self.roster.borrow_mut().last_id = id;
        self.roster.borrow_mut().machines.insert(id);

        self.record_fault(format!("node {id} is added"));
        self.set_stopped(id, true);
        self.start(id).await;
        true
    }

    /// Records that a node's removal is about to be requested.
    pub(super) fn expect_removal(&self, node: u32) {
        self.roster.borrow_mut().leaving.insert(node);
    }

    pub(super) fn leaving_nodes(&self) -> BTreeSet<u32> {
        self.roster.borrow().leaving.clone()
    }

    /// Whether a node's removal has finished, according to the newest metadata.
    pub(super) fn is_removed(&self, node: u32) -> bool {
        self.newest_metadata().is_some_and(|metadata| metadata.removed_nodes.contains(&NodeId(node)))
    }

    /// Whether the error `reason` says that the node was removed, as was requested. Such a node is not restarted.
    pub(in crate::sim) fn is_rejected_as_removed(&self, node: u32, reason: &str) -> bool {
        reason.contains("removed") && self.roster.borrow().leaving.contains(&node)
    }

    /// Destroys a node's machine with its disk. That counts as a fault until the node has been removed.
    pub(super) fn destroy(&self, node: u32) {
        self.record_fault(format!("node {node} fails for good"));
        self.crash(node);
        self.wipe(node);
        self.roster.borrow_mut().machines.remove(&node);
    }

    /// Gives up the machine of a node that has been removed.
    fn retire(&self, node: u32) {
        self.record_fault(format!("node {node} is retired"));
        self.kill(node);
        self.voters.borrow_mut().on_disk_lost(node);
        self.roster.borrow_mut().machines.remove(&node);
        self.roster.borrow_mut().leaving.remove(&node);

        self.set_stopped(node, false);
        self.record(node, EventKind::NodeRetired);
        self.coverage.borrow_mut().count_point(SEED_REMOVED, (node <= self.options.nodes).into());
    }
}
