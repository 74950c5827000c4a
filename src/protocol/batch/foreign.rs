//! Batches from the log of another cluster, which a mirror stores at their offsets.
//!
//! Kafka's log has batches that no producer sends: compaction leaves gaps in them, empties them, and marks them with a
//! delete horizon. The bytes are not trusted.

use super::{
    Batch, BatchError, Compression, Header, Producer,
    header::{CONTROL, CRC_START},
};

/// The attribute that says that the base timestamp is the time at which tombstones expire. The records' deltas count
/// from it either way.
const DELETE_HORIZON: u16 = 1 << 6;
/// The most records of a batch that has to be split. It bounds the memory for its runs.
const SPLIT_RECORDS_MAX: u32 = 1 << 18;
/// The memory that a run takes beside its records, in bytes.
const RUN_BYTES: usize = 256;

/// What remains of a foreign batch.
#[derive(Debug)]
#[doc(hidden)]
pub struct Imported {
    /// Batches of consecutive records, in order, with the producer and the transaction of the original.
    pub batches: Vec<Batch>,
    /// The offset after the last one that the original covers, which may have no record.
    pub end: u64,
    /// The bytes that splitting the original has taken.
    pub split_bytes: usize,
}

impl Batch {
    /// Checks a foreign batch, and converts its records from the offset `from` on.
    #[doc(hidden)]
    pub fn import(bytes: bytes::Bytes, from: u64) -> Result<Imported, BatchError> {
        let mut batch = Self::trusted(bytes)?;
        let Header { records_count: count, last_offset_delta, attributes, crc, .. } = batch.header;
        let actual = crc32c::crc32c(&batch.bytes[CRC_START..]);
        if actual != crc {
            return Err(BatchError::Checksum { expected: crc, actual });
        }

        let invalid_count = BatchError::Count { count, last_offset_delta };
        let offsets = i64::from(last_offset_delta) + 1;
        let end = batch.header.base_offset.checked_add(offsets).filter(|_| batch.header.base_offset >= 0);
        let end = end.filter(|_| offsets > 0 && (0..=offsets).contains(&count.into())).ok_or(invalid_count.clone())?;
        let mut imported = Imported { batches: Vec::new(), end: end.unsigned_abs(), split_bytes: 0 };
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
        batch.header.codec()?;
        batch.check_produced_or_transactional()?;
        if !batch.has_gaps() && batch.header.base_offset.unsigned_abs() >= from {
            batch.check_count()?;
            imported.batches.push(batch);
            return Ok(imported);
        }

        if batch.count() > SPLIT_RECORDS_MAX {
            return Err(BatchError::Records { count: batch.count(), most: SPLIT_RECORDS_MAX });
        }
        let runs = batch.runs();
        if runs.iter().map(|run| run.offsets().end - run.offsets().start).sum::<u64>() != u64::from(batch.count()) {
            return Err(invalid_count);
        }
        for run in &runs {
            imported.split_bytes += run.memory_bytes() + RUN_BYTES;
            let records: Vec<_> = run.offsets().filter(|offset| *offset >= from).map(|offset| (run, offset)).collect();
            if let Some((_, first)) = records.first() {
                imported.batches.push(batch.extract(&records, true).with_producer_of(&batch, *first));
            }
        }
        Ok(imported)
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

    /// Gives a part of `original`, which begins at the offset `first`, the producer and the sequence number it had there.
    fn with_producer_of(self, original: &Self, first: u64) -> Self {
        let Some(producer) = original.producer() else { return self };
        let skipped = first - original.header.base_offset.unsigned_abs();
        let sequence = u32::try_from((u64::from(producer.sequence) + skipped) % (1 << 31)).unwrap_or(0);
        match original.header.is_transactional() {
            true => self.with_transactional_producer(Producer { sequence, ..producer }),
            false => self.with_producer(Producer { sequence, ..producer }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{batch::Builder, types::ProducerId};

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
        let imported = Batch::import(compacted(&[100, 101, 104, 105, 107]).into_bytes(), 101).unwrap();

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
    fn emptied_batch_only_covers_its_offsets_and_an_impossible_count_is_rejected() {
        let batch = compacted(&[100, 102]);
        let with_count = |records_count| batch.with_header(Header { records_count, ..batch.header }).into_bytes();

        let imported = Batch::import(with_count(0), 0).unwrap();
        assert_eq!((imported.batches.len(), imported.end), (0, 110));
        assert!([-1, 3, 11].into_iter().all(|count| Batch::import(with_count(count), 0).is_err()));
    }
}
