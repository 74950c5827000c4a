//! A compact map from ranges of offsets to small numbers, at a few bytes per range. With the tag 0 alone, it is a set.
//!
//! Consecutive ranges are encoded together in a byte string, called a *leaf*.
//!
//! **Invariant:** ranges are not empty, and no two with the same tag touch. Only the division into leaves depends on
//! the order of changes, and it is not serialized.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{collections::BTreeMap, fmt};

/// Maximum number of ranges in a leaf: a lookup decodes one leaf.
const LEAF_RANGES_MAX: usize = 48;

/// The offsets `first .. end` and their tag, as `(first, end, tag)`.
type Entry = (u64, u64, u64);

/// A compact set of offsets, each with an optional tag. All ranges are half-open: `first .. end`.
#[derive(Clone, Default)]
pub struct RangeMap {
    /// The leaves by their first offset.
    leaves: BTreeMap<u64, Box<[u8]>>,
    len: usize,
    count: u64,
}

impl RangeMap {
    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no offsets.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of offsets.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.within(0, u64::MAX)
    }

    /// Iterates over the parts of the ranges that lie in `first .. end`.
    pub fn within(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
        self.tagged_within(first, end).map(|(first, end, _)| (first, end))
    }

    /// Iterates over the parts of the ranges that lie in `first .. end`, as `(first, end, tag)`.
    pub fn tagged_within(&self, first: u64, end: u64) -> impl Iterator<Item = Entry> {
        let clipped = self.entries_from(first).map(move |entry| (entry.0.max(first), entry.1.min(end), entry.2));
        clipped.take_while(|(first, end, _)| first < end)
    }

    /// Finds the range that holds `offset`, or else the next one.
    pub fn at_or_after(&self, offset: u64) -> Option<(u64, u64)> {
        self.entries_from(offset).next().map(|(first, end, _)| (first, end))
    }

    /// Whether the map has `offset`.
    pub fn contains(&self, offset: u64) -> bool {
        self.at_or_after(offset).is_some_and(|(first, _)| first <= offset)
    }

    /// Returns the parts of `first .. end` that the map does not have.
    pub fn gaps(&self, mut first: u64, end: u64) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        for (from, until) in self.within(first, end).chain([(end, end)]) {
            if first < from {
                gaps.push((first, from));
            }
            first = until;
        }
        gaps
    }

    /// Adds the offsets `first .. end`, with the tag 0.
    pub fn insert(&mut self, first: u64, end: u64) {
        self.assign(first, end, Some(0));
    }

    /// Adds the offsets `first .. end` with this tag, which replaces any earlier tag.
    pub fn insert_tagged(&mut self, first: u64, end: u64, tag: u64) {
        self.assign(first, end, Some(tag));
    }

    /// Removes the offsets `first .. end`, and returns how many of them the map had.
    pub fn remove(&mut self, first: u64, end: u64) -> u64 {
        let before = self.count;
        if self.within(first, end).next().is_some() {
            self.assign(first, end, None);
        }
        before - self.count
    }

    /// Estimates the heap bytes, adding 64 per leaf for its allocation and its slot in a half-filled tree.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.leaves.values().map(|leaf| leaf.len() + 64).sum()
    }

    /// Iterates over the entries that end after `offset`.
    fn entries_from(&self, offset: u64) -> impl Iterator<Item = Entry> {
        let leaves = self.leaves.range(self.find_leaf(offset)..);
        leaves.flat_map(|(first, leaf)| decode(*first, leaf)).skip_while(move |(_, end, _)| *end <= offset)
    }

    /// Returns the key of the last leaf that starts at or before `offset`; 0 if there is none.
    fn find_leaf(&self, offset: u64) -> u64 {
        self.leaves.range(..=offset).next_back().map_or(0, |(first, _)| *first)
    }

    fn assign(&mut self, first: u64, end: u64, tag: Option<u64>) {
        if first >= end {
            return;
        }

        // Rebuild every leaf that overlaps or touches the range. A range before all others joins the first leaf.
        let from = self.find_leaf(first.saturating_sub(1));
        let mut entries = Vec::new();
        while let Some(key) = self.leaves.range(from..).next().map(|(key, _)| *key)
            && (key <= end || entries.is_empty())
        {
            entries.extend(decode(key, &self.leaves.remove(&key).unwrap_or_default()));
        }
        self.len -= entries.len();
        self.count -= entries.iter().map(|(first, end, _)| end - first).sum::<u64>();

        let overlapping =
            entries.partition_point(|entry| entry.1 <= first)..entries.partition_point(|entry| entry.0 < end);
        let replaced = &entries[overlapping.clone()];
        let before = replaced.first().filter(|entry| entry.0 < first).map(|entry| (entry.0, first, entry.2));
        let after = replaced.last().filter(|entry| entry.1 > end).map(|entry| (end, entry.1, entry.2));
        entries.splice(overlapping, [before, tag.map(|tag| (first, end, tag)), after].into_iter().flatten());

        entries.dedup_by(|next, entry| {
            let continues = (entry.1, entry.2) == (next.0, next.2);
            if continues {
                entry.1 = next.1;
            }
            continues
        });
        self.insert_leaves(&entries);
    }

    fn insert_leaves(&mut self, entries: &[Entry]) {
        if entries.len() > LEAF_RANGES_MAX {
            let (left, right) = entries.split_at(entries.len() / 2);
            self.insert_leaves(left);
            self.insert_leaves(right);
        } else if let Some((first, ..)) = entries.first() {
            self.len += entries.len();
            self.count += entries.iter().map(|(first, end, _)| end - first).sum::<u64>();
            self.leaves.insert(*first, encode(*first, entries.iter().copied()).into());
        }
    }
}

