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

use super::keys::Keys;
use crate::{
    api::{Lease, Standing},
    limits,
    partition::machine::{Became, Change, Cursor, State, Step},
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
struct Held {
    lease: u64,
    /// The connection that holds the lease; 0 if an earlier leader granted it.
    owner: u64,
    attempt: u32,
    until: Instant,
    /// The lease's duration when it was granted, in milliseconds. The worker keeps renewing at that pace, so renewals
    /// grant this duration even if the queue's setting was shortened since.
    length_ms: u64,
    busy: Option<Busy>,
}

/// The change that an entry in flight makes to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Busy {
    Granting,
    Ending,
}

/// A connection's request for records: the connection's id, the id of the lease to grant, and the maximum number of
/// records to lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) owner: u64,
    pub(super) lease: u64,
    pub(super) records_max: usize,
}

/// The active connection, which gets all records in mode `failover`.
#[derive(Clone, Copy)]
struct Active {
    owner: u64,
    /// Deadline for the connection to take the record that is reserved for it.
    until: Option<Instant>,
}

/// Whether a queue's leases are written to the log, and so outlive their leader.
pub(super) fn are_logged(cursor: &Cursor) -> bool {
    cursor.mode() != QueueMode::Any && !Bug::LeasesNotLogged.is_injected()
}

/// The leader's lease table for one queue; see the module docs.
pub(super) struct Leases {
    /// The queue mode that this table was built for.
    mode: QueueMode,
    /// Whether the mode has changed in this term, so that entries of another mode may be in flight.
    pub(super) has_changed_mode: bool,
    /// The first offset that this table has not yet considered for delivery.
    seen: u64,
    /// Records awaiting delivery, as (earliest time in milliseconds since 1970, offset).
    ready: BTreeSet<(u64, u64)>,
    leased: BTreeMap<u64, Held>,
    deadlines: BTreeSet<(Instant, u64)>,
    keys: Keys,
    /// The pause token: deliveries are paused while a clone of it exists.
    pauses: Arc<()>,
    active: Option<Active>,
    /// The time of the last search for deliverable records, in milliseconds since 1970. A record that becomes the first
    /// of its key enters `ready` with this time, so that it neither overtakes nor starves redeliveries that are due.
    looked_ms: u64,
}

impl Leases {
    /// Builds a new leader's table from the cursor. An earlier leader's leases continue if they are in the log.
    pub(super) fn new(cursor: &Cursor, now: Instant) -> Self {
        let mut leases = Self {
            mode: cursor.mode(),
            has_changed_mode: false,
            seen: cursor.start(),
            ready: BTreeSet::new(),
            leased: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            keys: Keys::default(),
            pauses: Arc::default(),
            active: None,
            looked_ms: 0,
        };

        for (first, end, state) in cursor.open_runs() {
            match state {
                State::Waiting { not_before_ms, .. } if cursor.mode() == QueueMode::Any => {
                    leases.ready.extend((first..end).map(|offset| (*not_before_ms, offset)));
                }
                State::Leased { failures, lease, .. } => {
                    // The lease restarts with its full length: this node's wall clock may differ from that of the
                    // leader that granted it.
                    let until = now + Duration::from_millis(cursor.lease_ms());
                    let attempt = failures.attempts.saturating_add(1);
                    let held =
                        Held { lease: *lease, owner: 0, attempt, until, length_ms: cursor.lease_ms(), busy: None };
                    leases.leased.extend((first..end).map(|offset| (offset, held.clone())));
                    leases.deadlines.extend((first..end).map(|offset| (until, offset)));
                }
                State::Waiting { .. } | State::Settled | State::Dying { .. } => {}
            }
        }

        leases
    }

    /// Rebuilds the table if the queue's mode has changed. Existing leases and pauses stay.
    pub(super) fn follow(&mut self, cursor: &Cursor, now: Instant) {
        if self.mode != cursor.mode() {
            let before = std::mem::replace(self, Self::new(cursor, now));
            (self.leased, self.deadlines, self.pauses) = (before.leased, before.deadlines, before.pauses);
            self.has_changed_mode = true;
        }
    }

    /// The number of leased records.
    pub(super) fn len(&self) -> usize {
        self.leased.len()
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        let of_lease = size_of::<(u64, Held)>() + size_of::<(Instant, u64)>();
        self.keys.heap_bytes() + 2 * (self.ready.len() * size_of::<(u64, u64)>() + self.leased.len() * of_lease)
    }

