//! Files of the write-ahead log: names, handles, and *spares* (zero-filled or recycled files that wait to become the
//! next WAL file).
//!
//! `wal/<sequence, 16 hex digits>.wal`; `wal/spare-<number>`. A file is recycled by renaming it, never by rewriting
//! it under its name: the sequence in the name seeds every CRC in it. A retired file that segments refer to is renamed
//! to `wal/<sequence>.shared` instead.
//!
//! `wal/newest` holds the sequence of the newest WAL file: without it a log that lost its last file would look like a
//! shorter one.
//!
//! ```text
//!  magic u32 | version u16 | 0 ×2 | directory id u64 | sequence u64 | crc u32
//! ```

use super::io::{is_out_of_space, read_medium, replace_with_temporary, write_temporary};
use crate::{
    DirectoryId,
    disk::{BLOCK, Disk, File},
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

pub(super) const WAL_DIR: &str = "wal";
/// Maximum number of spares that recycling keeps; further WAL files that are no longer needed are deleted.
pub(super) const SPARES_MAX: usize = 2;
/// Exclusive upper bound of WAL file sequence numbers. No directory reaches it, so adding one to a valid number cannot
/// overflow.
const SEQUENCE_UPPER_BOUND: u64 = 1 << 62;
/// Blocks per write that fills a spare with zeros.
const ZERO_FILL_BLOCKS: usize = 256;
pub(super) const NEWEST_FILE_MARKER_PATH: &str = "wal/newest";
const MAGIC: u32 = 0x4e57_5748;
/// Format version of the file `wal/newest`.
pub(super) const VERSION: u16 = 1;

pub(super) fn path(sequence: u64) -> String {
    format!("{WAL_DIR}/{sequence:016x}.wal")
}

pub(super) fn shared_path(sequence: u64) -> String {
    format!("{WAL_DIR}/{sequence:016x}.shared")
}

pub(super) fn spare_path(number: u64) -> String {
    format!("{WAL_DIR}/spare-{number:016x}")
}

/// Parses the sequence in the name of a WAL file.
pub(super) fn parse_sequence(name: &str) -> Option<u64> {
    parse_digits(name.strip_suffix(".wal")?)
}

/// Parses the sequence in the name of a shared file.
pub(super) fn parse_shared_sequence(name: &str) -> Option<u64> {
    parse_digits(name.strip_suffix(".shared")?)
}

fn parse_digits(digits: &str) -> Option<u64> {
    (digits.len() == 16)
        .then(|| u64::from_str_radix(digits, 16).ok())?
        .filter(|sequence| *sequence < SEQUENCE_UPPER_BOUND)
}

/// Open WAL files whose records are still needed, by sequence number; the file with the highest number is being
/// written.
#[derive(Default)]
pub(super) struct LiveWalFiles(Mutex<BTreeMap<u64, LiveWalFile>>);

#[derive(Clone)]
pub(super) struct LiveWalFile {
    pub(super) file: Arc<dyn File>,
    /// Byte position after the last flush in the file.
    pub(super) end: u64,
    /// Bytes of the entries in the file that are large enough for a segment to refer to them.
    pub(super) large_payload_bytes: u64,
    /// Number of frames that this process has written to the file.
    pub(super) flushes: u64,
    /// Whether some of the file does not verify. Segments then get no further references to it.
    pub(super) is_damaged: bool,
}

impl LiveWalFiles {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, LiveWalFile>> {
        self.0.lock()
    }
    pub(super) fn insert(&self, sequence: u64, file: Arc<dyn File>, end: u64) {
        self.lock().insert(sequence, LiveWalFile { file, end, large_payload_bytes: 0, flushes: 0, is_damaged: false });
    }
    /// Marks a file as damaged. Returns whether it is live, and was not marked before.
    pub(super) fn mark_damaged(&self, sequence: u64) -> bool {
        self.lock().get_mut(&sequence).is_some_and(|live| !std::mem::replace(&mut live.is_damaged, true))
    }
    pub(super) fn add_flush(&self, sequence: u64, end: u64) {
        if let Some(live) = self.lock().get_mut(&sequence) {
            live.end = end;
            live.flushes += 1;
        }
    }
    pub(super) fn add_large_payload_bytes(&self, sequence: u64, bytes: u64) {
        if let Some(live) = self.lock().get_mut(&sequence) {
            live.large_payload_bytes += bytes;
        }
    }
    /// Returns each file with its sequence number, ascending.
    pub(super) fn all(&self) -> Vec<(u64, LiveWalFile)> {
        self.lock().iter().map(|(sequence, live)| (*sequence, live.clone())).collect()
    }
    pub(super) fn file(&self, sequence: u64) -> Option<Arc<dyn File>> {
        self.lock().get(&sequence).map(|live| live.file.clone())
    }
    pub(super) fn remove(&self, sequence: u64) {
        self.lock().remove(&sequence);
    }
    /// Returns the sequence number and the end in bytes of each file, ascending.
    pub(super) fn end_positions(&self) -> Vec<(u64, u64)> {
        self.lock().iter().map(|(sequence, live)| (*sequence, live.end)).collect()
    }
    /// Returns the number of files and the total bytes written to them.
    pub(super) fn totals(&self) -> (usize, u64) {
        let files = self.lock();
        (files.len(), files.values().map(|live| live.end).sum())
    }
}

/// Paths of the spares: zero-filled or recycled files, each ready to be renamed to the next WAL file.
#[derive(Default)]
pub(super) struct SpareFiles(Mutex<BTreeSet<String>>);

impl SpareFiles {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock()
    }
    pub(super) fn add(&self, path: String) {
        self.lock().insert(path);
    }
    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }
    fn take(&self) -> Option<String> {
        self.lock().pop_first()
    }
}

