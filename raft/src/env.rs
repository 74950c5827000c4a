//! The interface to time, randomness, tasks, threads and UDP sockets, real or simulated.
//!
//! Monotonic time is `tokio::time` everywhere (virtual in simulation). Everything else that a program takes from its
//! environment comes from an [`Env`]. In simulation every task belongs to a node's [`TaskSet`]: any task that it
//! spawns, through any library, joins the same set, so that a crash drops every task of the node.

mod endpoint_group;
mod log_limiter;
mod nested;
mod poll_counts;
mod quic;
#[doc(hidden)]
pub mod supervisor;
mod task_group;
mod udp;

pub(crate) use endpoint_group::ENDPOINTS_MAX;
#[doc(hidden)]
pub use endpoint_group::PlacedEndpoint;
pub(crate) use log_limiter::LogLimiter;
#[doc(hidden)]
pub use nested::with_nested_local_sets;
#[doc(hidden)]
pub use poll_counts::PollCounts;
pub use quic::{Datagrams, RandomConnectionIdGenerator, Socket, is_stray_packet};
#[doc(hidden)]
pub(crate) use task_group::SelfWake;
pub use task_group::TaskGroup;

#[doc(hidden)]
pub use crate::released::env::*;

use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use std::{
    cell::RefCell,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    runtime::{Builder, LocalOptions, LocalRuntime},
    task::{AbortHandle, JoinError},
};

/// A future that stays on its thread.
pub type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;

/// A node's source of wall-clock time, randomness, tasks and sockets. Clones share state.
#[derive(Clone)]
pub struct Env(Arc<EnvKind>, FailureSender);

/// Watch channel with the reason for the node's fatal failure; `None` until the node fails.
type FailureSender = Arc<tokio::sync::watch::Sender<Option<String>>>;

enum EnvKind {
    Real(Mutex<u64>),
    Simulated {
        rng: Mutex<u64>,
        epoch_ms: u64,
        start: tokio::time::Instant,
        skew_ms: std::sync::atomic::AtomicI64,
        injects_delays: AtomicBool,
        datagrams: std::sync::OnceLock<Arc<dyn Datagrams>>,
        runtimes: std::sync::atomic::AtomicUsize,
        tasks: TaskSet,
    },
}

impl Env {
    /// Creates an `Env` that uses the operating system's clock, threads and entropy.
    pub fn real() -> Self {
        use std::hash::{BuildHasher, Hasher};
        let entropy = std::collections::hash_map::RandomState::new().build_hasher().finish();
        let kind = EnvKind::Real(Mutex::new(entropy ^ (u64::from(std::process::id()) << 32) ^ wall_ms()));
        Self(Arc::new(kind), FailureSender::default())
    }

    /// Creates an `Env` with virtual time and seeded randomness, whose tasks join `tasks`. Its wall clock starts at
    /// `epoch_ms`.
    pub fn simulated(seed: u64, epoch_ms: u64, tasks: TaskSet) -> Self {
        let kind = EnvKind::Simulated {
            rng: Mutex::new(seed),
            epoch_ms,
            start: tokio::time::Instant::now(),
            skew_ms: Default::default(),
            injects_delays: Default::default(),
            datagrams: Default::default(),
            runtimes: Default::default(),
            tasks,
        };
        Self(Arc::new(kind), FailureSender::default())
    }

    /// Whether time is virtual.
    pub fn is_simulated(&self) -> bool {
        matches!(*self.0, EnvKind::Simulated { .. })
    }

    /// Milliseconds since 1970 by the wall clock; may jump.
    pub fn now_ms(&self) -> u64 {
        match &*self.0 {
            EnvKind::Real(_) => wall_ms(),
            EnvKind::Simulated { epoch_ms, start, skew_ms, .. } => {
                let elapsed = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
                (epoch_ms + elapsed).saturating_add_signed(skew_ms.load(Relaxed))
            }
        }
    }

    /// Simulation: shifts the wall clock by `ms` milliseconds from now on; a negative value sets it back.
    pub fn jump_clock(&self, ms: i64) {
        if let EnvKind::Simulated { skew_ms, .. } = &*self.0 {
            skew_ms.fetch_add(ms, Relaxed);
        }
    }

