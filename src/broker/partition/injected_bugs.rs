//! The faulty behaviour of the partition's injected bugs, which prove that the checker finds such bugs. Without the
//! feature `injected-bugs`, nothing here is called.
//!
//! Two bugs guess offsets when batches are proposed, instead of using the offsets that apply assigns. Their state is
//! thread-local, so that the actor needs no fields for it; an actor never changes threads.

use super::{
    actor::PartitionLogic,
    error::ProduceError,
    handle::{Produced, ServedBatch, SharedPartitionState},
    machine::PartitionMachine,
    serve::{self, BatchIndexItem},
};
use crate::runtime::ReplySlot;
use highwater_protocol::batch::Batch;
use std::{
    cell::RefCell,
    sync::{Arc, Weak},
};

type ProduceSlot = ReplySlot<Result<Produced, ProduceError>>;

thread_local! {
    /// The guesses of each replica whose actor runs on this thread.
    static GUESSES: RefCell<Vec<(Weak<SharedPartitionState>, OffsetGuesses)>> = const { RefCell::new(Vec::new()) };
}

/// The offsets that one replica has guessed for the batches that it proposed.
#[derive(Default)]
struct OffsetGuesses {
    /// The offset after the last guessed one.
    end: u64,
    /// The proposed batches whose guessed offsets apply has not reached yet.
    uncommitted: Vec<ServedBatch>,
}

impl OffsetGuesses {
    /// Guesses the offsets of the next `records` records, and returns the first.
    fn assign(&mut self, machine: &PartitionMachine, records: u64) -> u64 {
        let first = self.end.max(machine.next_offset());
        self.end = first + records;
        first
    }
}

impl PartitionLogic {
    /// `OffsetsAtPropose`: wraps `slot` so that the acknowledgement carries a guessed offset.
    pub(super) fn guess_offset(&self, machine: &PartitionMachine, batches: &[Batch], slot: ProduceSlot) -> ProduceSlot {
        let records = batches.iter().map(|batch| u64::from(batch.count())).sum();
        let guess = self.with_offset_guesses(|guesses| guesses.assign(machine, records));
        ReplySlot::new(move |result: Result<Produced, ProduceError>| {
            slot.respond(result.map(|ack| Produced { base_offset: ack.base_offset.map(|_| guess), ..ack }));
        })
    }

    /// `ReadAboveMark`: keeps proposed batches, at guessed offsets, for [`Self::expose_uncommitted_batches`].
    pub(super) fn remember_uncommitted_batches(&self, machine: &PartitionMachine, term: u64, batches: &[Batch]) {
        self.with_offset_guesses(|guesses| {
            for batch in batches {
                let bytes = batch.clone().into_bytes();
                let item = BatchIndexItem {
                    position: 0,
                    len: u32::try_from(bytes.len()).expect("batch size is limited and fits in u32"),
                    base_offset: guesses.assign(machine, u64::from(batch.count())),
                    records: batch.count(),
                    max_timestamp: batch.header().max_timestamp,
                };
                guesses.uncommitted.push(serve::prepare_batch(item, &bytes, term, u64::MAX));
            }
        });
    }

    /// `ReadAboveMark`: puts uncommitted batches into the tail cache, and returns a high watermark that covers them.
    pub(super) fn expose_uncommitted_batches(&self, machine: &PartitionMachine) -> u64 {
        let tail = &self.shared.tail;
        self.with_offset_guesses(|guesses| {
            guesses.uncommitted.retain(|batch| batch.end_offset > machine.next_offset());
            for batch in &guesses.uncommitted {
                // Caching an applied batch drops the uncommitted ones after it, so they may need to be cached again.
                if tail.read(batch.base_offset, batch.end_offset, 1).is_none() {
                    tail.push(batch.clone());
                }
            }
            guesses.end.max(machine.next_offset())
        })
    }

    fn with_offset_guesses<T>(&self, f: impl FnOnce(&mut OffsetGuesses) -> T) -> T {
        let replica = Arc::downgrade(&self.shared);
        GUESSES.with_borrow_mut(|all| {
            all.retain(|(other, _)| other.strong_count() > 0);
            let index = all.iter().position(|(other, _)| other.ptr_eq(&replica)).unwrap_or_else(|| {
                all.push((replica, OffsetGuesses::default()));
                all.len() - 1
            });
            f(&mut all[index].1)
        })
    }
}
