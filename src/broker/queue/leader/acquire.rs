//! A worker's request for records: which records it gets, and whether their leases are logged first.

use super::{
    Turn,
    proposals::{FollowUp, Response},
    queue::Queue,
};
use crate::{
    partition::Unavailable,
    queue::{
        LeaseGrant, LeaseRequest,
        backlog::{Demand, Kind, Scan, ScanRules},
        leases::RecordLease,
        machine::{DeliveryState, Failures, Isolation, LeaseHolder, QueueCursor},
        requests::{QueueReplySlot, Requester},
    },
};
use highwater_protocol::{
    api::{Lease, Suspect},
    limits,
    types::QueueMode,
};
use highwater_util::Bug;
use std::sync::Arc;
use tokio::time::{Duration, Instant};

/// The time by which the leader lets a job exceed the queue's time limit, so that its worker can report that first.
const TIME_LIMIT_GRACE: Duration = Duration::from_secs(5);

/// Returns the time after which the leader ends a job of a queue with this time limit.
pub(super) fn time_limit(timeout_ms: Option<u64>) -> Option<Duration> {
    timeout_ms.map(|timeout_ms| Duration::from_millis(timeout_ms).saturating_add(TIME_LIMIT_GRACE))
}

/// Returns the kinds of records that a queue delivers now, apart from suspects.
pub(super) fn deliverable_kinds(cursor: &QueueCursor) -> &'static [Kind] {
    // Before the upgrade every retry takes a run of its own, and only retries can lower their number.
    match cursor.is_upgraded() || cursor.outstanding_run_count() < limits::QUEUE_RUNS_MAX {
        true => &[Kind::Retry, Kind::First],
        false => &[Kind::Retry],
    }
}

/// Whether `ranges` are a single record that must be the only one in its response.
fn is_isolated(cursor: &QueueCursor, demand: &Demand, ranges: &[(u64, u64)]) -> bool {
    matches!(ranges, [(first, _)] if demand.isolates_last_attempts && demand.isolates(cursor, cursor.state(*first)))
}

impl Queue {
    /// Returns the offset below which records may be delivered.
    pub(super) fn deliverable_end(&self, turn: &Turn<'_>) -> u64 {
        if self.backlog.rules().reads_uncommitted { turn.end } else { turn.last_stable }
    }

    /// Returns how many more records may be leased to `requester`.
    pub(super) fn capacity(&self, cursor: &QueueCursor, requester: &Requester, turn: &Turn<'_>) -> u64 {
        let is_paused = turn.is_handing_over
            || cursor.pending_run_count() as u64 >= limits::QUEUE_PENDING_DEAD_LETTERS_MAX
            || (requester.needs_upgrade && !cursor.is_upgraded());
        let leased_max = match cursor.mode() {
            _ if is_paused => 0,
            QueueMode::Any | QueueMode::Keyed => limits::QUEUE_LEASED_MAX,
            QueueMode::Exclusive | QueueMode::Failover => 1,
            QueueMode::Schedule => 0,
        };
        leased_max.saturating_sub(self.leases.len()) as u64
    }

    /// Returns the records that `requester` accepts. Clients of older releases do not say that they hold a suspect.
    pub(super) fn demand_of(&self, requester: &Requester) -> Demand {
        let holds_suspect = requester.demand.holds_suspect || self.leases.has_suspect_of(requester.owner);
        Demand { holds_suspect, ..requester.demand.clone() }
    }

    /// Reserves a ready record for the active connection of mode `failover`, for the length of a lease. Returns that
    /// connection and the end of the reservation, unless there is none, its filter rejects the record, or its time is up.
    pub(super) fn reserve_for_active(&mut self, cursor: &QueueCursor, now: Instant) -> Option<(u64, Instant)> {
        let active = self.active.as_mut().filter(|_| cursor.mode() == QueueMode::Failover)?;
        if self.backlog.count_ready(&active.demand, deliverable_kinds(cursor)) == 0 {
            return None;
        }
        let until = *active.until.get_or_insert(now + Duration::from_millis(cursor.lease_ms()));
        (now < until).then_some((active.owner, until))
    }

