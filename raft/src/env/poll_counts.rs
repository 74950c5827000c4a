//! The number of times that this thread has polled simulated tasks.

use std::cell::Cell;

/// Counts of polls.
#[derive(Clone, Copy, Debug, Default)]
pub struct PollCounts {
    /// Polls by the runtime, for which a [`TaskGroup`](super::TaskGroup) is one task.
    pub by_runtime: u64,
    /// Polls of the tasks within groups.
    pub in_groups: u64,
}

thread_local! {
    static COUNTS: Cell<PollCounts> = const { Cell::new(PollCounts { by_runtime: 0, in_groups: 0 }) };
}

impl PollCounts {
    /// Returns the counts since the last call.
    pub fn take() -> Self {
        COUNTS.take()
    }
}

pub(super) fn count_poll_by_runtime() {
    let counts = COUNTS.get();
    COUNTS.set(PollCounts { by_runtime: counts.by_runtime + 1, ..counts });
}

pub(super) fn count_poll_in_group() {
    let counts = COUNTS.get();
    COUNTS.set(PollCounts { in_groups: counts.in_groups + 1, ..counts });
}
