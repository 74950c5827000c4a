//! Arbiters: the threads that run actors. A real node has threads of its own; in simulation everything runs on the
//! current thread. Work is placed on them through [`Arbiters::run`] only.

use super::catch_panic;
use crate::{
    advice::{Advice, Reaction},
    clock,
};
use actix::{Actor, Addr, AsyncContext, Context};
use highwater_raft::env::Env;
use parking_lot::{Mutex, MutexGuard};
use std::{
    future::Future,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// The actor threads (arbiters) of one node. Clones refer to the same threads.
#[derive(Clone)]
pub struct Arbiters(Arc<Kind>);

enum Kind {
    Here,
    Own { arbiters: Vec<Arbiter>, beats: Beats, ended: Ended },
}

/// The callback for an arbiter that exits unexpectedly.
type Ended = Arc<OnceLock<Box<dyn Fn(ArbitersError) + Send + Sync>>>;

/// A thread that runs actors, held as the queue through which it gets work; `None` once it is stopped.
struct Arbiter(Mutex<Option<mpsc::UnboundedSender<Begin>>>);

/// A closure that starts work on the arbiter thread it is sent to.
type Begin = Box<dyn FnOnce() + Send>;

/// The instant at which the arbiters started, and the time of each one's last heartbeat in microseconds since then.
#[derive(Clone)]
struct Beats(Arc<(Instant, Vec<AtomicU64>)>);

/// The interval between an arbiter's heartbeats, which show that its thread is not stuck.
const BEAT: Duration = Duration::from_millis(250);

impl Beats {
    fn new(count: usize) -> Self {
        Self(Arc::new((clock::now(), (0..count).map(|_| AtomicU64::new(0)).collect())))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.0.0.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records a heartbeat for arbiter `n` every `HEARTBEAT_INTERVAL`. Runs on that arbiter until its thread exits.
    async fn run(self, n: usize) {
        loop {
            self.0.1[n].store(self.now(), Relaxed);
            tokio::time::sleep(BEAT).await;
        }
    }

    fn ages(&self) -> Vec<Duration> {
        let now = self.now();
        self.0.1.iter().map(|beat| Duration::from_micros(now.saturating_sub(beat.load(Relaxed)))).collect()
    }
}

/// The failure of an arbiter to run work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArbitersError {
    /// The arbiter's thread has exited.
    #[error("arbiter {arbiter} has stopped")]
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
    pub fn here() -> Self {
        Self(Arc::new(Kind::Here))
    }

    /// Starts `count` threads named `name`-0, `name`-1, …
    pub fn own(name: &str, count: usize) -> io::Result<Self> {
        let count = count.max(1);
        let ended = Ended::default();
        let start = |n| Arbiter::start(&format!("{name}-{n}"), n, ended.clone());
        let arbiters = (0..count).map(start).collect::<io::Result<Vec<_>>>()?;

        let beats = Beats::new(count);
        for (n, arbiter) in arbiters.iter().enumerate() {
            let beats = beats.clone();
            arbiter.begin(move || drop(tokio::task::spawn_local(beats.run(n))));
        }
        Ok(Self(Arc::new(Kind::Own { arbiters, beats, ended })))
    }

    /// Sets the callback for an arbiter that exits unexpectedly, taking all its tasks with it. The callback may run on
    /// any thread.
    pub fn on_end(&self, tell: impl Fn(ArbitersError) + Send + Sync + 'static) {
        if let Kind::Own { ended, .. } = &*self.0 {
            let _ = ended.set(Box::new(tell));
        }
    }

    /// Returns the number of arbiters.
    #[expect(clippy::len_without_is_empty, reason = "there is always at least one arbiter")]
    pub fn len(&self) -> usize {
        match &*self.0 {
            Kind::Here => 1,
            Kind::Own { arbiters, .. } => arbiters.len(),
        }
    }

    /// Returns how long ago each arbiter last ran a task, for a liveness check on another thread. Empty in simulation,
    /// where one thread runs everything.
    pub fn ages(&self) -> Vec<Duration> {
        match &*self.0 {
            Kind::Here => Vec::new(),
            Kind::Own { beats, .. } => beats.ages(),
        }
    }

    /// Returns the index of the arbiter to which `key`, such as a Raft group's id, is assigned; the mapping never
    /// changes.
    pub fn of(&self, key: u64) -> usize {
        let len = u64::try_from(self.len()).expect("the thread count fits in u64");
        // Fibonacci hashing: neighbouring Raft groups of a topic land on different arbiters whatever their stride.
        usize::try_from((key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % len)
            .expect("the index is below the thread count")
    }

    /// Calls `start` on the given arbiter, runs the resulting future on that thread, and returns the future's output.
    pub async fn run<T, F, S>(&self, env: &Env, arbiter: usize, start: S) -> Result<T, ArbitersError>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
        S: FnOnce() -> F + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let on_it = env.clone();
        let begin = move || {
            on_it.spawn_local(async move {
                let _ = answer.send(start().await);
            });
        };

        match &*self.0 {
            Kind::Here => begin(),
            Kind::Own { arbiters, .. } => {
                if !arbiters[arbiter].begin(begin) {
                    return Err(ArbitersError::Stopped { arbiter });
                }
            }
        }
        answered.await.map_err(|_| ArbitersError::Stopped { arbiter })
    }

    /// Stops the threads, dropping the tasks that still run on them.
    pub fn stop(&self) {
        if let Kind::Own { arbiters, .. } = &*self.0 {
            arbiters.iter().for_each(Arbiter::stop);
        }
    }
}

/// A guard on an arbiter's thread that reports an unexpected exit when dropped.
struct Living {
    arbiter: usize,
    ended: Ended,
    stopped: bool,
}

impl Drop for Living {
    fn drop(&mut self) {
        if let Some(tell) = self.ended.get().filter(|_| !self.stopped) {
            tell(ArbitersError::Stopped { arbiter: self.arbiter });
        }
    }
}

impl Arbiter {
    fn start(name: &str, arbiter: usize, ended: Ended) -> io::Result<Self> {
        let (queue, mut begins) = mpsc::unbounded_channel::<Begin>();
        Env::real().spawn_socket_thread(name, move || {
            Box::pin(async move {
                let mut living = Living { arbiter, ended, stopped: false };
                while let Some(begin) = begins.recv().await {
                    begin();
                }
                living.stopped = true;
            })
        })?;
        Ok(Self(Mutex::new(Some(queue))))
    }

    fn queue(&self) -> MutexGuard<'_, Option<mpsc::UnboundedSender<Begin>>> {
        self.0.lock()
    }

    /// Queues a closure for the thread. Returns `false` if the thread has stopped.
    fn begin(&self, task: impl FnOnce() + Send + 'static) -> bool {
        self.queue().as_ref().is_some_and(|queue| queue.send(Box::new(task)).is_ok())
    }

    fn stop(&self) {
        self.queue().take();
    }
}

