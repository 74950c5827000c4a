//! The handle's view of a partition's transactions: which are open, and which were aborted.

use super::{
    FetchError, Handle, ServedBatch, Unavailable,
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
/// The number of searches that a partition remembers, for as many readers at different offsets.
const SEARCHES_MAX: usize = 16;
/// The number of aborted transactions up to which a search is remembered. Each takes 24 bytes.
const REMEMBERED_ABORTS_MAX: usize = 262_144;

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
    /// first batch that the search has read. Fails with `NotReady` if retention or compaction has passed `offsets` since they
    /// were read.
    pub async fn aborted_transactions(&self, offsets: Range<u64>) -> Result<Vec<AbortedTransaction>, FetchError> {
        let (mut aborted, local_start) = self.archived_aborts(&offsets).await?;
        if local_start < offsets.end {
            aborted.extend(self.local_aborts(local_start..offsets.end).await?);
        }

        // A transaction that spans objects is listed in each.
        aborted.sort_unstable_by_key(|row| (row.marker_offset, row.producer, row.first_offset));
        aborted.dedup_by_key(|row| (row.marker_offset, row.producer));
        aborted.sort_unstable_by_key(|row| row.first_offset);
        Ok(aborted)
    }

    /// Returns the first offset of each transaction that counts as aborted once the records at `offsets` are dropped: they
    /// may hold its marker, and the index no longer has its outcome.
    pub async fn transactions_lost_with(&self, offsets: &Range<u64>) -> Vec<u64> {
        let evicted = self.shared().aborted.load().evicted();
        if offsets.is_empty() || offsets.start >= evicted.end {
            return Vec::new();
        }
        let position = offsets.start.saturating_sub(evicted.span_max).max(self.local_start()).max(self.compacted_end());
        let mut search = MarkerSearch { position, ..MarkerSearch::default() };
        let before = Evicted { end: offsets.start, ..evicted };
        while search.position < offsets.start && self.continue_search(&mut search, before).await.is_ok() {}
        search.undecided.into_values().collect()
    }

    async fn continue_search(&self, search: &mut MarkerSearch, evicted: Evicted) -> Result<(), FetchError> {
        let batches = self.read(search.position, MARKER_SEARCH_READ_BYTES).into_batches().await?;
        if batches.is_empty() {
            // The index is published before the high watermark that covers its markers.
            return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
        }
        batches.iter().for_each(|batch| search.visit(batch, evicted));
        Ok(())
    }

    async fn local_aborts(&self, offsets: Range<u64>) -> Result<Vec<AbortedTransaction>, FetchError> {
        let index = self.shared().aborted.load_full();
        let evicted = index.evicted();
        let mut search = self.shared().searched.take(offsets.start, evicted);
        while !search.covers(&offsets, evicted) {
            self.continue_search(&mut search, evicted).await?;
        }

        if offsets.start < self.shared().aborted.load().start() {
            return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
        }
        let mut aborted = search.overlapping(&offsets, evicted);
        self.shared().searched.put_back(search);
        aborted.extend(index.overlapping(&offsets));
        Ok(aborted)
    }
}

/// The latest searches, newest first. A read continues the search of the read before it, so that no batch is searched
/// twice, however long and however many the transactions are.
#[derive(Default)]
pub(super) struct Searches(Mutex<VecDeque<MarkerSearch>>);

impl Searches {
    /// Returns a search that has seen everything from `offset` up to its position.
    fn take(&self, offset: u64, evicted: Evicted) -> MarkerSearch {
        let mut search = MarkerSearch { start: offset, position: offset, ..MarkerSearch::default() };
        // Most reads are of offsets that the index covers.
        if offset < evicted.end {
            let mut searches = self.0.lock();
            let found = searches.iter().position(|it| (it.start..=it.position).contains(&offset));
            search = found.and_then(|index| searches.remove(index)).unwrap_or(search);
        }

        search.start = offset;
        search.aborted.drain(..search.aborted.partition_point(|row| row.marker_offset < offset));
        search
    }

    fn put_back(&self, search: MarkerSearch) {
        if search.start < search.position && search.aborted.len() <= REMEMBERED_ABORTS_MAX {
            let mut searches = self.0.lock();
            searches.push_front(search);
            searches.truncate(SEARCHES_MAX);
        }
    }
}

/// A pass over the log that finds the aborted transactions which the index has evicted.
#[derive(Default)]
struct MarkerSearch {
    /// The offset from which `aborted` has all markers.
    start: u64,
    position: u64,
    /// The producers whose batches await a marker, each with the first such offset.
    undecided: BTreeMap<ProducerId, u64>,
    /// In the order of their markers.
    aborted: VecDeque<AbortedTransaction>,
}

