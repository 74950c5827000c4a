//! The leader's side of a partition's work queues: it serves workers' requests and expires leases, for one term.
//!
//! A queue's *cursor* is its replicated state; an *update* is a logged change to a range of its records. A worker
//! *settles* a lease by sending its verdict on the records. A *watch* is a worker's request to be notified when records
//! are available. A *turn* is one pass of the partition's actor over its pending messages.

use super::{
    DeadLetterTask, LeaseGrant, QueueReplySlot, Request, WatchRequest,
    describe::describe,
    leases::{AcquireParams, LeaseTable, are_leases_replicated},
};
use crate::{
    api::{Lease, QueuePartition, SettleResult, Verdict},
    clock, limits,
    partition::{
        Unavailable, actor,
        injected_bugs::reply_early,
        machine::{
            AttachQueue, DeliveryState, DetachQueue, PartitionMachine, QueueCursor, QueueEffect, RangeUpdate,
            RecordChange, Reply, UpdateRecords,
        },
    },
    replica::{Outbox, Outcome, RaftStatus},
    runtime::Env,
    types::QueueMode,
};
use highwater_util::{Backoff, Bug};
use std::collections::BTreeMap;
use tokio::time::{Duration, Instant};

type PartitionOutbox = Outbox<actor::PartitionLogic>;

/// A proposed entry about a queue's records, with the request waiting for it.
pub(in crate::partition) struct PendingProposal {
    queue: u64,
    /// The offsets of the records that this entry is about. They are marked as busy, and not touched, while the entry
    /// is in flight.
    offsets: Vec<u64>,
    completion: ProposalCompletionAction,
}

/// Limit on the updates in a command that ends leases of unresponsive or disconnected workers; more leases than that
/// take several commands.
const UPDATES_PER_COMMAND_MAX: usize = 4_096;
/// Delay after notifying some watches before further watches are notified, if records are still available by then.
const NEXT_WATCH_NOTIFICATION_DELAY: Duration = Duration::from_millis(20);

enum ProposalCompletionAction {
    Nothing,
    /// Resumes deliveries, which pause while an entry that expires records is in flight: expiring a record that was
    /// delivered meanwhile would let the next record of its key out while a worker still processes the first.
    ResumeDeliveries(std::sync::Arc<()>),
    /// Responds to a settle or renew request. Holds the result for each lease, and for each of
    /// [`PendingProposal::offsets`] the index of its lease.
    ReplyWithLeaseResults(QueueReplySlot<Vec<SettleResult>>, Vec<SettleResult>, Vec<usize>),
    ReplyWithGrant(QueueReplySlot<LeaseGrant>, LeaseGrant),
    ReplyWithCount(QueueReplySlot<u64>),
}

/// A proposal that failed while this replica still leads. Its changes to the lease table must be rolled back.
pub(in crate::partition) struct Rollback {
    queue: u64,
    offsets: Vec<u64>,
    is_grant: bool,
}

