//! The latest heartbeat periods of an active leader, by which it decides whether it has lost its quorum.

use std::collections::VecDeque;
use tokio::time::Instant;

/// What a leader did in a heartbeat period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeat {
    Sent,
    /// Not sent, because the node was crowded.
    Skipped,
}

#[derive(Default)]
pub(super) struct HeartbeatHistory(VecDeque<(Instant, Heartbeat)>);

impl HeartbeatHistory {
    /// Records a period, and keeps only the latest `periods_max`.
    pub(super) fn record(&mut self, at: Instant, heartbeat: Heartbeat, periods_max: usize) {
        self.0.push_back((at, heartbeat));
        while self.0.len() > periods_max {
            self.0.pop_front();
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the time of the first of the latest `count` heartbeats that `is_counted` accepts; `None` if there are
    /// fewer.
    pub(super) fn start_of_latest(&self, count: usize, is_counted: impl Fn(Heartbeat) -> bool) -> Option<Instant> {
        let counted = self.0.iter().filter(|(_, heartbeat)| is_counted(*heartbeat));
        counted.map(|(at, _)| *at).nth_back(count.checked_sub(1)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use std::time::Duration;

    #[test]
    fn history_of_a_leader_that_stays_active_keeps_only_the_latest_periods() {
        let start = clock::now();
        let at = |period: u64| start + Duration::from_secs(period);
        let mut history = HeartbeatHistory::default();
        for period in 0..1_000 {
            history.record(at(period), Heartbeat::Sent, 4);
        }

        assert_eq!(history.start_of_latest(4, |_| true), Some(at(996)));
        assert_eq!(history.start_of_latest(5, |_| true), None);
    }
}
