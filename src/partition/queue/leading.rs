//! The leader's side of a partition's work queues: it serves workers' requests and expires leases, for one term.
//!
//! A queue's *cursor* is its replicated state; an *update* is a logged change to a range of its records. A worker
//! *settles* a lease by sending its verdict on the records. A *watch* is a worker's request to be notified when records
//! are available. A *turn* is one pass of the partition's actor over its pending messages.

use super::{
    Burying, Grant, Request, Slot, WatchRequest,
    describe::describe,
    leases::{Asked, Leases, are_logged},
};
use crate::{
    api::{Lease, QueuePartition, Standing, Verdict},
    clock, limits,
    partition::{
        Unavailable, actor,
        injected_bugs::reply_early,
        machine::{Attach, Change, Cursor, Detach, Effect, PartitionMachine, Reply, State, Step, Steps},
    },
    replica::{Outbox, Outcome, Status},
    runtime::Env,
    types::QueueMode,
};
use highwater_util::{Backoff, Bug};
use std::collections::BTreeMap;
use tokio::time::{Duration, Instant};

type Out = Outbox<actor::PartitionLogic>;

/// A proposed entry about a queue's records, with the request waiting for it.
pub(in crate::partition) struct Pending {
    queue: u64,
    /// The offsets of the records that this entry is about. They are marked as busy, and not touched, while the entry
    /// is in flight.
    offsets: Vec<u64>,
    then: Then,
}

/// Limit on the updates in a command that ends leases of unresponsive or disconnected workers; more leases than that
/// take several commands.
const STEPS_MAX: usize = 4_096;
/// Delay after notifying some watches before further watches are notified, if records are still available by then.
const NOTIFY_AGAIN: Duration = Duration::from_millis(20);

enum Then {
    Nothing,
    /// Resumes deliveries, which pause while an entry that expires records is in flight: expiring a record that was
    /// delivered meanwhile would let the next record of its key out while a worker still processes the first.
    Resume(std::sync::Arc<()>),
    /// Responds to a settle or renew request. Holds the result for each lease, and for each of
    /// [`PendingProposal::offsets`] the index of its lease.
    Settled(Slot<Vec<Standing>>, Vec<Standing>, Vec<usize>),
    Given(Slot<Grant>, Grant),
    Entered(Slot<u64>),
}

/// A proposal that failed while this replica still leads. Its changes to the lease table must be rolled back.
pub(in crate::partition) struct Undone {
    queue: u64,
    offsets: Vec<u64>,
    were_given: bool,
}

impl Pending {
    /// Responds to the waiting request. If the proposal failed, returns the records whose leases must be rolled back.
    pub(in crate::partition) fn answer(
        self,
        outcome: Outcome<actor::PartitionLogic>,
        status: &Status,
    ) -> Option<Undone> {
        let Self { queue, offsets, then } = self;
        let mut changed = 0;
        let mut unchanged = Vec::new();
        let failed = match outcome {
            Outcome::Applied(_, Reply::Refused(_)) | Outcome::Gone => Some(Unavailable::Gone),
            Outcome::Applied(_, Reply::Stepped { records, missed }) => {
                (changed, unchanged) = (records, missed);
                None
            }
            Outcome::Applied(..) | Outcome::Shown => None,
            Outcome::NoQuorum => Some(Unavailable::NoQuorum),
            Outcome::NotLeader | Outcome::Unknown => {
                Some(Unavailable::NotLeader { leader: status.leader, epoch: status.term })
            }
        };

        let were_given = matches!(then, Then::Given(..));
        match then {
            Then::Nothing => {}
            Then::Resume(pause) => drop(pause),
            Then::Settled(slot, mut standing, lease_of) => {
                // A lease is lost if its update skipped a record: a purge or a trim earlier in the log has removed the
                // record.
                for (offset, lease) in offsets.iter().zip(lease_of) {
                    let range = unchanged.get(unchanged.partition_point(|(_, end)| end <= offset));
                    if range.is_some_and(|(first, _)| first <= offset) {
                        standing[lease] = Standing::Lost;
                    }
                }
                slot.answer(failed.clone().map_or(Ok(standing), Err));
            }
            Then::Entered(slot) => slot.answer(failed.clone().map_or(Ok(changed), Err)),
            Then::Given(slot, grant) => slot.answer(failed.clone().map_or(Ok(grant), Err)),
        }

        failed.map(|_| Undone { queue, offsets, were_given })
    }
}

