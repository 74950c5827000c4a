//! The faulty behaviour of the state machine's injected bug. Without the feature `injected-bugs`, it is never called.

use super::{PartitionMachine, producers::Producers};
use crate::batch::Batch;

impl PartitionMachine {
    /// `ProducersDropped`: forgets all producers at the first batch of a new term. Returns whether the batch's producer
    /// is unknown, in which case the bug accepts any sequence number.
    pub(super) fn forget_producers(&mut self, term: u64, batch: &Batch) -> bool {
        if self.epochs.list().last().is_some_and(|(epoch, _)| *epoch < term) {
            self.producers = Producers::default();
        }
        batch.producer().is_some_and(|producer| !self.producers.map().contains_key(&producer.id))
    }
}
