//! Tracking of node health and reachability. Each change is recorded in the history, so that the checker can find
//! unexplained stalls.

use super::world::World;
use crate::history::What;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

/// The effects of the active faults.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Reach {
    live: BTreeSet<u32>,
    /// Number of active faults that slow each node.
    ill: BTreeMap<u32, u32>,
    /// Nodes whose disks are slow.
    dragged: BTreeSet<u32>,
    /// Blocked links, as `(from, to)`.
    blocked: BTreeSet<(u32, u32)>,
    /// Number of faults that lose or delay messages, per link `(from, to)`.
    rough: BTreeMap<(u32, u32), u32>,
    /// Nodes that no client reaches.
    parted: BTreeSet<u32>,
    /// Clients that reach no node.
    deaf: BTreeSet<u32>,
}

impl Reach {
    fn event(&self) -> What {
        let is_well = |node: &u32| !self.ill.contains_key(node) && !self.dragged.contains(node);
        let well = self.live.iter().copied().filter(is_well).collect();
        let apart = self.blocked.iter().chain(self.rough.keys()).copied().collect();
        What::Reach { well, apart, parted: self.parted.clone(), deaf: self.deaf.clone() }
    }

    /// Returns the nodes that no client reaches.
    pub(super) fn parted(&self) -> &BTreeSet<u32> {
        &self.parted
    }
}

fn count<T: Ord>(counts: &mut BTreeMap<T, u32>, of: T, more: bool) {
    let times = counts.entry(of).or_default();
    *times = if more { *times + 1 } else { times.saturating_sub(1) };
    counts.retain(|_, times| *times > 0);
}

impl World {
    /// Applies `change` to the health and reachability state, and records the new state in the history if it differs.
    /// That includes a further fault on a node that is impaired already, since that node may still lead.
    fn reaches(&self, change: impl FnOnce(&mut Reach)) {
        let before = self.reach.borrow().clone();
        change(&mut self.reach.borrow_mut());
        let reach = self.reach.borrow();
        if *reach != before {
            self.note(0, reach.event());
        }
    }

    /// Records that a node started or stopped.
    pub(super) fn is_up(&self, node: u32, up: bool) {
        self.reaches(|reach| {
            if up {
                reach.live.insert(node);
            } else {
                reach.live.remove(&node);
            }
        });
    }

    /// Records the start or end of a fault that slows a node.
    pub(super) fn is_ill(&self, node: u32, ill: bool) {
        self.reaches(|reach| count(&mut reach.ill, node, ill));
    }

    /// Records whether a node's syncs are slowed.
    pub(super) fn is_dragged(&self, node: u32, dragged: bool) {
        self.reaches(|reach| {
            if dragged {
                reach.dragged.insert(node);
            } else {
                reach.dragged.remove(&node);
            }
        });
    }

    /// Marks a node as impaired for `duration`, which it may need to recover.
    pub(super) fn is_ill_for(self: &Rc<Self>, node: u32, time: Duration) {
        self.is_ill(node, true);
        let world = self.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(time).await;
            world.is_ill(node, false);
        });
    }

    /// Records the start or end of a fault that degrades a link; 0: any node.
    pub(super) fn is_rough(&self, from: u32, to: u32, rough: bool) {
        let some = |one: u32| if one == 0 { self.everybody() } else { one..=one };
        self.reaches(|reach| {
            for (from, to) in some(from).flat_map(|from| some(to).map(move |to| (from, to))) {
                count(&mut reach.rough, (from, to), rough);
            }
        });
    }

    /// Blocks traffic from one node to another until healed.
    pub(super) fn block(&self, from: u32, to: u32) {
        self.net.block(from, to);
        self.reaches(|reach| reach.blocked.extend([(from, to)]));
    }

    /// Blocks both directions between two nodes until healed.
    pub(super) fn partition(&self, a: u32, b: u32) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Removes the blocks between two nodes.
    pub(super) fn heal_between(&self, a: u32, b: u32) {
        self.net.heal_between(a, b);
        self.reaches(|reach| reach.blocked.retain(|way| *way != (a, b) && *way != (b, a)));
    }

    /// Removes all blocks between nodes, and between nodes and clients.
    pub(super) fn heal(&self) {
        self.everybody().for_each(|node| self.part_clients(node, false));
        self.net.heal();
        self.reaches(|reach| reach.blocked.clear());
    }

    /// Partitions a node from all clients, or reconnects it.
    pub(super) fn part_clients(&self, node: u32, part: bool) {
        self.net.part_clients(node, part, self.ways.borrow().iter().map(|(_, way)| way));
        self.reaches(|reach| {
            if part {
                reach.parted.insert(node);
            } else {
                reach.parted.remove(&node);
            }
        });
    }

    /// Records whether a client is cut off from all nodes.
    pub(super) fn is_deaf(&self, process: u32, deaf: bool) {
        self.reaches(|reach| {
            if deaf {
                reach.deaf.insert(process);
            } else {
                reach.deaf.remove(&process);
            }
        });
    }
}
