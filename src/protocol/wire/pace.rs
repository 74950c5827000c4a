//! Sizes and times of transfers that suit slow links as well as fast ones.

use std::time::Duration;

/// The lowest rate that timeouts allow for: a quarter of 256 kbit/s, since a client's connections share its link.
const SLOWEST_BYTES_PER_MS: u64 = 8;
/// Size of the first response to a reader, whose link is not known yet.
pub const INITIAL_RESPONSE_BYTES: usize = 64 << 10;
/// Round trip from which a link counts as slow.
pub const SLOW_ROUND_TRIP: Duration = Duration::from_millis(400);
/// Longest silence of a live connection on a slow link. Behind a full queue, its retransmissions back off.
pub const SLOW_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The most by which a response exceeds the one before: a link may let a short burst pass at a much higher rate.
const GROWTH_MAX: usize = 16;

/// Returns the time that a timeout allows for the transfer of `bytes`.
pub fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 / SLOWEST_BYTES_PER_MS)
}

/// The size limit of a reader's responses. It starts small, and follows the measured rate.
#[derive(Clone, Copy, Debug)]
pub struct ResponseSize {
    bytes: usize,
    bytes_min: usize,
    target: Duration,
}

impl Default for ResponseSize {
    fn default() -> Self {
        Self::new(Duration::from_secs(2), INITIAL_RESPONSE_BYTES)
    }
}

impl ResponseSize {
    /// Creates a limit at which a response takes about `target`. It starts at `bytes_min`.
    pub fn new(target: Duration, bytes_min: usize) -> Self {
        Self { bytes: bytes_min, bytes_min, target }
    }

    /// Returns the limit for the next response.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a response that took `elapsed`, of which the node may have spent up to `wait` waiting for records.
    pub fn record(&mut self, bytes: usize, elapsed: Duration, wait: Duration) {
        let fitting = bytes as u128 * self.target.as_micros() / elapsed.as_micros().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX).min(bytes.saturating_mul(GROWTH_MAX));
        let was_slow = elapsed > wait + self.target * 2;
        self.bytes = fitting.max(if was_slow { self.bytes_min } else { self.bytes });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_size_follows_the_rate_and_ignores_long_polls() {
        let wait = Duration::from_secs(30);
        let mut size = ResponseSize::default();
        (0..2).for_each(|_| size.record(size.bytes(), Duration::from_millis(20), wait));
        assert_eq!(size.bytes(), 16 << 20);

        size.record(100, wait, wait);
        assert_eq!(size.bytes(), 16 << 20);

        size.record(4_000_000, Duration::from_secs(40), wait);
        assert_eq!(size.bytes(), 200_000);
    }
}
