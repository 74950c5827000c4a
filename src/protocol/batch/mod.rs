//! Record batches: Kafka's format, version 2, in memory, on disk and on the wire.
//!
//! A batch is one [`Bytes`] from the producer's socket to the consumer's: checked once at admission
//! ([`Batch::parse`]: header and checksum, no decompression), never encoded again. Offset and leader epoch lie in
//! front of the checksum, so that [`patch_offset_and_epoch`] sets them for each reader and shares the rest.
//!
//! **Invariants**
//! - A [`Batch`] is complete and intact: magic 2, its length, CRC-32C, `1 ≤ count == last_offset_delta + 1`, no more
//!   records than its bytes can hold, a supported codec. Only compacted batches and their copies may have gaps.
//! - A produced batch has at most [`limits::BATCH_BYTES_MAX`] bytes, or as many as its topic allows. No stored batch,
//!   not even a dead letter, has more than [`limits::STORED_LARGE_BATCH_BYTES_MAX`].
//! - Reading records never yields more than [`limits::STORED_RECORDS_BYTES_MAX`] bytes and never panics, whatever a
//!   producer sent.
//!
//! Sequence checks and the assignment of offsets are not here: the partition's state machine does them.

mod builder;
mod compression;
mod encoded;
mod error;
mod header;
mod import;
mod partitioner;
mod records;
mod runs;
#[cfg(test)]
mod tests;
mod transaction;
mod varint;

pub use builder::Builder;
pub use compression::Compression;
#[doc(hidden)]
pub use encoded::{EncodedRecord, EncodedRecords};
pub use error::{BatchError, BuildError, RecordsError};
pub use header::{HEADER_LEN, Header, PREFIX_LEN, Producer};
#[doc(hidden)]
pub use import::Imported;
pub use partitioner::{murmur2, partition_of_key};
pub use records::{Record, RecordHeader, Records};

use crate::limits;
use bytes::{BufMut, Bytes, BytesMut};
use header::CRC_START;

/// A complete, intact batch. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Batch {
    header: Header,
    bytes: Bytes,
}

impl Batch {
    /// Checks that `bytes` are exactly one batch, of a size that a producer may send by default.
    pub fn parse(bytes: Bytes) -> Result<Self, BatchError> {
        peek_header(&bytes, limits::BATCH_BYTES_MAX)?;
        Self::parse_stored(bytes)
    }

    /// Like [`parse`](Self::parse), for a batch from a broker, which may be larger.
    pub fn parse_stored(bytes: Bytes) -> Result<Self, BatchError> {
        let batch = Self::trusted(bytes)?;
        batch.check_count()?;
        batch.check_crc()?;
        Ok(batch)
    }

    fn check_crc(&self) -> Result<(), BatchError> {
        let (expected, actual) = (self.header.crc, crc32c::crc32c(&self.bytes[CRC_START..]));
        if actual == expected { Ok(()) } else { Err(BatchError::Checksum { expected, actual }) }
    }

    /// Checks the codec, and that the header's count is consistent and possible.
    fn check_count(&self) -> Result<(), BatchError> {
        let header = &self.header;
        let count = header.records_count;
        if count < 1 || header.last_offset_delta.checked_add(1) != Some(count) {
            return Err(BatchError::Count { count, last_offset_delta: header.last_offset_delta });
        }

        let records_bytes = match header.codec()? {
            compression::Codec::NONE => self.bytes_len() - u32::try_from(HEADER_LEN).expect("HEADER_LEN fits in a u32"),
            _ => limits::LARGE_BATCH_BYTES_MAX,
        };
        // Offsets are assigned from the header's count, so it must not exceed what the bytes can hold.
        let count = self.count();
        let count_max = records_bytes / limits::RECORD_BYTES_MIN;
        if count > count_max {
            return Err(BatchError::Records { count, most: count_max });
        }
        Ok(())
    }

    /// Checks only magic and length, unlike [`parse`](Self::parse). Meant for bytes that were validated at admission
    /// and have been protected by another checksum since (the log's or a frame's).
    pub fn trusted(bytes: Bytes) -> Result<Self, BatchError> {
        let (header, len) = peek_header(&bytes, limits::STORED_LARGE_BATCH_BYTES_MAX)?;
        match bytes.len() - len {
            0 => Ok(Self { header, bytes }),
            extra => Err(BatchError::Trailing { extra: extra as u64 }),
        }
    }

    /// Checks the rules for produced batches that [`parse`](Self::parse) leaves out: no attributes but codec and
    /// timestamp type, and producer id, epoch and sequence all given or all absent.
    pub fn check_produced(&self) -> Result<(), BatchError> {
        let header = &self.header;
        if header.disallowed_attributes() != 0 {
            return Err(BatchError::Attributes { attributes: header.attributes });
        }

        let Header { producer_id: id, producer_epoch: epoch, base_sequence: sequence, .. } = *header;
        if header.producer().is_none() && (id, epoch, sequence) != (-1, -1, -1) {
            return Err(BatchError::Producer { id, epoch, sequence });
        }
        Ok(())
    }

    /// The decoded header.
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// The encoded batch, including its header.
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the encoded batch, including its header.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Number of records in the batch; at least one.
    pub fn count(&self) -> u32 {
        self.header.records_count.unsigned_abs()
    }

    /// Size in bytes.
    pub fn bytes_len(&self) -> u32 {
        u32::try_from(self.bytes.len()).expect("batch size is within the limit")
    }

    /// Returns the batch's producer; `None` without idempotence.
    pub fn producer(&self) -> Option<Producer> {
        self.header.producer()
    }

