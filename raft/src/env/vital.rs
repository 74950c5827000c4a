//! Vital tasks: those whose unnoticed end would leave their dependents waiting for ever.
//!
//! **Invariant:** such a task ends cleanly, or its name and reason are reported. A node's task reports through
//! [`Env::failed`], and the node must stop; a replica's task fails only that replica.

use super::Env;
use futures_util::FutureExt as _;
use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

/// The result of a vital task: a clean end, or the reason for its failure.
pub(crate) type Ended = Result<(), String>;

/// Runs a task and turns its panic into an error that names the task (`what`). The caller must not read state that the
/// task was changing.
pub(crate) async fn caught<T>(what: &'static str, task: impl Future<Output = T>) -> Result<T, String> {
    #[cfg(test)]
    let task = tests::mortal(what, task);
    AssertUnwindSafe(task).catch_unwind().await.map_err(|panic| ended(what, &words(&*panic)))
}

/// Wraps a task so that a panic is reported to `tell` and then resumed.
pub(crate) fn told<F: Future, T: FnOnce(String)>(
    what: &'static str,
    task: F,
    tell: T,
) -> impl Future<Output = F::Output> + use<F, T> {
    #[cfg(test)]
    let task = tests::mortal(what, task);
    AssertUnwindSafe(task).catch_unwind().map(move |done| {
        done.unwrap_or_else(|panic| {
            tell(ended(what, &words(&*panic)));
            resume_unwind(panic)
        })
    })
}

fn ended(what: &str, why: &str) -> String {
    format!("the {what} ended: {why}")
}

fn words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "a panic".into())
}

impl Env {
    /// Spawns a task that the node relies on: its error or panic fails the node. `what` names the task in the failure's
    /// reason.
    pub(crate) fn spawn_vital(&self, what: &'static str, task: impl Future<Output = Ended> + Send + 'static) {
        self.spawn(self.vital(what, task));
    }

    /// Wraps a task so that its error or panic fails the node; for tasks that run elsewhere, such as on their own
    /// thread.
    pub(crate) fn vital<F: Future<Output = Ended>>(
        &self,
        what: &'static str,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let env = self.clone();
        async move {
            match caught(what, task).await {
                Ok(Ok(())) => {}
                Ok(Err(why)) => env.fail(ended(what, &why)),
                Err(why) => env.fail(why),
            }
        }
    }

    /// Runs `work`, one of several independent steps. A panic in it fails the node but is caught, so that the other
    /// steps still run and the node can stop cleanly.
    pub(crate) fn attempt(&self, what: &'static str, work: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            self.fail(ended(what, &words(&*panic)));
        }
    }

    /// Marks the node as failed, because a task or resource that it needs has ended. [`Env::failed`] returns the first
    /// reason given.
    pub fn fail(&self, why: String) {
        tracing::error!(%why, "this node cannot go on");
        self.1.send_if_modified(|first| {
            let news = first.is_none();
            first.get_or_insert(why);
            news
        });
    }

    /// Waits until a vital task fails, and returns the task's name and the reason. The node must then be restarted,
    /// since it may look alive to its peers while part of it is stuck.
    pub async fn failed(&self) -> String {
        let mut failure = self.1.subscribe();
        // The sender is in `self`: it cannot be gone while this waits.
        match failure.wait_for(Option::is_some).await.map(|failure| failure.clone()) {
            Ok(Some(why)) => why,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use tokio::sync::watch;

    thread_local! {
        static KILLED: watch::Sender<Option<&'static str>> = watch::Sender::new(None);
    }

    /// Makes one vital task of this name on this thread panic at its next poll.
    pub(crate) fn kill(what: &'static str) {
        KILLED.with(|killed| killed.send_replace(Some(what)));
    }

    /// Whether the last `kill` has hit a task.
    pub(crate) fn is_dead() -> bool {
        KILLED.with(|killed| killed.borrow().is_none())
    }

    pub(super) async fn mortal<T>(what: &'static str, task: impl Future<Output = T>) -> T {
        let mut killed = KILLED.with(watch::Sender::subscribe);
        let end = async {
            loop {
                if killed.wait_for(|killed| *killed == Some(what)).await.is_err() {
                    std::future::pending::<()>().await;
                }
                // Only the first task that takes the name panics.
                if KILLED.with(|killed| killed.send_if_modified(|killed| killed.take().is_some())) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = end => panic!("killed by a test"),
            done = task => done,
        }
    }

    #[tokio::test]
    async fn a_vital_task_that_panics_or_gives_up_fails_its_node_and_one_that_ends_in_order_does_not() {
        let env = Env::real();
        env.spawn_vital("orderly", async { Ok(()) });
        tokio::task::yield_now().await;
        assert!(env.failed().now_or_never().is_none());
        env.spawn_vital("writer", async { Err("no paper".into()) });
        assert_eq!(env.failed().await, "the writer ended: no paper");
        env.spawn_vital("reader", async { panic!("no {}", "light") });
        tokio::task::yield_now().await;
        assert_eq!(env.failed().await, "the writer ended: no paper", "the first is the reason");
        let other = Env::real();
        other.attempt("bell", || panic!("cracked"));
        assert_eq!(other.failed().await, "the bell ended: cracked");
    }
}
