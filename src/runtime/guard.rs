//! Supervision of a node's essential tasks: after a panic the task restarts, or the node stops with the reason. No task
//! that others wait for ends silently.

use crate::clock;
use futures_util::FutureExt as _;
use highwater_raft::env::Env;
use std::{any::Any, panic::AssertUnwindSafe, time::Duration};

/// The pause before a task that panicked is restarted for the first time; the pause doubles with each further panic.
const PAUSE: Duration = Duration::from_millis(100);
/// The longest pause before a restart. A task that ran for longer than this resets the back-off.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Runs a task to its end, catching a panic.
///
/// # Errors
/// Returns the task's name, `what`, and the panic's message if the task panicked.
pub async fn guard<T>(what: &'static str, task: impl Future<Output = T>) -> Result<T, String> {
    #[cfg(test)]
    let task = testing::mortal(what, task);
    #[expect(
        clippy::redundant_async_block,
        reason = "what the task holds is dropped as the panic passes, and can tell that by it"
    )]
    let task = async move { task.await };
    let ended = AssertUnwindSafe(task).catch_unwind().await;
    ended.map_err(|panic| format!("{what} panicked: {}", words(&*panic)))
}

/// Runs a task that cannot be restarted: a panic in it ends the node.
pub async fn vital(env: Env, what: &'static str, task: impl Future<Output = ()>) {
    if let Err(why) = guard(what, task).await {
        env.fail(why);
    }
}

/// Runs a task that keeps no state between its steps, and restarts it whenever it panics.
pub async fn keep<F: Future>(what: &'static str, mut begin: impl FnMut() -> F) -> F::Output {
    let mut pause = PAUSE;
    loop {
        let begun = clock::now();
        // `begin` is called inside the guard, because creating the future may panic too.
        let why = match guard(what, async { begin().await }).await {
            Ok(ended) => return ended,
            Err(why) => why,
        };
        if clock::now() - begun > PAUSE_MAX {
            pause = PAUSE;
        }
        tracing::error!(why, ?pause, "a part of the node has failed: it begins again after a pause; report this");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Extracts a panic's message.
pub fn words(panic: &(dyn Any + Send)) -> String {
    let text =
        panic.downcast_ref::<&str>().map(ToString::to_string).or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "without words".into())
}

/// Hooks by which tests make tasks panic that run under `guard`.
#[cfg(test)]
pub mod testing {
    use std::{cell::RefCell, collections::BTreeMap};
    use tokio::sync::watch;

    thread_local! {
        static DOOMED: watch::Sender<&'static str> = watch::Sender::new("");
        static GUARDED: RefCell<BTreeMap<&'static str, (usize, usize)>> = const { RefCell::new(BTreeMap::new()) };
    }

    /// Returns, by task name, how many guarded tasks have started on this thread and how many still run.
    pub fn guarded() -> BTreeMap<&'static str, (usize, usize)> {
        GUARDED.with_borrow(Clone::clone)
    }

    /// Makes all running tasks of this name panic.
    pub fn kill(what: &'static str) {
        DOOMED.with(|doomed| doomed.send_replace(what));
    }

    struct Living(&'static str);

    impl Drop for Living {
        fn drop(&mut self) {
            // The thread-local may already be destroyed when the thread ends.
            let _ = GUARDED.try_with(|guarded| {
                guarded.borrow_mut().entry(self.0).and_modify(|(_, living)| *living -= 1);
            });
        }
    }

    pub(super) async fn mortal<T>(what: &'static str, task: impl Future<Output = T>) -> T {
        GUARDED.with_borrow_mut(|guarded| {
            let (begun, living) = guarded.entry(what).or_default();
            (*begun, *living) = (*begun + 1, *living + 1);
        });
        let _living = Living(what);
        let mut doomed = DOOMED.with(watch::Sender::subscribe);
        let killed = async {
            while doomed.changed().await.is_ok() && *doomed.borrow() != what {}
            // Panics while the task still exists, as a panic of its own would.
            panic!("a test asked for it")
        };
        tokio::select! {
            biased;
            () = killed => unreachable!("it panicked"),
            ended = task => ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn what_panics_begins_again_until_it_ends() {
        let times = Cell::new(0);
        let ended = keep("a task", async || {
            times.set(times.get() + 1);
            assert!(times.get() == 4, "not yet");
            "done"
        });
        assert_eq!((ended.await, times.get()), ("done", 4));
        assert_eq!(guard("a task", async { panic!("told to") }).await, Err::<(), _>("a task panicked: told to".into()));
    }
}
