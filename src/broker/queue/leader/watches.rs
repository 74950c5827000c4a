//! Watches: workers' requests to be notified when a queue has records for them.

use super::{Turn, acquire::deliverable_kinds, queue::Queue};
use crate::queue::{
    Availability,
    backlog::{ConsumerId, Demand},
    machine::QueueCursor,
    requests::{QueueReplySlot, Requester},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::{Duration, Instant};

/// The delay after which further watches are notified, if the records of the notified ones are still there.
const NOTIFICATION_INTERVAL: Duration = Duration::from_millis(20);

/// A request to be notified when records are available.
#[derive(Debug)]
pub(crate) struct WatchRequest {
    pub(in crate::queue) requester: Requester,
    pub(in crate::queue) until: Instant,
    pub(in crate::queue) slot: QueueReplySlot<Availability>,
}

/// The workers that compete for the same records: their filter, and whether they are push consumers.
type Class = (Option<Arc<str>>, bool);

fn class_of(demand: &Demand) -> Class {
    (demand.filter.clone(), demand.consumer.is_some())
}

/// The watches of one queue, indexed so that a turn visits only those that it may answer.
#[derive(Default)]
pub(super) struct Watches {
    by_token: BTreeMap<u64, WatchRequest>,
    /// The tokens of each class, and so its watches from the oldest on. No set is empty.
    by_class: BTreeMap<Class, BTreeSet<u64>>,
    deadlines: BTreeSet<(Instant, u64)>,
    /// The push consumers that have not acted on a notification yet, and the time until which a record is kept for
    /// each. Others are not notified of those records meanwhile, so that consumers take turns instead of racing.
    promises: BTreeMap<ConsumerId, (Class, Instant)>,
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(super) fn insert(&mut self, token: u64, watch: WatchRequest) {
        self.remove(token);
        self.end_promise(&watch.requester.demand);
        self.by_class.entry(class_of(&watch.requester.demand)).or_default().insert(token);
        self.deadlines.insert((watch.until, token));
        self.by_token.insert(token, watch);
    }

    pub(super) fn remove(&mut self, token: u64) -> Option<WatchRequest> {
        let watch = self.by_token.remove(&token)?;
        self.deadlines.remove(&(watch.until, token));

        let class = class_of(&watch.requester.demand);
        if self.by_class.get_mut(&class).is_some_and(|tokens| tokens.remove(&token) && tokens.is_empty()) {
            self.by_class.remove(&class);
        }
        Some(watch)
    }

    /// Forgets a push consumer that has ended.
    pub(super) fn remove_consumer(&mut self, consumer: ConsumerId) {
        self.promises.remove(&consumer);
        let own = self.by_token.iter().filter(|(_, watch)| watch.requester.demand.consumer == Some(consumer));
        for token in own.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.remove(token);
        }
    }

    /// Notes that a worker has acted on its notification.
    pub(super) fn end_promise(&mut self, demand: &Demand) {
        if let Some(consumer) = demand.consumer {
            self.promises.remove(&consumer);
        }
    }

    /// Counts the workers that wait for the same records as `demand`, or are about to ask for them.
    pub(super) fn count_competitors(&self, demand: &Demand) -> u64 {
        let class = class_of(demand);
        let promised = self.promises.values().filter(|(other, _)| *other == class).count();
        (promised + self.by_class.get(&class).map_or(0, BTreeSet::len)) as u64
    }

    /// Sends notifications, oldest watch first, and answers the watches whose deadline has come.
    fn respond(&mut self, mut answers: Vec<(u64, Availability)>, now: Instant) {
        answers.sort_unstable_by_key(|(token, _)| *token);
        answers.extend(self.deadlines.range(..=(now, u64::MAX)).map(|(_, token)| (*token, Availability::None)));

        for (token, answer) in answers {
            let Some(WatchRequest { requester, slot, .. }) = self.remove(token) else { continue };
            if let Some(consumer) = requester.demand.consumer.filter(|_| answer != Availability::None) {
                self.promises.insert(consumer, (class_of(&requester.demand), now + NOTIFICATION_INTERVAL));
            }
            slot.respond(Ok(answer));
        }
    }
}

impl Queue {
    /// Notifies the oldest watches, one per ready record: otherwise a thousand idle workers would ask for one record.
    /// Returns the time at which to do that again.
    pub(super) fn notify_watches(&mut self, cursor: &QueueCursor, turn: &Turn<'_>) -> Option<Instant> {
        self.watches.promises.retain(|_, (_, until)| turn.now < *until);
        if self.watches.is_empty() {
            return None;
        }

        let end = self.deliverable_end(turn);
        let next_due = self.backlog.advance(cursor, end, turn.now_ms).and_then(|due_ms| turn.instant_of(due_ms));
        // Only an acquire tells whether the queue delivers the records of open transactions.
        let needs_settings = !self.is_configured && end < turn.end;
        let kinds = deliverable_kinds(cursor);
        let mut watches = std::mem::take(&mut self.watches);
        let mut wake_at = vec![next_due, watches.promises.values().map(|(_, until)| *until).min()];
        let mut answers = Vec::new();

        let mut promised = BTreeMap::<_, u64>::new();
        for (class, _) in watches.promises.values() {
            *promised.entry(class).or_default() += 1;
        }

        for (class, tokens) in &watches.by_class {
            let mut notified = promised.get(class).copied().unwrap_or(0);
            for token in tokens {
                let requester = &watches.by_token[token].requester;
                let demand = self.demand_of(requester);
                self.backlog.track_filter(cursor, &demand, turn.now_ms);
                let capacity = self.capacity(cursor, requester, turn);
                let ready = self.backlog.count_ready(&demand, kinds).min(capacity);
                let reserved = if ready > 0 { self.reserve_for_active(cursor, turn.now) } else { None };
                let has_record = notified < ready || (ready > 0 && self.backlog.has_reserved_for(&demand, kinds));

                if has_record && reserved.is_none_or(|(active, _)| active == requester.owner) {
                    answers.push((*token, Availability::Ready));
                    notified += 1;
                } else if notified + ready == 0
                    && capacity > 0
                    && (needs_settings || self.backlog.next_scan(cursor, &demand, 0, end).is_some())
                {
                    answers.push((*token, Availability::Unscanned));
                    notified += 1;
                } else if let Some((_, reserved_until)) = reserved {
                    wake_at.push(Some(reserved_until));
                }

                if capacity > 0 && !self.backlog.may_have_more_than(notified, &demand, kinds) {
                    break;
                }
            }
        }

        wake_at.push((!answers.is_empty()).then(|| turn.now + NOTIFICATION_INTERVAL));
        watches.respond(answers, turn.now);
        wake_at.push(watches.deadlines.first().map(|(until, _)| *until));
        self.watches = watches;
        wake_at.into_iter().flatten().min().filter(|_| !self.watches.is_empty())
    }
}
