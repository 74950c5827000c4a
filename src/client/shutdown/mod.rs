//! Orderly shutdown of a client: everything that was created from it registers here, and is closed in stages.
//!
//! **Invariant:** the registry keeps nothing alive, and its size is proportional to the number of live components.

mod unfinished;

pub use unfinished::{RecordId, Unfinished};

use super::{Client, ClientState, TIMEOUT_MAX, run_remotely};
use futures_util::future::{BoxFuture, join_all};
use highwater_protocol::{Error, Result, clock};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Time in which the verdicts on abandoned jobs reach their leaders.
const VERDICT_TIME: Duration = Duration::from_millis(250);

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

    /// Whether the application still has a handle of the component.
    fn is_in_use(&self) -> bool {
        false
    }

    /// Cancels the handlers that have not finished in time. They get `grace` to clean up.
    fn cancel(&self, _grace: Duration) {}

    /// Reports what is left just before the connections close.
    fn abandon(&self, _: &mut Unfinished) {}
}

/// The components of one client.
#[derive(Default)]
pub(crate) struct Components {
    all: Mutex<Vec<(Phase, Weak<dyn Component>)>>,
    /// Records whose handlers a shutdown has cancelled.
    cancelled: Mutex<BTreeSet<RecordId>>,
}

impl Components {
    /// Registers a component until its last reference is dropped.
    pub(crate) fn register(&self, phase: Phase, component: &Arc<impl Component>) {
        let component = Arc::downgrade(component);
        let mut all = self.all.lock();
        if all.len() == all.capacity() {
            all.retain(|(_, component)| component.strong_count() > 0);
            // Room for as many again keeps the cost of these scans constant per registration.
            let live = all.len();
            all.reserve(live);
        }
        all.push((phase, component));
    }

    pub(crate) fn record_cancelled(&self, records: impl IntoIterator<Item = RecordId>) {
        self.cancelled.lock().extend(records);
    }

    pub(crate) fn is_any_in_use(&self) -> bool {
        let phases = [Phase::Handlers, Phase::Producers, Phase::Consumers];
        phases.into_iter().flat_map(|phase| self.of_phase(phase)).any(|component| component.is_in_use())
    }

    fn of_phase(&self, phase: Phase) -> Vec<Arc<dyn Component>> {
        let all = self.all.lock();
        all.iter().filter(|(own, _)| *own == phase).filter_map(|(_, component)| component.upgrade()).collect()
    }
}

/// Returns the part of a shutdown's time that one step leaves to the later ones.
#[doc(hidden)]
pub fn shutdown_reserve(timeout: Duration) -> Duration {
    (timeout / 8).clamp((timeout / 4).min(Duration::from_millis(500)), Duration::from_secs(3))
}

/// The times of a shutdown.
#[derive(Clone, Copy)]
struct Schedule {
    cancel_at: Instant,
    /// Time that cancelled handlers get to stop and to have their records returned.
    stop_time: Duration,
    deadline: Instant,
}

impl ClientState {
    /// Waits until a shutdown that has begun is complete. A program may exit when the call that runs its handlers ends.
    pub(crate) async fn wait_for_shutdown(&self) {
        self.cluster.pool.closed().await;
    }
}

impl Client {
    /// Closes this client, its clones and everything created from them, in an order that loses nothing, and returns
    /// within `timeout`:
    ///
    /// 1. Workers, handlers and listeners take no new records, and finish those in progress. Shortly before the
    ///    deadline, by at most a quarter of the timeout and 3 s, the rest are [cancelled](crate::Work#cancellation).
    /// 2. Publishers and producers, dropped ones too, wait for their buffered records. Transactions finish their
    ///    commits.
    /// 3. Group consumers commit what is marked as done, and leave their groups.
    /// 4. The connections are closed.
    ///
    /// If the future is dropped, the remaining steps are left out; call it again, or call [`close`](Self::close).
    ///
    /// # Errors
    /// [`TimedOut`](highwater_protocol::ErrorKind::TimedOut) if anything was left, which the error's [`Unfinished`]
    /// lists. Otherwise the first failure, including that of any record that no receipt or flush has reported. The
    /// client is closed in either case.
    pub async fn shutdown_within(&self, timeout: Duration) -> Result<()> {
        shut_down_all(vec![self.clone()], timeout).await
    }

