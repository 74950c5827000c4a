//! The checks of batches that others have written: Kafka's producers, the source of a mirror, or a backup.
//!
//! Kafka's log has batches that no producer sends: compaction leaves gaps in them, empties them, and marks them with a
//! delete horizon. The bytes are not trusted.

use super::{Batch, BatchError, Compression, HEADER_LEN, Header, RecordsError, compression::Codec, header::CONTROL};
use bytes::Bytes;

/// The attribute that says that the base timestamp is the time at which tombstones expire. The records' deltas count
/// from it either way.
const DELETE_HORIZON: u16 = 1 << 6;
/// The most records of a batch that has to be split. It bounds the memory for its runs.
const SPLIT_RECORDS_MAX: u32 = 1 << 18;
/// The most offsets that a batch with gaps may span in a log entry, which has up to 4,096 batches and 2^32 offsets.
const SPAN_MAX: u64 = 1 << 19;
/// The memory that a run takes beside its records, in bytes.
const RUN_BYTES: usize = 256;

/// What remains of a foreign batch.
#[derive(Debug)]
#[doc(hidden)]
pub struct Imported {
    /// The batches, in order, with the producer and the transaction of the original.
    pub batches: Vec<Batch>,
    /// The offset after the last one that the original covers, which may have no record.
    pub end: u64,
    /// The bytes that splitting the original has taken.
    pub split_bytes: usize,
}

impl Batch {
    /// Checks the attributes and the producer of a batch of records, and clears the fields that Kafka ignores.
    #[doc(hidden)]
    pub fn normalized(self) -> Result<Self, BatchError> {
        // kafkajs and others send an epoch and a sequence number of 0 without a producer id.
        let Header { producer_id, producer_epoch, base_sequence, .. } = self.header;
        let has_stray_fields = producer_id == -1 && (producer_epoch, base_sequence) != (-1, -1);
        let batch = if has_stray_fields { self.without_producer() } else { self };
        batch.check_produced_or_transactional().map(|()| batch)
    }

    /// Like [`parse_stored`](Self::parse_stored), for a batch that has its offsets, and may have gaps or no records.
    #[doc(hidden)]
    pub fn checked_copy(self) -> Result<Self, BatchError> {
        self.check_crc()?;
        let Header { base_offset, records_count: count, last_offset_delta, .. } = self.header;
        let span = i64::from(last_offset_delta) + 1;
        if base_offset < 0 || span < 1 || base_offset.checked_add(span).is_none() || count < 0 {
            return Err(BatchError::Count { count, last_offset_delta });
        }
        if self.has_gaps() { self.header.codec().map(drop) } else { self.check_count() }.map(|()| self)
    }

    /// Returns the number of offsets that the batch takes in a restored or mirrored log, if it can be stored there.
    #[doc(hidden)]
    pub fn copied_span(&self) -> Result<u32, BatchError> {
        let Header { records_count: count, last_offset_delta, .. } = self.header;
        let span = last_offset_delta.checked_add(1).filter(|span| (1..=*span).contains(&count)).map(i32::unsigned_abs);
        span.filter(|span| !self.has_gaps() || u64::from(*span) <= SPAN_MAX)
            .ok_or(BatchError::Count { count, last_offset_delta })
    }

    /// Checks a batch of another log, and converts its records from the offset `from` on. Unless the new log
    /// `allows_gaps`, it splits the batch into runs of consecutive records.
    #[doc(hidden)]
    pub fn import(self, from: u64, allows_gaps: bool) -> Result<Imported, BatchError> {
        let mut batch = self.checked_copy()?;
        let Header { records_count: count, last_offset_delta, attributes, .. } = batch.header;
        let mut imported = Imported { batches: Vec::new(), end: batch.offsets().end, split_bytes: 0 };
        if count == 0 || imported.end <= from {
            return Ok(imported);
        }

        if attributes & DELETE_HORIZON != 0 {
            batch = batch.with_header(Header { attributes: attributes & !DELETE_HORIZON, ..batch.header });
        }
        if batch.header.is_control() {
            // Other control records mean nothing to consumers.
            imported.batches.extend(Some(batch).filter(Self::is_valid_marker));
            return Ok(imported);
        }
        let batch = batch.normalized()?;
        let stays_whole = !batch.has_gaps() || (allows_gaps && batch.copied_span().is_ok());
        if stays_whole && batch.offsets().start >= from {
            imported.batches.push(batch);
            return Ok(imported);
        }

        if batch.has_gaps() && batch.count() > SPLIT_RECORDS_MAX {
            return Err(BatchError::Records { count: batch.count(), most: SPLIT_RECORDS_MAX });
        }
        let runs = batch.runs();
        if runs.iter().map(|run| run.offsets().end - run.offsets().start).sum::<u64>() != u64::from(batch.count()) {
            return Err(BatchError::Count { count, last_offset_delta });
        }
        imported.split_bytes = runs.iter().map(|run| run.memory_bytes() + RUN_BYTES).sum();
        let parts = runs.chunks(if stays_whole { runs.len() } else { 1 });
        imported.batches.extend(parts.filter_map(|runs| batch.part(runs, from, true)));
        Ok(imported)
    }

