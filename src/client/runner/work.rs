//! A record in the hands of a handler, with the signal that cancels its attempt.
//!
//! Programs construct and destructure both `Work` and `Delivery`, so neither can have another field. The signal is
//! attached to the record's topic name instead, and so survives clones and destructuring.

use super::Attempt;
use crate::Delivery;
use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};
use tokio::sync::Notify;

/// A record of a work queue or a consumer group, as a closure or an actor receives it. It dereferences to its
/// [`Delivery`]. The record is done when the handler's result is `Ok`, or when a transaction that
/// [completes](crate::Transaction::complete) it has committed.
///
/// # Cancellation
/// Work is cancelled when it exceeds its time limit, when its lease or partition is lost, and when a shutdown can wait
/// no longer. The handler's future is then dropped, where that is possible. Code that blocks its thread, and an actor
/// behind a plain `Recipient`, must stop by themselves, and return any error.
///
/// Until the handler has stopped, the record counts towards the concurrency, and later records of its key or partition
/// wait. A handler that still returns `Ok` completes the record.
#[derive(Clone, Debug)]
pub struct Work(pub Delivery);

impl Work {
    pub(super) fn of_attempt(mut record: Delivery, signal: Arc<Signal>) -> Self {
        record.topic = record.topic.with_attachment(signal);
        Self(record)
    }

    fn signal(&self) -> Option<Arc<Signal>> {
        self.0.topic.attachment()
    }

    pub(crate) fn attempt(&self) -> Weak<Attempt> {
        self.signal().map(|signal| signal.attempt.clone()).unwrap_or_default()
    }

    /// Whether the handler should stop. This also becomes true while the handler blocks its thread. Work that a unit
    /// test has constructed is never cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.cancellation_check()()
    }

    pub(crate) fn cancellation_check(&self) -> impl Fn() -> bool + use<> {
        let signal = self.signal();
        move || signal.as_ref().is_some_and(|signal| signal.is_cancelled.load(SeqCst))
    }

    /// Resolves when the handler should stop. A handler that has called this gets up to a second to clean up before its
    /// future is dropped; after a lost lease or partition, 50 ms. Cancel safe.
    pub fn cancelled(&self) -> impl Future<Output = ()> + Send + use<> {
        let signal = self.signal().inspect(|signal| signal.is_awaited.store(true, SeqCst));
        async move {
            match signal {
                Some(signal) => signal.cancelled().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Returns a guard for work that runs outside of the handler's future, and so does not stop when that is dropped.
    /// The handler counts as running until the guard is dropped too.
    ///
    /// ```no_run
    /// # use highwater_client::*;
    /// # fn resize(_: &Work) -> HandlerResult { Ok(()) }
    /// async fn handle(image: Work) -> HandlerResult {
    ///     let guard = image.guard();
    ///     tokio::task::spawn_blocking(move || {
    ///         let _guard = guard;
    ///         resize(&image)
    ///     })
    ///     .await?
    /// }
    /// ```
    pub fn guard(&self) -> WorkGuard {
        WorkGuard(self.attempt().upgrade())
    }
}

impl Deref for Work {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.0
    }
}

/// Keeps a record in progress until it is dropped; see [`Work::guard`].
#[must_use = "the guard has no effect once it is dropped"]
pub struct WorkGuard(Option<Arc<Attempt>>);

impl fmt::Debug for WorkGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WorkGuard").field(&self.0.as_deref().map(Attempt::record)).finish()
    }
}

/// The cancellation of an attempt. It outlives the attempt for as long as the application keeps the record.
pub(super) struct Signal {
    attempt: Weak<Attempt>,
    is_cancelled: AtomicBool,
    is_awaited: AtomicBool,
    changed: Notify,
}

impl Signal {
    pub(super) fn new(attempt: Weak<Attempt>) -> Arc<Self> {
        Arc::new(Self { attempt, is_cancelled: false.into(), is_awaited: false.into(), changed: Notify::new() })
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited.load(SeqCst)
    }

    /// Returns whether this is the first call.
    pub(super) fn cancel(&self) -> bool {
        let was_cancelled = self.is_cancelled.swap(true, SeqCst);
        self.changed.notify_waiters();
        !was_cancelled
    }

    pub(super) async fn cancelled(&self) {
        let changed = self.changed.notified();
        if !self.is_cancelled.load(SeqCst) {
            changed.await;
        }
    }
}
