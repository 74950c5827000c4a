//! Keeps a simulation's tasks off a nested `LocalSet`. Dropping that would end the tasks of a client or node that the
//! code on it happened to start.

use super::{LocalFuture, TaskSet};
use std::{cell::RefCell, future::poll_fn, pin::pin};

thread_local! {
    /// The tasks to start when the current poll has ended; `None` outside of [`with_nested_local_sets`].
    static DEFERRED: RefCell<Option<Vec<(TaskSet, LocalFuture)>>> = const { RefCell::new(None) };
}

/// Runs a future that has `LocalSet`s of its own. The tasks that it starts in a [`TaskSet`] run on the caller's.
pub async fn with_nested_local_sets<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let outer = DEFERRED.replace(Some(Vec::new()));
        let polled = future.as_mut().poll(cx);
        for (set, task) in DEFERRED.replace(outer).into_iter().flatten() {
            set.spawn_local(task);
        }
        polled
    })
    .await
}

/// Defers a task, or returns it if it can start here.
pub(super) fn defer<F: Future<Output = ()> + 'static>(set: &TaskSet, task: F) -> Option<F> {
    DEFERRED.with_borrow_mut(|deferred| {
        let Some(deferred) = deferred else { return Some(task) };
        deferred.push((set.clone(), Box::pin(task)));
        None
    })
}
