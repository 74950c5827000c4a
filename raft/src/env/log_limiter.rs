//! Rate limiting of log lines for events that unknown peers or an outage may cause a thousand times a second.

use crate::clock;
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

/// Minimum interval between two log lines about the same kind of event.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// An event counter that limits how often the event is logged.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter {
    count: AtomicU64,
    last_logged: Mutex<Option<(Instant, u64)>>,
}

impl LogLimiter {
    /// Counts an event. If a log line is due, returns the number of events since the last line.
    pub(crate) fn record(&self) -> Option<u64> {
        let count = self.count.fetch_add(1, Relaxed) + 1;
        let now = clock::now();
        let mut last_logged = self.last_logged.lock();
        let logged_count = match *last_logged {
            Some((at, _)) if now - at < LOG_INTERVAL_MIN => return None,
            Some((_, logged_count)) => logged_count,
            None => 0,
        };
        *last_logged = Some((now, count));
        Some(count - logged_count)
    }

    /// Returns the total number of events.
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_rate_limiter_allows_one_message_per_interval_and_counts_the_rest() {
        let limiter = LogLimiter::default();
        assert_eq!([limiter.record(), limiter.record(), limiter.record()], [Some(1), None, None]);
        tokio::time::sleep(LOG_INTERVAL_MIN).await;
        assert_eq!([limiter.record(), limiter.record()], [Some(3), None]);
        assert_eq!(limiter.count(), 5);
    }
}
