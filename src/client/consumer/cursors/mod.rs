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
//! consumer group's assignments and commits.
//!
//! **Invariants**
//! - records of a partition are delivered in order, without a gap, from its position on; a response is used only if it
//!   belongs to the cursor's present version and begins at or before `fetch_from`, and only its records from
//!   `fetch_from` on;
//! - a cursor gets a new version with each seek, pause, revocation and loss of its partition: responses to requests of
//!   older versions are ignored;
//! - a revoked partition delivers nothing more, and stays until all its delivered records are processed;
//! - a group's partition delivers nothing before the coordinator has stored its start offset.

mod fetching;
mod giving;
mod sharing;

pub(super) use sharing::Begin;

use super::Notice;
use crate::{
    batch::Records,
    types::{Generation, Position, TopicName, TopicPartition},
};
use std::collections::{BTreeMap, VecDeque};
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
    /// Fail with [`ConsumeError::OutOfRange`](crate::client::ConsumeError::OutOfRange); the partition is stopped
    /// until the application seeks.
    Error,
}

/// Amounts of credit, as (records, bytes), by the id of their subscription.
pub(super) type Freed = BTreeMap<u64, (u32, u32)>;

/// Offset from which a partition's records are to be fetched, with the version of its cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Want {
    pub(super) partition: TopicPartition,
    pub(super) version: u64,
    pub(super) offset: u64,
}

/// Choice of the records that a commit covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upto {
    /// Commit the records that the application has processed.
    Done,
    /// Commit all records that were delivered to the application.
    Given,
}

struct Cursor {
    topic: TopicName,
    version: u64,
    stand: Stand,
    /// Whether the position has been resolved since the start or the last seek; `position` is valid only then.
    stood: bool,
    fetch_from: u64,
    position: u64,
    processed: u64,
    committed: Option<u64>,
    paused: bool,
    /// Time at which the consumer group revoked the partition, if it did.
    leaving: Option<Instant>,
    not_before: Option<Instant>,
    /// Whether the application was notified that the partition is offline or unreadable, and no leader has served the
    /// partition since.
    offline: bool,
    /// Times of the first and the latest rejection in the current series of rejections by a leader that cannot read its
    /// log.
    unreadable: Option<(Instant, Instant)>,
    chunks: VecDeque<Chunk>,
    high_watermark: u64,
    leader_epoch: u64,
    redelivered_below: u64,
    attempts: u32,
    /// Generation in which the group assigned the partition; absent outside of a group.
    granted: Option<Generation>,
    /// Whether the application chose the position by a seek, which overrides the group's start offset.
    chosen: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stand {
    /// The start position (earliest, latest, a time or an offset) still has to be resolved to an offset.
    Sought(Position),
    /// The session of the partition's previous owner expired, so any record in the log may have been delivered before.
    /// The log's end is looked up first, to mark redeliveries; then this start position is resolved.
    Unsure(Position),
    /// The start offset is looked up, and the group's coordinator still has to confirm it or replace it with an offset
    /// that it has stored.
    Found(u64),
    Known,
    /// The position is known, but lies above a leader's high watermark. An offset lookup, which the leader serves
    /// only after confirming its leadership, has to verify the position.
    Doubted,
    /// The partition is stopped until the application seeks.
    Failed,
}

impl Cursor {
    fn new(topic: TopicName, version: u64, from: Position) -> Self {
        Self {
            topic,
            version,
            stand: Stand::Sought(from),
            stood: false,
            fetch_from: 0,
            position: 0,
            processed: 0,
            committed: None,
            paused: false,
            leaving: None,
            not_before: None,
            offline: false,
            unreadable: None,
            chunks: VecDeque::new(),
            high_watermark: 0,
            leader_epoch: 0,
            redelivered_below: 0,
            attempts: 0,
            granted: None,
            chosen: false,
        }
    }

    fn stand_at(&mut self, offset: u64) {
        self.stand = Stand::Known;
        self.stood = true;
        self.fetch_from = offset;
        self.position = offset;
        self.processed = offset;
    }

    /// Whether the cursor's position is resolved to an offset, and its partition has not failed.
    fn stands(&self) -> bool {
        matches!(self.stand, Stand::Known | Stand::Doubted)
    }

    /// Whether the cursor has a position that can be committed. A partition that failed after its position was resolved
    /// still has one.
    fn is_committable(&self) -> bool {
        self.stands() || self.stand == Stand::Failed && self.stood
    }

    /// Returns the offset up to which records were delivered, to this consumer or to earlier members; `None` while that
    /// is unknown.
    fn given(&self) -> Option<u64> {
        match self.stand {
            Stand::Unsure(_) => None,
            Stand::Sought(_) | Stand::Found(_) | Stand::Known | Stand::Doubted | Stand::Failed => {
                Some(self.position.max(self.redelivered_below))
            }
        }
    }
}

struct Chunk {
    records: Records,
    leader_epoch: u64,
    offset_end: u64,
    bytes: usize,
    /// Id of the subscription that delivered the batch.
    source: u64,
    /// Credit that the batch still holds, as (records, bytes).
    credit: (u32, u32),
}

pub(super) struct Cursors {
    all: BTreeMap<TopicPartition, Cursor>,
    buffered: usize,
    /// Partitions that may have buffered records, in the order in which they get to deliver them.
    ready: VecDeque<TopicPartition>,
    /// Partitions that have delivered records to the application since the last [`Self::mark_processed`].
    unsettled: Vec<TopicPartition>,
    next_version: u64,
    policy: OutOfRange,
    freed: Freed,
    /// Credit held by records delivered to the application; freed when they are processed.
    given: Freed,
    /// Offset up to which records were delivered, for each partition that this consumer has stopped consuming.
    given_before: BTreeMap<TopicPartition, u64>,
}

impl Cursors {
    pub(super) fn new(policy: OutOfRange) -> Self {
        Self {
            all: BTreeMap::new(),
            buffered: 0,
            ready: VecDeque::new(),
            unsettled: Vec::new(),
            next_version: 0,
            policy,
            freed: Freed::new(),
            given: Freed::new(),
            given_before: BTreeMap::new(),
        }
    }