    /// Decompresses the value of a message in format 0 or 1, whose codecs have the ids of today's.
    #[doc(hidden)]
    pub fn decompress_legacy(codec: u8, value: &Bytes) -> Result<Bytes, RecordsError> {
        let unknown = RecordsError::Malformed { index: 0, position: 0, what: "unknown codec" };
        Codec::from_id(codec).ok_or(unknown)?.decompress(value)
    }

    /// Compresses an uncompressed batch like a copy of records that had this codec, if it gains from that.
    #[doc(hidden)]
    pub fn compressed_like(self, codec: u8) -> Self {
        debug_assert_eq!(self.header.codec(), Ok(Codec::NONE));
        match Codec::from_id(codec).and_then(|codec| codec.compress_copy(&self.bytes[HEADER_LEN..])) {
            Some((codec, records)) => Self::assemble(
                Header { attributes: self.header.attributes | u16::from(codec), ..self.header },
                &records,
            ),
            None => self,
        }
    }

    /// Whether this is the marker of a transaction, in the form that readers expect.
    #[doc(hidden)]
    pub fn is_valid_marker(&self) -> bool {
        let Header { records_count, last_offset_delta, producer_id, producer_epoch, .. } = self.header;
        (records_count, last_offset_delta) == (1, 0)
            && self.header.disallowed_attributes() == CONTROL | super::header::TRANSACTIONAL
            && self.header.compression() == Ok(Compression::None)
            && producer_id >= 0
            && producer_epoch >= 0
            && self.marker_outcome().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Builder, Producer},
        types::ProducerId,
    };

    const PRODUCER: Producer = Producer { id: ProducerId(7), epoch: 2, sequence: 40 };

    /// Returns a transactional batch of the offsets 100 to 109, of which compaction has left `kept`.
    fn compacted(kept: &[u64]) -> Batch {
        let mut builder = Builder::new(Compression::Zstd);
        (0..10).for_each(|n| builder.push(1_000 + n, Some(b"key"), Some(&[7; 300]), &[]).unwrap());
        let whole = builder.build().unwrap();
        let whole = whole.with_header(Header { base_offset: 100, ..whole.header });

        let runs = whole.runs();
        let records: Vec<_> = kept.iter().map(|offset| (&runs[0], *offset)).collect();
        let batch = whole.extract(&records, true).with_transactional_producer(PRODUCER);
        let attributes = batch.header.attributes | DELETE_HORIZON;
        batch.with_header(Header { attributes, last_offset_delta: 9, ..batch.header })
    }

    #[test]
    fn compacted_batch_is_split_into_runs_that_keep_offsets_timestamps_and_sequences() {
        let imported = compacted(&[100, 101, 104, 105, 107]).import(101, false).unwrap();

        let summary = |batch: &Batch| {
            let batch = Batch::parse(batch.bytes().clone()).unwrap();
            assert!(batch.header.is_transactional() && batch.check_produced_or_transactional().is_ok());
            let records = batch.records().map(Result::unwrap).map(|record| (record.offset, record.timestamp));
            (batch.producer().unwrap().sequence, records.collect::<Vec<_>>())
        };
        let expected = [(41, vec![(101, 1_001)]), (44, vec![(104, 1_004), (105, 1_005)]), (47, vec![(107, 1_007)])];
        assert_eq!(imported.batches.iter().map(summary).collect::<Vec<_>>(), expected);
        assert_eq!(imported.end, 110);
    }

    #[test]
    fn compacted_batch_stays_whole_if_gaps_are_allowed_and_is_split_for_readers_up_to_its_end() {
        let original = compacted(&[100, 101, 104, 107]);
        let offsets =
            |batches: &[Batch]| Vec::from_iter(batches.iter().map(Batch::offsets).map(|at| (at.start, at.end)));
        assert_eq!(offsets(&original.clone().import(101, true).unwrap().batches), [(101, 108)]);

        let copy = original.clone().import(100, true).unwrap().batches.remove(0);
        assert_eq!((copy.bytes_len(), copy.copied_span()), (original.bytes_len(), Ok(10)));
        let runs = copy.split_at_gaps(102);
        assert_eq!(offsets(&runs), [(104, 105), (107, 108), (109, 110)]);
        assert!(runs[0].header.is_transactional() && runs[2].header.is_control());
    }

    #[test]
    fn producer_fields_that_kafka_ignores_do_not_stop_a_copy() {
        let batch = compacted(&[100]).detached();
        let stray = batch.with_header(Header { producer_epoch: 0, base_sequence: 0, ..batch.header });
        assert_eq!(stray.import(0, true).unwrap().batches, [batch]);
    }

    #[test]
    fn emptied_batch_only_covers_its_offsets_and_an_impossible_count_is_rejected() {
        let batch = compacted(&[100, 102]);
        let with_count = |records_count| batch.with_header(Header { records_count, ..batch.header });

        let imported = with_count(0).import(0, true).unwrap();
        assert_eq!((imported.batches.len(), imported.end), (0, 110));
        assert!([-1, 3, 11].into_iter().all(|count| with_count(count).import(0, false).is_err()));
    }
}
