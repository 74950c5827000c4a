//! The demo's account of acknowledged records, against which it checks what it reads back.

use crate::console::model::DevView;
use std::collections::{BTreeMap, VecDeque};

/// The latest verified records, which are read again after a node is killed.
const RECHECKED_MAX: usize = 20_000;
/// The traffic pauses at this many unverified records.
const UNVERIFIED_MAX: usize = 2 * RECHECKED_MAX;

/// A record's partition and offset.
type Place = (u32, u64);

#[derive(Default)]
pub(super) struct Ledger {
    /// The numbers of the records that were acknowledged and are yet to be read.
    unverified: BTreeMap<Place, u64>,
    recently_verified: VecDeque<(Place, u64)>,
    counts: DevView,
    /// Rises with each kill, so that a read from before it verifies nothing.
    pub(super) kills: u64,
    pub(super) problem: Option<String>,
}

impl Ledger {
    pub(super) fn view(&self) -> DevView {
        DevView { problem: self.problem.clone(), ..self.counts.clone() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.unverified.len() >= UNVERIFIED_MAX
    }

    pub(super) fn record_acknowledged(&mut self, place: Place, number: u64, waited_ms: u64) {
        self.counts.acknowledged += 1;
        // Two records with one offset cannot both be stored.
        self.counts.lost += u64::from(self.unverified.insert(place, number).is_some());
        if self.kills > 0 {
            self.counts.failover_ms = self.counts.failover_ms.max(Some(waited_ms));
        }
    }

    pub(super) fn record_kill(&mut self, node: u32, now_ms: u64) {
        self.kills += 1;
        self.counts.verified -= self.recently_verified.len() as u64;
        self.unverified.extend(self.recently_verified.drain(..));
        self.counts.killed_node = Some(node);
        self.counts.killed_at_ms = Some(now_ms);
        self.counts.failover_ms = None;
    }

    /// Returns the offsets and numbers of a partition's first unverified records.
    pub(super) fn unverified(&self, partition: u32, limit: usize) -> Vec<(u64, u64)> {
        let records = self.unverified.range((partition, 0)..=(partition, u64::MAX));
        records.take(limit).map(|((_, offset), number)| (*offset, *number)).collect()
    }

    pub(super) fn record_read(&mut self, place: Place, is_intact: bool) {
        let Some(number) = self.unverified.remove(&place) else { return };
        if !is_intact {
            self.counts.lost += 1;
            return;
        }

        self.counts.verified += 1;
        if self.recently_verified.len() >= RECHECKED_MAX {
            self.recently_verified.pop_front();
        }
        self.recently_verified.push_back((place, number));
    }

    /// Forgets the records, which the user or retention may have deleted, and keeps the counts.
    pub(super) fn forget_records(&mut self) {
        self.counts.acknowledged -= self.unverified.len() as u64;
        self.unverified.clear();
        self.recently_verified.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_ledger_counts_a_verified_record_as_lost_if_it_is_missing_after_a_kill() {
        let mut ledger = Ledger::default();
        for offset in [0, 1] {
            ledger.record_acknowledged((2, offset), 10 + offset, 0);
            ledger.record_read((2, offset), true);
        }
        ledger.record_kill(1, 0);
        assert_eq!(ledger.unverified(2, 10), [(0, 10), (1, 11)]);

        ledger.record_read((2, 0), true);
        ledger.record_read((2, 1), false);
        let view = ledger.view();
        assert_eq!((view.acknowledged, view.verified, view.lost), (2, 1, 1));
    }
}
