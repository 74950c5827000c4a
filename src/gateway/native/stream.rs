//! Serving of one stream of a native connection: reads requests, and writes their responses in order, with push
//! deliveries in between.

use super::throttle::Throttle;
use crate::request_metrics;
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use highwater_broker::{
    metrics::Metrics,
    quota::Pools,
    runtime::{BytePermit, Evicted},
    session::PushedDelivery,
};
use highwater_protocol::{
    api::{Done, Kind, Message, Refused},
    clock, limits,
    wire::{Frame, FrameReceiver, FrameSender, StreamClosed},
};
use parking_lot::Mutex;
use std::{collections::VecDeque, future::poll_fn, sync::Arc, task::Poll};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::Instant,
};

/// Maximum in-flight requests of a stream; at the limit the stream is not read.
pub(super) const REQUESTS_PER_STREAM_MAX: usize = 256;

/// A response to a request; `permit`, the reservation of its memory, is held until the response is sent.
pub(super) struct Response {
    pub(super) message: Message,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

impl Response {
    pub(super) fn new(message: impl Into<Message>) -> Self {
        Self { message: message.into(), body: Vec::new(), permit: None }
    }
}

impl From<Refused> for Response {
    fn from(error: Refused) -> Self {
        Self::new(error)
    }
}

/// A response that is ready, or a future of one. The future is polled once its request is the stream's oldest in-flight
/// request.
#[allow(clippy::large_enum_variant, reason = "boxing would cost each ready response an allocation")]
pub(super) enum PendingResponse {
    Ready(Response),
    Deferred(LocalBoxFuture<'static, Response>),
}

impl<T: Into<Response>> From<T> for PendingResponse {
    fn from(response: T) -> Self {
        Self::Ready(response.into())
    }
}

/// The reason for closing a connection because of its client.
pub(super) struct ClientFault {
    pub(super) request: Option<Kind>,
    pub(super) reason: String,
}

impl ClientFault {
    /// Returns the fault for which a receiver has failed with `error`; `None` if its stream has just ended.
    pub(super) fn of_receiver(receiver: &dyn FrameReceiver, error: &StreamClosed) -> Option<Self> {
        receiver.bad_frame().map(|frame| Self { request: frame.kind, reason: error.0.clone() })
    }
}

/// The admission results of received frames, in order: for each frame a reservation of its memory, or an error.
#[derive(Clone, Default)]
pub(super) struct FrameReservationQueue(Arc<Mutex<VecDeque<Admission>>>);

struct Admission {
    kind: Kind,
    /// The number of the frame's bytes that were checked.
    bytes: usize,
    result: Result<BytePermit, Refused>,
}

impl FrameReservationQueue {
    /// Adds the admission result for the first `bytes` of a frame.
    pub(super) fn push(&self, kind: Kind, bytes: usize, result: Result<BytePermit, Refused>) {
        self.0.lock().push_back(Admission { kind, bytes, result });
    }

    /// Whether the reservation of the last frame covers all its further bytes.
    pub(super) fn is_last_overdrawn(&self) -> bool {
        self.0.lock().back().is_some_and(|last| last.result.as_ref().is_ok_and(BytePermit::is_overdrawn))
    }

    /// Returns the kind of the frame that is arriving, and the bytes that it holds.
    fn arriving(&self) -> Option<(Kind, u64)> {
        let held = |last: &Admission| last.result.as_ref().map_or(0, |permit| permit.bytes().max(last.bytes as u64));
        self.0.lock().back().map(|last| (last.kind, held(last)))
    }

    /// Adds the admission result for the last frame's bytes up to `end`; an error applies to the entire frame.
    pub(super) fn extend_last_reservation(&self, end: usize, more: Result<BytePermit, Refused>) {
        let mut queue = self.0.lock();
        let last = queue.back_mut().expect("admission check should have run for the frame's first bytes");
        last.bytes = end;
        match (&mut last.result, more) {
            (Ok(permit), Ok(more)) => permit.merge(more),
            (last, Err(error)) => *last = Err(error),
            (Err(_), Ok(_)) => {}
        }
    }