impl PartialEq for RangeMap {
    fn eq(&self, other: &Self) -> bool {
        self.entries_from(0).eq(other.entries_from(0))
    }
}

impl Eq for RangeMap {}

impl fmt::Debug for RangeMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries_from(0)).finish()
    }
}

impl Serialize for RangeMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&encode(0, self.entries_from(0)))
    }
}

impl<'de> Deserialize<'de> for RangeMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(RangeMapVisitor)
    }
}

struct RangeMapVisitor;

impl de::Visitor<'_> for RangeMapVisitor {
    type Value = RangeMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("encoded offset ranges")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<RangeMap, E> {
        let mut map = RangeMap::default();
        let mut leaf: Vec<Entry> = Vec::new();
        for entry in decode(0, bytes) {
            if entry.0 >= entry.1 || leaf.last().is_some_and(|last| (last.1, last.2) == (entry.0, entry.2)) {
                return Err(E::custom("offset ranges are empty or not merged"));
            }
            if leaf.len() == LEAF_RANGES_MAX {
                map.insert_leaves(&std::mem::take(&mut leaf));
            }
            leaf.push(entry);
        }
        map.insert_leaves(&leaf);

        match encode(0, map.entries_from(0)) == bytes {
            true => Ok(map),
            false => Err(E::custom("offset ranges are truncated or out of range")),
        }
    }
}

/// Encodes each entry as LEB128 numbers: its distance from the previous one, and its length. If its tag differs from
/// the previous one's, a zero and the tag come before the length.
fn encode(mut previous_end: u64, entries: impl Iterator<Item = Entry>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(2 * entries.size_hint().0);
    let mut push = |mut number: u64| {
        while number >= 0x80 {
            bytes.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        bytes.push(number.to_le_bytes()[0]);
    };

    let mut previous_tag = 0;
    for (first, end, tag) in entries {
        push(first - previous_end);
        if tag != previous_tag {
            push(0);
            push(tag);
        }
        push(end - first);
        (previous_end, previous_tag) = (end, tag);
    }
    bytes
}

/// Decodes entries up to the end of `bytes`, or up to the first invalid one.
fn decode(mut previous_end: u64, bytes: &[u8]) -> impl Iterator<Item = Entry> {
    let mut bytes = bytes.iter();
    let mut number = move || {
        let mut number = 0;
        let mut shift = 0;
        loop {
            let byte = *bytes.next()?;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
    };

    let mut tag = 0;
    std::iter::from_fn(move || {
        let first = previous_end.checked_add(number()?)?;
        let mut len = number()?;
        if len == 0 {
            tag = number()?;
            len = number()?;
        }
        previous_end = first.checked_add(len)?;
        Some((first, previous_end, tag))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..Default::default() })]

        #[test]
        fn range_map_agrees_with_a_map_of_single_offsets(
            changes in prop::collection::vec(
                (0..600_u64, prop_oneof![30 => 0..3_u64, 1 => 0..200_u64], prop::option::weighted(0.7, 0..2_u64)),
                0..400,
            ),
            width in prop::sample::select(vec![1, 127, 128, 1_u64 << 53]),
        ) {
            let mut map = RangeMap::default();
            let mut model = vec![None; 800];
            for (first, len, tag) in changes {
                map.assign(first * width, (first + len) * width, tag);
                model[usize::try_from(first).unwrap()..usize::try_from(first + len).unwrap()].fill(tag);
            }

            let mut expected = Vec::new();
            let mut first = 0;
            for run in model.chunk_by(|a, b| a == b) {
                let end = first + run.len() as u64 * width;
                expected.extend(run[0].map(|tag| (first, end, tag)));
                first = end;
            }
            prop_assert_eq!(&map.tagged_within(0, u64::MAX).collect::<Vec<_>>(), &expected);
            prop_assert_eq!((map.len(), map.count()), (expected.len(), model.iter().flatten().count() as u64 * width));
            for (n, tag) in (0..).zip(&model) {
                prop_assert_eq!(map.contains(n * width), tag.is_some());
            }

            let decoded: RangeMap = highwater_protocol::types::decode(&highwater_protocol::types::encode(&map)).unwrap();
            prop_assert_eq!((&decoded, decoded.count()), (&map, map.count()));
            prop_assert_eq!(map.remove(0, u64::MAX), decoded.count());
            prop_assert_eq!((map.len(), map.heap_bytes()), (0, 0));
        }
    }

    #[test]
    fn range_map_rejects_damaged_bytes() {
        for bytes in [&[5][..], &[5, 0, 0, 0], &[1, 1, 0, 1], &[0xff; 12], &[1, 0x80]] {
            let encoded = [&[0xc4, u8::try_from(bytes.len()).unwrap()], bytes].concat();
            assert!(highwater_protocol::types::decode::<RangeMap>(&encoded).is_err(), "{bytes:?}");
        }
    }
}
