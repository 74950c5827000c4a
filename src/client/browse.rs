//! Browsing: reads the records that a topic has now, and then ends. It reads either all of them, or only those that a
//! work queue has not settled. A record is settled once it has left the queue: accepted by a worker, dead-lettered,
//! expired or purged.

use super::{Client, ConsumeError, Consumer, Delivery, WorkError};
use crate::types::{GroupName, Position, TopicName};
use std::{collections::BTreeMap, time::Duration};

/// Longest time that one poll waits for records.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Reader of the records that were in a topic when the reader was created. It belongs to no group and settles nothing,
/// so workers still get these records.
#[derive(Debug)]
pub struct Browse {
    consumer: Consumer,
    topic: TopicName,
    remaining: BTreeMap<u32, PartitionRange>,
}

/// Records of one partition that are still to be read.
#[derive(Debug)]
struct PartitionRange {
    end: u64,
    /// Ranges of settled offsets to leave out, each `first .. end`, in order.
    settled: Vec<(u64, u64)>,
}

impl Client {
    /// Reads the records of a topic that a work queue has not settled, including those that are leased to workers now.
    ///
    /// # Errors
    /// Fails if the topic does not exist, the group has no work queue in it, or a partition has no reachable leader.
    pub async fn browse(&self, group: &GroupName, topic: &TopicName) -> Result<Browse, WorkError> {
        let states = self.admin().queue_states(group, std::slice::from_ref(topic), None, true).await;
        let to_range = |state: super::QueueState| {
            let super::QueuePartition { start, end, settled, .. } = state.state;
            (state.partition, start, PartitionRange { end, settled })
        };
        let ranges = states.map_err(WorkError::from_admin_error)?.into_iter().map(to_range);
        self.read_ranges(topic, ranges.collect()).await.map_err(WorkError::from)
    }

    /// Reads all records that the topic has now.
    ///
    /// # Errors
    /// Fails if the topic does not exist, or a partition is offline or has no reachable leader.
    pub async fn read_all(&self, topic: &TopicName) -> Result<Browse, WorkError> {
        let ends = self.admin().list_offsets(topic, Position::Latest).await.map_err(WorkError::from_admin_error)?;
        let ranges =
            ends.into_iter().map(|(partition, end)| (partition, 0, PartitionRange { end, settled: Vec::new() }));
        self.read_ranges(topic, ranges.collect()).await.map_err(WorkError::from)
    }

    async fn read_ranges(
        &self,
        topic: &TopicName,
        ranges: Vec<(u32, u64, PartitionRange)>,
    ) -> Result<Browse, ConsumeError> {
        let ranges = ranges.into_iter().filter(|(_, start, range)| *start < range.end);
        let mut remaining = BTreeMap::new();
        let mut start_positions = Vec::new();
        for (partition, start, range) in ranges {
            start_positions.push((topic.clone(), partition, Position::Offset(start)));
            remaining.insert(partition, range);
        }

        let consumer = self.consumer().assign(start_positions).await?;
        Ok(Browse { consumer, topic: topic.clone(), remaining })
    }
}

impl Browse {
    /// Reads some more records, in the order of each partition; `None` at the end. The future may be dropped without
    /// loss.
    ///
    /// # Errors
    /// Returns [`WorkError::Consume`] if the underlying [`Consumer::poll`] fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Delivery>>, WorkError> {
        loop {
            let Self { consumer, topic, remaining } = self;
            remaining
                .retain(|partition, range| consumer.position(topic, *partition).is_none_or(|next| next < range.end));
            if remaining.is_empty() {
                return Ok(None);
            }

            let mut records = consumer.poll(POLL_TIMEOUT).await?;
            records
                .retain(|record| remaining.get(&record.partition).is_some_and(|range| range.contains(record.offset)));
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
    }
}

impl PartitionRange {
    fn contains(&self, offset: u64) -> bool {
        let next_range = self.settled.partition_point(|(first, _)| *first <= offset);
        let is_settled = next_range.checked_sub(1).is_some_and(|at| offset < self.settled[at].1);
        offset < self.end && !is_settled
    }
}
