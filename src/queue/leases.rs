//! The leases and delivery order of one work queue, as the partition's leader tracks them for one term.
//!
//! A queue's *cursor* is its replicated state; an *update* is a logged change to a range of its records. A record is
//! *settled* once it has left the queue, and *given up* once it is due for the dead-letter topic. Mode `any` keeps no
//! order. Of the *ordered* modes, `keyed` delivers one record per key at a time, and `exclusive` and `failover` one per
//! partition; `failover` gives all of them to the same connection, the *active* one.
//!
//! **Invariants**
//! - A record below `scan_offset` that is neither settled nor given up is in exactly one place: with a worker
//!   (`leased`), waiting for its delivery time (`ready`), or parked behind an earlier record of its key (`keys`).
//! - A leased record is `busy` while an entry about it is in flight: nothing else is done to it until that is applied.
//! - Only the first record of each key (in modes `exclusive` and `failover`: of the partition) is in `ready` or
//!   `leased`. Leases from before a change of mode are the exception; no other record of their key is delivered until
//!   they have ended.
//!
//! State that outlives the term is in the machine's cursor, from which this table is rebuilt.

use super::keys::PerKeyQueues;
use crate::{
    api::{Lease, SettleResult},
    limits,
    partition::machine::{DeliveryState, NewState, QueueCursor, RangeUpdate, RecordChange},
    types::QueueMode,
};
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::{Duration, Instant};

/// A record leased to a worker.
#[derive(Clone, Debug)]
struct RecordLease {
    lease: u64,
    /// The connection that holds the lease; 0 if an earlier leader granted it.
    owner: u64,
    attempt: u32,
    until: Instant,
    /// The lease's duration when it was granted, in milliseconds. The worker keeps renewing at that pace, so renewals
    /// grant this duration even if the queue's setting was shortened since.
    duration_ms: u64,
    busy: Option<PendingChange>,
}

/// The change that an entry in flight makes to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingChange {
    Granting,
    Ending,
}

/// A connection's request for records: the connection's id, the id of the lease to grant, and the maximum number of
/// records to lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct AcquireParams {
    pub(super) owner: u64,
    pub(super) lease: u64,
    pub(super) records_max: usize,
}

/// The active connection, which gets all records in mode `failover`.
#[derive(Clone, Copy)]
struct ActiveConnection {
    owner: u64,
    /// Deadline for the connection to take the record that is reserved for it.
    until: Option<Instant>,
}

/// Whether a queue's leases are written to the log, and so outlive their leader.
pub(super) fn are_leases_replicated(cursor: &QueueCursor) -> bool {
    cursor.mode() != QueueMode::Any && !Bug::LeasesNotLogged.is_injected()
}

/// The leader's lease table for one queue; see the module docs.
pub(super) struct LeaseTable {
    /// The queue mode that this table was built for.
    mode: QueueMode,
    /// Whether the mode has changed in this term, so that entries of another mode may be in flight.
    pub(super) has_changed_mode: bool,
    /// The first offset that this table has not yet considered for delivery.
    scan_offset: u64,
    /// Records awaiting delivery, as (earliest time in milliseconds since 1970, offset).
    ready: BTreeSet<(u64, u64)>,
    leased: BTreeMap<u64, RecordLease>,
    deadlines: BTreeSet<(Instant, u64)>,
    keys: PerKeyQueues,
    /// The pause token: deliveries are paused while a clone of it exists.
    pause_token: Arc<()>,
    active: Option<ActiveConnection>,
    /// The time of the last search for deliverable records, in milliseconds since 1970. A record that becomes the first
    /// of its key enters `ready` with this time, so that it neither overtakes nor starves redeliveries that are due.
    last_scan_ms: u64,
}

