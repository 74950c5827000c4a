//! Handling of a batch whose idempotent producer is unknown to the partition, and whose sequence is above 0.
//!
//! Either the partition has forgotten the producer (expiry, a recreated topic) and must accept the batch, or an
//! earlier batch was rejected, perhaps by another node, and must not be overtaken. The client's retry shows which, as
//! clients retry from their oldest unacknowledged batch: the batch gets a retriable error, and is accepted if it
//! arrives again with no lower sequence before it.

use highwater_protocol::{
    batch::Producer,
    limits,
    types::{ProducerId, TopicPartition},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Maximum entries (one per partition and producer) kept per connection. Above it all are dropped, which costs their
/// producers one more retry.
const ENTRIES_MAX: usize = limits::PARTITIONS_PER_SESSION_MAX as usize;
/// Time after which a batch that was not retried stops blocking its producer's later batches: another leader has
/// accepted it, or the client gave up.
const RETRY_WINDOW: Duration = Duration::from_secs(300);

/// The lowest sequence that each producer has sent on a connection since its last acknowledgement.
#[derive(Default)]
pub(in crate::kafka) struct SequenceTracker {
    lowest: BTreeMap<(TopicPartition, ProducerId, u16), LowestSequence>,
    /// Time at which the entries that have exceeded [`RETRY_WINDOW`] are next removed.
    next_sweep: Option<Instant>,
}

#[derive(Clone, Copy)]
struct LowestSequence {
    sequence: u32,
    /// Whether the batch with this sequence was rejected because the producer is unknown.
    was_unknown: bool,
    /// Time at which the batch with this sequence last arrived.
    arrived_at: Instant,
}

impl SequenceTracker {
    /// Records a batch's arrival. Returns true if the batch has its producer's lowest outstanding sequence and was
    /// rejected before because the producer is unknown: the partition must then accept this sequence.
    pub(super) fn record_arrival(
        &mut self,
        partition: TopicPartition,
        Producer { id, epoch, sequence }: Producer,
        now: Instant,
    ) -> bool {
        if self.next_sweep.is_none_or(|due| now >= due) {
            self.lowest.retain(|_, lowest| now <= lowest.arrived_at + RETRY_WINDOW);
            self.next_sweep = Some(now + RETRY_WINDOW);
        }
        if self.lowest.len() > ENTRIES_MAX {
            self.lowest.clear();
        }

        let new = LowestSequence { sequence, was_unknown: false, arrived_at: now };
        let lowest = self.lowest.entry((partition, id, epoch)).or_insert(new);
        if sequence < lowest.sequence || now > lowest.arrived_at + RETRY_WINDOW {
            *lowest = new;
        } else if sequence == lowest.sequence {
            lowest.arrived_at = now;
        }
        lowest.sequence == sequence && lowest.was_unknown
    }

    /// Records that a batch's producer is unknown, and returns whether an earlier batch is outstanding.
    pub(super) fn record_unknown_producer(
        &mut self,
        partition: TopicPartition,
        Producer { id, epoch, sequence }: Producer,
    ) -> bool {
        let Some(lowest) = self.lowest.get_mut(&(partition, id, epoch)) else { return false };
        lowest.was_unknown |= lowest.sequence == sequence;
        lowest.sequence < sequence
    }

    pub(super) fn record_ack(&mut self, partition: TopicPartition, producer: Producer) {
        self.lowest.remove(&(partition, producer.id, producer.epoch));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::TopicId;

    #[test]
    fn batch_that_kafka_producer_never_retries_stops_blocking_later_batches_after_a_timeout() {
        let partition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let batch = |sequence| Producer { id: ProducerId(7), epoch: 0, sequence };
        let first = highwater_protocol::clock::now();
        for (later, resumes) in [(first + RETRY_WINDOW, false), (first + 2 * RETRY_WINDOW, true)] {
            let mut sequences = SequenceTracker::default();
            sequences.record_arrival(partition, batch(5), first);
            assert!(!sequences.record_arrival(partition, batch(100), later));
            sequences.record_unknown_producer(partition, batch(100));
            assert_eq!(sequences.record_arrival(partition, batch(100), later), resumes);
        }
    }

    #[test]
    fn producers_whose_last_batch_was_rejected_are_forgotten() {
        let partition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let mut now = highwater_protocol::clock::now();
        let mut sequences = SequenceTracker::default();
        for id in 0..1_000 {
            now += RETRY_WINDOW / 10;
            sequences.record_arrival(partition, Producer { id: ProducerId(id), epoch: 0, sequence: 0 }, now);
        }
        assert!((10..=21).contains(&sequences.lowest.len()), "{} entries", sequences.lowest.len());
    }

    #[test]
    fn batch_blocks_later_batches_while_it_is_retried_and_not_after_an_acknowledgement() {
        let partition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let batch = |sequence| Producer { id: ProducerId(7), epoch: 0, sequence };
        let first = highwater_protocol::clock::now();
        let mut sequences = SequenceTracker::default();
        sequences.record_arrival(partition, batch(5), first);
        sequences.record_arrival(partition, batch(5), first + RETRY_WINDOW);

        let later = first + 2 * RETRY_WINDOW;
        sequences.record_arrival(partition, batch(100), later);
        assert!(sequences.record_unknown_producer(partition, batch(100)));

        sequences.record_ack(partition, batch(5));
        sequences.record_arrival(partition, batch(100), later);
        assert!(!sequences.record_unknown_producer(partition, batch(100)));
    }
}
