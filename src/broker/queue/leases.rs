//! The leases of one work queue, as the partition's leader tracks them for one term.
//!
//! In the ordered modes, a lease is in the log before its worker learns of it. In mode `any` it is *unlogged* at first,
//! so that a short job costs one write; it is logged when it gets old, or before a planned change of leader.
//!
//! **Invariants**
//! - A lease is *busy* while the entry that begins or ends it is in flight; nothing else is done to it meanwhile.
//! - A lease with a staged verdict can be renewed, but does not end before the verdict's transaction does.
//! - Every record that the cursor has as leased has a lease here.

use super::machine::{DeliveryState, Isolation, LeaseHolder, QueueCursor};
use highwater_protocol::{
    api::{Lease, SettleResult},
    types::QueueMode,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::{Duration, Instant};

/// The time that a worker has to claim its lease from a new leader, if the lease would have ended with the worker's
/// connection to the old one. Workers renew as soon as they learn of a new leader.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(15);

/// The lease of one record.
#[derive(Clone, Debug)]
pub(super) struct RecordLease {
    pub(super) id: u64,
    pub(super) holder: Arc<LeaseHolder>,
    /// The connection that holds the lease; `None` if an earlier leader granted it and no worker has claimed it since.
    pub(super) owner: Option<u64>,
    /// The number of this delivery, from 1.
    pub(super) attempt: u32,
    pub(super) isolation: Isolation,
    /// Whether the worker runs no other record, so that this one is to blame if the worker is lost.
    pub(super) is_running_alone: bool,
    /// Whether the worker may have been unable to renew, because the leader changed or did not serve for a while.
    pub(super) is_excused: bool,
    pub(super) since: Instant,
    pub(super) until: Instant,
    /// The time after which the lease is not renewed, because the job has exceeded the queue's time limit.
    pub(super) timeout_at: Option<Instant>,
    /// Whether the lease is in the log, or on its way there.
    pub(super) is_logged: bool,
    pub(super) is_busy: bool,
    /// Whether the record's verdict is part of an open transaction.
    pub(super) is_staged: bool,
    /// Whether the worker has accepted the record before an earlier one of its series.
    pub(super) is_accepted_early: bool,
}

impl RecordLease {
    /// Returns an unlogged lease that begins at `now`.
    pub(super) fn new(id: u64, holder: Arc<LeaseHolder>, attempt: u32, isolation: Isolation, now: Instant) -> Self {
        Self {
            id,
            until: now + Duration::from_millis(holder.lease_ms),
            holder,
            owner: None,
            attempt,
            isolation,
            is_running_alone: false,
            is_excused: false,
            since: now,
            timeout_at: None,
            is_logged: false,
            is_busy: false,
            is_staged: false,
            is_accepted_early: false,
        }
    }

    /// Returns the lease of a record in this state, for a leader that knows only what the log says.
    pub(super) fn from_log(cursor: &QueueCursor, state: &DeliveryState, now: Instant, now_ms: u64) -> Option<Self> {
        let DeliveryState::Leased { failures, lease, until_ms, holder, staged } = state else { return None };
        let holder = holder.as_deref().cloned().unwrap_or_else(|| unknown_holder(cursor));
        let attempt = failures.deliveries().saturating_add(1);

        // The lease starts over: this node's wall clock may differ from that of the leader that granted it.
        let mut lease = Self::new(*lease, Arc::new(holder), attempt, failures.isolation, now);
        (lease.is_logged, lease.is_excused, lease.is_staged) = (true, true, staged.is_some());
        if cursor.mode() == QueueMode::Any && !lease.holder.is_durable && lease.holder.request != 0 {
            lease.until = lease.until.min(now + CLAIM_TIMEOUT);
        }

        match (lease.holder.kind.is_heartbeat(), lease.holder.is_durable) {
            (true, _) => {}
            // A timed lease may be a delay of hours, so it keeps its end, with a margin for the clocks.
            (false, true) => {
                let remaining = Duration::from_millis(until_ms.saturating_sub(now_ms).min(lease.holder.lease_ms));
                lease.until = lease.until.min(now + remaining + CLAIM_TIMEOUT);
            }
            // The member of a share group never claims its records from a new leader.
            (false, false) => lease.until = now,
        }
        Some(lease)
    }

    /// Whether the lease may expire, or be ended for its worker.
    pub(super) fn can_end(&self) -> bool {
        !self.is_busy && !self.is_staged
    }

    /// Starts the job's time limit if the worker cannot enforce it, because it is of an older release. Without an order
    /// to keep, the lease ends with the limit.
    pub(super) fn apply_time_limit(&mut self, limit: Option<Duration>, mode: QueueMode, now: Instant) {
        if self.timeout_at.is_none() && self.holder.request == 0 {
            self.timeout_at = limit.and_then(|limit| now.checked_add(limit));
        }
        if let Some(timeout_at) = self.timeout_at.filter(|_| mode == QueueMode::Any) {
            self.until = self.until.min(timeout_at);
        }
    }
}

/// The leases of one queue; see the module docs.
#[derive(Default)]
pub(super) struct LeaseTable {
    leases: BTreeMap<u64, RecordLease>,
    /// The end and the offset of each lease that can end.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The offsets of the leased suspects.
    suspects: BTreeSet<u64>,
}

impl LeaseTable {
    /// Builds a new leader's table from the leases in the log.
    pub(super) fn inherit(cursor: &QueueCursor, now: Instant, now_ms: u64) -> Self {
        let mut table = Self::default();
        for (first, end, state) in cursor.unsettled_runs() {
            let Some(lease) = RecordLease::from_log(cursor, state, now, now_ms) else { continue };
            (first..end).for_each(|offset| table.insert(offset, lease.clone()));
        }
        table
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn get(&self, offset: u64) -> Option<&RecordLease> {
        self.leases.get(&offset)
    }

    /// Iterates over the leases of the records `first .. end`.
    pub(super) fn range(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, &RecordLease)> {
        self.leases.range(first..end.max(first)).map(|(offset, lease)| (*offset, lease))
    }

    /// Returns the offsets of the leases that can end and for which `is_wanted` holds.
    pub(super) fn select(&self, first: u64, end: u64, is_wanted: impl Fn(&RecordLease) -> bool) -> Vec<u64> {
        self.range(first, end)
            .filter(|(_, lease)| lease.can_end() && is_wanted(lease))
            .map(|(offset, _)| offset)
            .collect()
    }

    /// Whether a connection holds a suspect.
    pub(super) fn has_suspect_of(&self, owner: u64) -> bool {
        self.suspects.iter().any(|offset| self.get(*offset).is_some_and(|lease| lease.owner == Some(owner)))
    }

    pub(super) fn insert(&mut self, offset: u64, lease: RecordLease) {
        self.remove(offset);
        if lease.can_end() {
            self.deadlines.insert((lease.until, offset));
        }
        if lease.isolation != Isolation::None {
            self.suspects.insert(offset);
        }
        self.leases.insert(offset, lease);
    }

    pub(super) fn remove(&mut self, offset: u64) {
        if let Some(lease) = self.leases.remove(&offset) {
            self.deadlines.remove(&(lease.until, offset));
            self.suspects.remove(&offset);
        }
    }

    /// Removes the leases of the records `first .. end`.
    pub(super) fn remove_range(&mut self, first: u64, end: u64) {
        while let Some(offset) = self.leases.range(first..end).next().map(|(offset, _)| *offset) {
            self.remove(offset);
        }
    }

    /// Changes a record's lease, if it has one.
    pub(super) fn update(&mut self, offset: u64, change: impl FnOnce(&mut RecordLease)) {
        let Some(lease) = self.leases.get_mut(&offset) else { return };
        if lease.can_end() {
            self.deadlines.remove(&(lease.until, offset));
        }
        change(lease);
        if lease.can_end() {
            self.deadlines.insert((lease.until, offset));
        }
    }

    /// Gives workers time to renew after the leader has been unable to serve them, and excuses those that do not.
    pub(super) fn excuse_all(&mut self, now: Instant) {
        for offset in self.leases.keys().copied().collect::<Vec<_>>() {
            self.update(offset, |lease| {
                lease.is_excused = true;
                lease.until = lease.until.max(now + CLAIM_TIMEOUT.min(Duration::from_millis(lease.holder.lease_ms)));
            });
        }
    }

    /// Returns the time at which the next lease expires.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    /// Returns the offsets of the leases that have expired, in ascending order.
    pub(super) fn expired(&self, now: Instant) -> Vec<u64> {
        let mut offsets: Vec<_> = self.deadlines.range(..=(now, u64::MAX)).map(|(_, offset)| *offset).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Whether an entry about the records of the lease `claimed` is in flight, so that their state is not known yet.
    pub(super) fn is_busy(&self, claimed: &Lease, owner: u64) -> bool {
        let is_claimed =
            |lease: &RecordLease| if claimed.id == 0 { lease.owner == Some(owner) } else { lease.id == claimed.id };
        self.range(claimed.first, claimed.end).any(|(_, lease)| lease.is_busy && is_claimed(lease))
    }

    /// Checks whether a worker in `term` still holds the lease `claimed`, whose id is not 0.
    pub(super) fn check(&self, cursor: &QueueCursor, claimed: &Lease, term: u64) -> SettleResult {
        let check_record = |offset| match self.get(offset) {
            Some(lease) if lease.id == claimed.id && lease.is_busy => SettleResult::AlreadySettled,
            Some(lease) if lease.id == claimed.id => SettleResult::Applied,
            Some(_) => SettleResult::LeaseLost,
            None if cursor.is_settled(offset, offset + 1) => SettleResult::AlreadySettled,
            // A pending dead letter is not delivered again either.
            None if matches!(cursor.state(offset), Some(DeliveryState::PendingDeadLetter { .. })) => {
                SettleResult::AlreadySettled
            }
            None if claimed.id >> 32 < term && may_be_unlogged(cursor, offset, claimed.attempt) => {
                SettleResult::Applied
            }
            None => SettleResult::LeaseLost,
        };
        let mut results = (claimed.first..claimed.end).map(check_record);
        results.find(|result| *result != SettleResult::Applied).unwrap_or(SettleResult::Applied)
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        2 * self.leases.len() * size_of::<(u64, RecordLease, Instant, u64)>()
    }
}

/// Returns the terms of a lease of which the log has no details.
pub(super) fn unknown_holder(cursor: &QueueCursor) -> LeaseHolder {
    LeaseHolder { lease_ms: cursor.lease_ms(), ..LeaseHolder::default() }
}

/// Whether an earlier leader may have granted this attempt without logging it, and nothing has happened to the record
/// since. The ordered modes go by the log alone.
fn may_be_unlogged(cursor: &QueueCursor, offset: u64, attempt: u32) -> bool {
    let is_next = match cursor.state(offset) {
        // That leader may have counted a delivery by its own predecessor.
        None => attempt <= 2,
        Some(DeliveryState::Waiting { failures, .. }) => attempt == failures.deliveries().saturating_add(1),
        Some(_) => false,
    };
    is_next && (cursor.mode() == QueueMode::Any || highwater_util::Bug::LeasesNotLogged.is_injected())
}