    /// Reserves a ready record for the active connection of mode `failover`, for the duration of a lease. Returns that
    /// connection and the end of the reservation; `None` if there is no active connection or the reservation has run
    /// out.
    pub(super) fn offer(&mut self, cursor: &Cursor, now: Instant) -> Option<(u64, Instant)> {
        let active = self.active.as_mut()?;
        let until = *active.until.get_or_insert(now + Duration::from_millis(cursor.lease_ms()));
        (now < until).then_some((active.owner, until))
    }

    /// Makes `owner` the active connection, which gets all records in mode `failover`.
    fn activate(&mut self, owner: u64) {
        self.active = (self.mode == QueueMode::Failover).then_some(Active { owner, until: None });
    }

    /// Ends a connection's role as the active connection of mode `failover`, if it has that role.
    pub(super) fn deactivate(&mut self, owner: u64) {
        self.active.take_if(|active| active.owner == owner);
    }

    /// Whether the record at `offset` is leased to a worker.
    pub(super) fn has(&self, offset: u64) -> bool {
        self.leased.contains_key(&offset)
    }

    /// Returns the parts of `first .. end` that are not leased, as half-open ranges.
    pub(super) fn free(&self, mut first: u64, end: u64) -> Vec<(u64, u64)> {
        let mut free = Vec::new();
        for offset in self.leased.range(first..end.max(first)).map(|(offset, _)| *offset) {
            if first < offset {
                free.push((first, offset));
            }
            first = offset + 1;
        }
        if first < end {
            free.push((first, end));
        }
        free
    }

    /// In modes `exclusive` and `failover`, makes the next record ready if none is leased or ready.
    fn look(&mut self, cursor: &Cursor, end: u64, now_ms: u64) {
        self.looked_ms = now_ms;
        if !matches!(cursor.mode(), QueueMode::Exclusive | QueueMode::Failover) || !self.leased.is_empty() {
            return;
        }

        // Records waiting for their time may have been purged or have expired. Records leased in another mode are found
        // again in their order.
        self.ready.retain(|(_, offset)| *offset < self.seen && cursor.next_attempt(*offset).is_some());
        if !self.ready.is_empty() {
            return;
        }

        // Find the first record that can still be delivered.
        self.seen = self.seen.max(cursor.start());
        while self.seen < end {
            let offset = self.seen;
            self.seen += 1;
            if let Some((_, not_before_ms)) = cursor.next_attempt(offset) {
                self.ready.insert((not_before_ms, offset));
                return;
            }
        }
    }

    /// Returns the first range of never-delivered records from `scan_offset` on, and advances `scan_offset` to its
    /// start. `None` in the ordered modes.
    fn fresh(&mut self, cursor: &Cursor, end: u64) -> Option<(u64, u64)> {
        if cursor.mode() != QueueMode::Any {
            return None;
        }
        let found = cursor.fresh(self.seen, end);
        self.seen = self.seen.max(found.map_or(end, |(first, _)| first));
        // Gaps between runs are delivered even at the limit of runs: only settling those records lets the runs merge.
        found.filter(|(_, until)| *until < end || cursor.runs_len() < limits::QUEUE_RUNS_MAX)
    }

    /// Pauses deliveries until the returned token is dropped.
    pub(super) fn pause(&self) -> Arc<()> {
        self.pauses.clone()
    }

    fn is_paused(&self, cursor: &Cursor) -> bool {
        let is_single = matches!(cursor.mode(), QueueMode::Exclusive | QueueMode::Failover);
        let leased_max = if is_single { 1 } else { limits::QUEUE_LEASED_MAX };
        Arc::strong_count(&self.pauses) > 1
            || self.leased.len() >= leased_max
            || cursor.dying_len() >= limits::QUEUE_DYING_MAX
    }

