//! Waiters that outlast a fetch, for protocols whose fetches name only the partitions that have changed.
//!
//! **Invariant:** a watched partition whose offsets, epoch, role or readiness differ from those that its reader saw is
//! reported by [`PartitionWatch::take_changes`], from the end of its actor's turn. A report is a hint: the reader
//! decides from the watermarks, and gets records only through a [`Session`](super::Session).

use crate::{
    Broker,
    metrics::GaugeShares,
    partition::{Handle, ParkRequest, Role, Waiter, WakeAt, WakeTarget, Wakeup},
};
use highwater_protocol::{
    api::Refused,
    types::{TopicPartition, security::Operation},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

pub use crate::partition::Watermarks;

/// The partitions that a reader has read to their end, each under a key of its choice. They cost nothing until they
/// change.
pub struct PartitionWatch<K> {
    parked: BTreeMap<K, Parked>,
    keys_by_token: BTreeMap<u64, K>,
    woken: Arc<WokenTokens>,
    metadata_version: watch::Receiver<u64>,
    security_version: watch::Receiver<u64>,
}

/// What has changed for the partitions of a [`PartitionWatch`].
#[non_exhaustive]
pub struct WatchChanges<K> {
    /// The partitions that have changed. They are no longer watched.
    pub keys: Vec<K>,
    /// Whether topics or rights have changed, which may concern any partition.
    pub affects_all: bool,
}

/// A waiter at a partition, which is removed on drop.
struct Parked {
    /// Absent once the waiter has been woken.
    handle: Option<Handle>,
    token: u64,
    seen: (TopicPartition, Watermarks),
}

impl Drop for Parked {
    fn drop(&mut self) {
        if let Some(handle) = &self.handle {
            handle.unpark(self.token);
        }
    }
}

#[derive(Default)]
struct WokenTokens {
    tokens: Mutex<Vec<u64>>,
    signal: Notify,
}

impl WakeTarget for WokenTokens {
    fn wake(&self, wakeups: Vec<Wakeup>) {
        self.tokens.lock().extend(wakeups.iter().map(|wakeup| wakeup.token));
        self.signal.notify_one();
    }
}

impl<K: Ord + Clone> PartitionWatch<K> {
    /// Creates a watch without partitions.
    pub fn new(broker: &Broker) -> Self {
        Self {
            parked: BTreeMap::new(),
            keys_by_token: BTreeMap::new(),
            woken: Arc::default(),
            metadata_version: broker.controller.watch_metadata_version(),
            security_version: broker.controller.watch_security_version(),
        }
    }

    /// Watches a partition until its watermarks differ from `seen`. Fails if the caller cannot read it on this node.
    pub fn insert(
        &mut self,
        broker: &Broker,
        key: &K,
        partition: TopicPartition,
        seen: Watermarks,
    ) -> Result<(), Refused> {
        broker.metrics.fetch_partitions.inc();
        let handle = broker.find_partition(Operation::Read, partition)?;
        if seen.role != Role::Leader {
            handle.record_follower_read();
        }
        if self.parked.get(key).is_some_and(|parked| parked.seen == (partition, seen)) {
            return Ok(());
        }
        self.remove(key);

        let token = broker.id_counter.fetch_add(1, Relaxed) + 1;
        let waiter = Waiter::new(self.woken.clone(), token);
        let wake_at = WakeAt::Offset(seen.high_watermark + 1);
        handle.park(ParkRequest { wake_at, epoch: seen.epoch, seen: Some(Box::new(seen)), waiter });
        self.parked.insert(key.clone(), Parked { handle: Some(handle), token, seen: (partition, seen) });
        self.keys_by_token.insert(token, key.clone());
        Ok(())
    }

    /// Stops watching a partition.
    pub fn remove(&mut self, key: &K) {
        if let Some(parked) = self.parked.remove(key) {
            self.keys_by_token.remove(&parked.token);
        }
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&mut self) -> WatchChanges<K> {
        let tokens = std::mem::take(&mut *self.woken.tokens.lock());
        let keys: Vec<K> = tokens.iter().filter_map(|token| self.keys_by_token.remove(token)).collect();
        for key in &keys {
            if let Some(mut parked) = self.parked.remove(key) {
                parked.handle = None;
            }
        }

        let mut affects_all = false;
        for version in [&mut self.metadata_version, &mut self.security_version] {
            if version.has_changed().unwrap_or(false) {
                version.mark_unchanged();
                affects_all = true;
            }
        }
        WatchChanges { keys, affects_all }
    }

    /// Waits until there may be changes to take. Returns `false` at the deadline. Cancel safe.
    pub async fn wait(&mut self, broker: &Broker, deadline: Instant) -> bool {
        let mut parked_fetches = GaugeShares::new([&broker.metrics.fetches_parked]);
        parked_fetches.set([1]);

        // `changed` marks a version as seen, which is left to `take_changes`.
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(deadline) => return false,
            () = self.woken.signal.notified() => {}
            Ok(()) = self.metadata_version.changed() => self.metadata_version.mark_changed(),
            Ok(()) = self.security_version.changed() => self.security_version.mark_changed(),
        }
        true
    }
}
