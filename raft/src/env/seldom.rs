//! Rate limiting of log lines for events that unknown peers or an outage may cause a thousand times a second.

use crate::clock;
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

/// Minimum interval between two log lines about the same kind of event.
const PAUSE: Duration = Duration::from_secs(10);

/// An event counter that limits how often the event is logged.
#[derive(Debug, Default)]
pub(crate) struct Seldom {
    count: AtomicU64,
    said: Mutex<Option<(Instant, u64)>>,
}

impl Seldom {
    /// Counts an event. If a log line is due, returns the number of events since the last line.
    pub(crate) fn note(&self) -> Option<u64> {
        let count = self.count.fetch_add(1, Relaxed) + 1;
        let now = clock::now();
        let mut said = self.said.lock();
        let before = match *said {
            Some((at, _)) if now - at < PAUSE => return None,
            Some((_, before)) => before,
            None => 0,
        };
        *said = Some((now, count));
        Some(count - before)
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
    async fn the_first_is_said_at_once_and_the_next_with_all_since() {
        let seldom = Seldom::default();
        assert_eq!([seldom.note(), seldom.note(), seldom.note()], [Some(1), None, None]);
        tokio::time::sleep(PAUSE).await;
        assert_eq!([seldom.note(), seldom.note()], [Some(3), None]);
        assert_eq!(seldom.count(), 5);
    }
}
