//! Incoming side of a consumer's cursors (its read state in each partition): decides which offsets to look up and which
//! records to fetch, and applies the responses.
//!
//! A cursor's version changes with each seek, pause or revocation; responses for an older version are ignored.

use super::{
    BufferedBatch, CursorState, FetchTarget, Notice, OutOfRange, PartitionCursor, PartitionCursors, add_credit,
};
use crate::ConsumeError;
use bytes::Bytes;
use highwater_protocol::{
    api::FetchedPartition,
    batch::{Batch, split_trusted},
    types::{Position, TopicName, TopicPartition},
};
use highwater_util::Bug;
use std::{ops::Range, time::Duration};
use tokio::time::Instant;

/// Time for which a leader may fail to read its log before the application gets an error. The leader may be repairing
/// the log from another replica, which takes some seconds for a segment.
const READ_FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time between two rejections for an unreadable log for them to count as the same, continuing failure.
const READ_FAILURE_STREAK_GAP_MAX: Duration = Duration::from_secs(2);

impl PartitionCursors {
    /// Returns the partitions that can be fetched now, and the earliest time at which a postponed partition can be
    /// fetched.
    pub(in crate::consumer) fn due_fetches(&self, now: Instant) -> (Vec<FetchTarget>, Option<Instant>) {
        self.due_fetch_targets(now, |cursor| {
            let has_enough = self.is_concurrent && cursor.batches.len() > 1;
            cursor.state == CursorState::Active && !cursor.paused && cursor.revoked_at.is_none() && !has_enough
        })
    }

    /// Returns the partitions whose offset is to be looked up now, and the earliest time at which a postponed lookup
    /// is due.
    pub(in crate::consumer) fn due_offset_lookups(
        &self,
        now: Instant,
    ) -> (Vec<(FetchTarget, Position)>, Option<Instant>) {
        let needs_lookup = |state| {
            matches!(
                state,
                CursorState::ResolvingStart(_) | CursorState::ResolvingLogEnd(_) | CursorState::VerifyingPosition
            )
        };
        let (targets, next_due) =
            self.due_fetch_targets(now, |cursor| needs_lookup(cursor.state) && cursor.revoked_at.is_none());

        let position = |target: &FetchTarget| match self.by_partition[&target.partition].state {
            CursorState::ResolvingStart(position) => position,
            CursorState::ResolvingLogEnd(_) => Position::Latest,
            CursorState::VerifyingPosition => Position::Offset(target.offset),
            CursorState::ConfirmingStart(_) | CursorState::Active | CursorState::Failed => {
                unreachable!("a cursor that needs no offset lookup was selected for one")
            }
        };
        (targets.into_iter().map(|target| (target, position(&target))).collect(), next_due)
    }

    fn due_fetch_targets(
        &self,
        now: Instant,
        include: impl Fn(&PartitionCursor) -> bool,
    ) -> (Vec<FetchTarget>, Option<Instant>) {
        let mut next_due = None;
        let mut targets = Vec::new();
        for (partition, cursor) in self.by_partition.iter().filter(|(_, cursor)| include(cursor)) {
            match cursor.retry_at.filter(|at| *at > now) {
                Some(at) => next_due = Some(next_due.map_or(at, |earlier: Instant| earlier.min(at))),
                None => {
                    targets.push(FetchTarget {
                        partition: *partition,
                        version: cursor.version,
                        offset: cursor.fetch_from,
                    });
                }
            }
        }
        (targets, next_due)
    }

    /// Whether records from `target` on would leave a gap after those that were fetched.
    pub(in crate::consumer) fn is_ahead(&self, target: FetchTarget) -> bool {
        let cursor = self.by_partition.get(&target.partition);
        cursor.is_some_and(|cursor| cursor.version == target.version && cursor.fetch_from < target.offset)
    }

    /// Whether a partition has records that are not fetched yet, and may fill the buffer with them.
    pub(in crate::consumer) fn wants_several_fetches(&self, partition: TopicPartition) -> bool {
        let cursor = self.by_partition.get(&partition);
        !self.is_concurrent && cursor.is_some_and(|cursor| cursor.fetch_from < cursor.high_watermark)
    }

    fn cursor_at_version(&mut self, partition: TopicPartition, version: u64) -> Option<&mut PartitionCursor> {
        self.by_partition.get_mut(&partition).filter(|cursor| cursor.version == version)
    }

    /// Applies the offset that was looked up for a partition.
    pub(in crate::consumer) fn apply_resolved_offset(&mut self, partition: TopicPartition, version: u64, offset: u64) {
        let Some(cursor) = self.cursor_at_version(partition, version) else { return };
        cursor.offline_reported = false;

        let offset = match cursor.state {
            CursorState::ResolvingLogEnd(start) => {
                cursor.redelivered_below = cursor.redelivered_below.max(offset);
                match start {
                    Position::Offset(offset) => offset,
                    start => return cursor.state = CursorState::ResolvingStart(start),
                }
            }
            // The position is confirmed and the cursor stays as it is, so that delivered records do not count as
            // processed.
            CursorState::VerifyingPosition => return cursor.state = CursorState::Active,
            CursorState::ResolvingStart(_) => offset,
            CursorState::ConfirmingStart(_) | CursorState::Active | CursorState::Failed => return,
        };

        if cursor.assigned_generation.is_some() && cursor.committed.is_none() {
            cursor.state = CursorState::ConfirmingStart(offset);
        } else {
            self.move_to_offset(partition, offset);
        }
    }