    pub(super) fn pop(&self) -> Result<BytePermit, Refused> {
        let admission = self.0.lock().pop_front();
        admission.expect("admission check should have run for every received frame").result
    }
}

/// A request whose response has not been sent yet. It is boxed in its channel, which keeps 64 or more slots once used.
pub(super) struct InFlightRequest {
    correlation: u32,
    kind: Kind,
    received: Instant,
    response: PendingResponse,
    /// Permits that count the request against the stream's and the connection's limits.
    permits: [OwnedSemaphorePermit; 2],
}

/// Receives the next frame, or the ordinary end of the stream.
pub(super) async fn receive_request(
    receiver: &mut dyn FrameReceiver,
    admissions: &FrameReservationQueue,
    pools: &Pools,
) -> Result<Result<Frame, StreamClosed>, ClientFault> {
    let mut receive = receiver.receive();
    // The wait for a frame's first bytes is idle time, not a transfer.
    let started = poll_fn(|context| match receive.poll_unpin(context) {
        Poll::Ready(received) => Poll::Ready(Ok(received)),
        Poll::Pending => admissions.arriving().map_or(Poll::Pending, |(kind, _)| Poll::Ready(Err(kind))),
    });
    let received = match started.await {
        Ok(received) => received,
        Err(kind) => {
            let held = || admissions.arriving().map_or(0, |(_, held)| held);
            let watched = pools.for_request(kind).watch_receive(held, &mut receive).await;
            watched.map_err(|evicted| ClientFault { request: Some(kind), reason: evicted.to_string() })?
        }
    };
    drop(receive);

    match received.as_ref().err().and_then(|error| ClientFault::of_receiver(receiver, error)) {
        Some(fault) => Err(fault),
        None => Ok(received),
    }
}

/// Reads requests and passes each to `handle`, until the stream or the connection closes, or the connection must be
/// closed. `handle` returns `None` for frames that need no response.
pub(super) async fn read_requests(
    mut receiver: Box<dyn FrameReceiver>,
    (admissions, pools): (FrameReservationQueue, Pools),
    throttle: &Throttle,
    connection_permits: Arc<Semaphore>,
    pending: mpsc::UnboundedSender<Box<InFlightRequest>>,
    mut closed: watch::Receiver<bool>,
    mut handle: impl FnMut(Frame, Result<BytePermit, Refused>) -> Result<Option<PendingResponse>, ClientFault>,
) -> Result<(), ClientFault> {
    let stream_permits = Arc::new(Semaphore::new(REQUESTS_PER_STREAM_MAX));
    let mut was_held = false;
    let requests = async {
        loop {
            let Ok(stream_permit) = stream_permits.clone().acquire_owned().await else { return Ok(()) };
            let received = throttle.receive_request(&mut *receiver, (&admissions, &pools), &mut was_held).await?;
            let Ok(frame) = received else { return Ok(()) };
            let Ok(connection_permit) = connection_permits.clone().acquire_owned().await else { return Ok(()) };
            let correlation = frame.correlation_id;
            let kind = frame.message.kind();
            let received = clock::now();
            if let Some(response) = handle(frame, admissions.pop())? {
                let permits = [stream_permit, connection_permit];
                let _ = pending.send(Box::new(InFlightRequest { correlation, kind, received, response, permits }));
            }
        }
    };

    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => Ok(()),
        result = requests => result,
    }
}

/// The frames sent in one write.
#[derive(Default)]
struct WriteBatch {
    frames: Vec<Frame>,
    permits: Vec<BytePermit>,
    request_permits: Vec<[OwnedSemaphorePermit; 2]>,
    bytes: usize,
    /// Bytes of push deliveries among these frames.
    pushed_bytes: u64,
}

impl WriteBatch {
    fn add_delivery(&mut self, push: PushedDelivery) {
        self.bytes += push.body.iter().map(Bytes::len).sum::<usize>();
        self.pushed_bytes += push.backlog_bytes();
        self.frames.push(Frame::new(push.correlation_id, push.delivery).with_body(push.body));
        self.permits.extend(push.permit);
    }