    /// A random number (splitmix64 over the seed; not for secrets).
    pub fn random_u64(&self) -> u64 {
        let (EnvKind::Real(rng) | EnvKind::Simulated { rng, .. }) = &*self.0;
        splitmix(&mut rng.lock())
    }

    /// A random number below `limit` (0 when `limit` is 0).
    pub fn random_below(&self, limit: u64) -> u64 {
        if limit == 0 { 0 } else { self.random_u64() % limit }
    }

    /// Simulation: enables the occasional short delays that [`Env::injected_delay`] returns to imitate thread
    /// interleaving.
    pub fn enable_injected_delays(&self) {
        if let EnvKind::Simulated { injects_delays: dawdles, .. } = &*self.0 {
            dawdles.store(true, Relaxed);
        }
    }

    /// Returns an occasional short delay in simulation, for places where another thread could interleave on a real
    /// node.
    pub fn injected_delay(&self) -> Option<Duration> {
        match &*self.0 {
            EnvKind::Simulated { injects_delays: dawdles, .. } if dawdles.load(Relaxed) => {
                let is_delayed = self.random_below(16) == 0;
                is_delayed.then(|| Duration::from_millis(1 + self.random_below(4)))
            }
            EnvKind::Simulated { .. } | EnvKind::Real(_) => None,
        }
    }

    /// 16 random bytes, as for a UUID.
    pub fn random_bytes(&self) -> [u8; 16] {
        ((u128::from(self.random_u64()) << 64) | u128::from(self.random_u64())).to_be_bytes()
    }

    /// Runs a task on the current runtime.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that tokio's task is compiled once and not for each future.
        let future = future.boxed();
        match &*self.0 {
            EnvKind::Real(_) => drop(tokio::spawn(future)),
            EnvKind::Simulated { tasks, .. } => tasks.spawn(future),
        }
    }

    /// Runs a task that need not be `Send` on the current thread, which must have a local runtime or a `LocalSet`.
    pub fn spawn_local(&self, future: impl Future<Output = ()> + 'static) {
        let future = future.boxed_local();
        match &*self.0 {
            EnvKind::Real(_) => drop(tokio::task::spawn_local(future)),
            EnvKind::Simulated { tasks, .. } => tasks.spawn_local(future),
        }
    }

    /// Runs a long computation on the blocking thread pool; in simulation inline. A panic in it is resumed in the
    /// caller.
    #[allow(clippy::disallowed_methods, reason = "the only place that uses the runtime's blocking pool")]
    pub async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        if self.is_simulated() {
            return work();
        }
        match tokio::task::spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and drops the caller too.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// Runs `start` on a thread of its own with a current-thread runtime; in simulation as a task. The runtime has
    /// timers but no I/O driver, so it cannot use sockets; that halves the cost of a wake-up.
    pub fn spawn_thread(
        &self,
        name: &str,
        start: impl FnOnce() -> LocalFuture + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn_runtime_thread(name, Builder::enable_time, start)
    }

    /// Starts a thread as [`spawn_thread`](Self::spawn_thread) does, but its runtime has an I/O driver and so can use
    /// sockets.
    pub fn spawn_socket_thread(
        &self,
        name: &str,
        start: impl FnOnce() -> LocalFuture + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn_runtime_thread(name, Builder::enable_all, start)
    }

    fn spawn_runtime_thread(
        &self,
        name: &str,
        enable_drivers: fn(&mut Builder) -> &mut Builder,
        start: impl FnOnce() -> LocalFuture + Send + 'static,
    ) -> std::io::Result<()> {
        match &*self.0 {
            EnvKind::Real(_) => {
                // A local runtime cannot leave the thread that builds it, so that thread reports whether building
                // succeeded.
                let (started_sender, started) = std::sync::mpsc::channel();
                std::thread::Builder::new().name(name.into()).spawn(move || match local_runtime(enable_drivers) {
                    Ok(runtime) => {
                        let _ = started_sender.send(Ok(()));
                        runtime.block_on(start());
                    }
                    Err(error) => drop(started_sender.send(Err(error))),
                })?;
                started.recv().map_err(|_| std::io::Error::other("thread exited during startup"))??;
            }
            EnvKind::Simulated { tasks, .. } => tasks.spawn_local(async move { start().await }),
        }
        Ok(())
    }
}

