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
//! References to [shared files](super::sharing) occur only in a data directory of version 2, in segments of any version.
//! Each write starts on a 4 KiB boundary, so an entry begins either where the previous one ended or at the next block.
//! Files of version 1 have no such gaps, unless a later release appended to them.
//! The file name holds all that start-up needs, so sealed segments are not opened then. The index file beside a segment
//! is derived data: if it is missing or does not verify, the index is rebuilt from the segment.
//!
//! * **Invariant:** no block of a segment is written again once it was synced: the entries in it may be the only copy.
//! * **Invariant:** a segment is never truncated below its recorded length; bytes past that length are ignored.
//! * **Invariant:** boundaries by size come from the apply loop, so they are equal on all replicas. Each replica may add
//!   its own for retention ([`Group::roll`](super::Group::roll)).

use super::{
    Applied, Entry, LogId, Stamp,
    entry::{INDEX_UPPER_BOUND, ReplicaKey, payload_crc},
    frame::crc_matches,
    index::{SEGMENT_HEADER_LEN, SparseIndex},
    io::{GROUPS_DIR, corruption_error},
};
use crate::{
    GroupId, ReplicaId,
    disk::{BLOCK, Disk, File},
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::{io, ops::Range, sync::Arc};

const SEGMENT_ENTRY_HEADER_LEN: usize = 64;
const REFERENCE_LEN: usize = 16;
/// Exclusive upper bound of positions in a shared file. No file reaches it, and adding a length to it cannot overflow.
pub(super) const POSITION_UPPER_BOUND: u64 = 1 << 62;
const MAGIC: u32 = 0x4753_5748;
/// Version of the segment format that is written; version 1 is read too.
pub(super) const VERSION: u16 = 2;
/// Size of one read from a segment in bytes.
const READ_CHUNK_BYTES: usize = 256 << 10;
/// Size of the first read from a segment with references, which is enough for 2 MiB of their payloads.
const REFERENCES_CHUNK_BYTES: usize = 16 << 10;

/// Suffix of the file name of a damaged segment.
pub(super) const DAMAGED_SUFFIX: &str = ".damaged";

/// Metadata of a segment that is known without opening its file.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    /// Index of the first entry.
    pub(super) first: u64,
    /// Id of the entry just before the segment's first one; `None` at the beginning of the log.
    pub(super) base: Option<LogId>,
    /// Offset at which the segment begins.
    pub(super) offset: u64,
    /// Synced length in bytes. For a sealed segment found at start-up it is 0 until retention reads the file's length.
    pub(super) len: u64,
    /// Sparse index, once it was built or read.
    pub(super) index: Option<Arc<SparseIndex>>,
    /// Whether the segment is damaged and waits for entries from a peer.
    pub(super) damaged: bool,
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

impl Segment {
    /// Returns an empty segment that begins after the entry `base`, at `offset`.
    pub(super) fn starting_after(base: Option<LogId>, offset: u64) -> Self {
        let index = Some(Arc::new(SparseIndex::default()));
        let first = base.map_or(0, |b| b.index + 1);
        Self { first, base, offset, len: 0, index, damaged: false }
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

    /// Parses the name of a segment file; `None` for other files.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (name, damaged) = name.strip_suffix(DAMAGED_SUFFIX).map_or((name, false), |name| (name, true));
        let mut parts = name.strip_suffix(".seg")?.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let first = parts.next()??;
        let offset = parts.next()??;
        let term = parts.next()??;
        let base = first.checked_sub(1).map(|index| LogId { term, index });
        parts.next().is_none().then_some(Self { first, base, offset, len: 0, index: None, damaged })
    }

    /// Whether `entries` are exactly the content of this segment, given the segment `next` that follows it: their
    /// indexes, terms and offsets must lead without a gap from the start of this segment to the start of `next`.
    pub(super) fn consists_of_entries(&self, next: &Segment, entries: &[Applied]) -> bool {
        let mut last = self.base;
        let mut offset = self.offset;
        for Applied { entry, stamp } in entries {
            let index = last.map_or(0, |last| last.index + 1);
            let continues = (entry.index, stamp.index, stamp.offset) == (index, index, offset)
                && last.is_none_or(|last| last.term <= entry.term)
                && stamp.offset <= stamp.offset_end;
            if !continues {
                return false;
            }
            last = Some(LogId { term: entry.term, index });
            offset = stamp.offset_end;
        }
        !entries.is_empty() && (last, offset) == (next.base, next.offset)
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

fn check_header(bytes: &[u8], owner: ReplicaKey, segment: &Segment, path: &str) -> io::Result<()> {
    if (1..=VERSION).any(|version| bytes == encode_header_with_version(version, owner, segment)) {
        return Ok(());
    }
    let version = bytes.get(4..6).map_or(0, |mut b| b.get_u16_le());
    Err(corruption_error(format!("{path}: segment header mismatch (version {version}, this release writes {VERSION})")))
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

/// A reader that iterates over a segment's entries.
pub(super) struct SegmentCursor {
    file: Arc<dyn File>,
    owner: ReplicaKey,
    path: String,
    position: u64,
    end: u64,
    /// Whether the segment is sealed, in which case its file may end with padding.
    sealed: bool,
    buffer: Bytes,
    /// Size of the next read, unless an entry is longer.
    chunk_bytes: usize,
    /// Index of the last entry that was read.
    last_index: Option<u64>,
}

impl SegmentCursor {
    /// Opens a cursor at the byte `position` of an entry (0: the first entry). If the segment is open, only its
    /// synced length is read.
    pub(super) async fn open(
        disk: &dyn Disk,
        owner: ReplicaKey,
        segment: &Segment,
        is_open: bool,
        position: u64,
    ) -> io::Result<Self> {
        let path = segment.path(owner);
        let file = disk.open(&path, false).await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => corruption_error(format!("{path} is missing")),
            _ => error,
        })?;

        let len = file.len().await?;
        if is_open && len < segment.len {
            return Err(corruption_error(format!("{path} is truncated: {len} bytes, expected {}", segment.len)));
        }
        let end = if is_open { segment.len } else { len };

        check_header(&file.read_at(0, 64).await?, owner, segment, &path)?;
        let position = position.max(SEGMENT_HEADER_LEN);
        let chunk_bytes = READ_CHUNK_BYTES;
        Ok(Self {
            file,
            owner,
            path,
            position,
            end,
            sealed: !is_open,
            buffer: Bytes::new(),
            chunk_bytes,
            last_index: None,
        })
    }

    /// Begins with a short read, because the entries are probably references.
    pub(super) fn expect_references(&mut self) {
        self.chunk_bytes = REFERENCES_CHUNK_BYTES;
    }

    async fn fill_buffer(&mut self, needed: usize) -> io::Result<()> {
        let remaining = usize::try_from(self.end - self.position).unwrap_or(usize::MAX);
        if needed > remaining {
            return Err(self.corrupt_entry_error("is truncated"));
        }
        if self.buffer.len() < needed {
            self.buffer = self.file.read_at(self.position, needed.max(self.chunk_bytes).min(remaining)).await?;
            self.chunk_bytes = READ_CHUNK_BYTES.min(4 * self.chunk_bytes);
        }
        if self.buffer.len() < needed { Err(self.corrupt_entry_error("is truncated")) } else { Ok(()) }
    }

    fn corrupt_entry_error(&self, problem: &str) -> io::Error {
        corruption_error(format!("{}: entry at byte {} {problem}", self.path, self.position))
    }

    /// Returns the unverified payload length of the next entry, without reading the payload; 0 at the end.
    pub(super) async fn peek_len(&self) -> io::Result<usize> {
        let padding_len = usize::try_from(self.position.next_multiple_of(BLOCK) - self.position)
            .expect("padding is shorter than a block");
        let needed = padding_len + size_of::<u32>();
        let mut header = match self.buffer.len() < needed && self.position < self.end {
            true => self.file.read_at(self.position, needed).await?,
            false => self.buffer.clone(),
        };
        // Zeros up to the next block are the padding of a write.
        if header.get(..padding_len).is_some_and(|rest| rest.iter().all(|byte| *byte == 0)) {
            header.advance(padding_len);
        }
        Ok(header.try_get_u32_le().map_or(0, |len| len as usize))
    }

    /// Reads and verifies the next entry. A reference is not followed.
    pub(super) async fn next(&mut self) -> io::Result<Option<StoredEntry>> {
        while let Some(entry) = self.read_entry_skipping_padding().await? {
            let index = entry.applied.entry.index;
            // The first release appended within the last block. Entries that it wrote there without recording them in
            // the WAL are repeated from the next block on: skip the duplicates.
            if self.last_index.is_none_or(|last| index > last) {
                self.last_index = Some(index);
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    async fn read_entry_skipping_padding(&mut self) -> io::Result<Option<StoredEntry>> {
        if self.position >= self.end {
            return Ok(None);
        }
        let error = match self.read_entry().await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
            other => return other.map(Some),
        };

        let next = self.position.next_multiple_of(BLOCK);
        let Some(last) = self.last_index.filter(|_| next > self.position) else { return Err(error) };
        if next >= self.end {
            // A sealed segment may end with padding. The caller checks that no entry is missing.
            return if self.sealed { Ok(None) } else { Err(error) };
        }

        let padding_len = usize::try_from(next - self.position).expect("padding is shorter than a block");
        self.buffer.advance(padding_len.min(self.buffer.len()));
        self.position = next;
        match self.read_entry().await {
            Ok(entry) if entry.applied.entry.index <= last + 1 => Ok(Some(entry)),
            Err(other) if other.kind() != io::ErrorKind::InvalidData => Err(other),
            _ => Err(error),
        }
    }

    async fn read_entry(&mut self) -> io::Result<StoredEntry> {
        self.fill_buffer(SEGMENT_ENTRY_HEADER_LEN).await?;
        let mut header = self.buffer.slice(..SEGMENT_ENTRY_HEADER_LEN);
        let len = header.get_u32_le();
        let note_end = SEGMENT_ENTRY_HEADER_LEN.saturating_add(header.get_u32_le() as usize);
        let kind = header.get_u8();
        let is_reference = header.get_u8() != 0;
        let header_end = note_end.saturating_add(if is_reference { REFERENCE_LEN } else { 0 });
        self.fill_buffer(header_end).await?;

        let crc = crc32c::crc32c_append(self.owner.crc_seed(), &self.buffer[..SEGMENT_ENTRY_HEADER_LEN - 4]);
        let crc = crc32c::crc32c_append(crc, &self.buffer[SEGMENT_ENTRY_HEADER_LEN..header_end]);
        if (&self.buffer[SEGMENT_ENTRY_HEADER_LEN - 4..SEGMENT_ENTRY_HEADER_LEN]).get_u32_le() != crc {
            return Err(self.corrupt_entry_error("has a header checksum mismatch"));
        }

        let end = header_end.saturating_add(if is_reference { 0 } else { len as usize });
        self.fill_buffer(end).await?;
        header.advance(6);
        let term = header.get_u64_le();
        let index = header.get_u64_le();
        let offset = header.get_u64_le();
        let offset_end = header.get_u64_le();
        let max_timestamp = header.get_i64_le();
        if index >= INDEX_UPPER_BOUND {
            return Err(self.corrupt_entry_error("has an out-of-range index"));
        }

        let crc = header.get_u32_le();
        let payload = self.buffer.slice(header_end..end).into();
        let reference = is_reference.then(|| {
            let mut location = &self.buffer[note_end..header_end];
            PayloadRef { file: location.get_u64_le(), position: location.get_u64_le(), len, crc }
        });
        match reference {
            Some(reference) if reference.position >= POSITION_UPPER_BOUND => {
                return Err(self.corrupt_entry_error("has an out-of-range reference"));
            }
            None if !crc_matches(crc, payload_crc(&payload)) => {
                return Err(self.corrupt_entry_error("has a payload checksum mismatch"));
            }
            _ => {}
        }

        let note = self.buffer.slice(SEGMENT_ENTRY_HEADER_LEN..note_end);
        let position = self.position;
        self.position += end as u64;
        self.buffer.advance(end);
        let stamp = Stamp { index, offset, offset_end, max_timestamp, note };
        Ok(StoredEntry { applied: Applied { entry: Entry { index, term, kind, payload }, stamp }, reference, position })
    }
}

/// Loads the sparse index of a segment: from memory, from its file, or built from the segment.
pub(super) async fn load_index(
    disk: &dyn Disk,
    owner: ReplicaKey,
    segment: &Segment,
    is_open: bool,
) -> io::Result<Arc<SparseIndex>> {
    if let Some(index) = &segment.index {
        return Ok(index.clone());
    }
    if !is_open && let Some(index) = read_index(disk, owner, segment).await {
        return Ok(Arc::new(index));
    }
    let mut index = SparseIndex::default();
    let mut cursor = SegmentCursor::open(disk, owner, segment, is_open, SEGMENT_HEADER_LEN).await?;
    while let Some(entry) = cursor.next().await? {
        index.add(&entry.applied.stamp, entry.position, entry.reference.is_some());
    }
    Ok(Arc::new(index))
}

/// Reads the index file of a sealed segment; `None` when it is missing or does not fit the segment.
pub(super) async fn read_index(disk: &dyn Disk, owner: ReplicaKey, segment: &Segment) -> Option<SparseIndex> {
    let segment_bytes = disk.open(&segment.path(owner), false).await.ok()?.len().await.ok()?;
    let file = disk.open(&segment.index_path(owner), false).await.ok()?;
    let bytes = file.read_at(0, usize::try_from(file.len().await.ok()?).ok()?).await.ok()?;
    SparseIndex::decode(&bytes, segment.first, segment_bytes)
}
