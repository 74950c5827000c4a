//! A [`Bucket`] that connections on any thread share, with a queue of those that wait for it.
//!
//! **Invariants**
//! - While the bucket is not in debt and nobody waits, admission takes no lock.
//! - Waiters are admitted in the order of their arrival, so that no connection starves. A cancelled wait is not charged.

use super::rate::Bucket;
use highwater_protocol::clock;
use std::{
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// The interval at which the first waiter checks whether the rate was raised.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One rate limit.
pub(super) struct Limiter {
    origin: Instant,
    /// Units per second; never 0.
    rate: AtomicU64,
    /// The field of a [`Bucket`].
    full_at: AtomicU64,
    /// A single permit, which the first waiter holds.
    queue: Semaphore,
    /// The units in all [`Backlog`]s.
    backlog: AtomicU64,
}

impl Limiter {
    pub(super) fn new(rate: u64) -> Self {
        Self {
            origin: clock::now(),
            rate: rate.into(),
            full_at: AtomicU64::new(0),
            queue: Semaphore::new(1),
            backlog: AtomicU64::new(0),
        }
    }

    pub(super) fn rate(&self) -> NonZeroU64 {
        NonZeroU64::new(self.rate.load(Relaxed)).unwrap_or(NonZeroU64::MIN)
    }

    pub(super) fn set_rate(&self, rate: u64) {
        let old = self.rate();
        if self.rate.swap(rate, Relaxed) != rate {
            self.update(|bucket, now| bucket.change_rate(now, old, self.rate()));
        }
    }

    /// Returns the time until the bucket is out of debt.
    pub(super) fn delay(&self) -> Duration {
        self.bucket().delay(self.now())
    }

    /// Whether the limiter remembers no use.
    pub(super) fn is_idle(&self) -> bool {
        self.bucket().is_full(self.now())
    }

    pub(super) fn charge(&self, amount: u64) {
        if amount > 0 {
            self.update(|bucket, now| bucket.charge(now, amount, self.rate()));
        }
    }

    /// Charges `amount` if that needs no wait.
    pub(super) fn try_admit(&self, amount: u64) -> bool {
        let is_free = self.queue.available_permits() > 0 && self.delay().is_zero();
        if is_free {
            self.charge(amount);
        }
        is_free
    }

    /// Waits for earlier waiters and for the end of the debt, and then charges `amount`. Cancel safe.
    pub(super) async fn admit(&self, amount: u64) {
        let _turn = self.queue.acquire().await;
        loop {
            match self.delay() {
                Duration::ZERO => return self.charge(amount),
                delay => tokio::time::sleep(delay.min(RECHECK_INTERVAL)).await,
            }
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(clock::now().saturating_duration_since(self.origin).as_nanos()).unwrap_or(u64::MAX)
    }

    fn bucket(&self) -> Bucket {
        Bucket { full_at: self.full_at.load(Relaxed) }
    }

    fn update(&self, change: impl Fn(Bucket, u64) -> Bucket) {
        let now = self.now();
        let _ = self.full_at.try_update(Relaxed, Relaxed, |full_at| Some(change(Bucket { full_at }, now).full_at));
    }
}

/// Work that a gateway has accepted, and that a quota has yet to admit here or at another node. It counts until it is
/// dropped.
#[derive(Default)]
pub struct Backlog(Option<(Arc<Limiter>, u64)>);

impl Backlog {
    /// Adds `amount` to a limiter's backlog, unless that already takes more than a second to admit.
    pub(super) fn reserve(limiter: &Arc<Limiter>, amount: u64) -> Option<Self> {
        let add = |backlog: u64| (backlog <= limiter.rate().get()).then(|| backlog + amount);
        limiter.backlog.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Self(Some((limiter.clone(), amount))))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        if let Some((limiter, amount)) = &self.0 {
            limiter.backlog.fetch_sub(*amount, Relaxed);
        }
    }
}
