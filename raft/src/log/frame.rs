//! Frames of the write-ahead log: one per flush.
//!
//! ```text
//!  header   magic u32 | version u16 | flags u16 | sync_seq u64 | previous digest u32 | count u32 | body len u64
//!  directory  count × ( group u64 | first u64 | end u64 | len u64 | crc u32 | kind u8 | 0 ×3 )
//!           crc u32 over header and directory
//!  body     the records, concatenated
//!  footer   sync_seq u64 | previous digest u32 | crc of the header u32 | crc u32
//!  zeros to the next 4 KiB boundary
//! ```
//! Every CRC is seeded with the data directory's id and the sequence number *in the file's name*, so the old content of
//! a recycled file never verifies. The footer's CRC is the frame's digest.

use crate::{DirectoryId, disk::BLOCK};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater_util::Bug;

/// Boundary in bytes on which frames start and end, so that no page of a synced frame is written again.
pub(super) const FRAME_ALIGN: u64 = BLOCK;
pub(super) const FRAME_HEADER_LEN: usize = 32;
pub(super) const DESCRIPTOR_LEN: usize = 40;
const FOOTER_LEN: usize = 20;
pub(super) const MAGIC: u32 = 0x4657_5748;
/// Version of the frame format. Version 2 added the records `GROUP_FAULTY` and `APPLIED`; version 1 is read too.
pub(super) const VERSION: u16 = 2;
/// Flag of a seal: an empty frame, which only proves that the frame before it was synced.
const FLAG_SEAL: u16 = 1;
/// Exclusive upper bound of a frame's body length in bytes and of `sync_seq` (the flush's number). No real log reaches
/// it, and sums of values below it cannot overflow.
const HEADER_FIELD_UPPER_BOUND: u64 = 1 << 48;

/// Seed of the CRCs in one WAL file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CrcSeed(u32);

impl CrcSeed {
    pub(super) fn new(directory: DirectoryId, file: u64) -> Self {
        let crc = crc32c::crc32c_append(0x4857_4157, &directory.0.to_le_bytes());
        Self(crc32c::crc32c_append(crc, &file.to_le_bytes()))
    }
    pub(super) fn crc(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }
}

/// Item of a frame's directory, which describes one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordDescriptor {
    pub(super) group: u64,
    pub(super) kind: u8,
    /// Start of the half-open range `first..end` of entry indexes that the record concerns; the range is empty if it
    /// concerns no entries.
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) len: u64,
    pub(super) crc: u32,
}

/// Record to be written into a frame.
pub(super) struct FrameRecord<'a> {
    pub(super) group: u64,
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) parts: &'a [Bytes],
    pub(super) len: u64,
}

/// An encoded frame.
pub(super) struct EncodedFrame {
    pub(super) parts: Vec<Bytes>,
    /// Byte position of each record in the frame.
    pub(super) record_positions: Vec<u64>,
    /// Length of the frame in bytes, a multiple of [`FRAME_ALIGN`].
    pub(super) len: u64,
    pub(super) digest: u32,
}

/// Returns the position of the first of `count` records in their frame.
pub(super) fn body_start(count: usize) -> u64 {
    (FRAME_HEADER_LEN + count * DESCRIPTOR_LEN + 4) as u64
}

/// Returns the padded size in bytes of a frame with `count` records of `body` bytes in total.
pub(super) fn padded_size(count: usize, body_len: u64) -> u64 {
    (body_start(count) + body_len + FOOTER_LEN as u64).next_multiple_of(FRAME_ALIGN)
}

