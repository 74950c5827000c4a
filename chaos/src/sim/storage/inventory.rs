//! The inventory of a disk: which entries it holds intact, and where.
//!
//! It parses the formats of `raft/src/log` without the product's code, so that it can also judge the product's scrubber.

use highwater_raft::testing::disk::SimDisk;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Range};

/// Alignment of WAL frames, and size of a bad sector.
pub(super) const BLOCK: usize = 4096;
const HEADER_LEN: usize = 32;
const DESCRIPTOR_LEN: usize = 40;
const FOOTER_LEN: usize = 20;
const SEGMENT_HEADER_LEN: usize = 64;
const REFERENCE_LEN: usize = 16;
const INDEX_POINT_LEN: usize = 48;

/// Kinds of WAL records.
const APPEND: u8 = 1;
const CARRIED_FORWARD: u8 = 2;
const TRUNCATE: u8 = 4;
const INSTALL_CHECKPOINT: u8 = 6;
const CREATE: u8 = 7;
const REMOVE: u8 = 8;
const MOVED_TO_SEGMENTS: u8 = 10;

/// A kind of file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FileKind {
    /// A replica's last segment.
    OpenSegment,
    /// Any other segment.
    SealedSegment,
    /// A former WAL file with payloads that segments refer to.
    Shared,
    /// A file of the write-ahead log.
    Wal,
    /// A segment's sparse index.
    Index,
    /// A segment's table of references to shared files.
    References,
    /// A restart checkpoint, or a segment's base checkpoint.
    Checkpoint,
}

/// An entry's Raft group and index.
pub(super) type EntryKey = (u64, u64);
/// An entry's term and the checksum of its payload, which are equal on all replicas once it is committed.
pub(super) type EntryId = (u64, u32);

/// The content of a disk's files, by path. The bytes of bad sectors are inverted.
#[derive(Clone)]
pub(super) struct DiskImage(pub(super) BTreeMap<String, Vec<u8>>);

impl DiskImage {
    pub(super) fn of(disk: &SimDisk) -> Self {
        let files = disk.files().into_iter().filter(|(path, _)| !path.starts_with("wal/spare-") && path != "reserve");
        let read = |(path, _): (String, u64)| {
            let mut content = disk.content(&path)?;
            for position in disk.bad_sectors(&path).into_iter().flatten() {
                if let Some(byte) = content.get_mut(to_usize(position)) {
                    *byte = !*byte;
                }
            }
            Some((path, content))
        };
        Self(files.filter_map(read).collect())
    }
}

/// Bytes of a file that the node relies on.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    pub(super) kind: FileKind,
    pub(super) path: String,
    pub(super) bytes: Range<usize>,
    pub(super) content: Content,
}

/// The content of an [`Extent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// An entry, or its payload.
    Entry(EntryKey),
    /// Data that the node can rebuild or fetch.
    Derived,
    /// Data whose loss may make replicas faulty.
    Vital,
}

/// What a disk holds of some replicas.
#[derive(Default)]
pub(super) struct Inventory {
    /// The seed of the checksums in the entry headers of each Raft group.
    seeds: BTreeMap<u64, u32>,
    /// The intact entries in segments.
    pub(super) in_segments: BTreeMap<EntryKey, EntryId>,
    /// The entries that have not left the WAL; `None` for a damaged one.
    pub(super) in_wal: BTreeMap<EntryKey, Option<EntryId>>,
    pub(super) extents: Vec<Extent>,
    /// The indexes of the extents of the frame that only the last frame seals.
    pub(super) last_sealed: Range<usize>,
    /// Files that are missing or do not verify, apart from their entries.
    pub(super) flawed_files: Vec<String>,
    /// Whether a WAL file has a record that does not verify, even one that is no longer needed.
    pub(super) has_damaged_wal_record: bool,
}

impl Inventory {
    /// Reads the files of `replicas`, which maps Raft groups to replica ids.
    pub(super) fn read(image: &DiskImage, replicas: &BTreeMap<u64, u64>) -> Self {
        let seed = |(group, replica): (&u64, &u64)| (*group, crc(0, [&group.to_le_bytes(), &replica.to_le_bytes()]));
        let mut inventory = Self { seeds: replicas.iter().map(seed).collect(), ..Self::default() };
        inventory.read_wal(image);
        for (group, replica) in replicas {
            inventory.read_replica(image, *group, *replica);
        }
        inventory
    }