    /// Moves a partition to another offset and drops all its buffered batches, even a fully delivered one: after a move
    /// backwards that batch would advance the position to its own end.
    fn move_to_offset(&mut self, partition: TopicPartition, offset: u64) {
        self.drop_buffer(partition);
        if let Some(cursor) = self.by_partition.get_mut(&partition) {
            cursor.activate_at(offset);
        }
    }

    /// Postpones requests for the partition until the time `until`.
    pub(in crate::consumer) fn postpone(&mut self, partition: TopicPartition, version: u64, until: Instant) {
        if let Some(cursor) = self.cursor_at_version(partition, version) {
            cursor.retry_at = Some(until);
        }
    }

    /// Marks a partition as offline and postpones its requests until `until`. Returns the topic's name, for an error to
    /// the application, unless the partition was marked already.
    pub(in crate::consumer) fn mark_offline(
        &mut self,
        partition: TopicPartition,
        version: u64,
        until: Instant,
    ) -> Option<TopicName> {
        let cursor = self.cursor_at_version(partition, version)?;
        cursor.retry_at = Some(until);
        (!std::mem::replace(&mut cursor.offline_reported, true)).then(|| cursor.topic.clone())
    }

    /// Postpones a partition whose leader cannot read its log, as the leader may repair the log from another replica.
    /// Returns the topic's name, once, for an error to the application when the failure has lasted for
    /// `READ_FAILURE_TIMEOUT`.
    pub(in crate::consumer) fn record_read_failure(
        &mut self,
        partition: TopicPartition,
        version: u64,
        now: Instant,
        retry_delay: Duration,
    ) -> Option<TopicName> {
        let cursor = self.cursor_at_version(partition, version)?;
        let since = cursor
            .read_failure_span
            .filter(|(_, last)| now - *last < READ_FAILURE_STREAK_GAP_MAX)
            .map_or(now, |(since, _)| since);
        cursor.read_failure_span = Some((since, now));

        match now - since < READ_FAILURE_TIMEOUT {
            true => {
                cursor.retry_at = Some(now + retry_delay);
                None
            }
            false => self.mark_offline(partition, version, now + READ_FAILURE_STREAK_GAP_MAX / 2),
        }
    }

    /// Postpones a partition whose next records are lost. Returns the topic's name, once, for an error to the
    /// application when that has taken the earlier records.
    pub(in crate::consumer) fn record_loss(&mut self, target: FetchTarget, retry_at: Instant) -> Option<TopicName> {
        let cursor = self.cursor_at_version(target.partition, target.version)?;
        if cursor.position < cursor.fetch_from {
            cursor.retry_at = Some(retry_at);
            return None;
        }
        // An earlier report of mere damage does not count.
        cursor.offline_reported &= cursor.read_failure_span.take().is_none();
        self.mark_offline(target.partition, target.version, retry_at)
    }

    /// Stops fetching a partition until the application seeks. Returns the topic's name, for an error to the
    /// application, unless the partition was stopped already.
    pub(in crate::consumer) fn mark_failed(&mut self, partition: TopicPartition, version: u64) -> Option<TopicName> {
        let cursor = self.cursor_at_version(partition, version).filter(|cursor| cursor.state != CursorState::Failed)?;
        cursor.state = CursorState::Failed;
        Some(cursor.topic.clone())
    }

    /// Handles a leader whose log does not reach the requested offset yet: the offset is verified by a lookup from
    /// `retry_at` on. Buffered records are delivered first.
    pub(in crate::consumer) fn schedule_position_check(&mut self, target: FetchTarget, retry_at: Instant) {
        let Some(cursor) = self.cursor_at_version(target.partition, target.version) else { return };
        cursor.retry_at = Some(retry_at);
        if cursor.state == CursorState::Active && cursor.fetch_from == target.offset && cursor.position == target.offset
        {
            cursor.state = CursorState::VerifyingPosition;
        }
    }

