//! Rate limiting of catch-up traffic to followers, which leaves bandwidth for normal appends and heartbeats.

use crate::clock;
use parking_lot::Mutex;
#[cfg(test)]
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// The rate limiter shared by all of a node's bulk connections, which carry the catch-up traffic.
pub(crate) struct RateLimiter {
    bytes_per_s: u64,
    available_at: Mutex<Instant>,
    /// Bytes reserved with `reserve` so far.
    #[cfg(test)]
    reserved_bytes: AtomicU64,
}

impl RateLimiter {
    pub(super) fn new(bytes_per_s: u64) -> Self {
        Self {
            bytes_per_s: bytes_per_s.max(1),
            available_at: Mutex::new(clock::now()),
            #[cfg(test)]
            reserved_bytes: AtomicU64::new(0),
        }
    }

    /// Reserves `bytes` and returns the delay before they may be sent.
    pub(super) fn reserve(&self, bytes: usize) -> Duration {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        #[cfg(test)]
        self.reserved_bytes.fetch_add(bytes, Relaxed);

        let now = clock::now();
        let mut available_at = self.available_at.lock();
        let send_at = (*available_at).max(now);
        *available_at = send_at + Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_s);
        send_at - now
    }

    /// Returns the bytes reserved with `reserve` so far.
    #[cfg(test)]
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes.load(Relaxed)
    }
}
