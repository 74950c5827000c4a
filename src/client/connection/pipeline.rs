//! Pipelined requests: they follow each other on one stream of a connection without waiting for responses, and the
//! responses arrive in the same order.
//!
//! Invariants:
//! - each request completes exactly once: with the broker's response, or with [`StreamClosed`] if the pipeline stops
//!   first;
//! - a pipeline that gets no response times out, but not because the network is slow: the time counts from its last
//!   response, and while the node is [working](super::deadline), the connection's bytes in flight extend it.

use super::deadline::{Deadline, Liveness};
use bytes::Bytes;
use highwater_protocol::{
    api::Message,
    clock,
    wire::{Frame, FrameReceiver, FrameSender, FrameStream, StreamClosed, pace::transfer_time_max},
};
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
const REQUESTS_PER_WRITE_MAX: usize = 32;

struct QueuedRequest {
    message: Message,
    body: Vec<Bytes>,
    responder: oneshot::Sender<Result<Frame, StreamClosed>>,
}

/// Handle for sending requests into a pipeline. The pipeline ends when all clones are dropped and all requests have
/// completed.
#[derive(Clone)]
pub(crate) struct Pipeline {
    // The channel is unbounded in number but not in bytes: each partition has a window of batches, whose bytes hold
    // permits. Requests are boxed, because a channel keeps 64 or more slots once used.
    queue: mpsc::UnboundedSender<Box<QueuedRequest>>,
    /// Bytes of in-flight requests in all pipelines of the connection.
    in_flight_bytes: Arc<AtomicUsize>,
}

impl Pipeline {
    /// Creates a pipeline over a stream of a connection, and the task that drives it. `response_timeout` is the time
    /// that a node has to respond, not counting transmission; `in_flight_bytes` counts the bytes in flight on the
    /// connection; `on_close` is called with the reason when the pipeline stops.
    pub(crate) fn new(
        liveness: Arc<Liveness>,
        response_timeout: Duration,
        in_flight_bytes: Arc<AtomicUsize>,
        on_close: impl FnOnce(&str) + Send + 'static,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, requests) = mpsc::unbounded_channel();
        let driver_in_flight_bytes = in_flight_bytes.clone();

        let driver = async move {
            let reason = match timeout(response_timeout, liveness.connection.open()).await {
                Err(_) => "timed out waiting for a free stream".into(),
                Ok(Err(StreamClosed(reason))) => reason,
                Ok(Ok(FrameStream { sender, receiver })) => {
                    let state = Mutex::new(PipelineState::default());
                    let request_sent = Notify::new();
                    let reason = tokio::select! {
                        biased;
                        reason = read_responses(receiver, &liveness, &state, &driver_in_flight_bytes) => reason,
                        reason = write_requests(sender, requests, &state, &request_sent, &driver_in_flight_bytes) => reason,
                        reason = wait_for_timeout(&liveness, &state, &request_sent, response_timeout, &driver_in_flight_bytes) => reason,
                    };
                    state.lock().fail_all(&reason);
                    reason
                }
            };
            on_close(&reason);
        };

        (Self { queue, in_flight_bytes }, driver)
    }

    /// Queues a request; requests are sent in the order of the calls. Returns the receiver of the request's response.
    /// After an error, the request's outcome is unknown.
    pub(crate) fn send(&self, message: Message, body: Vec<Bytes>) -> oneshot::Receiver<Result<Frame, StreamClosed>> {
        let (responder, receiver) = oneshot::channel();
        self.in_flight_bytes.fetch_add(body_len(&body), Relaxed);
        // A pipeline that has ended drops the sender, and the receiver sees the loss.
        let _ = self.queue.send(Box::new(QueuedRequest { message, body, responder }));
        receiver
    }

    /// Whether the pipeline has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }
}

fn body_len(body: &[Bytes]) -> usize {
    body.iter().map(Bytes::len).sum()
}

/// Request that was written, or is about to be, and waits for its response.
struct InFlightRequest {
    correlation: u32,
    bytes: usize,
    responder: oneshot::Sender<Result<Frame, StreamClosed>>,
}

#[derive(Default)]
struct PipelineState {
    next_correlation: u32,
    in_flight: VecDeque<InFlightRequest>,
    /// Start of the current wait (the last response, or the first request after an idle time), with the bytes that were
    /// in flight on the connection then.
    last_progress: Option<(Instant, usize)>,
    queue_closed: bool,
}

impl PipelineState {
    fn fail_all(&mut self, reason: &str) {
        for InFlightRequest { responder, .. } in self.in_flight.drain(..) {
            let _ = responder.send(Err(StreamClosed(reason.to_owned())));
        }
    }
}

