//! Delivery of I/O completions from the log's threads to the runtimes that groups run on.
//!
//! **Invariant:** completions from one thread of the log run in order. All completions of a flush cost a runtime one
//! wake-up, not one per waiting task.

use crate::{env::Env, log::Done};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    io,
    thread::{self, ThreadId},
};
use tokio::sync::mpsc;

/// Completions handled per wake-up before other tasks get to run.
const AT_ONCE: usize = 1024;

type Completed = (Done, io::Result<()>);

/// A node's completion channels, one per runtime.
#[derive(Default)]
pub(super) struct Completions(Mutex<HashMap<ThreadId, mpsc::WeakUnboundedSender<Completed>>>);

/// The completion channel to one runtime. Clones share it; it closes with the last one.
#[derive(Clone)]
pub(super) struct CompletionSender(mpsc::UnboundedSender<Completed>);

impl Completions {
    /// Returns the channel to the current runtime, which is single-threaded.
    pub(super) fn here(&self, env: &Env) -> CompletionSender {
        let mut ways = self.0.lock();
        let way = ways.entry(thread::current().id());
        if let std::collections::hash_map::Entry::Occupied(way) = &way
            && let Some(sender) = way.get().upgrade()
        {
            return CompletionSender(sender);
        }

        let (sender, mut completed) = mpsc::unbounded_channel::<Completed>();
        let vital = env.clone();
        env.spawn_critical("log completion dispatcher", async move {
            let mut taken = Vec::new();
            while completed.recv_many(&mut taken, AT_ONCE).await > 0 {
                for (done, result) in taken.drain(..) {
                    // A panicking callback fails the node, but the remaining callbacks still run.
                    vital.run_critical_step("log completion callback", || done(result));
                }
            }
            Ok(())
        });

        way.insert_entry(sender.downgrade());
        CompletionSender(sender)
    }
}

impl CompletionSender {
    /// Wraps `done` so that it runs on this channel's runtime.
    pub(super) fn back(&self, done: impl FnOnce(io::Result<()>) + Send + 'static) -> Done {
        let way = self.clone();
        Box::new(move |result| {
            // An error means that the runtime is gone, and the waiter with it.
            let _ = way.0.send((Box::new(done), result));
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn what_another_thread_completes_is_taken_here_and_in_its_order() {
        let completions = Completions::default();
        let way = completions.here(&Env::real());
        let other = completions.here(&Env::real());
        assert!(way.0.same_channel(&other.0), "expected one channel per runtime");

        let here = thread::current().id();
        let taken = Arc::new(Mutex::new(Vec::new()));
        let (all, done) = oneshot::channel();
        let mut waiting: Vec<Done> = Vec::new();
        for n in 0..3 * AT_ONCE {
            let taken = taken.clone();
            let way = if n % 2 == 0 { &way } else { &other };
            waiting.push(way.back(move |result| taken.lock().push((thread::current().id(), n, result.is_ok()))));
        }
        waiting.push(way.back(move |_| all.send(()).unwrap()));

        let complete = move || {
            for (n, done) in waiting.into_iter().enumerate() {
                done(if n % 5 == 0 { Err(io::ErrorKind::Other.into()) } else { Ok(()) });
            }
        };
        Env::real().spawn_thread("test-log", move || Box::pin(async move { complete() })).unwrap();
        done.await.unwrap();

        let expected: Vec<_> = (0..3 * AT_ONCE).map(|n| (here, n, n % 5 != 0)).collect();
        assert!(*taken.lock() == expected);
    }

    #[tokio::test]
    async fn one_that_panics_fails_the_node_and_the_others_are_told() {
        let env = Env::real();
        let way = Completions::default().here(&env);
        let (told, heard) = oneshot::channel();
        way.back(|_| panic!("injected panic"))(Ok(()));
        way.back(move |_| told.send(()).unwrap())(Ok(()));
        heard.await.unwrap();
        assert_eq!(env.failed().await, "log completion callback panicked: injected panic");
    }

    #[test]
    fn a_runtime_that_is_gone_is_told_nothing_and_the_next_one_has_its_own_way() {
        let completions = Completions::default();
        let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
        let late = runtime().block_on(async {
            completions.here(&Env::real()).back(|_| panic!("callback ran after its runtime was dropped"))
        });
        late(Ok(()));
        runtime().block_on(async {
            let (told, heard) = oneshot::channel();
            completions.here(&Env::real()).back(move |_| told.send(()).unwrap())(Ok(()));
            heard.await.unwrap();
        });
    }
}
