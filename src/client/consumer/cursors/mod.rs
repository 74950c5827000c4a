//! Cursors of a consumer: its position in each partition, and the records that were fetched ahead. A state machine
//! without I/O or tasks.
//!
//! A subscription is a stream on which a node pushes records within a credit, the number of records and bytes that it
//! may send.
//!
//! ```text
//!  committed ≤ processed ≤ position ≤ fetch_from ≤ (high watermark)
//!                  └ delivered ┘└ buffered ┘
//! ```
//! `fetching` buffers incoming records, `delivery` delivers them to the application, and `assignment` handles a
//! consumer group's assignments and commits. For a `GroupConsumer`, `claims` tracks the records that are not done, and
//! `changes` reports changes of the assignment.
//!
//! **Invariants**
//! - records of a partition are delivered in order, without a gap, from its position on; a response is used only if it
//!   belongs to the cursor's present version and begins at or before `fetch_from`, and only its records from
//!   `fetch_from` on;
//! - a record that the filter does not match counts as delivered once all records before it are, and likewise as
//!   processed;
//! - a cursor gets a new version with each seek, pause, revocation and loss of its partition: responses to requests of
//!   older versions are ignored;
//! - a revoked partition delivers nothing more, and stays until all its delivered records are processed;
//! - a group's partition delivers nothing before the coordinator has stored its start offset.

mod assignment;
mod changes;
mod claims;
mod delivery;
mod fetching;
mod handling;

pub(super) use assignment::StartPosition;
pub(super) use changes::Change;
pub(super) use claims::{Claims, ClaimsError, Settled};

use super::Notice;
use bytes::Bytes;
use changes::Announced;
use claims::Unfinished;
use highwater_protocol::{
    batch::Records,
    filter::Filter,
    types::{Generation, Position, TopicName, TopicPartition},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tokio::time::Instant;

/// Policy for a position that is not in the log: below the log start, or above the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OutOfRange {
    /// Continue at the log start. Records that were removed unread are counted, logged, and reported to the application
    /// as a notice ([`Notice::Removed`]).
    #[default]
    Earliest,
    /// Continue at the high watermark.
    Latest,
    /// Fail with [`ConsumeError::OutOfRange`](crate::ConsumeError::OutOfRange); the partition is stopped
    /// until the application seeks.
    Error,
}

/// Amounts of credit, as (records, bytes), by the id of their subscription.
pub(super) type CreditBySubscription = BTreeMap<u64, (u32, u32)>;

/// Offset from which a partition's records are to be fetched, with the version of its cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FetchTarget {
    pub(super) partition: TopicPartition,
    pub(super) version: u64,
    pub(super) offset: u64,
}

/// Choice of the records that a commit covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitScope {
    /// Commit the records that the application has processed.
    Processed,
    /// Commit all records that were delivered to the application.
    Delivered,
}

struct PartitionCursor {
    topic: TopicName,
    /// The cursor's first version.
    id: u64,
    version: u64,
    state: CursorState,
    /// Whether the position has been resolved since the start or the last seek; `position` is valid only then.
    has_position: bool,
    fetch_from: u64,
    position: u64,
    processed: u64,
    committed: Option<u64>,
    paused: bool,
    /// Time at which the consumer group revoked the partition, if it did.
    revoked_at: Option<Instant>,
    retry_at: Option<Instant>,
    /// Whether the application was notified that the partition is offline or unreadable, and no leader has served the
    /// partition since.
    offline_reported: bool,
    /// Times of the first and the latest rejection in the current series of rejections by a leader that cannot read its
    /// log.
    read_failure_span: Option<(Instant, Instant)>,
    batches: VecDeque<BufferedBatch>,
    high_watermark: u64,
    leader_epoch: u64,
    redelivered_below: u64,
    attempts: u32,
    /// Generation in which the group assigned the partition; absent outside of a group.
    assigned_generation: Option<Generation>,
    /// Whether the application chose the position by a seek, which overrides the group's start offset.
    position_from_seek: bool,
    unfinished: Unfinished,
    announced: Announced,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorState {
    /// The start position (earliest, latest, a time or an offset) still has to be resolved to an offset.
    ResolvingStart(Position),
    /// The session of the partition's previous owner expired, so any record in the log may have been delivered before.
    /// The log's end is looked up first, to mark redeliveries; then this start position is resolved.
    ResolvingLogEnd(Position),
    /// The start offset is looked up, and the group's coordinator still has to confirm it or replace it with an offset
    /// that it has stored.
    ConfirmingStart(u64),
    Active,
    /// The position is known, but lies above a leader's high watermark. An offset lookup, which the leader serves
    /// only after confirming its leadership, has to verify the position.
    VerifyingPosition,
    /// The partition is stopped until the application seeks.
    Failed,
}

impl PartitionCursor {
    fn new(topic: TopicName, version: u64, from: Position) -> Self {
        Self {
            topic,
            id: version,
            version,
            state: CursorState::ResolvingStart(from),
            has_position: false,
            fetch_from: 0,
            position: 0,
            processed: 0,
            committed: None,
            paused: false,
            revoked_at: None,
            retry_at: None,
            offline_reported: false,
            read_failure_span: None,
            batches: VecDeque::new(),
            high_watermark: 0,
            leader_epoch: 0,
            redelivered_below: 0,
            attempts: 0,
            assigned_generation: None,
            position_from_seek: false,
            unfinished: Unfinished::default(),
            announced: Announced::Nothing,
        }
    }

