//! Observers besides the consumer group: a standalone reader of one partition, and a watcher that queries watermarks
//! and committed offsets.
//!
//! Reading a single partition reveals skipped records as well as reading all would, and keeps the history small: 16
//! bytes per record, and one event per poll.

use super::{AGAIN, GROUP, Load};
use crate::chaos::{history::What, workload::decode};
use crate::{
    client::{ConsumeError, Consumer, Delivery, consumer::OutOfRange},
    types::Position,
};
use std::{collections::BTreeMap, rc::Rc, time::Duration};
use tokio::time::Instant;

/// The partition that the standalone reader reads.
const FOLLOWED: u32 = 0;
/// Time after which the standalone reader is replaced by a new one.
const LIFE: Duration = Duration::from_secs(20);
/// Number of records by which each new reader starts before the highest offset read so far.
const BACK: u64 = 10_000;
/// Interval between queries of watermarks and committed offsets.
const ASK: Duration = Duration::from_millis(500);

impl Load {
    /// Reads one partition without a consumer group. After each `READER_LIFETIME` a new reader takes over and starts
    /// `REWIND_RECORDS` earlier.
    pub(in crate::chaos::real) async fn read(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let mut from = Position::Earliest;
        while !self.caught_up.get() {
            let builder = self.onlooker.consumer().out_of_range(OutOfRange::Error);
            match builder.assign([(self.topic.clone(), FOLLOWED, from)]).await {
                Ok(mut consumer) => {
                    self.note(process, What::Seek { partition: FOLLOWED });
                    from = self.follow(&mut consumer, process).await;
                    self.note(process, What::Rests);
                    consumer.close().await?;
                }
                Err(error) => {
                    tracing::warn!(%error, process, "failed to create reader");
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
        Ok(())
    }

    /// Polls for up to `READER_LIFETIME` and records the results; returns the start position for the next reader.
    async fn follow(&self, consumer: &mut Consumer, process: u32) -> Position {
        let until = Instant::now() + LIFE;
        while !self.caught_up.get() && Instant::now() < until {
            match consumer.poll(Duration::from_millis(200)).await {
                Ok(records) => self.polled(process, &records),
                Err(ConsumeError::OutOfRange { partition, offset, .. }) => {
                    self.note(process, What::OutOfRange { partition, offset });
                    tokio::time::sleep(AGAIN).await;
                    return Position::Earliest;
                }
                Err(error) => {
                    self.note_failed(process, &error);
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
        Position::Offset(self.followed.get().saturating_sub(BACK))
    }

    fn polled(&self, process: u32, records: &[Delivery]) {
        let Some(last) = records.last() else { return };
        self.followed.set(self.followed.get().max(last.offset + 1));
        let records = records.iter().map(|record| (record.offset, decode(record))).collect();
        self.note(process, What::Poll { partition: FOLLOWED, records, assigned: true });
    }

    /// Queries the watermarks and the group's committed offsets repeatedly until the readers have caught up.
    pub(in crate::chaos::real) async fn watch(self: Rc<Self>, process: u32) -> anyhow::Result<()> {
        let admin = self.onlooker.admin();
        let of = self.group()?;
        while !self.caught_up.get() {
            let asked = self.now_us();
            if let Ok(offsets) = admin.list_known_offsets(&self.topic, Position::Latest).await {
                for (partition, offset) in offsets {
                    self.note(process, What::Latest { partition, asked, offset });
                }
            }

            let asked = self.now_us();
            if let Ok(offsets) = admin.committed(&of, &self.topic).await {
                for (partition, offset) in offsets {
                    self.note(process, What::Committed { group: GROUP, partition, asked, offset });
                }
            }

            tokio::time::sleep(ASK).await;
        }
        Ok(())
    }
}

/// Describes the lag, if any, of the standalone reader, whose next offset is `reader_offset`.
pub(super) fn behind(ends: &BTreeMap<u32, u64>, followed: u64) -> Option<String> {
    let end = ends.get(&FOLLOWED).copied().unwrap_or(0);
    (followed < end).then(|| format!("the standalone reader is at offset {followed} of {end} in partition {FOLLOWED}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_is_behind_is_told() {
        let ends = BTreeMap::from([(FOLLOWED, 5), (FOLLOWED + 1, 9)]);
        assert_eq!(behind(&ends, 4).unwrap(), "the standalone reader is at offset 4 of 5 in partition 0");
        assert_eq!((behind(&ends, 5), behind(&BTreeMap::new(), 0)), (None, None));
    }
}
