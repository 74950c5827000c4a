//! State for two bugs that tests switch on (*plant*) to prove that the checks catch them. Both assign offsets when
//! batches are proposed instead of in apply. Without the feature `injected-bugs` none of this runs.

use super::{
    handle::Shared,
    serve::{self, Item},
};
use crate::batch::Batch;
use highwater_util::Bug;

/// The offset after the last one that a leader has guessed for its proposed batches.
#[derive(Default)]
pub(super) struct Guesses {
    end: u64,
}

impl Guesses {
    /// Guesses the batches' offsets. With `ReadAboveMark` planted, serves them at once; with `OffsetsAtPropose`,
    /// returns the first offset.
    pub(super) fn guess(&mut self, shared: &Shared, next_offset: u64, term: u64, batches: &[Batch]) -> Option<u64> {
        let (answers, serves) = (Bug::OffsetsAtPropose.is_injected(), Bug::ReadAboveMark.is_injected());
        if !answers && !serves {
            return None;
        }
        let first = self.end.max(next_offset);
        self.end = first;
        for batch in batches {
            let (records, bytes) = (batch.count(), batch.clone().into_bytes());
            if serves {
                let len = u32::try_from(bytes.len()).expect("a batch is below its limit");
                let max_timestamp = batch.header().max_timestamp;
                let item = Item { position: 0, len, base_offset: self.end, records, max_timestamp };
                shared.tail.push(serve::place(item, &bytes, term));
            }
            self.end += u64::from(records);
        }
        answers.then_some(first)
    }

    /// End offset of the records that were served before they were committed; 0 unless `ReadAboveMark` is planted.
    pub(super) fn served(&self) -> u64 {
        if Bug::ReadAboveMark.is_injected() { self.end } else { 0 }
    }
}
