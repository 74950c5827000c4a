//! A limit on concurrent loads that adapts to the CPU that the cluster has left, like a congestion window.
//!
//! Too many elections at once make their requests time out, and the retries add to the load. Too few waste minutes when
//! thousands of groups each wait for a timer.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The initial and lowest number of concurrent loads.
const SIZE_MIN: usize = 16;
/// The window is counted in these fractions of a load. Each load that completes in time adds one, and each late one
/// removes two, so the window grows by a quarter or halves with each round of loads.
const STEPS_PER_LOAD: usize = 4;

pub(super) struct LoadWindow {
    permits: Arc<Semaphore>,
    steps: Mutex<usize>,
    size_max: usize,
}

/// How a load went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadOutcome {
    InTime,
    /// It was in time, but the node has no memory for more loads.
    OutOfMemory,
    /// The group was slow to settle, or this node's tasks ran late meanwhile.
    Late,
}

impl LoadWindow {
    pub(super) fn new(size_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(SIZE_MIN)), steps: Mutex::new(SIZE_MIN * STEPS_PER_LOAD), size_max }
    }

    /// Waits for a place in the window. Cancel safe.
    pub(super) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().acquire_owned().await.ok()
    }

    /// Adapts the window to the outcome of the load that holds `permit`. Returns the permit, unless the window has lost
    /// its place.
    pub(super) fn adapt(&self, permit: OwnedSemaphorePermit, outcome: LoadOutcome) -> Option<OwnedSemaphorePermit> {
        let mut steps = self.steps.lock();
        let size = *steps / STEPS_PER_LOAD;
        *steps = match outcome {
            LoadOutcome::Late => (*steps - 2).max(SIZE_MIN * STEPS_PER_LOAD),
            // A window that is not full says nothing about a larger one.
            LoadOutcome::InTime if self.permits.available_permits() == 0 && size < self.size_max => *steps + 1,
            LoadOutcome::InTime | LoadOutcome::OutOfMemory => *steps,
        };

        let new_size = *steps / STEPS_PER_LOAD;
        debug_assert!((SIZE_MIN..=self.size_max).contains(&new_size) && new_size.abs_diff(size) <= 1);
        if new_size < size {
            permit.forget();
            return None;
        }
        self.permits.add_permits(new_size - size);
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window, completes each load while others are waiting, and returns the size that the window had.
    fn run_round(window: &LoadWindow, outcome: LoadOutcome) -> usize {
        let take_all = || std::iter::from_fn(|| window.permits.clone().try_acquire_owned().ok()).collect::<Vec<_>>();
        let running = take_all();
        let size = running.len();
        let mut waiting = Vec::new();
        for permit in running {
            drop(window.adapt(permit, outcome));
            waiting.extend(take_all());
        }
        size
    }

    #[test]
    fn window_grows_while_loads_are_in_time_and_halves_when_they_are_late() {
        let window = LoadWindow::new(64);
        let sizes = |outcome, rounds| (0..rounds).map(|_| run_round(&window, outcome)).collect::<Vec<_>>();

        assert_eq!(sizes(LoadOutcome::InTime, 9), [16, 20, 25, 31, 39, 48, 60, 64, 64]);
        assert_eq!(sizes(LoadOutcome::OutOfMemory, 2), [64, 64]);
        assert_eq!(sizes(LoadOutcome::Late, 4), [64, 32, 16, 16]);
    }
}
