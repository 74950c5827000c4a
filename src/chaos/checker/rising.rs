//! Lower bounds over time for a number that only increases, as observed in responses.

/// Lower bounds of the number, each with the time since which it is known; both ascend.
#[derive(Default)]
pub(super) struct Rising(Vec<(u64, u64)>);

impl Rising {
    /// Records that the number is known to be at least `value` from time `at` on.
    pub(super) fn reached(&mut self, at: u64, mark: u64) {
        if self.0.last().is_none_or(|(_, highest)| mark > *highest) {
            self.0.push((at, mark));
        }
    }

    /// Returns the highest lower bound known before `requested_at`: the response to a request made at that time must
    /// not be below it.
    pub(super) fn before(&self, asked: u64) -> u64 {
        let known = self.0.partition_point(|(at, _)| *at < asked);
        known.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}
