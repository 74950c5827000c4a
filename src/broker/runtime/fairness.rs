//! Fair use of a [`BytePool`] by client connections, for all protocols.
//!
//! A *transfer* is a request that is being received, or responses that are being sent. It is *slow* once it has taken
//! longer than [`limits::PROMPT_TRANSFER_MS`] plus the time of its bytes at [`limits::PROMPT_BYTES_PER_S`].
//!
//! 1. A connection has an *allowance* of twice its largest prompt transfer. It limits what a prompt request reserves
//!    ahead of its bytes, and the size of responses while memory is scarce.
//! 2. Slow requests grow only into five eighths of a pool, and large requests or responses into three quarters. The
//!    rest is kept for small, prompt ones.
//! 3. One slow and one other claim that cannot get their bytes may complete outside the pool. Such an *overdraft*
//!    prevents a deadlock of partly received requests, and admits a record that is larger than the pool.
//! 4. If slow transfers hold more than three quarters of a pool that runs out, the largest are evicted: their
//!    connections are closed.
//!
//! **Invariants**
//! - The memory in use is at most the pool's size plus two requests or responses.
//! - A prompt transfer takes no lock here, and is never evicted.

use super::permit::{BytePermit, BytePool, PoolFull, Share};
use highwater_protocol::{clock, limits};
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout},
};

/// Size in bytes up to which a claim is small in a pool of any size.
const SMALL_CLAIM_BYTES: u64 = 256 << 10;
/// Number of connections without an allowance whose responses together fill a pool.
const UNPROVEN_RESPONSES_PER_POOL: u64 = 256;
/// Bytes that are reserved at a time for a request beyond its connection's allowance.
const REQUEST_STEP_BYTES_MIN: u64 = 16 << 10;
/// The size of a pool, in the steps in which slow requests reserve their rest.
const SLOW_STEPS_PER_POOL: u64 = 32;
/// Time without progress after which a slow transfer may be evicted for a large claim. Transfers that advance are not:
/// large claims would evict each other forever.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Shortest time between two searches for transfers to evict.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// Delays between the attempts of a claim that waits.
const RETRY_BACKOFF: highwater_util::Backoff =
    highwater_util::Backoff::new(Duration::from_millis(5), Duration::from_millis(40));

/// The request or response for which bytes are reserved.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// Its complete size, in bytes.
    pub total: u64,
    /// The bytes that were reserved for it before.
    pub held: u64,
    /// Whether it is a request that arrives slowly.
    pub is_slow: bool,
}

impl Claim {
    /// Describes a request or response that is reserved in one step.
    pub fn whole(bytes: u64) -> Self {
        Self { total: bytes, held: 0, is_slow: false }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Small,
    Large,
    Slow,
}

/// The end of a slow transfer whose memory other clients need. The caller must close its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("client is too slow, and other clients need the memory that its requests or responses hold")]
pub struct Evicted;

/// The state of one pool that these rules need.
pub(super) struct Fairness {
    overdraft: Arc<Semaphore>,
    slow_overdraft: Arc<Semaphore>,
    watched: parking_lot::Mutex<WatchedTransfers>,
}

impl Default for Fairness {
    fn default() -> Self {
        let single = || Arc::new(Semaphore::new(1));
        Self { overdraft: single(), slow_overdraft: single(), watched: Default::default() }
    }
}

/// The transfers that have lasted for [`limits::PROMPT_TRANSFER_MS`].
#[derive(Default)]
struct WatchedTransfers {
    by_id: BTreeMap<u64, WatchedTransfer>,
    /// The times of the last searches for small and for large claims.
    searched_at: [Option<Instant>; 2],
}

struct WatchedTransfer {
    holding: Holding,
    started: Instant,
    advanced_at: Instant,
    evicted: Arc<Notify>,
}

/// The memory that the eviction of a transfer frees.
enum Holding {
    /// This many bytes of a partly received request.
    Request(u64),
    /// All that a connection holds: its requests wait for its responses too.
    Connection(Arc<Share>),
}

/// Removes a transfer from a pool's watched transfers when it is dropped.
struct Registration<'a> {
    pool: &'a BytePool,
    id: u64,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.pool.pool.fairness.watched.lock().by_id.remove(&self.id);
    }
}

/// Whether a transfer that has taken `elapsed` for `bytes` is slow.
pub fn is_slow_transfer(bytes: u64, elapsed: Duration) -> bool {
    elapsed > prompt_time(bytes)
}