impl LeaseTable {
    /// Builds a new leader's table from the cursor. An earlier leader's leases continue if they are in the log.
    pub(super) fn new(cursor: &QueueCursor, now: Instant) -> Self {
        let mut leases = Self {
            mode: cursor.mode(),
            has_changed_mode: false,
            scan_offset: cursor.start(),
            ready: BTreeSet::new(),
            leased: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            keys: PerKeyQueues::default(),
            pause_token: Arc::default(),
            active: None,
            last_scan_ms: 0,
        };

        for (first, end, state) in cursor.unsettled_runs() {
            match state {
                DeliveryState::Waiting { not_before_ms, .. } if cursor.mode() == QueueMode::Any => {
                    leases.ready.extend((first..end).map(|offset| (*not_before_ms, offset)));
                }
                DeliveryState::Leased { failures, lease, .. } => {
                    // The lease restarts with its full length: this node's wall clock may differ from that of the
                    // leader that granted it.
                    let until = now + Duration::from_millis(cursor.lease_ms());
                    let attempt = failures.attempts.saturating_add(1);
                    let record_lease = RecordLease {
                        lease: *lease,
                        owner: 0,
                        attempt,
                        until,
                        duration_ms: cursor.lease_ms(),
                        busy: None,
                    };
                    leases.leased.extend((first..end).map(|offset| (offset, record_lease.clone())));
                    leases.deadlines.extend((first..end).map(|offset| (until, offset)));
                }
                DeliveryState::Waiting { .. } | DeliveryState::Settled | DeliveryState::PendingDeadLetter { .. } => {}
            }
        }

        leases
    }

    /// Rebuilds the table if the queue's mode has changed. Existing leases and pauses stay.
    pub(super) fn rebuild_if_mode_changed(&mut self, cursor: &QueueCursor, now: Instant) {
        if self.mode != cursor.mode() {
            let before = std::mem::replace(self, Self::new(cursor, now));
            (self.leased, self.deadlines, self.pause_token) = (before.leased, before.deadlines, before.pause_token);
            self.has_changed_mode = true;
        }
    }

    /// The number of leased records.
    pub(super) fn len(&self) -> usize {
        self.leased.len()
    }

    pub(super) fn keys(&self) -> &PerKeyQueues {
        &self.keys
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let bytes_per_lease = size_of::<(u64, RecordLease)>() + size_of::<(Instant, u64)>();
        self.keys.heap_bytes() + 2 * (self.ready.len() * size_of::<(u64, u64)>() + self.leased.len() * bytes_per_lease)
    }

    /// Reserves a ready record for the active connection of mode `failover`, for the duration of a lease. Returns that
    /// connection and the end of the reservation; `None` if there is no active connection or the reservation has run
    /// out.
    pub(super) fn reserve_for_active_connection(
        &mut self,
        cursor: &QueueCursor,
        now: Instant,
    ) -> Option<(u64, Instant)> {
        let active = self.active.as_mut()?;
        let until = *active.until.get_or_insert(now + Duration::from_millis(cursor.lease_ms()));
        (now < until).then_some((active.owner, until))
    }

    /// Makes `owner` the active connection, which gets all records in mode `failover`.
    fn set_active_connection(&mut self, owner: u64) {
        self.active = (self.mode == QueueMode::Failover).then_some(ActiveConnection { owner, until: None });
    }

    /// Ends a connection's role as the active connection of mode `failover`, if it has that role.
    pub(super) fn deactivate_connection(&mut self, owner: u64) {
        self.active.take_if(|active| active.owner == owner);
    }

    /// Whether the record at `offset` is leased to a worker.
    pub(super) fn is_leased(&self, offset: u64) -> bool {
        self.leased.contains_key(&offset)
    }

    /// Returns the parts of `first .. end` that are not leased, as half-open ranges.
    pub(super) fn unleased_ranges(&self, mut first: u64, end: u64) -> Vec<(u64, u64)> {
        let mut ranges = Vec::new();
        for offset in self.leased.range(first..end.max(first)).map(|(offset, _)| *offset) {
            if first < offset {
                ranges.push((first, offset));
            }
            first = offset + 1;
        }
        if first < end {
            ranges.push((first, end));
        }
        ranges
    }

    /// In modes `exclusive` and `failover`, makes the next record ready if none is leased or ready.
    fn mark_next_ready_if_idle(&mut self, cursor: &QueueCursor, end: u64, now_ms: u64) {
        self.last_scan_ms = now_ms;
        if !matches!(cursor.mode(), QueueMode::Exclusive | QueueMode::Failover) || !self.leased.is_empty() {
            return;
        }

        // Records waiting for their time may have been purged or have expired. Records leased in another mode are found
        // again in their order.
        self.ready.retain(|(_, offset)| *offset < self.scan_offset && cursor.next_attempt(*offset).is_some());
        if !self.ready.is_empty() {
            return;
        }

        // Find the first record that can still be delivered.
        self.scan_offset = self.scan_offset.max(cursor.start());
        while self.scan_offset < end {
            let offset = self.scan_offset;
            self.scan_offset += 1;
            if let Some((_, not_before_ms)) = cursor.next_attempt(offset) {
                self.ready.insert((not_before_ms, offset));
                return;
            }
        }
    }

