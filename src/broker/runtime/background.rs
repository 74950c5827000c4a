//! The loops of a node's background work, and the list of the work that keeps failing.
//!
//! | work that | uses |
//! |---|---|
//! | runs at an interval | [`Background::periodic`] |
//! | has to succeed once | [`Work::retry`] |
//! | is driven by events | [`Work::record`] |
//!
//! **Invariants**
//! - Work is listed from a failure that is `REPORTED_AFTER` later than its first, until it succeeds or is dropped.
//! - The list and the log have one entry for each name, however many partitions fail.
//! - Failed work is repeated within `RETRY_DELAY_MAX` whatever its period, so a report does not outlast its cause.

use highwater_protocol::clock;
use highwater_util::{Backoff, retry};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The time for which work may fail without a report. It outlasts an election.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Pauses that are multiples of this many milliseconds end together, so that an idle thread wakes once for all.
const TICK_MS: u128 = 250;

/// The background work of one node. Clones share it.
#[derive(Clone)]
pub struct Background(Arc<Shared>);

struct Shared {
    first_tick: Instant,
    failing: Mutex<BTreeMap<&'static str, Report>>,
}

struct Report {
    since: Instant,
    /// The number of reported [`Work`]s with this name.
    count: usize,
    error: String,
    /// The time from which `error` may be replaced. Each change is sent to all nodes.
    replace_at: Instant,
}

/// Background work that keeps failing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailingWork {
    /// What the work does, as it would follow "cannot": `apply retention`.
    pub name: &'static str,
    /// The time since its first failure.
    pub duration: Duration,
    /// A recent error. It changes at most every ten seconds.
    pub error: String,
}

impl Default for Background {
    fn default() -> Self {
        Self(Arc::new(Shared { first_tick: clock::now(), failing: Mutex::default() }))
    }
}

impl Background {
    /// Returns the work that keeps failing, sorted by name.
    pub fn failing(&self) -> Vec<FailingWork> {
        let describe = |(name, report): (&&'static str, &Report)| FailingWork {
            name,
            duration: report.since.elapsed(),
            error: report.error.clone(),
        };
        self.0.failing.lock().iter().map(describe).collect()
    }

    /// Begins work with this [name](FailingWork::name). It allocates and locks nothing unless it keeps failing.
    pub fn work(&self, name: &'static str) -> Work {
        Work { background: self.clone(), name, failing_since: None, is_reported: false }
    }

    /// Runs `round` after each pause of `period`, and sooner after a failure. Never returns.
    pub async fn periodic<R: RoundResult>(
        &self,
        name: &'static str,
        mut period: impl Period,
        mut round: impl AsyncFnMut() -> R,
    ) {
        let mut work = self.work(name);
        loop {
            let pause_max = if work.failing_since.is_some() { RETRY_DELAY_MAX } else { Duration::MAX };
            sleep_until(self.tick_after(period.next_pause().min(pause_max))).await;
            round().await.record_in(&mut work);
        }
    }

    /// Like [`periodic`](Self::periodic), without a pause before the first round.
    pub async fn periodic_from_now<R: RoundResult>(
        &self,
        name: &'static str,
        mut period: impl Period,
        round: impl AsyncFnMut() -> R,
    ) {
        let mut first = Some(Duration::ZERO);
        self.periodic(name, || first.take().unwrap_or_else(|| period.next_pause()), round).await;
    }

    /// Returns the end of a pause that starts now. A multiple of 250 ms ends at the node's nearest tick.
    pub fn tick_after(&self, pause: Duration) -> Instant {
        let end = clock::now() + pause;
        if pause.as_millis() < TICK_MS || !pause.as_millis().is_multiple_of(TICK_MS) {
            return end;
        }
        let ticks = ((end - self.0.first_tick).as_millis() + TICK_MS / 2) / TICK_MS;
        u64::try_from(ticks * TICK_MS).map_or(end, |ms| self.0.first_tick + Duration::from_millis(ms))
    }
}

/// The pause between two rounds: a `Duration`, or a function that returns one.
pub trait Period {
    /// Returns the pause before the next round.
    fn next_pause(&mut self) -> Duration;
}

impl Period for Duration {
    fn next_pause(&mut self) -> Duration {
        *self
    }
}

impl<F: FnMut() -> Duration> Period for F {
    fn next_pause(&mut self) -> Duration {
        self()
    }
}

/// The result of a round: a `Result`, or `()` if it cannot fail.
pub trait RoundResult {
    /// Records the result.
    fn record_in(self, work: &mut Work);
}

impl RoundResult for () {
    fn record_in(self, _: &mut Work) {}
}