    fn activate_at(&mut self, offset: u64) {
        self.state = CursorState::Active;
        self.has_position = true;
        self.fetch_from = offset;
        self.position = offset;
        self.processed = offset;
        self.unfinished.truncate(offset);
    }

    /// Returns the offset below which the application is finished with all records.
    fn finished_offset(&self) -> u64 {
        self.unfinished.first_offset().map_or(self.processed, |first| first.min(self.processed))
    }

    /// Moves the position past records that are not delivered.
    fn skip_position_to(&mut self, offset: u64) {
        if offset > self.position {
            self.position = offset;
            // The epoch of the last delivered record may have ended below this offset. A Kafka client that resumed from
            // a commit with both would conclude that the log was truncated.
            self.leader_epoch = 0;
        }
    }

    /// Notes that the offsets from `fetch_from` up to `offset` have no committed records that match the filter.
    fn skip_fetched_to(&mut self, offset: u64) {
        if offset <= self.fetch_from {
            return;
        }

        self.fetch_from = offset;
        if let Some(last) = self.batches.back_mut() {
            last.offset_end = offset;
            return;
        }
        if self.processed == self.position {
            self.processed = offset;
        }
        self.skip_position_to(offset);
    }

    /// Whether the cursor's position is resolved to an offset, and its partition has not failed.
    fn has_valid_position(&self) -> bool {
        matches!(self.state, CursorState::Active | CursorState::VerifyingPosition)
    }

    /// Whether the cursor has a position that can be committed. A partition that failed after its position was resolved
    /// still has one.
    fn is_committable(&self) -> bool {
        self.has_valid_position() || self.state == CursorState::Failed && self.has_position
    }

