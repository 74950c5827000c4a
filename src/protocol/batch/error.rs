//! Errors of parsing a batch, reading its records, and building one.

use super::Compression;
use crate::advice::{Advice, Reaction};
use thiserror::Error;

/// Error for bytes that are not exactly one intact record batch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BatchError {
    /// The bytes end before the batch does.
    #[error("record batch is truncated: expected {needed} bytes, got {actual}")]
    Truncated {
        /// Number of bytes needed: the size of a header, or the batch's size according to its length field.
        needed: u64,
        /// Number of bytes in the input.
        actual: u64,
    },
    /// The input continues after the end of the batch.
    #[error("{extra} trailing bytes after the record batch")]
    Trailing {
        /// Number of bytes after the end of the batch.
        extra: u64,
    },
    /// The header's length field is negative, or too small for a header.
    #[error("invalid record batch length {length}")]
    Length {
        /// The length field's value: the declared number of bytes after the field.
        length: i32,
    },
    /// The batch exceeds the size limit.
    #[error("record batch is too large: {bytes} bytes, the limit is {bytes_max}")]
    TooLarge {
        /// Size of the batch, in bytes.
        bytes: u64,
        /// Largest allowed size of a batch, in bytes.
        bytes_max: u32,
    },
    /// The batch has an unsupported message format.
    #[error("unsupported record batch format (magic) {actual}: expected 2")]
    Magic {
        /// The batch's format version (magic byte).
        actual: i8,
    },
    /// The checksum does not match: the batch was damaged in transit.
    #[error("record batch checksum mismatch: expected {expected:08x}, computed {actual:08x}")]
    Checksum {
        /// CRC-32C in the header.
        expected: u32,
        /// CRC-32C of the bytes.
        actual: u32,
    },
    /// The header's record count does not match its last offset delta, or is below one.
    #[error("invalid record count {count} for a batch with last offset delta {last_offset_delta}")]
    Count {
        /// Number of records according to the header.
        count: i32,
        /// Offset of the last record, relative to the first.
        last_offset_delta: i32,
    },
    /// The header claims more records than the batch's bytes can hold.
    #[error("record batch declares {count} records, but its size allows at most {most}")]
    Records {
        /// Number of records according to the header.
        count: u32,
        /// Largest number of records that the batch's bytes can hold, if each has the minimum size.
        most: u32,
    },
    /// The batch is compressed with an unsupported codec.
    #[error("unsupported compression codec {id}: expected none (0), gzip (1), snappy (2), lz4 (3) or zstd (4)")]
    Codec {
        /// The codec id: the lowest three bits of the batch's attributes.
        id: u8,
    },
    /// The batch has attribute bits that only the broker may set.
    #[error("record batch attributes {attributes:#06x} include flags that producers must not set")]
    Attributes {
        /// The header's entire attributes field.
        attributes: u16,
    },
    /// Producer id, epoch and sequence are neither all valid nor all absent (−1).
    #[error("invalid producer id {id}, epoch {epoch} and sequence {sequence} in record batch: set all or none")]
    Producer {
        /// Producer id.
        id: i64,
        /// Producer epoch.
        epoch: i16,
        /// Sequence of the first record.
        sequence: i32,
    },
}

impl Advice for BatchError {
    fn reaction(&self) -> Reaction {
        match self {
            // The batch was damaged in transit or in the sender's memory, so a second attempt may arrive intact.
            Self::Checksum { .. } => Reaction::Retry { after_ms: 0 },
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Truncated { .. }
            | Self::Trailing { .. }
            | Self::Length { .. }
            | Self::Count { .. }
            | Self::Records { .. } => {
                "report this to the client library's maintainers: it encodes record batches incorrectly".into()
            }
            Self::TooLarge { bytes_max, .. } => {
                format!("send smaller records or set the producer's batch size to at most {bytes_max} bytes")
            }
            Self::Magic { .. } => "use a client that writes record batches of format 2 (Kafka 0.11 or later)".into(),
            Self::Checksum { .. } => {
                "resend the batch; if this happens often, check the sender's memory and network".into()
            }
            Self::Codec { .. } => "set the producer's compression to a supported codec".into(),
            Self::Attributes { .. } => {
                "set the transactional flag only within a transaction; only the broker may write control batches".into()
            }
            Self::Producer { .. } => "let the client library assign sequence numbers, or disable idempotence".into(),
        }
    }
}

/// Error from reading the records of an intact batch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RecordsError {
    /// Decompression failed.
    #[error("failed to decompress records with {codec}: {why}")]
    Compressed {
        /// The batch's codec.
        codec: Compression,
        /// The codec's error message.
        why: String,
    },
    /// The records decompress to more bytes than the limit allows.
    #[error("decompressed records exceed the limit of {bytes_max} bytes")]
    TooLarge {
        /// Limit on the decompressed size, in bytes.
        bytes_max: u32,
    },
    /// A record is malformed.
    #[error("record {index} is malformed at byte {position} ({what})")]
    Malformed {
        /// The record's index, from 0.
        index: u32,
        /// The byte position in the decompressed records.
        position: u64,
        /// A description of the defect.
        what: &'static str,
    },
    /// Extra bytes follow the last record.
    #[error("{extra} trailing bytes after the last record")]
    Trailing {
        /// The number of extra bytes.
        extra: u64,
    },
}

impl Advice for RecordsError {
    fn advice(&self) -> String {
        match self {
            Self::Compressed { .. } | Self::Malformed { .. } | Self::Trailing { .. } => {
                "find the producer that wrote the batch: it encodes records incorrectly; to continue, seek past this \
                 batch"
                    .into()
            }
            Self::TooLarge { bytes_max } => {
                format!("reduce the producer's batch size to at most {bytes_max} bytes before compression")
            }
        }
    }
}

/// Error from building a batch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The batch is empty; it needs at least one record.
    #[error("cannot build a batch without records")]
    Empty,
    /// The batch, after any compression, exceeds the size limit.
    #[error("batch would be too large: {bytes} bytes, the limit is {bytes_max}")]
    TooLarge {
        /// Size of the batch, in bytes.
        bytes: u64,
        /// Largest allowed size of a batch, in bytes.
        bytes_max: u32,
    },
    /// The records are above the limit before compression.
    #[error("batch is too large before compression: {bytes} bytes of records, the limit is {bytes_max}")]
    RecordsTooLarge {
        /// Size of the records before compression, in bytes.
        bytes: u64,
        /// Largest allowed size of the records, in bytes.
        bytes_max: u32,
    },
    /// Too many headers on one record.
    #[error("record has too many headers: {count}, the limit is {count_max}")]
    Headers {
        /// The record's number of headers.
        count: usize,
        /// Maximum number of headers of a record.
        count_max: u32,
    },
}

impl Advice for BuildError {
    fn advice(&self) -> String {
        match self {
            Self::Empty => "add a record first".into(),
            Self::TooLarge { bytes_max, .. } | Self::RecordsTooLarge { bytes_max, .. } => {
                format!(
                    "split the value, or store it elsewhere and send a reference; the batch limit is {bytes_max} bytes"
                )
            }
            Self::Headers { count_max, .. } => {
                format!("move the data into the record's value, or use at most {count_max} headers")
            }
        }
    }
}
