//! Pipelined requests: they follow each other on one stream of a connection without waiting for responses, and the
//! responses arrive in the same order.
//!
//! Invariants:
//! - each request completes exactly once: with the broker's response, or with [`Lost`] if the pipeline stops first;
//! - a pipeline that gets no response times out, but not because the network is slow: the time counts from its last
//!   response, and is extended by the time needed to transmit the bytes in flight on the connection.

use super::pool::lock;
use crate::{
    api::Message,
    clock,
    wire::{Connection, Frame, Link, LinkClosed, LinkReceiver, LinkSender},
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

/// Maximum number of requests that are sent in one write.
const TOGETHER_MAX: usize = 32;
/// Bandwidth of the slowest expected network path, in bytes per millisecond (half a megabit per second).
const LINE_BYTES_PER_MS: usize = 64;
/// Upper limit of the transmission time that is added to a pipeline's timeout for the bytes in flight. After a longer
/// wait a record could not be sent again within the producer's default delivery timeout.
const LINE_WAIT_MAX: Duration = Duration::from_secs(60);

/// Failure of a request whose connection ended before the response came: its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lost(pub(super) String);

struct Outgoing {
    message: Message,
    body: Vec<Bytes>,
    answer: oneshot::Sender<Result<Frame, Lost>>,
}

/// Handle for sending requests into a pipeline. The pipeline ends when all clones are dropped and all requests have
/// completed.
#[derive(Clone)]
pub(super) struct Pipeline {
    // The channel is unbounded in number but not in bytes: each partition has a window of batches, whose bytes hold
    // permits.
    queue: mpsc::UnboundedSender<Outgoing>,
    /// Bytes of in-flight requests in all pipelines of the connection.
    unanswered: Arc<AtomicUsize>,
}

impl Pipeline {
    /// Creates a pipeline over a stream of `connection`, and the task that drives it. `response_timeout` is the time
    /// that a node has to respond, not counting transmission; `in_flight_bytes` counts the bytes in flight on the
    /// connection; `on_close` is called with the reason when the pipeline stops.
    pub(super) fn new(
        connection: Arc<dyn Connection>,
        patience: Duration,
        unanswered: Arc<AtomicUsize>,
        ended: impl FnOnce(&str) + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, requests) = mpsc::unbounded_channel();
        let under_way = unanswered.clone();

        let driver = async move {
            let why = match timeout(patience, connection.open()).await {
                Err(_) => "timed out waiting for a free stream".into(),
                Ok(Err(LinkClosed(why))) => why,
                Ok(Ok(Link { sender, receiver })) => {
                    let pending = Mutex::new(Pending::default());
                    let begun = Notify::new();
                    let why = tokio::select! {
                        biased;
                        why = read(receiver, &pending, &under_way) => why,
                        why = write(sender, requests, &pending, &begun, &under_way) => why,
                        why = silence(&pending, &begun, patience, &under_way) => why,
                    };
                    lock(&pending).fail(&why);
                    why
                }
            };
            ended(&why);
        };

        (Self { queue, unanswered }, driver)
    }

    /// Queues a request; requests are sent in the order of the calls. Returns the receiver of the request's response.
    pub(super) fn send(&self, message: Message, body: Vec<Bytes>) -> oneshot::Receiver<Result<Frame, Lost>> {
        let (answer, receiver) = oneshot::channel();
        self.unanswered.fetch_add(len(&body), Relaxed);
        // A pipeline that has ended drops the sender, and the receiver sees the loss.
        let _ = self.queue.send(Outgoing { message, body, answer });
        receiver
    }

    /// Whether the pipeline has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }
}

fn len(body: &[Bytes]) -> usize {
    body.iter().map(Bytes::len).sum()
}

/// Request that was written, or is about to be, and waits for its response.
struct Waiting {
    correlation: u32,
    bytes: usize,
    answer: oneshot::Sender<Result<Frame, Lost>>,
}

#[derive(Default)]
struct Pending {
    next_correlation: u32,
    waiting: VecDeque<Waiting>,
    /// Start of the current wait (the last response, or the first request after an idle time), with the bytes that were
    /// in flight on the connection then.
    heard: Option<(Instant, usize)>,
    no_more: bool,
}

impl Pending {
    fn fail(&mut self, why: &str) {
        for Waiting { answer, .. } in self.waiting.drain(..) {
            let _ = answer.send(Err(Lost(why.to_owned())));
        }
    }
}

async fn write(
    mut sender: Box<dyn LinkSender>,
    mut requests: mpsc::UnboundedReceiver<Outgoing>,
    pending: &Mutex<Pending>,
    begun: &Notify,
    unanswered: &AtomicUsize,
) -> String {
    let mut together = Vec::new();
    loop {
        if requests.recv_many(&mut together, TOGETHER_MAX).await == 0 {
            lock(pending).no_more = true;
            if lock(pending).waiting.is_empty() {
                return "pipeline no longer in use".into();
            }
            return std::future::pending().await;
        }

        let frames = {
            let mut pending = lock(pending);
            if pending.waiting.is_empty() {
                pending.heard = Some((clock::now(), unanswered.load(Relaxed)));
                begun.notify_one();
            }
            let frame = |Outgoing { message, body, answer }: Outgoing| {
                let correlation = pending.next_correlation;
                pending.next_correlation = correlation.wrapping_add(1);
                pending.waiting.push_back(Waiting { correlation, bytes: len(&body), answer });
                Frame { correlation, message, body }
            };
            together.drain(..).map(frame).collect()
        };

        if let Err(LinkClosed(why)) = sender.send(frames).await {
            return why;
        }
    }
}

async fn read(mut receiver: Box<dyn LinkReceiver>, pending: &Mutex<Pending>, unanswered: &AtomicUsize) -> String {
    loop {
        let frame = match receiver.receive().await {
            Ok(frame) => frame,
            Err(LinkClosed(why)) => return why,
        };

        let mut pending = lock(pending);
        pending.heard = Some((clock::now(), unanswered.load(Relaxed)));
        match pending.waiting.pop_front() {
            Some(Waiting { correlation, bytes, answer }) if correlation == frame.correlation => {
                unanswered.fetch_sub(bytes, Relaxed);
                drop(answer.send(Ok(frame)));
            }
            Some(Waiting { correlation: expected, answer, .. }) => {
                let why = format!("correlation id mismatch: expected {expected}, got {}", frame.correlation);
                let _ = answer.send(Err(Lost(why.clone())));
                return why;
            }
            None => return "received a response with no request in flight".into(),
        }

        if pending.no_more && pending.waiting.is_empty() {
            return "pipeline no longer in use".into();
        }
    }
}

/// Waits until requests have gone unanswered for longer than `response_timeout` plus the time to transmit the bytes in
/// flight; returns the reason for ending the pipeline.
async fn silence(pending: &Mutex<Pending>, begun: &Notify, patience: Duration, unanswered: &AtomicUsize) -> String {
    loop {
        let since = {
            let pending = lock(pending);
            pending.heard.filter(|_| !pending.waiting.is_empty())
        };
        let Some((since, under_way)) = since else {
            begun.notified().await;
            continue;
        };

        let bytes = under_way.max(unanswered.load(Relaxed));
        let line = u64::try_from(bytes / LINE_BYTES_PER_MS).unwrap_or(u64::MAX);
        let until = since + patience + Duration::from_millis(line).min(LINE_WAIT_MAX);
        if clock::now() >= until {
            return "produce request timed out".into();
        }

        // Bytes in flight on other pipelines may complete meanwhile, which shortens the deadline, so it is computed
        // again.
        sleep_until(until.min(clock::now() + patience)).await;
    }
}
