//! The progress of one handler: whether it runs, how much of its time limit is left, and when it must stop. A state
//! machine without tasks or timers.
//!
//! **Invariant:** the time limit starts with the handler, and pauses while other code blocks the handler's thread. To
//! notice that, the handler's task is woken now and then (a probe); the limit pauses until the task has run.

use crate::Failure;
use std::time::Duration;
use tokio::time::Instant;

/// Number of probes within a time limit, which bounds the blocked time that goes unnoticed.
const PROBES_PER_LIMIT: u32 = 10;
/// Longest time between two checks that counts. A longer one means that the whole process was paused.
const STEP_MAX: Duration = Duration::from_millis(200);
/// Time that a handler which awaits its cancellation gets to clean up.
pub(super) const CLEANUP_TIME: Duration = Duration::from_secs(1);
/// The same after a lost claim, when another client is about to get the record.
const CLEANUP_TIME_AFTER_LOSS: Duration = Duration::from_millis(50);
/// Time after its cancellation from which a handler counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(5);

/// The reason for a cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    TimeLimit(Duration),
    Lost,
    /// The record is a request whose requester has timed out.
    Abandoned,
    Shutdown {
        grace: Duration,
    },
}

impl Cause {
    pub(super) fn failure(self) -> Failure {
        match self {
            Self::TimeLimit(limit) => Failure::timed_out(limit),
            Self::Abandoned => Failure::interrupted_by("the requester has timed out"),
            Self::Lost => Failure::interrupted_by("the lease or partition was lost"),
            Self::Shutdown { .. } => Failure::interrupted_by("the client is shutting down"),
        }
    }

    fn cleanup_time(self) -> Duration {
        match self {
            Self::TimeLimit(_) | Self::Abandoned => CLEANUP_TIME,
            Self::Lost => CLEANUP_TIME_AFTER_LOSS,
            Self::Shutdown { grace } => grace.min(CLEANUP_TIME),
        }
    }
}

#[derive(Default)]
pub(super) struct Progress {
    time_limit: Option<Duration>,
    /// Time up to which `used` is counted; absent until the handler has started.
    counted_until: Option<Instant>,
    used: Duration,
    used_at_probe: Duration,
    is_probed: bool,
    is_polling: bool,
    /// Whether the handler waits for the commit of its record, which has a timeout of its own.
    pub(super) is_committing: bool,
    /// Whether the handler's future has ended. Work that it has started may still run.
    has_returned: bool,
    pub(super) abandoned_at: Option<Instant>,
    /// The first cancellation.
    cancelled: Option<(Cause, Instant)>,
    cleanup_until: Option<Instant>,
    must_stop: bool,
}

impl Progress {
    pub(super) fn new(time_limit: Option<Duration>) -> Self {
        Self { time_limit, ..Self::default() }
    }

    pub(super) fn has_started(&self) -> bool {
        self.counted_until.is_some()
    }

    pub(super) fn cause(&self) -> Option<Cause> {
        self.cancelled.map(|(cause, _)| cause)
    }