    /// Returns the entry, if the copy that the node would use is intact.
    pub(super) fn intact(&self, key: EntryKey) -> Option<EntryId> {
        self.in_wal.get(&key).copied().unwrap_or_else(|| self.in_segments.get(&key).copied())
    }

    /// Returns the entries of which this inventory has an intact copy that `after` lacks.
    pub(super) fn destroyed_in(&self, after: &Self) -> BTreeMap<EntryKey, EntryId> {
        let in_segments = self.in_segments.iter().filter(|(key, _)| !after.in_segments.contains_key(key));
        let in_wal = self.in_wal.iter().filter(|(key, id)| after.in_wal.get(key) != Some(id));
        in_segments.map(|(key, id)| (*key, *id)).chain(in_wal.filter_map(|(key, id)| Some((*key, (*id)?)))).collect()
    }

    /// Whether a base checkpoint is damaged, so that a replica may become faulty at any later time.
    pub(super) fn has_flawed_base(&self) -> bool {
        self.flawed_files.iter().any(|path| path.ends_with(".base"))
    }

    fn add_extent(&mut self, kind: FileKind, path: &str, bytes: Range<usize>, content: Content) {
        if !bytes.is_empty() {
            self.extents.push(Extent { kind, path: path.into(), bytes, content });
        }
    }

    fn read_wal(&mut self, image: &DiskImage) {
        let Some(directory_id) = image.0.get("directory").and_then(|bytes| bytes.get(10..18)) else { return };
        for (path, bytes) in &image.0 {
            let sequence = path.strip_prefix("wal/").and_then(|name| name.strip_suffix(".wal")).and_then(parse_hex);
            let Some(sequence) = sequence else { continue };
            let seed = crc(0x4857_4157, [directory_id, &sequence.to_le_bytes()]);

            let mut position = 0;
            while position < bytes.len() {
                let extents = self.extents.len();
                let end = self.read_frame(path, bytes, position, seed);
                if end.is_some() {
                    self.last_sealed = self.last_sealed.end..extents;
                }
                position = end.unwrap_or(position + BLOCK);
            }
        }

        // Damage to the last frame cannot be distinguished from a torn write, so no fault aims at it.
        self.extents.truncate(self.last_sealed.end);
    }

    /// Replays the frame at `start`, and returns its end; `None` if no valid frame starts there.
    fn read_frame(&mut self, path: &str, bytes: &[u8], start: usize, seed: u32) -> Option<usize> {
        let count = u32_at(bytes, start + 20).filter(|_| bytes[start..].starts_with(b"HWWF"))?;
        let directory_end = start + HEADER_LEN + count as usize * DESCRIPTOR_LEN;
        if u32_at(bytes, directory_end)? != crc(seed, [&bytes[start..directory_end]]) {
            return None;
        }

        let mut position = directory_end + 4;
        self.add_extent(FileKind::Wal, path, start..position, Content::Vital);
        for descriptor in bytes[start + HEADER_LEN..directory_end].as_chunks::<DESCRIPTOR_LEN>().0 {
            let group = u64_at(descriptor, 0)?;
            let indexes = u64_at(descriptor, 8)?..u64_at(descriptor, 16)?;
            let range = position..position + to_usize(u64_at(descriptor, 24)?);
            let kind = descriptor[36];
            position = range.end;

            let record = bytes.get(range.clone()).filter(|record| Some(crc(seed, [record])) == u32_at(descriptor, 32));
            self.has_damaged_wal_record |= record.is_none();
            self.drop_replaced_entries(kind, group, indexes.start, record.unwrap_or_default());
            match kind {
                APPEND | CARRIED_FORWARD => self.read_wal_entries(path, bytes, range.start, group, indexes),
                _ => self.add_extent(FileKind::Wal, path, range, Content::Vital),
            }
        }
        Some((position + FOOTER_LEN).next_multiple_of(BLOCK))
    }

