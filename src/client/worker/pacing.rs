//! Pacing of a push consumer's acknowledgements. They trickle in, and each request with some of them costs a log entry.
//!
//! **Invariant:** only verdicts on which no delivery depends are held, and only while many arrive.

use std::time::Duration;
use tokio::time::Instant;

/// Time between two requests of a stream of acknowledgements. Far below the age at which a leader logs a lease.
const INTERVAL: Duration = Duration::from_millis(50);
/// Number of verdicts in a request from which more are expected.
const STREAM_VERDICTS_MIN: usize = 8;
/// Number of verdicts from which a request is worth its entry.
const HELD_VERDICTS_MAX: usize = 512;

/// The pace of the requests to one node.
#[derive(Default)]
pub(super) struct Pacing {
    next_at: Option<Instant>,
    /// Whether a verdict is waiting that must not be held.
    is_urgent: bool,
}

impl Pacing {
    /// Ends the hold, for a verdict that something may wait for.
    pub(super) fn expedite(&mut self) {
        self.is_urgent = true;
    }

    /// Returns the time until which this many waiting verdicts are held; `None` if there are none, or they are due.
    pub(super) fn held_until(&self, waiting: usize, now: Instant) -> Option<Instant> {
        self.next_at.filter(|at| now < *at && !self.is_urgent && (1..HELD_VERDICTS_MAX).contains(&waiting))
    }

    /// Records a request with `sent` verdicts, which has left `remaining` ones waiting.
    pub(super) fn record_request(&mut self, sent: usize, remaining: usize, now: Instant) {
        self.next_at = (sent >= STREAM_VERDICTS_MIN).then(|| now + INTERVAL);
        self.is_urgent &= remaining > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the requests for a second of verdicts, which arrive in groups of `count` every 2 ms.
    fn count_requests(count: usize, is_urgent: bool) -> usize {
        let start = Instant::now();
        let mut pacing = Pacing::default();
        let mut waiting = 0;
        let mut requests = 0;
        for step in 0..500 {
            let now = start + Duration::from_millis(2 * step);
            waiting += count;
            if is_urgent {
                pacing.expedite();
            }
            if pacing.held_until(waiting, now).is_none() {
                pacing.record_request(std::mem::take(&mut waiting), 0, now);
                requests += 1;
            }
        }
        requests
    }

    #[test]
    fn stream_of_acknowledgements_makes_one_request_per_interval() {
        assert_eq!(count_requests(12, false), 20);
    }

    #[test]
    fn few_verdicts_urgent_verdicts_and_large_requests_are_not_held() {
        for (count, is_urgent) in [(1, false), (12, true), (HELD_VERDICTS_MAX, false)] {
            assert_eq!(count_requests(count, is_urgent), 500, "{count} verdicts");
        }
    }
}