    /// Whether the handler's future is to be dropped.
    pub(super) fn must_stop(&self) -> bool {
        self.must_stop
    }

    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        !self.is_committing && self.cancelled.is_some_and(|(_, at)| at + STALL_TIME <= now)
    }

    pub(super) fn begin_poll(&mut self, now: impl FnOnce() -> Instant) {
        self.counted_until.get_or_insert_with(now);
        self.is_polling = true;
        self.is_probed = false;
    }

    pub(super) fn end_poll(&mut self) {
        self.is_polling = false;
    }

    pub(super) fn record_return(&mut self) {
        self.has_returned = true;
        self.is_probed = false;
    }

    pub(super) fn cancel(&mut self, cause: Cause, now: Instant) {
        self.cancelled.get_or_insert((cause, now));
        let until = now + cause.cleanup_time();
        self.cleanup_until = Some(self.cleanup_until.map_or(until, |earlier| earlier.min(until)));
    }

    /// Counts the time up to `now`. Returns whether the handler's task must be woken.
    pub(super) fn advance(&mut self, now: Instant, awaits_cancellation: bool) -> bool {
        if self.abandoned_at.take_if(|at| *at <= now).is_some() {
            self.cancel(Cause::Abandoned, now);
        }
        let needs_probe = self.cancelled.is_none() && self.count_time(now);
        let must_stop = self.cleanup_until.is_some_and(|until| !awaits_cancellation || until <= now);
        needs_probe || must_stop && !std::mem::replace(&mut self.must_stop, true)
    }

    fn count_time(&mut self, now: Instant) -> bool {
        let (Some(limit), Some(counted_until)) = (self.time_limit, self.counted_until) else { return false };
        self.counted_until = Some(now.max(counted_until));
        if self.is_probed || self.is_committing {
            return false;
        }

        self.used += now.saturating_duration_since(counted_until).min(STEP_MAX);
        if self.used >= limit {
            self.cancel(Cause::TimeLimit(limit), now);
        } else if !self.is_polling && !self.has_returned && self.used - self.used_at_probe >= limit / PROBES_PER_LIMIT {
            self.used_at_probe = self.used;
            self.is_probed = true;
        }
        self.is_probed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::clock;
    use proptest::prelude::*;

    const STEP: Duration = Duration::from_millis(50);

    proptest! {
        /// The handler waits for ever, and other code blocks its thread for some of the steps.
        #[test]
        fn time_limit_excludes_the_time_in_which_others_block_the_thread(
            limit_steps in 2..200_u32,
            blocked_from in 0..200_u32,
            blocked_steps in 0..1_000_u32,
        ) {
            let limit = STEP * limit_steps;
            let start = clock::now();
            let mut progress = Progress::new(Some(limit));
            progress.begin_poll(|| start);
            progress.end_poll();

            let (mut step, mut runnable, mut is_woken) = (0, Duration::ZERO, false);
            while !progress.must_stop() {
                if !(blocked_from..blocked_from + blocked_steps).contains(&step) {
                    runnable += STEP;
                    if std::mem::take(&mut is_woken) {
                        progress.begin_poll(|| unreachable!());
                        progress.end_poll();
                    }
                }
                step += 1;
                is_woken |= progress.advance(start + STEP * step, false);
            }

            prop_assert_eq!(progress.cause(), Some(Cause::TimeLimit(limit)));
            prop_assert!(runnable <= limit && runnable + limit / PROBES_PER_LIMIT + STEP >= limit, "{runnable:?}");
        }
    }

    #[test]
    fn handler_that_blocks_is_cancelled_at_its_limit_counted_from_its_start() {
        let created = clock::now();
        let mut progress = Progress::new(Some(STEP * 4));
        progress.advance(created + STEP * 100, false);
        progress.begin_poll(|| created + STEP * 100);

        let stopped_at = (101..200).find(|step| progress.advance(created + STEP * *step, false));
        assert_eq!((stopped_at, progress.must_stop()), (Some(104), true));
    }

    #[test]
    fn time_limit_excludes_a_pause_of_the_process_and_the_wait_for_a_commit() {
        let start = clock::now();
        let mut progress = Progress::new(Some(STEP * 20));
        progress.begin_poll(|| start);
        progress.advance(start + STEP * 100, false);
        progress.is_committing = true;
        assert!(!(101..200).any(|step| progress.advance(start + STEP * step, false)));
        assert_eq!(progress.cause(), None);
    }

    #[test]
    fn lost_claim_shortens_the_time_for_cleaning_up_but_keeps_the_first_cause() {
        let now = clock::now();
        let mut progress = Progress::new(None);
        progress.cancel(Cause::TimeLimit(STEP), now);
        assert!(!progress.advance(now + STEP, true));

        progress.cancel(Cause::Lost, now + STEP);
        assert!(progress.advance(now + STEP + CLEANUP_TIME_AFTER_LOSS, true));
        assert_eq!(progress.cause(), Some(Cause::TimeLimit(STEP)));
    }
}
