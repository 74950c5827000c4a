//! The intake: a worker's or consumer's records, shared by loops that each handle one record at a time.
//!
//! A loop takes a record only when it is free, so no record waits behind a handler that blocks, and a busy loop never
//! waits for another thread.

use super::{Attempt, Claim, Runner, Work};
use crate::{
    ClientState, Delivery,
    shutdown::{Component, Phase},
};
use futures_util::future::BoxFuture;
use highwater_protocol::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::{
    ops::Deref,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::sync::{Notify, watch};

/// Interval at which a waiting loop checks for records, because the loop that was woken for them may be blocked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Claimed = (Delivery, Box<dyn Claim>);

/// A worker or consumer. Dropping it ends its deliveries, but not the claims that it has handed out.
pub(crate) trait Source: Send {
    /// Polls for a record; `None` after the client's shutdown.
    fn poll_claim(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Claimed>>>;
}

pub(crate) struct Intake {
    runner: Arc<Runner>,
    /// Absent once the intake has ended.
    source: Mutex<Option<Box<dyn Source>>>,
    wakeup: Arc<Wakeup>,
    result: watch::Sender<Option<Result<()>>>,
    /// Each loop holds a receiver.
    loops: watch::Sender<()>,
}

/// Wakes one of the waiting loops.
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Intake {
    /// Has `start_loops` start the loops, and waits for an error or the end of the client's shutdown.
    /// If the future is dropped, the loops finish their current records.
    pub(crate) async fn run(
        client: Arc<ClientState>,
        source: Box<dyn Source>,
        start_loops: impl FnOnce(&Arc<Self>) -> Result<()> + Send,
    ) -> Result<()> {
        let intake = EndOnDrop(Arc::new(Self {
            runner: Runner::new(client),
            source: Mutex::new(Some(source)),
            wakeup: Arc::new(Wakeup(Notify::new())),
            result: watch::Sender::new(None),
            loops: watch::Sender::new(()),
        }));
        intake.0.client().components.register(Phase::Handlers, &intake.0);

        start_loops(&intake.0)?;
        intake.0.ended().await?;
        intake.0.client().wait_for_shutdown().await;
        Ok(())
    }

    pub(crate) fn client(&self) -> &ClientState {
        &self.runner.client
    }

    /// Returns the handle for one loop, which a shutdown waits for.
    pub(crate) fn add_loop(self: &Arc<Self>) -> LoopHandle {
        LoopHandle { intake: EndOnDrop(self.clone()), _running: self.loops.subscribe() }
    }

    /// Waits for a record; `None` once the intake has ended. Cancel safe.
    pub(crate) async fn next(&self) -> Option<(Arc<Attempt>, Work)> {
        let waker = Waker::from(self.wakeup.clone());
        loop {
            // The source has not got this task's waker, so it cannot make the task yield.
            tokio::task::coop::consume_budget().await;
            let woken = self.wakeup.0.notified();
            let polled = std::future::poll_fn(|_| {
                let mut source = self.source.lock();
                Poll::Ready(source.as_mut().map(|source| source.poll_claim(&mut Context::from_waker(&waker))))
            });

            match tokio::task::unconstrained(polled).await? {
                Poll::Ready(Some(Ok((record, claim)))) => {
                    // There may be more.
                    waker.wake_by_ref();
                    return Some(self.runner.begin(record, claim));
                }
                Poll::Ready(Some(Err(error))) => self.end(Err(error)),
                Poll::Ready(None) => self.end(Ok(())),
                Poll::Pending => _ = tokio::time::timeout(RECHECK_INTERVAL, woken).await,
            }
        }
    }

    /// Ends the intake. Only the first result counts.
    pub(crate) fn end(&self, result: Result<()>) {
        let Some(source) = self.source.lock().take() else { return };
        drop(source);
        self.result.send_replace(Some(result));
        self.wakeup.0.notify_waiters();
    }

    pub(crate) async fn ended(&self) -> Result<()> {
        let mut result = self.result.subscribe();
        result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone()).unwrap_or(Ok(()))
    }
}

impl Component for Intake {
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        self.end(Ok(()));
        Box::pin(async move {
            self.loops.closed().await;
            Ok(())
        })
    }
}

struct EndOnDrop(Arc<Intake>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end(Err(Error::new(ErrorKind::Closed, "the thread or task of a handler has ended")));
    }
}

pub(crate) struct LoopHandle {
    intake: EndOnDrop,
    _running: watch::Receiver<()>,
}

impl Deref for LoopHandle {
    type Target = Intake;

    fn deref(&self) -> &Intake {
        &self.intake.0
    }
}
