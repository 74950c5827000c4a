//! What a node cannot do without: tasks whose end nobody would see, while all that relies on them waits.
//!
//! **Invariant:** such a task ends in order, or somebody is told which one it was and why. Of a node that is [`Env::failed`],
//! and the node is to stop; of a replica that is the replica, which fails alone.

use super::Env;
use futures_util::FutureExt as _;
use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

/// How a vital task ends: in order, or for a reason.
pub(crate) type Ended = Result<(), String>;

/// Runs a task to its end; a panic is its reason. Nothing that it was changing is looked at afterwards.
pub(crate) async fn caught<T>(what: &'static str, task: impl Future<Output = T>) -> Result<T, String> {
    #[cfg(test)]
    let task = tests::mortal(what, task);
    AssertUnwindSafe(task).catch_unwind().await.map_err(|panic| ended(what, &words(&*panic)))
}

/// The same task; a panic in it is told, and goes on.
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
    /// Runs a task that the node relies on.
    pub(crate) fn spawn_vital(&self, what: &'static str, task: impl Future<Output = Ended> + Send + 'static) {
        self.spawn(self.vital(what, task));
    }

    /// The same for a task that runs elsewhere, such as on a thread of its own.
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

    /// Does one thing of several that do not depend on each other: a panic fails the node, and the others are done all the same,
    /// so that it can end in order.
    pub(crate) fn attempt(&self, what: &'static str, work: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            self.fail(ended(what, &words(&*panic)));
        }
    }

    /// Notes the end of something that the node cannot do without. [`Env::failed`] gives the first reason.
    pub fn fail(&self, why: String) {
        tracing::error!(%why, "this node cannot go on");
        self.1.send_if_modified(|first| {
            let news = first.is_none();
            first.get_or_insert(why);
            news
        });
    }

    /// Waits until something has ended that this node cannot do without, and gives what it was and why. The node is to be stopped
    /// then and started anew: it may look alive to others, and part of it stands still.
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

    /// One vital task of this thread that is called so panics at its next turn.
    pub(crate) fn kill(what: &'static str) {
        KILLED.with(|killed| killed.send_replace(Some(what)));
    }

    /// Whether somebody was killed since.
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
                // The first one to see it.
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