/// Encodes a frame with the records `records`; `prev_digest` is the previous frame's digest. A frame without records
/// gets the flag `FLAG_SEAL`.
pub(super) fn encode(seed: CrcSeed, sync_seq: u64, prev_digest: u32, records: &[FrameRecord<'_>]) -> EncodedFrame {
    let body_len: u64 = records.iter().map(|p| p.len).sum();
    let header_len = FRAME_HEADER_LEN + records.len() * DESCRIPTOR_LEN + 4;

    let mut header = BytesMut::with_capacity(header_len);
    header.put_u32_le(MAGIC);
    header.put_u16_le(VERSION);
    header.put_u16_le(if records.is_empty() { FLAG_SEAL } else { 0 });
    header.put_u64_le(sync_seq);
    header.put_u32_le(prev_digest);
    header.put_u32_le(u32::try_from(records.len()).expect("record count fits in u32"));
    header.put_u64_le(body_len);

    let mut record_positions = Vec::with_capacity(records.len());
    let mut position = header_len as u64;
    for record in records {
        record_positions.push(position);
        position += record.len;
        let crc = record.parts.iter().fold(seed.0, |crc, part| crc32c::crc32c_append(crc, part));
        put_descriptor(
            &mut header,
            &RecordDescriptor {
                group: record.group,
                kind: record.kind,
                first: record.first,
                end: record.end,
                len: record.len,
                crc,
            },
        );
    }
    let header_crc = seed.crc(&header);
    header.put_u32_le(header_crc);

    let (mut trailer, digest) = encode_footer(seed, sync_seq, prev_digest, header_crc);
    let len = padded_size(records.len(), body_len);
    // The footer, and the padding after it.
    trailer.resize(usize::try_from(len - position).expect("footer and padding length fits in usize"), 0);

    let mut parts = Vec::with_capacity(2 + records.iter().map(|record| record.parts.len()).sum::<usize>());
    parts.push(header.freeze());
    parts.extend(records.iter().flat_map(|record| record.parts).cloned());
    parts.push(trailer.into());
    EncodedFrame { parts, record_positions, len, digest }
}

fn put_descriptor(out: &mut BytesMut, item: &RecordDescriptor) {
    out.put_u64_le(item.group);
    out.put_u64_le(item.first);
    out.put_u64_le(item.end);
    out.put_u64_le(item.len);
    out.put_u32_le(item.crc);
    out.put_u8(item.kind);
    out.put_bytes(0, 3);
}

pub(super) fn encode_footer(seed: CrcSeed, sync_seq: u64, prev_digest: u32, header_crc: u32) -> (Vec<u8>, u32) {
    let mut footer = Vec::with_capacity(FOOTER_LEN);
    footer.put_u64_le(sync_seq);
    footer.put_u32_le(prev_digest);
    footer.put_u32_le(header_crc);
    let crc = seed.crc(&footer);
    footer.put_u32_le(crc);
    (footer, crc)
}

/// Header and directory of a frame, verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) sync_seq: u64,
    pub(super) prev_digest: u32,
    pub(super) descriptors: Vec<RecordDescriptor>,
    /// Size in bytes of all that precedes the body: header, directory and their CRC.
    pub(super) body_start: usize,
    body_len: u64,
    crc: u32,
    digest: u32,
}

/// Whether `bytes` look like the start of a frame, whichever data directory and file wrote it.
pub(super) fn has_frame_magic(mut bytes: &[u8]) -> bool {
    bytes.len() >= FRAME_HEADER_LEN && bytes.get_u32_le() == MAGIC
}

/// Whether `bytes` are long enough for [`parse`] to judge the header and directory at their start.
pub(super) fn has_whole_header(bytes: &[u8]) -> bool {
    let Some(mut count) = bytes.get(20..24) else { return false };
    let directory_len = (count.get_u32_le() as usize).saturating_mul(DESCRIPTOR_LEN);
    !has_frame_magic(bytes) || bytes.len() >= directory_len.saturating_add(FRAME_HEADER_LEN + 4)
}

/// Result of looking for a frame at a position of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParsedHeader {
    /// A frame's header and directory, verified.
    Valid(FrameHeader),
    /// Bytes that do not verify as a frame.
    Invalid,
    /// A frame of a later release, with its format version. Recognised only if that release keeps the directory's CRC
    /// in the same place.
    UnsupportedVersion(u16),
}

/// Parses and verifies a frame's header and directory at the start of `bytes`.
pub(super) fn parse(seed: CrcSeed, bytes: &[u8]) -> ParsedHeader {
    let Some(mut header) = bytes.get(..FRAME_HEADER_LEN) else { return ParsedHeader::Invalid };
    if header.get_u32_le() != MAGIC {
        return ParsedHeader::Invalid;
    }

    let version = header.get_u16_le();
    let _flags = header.get_u16_le();
    let sync_seq = header.get_u64_le();
    let prev_digest = header.get_u32_le();
    let count = header.get_u32_le() as usize;
    let body_len = header.get_u64_le();

    let checksummed_len = count.saturating_mul(DESCRIPTOR_LEN).saturating_add(FRAME_HEADER_LEN);
    let Some(mut crc) = bytes.get(checksummed_len..checksummed_len.saturating_add(4)) else {
        return ParsedHeader::Invalid;
    };
    let crc = crc.get_u32_le();
    if crc != seed.crc(&bytes[..checksummed_len]) {
        return ParsedHeader::Invalid;
    }
    if !(1..=VERSION).contains(&version) {
        return ParsedHeader::UnsupportedVersion(version);
    }

    let (directory, _) = bytes[FRAME_HEADER_LEN..checksummed_len].as_chunks::<DESCRIPTOR_LEN>();
    let descriptors = Vec::from_iter(directory.iter().map(|descriptor| decode_descriptor(descriptor)));
    let sum = descriptors.iter().try_fold(0u64, |sum, i| sum.checked_add(i.len));
    if sum != Some(body_len) || body_len >= HEADER_FIELD_UPPER_BOUND || sync_seq >= HEADER_FIELD_UPPER_BOUND {
        return ParsedHeader::Invalid;
    }

    let (_, digest) = encode_footer(seed, sync_seq, prev_digest, crc);
    ParsedHeader::Valid(FrameHeader {
        sync_seq,
        prev_digest,
        descriptors,
        body_start: checksummed_len + 4,
        body_len,
        crc,
        digest,
    })
}

