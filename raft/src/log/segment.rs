//! Segments: files of applied entries of one group, each entry with its stamp (the offsets, timestamp and opaque note
//! that apply gave it). The last segment is *open* for writing; all others are *sealed*.
//!
//! ```text
//!  <first index>-<offset>-<term before>.seg, three times 16 hex digits, in groups/<group>-<replica>/
//!  header  magic u32 | version u16 | 0 ×2 | group u64 | replica u64 | first u64 | offset u64 | crc u32 | 0 ×20
//!  entry   len u32 | note len u32 | kind u8 | is reference u8 | 0 ×6 | term u64 | index u64 | offset u64 | offset_end u64
//!          | max_timestamp i64 | payload crc u32 | header crc u32 (over all but the payload, seeded by the owner)
//!          | note | payload, or a reference to it: WAL file u64 | position u64
//! ```
//! References to [shared files](super::sharing) occur only in a data directory of version 2 or 3.
//! Each write starts on a 4 KiB boundary, so an entry begins either where the previous one ended or at the next block.
//! Files of version 1 have no such gaps, unless a later release appended to them.
//! The file name holds all that start-up needs, so segments are not read then. Entries that were damaged before they
//! could be written are left out, until [a repair](super::repair) writes the segment again.
//!
//! * **Invariant:** no block of a segment is written again once it was synced: the entries in it may be the only copy.
//! * **Invariant:** a segment is never truncated below its recorded length; bytes past that length are ignored.
//! * **Invariant:** boundaries by size come from the apply loop, so they are equal on all replicas. Each replica may add
//!   its own for retention ([`Group::roll`](super::Group::roll)).

use super::{
    Applied, LogId,
    entry::{ReplicaKey, payload_crc},
    io::GROUPS_DIR,
};
use crate::{GroupId, ReplicaId, disk::BLOCK};
use bytes::{BufMut, Bytes, BytesMut};
use std::ops::Range;

/// Size of a segment file's header in bytes, and so the position of its first entry.
pub(super) const SEGMENT_HEADER_LEN: u64 = 64;
pub(super) const SEGMENT_ENTRY_HEADER_LEN: usize = 64;
pub(super) const REFERENCE_LEN: usize = 16;
/// Exclusive upper bound of positions in a shared file. No file reaches it, and adding a length to it cannot overflow.
pub(super) const POSITION_UPPER_BOUND: u64 = 1 << 62;
const MAGIC: u32 = 0x4753_5748;
/// Version of the segment format that is written; version 1 is read too.
pub(super) const VERSION: u16 = 2;

/// Suffix of the empty file that says that a segment has damage. Releases before 0.1.3 append it to the segment's own
/// name instead.
pub(super) const DAMAGED_SUFFIX: &str = ".damaged";
/// Suffix of a complete new version of a segment, whose name also holds its length.
const REPAIRED_SUFFIX: &str = ".repaired";

/// Metadata of a segment that is known without opening its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    /// Index of the first entry.
    pub(super) first: u64,
    /// Id of the entry just before the segment's first one; `None` at the beginning of the log.
    pub(super) base: Option<LogId>,
    /// Offset at which the segment begins.
    pub(super) offset: u64,
    /// Synced length in bytes. For a sealed segment found at start-up it is 0 until retention reads the file's length.
    pub(super) len: u64,
    /// Highest record timestamp of a sealed segment, once its index has been read.
    pub(super) max_timestamp: Option<i64>,
    /// Number of times that this process has rewritten the file, which moves its entries.
    pub(super) rewrites: u32,
}

/// A segment with the entries that it had at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentRange {
    pub(super) segment: Segment,
    pub(super) is_open: bool,
    /// Index after the last entry.
    pub(super) end: u64,
    /// Offset after the last record.
    pub(super) end_offset: u64,
    /// The group's count of segment resets at that moment.
    pub(super) resets: u32,
}

impl SegmentRange {
    pub(super) fn entries(&self) -> Range<u64> {
        self.segment.first..self.end
    }
}

/// Location and checksum of a payload in a shared file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PayloadRef {
    /// Sequence of the WAL file.
    pub(super) file: u64,
    pub(super) position: u64,
    pub(super) len: u32,
    pub(super) crc: u32,
}

