//! Exponential backoff, and the loop that retries with it. Neither uses randomness, so a simulation stays deterministic.

use std::time::Duration;

/// Delays that double from a minimum up to a maximum.
///
/// ```
/// # use {highwater_util::Backoff, std::time::Duration};
/// const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
///
/// let mut backoff = RETRY;
/// assert_eq!([(); 3].map(|()| backoff.next_delay().as_secs()), [1, 2, 3]);
/// assert_eq!(RETRY.delay(1), Duration::from_secs(2));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    /// Creates a backoff whose first delay is `min`. No delay exceeds `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, retries: 0 }
    }

    /// Creates a backoff whose delay does not grow.
    pub const fn constant(delay: Duration) -> Self {
        Self::new(delay, delay)
    }

    /// Returns the delay after `retries` earlier retries, for callers that keep the count themselves.
    pub fn delay(&self, retries: u32) -> Duration {
        let factor = 1_u32.checked_shl(retries).unwrap_or(u32::MAX);
        self.min.saturating_mul(factor).min(self.max)
    }

    /// Returns the delay that [`next_delay`](Self::next_delay) will return.
    pub fn peek(&self) -> Duration {
        self.delay(self.retries)
    }

    /// Returns the delay before the next retry, and doubles the following one.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.peek();
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Starts again at the minimum, usually after a success.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

/// Repeats `attempt` for as long as it fails with an error that `is_retried` accepts. It never abandons an attempt: a
/// deadline belongs in `is_retried`. Cancel safe if the attempts are.
///
/// # Errors
/// Returns the first error that is not retried.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    mut backoff: Backoff,
    mut is_retried: impl FnMut(&E) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    loop {
        match attempt().await {
            Err(error) if is_retried(&error) => {}
            result => return result,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));

    #[test]
    fn backoff_delay_doubles_up_to_the_maximum_and_starts_over_after_reset() {
        let mut backoff = BACKOFF;
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [10, 20, 40, 50, 50]);

        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 10);
    }

    #[test]
    fn backoff_delay_does_not_overflow_after_very_many_retries() {
        assert_eq!([31, 32, u32::MAX].map(|retries| BACKOFF.delay(retries).as_millis()), [50; 3]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay(9), Duration::MAX);
    }
}