impl PendingProposal {
    /// Responds to the waiting request. If the proposal failed, returns the records whose leases must be rolled back.
    pub(in crate::partition) fn complete(
        self,
        outcome: Outcome<actor::PartitionLogic>,
        status: &RaftStatus,
    ) -> Option<Rollback> {
        let Self { queue, offsets, completion } = self;
        let mut changed = 0;
        let mut unchanged = Vec::new();
        let error = match outcome {
            Outcome::Applied(_, Reply::Rejected(_)) | Outcome::Stopped => Some(Unavailable::Gone),
            Outcome::Applied(_, Reply::RecordsUpdated { records, skipped: missed }) => {
                (changed, unchanged) = (records, missed);
                None
            }
            Outcome::Applied(..) | Outcome::BarrierPassed => None,
            Outcome::NoQuorum => Some(Unavailable::NoQuorum),
            Outcome::NotLeader | Outcome::Unknown => {
                Some(Unavailable::NotLeader { leader: status.leader, epoch: status.term })
            }
        };

        let is_grant = matches!(completion, ProposalCompletionAction::ReplyWithGrant(..));
        match completion {
            ProposalCompletionAction::Nothing => {}
            ProposalCompletionAction::ResumeDeliveries(pause) => drop(pause),
            ProposalCompletionAction::ReplyWithLeaseResults(slot, mut results, lease_indexes) => {
                // A lease is lost if its update skipped a record: a purge or a trim earlier in the log has removed the
                // record.
                for (offset, lease) in offsets.iter().zip(lease_indexes) {
                    let range = unchanged.get(unchanged.partition_point(|(_, end)| end <= offset));
                    if range.is_some_and(|(first, _)| first <= offset) {
                        results[lease] = SettleResult::LeaseLost;
                    }
                }
                slot.respond(error.clone().map_or(Ok(results), Err));
            }
            ProposalCompletionAction::ReplyWithCount(slot) => slot.respond(error.clone().map_or(Ok(changed), Err)),
            ProposalCompletionAction::ReplyWithGrant(slot, grant) => slot.respond(error.clone().map_or(Ok(grant), Err)),
        }

        error.map(|_| Rollback { queue, offsets, is_grant })
    }
}

/// The leader's state for a partition's work queues, for one term.
pub(in crate::partition) struct LeaderQueues {
    term: u64,
    lease_counter: u32,
    lease_tables: BTreeMap<u64, LeaseTable>,
    watches: BTreeMap<u64, Vec<WatchRequest>>,
    /// Workers' requests deferred because an entry about the same records is in flight.
    deferred: Vec<Request>,
    /// The last dead-lettering failure of each queue, as (serial number, reason). The queue that failed last is retried
    /// last.
    dead_letter_errors: BTreeMap<u64, (u64, String)>,
    dead_letter_error_count: u64,
    /// The version of the cluster's metadata in the newest `AttachQueue` command that this leader proposed.
    attached_version: u64,
    clock: MonotonicClock,
}

/// A monotonic clock in milliseconds since 1970. The node's wall clock may be behind an earlier leader's, or be set
/// back; using it directly would delay redeliveries by the difference.
struct MonotonicClock {
    at: Instant,
    ms: u64,
}

impl MonotonicClock {
    fn advance(&mut self, now: Instant, wall_clock_ms: u64) -> u64 {
        let elapsed = now.saturating_duration_since(self.at).as_millis();
        let ms = self.ms.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX));
        if wall_clock_ms > ms {
            *self = Self { at: now, ms: wall_clock_ms };
        }
        ms.max(wall_clock_ms)
    }
}

/// The machine's state, the environment and the current time, as used for one request or one turn.
#[derive(Clone, Copy)]
struct TurnContext<'a> {
    machine: &'a PartitionMachine,
    env: &'a Env,
    now: Instant,
    now_ms: u64,
}

impl TurnContext<'_> {
    /// Returns when to redeliver a record that has failed `failures` times, in milliseconds since 1970. The back-off
    /// doubles with each failure, with a jitter of ±25% so that records that failed together do not return together.
    fn redelivery_time_ms(&self, cursor: &QueueCursor, failures: u32) -> u64 {
        let min = Duration::from_millis(cursor.backoff_ms());
        let max = Duration::from_millis(limits::QUEUE_RETRY_DELAY_MS_MAX).max(min);
        let delay = Backoff::new(min, max).delay(failures.saturating_sub(1));
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.now_ms.saturating_add(delay_ms - delay_ms / 4).saturating_add(self.env.random_below(delay_ms / 2 + 1))
    }
}

impl LeaderQueues {
    pub(in crate::partition) fn new(term: u64) -> Self {
        Self {
            term,
            lease_counter: 0,
            lease_tables: BTreeMap::new(),
            watches: BTreeMap::new(),
            deferred: Vec::new(),
            dead_letter_errors: BTreeMap::new(),
            dead_letter_error_count: 0,
            attached_version: 0,
            clock: MonotonicClock { at: clock::now(), ms: 0 },
        }
    }

