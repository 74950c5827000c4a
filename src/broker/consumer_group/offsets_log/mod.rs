//! A coordinator's partition of `__consumer_offsets`: a compacted log that its leader derives from the state machine.
//!
//! The log exists only in the leader's memory, and only while clients read it. It starts with a *snapshot*, which has
//! tombstones for the latest deletions and then a record for each consumer group and each committed offset. It
//! continues with the changes of each applied entry.
//!
//! **Invariants**
//! - A snapshot starts above all offsets of earlier logs, since each term has a range of its own. A reader that holds
//!   such an offset therefore gets the entire state again, and no error.
//! - The newest record of each existing key is kept, and so is the last record: some readers wait for it.
//! - Without a reader there is no log, and only an entry that deletes something causes work here.

mod compacted;
mod deletions;
mod tracker;

pub use super::machine::{OffsetAndMetadata, Roster};

use super::{
    Groups,
    actor::{CoordinatorLogic, PendingRequest, Request},
    handle::ResponseSlot,
    machine::CoordinatorMachine,
};
use crate::replica::{AppliedEntry, Outbox};
use deletions::Deletions;
use highwater_protocol::{
    api::{Code, Refused},
    clock,
    types::{GroupName, TopicName},
};
use highwater_raft::GroupId;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tracker::Tracker;

/// Time after the last request at which the log is dropped.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of offsets in each term's range.
const OFFSETS_PER_TERM: u64 = 1 << 40;
/// The last term with a range of its own, since offsets end at 2^63.
const TERM_MAX: u64 = (1 << 63) / OFFSETS_PER_TERM - 1;

/// A record of the log.
#[derive(Debug)]
pub struct Record {
    /// The record's offset in the log.
    pub offset: u64,
    /// The time of the change, in milliseconds since 1970. A snapshot has the group's last use instead.
    pub timestamp_ms: u64,
    /// The consumer group.
    pub group: GroupName,
    /// The group's id for Kafka clients, if it cannot be derived from its name.
    pub kafka_id: Option<Arc<str>>,
    /// What has changed.
    pub change: Change,
}

/// The content of a [`Record`]. A value of `None` is a tombstone.
#[derive(Debug)]
pub enum Change {
    /// The group's committed offset in a topic's partition.
    Offset(TopicName, u32, Option<OffsetAndMetadata>),
    /// The group's members, of any protocol, with subscriptions and assignments in Kafka's encoding.
    Members(Option<Box<Roster>>),
}

impl Record {
    /// Estimates the memory that the record takes in the log, in bytes. Its encoded form is smaller.
    pub fn size_bytes(&self) -> usize {
        /// The record itself and its entries in the log's indexes.
        const FIXED_BYTES: usize = 160;
        let change_bytes = match &self.change {
            Change::Offset(topic, _, value) => topic.as_str().len() + value.as_ref().map_or(0, |it| it.metadata.len()),
            Change::Members(roster) => roster.as_deref().map_or(0, Roster::size_bytes),
        };
        FIXED_BYTES + self.kafka_id.as_deref().unwrap_or(self.group.as_str()).len() + change_bytes
    }

    fn is_tombstone(&self) -> bool {
        matches!(self.change, Change::Offset(.., None) | Change::Members(None))
    }
}

/// The records that a request selects.
#[derive(Clone, Copy, Debug)]
pub enum Query {
    /// The records from an offset, up to the first that reaches `bytes_max`.
    From {
        /// The lowest offset.
        offset: u64,
        /// The limit of the records' [sizes](Record::size_bytes); 0 selects none.
        bytes_max: usize,
    },
    /// The first record with at least this timestamp.
    AtTime(u64),
    /// The first record with the largest timestamp.
    LargestTimestamp,
}

/// The response to a [`Query`].
#[derive(Debug)]
pub struct Page {
    /// The offset of the first record; 0 if the log has none.
    pub log_start: u64,
    /// The offset after the last record; 0 if the log has none, so that no reader waits for one.
    pub high_watermark: u64,
    /// The selected records, in order.
    pub records: Vec<Arc<Record>>,
    /// Changes when the log grows, and closes when it is dropped.
    pub growth: watch::Receiver<u64>,
}

