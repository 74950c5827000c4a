//! The async runtime given to openraft: tokio, with four changes. Tasks that openraft spawns join their replica's
//! [`TaskGroup`]. A panic in such a task is reported, since tasks that wait for it would not notice. Random numbers come
//! from a seed that `Env` supplies. Channels are the cheaper ones of the modules `mpsc` and `watch`.

use crate::env::{Env, TaskGroup, supervisor};
use futures_util::FutureExt;
use openraft_rt::{AsyncRuntime, OptionalSend, deterministic_rng::DeterministicRng};
use openraft_rt_tokio::TokioRuntime;
use std::{
    cell::Cell,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::{oneshot, watch};

type Rng = <DeterministicRng<TokioRuntime> as AsyncRuntime>::ThreadLocalRng;

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
}

/// A channel that holds the message of the first panic in any openraft task of one replica.
pub(super) type PanicReport = watch::Sender<Option<String>>;

/// What the openraft tasks of one replica share.
pub(super) struct Scope {
    pub(super) tasks: TaskGroup,
    pub(super) panic_report: PanicReport,
}

tokio::task_local! {
    static SCOPE: Arc<Scope>;
}

impl Scope {
    /// Runs `future` so that all tasks that openraft spawns from it, directly or not, are in this scope.
    pub(super) fn enter<F: Future>(self: &Arc<Self>, future: F) -> impl Future<Output = F::Output> + use<F> {
        SCOPE.scope(self.clone(), future)
    }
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

/// Why a task has no output.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("{0}")]
    Panicked(String),
    #[error("the task was cancelled")]
    Cancelled,
}

/// The output of a task. Dropping it leaves the task running.
pub(crate) struct JoinHandle<T>(oneshot::Receiver<Result<T, String>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(cx).map(|output| output.map_err(|_| JoinError::Cancelled)?.map_err(JoinError::Panicked))
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Rng;
    type Mpsc = super::mpsc::Mpsc;
    type Watch = super::watch::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (sender, output) = oneshot::channel();
        // Each future that wraps the task would otherwise have room for a copy of it.
        let future = Box::pin(future);
        let task = async move {
            let output = supervisor::catch_panic("openraft task", future).await;
            if let Err(reason) = &output {
                let keep_first =
                    |first: &mut Option<String>| first.is_none() && first.replace(reason.clone()).is_none();
                let _ = SCOPE.try_with(|scope| scope.panic_report.send_if_modified(keep_first));
            }
            let _ = sender.send(output);
        };

        match SCOPE.try_with(Arc::clone) {
            Ok(scope) => scope.tasks.spawn(scope.enter(task)),
            // Only openraft's tests of a runtime spawn outside of a replica.
            Err(_) => drop(TokioRuntime::spawn(task)),
        }
        JoinHandle(output)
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
        matches!(join_error, JoinError::Panicked(_))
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
