//! The order of records in a work queue of mode `keyed`, which delivers the records of each key one at a time.
//!
//! A key's *head* is its first record that is still to be processed; its later records are *parked* behind the head. A
//! parked record can be leased nevertheless, if its lease is from before the queue became keyed.

use crate::{
    api::Blocked,
    partition::machine::{DeliveryState, QueueCursor},
};
use std::collections::{BTreeMap, VecDeque};

/// The order of the records still to be processed, within each key. Keys are identified by their hashes.
#[derive(Default)]
pub(super) struct PerKeyQueues {
    /// The key hash of each head, by the head's offset.
    heads: BTreeMap<u64, u64>,
    /// The offsets parked behind each key's head, ascending, by key hash.
    parked: BTreeMap<u64, VecDeque<u64>>,
    parked_count: usize,
    /// The key hash of each parked record that is leased, by the record's offset.
    leased_parked: BTreeMap<u64, u64>,
    /// The keys that have leased parked records, by key hash.
    withheld: BTreeMap<u64, KeyBlockedByLeases>,
}

/// A key whose head is not delivered until the leases of its parked records have ended.
#[derive(Default)]
struct KeyBlockedByLeases {
    leased_parked: usize,
    /// The offset of the key's head, once it has become due for delivery.
    head: Option<u64>,
}

impl PerKeyQueues {
    pub(super) fn waiting_record_count(&self) -> usize {
        self.parked_count
    }

    /// Adds the next record of a key, and returns whether it is the head.
    pub(super) fn push(&mut self, key: u64, offset: u64) -> bool {
        let Some(parked) = self.parked.get_mut(&key) else {
            self.parked.insert(key, VecDeque::new());
            self.heads.insert(offset, key);
            return true;
        };

        // Grow by an eighth: doubling would cost up to 16 bytes per parked record.
        if parked.len() == parked.capacity() {
            parked.reserve_exact(parked.len() / 8 + 2);
        }
        parked.push_back(offset);
        self.parked_count += 1;
        false
    }

    /// Records that a parked record is still leased to a worker.
    pub(super) fn add_out_of_order_lease(&mut self, key: u64, offset: u64) {
        self.leased_parked.insert(offset, key);
        self.withheld.entry(key).or_default().leased_parked += 1;
    }

    pub(super) fn has_out_of_order_lease(&self, offset: u64) -> bool {
        self.leased_parked.contains_key(&offset)
    }

    /// Records that the lease of a parked record has ended. If it was the last such lease of its key, returns the
    /// offset of the head that was held back for it, if any.
    pub(super) fn remove_out_of_order_lease(&mut self, offset: u64) -> Option<u64> {
        let key = self.leased_parked.remove(&offset)?;
        let withheld = self.withheld.get_mut(&key)?;
        withheld.leased_parked -= 1;
        if withheld.leased_parked > 0 { None } else { self.withheld.remove(&key)?.head }
    }

    /// Holds a head back from delivery if its key has leased parked records. Returns whether the head is held back.
    pub(super) fn hold_head_if_key_is_leased(&mut self, head: u64) -> bool {
        let Some(withheld) = self.heads.get(&head).and_then(|key| self.withheld.get_mut(key)) else { return false };
        withheld.head = Some(head);
        true
    }

    /// Removes a head that has left the queue or is to be dead-lettered, and returns the offset of the key's next head.
    pub(super) fn advance_head(&mut self, cursor: &QueueCursor, head: u64) -> Option<u64> {
        let key = self.heads.remove(&head)?;
        let parked = self.parked.get_mut(&key)?;
        while let Some(next) = parked.pop_front() {
            self.parked_count -= 1;
            if !matches!(cursor.state(next), Some(DeliveryState::Settled | DeliveryState::PendingDeadLetter { .. })) {
                self.remove_out_of_order_lease(next);
                self.heads.insert(next, key);
                return Some(next);
            }
        }
        self.parked.remove(&key);
        None
    }

    /// Iterates over the heads among `first .. end`.
    pub(super) fn heads(&self, first: u64, end: u64) -> impl Iterator<Item = u64> {
        self.heads.range(first..end).map(|(offset, _)| *offset)
    }

    /// Returns the offset of the head behind which the record at `offset` is parked.
    pub(super) fn head_blocking_offset(&self, offset: u64) -> Option<u64> {
        let is_parked_under =
            |key: &u64| self.parked.get(key).is_some_and(|parked| parked.binary_search(&offset).is_ok());
        self.heads.range(..offset).find(|(_, key)| is_parked_under(key)).map(|(head, _)| *head)
    }

    /// Counts the keys whose head has had a failed attempt, and the records parked behind those heads. `None` if no
    /// record is blocked.
    pub(super) fn count_blocked(&self, cursor: &QueueCursor) -> Option<Blocked> {
        let failed = cursor.unsettled_runs().filter(|(.., state)| {
            matches!(state, DeliveryState::Waiting { failures, .. } | DeliveryState::Leased { failures, .. } if failures.attempts > 0)
        });

        let mut blocked = Blocked::default();
        let mut records_max = 0;
        for (head, key) in failed.flat_map(|(first, end, _)| self.heads.range(first..end)) {
            let records = self.parked.get(key).map_or(0, VecDeque::len) as u64;
            blocked.keys += u64::from(records > 0);
            blocked.records += records;
            if records > records_max {
                (records_max, blocked.worst) = (records, *head);
            }
        }
        (blocked.keys > 0).then_some(blocked)
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let bytes_per_key = 2 * (size_of::<(u64, u64)>() + size_of::<(u64, VecDeque<u64>)>());
        self.parked.values().map(|parked| bytes_per_key + parked.capacity() * size_of::<u64>()).sum()
    }
}
