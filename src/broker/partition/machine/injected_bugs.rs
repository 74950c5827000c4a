//! The faulty behaviour of the state machine's injected bug. Without the feature `injected-bugs`, it is never called.

use super::{PartitionMachine, producers::ProducerTable};
use highwater_protocol::batch::Batch;

impl PartitionMachine {
    /// `ProducersDropped`: forgets all producers at the first batch of a new term. Returns whether the batch's producer
    /// is unknown, in which case the bug accepts any sequence number.
    pub(super) fn forget_producers(&mut self, term: u64, batch: &Batch) -> bool {
        if self.epochs.entries().last().is_some_and(|(epoch, _)| *epoch < term) {
            self.producers = ProducerTable::default();
        }
        batch.producer().is_some_and(|producer| !self.producers.states().contains_key(&producer.id))
    }
}
