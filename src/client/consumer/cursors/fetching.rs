//! Incoming side of a consumer's cursors (its read state in each partition): decides which offsets to look up and which
//! records to fetch, and applies the responses.
//!
//! A cursor's version changes with each seek, pause or revocation; responses for an older version are ignored.

use super::{Chunk, Cursor, Cursors, Notice, OutOfRange, Stand, Want, free};
use crate::{
    api::FetchedPartition,
    batch::split,
    client::ConsumeError,
    types::{Position, TopicName, TopicPartition},
};
use bytes::Bytes;
use highwater_util::Bug;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a leader may fail to read its log before the application gets an error. The leader may be repairing
/// the log from another replica, which takes some seconds for a segment.
const UNREADABLE_MAX: Duration = Duration::from_secs(10);
/// Longest time between two rejections for an unreadable log for them to count as the same, continuing failure.
const UNREADABLE_GAP: Duration = Duration::from_secs(2);

impl Cursors {
    /// Returns the partitions that can be fetched now, and the earliest time at which a postponed partition can be
    /// fetched.
    pub(in crate::client::consumer) fn wanted(&self, now: Instant) -> (Vec<Want>, Option<Instant>) {
        self.due(now, |cursor| cursor.stand == Stand::Known && !cursor.paused && cursor.leaving.is_none())
    }

    /// Returns the partitions whose offset is to be looked up now, and the earliest time at which a postponed lookup
    /// is due.
    pub(in crate::client::consumer) fn sought(&self, now: Instant) -> (Vec<(Want, Position)>, Option<Instant>) {
        let open = |stand| matches!(stand, Stand::Sought(_) | Stand::Unsure(_) | Stand::Doubted);
        let (wants, later) = self.due(now, |cursor| open(cursor.stand) && cursor.leaving.is_none());

        let position = |want: &Want| match self.all[&want.partition].stand {
            Stand::Sought(position) => position,
            Stand::Unsure(_) => Position::Latest,
            Stand::Doubted => Position::Offset(want.offset),
            Stand::Found(_) | Stand::Known | Stand::Failed => {
                unreachable!("only cursors that need a lookup were selected")
            }
        };
        (wants.into_iter().map(|want| (want, position(&want))).collect(), later)
    }

    fn due(&self, now: Instant, which: impl Fn(&Cursor) -> bool) -> (Vec<Want>, Option<Instant>) {
        let mut later = None;
        let mut wants = Vec::new();
        for (partition, cursor) in self.all.iter().filter(|(_, cursor)| which(cursor)) {
            match cursor.not_before.filter(|at| *at > now) {
                Some(at) => later = Some(later.map_or(at, |earlier: Instant| earlier.min(at))),
                None => {
                    wants.push(Want { partition: *partition, version: cursor.version, offset: cursor.fetch_from });
                }
            }
        }
        (wants, later)
    }

    fn current(&mut self, partition: TopicPartition, version: u64) -> Option<&mut Cursor> {
        self.all.get_mut(&partition).filter(|cursor| cursor.version == version)
    }

    /// Applies the offset that was looked up for a partition.
    pub(in crate::client::consumer) fn resolved(&mut self, partition: TopicPartition, version: u64, offset: u64) {
        let Some(cursor) = self.current(partition, version) else { return };
        cursor.offline = false;

        let offset = match cursor.stand {
            Stand::Unsure(then) => {
                cursor.redelivered_below = cursor.redelivered_below.max(offset);
                match then {
                    Position::Offset(offset) => offset,
                    then => return cursor.stand = Stand::Sought(then),
                }
            }
            // The position is confirmed and the cursor stays as it is, so that delivered records do not count as
            // processed.
            Stand::Doubted => return cursor.stand = Stand::Known,
            Stand::Sought(_) => offset,
            Stand::Found(_) | Stand::Known | Stand::Failed => return,
        };

        if cursor.granted.is_some() && cursor.committed.is_none() {
            cursor.stand = Stand::Found(offset);
        } else {
            self.move_to(partition, offset);
        }
    }

