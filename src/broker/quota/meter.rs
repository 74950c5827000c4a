//! The usage of one connection, and the enforcement of its quotas.
//!
//! **Invariants**
//! - Without quotas, a request costs additions to counters of its own connection, and reads no clock.
//! - Requests wait before their bytes are buffered, and reads before they start, so a throttled client holds no bytes of
//!   the memory pools.
//! - The requests that keep memberships and leases alive never wait, and are not charged ([`is_exempt`]).

use super::{
    Counting,
    limiter::{Backlog, Limiter},
};
use crate::metrics::{Metrics, QuotaLabel};
use arc_swap::ArcSwapOption;
use futures_util::FutureExt;
use highwater_protocol::{
    api::{Code, Kind, QuotaClass, Refused},
    clock, limits,
    types::security::QuotaKind,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The longest wait of a read for the fetch quota, after which its request gets an empty response. It is shorter than
/// the margin that clients add to the wait that they request.
const FETCH_DELAY_MAX: Duration = Duration::from_millis(250);
/// The part of one second's fetch quota, as a divisor, that one response may take.
const FETCH_RESPONSE_SHARE: u64 = 4;

/// The quotas that limit a rate.
#[derive(Clone, Copy)]
pub(super) enum Rate {
    ProduceBytes,
    FetchBytes,
    Requests,
}

impl Rate {
    pub(super) const ALL: [Self; 3] = [Self::ProduceBytes, Self::FetchBytes, Self::Requests];

    pub(super) fn kind(self) -> QuotaKind {
        match self {
            Self::ProduceBytes => QuotaKind::ProduceBytes,
            Self::FetchBytes => QuotaKind::FetchBytes,
            Self::Requests => QuotaKind::Requests,
        }
    }
}

/// What a connection has used since it was opened.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    /// The amounts, by [`Rate`].
    pub(super) used: [u64; 3],
    /// The time for which any of its requests was held, in microseconds.
    pub(super) throttled_us: u64,
}

/// A connection's handle for counting and throttling its requests. Clones share the same state.
#[derive(Clone, Default)]
pub struct ClientMeter(
    /// Absent for the node's own work, which is neither counted nor limited.
    Option<Arc<MeterState>>,
);

struct MeterState {
    metrics: Metrics,
    counting: Counting,
    opened_at: Instant,
    /// Whether any of `limiters` is set.
    is_limited: AtomicBool,
    limiters: [ArcSwapOption<Limiter>; 3],
    used: [AtomicU64; 3],
    throttled_us: AtomicU64,
    /// The part of `throttled_us` that the client has been told of.
    reported_us: AtomicU64,
    /// The end of the last wait, in microseconds since `opened_at`.
    throttled_until_us: AtomicU64,
}

impl ClientMeter {
    pub(super) fn new(metrics: Metrics, counting: Counting) -> Self {
        Self(Some(Arc::new(MeterState {
            metrics,
            counting,
            opened_at: clock::now(),
            is_limited: AtomicBool::new(false),
            limiters: Default::default(),
            used: Default::default(),
            throttled_us: AtomicU64::new(0),
            reported_us: AtomicU64::new(0),
            throttled_until_us: AtomicU64::new(0),
        })))
    }

