//! Errors of parsing a batch, reading its records, and building one.

use super::Compression;
use crate::advice::{Advice, Reaction};
use thiserror::Error;

/// Why bytes are not one whole, intact record batch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BatchError {
    /// The bytes end before the batch does.
    #[error("the record batch ends after {actual} bytes, {needed} were announced")]
    Truncated {
        /// Number of bytes needed: the size of a header, or the batch's size according to its length field.
        needed: u64,
        /// Number of bytes in the input.
        actual: u64,
    },
    /// The input goes on after the end of the batch.
    #[error("{extra} bytes follow the record batch")]
    Trailing {
        /// Number of bytes after the end of the batch.
        extra: u64,
    },
    /// The header's length field is negative, or too small for a header.
    #[error("the record batch announces a length of {length}")]
    Length {
        /// The length field's value: the number of bytes said to follow the field.
        length: i32,
    },
    /// The batch exceeds the size limit.
    #[error("the record batch has {bytes} bytes, at most {bytes_max} are accepted")]
    TooLarge {
        /// Size of the batch, in bytes.
        bytes: u64,
        /// Largest allowed size of a batch, in bytes.
        bytes_max: u32,
    },
    /// The batch has an unsupported message format.
    #[error("the record batch has format (magic) {actual}, only 2 is served")]
    Magic {
        /// The batch's format version (magic byte).
        actual: i8,
    },
    /// The checksum does not match: the batch was damaged in transit.
    #[error("the record batch has checksum {actual:08x}, its header says {expected:08x}")]
    Checksum {
        /// CRC-32C in the header.
        expected: u32,
        /// CRC-32C of the bytes.
        actual: u32,
    },
    /// The header's record count does not match its last offset delta, or is below one.
    #[error("the record batch counts {count} records but its last offset delta is {last_offset_delta}")]
    Count {
        /// Number of records according to the header.
        count: i32,
        /// Offset of the last record, relative to the first.
        last_offset_delta: i32,
    },
    /// The header claims more records than the batch's bytes can hold.
    #[error("the record batch counts {count} records, its bytes hold {most} at most")]
    Records {
        /// Number of records according to the header.
        count: u32,
        /// Largest number of records that the batch's bytes can hold, if each has the minimum size.
        most: u32,
    },
    /// The batch is compressed with an unsupported codec.
    #[error(
        "the record batch is compressed with codec {id}, served are none (0), gzip (1), snappy (2), lz4 (3) and zstd (4)"
    )]
    Codec {
        /// The codec id: the lowest three bits of the batch's attributes.
        id: u8,
    },
    /// The batch has attribute bits that only the broker may set.
    #[error("the record batch has attributes {attributes:#06x}, which no producer may set")]
    Attributes {
        /// The header's whole attributes field.
        attributes: u16,
    },
    /// Producer id, epoch and sequence are neither all valid nor all absent (−1).
    #[error(
        "the record batch has producer id {id}, epoch {epoch} and sequence {sequence}: either all or none are given"
    )]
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
                "report this to the makers of the client: it encodes record batches wrongly".into()
            }
            Self::TooLarge { bytes_max, .. } => {
                format!("send smaller records or set the producer's batch size to at most {bytes_max} bytes")
            }
            Self::Magic { .. } => "use a client that writes record batches of format 2 (Kafka 0.11 or later)".into(),
            Self::Checksum { .. } => {
                "send the batch again; if it happens often, check the sender's memory and network".into()
            }
            Self::Codec { .. } => "set the producer's compression to one of these".into(),
            Self::Attributes { .. } => {
                "turn transactions off in the producer; control batches are the broker's own".into()
            }
            Self::Producer { .. } => "let the client library number its batches, or turn idempotence off".into(),
        }
    }
}

/// Why the records of an intact batch cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RecordsError {
    /// Decompression failed.
    #[error("the records do not decompress as {codec}: {why}")]
    Compressed {
        /// The batch's codec.
        codec: Compression,
        /// The codec's error message.
        why: String,
    },
    /// The records decompress to more bytes than the limit allows.
    #[error("the records decompress to more than {bytes_max} bytes")]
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
    #[error("{extra} bytes follow the last record")]
    Trailing {
        /// The number of extra bytes.
        extra: u64,
    },
}

impl Advice for RecordsError {
    fn advice(&self) -> String {
        match self {
            Self::Compressed { .. } | Self::Malformed { .. } | Self::Trailing { .. } => {
                "find out which producer wrote the batch: it encodes records wrongly; to go on, seek behind it".into()
            }
            Self::TooLarge { bytes_max } => {
                format!("let the producer put fewer records into a batch: at most {bytes_max} bytes before compression")
            }
        }
    }
}

/// Why a batch cannot be built from the given records.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The batch is empty; it needs at least one record.
    #[error("a batch without records cannot be built")]
    Empty,
    /// The batch, after any compression, exceeds the size limit.
    #[error("the batch would have {bytes} bytes, at most {bytes_max} are accepted")]
    TooLarge {
        /// Size of the batch, in bytes.
        bytes: u64,
        /// Largest allowed size of a batch, in bytes.
        bytes_max: u32,
    },
    /// The records are above the limit before compression.
    #[error("the records of the batch have {bytes} bytes before compression, at most {bytes_max} are accepted")]
    RecordsTooLarge {
        /// Size of the records before compression, in bytes.
        bytes: u64,
        /// Largest allowed size of the records, in bytes.
        bytes_max: u32,
    },
    /// Too many headers on one record.
    #[error("the record has {count} headers, at most {count_max} are accepted")]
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
                    "split the value, or store it elsewhere and send a reference; a batch has at most {bytes_max} bytes"
                )
            }
            Self::Headers { count_max, .. } => {
                format!("put the facts into the value, or use at most {count_max} headers")
            }
        }
    }
}
