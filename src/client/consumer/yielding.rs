//! Makes a task that reads a backlog yield, so that its other futures run: a stop signal in a `select!`, for example.
//!
//! Yielding for every record would split a credit into more grants, and a broker sends a stored batch again for each.

use futures_util::FutureExt as _;
use highwater_protocol::clock;
use std::{
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::Instant;

/// Longest run of reads without a yield, in time and, since no virtual time passes meanwhile, in number.
const RUN_TIME_MAX: Duration = Duration::from_millis(2);
const RUN_READS_MAX: u32 = 4_096;

/// The reads since the task last yielded.
#[derive(Default)]
pub(super) struct ReadRun(Option<(Instant, u32)>);

impl ReadRun {
    /// Counts a read. Is pending, once, if the run has become too long.
    pub(super) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (since, reads) = self.0.get_or_insert_with(|| (clock::now(), 0));
        *reads += 1;
        if *reads == 1 || *reads <= RUN_READS_MAX && since.elapsed() < RUN_TIME_MAX {
            return Poll::Ready(());
        }

        // `now_or_never`, whose waker has no task, would conclude that there are no records.
        if cx.waker().data().is_null() {
            return Poll::Ready(());
        }

        self.end();
        // Unlike waking the task at once, this lets the runtime check its timers and signals first.
        std::pin::pin!(tokio::task::yield_now()).poll_unpin(cx)
    }

    /// Notes that the task waits.
    pub(super) fn end(&mut self) {
        self.0 = None;
    }
}
