//! The downloads of acquire requests. No record is leased before it is in memory, so a slow bucket holds up neither
//! other partitions nor, for long, the local records of the same one.
//!
//! A worker visits its partitions in turn, and each archived one would need a block in the cache. So while a few of them
//! keep it busy, it starts downloads for the others only rarely.

use super::{Leaseholder, PartitionQueue};
use crate::partition::archive::Download;
use highwater_protocol::{clock, types::TopicPartition};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The number of a topic's archived partitions from which a worker gets records without waiting for their turn.
const ACTIVE_MAX: usize = 4;
/// The time without a request after which a partition is no longer active.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// The interval at which one more partition becomes active, so that none waits for the end of the others.
const ADMISSION_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a request that waits for a download checks it.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time for which a long poll holds back the news of records that are not downloaded.
const NOTIFICATION_DELAY: Duration = Duration::from_millis(500);

/// The queues whose next record is archived, among those that one connection works on.
#[derive(Default)]
pub(super) struct ArchivedQueues {
    /// That record's offset, by the queue's id and the partition.
    offsets: BTreeMap<(u64, TopicPartition), u64>,
    /// The time of the last request to each active one.
    active: BTreeMap<(u64, TopicPartition), Instant>,
    admitted_at: Option<Instant>,
}

fn key_of(queue: &PartitionQueue) -> (u64, TopicPartition) {
    (queue.id(), queue.handle.partition())
}

impl Leaseholder {
    /// Returns the state of the download that `offset` needs, and starts it, unless it has to wait for its turn.
    pub(super) fn request_download(&self, queue: &PartitionQueue, offset: u64, takes_turns: bool) -> Download {
        let (state, key, now) = (queue.handle.download_state(offset), key_of(queue), clock::now());
        let ArchivedQueues { offsets, active, admitted_at } = &mut *self.0.archived.lock();
        if takes_turns {
            offsets.insert(key, offset);
            if matches!(state, Download::Pending | Download::Slow) && !active.contains_key(&key) {
                active.retain(|_, used_at| now - *used_at < IDLE_TIME);
                let peers = active.keys().filter(|(id, partition)| (*id, partition.topic) == (key.0, key.1.topic));
                if peers.count() >= ACTIVE_MAX && admitted_at.is_some_and(|at| now - at < ADMISSION_INTERVAL) {
                    return state;
                }
                *admitted_at = Some(now);
            }
            active.insert(key, now);
        }

        if matches!(state, Download::Pending | Download::Slow) {
            // The download outlives its future.
            drop(queue.handle.download(offset));
        }
        state
    }

    /// Notes that a queue has no archived record for this connection now.
    pub(super) fn forget_download(&self, queue: &PartitionQueue) {
        let mut archived = self.0.archived.lock();
        archived.offsets.remove(&key_of(queue));
        archived.active.remove(&key_of(queue));
    }

    /// Waits a moment if a queue's records were last found not to be downloaded, or else its worker would spin.
    pub(super) async fn await_download(&self, queue: &PartitionQueue) {
        let Some(offset) = self.0.archived.lock().offsets.get(&key_of(queue)).copied() else { return };
        let started = clock::now();
        while !matches!(queue.handle.download_state(offset), Download::Done(_))
            && started.elapsed() < NOTIFICATION_DELAY
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