    /// Returns the offset up to which records were delivered, to this consumer or to earlier members; `None` while that
    /// is unknown.
    fn delivered_offset(&self) -> Option<u64> {
        match self.state {
            CursorState::ResolvingLogEnd(_) => None,
            CursorState::ResolvingStart(_)
            | CursorState::ConfirmingStart(_)
            | CursorState::Active
            | CursorState::VerifyingPosition
            | CursorState::Failed => Some(self.position.max(self.redelivered_below)),
        }
    }
}

struct BufferedBatch {
    records: Records,
    /// The batch's bytes, until they are verified. That happens just before the first record is delivered: the next
    /// fetch is under way by then, and the checksum loads the records into the processor's cache.
    unverified: Option<Bytes>,
    leader_epoch: u64,
    offset_end: u64,
    bytes: usize,
    /// Id of the subscription that delivered the batch.
    subscription_id: u64,
    /// Credit that the batch still holds, as (records, bytes).
    credit: (u32, u32),
}

#[derive(Default)]
pub(super) struct PartitionCursors {
    by_partition: BTreeMap<TopicPartition, PartitionCursor>,
    buffered_bytes: usize,
    /// Partitions that may have buffered records, in the order in which they get to deliver them.
    ready: VecDeque<TopicPartition>,
    /// Partitions that have delivered records to the application since the last [`Self::mark_processed`].
    unprocessed: Vec<TopicPartition>,
    next_version: u64,
    out_of_range_policy: OutOfRange,
    /// Applied to every buffered record, because a node of an older release sends them all.
    filter: Option<Filter>,
    freed_credit: CreditBySubscription,
    /// Credit held by records delivered to the application; freed when they are processed.
    delivered_credit: CreditBySubscription,
    /// Offset up to which records were delivered, for each partition that this consumer has stopped consuming.
    former_delivered_offsets: BTreeMap<TopicPartition, u64>,
    /// Partitions that may have records which the application has returned.
    with_returned: BTreeSet<TopicPartition>,
    /// Partitions of which a handler has a record, each with whether it was taken out of `ready` meanwhile.
    being_handled: BTreeMap<TopicPartition, bool>,
    /// Partitions that were taken from the application, which has not been told yet.
    lost: Vec<(TopicName, u32)>,
    /// Whether the assignment may differ from what the application was told.
    may_have_changes: bool,
    /// Whether the client is shutting down, so that a `GroupConsumer` or a listener gets no more records.
    pub(super) is_draining: bool,
    /// Whether partitions are handled concurrently, so that none may fill the buffer.
    pub(super) is_concurrent: bool,
    /// The current time, if this consumer skips abandoned requests.
    pub(super) responder_clock_ms: Option<i64>,
}

impl PartitionCursors {
    pub(super) fn new(policy: OutOfRange, filter: Option<Filter>) -> Self {
        Self { out_of_range_policy: policy, filter, ..Self::default() }
    }

    fn allocate_cursor_version(&mut self) -> u64 {
        self.next_version += 1;
        self.next_version
    }

    /// Starts consuming a partition.
    pub(super) fn add(&mut self, partition: TopicPartition, topic: TopicName, from: Position) {
        self.remove(partition);
        let version = self.allocate_cursor_version();
        self.insert_cursor(partition, PartitionCursor::new(topic, version, from));
    }

    fn insert_cursor(&mut self, partition: TopicPartition, cursor: PartitionCursor) {
        let version = cursor.version;
        let state = cursor.state;
        self.by_partition.insert(partition, cursor);
        if let CursorState::ResolvingStart(Position::Offset(offset)) = state {
            self.apply_resolved_offset(partition, version, offset);
        }
    }

    /// Stops consuming a partition, and drops its buffered records.
    pub(super) fn remove(&mut self, partition: TopicPartition) {
        self.drop_buffer(partition);
        let Some(cursor) = self.by_partition.remove(&partition) else { return };
        if let Some(delivered) = cursor.delivered_offset() {
            self.former_delivered_offsets.insert(partition, delivered);
        }
        if cursor.announced != Announced::Nothing {
            self.lost.push((cursor.topic, partition.partition));
            self.may_have_changes = true;
        }
    }

    /// Stops consuming a partition that goes to another member; returns a notice of the uncommitted records that will
    /// be redelivered.
    pub(super) fn release(&mut self, partition: TopicPartition) -> Option<Notice> {
        let uncommitted = self.by_partition.get(&partition).and_then(|cursor| {
            let offsets = cursor.committed?..cursor.position;
            let topic = cursor.topic.clone();
            let partition = partition.partition;
            (cursor.is_committable() && !offsets.is_empty()).then_some(Notice::Uncommitted {
                topic,
                partition,
                offsets,
            })
        });

        self.remove(partition);
        uncommitted
    }

    pub(super) fn release_all(&mut self) -> Vec<Notice> {
        self.partitions().into_iter().filter_map(|partition| self.release(partition)).collect()
    }

    /// Whether the application has work: delivered records that are not processed yet, or buffered ones.
    pub(super) fn has_pending_records(&self) -> bool {
        let has_unfinished = |cursor: &PartitionCursor| {
            cursor.unfinished.has_claims() || !cursor.paused && cursor.unfinished.first_offset().is_some()
        };
        self.buffered_bytes > 0 || !self.unprocessed.is_empty() || self.by_partition.values().any(has_unfinished)
    }