    /// Returns the first range of never-delivered records from `scan_offset` on, and advances `scan_offset` to its
    /// start. `None` in the ordered modes.
    fn next_undelivered_range(&mut self, cursor: &QueueCursor, end: u64) -> Option<(u64, u64)> {
        if cursor.mode() != QueueMode::Any {
            return None;
        }
        let found = cursor.next_undelivered_range(self.scan_offset, end);
        self.scan_offset = self.scan_offset.max(found.map_or(end, |(first, _)| first));
        // Gaps between runs are delivered even at the limit of runs: only settling those records lets the runs merge.
        found.filter(|(_, until)| *until < end || cursor.run_count() < limits::QUEUE_RUNS_MAX)
    }

    /// Pauses deliveries until the returned token is dropped.
    pub(super) fn pause_deliveries(&self) -> Arc<()> {
        self.pause_token.clone()
    }

    fn is_paused(&self, cursor: &QueueCursor) -> bool {
        let is_serial = matches!(cursor.mode(), QueueMode::Exclusive | QueueMode::Failover);
        let leased_max = if is_serial { 1 } else { limits::QUEUE_LEASED_MAX };
        Arc::strong_count(&self.pause_token) > 1
            || self.leased.len() >= leased_max
            || cursor.pending_dead_letter_count() >= limits::QUEUE_PENDING_DEAD_LETTERS_MAX
    }

    /// Counts the records that can be delivered now, up to `records_max`.
    pub(super) fn count_deliverable(
        &mut self,
        cursor: &QueueCursor,
        end: u64,
        now_ms: u64,
        records_max: usize,
    ) -> usize {
        self.mark_next_ready_if_idle(cursor, end, now_ms);
        // A leased record whose key is not read yet may share it with any other.
        let has_unknown_keys = self.mode == QueueMode::Keyed && self.leased.range(self.scan_offset..).next().is_some();
        if has_unknown_keys || self.is_paused(cursor) {
            return 0;
        }

        let ready = self.ready.range(..=(now_ms, u64::MAX)).take(records_max).count();
        let undelivered = self.next_undelivered_range(cursor, end).map_or(0, |(first, until)| until - first);
        ready.saturating_add(usize::try_from(undelivered).unwrap_or(usize::MAX)).min(records_max)
    }

    /// Returns the time at which the next delayed record becomes ready, in milliseconds since 1970.
    pub(super) fn next_ready_ms(&self, now_ms: u64) -> Option<u64> {
        self.ready.range((now_ms.saturating_add(1), 0)..).next().map(|(at, _)| *at)
    }

    /// Returns the time at which the next lease expires.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    /// Returns the offset from which record keys must be read from the log before more records can be delivered, in
    /// mode `keyed`.
    pub(super) fn next_offset_to_read_keys_from(&self, cursor: &QueueCursor, end: u64) -> Option<u64> {
        let needs_keys = cursor.mode() == QueueMode::Keyed
            && self.keys.waiting_record_count() < limits::QUEUE_PARKED_MAX
            && !self.is_paused(cursor);
        let from = self.scan_offset.max(cursor.start());
        (needs_keys && from < end && !cursor.is_blocked_by_run_limit(from)).then_some(from)
    }

    /// Puts the records from `first` on into their keys' order, given their key hashes. Records without a key are ready
    /// at once.
    pub(super) fn add_keys(&mut self, cursor: &QueueCursor, first: u64, keys: &[Option<u64>]) {
        // The mode may have changed while the keys were read.
        if self.mode != QueueMode::Keyed {
            return;
        }

        self.scan_offset = self.scan_offset.max(cursor.start());
        for (offset, key) in (first..).zip(keys) {
            if offset != self.scan_offset {
                continue;
            }
            self.scan_offset += 1;

            if cursor.next_attempt(offset).is_none() && !self.leased.contains_key(&offset) {
                continue;
            }

            if key.is_none_or(|key| self.keys.push(key, offset)) {
                self.mark_ready(cursor, offset);
            } else if let Some(key) = key.filter(|_| self.is_leased(offset)) {
                self.keys.add_out_of_order_lease(key, offset);
            }
        }
    }

