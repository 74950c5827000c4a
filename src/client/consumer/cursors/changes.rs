//! Changes of the assignment that the application of a [`GroupConsumer`](crate::GroupConsumer) has not seen
//! yet. They are derived from the difference between the cursors and what was announced, so they cannot pile up.
//!
//! **Invariants**
//! - a partition that was announced as assigned is announced as leaving or lost before it is announced again;
//! - an announced partition is released only after the application has let it go, or after `process_time_max`.

use super::{PartitionCursor, PartitionCursors};
use highwater_protocol::types::{TopicName, TopicPartition};

/// What the application was last told about a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Announced {
    /// Nothing, or the application has let the partition go.
    Nothing,
    Assigned,
    /// The partition is part of the departure with this id.
    Leaving(u64),
}

/// Change of the assignment, with its partitions as topic name and number.
pub(in crate::consumer) enum Change {
    Assigned(Vec<(TopicName, u32)>),
    /// The partitions stay until [`PartitionCursors::allow_departure`] is called with this id.
    Leaving(u64, Vec<(TopicName, u32)>),
    Lost(Vec<(TopicName, u32)>),
}

impl PartitionCursors {
    /// Returns the next change, and counts it as announced.
    pub(in crate::consumer) fn next_change(&mut self) -> Option<Change> {
        if !self.may_have_changes {
            return None;
        }
        if !self.lost.is_empty() {
            return Some(Change::Lost(std::mem::take(&mut self.lost)));
        }

        let id = self.allocate_cursor_version();
        let leaving = self.announce(Announced::Leaving(id), |cursor| {
            cursor.revoked_at.is_some() && cursor.announced == Announced::Assigned
        });
        if !leaving.is_empty() {
            return Some(Change::Leaving(id, leaving));
        }

        // This includes leaving partitions whose revocation the group has cancelled.
        let assigned = self.announce(Announced::Assigned, |cursor| {
            cursor.revoked_at.is_none() && cursor.announced != Announced::Assigned
        });
        self.may_have_changes = false;
        (!assigned.is_empty()).then_some(Change::Assigned(assigned))
    }

    fn announce(&mut self, announced: Announced, include: fn(&PartitionCursor) -> bool) -> Vec<(TopicName, u32)> {
        let mut partitions = Vec::new();
        for (key, cursor) in self.by_partition.iter_mut().filter(|(_, cursor)| include(cursor)) {
            cursor.announced = announced;
            partitions.push((cursor.topic.clone(), key.partition));
        }
        partitions
    }

    /// Returns the partitions that this consumer still has of a departure, in order.
    pub(in crate::consumer) fn departing_partitions(&self, id: u64) -> Vec<TopicPartition> {
        let departing = self.by_partition.iter().filter(|(_, cursor)| cursor.announced == Announced::Leaving(id));
        departing.map(|(partition, _)| *partition).collect()
    }

    /// Lets the partitions of a departure go, as soon as the application holds none of their records.
    pub(in crate::consumer) fn allow_departure(&mut self, id: u64) {
        let departing = self.by_partition.values_mut().filter(|cursor| cursor.announced == Announced::Leaving(id));
        departing.for_each(|cursor| cursor.announced = Announced::Nothing);
    }
}