    pub(super) fn contains(&self, partition: TopicPartition) -> bool {
        self.by_partition.contains_key(&partition)
    }

    pub(super) fn partitions(&self) -> Vec<TopicPartition> {
        self.by_partition.keys().copied().collect()
    }

    /// Lists the partitions that are consumed and not revoked, as topic name and partition number.
    pub(super) fn assignment(&self) -> Vec<(TopicName, u32)> {
        let assigned = self.by_partition.iter().filter(|(_, cursor)| cursor.revoked_at.is_none());
        assigned.map(|(partition, cursor)| (cursor.topic.clone(), partition.partition)).collect()
    }

    pub(super) fn find(&self, topic: &TopicName, partition: u32) -> Option<TopicPartition> {
        let mut all = self.by_partition.iter();
        all.find(|(key, cursor)| key.partition == partition && cursor.topic == *topic).map(|(key, _)| *key)
    }

    fn drop_buffer(&mut self, partition: TopicPartition) {
        let Some(cursor) = self.by_partition.get_mut(&partition) else { return };
        for batch in cursor.batches.drain(..) {
            self.buffered_bytes -= batch.bytes;
            add_credit(&mut self.freed_credit, batch.subscription_id, batch.credit);
        }
        cursor.fetch_from = cursor.position;
    }

    /// Drops a partition's buffered records and gives its cursor a new version, so that responses to earlier requests
    /// are ignored.
    fn invalidate_fetches(&mut self, partition: TopicPartition) {
        self.drop_buffer(partition);
        let version = self.allocate_cursor_version();
        if let Some(cursor) = self.by_partition.get_mut(&partition) {
            cursor.version = version;
        }
    }

    /// Drops the buffered records of all partitions, and ignores responses that are in flight: all those records are
    /// fetched again.
    pub(super) fn refetch_all(&mut self) {
        for partition in self.partitions() {
            self.invalidate_fetches(partition);
        }
    }

    pub(super) fn set_paused(&mut self, partition: TopicPartition, paused: bool) {
        if self.by_partition.get(&partition).is_some_and(|cursor| cursor.paused != paused) {
            self.invalidate_fetches(partition);
            if let Some(cursor) = self.by_partition.get_mut(&partition) {
                cursor.paused = paused;
            }
        }
    }

    pub(super) fn seek(&mut self, partition: TopicPartition, to: Position) {
        self.invalidate_fetches(partition);
        let Some(cursor) = self.by_partition.get_mut(&partition) else { return };
        if cursor.assigned_generation.is_some() {
            // After a seek backwards, the records up to the old position are redeliveries.
            cursor.redelivered_below = cursor.redelivered_below.max(cursor.position);
        }

        cursor.unfinished.discard_returned();
        cursor.position_from_seek = true;
        cursor.has_position = false;
        cursor.state = if let CursorState::ResolvingLogEnd(_) = cursor.state {
            CursorState::ResolvingLogEnd(to)
        } else {
            CursorState::ResolvingStart(to)
        };
        cursor.retry_at = None;

        let version = cursor.version;
        if let (CursorState::ResolvingStart(_), Position::Offset(offset)) = (cursor.state, to) {
            self.apply_resolved_offset(partition, version, offset);
        }
    }

    /// Returns the offset of the next record to deliver; `None` while that offset is being looked up.
    pub(super) fn position(&self, partition: TopicPartition) -> Option<u64> {
        self.by_partition.get(&partition).filter(|cursor| cursor.has_valid_position()).map(|cursor| cursor.position)
    }

    /// Returns the largest high watermark that responses have reported for the partition.
    pub(super) fn high_watermark(&self, partition: TopicPartition) -> Option<u64> {
        self.by_partition.get(&partition).map(|cursor| cursor.high_watermark)
    }
}

fn add_credit(credits: &mut CreditBySubscription, subscription_id: u64, (records, bytes): (u32, u32)) {
    if records > 0 || bytes > 0 {
        let entry = credits.entry(subscription_id).or_default();
        entry.0 = entry.0.saturating_add(records);
        entry.1 = entry.1.saturating_add(bytes);
    }
}

#[cfg(test)]
mod tests;