/// The leader's state for a partition's work queues, for one term.
pub(in crate::partition) struct Queues {
    term: u64,
    leases: u32,
    known: BTreeMap<u64, Leases>,
    watches: BTreeMap<u64, Vec<WatchRequest>>,
    /// Workers' requests deferred because an entry about the same records is in flight.
    early: Vec<Request>,
    /// The last dead-lettering failure of each queue, as (serial number, reason). The queue that failed last is retried
    /// last.
    stuck: BTreeMap<u64, (u64, String)>,
    stuck_said: u64,
    /// The version of the cluster's metadata in the newest `AttachQueue` command that this leader proposed.
    attached: u64,
    time: Time,
}

/// A monotonic clock in milliseconds since 1970. The node's wall clock may be behind an earlier leader's, or be set
/// back; using it directly would delay redeliveries by the difference.
struct Time {
    at: Instant,
    ms: u64,
}

impl Time {
    fn tell(&mut self, now: Instant, told_ms: u64) -> u64 {
        let passed = now.saturating_duration_since(self.at).as_millis();
        let ms = self.ms.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX));
        if told_ms > ms {
            *self = Self { at: now, ms: told_ms };
        }
        ms.max(told_ms)
    }
}

/// The machine's state, the environment and the current time, as used for one request or one turn.
#[derive(Clone, Copy)]
struct Moment<'a> {
    machine: &'a PartitionMachine,
    env: &'a Env,
    now: Instant,
    now_ms: u64,
}

impl Moment<'_> {
    /// Returns when to redeliver a record that has failed `failures` times, in milliseconds since 1970. The back-off
    /// doubles with each failure, with a jitter of ±25% so that records that failed together do not return together.
    fn after(&self, cursor: &Cursor, failures: u32) -> u64 {
        let min = Duration::from_millis(cursor.backoff_ms());
        let max = Duration::from_millis(limits::QUEUE_PAUSE_MS_MAX).max(min);
        let delay = Backoff::new(min, max).delay(failures.saturating_sub(1));
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.now_ms.saturating_add(delay_ms - delay_ms / 4).saturating_add(self.env.random_below(delay_ms / 2 + 1))
    }
}

impl Queues {
    pub(in crate::partition) fn new(term: u64) -> Self {
        Self {
            term,
            leases: 0,
            known: BTreeMap::new(),
            watches: BTreeMap::new(),
            early: Vec::new(),
            stuck: BTreeMap::new(),
            stuck_said: 0,
            attached: 0,
            time: Time { at: clock::now(), ms: 0 },
        }
    }

    fn moment<'a>(&mut self, machine: &'a PartitionMachine, env: &'a Env) -> Moment<'a> {
        let now = clock::now();
        Moment { machine, env, now, now_ms: self.time.tell(now, env.now_ms().max(machine.stamp_ms())) }
    }