impl PayloadRef {
    pub(super) fn range(&self) -> Range<u64> {
        self.position..self.position + u64::from(self.len)
    }
}

/// An entry as a segment holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredEntry {
    /// The entry; its payload is empty if there is a `reference`.
    pub(super) applied: Applied,
    pub(super) reference: Option<PayloadRef>,
    /// Byte position in the segment.
    pub(super) position: u64,
}

impl StoredEntry {
    pub(super) fn payload_len(&self) -> usize {
        self.reference.map_or(self.applied.entry.payload.len(), |reference| reference.len as usize)
    }
}

/// Directory of a replica's files.
pub(super) fn replica_dir(owner: ReplicaKey) -> String {
    format!("{GROUPS_DIR}/{:016x}-{:016x}", owner.group.0, owner.replica.0)
}

/// Parses the path of a replica's directory; `None` for other paths.
pub(super) fn parse_replica_dir(path: &str) -> Option<ReplicaKey> {
    let (group, replica) = path.strip_prefix(GROUPS_DIR)?.strip_prefix('/')?.split_once('-')?;
    let parse_hex = |digits| u64::from_str_radix(digits, 16).ok();
    let owner = ReplicaKey { group: GroupId(parse_hex(group)?), replica: ReplicaId(parse_hex(replica)?) };
    (replica_dir(owner) == path).then_some(owner)
}

/// Parses the first index of the segment that a file in a replica's directory belongs to.
pub(super) fn parse_first_index(name: &str) -> Option<u64> {
    u64::from_str_radix(name.get(..16)?, 16).ok()
}

/// Parses the first index in the name of a segment's index, base checkpoint, reference table or marker of damage.
pub(super) fn parse_companion(name: &str) -> Option<u64> {
    parse_first_index(name).filter(|_| matches!(&name[16..], ".index" | ".base" | ".refs" | DAMAGED_SUFFIX))
}

/// Returns the zeros that pad a write from `position` to the end of its disk block.
pub(super) fn padding(position: u64) -> Bytes {
    let len = position.next_multiple_of(BLOCK) - position;
    vec![0; usize::try_from(len).expect("padding is shorter than a block")].into()
}

impl Segment {
    /// Returns an empty segment that begins after the entry `base`, at `offset`.
    pub(super) fn starting_after(base: Option<LogId>, offset: u64) -> Self {
        let first = base.map_or(0, |b| b.index + 1);
        Self { first, base, offset, len: 0, max_timestamp: None, rewrites: 0 }
    }

    pub(super) fn path(&self, owner: ReplicaKey) -> String {
        let term = self.base.map_or(0, |b| b.term);
        format!("{}/{:016x}-{:016x}-{term:016x}.seg", replica_dir(owner), self.first, self.offset)
    }

    pub(super) fn index_path(&self, owner: ReplicaKey) -> String {
        format!("{}/{:016x}.index", replica_dir(owner), self.first)
    }

    pub(super) fn base_path(&self, owner: ReplicaKey) -> String {
        format!("{}/{:016x}.base", replica_dir(owner), self.first)
    }

    pub(super) fn table_path(&self, owner: ReplicaKey) -> String {
        format!("{}/{:016x}.refs", replica_dir(owner), self.first)
    }

    pub(super) fn damage_marker_path(&self, owner: ReplicaKey) -> String {
        format!("{}/{:016x}{DAMAGED_SUFFIX}", replica_dir(owner), self.first)
    }

    /// Returns the path under which a rewritten segment of `len` bytes waits until the WAL has recorded that length.
    pub(super) fn repaired_path(&self, owner: ReplicaKey, len: u64) -> String {
        format!("{}.{len:016x}{REPAIRED_SUFFIX}", self.path(owner))
    }

    /// Parses the name in a [`repaired_path`](Self::repaired_path); `None` for other files.
    pub(super) fn parse_repaired(name: &str) -> Option<Self> {
        let (name, len) = name.strip_suffix(REPAIRED_SUFFIX)?.rsplit_once('.')?;
        Some(Self { len: u64::from_str_radix(len, 16).ok()?, ..Self::parse(name)? })
    }

