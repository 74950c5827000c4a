//! The order of records in a work queue of mode `keyed`, which delivers the records of each key one at a time.
//!
//! A key's *head* is its first outstanding record; its later records are *parked* behind the head. A parked record can
//! be leased nevertheless: in a series with its head, or if its lease is from before the queue became keyed.

use crate::queue::machine::{DeliveryState, QueueCursor};
use highwater_protocol::{api::Blocked, limits};
use std::collections::{BTreeMap, VecDeque};

/// The most keys with parked records that a description checks against the index of retries.
const SAMPLED_KEYS_MAX: usize = 50_000;

/// The most parked records that are examined for a series. Records that have left the queue stay among them.
const SERIES_SPAN_MAX: usize = 4_096;

/// The order of the outstanding records within each key. Keys are identified by their hashes.
#[derive(Default)]
pub(in crate::queue) struct PerKeyQueues {
    /// The key of each head, by the head's offset.
    key_of_head: BTreeMap<u64, u64>,
    head_of_key: BTreeMap<u64, u64>,
    /// The offsets parked behind a key's head, ascending; never empty.
    parked: BTreeMap<u64, VecDeque<u64>>,
    parked_count: usize,
    /// The key of each parked record that is leased, by the record's offset.
    leased_parked: BTreeMap<u64, u64>,
    /// The number of such records of a key. The key's head is not delivered until their leases have ended.
    leased_parked_counts: BTreeMap<u64, usize>,
}

impl PerKeyQueues {
    /// Whether the keys of further records have to wait for memory.
    pub(in crate::queue) fn is_full(&self) -> bool {
        self.parked_count >= limits::QUEUE_PARKED_MAX || self.key_of_head.len() >= limits::QUEUE_KEYS_MAX
    }

    /// Adds the next record of a key. Returns the key's head if this record's lease now holds it back.
    pub(super) fn push(&mut self, key: u64, offset: u64, is_leased: impl FnOnce() -> bool) -> Option<u64> {
        let head = *self.head_of_key.entry(key).or_insert(offset);
        if head == offset {
            self.key_of_head.insert(offset, key);
            return None;
        }

        // Grow by an eighth: doubling would cost up to 16 bytes per parked record.
        let parked = self.parked.entry(key).or_default();
        if parked.len() == parked.capacity() {
            parked.reserve_exact(parked.len() / 8 + 2);
        }
        parked.push_back(offset);
        self.parked_count += 1;

        is_leased().then(|| {
            self.begin_lease(head, offset);
            head
        })
    }

    /// Records that a record which is parked behind `head` is leased.
    pub(super) fn begin_lease(&mut self, head: u64, offset: u64) {
        let Some(&key) = self.key_of_head.get(&head) else { return };
        self.leased_parked.insert(offset, key);
        *self.leased_parked_counts.entry(key).or_default() += 1;
    }

    /// Iterates over the first records that are parked behind `head`.
    pub(in crate::queue) fn parked_after(&self, head: u64) -> impl Iterator<Item = u64> {
        let parked = self.key_of_head.get(&head).and_then(|key| self.parked.get(key));
        parked.into_iter().flatten().copied().take(SERIES_SPAN_MAX)
    }

    /// Whether `head` is the head of a key with a record that was leased while it was parked.
    pub(in crate::queue) fn has_series(&self, head: u64) -> bool {
        !self.leased_parked.is_empty()
            && self.key_of_head.get(&head).is_some_and(|key| self.leased_parked_counts.contains_key(key))
    }

    /// Returns the head behind which the leased record at `offset` is parked.
    pub(in crate::queue) fn head_before_leased(&self, offset: u64) -> Option<u64> {
        self.head_of_key.get(self.leased_parked.get(&offset)?).copied().filter(|head| *head != offset)
    }

    /// Returns the last outstanding record of its key before the leased record at `offset`, if that is parked.
    pub(in crate::queue) fn record_before_leased(&self, cursor: &QueueCursor, offset: u64) -> Option<u64> {
        let head = self.head_before_leased(offset)?;
        let parked = self.parked.get(self.leased_parked.get(&offset)?)?;
        let mut earlier = parked.range(..parked.partition_point(|other| *other < offset)).copied();
        earlier.rfind(|other| cursor.state(*other).is_none_or(DeliveryState::is_outstanding)).or(Some(head))
    }