fn decode_descriptor(mut bytes: &[u8]) -> RecordDescriptor {
    let group = bytes.get_u64_le();
    let first = bytes.get_u64_le();
    let end = bytes.get_u64_le();
    let len = bytes.get_u64_le();
    RecordDescriptor { group, first, end, len, crc: bytes.get_u32_le(), kind: bytes.get_u8() }
}

impl FrameHeader {
    /// Returns the size of the whole frame in bytes, padding included.
    pub(super) fn size(&self) -> u64 {
        padded_size(self.descriptors.len(), self.body_len)
    }
    /// Returns the frame's digest, which the next frame must carry in its `prev_digest` field.
    pub(super) fn digest(&self) -> u32 {
        self.digest
    }
    /// Iterates over the frame's directory items, each with the byte position of its record in the frame.
    pub(super) fn records(&self) -> impl Iterator<Item = (RecordDescriptor, u64)> {
        let mut position = self.body_start as u64;
        self.descriptors.iter().map(move |item| {
            let start = position;
            position += item.len;
            (*item, start)
        })
    }
    /// Whether the footer verifies; `frame` has all bytes of the frame.
    pub(super) fn is_footer_valid(&self, seed: CrcSeed, frame: &[u8]) -> bool {
        let Ok(body_len) = usize::try_from(self.body_len) else { return false };
        let start = self.body_start + body_len;
        let (expected, _) = encode_footer(seed, self.sync_seq, self.prev_digest, self.crc);
        frame.get(start..start + FOOTER_LEN) == Some(&expected[..])
    }
}

/// Whether the bytes of a record match its directory item.
pub(super) fn is_record_valid(seed: CrcSeed, item: &RecordDescriptor, bytes: &[u8]) -> bool {
    bytes.len() as u64 == item.len && crc_matches(seed.crc(bytes), item.crc)
}

/// Whether a computed checksum matches the stored one; always true while the bug `CrcIgnored` is injected.
pub(super) fn crc_matches(computed: u32, stored: u32) -> bool {
    computed == stored || Bug::CrcIgnored.is_injected()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: (DirectoryId, u64) = (DirectoryId(7), 3);

    fn concat_parts(encoded: &EncodedFrame) -> Vec<u8> {
        encoded.parts.concat()
    }

    fn sample_frame() -> (EncodedFrame, Vec<Bytes>) {
        let bodies = [Bytes::from_static(b"small"), Bytes::from(vec![9; 40_000]), Bytes::from_static(b"tail")];
        let records: Vec<_> = bodies
            .iter()
            .enumerate()
            .map(|(i, b)| FrameRecord {
                group: i as u64,
                kind: 1,
                first: 10,
                end: 11,
                parts: std::slice::from_ref(b),
                len: b.len() as u64,
            })
            .collect();
        (encode(CrcSeed::new(SEED.0, SEED.1), 5, 77, &records), bodies.to_vec())
    }

    #[test]
    fn wal_frame_round_trips_without_copying_its_records() {
        let (encoded, bodies) = sample_frame();
        let bytes = concat_parts(&encoded);
        assert_eq!(bytes.len() as u64, encoded.len);
        assert_eq!(encoded.len % FRAME_ALIGN, 0);

        let is_shared = |body: &Bytes| encoded.parts.iter().any(|part| part.as_ptr() == body.as_ptr());
        assert!(bodies.iter().all(is_shared), "encoding must not copy records");

        let seed = CrcSeed::new(SEED.0, SEED.1);
        let ParsedHeader::Valid(header) = parse(seed, &bytes) else { panic!("expected a valid header") };
        assert_eq!((header.sync_seq, header.prev_digest, header.digest()), (5, 77, encoded.digest));
        assert!(header.is_footer_valid(seed, &bytes));
        for ((item, start), body) in header.records().zip(&bodies) {
            let start = usize::try_from(start).unwrap();
            let record = &bytes[start..start + body.len()];
            assert!(is_record_valid(seed, &item, record));
            assert_eq!(record, &body[..]);
        }
    }

    #[test]
    fn wal_frame_from_another_file_or_data_directory_is_rejected() {
        let bytes = concat_parts(&sample_frame().0);
        assert_eq!(parse(CrcSeed::new(SEED.0, SEED.1 + 1), &bytes), ParsedHeader::Invalid);
        assert_eq!(parse(CrcSeed::new(DirectoryId(8), SEED.1), &bytes), ParsedHeader::Invalid);
        assert_eq!(parse(CrcSeed::new(SEED.0, SEED.1), &[0; 4096]), ParsedHeader::Invalid);
    }

    #[test]
    fn wal_frame_parser_detects_every_single_bit_flip_in_the_header() {
        let bytes = concat_parts(&sample_frame().0);
        let seed = CrcSeed::new(SEED.0, SEED.1);
        let ParsedHeader::Valid(header) = parse(seed, &bytes) else { panic!("expected a valid header") };
        for bit in 0..header.body_start * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse(seed, &flipped), ParsedHeader::Invalid, "bit {bit}");
        }
    }
}
