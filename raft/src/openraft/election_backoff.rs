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
const FAILED_TERMS_TOLERATED: u32 = 2;
/// Maximum factor by which the backoff scales a timeout.
const TIMEOUT_MULTIPLIER_MAX: u32 = 8;
/// Time for which a term must last without a failure before its leader counts as stable.
const STABLE_TERM_DURATION_MIN: Duration = Duration::from_secs(10);

/// The election backoff of one replica.
#[derive(Default)]
pub(super) struct ElectionBackoff {
    /// The last observed term, and the time since which it has had no failure.
    last_term: Option<(u64, Instant)>,
    /// Failed terms since the last stable leader.
    failed_terms: u32,
}

impl ElectionBackoff {
    /// Updates the backoff from the current term and the term of the last entry known to be committed.
    pub(super) fn update(&mut self, now: Instant, term: u64, committed_term: Option<u64>) {
        let Some((last_term, since)) = self.last_term else {
            self.last_term = Some((term, now));
            return;
        };

        let had_leader = committed_term >= Some(last_term);
        if had_leader && now - since >= STABLE_TERM_DURATION_MIN {
            self.failed_terms = 0;
        }
        if term != last_term {
            // Term 0 had no election, so it does not count as failed.
            self.failed_terms = self.failed_terms.saturating_add(u32::from(!had_leader && last_term > 0));
            self.last_term = Some((term, now));
        }
    }

    /// Records that the leader of the current term lost its quorum.
    pub(super) fn record_quorum_loss(&mut self, now: Instant) {
        self.failed_terms = self.failed_terms.saturating_add(1);
        self.last_term = self.last_term.map(|(term, _)| (term, now));
    }

    /// Scales a timeout by the current backoff.
    pub(super) fn scale(&self, timeout: Duration) -> Duration {
        Backoff::new(timeout, timeout * TIMEOUT_MULTIPLIER_MAX)
            .delay(self.failed_terms.saturating_sub(FAILED_TERMS_TOLERATED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn election_timeout_doubles_after_repeated_failed_elections_and_resets_once_leader_is_stable() {
        let mut backoff = ElectionBackoff::default();
        let start = Instant::now();
        let timeouts = |backoff: &mut ElectionBackoff, terms: std::ops::RangeInclusive<u64>| {
            let observe_term = |term: u64| {
                backoff.update(start + SECOND * u32::try_from(term).unwrap(), term, None);
                backoff.scale(SECOND).as_secs()
            };
            terms.map(observe_term).collect::<Vec<_>>()
        };

        assert_eq!(timeouts(&mut backoff, 0..=8), [1, 1, 1, 1, 2, 4, 8, 8, 8]);

        // A leader that commits but is lost before `STABLE_TERM_DURATION_MIN` leaves the backoff as it is.
        backoff.update(start + 9 * SECOND, 8, Some(8));
        backoff.update(start + 10 * SECOND, 9, Some(8));
        assert_eq!(backoff.scale(SECOND), 8 * SECOND);
        backoff.update(start + 20 * SECOND, 9, Some(9));
        assert_eq!(backoff.scale(SECOND), SECOND);
    }

    #[test]
    fn election_backoff_resets_after_a_stable_term_even_if_that_term_has_already_ended() {
        let mut backoff = ElectionBackoff::default();
        let start = Instant::now();
        (1..=9).for_each(|term| backoff.update(start, term, None));
        backoff.update(start + STABLE_TERM_DURATION_MIN, 10, Some(9));
        assert_eq!(backoff.scale(SECOND), SECOND);
    }

    #[test]
    fn election_timeout_increases_after_leader_repeatedly_loses_quorum() {
        let mut backoff = ElectionBackoff::default();
        let start = Instant::now();
        backoff.update(start, 1, Some(1));
        (1..=3).for_each(|round| backoff.record_quorum_loss(start + 5 * round * SECOND));
        backoff.update(start + 20 * SECOND, 1, Some(1));
        assert_eq!(backoff.scale(SECOND), 2 * SECOND);
    }
}
