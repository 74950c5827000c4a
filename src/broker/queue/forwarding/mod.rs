//! Forwarding: moves a queue's *pending* records to their target exactly once. Dead letters go to the dead-letter
//! topic, and scheduled records that are due go to their own topic.
//!
//! ```text
//!  pending (entry) ─▶ read ─▶ encode ─▶ appended by the cursor's idempotent producer ─▶ settled (entry)
//! ```
//! A record's *ordinal* counts the records of its queue and partition that became pending before it. Its sequence
//! number is its ordinal minus the producer's first ordinal, whichever leader sends it and in whichever batch.
//!
//! **Invariants**
//! - The sequence number that the target expects only rises. So no record is stored twice, even if an append of an
//!   earlier leader arrives late.
//! - Sequence numbers are skipped only if their records have left the queue, by a purge or by retention. So every
//!   pending record below the expected sequence number is stored, and only has to be settled.
//! - A record that cannot be copied is never skipped. It is *set aside*: a new producer starts after it.
//! - Each queue of each partition has a task of its own, so a blocked queue delays no other.

mod append;
mod chunk;
mod pipeline;
mod steps;
#[cfg(test)]
mod tests;

pub use append::AppendResponse;
pub use append::append_handler;

use super::{
    dead_letters::{self, TopicCreations},
    machine::Queues,
};
use crate::{
    controller::Controller,
    partition::{Handle, Partitions, Role, Scan, Scans},
    runtime::{BytePool, Env, PeerClient},
};
use futures_util::{
    future::{AbortHandle, FutureExt as _, abortable},
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_protocol::types::TopicPartition;
use pipeline::Pipeline;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::sync::Notify;

/// The least delay for each hosted partition, which keeps the listing at a few percent of a core.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(100);
/// The interval at which a replica with pending records checks whether it has become a ready leader.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The resources that all forwarding on a node shares.
struct Forwarder {
    controller: Controller,
    peer_client: Arc<dyn PeerClient>,
    partitions: Partitions,
    env: Env,
    /// The memory of chunks, from their read to the response to their append.
    pool: BytePool,
    /// The same for queues whose last append failed. Theirs may hang again, and must not take the others' memory.
    retry_pool: BytePool,
    topic_creations: TopicCreations,
}

/// Forwards the pending records of the partitions that this node leads, and deletes their replayed and purged dead
/// letters, for as long as the node runs.
pub async fn run(
    controller: Controller,
    peer_client: Arc<dyn PeerClient>,
    partitions: Partitions,
    pool_bytes: u64,
    env: Env,
) {
    let retry_bytes = pool_bytes / 4;
    let pool = BytePool::new("forwarding", pool_bytes - retry_bytes);
    let retry_pool = BytePool::new("forwarding retry", retry_bytes);
    let topic_creations = TopicCreations::default();
    let forwarder = Forwarder { controller, peer_client, partitions, env, pool, retry_pool, topic_creations };

    tokio::select! {
        biased;
        () = forwarder.watch_partitions() => {}
        () = dead_letters::delete_removed_letters(&forwarder.partitions, &forwarder.controller) => {}
        () = dead_letters::add_sources_after_upgrade(&forwarder.controller).then(|()| std::future::pending()) => {}
    }
}

impl Forwarder {
    /// Keeps one task for each hosted replica.
    async fn watch_partitions(&self) {
        let mut scans = Scans::new(&self.controller);
        let mut scan = Scan::All;
        let mut watched: BTreeMap<TopicPartition, (Arc<Notify>, AbortHandle)> = BTreeMap::new();
        let mut tasks = FuturesUnordered::new();

        loop {
            let hosted = self.partitions.all();
            let selected: BTreeSet<_> = match scan {
                Scan::All => hosted.keys().chain(watched.keys()).copied().collect(),
                Scan::Only(partitions) => partitions.into_iter().collect(),
            };
            for partition in &selected {
                let handle = hosted.get(partition);
                // A replica that was opened again has a new signal.
                if let Some((signal, task)) = watched.get(partition)
                    && !handle.is_some_and(|handle| Arc::ptr_eq(signal, &handle.forwarding_signal()))
                {
                    task.abort();
                    watched.remove(partition);
                }

                let Some(handle) = handle else { continue };
                let (signal, _) = watched.entry(*partition).or_insert_with(|| {
                    let (task, abort) = abortable(self.forward_partition(handle.clone()));
                    tasks.push(task);
                    (handle.forwarding_signal(), abort)
                });
                if handle.has_pending_forwards() {
                    signal.notify_one();
                }
            }
            let partition_count = u32::try_from(hosted.len()).unwrap_or(u32::MAX);
            drop(hosted);

            let run_tasks = async {
                while tasks.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            let next = tokio::select! {
                biased;
                next = scans.wait(PAUSE_PER_PARTITION * partition_count) => next,
                () = run_tasks => None,
            };
            let Some(next) = next else { return };
            scan = next;
        }
    }

    /// Runs a pipeline for each queue of the partition that has pending records.
    async fn forward_partition(&self, handle: Handle) {
        let signal = handle.forwarding_signal();
        let mut running = BTreeSet::new();
        let mut pipelines = FuturesUnordered::new();
        let mut found = Box::pin(wait_for_pending_queues(&handle, &signal));

        loop {
            tokio::select! {
                biased;
                queues = &mut found => {
                    for queue in queues.into_iter().filter(|queue| running.insert(*queue)) {
                        pipelines.push(Pipeline::new(self, &handle, queue).run().map(move |()| queue));
                    }
                    found.set(wait_for_pending_queues(&handle, &signal));
                }
                Some(queue) = pipelines.next() => {
                    running.remove(&queue);
                    // More records may have become pending while the pipeline ended.
                    signal.notify_one();
                }
            }
        }
    }
}

/// Waits for the partition's signal, and returns the queues with pending records once this replica is a ready leader.
async fn wait_for_pending_queues(handle: &Handle, signal: &Notify) -> Vec<u64> {
    signal.notified().await;

    let list = |queues: &Queues| -> Vec<u64> {
        queues.active_cursors().filter(|(_, cursor)| cursor.pending_count() > 0).map(|(queue, _)| queue).collect()
    };
    while handle.has_pending_forwards() {
        let watermarks = handle.watermarks();
        if watermarks.role == Role::Leader
            && watermarks.ready
            && let Ok(queues) = handle.inspect_queues(list).await
        {
            return queues;
        }
        tokio::time::sleep(LEADERSHIP_CHECK_INTERVAL).await;
    }
    Vec::new()
}
