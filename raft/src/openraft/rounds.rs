//! Wakes the WAL thread once for the appends of all groups that are ready on a runtime.
//!
//! The first append of a round wakes a task, which the runtime runs after the tasks that are ready by then. A busy
//! runtime thus causes fewer and larger flushes, and an idle one delays its append by a single poll.

use crate::{env::Env, log::WalWaker};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    thread::{self, ThreadId},
};
use tokio::sync::mpsc;

/// A node's rounds.
#[derive(Default)]
pub(super) struct RoundsByRuntime(Mutex<HashMap<ThreadId, mpsc::WeakSender<()>>>);

/// The rounds of one runtime. Its task ends with the last clone.
#[derive(Clone)]
pub(super) struct Rounds(mpsc::Sender<()>);

impl RoundsByRuntime {
    /// Returns the rounds of the current runtime, which is single-threaded.
    pub(super) fn for_current_runtime(&self, env: &Env, wal: WalWaker) -> Rounds {
        let mut senders = self.0.lock();
        if let Some(sender) = senders.get(&thread::current().id()).and_then(mpsc::WeakSender::upgrade) {
            return Rounds(sender);
        }

        let (sender, mut requests) = mpsc::channel(1);
        env.spawn_critical("log flush trigger", async move {
            while requests.recv().await.is_some() {
                wal.wake();
            }
            Ok(())
        });
        senders.insert(thread::current().id(), sender.downgrade());
        Rounds(sender)
    }
}

impl Rounds {
    /// Has the queued appends flushed at the end of the current round.
    pub(super) fn flush_at_end(&self) {
        // A full channel means that this round's flush is requested already.
        let _ = self.0.try_send(());
    }
}
