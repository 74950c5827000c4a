//! A pool of threads that wait for the disk. It grows and shrinks with its jobs, so an idle node stays small.
//!
//! **Invariant:** jobs start in the order of their submission.

use crate::env::Env;
use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::{Mutex, MutexGuard};
use std::{collections::VecDeque, io, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::sync::oneshot;

type Job = BoxFuture<'static, ()>;

/// Time without a job after which a thread exits, and frees its buffers and its part of the heap.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// Threads that exit once the pool is dropped and its jobs are done.
pub(super) struct ThreadPool {
    env: Env,
    name: &'static str,
    threads_max: usize,
    state: Arc<Mutex<PoolState>>,
}

#[derive(Default)]
struct PoolState {
    queue: VecDeque<Job>,
    /// The last one has run most recently, so its buffers are in the CPU's caches.
    idle: Vec<oneshot::Sender<Job>>,
    threads: usize,
    threads_min: usize,
    is_closed: bool,
}

impl ThreadPool {
    pub(super) fn new(env: &Env, name: &'static str, threads_max: usize) -> Self {
        Self { env: env.clone(), name, threads_max, state: Arc::default() }
    }

    /// Starts `count` threads ahead of their jobs, and keeps that many.
    pub(super) fn with_threads(self, count: usize) -> io::Result<Self> {
        self.state.lock().threads_min = count;
        for _ in 0..count {
            self.state.lock().threads += 1;
            self.spawn_thread()?;
        }
        Ok(self)
    }

    /// Queues `work` at once. It is done even if the returned future is dropped, unless the pool has no thread and the
    /// system refuses one: the future then does the work itself.
    pub(super) fn run<T, F>(&self, work: F) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (sender, output) = oneshot::channel();
        let refused = self.submit(Box::pin(async move {
            // The work is dropped before its output is sent, since it may hold the data directory's lock.
            if let Ok(output) = AssertUnwindSafe(async move { Box::pin(work).await }).catch_unwind().await {
                let _ = sender.send(output);
            }
        }));
        async {
            for job in refused {
                job.await;
            }
            output.await.map_err(|_| io::Error::other("a storage thread panicked"))
        }
    }

    /// Returns the jobs that no thread will run.
    fn submit(&self, mut job: Job) -> VecDeque<Job> {
        let mut state = self.state.lock();
        while let Some(thread) = state.idle.pop() {
            match thread.send(job) {
                Ok(()) => return VecDeque::new(),
                Err(returned) => job = returned,
            }
        }
        state.queue.push_back(job);
        if state.threads < self.threads_max {
            state.threads += 1;
            let is_spawned = MutexGuard::unlocked(&mut state, || self.spawn_thread().is_ok());
            state.threads -= usize::from(!is_spawned);
        }
        if state.threads == 0 { std::mem::take(&mut state.queue) } else { VecDeque::new() }
    }

    fn spawn_thread(&self) -> io::Result<()> {
        let state = self.state.clone();
        self.env.spawn_thread(self.name, move || {
            Box::pin(async move {
                while let Some(job) = next_job(&state).await {
                    job.await;
                }
            })
        })
    }
}

async fn next_job(state: &Mutex<PoolState>) -> Option<Job> {
    let mut job = {
        let mut state = state.lock();
        if state.is_closed || !state.queue.is_empty() {
            return state.queue.pop_front();
        }
        let (sender, job) = oneshot::channel();
        state.idle.push(sender);
        job
    };
    if let Ok(job) = tokio::time::timeout(IDLE_TIME_MAX, &mut job).await {
        return job.ok();
    }

    // Jobs are sent under the lock, so none arrives after this check.
    {
        let mut state = state.lock();
        if job.is_empty() && state.threads > state.threads_min {
            drop(job);
            state.threads -= 1;
            state.idle.retain(|sender| !sender.is_closed());
            return None;
        }
    }
    job.await.ok()
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.idle.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::try_join_all;
    use tokio::sync::Barrier;

    #[tokio::test]
    async fn pool_grows_to_its_limit_for_jobs_that_wait() {
        let pool = ThreadPool::new(&Env::real(), "test-pool", 3);
        let barrier = Arc::new(Barrier::new(3));
        let wait = |barrier: Arc<Barrier>| pool.run(async move { barrier.wait().await });
        try_join_all(std::iter::repeat_n(barrier, 9).map(wait)).await.unwrap();
        assert_eq!(pool.state.lock().threads, 3);
    }

    #[tokio::test]
    async fn idle_pool_shrinks_to_its_minimum_and_grows_again() {
        let pool = ThreadPool::new(&Env::real(), "test-pool", 3).with_threads(1).unwrap();
        for _ in 0..2 {
            let barrier = Arc::new(Barrier::new(3));
            let wait = |barrier: Arc<Barrier>| pool.run(async move { barrier.wait().await });
            try_join_all(std::iter::repeat_n(barrier, 3).map(wait)).await.unwrap();

            let shrunk = async {
                while pool.state.lock().threads > 1 {
                    tokio::time::sleep(IDLE_TIME_MAX / 10).await;
                }
            };
            tokio::time::timeout(60 * IDLE_TIME_MAX, shrunk).await.unwrap();
            assert_eq!(pool.state.lock().threads, 1);
        }
    }

    #[tokio::test]
    async fn job_runs_on_the_calling_thread_when_the_pool_gets_no_thread() {
        let thread = ThreadPool::new(&Env::real(), "test-pool", 0).run(async { std::thread::current().id() });
        assert_eq!(thread.await.unwrap(), std::thread::current().id());
    }

    #[tokio::test]
    async fn panic_in_a_job_fails_only_that_job() {
        let pool = ThreadPool::new(&Env::real(), "test-pool", 1);
        let panicked = pool.run::<(), _>(async { panic!("injected panic") });
        let next = pool.run(async { 7 });
        drop(pool);
        assert_eq!(panicked.await.unwrap_err().to_string(), "a storage thread panicked");
        assert_eq!(next.await.unwrap(), 7);
    }
}
