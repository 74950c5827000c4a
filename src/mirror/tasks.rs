//! Futures that run within one task, each under a key.

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, LocalBoxFuture, abortable},
    stream::FuturesUnordered,
};
use std::collections::{BTreeMap, BTreeSet};

/// Keeps one future running for each key that is wanted.
pub(crate) struct Tasks<'a, K> {
    handles: BTreeMap<K, AbortHandle>,
    /// Each resolves to its key, unless it was aborted.
    running: FuturesUnordered<LocalBoxFuture<'a, Option<K>>>,
}

impl<'a, K: Clone + Ord + 'a> Tasks<'a, K> {
    pub(crate) fn new() -> Self {
        Self { handles: BTreeMap::new(), running: FuturesUnordered::new() }
    }

    /// Starts a future for each of `keys` that has none, and aborts those of other keys.
    pub(crate) fn set<F: Future + 'a>(&mut self, keys: BTreeSet<K>, start: impl Fn(K) -> F) {
        self.handles.iter().filter(|(key, _)| !keys.contains(key)).for_each(|(_, handle)| handle.abort());
        self.handles.retain(|key, _| keys.contains(key));
        for key in keys {
            self.handles.entry(key).or_insert_with_key(|key| {
                let (future, handle) = abortable(start(key.clone()));
                let key = key.clone();
                self.running.push(future.map(|result| result.ok().map(|_| key)).boxed_local());
                handle
            });
        }
    }

    /// Whether the future of this key is running.
    pub(crate) fn is_running(&self, key: &K) -> bool {
        self.handles.contains_key(key)
    }

    /// Runs the futures until `other` is complete.
    pub(crate) async fn run_during<T>(&mut self, other: impl Future<Output = T>) -> T {
        let handles = &mut self.handles;
        run_during(&mut self.running, other, |key| drop(key.and_then(|key| handles.remove(&key)))).await
    }
}

/// Runs `futures` until `other` is complete, and passes their results to `on_result`.
pub(crate) async fn run_during<T, F: Future>(
    futures: &mut FuturesUnordered<F>,
    other: impl Future<Output = T>,
    mut on_result: impl FnMut(F::Output),
) -> T {
    let mut other = std::pin::pin!(other);
    loop {
        tokio::select! {
            biased;
            Some(result) = futures.next() => on_result(result),
            output = &mut other => return output,
        }
    }
}
