//! Rebalancing: a search that moves one replica at a time, until no single move improves the cluster.
//!
//! The goals are, in order: replicas of a partition in different racks, no overfull node, each topic spread evenly, and
//! equal numbers of replicas. Preferred leaders are then balanced in the same way, which copies nothing.
//!
//! **Invariant:** each move improves one goal and worsens none before it. The search therefore ends, and finds nothing
//! to do in its own result.

use super::{Obstacle, Partition, Plan, Planner, refusal::describe, replaced, without};
use crate::controller::placement::NodeLoad;
use highwater_protocol::types::NodeId;
use std::{cmp::Reverse, collections::BTreeMap};

/// The difference between two nodes' totals that a pass looks for.
#[derive(Clone, Copy)]
enum Gap {
    /// The source is above the even share and the destination below it: such a move is needed at both ends.
    BothEnds,
    /// The move is needed at one end, and does no harm at the other.
    OneEnd,
    /// The totals differ by two or more. This matters where racks or space make even shares impossible.
    Uneven,
    /// Totals are ignored; the move only spreads a topic.
    Ignored,
}

/// The passes, each with the least difference in the partition's own topic. Moves that serve several ends come first,
/// which keeps the plan short.
const PASSES: [(Gap, u32); 6] =
    [(Gap::BothEnds, 2), (Gap::BothEnds, 1), (Gap::OneEnd, 2), (Gap::OneEnd, 1), (Gap::Ignored, 2), (Gap::Uneven, 1)];

/// The condition under which one pass moves a replica or a leadership.
#[derive(Clone, Copy)]
struct Rule {
    count: fn(NodeLoad) -> u32,
    gap: Gap,
    topic_gap: u32,
    /// The even share of a node, rounded down and up.
    share: (u32, u32),
}

impl Rule {
    fn has_gap(self, source: u32, destination: u32) -> bool {
        let (low, high) = self.share;
        match self.gap {
            Gap::BothEnds => source > high && destination < low,
            Gap::OneEnd => (source > high && destination < high) || (source > low && destination < low),
            Gap::Uneven => source >= destination + 2,
            Gap::Ignored => true,
        }
    }

    /// Whether any two nodes have the gap. If not, the pass is skipped.
    fn may_apply(self, planner: &Planner) -> bool {
        let totals = || planner.loads.iter().map(|(node, load)| (*node, (self.count)(*load)));
        let highest = totals().filter(|(node, _)| planner.can_give(*node)).map(|(_, total)| total).max();
        let lowest = totals().filter(|(node, _)| planner.can_receive(*node)).map(|(_, total)| total).min();
        highest.zip(lowest).is_some_and(|(highest, lowest)| self.has_gap(highest, lowest))
    }

    /// Compares the partition's nodes with the least loaded of all, which is much cheaper than trying each pair.
    fn may_apply_to(self, planner: &Planner, partition: &Partition) -> bool {
        let extremes = |loads: &BTreeMap<NodeId, NodeLoad>| {
            let highest = partition.nodes.iter().filter_map(|node| loads.get(node)).map(|it| (self.count)(*it)).max();
            let lowest = loads.values().map(|it| (self.count)(*it)).min();
            (highest.unwrap_or(0), lowest.filter(|_| loads.len() >= planner.loads.len()).unwrap_or(0))
        };
        let (source, destination) = extremes(&planner.topics[partition.topic].loads);
        source >= destination + self.topic_gap && {
            let (source, destination) = extremes(&planner.loads);
            self.has_gap(source, destination)
        }
    }

    fn allows(self, planner: &Planner, partition: &Partition, from: NodeId, to: NodeId) -> bool {
        let total = |node| (self.count)(planner.load(node));
        let in_topic = |node| (self.count)(planner.topic_load(partition, node));
        // For a topic's spread alone, a difference of a tenth is not worth the copying.
        let tolerance = |count: u32| if matches!(self.gap, Gap::Ignored) { count / 10 } else { 0 };
        self.has_gap(total(from), total(to))
            && in_topic(from) >= in_topic(to) + self.topic_gap + tolerance(in_topic(to))
    }
}