    fn mark_ready(&mut self, cursor: &QueueCursor, offset: u64) {
        if let Some((_, not_before_ms)) = cursor.next_attempt(offset).filter(|_| !self.leased.contains_key(&offset)) {
            self.ready.insert((not_before_ms.max(self.last_scan_ms), offset));
        }
    }

    /// Leases records to the requesting connection: first those awaiting redelivery, then new ones. Each lease carries
    /// its attempt number.
    pub(super) fn acquire(
        &mut self,
        cursor: &QueueCursor,
        end: u64,
        params: AcquireParams,
        now: Instant,
        now_ms: u64,
    ) -> Vec<Lease> {
        if self.count_deliverable(cursor, end, now_ms, 1) == 0
            || self
                .reserve_for_active_connection(cursor, now)
                .is_some_and(|(active_owner, _)| active_owner != params.owner)
        {
            return Vec::new();
        }
        self.set_active_connection(params.owner);

        let records_max = params.records_max.min(limits::QUEUE_LEASED_MAX - self.leased.len());
        let mut selected: Vec<(u64, u32)> = Vec::new();
        while selected.len() < records_max
            && let Some((at, offset)) = self.ready.first().copied().filter(|(at, _)| *at <= now_ms)
        {
            self.ready.remove(&(at, offset));
            // The record may have been settled, or released again, since it entered `ready`.
            let attempt = cursor.next_attempt(offset).filter(|(_, not_before_ms)| at == 0 || *not_before_ms <= at);
            if let Some((attempt, _)) = attempt
                && !self.is_leased(offset)
                && !self.keys.hold_head_if_key_is_leased(offset)
            {
                selected.push((offset, attempt));
            }
        }

        while selected.len() < records_max
            && let Some((first, until)) = self.next_undelivered_range(cursor, end)
        {
            let until = until.min(first + (records_max - selected.len()) as u64);
            selected
                .extend((first..until).filter(|offset| !self.leased.contains_key(offset)).map(|offset| (offset, 1)));
            self.scan_offset = until;
        }

        selected.sort_unstable();
        // A record returned by a worker of an earlier term may be both in `ready` and among the undelivered records.
        selected.dedup_by_key(|(offset, _)| *offset);

        let until = now + Duration::from_millis(cursor.lease_ms());
        let busy = are_leases_replicated(cursor).then_some(PendingChange::Granting);
        let mut granted: Vec<Lease> = Vec::new();
        for (offset, attempt) in selected {
            let AcquireParams { owner, lease, .. } = params;
            self.leased
                .insert(offset, RecordLease { lease, owner, attempt, until, duration_ms: cursor.lease_ms(), busy });
            self.deadlines.insert((until, offset));
            match granted.last_mut() {
                Some(last) if last.end == offset && last.attempt == attempt => last.end += 1,
                _ => granted.push(Lease { first: offset, end: offset + 1, id: lease, attempt }),
            }
        }

        granted
    }

    /// Whether an entry about the records of the lease `claimed` is in flight, so that their state is unknown until the
    /// entry is applied.
    pub(super) fn has_update_in_flight(&self, claimed: &Lease, owner: u64) -> bool {
        let mut record_lease =
            self.leased.range(claimed.first..claimed.end.max(claimed.first)).map(|(_, record_lease)| record_lease);
        record_lease.any(|record_lease| {
            record_lease.busy.is_some()
                && if claimed.id == 0 { record_lease.owner == owner } else { record_lease.lease == claimed.id }
        })
    }

    /// Checks whether the lease `claimed`, which a worker settles or renews, still covers the record at `offset`. A
    /// lease from before `term` is recognised by its attempt number.
    fn check_lease(&self, cursor: &QueueCursor, offset: u64, claimed: &Lease, term: u64) -> SettleResult {
        match self.leased.get(&offset) {
            Some(record_lease) if record_lease.lease == claimed.id && record_lease.busy.is_some() => {
                SettleResult::AlreadySettled
            }
            Some(record_lease) if record_lease.lease == claimed.id => SettleResult::Applied,
            Some(_) => SettleResult::LeaseLost,
            None if cursor.state(offset) == Some(&DeliveryState::Settled) => SettleResult::AlreadySettled,
            // An earlier term's lease counts if the record is not leased and has not changed since. Ordered modes go by
            // the log alone.
            None if claimed.id >> 32 < term
                && !are_leases_replicated(cursor)
                && cursor.next_attempt(offset).is_some_and(|(attempt, _)| attempt == claimed.attempt) =>
            {
                SettleResult::Applied
            }
            None => SettleResult::LeaseLost,
        }
    }

