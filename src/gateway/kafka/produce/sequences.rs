//! Handling of a batch whose idempotent producer is unknown to the partition, and whose sequence is above 0.
//!
//! Either the partition has forgotten the producer (expiry, a recreated topic) and must accept the batch, or an
//! earlier batch was rejected, perhaps by another node, and must not be overtaken. The client's retry shows which, as
//! clients retry from their oldest unacknowledged batch: the batch gets a retriable error, and is accepted if it
//! arrives again with no lower sequence before it.

use crate::{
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
const RETRIED_WITHIN: Duration = Duration::from_secs(300);

/// The lowest sequence that each producer has sent on a connection since its last acknowledgement.
#[derive(Default)]
pub(in crate::gateway::kafka) struct Sequences(BTreeMap<(TopicPartition, ProducerId, u16), Lowest>);

#[derive(Clone, Copy)]
struct Lowest {
    sequence: u32,
    /// Whether the batch with this sequence was rejected because the producer is unknown.
    was_unknown: bool,
    /// Time at which the batch with this sequence last arrived.
    came: Instant,
}

impl Sequences {
    /// Records a batch's arrival. Returns true if the batch has its producer's lowest outstanding sequence and was
    /// rejected before because the producer is unknown: the partition must then accept this sequence.
    pub(super) fn arrived(
        &mut self,
        at: TopicPartition,
        Producer { id, epoch, sequence }: Producer,
        now: Instant,
    ) -> bool {
        if self.0.len() > ENTRIES_MAX {
            self.0.clear();
        }

        let new = Lowest { sequence, was_unknown: false, came: now };
        let lowest = self.0.entry((at, id, epoch)).or_insert(new);
        if sequence < lowest.sequence || now > lowest.came + RETRIED_WITHIN {
            *lowest = new;
        } else if sequence == lowest.sequence {
            lowest.came = now;
        }
        lowest.sequence == sequence && lowest.was_unknown
    }

    /// Records that a batch's producer is unknown, and returns whether an earlier batch is outstanding.
    pub(super) fn unknown(&mut self, at: TopicPartition, Producer { id, epoch, sequence }: Producer) -> bool {
        let Some(lowest) = self.0.get_mut(&(at, id, epoch)) else { return false };
        lowest.was_unknown |= lowest.sequence == sequence;
        lowest.sequence < sequence
    }

    pub(super) fn acknowledged(&mut self, at: TopicPartition, producer: Producer) {
        self.0.remove(&(at, producer.id, producer.epoch));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TopicId;

    #[test]
    fn a_batch_that_is_no_longer_retried_holds_up_no_later_one() {
        let at = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let batch = |sequence| Producer { id: ProducerId(7), epoch: 0, sequence };
        let first = crate::clock::now();
        for (later, resumes) in [(first + RETRIED_WITHIN, false), (first + 2 * RETRIED_WITHIN, true)] {
            let mut sequences = Sequences::default();
            sequences.arrived(at, batch(5), first);
            assert!(!sequences.arrived(at, batch(100), later));
            sequences.unknown(at, batch(100));
            assert_eq!(sequences.arrived(at, batch(100), later), resumes);
        }
    }
}
