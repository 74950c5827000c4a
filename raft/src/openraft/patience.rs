//! Backoff of election timeouts in a group that cannot elect a leader, or cannot keep one.
//!
//! On an overloaded machine responses arrive late, and each election adds load. So timeouts double with each failed
//! term until the responses arrive in time; a stable leader resets them.
//!
//! **Invariant:** a single loss of the leader causes no backoff.
//! **Invariant:** no replica relies on another's backoff: it delays a replica's own actions, never what it grants or
//! rejects.
//!
//! A term has failed if it ended without committing an entry, or if its leader lost its quorum.

use highwater_util::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// Number of failed terms that cause no backoff yet, since an occasional split vote is normal.
const USUAL: u32 = 2;
/// Maximum factor by which the backoff scales a timeout.
const SCALE_MAX: u32 = 8;
/// Time for which a term must last without a failure before its leader counts as stable.
const CALM: Duration = Duration::from_secs(10);

/// The election backoff of one replica.
#[derive(Default)]
pub(super) struct Patience {
    /// The last observed term, and the time since which it has had no failure.
    seen: Option<(u64, Instant)>,
    /// Failed terms since the last stable leader.
    lost: u32,
}

impl Patience {
    /// Updates the backoff from the current term and the term of the last entry known to be committed.
    pub(super) fn look(&mut self, now: Instant, term: u64, committed: Option<u64>) {
        let Some((seen, since)) = self.seen else {
            self.seen = Some((term, now));
            return;
        };

        let led = committed >= Some(seen);
        if led && now - since >= CALM {
            self.lost = 0;
        }
        if term != seen {
            // Term 0 had no election, so it does not count as failed.
            self.lost = self.lost.saturating_add(u32::from(!led && seen > 0));
            self.seen = Some((term, now));
        }
    }

    /// Records that the leader of the current term lost its quorum.
    pub(super) fn lose(&mut self, now: Instant) {
        self.lost = self.lost.saturating_add(1);
        self.seen = self.seen.map(|(term, _)| (term, now));
    }

    /// Scales a timeout by the current backoff.
    pub(super) fn stretch(&self, usual: Duration) -> Duration {
        Backoff::new(usual, usual * SCALE_MAX).delay(self.lost.saturating_sub(USUAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn waits_double_with_terms_that_come_to_nothing_and_a_leader_that_lasts_ends_that() {
        let mut patience = Patience::default();
        let start = Instant::now();
        let waits = |patience: &mut Patience, terms: std::ops::RangeInclusive<u64>| {
            let look = |term: u64| {
                patience.look(start + S * u32::try_from(term).unwrap(), term, None);
                patience.stretch(S).as_secs()
            };
            terms.map(look).collect::<Vec<_>>()
        };

        assert_eq!(waits(&mut patience, 0..=8), [1, 1, 1, 1, 2, 4, 8, 8, 8]);

        // A leader that commits but is lost before `STABLE_TERM_MIN` leaves the backoff as it is.
        patience.look(start + 9 * S, 8, Some(8));
        patience.look(start + 10 * S, 9, Some(8));
        assert_eq!(patience.stretch(S), 8 * S);
        patience.look(start + 20 * S, 9, Some(9));
        assert_eq!(patience.stretch(S), S);
    }

    #[test]
    fn a_calm_that_nobody_looked_at_counts() {
        let mut patience = Patience::default();
        let start = Instant::now();
        (1..=9).for_each(|term| patience.look(start, term, None));
        patience.look(start + CALM, 10, Some(9));
        assert_eq!(patience.stretch(S), S);
    }

    #[test]
    fn a_leader_that_loses_its_quorum_again_and_again_waits_longer_for_it() {
        let mut patience = Patience::default();
        let start = Instant::now();
        patience.look(start, 1, Some(1));
        (1..=3).for_each(|at| patience.lose(start + 5 * at * S));
        patience.look(start + 20 * S, 1, Some(1));
        assert_eq!(patience.stretch(S), 2 * S);
    }
}