    /// Moves a partition to another offset and drops all its buffered batches, even a fully delivered one: after a move
    /// backwards that batch would advance the position to its own end.
    fn move_to(&mut self, partition: TopicPartition, offset: u64) {
        self.drop_buffer(partition);
        if let Some(cursor) = self.all.get_mut(&partition) {
            cursor.stand_at(offset);
        }
    }

    /// Postpones requests for the partition until the time `until`.
    pub(in crate::client::consumer) fn postpone(&mut self, partition: TopicPartition, version: u64, until: Instant) {
        if let Some(cursor) = self.current(partition, version) {
            cursor.not_before = Some(until);
        }
    }

    /// Marks a partition as offline and postpones its requests until `until`. Returns the topic's name, for an error to
    /// the application, unless the partition was marked already.
    pub(in crate::client::consumer) fn offline(
        &mut self,
        partition: TopicPartition,
        version: u64,
        until: Instant,
    ) -> Option<TopicName> {
        let cursor = self.current(partition, version)?;
        cursor.not_before = Some(until);
        (!std::mem::replace(&mut cursor.offline, true)).then(|| cursor.topic.clone())
    }

    /// Postpones a partition whose leader cannot read its log, as the leader may repair the log from another replica.
    /// Returns the topic's name, once, for an error to the application when the failure has lasted for
    /// `UNREADABLE_MAX`.
    pub(in crate::client::consumer) fn unreadable(
        &mut self,
        partition: TopicPartition,
        version: u64,
        now: Instant,
        pause: Duration,
    ) -> Option<TopicName> {
        let cursor = self.current(partition, version)?;
        let since = cursor.unreadable.filter(|(_, last)| now - *last < UNREADABLE_GAP).map_or(now, |(since, _)| since);
        cursor.unreadable = Some((since, now));

        match now - since < UNREADABLE_MAX {
            true => {
                cursor.not_before = Some(now + pause);
                None
            }
            false => self.offline(partition, version, now + UNREADABLE_GAP / 2),
        }
    }

    /// Stops fetching a partition until the application seeks. Returns the topic's name, for an error to the
    /// application, unless the partition was stopped already.
    pub(in crate::client::consumer) fn fail(&mut self, partition: TopicPartition, version: u64) -> Option<TopicName> {
        let cursor = self.current(partition, version).filter(|cursor| cursor.stand != Stand::Failed)?;
        cursor.stand = Stand::Failed;
        Some(cursor.topic.clone())
    }

    /// Handles a leader whose log does not reach the requested offset yet: the offset is verified by a lookup from
    /// `retry_at` on. Buffered records are delivered first.
    pub(in crate::client::consumer) fn doubt(&mut self, want: Want, again_at: Instant) {
        let Some(cursor) = self.current(want.partition, want.version) else { return };
        cursor.not_before = Some(again_at);
        if cursor.stand == Stand::Known && cursor.fetch_from == want.offset && cursor.position == want.offset {
            cursor.stand = Stand::Doubted;
        }
    }

