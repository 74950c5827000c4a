//! Batches that compaction and backups derive from stored ones.

use super::{
    Batch, Header,
    header::{CRC_START, HEADER_LEN, LENGTH_PREFIX_LEN, LOG_APPEND_TIME},
};
use crate::types::{ProducerId, TransactionOutcome};

/// The bits of a batch's attributes that hold its codec.
const CODEC_BITS: u16 = 0b111;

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
        let attributes = self.header.attributes & (CODEC_BITS | LOG_APPEND_TIME);
        let header = Header { attributes, producer_id: -1, producer_epoch: -1, base_sequence: -1, ..self.header };
        Self::assemble(header, &self.bytes[HEADER_LEN..])
    }

    /// Builds a batch from encoded records, and sets the header's length and checksum.
    fn assemble(mut header: Header, records: &[u8]) -> Self {
        let len = HEADER_LEN - LENGTH_PREFIX_LEN + records.len();
        header.batch_length = i32::try_from(len).expect("batch size is within the limit");
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[CRC_START..]), records);
        Self { header, bytes: [&header.to_bytes()[..], records].concat().into() }
    }
}

impl super::EncodedRecords {
    /// Builds a batch of the records at `offsets`, without a producer. It is compressed if `source`, the header of the
    /// batch that the records come from, says so, and they are large enough to gain from it.
    pub fn to_stored_batch(&self, offsets: std::ops::Range<u64>, source: &Header) -> Batch {
        use super::{Compression, compression::compress};
        const COMPRESSED_BYTES_MIN: usize = 512;

        let timestamps = offsets.clone().map(|offset| self.timestamp(&self.get(offset)));
        let max_timestamp = timestamps.max().unwrap_or(source.max_timestamp);
        let plain = self.to_batch(offsets);
        let records = &plain[HEADER_LEN..];
        let mut header = Header { max_timestamp, ..Header::read(&plain).expect("a batch begins with its header") };

        // The broker writes neither gzip nor snappy, and old Kafka clients cannot read zstd.
        let codec = source.compression().unwrap_or(Compression::Lz4);
        let Some(compressed) = (records.len() >= COMPRESSED_BYTES_MIN).then(|| compress(codec, records)).flatten()
        else {
            return Batch::assemble(header, records);
        };
        header.attributes |= u16::from(codec.id());
        Batch::assemble(header, &compressed)
    }
}
