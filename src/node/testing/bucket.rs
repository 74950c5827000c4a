//! The simulated object store. All nodes of a thread share it, if their configs have an `archive.url`.

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use highwater_archive::store::{Listed, Store, StoreError, StoreFuture};
use highwater_broker::config::Config;
use highwater_raft::env::Env;
use parking_lot::Mutex;
use std::{cell::RefCell, collections::BTreeMap, ops::Range, sync::Arc, time::Duration};
use tokio::time::Instant;

pub use highwater_archive::intact_blocks;

thread_local! {
    static BUCKETS: RefCell<BTreeMap<String, SimBucket>> = RefCell::default();
}

/// Returns the bucket with this URL.
pub fn bucket(url: &str) -> SimBucket {
    BUCKETS.with_borrow_mut(|buckets| buckets.entry(url.into()).or_default().clone())
}

/// Forgets the buckets of an earlier simulation.
pub fn reset() {
    BUCKETS.take();
}

/// Returns a node's access to the bucket of its config.
pub(super) fn store_for(config: &Config, env: &Env) -> Option<Arc<dyn Store>> {
    Some(Arc::new(SimStore { bucket: bucket(config.archive.url.as_ref()?), env: env.clone() }))
}

/// How a [`SimBucket`] misbehaves.
#[derive(Clone, Debug, Default)]
pub struct StoreFaults {
    /// The time that each request takes.
    pub latency: Duration,
    /// The most that a request takes in addition.
    pub jitter: Duration,
    /// The percentage of requests that fail. A write may take effect nevertheless.
    pub failing_percent: u64,
    /// The longest time after its failure at which half of those writes take effect; `None` if none does.
    pub late_writes: Option<Duration>,
    /// If set, the faults affect only this operation, on names that contain this text.
    pub only: Option<(&'static str, &'static str)>,
}

/// A simulated bucket. Clones refer to the same one.
#[derive(Clone, Default)]
pub struct SimBucket(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    /// Writes that take effect at a later time, even if their node is down by then.
    arriving: Vec<(Instant, String, Bytes)>,
    faults: StoreFaults,
    requests: BTreeMap<&'static str, u64>,
    overwritten: Vec<String>,
    last_request: tokio::sync::watch::Sender<String>,
}

impl std::fmt::Debug for SimBucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimBucket")
    }
}

impl SimBucket {
    fn with_state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.0.lock();
        let now = Instant::now();
        for (_, name, bytes) in state.arriving.extract_if(.., |(at, ..)| *at <= now).collect::<Vec<_>>() {
            if state.objects.insert(name.clone(), bytes).is_some() {
                state.overwritten.push(name);
            }
        }
        access(state)
    }

    /// Sets the faults of the requests that start from now on.
    pub fn set_faults(&self, faults: StoreFaults) {
        self.with_state(|state| state.faults = faults);
    }

    /// Waits until a request of this operation starts for a name that contains `part`.
    pub async fn next_request(&self, operation: &str, part: &str) {
        let mut requests = self.with_state(|state| state.last_request.subscribe());
        while requests.changed().await.is_ok() {
            if requests.borrow_and_update().strip_prefix(operation).is_some_and(|name| name.contains(part)) {
                return;
            }
        }
    }

    /// Returns the objects whose names contain `part`.
    pub fn objects(&self, part: &str) -> BTreeMap<String, Bytes> {
        self.with_state(|state| {
            state
                .objects
                .iter()
                .filter(|(name, _)| name.contains(part))
                .map(|(name, bytes)| (name.clone(), bytes.clone()))
                .collect()
        })
    }

    /// Replaces an object, or deletes it.
    pub fn set_object(&self, name: &str, bytes: Option<Bytes>) {
        self.with_state(|state| match bytes {
            Some(bytes) => drop(state.objects.insert(name.into(), bytes)),
            None => drop(state.objects.remove(name)),
        });
    }

    /// Returns the number of requests of an operation so far: `put`, `get`, `list` or `delete`.
    pub fn requests(&self, operation: &str) -> u64 {
        self.with_state(|state| state.requests.get(operation).copied().unwrap_or(0))
    }

    /// Returns the names of the objects that a write has replaced.
    pub fn overwritten(&self) -> Vec<String> {
        self.with_state(|state| state.overwritten.clone())
    }
}

