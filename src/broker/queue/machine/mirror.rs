//! The queues of a mirrored partition. A *frozen* cursor is a copy of the source's: it delivers and forwards nothing,
//! and changes only by being replaced. Queues that were added in this cluster work as usual.

use super::{DeliveryState, LogPosition, QueueCursor, Queues, RangeUpdate, RecordChange};
use highwater_protocol::types::TopicId;
use std::collections::BTreeSet;

impl Queues {
    /// Returns the ids of the frozen cursors.
    pub fn frozen(&self) -> &BTreeSet<u64> {
        &self.frozen
    }

    /// Returns a queue's cursor, unless it is frozen.
    pub fn active(&self, queue: u64) -> Option<&QueueCursor> {
        self.cursors.get(&queue).filter(|_| !self.frozen.contains(&queue))
    }

    /// Iterates over the cursors that are not frozen.
    pub fn active_cursors(&self) -> impl Iterator<Item = (u64, &QueueCursor)> {
        self.cursors.iter().filter(|(queue, _)| !self.frozen.contains(queue)).map(|(queue, cursor)| (*queue, cursor))
    }

    /// Restores the set of frozen cursors from a checkpoint.
    pub(crate) fn with_frozen(self, frozen: BTreeSet<u64>) -> Self {
        Self { frozen, ..self }
    }

    /// Freezes all cursors of a log that ends at `next_offset`.
    pub(crate) fn freeze(&mut self, next_offset: u64) {
        self.cursors.values_mut().for_each(|cursor| cursor.end_reservation(next_offset));
        self.frozen.extend(self.cursors.keys());
    }

    /// Replaces the cursors of attached queues by frozen ones from the source: all of them, or none if one is invalid.
    pub(crate) fn import(&mut self, cursors: Vec<(u64, QueueCursor)>, log: LogPosition) -> Result<(), String> {
        let mut imported = Vec::new();
        for (queue, cursor) in cursors {
            if !self.is_upgraded || !self.cursors.contains_key(&queue) {
                return Err(format!("queue {queue} is not attached"));
            }
            // The log start may have moved since the source was asked.
            let mut cursor = cursor.validate(LogPosition { log_start: 0, ..log }, true)?;
            cursor.trim(log.log_start);
            cursor.end_reservation(log.next_offset);
            imported.push((queue, cursor));
        }

        self.frozen.extend(imported.iter().map(|(queue, _)| *queue));
        self.cursors.extend(imported);
        Ok(())
    }

    /// Lets the frozen cursors continue here.
    pub(crate) fn thaw(&mut self, is_forced: bool, log: LogPosition) {
        for queue in std::mem::take(&mut self.frozen) {
            let Some(cursor) = self.cursors.get_mut(&queue) else { continue };
            cursor.drop_staged_verdicts(log);
            // The source may have forwarded records after this copy. Others would get their sequence numbers here, and
            // the target would discard them as duplicates.
            cursor.dead_letter_producer.take_if(|_| is_forced);
        }
    }
}

impl QueueCursor {
    /// Gives all leased records back uncharged, for a copy: no worker of the original can settle them there.
    #[must_use]
    pub fn without_leases(self) -> Self {
        let log = LogPosition { log_start: 0, next_offset: u64::MAX, timestamp_ms: 0 };
        // The import rejects an invalid cursor.
        let Ok(mut cursor) = self.clone().validate(log, true) else { return self };
        cursor.drop_staged_verdicts(log);

        let leased = cursor.unsettled_runs().filter(|(.., state)| matches!(state, DeliveryState::Leased { .. }));
        for (first, end) in Vec::from_iter(leased.map(|(first, end, _)| (first, end))) {
            cursor.apply_update(&RangeUpdate { first, end, change: RecordChange::Return }, log);
        }
        cursor
    }

    /// Replaces the id of the topic to which the cursor's producer writes.
    pub fn map_target(&mut self, map: impl FnOnce(TopicId) -> TopicId) {
        if let Some(producer) = &mut self.dead_letter_producer {
            producer.topic = map(producer.topic);
        }
    }
}
