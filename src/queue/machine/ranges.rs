//! A set of offsets, stored as ranges of a few bytes each. It holds the records that have left a work queue, and must
//! be compact because every record that still waits behind an earlier record of its key leaves a gap among them.
//!
//! Consecutive ranges are encoded together in a byte string, called a *leaf*.
//!
//! **Invariant:** ranges are not empty, and no two touch. Only the division into leaves depends on the order of
//! insertions.

use std::{collections::BTreeMap, fmt};

/// Maximum number of ranges in a leaf: a look-up decodes one leaf.
const LEAF_RANGES_MAX: usize = 48;

/// The half-open range of offsets `first .. end`.
type Range = (u64, u64);

/// A compact set of offsets, stored as disjoint ranges.
#[derive(Clone, Default)]
pub(super) struct RangeSet {
    /// The leaves by their first offset. A leaf encodes the bounds of its ranges, each as the LEB128 distance from the
    /// previous bound.
    leaves: BTreeMap<u64, Box<[u8]>>,
    len: usize,
}

impl RangeSet {
    /// Number of ranges.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range> {
        self.leaves.iter().flat_map(|(first, leaf)| decode(*first, leaf))
    }

    /// Finds the range that holds `offset`, or else the next one.
    pub(super) fn at_or_after(&self, offset: u64) -> Option<Range> {
        let leaves = self.leaves.range(self.find_leaf(offset).unwrap_or(0)..);
        leaves.flat_map(|(first, leaf)| decode(*first, leaf)).find(|(_, end)| *end > offset)
    }

    /// Adds the range `first .. end`, which must not overlap the set.
    pub(super) fn insert(&mut self, first: u64, end: u64) {
        // Rebuild the leaf at or before `first` (or else the first leaf), together with a leaf that starts at `end`, if
        // there is one.
        let before = self.find_leaf(first).or_else(|| self.leaves.keys().next().copied());
        let mut ranges = before.map(|leaf| self.remove_leaf(leaf)).unwrap_or_default();
        ranges.extend(self.remove_leaf(end));

        ranges.insert(ranges.partition_point(|range| range.0 < first), (first, end));
        ranges.dedup_by(|next, range| {
            let touches = range.1 == next.0;
            if touches {
                range.1 = next.1;
            }
            touches
        });

        self.insert_leaves(&ranges);
    }

    /// Removes the first range if it begins at `first`, and returns its end.
    pub(super) fn pop_first_if_starts_at(&mut self, first: u64) -> Option<u64> {
        let ranges = self.remove_leaf(first);
        let ((_, end), rest) = ranges.split_first()?;
        self.insert_leaves(rest);
        Some(*end)
    }

    /// Estimates the heap bytes, adding 64 per leaf for its allocation and its slot in a half-filled tree.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.leaves.values().map(|leaf| leaf.len() + 64).sum()
    }

    fn find_leaf(&self, offset: u64) -> Option<u64> {
        self.leaves.range(..=offset).next_back().map(|(first, _)| *first)
    }

    fn remove_leaf(&mut self, first: u64) -> Vec<Range> {
        let ranges: Vec<_> = self.leaves.remove(&first).map(|leaf| decode(first, &leaf).collect()).unwrap_or_default();
        self.len -= ranges.len();
        ranges
    }

    fn insert_leaves(&mut self, ranges: &[Range]) {
        if ranges.len() > LEAF_RANGES_MAX {
            let (left, right) = ranges.split_at(ranges.len() / 2);
            self.insert_leaves(left);
            self.insert_leaves(right);
        } else if let Some((first, _)) = ranges.first() {
            self.len += ranges.len();
            self.leaves.insert(*first, encode(*first, ranges));
        }
    }
}

impl PartialEq for RangeSet {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RangeSet {}

impl fmt::Debug for RangeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

fn encode(mut previous_bound: u64, ranges: &[Range]) -> Box<[u8]> {
    let mut bytes = Vec::with_capacity(2 * ranges.len());
    let mut push = |bound: u64| {
        let mut distance = bound - std::mem::replace(&mut previous_bound, bound);
        while distance >= 0x80 {
            bytes.push(distance.to_le_bytes()[0] | 0x80);
            distance >>= 7;
        }
        bytes.push(distance.to_le_bytes()[0]);
    };

    for (first, end) in ranges {
        push(*first);
        push(*end);
    }
    bytes.into()
}

fn decode(mut previous_bound: u64, leaf: &[u8]) -> impl Iterator<Item = Range> {
    let mut bytes = leaf.iter();
    let mut bound = move || {
        let mut shift = 0;
        loop {
            let byte = *bytes.next()?;
            previous_bound += u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(previous_bound);
            }
            shift += 7;
        }
    };
    std::iter::from_fn(move || Some((bound()?, bound()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..Default::default() })]

        #[test]
        fn range_set_merges_adjacent_ranges_regardless_of_insertion_order(
            order in Just((0..600_u64).collect::<Vec<_>>()).prop_shuffle(),
            count in 0..=600_usize,
            width in prop::sample::select(vec![1, 127, 128, 1_u64 << 53]),
        ) {
            let mut ranges = RangeSet::default();
            let mut inserted = order[..count].to_vec();
            inserted.iter().for_each(|n| ranges.insert(n * width, (n + 1) * width));

            inserted.sort_unstable();
            let runs = inserted.chunk_by(|a, b| a + 1 == *b);
            let expected: Vec<_> = runs.map(|run| (run[0] * width, (run[run.len() - 1] + 1) * width)).collect();
            prop_assert_eq!((ranges.len(), &ranges.iter().collect::<Vec<_>>()), (expected.len(), &expected));
            for offset in order.iter().map(|n| n * width) {
                prop_assert_eq!(ranges.at_or_after(offset), expected.iter().copied().find(|range| range.1 > offset));
            }

            for (first, end) in expected {
                prop_assert_eq!(ranges.pop_first_if_starts_at(first), Some(end));
            }
            prop_assert_eq!((ranges.len(), ranges.heap_bytes()), (0, 0));
        }
    }
}