    /// Returns a queue's lease table and cursor; `None` if the partition has no such queue, or the leader is not ready.
    fn of<'a>(&mut self, at: Moment<'a>, status: &Status, queue: u64) -> Option<(&mut Leases, &'a Cursor)> {
        let cursor = at.machine.queues().get(&queue).filter(|_| status.ready)?;
        let leases = self.known.entry(queue).or_insert_with(|| Leases::new(cursor, at.now));
        leases.follow(cursor, at.now);
        Some((leases, cursor))
    }

    fn lease(&mut self) -> u64 {
        self.leases = self.leases.wrapping_add(1);
        (self.term << 32) | u64::from(self.leases)
    }

    pub(in crate::partition) fn serve(
        &mut self,
        machine: &PartitionMachine,
        status: &Status,
        env: &Env,
        request: Request,
        out: &mut Out,
    ) {
        let at = self.moment(machine, env);
        match request {
            Request::Wanted { queues, version } => want(machine, &queues, version, &mut self.attached, out),
            Request::Acquire { queue, owner, records_max, has_learnt, slot } => {
                let asked = Asked { owner, records_max, lease: self.lease() };
                match self.of(at, status, queue) {
                    Some((leases, cursor)) => {
                        // Ask for more keys before the ready records run out: otherwise retries of failing keys could
                        // fill every request.
                        let end = machine.next_offset();
                        let plenty = records_max.saturating_add(1);
                        let keys_from = leases.wants_keys(cursor, end).filter(|_| !has_learnt);
                        if keys_from.is_some() && leases.count(cursor, end, at.now_ms, plenty) < plenty {
                            return slot.answer(Ok(Grant { keys_from, ..Grant::default() }));
                        }
                        acquire(queue, leases, cursor, at, asked, slot, out);
                    }
                    None => slot.answer(Ok(Grant::default())),
                }
            }
            Request::Learn { queue, first, keys } => {
                if let Some((leases, cursor)) = self.of(at, status, queue) {
                    leases.learn(cursor, first, &keys);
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
                let is_busy = |leases: &Leases| settled.iter().any(|(lease, _)| leases.is_busy(lease, owner));
                if self.of(at, status, queue).is_some_and(|(leases, _)| is_busy(leases)) {
                    // The verdict is a repeat, or its lease is just ending: defer it, so that the response reflects the
                    // entry in flight.
                    return self.early.push(Request::Settle { queue, owner, settled, slot });
                }

                match self.of(at, status, queue) {
                    Some((leases, cursor)) => {
                        settle(queue, leases, cursor, at, (owner, term), settled, slot, out);
                    }
                    None => slot.answer(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Renew { queue, owner, leases: claimed, slot } => {
                let term = self.term;
                match self.of(at, status, queue) {
                    Some((leases, cursor)) => renew(queue, leases, cursor, at, (owner, term), &claimed, slot, out),
                    None => slot.answer(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Forsake { owner } => {
                for (queue, leases) in &mut self.known {
                    leases.deactivate(owner);
                    let cursor = machine.queues().get(queue).filter(|cursor| cursor.mode() == QueueMode::Any);
                    if let Some(cursor) = cursor {
                        let offsets = leases.forsaken(owner);
                        fail(*queue, leases, cursor, at, offsets, "the worker went away before it was done", out);
                    }
                }
            }
            Request::Describe { queue, record, with_settled, slot } => match self.of(at, status, queue) {
                Some((leases, cursor)) => {
                    let mut said = describe(leases, cursor, machine, record);
                    if with_settled {
                        let settled = cursor.runs().filter(|(.., state)| **state == State::Settled);
                        said.settled = settled.map(|(first, end, _)| (first, end)).collect();
                    }

                    let stuck = self.stuck.get(&queue).filter(|_| said.dying > 0).map(|(_, why)| why.clone());
                    slot.answer(Ok(QueuePartition { stuck: stuck.unwrap_or_default(), ..said }));
                }
                None => slot.answer(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
            },
            Request::NextDying(slot) => {
                self.stuck.retain(|queue, _| machine.queues().get(queue).is_some_and(|cursor| cursor.dying_len() > 0));
                let next = |(queue, cursor): (&u64, &Cursor)| {
                    Some(Burying { queue: *queue, dying: cursor.dying()?, burial: cursor.burial() })
                };

                let queues = machine.queues().iter().filter(|(_, cursor)| cursor.dying_len() > 0);
                // A stuck queue must not block the other queues' dead letters.
                let mut all: Vec<Burying> = queues.filter_map(next).collect();
                all.sort_by_key(|burying| self.stuck.get(&burying.queue).map(|(serial, _)| *serial));

                match status.ready {
                    true => slot.answer(Ok(all.into_iter().next())),
                    false => slot.answer(Err(Unavailable::NotLeader { leader: None, epoch: status.term })),
                }
            }
            Request::Expire { queue, end } => {
                if let Some((leases, cursor)) = self.of(at, status, queue) {
                    let steps = leases.free(cursor.start(), end.min(machine.next_offset()));
                    let steps = steps.into_iter().map(|(first, end)| Step { first, end, change: Change::Expire });
                    let steps: Vec<_> = steps.collect();
                    if !steps.is_empty() {
                        propose(queue, steps, Vec::new(), Then::Resume(leases.pause()), out);
                    }
                }
            }
            Request::Stuck { queue, why } => {
                self.stuck_said += 1;
                self.stuck.insert(queue, (self.stuck_said, why));
            }
            Request::Enter(command, slot) => {
                let then = Then::Entered(slot);
                out.propose(command, actor::Slot::Queue(Pending { queue: 0, offsets: Vec::new(), then }));
            }
        }
    }

    /// Updates the leases with the state changes of this turn's entries.
    pub(in crate::partition) fn became(&mut self, machine: &PartitionMachine, effects: Vec<Effect>) {
        for Effect { queue, first, end, became } in effects {
            if let Some((leases, cursor)) = self.known.get_mut(&queue).zip(machine.queues().get(&queue)) {
                leases.became(cursor, first, end, became);
            }
        }
    }

    /// Ends a turn: rolls back failed proposals, expires leases, and notifies watches of available records. Returns the
    /// next deadline.
    pub(in crate::partition) fn settle(
        &mut self,
        machine: &PartitionMachine,
        status: &Status,
        env: &Env,
        undone: Vec<Undone>,
        out: &mut Out,
    ) -> Option<Instant> {
        if self.known.is_empty() && self.watches.is_empty() && machine.queues().is_empty() {
            return None;
        }

        let at = self.moment(machine, env);
        self.known.retain(|queue, _| machine.queues().contains_key(queue));

        for Undone { queue, offsets, were_given } in undone {
            // Roll back even while this leader cannot reach a majority: it may serve again later, and nothing else
            // frees these records.
            if let Some((leases, cursor)) = self.known.get_mut(&queue).zip(machine.queues().get(&queue)) {
                match were_given {
                    true => leases.give_back(cursor, &offsets),
                    false => leases.undo(&offsets),
                }
            }
        }

        for request in std::mem::take(&mut self.early) {
            self.serve(machine, status, env, request, out);
        }

        let mut next: Option<Instant> = None;
        let mut look_at = |instant: Option<Instant>| next = next.into_iter().chain(instant).min();
        if status.ready {
            // Visit queues that no worker has asked this leader about, too: an earlier leader's leases must expire
            // here.
            for queue in machine.queues().keys() {
                let Some((leases, cursor)) = self.of(at, status, *queue) else { continue };
                let offsets = leases.expired(at.now);
                let reason = "its worker was silent for as long as the lease";
                fail(*queue, leases, cursor, at, offsets, reason, out);
                look_at(leases.next_deadline());
            }
        }

        for (queue, watches) in std::mem::take(&mut self.watches) {
            let end = machine.next_offset();
            let of = self.of(at, status, queue);
            let (there, later, reserved) = of.map_or((0, None, None), |(leases, cursor)| {
                let count = leases.count(cursor, end, at.now_ms, watches.len());
                // Waking one worker is enough to have the keys read.
                let there = count.max(usize::from(leases.wants_keys(cursor, end).is_some()));
                let reserved = if count > 0 { leases.offer(cursor, at.now) } else { None };
                (there, leases.next_ready_ms(at.now_ms), reserved)
            });

            // Notify the oldest watches first, one per available record: otherwise a thousand idle workers would ask
            // for one record.
            let mut waiting = Vec::new();
            let mut notified = 0;
            for watch in watches {
                let is_notified = notified < there && reserved.is_none_or(|(owner, _)| owner == watch.owner);
                notified += usize::from(is_notified);
                match is_notified || watch.until <= at.now {
                    true => watch.slot.answer(Ok(is_notified)),
                    false => waiting.push(watch),
                }
            }

            if waiting.is_empty() {
                continue;
            }

            look_at((notified > 0).then(|| at.now + NOTIFY_AGAIN));
            look_at(reserved.map(|(_, until)| until));
            look_at(waiting.iter().map(|watch| watch.until).min());
            look_at(later.and_then(|later| at.now.checked_add(Duration::from_millis(later.saturating_sub(at.now_ms)))));
            self.watches.insert(queue, waiting);
        }

        next
    }
}

/// Proposes `AttachQueue` and `DetachQueue` commands so that the partition has the `queues` that its topic has in
/// metadata `version`. Queues added by a later version stay.
fn want(machine: &PartitionMachine, queues: &[Attach], version: u64, attached: &mut u64, out: &mut Out) {
    // An earlier leader had newer metadata than this node.
    if version < machine.queues_version() {
        return;
    }

    // An `AttachQueue` of an older version that is still in flight may overwrite settings that match now, so propose
    // them anyway.
    let is_changing = (machine.queues_version() + 1..version).contains(attached);
    for attach in queues {
        if is_changing || !machine.queues().get(&attach.queue).is_some_and(|cursor| cursor.is_as(attach)) {
            *attached = version;
            out.propose(Attach { version, ..*attach }.command(), actor::Slot::Own);
        }
    }

    // A queue's id encodes the metadata version that added the queue.
    let was_known = |queue: u64| queue / (limits::QUEUES_PER_TOPIC_MAX as u64) <= version;
    for queue in machine.queues().keys().copied().filter(|queue| was_known(*queue)) {
        if !queues.iter().any(|attach| attach.queue == queue) {
            out.propose(Detach { queue, version }.command(), actor::Slot::Own);
        }
    }
}

fn propose(queue: u64, steps: Vec<Step>, offsets: Vec<u64>, then: Then, out: &mut Out) {
    out.propose(Steps { queue, steps }.command(), actor::Slot::Queue(Pending { queue, offsets, then }));
}

fn acquire(
    queue: u64,
    leases: &mut Leases,
    cursor: &Cursor,
    at: Moment<'_>,
    asked: Asked,
    slot: Slot<Grant>,
    out: &mut Out,
) {
    let end = at.machine.next_offset();
    let given = leases.take(cursor, end, asked, at.now, at.now_ms);
    let keys_from = if given.is_empty() { leases.wants_keys(cursor, end) } else { None };
    let grant = Grant { lease_ms: cursor.lease_ms(), is_ordered: cursor.mode() != QueueMode::Any, given, keys_from };
    if !are_logged(cursor) || grant.given.is_empty() {
        return slot.answer(Ok(grant));
    }

    let until_ms = at.now_ms.saturating_add(cursor.lease_ms());
    let step = |given: &Lease| {
        let change = Change::Lease { lease: given.lease, until_ms };
        Step { first: given.first, end: given.end, change }
    };
    let offsets = grant.given.iter().flat_map(|given| given.first..given.end).collect();
    propose(queue, grant.given.iter().map(step).collect(), offsets, Then::Given(slot, grant), out);
}

#[expect(clippy::too_many_arguments, reason = "takes the request's fields and the queue's state")]
fn settle(
    queue: u64,
    leases: &mut Leases,
    cursor: &Cursor,
    at: Moment<'_>,
    (owner, term): (u64, u64),
    settled: Vec<(Lease, Verdict)>,
    slot: Slot<Vec<Standing>>,
    out: &mut Out,
) {
    let mut steps = Vec::new();
    let mut all = Vec::new();
    let mut lease_of = Vec::new();
    let mut standing = Vec::new();
    for (said, verdict) in settled {
        let offsets = match leases.settle(cursor, &said, (owner, term, at.machine.next_offset()), at.now) {
            Ok(offsets) => offsets,
            Err(stands) => {
                standing.push(stands);
                continue;
            }
        };
        standing.push(Standing::Done);

        let change = |attempt| match &verdict {
            Verdict::Accept => Change::Accept,
            Verdict::Reject { reason } => Change::Reject { reason: reason.as_str().into() },
            Verdict::Return => Change::Return,
            Verdict::Expire => Change::Expire,
            Verdict::Release { delay_ms: Some(_), .. } if Bug::AttemptNotCounted.is_injected() => Change::Return,
            Verdict::Release { delay_ms, reason } => {
                let after = |delay| at.now_ms.saturating_add(delay);
                let not_before_ms = delay_ms.map_or_else(|| at.after(cursor, attempt), after);
                Change::Release { not_before_ms, reason: reason.as_str().into() }
            }
        };

        // Returning a record needs an update only if the log has its lease; the other returned records are `unlogged`.
        let is_known = |offset: &u64| matches!(cursor.state(*offset), Some(State::Leased { .. }));
        let (mut offsets, unknown): (Vec<_>, Vec<_>) =
            offsets.into_iter().partition(|offset| verdict != Verdict::Return || is_known(offset));
        steps.extend(leases.steps(&offsets, change));
        if are_logged(cursor) || leases.has_changed_mode {
            // A lease from mode `any` enters the log by a renewal, which may be in flight. `Lease` then `Return` ends
            // it either way.
            steps.extend(leases.steps(&unknown, |_| Change::Lease { lease: said.lease, until_ms: 0 }));
            steps.extend(leases.steps(&unknown, change));
            offsets.extend(unknown);
        } else {
            leases.give_back(cursor, &unknown);
        }

        all.extend(offsets);
        lease_of.resize(all.len(), standing.len() - 1);
    }

    if steps.is_empty() {
        return slot.answer(Ok(standing));
    }

    // Workers settle record by record; merge adjacent equal updates into runs for the log.
    steps.sort_by_key(|step| step.first);
    steps.dedup_by(|next, step| {
        let goes_on = step.end == next.first && step.change == next.change;
        if goes_on {
            step.end = next.end;
        }
        goes_on
    });

    let slot = if Bug::SettleNotAwaited.is_injected() { reply_early(slot, &standing) } else { slot };
    propose(queue, steps, all, Then::Settled(slot, standing, lease_of), out);
}

#[expect(clippy::too_many_arguments, reason = "takes the request's fields and the queue's state")]
fn renew(
    queue: u64,
    leases: &mut Leases,
    cursor: &Cursor,
    at: Moment<'_>,
    (owner, term): (u64, u64),
    said: &[Lease],
    slot: Slot<Vec<Standing>>,
    out: &mut Out,
) {
    let until = at.now + Duration::from_millis(cursor.lease_ms());
    let until_ms = at.now_ms.saturating_add(cursor.lease_ms());

    let mut steps = Vec::new();
    let who = (owner, term, at.machine.next_offset());
    let standing = said.iter().map(|said| match leases.renew(cursor, said, who, until) {
        Ok(()) => {
            steps.push(Step {
                first: said.first,
                end: said.end,
                change: Change::Lease { lease: said.lease, until_ms },
            });
            Standing::Done
        }
        Err(result) => result,
    });
    let standing: Vec<_> = standing.collect();

    if !are_logged(cursor) || steps.is_empty() {
        return slot.answer(Ok(standing));
    }
    propose(queue, steps, Vec::new(), Then::Settled(slot, standing, Vec::new()), out);
}

/// Proposes a failed attempt for records whose worker is unresponsive or disconnected.
fn fail(queue: u64, leases: &Leases, cursor: &Cursor, at: Moment<'_>, offsets: Vec<u64>, reason: &str, out: &mut Out) {
    let change = |attempt| Change::Release { not_before_ms: at.after(cursor, attempt), reason: reason.into() };
    for offsets in offsets.chunks(STEPS_MAX) {
        propose(queue, leases.steps(offsets, change), offsets.to_vec(), Then::Nothing, out);
    }
}

#[cfg(test)]
mod tests;
