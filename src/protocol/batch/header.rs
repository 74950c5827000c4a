//! The header of a record batch: the 61 bytes in front of the records.
//!
//! ```text
//!  0            8         12        16  17   21    23      27       35       43   51    53      57     61
//!  ├ base offset ┼ length ─┼ epoch ──┼ m ┼ crc ┼ attr ┼ delta ┼ first ts ┼ max ts ┼ pid ┼ pep ┼ seq ─┼ n ┤ records
//!  └────── set when served ──────────┘        └────────────────── covered by the CRC-32C ─────────────────────…
//! ```

use super::{BatchError, Compression, compression::Codec};
use crate::types::ProducerId;
use bytes::{Buf, BufMut};

/// Length of a batch's header, in bytes.
pub const HEADER_LEN: usize = 61;
/// Length in bytes of the header's first fields, which are rewritten when a batch is served: base offset, batch length,
/// leader epoch.
pub const PREFIX_LEN: usize = 16;
/// Bytes of base offset and batch length, which the length field does not count.
pub(super) const LENGTH_PREFIX_LEN: usize = 12;
/// Position of the first byte that the checksum covers.
pub(super) const CRC_START: usize = 21;

/// The bits of a batch's attributes that hold its codec.
pub(super) const CODEC_MASK: u16 = 0b111;
pub(super) const LOG_APPEND_TIME: u16 = 1 << 3;
pub(super) const TRANSACTIONAL: u16 = 1 << 4;
pub(super) const CONTROL: u16 = 1 << 5;

/// The idempotent producer of a batch, with its epoch and sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The producer id.
    pub id: ProducerId,
    /// The producer's epoch: a higher epoch fences a lower one.
    pub epoch: u16,
    /// Sequence number of the batch's first record, counted per producer and partition; wraps from `i32::MAX`
    /// to 0.
    pub sequence: u32,
}

/// A decoded header, fields as on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Offset of the first record; 0 as produced, set when served.
    pub base_offset: i64,
    /// Number of the batch's bytes that follow this field.
    pub batch_length: i32,
    /// The leader's epoch; −1 as produced, set when served.
    pub partition_leader_epoch: i32,
    /// Version of the batch format; only 2 is supported.
    pub magic: i8,
    /// CRC-32C of all bytes after this field.
    pub crc: u32,
    /// Flags: the codec in bits 0–2, log append time in bit 3, transactional in bit 4, control batch in bit 5.
    pub attributes: u16,
    /// Offset of the last record, relative to the first.
    pub last_offset_delta: i32,
    /// Base of the records' timestamp deltas, in milliseconds since 1970.
    pub base_timestamp: i64,
    /// Largest timestamp of the batch's records as stated by the producer, in milliseconds since 1970.
    pub max_timestamp: i64,
    /// Producer id; −1 without idempotence.
    pub producer_id: i64,
    /// Producer epoch; −1 without idempotence.
    pub producer_epoch: i16,
    /// Sequence number of the first record; −1 without idempotence.
    pub base_sequence: i32,
    /// Number of records in the batch.
    pub records_count: i32,
}

impl Header {
    /// Decodes the first [`HEADER_LEN`] bytes without validating them.
    pub fn read(bytes: &[u8]) -> Result<Self, BatchError> {
        let Some((header_bytes, _)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return Err(BatchError::Truncated { needed: HEADER_LEN as u64, actual: bytes.len() as u64 });
        };

        let mut rest = header_bytes.as_slice();
        let header = Self {
            base_offset: rest.get_i64(),
            batch_length: rest.get_i32(),
            partition_leader_epoch: rest.get_i32(),
            magic: rest.get_i8(),
            crc: rest.get_u32(),
            attributes: rest.get_u16(),
            last_offset_delta: rest.get_i32(),
            base_timestamp: rest.get_i64(),
            max_timestamp: rest.get_i64(),
            producer_id: rest.get_i64(),
            producer_epoch: rest.get_i16(),
            base_sequence: rest.get_i32(),
            records_count: rest.get_i32(),
        };

        debug_assert!(rest.is_empty());
        Ok(header)
    }

    /// Encodes the header.
    pub fn to_bytes(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        let mut rest = out.as_mut_slice();
        rest.put_i64(self.base_offset);
        rest.put_i32(self.batch_length);
        rest.put_i32(self.partition_leader_epoch);
        rest.put_i8(self.magic);
        rest.put_u32(self.crc);
        rest.put_u16(self.attributes);
        rest.put_i32(self.last_offset_delta);
        rest.put_i64(self.base_timestamp);
        rest.put_i64(self.max_timestamp);
        rest.put_i64(self.producer_id);
        rest.put_i16(self.producer_epoch);
        rest.put_i32(self.base_sequence);
        rest.put_i32(self.records_count);
        debug_assert!(rest.is_empty());
        out
    }

    /// Returns the size of the entire batch in bytes, according to its length field.
    pub fn bytes_len(&self) -> Result<usize, BatchError> {
        let length =
            usize::try_from(self.batch_length).map_err(|_| BatchError::Length { length: self.batch_length })?;
        if length < HEADER_LEN - LENGTH_PREFIX_LEN {
            return Err(BatchError::Length { length: self.batch_length });
        }
        Ok(length + LENGTH_PREFIX_LEN)
    }

    /// Codec of the records, whichever client wrote them.
    pub(super) fn codec(&self) -> Result<Codec, BatchError> {
        let id = (self.attributes & CODEC_MASK) as u8;
        Codec::from_id(id).ok_or(BatchError::Codec { id })
    }

    /// Returns the records' compression. Fails for gzip and snappy, which only Kafka clients write; such records can
    /// still be read.
    pub fn compression(&self) -> Result<Compression, BatchError> {
        let id = (self.attributes & CODEC_MASK) as u8;
        Compression::from_id(id).ok_or(BatchError::Codec { id })
    }

    /// Whether all records carry `max_timestamp`, set by a broker, in place of their own.
    pub const fn is_log_append_time(&self) -> bool {
        self.attributes & LOG_APPEND_TIME != 0
    }

    /// Whether the batch belongs to a transaction.
    pub const fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Whether this is a control batch: a marker that a broker wrote, not a producer's data.
    pub const fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Returns the attribute bits that are set although stored batches must not have them: all but codec and timestamp
    /// type.
    pub(super) const fn disallowed_attributes(&self) -> u16 {
        self.attributes & !(CODEC_MASK | LOG_APPEND_TIME)
    }

    /// Returns the batch's producer; `None` without idempotence.
    pub fn producer(&self) -> Option<Producer> {
        let epoch = u16::try_from(self.producer_epoch).ok()?;
        let sequence = u32::try_from(self.base_sequence).ok()?;
        (self.producer_id >= 0).then_some(Producer { id: ProducerId(self.producer_id), epoch, sequence })
    }
}
