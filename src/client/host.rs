//! Wall clock, randomness and tasks of a client; timers are those of `tokio::time`. A simulation supplies its own
//! [`Host`], so that the same seed gives the same run.

use futures_util::future::BoxFuture;
#[cfg(feature = "node")]
use highwater_raft::env::Env;
use parking_lot::Mutex;
use std::hash::{BuildHasher, Hasher};

/// Source of a client's wall clock, randomness and tasks.
pub trait Host: Send + Sync + 'static {
    /// Time in milliseconds since 1970, for the timestamps of records.
    fn now_ms(&self) -> i64;
    /// Returns a random number, which is not cryptographically secure.
    fn random_u64(&self) -> u64;
    /// Starts a task in the background; the task runs until its future completes.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Returns a name by which an operator can find this process; it is the default name of workers. Without one, each
    /// worker gets a random name.
    fn process_name(&self) -> Option<String> {
        None
    }
    /// Says where the tasks run, which decides where handlers do.
    #[doc(hidden)]
    fn kind(&self) -> HostKind {
        HostKind::Shared
    }
}

/// Where the tasks of a [`Host`] run.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// On a runtime that the application has chosen, also for its handlers.
    Shared,
    /// On a thread that runs no code of the application.
    Dedicated,
    /// On the current thread's `LocalSet`, in virtual time.
    Simulated,
}

/// Runs a future in the task that `spawn` starts, for as long as it is awaited; `None` if that task is dropped.
#[doc(hidden)]
pub async fn run_remotely<T: Send + 'static>(
    spawn: impl FnOnce(BoxFuture<'static, ()>) + Send,
    future: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (mut sender, receiver) = tokio::sync::oneshot::channel();
    spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = future => drop(sender.send(output)),
        }
    }));
    receiver.await.ok()
}

/// `Host` that uses the operating system's clock and entropy, and runs tasks on the tokio runtime that it was created
/// on.
#[derive(Debug)]
pub struct TokioHost {
    runtime: tokio::runtime::Handle,
    rng_state: Mutex<u64>,
}

impl TokioHost {
    /// Creates a host that runs tasks on the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn current() -> Self {
        let entropy = std::hash::RandomState::new().build_hasher().finish();
        Self { runtime: tokio::runtime::Handle::current(), rng_state: Mutex::new(entropy) }
    }
}

impl Host for TokioHost {
    #[allow(clippy::disallowed_methods, reason = "this is the only place where the client reads the wall clock")]
    fn now_ms(&self) -> i64 {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
    }

    fn random_u64(&self) -> u64 {
        let mut state = self.rng_state.lock();
        splitmix64(&mut state)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(self.runtime.spawn(task));
    }

    fn process_name(&self) -> Option<String> {
        let from_environment = || ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok());
        let host = host_name().or_else(from_environment);
        Some(format!("{}:{}", host.as_deref().map_or("unknown-host", str::trim), std::process::id()))
    }
}

#[cfg(not(target_vendor = "apple"))]
fn host_name() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/hostname").ok()
}

#[cfg(target_vendor = "apple")]
fn host_name() -> Option<String> {
    rustix::system::uname().nodename().to_str().ok().map(str::to_owned)
}

/// Next number of the splitmix64 generator.
pub(super) fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A client of simulated nodes takes time, randomness and tasks from the nodes' `Env`.
#[cfg(feature = "node")]
impl Host for Env {
    fn now_ms(&self) -> i64 {
        i64::try_from(Env::now_ms(self)).unwrap_or(i64::MAX)
    }

    fn random_u64(&self) -> u64 {
        Env::random_u64(self)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        Env::spawn(self, task);
    }

    fn kind(&self) -> HostKind {
        if self.is_simulated() { HostKind::Simulated } else { HostKind::Shared }
    }
}