pub(super) fn encode_newest_file_marker(id: DirectoryId, sequence: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(28);
    out.put_u32_le(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u16_le(0);
    out.put_u64_le(id.0);
    out.put_u64_le(sequence);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

/// Returns the newest WAL file's sequence from `wal/newest`. A damaged `wal/newest` is ignored, so a second fault (a
/// lost WAL file) would go unnoticed.
pub(super) async fn newest_sequence(disk: &dyn Disk, id: DirectoryId) -> io::Result<Option<u64>> {
    let recorded = read_newest_file_marker(disk).await?;
    let newest = recorded.filter(|(directory_id, _)| *directory_id == id).map(|(_, sequence)| sequence);
    if newest.is_none() {
        tracing::warn!(
            path = NEWEST_FILE_MARKER_PATH,
            "file is missing or invalid: cannot check whether the newest WAL file was lost"
        );
    }
    Ok(newest)
}

/// Reads the directory's id and the sequence of its newest file from `wal/newest`; `None` when that is missing or
/// damaged.
pub(super) async fn read_newest_file_marker(disk: &dyn Disk) -> io::Result<Option<(DirectoryId, u64)>> {
    let file = match disk.open(NEWEST_FILE_MARKER_PATH, false).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let bytes = read_medium(&*file, 0, 64).await?.bytes;
    let read_u64 = |position: usize| bytes.get(position..position + 8).map_or(0, |mut part| part.get_u64_le());
    let id = DirectoryId(read_u64(8));
    let sequence = read_u64(16);
    Ok((bytes == encode_newest_file_marker(id, sequence) && sequence < SEQUENCE_UPPER_BOUND).then_some((id, sequence)))
}

/// Creates the file of a new sequence, from a spare if there is one. Its name and `wal/newest` are durable on return.
/// Calls `on_progress` after each of the two.
pub(super) async fn create(
    disk: &dyn Disk,
    id: DirectoryId,
    spares: &SpareFiles,
    sequence: u64,
    on_progress: impl Fn() + Sync,
) -> io::Result<Arc<dyn File>> {
    let path = path(sequence);
    if let Some(spare) = spares.take() {
        rename_if_present(disk, &spare, &path).await?;
    }
    let file = disk.open(&path, true).await?;
    disk.sync_directory(WAL_DIR).await?;
    on_progress();
    write_newest_file_marker(disk, encode_newest_file_marker(id, sequence), &on_progress).await?;
    on_progress();
    Ok(file)
}

/// Metadata key of the newest file's sequence, and of the length that it was created with.
const INITIAL_LEN_KEY: &str = "log.file";

pub(super) fn note_initial_len(metadata: &mut BTreeMap<String, Bytes>, sequence: u64, len: u64) {
    metadata.insert(INITIAL_LEN_KEY.into(), [sequence.to_be_bytes(), len.to_be_bytes()].concat().into());
}

/// Returns the length that a file was created with; 0 if it is unknown.
pub(super) fn initial_len(metadata: &BTreeMap<String, Bytes>, sequence: u64) -> u64 {
    let len = metadata.get(INITIAL_LEN_KEY).and_then(|note| note.strip_prefix(&sequence.to_be_bytes()));
    len.and_then(|len| len.try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Replaces `wal/newest`. Without space for a second file it is overwritten in place: it fits into one sector, and a
/// damaged one is ignored.
async fn write_newest_file_marker(disk: &dyn Disk, marker: Bytes, on_progress: impl Fn() + Sync) -> io::Result<()> {
    let replace = async {
        write_temporary(disk, NEWEST_FILE_MARKER_PATH, marker.clone()).await?.sync().await?;
        on_progress();
        replace_with_temporary(disk, WAL_DIR, NEWEST_FILE_MARKER_PATH).await
    };
    match replace.await {
        Err(error) if is_out_of_space(&error) => {
            let Ok(file) = disk.open(NEWEST_FILE_MARKER_PATH, false).await else { return Err(error) };
            file.write_at(0, &[marker]).await?;
            file.sync().await
        }
        other => other,
    }
}

/// Creates a zero-filled spare of `bytes` bytes, rounded up to whole blocks, and adds it to `spares`. Creates none if
/// there is no space: the next WAL file then grows as it is written.
pub(super) async fn create_spare(disk: &dyn Disk, spares: &SpareFiles, name: u64, bytes: u64) -> io::Result<()> {
    let path = spare_path(name);
    match write_zeros(disk, &path, bytes).await {
        Err(error) if is_out_of_space(&error) => disk.remove(&path).await,
        other => other.map(|()| spares.add(path)),
    }
}

async fn write_zeros(disk: &dyn Disk, path: &str, bytes: u64) -> io::Result<()> {
    /// Aligned, so that the disk needs no buffer to write it.
    #[repr(align(4096))]
    struct Block([u8; 4096]);
    const { assert!(size_of::<Block>() as u64 == BLOCK) };
    static ZEROS: Block = Block([0; _]);

    let file = disk.open(path, true).await?;
    let zeros = vec![Bytes::from_static(&ZEROS.0); ZERO_FILL_BLOCKS];
    let blocks = bytes.div_ceil(BLOCK);
    for first in (0..blocks).step_by(ZERO_FILL_BLOCKS) {
        let count = usize::try_from(blocks - first).unwrap_or(usize::MAX).min(ZERO_FILL_BLOCKS);
        file.write_blocks(first * BLOCK, &zeros[..count]).await?;
    }
    file.sync().await
}

/// Turns a WAL file that is no longer needed into a spare, or deletes it if there are `spares_max` spares.
pub(super) async fn recycle(disk: &dyn Disk, spares: &SpareFiles, sequence: u64, spares_max: usize) -> io::Result<()> {
    let from = path(sequence);
    if spares.count() >= spares_max {
        return disk.remove(&from).await;
    }
    let to = spare_path(sequence);
    if rename_if_present(disk, &from, &to).await? {
        spares.add(to);
    }
    Ok(())
}

/// Renames a file. Returns false if it is missing.
pub(super) async fn rename_if_present(disk: &dyn Disk, from: &str, to: &str) -> io::Result<bool> {
    match disk.rename(from, to).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        other => other.map(|()| true),
    }
}