    /// Whether a quota limits any rate of this connection.
    pub fn is_limited(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.is_limited.load(Relaxed))
    }

    /// Waits until the client may make a request, and charges it. A gateway calls this once per request, as soon as it
    /// knows the kind and the size, and before it reserves memory. `bytes` counts only for requests that
    /// carry records. Cancel safe.
    pub async fn admit(&self, kind: Kind, bytes: u64) {
        let Some(state) = &self.0 else { return };
        if kind.quota_class() == QuotaClass::Upload {
            state.admit(Rate::ProduceBytes, bytes).await;
        } else if state.counting == Counting::CountedAtGateway {
            return;
        }
        if kind.quota_class() == QuotaClass::Exempt {
            state.count(Rate::Requests, 1);
        } else {
            state.admit(Rate::Requests, 1).await;
        }
    }

    /// Like [`admit`](Self::admit), for a gateway that routes its client's requests. Those that carry records are
    /// combined into batches, and count at the leaders; all others count here, and not again where they are routed to.
    pub async fn admit_before_routing(&self, kind: Kind) {
        if kind != Kind::Produce {
            self.admit(kind, 0).await;
        }
    }

    /// Counts `bytes` that a gateway is about to produce for its client, until the result is dropped. It is for
    /// protocols whose clients give up before a long wait ends, and would then send the records again.
    ///
    /// # Errors
    /// Fails with `Overloaded` if the connections that share the produce quota have a second's quota outstanding.
    pub fn reserve_backlog(&self, bytes: u64) -> Result<Backlog, Refused> {
        let reserve = |limiter: &Arc<Limiter>| {
            Backlog::reserve(limiter, bytes).ok_or_else(|| {
                let message = format!(
                    "the client exceeds its quota of {} produced bytes per second; send less, or raise the quota with \
                     `highwater quota set`",
                    limiter.rate()
                );
                Refused::new(Code::Overloaded, message)
            })
        };
        let reserved = self.0.as_ref().and_then(|state| state.with_limiter(Rate::ProduceBytes, reserve));
        reserved.unwrap_or_else(|| Ok(Backlog::default()))
    }

    /// Returns how long the client should pause before its next request of this kind, for protocols that tell it so.
    pub fn throttle_time(&self, kind: Kind) -> Duration {
        let Some(state) = self.0.as_ref().filter(|_| self.is_limited()) else {
            return Duration::ZERO;
        };
        let delay = |rate| state.with_limiter(rate, |limiter| limiter.delay()).unwrap_or_default();
        let for_bytes = match kind.quota_class() {
            QuotaClass::Exempt => return Duration::ZERO,
            QuotaClass::Counted => Duration::ZERO,
            QuotaClass::Upload => delay(Rate::ProduceBytes),
            QuotaClass::Download => delay(Rate::FetchBytes),
        };
        for_bytes.max(delay(Rate::Requests)).min(Duration::from_millis(limits::THROTTLE_MS_MAX))
    }

    /// Returns the whole milliseconds for which the connection was held since the last call.
    pub fn take_throttled_ms(&self) -> u32 {
        let Some(state) = &self.0 else { return 0 };
        let total_us = state.throttled_us.load(Relaxed) / 1_000 * 1_000;
        if total_us == state.reported_us.load(Relaxed) {
            return 0;
        }
        let new_us = total_us.saturating_sub(state.reported_us.fetch_max(total_us, Relaxed));
        u32::try_from(new_us / 1_000).unwrap_or(u32::MAX)
    }

    /// Waits briefly until the fetch quota allows a read; returns whether it does.
    pub(crate) async fn admit_read(&self) -> bool {
        let Some(state) = &self.0 else { return true };
        let Some(limiter) = state.blocking_limiter(Rate::FetchBytes, 0) else { return true };
        Box::pin(tokio::time::timeout(FETCH_DELAY_MAX, state.wait(Rate::FetchBytes, &limiter, 0))).await.is_ok()
    }

    /// Runs `read` if the fetch quota [allows](Self::admit_read) it, or else returns the result of `throttled`.
    pub(crate) fn throttle_read<F: Future, E: FnOnce() -> F::Output>(
        &self,
        read: F,
        throttled: E,
    ) -> impl Future<Output = F::Output> + use<F, E> {
        if !self.is_limited() {
            return read.left_future();
        }
        let meter = self.clone();
        Box::pin(async move { if meter.admit_read().await { read.await } else { throttled() } }).right_future()
    }

    /// Lowers a response's size limit (0: none), so that a throttled client gets its records evenly.
    pub(crate) fn limit_response_bytes(&self, bytes_max: u32) -> u32 {
        let rate = self.0.as_ref().and_then(|state| state.with_limiter(Rate::FetchBytes, |limiter| limiter.rate()));
        let Some(rate) = rate else { return bytes_max };
        let share = u32::try_from(rate.get().div_ceil(FETCH_RESPONSE_SHARE)).unwrap_or(u32::MAX);
        if bytes_max == 0 { share } else { bytes_max.min(share) }
    }

    /// Charges bytes that are sent to the client.
    pub fn record_fetched(&self, bytes: u64) {
        if let Some(state) = &self.0 {
            state.count(Rate::FetchBytes, bytes);
            state.with_limiter(Rate::FetchBytes, |limiter| limiter.charge(bytes));
        }
    }

    pub(super) fn set_limiters(&self, limiters: [Option<Arc<Limiter>>; 3]) {
        let Some(state) = &self.0 else { return };
        state.is_limited.store(limiters.iter().any(Option::is_some), Relaxed);
        for (slot, limiter) in state.limiters.iter().zip(limiters) {
            if slot.load().as_ref().map(Arc::as_ptr) != limiter.as_ref().map(Arc::as_ptr) {
                slot.store(limiter);
            }
        }
    }

    pub(super) fn totals(&self) -> Totals {
        self.0.as_ref().map_or_else(Totals::default, |state| Totals {
            used: state.used.each_ref().map(|used| used.load(Relaxed)),
            throttled_us: state.throttled_us.load(Relaxed),
        })
    }
}

