//! The order in which a worker asks partitions for records.
//!
//! Partitions take turns, with up to the worker's concurrency in records each. The partitions of a leader are divided
//! into *shards*. A shard is either *ready*, and takes part in the rotation, or watched by a long poll until it has
//! records again. The cost of a request so depends on the partitions that have records, not on the number of all.

use crate::connection::cluster::Route;
use highwater_protocol::types::{NodeId, TopicPartition};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of records that one request acquires.
const RECORDS_PER_REQUEST_MAX: usize = 1_000;
/// Number of partitions of one leader above which they are divided into shards.
const PARTITIONS_PER_SHARD: usize = 8;
/// Maximum number of shards per leader: each long poll occupies one of the connection's streams.
const SHARDS_PER_NODE_MAX: usize = 4;
/// Number of requests in a row in which a shard supplied no records while others did, after which it is watched.
const EMPTY_RESPONSES_MAX: u32 = 4;

/// A partition and its leader.
pub(super) type RoutedPartition = (TopicPartition, Route);

/// Index of a shard; valid until the routes change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardId(usize);

struct Shard {
    node: NodeId,
    partitions: Vec<RoutedPartition>,
    empty_responses: u32,
}

/// What to ask for in the next request.
pub(super) struct Turn {
    pub(super) node: NodeId,
    /// The partitions in the order in which they are tried.
    pub(super) partitions: Vec<RoutedPartition>,
    pub(super) records_max: usize,
    shards: Vec<ShardId>,
}

#[derive(Default)]
pub(super) struct Rotation {
    /// All partitions that have a leader.
    routes: Vec<RoutedPartition>,
    shards: Vec<Shard>,
    /// The ready shards; it is the turn of the first.
    ready: VecDeque<ShardId>,
    /// Index, in the first ready shard, of the partition whose turn it is.
    position: usize,
    /// Number of records that this partition has supplied in its turn.
    supplied: usize,
    records_per_turn: usize,
}

impl Rotation {
    pub(super) fn new(records_per_turn: usize) -> Self {
        Self { records_per_turn, ..Self::default() }
    }

    /// Sets the partitions and their leaders. If they have changed, forms new shards, all ready, and returns `true`.
    pub(super) fn set_routes(&mut self, routes: Vec<RoutedPartition>) -> bool {
        if routes == self.routes {
            return false;
        }
        let current = self.ready.front().map(|shard| self.shards[shard.0].partitions[self.position].0);

        let mut by_node: BTreeMap<NodeId, Vec<RoutedPartition>> = BTreeMap::new();
        for (partition, route) in &routes {
            by_node.entry(route.node).or_default().push((*partition, *route));
        }
        self.shards.clear();
        for (node, partitions) in by_node {
            let count = partitions.len().div_ceil(PARTITIONS_PER_SHARD).min(SHARDS_PER_NODE_MAX);
            let shards = partitions.chunks(partitions.len().div_ceil(count));
            self.shards.extend(shards.map(|shard| Shard { node, partitions: shard.to_vec(), empty_responses: 0 }));
        }
        self.routes = routes;
        self.reset_to(current);
        true
    }

    /// Makes all shards ready, and continues with this partition, so that frequent changes starve none.
    fn reset_to(&mut self, current: Option<TopicPartition>) {
        let find = |(index, shard): (usize, &Shard)| {
            Some((index, shard.partitions.iter().position(|(partition, _)| Some(*partition) == current)?))
        };
        let (shard, position) = self.shards.iter().enumerate().find_map(find).unwrap_or_default();

        self.ready = (0..self.shards.len()).map(ShardId).collect();
        self.ready.rotate_left(shard);
        self.move_to(position);
    }

    /// Whether one request can cover all partitions.
    pub(super) fn has_single_shard(&self) -> bool {
        self.shards.len() == 1
    }

    /// Returns a shard's leader and partitions.
    pub(super) fn shard(&self, shard: ShardId) -> (NodeId, &[RoutedPartition]) {
        (self.shards[shard.0].node, &self.shards[shard.0].partitions)
    }

    /// Returns a watched shard to the rotation.
    pub(super) fn mark_ready(&mut self, shard: ShardId) {
        if !self.ready.contains(&shard) {
            self.shards[shard.0].empty_responses = 0;
            self.ready.push_back(shard);
        }
    }

    pub(super) fn mark_all_ready(&mut self) {
        (0..self.shards.len()).for_each(|index| self.mark_ready(ShardId(index)));
    }

