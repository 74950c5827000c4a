//! A simulated network path of limited bandwidth, which carries one record batch at a time in each direction. Frames
//! without records do not wait, since the streams of a real connection are interleaved.

use futures_util::future::BoxFuture;
use highwater_protocol::wire::{
    AdmissionCheck, Connection, Frame, FrameReceiver, FrameSender, FrameStream, StreamClosed,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Bandwidth limit for one direction of a connection.
pub(super) struct Throttle {
    bytes_per_second: u32,
    busy_until: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: u32) -> Arc<Self> {
        Arc::new(Self { bytes_per_second, busy_until: Mutex::new(Instant::now()) })
    }

    /// Queues these frames after all earlier ones, and returns the time at which they arrive.
    fn reserve(&self, frames: &[Frame]) -> Instant {
        let bytes: usize = frames.iter().flat_map(|frame| &frame.body).map(bytes::Bytes::len).sum();
        if bytes == 0 {
            return Instant::now();
        }
        let transmit_time = Duration::from_secs(1) * u32::try_from(bytes).unwrap() / self.bytes_per_second;
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + transmit_time;
        *busy_until
    }
}

/// A connection with limited bandwidth: a `Throttle` for each direction.
pub(super) struct ThrottledConnection {
    pub(super) inner: Arc<dyn Connection>,
    pub(super) upstream: Arc<Throttle>,
    pub(super) downstream: Arc<Throttle>,
}

impl Connection for ThrottledConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let FrameStream { sender, receiver } = self.inner.open().await?;
            Ok(FrameStream {
                sender: Box::new(ThrottledSender { inner: sender, throttle: self.upstream.clone() }),
                receiver: Box::new(ThrottledReceiver {
                    inner: receiver,
                    throttle: self.downstream.clone(),
                    in_flight: None,
                }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct ThrottledSender {
    inner: Box<dyn FrameSender>,
    throttle: Arc<Throttle>,
}

impl FrameSender for ThrottledSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(async move {
            for frame in frames {
                sleep_until(self.throttle.reserve(std::slice::from_ref(&frame))).await;
                self.inner.send(vec![frame]).await?;
            }
            Ok(())
        })
    }
}

struct ThrottledReceiver {
    inner: Box<dyn FrameReceiver>,
    throttle: Arc<Throttle>,
    in_flight: Option<(Frame, Instant)>,
}

impl FrameReceiver for ThrottledReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(async move {
            let arrives_at = match &self.in_flight {
                Some((_, arrives_at)) => *arrives_at,
                None => {
                    let frame = self.inner.receive().await?;
                    let arrives_at = self.throttle.reserve(std::slice::from_ref(&frame));
                    self.in_flight.insert((frame, arrives_at)).1
                }
            };
            sleep_until(arrives_at).await;
            Ok(self.in_flight.take().expect("a frame should be in flight").0)
        })
    }

    fn is_arriving(&self) -> bool {
        self.in_flight.is_some()
    }

    fn set_gate(&mut self, gate: AdmissionCheck) {
        self.inner.set_gate(gate);
    }
}