    pub(super) fn acquire(
        &mut self,
        cursor: &QueueCursor,
        request: &LeaseRequest,
        lease_id: u64,
        slot: QueueReplySlot<LeaseGrant>,
        turn: &mut Turn<'_>,
    ) {
        // A push consumer would tell its application that the queue is empty. In a switchover it must: no other leader
        // will serve it, and while it waits for one, its client keeps the leases that the switchover waits for.
        let is_leaving = turn.is_handing_over && !turn.is_switching_over;
        if request.holder.consumer.is_some() && (is_leaving || !cursor.is_upgraded()) {
            return slot.respond(Err(Unavailable::NotLeader { leader: None, epoch: turn.term }));
        }

        self.is_configured = true;
        if !self.backlog.rules().are_those_of(&request.config) {
            self.backlog.reconfigure(cursor, Some(ScanRules::of(&request.config)));
        }
        let demand = self.demand_of(&request.requester);
        if let Some(consumer) = demand.consumer.filter(|_| cursor.mode() == QueueMode::Any) {
            self.backlog.enable_affinity(cursor);
            self.backlog.affinity().connect(consumer, request.requester.owner);
        }
        self.backlog.track_filter(cursor, &demand, turn.now_ms);
        let end = self.deliverable_end(turn);
        self.backlog.advance(cursor, end, turn.now_ms);

        let capacity = self.capacity(cursor, &request.requester, turn);
        let records_max = request.records_max.min(capacity);
        let wanted = if request.has_scanned { 0 } else { records_max };
        if capacity > 0 {
            let scan_from = self.backlog.next_scan(cursor, &demand, wanted, request.scan_end.min(end));
            let is_overdue = self.backlog.track_priority_scan(scan_from.is_some(), turn.now_ms);
            if scan_from.is_some() && !(is_overdue && request.is_last_round) {
                return slot.respond(Ok(LeaseGrant { scan_from, ..LeaseGrant::default() }));
            }
        }

        if request.records_max > 0 {
            self.watches.end_promise(&demand);
        }
        let kinds = deliverable_kinds(cursor);
        let owner = request.requester.owner;
        let is_available = capacity > 0
            && self.backlog.count_ready(&demand, kinds) > 0
            && self.reserve_for_active(cursor, turn.now).is_none_or(|(active, _)| active == owner);
        if !is_available || records_max == 0 {
            return slot.respond(Ok(LeaseGrant { is_available, ..LeaseGrant::default() }));
        }

        if let download_from @ Some(_) = self.backlog.next_download(&demand, kinds) {
            return slot.respond(Ok(LeaseGrant { download_from, ..LeaseGrant::default() }));
        }

        self.activate(cursor, owner);
        if let Some(active) = &mut self.active {
            active.demand.filter.clone_from(&demand.filter);
        }
        let records_max = records_max.min(self.share_of(&demand, kinds));
        let mut ranges = self.backlog.take(cursor, &demand, kinds, records_max, turn.now_ms);
        let has_series = cursor.mode() == QueueMode::Keyed && !request.holder.kind.is_heartbeat();
        if has_series && demand.filter.is_none() && !is_isolated(cursor, &demand, &ranges) {
            self.backlog.take_series(cursor, &mut ranges, records_max, turn.now_ms);
        }
        if let Some(consumer) = demand.consumer {
            for range in &ranges {
                self.backlog.assign_keys(cursor, (consumer, Some(owner)), *range, turn.now_ms);
            }
        }
        self.grant(cursor, request, lease_id, &ranges, slot, turn);
    }

    /// Returns the most records that a worker gets at once. A push consumer asks for far more than it can process at a
    /// time, so it leaves equal parts of a burst to the others that wait.
    fn share_of(&self, demand: &Demand, kinds: &[Kind]) -> u64 {
        if demand.consumer.is_none() {
            return u64::MAX;
        }
        let shared = self.backlog.count_ready(&Demand { consumer: None, ..demand.clone() }, kinds);
        let reserved = self.backlog.count_ready(demand, kinds) - shared;
        reserved + shared.div_ceil(1 + self.watches.count_competitors(demand))
    }

    /// Takes in a scan. Push consumers get the keys of the records that an earlier leader has leased to them.
    pub(super) fn apply_scan(&mut self, cursor: &QueueCursor, scan: &Scan, turn: &mut Turn<'_>) {
        let is_leased = |offset| self.leases.get(offset).is_some();
        let dropped = self.backlog.apply_scan(cursor, scan, is_leased, turn.now_ms);
        self.drop_records(cursor, &dropped, turn);

        for (offset, lease) in self.leases.range(scan.first, scan.first + scan.records.len() as u64) {
            // The consumer of a lease that is ending may be gone already, and would keep its keys for ever.
            if let Some(consumer) = lease.holder.consumer.filter(|_| lease.can_end()) {
                self.backlog.assign_keys(cursor, (consumer, lease.owner), (offset, offset + 1), turn.now_ms);
            }
        }
    }

