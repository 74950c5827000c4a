//! Tracking of node health and reachability. Each change is recorded in the history, so that the checker can find
//! unexplained stalls.

use super::world::World;
use crate::history::EventKind;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

/// The effects of the active faults.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Reachability {
    running: BTreeSet<u32>,
    /// Number of active faults that slow each node.
    impaired: BTreeMap<u32, u32>,
    /// Nodes whose disks are slow.
    slow_disks: BTreeSet<u32>,
    /// Blocked links, as `(from, to)`.
    blocked: BTreeSet<(u32, u32)>,
    /// Number of faults that lose or delay messages, per link `(from, to)`.
    degraded_links: BTreeMap<(u32, u32), u32>,
    /// Nodes that no client reaches.
    unreachable_nodes: BTreeSet<u32>,
    /// Clients that reach no node.
    isolated_clients: BTreeSet<u32>,
}

impl Reachability {
    fn to_event(&self) -> EventKind {
        let is_healthy = |node: &u32| !self.impaired.contains_key(node) && !self.slow_disks.contains(node);
        let healthy = self.running.iter().copied().filter(is_healthy).collect();
        let cut_links = self.blocked.iter().chain(self.degraded_links.keys()).copied().collect();
        EventKind::Reachability {
            healthy,
            cut_links,
            unreachable_nodes: self.unreachable_nodes.clone(),
            isolated_clients: self.isolated_clients.clone(),
        }
    }

    /// Returns the nodes that no client reaches.
    pub(super) fn unreachable_nodes(&self) -> &BTreeSet<u32> {
        &self.unreachable_nodes
    }
}

fn adjust_count<T: Ord>(counts: &mut BTreeMap<T, u32>, key: T, increment: bool) {
    let count = counts.entry(key).or_default();
    *count = if increment { *count + 1 } else { count.saturating_sub(1) };
    counts.retain(|_, count| *count > 0);
}

impl World {
    /// Applies `change` to the health and reachability state, and records the new state in the history if it differs.
    /// That includes a further fault on a node that is impaired already, since that node may still lead.
    fn update_reachability(&self, change: impl FnOnce(&mut Reachability)) {
        let before = self.reachability.borrow().clone();
        change(&mut self.reachability.borrow_mut());
        let state = self.reachability.borrow();
        if *state != before {
            self.record(0, state.to_event());
            self.update_outages(|outages| outages.blocked_links.clone_from(&state.blocked));
        }
    }

    /// Records that a node started or stopped.
    pub(super) fn set_running(&self, node: u32, up: bool) {
        self.update_reachability(|state| {
            if up {
                state.running.insert(node);
            } else {
                state.running.remove(&node);
            }
        });
    }

    /// Records the start or end of a fault that slows a node.
    pub(super) fn set_impaired(&self, node: u32, impaired: bool) {
        self.update_reachability(|state| adjust_count(&mut state.impaired, node, impaired));
    }

    /// Records whether a node's syncs are slowed.
    pub(super) fn set_slow_disk(&self, node: u32, slow: bool) {
        self.update_reachability(|state| {
            if slow {
                state.slow_disks.insert(node);
            } else {
                state.slow_disks.remove(&node);
            }
        });
    }

    /// Marks a node as impaired for `duration`, which it may need to recover.
    pub(super) fn impair_for(self: &Rc<Self>, node: u32, duration: Duration) {
        self.set_impaired(node, true);
        let world = self.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(duration).await;
            world.set_impaired(node, false);
        });
    }

    /// Records the start or end of a fault that degrades a link; 0: any node.
    pub(super) fn set_link_degraded(&self, from: u32, to: u32, degraded: bool) {
        let matching_nodes = |node: u32| if node == 0 { self.possible_node_ids() } else { node..=node };
        self.update_reachability(|state| {
            for (from, to) in matching_nodes(from).flat_map(|from| matching_nodes(to).map(move |to| (from, to))) {
                adjust_count(&mut state.degraded_links, (from, to), degraded);
            }
        });
    }

    /// Blocks traffic from one node to another until healed.
    pub(super) fn block(&self, from: u32, to: u32) {
        self.net.block(from, to);
        self.update_reachability(|state| state.blocked.extend([(from, to)]));
    }

    /// Blocks both directions between two nodes until healed.
    pub(super) fn partition(&self, a: u32, b: u32) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Removes the blocks between two nodes.
    pub(super) fn heal_between(&self, a: u32, b: u32) {
        self.net.heal_between(a, b);
        self.update_reachability(|state| state.blocked.retain(|link| *link != (a, b) && *link != (b, a)));
    }

    /// Removes all blocks between nodes, and between nodes and clients.
    pub(super) fn heal(&self) {
        self.possible_node_ids().for_each(|node| self.set_clients_blocked(node, false));
        self.net.heal();
        self.update_reachability(|state| state.blocked.clear());
    }

    /// Partitions a node from all clients, or reconnects it.
    pub(super) fn set_clients_blocked(&self, node: u32, blocked: bool) {
        self.net.set_clients_blocked(
            node,
            blocked,
            self.client_transports.borrow().iter().map(|(_, transport)| transport),
        );
        self.update_reachability(|state| {
            if blocked {
                state.unreachable_nodes.insert(node);
            } else {
                state.unreachable_nodes.remove(&node);
            }
        });
    }

    /// Records whether a client is cut off from all nodes.
    pub(super) fn set_client_isolated(&self, process: u32, isolated: bool) {
        self.update_reachability(|state| {
            if isolated {
                state.isolated_clients.insert(process);
            } else {
                state.isolated_clients.remove(&process);
            }
        });
    }
}
