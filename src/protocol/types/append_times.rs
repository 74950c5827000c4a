//! The times at which copied records were appended to their first log. Retention and expiry count from those.
//!
//! **Invariants**
//! - Times are upper bounds, so no record is taken for older than it is.
//! - A bound is late by at most a second and 2% of the record's age. Ten years therefore take fewer than 2,000 bounds.

use serde::{Deserialize, Serialize};

const AGE_DIVISOR: u64 = 50;
/// The bounds are merged whenever their number is a multiple of this.
const MERGE_INTERVAL: usize = 64;

/// Ascending pairs of an offset and the time by which all records below it were appended, in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AppendTimes(Vec<(u64, u64)>);

impl AppendTimes {
    /// The time by which any bound may be late, in milliseconds.
    pub const RESOLUTION_MS: u64 = 1_000;

    /// Whether no time is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the offsets with their times.
    pub fn bounds(&self) -> &[(u64, u64)] {
        &self.0
    }

    /// Adds the time of the records from the last offset up to `end`. An earlier time than the last counts as the last.
    pub fn push(&mut self, end: u64, appended_ms: u64) {
        match self.0.last_mut() {
            Some((last_end, _)) if end <= *last_end => {}
            Some((last_end, last_ms)) if appended_ms <= *last_ms => *last_end = end,
            _ => {
                self.0.push((end, appended_ms));
                if self.0.len().is_multiple_of(MERGE_INTERVAL) {
                    self.merge(appended_ms);
                }
            }
        }
    }

    /// Adds the times that `later` has for the records below `end`.
    pub fn append(&mut self, later: &Self, end: u64) {
        later.0.iter().for_each(|(offset, appended_ms)| self.push(end.min(*offset), *appended_ms));
    }

    fn merge(&mut self, now_ms: u64) {
        for (end, appended_ms) in std::mem::take(&mut self.0) {
            let tolerance_ms = Self::RESOLUTION_MS + now_ms.saturating_sub(appended_ms) / AGE_DIVISOR;
            if matches!(self.0[..], [.., (_, before_ms), _] if appended_ms.saturating_sub(before_ms) <= tolerance_ms) {
                self.0.pop();
            }
            self.0.push((end, appended_ms));
        }
    }

    /// Returns the time by which the records below `end` were appended, given that this log had them at `stored_ms`.
    pub fn time_below(&self, end: u64, stored_ms: u64) -> u64 {
        let bound = self.0.get(self.0.partition_point(|(offset, _)| *offset < end));
        bound.map_or(stored_ms, |(_, appended_ms)| stored_ms.min(*appended_ms))
    }

    /// Returns an offset below which all records were appended before `cutoff_ms`.
    pub fn end_before(&self, cutoff_ms: u64) -> u64 {
        let older = self.0.partition_point(|(_, appended_ms)| *appended_ms < cutoff_ms);
        self.0[..older].last().map_or(0, |(end, _)| *end)
    }

    /// Forgets the records below `log_start`.
    pub fn trim(&mut self, log_start: u64) {
        self.0.retain(|(end, _)| *end > log_start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    #[test]
    fn ten_years_of_appends_take_few_bounds() {
        let mut times = AppendTimes::default();
        (1..87_600).for_each(|hour| times.push(hour, hour * 3_600_000));
        (0..86_400).for_each(|second| times.push(87_600 + second, 87_600 * 3_600_000 + second * 1_000));
        assert!(times.bounds().len() < 2_000, "{}", times.bounds().len());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..ProptestConfig::default() })]
        #[test]
        fn times_that_are_copied_in_parts_are_never_early_and_hardly_late(parts in vec(vec(0..22u32, 1..200), 1..8)) {
            let (mut exact, mut now_ms) = (Vec::new(), 0);
            let mut times = AppendTimes::default();
            for pauses in parts {
                let mut part = AppendTimes::default();
                for pause in pauses {
                    now_ms += (1 << pause) - 1;
                    exact.push(now_ms);
                    part.push(exact.len() as u64, now_ms);
                }
                times.append(&part, u64::MAX);
            }

            for (end, exact_ms) in (1..).zip(exact) {
                let latest_ms = exact_ms + 1_000 + (now_ms - exact_ms) / 50;
                prop_assert!((exact_ms..=latest_ms).contains(&times.time_below(end, u64::MAX)));
                prop_assert!(times.end_before(exact_ms) < end && end <= times.end_before(latest_ms + 1));
            }
        }
    }
}