    /// Leases the records in `ranges`, which the backlog withholds.
    fn grant(
        &mut self,
        cursor: &QueueCursor,
        request: &LeaseRequest,
        id: u64,
        ranges: &[(u64, u64)],
        slot: QueueReplySlot<LeaseGrant>,
        turn: &mut Turn<'_>,
    ) {
        let Some(&(_, end)) = ranges.last() else { return slot.respond(Ok(LeaseGrant::default())) };
        let lease_ms = if request.holder.lease_ms == 0 { cursor.lease_ms() } else { request.holder.lease_ms };
        let holder = Arc::new(LeaseHolder { lease_ms, ..request.holder.clone() });

        let reservation = &mut self.reservation;
        reservation.expected_advance =
            request.records_max.max(end.saturating_sub(reservation.delivered_end.max(cursor.start())));
        reservation.delivered_end = reservation.delivered_end.max(end);

        // A new leader would give an unlogged lease the queue's terms, so one with wider terms is logged.
        let is_ordered = cursor.mode() != QueueMode::Any;
        let is_logged = (is_ordered && !Bug::LeasesNotLogged.is_injected())
            || (!is_ordered && cursor.is_upgraded() && end > reservation.committed_end)
            || holder.is_durable
            || lease_ms > cursor.lease_ms();

        let mut grant = LeaseGrant { lease_ms, is_ordered, is_upgraded: cursor.is_upgraded(), ..LeaseGrant::default() };
        grant.ends_response = is_isolated(cursor, &request.requester.demand, ranges);
        let mut offsets = Vec::new();
        for (first, end, state) in ranges.iter().flat_map(|(first, end)| cursor.segments(*first, *end)) {
            let failures = state.and_then(DeliveryState::failures);
            let isolation = failures.map_or(Isolation::None, |failures| failures.isolation);
            for offset in first..end {
                let is_repeat = offset < self.reservation.possible_repeats_end && !Bug::RepeatUnmarked.is_injected();
                let deliveries = failures.map_or(is_repeat.into(), Failures::deliveries);
                let mut lease = RecordLease::new(id, holder.clone(), deliveries.saturating_add(1), isolation, turn.now);
                (lease.owner, lease.is_logged, lease.is_busy) = (Some(request.requester.owner), is_logged, is_logged);
                // A client of an older release cannot say when a record runs alone.
                lease.is_running_alone = isolation == Isolation::Alone && holder.request == 0;
                lease.apply_time_limit(time_limit(request.config.timeout_ms), cursor.mode(), turn.now);

                grant.add(offset, &lease, deliveries - failures.map_or(0, |failures| failures.attempts));
                self.leases.insert(offset, lease);
                offsets.push(offset);
            }
        }

        if !is_logged {
            self.unlogged.extend(ranges.iter().map(|(first, end)| (turn.now, *first, *end)));
            return slot.respond(Ok(grant));
        }
        self.extend_reservation(cursor, turn);
        let updates = self.lease_updates(cursor, &offsets, turn.now_ms);
        self.proposal(FollowUp::Granted(offsets), Response::Grant(slot, grant)).propose_updates(updates, turn.outbox);
    }
}

impl LeaseGrant {
    /// Adds a record above all those that the grant has.
    fn add(&mut self, offset: u64, lease: &RecordLease, uncharged: u32) {
        match self.leases.last_mut() {
            Some(last) if (last.end, last.attempt) == (offset, lease.attempt) => last.end += 1,
            _ => self.leases.push(Lease { first: offset, end: offset + 1, id: lease.id, attempt: lease.attempt }),
        }
        match self.uncharged.last_mut() {
            Some((_, end, count)) if (*end, *count) == (offset, uncharged) => *end += 1,
            _ if uncharged > 0 => self.uncharged.push((offset, offset + 1, uncharged)),
            _ => {}
        }
        if lease.isolation != Isolation::None {
            self.suspect = Some(Suspect { offset, must_run_alone: lease.isolation == Isolation::Alone });
        }
    }
}