impl<E: Display> RoundResult for Result<(), E> {
    fn record_in(self, work: &mut Work) {
        work.record(&self);
    }
}

/// One piece of background work. Dropping it withdraws its report.
pub struct Work {
    background: Background,
    name: &'static str,
    failing_since: Option<Instant>,
    is_reported: bool,
}

impl Work {
    /// Runs [`retry`], and records the failures. No delay of `backoff` may exceed two seconds.
    ///
    /// # Errors
    /// Returns the first error that is not retried.
    pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
        mut self,
        backoff: Backoff,
        mut is_retried: impl FnMut(&E) -> bool,
        attempt: impl FnMut() -> F,
    ) -> Result<T, E> {
        debug_assert!(backoff.delay(u32::MAX) <= RETRY_DELAY_MAX);
        let on_error = |error: &E| {
            self.fail(error);
            is_retried(error)
        };
        retry(backoff, on_error, attempt).await
    }

    /// Records the result of an attempt.
    pub fn record<T>(&mut self, result: &Result<T, impl Display>) {
        match result {
            Ok(_) => self.succeed(),
            Err(error) => self.fail(error),
        }
    }

    /// Records a failed attempt. The caller repeats it within a few seconds, or drops the work.
    pub fn fail(&mut self, error: impl Display) {
        let since = *self.failing_since.get_or_insert_with(clock::now);
        tracing::debug!(work = self.name, %error, "background work failed");
        if since.elapsed() < REPORTED_AFTER {
            return;
        }

        let mut failing = self.background.0.failing.lock();
        let report = failing.entry(self.name).or_insert_with(|| {
            tracing::warn!(work = self.name, %error, "background work keeps failing; retrying");
            Report { since, count: 0, error: String::new(), replace_at: since }
        });
        report.count += usize::from(!std::mem::replace(&mut self.is_reported, true));
        if clock::now() >= report.replace_at {
            report.error = error.to_string();
            report.replace_at = clock::now() + REPORTED_AFTER;
        }
    }

    /// Records a successful attempt.
    pub fn succeed(&mut self) {
        self.failing_since = None;
        if !std::mem::take(&mut self.is_reported) {
            return;
        }

        let mut failing = self.background.0.failing.lock();
        let Some(report) = failing.get_mut(self.name) else { return };
        report.count -= 1;
        if report.count == 0 {
            tracing::info!(work = self.name, after = ?report.since.elapsed(), "background work no longer fails");
            failing.remove(self.name);
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.succeed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::Cell, pin::pin};
    use tokio::time::{sleep, timeout};

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn hourly_work_is_listed_while_it_keeps_failing_and_not_for_long_afterwards() {
        let background = Background::default();
        let result = Cell::new(Err("disk error"));
        let mut task = pin!(background.periodic_from_now("sweep", 3_600 * SECOND, async || result.get()));

        timeout(9 * SECOND, &mut task).await.unwrap_err();
        assert_eq!(background.failing(), []);

        timeout(91 * SECOND, &mut task).await.unwrap_err();
        assert_eq!(
            background.failing(),
            [FailingWork { name: "sweep", duration: 100 * SECOND, error: "disk error".into() }]
        );

        result.set(Ok(()));
        timeout(3 * SECOND, &mut task).await.unwrap_err();
        assert_eq!(background.failing(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_of_many_partitions_are_one_entry_until_the_last_is_dropped() {
        let background = Background::default();
        let mut works: Vec<_> = (0..50_000).map(|_| background.work("forward")).collect();
        for _ in 0..3 {
            works.iter_mut().for_each(|work| work.fail("no leader"));
            sleep(REPORTED_AFTER).await;
        }
        assert_eq!(background.failing().len(), 1);

        works.truncate(1);
        assert_eq!(background.failing().len(), 1);
        works.clear();
        assert_eq!(background.failing(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_is_listed_until_it_meets_an_error_that_is_not_retried() {
        let background = Background::default();
        let result = Cell::new(Err::<(), _>(1));
        let work = background.work("register");
        let mut task = pin!(work.retry(Backoff::constant(SECOND), |code| *code == 1, || async { result.get() }));

        timeout(60 * SECOND, &mut task).await.unwrap_err();
        assert_eq!(background.failing().len(), 1);

        result.set(Err(2));
        assert_eq!(task.await, Err(2));
        assert_eq!(background.failing(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_that_start_at_different_times_end_together() {
        let background = Background::default();
        let first = background.tick_after(SECOND);
        sleep(Duration::from_millis(570)).await;
        assert_eq!(background.tick_after(SECOND / 2), first);
    }
}
