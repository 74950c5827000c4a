//! How recent a copy of a partition is, in a mirror or in the bucket, from the ends that its source has had over time.

use std::collections::VecDeque;
use tokio::time::Instant;

/// The most ends that wait for the copy.
const PENDING_MAX: usize = 16;

/// Finds the latest time at which the source's log ended at or below a given offset.
#[derive(Clone, Default)]
pub struct Recency {
    reached: Option<Instant>,
    /// The ends that the copy has not reached, each with the latest time at which the log was no longer. Both ascend.
    pending: VecDeque<(u64, Instant)>,
}

impl Recency {
    /// Records that the source's log ended at or below `end` at the time `at`, and that the copy has reached `copied`.
    pub fn observe(&mut self, end: u64, at: Instant, copied: u64) {
        self.reached = self.as_of(copied);
        self.pending.retain(|(pending, _)| (copied + 1..end).contains(pending));
        if self.pending.len() >= PENDING_MAX {
            // The first stays, so that a copy that lags reaches one eventually.
            self.pending = self.pending.iter().copied().step_by(2).collect();
        }
        self.pending.push_back((end, at));
    }

    /// Returns the time by which the source had no more than the records below `copied`.
    pub fn as_of(&self, copied: u64) -> Option<Instant> {
        self.pending.iter().rfind(|(end, _)| *end <= copied).map(|(_, at)| *at).max(self.reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::clock;
    use proptest::prelude::*;
    use std::time::Duration;

    proptest! {
        #[test]
        fn copy_is_never_taken_for_newer_than_it_is_and_keeps_advancing(
            steps in prop::collection::vec((0..20_u64, 0..20_u64), 1..200),
        ) {
            let start = clock::now();
            let mut recency = Recency::default();
            let mut ends = Vec::new();
            let (mut end, mut copied) = (0, 0);
            for (second, (written, fetched)) in (0..).zip(steps) {
                end += written;
                ends.push((start + Duration::from_secs(second), end));
                recency.observe(end, start + Duration::from_secs(second), copied);
                copied = end.min(copied + fetched);

                let truth = ends.iter().rfind(|(_, end)| *end <= copied).map(|(at, _)| *at);
                prop_assert!(recency.as_of(copied) <= truth && recency.pending.len() <= PENDING_MAX);
                prop_assert_eq!(recency.as_of(copied).is_some(), truth.is_some());
                prop_assert!(copied < end || recency.as_of(copied) == truth);
            }
        }
    }
}