fn prompt_time(bytes: u64) -> Duration {
    Duration::from_millis(limits::PROMPT_TRANSFER_MS + bytes.saturating_mul(1_000) / limits::PROMPT_BYTES_PER_S)
}

impl BytePool {
    /// Reserves `bytes` more for a claim, or fails without waiting. If the permit [is
    /// overdrawn](BytePermit::is_overdrawn), it covers all the rest of the claim.
    pub fn try_reserve(&self, bytes: u64, claim: Claim) -> Result<BytePermit, PoolFull> {
        let class = self.classify(claim);
        let ceiling = match class {
            Class::Small => self.limit(),
            Class::Large => self.three_quarters(),
            Class::Slow => self.limit() / 8 * 5,
        };
        let reserved = match self.is_only_claim(claim) {
            true => self.try_acquire_below(bytes, ceiling),
            false => self.check_share(bytes).and_then(|()| self.try_acquire_below(bytes, ceiling)),
        };

        if reserved.is_err()
            && class != Class::Small
            && let Ok(turn) = self.overdraft_of(class).try_acquire_owned()
        {
            return Ok(self.overdraw(turn, claim.total.saturating_sub(claim.held)));
        }

        match class {
            // Also before the pool is full, because native requests do not wait.
            Class::Small if reserved.is_err() || self.total_used() > self.limit() - self.limit() / 8 => {
                self.evict(0, Duration::ZERO);
            }
            Class::Large if reserved.is_err() => self.evict(bytes, STALL_TIME),
            Class::Small | Class::Large | Class::Slow => {}
        }
        reserved
    }

    /// Like [`try_reserve`](Self::try_reserve), but waits. The caller must apply its own deadline. Cancel-safe.
    pub async fn reserve(&self, bytes: u64, claim: Claim) -> BytePermit {
        if let Ok(permit) = self.try_reserve(bytes, claim) {
            return permit;
        }

        let class = self.classify(claim);
        let mut backoff = RETRY_BACKOFF;
        // The pool's queue ignores shares, so the connection's other claims must end first.
        while class == Class::Small && !self.is_only_claim(claim) {
            sleep(backoff.next_delay()).await;
            if let Ok(permit) = self.try_reserve(bytes, claim) {
                return permit;
            }
        }

        // The attempts go on in the queue too, since they evict transfers that have become slow meanwhile.
        let retry = async {
            loop {
                sleep(backoff.next_delay()).await;
                if let Ok(permit) = self.try_reserve(bytes, claim) {
                    return permit;
                }
            }
        };
        let may_overdraw = class != Class::Small || claim.held > 0;
        tokio::select! {
            biased;
            permit = self.acquire(bytes), if class == Class::Small => permit,
            Ok(turn) = self.overdraft_of(class).acquire_owned(), if may_overdraw => {
                self.overdraw(turn, claim.total.saturating_sub(claim.held))
            }
            permit = retry => permit,
        }
    }

    /// Returns how many bytes to reserve next for a request that is still arriving.
    pub fn request_step_bytes(&self, claim: Claim) -> u64 {
        let step = match claim.is_slow {
            // Slow requests finish one after another. With small steps, all would hold a part and wait for the rest.
            true => self.limit() / SLOW_STEPS_PER_POOL,
            false => self.allowance().saturating_sub(claim.held),
        };
        step.max(REQUEST_STEP_BYTES_MIN)
    }

    /// Returns the bytes that this connection is expected to transfer promptly.
    fn allowance(&self) -> u64 {
        self.share.as_ref().map_or(0, |share| share.allowance.load(Relaxed))
    }

    /// Returns the size at which a response to this connection should end. It is unlimited while memory is plentiful.
    pub fn response_bytes_max(&self) -> u64 {
        match self.total_used() <= self.limit() / 4 {
            true => u64::MAX,
            false => self.allowance().max(self.limit() / UNPROVEN_RESPONSES_PER_POOL),
        }
    }

    /// Adjusts the connection's allowance to a transfer for which its client has needed `elapsed`.
    pub fn record_pace(&self, bytes: u64, elapsed: Duration) {
        let Some(share) = &self.share else { return };
        if is_slow_transfer(bytes, elapsed) {
            let prompt_bytes = u128::from(bytes) * prompt_time(bytes).as_micros() / elapsed.as_micros();
            share.allowance.store(u64::try_from(prompt_bytes).unwrap_or(bytes), Relaxed);
        } else {
            share.allowance.fetch_max(bytes.saturating_mul(2), Relaxed);
        }
    }