struct SimStore {
    bucket: SimBucket,
    env: Env,
}

impl SimStore {
    fn random_up_to(&self, longest: Duration) -> Duration {
        Duration::from_millis(self.env.random_below(u64::try_from(longest.as_millis()).unwrap_or(0) + 1))
    }

    /// Returns how long a request takes, and whether it fails.
    fn begin(&self, operation: &'static str, name: &str) -> (Duration, bool) {
        let faults = self.bucket.with_state(|state| {
            *state.requests.entry(operation).or_default() += 1;
            state.last_request.send_replace(format!("{operation} {name}"));
            state.faults.clone()
        });
        if faults.only.is_some_and(|(affected, part)| affected != operation || !name.contains(part)) {
            return (Duration::ZERO, false);
        }
        (faults.latency + self.random_up_to(faults.jitter), self.env.random_below(100) < faults.failing_percent)
    }

    fn finish<T: Send + 'static>(
        &self,
        (duration, fails): (Duration, bool),
        work: impl FnOnce(&mut State) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<T> {
        let bucket = self.bucket.clone();
        Box::pin(async move {
            tokio::time::sleep(duration).await;
            if fails { Err(StoreError::Failed("simulated failure".into())) } else { bucket.with_state(work) }
        })
    }
}

impl Store for SimStore {
    fn put(&self, name: &str, parts: Vec<Bytes>) -> StoreFuture<()> {
        let (duration, fails) = self.begin("put", name);
        let late_writes =
            self.bucket.with_state(|state| state.faults.late_writes).filter(|_| self.env.random_below(2) == 0);
        // The response takes the other half of the time.
        let arrival =
            if fails { late_writes.map(|longest| duration + self.random_up_to(longest)) } else { Some(duration / 2) };
        self.bucket.with_state(|state| {
            state
                .arriving
                .extend(arrival.map(|after| (Instant::now() + after, name.to_owned(), parts.concat().into())));
        });
        self.finish((duration, fails), |_| Ok(()))
    }

    fn get(&self, name: &str, range: Range<u64>) -> StoreFuture<Bytes> {
        let (request, name) = (self.begin("get", name), name.to_owned());
        self.finish(request, move |state| {
            let object = state.objects.get(&name).ok_or(StoreError::Missing)?;
            let [start, end] = [range.start, range.end].map(|at| usize::try_from(at).unwrap_or(usize::MAX));
            object.get(start..end).map(Bytes::copy_from_slice).ok_or(StoreError::Truncated)
        })
    }

    fn list(&self, folder: &str) -> BoxStream<'static, Result<Vec<Listed>, StoreError>> {
        let prefix = format!("{folder}/");
        let listing = self.finish(self.begin("list", folder), move |state| {
            let objects = state.objects.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
            Ok(objects.map(|(name, bytes)| Listed { name: name.clone(), bytes: bytes.len() as u64 }).collect())
        });
        stream::once(listing).boxed()
    }

    fn folders(&self) -> StoreFuture<Vec<String>> {
        self.finish(self.begin("list", ""), |state| {
            let mut folders: Vec<_> =
                state.objects.keys().filter_map(|name| Some(name.split_once('/')?.0.to_owned())).collect();
            folders.dedup();
            Ok(folders)
        })
    }

    fn delete(&self, name: &str) -> StoreFuture<()> {
        let (request, name) = (self.begin("delete", name), name.to_owned());
        self.finish(request, move |state| Ok(state.objects.remove(&name))).map(|result| result.map(drop)).boxed()
    }
}
