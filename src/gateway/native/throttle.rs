//! Quotas on a native connection: a request over its quota stays unread in its stream, and responses report for how
//! long the connection was held.
//!
//! The streams of a QUIC connection share one receive window. Unread produce requests would fill it, and block the
//! heartbeats and lease renewals on other streams, so the window grows by a stream's window for each stream that is
//! held. The node's [budget](Pools::held_stream_bytes) bounds that memory.

use super::stream::{ClientFault, FrameReservationQueue, receive_request};
use bytes::Bytes;
use futures_util::FutureExt;
use highwater_broker::quota::{ClientMeter, Pools};
use highwater_protocol::{
    api::{Kind, Message},
    wire::{Connection, Frame, FrameReceiver, StreamClosed, quic::STREAM_WINDOW},
};
use std::{cell::RefCell, sync::Arc};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of times that a connection's window grows: the number of streams on which a client produces.
const WIDENINGS_MAX: usize = 16;

/// The quota enforcement of one connection.
pub(super) struct Throttle {
    meter: ClientMeter,
    connection: Arc<dyn Connection>,
    /// The connection's part of the node's budget. A window cannot be taken back, so it is held until the end.
    widenings: RefCell<Vec<OwnedSemaphorePermit>>,
}

impl Throttle {
    pub(super) fn new(meter: ClientMeter, connection: Arc<dyn Connection>) -> Self {
        Self { meter, connection, widenings: RefCell::default() }
    }

    /// Receives a stream's next request once the client's quotas allow it. `was_held` is the stream's own state.
    pub(super) async fn receive_request(
        &self,
        receiver: &mut dyn FrameReceiver,
        (admissions, pools): (&FrameReservationQueue, &Pools),
        was_held: &mut bool,
    ) -> Result<Result<Frame, StreamClosed>, ClientFault> {
        let peeked = if self.meter.is_limited() { receiver.peek_header().await } else { Ok(None) };
        let header = match peeked {
            Ok(header) => header,
            Err(closed) => return ClientFault::of_receiver(receiver, &closed).map_or(Ok(Err(closed)), Err),
        };
        if let Some(header) = header {
            self.admit(header.kind, header.body_len.into(), pools, was_held).await;
        }

        let received = receive_request(receiver, admissions, pools).await?;
        if let (None, Ok(frame)) = (header, &received) {
            self.admit(frame.message.kind(), body_bytes(frame), pools, was_held).await;
        }
        Ok(received)
    }

    /// Tells the client, in the first of `frames` that has a field for it, for how long it was held.
    pub(super) fn report(&self, frames: &mut [Frame]) {
        for frame in frames {
            if let Some(throttled_ms) = frame.message.throttled_ms_mut() {
                *throttled_ms = self.meter.take_throttled_ms();
            } else if matches!(frame.message, Message::ReceivedReplies(_)) {
                self.meter.record_fetched(body_bytes(frame));
            }
        }
    }

    async fn admit(&self, kind: Kind, bytes: u64, pools: &Pools, was_held: &mut bool) {
        let mut admitted = std::pin::pin!(self.meter.admit(kind, bytes));
        if (&mut admitted).now_or_never().is_none() {
            if kind.carries_batches() && !*was_held {
                *was_held = self.widen_window(pools);
            }
            admitted.await;
        }
    }

    fn widen_window(&self, pools: &Pools) -> bool {
        let mut widenings = self.widenings.borrow_mut();
        let permit = pools.held_stream_bytes.clone().try_acquire_many_owned(STREAM_WINDOW).ok();
        let permit = permit.filter(|_| widenings.len() < WIDENINGS_MAX && self.connection.widen_receive_window());
        permit.map(|permit| widenings.push(permit)).is_some()
    }
}

fn body_bytes(frame: &Frame) -> u64 {
    frame.body.iter().map(Bytes::len).sum::<usize>() as u64
}
