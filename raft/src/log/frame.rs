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
pub(super) const ALIGN: u64 = BLOCK;
pub(super) const HEADER: usize = 32;
pub(super) const ITEM: usize = 40;
const FOOTER: usize = 20;
const MAGIC: u32 = 0x4657_5748;
/// Version of the frame format. Version 2 added the records `FAULTY` and `APPLIED`; version 1 is read too.
pub(super) const VERSION: u16 = 2;
/// Flag of a seal: an empty frame, which only proves that the frame before it was synced.
const SEAL: u16 = 1;
/// Exclusive upper bound of a frame's body length in bytes and of `sync_seq` (the flush's number). No real log reaches
/// it, and sums of values below it cannot overflow.
const END: u64 = 1 << 48;

/// Seed of the CRCs in one WAL file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seed(u32);

impl Seed {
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
pub(super) struct Item {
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
pub(super) struct Piece<'a> {
    pub(super) group: u64,
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) parts: &'a [Bytes],
    pub(super) len: u64,
}

/// An encoded frame.
pub(super) struct Encoded {
    pub(super) parts: Vec<Bytes>,
    /// Byte position of each record in the frame.
    pub(super) starts: Vec<u64>,
    /// Length of the frame in bytes, a multiple of [`ALIGN`].
    pub(super) len: u64,
    pub(super) digest: u32,
}

/// Returns the padded size in bytes of a frame with `count` records of `body` bytes in total.
pub(super) fn size(count: usize, body: u64) -> u64 {
    ((HEADER + count * ITEM + 4 + FOOTER) as u64 + body).next_multiple_of(ALIGN)
}

/// Encodes a frame with the records `records`; `prev_digest` is the previous frame's digest. A frame without records
/// gets the flag `SEAL`.
pub(super) fn encode(seed: Seed, sync_seq: u64, before: u32, pieces: &[Piece<'_>]) -> Encoded {
    let body: u64 = pieces.iter().map(|p| p.len).sum();
    let front = HEADER + pieces.len() * ITEM + 4;

    let mut head = BytesMut::with_capacity(front);
    head.put_u32_le(MAGIC);
    head.put_u16_le(VERSION);
    head.put_u16_le(if pieces.is_empty() { SEAL } else { 0 });
    head.put_u64_le(sync_seq);
    head.put_u32_le(before);
    head.put_u32_le(u32::try_from(pieces.len()).expect("record count fits in u32"));
    head.put_u64_le(body);

    let mut starts = Vec::with_capacity(pieces.len());
    let mut at = front as u64;
    for piece in pieces {
        starts.push(at);
        at += piece.len;
        let crc = piece.parts.iter().fold(seed.0, |crc, part| crc32c::crc32c_append(crc, part));
        put_item(
            &mut head,
            &Item { group: piece.group, kind: piece.kind, first: piece.first, end: piece.end, len: piece.len, crc },
        );
    }
    let header_crc = seed.crc(&head);
    head.put_u32_le(header_crc);

    let (mut end, digest) = footer(seed, sync_seq, before, header_crc);
    let len = size(pieces.len(), body);
    // The footer, and the padding after it.
    end.resize(usize::try_from(len - at).expect("footer and padding length fits in usize"), 0);

    let mut parts = vec![head.freeze()];
    parts.extend(pieces.iter().flat_map(|piece| piece.parts).cloned());
    parts.push(end.into());
    Encoded { parts, starts, len, digest }
}

fn put_item(into: &mut BytesMut, item: &Item) {
    into.put_u64_le(item.group);
    into.put_u64_le(item.first);
    into.put_u64_le(item.end);
    into.put_u64_le(item.len);
    into.put_u32_le(item.crc);
    into.put_u8(item.kind);
    into.put_bytes(0, 3);
}

pub(super) fn footer(seed: Seed, sync_seq: u64, before: u32, header_crc: u32) -> (Vec<u8>, u32) {
    let mut footer = Vec::with_capacity(FOOTER);
    footer.put_u64_le(sync_seq);
    footer.put_u32_le(before);
    footer.put_u32_le(header_crc);
    let crc = seed.crc(&footer);
    footer.put_u32_le(crc);
    (footer, crc)
}

/// Header and directory of a frame, verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) sync_seq: u64,
    pub(super) before: u32,
    pub(super) items: Vec<Item>,
    /// Size in bytes of all that precedes the body: header, directory and their CRC.
    pub(super) front: usize,
    body: u64,
    crc: u32,
    digest: u32,
}

/// Whether `bytes` look like the start of a frame, whichever data directory and file wrote it.
pub(super) fn looks_like_one(mut bytes: &[u8]) -> bool {
    bytes.len() >= HEADER && bytes.get_u32_le() == MAGIC
}

/// Result of looking for a frame at a position of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Front {
    /// A frame's header and directory, verified.
    Good(Header),
    /// Bytes that do not verify as a frame.
    Bad,
    /// A frame of a later release, with its format version. Recognised only if that release keeps the directory's CRC
    /// in the same place.
    Version(u16),
}

