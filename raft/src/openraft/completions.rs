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
const BATCH_SIZE: usize = 1024;

type Completion = (Done, io::Result<()>);

/// A node's completion channels, one per runtime.
#[derive(Default)]
pub(super) struct IoCompletionChannels(Mutex<HashMap<ThreadId, mpsc::WeakUnboundedSender<Completion>>>);

/// The completion channel to one runtime. Clones share it; it closes with the last one.
#[derive(Clone)]
pub(super) struct CompletionSender(mpsc::UnboundedSender<Completion>);

impl IoCompletionChannels {
    /// Returns the channel to the current runtime, which is single-threaded.
    pub(super) fn sender_for_current_runtime(&self, env: &Env) -> CompletionSender {
        let mut channels = self.0.lock();
        let entry = channels.entry(thread::current().id());
        if let std::collections::hash_map::Entry::Occupied(entry) = &entry
            && let Some(sender) = entry.get().upgrade()
        {
            return CompletionSender(sender);
        }

        let (sender, mut receiver) = mpsc::unbounded_channel::<Completion>();
        let task_env = env.clone();
        env.spawn_critical("log completion dispatcher", async move {
            let mut batch = Vec::new();
            while receiver.recv_many(&mut batch, BATCH_SIZE).await > 0 {
                for (done, result) in batch.drain(..) {
                    // A panicking callback fails the node, but the remaining callbacks still run.
                    task_env.run_critical_step("log completion callback", || done(result));
                }
            }
            Ok(())
        });

        entry.insert_entry(sender.downgrade());
        CompletionSender(sender)
    }
}

impl CompletionSender {
    /// Wraps `done` so that it runs on this channel's runtime.
    pub(super) fn wrap(&self, done: impl FnOnce(io::Result<()>) + Send + 'static) -> Done {
        let sender = self.clone();
        Box::new(move |result| {
            // An error means that the runtime is gone, and the waiter with it.
            let _ = sender.0.send((Box::new(done), result));
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn io_callbacks_triggered_from_another_thread_run_in_order_on_the_runtime_thread() {
        let completions = IoCompletionChannels::default();
        let sender = completions.sender_for_current_runtime(&Env::real());
        let other = completions.sender_for_current_runtime(&Env::real());
        assert!(sender.0.same_channel(&other.0), "expected one channel per runtime");

        let runtime_thread = thread::current().id();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let (finished, done) = oneshot::channel();
        let mut callbacks: Vec<Done> = Vec::new();
        for n in 0..3 * BATCH_SIZE {
            let calls = calls.clone();
            let sender = if n % 2 == 0 { &sender } else { &other };
            callbacks.push(sender.wrap(move |result| calls.lock().push((thread::current().id(), n, result.is_ok()))));
        }
        callbacks.push(sender.wrap(move |_| finished.send(()).unwrap()));

        let complete = move || {
            for (n, done) in callbacks.into_iter().enumerate() {
                done(if n % 5 == 0 { Err(io::ErrorKind::Other.into()) } else { Ok(()) });
            }
        };
        Env::real().spawn_thread("test-log", move || Box::pin(async move { complete() })).unwrap();
        done.await.unwrap();

        let expected: Vec<_> = (0..3 * BATCH_SIZE).map(|n| (runtime_thread, n, n % 5 != 0)).collect();
        assert!(*calls.lock() == expected);
    }

    #[tokio::test]
    async fn panic_in_io_callback_marks_node_as_failed_but_later_callbacks_still_run() {
        let env = Env::real();
        let sender = IoCompletionChannels::default().sender_for_current_runtime(&env);
        let (done, completed) = oneshot::channel();
        sender.wrap(|_| panic!("injected panic"))(Ok(()));
        sender.wrap(move |_| done.send(()).unwrap())(Ok(()));
        completed.await.unwrap();
        assert_eq!(env.failed().await, "log completion callback panicked: injected panic");
    }

    #[test]
    fn io_callback_is_discarded_if_its_tokio_runtime_was_dropped() {
        let completions = IoCompletionChannels::default();
        let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
        let late_callback = runtime().block_on(async {
            completions
                .sender_for_current_runtime(&Env::real())
                .wrap(|_| panic!("callback ran after its runtime was dropped"))
        });
        late_callback(Ok(()));
        runtime().block_on(async {
            let (done, completed) = oneshot::channel();
            completions.sender_for_current_runtime(&Env::real()).wrap(move |_| done.send(()).unwrap())(Ok(()));
            completed.await.unwrap();
        });
    }
}