    /// Runs `receive`, which reads the rest of a request, unless it is evicted. `held` returns the bytes that the
    /// request holds.
    pub async fn watch_receive<F: Future>(&self, held: impl Fn() -> u64, receive: F) -> Result<F::Output, Evicted> {
        watch(&[self], |_| Holding::Request(held()), receive).await
    }

    /// Runs `send`, which writes responses, unless it is evicted. `shares` are the connection's shares of all pools.
    pub async fn watch_send<F: Future>(shares: &[&Self], send: F) -> Result<F::Output, Evicted> {
        watch(shares, |pool| pool.share.clone().map_or(Holding::Request(0), Holding::Connection), send).await
    }

    fn classify(&self, claim: Claim) -> Class {
        match claim {
            Claim { is_slow: true, .. } => Class::Slow,
            Claim { total, .. } if total > (self.limit() / limits::POOL_SHARE).max(SMALL_CLAIM_BYTES) => Class::Large,
            Claim { .. } => Class::Small,
        }
    }

    /// Whether the connection holds no bytes for anything else. Its share does not limit such a claim.
    fn is_only_claim(&self, claim: Claim) -> bool {
        self.share.as_ref().is_none_or(|share| share.used.load(Relaxed) <= claim.held)
    }

    fn three_quarters(&self) -> u64 {
        self.limit() - self.limit() / 4
    }

    fn overdraft_of(&self, class: Class) -> Arc<Semaphore> {
        let fairness = &self.pool.fairness;
        if class == Class::Slow { fairness.slow_overdraft.clone() } else { fairness.overdraft.clone() }
    }

    /// Evicts slow transfers that have not advanced for `idle_min`, until those left and `needed` more bytes fit into
    /// three quarters of the pool.
    fn evict(&self, needed: u64, idle_min: Duration) {
        let mut watched = self.pool.fairness.watched.lock();
        if watched.by_id.is_empty() {
            return;
        }
        let now = clock::now();
        let searched_at = &mut watched.searched_at[usize::from(needed > 0)];
        if searched_at.is_some_and(|searched_at| now < searched_at + EVICTION_INTERVAL) {
            return;
        }
        *searched_at = Some(now);

        // A connection that sends on several streams counts once.
        let mut by_holder = BTreeMap::new();
        for (id, transfer) in &watched.by_id {
            let (holder, bytes) = match &transfer.holding {
                Holding::Request(bytes) => (*id, *bytes),
                Holding::Connection(share) => (share.id, share.used.load(Relaxed) + share.overdrawn.load(Relaxed)),
            };
            if bytes > 0 && is_slow_transfer(bytes, now - transfer.started) && now - transfer.advanced_at >= idle_min {
                by_holder.insert(holder, (bytes, *id));
            }
        }

        let mut candidates: Vec<(u64, u64)> = by_holder.into_values().collect();
        let mut held: u64 = candidates.iter().map(|(bytes, _)| bytes).sum();
        candidates.sort_unstable_by_key(|candidate| Reverse(*candidate));
        for (bytes, id) in candidates {
            if held.saturating_add(needed) <= self.three_quarters() {
                break;
            }
            held -= bytes;
            if let Some(transfer) = watched.by_id.remove(&id) {
                transfer.evicted.notify_one();
            }
        }
    }
}

