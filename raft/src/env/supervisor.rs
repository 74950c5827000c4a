//! Supervision of tasks that other tasks depend on.
//!
//! **Invariant:** a supervised task never fails silently. Its name and the reason go to the caller ([`catch_panic`]),
//! to the log before a restart ([`restart_on_panic`]), or to [`Env::failed`], after which the node must stop
//! ([`run_critical`]).

#[cfg(feature = "testing")]
pub mod testing;

use super::Env;
use crate::clock;
use futures_util::FutureExt as _;
use highwater_util::Backoff;
use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

/// The longest delay before a restart. A task that ran for longer than this resets the backoff.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), RESTART_DELAY_MAX);

/// The result of a critical task: a clean exit, or the reason for its failure.
pub(crate) type TaskResult = Result<(), String>;

/// Runs a task to completion, catching a panic. After a panic the caller must not read state that the task was
/// changing.
///
/// # Errors
/// Returns the task's name and the panic message if the task panicked.
pub async fn catch_panic<T>(name: &'static str, task: impl Future<Output = T>) -> Result<T, String> {
    #[cfg(feature = "testing")]
    let task = testing::killable(name, task);
    #[expect(
        clippy::redundant_async_block,
        reason = "drops the task during unwinding, so that its destructors see `thread::panicking()`"
    )]
    let task = async move { task.await };

    AssertUnwindSafe(task).catch_unwind().await.map_err(|panic| describe_panic(name, &*panic))
}

/// Runs a task that cannot be restarted: a panic in it fails the node.
pub async fn run_critical(env: Env, name: &'static str, task: impl Future<Output = ()>) {
    if let Err(reason) = catch_panic(name, task).await {
        env.fail(reason);
    }
}

/// Runs a task that keeps no state between its steps, and restarts it with backoff whenever it panics.
pub async fn restart_on_panic<F: Future>(name: &'static str, mut start: impl FnMut() -> F) -> F::Output {
    let mut backoff = RESTART_BACKOFF;
    loop {
        let started = clock::now();
        // `start` is called inside `catch_panic`, because creating the future may panic too.
        let reason = match catch_panic(name, async { start().await }).await {
            Ok(output) => return output,
            Err(reason) => reason,
        };

        if clock::now() - started > RESTART_DELAY_MAX {
            backoff.reset();
        }
        let delay = backoff.next_delay();
        tracing::error!(reason, ?delay, "task failed and will restart after a delay; report this as a bug");
        tokio::time::sleep(delay).await;
    }
}

/// Extracts the message from a panic's payload.
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let literal = panic.downcast_ref::<&str>().copied();
    literal.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("non-string panic payload")
}

fn describe_panic(name: &str, panic: &(dyn Any + Send)) -> String {
    format!("{name} panicked: {}", panic_message(panic))
}

impl Env {
    /// Spawns a critical task: its error or panic fails the node.
    pub(crate) fn spawn_critical(&self, name: &'static str, task: impl Future<Output = TaskResult> + Send + 'static) {
        self.spawn(self.supervise(name, task));
    }