/// Parses and verifies a frame's header and directory at the start of `bytes`.
pub(super) fn parse(seed: Seed, bytes: &[u8]) -> Front {
    let Some(mut head) = bytes.get(..HEADER) else { return Front::Bad };
    if head.get_u32_le() != MAGIC {
        return Front::Bad;
    }

    let version = head.get_u16_le();
    let _flags = head.get_u16_le();
    let sync_seq = head.get_u64_le();
    let before = head.get_u32_le();
    let count = head.get_u32_le() as usize;
    let body = head.get_u64_le();

    let covered = count.saturating_mul(ITEM).saturating_add(HEADER);
    let Some(mut crc) = bytes.get(covered..covered.saturating_add(4)) else { return Front::Bad };
    let crc = crc.get_u32_le();
    if crc != seed.crc(&bytes[..covered]) {
        return Front::Bad;
    }
    if !(1..=VERSION).contains(&version) {
        return Front::Version(version);
    }

    let items: Vec<Item> = bytes[HEADER..covered].chunks_exact(ITEM).map(item).collect();
    let sum = items.iter().try_fold(0u64, |sum, i| sum.checked_add(i.len));
    if sum != Some(body) || body >= END || sync_seq >= END {
        return Front::Bad;
    }

    let (_, digest) = footer(seed, sync_seq, before, crc);
    Front::Good(Header { sync_seq, before, items, front: covered + 4, body, crc, digest })
}

fn item(mut bytes: &[u8]) -> Item {
    let group = bytes.get_u64_le();
    let first = bytes.get_u64_le();
    let end = bytes.get_u64_le();
    let len = bytes.get_u64_le();
    Item { group, first, end, len, crc: bytes.get_u32_le(), kind: bytes.get_u8() }
}

impl Header {
    /// Returns the size of the whole frame in bytes, padding included.
    pub(super) fn size(&self) -> u64 {
        size(self.items.len(), self.body)
    }
    /// Returns the frame's digest, which the next frame must carry in its `prev_digest` field.
    pub(super) fn digest(&self) -> u32 {
        self.digest
    }
    /// Iterates over the frame's directory items, each with the byte position of its record in the frame.
    pub(super) fn records(&self) -> impl Iterator<Item = (Item, u64)> {
        let mut at = self.front as u64;
        self.items.iter().map(move |item| {
            let start = at;
            at += item.len;
            (*item, start)
        })
    }
    /// Whether the footer verifies; `frame` has all bytes of the frame.
    pub(super) fn footer_verifies(&self, seed: Seed, frame: &[u8]) -> bool {
        let Ok(body) = usize::try_from(self.body) else { return false };
        let start = self.front + body;
        let (expected, _) = footer(seed, self.sync_seq, self.before, self.crc);
        frame.get(start..start + FOOTER) == Some(&expected[..])
    }
}

/// Whether the bytes of a record match its directory item.
pub(super) fn record_verifies(seed: Seed, item: &Item, bytes: &[u8]) -> bool {
    bytes.len() as u64 == item.len && same_crc(seed.crc(bytes), item.crc)
}

/// Whether a computed checksum matches the stored one; always true while the bug `CrcIgnored` is injected.
pub(super) fn same_crc(found: u32, written: u32) -> bool {
    found == written || Bug::CrcIgnored.is_injected()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: (DirectoryId, u64) = (DirectoryId(7), 3);

    fn bytes_of(encoded: &Encoded) -> Vec<u8> {
        encoded.parts.concat()
    }

    fn sample() -> (Encoded, Vec<Bytes>) {
        let bodies = [Bytes::from_static(b"small"), Bytes::from(vec![9; 40_000]), Bytes::from_static(b"tail")];
        let pieces: Vec<_> = bodies
            .iter()
            .enumerate()
            .map(|(i, b)| Piece {
                group: i as u64,
                kind: 1,
                first: 10,
                end: 11,
                parts: std::slice::from_ref(b),
                len: b.len() as u64,
            })
            .collect();
        (encode(Seed::new(SEED.0, SEED.1), 5, 77, &pieces), bodies.to_vec())
    }

    #[test]
    fn a_frame_reads_back_and_copies_no_record() {
        let (encoded, bodies) = sample();
        let bytes = bytes_of(&encoded);
        assert_eq!(bytes.len() as u64, encoded.len);
        assert_eq!(encoded.len % ALIGN, 0);

        let shared = |body: &Bytes| encoded.parts.iter().any(|part| part.as_ptr() == body.as_ptr());
        assert!(bodies.iter().all(shared), "encoding must not copy records");

        let seed = Seed::new(SEED.0, SEED.1);
        let Front::Good(header) = parse(seed, &bytes) else { panic!("expected a valid header") };
        assert_eq!((header.sync_seq, header.before, header.digest()), (5, 77, encoded.digest));
        assert!(header.footer_verifies(seed, &bytes));
        for ((item, start), body) in header.records().zip(&bodies) {
            let start = usize::try_from(start).unwrap();
            let record = &bytes[start..start + body.len()];
            assert!(record_verifies(seed, &item, record));
            assert_eq!(record, &body[..]);
        }
    }

    #[test]
    fn another_file_name_or_directory_never_verifies() {
        let bytes = bytes_of(&sample().0);
        assert_eq!(parse(Seed::new(SEED.0, SEED.1 + 1), &bytes), Front::Bad);
        assert_eq!(parse(Seed::new(DirectoryId(8), SEED.1), &bytes), Front::Bad);
        assert_eq!(parse(Seed::new(SEED.0, SEED.1), &[0; 4096]), Front::Bad);
    }

    #[test]
    fn each_flipped_bit_of_the_front_shows() {
        let bytes = bytes_of(&sample().0);
        let seed = Seed::new(SEED.0, SEED.1);
        let Front::Good(header) = parse(seed, &bytes) else { panic!("expected a valid header") };
        for bit in 0..header.front * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse(seed, &flipped), Front::Bad, "bit {bit}");
        }
    }
}
