//! Serving of one stream of a native connection: reads requests, and writes their responses in order, with push
//! deliveries in between.

use crate::{
    api::{Message, Refused},
    limits,
    runtime::BytePermit,
    session::Push,
    wire::{Frame, LinkReceiver, LinkSender},
};
use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use parking_lot::Mutex;
use std::{collections::VecDeque, future::Future, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

/// Maximum in-flight requests of a stream; at the limit the stream is not read.
pub(super) const REQUESTS_PER_LINK_MAX: usize = 256;

/// A response to a request; `permit`, the reservation of its memory, is held until the response is sent.
pub(super) struct Reply {
    pub(super) message: Message,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

impl Reply {
    pub(super) fn new(message: impl Into<Message>) -> Self {
        Self { message: message.into(), body: Vec::new(), permit: None }
    }
}

impl From<Refused> for Reply {
    fn from(refused: Refused) -> Self {
        Self::new(refused)
    }
}

/// A response that is ready, or a future of one. The future is polled once its request is the stream's oldest in-flight
/// request.
pub(super) enum PendingAnswer {
    Now(Reply),
    Later(LocalBoxFuture<'static, Reply>),
}

impl<T: Into<Reply>> From<T> for PendingAnswer {
    fn from(reply: T) -> Self {
        Self::Now(reply.into())
    }
}

/// The admission results of received frames, in order: for each frame a reservation of its memory, or an error.
#[derive(Clone, Default)]
pub(super) struct Judged(Arc<Mutex<VecDeque<Result<BytePermit, Refused>>>>);

impl Judged {
    pub(super) fn push(&self, judged: Result<BytePermit, Refused>) {
        self.0.lock().push_back(judged);
    }

    /// Adds the admission result for more bytes of the last frame; an error applies to the entire frame.
    pub(super) fn grow(&self, more: Result<BytePermit, Refused>) {
        let mut judged = self.0.lock();
        let last = judged.back_mut().expect("admission check should have run for the frame's first bytes");
        match (last, more) {
            (Ok(permit), Ok(more)) => permit.merge(more),
            (last, Err(refused)) => *last = Err(refused),
            (Err(_), Ok(_)) => {}
        }
    }

    pub(super) fn next(&self) -> Result<BytePermit, Refused> {
        let judged = self.0.lock().pop_front();
        judged.expect("admission check should have run for every received frame")
    }
}

/// A request whose response has not been sent yet.
pub(super) struct Pending {
    correlation: u32,
    answer: PendingAnswer,
    /// Permits that count the request against the stream's and the connection's limits.
    _counted: [OwnedSemaphorePermit; 2],
}

/// Reads requests and passes each to `handle`, until the stream or the connection closes. `handle` returns `None` for
/// frames that need no response.
pub(super) async fn read(
    mut receiver: Box<dyn LinkReceiver>,
    judged: Judged,
    of_connection: Arc<Semaphore>,
    pending: mpsc::UnboundedSender<Pending>,
    mut over: watch::Receiver<bool>,
    mut take: impl FnMut(Frame, Result<BytePermit, Refused>) -> Option<PendingAnswer>,
) {
    let of_link = Arc::new(Semaphore::new(REQUESTS_PER_LINK_MAX));
    let requests = async {
        loop {
            let Ok(one) = of_link.clone().acquire_owned().await else { return };
            let Ok(frame) = receiver.receive().await else { return };
            let Ok(other) = of_connection.clone().acquire_owned().await else { return };
            let correlation = frame.correlation;
            if let Some(answer) = take(frame, judged.next()) {
                let _ = pending.send(Pending { correlation, answer, _counted: [one, other] });
            }
        }
    };

    tokio::select! {
        biased;
        _ = over.wait_for(|over| *over) => {}
        () = requests => {}
    }
}

/// The frames sent in one write.
#[derive(Default)]
struct Outgoing {
    frames: Vec<Frame>,
    permits: Vec<BytePermit>,
    counted: Vec<[OwnedSemaphorePermit; 2]>,
    bytes: usize,
    /// Bytes of push deliveries among these frames.
    pushed: u64,
}

impl Outgoing {
    fn push(&mut self, push: Push) {
        self.bytes += push.body.iter().map(Bytes::len).sum::<usize>();
        self.pushed += u64::from(push.delivery.partition.bytes);
        self.frames.push(Frame::new(push.correlation, push.delivery).with_body(push.body));
        self.permits.extend(push.permit);
    }

    fn answer(&mut self, pending: Pending, reply: Reply) {
        self.bytes += reply.body.iter().map(Bytes::len).sum::<usize>();
        let Reply { message, body, permit } = reply;
        self.frames.push(Frame { correlation: pending.correlation, message, body });
        self.permits.extend(permit);
        self.counted.push(pending._counted);
    }
}

/// Waits for the response to the oldest request, and returns both.
async fn oldest(waiting: &mut VecDeque<Pending>) -> (Pending, Reply) {
    let reply = match waiting.front_mut() {
        None => std::future::pending().await,
        Some(Pending { answer: PendingAnswer::Later(reply), .. }) => Some(reply.await),
        Some(_) => None,
    };
    let mut pending = waiting.pop_front().expect("queue was checked to be non-empty");
    let reply =
        match (reply, std::mem::replace(&mut pending.answer, PendingAnswer::Later(Box::pin(std::future::pending())))) {
            (Some(reply), _) | (None, PendingAnswer::Now(reply)) => reply,
            (None, PendingAnswer::Later(_)) => unreachable!("deferred response was awaited above"),
        };
    (pending, reply)
}

/// Sends responses and push deliveries until the stream has closed and all its responses are sent.
pub(super) async fn write(
    mut sender: Box<dyn LinkSender>,
    mut pending: mpsc::UnboundedReceiver<Pending>,
    mut pushes: mpsc::UnboundedReceiver<Push>,
    written: impl Fn(u64),
) {
    let mut waiting = VecDeque::new();
    let mut more = true;
    let mut more_pushes = true;

    loop {
        let mut outgoing = Outgoing::default();
        tokio::select! {
            biased;
            push = pushes.recv(), if more_pushes => match push {
                Some(push) => outgoing.push(push),
                None => more_pushes = false,
            },
            // Cancel-safe: a request stays at the front until its response is ready.
            (request, reply) = oldest(&mut waiting), if !waiting.is_empty() => {
                // Deliveries queued before the response was ready go first.
                while let Ok(push) = pushes.try_recv() {
                    outgoing.push(push);
                }
                outgoing.answer(request, reply);
            }
            request = pending.recv(), if more => match request {
                Some(request) => waiting.push_back(request),
                None => more = false,
            },
            else => return,
        }

        while outgoing.bytes < limits::WRITER_YIELD_BYTES {
            while let Ok(request) = pending.try_recv() {
                waiting.push_back(request);
            }
            let Some((request, reply)) = oldest(&mut waiting).now_or_never() else { break };
            while let Ok(push) = pushes.try_recv() {
                outgoing.push(push);
            }
            outgoing.answer(request, reply);
        }

        if outgoing.frames.is_empty() {
            if !more && waiting.is_empty() {
                while let Ok(push) = pushes.try_recv() {
                    outgoing.push(push);
                }
                if outgoing.frames.is_empty() {
                    return;
                }
            } else {
                continue;
            }
        }

        let Outgoing { frames, permits, counted, pushed, .. } = outgoing;
        // Only this stream closes: a client cancels a request by dropping its stream. `send` itself disconnects a
        // client that reads nothing.
        if sender.send(frames).await.is_err() {
            return;
        }
        drop((permits, counted));
        if pushed > 0 {
            written(pushed);
        }
    }
}

/// Wraps a future as a pending response.
pub(super) fn later<T: Into<Reply> + 'static>(reply: impl Future<Output = T> + 'static) -> PendingAnswer {
    PendingAnswer::Later(Box::pin(reply.map(Into::into)))
}
