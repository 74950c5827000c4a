//! Compression codecs of a batch. A decompression bomb is rejected at the size limit, before memory is allocated for
//! it. Decompression allows the margin of stored copies, but its errors name the limit for producers.

use super::RecordsError;
use crate::limits;
use bytes::Bytes;
use std::{
    fmt,
    io::{self, Read},
    str::FromStr,
};

/// Codecs that producers of Highwater's own (native) client write. Batches of Kafka clients may also have gzip or
/// snappy, which are read too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Compression {
    /// Uncompressed.
    #[default]
    None,
    /// LZ4 frames: takes the least CPU time.
    Lz4,
    /// Zstandard: gives the smallest batches.
    Zstd,
}

impl Compression {
    /// The codecs that can be chosen for writing.
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// Returns the codec's id, which is stored in the lowest three bits of a batch's attributes.
    pub const fn id(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Lz4 => 3,
            Self::Zstd => 4,
        }
    }

    /// Returns the codec with this id, if native producers can write it.
    pub const fn from_id(id: u8) -> Option<Self> {
        match id {
            0 => Some(Self::None),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the codec's name in configs and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// Codec of a stored batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    Native(Compression),
    Gzip,
    Snappy,
}

impl Codec {
    pub(super) const NONE: Self = Self::Native(Compression::None);

    /// Compresses some of the records of a batch that has this codec. Returns the id of the result's codec too.
    pub(super) fn compress_copy(self, records: &[u8]) -> Option<(u8, Vec<u8>)> {
        let native = |codec: Compression| Some((codec.id(), compress(codec, records)?));
        match self {
            Self::Native(codec) => native(codec),
            // It compresses as well, and every client that reads snappy reads it too.
            Self::Snappy => native(Compression::Lz4),
            Self::Gzip => {
                let mut out = Vec::new();
                flate2::read::GzEncoder::new(records, flate2::Compression::default()).read_to_end(&mut out).ok()?;
                (out.len() < records.len()).then_some((1, out))
            }
        }
    }

    pub(super) fn from_id(id: u8) -> Option<Self> {
        match id {
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            _ => Compression::from_id(id).map(Self::Native),
        }
    }

    pub(super) fn decompress(self, records: &Bytes) -> Result<Bytes, RecordsError> {
        match self {
            Self::Native(codec) => decompress(codec, records),
            Self::Gzip => {
                read_bounded(flate2::read::MultiGzDecoder::new(records.as_ref()), |_| corrupt("corrupt gzip stream"))
            }
            Self::Snappy => decompress_snappy(records),
        }
    }
}

/// Builds the error for damaged gzip or snappy data: [`RecordsError::Compressed`] can name only the native codecs.
const fn corrupt(what: &'static str) -> RecordsError {
    RecordsError::Malformed { index: 0, position: 0, what }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Compression {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|codec| codec.name() == text);
        found.ok_or_else(|| format!("invalid compression codec `{text}`; use none, lz4 or zstd"))
    }
}

/// Compresses records; `None` if that does not make them smaller.
pub(super) fn compress(codec: Compression, records: &[u8]) -> Option<Vec<u8>> {
    let out = match codec {
        Compression::None => return None,
        Compression::Lz4 => compress_lz4(records),
        Compression::Zstd => zstd::bulk::compress(records, zstd::DEFAULT_COMPRESSION_LEVEL),
    };
    out.ok().filter(|out| out.len() < records.len())
}

/// Compresses records to at most `bytes_max` bytes with zstd, at rising levels and with a window that spans all of
/// them; `None` if no level suffices. The highest level takes seconds for the largest records.
pub(super) fn compress_within(records: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    use zstd::zstd_safe::CParameter;
    const LEVELS: [i32; 3] = [3, 9, 19];

    let compress_at = |level| {
        let mut compressor = zstd::bulk::Compressor::new(level)?;
        compressor.set_parameter(CParameter::WindowLog(limits::ZSTD_WINDOW_LOG_MAX))?;
        compressor.set_parameter(CParameter::EnableLongDistanceMatching(true))?;
        compressor.compress(records)
    };
    LEVELS.into_iter().filter_map(|level| compress_at(level).ok()).find(|out| out.len() <= bytes_max)
}

