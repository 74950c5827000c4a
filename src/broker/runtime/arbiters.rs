//! Arbiters: the threads that run actors. A real node has threads of its own; in simulation everything runs on the
//! current thread. Actors are placed on them through [`Arbiters::run`] only.

use super::catch_panic;
use actix::{Actor, Addr, AsyncContext, Context};
use futures_util::FutureExt as _;
use highwater_protocol::{
    advice::{Advice, Reaction},
    clock,
};
use highwater_raft::{
    env::{Env, LocalFuture},
    transport::quic::runtime_for_key,
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    cell::Cell,
    future::Future,
    io,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// The actor threads (arbiters) of one node. Clones refer to the same threads.
#[derive(Clone)]
pub struct Arbiters(Arc<Mode>);

enum Mode {
    CurrentThread,
    Dedicated { arbiters: Vec<Arbiter>, heartbeats: Heartbeats, on_exit: ExitCallback, background_tasks: AtomicUsize },
}

/// Number of arbiters from which they share the QUIC sockets and the connections between nodes. With fewer, the
/// additional thread crossings cost more than one arbiter's share of the work.
const SPREAD_NETWORK_ARBITERS_MIN: usize = 4;
/// Number of arbiters from which arbiter 0, which runs the upkeep of the cluster, gets no Raft groups, connections or
/// sockets. With fewer, the others would miss its core.
const DEDICATED_UPKEEP_ARBITERS_MIN: usize = 12;

/// The callback for an arbiter that exits unexpectedly.
type ExitCallback = Arc<OnceLock<Box<dyn Fn(ArbitersError) + Send + Sync>>>;

/// A thread that runs actors.
struct Arbiter {
    /// The queue through which the thread gets work; `None` once it is stopped.
    queue: Mutex<Option<mpsc::UnboundedSender<Task>>>,
    /// The thread's runtime; `None` once it is stopped, since a handle keeps the runtime's file descriptors open.
    runtime: Mutex<Option<Handle>>,
    /// A channel that closes when the thread exits.
    running: watch::Receiver<()>,
}

thread_local! {
    /// The sender of an arbiter's `running`. As a thread-local, it is dropped after the runtime and all its tasks.
    static RUNNING: Cell<Option<watch::Sender<()>>> = const { Cell::new(None) };
}

/// A closure that starts work on the arbiter thread it is sent to.
type Task = Box<dyn FnOnce() + Send>;

/// The instant at which the arbiters started, and the time of each one's last heartbeat in microseconds since then.
#[derive(Clone)]
struct Heartbeats(Arc<(Instant, Vec<AtomicU64>)>);

/// The interval between an arbiter's heartbeats, which show that its thread is not stuck.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

impl Heartbeats {
    fn new(count: usize) -> Self {
        Self(Arc::new((clock::now(), (0..count).map(|_| AtomicU64::new(0)).collect())))
    }

    fn elapsed_micros(&self) -> u64 {
        u64::try_from(self.0.0.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records a heartbeat for arbiter `n` every `HEARTBEAT_INTERVAL`. Runs on that arbiter until its thread exits.
    async fn run(self, n: usize) {
        loop {
            self.0.1[n].store(self.elapsed_micros(), Relaxed);
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn ages(&self) -> Vec<Duration> {
        let now = self.elapsed_micros();
        self.0.1.iter().map(|beat| Duration::from_micros(now.saturating_sub(beat.load(Relaxed)))).collect()
    }
}

/// The failure of an arbiter to run work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArbitersError {
    /// The arbiter's thread has exited.
    #[error("actor thread {arbiter} has stopped")]
    Stopped {
        /// The arbiter's index.
        arbiter: usize,
    },
}

impl Advice for ArbitersError {
    fn reaction(&self) -> Reaction {
        Reaction::Stop
    }

    fn advice(&self) -> String {
        match self {
            Self::Stopped { .. } => {
                "restart the node; if it was not shutting down, file a bug report with the preceding log lines".into()
            }
        }
    }
}

impl Arbiters {
    /// Creates a single arbiter that is the current thread, which must be in a `LocalSet`; for the simulation and
    /// tests.
    pub fn current_thread() -> Self {
        Self(Arc::new(Mode::CurrentThread))
    }

    /// Starts `count` threads named `name`-0, `name`-1, …
    pub fn spawn(name: &str, count: usize) -> io::Result<Self> {
        let count = count.max(1);
        let on_exit = ExitCallback::default();
        let start = |n| Arbiter::start(&format!("{name}-{n}"), n, on_exit.clone());
        let arbiters = (0..count).map(start).collect::<io::Result<Vec<_>>>()?;

        let heartbeats = Heartbeats::new(count);
        for (n, arbiter) in arbiters.iter().enumerate() {
            let heartbeats = heartbeats.clone();
            arbiter.submit(move || drop(tokio::task::spawn_local(heartbeats.run(n))));
        }
        Ok(Self(Arc::new(Mode::Dedicated { arbiters, heartbeats, on_exit, background_tasks: AtomicUsize::new(0) })))
    }

    /// Sets the callback for an arbiter that exits unexpectedly, taking all its tasks with it. The callback may run on
    /// any thread.
    pub fn on_unexpected_exit(&self, callback: impl Fn(ArbitersError) + Send + Sync + 'static) {
        if let Mode::Dedicated { on_exit, .. } = &*self.0 {
            let _ = on_exit.set(Box::new(callback));
        }
    }

    /// Returns the number of arbiters.
    #[expect(clippy::len_without_is_empty, reason = "there is always at least one arbiter")]
    pub fn len(&self) -> usize {
        match &*self.0 {
            Mode::CurrentThread => 1,
            Mode::Dedicated { arbiters, .. } => arbiters.len(),
        }
    }

    /// Returns how long ago each arbiter last ran a task, for a liveness check on another thread. Empty in simulation,
    /// where one thread runs everything.
    pub fn heartbeat_ages(&self) -> Vec<Duration> {
        match &*self.0 {
            Mode::CurrentThread => Vec::new(),
            Mode::Dedicated { heartbeats, .. } => heartbeats.ages(),
        }
    }

    /// Returns the index of the arbiter to which `key`, such as a Raft group's id, is assigned; the mapping never
    /// changes.
    pub fn index_for(&self, key: u64) -> usize {
        let workers = self.workers();
        workers.start + runtime_for_key(key, workers.len())
    }

    /// Returns the indexes of the arbiters that run Raft groups, connections and sockets.
    fn workers(&self) -> Range<usize> {
        usize::from(self.len() >= DEDICATED_UPKEEP_ARBITERS_MIN)..self.len()
    }

    /// Calls `start` on the given arbiter, runs the resulting future on that thread, and returns the future's output.
    pub async fn run<T, F, S>(&self, env: &Env, arbiter: usize, start: S) -> Result<T, ArbitersError>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        S: FnOnce() -> F + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let arbiter_env = env.clone();
        let task = move || {
            arbiter_env.spawn_local(async move {
                let _ = sender.send(start().await);
            });
        };

        match &*self.0 {
            Mode::CurrentThread => task(),
            Mode::Dedicated { arbiters, .. } => {
                if !arbiters[arbiter].submit(task) {
                    return Err(ArbitersError::Stopped { arbiter });
                }
            }
        }
        receiver.await.map_err(|_| ArbitersError::Stopped { arbiter })
    }

    /// Starts a background task on the next arbiter, counting down from the last, and does not wait for it. A stopped
    /// arbiter drops the task.
    pub fn spawn_background<F>(&self, env: &Env, start: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let arbiter = match &*self.0 {
            Mode::CurrentThread => 0,
            Mode::Dedicated { arbiters, background_tasks, .. } => {
                arbiters.len() - 1 - background_tasks.fetch_add(1, Relaxed) % arbiters.len()
            }
        };
        // The first poll hands the task over.
        let _ = self.run(env, arbiter, start).now_or_never();
    }

    /// Returns the runtimes for QUIC sockets and the connections between nodes, in the order in which
    /// [`index_for`](Self::index_for) assigns keys; none if they are to stay on arbiter 0.
    pub fn network_runtimes(&self, env: &Env) -> Vec<Handle> {
        match &*self.0 {
            Mode::CurrentThread => env.simulated_runtimes(),
            Mode::Dedicated { arbiters, .. } if arbiters.len() >= SPREAD_NETWORK_ARBITERS_MIN => {
                arbiters[self.workers()].iter().filter_map(|arbiter| arbiter.runtime.lock().clone()).collect()
            }
            Mode::Dedicated { .. } => Vec::new(),
        }
    }

    /// Stops the threads, dropping the tasks that still run on them.
    pub fn stop(&self) {
        if let Mode::Dedicated { arbiters, .. } = &*self.0 {
            arbiters.iter().for_each(Arbiter::stop);
        }
    }

    /// Whether the threads were told to stop.
    pub fn is_stopped(&self) -> bool {
        matches!(&*self.0, Mode::Dedicated { arbiters, .. } if arbiters[0].queue().is_none())
    }

    /// Waits until the threads have exited, and so have dropped their tasks and sockets.
    pub async fn exited(&self) {
        if let Mode::Dedicated { arbiters, .. } = &*self.0 {
            for arbiter in arbiters {
                let _ = arbiter.running.clone().changed().await;
            }
        }
    }
}

/// A guard on an arbiter's thread that reports an unexpected exit when dropped.
struct ExitGuard {
    arbiter: usize,
    on_exit: ExitCallback,
    stopped: bool,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if let Some(callback) = self.on_exit.get().filter(|_| !self.stopped) {
            callback(ArbitersError::Stopped { arbiter: self.arbiter });
        }
    }
}

impl Arbiter {
    fn start(name: &str, arbiter: usize, on_exit: ExitCallback) -> io::Result<Self> {
        let (queue, mut tasks) = mpsc::unbounded_channel::<Task>();
        let (running_sender, running) = watch::channel(());
        let (runtime_sender, runtime) = std::sync::mpsc::channel();
        Env::real().spawn_socket_thread(name, move || {
            RUNNING.set(Some(running_sender));
            Box::pin(async move {
                let _ = runtime_sender.send(Handle::current());
                let mut exit_guard = ExitGuard { arbiter, on_exit, stopped: false };
                while let Some(task) = tasks.recv().await {
                    task();
                }
                exit_guard.stopped = true;
            })
        })?;
        let runtime = runtime.recv().map_err(io::Error::other)?;
        Ok(Self { queue: Mutex::new(Some(queue)), runtime: Mutex::new(Some(runtime)), running })
    }

    fn queue(&self) -> MutexGuard<'_, Option<mpsc::UnboundedSender<Task>>> {
        self.queue.lock()
    }

    /// Queues a closure for the thread. Returns `false` if the thread has stopped.
    fn submit(&self, task: impl FnOnce() + Send + 'static) -> bool {
        self.queue().as_ref().is_some_and(|queue| queue.send(Box::new(task)).is_ok())
    }

    fn stop(&self) {
        self.queue().take();
        self.runtime.lock().take();
    }
}

/// Starts an actor on the current arbiter, as a task of the node (so that a simulated crash drops it). An actor that
/// panics is dropped; its dependants learn of it through `Drop`.
pub fn start<A: Actor<Context = Context<A>>>(env: &Env, create: impl FnOnce(&mut Context<A>) -> A) -> Addr<A> {
    let (address, task) = create_task(create);
    env.spawn_local(task);
    address
}

/// Creates an actor as [`start`] does, and returns its task for the caller to run.
pub(crate) fn create_task<A: Actor<Context = Context<A>>>(
    create: impl FnOnce(&mut Context<A>) -> A,
) -> (Addr<A>, LocalFuture) {
    let mut context = Context::new();
    let actor = create(&mut context);
    let address = context.address();
    let task = async move {
        if let Err(why) = catch_panic(std::any::type_name::<A>(), context.into_future(actor)).await {
            tracing::error!(error = why, "actor panicked; please report this bug");
        }
    };
    (address, Box::pin(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_groups_are_spread_evenly_over_executor_threads() {
        let arbiters = Arbiters::spawn("test-actors", 3).unwrap();
        let mut counts = [0; 3];
        for group in 1024..1024 + 300 {
            counts[arbiters.index_for(group)] += 1;
        }
        assert!(counts.iter().all(|n| (70..=130).contains(n)), "{counts:?}");

        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let ids: Vec<_> = (0..3)
            .map(|i| runtime.block_on(arbiters.run(&Env::real(), i, || async { std::thread::current().id() })).unwrap())
            .collect();
        assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2]);
        arbiters.stop();
    }

    #[tokio::test]
    async fn background_tasks_take_the_arbiters_in_turn() {
        let arbiters = Arbiters::spawn("test-turns", 3).unwrap();
        let mut threads = Vec::new();
        for _ in 0..4 {
            let (sender, thread) = oneshot::channel();
            let name = || std::thread::current().name().unwrap().to_owned();
            arbiters.spawn_background(&Env::real(), move || async move { sender.send(name()).unwrap() });
            threads.push(thread.await.unwrap());
        }
        assert_eq!(threads, ["test-turns-2", "test-turns-1", "test-turns-0", "test-turns-2"]);
        arbiters.stop();
    }

    #[test]
    fn network_is_spread_and_upkeep_has_its_own_arbiter_only_on_nodes_with_enough_arbiters() {
        for (count, runtimes, first_worker) in [(1, 0, 0), (3, 0, 0), (4, 4, 0), (12, 11, 1)] {
            let arbiters = Arbiters::spawn("test-network", count).unwrap();
            assert_eq!(arbiters.network_runtimes(&Env::real()).len(), runtimes);
            let used: std::collections::BTreeSet<_> = (0..1000).map(|key| arbiters.index_for(key)).collect();
            assert!(used.into_iter().eq(first_worker..count));
            arbiters.stop();
        }
    }

    #[test]
    fn time_since_last_heartbeat_of_executor_thread_grows_while_the_thread_is_blocked() {
        let arbiters = Arbiters::spawn("test-stuck", 2).unwrap();
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        let Mode::Dedicated { arbiters: threads, .. } = &*arbiters.0 else {
            unreachable!("created with dedicated threads")
        };
        threads[1].submit(move || {
            let _ = blocked.recv();
        });

        // Waits until the stuck arbiter's age exceeds any that a running one reaches; the other arbiter keeps running.
        let stuck = loop {
            let ages = arbiters.heartbeat_ages();
            if ages[1] > 4 * HEARTBEAT_INTERVAL {
                break ages;
            }
            std::thread::yield_now();
        };
        assert!(stuck[0] < stuck[1], "{stuck:?}");

        drop(release);
        while arbiters.heartbeat_ages()[1] > 2 * HEARTBEAT_INTERVAL {
            std::thread::yield_now();
        }
        arbiters.stop();
    }

    #[test]
    fn executor_thread_reports_unexpected_exit_on_panic_but_not_on_normal_shutdown() {
        let arbiters = Arbiters::spawn("test-ends", 2).unwrap();
        let (sender, exits) = std::sync::mpsc::channel();
        arbiters.on_unexpected_exit(move |error| sender.send(error).unwrap());
        let Mode::Dedicated { arbiters: threads, .. } = &*arbiters.0 else {
            unreachable!("created with dedicated threads")
        };
        threads[1].submit(|| panic!("injected panic"));
        assert_eq!(exits.recv().unwrap(), ArbitersError::Stopped { arbiter: 1 });
        arbiters.stop();
        drop(arbiters);
        assert!(exits.recv().is_err(), "a stopped arbiter reports no exit");
    }
}
