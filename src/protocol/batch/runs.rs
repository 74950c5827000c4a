//! Batches that compaction and backups derive from stored ones.

use super::{
    Batch, EncodedRecords, Header, Producer,
    header::{CODEC_MASK, CRC_START, HEADER_LEN, LENGTH_PREFIX_LEN, LOG_APPEND_TIME},
};
use crate::types::{ProducerId, TransactionOutcome};
use std::ops::Range;

/// The size below which records are not worth compressing, in bytes.
const COMPRESSED_BYTES_MIN: usize = 256;

impl Batch {
    /// Builds the marker that takes the last offset of a restored log that would otherwise end with a gap, where
    /// Kafka's consumers could not reach its end. It belongs to no producer.
    #[doc(hidden)]
    pub fn gap_marker(offset: u64) -> Self {
        let marker = Self::marker(ProducerId(i64::MAX), 0, TransactionOutcome::Commit, 0);
        marker.with_header(Header { base_offset: offset.cast_signed(), ..marker.header })
    }

    #[doc(hidden)]
    pub fn is_gap_marker(&self) -> bool {
        self.header.is_control() && *self == Self::gap_marker(self.header.base_offset.cast_unsigned())
    }

    /// Returns the batch without its producer, and outside any transaction. Only header and checksum change.
    #[doc(hidden)]
    pub fn detached(&self) -> Self {
        if self.header.producer_id == -1 {
            return self.clone();
        }
        let attributes = self.header.attributes & (CODEC_MASK | LOG_APPEND_TIME);
        let header = Header { attributes, producer_id: -1, producer_epoch: -1, base_sequence: -1, ..self.header };
        self.with_header(header)
    }

    /// Whether compaction has removed records between the first and the last of this batch. Only Kafka's consumers
    /// can read such a batch; for all other readers it is split into its [`runs`](Self::runs).
    #[doc(hidden)]
    pub fn has_gaps(&self) -> bool {
        self.header.last_offset_delta >= self.header.records_count
    }

    /// Returns the offsets that the batch covers, including its gaps.
    #[doc(hidden)]
    pub fn offsets(&self) -> Range<u64> {
        let first = self.header.base_offset.unsigned_abs();
        first..first + u64::from(self.header.last_offset_delta.unsigned_abs()) + 1
    }

    /// Returns a batch without gaps as it is, and otherwise a batch for each of its runs that ends after `offset`. A
    /// gap marker takes the last offset if no record has it.
    #[doc(hidden)]
    pub fn split_at_gaps(self, offset: u64) -> Vec<Self> {
        if !self.has_gaps() {
            return vec![self];
        }

        let end = self.offsets().end;
        let runs = self.runs();
        let wanted = runs.chunks(1).filter(|run| run[0].offsets().end > offset);
        let mut parts: Vec<_> = wanted.filter_map(|run| self.part(run, 0, false)).collect();
        if parts.last().map_or(offset, |last| last.offsets().end) < end {
            let marker = Self::gap_marker(end - 1);
            let Header { partition_leader_epoch, .. } = self.header;
            parts.push(marker.with_header(Header { partition_leader_epoch, ..marker.header }));
        }
        parts
    }

    /// Builds a batch of the records of `runs` from the offset `from` on, with their producer and sequence numbers.
    pub(super) fn part(&self, runs: &[EncodedRecords], from: u64, compresses: bool) -> Option<Self> {
        let records = runs.iter().flat_map(|run| run.offsets().map(move |offset| (run, offset)));
        let records: Vec<_> = records.filter(|(_, offset)| *offset >= from).collect();
        let skipped = records.first()?.1.saturating_sub(self.offsets().start);
        let part = self.extract(&records, compresses);

        let Some(producer) = self.producer() else { return Some(part) };
        let sequence = u32::try_from((u64::from(producer.sequence) + skipped) % (1 << 31)).unwrap_or(0);
        Some(match self.header.is_transactional() {
            true => part.with_transactional_producer(Producer { sequence, ..producer }),
            false => part.with_producer(Producer { sequence, ..producer }),
        })
    }

    /// Returns the readable records, as runs of consecutive offsets.
    #[doc(hidden)]
    pub fn runs(&self) -> Vec<EncodedRecords> {
        EncodedRecords::index_runs(self.header, &self.bytes.slice(HEADER_LEN..))
    }

    /// Builds a batch of some of this batch's records, without a producer. Each is given by its run and its offset, in
    /// ascending order. With `compresses`, the result has this batch's codec, if the records gain from it.
    ///
    /// # Panics
    /// If `records` is empty.
    #[doc(hidden)]
    pub fn extract(&self, records: &[(&EncodedRecords, u64)], compresses: bool) -> Self {
        let (first_run, first) = records[0];
        let timestamps = records.iter().map(|(run, offset)| run.timestamp(&run.get(*offset)));
        let max_timestamp = timestamps.max().unwrap_or(self.header.max_timestamp);
        let plain = first_run.encode_batch(first, records.iter().map(|(run, offset)| (*offset, run.get(*offset))), 0);
        let body = &plain[HEADER_LEN..];
        let mut header = Header { max_timestamp, ..Header::read(&plain).expect("a batch begins with its header") };

        let codec = self.header.codec().ok().filter(|_| compresses && body.len() >= COMPRESSED_BYTES_MIN);
        let Some((codec, compressed)) = codec.and_then(|codec| codec.compress_copy(body)) else {
            return Self::assemble(header, body);
        };
        header.attributes |= u16::from(codec);
        Self::assemble(header, &compressed)
    }

    /// Builds a batch from encoded records, and sets the header's length and checksum.
    pub(super) fn assemble(mut header: Header, records: &[u8]) -> Self {
        let len = HEADER_LEN - LENGTH_PREFIX_LEN + records.len();
        header.batch_length = i32::try_from(len).expect("batch size is within the limit");
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[CRC_START..]), records);
        Self { header, bytes: [&header.to_bytes()[..], records].concat().into() }
    }
}
