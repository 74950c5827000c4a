//! The handle's view of a partition's transactions: which are open, and which were aborted.

use super::{
    FetchError, Handle, ReadResult, ServedBatch, Unavailable,
    handle::Request,
    machine::{self, Reply},
};
use crate::transaction::machine::{Evicted, Marker, OpenTransaction, Ticket};
use highwater_protocol::{
    batch::Batch,
    types::{AbortedTransaction, ProducerId, TransactionOutcome},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::atomic::Ordering::Relaxed,
};

/// The number of bytes that a search for markers reads at a time.
const MARKER_SEARCH_READ_BYTES: usize = 1 << 20;
/// The number of [`Stretch`]es that a partition remembers.
const STRETCHES_MAX: usize = 64;

impl Handle {
    /// Whether any transaction is open, as far as this replica knows.
    pub fn has_open_transactions(&self) -> bool {
        self.shared().has_open_transactions.load(Relaxed)
    }

    /// Returns the leader's open transactions: that of one producer, or all.
    pub async fn open_transactions(&self, producer: Option<ProducerId>) -> Result<Vec<OpenTransaction>, Unavailable> {
        self.call(|slot| Request::ListTransactions(producer, slot)).await
    }

    /// Opens a transaction ahead of all later requests. If that fails, they are rejected as not enlisted.
    pub fn begin_transaction(&self, ticket: &Ticket) {
        self.propose(machine::begin_transaction(ticket));
    }

    /// Applies a transaction's marker, and waits until that has taken effect.
    pub(crate) async fn end_transaction(&self, marker: &Marker, now_ms: u64) -> Result<Reply, Unavailable> {
        self.call(|slot| Request::Execute(machine::end_transaction(marker, now_ms), slot)).await
    }

    /// Returns the aborted transactions that overlap `offsets`, by first offset. `offsets` must end at or below the last
    /// stable offset.
    ///
    /// Those that the index has evicted are found by their markers in the log, and their first offset is that of their
    /// first batch within `offsets`. Fails with `NotReady` if retention or compaction has passed `offsets` since they
    /// were read.
    pub async fn aborted_transactions(&self, offsets: Range<u64>) -> Result<Vec<AbortedTransaction>, FetchError> {
        let index = self.shared().aborted.load_full();
        let mut search = MarkerSearch::new(offsets.clone(), index.evicted());
        while !search.is_done() {
            let batches = match self.read(search.position, MARKER_SEARCH_READ_BYTES) {
                ReadResult::Cached(batches) => batches,
                ReadResult::FromDisk(batches) => batches.await?,
                ReadResult::Empty => Vec::new(),
                ReadResult::Rejected(error) => return Err(error),
            };
            if batches.is_empty() {
                // The index is published before the high watermark that covers its markers.
                return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
            }
            batches.iter().for_each(|batch| search.visit(batch));
            search.skip_known(&self.shared().searched);
        }

        if offsets.start < self.shared().aborted.load().start() {
            return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
        }
        let mut aborted = search.finish(&self.shared().searched);
        aborted.extend(index.overlapping(&offsets));
        aborted.sort_unstable_by_key(|row| row.first_offset);
        Ok(aborted)
    }
}

/// Offsets at which a search has found no marker of a producer.
struct Stretch {
    producer: ProducerId,
    offsets: Range<u64>,
    /// The outcome of the producer's marker at the end of `offsets`, if the search has got that far.
    outcome: Option<TransactionOutcome>,
}

/// What recent searches have found beyond their ranges, newest first. Without it, each read within a long transaction
/// would search on to its marker.
#[derive(Default)]
pub(super) struct SearchedStretches(Mutex<VecDeque<Stretch>>);

/// A pass over the log that finds the evicted aborted transactions with batches in a range of offsets.
struct MarkerSearch {
    position: u64,
    range_end: u64,
    /// The offset from which no marker can belong to such a transaction.
    search_end: u64,
    /// The producers whose batches in the range await a marker, each with the first such offset.
    undecided: BTreeMap<ProducerId, u64>,
    aborted: Vec<AbortedTransaction>,
    /// The markers that were read beyond the range.
    found: Vec<Stretch>,
}

impl MarkerSearch {
    fn new(offsets: Range<u64>, evicted: Evicted) -> Self {
        let search_end = evicted.end.min(offsets.end.saturating_add(evicted.span_max));
        Self {
            position: offsets.start,
            range_end: offsets.end,
            search_end,
            undecided: BTreeMap::new(),
            aborted: Vec::new(),
            found: Vec::new(),
        }
    }