impl MeterState {
    fn count(&self, rate: Rate, amount: u64) {
        self.used[rate as usize].fetch_add(amount, Relaxed);
    }

    fn with_limiter<T>(&self, rate: Rate, action: impl FnOnce(&Arc<Limiter>) -> T) -> Option<T> {
        if self.is_limited.load(Relaxed) { self.limiters[rate as usize].load().as_ref().map(action) } else { None }
    }

    /// Charges `amount` if that needs no wait, or else returns the limiter to wait for.
    fn blocking_limiter(&self, rate: Rate, amount: u64) -> Option<Arc<Limiter>> {
        self.with_limiter(rate, |limiter| (!limiter.try_admit(amount)).then(|| limiter.clone()))?
    }

    /// Charges `amount` when the quota allows it.
    async fn admit(&self, rate: Rate, amount: u64) {
        if let Some(limiter) = self.blocking_limiter(rate, amount) {
            // Boxed, to keep the future of the usual case small.
            Box::pin(self.wait(rate, &limiter, amount)).await;
        }
        self.count(rate, amount);
    }

    async fn wait(&self, rate: Rate, limiter: &Arc<Limiter>, amount: u64) {
        const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

        let mut timer = WaitTimer { meter: self, rate, since_us: self.elapsed_us() };
        let mut admitted = std::pin::pin!(limiter.admit(amount));
        while tokio::time::timeout(PROGRESS_INTERVAL, &mut admitted).await.is_err() {
            timer.record();
            // The quota was removed, or another one applies now.
            if self.with_limiter(rate, |current| Arc::ptr_eq(current, limiter)) != Some(true) {
                return;
            }
        }
    }

    fn elapsed_us(&self) -> u64 {
        u64::try_from(self.opened_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// Adds a wait to the connection's throttled time, even if the wait is cancelled. Overlapping waits count once.
struct WaitTimer<'a> {
    meter: &'a MeterState,
    rate: Rate,
    since_us: u64,
}

impl WaitTimer<'_> {
    fn record(&mut self) {
        let now_us = self.meter.elapsed_us();
        let counted_until_us = self.meter.throttled_until_us.fetch_max(now_us, Relaxed);
        let added_us = now_us.saturating_sub(counted_until_us.max(self.since_us));
        self.since_us = now_us;

        self.meter.throttled_us.fetch_add(added_us, Relaxed);
        let label = QuotaLabel { quota: self.rate.kind().name() };
        self.meter
            .metrics
            .throttled_seconds
            .get_or_create(&label)
            .inc_by(Duration::from_micros(added_us).as_secs_f64());
    }
}

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        self.record();
    }
}
