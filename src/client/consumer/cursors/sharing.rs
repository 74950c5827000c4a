//! Group side of a consumer's cursors (its read state in each partition): assignments, start offsets, and reports to
//! the group's coordinator.

use super::{Cursor, Cursors, Notice, Stand, Upto};
use crate::{
    api::{AssignedPartition, CommitOffset, OwnedPartition, StartOffset},
    types::{DELIVERED_UNKNOWN, Position, TopicPartition},
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Start position for partitions without a committed offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client::consumer) enum Begin {
    /// Start position that this member's application set in the consumer's builder.
    Asked(Position),
    /// Default start position of the group, fixed when the group was created.
    Groups(Position),
}

impl Begin {
    fn position(self) -> Position {
        match self {
            Self::Asked(position) | Self::Groups(position) => position,
        }
    }
}

impl Cursors {
    /// Applies an assignment from the coordinator: starts new partitions, revokes those that are no longer assigned,
    /// and leaves the others unchanged. Returns notices for the application.
    pub(in crate::client::consumer) fn assign(
        &mut self,
        assigned: &[AssignedPartition],
        start: Begin,
        now: Instant,
    ) -> Vec<Notice> {
        let mut notices = Vec::new();
        let said: BTreeMap<_, _> = assigned.iter().map(|a| (of(a), a)).collect();

        for partition in self.partitions() {
            let Some(cursor) = self.all.get(&partition) else { continue };
            let stays = match said.get(&partition) {
                // The partition was reassigned, so other members may have had it in between.
                Some(assigned) if cursor.granted != Some(assigned.granted) => {
                    notices.extend(self.lose(partition));
                    continue;
                }
                Some(_) => true,
                None => false,
            };

            if stays == cursor.leaving.is_some() {
                self.renew(partition);
                if let Some(cursor) = self.all.get_mut(&partition) {
                    cursor.leaving = (!stays).then_some(now);
                }
            }
        }

        for assigned in assigned {
            if !self.all.contains_key(&of(assigned)) {
                if let (Begin::Asked(_), Some(committed), None) =
                    (start, assigned.committed, self.given_before.get(&of(assigned)))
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
        let partition = of(assigned);
        let from = assigned.committed.map_or(start, Position::Offset);
        let before = self.given_before.get(&partition).copied().unwrap_or(0);

        let version = self.version();
        let mut cursor = Cursor::new(assigned.name.clone(), version, from);
        cursor.committed = assigned.committed;
        cursor.attempts = assigned.attempts;
        cursor.granted = Some(assigned.granted);
        if assigned.delivered == DELIVERED_UNKNOWN {
            cursor.stand = Stand::Unsure(from);
            cursor.redelivered_below = before;
        } else {
            cursor.redelivered_below = assigned.delivered.max(before);
        }

        self.begin(partition, cursor);
    }

    // ---- Start offsets

    /// Returns the start offsets that were looked up and still have to be sent to the coordinator.
    pub(in crate::client::consumer) fn starts(&self) -> Vec<StartOffset> {
        let found = self.all.iter().filter_map(|(at, cursor)| match cursor.stand {
            Stand::Found(offset) if cursor.leaving.is_none() => {
                Some(StartOffset { topic: at.topic, partition: at.partition, offset })
            }
            _ => None,
        });
        found.collect()
    }

    /// Applies the start offset that the coordinator confirmed; a position that the application chose by a seek stays.
    pub(in crate::client::consumer) fn started(&mut self, start: &StartOffset) {
        let partition = TopicPartition { topic: start.topic, partition: start.partition };
        let Some(cursor) = self.all.get_mut(&partition) else { return };
        if let Stand::Found(found) = cursor.stand {
            cursor.committed = Some(start.offset);
            cursor.stand_at(if cursor.chosen { found } else { start.offset });
        }
    }

    // ---- Commits and heartbeats

    /// Returns the offsets to commit: the processed or the delivered position of each partition, where it differs from
    /// the committed one.
    pub(in crate::client::consumer) fn uncommitted(&self, upto: Upto) -> Vec<CommitOffset> {
        let known = self.all.iter().filter(|(_, cursor)| cursor.is_committable());
        let offsets = known.map(|(at, cursor)| match upto {
            Upto::Done => (at, cursor, cursor.processed),
            Upto::Given => (at, cursor, cursor.position),
        });
        let due = offsets.filter(|(_, cursor, offset)| cursor.committed != Some(*offset));
        due.map(|(partition, cursor, offset)| CommitOffset {
            topic: partition.topic,
            partition: partition.partition,
            offset,
            leader_epoch: cursor.leader_epoch,
            metadata: String::new(),
        })
        .collect()
    }

    /// Notes that the coordinator has committed an offset.
    pub(in crate::client::consumer) fn committed(&mut self, offset: &CommitOffset) {
        let partition = TopicPartition { topic: offset.topic, partition: offset.partition };
        if let Some(cursor) = self.all.get_mut(&partition) {
            cursor.committed = Some(offset.offset);
        }
    }

    /// Whether any of these partitions has delivered records that no commit covers: the coordinator must be notified of
    /// them before the next owner starts.
    pub(in crate::client::consumer) fn is_untold(&self, among: impl Fn(&TopicPartition) -> bool) -> bool {
        let open = |cursor: &Cursor| cursor.given() > Some(cursor.committed.unwrap_or(0));
        self.all.iter().any(|(partition, cursor)| among(partition) && open(cursor))
    }

    /// Returns all partitions that this member holds, each with the offset up to which its records were delivered, for
    /// a heartbeat.
    pub(in crate::client::consumer) fn owned(&self) -> Vec<OwnedPartition> {
        let owned = |(partition, cursor): (&TopicPartition, &Cursor)| OwnedPartition {
            topic: partition.topic,
            partition: partition.partition,
            delivered: cursor.given().map_or(0, |given| given.max(cursor.committed.unwrap_or(0))),
        };
        self.all.iter().map(owned).collect()
    }

    // ---- Revocation

    /// Returns the revoked partitions that can be released: those whose delivered records are all processed, and those
    /// that were revoked at or before `revoked_cutoff`.
    pub(in crate::client::consumer) fn releasable(&self, leaving_since_max: Option<Instant>) -> Vec<TopicPartition> {
        let late = |since: Instant| leaving_since_max.is_some_and(|max| since <= max);
        let may =
            |cursor: &Cursor| cursor.leaving.is_some_and(|since| cursor.processed == cursor.position || late(since));
        self.all.iter().filter(|(_, cursor)| may(cursor)).map(|(partition, _)| *partition).collect()
    }

    /// Whether a revoked partition is waiting for the application to finish its records.
    pub(in crate::client::consumer) fn is_leaving(&self) -> bool {
        self.all.values().any(|cursor| cursor.leaving.is_some())
    }
}

fn of(assigned: &AssignedPartition) -> TopicPartition {
    TopicPartition { topic: assigned.topic, partition: assigned.partition }
}
