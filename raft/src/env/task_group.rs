//! An executor for tasks that mostly wake each other, such as those of one replica. They share one task of the runtime.
//!
//! The runtime would poll a woken task after those of all other replicas, when its memory has left the CPU's caches. A
//! group polls it next.
//!
//! **Invariant:** the tasks of a group are polled in the order of their wake-ups.
//! **Invariant:** a group yields after [`POLLS_PER_RUN_MAX`] polls, or when tokio's budget for one task is used up.
//! **Invariant:** a panic ends only its own task.

use super::{Env, LocalFuture, poll_counts};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    cell::Cell,
    collections::VecDeque,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::AcqRel},
    },
    task::{Context, Poll, Wake, Waker},
};
use tokio::task::coop;

const POLLS_PER_RUN_MAX: usize = 64;
/// The slot of the task that need not be `Send`.
const LOCAL_SLOT: usize = usize::MAX;

/// A group of tasks. Clones refer to the same group, and its tasks do not depend on them.
#[derive(Clone)]
pub struct TaskGroup(Arc<Shared>);

struct Shared {
    env: Env,
    queue: Mutex<Queue>,
}

struct Queue {
    ready: VecDeque<Ready>,
    runner: RunnerState,
}

enum Ready {
    Spawned(BoxFuture<'static, ()>),
    /// The task in this slot.
    Woken(usize),
    All,
}

enum RunnerState {
    /// The group has no tasks.
    Absent,
    Waiting(Waker),
    /// Running, or scheduled to run.
    Awake,
    /// The runtime has dropped the runner and its tasks.
    Dropped,
}

impl TaskGroup {
    /// Creates a group that will run on the runtime that spawns its first task.
    pub fn new(env: &Env) -> Self {
        Self::with_queue(env, Queue { ready: VecDeque::new(), runner: RunnerState::Absent })
    }

    /// Starts a group on the current thread, which must have a local runtime or a `LocalSet`.
    pub fn with_local_task(env: &Env, future: LocalFuture) -> Self {
        let ready = [Ready::Woken(LOCAL_SLOT)].into();
        let group = Self::with_queue(env, Queue { ready, runner: RunnerState::Awake });
        env.spawn_local(Runner::new(&group.0, Some(future)));
        group
    }

    fn with_queue(env: &Env, queue: Queue) -> Self {
        Self(Arc::new(Shared { env: env.clone(), queue: Mutex::new(queue) }))
    }

    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.0.push(Ready::Spawned(Box::pin(future)));
    }

    pub(crate) fn wake_all(&self) {
        self.0.push(Ready::All);
    }
}

impl Shared {
    fn push(self: &Arc<Self>, ready: Ready) {
        let mut queue = self.queue.lock();
        match (&queue.runner, &ready) {
            (RunnerState::Dropped, _) | (RunnerState::Absent, Ready::Woken(_) | Ready::All) => return,
            _ => queue.ready.push_back(ready),
        }

        let runner = mem::replace(&mut queue.runner, RunnerState::Awake);
        drop(queue);
        match runner {
            RunnerState::Absent => self.env.spawn(Runner::<BoxFuture<'static, ()>>::new(self, None)),
            RunnerState::Waiting(waker) => waker.wake(),
            RunnerState::Awake | RunnerState::Dropped => {}
        }
    }
}

/// The waker of one task. Once that has ended, it may cause a spurious poll of the next task in the slot.
struct TaskWaker {
    shared: Arc<Shared>,
    slot: usize,
    is_queued: AtomicBool,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, AcqRel) {
            self.shared.push(Ready::Woken(self.slot));
        }
    }
}

/// A wake-up of the running task by itself. It takes effect when the poll ends, unless it is cancelled before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SelfWake {
    waker_address: usize,
    poll: u64,
}

thread_local! {
    /// The poll that is running on this thread, with its number of self-wakes.
    static RUNNING: Cell<Option<(SelfWake, usize)>> = const { Cell::new(None) };
}

impl SelfWake {
    /// Returns `None` if `waker` is not that of the running task.
    pub(crate) fn new(waker: &Waker) -> Option<Self> {
        let (wake, count) = RUNNING.get().filter(|(wake, _)| wake.waker_address == waker.data().addr())?;
        RUNNING.set(Some((wake, count + 1)));
        Some(wake)
    }

    pub(crate) fn cancel(self) {
        RUNNING.set(RUNNING.get().map(|(wake, count)| (wake, count - usize::from(wake == self))));
    }
}

struct Task<F> {
    future: F,
    polls: u64,
    state: Arc<TaskWaker>,
    waker: Waker,
}

impl<F: Future<Output = ()> + Unpin> Task<F> {
    fn new(shared: &Arc<Shared>, slot: usize, future: F) -> Self {
        let state = Arc::new(TaskWaker { shared: shared.clone(), slot, is_queued: true.into() });
        Self { future, polls: 0, waker: state.clone().into(), state }
    }

    /// Polls the task in a slot, and empties the slot if the task ends.
    fn poll(slot: &mut Option<Self>) {
        let Some(Self { future, polls, state, waker }) = slot else { return };
        state.is_queued.swap(false, AcqRel);
        *polls += 1;
        let outer = RUNNING.replace(Some((SelfWake { waker_address: waker.data().addr(), poll: *polls }, 0)));
        let poll = catch_unwind(AssertUnwindSafe(|| Pin::new(future).poll(&mut Context::from_waker(waker))));
        if let Some((_, 1..)) = RUNNING.replace(outer) {
            waker.wake_by_ref();
        }
        if !matches!(poll, Ok(Poll::Pending)) {
            let _ = catch_unwind(AssertUnwindSafe(|| drop(slot.take())));
        }
    }
}