    /// Applies the `OutOfRange` policy to a position that is not in the log; `nearest` is the closest valid offset.
    /// While earlier records are still buffered, only postpones the next fetch until `retry_at`.
    pub(in crate::client::consumer) fn out_of_range(
        &mut self,
        want: Want,
        nearest: u64,
        again_at: Instant,
    ) -> Result<Option<Notice>, ConsumeError> {
        let policy = self.policy;
        let Some(cursor) = self.current(want.partition, want.version) else { return Ok(None) };
        if cursor.fetch_from != want.offset {
            return Ok(None);
        }
        if cursor.position < cursor.fetch_from {
            cursor.not_before = Some(again_at);
            return Ok(None);
        }

        let topic = cursor.topic.clone();
        let partition = want.partition.partition;
        let offset = want.offset;
        let is_removed = offset < nearest;
        match policy {
            // The offset is known, so the log start is not looked up: if more is removed meanwhile, that is noticed
            // too.
            OutOfRange::Earliest if is_removed => self.move_to(want.partition, nearest),
            OutOfRange::Earliest => cursor.stand = Stand::Sought(Position::Earliest),
            OutOfRange::Latest => cursor.stand = Stand::Sought(Position::Latest),
            OutOfRange::Error => {
                cursor.stand = Stand::Failed;
                return Err(ConsumeError::OutOfRange { topic, partition, offset, nearest });
            }
        }
        Ok(is_removed.then_some(Notice::Removed { topic, partition, offsets: offset..nearest }))
    }

    /// Buffers the fetched records of a partition. For pushed records, `credited_records` is the number of records,
    /// from the requested offset on, that the subscription's credit covers; later records are ignored.
    pub(in crate::client::consumer) fn fetched(
        &mut self,
        want: Want,
        said: &FetchedPartition,
        body: Bytes,
        source: u64,
        take: Option<u32>,
    ) -> Result<(), ConsumeError> {
        let credit = (take.unwrap_or(0), said.bytes);
        let Some(cursor) = self.all.get_mut(&want.partition).filter(|c| c.version == want.version) else {
            free(&mut self.freed, source, credit);
            return Ok(());
        };

        cursor.high_watermark = cursor.high_watermark.max(said.high_watermark);
        cursor.not_before = None;
        cursor.offline = false;

        // A response may start before `fetch_from`, when a request went to a new leader before the old leader's
        // responses had arrived. Its later part is still new.
        let continues = want.offset <= cursor.fetch_from;
        let continues = continues && !(Bug::OverlapDropped.is_injected() && want.offset < cursor.fetch_from);
        if !continues || cursor.leaving.is_some() {
            free(&mut self.freed, source, credit);
            return Ok(());
        }

        let end_max = take.map_or(u64::MAX, |records| want.offset.saturating_add(records.into()));
        let mut credit = credit;
        for batch in split(body) {
            let failed = |why: String| ConsumeError::Damaged {
                topic: cursor.topic.clone(),
                partition: want.partition.partition,
                offset: cursor.fetch_from,
                why,
            };
            let batch = match batch.map_err(|e| failed(e.to_string())) {
                Ok(batch) => batch,
                Err(error) => {
                    cursor.stand = Stand::Failed;
                    free(&mut self.freed, source, credit);
                    return Err(error);
                }
            };

            let header = batch.header();
            let base = header.base_offset.max(0).unsigned_abs();
            let offset_end = (base + u64::from(header.last_offset_delta.max(0).unsigned_abs()) + 1).min(end_max);
            if offset_end <= cursor.fetch_from {
                continue;
            }

            let records_held = u32::try_from(offset_end - cursor.fetch_from.max(base)).unwrap_or(u32::MAX);
            let held = (records_held.min(credit.0), batch.bytes_len().min(credit.1));
            credit = (credit.0 - held.0, credit.1 - held.1);

            if cursor.chunks.is_empty() {
                self.ready.push_back(want.partition);
            }
            self.buffered += batch.bytes().len();
            cursor.fetch_from = offset_end;
            cursor.chunks.push_back(Chunk {
                bytes: batch.bytes().len(),
                leader_epoch: u64::from(header.partition_leader_epoch.max(0).unsigned_abs()),
                records: batch.records(),
                offset_end,
                source,
                credit: if take.is_some() { held } else { (0, 0) },
            });
        }

        if take.is_some() {
            free(&mut self.freed, source, credit);
        }
        Ok(())
    }

    /// Bytes of fetched records that are not delivered to the application yet.
    pub(in crate::client::consumer) fn buffered(&self) -> usize {
        self.buffered
    }
}