impl Planner<'_> {
    /// Plans to balance the partitions over the nodes that are alive and active. Other nodes keep their replicas, and
    /// partitions that are moving or have no quorum stay as they are.
    pub fn rebalance(mut self) -> Plan {
        let movable = self.movable_partitions();
        self.balance_replicas(&movable);
        self.balance_leaders(&movable);
        self.warn_of_shared_racks(&movable);

        let obstacles = self.capacities.iter().filter_map(|(node, capacity)| Some((*node, capacity.obstacle?)));
        let obstacles: Vec<_> = obstacles.collect();
        if !obstacles.is_empty() {
            self.warnings.push(format!("some nodes get no replicas: {}", describe(&obstacles)));
        }
        self.finish()
    }

    fn movable_partitions(&mut self) -> Vec<usize> {
        let mut movable = Vec::new();
        let mut stuck = Vec::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            if self.check_quorum(partition.group, partition.placement).is_err() {
                stuck.push(partition);
            } else if partition.placement.reassignment.is_none() {
                movable.push(index);
            }
        }

        if let Some(first) = stuck.first() {
            let names = self.name_with_count(first, stuck.len() - 1);
            self.warnings.push(format!("partitions without a quorum cannot move: {names}"));
        }
        movable
    }

    fn balance_replicas(&mut self, partitions: &[usize]) {
        loop {
            let mut changed = self.spread_over_racks(partitions);
            changed |= self.relieve_overfull_nodes(partitions);
            for rule in self.rules(|load| load.replicas) {
                changed |= rule.may_apply(self)
                    && self.pass(partitions, &|planner, partition| {
                        if !rule.may_apply_to(planner, partition) {
                            return None;
                        }
                        planner.move_replica(partition, &|from, to| {
                            rule.allows(planner, partition, from, to) && planner.is_harmless(partition, from, to)
                        })
                    });
            }
            if !changed {
                return;
            }
        }
    }

    /// Balances the preferred leaders by reordering the nodes of these partitions.
    pub(super) fn balance_leaders(&mut self, partitions: &[usize]) {
        loop {
            let mut changed = false;
            for rule in self.rules(|load| load.leaders) {
                changed |= rule.may_apply(self)
                    && self.pass(partitions, &|planner, partition| planner.move_leader(partition, rule));
            }
            if !changed {
                return;
            }
        }
    }

    fn rules(&self, count: fn(NodeLoad) -> u32) -> [Rule; PASSES.len()] {
        let receivers = self.loads.iter().filter(|(node, _)| self.can_receive(**node));
        let (nodes, total) = receivers.fold((0, 0), |(nodes, total), (_, load)| (nodes + 1, total + count(*load)));
        let nodes = u32::max(nodes, 1);
        PASSES.map(|(gap, topic_gap)| Rule { count, gap, topic_gap, share: (total / nodes, total.div_ceil(nodes)) })
    }

    /// Gives each partition the nodes that `improve` returns for it. Returns whether any partition has changed.
    fn pass(&mut self, partitions: &[usize], improve: &dyn Fn(&Self, &Partition) -> Option<Vec<NodeId>>) -> bool {
        let mut changed = false;
        for index in partitions {
            while let Some(nodes) = improve(self, &self.partitions[*index]) {
                self.assign(*index, nodes);
                changed = true;
            }
        }
        #[cfg(test)]
        super::tests::count_visits(partitions.len());
        changed
    }

    fn spread_over_racks(&mut self, partitions: &[usize]) -> bool {
        self.loads.values().any(|load| load.rack.is_some())
            && self.pass(partitions, &|planner, partition| {
                if partition.nodes.iter().all(|node| planner.rack_overlap(*node, &partition.nodes) == 0) {
                    return None;
                }
                planner.move_replica(partition, &|from, to| planner.rack_change(partition, from, to).is_lt())
            })
    }

    /// Moves the largest replicas first. The passes that follow restore the counts with small ones.
    fn relieve_overfull_nodes(&mut self, partitions: &[usize]) -> bool {
        if !self.capacities.keys().any(|node| self.is_overfull(*node)) {
            return false;
        }

        let mut by_size: Vec<_> = partitions.iter().copied().filter(|it| self.partitions[*it].bytes > 0).collect();
        by_size.sort_by_key(|index| Reverse(self.partitions[*index].bytes));
        self.pass(&by_size, &|planner, partition| {
            planner.move_replica(partition, &|from, to| {
                planner.is_overfull(from) && planner.is_harmless(partition, from, to)
            })
        })
    }

    /// Returns a partition's nodes after the best move that `allows` accepts, which is one off the most loaded node.
    fn move_replica(&self, partition: &Partition, allows: &dyn Fn(NodeId, NodeId) -> bool) -> Option<Vec<NodeId>> {
        let has_destination = |from: &NodeId| {
            let is_destination = |to: NodeId| {
                !partition.nodes.contains(&to) && allows(*from, to) && self.obstacle(partition, to).is_none()
            };
            self.can_give(*from) && self.loads.keys().copied().any(is_destination)
        };
        let sources = partition.nodes.iter().copied().filter(has_destination);
        let from =
            sources.max_by_key(|from| (self.topic_load(partition, *from).replicas, self.load(*from).replicas))?;
        let to = self.choose_node(partition, &without(&partition.nodes, from), &|to| allows(from, to))?;
        Some(replaced(&partition.nodes, from, to))
    }

    fn move_leader(&self, partition: &Partition, rule: Rule) -> Option<Vec<NodeId>> {
        let (from, followers) = partition.nodes.split_first().filter(|(from, _)| self.can_give(**from))?;
        let candidates =
            followers.iter().filter(|to| self.can_receive(**to) && rule.allows(self, partition, *from, **to));
        let to = *candidates.min_by_key(|to| (self.topic_load(partition, **to).leaders, self.load(**to).leaders))?;
        Some([vec![to], without(&partition.nodes, to)].concat())
    }

    /// Compares the number of a partition's other replicas in the rack of `to` with that in the rack of `from`.
    fn rack_change(&self, partition: &Partition, from: NodeId, to: NodeId) -> std::cmp::Ordering {
        let at_destination = self.rack_overlap(to, &partition.nodes) - self.rack_overlap(to, &[from]);
        at_destination.cmp(&self.rack_overlap(from, &partition.nodes))
    }

    /// Whether a move keeps the spread over racks, and does not make its destination overfull.
    fn is_harmless(&self, partition: &Partition, from: NodeId, to: NodeId) -> bool {
        self.rack_change(partition, from, to).is_le()
            && self.capacities.get(&to).is_some_and(|capacity| !capacity.is_overfull_with(partition.bytes))
    }

    fn is_overfull(&self, node: NodeId) -> bool {
        self.capacities.get(&node).is_some_and(|capacity| capacity.is_overfull_with(0))
    }

    fn can_give(&self, node: NodeId) -> bool {
        self.capacities.get(&node).is_some_and(|capacity| matches!(capacity.obstacle, None | Some(Obstacle::Full)))
    }

    fn can_receive(&self, node: NodeId) -> bool {
        self.capacities.get(&node).is_some_and(|capacity| capacity.obstacle.is_none())
    }
}
