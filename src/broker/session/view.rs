//! The state of partitions as a consumer session reads it: watermarks, leader epoch and leadership.

use crate::{Broker, partition::Role};
use highwater_protocol::{
    api::{FetchPartition, IsolationLevel, Refused},
    types::{NodeId, TopicPartition, security::Operation},
};

/// Snapshot of a partition's watermarks and leadership, as this node's replica has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartitionSnapshot {
    pub(super) log_start: u64,
    pub(super) high_watermark: u64,
    /// The offset below which the reader gets records: the last stable offset, unless it reads uncommitted ones.
    pub(super) readable_end: u64,
    /// Running total of the bytes of the batches below the high watermark. It starts at an arbitrary value: only
    /// differences matter.
    pub(super) cumulative_bytes: u64,
    pub(super) epoch: u64,
    pub(super) is_leader: bool,
    /// Whether the replica is ready to serve reads; a leader must first have applied an entry of its own term.
    pub(super) ready: bool,
    pub(super) leader: Option<NodeId>,
}

/// A source of snapshots of partitions: the broker, or a model in tests.
pub(super) trait PartitionView {
    /// Returns a snapshot of the partition, or the reason why this node cannot serve it at all.
    fn snapshot(&self, request: &FetchPartition) -> Result<PartitionSnapshot, Refused>;

    /// Like [`snapshot`](Self::snapshot), for a reader that may want uncommitted records.
    fn snapshot_for(&self, request: &FetchPartition, isolation: IsolationLevel) -> Result<PartitionSnapshot, Refused> {
        let snapshot = self.snapshot(request)?;
        Ok(match isolation {
            IsolationLevel::Uncommitted => PartitionSnapshot { readable_end: snapshot.high_watermark, ..snapshot },
            _ => snapshot,
        })
    }
}

pub(super) fn partition_of(request: &FetchPartition) -> TopicPartition {
    TopicPartition { topic: request.topic, partition: request.partition }
}

impl PartitionView for Broker {
    fn snapshot(&self, request: &FetchPartition) -> Result<PartitionSnapshot, Refused> {
        let partition = partition_of(request);
        let handle = self.find_partition(Operation::Read, partition)?;
        if request.from_follower {
            handle.record_follower_read();
        }
        let watermarks = handle.watermarks();
        let can_serve = watermarks.ready && (request.from_follower || watermarks.role == Role::Leader);
        if let Some(offline) = (!can_serve).then(|| self.offline_error(partition, watermarks.leader)).flatten() {
            return Err(offline);
        }

        Ok(PartitionSnapshot {
            log_start: watermarks.log_start,
            high_watermark: watermarks.high_watermark,
            readable_end: watermarks.last_stable.min(watermarks.high_watermark),
            cumulative_bytes: watermarks.bytes_at_hw,
            epoch: watermarks.epoch,
            is_leader: watermarks.role == Role::Leader,
            ready: watermarks.ready,
            leader: watermarks.leader,
        })
    }
}
