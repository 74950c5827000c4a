//! A test hook that makes supervised tasks panic. It sees the tasks that started on the calling thread.
//!
//! Until a test kills a task, the hook only registers each task once and checks a flag when the task is polled. It
//! wakes no task and uses neither time nor randomness, so it does not change the schedule of a simulation.

use futures_util::task::AtomicWaker;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::poll_fn,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

thread_local! {
    static TASKS_BY_NAME: RefCell<BTreeMap<&'static str, NamedTasks>> = const { RefCell::new(BTreeMap::new()) };
}

/// The tasks that have one name.
#[derive(Default)]
struct NamedTasks {
    started: usize,
    /// Oldest first. Each task owns its switch, so the switch is gone once the task has exited.
    switches: Vec<Weak<KillSwitch>>,
}

impl NamedTasks {
    fn register(&mut self, switch: &Arc<KillSwitch>) {
        // Pruning only when the list is full, and then leaving half of it free, takes amortized constant time.
        if self.switches.len() == self.switches.capacity() {
            self.switches.retain(|switch| switch.strong_count() > 0);
            self.switches.reserve(self.switches.len());
        }
        self.switches.push(Arc::downgrade(switch));
        self.started += 1;
    }

    fn running(&self) -> impl Iterator<Item = Arc<KillSwitch>> {
        self.switches.iter().filter_map(Weak::upgrade)
    }
}

#[derive(Default)]
struct KillSwitch {
    killed: AtomicBool,
    waker: AtomicWaker,
}

/// Makes all running tasks of this name panic at their next poll.
///
/// # Panics
/// Panics if no such task is running.
pub fn kill(name: &str) {
    kill_named_tasks(name, usize::MAX);
}

/// Makes the oldest running task of this name panic at its next poll.
///
/// # Panics
/// Panics if no such task is running.
pub fn kill_oldest(name: &str) {
    kill_named_tasks(name, 1);
}

fn kill_named_tasks(name: &str, count: usize) {
    let switches: Vec<_> = TASKS_BY_NAME
        .with_borrow(|tasks| tasks.get(name).into_iter().flat_map(NamedTasks::running).take(count).collect());
    assert!(!switches.is_empty(), "no supervised task named {name:?} is running");

    for switch in switches {
        switch.killed.store(true, SeqCst);
        switch.waker.wake();
    }
}

/// Whether all killed tasks have exited.
pub fn killed_tasks_exited() -> bool {
    TASKS_BY_NAME
        .with_borrow(|tasks| tasks.values().flat_map(NamedTasks::running).all(|switch| !switch.killed.load(SeqCst)))
}

/// Returns, by task name, how many supervised tasks have started and how many are still running.
pub fn task_counts() -> BTreeMap<&'static str, (usize, usize)> {
    TASKS_BY_NAME.with_borrow(|tasks| {
        tasks.iter().map(|(name, named)| (*name, (named.started, named.running().count()))).collect()
    })
}

/// Frees the memory that this hook keeps of exited tasks.
pub fn forget_finished() {
    TASKS_BY_NAME.with_borrow_mut(|tasks| {
        for NamedTasks { switches, .. } in tasks.values_mut() {
            switches.retain(|switch| switch.strong_count() > 0);
            switches.shrink_to_fit();
        }
    });
}

/// Registers a task under `name`, and wraps it so that it panics once it is killed.
pub(super) fn killable<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> + use<F> {
    let switch = Arc::<KillSwitch>::default();
    TASKS_BY_NAME.with_borrow_mut(|tasks| tasks.entry(name).or_default().register(&switch));

    let mut task = Box::pin(task);
    poll_fn(move |cx| {
        switch.waker.register(cx.waker());
        assert!(!switch.killed.load(SeqCst), "killed by a test");
        task.as_mut().poll(cx)
    })
}