    /// Records that no record in `first .. end` is leased any more. Returns the heads that were held back by them.
    pub(super) fn end_leases(&mut self, first: u64, end: u64) -> Vec<u64> {
        let mut heads = Vec::new();
        while let Some((&offset, &key)) = self.leased_parked.range(first..end).next() {
            self.leased_parked.remove(&offset);
            let count = self.leased_parked_counts.entry(key).or_insert(1);
            *count -= 1;
            if *count == 0 {
                self.leased_parked_counts.remove(&key);
                heads.extend(self.head_of_key.get(&key));
            }
        }
        heads
    }

    /// Removes the heads in `first .. end`, which are no longer outstanding. Returns the heads that take their places.
    pub(super) fn advance(&mut self, cursor: &QueueCursor, first: u64, end: u64) -> Vec<u64> {
        let mut heads = Vec::new();
        while let Some((&head, &key)) = self.key_of_head.range(first..end).next() {
            self.key_of_head.remove(&head);
            match self.pop_outstanding(cursor, key) {
                Some(next) => {
                    self.key_of_head.insert(next, key);
                    self.head_of_key.insert(key, next);
                    heads.push(next);
                }
                None => drop(self.head_of_key.remove(&key)),
            }
        }
        heads
    }

    fn pop_outstanding(&mut self, cursor: &QueueCursor, key: u64) -> Option<u64> {
        let parked = self.parked.get_mut(&key)?;
        let before = parked.len();
        let next = std::iter::from_fn(|| parked.pop_front())
            .find(|offset| cursor.state(*offset).is_none_or(DeliveryState::is_outstanding));

        self.parked_count -= before - parked.len();
        if parked.is_empty() {
            self.parked.remove(&key);
        }
        next
    }

    /// Iterates over the heads in `first .. end` that no lease of their key holds back.
    pub(super) fn deliverable_heads(&self, first: u64, end: u64) -> impl Iterator<Item = u64> {
        let heads = self.key_of_head.range(first..end);
        heads.filter(|(_, key)| !self.leased_parked_counts.contains_key(key)).map(|(offset, _)| *offset)
    }

    /// Returns the offset of the head behind which the record at `offset` is parked.
    pub(in crate::queue) fn head_blocking(&self, offset: u64) -> Option<u64> {
        let (key, _) = self.parked.iter().find(|(_, parked)| parked.binary_search(&offset).is_ok())?;
        self.head_of_key.get(key).copied()
    }

    /// Counts the keys whose head has failed, and the records parked behind those heads. `None` if there are none.
    pub(in crate::queue) fn count_blocked(&self, cursor: &QueueCursor) -> Option<Blocked> {
        let has_failed = |state: &DeliveryState| state.failures().is_some_and(|failures| failures.attempts > 0);
        let failed_runs = cursor.unsettled_runs().filter(|(.., state)| has_failed(state));
        let exact = failed_runs.flat_map(|(first, end, _)| self.key_of_head.range(first..end));

        // The index of retries may have millions of heads, and as many keys may have parked records.
        let sampled = self.parked.keys().take(if cursor.retries().is_empty() { 0 } else { SAMPLED_KEYS_MAX });
        let indexed = sampled.filter_map(|key| Some((self.head_of_key.get(key)?, key)));
        let indexed = indexed.filter(|(head, _)| cursor.retries().cohort_of(**head).is_some());

        let mut blocked = Blocked::default();
        let mut records_max = 0;
        for (&head, key) in exact.chain(indexed) {
            let Some(parked) = self.parked.get(key) else { continue };
            blocked.keys += 1;
            blocked.records += parked.len() as u64;
            if (parked.len(), blocked.worst) > (records_max, head) {
                (records_max, blocked.worst) = (parked.len(), head);
            }
        }
        (blocked.keys > 0).then_some(blocked)
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let queue_bytes = |parked: &VecDeque<u64>| 2 * size_of::<(u64, VecDeque<u64>)>() + 8 * parked.capacity();
        4 * self.key_of_head.len() * size_of::<(u64, u64)>() + self.parked.values().map(queue_bytes).sum::<usize>()
    }
}
