//! The state of partitions as a consumer session reads it: watermarks, leader epoch and leadership.

use crate::{
    api::{FetchPartition, Refused},
    broker::Broker,
    partition::Role,
    types::{NodeId, TopicPartition},
};

/// Snapshot of a partition's watermarks and leadership, as this node's replica has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) log_start: u64,
    pub(super) high_watermark: u64,
    /// Running total of the bytes of the batches below the high watermark. It starts at an arbitrary value: only
    /// differences matter.
    pub(super) bytes: u64,
    pub(super) epoch: u64,
    pub(super) leading: bool,
    /// Whether the replica is ready to serve reads; a leader must first have applied an entry of its own term.
    pub(super) ready: bool,
    pub(super) leader: Option<NodeId>,
}

/// A source of snapshots of partitions: the broker, or a model in tests.
pub(super) trait View {
    /// Returns a snapshot of the partition, or the reason why this node cannot serve it at all.
    fn see(&self, want: &FetchPartition) -> Result<Seen, Refused>;
}

pub(super) fn partition_of(want: &FetchPartition) -> TopicPartition {
    TopicPartition { topic: want.topic, partition: want.partition }
}

impl View for Broker {
    fn see(&self, want: &FetchPartition) -> Result<Seen, Refused> {
        let partition = partition_of(want);
        let marks = self.find(partition)?.marks();
        let serves = marks.ready && (want.from_follower || marks.role == Role::Leader);
        if let Some(offline) = (!serves).then(|| self.offline(partition, marks.leader)).flatten() {
            return Err(offline);
        }

        Ok(Seen {
            log_start: marks.log_start,
            high_watermark: marks.high_watermark,
            bytes: marks.bytes_at_hw,
            epoch: marks.epoch,
            leading: marks.role == Role::Leader,
            ready: marks.ready,
            leader: marks.leader,
        })
    }
}