    /// Like [`shutdown_within`](Self::shutdown_within), without a deadline. Handlers get one
    /// [request timeout](super::Builder::request_timeout), and buffered records their
    /// [delivery timeout](super::producer::Builder::delivery_timeout).
    ///
    /// # Errors
    /// The same as for [`shutdown_within`](Self::shutdown_within).
    pub async fn shutdown(&self) -> Result<()> {
        let now = clock::now();
        let cancel_at = now + self.inner.request_timeout;
        let stop_time = shutdown_reserve(self.inner.request_timeout) / 2;
        start(vec![self.clone()], Schedule { cancel_at, stop_time, deadline: cancel_at + TIMEOUT_MAX }).await
    }
}

/// Shuts clients down together, stage by stage, because the handlers of one may produce through another.
#[doc(hidden)]
pub async fn shut_down_all(clients: Vec<Client>, timeout: Duration) -> Result<()> {
    let timeout = timeout.min(TIMEOUT_MAX);
    let reserve = shutdown_reserve(timeout);
    let deadline = clock::now() + timeout;
    start(clients, Schedule { cancel_at: deadline - reserve, stop_time: reserve / 2, deadline }).await
}

/// Runs the shutdown with a client's own tasks: the timers of the caller's runtime stall while handlers block it.
async fn start(clients: Vec<Client>, schedule: Schedule) -> Result<()> {
    let Some(host) = clients.first().map(|client| client.inner.host.clone()) else { return Ok(()) };
    match run_remotely(|task| host.spawn(task), run(clients.clone(), schedule)).await {
        Some(result) => result,
        None => run(clients, schedule).await,
    }
}

async fn run(clients: Vec<Client>, Schedule { cancel_at, stop_time, deadline }: Schedule) -> Result<()> {
    let components = |phase| Vec::from_iter(clients.iter().flat_map(|client| client.inner.components.of_phase(phase)));
    let mut unfinished = Unfinished::default();
    let mut incomplete = Vec::new();

    if !close(components(Phase::Handlers), cancel_at, &mut unfinished).await {
        components(Phase::Handlers).iter().for_each(|component| component.cancel(stop_time / 2));
        if !close(components(Phase::Handlers), cancel_at + stop_time, &mut unfinished).await {
            incomplete.push(Phase::Handlers);
        }
    }

    let mut is_late = false;
    for phase in [Phase::Feeders, Phase::Producers, Phase::Consumers] {
        is_late = is_late || !close(components(phase), deadline, &mut unfinished).await;
        incomplete.extend(is_late.then_some(phase));
    }

    for component in incomplete.into_iter().flat_map(components) {
        component.abandon(&mut unfinished);
    }
    for Client { inner, .. } in &clients {
        unfinished.cancelled.extend(inner.components.cancelled.lock().iter().cloned());
        unfinished.record(inner.abandoned_failures.take().map_err(Error::from));
    }
    unfinished.running.retain(|record| !unfinished.cancelled.contains(record));

    if unfinished.unsettled_jobs > 0 {
        sleep_until(deadline.min(clock::now() + VERDICT_TIME)).await;
    }
    clients.iter().for_each(Client::close);
    let _ = timeout_at(deadline, join_all(clients.iter().map(Client::disconnect))).await;
    unfinished.into_result()
}

/// Closes components concurrently, and records their failures. Returns whether all have closed by the deadline.
async fn close(components: Vec<Arc<dyn Component>>, deadline: Instant, unfinished: &mut Unfinished) -> bool {
    let closing: Vec<_> = components.into_iter().map(|component| timeout_at(deadline, component.shut_down())).collect();
    let results = join_all(closing).await;
    let is_complete = results.iter().all(Result::is_ok);
    results.into_iter().flatten().for_each(|result| unfinished.record(result));
    is_complete
}
