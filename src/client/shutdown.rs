//! Orderly shutdown of a client: everything that was created from it registers here, and is closed in stages.
//!
//! **Invariant:** the registry keeps nothing alive, and its size is proportional to the number of live components.

use super::Client;
use futures_util::future::{BoxFuture, join_all};
use highwater_protocol::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The stages of a shutdown, in order. The components of one stage close concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Workers and other handlers take no new records, and finish those in progress, which may still produce.
    Handlers,
    /// Tasks that hold records for a producer accept no new ones, and pass on the rest.
    Feeders,
    /// Producers reject new records and wait for the buffered ones, before the input that led to them is committed.
    Producers,
    /// Consumers commit what is done, and leave their groups.
    Consumers,
}

/// Something that [`Client::shutdown`] closes.
pub(crate) trait Component: Send + Sync + 'static {
    /// Closes the component. It may be closed already, and the future may be dropped.
    fn shut_down(self: Arc<Self>) -> BoxFuture<'static, Result<()>>;
}

/// The components of one client.
#[derive(Default)]
pub(crate) struct Components(Mutex<Vec<(Phase, Weak<dyn Component>)>>);

impl Components {
    /// Registers a component until its last reference is dropped.
    pub(crate) fn register(&self, phase: Phase, component: &Arc<impl Component>) {
        let component = Arc::downgrade(component);
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|(_, component)| component.strong_count() > 0);
            // Room for as many again keeps the cost of these scans constant per registration.
            let live = all.len();
            all.reserve(live);
        }
        all.push((phase, component));
    }

    async fn shut_down(&self, phase: Phase) -> Result<()> {
        let components: Vec<_> =
            self.0.lock().iter().filter(|(own, _)| *own == phase).filter_map(|(_, it)| it.upgrade()).collect();
        join_all(components.into_iter().map(Component::shut_down)).await.into_iter().collect()
    }
}

impl Client {
    /// Closes this client, its clones and everything created from them, in an order that loses nothing:
    ///
    /// 1. Workers, handlers and listeners take no new records. They get one
    ///    [request timeout](super::Builder::request_timeout) to finish the records in progress. Unfinished records
    ///    are delivered again.
    /// 2. Publishers and producers, dropped ones too, wait for their buffered records, at most for their
    ///    [delivery timeout](super::producer::Builder::delivery_timeout). Transactions finish their commits.
    /// 3. Group consumers commit what is marked as done, and leave their groups.
    /// 4. The connections are closed.
    ///
    /// If the future is dropped, the remaining steps are left out; call it again, or call [`close`](Self::close).
    ///
    /// # Errors
    /// Returns the first failure, after completing all steps. That includes any record that was not stored and whose
    /// failure no receipt or flush has reported.
    pub async fn shutdown(&self) -> Result<()> {
        let state = &self.inner;
        let handlers = tokio::time::timeout(state.request_timeout, state.components.shut_down(Phase::Handlers)).await;
        let handlers = handlers.unwrap_or_else(|_| {
            let error = Error::new(ErrorKind::TimedOut, "handlers were still running when the client shut down");
            Err(error.with_advice("make the handlers idempotent: their records are delivered again"))
        });

        let feeders = state.components.shut_down(Phase::Feeders).await;
        let producers = feeders.and(state.components.shut_down(Phase::Producers).await);
        let producers = producers.and(state.abandoned_failures.take().map_err(Error::from));
        let consumers = state.components.shut_down(Phase::Consumers).await;
        self.disconnect().await;
        producers.and(consumers).and(handlers)
    }
}
