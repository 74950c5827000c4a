//! A simulated network path of limited bandwidth, which carries one record batch at a time in each direction. Frames
//! without records do not wait, since the streams of a real connection are interleaved.

use crate::{
    client::pool::lock,
    wire::{Connection, Frame, Gate, Link, LinkClosed, LinkReceiver, LinkSender},
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Bandwidth limit for one direction of a connection.
pub(super) struct Line {
    bytes_per_second: u32,
    free_at: Mutex<Instant>,
}

impl Line {
    pub(super) fn new(bytes_per_second: u32) -> Arc<Self> {
        Arc::new(Self { bytes_per_second, free_at: Mutex::new(Instant::now()) })
    }

    /// Queues these frames after all earlier ones, and returns the time at which they arrive.
    fn through(&self, frames: &[Frame]) -> Instant {
        let bytes: usize = frames.iter().flat_map(|frame| &frame.body).map(bytes::Bytes::len).sum();
        if bytes == 0 {
            return Instant::now();
        }
        let takes = Duration::from_secs(1) * u32::try_from(bytes).unwrap() / self.bytes_per_second;
        let mut free_at = lock(&self.free_at);
        *free_at = Instant::now().max(*free_at) + takes;
        *free_at
    }
}

/// A connection with limited bandwidth: a `Throttle` for each direction.
pub(super) struct Slow {
    pub(super) inner: Arc<dyn Connection>,
    pub(super) up: Arc<Line>,
    pub(super) down: Arc<Line>,
}

impl Connection for Slow {
    fn open(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        Box::pin(async move {
            let Link { sender, receiver } = self.inner.open().await?;
            Ok(Link {
                sender: Box::new(SlowSender { inner: sender, line: self.up.clone() }),
                receiver: Box::new(SlowReceiver { inner: receiver, line: self.down.clone(), coming: None }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct SlowSender {
    inner: Box<dyn LinkSender>,
    line: Arc<Line>,
}

impl LinkSender for SlowSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move {
            for frame in frames {
                sleep_until(self.line.through(std::slice::from_ref(&frame))).await;
                self.inner.send(vec![frame]).await?;
            }
            Ok(())
        })
    }
}

struct SlowReceiver {
    inner: Box<dyn LinkReceiver>,
    line: Arc<Line>,
    coming: Option<(Frame, Instant)>,
}

impl LinkReceiver for SlowReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, LinkClosed>> {
        Box::pin(async move {
            let at = match &self.coming {
                Some((_, at)) => *at,
                None => {
                    let frame = self.inner.receive().await?;
                    let at = self.line.through(std::slice::from_ref(&frame));
                    self.coming.insert((frame, at)).1
                }
            };
            sleep_until(at).await;
            Ok(self.coming.take().expect("a frame should be in flight").0)
        })
    }

    fn is_arriving(&self) -> bool {
        self.coming.is_some()
    }

    fn set_gate(&mut self, gate: Gate) {
        self.inner.set_gate(gate);
    }
}