    /// Wraps a task so that its error or panic fails the node; for tasks that run elsewhere, such as on their own
    /// thread.
    pub(crate) fn supervise<F: Future<Output = TaskResult>>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let env = self.clone();
        async move {
            match catch_panic(name, task).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => env.fail(format!("{name} failed: {error}")),
                Err(reason) => env.fail(reason),
            }
        }
    }

    /// Runs `step`, one of several independent steps. A panic in it fails the node but is caught, so that the other
    /// steps still run and the node can stop cleanly.
    pub(crate) fn run_critical_step(&self, name: &'static str, step: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(step)) {
            self.fail(describe_panic(name, &*panic));
        }
    }

    /// Marks the node as failed, because it has lost a critical task or resource. [`Env::failed`] returns the first
    /// reason given.
    pub fn fail(&self, reason: String) {
        tracing::error!(%reason, "fatal node error");
        self.1.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(reason);
            is_first
        });
    }

    /// Waits until a critical task fails, and returns the task's name and the reason. The node must then be restarted,
    /// since it may look alive to its peers while part of it is stuck.
    pub async fn failed(&self) -> String {
        let mut failure = self.1.subscribe();
        // `self` owns the sender, so the channel cannot close during the wait.
        match failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
            Ok(Some(reason)) => reason,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        cell::{Cell, RefCell},
        future::pending,
    };
    use tokio::task::yield_now;

    #[tokio::test]
    async fn node_reports_the_first_critical_task_error_as_its_failure_reason() {
        let env = Env::real();
        env.spawn_critical("cleaner", async { Ok(()) });
        yield_now().await;
        assert!(env.failed().now_or_never().is_none());

        env.spawn_critical("writer", async { Err("disk full".into()) });
        assert_eq!(env.failed().await, "writer failed: disk full");

        env.spawn_critical("reader", async { panic!("bad frame") });
        yield_now().await;
        assert_eq!(env.failed().await, "writer failed: disk full", "the first reason must be kept");
    }

    #[tokio::test]
    async fn panic_in_critical_task_or_callback_marks_the_node_as_failed() {
        let env = Env::real();
        let offset = 7;
        run_critical(env.clone(), "reader", async { panic!("bad frame at {offset}") }).await;
        assert_eq!(env.failed().await, "reader panicked: bad frame at 7");

        let env = Env::real();
        env.run_critical_step("callback", || panic!("bad state"));
        assert_eq!(env.failed().await, "callback panicked: bad state");
    }

    #[tokio::test(start_paused = true)]
    async fn supervisor_restarts_panicking_task_with_backoff_until_it_succeeds() {
        let started = clock::now();
        let starts_ms = RefCell::new(Vec::new());
        let output = restart_on_panic("task", async || {
            starts_ms.borrow_mut().push(started.elapsed().as_millis());
            assert!(starts_ms.borrow().len() == 4, "injected panic");
            "done"
        });

        assert_eq!(output.await, "done");
        assert_eq!(*starts_ms.borrow(), [0, 100, 300, 700]);
    }

    #[tokio::test]
    async fn killing_tasks_by_name_affects_only_already_running_tasks_with_that_name() {
        let [oldest, second, third, _other] =
            ["worker", "worker", "worker", "other"].map(|name| tokio::spawn(catch_panic(name, pending::<()>())));
        let killed = Err("worker panicked: killed by a test".to_owned());
        yield_now().await;

        testing::kill_oldest("worker");
        assert!(!testing::killed_tasks_exited());
        assert_eq!(oldest.await.unwrap(), killed);
        assert!(testing::killed_tasks_exited());
        assert_eq!(testing::task_counts()["worker"], (3, 2));

        testing::kill("worker");
        assert_eq!(catch_panic("worker", yield_now()).await, Ok(()), "a task that starts later must survive");
        assert_eq!(second.await.unwrap(), killed);
        assert_eq!(third.await.unwrap(), killed);
        assert_eq!(testing::task_counts(), [("other", (1, 1)), ("worker", (4, 0))].into());
    }

    #[test]
    fn task_killed_by_fault_injection_is_dropped_as_if_it_had_panicked() {
        struct DropProbe<'a>(&'a Cell<bool>);

        impl Drop for DropProbe<'_> {
            fn drop(&mut self) {
                self.0.set(std::thread::panicking());
            }
        }

        let was_panicking = Cell::new(false);
        let mut task = Box::pin(catch_panic("actor", async {
            let _probe = DropProbe(&was_panicking);
            pending::<()>().await;
        }));
        assert!(task.as_mut().now_or_never().is_none());

        testing::kill("actor");
        assert!(matches!(task.now_or_never(), Some(Err(_))));
        assert!(was_panicking.get());
    }
}
