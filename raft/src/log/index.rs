//! The sparse index of a segment: one point per *block* of about 32 KiB of entries, or of 8 references to shared
//! files. Each write to the segment appends its points to the index file. That file is derived data and is not synced:
//! the part of a segment that it does not cover is scanned.
//!
//! ```text
//!  version 2  ( index u64 | offset u64 | max_timestamp i64 | position u64 | index after the block u64 | 0 ×4
//!             | crc u32, seeded by the owner )…
//!  version 1  magic u32 | version u16 | 0 ×2 | first u64 | bytes u64 | count u32 | 0 ×4
//!             | count × ( index u64 | offset u64 | max_timestamp i64 | position u64 ) | crc u32
//! ```
//! Only sealed segments have a file of version 1.

use super::{Stamp, entry::ReplicaKey};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::ops::Range;

/// Distance between two index points, in bytes of the segment.
const INDEX_INTERVAL_BYTES: u64 = 32 << 10;
/// Distance in entries from which a reference gets a point. References are short, so a read would otherwise verify
/// hundreds of them before its first entry.
const INDEX_INTERVAL_REFERENCES: u64 = 8;
/// Size of a point in a file of version 2.
pub(super) const STORED_POINT_LEN: usize = 48;
const V1_MAGIC: u32 = 0x4953_5748;
const V1_POINT_LEN: usize = 32;
/// The position of a point that stands for damaged entries.
const NO_POSITION: u64 = u64::MAX;

/// A point of the index: the first entry of a block, and the highest timestamp in the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexPoint {
    pub(super) index: u64,
    pub(super) offset: u64,
    pub(super) max_timestamp: i64,
    pub(super) position: u64,
}

impl IndexPoint {
    fn read(reader: &mut impl Buf) -> Self {
        Self {
            index: reader.get_u64_le(),
            offset: reader.get_u64_le(),
            max_timestamp: reader.get_i64_le(),
            position: reader.get_u64_le(),
        }
    }
}

/// The sparse index of consecutive entries of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SparseIndex {
    /// Ascending.
    pub(super) points: Vec<IndexPoint>,
    /// Index after the last entry that is covered.
    pub(super) end: u64,
}

impl SparseIndex {
    pub(super) fn starting_at(first: u64) -> Self {
        Self { points: Vec::new(), end: first }
    }

    /// Adds the next entry, which starts at `position` of the segment and may hold a reference instead of its payload.
    pub(super) fn add(&mut self, stamp: &Stamp, position: u64, is_reference: bool) {
        debug_assert_eq!(stamp.index, self.end, "an index covers consecutive entries");
        let is_in_block = |point: &IndexPoint| {
            position.checked_sub(point.position).is_some_and(|distance| distance < INDEX_INTERVAL_BYTES)
                && (!is_reference || stamp.index - point.index < INDEX_INTERVAL_REFERENCES)
        };
        let Stamp { index, offset, max_timestamp, .. } = *stamp;
        match self.points.last_mut() {
            Some(last) if is_in_block(last) => last.max_timestamp = last.max_timestamp.max(max_timestamp),
            _ => self.points.push(IndexPoint { index, offset, max_timestamp, position }),
        }
        self.end = index + 1;
    }

    /// Adds damaged entries that begin at `offset`. They may have any timestamp, and the next entry begins a block.
    pub(super) fn add_damaged(&mut self, entries: Range<u64>, offset: u64) {
        debug_assert_eq!(entries.start, self.end, "an index covers consecutive entries");
        self.points.push(IndexPoint { index: entries.start, offset, max_timestamp: i64::MAX, position: NO_POSITION });
        self.end = entries.end;
    }

    /// Returns the first block that may hold an entry from `index` on, with records from `offset` on, and with a
    /// timestamp of at least `timestamp`. Of points that share an offset, only the last has records.
    pub(super) fn find(&self, index: u64, offset: Option<u64>, timestamp: Option<i64>) -> Option<IndexPoint> {
        let is_passed = |point: &IndexPoint| point.index <= index || Some(point.offset) <= offset;
        let from = self.points.partition_point(is_passed).saturating_sub(1);
        self.points[from..].iter().find(|point| Some(point.max_timestamp) >= timestamp).copied()
    }

    pub(super) fn max_timestamp(&self) -> i64 {
        self.points.iter().map(|point| point.max_timestamp).max().unwrap_or(-1)
    }

    /// Encodes the points, to be appended to an index file.
    pub(super) fn encode(&self, owner: ReplicaKey) -> Bytes {
        let mut out = BytesMut::with_capacity(self.points.len() * STORED_POINT_LEN);
        let ends = self.points.iter().skip(1).map(|next| next.index).chain([self.end]);
        for (point, end) in self.points.iter().zip(ends) {
            let start = out.len();
            out.put_u64_le(point.index);
            out.put_u64_le(point.offset);
            out.put_i64_le(point.max_timestamp);
            out.put_u64_le(point.position);
            out.put_u64_le(end);
            out.put_u32_le(0);
            let crc = crc32c::crc32c_append(owner.crc_seed(), &out[start..]);
            out.put_u32_le(crc);
        }
        out.freeze()
    }

    /// Adds the valid points of an index file that continue this index without a gap, for entries below `end`.
    pub(super) fn extend_from_file(&mut self, owner: ReplicaKey, bytes: &[u8], end: u64) {
        let kept = self.points.len();
        for stored in bytes.as_chunks::<STORED_POINT_LEN>().0 {
            let (mut reader, mut crc) = stored.split_at(STORED_POINT_LEN - 4);
            if crc.get_u32_le() != crc32c::crc32c_append(owner.crc_seed(), reader) {
                continue;
            }
            let point = IndexPoint::read(&mut reader);
            let block_end = reader.get_u64_le();

            // A write that the WAL has not recorded is repeated, and the later points replace its own.
            if let Ok(at) = self.points[kept..].binary_search_by_key(&point.index, |point| point.index) {
                self.points.truncate(kept + at);
                self.end = point.index;
            }
            if point.index == self.end && (point.index + 1..=end).contains(&block_end) {
                self.points.push(point);
                self.end = block_end;
            }
        }
    }

    /// Decodes an index file of version 1; `None` when it is damaged, or not that of a segment with these entries and
    /// `segment_bytes` bytes.
    pub(super) fn decode_v1(bytes: &[u8], entries: Range<u64>, segment_bytes: u64) -> Option<Self> {
        let (mut reader, crc) = bytes.split_last_chunk()?;
        if !Self::is_v1(bytes) || u32::from_le_bytes(*crc) != crc32c::crc32c(reader) {
            return None;
        }

        let mut field = || reader.try_get_u64_le().ok();
        let (_, first, len, count) = (field()?, field()?, field()?, field()?);
        if (first, len) != (entries.start, segment_bytes)
            || Some(reader.len() as u64) != count.checked_mul(V1_POINT_LEN as u64)
        {
            return None;
        }
        Some(Self { points: (0..count).map(|_| IndexPoint::read(&mut reader)).collect(), end: entries.end })
    }

    pub(super) fn is_v1(bytes: &[u8]) -> bool {
        bytes.starts_with([V1_MAGIC.to_le_bytes(), 1_u32.to_le_bytes()].as_flattened())
    }
}