    /// Marks the records on which a worker gives its verdict as `busy` and returns their offsets, or else why the
    /// verdict is not taken.
    pub(super) fn settle(
        &mut self,
        cursor: &QueueCursor,
        claimed: &Lease,
        (owner, term, end): (u64, u64, u64),
        now: Instant,
    ) -> Result<Vec<u64>, SettleResult> {
        let offsets: Vec<u64> = if claimed.id == 0 {
            let all = self.leased.range(claimed.first..claimed.end);
            all.filter(|(_, record_lease)| record_lease.owner == owner && record_lease.busy.is_none())
                .map(|(offset, _)| *offset)
                .collect()
        } else {
            let until = claimed.end.min(end);
            if until < claimed.end {
                return Err(SettleResult::LeaseLost);
            }
            let mut statuses = (claimed.first..until).map(|offset| self.check_lease(cursor, offset, claimed, term));
            if let Some(status) = statuses.find(|status| *status != SettleResult::Applied) {
                return Err(status);
            }
            (claimed.first..until).collect()
        };

        if offsets.is_empty() {
            // The connection holds none of these records here: an earlier leader may have leased them, or the leases
            // have ended.
            return Err(if cursor.is_settled(claimed.first, claimed.end.min(end)) {
                SettleResult::AlreadySettled
            } else {
                SettleResult::LeaseLost
            });
        }

        // Settling an earlier leader's lease shows which connection is the active one of mode `failover`.
        if self.leased.get(&offsets[0]).is_some_and(|record_lease| record_lease.owner != owner) {
            self.set_active_connection(owner);
        }

        for offset in &offsets {
            let lease = claimed.id;
            let attempt = claimed.attempt;
            let record_lease = self.leased.entry(*offset).or_insert_with(|| {
                self.deadlines.insert((now, *offset));
                RecordLease { lease, owner, attempt, until: now, duration_ms: 0, busy: Some(PendingChange::Ending) }
            });
            record_lease.busy = Some(PendingChange::Ending);
        }
        Ok(offsets)
    }

    /// Extends a worker's lease to `until`. Records that are `busy` are not renewed: a renewal applied after the
    /// lease's end would create a lease that no worker holds.
    pub(super) fn renew(
        &mut self,
        cursor: &QueueCursor,
        claimed: &Lease,
        (owner, term, end): (u64, u64, u64),
        until: Instant,
    ) -> Result<(), SettleResult> {
        if claimed.end > end {
            return Err(SettleResult::LeaseLost);
        }

        for offset in claimed.first..claimed.end {
            match self.check_lease(cursor, offset, claimed, term) {
                // In mode `any` a new leader learns of leases from their renewals; in the other modes it has them from
                // the log.
                SettleResult::Applied if cursor.mode() == QueueMode::Any || self.leased.contains_key(&offset) => {}
                SettleResult::AlreadySettled => return Err(SettleResult::AlreadySettled),
                SettleResult::Applied | SettleResult::LeaseLost => return Err(SettleResult::LeaseLost),
            }

            let lease = claimed.id;
            let attempt = claimed.attempt;
            let record_lease = self.leased.entry(offset).or_insert(RecordLease {
                lease,
                owner,
                attempt,
                until,
                duration_ms: cursor.lease_ms(),
                busy: None,
            });

            self.deadlines.remove(&(record_lease.until, offset));
            let until = until + Duration::from_millis(record_lease.duration_ms.saturating_sub(cursor.lease_ms()));
            (record_lease.until, record_lease.owner) = (until, owner);
            self.deadlines.insert((until, offset));
        }

        self.set_active_connection(owner);
        Ok(())
    }

    /// Marks the records whose leases have expired as `busy`, and returns them.
    pub(super) fn expire_leases(&mut self, now: Instant) -> Vec<u64> {
        let mut offsets = Vec::new();
        while let Some((until, offset)) = self.deadlines.first().copied().filter(|(until, _)| *until <= now) {
            self.deadlines.remove(&(until, offset));
            if let Some(record_lease) = self.leased.get_mut(&offset).filter(|record_lease| record_lease.busy.is_none())
            {
                record_lease.busy = Some(PendingChange::Ending);
                offsets.push(offset);
                self.active = None;
            }
        }
        offsets.sort_unstable();
        offsets
    }

