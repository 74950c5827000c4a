//! Browsing: reads the records that a topic has now, and then ends. It reads either all of them, or only those that a
//! work queue has not settled. A record is settled once it has left the queue: accepted by a worker, dead-lettered,
//! expired or purged.

use super::{Admin, Client, ConsumeError, Consumer, Delivery, WorkError, consumer::Builder};
use highwater_protocol::types::{GroupName, Position, SCHEDULE_COPY_HEADER, TopicName, parse_schedule_copy};
use std::{collections::BTreeMap, time::Duration};

/// Longest time that one poll waits for records.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of consecutive settled records from which a seek is cheaper than reading through them.
const SEEK_RECORDS_MIN: u64 = 100_000;

/// Reader of the records that were in a topic when the reader was created. It belongs to no group and settles nothing,
/// so workers still get these records.
#[derive(Debug)]
pub struct Browse {
    consumer: Consumer,
    topic: TopicName,
    remaining: BTreeMap<u32, PartitionRange>,
}

/// Records of one partition that are still to be read.
#[derive(Debug, Default)]
struct PartitionRange {
    end: u64,
    /// Ranges of settled offsets to leave out, each `first .. end`, in order.
    settled: Vec<(u64, u64)>,
    /// In a schedule, the ranges of the ids whose copies are left out because they were cancelled.
    cancelled: Option<Vec<(u64, u64)>>,
}

impl Client {
    /// Reads the records of a topic that a work queue has not settled, including those that are leased to workers now.
    ///
    /// With [`Admin::schedule_group`], each record's `offset` is its id for [`Admin::cancel`]: the offset at which it
    /// was first stored. The broker moves waiting records within a schedule, so these need not ascend.
    ///
    /// # Errors
    /// Fails if the topic does not exist, the group has no work queue in it, or a partition has no reachable leader.
    pub async fn browse(&self, group: &GroupName, topic: &TopicName) -> Result<Browse, WorkError> {
        self.browse_with(self.consumer(), group, topic).await
    }

    /// Like [`browse`](Self::browse), with these settings for reading.
    #[doc(hidden)]
    pub async fn browse_with(
        &self,
        reader: Builder,
        group: &GroupName,
        topic: &TopicName,
    ) -> Result<Browse, WorkError> {
        let query = super::QueueQuery::default().with_settled();
        let states = self.admin().inspect_queue(group, std::slice::from_ref(topic), query).await;
        let is_schedule = *group == Admin::schedule_group();
        let to_range = |(state, details): (super::QueueState, super::QueueDetails)| {
            let super::QueuePartition { start, end, settled, .. } = state.state;
            let cancelled = is_schedule.then_some(details.cancelled);
            (state.partition, start, PartitionRange { end, settled, cancelled })
        };
        let ranges = states.map_err(WorkError::from_admin_error)?.into_iter().map(to_range);
        Self::read_ranges(reader, topic, ranges.collect()).await.map_err(WorkError::from)
    }

    /// Reads all records that the topic has now.
    ///
    /// # Errors
    /// Fails if the topic does not exist, or a partition is offline or has no reachable leader.
    pub async fn read_all(&self, topic: &TopicName) -> Result<Browse, WorkError> {
        let ends = self.admin().list_offsets(topic, Position::Latest).await.map_err(WorkError::from_admin_error)?;
        let ranges = ends
            .into_iter()
            .map(|(partition, end)| (partition, 0, PartitionRange { end, ..PartitionRange::default() }));
        Self::read_ranges(self.consumer(), topic, ranges.collect()).await.map_err(WorkError::from)
    }

    async fn read_ranges(
        reader: Builder,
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

        let consumer = reader.assign(start_positions).await?;
        Ok(Browse { consumer, topic: topic.clone(), remaining })
    }
}

impl Browse {
    #[doc(hidden)]
    pub fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    /// Reads some more records, in the order of each partition; `None` at the end. The future may be dropped without
    /// loss.
    ///
    /// # Errors
    /// Returns [`WorkError::Consume`] if the underlying [`Consumer::poll`] fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Delivery>>, WorkError> {
        loop {
            let Self { consumer, topic, remaining } = self;
            // The ranges of finished partitions are kept, because a gateway may seek back.
            let is_finished = |(partition, range): (&u32, &PartitionRange)| {
                consumer.position(topic, *partition).is_some_and(|next| next >= range.end)
            };
            if remaining.iter().all(is_finished) {
                return Ok(None);
            }

            for (partition, range) in remaining.iter() {
                let next = consumer.position(topic, *partition);
                let skip_to = |next| range_end(&range.settled, next).filter(|end| end - next >= SEEK_RECORDS_MIN);
                if let Some(offset) = next.and_then(skip_to) {
                    consumer.seek(topic, *partition, Position::Offset(offset))?;
                }
            }

            let mut records = consumer.poll(POLL_TIMEOUT).await?;
            records.retain_mut(|record| remaining.get(&record.partition).is_some_and(|range| range.admit(record)));
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
    }
}

impl PartitionRange {
    /// Returns whether a record is to be listed, and turns a copy in a schedule back into the record that it replaces.
    fn admit(&self, record: &mut Delivery) -> bool {
        if record.offset >= self.end || range_end(&self.settled, record.offset).is_some() {
            return false;
        }

        let Some(cancelled) = &self.cancelled else { return true };
        let header = record.headers.last().filter(|header| header.name == SCHEDULE_COPY_HEADER);
        let Some((id, _)) = header.and_then(|header| parse_schedule_copy(header.value.as_deref()?)) else {
            return true;
        };
        record.headers.pop();
        record.offset = id;
        range_end(cancelled, id).is_none()
    }
}

/// Returns the end of the range that holds `offset`, among sorted ranges.
fn range_end(ranges: &[(u64, u64)], offset: u64) -> Option<u64> {
    let at = ranges.partition_point(|(first, _)| *first <= offset).checked_sub(1)?;
    Some(ranges[at].1).filter(|end| offset < *end)
}