    fn is_done(&self) -> bool {
        self.position >= self.search_end || (self.position >= self.range_end && self.undecided.is_empty())
    }

    fn visit(&mut self, served: &ServedBatch) {
        self.position = served.end_offset;
        let offset = served.base_offset;
        let Some(header) = served.header().filter(|it| it.is_transactional() && offset < self.search_end) else {
            return;
        };

        let producer = ProducerId(header.producer_id);
        if !header.is_control() {
            if offset < self.range_end {
                self.undecided.entry(producer).or_insert(offset);
            }
        } else if let Some(first_offset) = self.undecided.remove(&producer) {
            let marker = Batch::trusted([&served.prefix[..], &served.rest[..]].concat().into());
            let outcome = marker.ok().and_then(|marker| marker.marker_outcome());
            if outcome == Some(TransactionOutcome::Abort) {
                self.aborted.push(AbortedTransaction { producer, first_offset, marker_offset: offset });
            }
            if offset >= self.range_end {
                self.found.push(Stretch { producer, offsets: first_offset..offset, outcome });
            }
        }
    }

    /// Beyond the range, takes over what earlier searches have found.
    fn skip_known(&mut self, searched: &SearchedStretches) {
        if !(self.range_end..self.search_end).contains(&self.position) {
            return;
        }

        let stretches = searched.0.lock();
        let position = self.position;
        let mut next_position = self.search_end;
        let aborted = &mut self.aborted;
        self.undecided.retain(|&producer, first_offset| {
            let known = stretches.iter().filter(|it| it.producer == producer);
            let known = known.filter(|it| (it.offsets.start..=it.offsets.end).contains(&position));
            let known = known.max_by_key(|it| (it.offsets.end, it.outcome.is_some()));
            let (end, outcome) = known.map_or((position, None), |it| (it.offsets.end, it.outcome));
            match outcome {
                Some(TransactionOutcome::Abort) => {
                    aborted.push(AbortedTransaction { producer, first_offset: *first_offset, marker_offset: end });
                }
                Some(TransactionOutcome::Commit) => {}
                None => next_position = next_position.min(end),
            }
            outcome.is_none()
        });
        self.position = position.max(next_position);
    }

    /// Records what the search has found for later ones, and returns the aborted transactions.
    fn finish(self, searched: &SearchedStretches) -> Vec<AbortedTransaction> {
        // No batch at or beyond `search_end` was examined.
        let end = self.position.min(self.search_end);
        let unfinished = self.undecided.into_iter().map(|(producer, first_offset)| Stretch {
            producer,
            offsets: first_offset..end,
            outcome: None,
        });
        for stretch in unfinished.chain(self.found) {
            let mut stretches = searched.0.lock();
            stretches.push_front(stretch);
            stretches.truncate(STRETCHES_MAX);
        }
        self.aborted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::batch::{Builder, Compression, Producer, patch_offset_and_epoch};

    #[test]
    fn reads_within_an_evicted_transaction_search_for_its_marker_once() {
        const MARKER: u64 = 200;
        let id = ProducerId(7);
        let mut builder = Builder::new(Compression::None);
        builder.push(0, None, Some(b"v"), &[]).unwrap();
        let record = builder.build().unwrap().with_transactional_producer(Producer { id, epoch: 0, sequence: 0 });

        // With the shorter span, the transaction is longer than any aborted one, and no search reaches its marker.
        for (outcome, span_max) in [(TransactionOutcome::Abort, MARKER), (TransactionOutcome::Commit, MARKER / 2)] {
            let marker = Batch::marker(id, 0, outcome, 0);
            let searched = SearchedStretches::default();
            let mut reads = 0;
            for offset in 0..MARKER {
                let mut search = MarkerSearch::new(offset..offset + 1, Evicted { end: MARKER + 1, span_max });
                while !search.is_done() {
                    let base_offset = search.position;
                    let batch = if base_offset == MARKER { &marker } else { &record };
                    let (prefix, rest) = patch_offset_and_epoch(batch.bytes(), base_offset, 1);
                    search.visit(&ServedBatch {
                        base_offset,
                        end_offset: base_offset + 1,
                        max_timestamp: 0,
                        prefix,
                        rest,
                    });
                    search.skip_known(&searched);
                    reads += 1;
                }
                let aborted = AbortedTransaction { producer: id, first_offset: offset, marker_offset: MARKER };
                assert_eq!(search.finish(&searched).pop(), (outcome == TransactionOutcome::Abort).then_some(aborted));
            }
            assert!(reads <= 3 * MARKER, "{reads} reads");
        }
    }
}