    /// Counts the records that can be delivered now, up to `records_max`.
    pub(super) fn count(&mut self, cursor: &Cursor, end: u64, now_ms: u64, most: usize) -> usize {
        self.look(cursor, end, now_ms);
        // A leased record whose key is not read yet may share it with any other.
        let has_unknown_keys = self.mode == QueueMode::Keyed && self.leased.range(self.seen..).next().is_some();
        if has_unknown_keys || self.is_paused(cursor) {
            return 0;
        }

        let ready = self.ready.range(..=(now_ms, u64::MAX)).take(most).count();
        let fresh = self.fresh(cursor, end).map_or(0, |(first, until)| until - first);
        ready.saturating_add(usize::try_from(fresh).unwrap_or(usize::MAX)).min(most)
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
    pub(super) fn wants_keys(&self, cursor: &Cursor, end: u64) -> Option<u64> {
        let wants = cursor.mode() == QueueMode::Keyed
            && self.keys.parked_len() < limits::QUEUE_PARKED_MAX
            && !self.is_paused(cursor);
        let from = self.seen.max(cursor.start());
        (wants && from < end && !cursor.is_full_at(from)).then_some(from)
    }

    /// Puts the records from `first` on into their keys' order, given their key hashes. Records without a key are ready
    /// at once.
    pub(super) fn learn(&mut self, cursor: &Cursor, first: u64, keys: &[Option<u64>]) {
        // The mode may have changed while the keys were read.
        if self.mode != QueueMode::Keyed {
            return;
        }

        self.seen = self.seen.max(cursor.start());
        for (offset, key) in (first..).zip(keys) {
            if offset != self.seen {
                continue;
            }
            self.seen += 1;

            if cursor.next_attempt(offset).is_none() && !self.leased.contains_key(&offset) {
                continue;
            }

            if key.is_none_or(|key| self.keys.push(key, offset)) {
                self.be_ready(cursor, offset);
            } else if let Some(key) = key.filter(|_| self.has(offset)) {
                self.keys.add_stray(key, offset);
            }
        }
    }

    fn be_ready(&mut self, cursor: &Cursor, offset: u64) {
        if let Some((_, not_before_ms)) = cursor.next_attempt(offset).filter(|_| !self.leased.contains_key(&offset)) {
            self.ready.insert((not_before_ms.max(self.looked_ms), offset));
        }
    }

    /// Leases records to the requesting connection: first those awaiting redelivery, then new ones. Each lease carries
    /// its attempt number.
    pub(super) fn take(&mut self, cursor: &Cursor, end: u64, asked: Asked, now: Instant, now_ms: u64) -> Vec<Lease> {
        if self.count(cursor, end, now_ms, 1) == 0 || self.offer(cursor, now).is_some_and(|(to, _)| to != asked.owner) {
            return Vec::new();
        }
        self.activate(asked.owner);

        let most = asked.records_max.min(limits::QUEUE_LEASED_MAX - self.leased.len());
        let mut taken: Vec<(u64, u32)> = Vec::new();
        while taken.len() < most
            && let Some((at, offset)) = self.ready.first().copied().filter(|(at, _)| *at <= now_ms)
        {
            self.ready.remove(&(at, offset));
            // The record may have been settled, or released again, since it entered `ready`.
            let attempt = cursor.next_attempt(offset).filter(|(_, not_before_ms)| at == 0 || *not_before_ms <= at);
            if let Some((attempt, _)) = attempt
                && !self.has(offset)
                && !self.keys.withhold(offset)
            {
                taken.push((offset, attempt));
            }
        }

        while taken.len() < most
            && let Some((first, until)) = self.fresh(cursor, end)
        {
            let until = until.min(first + (most - taken.len()) as u64);
            taken.extend((first..until).filter(|offset| !self.leased.contains_key(offset)).map(|offset| (offset, 1)));
            self.seen = until;
        }

        taken.sort_unstable();
        // A record returned by a worker of an earlier term may be both in `ready` and among the undelivered records.
        taken.dedup_by_key(|(offset, _)| *offset);

        let until = now + Duration::from_millis(cursor.lease_ms());
        let busy = are_logged(cursor).then_some(Busy::Granting);
        let mut given: Vec<Lease> = Vec::new();
        for (offset, attempt) in taken {
            let Asked { owner, lease, .. } = asked;
            self.leased.insert(offset, Held { lease, owner, attempt, until, length_ms: cursor.lease_ms(), busy });
            self.deadlines.insert((until, offset));
            match given.last_mut() {
                Some(last) if last.end == offset && last.attempt == attempt => last.end += 1,
                _ => given.push(Lease { first: offset, end: offset + 1, lease, attempt }),
            }
        }

        given
    }

    /// Whether an entry about the records of the lease `claimed` is in flight, so that their state is unknown until the
    /// entry is applied.
    pub(super) fn is_busy(&self, said: &Lease, owner: u64) -> bool {
        let mut held = self.leased.range(said.first..said.end.max(said.first)).map(|(_, held)| held);
        held.any(|held| {
            held.busy.is_some() && if said.lease == 0 { held.owner == owner } else { held.lease == said.lease }
        })
    }

    /// Checks whether the lease `claimed`, which a worker settles or renews, still covers the record at `offset`. A
    /// lease from before `term` is recognised by its attempt number.
    fn standing(&self, cursor: &Cursor, offset: u64, said: &Lease, term: u64) -> Standing {
        match self.leased.get(&offset) {
            Some(held) if held.lease == said.lease && held.busy.is_some() => Standing::Before,
            Some(held) if held.lease == said.lease => Standing::Done,
            Some(_) => Standing::Lost,
            None if cursor.state(offset) == Some(&State::Settled) => Standing::Before,
            // An earlier term's lease counts if the record is not leased and has not changed since. Ordered modes go by
            // the log alone.
            None if said.lease >> 32 < term
                && !are_logged(cursor)
                && cursor.next_attempt(offset).is_some_and(|(attempt, _)| attempt == said.attempt) =>
            {
                Standing::Done
            }
            None => Standing::Lost,
        }
    }

    /// Marks the records on which a worker gives its verdict as `busy` and returns their offsets, or else why the
    /// verdict is not taken.
    pub(super) fn settle(
        &mut self,
        cursor: &Cursor,
        said: &Lease,
        (owner, term, end): (u64, u64, u64),
        now: Instant,
    ) -> Result<Vec<u64>, Standing> {
        let offsets: Vec<u64> = if said.lease == 0 {
            let all = self.leased.range(said.first..said.end);
            all.filter(|(_, held)| held.owner == owner && held.busy.is_none()).map(|(offset, _)| *offset).collect()
        } else {
            let until = said.end.min(end);
            if until < said.end {
                return Err(Standing::Lost);
            }
            let mut statuses = (said.first..until).map(|offset| self.standing(cursor, offset, said, term));
            if let Some(status) = statuses.find(|status| *status != Standing::Done) {
                return Err(status);
            }
            (said.first..until).collect()
        };

        if offsets.is_empty() {
            // The connection holds none of these records here: an earlier leader may have leased them, or the leases
            // have ended.
            return Err(if cursor.is_settled(said.first, said.end.min(end)) {
                Standing::Before
            } else {
                Standing::Lost
            });
        }

        // Settling an earlier leader's lease shows which connection is the active one of mode `failover`.
        if self.leased.get(&offsets[0]).is_some_and(|held| held.owner != owner) {
            self.activate(owner);
        }

        for offset in &offsets {
            let lease = said.lease;
            let attempt = said.attempt;
            let held = self.leased.entry(*offset).or_insert_with(|| {
                self.deadlines.insert((now, *offset));
                Held { lease, owner, attempt, until: now, length_ms: 0, busy: Some(Busy::Ending) }
            });
            held.busy = Some(Busy::Ending);
        }
        Ok(offsets)
    }

    /// Extends a worker's lease to `until`. Records that are `busy` are not renewed: a renewal applied after the
    /// lease's end would create a lease that no worker holds.
    pub(super) fn renew(
        &mut self,
        cursor: &Cursor,
        said: &Lease,
        (owner, term, end): (u64, u64, u64),
        until: Instant,
    ) -> Result<(), Standing> {
        if said.end > end {
            return Err(Standing::Lost);
        }

        for offset in said.first..said.end {
            match self.standing(cursor, offset, said, term) {
                // In mode `any` a new leader learns of leases from their renewals; in the other modes it has them from
                // the log.
                Standing::Done if cursor.mode() == QueueMode::Any || self.leased.contains_key(&offset) => {}
                Standing::Before => return Err(Standing::Before),
                Standing::Done | Standing::Lost => return Err(Standing::Lost),
            }

            let lease = said.lease;
            let attempt = said.attempt;
            let held = self.leased.entry(offset).or_insert(Held {
                lease,
                owner,
                attempt,
                until,
                length_ms: cursor.lease_ms(),
                busy: None,
            });

            self.deadlines.remove(&(held.until, offset));
            let until = until + Duration::from_millis(held.length_ms.saturating_sub(cursor.lease_ms()));
            (held.until, held.owner) = (until, owner);
            self.deadlines.insert((until, offset));
        }

        self.activate(owner);
        Ok(())
    }

    /// Marks the records whose leases have expired as `busy`, and returns them.
    pub(super) fn expired(&mut self, now: Instant) -> Vec<u64> {
        let mut offsets = Vec::new();
        while let Some((until, offset)) = self.deadlines.first().copied().filter(|(until, _)| *until <= now) {
            self.deadlines.remove(&(until, offset));
            if let Some(held) = self.leased.get_mut(&offset).filter(|held| held.busy.is_none()) {
                held.busy = Some(Busy::Ending);
                offsets.push(offset);
                self.active = None;
            }
        }
        offsets.sort_unstable();
        offsets
    }

    /// Marks the records leased to a connection as `busy`, and returns them in offset order.
    pub(super) fn forsaken(&mut self, owner: u64) -> Vec<u64> {
        let mine = self.leased.iter_mut().filter(|(_, held)| held.owner == owner && held.busy.is_none());
        let busy = |(offset, held): (&u64, &mut Held)| {
            held.busy = Some(Busy::Ending);
            *offset
        };
        mine.map(busy).collect()
    }

    /// Builds the updates that apply `change` to these records: one update for each range of consecutive records with
    /// the same attempt number.
    pub(super) fn steps(&self, offsets: &[u64], mut change: impl FnMut(u32) -> Change) -> Vec<Step> {
        let mut steps: Vec<(u32, Step)> = Vec::new();
        for offset in offsets {
            let attempt = self.leased.get(offset).map_or(1, |held| held.attempt);
            match steps.last_mut() {
                Some((same, step)) if step.end == *offset && *same == attempt => step.end += 1,
                _ => steps.push((attempt, Step { first: *offset, end: offset + 1, change: change(attempt) })),
            }
        }
        steps.into_iter().map(|(_, step)| step).collect()
    }

    /// Ends the leases of records that a worker returned or never received, and makes the records ready again. No entry
    /// is needed, because the log does not have these leases.
    pub(super) fn give_back(&mut self, cursor: &Cursor, offsets: &[u64]) {
        for offset in offsets {
            if self.drop_lease(cursor, *offset) && cursor.next_attempt(*offset).is_some() {
                self.ready.insert((0, *offset));
            }
        }
    }

    /// Rolls back a failed proposal: the records stay with their workers, and their deadlines apply again.
    pub(super) fn undo(&mut self, offsets: &[u64]) {
        for offset in offsets {
            if let Some(held) = self.leased.get_mut(offset) {
                held.busy = None;
                self.deadlines.insert((held.until, *offset));
            }
        }
    }

    /// Ends a record's lease. Returns whether the record was leased and may go to `ready` now. In mode `keyed` it may
    /// not if its key is not read yet or it is parked behind another record: it then becomes ready in its key's order.
    fn drop_lease(&mut self, cursor: &Cursor, offset: u64) -> bool {
        let Some(held) = self.leased.remove(&offset) else { return false };
        self.deadlines.remove(&(held.until, offset));
        let is_next = self.mode != QueueMode::Keyed || (offset < self.seen && !self.keys.is_stray(offset));
        if let Some(head) = self.keys.end_stray(offset) {
            self.be_ready(cursor, head);
        }
        is_next
    }

    /// Updates the table with a state change from an applied entry.
    pub(super) fn became(&mut self, cursor: &Cursor, first: u64, end: u64, became: Became) {
        let held = self.leased.range(first..end).map(|(offset, _)| *offset);
        let heads = self.keys.heads(first, end).filter(|head| !self.leased.contains_key(head));
        let touched: Vec<u64> = held.chain(heads).collect();

        for offset in touched {
            match became {
                Became::Leased => {
                    // A renewal has this effect too, and may be applied while the lease's end is in flight.
                    if let Some(held) = self.leased.get_mut(&offset).filter(|held| held.busy == Some(Busy::Granting)) {
                        held.busy = None;
                        // Restore the deadline: `expire_leases` drops it if it passes while the grant is in flight.
                        self.deadlines.insert((held.until, offset));
                    }
                }
                Became::Waiting(not_before_ms) => {
                    if self.drop_lease(cursor, offset) {
                        self.ready.insert((not_before_ms, offset));
                    }
                }
                Became::Settled | Became::Dying => {
                    self.drop_lease(cursor, offset);
                    if let Some(next) = self.keys.advance(cursor, offset) {
                        self.be_ready(cursor, next);
                    }
                }
            }
        }
    }
}
