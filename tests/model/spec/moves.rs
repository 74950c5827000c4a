//! The placement of replicas, and its changes (`operations/scaling.md`).

use super::{
    Model, NODES,
    access::{Caller, Operation},
    groups::TopicPartition,
    logic::{Answer, Reason},
    topics::Partition,
};
use anyhow::{Result, ensure};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_THROTTLE: u64 = 32 << 20;
/// The throttles with which a move need not end within a script.
pub const SLOW: std::ops::RangeInclusive<u64> = 1..=3;

#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// The nodes, with the preferred leader first; empty until the first observation.
    pub replicas: Vec<u32>,
    /// The nodes to which the partition is moving.
    pub target: Option<Vec<u32>>,
    cancelled: Option<Vec<u32>>,
    /// The limit of the move in bytes per second, where 0 is none.
    throttle: u64,
    pub(super) epoch: u64,
}

#[derive(Clone, Debug)]
pub struct Move {
    pub topic: String,
    pub partition: u32,
    pub to: Vec<u32>,
}

/// The target of each running move.
pub type Moves = BTreeMap<TopicPartition, Vec<u32>>;

impl Model {
    /// A new target replaces that of a running move. A move has no effect on what the partition holds.
    pub fn start_moves(
        &mut self,
        caller: Caller,
        moves: &[Move],
        throttle: Option<u64>,
        answer: &Answer,
    ) -> Result<()> {
        let mut objections = self.on_cluster(caller, Operation::Alter);
        for Move { topic, partition, to } in moves {
            let nodes: BTreeSet<_> = to.iter().filter(|node| (1..=NODES).contains(node)).collect();
            objections = objections.and(self.on_partition(caller, Operation::Describe, topic, *partition));
            objections = objections.add(Reason::Invalid, nodes.len() < to.len());
        }

        for Move { topic, partition, to } in objections.judge(answer)?.map_or(&[][..], |()| moves) {
            let placement = &mut self.partition_mut(topic, *partition).unwrap().placement;
            // A move that already has this target may keep its throttle.
            if placement.target.as_ref() != Some(to) {
                (placement.target, placement.throttle) = (Some(to.clone()), throttle.unwrap_or(DEFAULT_THROTTLE));
                placement.cancelled = None;
            }
        }
        self.update_replication_factors();
        Ok(())
    }

    /// Changes the throttle of the selected moves. Without one, it returns the partitions to their previous nodes.
    pub fn alter_moves(
        &mut self,
        caller: Caller,
        selected: &[TopicPartition],
        throttle: Option<u64>,
        answer: &Answer,
    ) -> Result<()> {
        for (topic, number) in self.on_cluster(caller, Operation::Alter).judge(answer)?.map_or(&[][..], |()| selected) {
            let placement = &mut self.partition_mut(topic, *number).unwrap().placement;
            match throttle {
                Some(throttle) => placement.throttle = throttle,
                None => placement.cancelled = placement.target.replace(placement.replicas.clone()),
            }
        }
        self.update_replication_factors();
        Ok(())
    }

    /// A topic's replication factor follows its partitions once they all have, or move to, the same number of nodes.
    fn update_replication_factors(&mut self) {
        for topic in self.topics.values_mut() {
            let placements = topic.partitions.iter().map(|partition| &partition.placement);
            let counts = BTreeSet::from_iter(placements.map(|it| it.target.as_ref().unwrap_or(&it.replicas).len()));
            topic.replicas = counts.first().copied().filter(|_| counts.len() == 1).or(topic.replicas);
        }
    }

    /// Changes the number of a topic's replicas. The answer has the planned moves, which keep as many replicas as they
    /// can.
    pub fn set_replicas(&mut self, caller: Caller, topic: &str, count: u32, answer: &Answer<Vec<Move>>) -> Result<()> {
        let objections =
            self.on_cluster(caller, Operation::Alter).and(self.on_topic(caller, Operation::Describe, topic));
        let Some(moves) = objections.add(Reason::Invalid, count > NODES).judge(answer)? else { return Ok(()) };

        for (number, Partition { placement, .. }) in (0..).zip(&self.topics[topic].partitions) {
            let to = moves.iter().find(|it| it.partition == number).map_or(&placement.replicas, |it| &it.to);
            let kept = to.iter().filter(|node| placement.replicas.contains(node)).count();
            ensure!(
                to.len() == count as usize && kept == to.len().min(placement.replicas.len()),
                "partition {number} is on {placement:?}"
            );
        }
        self.start_moves(caller, moves, None, &Ok(()))
    }

    pub fn moves(&self) -> Moves {
        let partitions = self.topics.iter().flat_map(|(name, it)| (0..).zip(&it.partitions).map(move |it| (name, it)));
        partitions
            .filter_map(|(topic, (number, it))| Some(((topic.clone(), number), it.placement.target.clone()?)))
            .collect()
    }

    /// Judges a list of the running moves. `before` is what [`Self::moves`] returned before it.
    pub fn list_moves(&self, caller: Caller, before: &Moves, answer: &Answer<Moves>) -> Result<()> {
        let Some(listed) = self.on_cluster(caller, Operation::Describe).judge(answer)? else { return Ok(()) };
        ensure!(listed.iter().all(|(key, to)| before.get(key) == Some(to)), "the running moves were {before:?}");
        ensure!(self.moves().keys().all(|key| listed.contains_key(key)), "the running moves are {:?}", self.moves());
        Ok(())
    }

    /// Compares each partition's placement with its replicas and the list of moves, which was read first.
    pub fn observe_placement(
        &mut self,
        replicas: &Moves,
        moves: &BTreeMap<TopicPartition, (Vec<u32>, u64)>,
    ) -> Result<()> {
        for (key, nodes) in replicas {
            let Some(topic) = self.topics.get_mut(&key.0) else { continue };
            let placement = &mut topic.partitions[key.1 as usize].placement;
            if placement.replicas.is_empty() {
                let count = nodes.iter().collect::<BTreeSet<_>>().len();
                ensure!(topic.replicas.is_none_or(|expected| expected == count), "{key:?} has the replicas {nodes:?}");
                placement.replicas = nodes.clone();
            }

            match (moves.get(key), &placement.target) {
                (Some((listed, throttle)), target) => {
                    ensure!(
                        *throttle == placement.throttle,
                        "{key:?} moves at {throttle} instead of {}",
                        placement.throttle
                    );
                    ensure!(Some(listed) == target.as_ref(), "{key:?} moves to {listed:?} instead of {target:?}");
                    self.pending.extend(
                        (!SLOW.contains(throttle) || *listed == placement.replicas)
                            .then(|| format!("the move of {key:?} must end")),
                    );
                }
                // The move had just ended when it was cancelled.
                (None, Some(_)) if placement.cancelled.as_ref() == Some(nodes) => {
                    (placement.replicas, placement.target) = (nodes.clone(), None)
                }
                (None, Some(target)) if nodes != target => {
                    self.pending.push(format!("{key:?} must move to {target:?}"))
                }
                (None, Some(_)) => placement.replicas = placement.target.take().unwrap(),
                (None, None) => ensure!(*nodes == placement.replicas, "{key:?} has moved to {nodes:?} by itself"),
            }
        }
        Ok(())
    }
}
