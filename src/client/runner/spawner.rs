//! Chooses where the application's code runs.
//!
//! **Invariant:** that is never the thread of a client that has one, since it renews leases and sends heartbeats.

use crate::{Host, HostKind, TokioHost, background::RuntimeThread};
use futures_util::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use std::{io, sync::Arc};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A client's threads for handlers. Each serves one worker or consumer at a time, and then waits for the next, because
/// tasks that a handler has spawned may still run there.
#[derive(Default)]
pub(crate) struct HandlerThreads(Mutex<Vec<Arc<RuntimeThread>>>);

impl HandlerThreads {
    /// Returns the spawner for tasks that are `Send`. They share the caller's runtime if that has several threads.
    pub(crate) fn spawner(&self, host: &Arc<dyn Host>) -> Spawner {
        if host.kind() != HostKind::Dedicated {
            return Spawner::Host(host.clone());
        }
        if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() != RuntimeFlavor::CurrentThread) {
            return Spawner::Host(Arc::new(TokioHost::current()));
        }

        self.acquire().map(Spawner::Thread).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to start a thread for handlers; one that blocks will stall its client");
            Spawner::Host(host.clone())
        })
    }

    /// Runs a task that is not `Send` on a thread of its own; in a simulation, on the current one.
    pub(crate) fn spawn_local(
        &self,
        host: &dyn Host,
        start: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static,
    ) -> io::Result<()> {
        if host.kind() == HostKind::Simulated {
            tokio::task::spawn_local(start());
            return Ok(());
        }

        let thread = self.acquire()?;
        thread.clone().execute(move || {
            tokio::task::spawn_local(async move {
                let _in_use = thread;
                start().await;
            });
        });
        Ok(())
    }

    fn acquire(&self) -> io::Result<Arc<RuntimeThread>> {
        let mut threads = self.0.lock();
        let thread = match threads.iter().find(|thread| Arc::strong_count(thread) == 1) {
            Some(idle) => idle.clone(),
            None => {
                let thread = Arc::new(RuntimeThread::start("highwater-handler")?);
                threads.push(thread.clone());
                thread
            }
        };

        #[cfg(feature = "node")]
        if let Some(system) = actix::System::try_current() {
            thread.execute(move || actix::System::set_current(system));
        }
        Ok(thread)
    }
}

/// Starts the tasks of one worker's or consumer's handlers.
#[derive(Clone)]
pub(crate) enum Spawner {
    Host(Arc<dyn Host>),
    Thread(Arc<RuntimeThread>),
}

impl Spawner {
    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        match self {
            Self::Host(host) => host.spawn(task),
            Self::Thread(thread) => {
                let in_use = thread.clone();
                thread.runtime.spawn(async move {
                    task.await;
                    drop(in_use);
                });
            }
        }
    }
}