    /// Returns the batch with this producer. Header and checksum are rewritten; nothing is recompressed.
    pub fn with_producer(&self, producer: Producer) -> Self {
        let mut header = self.header;
        header.producer_id = producer.id.0;
        header.producer_epoch = producer.epoch.cast_signed();
        header.base_sequence = producer.sequence.cast_signed();
        self.with_header(header)
    }

    fn with_header(&self, header: Header) -> Self {
        Self::assemble(header, &self.bytes[HEADER_LEN..])
    }

    /// Validates all records without keeping any, and returns their largest timestamp. Consumers can read a batch that
    /// passes.
    pub fn check_records(&self) -> Result<i64, RecordsError> {
        self.check_and_measure_records().map(|(max_timestamp, _)| max_timestamp)
    }

    /// Like [`check_records`](Self::check_records), and also returns the records' size before compression, in bytes.
    #[doc(hidden)]
    pub fn check_and_measure_records(&self) -> Result<(i64, usize), RecordsError> {
        records::validate_records(self)
    }

    /// Returns the batch with this largest timestamp. Only header and checksum change.
    pub fn with_max_timestamp(&self, max_timestamp: i64) -> Self {
        self.with_header(Header { max_timestamp, ..self.header })
    }

    /// Returns the batch with `time` (the broker's append time, in milliseconds since 1970) as the timestamp of all
    /// records. Only header and checksum change.
    pub fn with_log_append_time(&self, time: i64) -> Self {
        let attributes = self.header.attributes | header::LOG_APPEND_TIME;
        self.with_header(Header { attributes, max_timestamp: time, ..self.header })
    }

    /// Clears producer id, epoch and sequence. Only header and checksum change.
    pub fn without_producer(&self) -> Self {
        self.with_header(Header { producer_id: -1, producer_epoch: -1, base_sequence: -1, ..self.header })
    }

    /// Iterates over the records, which are decompressed when the first one is read. Offsets count from the header's
    /// base offset.
    pub fn records(&self) -> Records {
        Records::new(self.clone())
    }
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Batch({} records, {} bytes)", self.count(), self.bytes.len())
    }
}

/// Returns the header and the size in bytes of the first batch in `bytes`, if that batch is complete and has at most
/// `bytes_max` bytes.
fn peek_header(bytes: &[u8], bytes_max: u32) -> Result<(Header, usize), BatchError> {
    let header = Header::read(bytes)?;
    if header.magic != 2 {
        return Err(BatchError::Magic { actual: header.magic });
    }
    let len = header.bytes_len()?;
    if len > bytes_max as usize {
        return Err(BatchError::TooLarge { bytes: len as u64, bytes_max });
    }
    if bytes.len() < len {
        return Err(BatchError::Truncated { needed: len as u64, actual: bytes.len() as u64 });
    }
    Ok((header, len))
}

/// Iterates over the consecutive batches in `bytes`, each checked by [`Batch::parse`]. Ends at the first error.
pub fn split(bytes: Bytes) -> impl Iterator<Item = Result<Batch, BatchError>> {
    split_within(bytes, limits::BATCH_BYTES_MAX)
}

/// Iterates like [`split`] over batches of up to `bytes_max` bytes each.
#[doc(hidden)]
pub fn split_within(bytes: Bytes, bytes_max: u32) -> impl Iterator<Item = Result<Batch, BatchError>> {
    split_into_raw_batches(bytes, bytes_max).map(|raw_batch| raw_batch.and_then(Batch::parse_stored))
}

/// Iterates like [`split`] over batches from a broker, each checked by [`Batch::parse_stored`].
pub fn split_stored(bytes: Bytes) -> impl Iterator<Item = Result<Batch, BatchError>> {
    split_within(bytes, limits::STORED_LARGE_BATCH_BYTES_MAX)
}

/// Iterates like [`split`], but checks each batch only by [`Batch::trusted`].
pub fn split_trusted(bytes: Bytes) -> impl Iterator<Item = Result<Batch, BatchError>> {
    split_into_raw_batches(bytes, limits::STORED_LARGE_BATCH_BYTES_MAX)
        .map(|raw_batch| raw_batch.and_then(Batch::trusted))
}

fn split_into_raw_batches(mut rest: Bytes, bytes_max: u32) -> impl Iterator<Item = Result<Bytes, BatchError>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let raw_batch = peek_header(&rest, bytes_max).map(|(_, len)| rest.split_to(len));
        if raw_batch.is_err() {
            rest.clear();
        }
        Some(raw_batch)
    })
}

/// Sets a stored batch's base offset and leader epoch for a reader. Returns the rewritten first 16 bytes, and the rest
/// without a copy.
///
/// # Panics
/// When `batch` is shorter than a header, or offset or epoch are beyond Kafka's signed types: programming errors.
pub fn patch_offset_and_epoch(batch: &Bytes, base_offset: u64, leader_epoch: u32) -> (Bytes, Bytes) {
    assert!(batch.len() >= HEADER_LEN, "batch is shorter than its header");
    let offset = i64::try_from(base_offset).expect("offsets stay below 2^63");
    let epoch = i32::try_from(leader_epoch).expect("epochs stay below 2^31");

    let mut prefix = BytesMut::with_capacity(PREFIX_LEN);
    prefix.put_i64(offset);
    prefix.put_slice(&batch[8..12]);
    prefix.put_i32(epoch);
    (prefix.freeze(), batch.slice(PREFIX_LEN..))
}