async fn write_requests(
    mut sender: Box<dyn FrameSender>,
    mut requests: mpsc::UnboundedReceiver<Box<QueuedRequest>>,
    state: &Mutex<PipelineState>,
    request_sent: &Notify,
    in_flight_bytes: &AtomicUsize,
) -> String {
    let mut batch = Vec::new();
    loop {
        if requests.recv_many(&mut batch, REQUESTS_PER_WRITE_MAX).await == 0 {
            state.lock().queue_closed = true;
            if state.lock().in_flight.is_empty() {
                return "pipeline no longer in use".into();
            }
            return std::future::pending().await;
        }

        let frames = {
            let mut state = state.lock();
            if state.in_flight.is_empty() {
                state.last_progress = Some((clock::now(), in_flight_bytes.load(Relaxed)));
                request_sent.notify_one();
            }
            let to_frame = |request: Box<QueuedRequest>| {
                let QueuedRequest { message, body, responder } = *request;
                let correlation = state.next_correlation;
                state.next_correlation = correlation.wrapping_add(1);
                state.in_flight.push_back(InFlightRequest { correlation, bytes: body_len(&body), responder });
                Frame { correlation_id: correlation, message, body }
            };
            batch.drain(..).map(to_frame).collect()
        };

        if let Err(StreamClosed(reason)) = sender.send(frames).await {
            return reason;
        }
    }
}

async fn read_responses(
    mut receiver: Box<dyn FrameReceiver>,
    liveness: &Liveness,
    state: &Mutex<PipelineState>,
    in_flight_bytes: &AtomicUsize,
) -> String {
    loop {
        let frame = match receiver.receive().await {
            Ok(frame) => frame,
            Err(StreamClosed(reason)) => return reason,
        };
        liveness.record_response(&frame.message);

        let mut state = state.lock();
        state.last_progress = Some((clock::now(), in_flight_bytes.load(Relaxed)));
        match state.in_flight.pop_front() {
            Some(InFlightRequest { correlation, bytes, responder }) if correlation == frame.correlation_id => {
                in_flight_bytes.fetch_sub(bytes, Relaxed);
                drop(responder.send(Ok(frame)));
            }
            Some(InFlightRequest { correlation: expected, responder, .. }) => {
                let reason = format!("correlation id mismatch: expected {expected}, got {}", frame.correlation_id);
                let _ = responder.send(Err(StreamClosed(reason.clone())));
                return reason;
            }
            None => return "received a response with no request in flight".into(),
        }

        if state.queue_closed && state.in_flight.is_empty() {
            return "pipeline no longer in use".into();
        }
    }
}

/// The connection's sent bytes when a response became overdue, and at the last progress.
struct Upload {
    start: u64,
    seen: u64,
}

impl Upload {
    /// More than probes send within a deadline.
    const STEP_BYTES: u64 = 16 << 10;
    /// The multiple of the bytes in flight after which a request has left, despite retransmissions and newer requests.
    const OVERHEAD_MAX: u64 = 4;

    fn has_advanced(&mut self, sent: u64, in_flight_bytes: usize) -> bool {
        if sent < self.seen + Self::STEP_BYTES {
            return false;
        }
        self.seen = sent;
        sent - self.start <= in_flight_bytes as u64 * Self::OVERHEAD_MAX
    }
}

/// Waits until the next response has missed its deadline; returns the reason for ending the pipeline.
async fn wait_for_timeout(
    liveness: &Arc<Liveness>,
    state: &Mutex<PipelineState>,
    request_sent: &Notify,
    response_timeout: Duration,
    in_flight_bytes: &AtomicUsize,
) -> String {
    let current_wait = || {
        let state = state.lock();
        state.last_progress.filter(|_| !state.in_flight.is_empty())
    };
    loop {
        let wait @ Some((since, mut bytes)) = current_wait() else {
            request_sent.notified().await;
            continue;
        };

        let limit = since + response_timeout.max(liveness.link.response_time_max());
        let mut deadline = Deadline::new(liveness, since, response_timeout, limit);
        sleep_until(deadline.check_at).await;
        let mut upload = None;
        while current_wait() == wait {
            bytes = bytes.max(in_flight_bytes.load(Relaxed));
            deadline.limit = deadline.limit.max(limit + transfer_time_max(bytes));
            let sent = liveness.connection.traffic().sent;
            if upload.get_or_insert(Upload { start: sent, seen: sent }).has_advanced(sent, bytes) {
                deadline.limit = deadline.limit.max(clock::now() + liveness.link.response_time_max() * 2);
            }
            if deadline.check().is_err() {
                return "produce request timed out".into();
            }
            sleep_until(deadline.check_at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_bytes_are_progress_until_the_requests_must_have_left() {
        let mut upload = Upload { start: 0, seen: 0 };
        let advanced = [500, 20_000, 20_500, 200_000, 900_000].map(|sent| upload.has_advanced(sent, 200_000));
        assert_eq!(advanced, [false, true, false, true, false]);
    }
}
