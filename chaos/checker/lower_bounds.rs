//! Lower bounds over time for a number that only increases, as observed in responses.

/// Lower bounds of the number, each with the time since which it is known; both ascend.
#[derive(Default)]
pub(super) struct LowerBounds(Vec<(u64, u64)>);

impl LowerBounds {
    /// Records that the number is known to be at least `value` from time `at` on.
    pub(super) fn record(&mut self, at: u64, value: u64) {
        if self.0.last().is_none_or(|(_, highest)| value > *highest) {
            self.0.push((at, value));
        }
    }

    /// Returns the highest lower bound known before `requested_at`: the response to a request made at that time must
    /// not be below it.
    pub(super) fn highest_before(&self, requested_at: u64) -> u64 {
        let known = self.0.partition_point(|(at, _)| *at < requested_at);
        known.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}
