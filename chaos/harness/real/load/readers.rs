//! Observers besides the consumer group: a standalone reader of one partition, and a watcher that queries watermarks
//! and committed offsets.
//!
//! Reading a single partition reveals skipped records as well as reading all would, and keeps the history small: 16
//! bytes per record, and one event per poll.

use super::{GROUP, Load, RETRY_DELAY};
use crate::workload::decode;
use highwater_checker::history::EventKind;
use highwater_client::{ConsumeError, Consumer, Delivery, consumer::OutOfRange};
use highwater_protocol::types::Position;
use std::{collections::BTreeMap, rc::Rc, time::Duration};
use tokio::time::Instant;

/// The partition that the standalone reader reads.
const READER_PARTITION: u32 = 0;
/// Time after which the standalone reader is replaced by a new one.
const READER_LIFETIME: Duration = Duration::from_secs(20);
/// Number of records by which each new reader starts before the highest offset read so far.
const REWIND_RECORDS: u64 = 10_000;
/// Interval between queries of watermarks and committed offsets.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);

impl Load {
    /// Reads one partition without a consumer group. After each `READER_LIFETIME` a new reader takes over and starts
    /// `REWIND_RECORDS` earlier.
    pub(in crate::real) async fn run_standalone_reader(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let mut from = Position::Earliest;
        while !self.caught_up.get() {
            let builder = self.observer_client.consumer().out_of_range(OutOfRange::Error);
            match builder.assign([(self.topic.clone(), READER_PARTITION, from)]).await {
                Ok(mut consumer) => {
                    self.record(process, EventKind::Seek { partition: READER_PARTITION });
                    from = self.poll_for_reader_lifetime(&mut consumer, process).await;
                    self.record(process, EventKind::ReaderPaused);
                    consumer.close().await?;
                }
                Err(error) => {
                    tracing::warn!(%error, process, "failed to create reader");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    /// Polls for up to `READER_LIFETIME` and records the results; returns the start position for the next reader.
    async fn poll_for_reader_lifetime(&self, consumer: &mut Consumer, process: u32) -> Position {
        let until = Instant::now() + READER_LIFETIME;
        while !self.caught_up.get() && Instant::now() < until {
            match consumer.poll(Duration::from_millis(200)).await {
                Ok(records) => self.record_poll(process, &records),
                Err(ConsumeError::OutOfRange { partition, offset, .. }) => {
                    self.record(process, EventKind::OutOfRange { partition, offset });
                    tokio::time::sleep(RETRY_DELAY).await;
                    return Position::Earliest;
                }
                Err(error) => {
                    self.record_poll_error(process, &error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        Position::Offset(self.reader_offset.get().saturating_sub(REWIND_RECORDS))
    }

    fn record_poll(&self, process: u32, records: &[Delivery]) {
        let Some(last) = records.last() else { return };
        self.reader_offset.set(self.reader_offset.get().max(last.offset + 1));
        let records = records.iter().map(|record| (record.offset, decode(record))).collect();
        self.record(process, EventKind::Poll { partition: READER_PARTITION, records, assigned: true });
    }

    /// Queries the watermarks and the group's committed offsets repeatedly until the readers have caught up.
    pub(in crate::real) async fn watch_offsets(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let admin = self.observer_client.admin();
        let group = self.consumer_group_name()?;
        while !self.caught_up.get() {
            let requested_at = self.now_us();
            if let Ok(offsets) = admin.list_known_offsets(&self.topic, Position::Latest).await {
                for (partition, offset) in offsets {
                    self.record(process, EventKind::WatermarkQueried { partition, requested_at, offset });
                }
            }

            let requested_at = self.now_us();
            if let Ok(offsets) = admin.committed(&group, &self.topic).await {
                for (partition, offset) in offsets {
                    self.record(process, EventKind::CommitQueried { group: GROUP, partition, requested_at, offset });
                }
            }

            tokio::time::sleep(QUERY_INTERVAL).await;
        }
        Ok(())
    }
}

/// Describes the lag, if any, of the standalone reader, whose next offset is `reader_offset`.
pub(super) fn describe_lag(ends: &BTreeMap<u32, u64>, reader_offset: u64) -> Option<String> {
    let end = ends.get(&READER_PARTITION).copied().unwrap_or(0);
    (reader_offset < end)
        .then(|| format!("the standalone reader is at offset {reader_offset} of {end} in partition {READER_PARTITION}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_tool_reports_lag_of_consumer_that_is_not_in_a_group() {
        let ends = BTreeMap::from([(READER_PARTITION, 5), (READER_PARTITION + 1, 9)]);
        assert_eq!(describe_lag(&ends, 4).unwrap(), "the standalone reader is at offset 4 of 5 in partition 0");
        assert_eq!((describe_lag(&ends, 5), describe_lag(&BTreeMap::new(), 0)), (None, None));
    }
}
