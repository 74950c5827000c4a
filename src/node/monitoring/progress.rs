//! The rate and the remaining time of a task that works through a number of bytes.

use highwater_protocol::{api::TaskProgress, construct};
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Time over which the rate is averaged, unless the samples are further apart.
const RATE_WINDOW: Duration = Duration::from_secs(20);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct ProgressMeter {
    /// The bytes that were done and left at each recent update, oldest first.
    samples: VecDeque<(Instant, u64, u64)>,
}

impl ProgressMeter {
    /// Takes a sample. The time left follows the decline of the remaining bytes, because the total may grow.
    pub(crate) fn update(&mut self, now: Instant, bytes_done: u64, bytes_left: u64) -> TaskProgress {
        while self.samples.get(1).is_some_and(|(at, ..)| now >= *at + RATE_WINDOW) {
            self.samples.pop_front();
        }
        if self.samples.back().is_none_or(|(at, ..)| now >= *at + SAMPLE_INTERVAL) {
            self.samples.push_back((now, bytes_done, bytes_left));
        }

        let (since, done_before, left_before) = self.samples[0];
        let elapsed_ms = u64::try_from((now - since).as_millis()).unwrap_or(u64::MAX);
        let per_second = |bytes: u64| bytes.saturating_mul(1_000).checked_div(elapsed_ms).unwrap_or(0);
        let decline = per_second(left_before.saturating_sub(bytes_left));
        construct!(TaskProgress {
            bytes_done,
            bytes: bytes_done.saturating_add(bytes_left),
            bytes_per_s: per_second(bytes_done.saturating_sub(done_before)),
            seconds_left: (decline > 0).then(|| bytes_left.div_ceil(decline)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_allows_for_a_growing_total_and_is_unknown_after_a_stall() {
        let start = Instant::now();
        let mut meter = ProgressMeter::default();
        let mut at = |seconds, done, left| meter.update(start + Duration::from_secs(seconds), done, left).to_string();

        assert_eq!(at(0, 0, 900_000), "0 B of 900.0 kB, 0 B/s, time left unknown");
        assert_eq!(at(10, 200_000, 800_000), "200.0 kB of 1.0 MB, 20.0 kB/s, 1 min 20 s left");
        assert_eq!(at(40, 200_000, 800_000), "200.0 kB of 1.0 MB, 0 B/s, time left unknown");
    }
}