    fn version(&mut self) -> u64 {
        self.next_version += 1;
        self.next_version
    }

    /// Starts consuming a partition.
    pub(super) fn add(&mut self, partition: TopicPartition, topic: TopicName, from: Position) {
        self.remove(partition);
        let version = self.version();
        self.begin(partition, Cursor::new(topic, version, from));
    }

    fn begin(&mut self, partition: TopicPartition, cursor: Cursor) {
        let version = cursor.version;
        let stand = cursor.stand;
        self.all.insert(partition, cursor);
        if let Stand::Sought(Position::Offset(offset)) = stand {
            self.resolved(partition, version, offset);
        }
    }

    /// Stops consuming a partition, and drops its buffered records.
    pub(super) fn remove(&mut self, partition: TopicPartition) {
        self.drop_buffer(partition);
        if let Some(given) = self.all.remove(&partition).and_then(|cursor| cursor.given()) {
            self.given_before.insert(partition, given);
        }
    }

    /// Stops consuming a partition that goes to another member; returns a notice of the uncommitted records that will
    /// be redelivered.
    pub(super) fn lose(&mut self, partition: TopicPartition) -> Option<Notice> {
        let uncommitted = self.all.get(&partition).and_then(|cursor| {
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

    pub(super) fn lose_all(&mut self) -> Vec<Notice> {
        self.partitions().into_iter().filter_map(|partition| self.lose(partition)).collect()
    }

    /// Whether the application has work: delivered records that are not processed yet, or buffered ones.
    pub(super) fn is_awaited(&self) -> bool {
        self.buffered > 0 || !self.unsettled.is_empty()
    }

    pub(super) fn has(&self, partition: TopicPartition) -> bool {
        self.all.contains_key(&partition)
    }

    pub(super) fn partitions(&self) -> Vec<TopicPartition> {
        self.all.keys().copied().collect()
    }

    /// Lists the partitions that are consumed and not revoked, as topic name and partition number.
    pub(super) fn names(&self) -> Vec<(TopicName, u32)> {
        let here = self.all.iter().filter(|(_, cursor)| cursor.leaving.is_none());
        here.map(|(partition, cursor)| (cursor.topic.clone(), partition.partition)).collect()
    }

    pub(super) fn find(&self, topic: &TopicName, partition: u32) -> Option<TopicPartition> {
        let mut all = self.all.iter();
        all.find(|(at, cursor)| at.partition == partition && cursor.topic == *topic).map(|(at, _)| *at)
    }

    fn drop_buffer(&mut self, partition: TopicPartition) {
        let Some(cursor) = self.all.get_mut(&partition) else { return };
        for chunk in cursor.chunks.drain(..) {
            self.buffered -= chunk.bytes;
            free(&mut self.freed, chunk.source, chunk.credit);
        }
        cursor.fetch_from = cursor.position;
    }

    /// Drops a partition's buffered records and gives its cursor a new version, so that responses to earlier requests
    /// are ignored.
    fn renew(&mut self, partition: TopicPartition) {
        self.drop_buffer(partition);
        let version = self.version();
        if let Some(cursor) = self.all.get_mut(&partition) {
            cursor.version = version;
        }
    }

    /// Drops the buffered records of all partitions, and ignores responses that are in flight: all those records are
    /// fetched again.
    pub(super) fn fetch_again(&mut self) {
        for partition in self.partitions() {
            self.renew(partition);
        }
    }

    pub(super) fn pause(&mut self, partition: TopicPartition, paused: bool) {
        if self.all.get(&partition).is_some_and(|cursor| cursor.paused != paused) {
            self.renew(partition);
            if let Some(cursor) = self.all.get_mut(&partition) {
                cursor.paused = paused;
            }
        }
    }

    pub(super) fn seek(&mut self, partition: TopicPartition, to: Position) {
        self.renew(partition);
        let Some(cursor) = self.all.get_mut(&partition) else { return };
        if cursor.granted.is_some() {
            // After a seek backwards, the records up to the old position are redeliveries.
            cursor.redelivered_below = cursor.redelivered_below.max(cursor.position);
        }

        cursor.chosen = true;
        cursor.stood = false;
        cursor.stand = if let Stand::Unsure(_) = cursor.stand { Stand::Unsure(to) } else { Stand::Sought(to) };
        cursor.not_before = None;

        let version = cursor.version;
        if let (Stand::Sought(_), Position::Offset(offset)) = (cursor.stand, to) {
            self.resolved(partition, version, offset);
        }
    }

    /// Returns the offset of the next record to deliver; `None` while that offset is being looked up.
    pub(super) fn position(&self, partition: TopicPartition) -> Option<u64> {
        self.all.get(&partition).filter(|cursor| cursor.stands()).map(|cursor| cursor.position)
    }

    /// Returns the largest high watermark that responses have reported for the partition.
    pub(super) fn high_watermark(&self, partition: TopicPartition) -> Option<u64> {
        self.all.get(&partition).map(|cursor| cursor.high_watermark)
    }
}

fn free(freed: &mut Freed, source: u64, (records, bytes): (u32, u32)) {
    if records > 0 || bytes > 0 {
        let entry = freed.entry(source).or_default();
        entry.0 = entry.0.saturating_add(records);
        entry.1 = entry.1.saturating_add(bytes);
    }
}

#[cfg(test)]
mod tests;
