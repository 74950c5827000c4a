//! Outgoing side of a consumer's cursors (its read state in each partition): delivers buffered records to the
//! application, round-robin over the partitions. Pushed records hold credit (the allowance of records and bytes that a
//! broker may send), which is freed once they are processed.

use super::{CreditBySubscription, CursorState, PartitionCursors, add_credit};
use crate::{ConsumeError, Delivery};
use highwater_protocol::{batch::Batch, types::TopicPartition};

impl PartitionCursors {
    /// Takes up to `max` buffered records, round-robin over the partitions. If a record does not decode, returns the
    /// error together with the records before it.
    pub(in crate::consumer) fn take_records(&mut self, max: usize) -> (Vec<Delivery>, Option<ConsumeError>) {
        self.take_runs(max, |_, _, _, _| {})
    }

    /// Takes records like [`Self::take_records`]. After each partition, calls `on_run` with all deliveries so far and
    /// the index at which those of the partition start.
    pub(super) fn take_runs(
        &mut self,
        max: usize,
        mut on_run: impl FnMut(&mut Self, TopicPartition, &[Delivery], usize),
    ) -> (Vec<Delivery>, Option<ConsumeError>) {
        let mut deliveries = Vec::new();
        while let Some(partition) = self.ready.pop_front() {
            if let Some(has_missed_turn) = self.being_handled.get_mut(&partition) {
                *has_missed_turn = true;
                continue;
            }

            let start = deliveries.len();
            let failure = self.take_from_partition(partition, max, &mut deliveries);
            on_run(self, partition, &deliveries, start);
            if deliveries.len() >= max || failure.is_some() {
                if self.by_partition.get(&partition).is_some_and(|cursor| !cursor.batches.is_empty()) {
                    self.ready.push_back(partition);
                }
                return (deliveries, failure);
            }
        }
        (deliveries, None)
    }

    fn take_from_partition(
        &mut self,
        partition: TopicPartition,
        max: usize,
        deliveries: &mut Vec<Delivery>,
    ) -> Option<ConsumeError> {
        let cursor = self.by_partition.get_mut(&partition)?;
        if cursor.paused || cursor.revoked_at.is_some() || cursor.batches.is_empty() {
            return None;
        }

        self.unprocessed.push(partition);
        while deliveries.len() < max {
            let batch = cursor.batches.front_mut()?;
            if let Some(Err(error)) = batch.unverified.take().map(Batch::parse_stored) {
                return self.fail_damaged(partition, &error);
            }

            let record = if cursor.position >= batch.offset_end { None } else { batch.records.next() };
            match record {
                Some(Ok(record)) if record.offset < cursor.position => {}
                Some(Ok(record)) if record.offset < batch.offset_end => {
                    if batch.credit.0 > 0 {
                        batch.credit.0 -= 1;
                        add_credit(&mut self.delivered_credit, batch.subscription_id, (1, 0));
                    }

                    cursor.position = record.offset + 1;
                    cursor.leader_epoch = batch.leader_epoch;
                    if self.filter.as_ref().is_some_and(|filter| !filter.matches(&record.headers)) {
                        continue;
                    }

                    let attempt = if record.offset < cursor.redelivered_below { cursor.attempts.max(1) + 1 } else { 1 };
                    let epoch = batch.leader_epoch;
                    let record = Delivery::from_stored(&cursor.topic, partition.partition, record, epoch, attempt);
                    if !record.is_abandoned(self.responder_clock_ms) {
                        deliveries.push(record);
                    }
                }
                Some(Err(error)) => return self.fail_damaged(partition, &error),
                Some(Ok(_)) | None => {
                    // Batches may end with offsets that have no record (markers, compacted or filtered records): the
                    // position skips them.
                    let offset_end = batch.offset_end;
                    self.buffered_bytes -= batch.bytes;
                    add_credit(&mut self.delivered_credit, batch.subscription_id, batch.credit);
                    cursor.batches.pop_front();
                    cursor.skip_position_to(offset_end);
                }
            }
        }
        None
    }

    /// Stops a partition at a batch that cannot be read, and returns the error for the application.
    fn fail_damaged(&mut self, partition: TopicPartition, error: &impl std::fmt::Display) -> Option<ConsumeError> {
        self.drop_buffer(partition);
        let cursor = self.by_partition.get_mut(&partition)?;
        cursor.state = CursorState::Failed;
        Some(ConsumeError::damaged(&cursor.topic, partition.partition, cursor.position, error))
    }

    /// Returns and resets the credit that became free since the last call, by subscription.
    pub(in crate::consumer) fn take_freed_credit(&mut self) -> CreditBySubscription {
        std::mem::take(&mut self.freed_credit)
    }

    /// Frees the credit of delivered records once it amounts to `records_min` records or a whole batch; returns whether
    /// it did.
    pub(in crate::consumer) fn free_delivered_credit(&mut self, records_min: u32) -> bool {
        let is_due = self.delivered_credit.values().any(|(records, bytes)| *records >= records_min || *bytes > 0);
        if is_due {
            self.mark_processed();
        }
        is_due
    }

    /// Marks all delivered records as processed; returns whether a partition that the group revoked can be released
    /// now.
    pub(in crate::consumer) fn mark_processed(&mut self) -> bool {
        for (subscription_id, credit) in std::mem::take(&mut self.delivered_credit) {
            add_credit(&mut self.freed_credit, subscription_id, credit);
        }
        self.advance_processed()
    }

    /// Like [`Self::mark_processed`], but frees no credit.
    pub(super) fn advance_processed(&mut self) -> bool {
        let mut can_release = false;
        for partition in self.unprocessed.drain(..) {
            if let Some(cursor) = self.by_partition.get_mut(&partition) {
                cursor.processed = cursor.position;
                can_release |= cursor.revoked_at.is_some();
            }
        }
        can_release
    }
}
