//! Worker: the task that sends a producer's batches to one partition. It carries out the decisions of the partition's
//! [`Window`], the state machine with the unacknowledged batches: finds the leader, sends, waits for answers, and times
//! batches out.

use super::{
    Idempotence,
    receipt::Place,
    window::{BatchOutcome, Due, Hold, Noted, Window},
};
use crate::{
    api::{Code, Message, Produce, Produced},
    client::{
        Inner,
        cluster::Route,
        pipeline::Lost,
        pool::{Live, lock},
        stats::Counters,
    },
    clock,
    types::{AckLevel, TopicPartition},
    wire::Frame,
};
use futures_util::{
    future::{BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use highwater_util::Bug;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{Instant, sleep_until},
};

/// Time without an answer after which the client refreshes its metadata, in case the leader has changed.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);
/// Shortest and longest pause before batches are sent again after a transient refusal.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time that the answer to a produce request may take beyond the time-out that the request gives the broker.
const ANSWER_SLACK: Duration = Duration::from_secs(1);

/// State of one partition that the producer's handle and the worker share: the window, and signals to wake and end the
/// worker.
pub(super) struct Lot {
    pub(super) place: Arc<Place>,
    pub(super) window: Mutex<Window>,
    pub(super) wake: Notify,
    pub(super) closing: AtomicBool,
}

impl Lot {
    /// Tells the worker to end once all records in the window are acknowledged or have failed.
    pub(super) fn end(&self) {
        self.closing.store(true, Relaxed);
        self.wake.notify_one();
    }

    /// Fails each batch of the window when its delivery time-out ends. Never returns.
    async fn expire(&self) {
        loop {
            let at = lock(&self.window).looks_at(clock::now());
            sleep_until(at).await;
            lock(&self.window).expire(clock::now());
        }
    }
}

/// Closes the window and fails its unacknowledged records, even when the task ends by a panic or because its runtime is
/// dropped.
impl Drop for Worker {
    fn drop(&mut self) {
        lock(&self.lot.window).end("the producer's task has ended");
    }
}

type InFlight = FuturesUnordered<BoxFuture<'static, (u64, Route, Result<Frame, Lost>)>>;

pub(super) struct Worker {
    lot: Arc<Lot>,
    inner: Arc<Inner>,
    idempotence: Arc<Idempotence>,
    ack: AckLevel,
    partition: TopicPartition,
    in_flight: InFlight,
    sent_over: Option<(Route, Arc<Live>)>,
    refused_by: Option<Route>,
    paused_until: Option<Instant>,
    asked_at: Instant,
    look_again_at: Option<Instant>,
}

impl Worker {
    pub(super) fn new(lot: Arc<Lot>, inner: Arc<Inner>, idempotence: Arc<Idempotence>, ack: AckLevel) -> Self {
        let partition = TopicPartition { topic: lot.place.topic.id, partition: lot.place.partition };
        Self {
            lot,
            inner,
            idempotence,
            ack,
            partition,
            in_flight: FuturesUnordered::new(),
            sent_over: None,
            refused_by: None,
            paused_until: None,
            asked_at: clock::now(),
            look_again_at: None,
        }
    }

    pub(super) async fn run(mut self) {
        let (lot, inner) = (self.lot.clone(), self.inner.clone());
        let mut changes = inner.cluster.changes();
        loop {
            changes.mark_unchanged();
            self.settle();
            {
                let mut window = lock(&lot.window);
                if inner.cluster.pool.is_closed() || lot.closing.load(Relaxed) && window.is_empty() {
                    return window.end("the client was closed");
                }
            }
            tokio::select! {
                biased;
                () = self.ship(&mut changes) => self.wait(&mut changes).await,
                // A dial or look-up may outlast the records' time-outs: they expire meanwhile, and the attempt goes on
                // for later ones.
                () = lot.expire() => {}
                () = inner.cluster.pool.closed() => {}
            }
        }
    }

    /// Updates the window before sending: fails expired batches, stops waiting for a replaced leader, and lifts the
    /// stop on sending that follows a refusal once all answers are in.
    fn settle(&mut self) {
        let now = clock::now();
        // An expired pause is forgotten: as a timer it would wake the task without end.
        self.paused_until = self.paused_until.filter(|until| *until > now);
        let route = self.inner.cluster.route(self.partition);
        let mut window = lock(&self.lot.window);
        window.expire(now);
        if self.lot.closing.load(Relaxed) {
            window.flush();
        }
        if let Some(since) = window.waits_since() {
            let moved = self.sent_over.as_ref().and_then(|(sent, _)| route.filter(|route| route.epoch > sent.epoch));
            // Right after a refusal the answers to the other batches are on their way: they tell which batches are in
            // the log.
            let coming = window.is_held() && now < since + SUSPECT_AFTER;
            if let Some(route) = moved.filter(|_| !coming) {
                window.give_up(&format!("node {} leads now", route.node));
                self.in_flight.clear();
            } else if now >= since + SUSPECT_AFTER && now >= self.asked_at + SUSPECT_AFTER {
                self.asked_at = now;
                self.inner.cluster.ask();
            }
        }
        if let Some((hold, setbacks)) = window.release() {
            match hold {
                Hold::Pause => {
                    let pause = PAUSE_MIN.saturating_mul(1 << setbacks.min(8)).min(PAUSE_MAX);
                    self.paused_until = Some(now + pause);
                    self.inner.cluster.ask();
                }
                Hold::Reconnect => self.inner.cluster.ask(),
                // The refusal has already triggered a metadata refresh, unless it named the leader.
                Hold::Split | Hold::Reroute | Hold::Renew => {}
            }
        }
    }

    /// Sends the batches that are due, if the partition has a known leader.
    async fn ship(&mut self, changes: &mut watch::Receiver<u64>) {
        let now = clock::now();
        if self.paused_until.is_some() || lock(&self.lot.window).due(now) != Due::Now {
            return;
        }
        let (needed, renewed) = {
            let window = lock(&self.lot.window);
            (window.needs_identity(), window.renewed())
        };
        if needed {
            match self.idempotence.identity(&self.inner, renewed).await {
                Ok(identity) => lock(&self.lot.window).identify(identity),
                Err(error) => return self.pause(&error.to_string()),
            }
        }
        let Some(route) = self.inner.cluster.route(self.partition) else {
            match self.inner.cluster.offline(self.partition) {
                Some(refused) => lock(&self.lot.window).unserved(&refused),
                None => lock(&self.lot.window).note("no leader is known"),
            }
            self.look_again_at = Some(now + PAUSE_MIN);
            return self.inner.cluster.ask();
        };
        let cluster = &self.inner.cluster;
        let live = {
            let mut dialled = std::pin::pin!(cluster.connection(route.node));
            loop {
                tokio::select! {
                    biased;
                    live = &mut dialled => break live,
                    // The attempt ends as soon as another node leads.
                    _ = changes.changed() => if cluster.route(self.partition) != Some(route) {
                        return self.lot.wake.notify_one();
                    },
                    () = tokio::time::sleep(SUSPECT_AFTER) => cluster.ask(),
                }
            }
        };
        match live {
            Err(error) => {
                self.inner.cluster.ask();
                self.pause(&error.to_string());
            }
            Ok(live) => self.send(route, live),
        }
    }

    fn send(&mut self, route: Route, live: Arc<Live>) {
        let mut window = lock(&self.lot.window);
        // Batches never use two connections at a time: one that overtook another would be out of order.
        let same = self.sent_over.as_ref().is_some_and(|(_, sent)| Arc::ptr_eq(sent, &live));
        if !same && window.in_flight() > 0 {
            window.give_up("the connection was made anew");
            self.in_flight.clear();
        }
        let counters = &self.inner.counters;
        if self.refused_by == Some(route) && !self.inner.cluster.is_retried(self.partition, route) {
            Counters::one(&counters.sent_after_refusal);
        }
        let key = usize::try_from(self.partition.partition).unwrap_or(0) + usize::from(self.partition.topic.0[0]);
        let pipeline = live.pipeline(key, self.inner.request_timeout + ANSWER_SLACK);
        let timeout_ms = u32::try_from(self.inner.request_timeout.as_millis()).unwrap_or(u32::MAX);
        let now = clock::now();
        while let Some(shipment) = window.take(now) {
            Counters::one(&counters.produce_requests);
            Counters::add(&counters.produce_repeats, u64::from(shipment.repeated));
            let TopicPartition { topic, partition } = self.partition;
            let produce = Produce { topic, partition, ack: self.ack, timeout_ms };
            let answer = pipeline.send(produce.into(), vec![shipment.batch]);
            let lost = |_: oneshot::error::RecvError| Err(Lost("the connection broke".into()));
            let answer = answer.map(move |answer| (shipment.id, route, answer.unwrap_or_else(lost)));
            self.in_flight.push(answer.boxed());
        }
        self.sent_over = Some((route, live.clone()));
    }

    fn pause(&mut self, why: &str) {
        lock(&self.lot.window).note(why);
        self.paused_until = Some(clock::now() + PAUSE_MIN * 5);
    }

    /// Waits for the next event: an answer (which it applies), a wake-up by the producer, a metadata change, or a
    /// timer.
    async fn wait(&mut self, changes: &mut watch::Receiver<u64>) {
        let now = clock::now();
        let (at, under_way) = {
            let window = lock(&self.lot.window);
            let due = match window.due(now) {
                Due::At(at) => Some(at),
                // The batch came due after the last attempt to send. A timer is set only when no pause holds it up.
                Due::Now if Bug::LingerForgotten.is_injected() => None,
                Due::Now if self.paused_until.is_none() && self.look_again_at.is_none() => Some(now),
                Due::Now | Due::Never => None,
            };
            let suspect = window.waits_since().map(|since| (since + SUSPECT_AFTER).max(self.asked_at + SUSPECT_AFTER));
            let at = [due, suspect, window.expires_at(), self.paused_until, self.look_again_at.take()]
                .into_iter()
                .flatten()
                .min();
            (at, !window.is_empty())
        };
        tokio::select! {
            biased;
            Some((id, from, answer)) = self.in_flight.next() => self.take_answer(id, from, answer),
            () = self.lot.wake.notified() => {}
            _ = changes.changed(), if under_way => {}
            () = tokio::time::sleep_until(at.unwrap_or(now)), if at.is_some() => {}
        }
    }

    fn take_answer(&mut self, id: u64, from: Route, answer: Result<Frame, Lost>) {
        let answer = match answer {
            Ok(Frame { message: Message::Produced(produced), .. }) => BatchOutcome::Acked(Produced { ..produced }),
            Ok(Frame { message: Message::Refused(refused), .. }) => BatchOutcome::Refused(refused),
            Ok(frame) => BatchOutcome::Lost(format!("a {:?} came as an answer to Produce", frame.message.kind())),
            Err(Lost(why)) => BatchOutcome::Lost(why),
        };
        let refused = match &answer {
            BatchOutcome::Refused(refused) => Some(refused.clone()),
            _ => None,
        };
        if refused.as_ref().is_some_and(|refused| refused.code == Code::BatchTooLarge) {
            // The topic has another limit than this client knows.
            self.inner.cluster.ask();
        }
        let counters = &self.inner.counters;
        match lock(&self.lot.window).answered(id, from, answer) {
            Some(Noted::Acked { duplicate }) => {
                Counters::one(&counters.batches_acknowledged);
                Counters::add(&counters.duplicates, u64::from(duplicate));
                self.refused_by = None;
            }
            Some(Noted::NotLeader { again }) => {
                Counters::one(&counters.produce_refused_not_leader);
                let again = again && !self.inner.cluster.is_retried(self.partition, from);
                Counters::add(&counters.refused_twice, u64::from(again));
                self.refused_by = Some(from);
                if let Some(refused) = refused {
                    self.inner.cluster.refused(self.partition, from, &refused);
                }
            }
            None => {}
        }
    }
}
