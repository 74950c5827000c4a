//! Group side of a consumer's cursors (its read state in each partition): assignments, start offsets, and reports to
//! the group's coordinator.

use super::{Announced, CommitScope, CursorState, Notice, PartitionCursor, PartitionCursors};
use highwater_protocol::{
    api::{AssignedPartition, CommitOffset, OwnedPartition, StartOffset},
    types::{DELIVERED_UNKNOWN, Position, TopicPartition},
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Start position for partitions without a committed offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum StartPosition {
    /// Start position that this member's application set in the consumer's builder.
    Explicit(Position),
    /// Start position for an application that set none.
    Default(Position),
}

impl StartPosition {
    pub(in crate::consumer) fn position(self) -> Position {
        match self {
            Self::Explicit(position) | Self::Default(position) => position,
        }
    }
}

impl PartitionCursors {
    /// Applies an assignment from the coordinator: starts new partitions, revokes those that are no longer assigned,
    /// and leaves the others unchanged. Returns notices for the application.
    pub(in crate::consumer) fn apply_assignment(
        &mut self,
        assigned: &[AssignedPartition],
        start: StartPosition,
        now: Instant,
    ) -> Vec<Notice> {
        self.may_have_changes = true;
        let mut notices = Vec::new();
        let by_partition: BTreeMap<_, _> = assigned.iter().map(|a| (partition_of(a), a)).collect();

        for partition in self.partitions() {
            let Some(cursor) = self.by_partition.get(&partition) else { continue };
            let is_assigned = match by_partition.get(&partition) {
                // The partition was reassigned, so other members may have had it in between.
                Some(assigned) if cursor.assigned_generation != Some(assigned.assigned_generation) => {
                    notices.extend(self.release(partition));
                    continue;
                }
                Some(_) => true,
                None => false,
            };

            if is_assigned == cursor.revoked_at.is_some() {
                self.invalidate_fetches(partition);
                if let Some(cursor) = self.by_partition.get_mut(&partition) {
                    cursor.revoked_at = (!is_assigned).then_some(now);
                }
            }
        }

        for assigned in assigned {
            if !self.by_partition.contains_key(&partition_of(assigned)) {
                if let (StartPosition::Explicit(_), Some(committed), None) =
                    (start, assigned.committed, self.former_delivered_offsets.get(&partition_of(assigned)))
                {
                    let topic = assigned.name.clone();
                    let partition = assigned.partition;
                    notices.push(Notice::StartIgnored { topic, partition, committed });
                }
                self.add_assigned(assigned, start.position());
            }
        }
        notices
    }

    /// Starts consuming a partition that the group assigned.
    fn add_assigned(&mut self, assigned: &AssignedPartition, start: Position) {
        let partition = partition_of(assigned);
        let from = assigned.committed.map_or(start, Position::Offset);
        let previously_delivered = self.former_delivered_offsets.get(&partition).copied().unwrap_or(0);

        let version = self.allocate_cursor_version();
        let mut cursor = PartitionCursor::new(assigned.name.clone(), version, from);
        cursor.committed = assigned.committed;
        cursor.attempts = assigned.attempts;
        cursor.assigned_generation = Some(assigned.assigned_generation);
        if assigned.delivered_offset == DELIVERED_UNKNOWN {
            cursor.state = CursorState::ResolvingLogEnd(from);
            cursor.redelivered_below = previously_delivered;
        } else {
            cursor.redelivered_below = assigned.delivered_offset.max(previously_delivered);
        }

        self.insert_cursor(partition, cursor);
    }

    // ---- Start offsets

    /// Returns the start offsets that were looked up and still have to be sent to the coordinator.
    pub(in crate::consumer) fn unconfirmed_start_offsets(&self) -> Vec<StartOffset> {
        let found = self.by_partition.iter().filter_map(|(key, cursor)| match cursor.state {
            CursorState::ConfirmingStart(offset) if cursor.revoked_at.is_none() => {
                Some(StartOffset { topic: key.topic, partition: key.partition, offset })
            }
            _ => None,
        });
        found.collect()
    }

    /// Applies the start offset that the coordinator confirmed; a position that the application chose by a seek stays.
    pub(in crate::consumer) fn confirm_start_offset(&mut self, start: &StartOffset) {
        let partition = TopicPartition { topic: start.topic, partition: start.partition };
        let Some(cursor) = self.by_partition.get_mut(&partition) else { return };
        if let CursorState::ConfirmingStart(found) = cursor.state {
            cursor.committed = Some(start.offset);
            cursor.activate_at(if cursor.position_from_seek { found } else { start.offset });
        }
    }

    // ---- Commits and heartbeats

    /// Returns the offsets to commit: the processed or the delivered position of each partition, where it differs from
    /// the committed one.
    pub(in crate::consumer) fn uncommitted_offsets(&self, scope: CommitScope) -> Vec<CommitOffset> {
        let committable = self.by_partition.iter().filter(|(_, cursor)| cursor.is_committable());
        let offsets = committable.map(|(key, cursor)| match scope {
            CommitScope::Processed => (key, cursor, cursor.finished_offset()),
            CommitScope::Delivered => (key, cursor, cursor.position),
        });
        let changed = offsets.filter(|(_, cursor, offset)| cursor.committed != Some(*offset));
        changed
            .map(|(partition, cursor, offset)| CommitOffset {
                topic: partition.topic,
                partition: partition.partition,
                offset,
                leader_epoch: cursor.leader_epoch,
                metadata: String::new(),
            })
            .collect()
    }

    /// Notes that the coordinator has committed an offset.
    pub(in crate::consumer) fn mark_committed(&mut self, offset: &CommitOffset) {
        let partition = TopicPartition { topic: offset.topic, partition: offset.partition };
        if let Some(cursor) = self.by_partition.get_mut(&partition) {
            cursor.committed = Some(offset.offset);
        }
    }

    /// Whether any of these partitions has delivered records that no commit covers: the coordinator must be notified of
    /// them before the next owner starts.
    pub(in crate::consumer) fn has_uncommitted_deliveries(&self, include: impl Fn(&TopicPartition) -> bool) -> bool {
        let is_uncommitted = |cursor: &PartitionCursor| cursor.delivered_offset() > Some(cursor.committed.unwrap_or(0));
        self.by_partition.iter().any(|(partition, cursor)| include(partition) && is_uncommitted(cursor))
    }

    /// Returns all partitions that this member holds, each with the offset up to which its records were delivered, for
    /// a heartbeat.
    pub(in crate::consumer) fn owned_partitions(&self) -> Vec<OwnedPartition> {
        let owned = |(partition, cursor): (&TopicPartition, &PartitionCursor)| OwnedPartition {
            topic: partition.topic,
            partition: partition.partition,
            delivered_offset: cursor
                .delivered_offset()
                .map_or(0, |delivered| delivered.max(cursor.committed.unwrap_or(0))),
        };
        self.by_partition.iter().map(owned).collect()
    }

    // ---- Revocation

    /// Returns the revoked partitions that can be released: those whose delivered records are all processed, and those
    /// that were revoked at or before `revoked_cutoff`.
    pub(in crate::consumer) fn releasable_partitions(&self, revoked_cutoff: Option<Instant>) -> Vec<TopicPartition> {
        let is_overdue = |since: Instant| revoked_cutoff.is_some_and(|max| since <= max);
        let is_releasable = |cursor: &PartitionCursor| {
            let is_in_use = cursor.processed != cursor.position
                || cursor.unfinished.has_claims()
                || cursor.announced != Announced::Nothing;
            cursor.revoked_at.is_some_and(|since| !is_in_use || is_overdue(since))
        };
        let releasable = self.by_partition.iter().filter(|(_, cursor)| is_releasable(cursor));
        releasable
            .map(|(partition, _)| *partition)
            .filter(|partition| !self.being_handled.contains_key(partition))
            .collect()
    }

    /// Whether a revoked partition is waiting for the application to finish its records.
    pub(in crate::consumer) fn has_revoked_partitions(&self) -> bool {
        self.by_partition.values().any(|cursor| cursor.revoked_at.is_some())
    }
}

fn partition_of(assigned: &AssignedPartition) -> TopicPartition {
    TopicPartition { topic: assigned.topic, partition: assigned.partition }
}