/// Task polls between two checks of the sockets on a busy runtime: each check is a system call, and handles all that
/// arrived meanwhile.
const TASK_POLLS_PER_IO_CHECK: u32 = 128;
/// Task polls between two checks for tasks woken by another thread (after a flush, say). An empty check costs next to
/// nothing.
const TASK_POLLS_PER_GLOBAL_QUEUE_CHECK: u32 = 8;

/// Advances the splitmix64 generator `state` and returns its next random number.
pub(crate) fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Builds a current-thread runtime that can run local tasks. All tasks share one queue: with a separate `LocalSet`,
/// each wake-up between it and the runtime is a system call.
fn local_runtime(enable_drivers: fn(&mut Builder) -> &mut Builder) -> std::io::Result<LocalRuntime> {
    let mut builder = Builder::new_current_thread();
    builder.event_interval(TASK_POLLS_PER_IO_CHECK).global_queue_interval(TASK_POLLS_PER_GLOBAL_QUEUE_CHECK);
    enable_drivers(&mut builder).build_local(LocalOptions::default())
}

#[allow(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
fn wall_ms() -> u64 {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

thread_local! {
    static CURRENT: RefCell<Option<TaskSet>> = const { RefCell::new(None) };
}

/// All tasks of one run of a simulated node's process, so that they can be paused or aborted together.
#[derive(Clone, Default)]
pub struct TaskSet(Arc<TaskSetState>);

#[derive(Default)]
struct TaskSetState {
    label: u64,
    paused: AtomicBool,
    poll_delays: Mutex<Option<PollDelays>>,
    tasks: Mutex<TaskList>,
}

/// Random scheduling delay of runnable tasks.
#[derive(Clone, Copy)]
struct PollDelays {
    seed: u64,
    one_in: u64,
    max: Duration,
}

#[derive(Default)]
struct TaskList {
    crashed: bool,
    handles: Vec<AbortHandle>,
    /// Wakers of tasks that became runnable while the set was paused.
    paused_wakers: Vec<Waker>,
}

impl TaskSet {
    /// Creates an empty set with a label by which a simulation identifies it.
    pub fn labelled(label: u64) -> TaskSet {
        TaskSet(Arc::new(TaskSetState { label, ..TaskSetState::default() }))
    }

    /// The set's label; 0 if it has none.
    pub fn label(&self) -> u64 {
        self.0.label
    }

    fn tasks(&self) -> MutexGuard<'_, TaskList> {
        self.0.tasks.lock()
    }

    /// Suspends all tasks of the set, as in a stopped process: their input queues up, and virtual time goes on.
    pub fn pause(&self) {
        self.0.paused.store(true, Relaxed);
    }

    /// Resumes the tasks, longest-waiting first.
    pub fn resume(&self) {
        self.0.paused.store(false, Relaxed);
        let waiting = std::mem::take(&mut self.tasks().paused_wakers);
        waiting.iter().for_each(Waker::wake_by_ref);
    }

    /// Delays one in `one_in` task polls by up to `max`, drawn from `seed`, as on a busy thread; `one_in == 0`
    /// disables the delays. The event that woke a task, even a timer, may be long past when the task runs.
    pub fn set_poll_delays(&self, seed: u64, one_in: u64, max: Duration) {
        *self.poll_delays() = (one_in > 0 && !max.is_zero()).then_some(PollDelays { seed, one_in, max });
    }

    fn poll_delays(&self) -> MutexGuard<'_, Option<PollDelays>> {
        self.0.poll_delays.lock()
    }

    /// Draws the delay of the next poll, if any.
    fn next_poll_delay(&self) -> Option<Duration> {
        let mut delays = self.poll_delays();
        let PollDelays { seed, one_in, max } = delays.as_mut()?;
        let max_us = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        splitmix(seed).is_multiple_of(*one_in).then(|| Duration::from_micros(splitmix(seed) % max_us.saturating_add(1)))
    }

    /// The set of the task that is being polled on this thread.
    pub fn current() -> Option<TaskSet> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Spawns a task that belongs to this set.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.track(
            tokio::spawn(TaggedFuture { set: self.clone(), future: Box::pin(future), delay: None }).abort_handle(),
        );
    }

    /// Spawns a task that belongs to this set on the thread's `LocalSet`.
    pub fn spawn_local(&self, future: impl Future<Output = ()> + 'static) {
        let Some(future) = nested::defer(self, future) else { return };
        self.track(
            tokio::task::spawn_local(TaggedFuture { set: self.clone(), future: Box::pin(future), delay: None })
                .abort_handle(),
        );
    }

    /// Tags a future as belonging to this set without spawning it.
    pub fn tag<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        TaggedFuture { set: self.clone(), future: Box::pin(future), delay: None }
    }

    /// Adds a task that was spawned elsewhere to those that `crash` aborts. If the set has already crashed, aborts the
    /// task at once.
    pub fn track(&self, handle: AbortHandle) {
        let mut tasks = self.tasks();
        if tasks.crashed {
            handle.abort();
        } else {
            if tasks.handles.len() >= 64 && tasks.handles.len().is_power_of_two() {
                tasks.handles.retain(|h| !h.is_finished());
            }
            tasks.handles.push(handle);
        }
    }

    /// Frees what the set keeps of its finished tasks, so that a measurement of memory does not count it.
    pub fn forget_finished(&self) {
        self.tasks().handles.retain(|handle| !handle.is_finished());
    }

    /// Aborts all tasks of the set, and any task that is spawned into it later.
    pub fn crash(&self) {
        let (handles, waiting) = {
            let mut tasks = self.tasks();
            tasks.crashed = true;
            (std::mem::take(&mut tasks.handles), std::mem::take(&mut tasks.paused_wakers))
        };
        drop(waiting);
        handles.iter().for_each(AbortHandle::abort);
    }
}