    /// Parses the name of a segment file; `None` for other files.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".seg")?.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let first = parts.next()??;
        let offset = parts.next()??;
        let term = parts.next()??;
        let base = first.checked_sub(1).map(|index| LogId { term, index });
        parts.next().is_none().then_some(Self::starting_after(base, offset))
    }
}

/// Encodes the header of a new segment file.
pub(super) fn encode_header(owner: ReplicaKey, segment: &Segment) -> Bytes {
    encode_header_with_version(VERSION, owner, segment)
}

fn encode_header_with_version(version: u16, owner: ReplicaKey, segment: &Segment) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    out.put_u32_le(MAGIC);
    out.put_u16_le(version);
    out.put_u16_le(0);
    out.put_u64_le(owner.group.0);
    out.put_u64_le(owner.replica.0);
    out.put_u64_le(segment.first);
    out.put_u64_le(segment.offset);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.put_bytes(0, 20);
    out.freeze()
}

pub(super) fn is_header_valid(bytes: &[u8], owner: ReplicaKey, segment: &Segment) -> bool {
    (1..=VERSION).any(|version| bytes == encode_header_with_version(version, owner, segment))
}

/// Appends an encoded applied entry to `parts`: its header with the note, then the payload's parts. Returns the encoded
/// length in bytes.
pub(super) fn encode_entry(owner: ReplicaKey, applied: &Applied, parts: &mut Vec<Bytes>) -> u64 {
    encode_entry_with_crc(owner, applied, payload_crc(&applied.entry.payload), parts)
}

/// Encodes an applied entry as `encode_entry` does, but with the CRC that its payload had when it was appended, so that
/// damage in memory since then is detected on reading.
pub(super) fn encode_entry_with_crc(
    owner: ReplicaKey,
    applied: &Applied,
    payload_crc: u32,
    parts: &mut Vec<Bytes>,
) -> u64 {
    let payload = &applied.entry.payload;
    let len = u32::try_from(payload.len()).expect("entry length fits in u32");
    let header = encode_entry_header(owner, applied, len, payload_crc, &[]);
    let encoded_len = header.len() + payload.len();
    parts.push(header);
    parts.extend(payload.parts().iter().cloned());
    encoded_len as u64
}

/// Encodes an applied entry as `encode_entry` does, but with a reference in place of its payload.
pub(super) fn encode_reference(
    owner: ReplicaKey,
    applied: &Applied,
    reference: PayloadRef,
    parts: &mut Vec<Bytes>,
) -> u64 {
    let location = [reference.file.to_le_bytes(), reference.position.to_le_bytes()];
    let header = encode_entry_header(owner, applied, reference.len, reference.crc, location.as_flattened());
    let encoded_len = header.len();
    parts.push(header);
    encoded_len as u64
}

/// Encodes all of an entry but its payload; `reference` is empty if the payload follows.
fn encode_entry_header(owner: ReplicaKey, applied: &Applied, len: u32, payload_crc: u32, reference: &[u8]) -> Bytes {
    let Applied { entry, stamp } = applied;
    let mut out = BytesMut::with_capacity(SEGMENT_ENTRY_HEADER_LEN + stamp.note.len() + reference.len());
    out.put_u32_le(len);
    out.put_u32_le(u32::try_from(stamp.note.len()).expect("note length fits in u32"));
    out.put_u8(entry.kind);
    out.put_u8(u8::from(!reference.is_empty()));
    out.put_bytes(0, 6);
    out.put_u64_le(entry.term);
    out.put_u64_le(entry.index);
    out.put_u64_le(stamp.offset);
    out.put_u64_le(stamp.offset_end);
    out.put_i64_le(stamp.max_timestamp);
    out.put_u32_le(payload_crc);

    let crc = [&out[..], &stamp.note, reference].into_iter().fold(owner.crc_seed(), crc32c::crc32c_append);
    out.put_u32_le(crc);
    out.extend_from_slice(&stamp.note);
    out.extend_from_slice(reference);
    out.freeze()
}
