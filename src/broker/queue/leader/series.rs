//! Series: in mode `keyed`, a request for timed leases gets a key's head together with the records that follow it.
//!
//! **Invariants**
//! - A record of a series is accepted only after those before it have left the queue. If one of those is delivered
//!   again, the record is too, so that a worker's last delivery of each record is in order.
//! - A transaction removes a record of a series from the queue only together with those before it. Its verdicts must be
//!   final at the commit, so they are never accepted early.
//! - Only a key's head is charged for a lease that expires.

use super::{Turn, queue::Queue};
use crate::queue::machine::{DeliveryState, QueueCursor, RecordChange};
use highwater_protocol::{
    api::{Lease, SettleResult, Verdict},
    types::{ProducerId, QueueMode},
};
use std::collections::BTreeSet;

/// Delivers a record again after those before it, without counting a failure.
pub(super) const REPEAT: RecordChange = RecordChange::Interrupt { not_before_ms: 0 };

impl Queue {
    /// Returns the head of the key if the record at `offset` has a timed lease and comes after it.
    pub(super) fn head_before(&self, offset: u64) -> Option<u64> {
        let head = self.backlog.keys().head_before_leased(offset)?;
        self.leases.get(offset).filter(|lease| !lease.holder.kind.is_heartbeat()).map(|_| head)
    }

    /// Whether a verdict has to wait for the entry in flight about the head of its series.
    pub(super) fn waits_for_head(&self, lease: &Lease, verdict: &Verdict) -> bool {
        let head = self.head_before(lease.first).and_then(|head| self.leases.get(head));
        matches!(verdict, Verdict::Accept) && head.is_some_and(|head| head.is_busy)
    }

    /// Checks that a producer's transaction may stage `verdict` on the records at `offsets`. `removed` collects the
    /// records that the verdicts of one request remove from the queue.
    pub(super) fn check_series_for_staging(
        &self,
        cursor: &QueueCursor,
        producer: ProducerId,
        (offsets, verdict): (&[u64], &Verdict),
        removed: &mut BTreeSet<u64>,
    ) -> Result<(), SettleResult> {
        if offsets.iter().any(|offset| self.leases.get(*offset).is_some_and(|lease| lease.is_accepted_early)) {
            return Err(SettleResult::AlreadySettled);
        }
        let is_removal = matches!(verdict, Verdict::Accept | Verdict::Reject { .. } | Verdict::Expire);
        if !is_removal || cursor.mode() != QueueMode::Keyed {
            return Ok(());
        }

        let has_staged_removal = |offset: u64| {
            let staged = cursor.state(offset).and_then(DeliveryState::staged).filter(|it| it.producer == producer);
            staged.is_some_and(|it| {
                matches!(it.change, RecordChange::Accept | RecordChange::Reject { .. } | RecordChange::Expire)
            })
        };
        let timed = offsets.iter().filter(|offset| self.head_before(**offset).is_some());
        let mut earlier = timed.filter_map(|offset| self.backlog.keys().record_before_leased(cursor, *offset));
        if !earlier.all(|it| offsets.binary_search(&it).is_ok() || removed.contains(&it) || has_staged_removal(it)) {
            return Err(SettleResult::LeaseLost);
        }

        removed.extend(offsets);
        Ok(())
    }

    /// Notes that the record at `offset` has become the head of its key, or has lost its lease.
    pub(super) fn note_head(&mut self, offset: u64) {
        if self.backlog.keys().has_series(offset) {
            self.changed_heads.push(offset);
        }
    }

    /// Ends the leases of records that were accepted early, once the fate of the records before them is known.
    pub(super) fn resolve_series(&mut self, turn: &mut Turn<'_>) {
        for head in std::mem::take(&mut self.changed_heads) {
            if !self.backlog.keys().has_series(head) {
                continue;
            }

            let series = [head].into_iter().chain(self.backlog.keys().parked_after(head));
            let is_early =
                |offset: &u64| self.leases.get(*offset).is_some_and(|lease| lease.is_accepted_early && lease.can_end());
            let (offsets, change): (Vec<_>, _) = match self.leases.get(head) {
                Some(_) => (series.take_while(is_early).collect(), RecordChange::Accept),
                None => (series.filter(is_early).collect(), REPEAT),
            };
            self.end_leases(&offsets, |_, _| change.clone(), turn);
        }
    }
}