/// A future that makes its task set the current one while it is polled.
struct TaggedFuture<F> {
    set: TaskSet,
    future: Pin<Box<F>>,
    /// Injected delay: the task is not polled until it ends.
    delay: Option<Pin<Box<tokio::time::Sleep>>>,
}

/// Budget of task polls on this thread per virtual second.
#[derive(Clone, Copy)]
struct PollBudget {
    limit: u64,
    remaining: u64,
    window_end: tokio::time::Instant,
    exceeded: bool,
}

thread_local! {
    static BUDGET: std::cell::Cell<Option<PollBudget>> = const { std::cell::Cell::new(None) };
}

/// Simulation: limits the polls per virtual second of all [`TaskSet`]s on this thread. Past the limit their tasks stop
/// for good, which ends a livelock. Returns whether the previous limit was exceeded.
pub fn limit_polls(per_second: Option<u64>) -> bool {
    let budget = per_second.map(|limit| {
        let until = tokio::time::Instant::now() + Duration::from_secs(1);
        PollBudget { limit, remaining: limit, window_end: until, exceeded: false }
    });
    BUDGET.replace(budget).is_some_and(|previous| previous.exceeded)
}

/// Charges one poll to this thread's budget and returns whether the task may be polled.
fn try_consume_poll_budget() -> bool {
    let Some(mut budget) = BUDGET.get() else { return true };
    if budget.remaining == 0 {
        let now = tokio::time::Instant::now();
        budget.exceeded |= now < budget.window_end;
        budget.remaining = budget.limit;
        budget.window_end = now + Duration::from_secs(1);
    }
    budget.remaining -= 1;
    BUDGET.set(Some(budget));
    !budget.exceeded
}

impl<F: Future> Future for TaggedFuture<F> {
    type Output = F::Output;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if self.set.0.paused.load(Relaxed) {
            self.set.tasks().paused_wakers.push(cx.waker().clone());
            return Poll::Pending;
        }
        if !try_consume_poll_budget() {
            return Poll::Pending;
        }

        if self.delay.is_none() {
            self.delay = self.set.next_poll_delay().map(|time| Box::pin(tokio::time::sleep(time)));
        }
        if let Some(delay) = &mut self.delay {
            std::task::ready!(delay.as_mut().poll(cx));
            self.delay = None;
        }

