//! Monotonic time: all code here reads the clock through [`now`].
//!
//! Two readings of a real clock always differ. In virtual time they are equal, which hides bugs in code that decides by
//! one reading and sleeps by another. So a simulation can make each reading advance its clock a little.

use tokio::time::Instant;

#[cfg(feature = "testing")]
#[doc(hidden)]
pub use crate::released::clock::*;

/// The monotonic clock's time.
#[allow(clippy::disallowed_methods, reason = "the only place that reads the monotonic clock")]
pub fn now() -> Instant {
    #[cfg(feature = "testing")]
    auto_advance::advance();
    Instant::now()
}

#[cfg(feature = "testing")]
pub use auto_advance::advance_on_read;

#[cfg(feature = "testing")]
mod auto_advance {
    use std::{
        cell::Cell,
        future::Future as _,
        pin::pin,
        task::{Context, Waker},
        time::Duration,
    };

    /// Number of scales from which a simulated clock step is drawn: up to the maximum step, up to half of it, up to a
    /// quarter, and so on.
    const CLOCK_STEP_MAGNITUDE_COUNT: u64 = 8;

    thread_local! {
        static STEP: Cell<Option<(u64, u64)>> = const { Cell::new(None) };
    }

    /// Simulation: with `Some((seed, max))`, each clock reading on this thread advances the paused clock by a random
    /// time of up to `max`, drawn from `seed`. With `None` the clock advances only to the next timer again.
    pub fn advance_on_read(steps: Option<(u64, Duration)>) {
        STEP.set(steps.map(|(seed, max)| (seed, u64::try_from(max.as_nanos()).unwrap_or(u64::MAX).max(1))));
    }

    pub(super) fn advance() {
        let Some((mut seed, max)) = STEP.get() else { return };
        // Most steps are short, and a few are long.
        let nanos =
            (crate::env::splitmix(&mut seed) % max) >> (crate::env::splitmix(&mut seed) % CLOCK_STEP_MAGNITUDE_COUNT);
        STEP.set(Some((seed, max)));
        // `advance` moves the clock at its first poll and then only yields to other tasks, so one poll is enough.
        let _ = pin!(tokio::time::advance(Duration::from_nanos(nanos))).poll(&mut Context::from_waker(Waker::noop()));
    }
}
