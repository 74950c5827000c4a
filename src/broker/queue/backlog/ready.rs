//! The records that a worker could get now, and the order in which it gets them.

use super::ConsumerId;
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

/// The push consumer for which records are reserved; `None` for the shared lane, from which any worker takes.
pub(super) type Lane = Option<ConsumerId>;

/// Ready records by lane, kind and priority.
#[derive(Default)]
pub(super) struct ReadyRecords {
    /// No set is empty.
    sets: BTreeMap<(Lane, Kind, Reverse<u8>), RangeMap>,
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
    pub(super) fn insert(&mut self, (lane, kind, priority): (Lane, Kind, u8), first: u64, end: u64) {
        self.sets.entry((lane, kind, Reverse(priority))).or_default().insert(first, end);
    }

    /// Adds those of the records `first .. end` that `other` has.
    pub(super) fn copy_from(&mut self, other: &Self, first: u64, end: u64) {
        for ((lane, kind, Reverse(priority)), set) in &other.sets {
            set.within(first, end).for_each(|(first, end)| self.insert((*lane, *kind, *priority), first, end));
        }
    }

    pub(super) fn remove(&mut self, first: u64, end: u64) {
        self.sets.retain(|_, set| {
            set.remove(first, end);
            !set.is_empty()
        });
    }

    /// Counts the records in the shared lane and in the worker's `own`.
    pub(super) fn count(&self, own: Lane, kinds: &[Kind]) -> u64 {
        self.count_in(None, kinds) + own.map_or(0, |_| self.count_in(own, kinds))
    }

    /// Whether any record is reserved for a push consumer.
    pub(super) fn has_reserved(&self) -> bool {
        self.sets.last_key_value().is_some_and(|((lane, ..), _)| lane.is_some())
    }

    pub(super) fn count_in(&self, lane: Lane, kinds: &[Kind]) -> u64 {
        let sets = self.sets.range((lane, Kind::Suspect, Reverse(u8::MAX))..=(lane, Kind::First, Reverse(0)));
        sets.filter(|((_, kind, _), _)| kinds.contains(kind)).map(|(_, set)| set.count()).sum()
    }

    /// Returns the lowest offsets among the records of this kind that have the highest priority, in the shared lane
    /// and in the worker's `own`. Those below `from` do not count.
    pub(super) fn first(&self, own: Lane, kind: Kind, from: u64) -> Option<Candidate> {
        let candidates =
            self.first_in(None, kind, from).into_iter().chain(own.and_then(|_| self.first_in(own, kind, from)));
        candidates.min_by_key(|candidate| (Reverse(candidate.priority), candidate.first))
    }

    fn first_in(&self, lane: Lane, kind: Kind, from: u64) -> Option<Candidate> {
        let mut sets = self.sets.range((lane, kind, Reverse(u8::MAX))..=(lane, kind, Reverse(0)));
        sets.find_map(|((.., Reverse(priority)), set)| {
            let (first, end) = set.at_or_after(from)?;
            Some(Candidate { kind, priority: *priority, first: first.max(from), end })
        })
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.sets.values().map(RangeMap::heap_bytes).sum()
    }
}