/// Runs a transfer. Once it has outlasted the shortest prompt time, each of `pools` may evict it.
async fn watch<F: Future>(
    pools: &[&BytePool],
    holding: impl Fn(&BytePool) -> Holding,
    transfer: F,
) -> Result<F::Output, Evicted> {
    let mut transfer = pin!(transfer);
    if let Ok(output) = timeout(prompt_time(0), &mut transfer).await {
        return Ok(output);
    }

    let now = clock::now();
    let started = now.checked_sub(prompt_time(0)).unwrap_or(now);
    let evicted = Arc::new(Notify::new());
    let mut registrations = Vec::new();
    for &pool in pools {
        let id = pool.next_id();
        let watched = WatchedTransfer { holding: holding(pool), started, advanced_at: now, evicted: evicted.clone() };
        pool.pool.fairness.watched.lock().by_id.insert(id, watched);
        registrations.push(Registration { pool, id });
    }

    // A transfer is polled again when its socket has moved bytes.
    let transfer = poll_fn(|context| {
        let polled = transfer.as_mut().poll(context);
        let now = clock::now();
        for Registration { pool, id } in &registrations {
            let holding = holding(pool);
            if let Some(watched) = pool.pool.fairness.watched.lock().by_id.get_mut(id) {
                watched.holding = holding;
                watched.advanced_at = now;
            }
        }
        polled
    });
    tokio::select! {
        biased;
        output = transfer => Ok(output),
        () = evicted.notified() => Err(Evicted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;

    const MIB: u64 = 1 << 20;

    fn connection(pool: &BytePool) -> BytePool {
        pool.share("share", pool.limit() / limits::POOL_SHARE)
    }

    /// Reserves a response, and takes `duration` to send it, with progress after each `step`.
    async fn respond(pool: &BytePool, bytes: u64, duration: Duration, step: Duration) -> Result<(), Evicted> {
        let pool = connection(pool);
        let _permit = pool.reserve(bytes, Claim::whole(bytes)).await;
        let send = async {
            for _ in 0..duration.as_millis() / step.as_millis() {
                sleep(step).await;
            }
        };
        BytePool::watch_send(&[&pool], send).await
    }

    #[test]
    fn slow_and_large_claims_leave_a_reserve_and_overdraw_one_at_a_time() {
        let pool = BytePool::new("test", 64 * MIB);
        let fill = |bytes, claim| -> Vec<_> {
            std::iter::from_fn(|| connection(&pool).try_reserve(bytes, claim).ok()).collect()
        };
        let overdrawn = |permits: &[BytePermit]| permits.iter().filter(|permit| permit.is_overdrawn()).count();

        let slow = fill(MIB, Claim { is_slow: true, ..Claim::whole(MIB) });
        assert_eq!((pool.used(), overdrawn(&slow)), (40 * MIB, 1));
        let large = fill(MIB, Claim::whole(16 * MIB));
        assert_eq!((pool.used(), overdrawn(&large)), (48 * MIB, 1));
        let small = fill(MIB, Claim::whole(MIB));
        assert_eq!((pool.used(), overdrawn(&small)), (64 * MIB, 0));

        drop((slow, large, small));
        assert_eq!(pool.used(), 0);
        assert!(connection(&pool).try_reserve(100 * MIB, Claim::whole(100 * MIB)).unwrap().is_overdrawn());
    }

    #[test]
    fn allowance_doubles_with_prompt_transfers_and_falls_after_a_slow_one() {
        let pool = BytePool::new("test", 64 * MIB);
        let reader = connection(&pool);
        assert_eq!(reader.response_bytes_max(), u64::MAX);

        let _others = pool.try_acquire(20 * MIB).unwrap();
        assert_eq!(reader.response_bytes_max(), MIB / 4);
        reader.record_pace(MIB, Duration::from_millis(10));
        assert_eq!(reader.response_bytes_max(), 2 * MIB);
        reader.record_pace(2 * MIB, Duration::from_secs(20));
        assert_eq!(reader.response_bytes_max(), MIB / 4);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_transfers_are_evicted_only_when_the_pool_runs_out_and_only_from_its_reserve() {
        let stall = Duration::from_secs(20);
        for (stalled, evictions) in [(50, 0), (64, 16)] {
            let pool = BytePool::new("test", 64 * MIB);
            let healthy = async {
                sleep(Duration::from_secs(1)).await;
                let started = Instant::now();
                connection(&pool).reserve(MIB, Claim::whole(MIB)).await;
                started.elapsed()
            };
            let (results, waited) =
                tokio::join!(join_all((0..stalled).map(|_| respond(&pool, MIB, stall, stall))), healthy);
            assert_eq!((results.iter().filter(|result| result.is_err()).count(), waited), (evictions, Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_response_evicts_stalled_transfers_but_waits_for_those_that_advance() {
        let duration = Duration::from_secs(20);
        for (step, evictions) in [(Duration::from_millis(100), 0), (duration, 2)] {
            let pool = BytePool::new("test", 64 * MIB);
            // In one task, each transfer would be polled whenever another one is.
            let tasks = (0..3).map(|_| {
                let pool = pool.clone();
                tokio::spawn(async move { respond(&pool, 32 * MIB, duration, step).await })
            });
            let results = join_all(tasks).await;
            assert_eq!(results.into_iter().flatten().filter(Result::is_err).count(), evictions);
        }
    }
}
