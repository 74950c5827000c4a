//! Rate limiting of catch-up traffic to followers, which leaves bandwidth for normal appends and heartbeats.

use crate::clock;
use parking_lot::Mutex;
#[cfg(test)]
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// The rate limiter shared by all of a node's bulk connections, which carry the catch-up traffic.
pub(crate) struct Pace {
    bytes_per_s: u64,
    free_at: Mutex<Instant>,
    /// Bytes reserved with `reserve` so far.
    #[cfg(test)]
    taken: AtomicU64,
}

impl Pace {
    pub(super) fn new(bytes_per_s: u64) -> Self {
        Self {
            bytes_per_s: bytes_per_s.max(1),
            free_at: Mutex::new(clock::now()),
            #[cfg(test)]
            taken: AtomicU64::new(0),
        }
    }

    /// Reserves `bytes` and returns the delay before they may be sent.
    pub(super) fn book(&self, bytes: usize) -> Duration {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        #[cfg(test)]
        self.taken.fetch_add(bytes, Relaxed);

        let now = clock::now();
        let mut free_at = self.free_at.lock();
        let from = (*free_at).max(now);
        *free_at = from + Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_s);
        from - now
    }

    /// Returns the bytes reserved with `reserve` so far.
    #[cfg(test)]
    pub(crate) fn taken(&self) -> u64 {
        self.taken.load(Relaxed)
    }
}
