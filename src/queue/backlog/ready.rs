//! The records that a worker could get now, and the order in which it gets them.

use crate::queue::machine::RangeMap;
use std::{cmp::Reverse, collections::BTreeMap};

/// Why a record is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) enum Kind {
    /// The record's worker was lost.
    Suspect,
    /// The record is a suspect that must run alone. It comes after other suspects, since it will probably crash its
    /// worker again.
    Alone,
    /// The record was delivered before.
    Retry,
    /// The record has no delivery in the log.
    First,
}

/// Ready records by kind and priority.
#[derive(Default)]
pub(super) struct ReadyRecords {
    /// No set is empty.
    sets: BTreeMap<(Kind, Reverse<u8>), RangeMap>,
}

/// The first range of ready records of one kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) kind: Kind,
    pub(super) priority: u8,
    pub(super) first: u64,
    pub(super) end: u64,
}

impl ReadyRecords {
    pub(super) fn insert(&mut self, kind: Kind, priority: u8, first: u64, end: u64) {
        self.sets.entry((kind, Reverse(priority))).or_default().insert(first, end);
    }

    /// Adds those of the records `first .. end` that `other` has.
    pub(super) fn copy_from(&mut self, other: &Self, first: u64, end: u64) {
        for ((kind, Reverse(priority)), set) in &other.sets {
            set.within(first, end).for_each(|(first, end)| self.insert(*kind, *priority, first, end));
        }
    }

    pub(super) fn remove(&mut self, first: u64, end: u64) {
        self.sets.retain(|_, set| {
            set.remove(first, end);
            !set.is_empty()
        });
    }

    pub(super) fn count(&self, kinds: &[Kind]) -> u64 {
        self.sets.iter().filter(|((kind, _), _)| kinds.contains(kind)).map(|(_, set)| set.count()).sum()
    }

    /// Returns the lowest offsets among the records of this kind that have the highest priority.
    pub(super) fn first(&self, kind: Kind) -> Option<Candidate> {
        let ((_, Reverse(priority)), set) = self.sets.range((kind, Reverse(u8::MAX))..=(kind, Reverse(0))).next()?;
        let (first, end) = set.at_or_after(0)?;
        Some(Candidate { kind, priority: *priority, first, end })
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.sets.values().map(RangeMap::heap_bytes).sum()
    }
}