        poll_counts::count_poll_by_runtime();
        let previous = CURRENT.replace(Some(self.set.clone()));
        let poll = self.future.as_mut().poll(cx);
        CURRENT.replace(previous);
        poll
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::Cell, rc::Rc};

    #[test]
    fn offloaded_computation_does_not_block_other_tasks() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let env = Env::real();
        let computation = env.compute(move || receiver.recv_timeout(Duration::from_secs(60)));
        let both = async { tokio::join!(biased; computation, async { sender.send(7) }).0 };
        assert_eq!(local_runtime(Builder::enable_time).unwrap().block_on(both), Ok(7));
    }

    #[test]
    fn busy_runtime_promptly_polls_a_task_woken_from_another_thread() {
        let polls = Rc::new(Cell::new(0_u32));
        let (wake, mut woken) = tokio::sync::mpsc::unbounded_channel();
        let poll_count = polls.clone();
        let busy = std::future::poll_fn(move |cx| {
            polls.set(polls.get() + 1);
            let now = polls.get();
            if now.is_multiple_of(101) {
                std::thread::scope(|other| drop(other.spawn(|| wake.send(now))));
            }
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });

        let delay_max = local_runtime(Builder::enable_time).unwrap().block_on(async {
            tokio::task::spawn_local(busy);
            let count = async move {
                let mut delay_max = 0;
                for _ in 0..50 {
                    delay_max =
                        delay_max.max(woken.recv().await.map_or(u32::MAX, |woken_at| poll_count.get() - woken_at));
                }
                delay_max
            };
            tokio::task::spawn_local(count).await.unwrap()
        });

        assert!(delay_max <= TASK_POLLS_PER_GLOBAL_QUEUE_CHECK, "{delay_max}");
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_paused_by_the_simulator_do_not_run_until_resumed() {
        let local = tokio::task::LocalSet::new();
        let tasks = TaskSet::default();
        let ticks = Rc::new(Cell::new(0));
        let task_ticks = ticks.clone();

        local
            .run_until(async {
                tasks.spawn_local(async move {
                    loop {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        task_ticks.set(task_ticks.get() + 1);
                    }
                });
                tokio::time::sleep(Duration::from_millis(55)).await;
                assert_eq!(ticks.get(), 5);

                tasks.pause();
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(ticks.get(), 5, "paused tasks must not run");

                tasks.resume();
                tokio::time::sleep(Duration::from_millis(25)).await;
                assert_eq!(ticks.get(), 8, "expected the overdue tick and two more");

                tasks.pause();
                tasks.crash();
                tasks.resume();
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!((ticks.get(), Rc::strong_count(&ticks)), (8, 1), "a crash must abort paused tasks");
            })
            .await;
    }

    #[tokio::test(start_paused = true)]
    async fn task_with_simulated_scheduling_delays_misses_no_wakeups() {
        let local = tokio::task::LocalSet::new();
        let tasks = TaskSet::default();
        let delays = Rc::new(std::cell::RefCell::new(Vec::new()));
        let started = tokio::time::Instant::now();
        let task_delays = delays.clone();
        tasks.set_poll_delays(7, 2, Duration::from_millis(20));

        local
            .run_until(async {
                tasks.spawn_local(async move {
                    for second in 1..=100 {
                        let due = started + Duration::from_secs(second);
                        tokio::time::sleep_until(due).await;
                        task_delays.borrow_mut().push(due.elapsed());
                    }
                });
                tokio::time::sleep(Duration::from_secs(101)).await;
            })
            .await;

        let late = delays.borrow().iter().filter(|late| **late > Duration::ZERO).count();
        assert_eq!(delays.borrow().len(), 100);
        assert!(
            (25..75).contains(&late) && delays.borrow().iter().all(|late| *late < Duration::from_millis(42)),
            "{late}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn simulator_stops_a_busy_looping_task_so_that_virtual_time_can_advance() {
        let local = tokio::task::LocalSet::new();
        let tasks = TaskSet::default();
        local
            .run_until(async {
                limit_polls(Some(1_000));
                tasks.spawn_local(async {
                    for _ in 0..2_000 {
                        tokio::time::sleep(Duration::from_millis(2)).await;
                    }
                });
                tokio::time::sleep(Duration::from_secs(5)).await;
                assert!(!limit_polls(Some(1_000)), "polls spread over time must not exceed the limit");

                tasks.spawn_local(async {
                    loop {
                        tokio::task::yield_now().await;
                    }
                });
                tokio::time::sleep(Duration::from_secs(5)).await;
                assert!(limit_polls(None));
            })
            .await;
    }
}