    /// Applies the `OutOfRange` policy to a position that is not in the log; `nearest` is the closest valid offset.
    /// While earlier records are still buffered, only postpones the next fetch until `retry_at`.
    pub(in crate::consumer) fn handle_out_of_range(
        &mut self,
        target: FetchTarget,
        nearest: u64,
        retry_at: Instant,
    ) -> Result<Option<Notice>, ConsumeError> {
        let policy = self.out_of_range_policy;
        let Some(cursor) = self.cursor_at_version(target.partition, target.version) else { return Ok(None) };
        if cursor.fetch_from != target.offset {
            return Ok(None);
        }
        if cursor.position < cursor.fetch_from {
            cursor.retry_at = Some(retry_at);
            return Ok(None);
        }

        let topic = cursor.topic.clone();
        let partition = target.partition.partition;
        let offset = target.offset;
        let is_removed = offset < nearest;
        match policy {
            // The offset is known, so the log start is not looked up: if more is removed meanwhile, that is noticed
            // too.
            OutOfRange::Earliest if is_removed => self.move_to_offset(target.partition, nearest),
            OutOfRange::Earliest => cursor.state = CursorState::ResolvingStart(Position::Earliest),
            OutOfRange::Latest => cursor.state = CursorState::ResolvingStart(Position::Latest),
            OutOfRange::Error => {
                cursor.state = CursorState::Failed;
                return Err(ConsumeError::OutOfRange { topic, partition, offset, nearest });
            }
        }
        Ok(is_removed.then_some(Notice::Removed { topic, partition, offsets: offset..nearest }))
    }

    /// Buffers the fetched records of a partition. For pushed records, `credited_records` is the number of records,
    /// from the requested offset on, that the subscription's credit covers; later records are ignored. A response
    /// to which the node applied the filter states its end itself.
    pub(in crate::consumer) fn buffer_records(
        &mut self,
        target: FetchTarget,
        response: &FetchedPartition,
        body: Bytes,
        subscription_id: u64,
        credited_records: Option<u32>,
    ) -> Result<(), ConsumeError> {
        let credit =
            (credited_records.unwrap_or(0), response.bytes.min(highwater_protocol::limits::DELIVERY_CREDIT_BYTES_MAX));
        let Some(cursor) = self.by_partition.get_mut(&target.partition).filter(|c| c.version == target.version) else {
            add_credit(&mut self.freed_credit, subscription_id, credit);
            return Ok(());
        };

        cursor.high_watermark = cursor.high_watermark.max(response.high_watermark);
        cursor.retry_at = None;
        cursor.offline_reported = false;
        if response.bytes > 0 {
            cursor.read_failure_span = None;
        }

        // A response may start before `fetch_from`, when a request went to a new leader before the old leader's
        // responses had arrived. Its later part is still new.
        let continues = target.offset <= cursor.fetch_from;
        let continues = continues && !(Bug::OverlapDropped.is_injected() && target.offset < cursor.fetch_from);
        if !continues || cursor.revoked_at.is_some() {
            add_credit(&mut self.freed_credit, subscription_id, credit);
            return Ok(());
        }

        let end_max = credited_records.map_or(u64::MAX, |records| target.offset.saturating_add(records.into()));
        let end_max = response.next_offset.unwrap_or(end_max);
        let mut credit = credit;
        for batch in split_trusted(body) {
            // A batch that is skipped never reaches delivery, so the header that says to skip it is verified here.
            let batch = batch.and_then(|batch| match offsets_of(&batch).end <= cursor.fetch_from {
                true => Batch::parse_stored(batch.into_bytes()),
                false => Ok(batch),
            });
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    cursor.state = CursorState::Failed;
                    add_credit(&mut self.freed_credit, subscription_id, credit);
                    let partition = target.partition.partition;
                    return Err(ConsumeError::damaged(&cursor.topic, partition, cursor.fetch_from, &error));
                }
            };

            let header = batch.header();
            let offsets = offsets_of(&batch);
            let offset_end = offsets.end.min(end_max);
            if offset_end <= cursor.fetch_from {
                continue;
            }

            let record_count = u32::try_from(offset_end - cursor.fetch_from.max(offsets.start)).unwrap_or(u32::MAX);
            let batch_credit = (record_count.min(credit.0), batch.bytes_len().min(credit.1));
            credit = (credit.0 - batch_credit.0, credit.1 - batch_credit.1);

            if cursor.batches.is_empty() {
                self.ready.push_back(target.partition);
            }
            self.buffered_bytes += batch.bytes().len();
            cursor.fetch_from = offset_end;
            cursor.batches.push_back(BufferedBatch {
                bytes: batch.bytes().len(),
                leader_epoch: u64::from(header.partition_leader_epoch.max(0).unsigned_abs()),
                records: batch.records(),
                unverified: Some(batch.bytes().clone()),
                offset_end,
                subscription_id,
                credit: if credited_records.is_some() { batch_credit } else { (0, 0) },
            });
        }

        if let Some(next_offset) = response.next_offset {
            cursor.skip_fetched_to(next_offset);
        }
        if credited_records.is_some() {
            add_credit(&mut self.freed_credit, subscription_id, credit);
        }
        Ok(())
    }

    /// Bytes of fetched records that are not delivered to the application yet.
    pub(in crate::consumer) fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }
}

fn offsets_of(batch: &Batch) -> Range<u64> {
    let header = batch.header();
    let base_offset = header.base_offset.max(0).unsigned_abs();
    base_offset..base_offset + u64::from(header.last_offset_delta.max(0).unsigned_abs()) + 1
}