/// The runtime's task that polls a group. It ends with the group's last task.
struct Runner<L> {
    shared: Arc<Shared>,
    local: Option<Task<L>>,
    slots: Vec<Option<Task<BoxFuture<'static, ()>>>>,
    free_slots: Vec<usize>,
    has_ended: bool,
}

impl<L: Future<Output = ()> + Unpin> Runner<L> {
    fn new(shared: &Arc<Shared>, local: Option<L>) -> Self {
        let local = local.map(|future| Task::new(shared, LOCAL_SLOT, future));
        Self { shared: shared.clone(), local, slots: Vec::new(), free_slots: Vec::new(), has_ended: false }
    }

    fn run(&mut self, ready: Ready) {
        let slot = match ready {
            Ready::Woken(slot) => slot,
            Ready::Spawned(future) => {
                let slot = self.free_slots.pop().unwrap_or(self.slots.len());
                self.slots.resize_with(self.slots.len().max(slot + 1), || None);
                self.slots[slot] = Some(Task::new(&self.shared, slot, future));
                slot
            }
            Ready::All => return self.slots.iter().flatten().for_each(|task| task.waker.wake_by_ref()),
        };

        if self.shared.env.is_simulated() {
            poll_counts::count_poll_in_group();
        }
        if slot == LOCAL_SLOT {
            Task::poll(&mut self.local);
        } else if let Some(task) = self.slots.get_mut(slot).filter(|task| task.is_some()) {
            Task::poll(task);
            self.free_slots.extend(task.is_none().then_some(slot));
        }
    }
}

impl<L: Future<Output = ()> + Unpin> Future for Runner<L> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        for polls in 0.. {
            let mut queue = this.shared.queue.lock();
            if !queue.ready.is_empty() && (polls == POLLS_PER_RUN_MAX || !coop::has_budget_remaining()) {
                break;
            }
            let Some(ready) = queue.ready.pop_front() else {
                this.has_ended = this.local.is_none() && this.free_slots.len() == this.slots.len();
                if this.has_ended {
                    queue.runner = RunnerState::Absent;
                    return Poll::Ready(());
                }
                let previous = mem::replace(&mut queue.runner, RunnerState::Waiting(cx.waker().clone()));
                drop((queue, previous));
                return Poll::Pending;
            };
            drop(queue);
            this.run(ready);
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<L> Drop for Runner<L> {
    fn drop(&mut self) {
        if !self.has_ended {
            let dropped = Queue { ready: VecDeque::new(), runner: RunnerState::Dropped };
            let queue = mem::replace(&mut *self.shared.queue.lock(), dropped);
            // Outside of the lock, since a task that is dropped may wake others.
            drop(queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::TaskSet;
    use std::{
        future::{pending, poll_fn},
        rc::Rc,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };
    use tokio::{
        sync::{mpsc, oneshot},
        task::{LocalSet, yield_now},
    };

    #[tokio::test]
    async fn woken_task_runs_before_the_tasks_of_other_groups() {
        let (log, mut logged) = mpsc::unbounded_channel();
        for name in ["a", "b"] {
            let (group, log) = (TaskGroup::new(&Env::real()), log.clone());
            let (wake, woken) = oneshot::channel();
            group.spawn(async move {
                woken.await.unwrap();
                log.send(name).unwrap();
            });
            group.spawn(async move { wake.send(()).unwrap() });
        }
        tokio::spawn(async move { log.send("other").unwrap() });

        for expected in ["a", "b", "other"] {
            assert_eq!(logged.recv().await, Some(expected));
        }
    }

    #[tokio::test]
    async fn busy_group_yields_to_the_runtime() {
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = polls.clone();
        TaskGroup::new(&Env::real()).spawn(poll_fn(move |cx| {
            counted.fetch_add(1, Relaxed);
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        assert_eq!(tokio::spawn(async move { polls.load(Relaxed) }).await.unwrap(), POLLS_PER_RUN_MAX);
    }

    #[tokio::test]
    async fn group_survives_a_panic_and_the_end_of_all_its_tasks() {
        let local = Rc::new(());
        let held = local.clone();
        let test = async {
            let group = TaskGroup::with_local_task(&Env::real(), Box::pin(async move { drop(held) }));
            for _ in 0..3 {
                let (done, finished) = oneshot::channel();
                group.spawn(async { panic!("injected panic") });
                group.spawn(async move { done.send(()).unwrap() });
                finished.await.unwrap();
                assert!(matches!(group.0.queue.lock().runner, RunnerState::Absent));
            }
        };
        LocalSet::new().run_until(test).await;
        assert_eq!(Rc::strong_count(&local), 1);
    }

    #[tokio::test]
    async fn simulated_crash_drops_all_tasks_of_a_group() {
        let (tasks, witness) = (TaskSet::default(), Arc::new(()));
        let group = TaskGroup::new(&Env::simulated(1, 0, tasks.clone()));
        let spawn = || {
            let held = (witness.clone(), group.clone());
            group.spawn(async move {
                pending::<()>().await;
                drop(held);
            });
        };

        spawn();
        yield_now().await;
        spawn();
        tasks.crash();
        yield_now().await;
        spawn();
        assert_eq!((Arc::strong_count(&witness), Arc::strong_count(&group.0)), (1, 1));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_from_another_thread_is_lost() {
        let group = TaskGroup::new(&Env::real());
        let (request, mut requests) = mpsc::channel::<oneshot::Sender<()>>(1);
        group.spawn(async move {
            while let Some(reply) = requests.recv().await {
                reply.send(()).unwrap();
            }
        });
        for _ in 0..20_000 {
            let (reply, replied) = oneshot::channel();
            request.send(reply).await.unwrap();
            replied.await.unwrap();
        }
    }
}
