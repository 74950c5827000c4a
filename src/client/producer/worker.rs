//! The task that sends a producer's batches to one partition. It carries out the decisions of the partition's
//! [`Window`], the state machine with the unacknowledged batches: finds the leader, sends, waits for responses, and
//! times batches out.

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
use highwater_util::{Backoff, Bug};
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

/// Time without a response after which the client refreshes its metadata, in case the leader has changed.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);
/// Shortest delay before another attempt to send.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Backoff before batches are resent after a transient error.
const RESEND_BACKOFF: Backoff = Backoff::new(PAUSE_MIN, Duration::from_millis(500));
/// Time that the response to a produce request may take beyond the timeout that the request gives the broker.
const ANSWER_SLACK: Duration = Duration::from_secs(1);

/// State of one partition that the producer's handle and the sender share: the window, and signals to wake and stop the
/// sender.
pub(super) struct Lot {
    pub(super) place: Arc<Place>,
    pub(super) window: Mutex<Window>,
    pub(super) wake: Notify,
    pub(super) closing: AtomicBool,
}

impl Lot {
    /// Signals the sender to stop once all records in the window are acknowledged or have failed.
    pub(super) fn end(&self) {
        self.closing.store(true, Relaxed);
        self.wake.notify_one();
    }

    /// Fails each batch of the window when its delivery timeout ends. Never returns.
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
        lock(&self.lot.window).end("the producer's sender task stopped");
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
        let lot = self.lot.clone();
        let inner = self.inner.clone();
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
                // A dial or lookup may outlast the records' timeouts: they expire meanwhile, and the attempt
                // continues for later ones.
                () = lot.expire() => {}
                () = inner.cluster.pool.closed() => {}
            }
        }
    }

    /// Updates the window before sending: fails expired batches, stops waiting for a replaced leader, and releases the
    /// hold that follows a rejection once all responses have arrived.
    fn settle(&mut self) {
        let now = clock::now();
        // An expired backoff is cleared: as a timer it would wake the task in a busy loop.
        self.paused_until = self.paused_until.filter(|until| *until > now);

        let route = self.inner.cluster.route(self.partition);
        let mut window = lock(&self.lot.window);
        window.expire(now);
        if self.lot.closing.load(Relaxed) {
            window.flush();
        }

        if let Some(since) = window.waits_since() {
            let moved = self.sent_over.as_ref().and_then(|(sent, _)| route.filter(|route| route.epoch > sent.epoch));
            // Right after a rejection the responses to the other batches are on their way: they show which batches are
            // in the log.
            let coming = window.is_held() && now < since + SUSPECT_AFTER;
            if let Some(route) = moved.filter(|_| !coming) {
                window.give_up(&format!("leadership moved to node {}", route.node));
                self.in_flight.clear();
            } else if now >= since + SUSPECT_AFTER && now >= self.asked_at + SUSPECT_AFTER {
                self.asked_at = now;
                self.inner.cluster.ask();
            }
        }

        if let Some((hold, setbacks)) = window.release() {
            match hold {
                Hold::Pause => {
                    self.paused_until = Some(now + RESEND_BACKOFF.delay(setbacks));
                    self.inner.cluster.ask();
                }
                Hold::Reconnect => self.inner.cluster.ask(),
                // The rejection has already triggered a metadata refresh, unless it named the leader.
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
            window.give_up("the connection was replaced");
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
            let lost = |_: oneshot::error::RecvError| Err(Lost("connection lost".into()));
            let answer = answer.map(move |answer| (shipment.id, route, answer.unwrap_or_else(lost)));
            self.in_flight.push(answer.boxed());
        }

        self.sent_over = Some((route, live.clone()));
    }

    fn pause(&mut self, why: &str) {
        lock(&self.lot.window).note(why);
        self.paused_until = Some(clock::now() + PAUSE_MIN * 5);
    }

    /// Waits for the next event: a response (which it applies), a wake-up by the producer, a metadata change, or a
    /// timer.
    async fn wait(&mut self, changes: &mut watch::Receiver<u64>) {
        let now = clock::now();
        let (at, under_way) = {
            let window = lock(&self.lot.window);
            let due = match window.due(now) {
                Due::At(at) => Some(at),
                Due::Now if Bug::LingerForgotten.is_injected() => None,
                // The batch became due after the last attempt to send. A timer is set only if no backoff delays it.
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
            Ok(frame) => BatchOutcome::Lost(format!(
                "unexpected response: received {:?} for a Produce request",
                frame.message.kind()
            )),
            Err(Lost(why)) => BatchOutcome::Lost(why),
        };

        let refused = match &answer {
            BatchOutcome::Refused(refused) => Some(refused.clone()),
            _ => None,
        };
        if refused.as_ref().is_some_and(|refused| refused.code == Code::BatchTooLarge) {
            // The client's cached batch size limit for the topic is stale.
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
