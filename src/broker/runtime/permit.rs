//! Back-pressure in bytes: a request takes one permit at admission and holds it until it completes.

use super::fairness::Fairness;
use highwater_protocol::{
    advice::{Advice, Reaction},
    limits,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A budget of bytes from which requests take permits, which bounds their memory. Clones draw on the same budget.
#[derive(Clone)]
pub struct BytePool {
    pub(super) pool: Arc<Pool>,
    /// The separate limit of the single user, such as a connection, that this handle belongs to; `None` for a handle to
    /// the whole pool.
    pub(super) share: Option<Arc<Share>>,
}

pub(super) struct Pool {
    name: &'static str,
    limit: u64,
    /// The free bytes, one semaphore permit each. The semaphore is fair: returned bytes go to the longest waiter, never
    /// to a later arrival.
    free: Semaphore,
    /// The source of ids for shares and transfers.
    last_id: AtomicU64,
    pub(super) fairness: Fairness,
}

#[derive(Default)]
pub(super) struct Share {
    pub(super) id: u64,
    name: &'static str,
    limit: u64,
    pub(super) used: AtomicU64,
    /// The bytes that the user holds outside the pool.
    pub(super) overdrawn: AtomicU64,
    /// The bytes that the user is expected to transfer promptly.
    pub(super) allowance: AtomicU64,
}

/// Bytes that are held outside a pool.
struct Overdraft {
    _turn: OwnedSemaphorePermit,
    share: Option<Arc<Share>>,
    bytes: u64,
}

impl Drop for Overdraft {
    fn drop(&mut self) {
        if let Some(share) = &self.share {
            share.overdrawn.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// The error for a request that needs more bytes than the pool has left.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {pool} pool is full: {requested} bytes requested, {used} of {limit} in use")]
pub struct PoolFull {
    /// The pool's name.
    pub pool: &'static str,
    /// The number of bytes requested.
    pub requested: u64,
    /// The number of bytes that were already in use in the pool or share.
    pub used: u64,
    /// The limit of the pool or share, in bytes.
    pub limit: u64,
}

impl Advice for PoolFull {
    fn reaction(&self) -> Reaction {
        Reaction::Retry { after_ms: 20 }
    }

    fn advice(&self) -> String {
        format!("reduce the bytes in flight, or increase the size of the {} pool in the config", self.pool)
    }
}

impl BytePool {
    /// Creates a pool of `limit` bytes; `name` is for messages and metrics.
    pub fn new(name: &'static str, limit: u64) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS as u64);
        let free = Semaphore::new(usize::try_from(limit).expect("the limit is at most MAX_PERMITS"));
        let pool = Pool { name, limit, free, last_id: AtomicU64::new(0), fairness: Fairness::default() };
        Self { pool: Arc::new(pool), share: None }
    }

    /// Creates a user's share of this pool. The share's `limit` is enforced only while more than half of the pool is
    /// in use.
    pub fn share(&self, name: &'static str, limit: u64) -> Self {
        let share = Share { id: self.next_id(), name, limit, ..Share::default() };
        Self { pool: self.pool.clone(), share: Some(Arc::new(share)) }
    }

    /// Acquires `bytes` (at least [`limits::REQUEST_BYTES_MIN`]), or fails without waiting.
    pub fn try_acquire(&self, bytes: u64) -> Result<BytePermit, PoolFull> {
        self.check_share(bytes)?;
        self.try_acquire_below(bytes, self.pool.limit)
    }

    /// Fails if `bytes` more would exceed the user's share while more than half of the pool is in use.
    pub(super) fn check_share(&self, bytes: u64) -> Result<(), PoolFull> {
        let requested = bytes.max(limits::REQUEST_BYTES_MIN.into());
        let Some(share) = self.share.as_ref().filter(|_| self.total_used() > self.pool.limit / 2) else {
            return Ok(());
        };
        match share.used.load(Relaxed) {
            used if used.saturating_add(requested) <= share.limit => Ok(()),
            used => Err(PoolFull { pool: share.name, requested, used, limit: share.limit }),
        }
    }

    /// Acquires `bytes` if the pool's use then stays within `ceiling`, whatever the user's share.
    pub(super) fn try_acquire_below(&self, bytes: u64, ceiling: u64) -> Result<BytePermit, PoolFull> {
        let requested = bytes.max(limits::REQUEST_BYTES_MIN.into());
        let used = self.total_used();
        let permits = u32::try_from(requested).ok().filter(|_| used + requested <= ceiling);
        let permits = permits.and_then(|permits| self.pool.free.try_acquire_many(permits).ok());
        permits.ok_or(PoolFull { pool: self.pool.name, requested, used, limit: ceiling })?.forget();
        Ok(self.new_permit(requested))
    }

    /// Waits for `bytes`, after all earlier waiters. A request above the pool's size is reduced to that size. The
    /// caller must apply its own deadline.
    pub async fn acquire(&self, bytes: u64) -> BytePermit {
        let bytes = bytes.max(limits::REQUEST_BYTES_MIN.into()).min(self.pool.limit);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.pool.free.acquire_many(permits).await.expect("the semaphore is never closed").forget();
        self.new_permit(permits.into())
    }

    fn new_permit(&self, bytes: u64) -> BytePermit {
        if let Some(share) = &self.share {
            share.used.fetch_add(bytes, Relaxed);
        }
        BytePermit { pool: Some(self.clone()), bytes, overdraft: None }
    }

    /// Creates a permit for `bytes` outside the pool. It and the permits split from it keep `turn`.
    pub(super) fn overdraw(&self, turn: OwnedSemaphorePermit, bytes: u64) -> BytePermit {
        if let Some(share) = &self.share {
            share.overdrawn.fetch_add(bytes, Relaxed);
        }
        let overdraft = Overdraft { _turn: turn, share: self.share.clone(), bytes };
        BytePermit { pool: Some(self.clone()), bytes: 0, overdraft: Some(Arc::new(overdraft)) }
    }

    pub(super) fn next_id(&self) -> u64 {
        self.pool.last_id.fetch_add(1, Relaxed) + 1
    }

    /// Returns the bytes in use in the whole pool.
    pub(super) fn total_used(&self) -> u64 {
        self.pool.limit - self.pool.free.available_permits() as u64
    }

    /// Returns the bytes currently in use; for a share, only its own.
    pub fn used(&self) -> u64 {
        match &self.share {
            Some(share) => share.used.load(Relaxed),
            None => self.total_used(),
        }
    }

    /// The pool's size in bytes.
    pub fn limit(&self) -> u64 {
        self.pool.limit
    }
}

/// A reservation of bytes from a pool, which are released when the permit is dropped.
pub struct BytePermit {
    pool: Option<BytePool>,
    bytes: u64,
    overdraft: Option<Arc<Overdraft>>,
}

impl BytePermit {
    /// Creates an empty permit for the broker's internal requests, whose memory is bounded by the work that causes
    /// them.
    pub fn for_internal_request() -> Self {
        Self { pool: None, bytes: 0, overdraft: None }
    }

    /// Returns the number of bytes that this permit holds.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the permit also covers bytes outside the pool, which [`bytes`](Self::bytes) does not count.
    pub fn is_overdrawn(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Shrinks the permit to at most `bytes`, and returns the rest to the pool.
    pub fn shrink(&mut self, bytes: u64) {
        let released = self.bytes.saturating_sub(bytes);
        self.bytes -= released;
        self.release(released);
    }

    /// Splits `bytes` off into a separate permit.
    pub fn split(&mut self, bytes: u64) -> BytePermit {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        BytePermit { pool: self.pool.clone(), bytes, overdraft: self.overdraft.clone() }
    }

    /// Joins another permit of the same pool to this one.
    pub fn merge(&mut self, mut other: BytePermit) {
        self.bytes += std::mem::take(&mut other.bytes);
        self.overdraft = self.overdraft.take().or(other.overdraft.take());
        if self.pool.is_none() {
            self.pool = other.pool.take();
        }
    }

    fn release(&self, bytes: u64) {
        let Some(BytePool { pool, share }) = self.pool.as_ref().filter(|_| bytes > 0) else { return };
        if let Some(share) = share {
            share.used.fetch_sub(bytes, Relaxed);
        }
        pool.free.add_permits(usize::try_from(bytes).expect("acquired bytes fit in usize"));
    }
}

impl Drop for BytePermit {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

impl std::fmt::Debug for BytePermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BytePermit({})", self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_reservation_frees_its_bytes_when_shrunk_or_dropped() {
        let pool = BytePool::new("test", 10_000);
        let mut a = pool.try_acquire(6_000).unwrap();
        let error = pool.try_acquire(6_000).unwrap_err();
        assert_eq!(error.used, 6_000);

        a.shrink(2_000);
        let b = pool.try_acquire(6_000).unwrap();
        a.merge(b);
        assert_eq!((a.bytes(), pool.used()), (8_000, 8_000));

        let part = a.split(3_000);
        drop(a);
        assert_eq!((part.bytes(), pool.used()), (3_000, 3_000));
        drop(part);
        assert_eq!(pool.used(), 0);
        assert_eq!(pool.try_acquire(1).unwrap().bytes(), u64::from(limits::REQUEST_BYTES_MIN));
    }

    #[test]
    fn memory_limiter_enforces_per_client_limit_only_once_half_of_total_memory_is_in_use() {
        let pool = BytePool::new("whole", 100_000);
        let greedy = pool.share("share", 20_000);
        let modest = pool.share("share", 20_000);

        let held = [greedy.try_acquire(30_000).unwrap(), greedy.try_acquire(30_000).unwrap()];
        assert_eq!(pool.used(), 60_000, "a share is unlimited until the pool is half full");
        assert_eq!(greedy.try_acquire(2_000).unwrap_err().pool, "share");
        let other = modest.try_acquire(20_000).unwrap();
        assert_eq!(modest.try_acquire(2_000).unwrap_err().limit, 20_000);

        drop((held, other));
        assert_eq!((pool.used(), greedy.used(), modest.used()), (0, 0, 0));
        let all = pool.try_acquire(99_000).unwrap();
        assert_eq!(modest.try_acquire(2_000).unwrap_err().pool, "whole");
        drop(all);
        assert_eq!((pool.used(), modest.used()), (0, 0));
    }

    #[tokio::test]
    async fn memory_limiter_does_not_let_small_request_overtake_large_request_that_is_waiting() {
        let pool = BytePool::new("test", 10_240);
        let held: Vec<_> = (0..10).map(|_| pool.try_acquire(1_024).unwrap()).collect();
        let large = pool.acquire(8_192);
        tokio::pin!(large);
        assert!(futures_util::poll!(large.as_mut()).is_pending());

        for held in held.into_iter().take(8) {
            drop(held);
            assert!(pool.try_acquire(1_024).is_err(), "freed bytes are reserved for the waiter");
        }
        assert_eq!(large.await.bytes(), 8_192);
        assert!(pool.try_acquire(1_024).is_ok());
    }

    #[tokio::test]
    async fn request_larger_than_memory_limit_is_admitted_once_all_memory_is_free() {
        let pool = BytePool::new("test", 10_000);
        let held = pool.try_acquire(9_000).unwrap();
        let waiting = pool.acquire(1 << 40);
        tokio::pin!(waiting);
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        drop(held);
        assert_eq!(waiting.await.bytes(), 10_000);
    }
}