/// Starts an actor on the current arbiter, as a task of the node (so that a simulated crash drops it). An actor that
/// panics is dropped; its dependants learn of it through `Drop`.
pub fn start<A: Actor<Context = Context<A>>>(env: &Env, create: impl FnOnce(&mut Context<A>) -> A) -> Addr<A> {
    let mut context = Context::new();
    let actor = create(&mut context);
    let address = context.address();
    env.spawn_local(async move {
        if let Err(why) = catch_panic(std::any::type_name::<A>(), context.into_future(actor)).await {
            tracing::error!(error = why, "actor panicked; please report this bug");
        }
    });
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_spread_over_arbiters_that_live_on_their_own_threads() {
        let arbiters = Arbiters::own("test-actors", 3).unwrap();
        let mut counts = [0; 3];
        for group in 1024..1024 + 300 {
            counts[arbiters.of(group)] += 1;
        }
        assert!(counts.iter().all(|n| (70..=130).contains(n)), "{counts:?}");

        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let ids: Vec<_> = (0..3)
            .map(|i| runtime.block_on(arbiters.run(&Env::real(), i, || async { std::thread::current().id() })).unwrap())
            .collect();
        assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2]);
        arbiters.stop();
    }

    #[test]
    fn an_arbiter_that_is_stuck_is_not_vouched_for() {
        let arbiters = Arbiters::own("test-stuck", 2).unwrap();
        let (release, held) = std::sync::mpsc::channel::<()>();
        let Kind::Own { arbiters: threads, .. } = &*arbiters.0 else { unreachable!("created with dedicated threads") };
        threads[1].begin(move || {
            let _ = held.recv();
        });

        // Waits until the stuck arbiter's age exceeds any that a running one reaches; the other arbiter keeps running.
        let stuck = loop {
            let ages = arbiters.ages();
            if ages[1] > 4 * BEAT {
                break ages;
            }
            std::thread::yield_now();
        };
        assert!(stuck[0] < stuck[1], "{stuck:?}");

        drop(release);
        while arbiters.ages()[1] > 2 * BEAT {
            std::thread::yield_now();
        }
        arbiters.stop();
    }

    #[test]
    fn an_arbiter_that_ends_by_itself_is_heard_of_and_one_that_is_stopped_is_not() {
        let arbiters = Arbiters::own("test-ends", 2).unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        arbiters.on_end(move |why| tell.send(why).unwrap());
        let Kind::Own { arbiters: threads, .. } = &*arbiters.0 else { unreachable!("created with dedicated threads") };
        threads[1].begin(|| panic!("injected panic"));
        assert_eq!(told.recv().unwrap(), ArbitersError::Stopped { arbiter: 1 });
        arbiters.stop();
        drop(arbiters);
        assert!(told.recv().is_err(), "a stopped arbiter reports no exit");
    }
}