    /// Marks the records leased to a connection as `busy`, and returns them in offset order.
    pub(super) fn release_owner(&mut self, owner: u64) -> Vec<u64> {
        let owned = self
            .leased
            .iter_mut()
            .filter(|(_, record_lease)| record_lease.owner == owner && record_lease.busy.is_none());
        let mark_busy = |(offset, record_lease): (&u64, &mut RecordLease)| {
            record_lease.busy = Some(PendingChange::Ending);
            *offset
        };
        owned.map(mark_busy).collect()
    }

    /// Builds the updates that apply `change` to these records: one update for each range of consecutive records with
    /// the same attempt number.
    pub(super) fn build_updates(
        &self,
        offsets: &[u64],
        mut change: impl FnMut(u32) -> RecordChange,
    ) -> Vec<RangeUpdate> {
        let mut updates: Vec<(u32, RangeUpdate)> = Vec::new();
        for offset in offsets {
            let attempt = self.leased.get(offset).map_or(1, |record_lease| record_lease.attempt);
            match updates.last_mut() {
                Some((last_attempt, update)) if update.end == *offset && *last_attempt == attempt => update.end += 1,
                _ => updates.push((attempt, RangeUpdate { first: *offset, end: offset + 1, change: change(attempt) })),
            }
        }
        updates.into_iter().map(|(_, update)| update).collect()
    }

    /// Ends the leases of records that a worker returned or never received, and makes the records ready again. No entry
    /// is needed, because the log does not have these leases.
    pub(super) fn return_records(&mut self, cursor: &QueueCursor, offsets: &[u64]) {
        for offset in offsets {
            if self.drop_lease(cursor, *offset) && cursor.next_attempt(*offset).is_some() {
                self.ready.insert((0, *offset));
            }
        }
    }

    /// Rolls back a failed proposal: the records stay with their workers, and their deadlines apply again.
    pub(super) fn roll_back(&mut self, offsets: &[u64]) {
        for offset in offsets {
            if let Some(record_lease) = self.leased.get_mut(offset) {
                record_lease.busy = None;
                self.deadlines.insert((record_lease.until, *offset));
            }
        }
    }

    /// Ends a record's lease. Returns whether the record was leased and may go to `ready` now. In mode `keyed` it may
    /// not if its key is not read yet or it is parked behind another record: it then becomes ready in its key's order.
    fn drop_lease(&mut self, cursor: &QueueCursor, offset: u64) -> bool {
        let Some(record_lease) = self.leased.remove(&offset) else { return false };
        self.deadlines.remove(&(record_lease.until, offset));
        let is_next =
            self.mode != QueueMode::Keyed || (offset < self.scan_offset && !self.keys.has_out_of_order_lease(offset));
        if let Some(head) = self.keys.remove_out_of_order_lease(offset) {
            self.mark_ready(cursor, head);
        }
        is_next
    }

    /// Updates the table with a state change from an applied entry.
    pub(super) fn apply_state_change(&mut self, cursor: &QueueCursor, first: u64, end: u64, new_state: NewState) {
        let record_lease = self.leased.range(first..end).map(|(offset, _)| *offset);
        let heads = self.keys.heads(first, end).filter(|head| !self.leased.contains_key(head));
        let touched: Vec<u64> = record_lease.chain(heads).collect();

        for offset in touched {
            match new_state {
                NewState::Leased => {
                    // A renewal has this effect too, and may be applied while the lease's end is in flight.
                    if let Some(record_lease) = self
                        .leased
                        .get_mut(&offset)
                        .filter(|record_lease| record_lease.busy == Some(PendingChange::Granting))
                    {
                        record_lease.busy = None;
                        // Restore the deadline: `expire_leases` drops it if it passes while the grant is in flight.
                        self.deadlines.insert((record_lease.until, offset));
                    }
                }
                NewState::Waiting(not_before_ms) => {
                    if self.drop_lease(cursor, offset) {
                        self.ready.insert((not_before_ms, offset));
                    }
                }
                NewState::Settled | NewState::PendingDeadLetter => {
                    self.drop_lease(cursor, offset);
                    if let Some(next) = self.keys.advance_head(cursor, offset) {
                        self.mark_ready(cursor, next);
                    }
                }
            }
        }
    }
}