    fn add_queued_deliveries(&mut self, pushes: &mut mpsc::UnboundedReceiver<PushedDelivery>) {
        while let Ok(push) = pushes.try_recv() {
            self.add_delivery(push);
        }
    }

    fn add_response(&mut self, pending: InFlightRequest, response: Response) {
        self.bytes += response.body.iter().map(Bytes::len).sum::<usize>();
        let Response { message, body, permit } = response;
        self.frames.push(Frame { correlation_id: pending.correlation, message, body });
        self.permits.extend(permit);
        self.request_permits.push(pending.permits);
    }
}

/// Waits for the response to the oldest request, and returns both.
async fn next_response(waiting: &mut VecDeque<InFlightRequest>, metrics: &Metrics) -> (InFlightRequest, Response) {
    let response = match waiting.front_mut().map(|oldest| &mut oldest.response) {
        None => std::future::pending().await,
        Some(PendingResponse::Deferred(response)) => response.await,
        Some(PendingResponse::Ready(response)) => std::mem::replace(response, Response::new(Done {})),
    };
    let pending = waiting.pop_front().expect("queue was checked to be non-empty");
    request_metrics::record_native(metrics, pending.kind, pending.received, &response.message);
    (pending, response)
}

/// Sends responses and push deliveries until the stream has closed and all its responses are sent, or the
/// connection must be closed.
pub(super) async fn write_responses(
    mut sender: Box<dyn FrameSender>,
    mut pending: mpsc::UnboundedReceiver<Box<InFlightRequest>>,
    mut pushes: mpsc::UnboundedReceiver<PushedDelivery>,
    (metrics, pools, throttle): (Metrics, Pools, &Throttle),
    on_written: impl Fn(u64),
) -> Result<(), ClientFault> {
    let mut waiting = VecDeque::new();
    let mut more_requests = true;
    let mut more_pushes = true;

    loop {
        let mut batch = WriteBatch::default();
        tokio::select! {
            biased;
            push = pushes.recv(), if more_pushes => match push {
                Some(push) => batch.add_delivery(push),
                None => more_pushes = false,
            },
            // Cancel-safe: a request stays at the front until its response is ready.
            (request, response) = next_response(&mut waiting, &metrics), if !waiting.is_empty() => {
                // Deliveries queued before the response was ready go first.
                batch.add_queued_deliveries(&mut pushes);
                batch.add_response(request, response);
            }
            request = pending.recv(), if more_requests => match request {
                Some(request) => waiting.push_back(*request),
                None => more_requests = false,
            },
            else => return Ok(()),
        }

        while batch.bytes < limits::WRITER_YIELD_BYTES {
            while let Ok(request) = pending.try_recv() {
                waiting.push_back(*request);
            }
            let Some((request, response)) = next_response(&mut waiting, &metrics).now_or_never() else { break };
            batch.add_queued_deliveries(&mut pushes);
            batch.add_response(request, response);
        }

        if batch.frames.is_empty() {
            if more_requests || !waiting.is_empty() {
                continue;
            }
            batch.add_queued_deliveries(&mut pushes);
            if batch.frames.is_empty() {
                return Ok(());
            }
        }

        let WriteBatch { mut frames, permits, request_permits, bytes, pushed_bytes } = batch;
        throttle.report(&mut frames);
        // Only this stream closes: a client cancels a request by dropping its stream. `send` itself disconnects a
        // client that reads nothing.
        let sent = pools.watch_send(bytes, sender.send(frames)).await;
        let fault = |reason| ClientFault { request: None, reason };
        match sent {
            Ok(Ok(())) => {}
            Ok(Err(StreamClosed(reason))) if sender.has_timed_out() => return Err(fault(reason)),
            Ok(Err(_)) => return Ok(()),
            Err(Evicted) => return Err(fault(Evicted.to_string())),
        }
        drop((permits, request_permits));
        if pushed_bytes > 0 {
            on_written(pushed_bytes);
        }
    }
}

/// Wraps a future as a pending response.
pub(super) fn deferred_response<T: Into<Response> + 'static>(
    response: impl Future<Output = T> + 'static,
) -> PendingResponse {
    PendingResponse::Deferred(Box::pin(response.map(Into::into)))
}
