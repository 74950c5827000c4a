//! A session's view of partitions.

use crate::{
    api::{FetchPartition, Refused},
    broker::Broker,
    partition::Role,
    types::{NodeId, TopicPartition},
};

/// A partition's marks at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) log_start: u64,
    pub(super) high_watermark: u64,
    /// Bytes of all batches below the watermark, from an arbitrary origin: only differences matter.
    pub(super) bytes: u64,
    pub(super) epoch: u64,
    pub(super) leading: bool,
    /// Whether the replica is ready to serve reads; a leader must first have applied an entry of its own term.
    pub(super) ready: bool,
    pub(super) leader: Option<NodeId>,
}

/// A source of partitions' marks.
pub(super) trait View {
    /// The partition's marks, or why it cannot be read here at all.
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