fn compress_lz4(records: &[u8]) -> io::Result<Vec<u8>> {
    use std::io::Write;
    // The frame has no content size and has independent blocks, because every Kafka client can read that form.
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::with_capacity(records.len() / 2));
    encoder.write_all(records)?;
    Ok(encoder.finish()?)
}

/// Decompresses records. Uncompressed records are returned without a copy.
pub(super) fn decompress(codec: Compression, records: &Bytes) -> Result<Bytes, RecordsError> {
    match codec {
        Compression::None => Ok(records.clone()),
        Compression::Lz4 => read_bounded(lz4_flex::frame::FrameDecoder::new(records.as_ref()), |source| {
            RecordsError::Compressed { codec, why: source.to_string() }
        }),
        Compression::Zstd => match decompress_zstd_stream(records) {
            // Retries in one shot, which needs no window buffer: the highest levels require larger windows than
            // streaming allows.
            Err(error @ RecordsError::Compressed { .. }) => {
                let decompressed = zstd::bulk::decompress(records, limits::STORED_RECORDS_BYTES_MAX as usize);
                decompressed.map(Bytes::from).map_err(|_| error)
            }
            result => result,
        },
    }
}

fn decompress_zstd_stream(records: &Bytes) -> Result<Bytes, RecordsError> {
    let codec = Compression::Zstd;
    let corrupt = |source: io::Error| RecordsError::Compressed { codec, why: source.to_string() };
    let mut decoder = zstd::stream::read::Decoder::with_buffer(records.as_ref()).map_err(corrupt)?;
    decoder.window_log_max(limits::ZSTD_WINDOW_LOG_MAX).map_err(corrupt)?;
    read_bounded(decoder, corrupt)
}

/// Magic bytes that begin the snappy framing of Java clients; two version numbers and length-prefixed blocks follow.
/// Other clients write one raw block without framing.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// Upper bound of the factor by which snappy data grows when decompressed: three bytes of input give at most 64 of
/// output.
const SNAPPY_EXPANSION_MAX: usize = 32;

fn decompress_snappy(records: &[u8]) -> Result<Bytes, RecordsError> {
    let mut out = Vec::new();
    let mut decompress_block = |block: &[u8]| {
        let len = snap::raw::decompress_len(block).map_err(|_| corrupt("corrupt snappy block"))?;
        if len / SNAPPY_EXPANSION_MAX > block.len() {
            return Err(corrupt("snappy block declares an impossible length"));
        }

        let start = out.len();
        if start + len > limits::STORED_RECORDS_BYTES_MAX as usize {
            return Err(RecordsError::TooLarge { bytes_max: limits::LARGE_BATCH_BYTES_MAX });
        }

        out.resize(start + len, 0);
        let result = snap::raw::Decoder::new().decompress(block, &mut out[start..]);
        result.map(drop).map_err(|_| corrupt("corrupt snappy block"))
    };

    match records.strip_prefix(SNAPPY_MAGIC) {
        None => decompress_block(records)?,
        Some(rest) => {
            let mut rest = rest.get(8..).ok_or_else(|| corrupt("truncated snappy header"))?;
            while !rest.is_empty() {
                let (len, remaining) =
                    rest.split_first_chunk().ok_or_else(|| corrupt("truncated snappy block length"))?;
                let len = u32::from_be_bytes(*len) as usize;
                let (block, remaining) =
                    remaining.split_at_checked(len).ok_or_else(|| corrupt("truncated snappy block"))?;
                decompress_block(block)?;
                rest = remaining;
            }
        }
    }

    Ok(out.into())
}

fn read_bounded(reader: impl Read, map_error: impl FnOnce(io::Error) -> RecordsError) -> Result<Bytes, RecordsError> {
    let max = limits::STORED_RECORDS_BYTES_MAX;
    let mut out = Vec::new();
    reader.take(u64::from(max) + 1).read_to_end(&mut out).map_err(map_error)?;
    if out.len() > max as usize {
        return Err(RecordsError::TooLarge { bytes_max: limits::LARGE_BATCH_BYTES_MAX });
    }
    Ok(out.into())
}