    /// Removes the entries from `in_wal` that a record replaces or moves. A damaged record is passed without bytes.
    fn drop_replaced_entries(&mut self, kind: u8, group: u64, first: u64, record: &[u8]) {
        let dropped = match kind {
            APPEND => Some(first..u64::MAX),
            TRUNCATE => u64_at(record, 0).map(|next| next..u64::MAX),
            MOVED_TO_SEGMENTS | INSTALL_CHECKPOINT => u64_at(record, 8).map(|last| 0..last + 1),
            CREATE | REMOVE => Some(0..u64::MAX),
            _ => None,
        };
        if let Some(dropped) = dropped {
            let keys = self.in_wal.range((group, dropped.start)..(group, dropped.end)).map(|(key, _)| *key);
            for key in keys.collect::<Vec<_>>() {
                self.in_wal.remove(&key);
            }
        }
    }

    /// Reads the entries of a record that begins at `position`. Those after a damaged header count as damaged too.
    fn read_wal_entries(&mut self, path: &str, bytes: &[u8], mut position: usize, group: u64, indexes: Range<u64>) {
        let Some(seed) = self.seeds.get(&group).copied() else { return };
        for key in indexes.map(|index| (group, index)) {
            self.in_wal.insert(key, None);
            let header = bytes.get(position..position + HEADER_LEN);
            let header = header.filter(|header| Some(crc(seed, [&header[..28]])) == u32_at(header, 28));
            let Some((header, len)) = header.and_then(|header| Some((header, u32_at(header, 0)?))) else { continue };

            // Without its header, the entry's term may be unknown.
            let payload = position + HEADER_LEN..position + HEADER_LEN + len as usize;
            self.add_extent(FileKind::Wal, path, position..payload.start, Content::Vital);
            self.add_extent(FileKind::Wal, path, payload.clone(), Content::Entry(key));
            position = payload.end;

            let payload_crc = bytes.get(payload).map(|payload| crc(0, [payload]));
            self.in_wal.insert(key, u64_at(header, 8).zip(payload_crc).filter(|_| payload_crc == u32_at(header, 24)));
        }
    }

    fn read_replica(&mut self, image: &DiskImage, group: u64, replica: u64) {
        let directory = format!("groups/{group:016x}-{replica:016x}/");
        let files = image.0.range(directory.clone()..).take_while(|(path, _)| path.starts_with(&directory));
        let segments: Vec<_> = files.filter(|(path, _)| path.ends_with(".seg")).collect();
        let seed = self.seeds[&group];

        let first_index = |path: &str| parse_hex(&path[directory.len()..][..16]);

        let restart = format!("{directory}restart");
        if image.0.contains_key(&restart) {
            self.verify_file(image, FileKind::Checkpoint, &restart, Content::Derived);
        }

        for (nth, (path, bytes)) in segments.iter().enumerate() {
            let kind = if nth + 1 == segments.len() { FileKind::OpenSegment } else { FileKind::SealedSegment };
            let stem = &path[..directory.len() + 16];
            if first_index(path) != Some(0) {
                self.verify_file(image, FileKind::Checkpoint, &format!("{stem}.base"), Content::Vital);
            }
            let index = format!("{stem}.index");
            let points = image.0.get(&index).map_or(&[][..], Vec::as_slice);
            self.add_extent(FileKind::Index, &index, 0..points.len(), Content::Derived);
            if let Some((next, _)) = segments.get(nth + 1)
                && end_of_index(points, first_index(path), seed) < first_index(next)
            {
                self.flawed_files.push(index);
            }

            self.add_extent(kind, path, 0..bytes.len().min(44), Content::Derived);
            if bytes.get(..40).map(|header| crc(0, [header])) != u32_at(bytes, 40) {
                self.flawed_files.push((*path).clone());
            }
            let table = format!("{stem}.refs");
            if self.read_segment(image, kind, path, group, seed) || image.0.contains_key(&table) {
                self.verify_file(image, FileKind::References, &table, Content::Derived);
            }
        }
    }

    /// Verifies a file that ends with the checksum of its other bytes.
    fn verify_file(&mut self, image: &DiskImage, kind: FileKind, path: &str, content: Content) {
        let bytes = image.0.get(path).map_or(&[][..], Vec::as_slice);
        let seed = if kind == FileKind::References { crc(0, [path.as_bytes()]) } else { 0 };
        self.add_extent(kind, path, 0..bytes.len(), content);
        if bytes.split_last_chunk().is_none_or(|(body, stored)| crc(seed, [body]) != u32::from_le_bytes(*stored)) {
            self.flawed_files.push(path.into());
        }
    }

