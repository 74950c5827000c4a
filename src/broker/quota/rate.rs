//! The rate limiter: a token bucket that may go into debt, stored as one number (the generic cell rate algorithm).
//!
//! The size of a response is known only afterwards, and a batch may be larger than the bucket, so work is admitted
//! whenever the bucket is not in debt, and is charged in full.
//!
//! **Invariant:** in any interval, the admitted amount is at most the rate times the interval plus [`BURST`], plus the
//! last charge. A client that always has work gets at least the rate.

use std::{num::NonZeroU64, time::Duration};

/// The time for which an unused rate accumulates.
const BURST: Duration = Duration::from_secs(1);

/// The state of a token bucket. Times are nanoseconds since any fixed origin, and rates are units per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bucket {
    /// The time at which the bucket is full again.
    pub(super) full_at: u64,
}

impl Bucket {
    /// Returns the time until the bucket is out of debt.
    pub(super) fn delay(self, now: u64) -> Duration {
        Duration::from_nanos(self.full_at.saturating_sub(now)).saturating_sub(BURST)
    }

    /// Whether the bucket equals a new one.
    pub(super) fn is_full(self, now: u64) -> bool {
        self.full_at <= now
    }

    #[must_use]
    pub(super) fn charge(self, now: u64, amount: u64, rate: NonZeroU64) -> Self {
        Self { full_at: self.full_at.max(now).saturating_add(scale(amount, 1_000_000_000, rate)) }
    }

    /// Adapts the bucket to a new rate. A higher rate pays off a debt sooner; a lower one does not apply to the past.
    #[must_use]
    pub(super) fn change_rate(self, now: u64, old: NonZeroU64, new: NonZeroU64) -> Self {
        let remaining = self.full_at.saturating_sub(now);
        Self { full_at: now + scale(remaining, old.get(), new).min(remaining) }
    }
}

/// Computes `value * numerator / denominator`, rounded up.
fn scale(value: u64, numerator: u64, denominator: NonZeroU64) -> u64 {
    let scaled = (u128::from(value) * u128::from(numerator)).div_ceil(denominator.get().into());
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SECOND: u64 = 1_000_000_000;

    fn rate(per_second: u64) -> NonZeroU64 {
        NonZeroU64::new(per_second).unwrap()
    }

    /// Admits each amount after its pause and the bucket's delay; returns the times of admission, with the amounts.
    fn admit_all(per_second: u64, work: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let mut bucket = Bucket::default();
        let mut now = 0;
        let admit = |&(pause, amount): &(u64, u64)| {
            now += pause;
            now += u64::try_from(bucket.delay(now).as_nanos()).unwrap();
            bucket = bucket.charge(now, amount, rate(per_second));
            (now, amount)
        };
        work.iter().map(admit).collect()
    }

    proptest! {
        #[test]
        fn no_interval_admits_more_than_its_rate_and_one_burst(
            per_second in 1..10_000_000u64,
            work in prop::collection::vec((prop_oneof![Just(0), 0..3 * SECOND], 0..2_000_000u64), 1..50),
        ) {
            let admitted = admit_all(per_second, &work);
            for (first, (start, _)) in admitted.iter().enumerate() {
                let mut before_last = 0;
                for (now, amount) in &admitted[first..] {
                    let allowed = u128::from(now - start + SECOND) * u128::from(per_second);
                    prop_assert!(before_last * u128::from(SECOND) <= allowed);
                    before_last += u128::from(*amount);
                }
            }
        }

        #[test]
        fn client_that_always_has_work_gets_its_rate(
            per_second in 1..10_000_000u64,
            amounts in prop::collection::vec(0..2_000_000u64, 1..50),
        ) {
            let work: Vec<_> = amounts.iter().map(|amount| (0, *amount)).collect();
            let (finished, _) = *admit_all(per_second, &work).last().unwrap();
            prop_assert!(finished <= scale(amounts.iter().sum(), SECOND, rate(per_second)));
        }
    }

    #[test]
    fn raising_the_rate_shortens_a_debt_and_lowering_it_does_not_extend_one() {
        let bucket = Bucket::default().charge(SECOND, 100, rate(10));
        assert_eq!(bucket.delay(SECOND), Duration::from_secs(9));
        assert_eq!(bucket.change_rate(SECOND, rate(10), rate(50)).delay(SECOND), Duration::from_secs(1));
        assert_eq!(bucket.change_rate(SECOND, rate(10), rate(1)), bucket);
    }

    #[test]
    fn extreme_amounts_and_rates_do_not_overflow() {
        let bucket = Bucket::default().charge(5, u64::MAX, rate(1)).charge(5, u64::MAX, rate(1));
        assert_eq!(bucket.full_at, u64::MAX);
        assert!(bucket.change_rate(5, rate(1), rate(u64::MAX)).delay(5).is_zero());
    }
}
