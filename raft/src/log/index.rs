//! The sparse index of a segment: one point per *block* of about 32 KiB of entries, or of 8 references to shared
//! files. It is derived data: an index file that does not verify is rebuilt from the segment.
//!
//! ```text
//!  magic u32 | version u16 | 0 ×2 | first u64 | bytes u64 | count u32 | 0 ×4
//!  | count × ( index u64 | offset u64 | max_timestamp i64 | position u64 ) | crc u32
//! ```

use super::Stamp;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of a segment file's header in bytes, and so the position of its first entry.
pub(super) const SEGMENT_HEADER_LEN: u64 = 64;

/// Distance between two index points, in bytes of the segment.
const INDEX_INTERVAL_BYTES: u64 = 32 << 10;
/// Distance in entries from which a reference gets a point. References are short, so a read would otherwise verify
/// hundreds of them before its first entry.
const INDEX_INTERVAL_REFERENCES: u64 = 8;
const MAGIC: u32 = 0x4953_5748;
const VERSION: u16 = 1;
const INDEX_HEADER_LEN: usize = 32;
const INDEX_POINT_LEN: usize = 32;

/// A point of the index: the first entry of a block, and the highest timestamp in the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexPoint {
    pub(super) index: u64,
    pub(super) offset: u64,
    pub(super) max_timestamp: i64,
    pub(super) position: u64,
}

/// The sparse index of one segment: its points in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SparseIndex {
    pub(super) points: Vec<IndexPoint>,
}

impl SparseIndex {
    /// Adds the next entry, which starts at `position` of the segment and may hold a reference instead of its payload.
    pub(super) fn add(&mut self, stamp: &Stamp, position: u64, is_reference: bool) {
        let is_in_block = |point: &IndexPoint| {
            position - point.position < INDEX_INTERVAL_BYTES
                && (!is_reference || stamp.index.saturating_sub(point.index) < INDEX_INTERVAL_REFERENCES)
        };
        match self.points.last_mut() {
            Some(last) if is_in_block(last) => last.max_timestamp = last.max_timestamp.max(stamp.max_timestamp),
            _ => self.points.push(IndexPoint {
                index: stamp.index,
                offset: stamp.offset,
                max_timestamp: stamp.max_timestamp,
                position,
            }),
        }
    }

    /// Returns the byte position in the segment from which to scan for the entry `index`.
    pub(super) fn position_of_index(&self, index: u64) -> u64 {
        self.position_before(self.points.partition_point(|point| point.index <= index))
    }

    /// Returns the byte position in the segment from which to scan for a record offset. If points share an offset the
    /// last is used: the entries between them have no records.
    pub(super) fn position_of_offset(&self, offset: u64) -> u64 {
        self.position_before(self.points.partition_point(|point| point.offset <= offset))
    }

    fn position_before(&self, point_index: usize) -> u64 {
        point_index.checked_sub(1).map_or(SEGMENT_HEADER_LEN, |i| self.points[i].position)
    }

    /// Position of the first block with a timestamp at or above `timestamp`; `None` when there is none.
    pub(super) fn position_of_time(&self, timestamp: i64) -> Option<u64> {
        self.points.iter().find(|point| point.max_timestamp >= timestamp).map(|point| point.position)
    }

    /// Encodes the index file of a segment that starts at index `first` and has `bytes` bytes.
    pub(super) fn encode(&self, first: u64, bytes: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(INDEX_HEADER_LEN + self.points.len() * INDEX_POINT_LEN + 4);
        out.put_u32_le(MAGIC);
        out.put_u16_le(VERSION);
        out.put_u16_le(0);
        out.put_u64_le(first);
        out.put_u64_le(bytes);
        out.put_u32_le(u32::try_from(self.points.len()).expect("index point count fits in u32"));
        out.put_u32_le(0);

        for point in &self.points {
            out.put_u64_le(point.index);
            out.put_u64_le(point.offset);
            out.put_i64_le(point.max_timestamp);
            out.put_u64_le(point.position);
        }

        let crc = crc32c::crc32c(&out);
        out.put_u32_le(crc);
        out.freeze()
    }

    /// Decodes an index file; `None` when it is damaged, or not that of a segment that starts at `first` and has
    /// `segment_bytes` bytes.
    pub(super) fn decode(bytes: &Bytes, first: u64, segment_bytes: u64) -> Option<Self> {
        let body_len = bytes.len().checked_sub(4)?;
        if (&bytes[body_len..]).get_u32_le() != crc32c::crc32c(&bytes[..body_len]) {
            return None;
        }

        let mut reader = bytes.slice(..body_len);
        let is_supported =
            reader.try_get_u32_le().ok()? == MAGIC && reader.try_get_u32_le().ok()? == u32::from(VERSION);
        let is_same_segment = reader.try_get_u64_le().ok()? == first && reader.try_get_u64_le().ok()? == segment_bytes;
        let count = reader.try_get_u64_le().ok()?;
        if !is_supported || !is_same_segment || Some(reader.len() as u64) != count.checked_mul(INDEX_POINT_LEN as u64) {
            return None;
        }

        let points = (0..count).map(|_| IndexPoint {
            index: reader.get_u64_le(),
            offset: reader.get_u64_le(),
            max_timestamp: reader.get_i64_le(),
            position: reader.get_u64_le(),
        });
        Some(Self { points: points.collect() })
    }
}