    /// Finds the entries of a segment, searching byte by byte after damage. Returns whether any of them
    /// refers to a shared file.
    fn read_segment(&mut self, image: &DiskImage, kind: FileKind, path: &str, group: u64, seed: u32) -> bool {
        let bytes = &image.0[path];
        let mut has_references = false;
        let mut position = SEGMENT_HEADER_LEN;
        while position < bytes.len() {
            let Some(entry) = SegmentEntry::parse(&bytes[position..], seed) else {
                let rest_of_block = &bytes[position..(position + 1).next_multiple_of(BLOCK).min(bytes.len())];
                position += if *rest_of_block == [0; BLOCK][..rest_of_block.len()] { rest_of_block.len() } else { 1 };
                continue;
            };

            let key = (group, entry.index);
            let payload_start = position + entry.header_len;
            let end = payload_start + if entry.reference.is_some() { 0 } else { entry.payload_len };
            self.add_extent(kind, path, position..end.min(bytes.len()), Content::Entry(key));
            position = end;

            has_references |= entry.reference.is_some();
            let payload = match entry.reference {
                Some((file, start)) => self.read_shared(image, key, file, start..start + entry.payload_len),
                None => bytes.get(payload_start..end),
            };
            if payload.is_some_and(|payload| crc(0, [payload]) == entry.id.1) {
                self.in_segments.insert(key, entry.id);
            }
        }
        has_references
    }

    /// Returns a payload in a shared file, or in a WAL file that will become one.
    fn read_shared<'i>(
        &mut self,
        image: &'i DiskImage,
        key: EntryKey,
        file: u64,
        range: Range<usize>,
    ) -> Option<&'i [u8]> {
        let path = format!("wal/{file:016x}.shared");
        let Some(bytes) = image.0.get(&path) else { return image.0.get(&format!("wal/{file:016x}.wal"))?.get(range) };
        let payload = bytes.get(range.clone())?;
        self.add_extent(FileKind::Shared, &path, range, Content::Entry(key));
        Some(payload)
    }
}

/// The verified header of an entry in a segment.
struct SegmentEntry {
    index: u64,
    id: EntryId,
    /// Length of the header with its note and reference.
    header_len: usize,
    payload_len: usize,
    /// The WAL file and the position of a shared payload.
    reference: Option<(u64, usize)>,
}

impl SegmentEntry {
    fn parse(bytes: &[u8], seed: u32) -> Option<Self> {
        // Rejects most other bytes without computing a checksum.
        let stored_crc = u32_at(bytes, 60).filter(|stored| *stored != 0 && bytes[10..16] == [0; 6])?;
        let is_reference = bytes[9] != 0;
        let note_end = SEGMENT_HEADER_LEN + u32_at(bytes, 4)? as usize;
        let header_len = note_end + if is_reference { REFERENCE_LEN } else { 0 };
        if crc(seed, [&bytes[..60], bytes.get(SEGMENT_HEADER_LEN..header_len)?]) != stored_crc {
            return None;
        }

        let location = u64_at(bytes, note_end).zip(u64_at(bytes, note_end + 8).map(to_usize));
        Some(Self {
            index: u64_at(bytes, 24)?,
            id: (u64_at(bytes, 16)?, u32_at(bytes, 56)?),
            header_len,
            payload_len: u32_at(bytes, 0)? as usize,
            reference: location.filter(|_| is_reference),
        })
    }
}

/// Returns the index after the entries that the valid points of an index file cover without a gap, from `first` on.
fn end_of_index(points: &[u8], first: Option<u64>, seed: u32) -> Option<u64> {
    let points = points.as_chunks::<INDEX_POINT_LEN>().0.iter().map(|point| point.as_slice());
    let valid = points.filter(|point| Some(crc(seed, [&point[..44]])) == u32_at(point, 44));
    // A write that is repeated after a crash replaces the points of the first attempt.
    valid.fold(first, |end, point| if u64_at(point, 0) <= end { u64_at(point, 32) } else { end })
}

fn crc<const N: usize>(seed: u32, parts: [&[u8]; N]) -> u32 {
    parts.into_iter().fold(seed, crc32c::crc32c_append)
}

fn u32_at(bytes: &[u8], position: usize) -> Option<u32> {
    bytes.get(position..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], position: usize) -> Option<u64> {
    bytes.get(position..)?.first_chunk().copied().map(u64::from_le_bytes)
}

fn parse_hex(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

pub(super) fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("simulated files are small")
}