impl MarkerSearch {
    /// Whether the search has found all evicted transactions that overlap `offsets`.
    fn covers(&self, offsets: &Range<u64>, evicted: Evicted) -> bool {
        let may_be_aborted =
            |first: &u64| *first < offsets.end && self.position <= first.saturating_add(evicted.span_max);
        self.position >= evicted.end || (self.position >= offsets.end && !self.undecided.values().any(may_be_aborted))
    }

    fn visit(&mut self, served: &ServedBatch, evicted: Evicted) {
        if self.position >= evicted.end {
            return;
        }
        if served.ends_lost_records() {
            // The producer's next marker may be that of another transaction.
            let marker_offset = self.position;
            for (producer, first_offset) in std::mem::take(&mut self.undecided) {
                let row = AbortedTransaction { producer, first_offset, marker_offset };
                self.aborted.extend((marker_offset - first_offset <= evicted.span_max).then_some(row));
            }
        }
        self.position = served.end_offset;
        let Some(header) = served.header().filter(|header| header.is_transactional()) else { return };

        let producer = ProducerId(header.producer_id);
        if !header.is_control() {
            self.undecided.entry(producer).or_insert(served.base_offset);
        } else if let Some(first_offset) = self.undecided.remove(&producer) {
            let marker = Batch::trusted([&served.prefix[..], &served.rest[..]].concat().into());
            if marker.ok().and_then(|marker| marker.marker_outcome()) == Some(TransactionOutcome::Abort) {
                self.aborted.push_back(AbortedTransaction {
                    producer,
                    first_offset,
                    marker_offset: served.base_offset,
                });
            }
        }
    }

    fn overlapping(&self, offsets: &Range<u64>, evicted: Evicted) -> Vec<AbortedTransaction> {
        let evicted = self.aborted.iter().take_while(|row| row.marker_offset < evicted.end);
        evicted.filter(|row| row.first_offset < offsets.end).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::batch::{Builder, Compression, Producer, patch_offset_and_epoch};

    #[test]
    fn reads_within_many_evicted_transactions_search_each_batch_once() {
        // Each producer writes at its own offset and 100 later, and ends 200 later. Every third one aborts.
        const PRODUCERS: u64 = 100;
        let id = |offset: u64| ProducerId((offset % PRODUCERS).cast_signed());
        let is_aborted = |offset: u64| id(offset).0 % 3 == 0;
        let batch_at = |offset: u64| {
            let mut builder = Builder::new(Compression::None);
            builder.push(0, None, Some(b"v"), &[]).unwrap();
            let outcome = if is_aborted(offset) { TransactionOutcome::Abort } else { TransactionOutcome::Commit };
            let batch = match offset < 2 * PRODUCERS {
                true => builder.build().unwrap().with_transactional_producer(Producer {
                    id: id(offset),
                    epoch: 0,
                    sequence: 0,
                }),
                false => Batch::marker(id(offset), 0, outcome, 0),
            };
            let (prefix, rest) = patch_offset_and_epoch(batch.bytes(), offset, 1);
            ServedBatch { base_offset: offset, end_offset: offset + 1, max_timestamp: 0, appended_ms: 0, prefix, rest }
        };

        let evicted = Evicted { end: 3 * PRODUCERS, span_max: 2 * PRODUCERS };
        let searches = Searches::default();
        let mut reads = 0;
        for offset in 0..2 * PRODUCERS {
            let mut search = searches.take(offset, evicted);
            while !search.covers(&(offset..offset + 1), evicted) {
                search.visit(&batch_at(search.position), evicted);
                reads += 1;
            }
            let rows = search.overlapping(&(offset..offset + 1), evicted);
            assert_eq!(rows.iter().any(|row| row.covers(id(offset), offset)), is_aborted(offset), "offset {offset}");
            searches.put_back(search);
        }
        assert_eq!(reads, 3 * PRODUCERS);

        // A commit marker follows lost records, which may have held an abort marker of the same producer.
        let mut search = MarkerSearch::default();
        for batch in [batch_at(1), crate::partition::serve::gap_marker(50, 1), batch_at(101), batch_at(201)] {
            search.visit(&batch, evicted);
        }
        assert_eq!(search.aborted, [AbortedTransaction { producer: id(1), first_offset: 1, marker_offset: 2 }]);
    }
}
