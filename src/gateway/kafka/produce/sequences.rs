//! Idempotent producers that a partition does not know, and whose batch is above sequence 0.
//!
//! Either the partition has forgotten the producer (expiry, a topic created again) and must take the batch, or an earlier batch was
//! refused, perhaps by another node, and must not be overtaken. The client's retry tells which, as clients retry from their oldest
//! unacknowledged batch: the batch gets a retriable error, and is taken if it comes again with no lower sequence before it.

use crate::{
    batch::Producer,
    limits,
    types::{ProducerId, TopicPartition},
};
use std::collections::BTreeMap;

/// Entries of a connection. Dropping them costs their producers one more retry.
const ENTRIES_MAX: usize = limits::PARTITIONS_PER_SESSION_MAX as usize;

/// The lowest sequence that each producer has sent on a connection since its last acknowledgement.
#[derive(Default)]
pub(in crate::gateway::kafka) struct Sequences(BTreeMap<(TopicPartition, ProducerId, u16), Lowest>);

#[derive(Clone, Copy)]
struct Lowest {
    sequence: u32,
    /// Whether its batch was refused because the producer is unknown.
    was_unknown: bool,
    /// The epoch in which this node led then. Another leader may have acknowledged the batch since.
    led: Option<u64>,
}

impl Sequences {
    /// Notes a batch, and returns whether its producer resumes with it.
    pub(super) fn arrived(
        &mut self,
        at: TopicPartition,
        Producer { id, epoch, sequence }: Producer,
        led: Option<u64>,
    ) -> bool {
        if self.0.len() > ENTRIES_MAX {
            self.0.clear();
        }
        let new = Lowest { sequence, was_unknown: false, led };
        let lowest = self.0.entry((at, id, epoch)).or_insert(new);
        if sequence < lowest.sequence || lowest.led != led {
            *lowest = new;
        }
        lowest.sequence == sequence && lowest.was_unknown
    }

    /// Notes that a batch's producer is unknown, and returns whether an earlier batch is outstanding.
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
    fn a_batch_of_an_earlier_leader_epoch_holds_up_no_later_one() {
        let at = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let batch = |sequence| Producer { id: ProducerId(7), epoch: 0, sequence };
        for (epoch, resumes) in [(1, false), (3, true)] {
            let mut sequences = Sequences::default();
            sequences.arrived(at, batch(5), Some(1));
            assert!(!sequences.arrived(at, batch(100), Some(epoch)));
            sequences.unknown(at, batch(100));
            assert_eq!(sequences.arrived(at, batch(100), Some(epoch)), resumes);
        }
    }
}