/// A query, with the wall-clock time of its request in milliseconds since 1970.
#[derive(Debug)]
pub(super) struct Read {
    query: Query,
    now_ms: u64,
    pub(super) slot: ResponseSlot<Page>,
}

/// The log of one coordinator's replica.
#[derive(Default)]
pub(super) struct OffsetsLog {
    open: Option<OpenLog>,
    /// The offset after the last record of the log that was dropped last.
    dropped_end: u64,
    deletions: Deletions,
}

struct OpenLog {
    tracker: Tracker,
    growth: watch::Sender<u64>,
    idle_at: Instant,
}

impl OffsetsLog {
    /// Responds to a request, and takes a snapshot first if there is no log. The replica must be the ready leader of
    /// `term`.
    pub(super) fn read(
        &mut self,
        Read { query, now_ms, slot }: Read,
        machine: &CoordinatorMachine,
        term: u64,
        outbox: &mut Outbox<CoordinatorLogic>,
    ) {
        let idle_at = clock::now() + IDLE_TIMEOUT;
        let open = self.open.get_or_insert_with(|| {
            let start = self.dropped_end.max(term.min(TERM_MAX) * OFFSETS_PER_TERM);
            let tracker = Tracker::snapshot(machine, &self.deletions, start, now_ms);
            OpenLog { growth: watch::Sender::new(tracker.log.end()), tracker, idle_at }
        });
        open.idle_at = idle_at;

        let log = &open.tracker.log;
        if matches!(query, Query::From { offset, .. } if offset > log.end()) {
            // The offset may come from a newer leader, and some clients stop for good when it is out of range.
            return outbox.barrier(PendingRequest::BeyondOffsetsLog(slot));
        }
        let (log_start, high_watermark) = log.first_offset().map_or((0, 0), |first| (first, log.end()));
        slot.respond(Ok(Page {
            log_start,
            high_watermark,
            records: log.select(query),
            growth: open.growth.subscribe(),
        }));
    }

    /// Remembers the deletions of an applied entry, and appends its changes if there is a log.
    pub(super) fn on_applied(&mut self, machine: &CoordinatorMachine, entry: &AppliedEntry<'_, CoordinatorLogic>) {
        for (command, reply) in entry.commands.iter().zip(entry.replies) {
            self.deletions.follow(machine, command, reply, entry.at.stamp_ms);
        }

        let Some(OpenLog { tracker, growth, .. }) = &mut self.open else { return };
        for (command, reply) in entry.commands.iter().zip(entry.replies) {
            tracker.follow(machine, command, reply, entry.at.stamp_ms);
        }
        growth.send_if_modified(|end| std::mem::replace(end, tracker.log.end()) != tracker.log.end());
    }

    /// Drops the log if it is idle. Otherwise returns the time at which it will be.
    pub(super) fn drop_if_idle(&mut self, now: Instant) -> Option<Instant> {
        let idle_at = self.open.as_ref()?.idle_at;
        if idle_at <= now {
            self.drop_log();
        }
        (idle_at > now).then_some(idle_at)
    }

    /// Drops the log, which wakes the readers that wait for it.
    pub(super) fn drop_log(&mut self) {
        if let Some(open) = self.open.take() {
            self.dropped_end = open.tracker.log.end();
        }
    }
}

pub(super) fn out_of_range_error() -> Refused {
    Refused::new(Code::OffsetOutOfRange, "the offset is beyond the end of the partition; reset the position")
}

impl Groups {
    /// Queries the log of the coordinator with this index, from 0. `now_ms` is the wall-clock time in milliseconds
    /// since 1970. Leadership is not confirmed first, so the log may lack the newest changes.
    pub async fn read_offsets_log(&self, index: u32, query: Query, now_ms: u64) -> Result<Page, Refused> {
        let coordinator = (GroupId(u64::from(index) + 1), None);
        let request = |slot| Request::ReadOffsetsLog(Read { query, now_ms, slot });
        self.call_coordinator(coordinator, ("offsets partition", &index), Duration::ZERO, request).await
    }
}
