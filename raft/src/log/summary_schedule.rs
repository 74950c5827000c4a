//! When the WAL thread takes a [summary](super::summary), which the recycler then writes.

use super::{
    record::Record,
    summary::{Durability, ROOT_GROUP},
};
use crate::{GroupId, clock};
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The cost of a summary grows with the number of groups, and so does the interval.
const INTERVAL_PER_GROUP: Duration = Duration::from_millis(2);
/// Further time after which a log that is never idle takes a summary.
const BUSY_DELAY: Duration = Duration::from_millis(400);
/// Further idle time after which a summary is synced.
const SYNC_DELAY: Duration = Duration::from_millis(400);
/// The number of groups up to which each new one gets a summary at once.
const URGENT_CREATIONS_MAX: usize = 1_000;

pub(super) struct SummarySchedule {
    next_at: Instant,
    is_urgent: bool,
    next_durability: Durability,
    /// The number of the last flush that has a summary, and its durability.
    last: (u64, Durability),
}

impl SummarySchedule {
    pub(super) fn new() -> Self {
        Self {
            next_at: clock::now() + INTERVAL_MIN,
            is_urgent: false,
            next_durability: Durability::Unsynced,
            last: (0, Durability::Unsynced),
        }
    }

    /// Returns the time and the durability of the next summary, if the flush `sync_seq` remains the last.
    pub(super) fn next(&self, sync_seq: u64) -> Option<(Instant, Durability)> {
        match self.last {
            (last, _) if last != sync_seq => Some((self.next_at, self.next_durability)),
            (_, Durability::Unsynced) => Some((self.next_at + SYNC_DELAY, Durability::Synced)),
            (_, Durability::Synced) => None,
        }
    }

    /// Whether the next summary cannot wait for the log to become idle.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.is_urgent || now >= self.next_at + BUSY_DELAY
    }

    /// Makes a summary due after a record without which a start could not use the segments, or would not know of a group.
    pub(super) fn note_record(&mut self, group: Option<GroupId>, record: &Record, groups: usize) {
        match record {
            Record::Create(_) => return self.is_urgent |= groups < URGENT_CREATIONS_MAX,
            Record::Retired { .. } => {}
            Record::MovedToSegments(_) if group == Some(ROOT_GROUP) => {}
            _ => return,
        }
        (self.is_urgent, self.next_durability) = (true, Durability::Synced);
    }

    pub(super) fn note_taken(&mut self, sync_seq: u64, durability: Durability, groups: usize) {
        let interval = INTERVAL_MIN.max(INTERVAL_PER_GROUP * u32::try_from(groups).unwrap_or(u32::MAX));
        *self = Self {
            next_at: clock::now() + interval,
            is_urgent: false,
            next_durability: Durability::Unsynced,
            last: (sync_seq, durability),
        };
    }
}