    /// Chooses what to ask for next, given credit for `available` records; `None` if no usable node has a ready shard.
    pub(super) fn next_turn(&mut self, available: usize, is_usable: impl Fn(NodeId) -> bool) -> Option<Turn> {
        let skipped = self.ready.iter().position(|shard| is_usable(self.shards[shard.0].node))?;
        if skipped > 0 {
            self.ready.rotate_left(skipped);
            self.move_to(0);
        }

        let quota = if self.routes.len() == 1 { available } else { self.records_per_turn - self.supplied };
        let records_max = available.min(quota).min(RECORDS_PER_REQUEST_MAX);
        let first = *self.ready.front()?;
        let Shard { node, partitions, .. } = &self.shards[first.0];
        let (before, after) = partitions.split_at(self.position);
        let mut turn = Turn { node: *node, partitions: [after, before].concat(), records_max, shards: vec![first] };

        for shard in self.ready.iter().skip(1).filter(|shard| self.shards[shard.0].node == *node) {
            if turn.partitions.len() >= records_max {
                break;
            }
            turn.partitions.extend(&self.shards[shard.0].partitions);
            turn.shards.push(*shard);
        }
        Some(turn)
    }

    /// Records how many records each partition supplied in response to the latest turn. Returns the shards that are no
    /// longer ready, and must be watched.
    pub(super) fn finish_turn(&mut self, turn: &Turn, supplied: &BTreeMap<TopicPartition, usize>) -> Vec<ShardId> {
        self.advance(turn, supplied);
        if supplied.values().sum::<usize>() >= turn.records_max {
            // The leader did not try all partitions.
            return Vec::new();
        }

        let mut idle = Vec::new();
        for id in &turn.shards {
            let shard = &mut self.shards[id.0];
            let has_supplied = shard.partitions.iter().any(|(partition, _)| supplied.contains_key(partition));
            shard.empty_responses = if has_supplied { 0 } else { shard.empty_responses + 1 };
            if supplied.is_empty() || shard.empty_responses >= EMPTY_RESPONSES_MAX {
                idle.push(*id);
            }
        }

        if self.ready.front().is_some_and(|shard| idle.contains(shard)) {
            self.move_to(0);
        }
        self.ready.retain(|shard| !idle.contains(shard));
        idle
    }

    /// Passes the turn on, unless its partition has more records and has not used up its quota.
    fn advance(&mut self, turn: &Turn, supplied: &BTreeMap<TopicPartition, usize>) {
        let partitions = &self.shards[turn.shards[0].0].partitions;
        let end = partitions.len();
        let supplier = (self.position..end).find_map(|index| Some((index, *supplied.get(&partitions[index].0)?)));
        let (index, records) = supplier.unwrap_or((end - 1, 0));

        if index != self.position {
            self.move_to(index);
        }
        self.supplied += records;
        if records >= turn.records_max && self.supplied < self.records_per_turn {
            return;
        }

        self.move_to((index + 1) % end);
        if self.position == 0 {
            self.ready.rotate_left(1);
        }
    }

    fn move_to(&mut self, position: usize) {
        self.position = position;
        self.supplied = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::TopicId;

    fn rotation(partitions: u32, nodes: u32, records_per_turn: usize) -> Rotation {
        let routed = |partition| {
            let route = Route { node: NodeId(partition % nodes), epoch: 1 };
            (TopicPartition { topic: TopicId::default(), partition }, route)
        };
        let mut rotation = Rotation::new(records_per_turn);
        assert!(rotation.set_routes((0..partitions).map(routed).collect()));
        rotation
    }

    #[test]
    fn partitions_with_a_backlog_supply_equal_numbers_of_records() {
        let mut rotation = rotation(60, 3, 6);
        let mut totals = BTreeMap::<u32, usize>::new();
        for _ in 0..60 * 2 * 3 {
            let turn = rotation.next_turn(4, |_| true).unwrap();
            assert!(turn.partitions.len() <= PARTITIONS_PER_SHARD);
            let (first, _) = turn.partitions[0];
            *totals.entry(first.partition).or_default() += turn.records_max;
            assert_eq!(rotation.finish_turn(&turn, &BTreeMap::from([(first, turn.records_max)])), []);
        }
        assert_eq!(totals.into_values().collect::<Vec<_>>(), [18; 60]);
    }

    #[test]
    fn requests_stop_naming_shards_that_have_no_records() {
        let mut rotation = rotation(60, 3, 1_000);
        let mut named = 0;
        for _ in 0..20 {
            let turn = rotation.next_turn(1_000, |_| true).unwrap();
            let busy = turn.partitions.iter().filter(|(partition, _)| partition.partition == 31);
            rotation.finish_turn(&turn, &busy.map(|(partition, _)| (*partition, 5)).collect());
            named = turn.partitions.len();
        }
        assert_eq!((rotation.ready.len(), named), (1, 7));
    }

    #[test]
    fn unusable_node_is_skipped_and_keeps_its_partitions_ready() {
        let mut rotation = rotation(2, 2, 1);
        let turn = rotation.next_turn(1, |node| node == NodeId(1)).unwrap();
        assert_eq!(rotation.finish_turn(&turn, &BTreeMap::new()), [ShardId(1)]);
        assert!(rotation.next_turn(1, |node| node == NodeId(1)).is_none());
        assert_eq!(rotation.next_turn(1, |_| true).unwrap().node, NodeId(0));
    }
}