    fn turn_context<'a>(&mut self, machine: &'a PartitionMachine, env: &'a Env) -> TurnContext<'a> {
        let now = clock::now();
        TurnContext { machine, env, now, now_ms: self.clock.advance(now, env.now_ms().max(machine.timestamp_ms())) }
    }

    /// Returns a queue's lease table and cursor; `None` if the partition has no such queue, or the leader is not ready.
    fn lease_table<'a>(
        &mut self,
        context: TurnContext<'a>,
        status: &RaftStatus,
        queue: u64,
    ) -> Option<(&mut LeaseTable, &'a QueueCursor)> {
        let cursor = context.machine.queues().get(&queue).filter(|_| status.ready)?;
        let leases = self.lease_tables.entry(queue).or_insert_with(|| LeaseTable::new(cursor, context.now));
        leases.rebuild_if_mode_changed(cursor, context.now);
        Some((leases, cursor))
    }

    fn next_lease_id(&mut self) -> u64 {
        self.lease_counter = self.lease_counter.wrapping_add(1);
        (self.term << 32) | u64::from(self.lease_counter)
    }

    pub(in crate::partition) fn handle_request(
        &mut self,
        machine: &PartitionMachine,
        status: &RaftStatus,
        env: &Env,
        request: Request,
        outbox: &mut PartitionOutbox,
    ) {
        let context = self.turn_context(machine, env);
        match request {
            Request::Reconcile { queues, version } => {
                reconcile_queues(machine, &queues, version, &mut self.attached_version, outbox)
            }
            Request::Acquire { queue, owner, records_max, keys_supplied, slot } => {
                let params = AcquireParams { owner, records_max, lease: self.next_lease_id() };
                match self.lease_table(context, status, queue) {
                    Some((leases, cursor)) => {
                        // Ask for more keys before the ready records run out: otherwise retries of failing keys could
                        // fill every request.
                        let end = machine.next_offset();
                        let enough = records_max.saturating_add(1);
                        let keys_from = leases.next_offset_to_read_keys_from(cursor, end).filter(|_| !keys_supplied);
                        if keys_from.is_some() && leases.count_deliverable(cursor, end, context.now_ms, enough) < enough
                        {
                            return slot.respond(Ok(LeaseGrant { keys_from, ..LeaseGrant::default() }));
                        }
                        acquire(queue, leases, cursor, context, params, slot, outbox);
                    }
                    None => slot.respond(Ok(LeaseGrant::default())),
                }
            }
            Request::SupplyKeys { queue, first, keys } => {
                if let Some((leases, cursor)) = self.lease_table(context, status, queue) {
                    leases.add_keys(cursor, first, &keys);
                }
            }
            Request::Watch(watch) => self.watches.entry(watch.queue).or_default().push(watch),
            Request::Unwatch { queue, token } => {
                if let Some(watches) = self.watches.get_mut(&queue) {
                    watches.retain(|watch| watch.token != token);
                }
            }
            Request::Settle { queue, owner, settled, slot } => {
                let term = self.term;
                let is_busy =
                    |leases: &LeaseTable| settled.iter().any(|(lease, _)| leases.has_update_in_flight(lease, owner));
                if self.lease_table(context, status, queue).is_some_and(|(leases, _)| is_busy(leases)) {
                    // The verdict is a repeat, or its lease is just ending: defer it, so that the response reflects the
                    // entry in flight.
                    return self.deferred.push(Request::Settle { queue, owner, settled, slot });
                }

                match self.lease_table(context, status, queue) {
                    Some((leases, cursor)) => {
                        settle(queue, leases, cursor, context, (owner, term), settled, slot, outbox);
                    }
                    None => slot.respond(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Renew { queue, owner, leases: claimed, slot } => {
                let term = self.term;
                match self.lease_table(context, status, queue) {
                    Some((leases, cursor)) => {
                        renew(queue, leases, cursor, context, (owner, term), &claimed, slot, outbox)
                    }
                    None => slot.respond(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Disconnect { owner } => {
                for (queue, leases) in &mut self.lease_tables {
                    leases.deactivate_connection(owner);
                    let cursor = machine.queues().get(queue).filter(|cursor| cursor.mode() == QueueMode::Any);
                    if let Some(cursor) = cursor {
                        let offsets = leases.release_owner(owner);
                        release_abandoned(
                            *queue,
                            leases,
                            cursor,
                            context,
                            offsets,
                            "the worker went away before it was done",
                            outbox,
                        );
                    }
                }
            }
            Request::Describe { queue, record, with_settled, slot } => match self.lease_table(context, status, queue) {
                Some((leases, cursor)) => {
                    let mut description = describe(leases, cursor, machine, record);
                    if with_settled {
                        let settled = cursor.runs().filter(|(.., state)| **state == DeliveryState::Settled);
                        description.settled = settled.map(|(first, end, _)| (first, end)).collect();
                    }

                    let error = self
                        .dead_letter_errors
                        .get(&queue)
                        .filter(|_| description.dying > 0)
                        .map(|(_, reason)| reason.clone());
                    slot.respond(Ok(QueuePartition { stuck: error.unwrap_or_default(), ..description }));
                }
                None => slot.respond(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
            },
            Request::NextDeadLetter(slot) => {
                self.dead_letter_errors.retain(|queue, _| {
                    machine.queues().get(queue).is_some_and(|cursor| cursor.pending_dead_letter_count() > 0)
                });
                let next = |(queue, cursor): (&u64, &QueueCursor)| {
                    Some(DeadLetterTask {
                        queue: *queue,
                        record: cursor.next_dead_letter()?,
                        producer: cursor.dead_letter_producer(),
                    })
                };

                let queues = machine.queues().iter().filter(|(_, cursor)| cursor.pending_dead_letter_count() > 0);
                // A stuck queue must not block the other queues' dead letters.
                let mut tasks: Vec<DeadLetterTask> = queues.filter_map(next).collect();
                tasks.sort_by_key(|task| self.dead_letter_errors.get(&task.queue).map(|(serial, _)| *serial));

                match status.ready {
                    true => slot.respond(Ok(tasks.into_iter().next())),
                    false => slot.respond(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Expire { queue, end } => {
                if let Some((leases, cursor)) = self.lease_table(context, status, queue) {
                    let updates = leases.unleased_ranges(cursor.start(), end.min(machine.next_offset()));
                    let updates = updates.into_iter().map(|(first, end)| RangeUpdate {
                        first,
                        end,
                        change: RecordChange::Expire,
                    });
                    let updates: Vec<_> = updates.collect();
                    if !updates.is_empty() {
                        propose_updates(
                            queue,
                            updates,
                            Vec::new(),
                            ProposalCompletionAction::ResumeDeliveries(leases.pause_deliveries()),
                            outbox,
                        );
                    }
                }
            }
            Request::DeadLetterFailed { queue, reason } => {
                self.dead_letter_error_count += 1;
                self.dead_letter_errors.insert(queue, (self.dead_letter_error_count, reason));
            }
            Request::Propose(command, slot) => {
                let completion = ProposalCompletionAction::ReplyWithCount(slot);
                outbox.propose(
                    command,
                    actor::PendingRequest::Queue(PendingProposal { queue: 0, offsets: Vec::new(), completion }),
                );
            }
        }
    }

    /// Updates the leases with the state changes of this turn's entries.
    pub(in crate::partition) fn apply_effects(&mut self, machine: &PartitionMachine, effects: Vec<QueueEffect>) {
        for QueueEffect { queue, first, end, new_state } in effects {
            if let Some((leases, cursor)) = self.lease_tables.get_mut(&queue).zip(machine.queues().get(&queue)) {
                leases.apply_state_change(cursor, first, end, new_state);
            }
        }
    }

    /// Ends a turn: rolls back failed proposals, expires leases, and notifies watches of available records. Returns the
    /// next deadline.
    pub(in crate::partition) fn finish_turn(
        &mut self,
        machine: &PartitionMachine,
        status: &RaftStatus,
        env: &Env,
        rollbacks: Vec<Rollback>,
        outbox: &mut PartitionOutbox,
    ) -> Option<Instant> {
        if self.lease_tables.is_empty() && self.watches.is_empty() && machine.queues().is_empty() {
            return None;
        }

        let context = self.turn_context(machine, env);
        self.lease_tables.retain(|queue, _| machine.queues().contains_key(queue));

        for Rollback { queue, offsets, is_grant } in rollbacks {
            // Roll back even while this leader cannot reach a majority: it may serve again later, and nothing else
            // frees these records.
            if let Some((leases, cursor)) = self.lease_tables.get_mut(&queue).zip(machine.queues().get(&queue)) {
                match is_grant {
                    true => leases.return_records(cursor, &offsets),
                    false => leases.roll_back(&offsets),
                }
            }
        }

        for request in std::mem::take(&mut self.deferred) {
            self.handle_request(machine, status, env, request, outbox);
        }

        let mut next: Option<Instant> = None;
        let mut wake_at = |instant: Option<Instant>| next = next.into_iter().chain(instant).min();
        if status.ready {
            // Visit queues that no worker has asked this leader about, too: an earlier leader's leases must expire
            // here.
            for queue in machine.queues().keys() {
                let Some((leases, cursor)) = self.lease_table(context, status, *queue) else { continue };
                let offsets = leases.expire_leases(context.now);
                let reason = "its worker was silent for as long as the lease";
                release_abandoned(*queue, leases, cursor, context, offsets, reason, outbox);
                wake_at(leases.next_deadline());
            }
        }

        for (queue, watches) in std::mem::take(&mut self.watches) {
            let end = machine.next_offset();
            let table = self.lease_table(context, status, queue);
            let (available, next_ready_ms, reserved) = table.map_or((0, None, None), |(leases, cursor)| {
                let count = leases.count_deliverable(cursor, end, context.now_ms, watches.len());
                // Waking one worker is enough to have the keys read.
                let available = count.max(usize::from(leases.next_offset_to_read_keys_from(cursor, end).is_some()));
                let reserved = if count > 0 { leases.reserve_for_active_connection(cursor, context.now) } else { None };
                (available, leases.next_ready_ms(context.now_ms), reserved)
            });

            // Notify the oldest watches first, one per available record: otherwise a thousand idle workers would ask
            // for one record.
            let mut waiting = Vec::new();
            let mut notified = 0;
            for watch in watches {
                let is_notified = notified < available && reserved.is_none_or(|(owner, _)| owner == watch.owner);
                notified += usize::from(is_notified);
                match is_notified || watch.until <= context.now {
                    true => watch.slot.respond(Ok(is_notified)),
                    false => waiting.push(watch),
                }
            }

            if waiting.is_empty() {
                continue;
            }

            wake_at((notified > 0).then(|| context.now + NEXT_WATCH_NOTIFICATION_DELAY));
            wake_at(reserved.map(|(_, until)| until));
            wake_at(waiting.iter().map(|watch| watch.until).min());
            wake_at(next_ready_ms.and_then(|next_ready_ms| {
                context.now.checked_add(Duration::from_millis(next_ready_ms.saturating_sub(context.now_ms)))
            }));
            self.watches.insert(queue, waiting);
        }

        next
    }
}

/// Proposes `AttachQueue` and `DetachQueue` commands so that the partition has the `queues` that its topic has in
/// metadata `version`. Queues added by a later version stay.
fn reconcile_queues(
    machine: &PartitionMachine,
    queues: &[AttachQueue],
    version: u64,
    attached_version: &mut u64,
    outbox: &mut PartitionOutbox,
) {
    // An earlier leader had newer metadata than this node.
    if version < machine.queues_version() {
        return;
    }

    // An `AttachQueue` of an older version that is still in flight may overwrite settings that match now, so propose
    // them anyway.
    let is_changing = (machine.queues_version() + 1..version).contains(attached_version);
    for attach in queues {
        if is_changing || !machine.queues().get(&attach.queue).is_some_and(|cursor| cursor.has_settings(attach)) {
            *attached_version = version;
            outbox.propose(AttachQueue { version, ..*attach }.command(), actor::PendingRequest::Internal);
        }
    }

    // A queue's id encodes the metadata version that added the queue.
    let was_known = |queue: u64| queue / (limits::QUEUES_PER_TOPIC_MAX as u64) <= version;
    for queue in machine.queues().keys().copied().filter(|queue| was_known(*queue)) {
        if !queues.iter().any(|attach| attach.queue == queue) {
            outbox.propose(DetachQueue { queue, version }.command(), actor::PendingRequest::Internal);
        }
    }
}

fn propose_updates(
    queue: u64,
    updates: Vec<RangeUpdate>,
    offsets: Vec<u64>,
    completion: ProposalCompletionAction,
    outbox: &mut PartitionOutbox,
) {
    outbox.propose(
        UpdateRecords { queue, updates }.command(),
        actor::PendingRequest::Queue(PendingProposal { queue, offsets, completion }),
    );
}

fn acquire(
    queue: u64,
    leases: &mut LeaseTable,
    cursor: &QueueCursor,
    context: TurnContext<'_>,
    params: AcquireParams,
    slot: QueueReplySlot<LeaseGrant>,
    outbox: &mut PartitionOutbox,
) {
    let end = context.machine.next_offset();
    let granted = leases.acquire(cursor, end, params, context.now, context.now_ms);
    let keys_from = if granted.is_empty() { leases.next_offset_to_read_keys_from(cursor, end) } else { None };
    let grant = LeaseGrant {
        lease_ms: cursor.lease_ms(),
        is_ordered: cursor.mode() != QueueMode::Any,
        leases: granted,
        keys_from,
    };
    if !are_leases_replicated(cursor) || grant.leases.is_empty() {
        return slot.respond(Ok(grant));
    }

    let until_ms = context.now_ms.saturating_add(cursor.lease_ms());
    let update = |granted: &Lease| {
        let change = RecordChange::Lease { lease: granted.id, until_ms };
        RangeUpdate { first: granted.first, end: granted.end, change }
    };
    let offsets = grant.leases.iter().flat_map(|granted| granted.first..granted.end).collect();
    propose_updates(
        queue,
        grant.leases.iter().map(update).collect(),
        offsets,
        ProposalCompletionAction::ReplyWithGrant(slot, grant),
        outbox,
    );
}

#[expect(clippy::too_many_arguments, reason = "takes the request's fields and the queue's state")]
fn settle(
    queue: u64,
    leases: &mut LeaseTable,
    cursor: &QueueCursor,
    context: TurnContext<'_>,
    (owner, term): (u64, u64),
    settled: Vec<(Lease, Verdict)>,
    slot: QueueReplySlot<Vec<SettleResult>>,
    outbox: &mut PartitionOutbox,
) {
    let mut updates = Vec::new();
    let mut all_offsets = Vec::new();
    let mut lease_indexes = Vec::new();
    let mut results = Vec::new();
    for (claimed, verdict) in settled {
        let offsets = match leases.settle(cursor, &claimed, (owner, term, context.machine.next_offset()), context.now) {
            Ok(offsets) => offsets,
            Err(result) => {
                results.push(result);
                continue;
            }
        };
        results.push(SettleResult::Applied);

        let change = |attempt| match &verdict {
            Verdict::Accept => RecordChange::Accept,
            Verdict::Reject { reason } => RecordChange::Reject { reason: reason.as_str().into() },
            Verdict::Return => RecordChange::Return,
            Verdict::Expire => RecordChange::Expire,
            Verdict::Release { delay_ms: Some(_), .. } if Bug::AttemptNotCounted.is_injected() => RecordChange::Return,
            Verdict::Release { delay_ms, reason } => {
                let after_delay = |delay| context.now_ms.saturating_add(delay);
                let not_before_ms = delay_ms.map_or_else(|| context.redelivery_time_ms(cursor, attempt), after_delay);
                RecordChange::Release { not_before_ms, reason: reason.as_str().into() }
            }
        };

        // Returning a record needs an update only if the log has its lease; the other returned records are `unlogged`.
        let is_logged = |offset: &u64| matches!(cursor.state(*offset), Some(DeliveryState::Leased { .. }));
        let (mut offsets, unlogged): (Vec<_>, Vec<_>) =
            offsets.into_iter().partition(|offset| verdict != Verdict::Return || is_logged(offset));
        updates.extend(leases.build_updates(&offsets, change));
        if are_leases_replicated(cursor) || leases.has_changed_mode {
            // A lease from mode `any` enters the log by a renewal, which may be in flight. `Lease` then `Return` ends
            // it either way.
            updates.extend(leases.build_updates(&unlogged, |_| RecordChange::Lease { lease: claimed.id, until_ms: 0 }));
            updates.extend(leases.build_updates(&unlogged, change));
            offsets.extend(unlogged);
        } else {
            leases.return_records(cursor, &unlogged);
        }

        all_offsets.extend(offsets);
        lease_indexes.resize(all_offsets.len(), results.len() - 1);
    }

    if updates.is_empty() {
        return slot.respond(Ok(results));
    }

    // Workers settle record by record; merge adjacent equal updates into runs for the log.
    updates.sort_by_key(|update| update.first);
    updates.dedup_by(|next, update| {
        let is_adjacent = update.end == next.first && update.change == next.change;
        if is_adjacent {
            update.end = next.end;
        }
        is_adjacent
    });

    let slot = if Bug::SettleNotAwaited.is_injected() { reply_early(slot, &results) } else { slot };
    propose_updates(
        queue,
        updates,
        all_offsets,
        ProposalCompletionAction::ReplyWithLeaseResults(slot, results, lease_indexes),
        outbox,
    );
}

#[expect(clippy::too_many_arguments, reason = "takes the request's fields and the queue's state")]
fn renew(
    queue: u64,
    leases: &mut LeaseTable,
    cursor: &QueueCursor,
    context: TurnContext<'_>,
    (owner, term): (u64, u64),
    claimed: &[Lease],
    slot: QueueReplySlot<Vec<SettleResult>>,
    outbox: &mut PartitionOutbox,
) {
    let until = context.now + Duration::from_millis(cursor.lease_ms());
    let until_ms = context.now_ms.saturating_add(cursor.lease_ms());

    let mut updates = Vec::new();
    let claimant = (owner, term, context.machine.next_offset());
    let results = claimed.iter().map(|claimed| match leases.renew(cursor, claimed, claimant, until) {
        Ok(()) => {
            updates.push(RangeUpdate {
                first: claimed.first,
                end: claimed.end,
                change: RecordChange::Lease { lease: claimed.id, until_ms },
            });
            SettleResult::Applied
        }
        Err(result) => result,
    });
    let results: Vec<_> = results.collect();

    if !are_leases_replicated(cursor) || updates.is_empty() {
        return slot.respond(Ok(results));
    }
    propose_updates(
        queue,
        updates,
        Vec::new(),
        ProposalCompletionAction::ReplyWithLeaseResults(slot, results, Vec::new()),
        outbox,
    );
}

/// Proposes a failed attempt for records whose worker is unresponsive or disconnected.
fn release_abandoned(
    queue: u64,
    leases: &LeaseTable,
    cursor: &QueueCursor,
    context: TurnContext<'_>,
    offsets: Vec<u64>,
    reason: &str,
    outbox: &mut PartitionOutbox,
) {
    let change = |attempt| RecordChange::Release {
        not_before_ms: context.redelivery_time_ms(cursor, attempt),
        reason: reason.into(),
    };
    for offsets in offsets.chunks(UPDATES_PER_COMMAND_MAX) {
        propose_updates(
            queue,
            leases.build_updates(offsets, change),
            offsets.to_vec(),
            ProposalCompletionAction::Nothing,
            outbox,
        );
    }
}

#[cfg(test)]
mod tests;
