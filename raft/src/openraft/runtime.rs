//! The async runtime given to openraft: tokio, with four changes. Tasks that openraft spawns join the `TaskSet` of the
//! spawning task, so that a simulated crash drops them too. A panic in such a task is reported ([`with_panic_report`]),
//! since tasks that wait for it would not notice. Random numbers come from a seed that `Env` supplies. Watch channels
//! are the cheaper ones of the module `watch`.

use crate::env::{Env, TaskSet, supervisor};
use futures_util::FutureExt;
use openraft_rt::{AsyncRuntime, OptionalSend, deterministic_rng::DeterministicRng};
use openraft_rt_tokio::TokioRuntime;
use std::{cell::Cell, future::Future, time::Duration};
use tokio::sync::watch;

type Rng = <DeterministicRng<TokioRuntime> as AsyncRuntime>::ThreadLocalRng;

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
}

/// A channel that holds the message of the first panic in any openraft task of one replica.
pub(super) type PanicReport = watch::Sender<Option<String>>;

tokio::task_local! {
    static PANIC_REPORT: PanicReport;
}

/// Runs `start` so that all tasks that openraft spawns from it, directly or not, report a panic to `panic_report`.
pub(super) async fn with_panic_report<T>(panic_report: PanicReport, start: impl Future<Output = T>) -> T {
    PANIC_REPORT.scope(panic_report, start).await
}

/// Seeds openraft's random numbers (election timeouts) on this thread.
pub(super) fn seed_rng(env: &Env) {
    SEED.set(env.random_u64());
}

/// openraft's async runtime: tokio, with the changes that the module describes.
pub(crate) struct Runtime(TokioRuntime);

impl std::fmt::Debug for Runtime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

fn spawn<T>(future: T) -> <TokioRuntime as AsyncRuntime>::JoinHandle<T::Output>
where
    T: Future + OptionalSend + 'static,
    T::Output: OptionalSend + 'static,
{
    match TaskSet::current() {
        Some(set) => {
            let handle = TokioRuntime::spawn(set.tag(future));
            set.track(handle.abort_handle());
            handle
        }
        None => TokioRuntime::spawn(future),
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Rng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = super::watch::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match PANIC_REPORT.try_with(Clone::clone) {
            Ok(panic_report) => {
                let sender = panic_report.clone();
                let report = move |reason| {
                    sender.send_if_modified(|first| first.is_none() && first.replace(reason).is_none());
                };
                spawn(PANIC_REPORT.scope(panic_report, supervisor::report_panic("openraft task", future, report)))
            }
            Err(_) => spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = SEED.replace(SEED.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let rng =
            DeterministicRng::<TokioRuntime>::scope(seed, async { DeterministicRng::<TokioRuntime>::thread_rng() });
        rng.now_or_never().expect("the future never awaits")
    }

    fn new(threads: usize) -> Self {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
