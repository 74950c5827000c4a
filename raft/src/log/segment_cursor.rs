//! Decoding of a [segment](super::segment)'s entries, in the order of its file.

use super::{
    Applied, Entry, Stamp,
    entry::{INDEX_UPPER_BOUND, ReplicaKey, payload_crc},
    frame::crc_matches,
    io::{corruption_error, into_damage, is_damage, open_stored, read_medium},
    segment::{
        self, POSITION_UPPER_BOUND, PayloadRef, REFERENCE_LEN, SEGMENT_ENTRY_HEADER_LEN, SEGMENT_HEADER_LEN, Segment,
        StoredEntry,
    },
};
use crate::disk::{BLOCK, Disk, File};
use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use std::{io, ops::Range, sync::Arc};

/// Size of one read from a segment in bytes.
const READ_CHUNK_BYTES: usize = 256 << 10;
/// Size of the first read from a segment with references, which is enough for 2 MiB of their payloads.
const REFERENCES_CHUNK_BYTES: usize = 16 << 10;
/// Size of a read that needs only the start of each entry.
const PREFIX_CHUNK_BYTES: usize = 4 << 10;
/// Length of the payloads that [`ReadMode::Prefixes`] returns.
pub(super) const PAYLOAD_PREFIX_LEN: usize = 64;

/// A callback that is given the bytes of each read of the scrubber, on the scrubber's thread. The next read waits for
/// the future.
pub type Pacer = Arc<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync>;

/// How stored entries are read.
#[derive(Clone)]
pub(super) enum ReadMode {
    /// Through the page cache. A read error is reported as damage.
    Cached,
    /// Like `Cached`, but only the first bytes of each payload, which are not verified.
    Prefixes,
    /// From the medium, with zeros for unreadable blocks. The pacer is told of each read.
    Medium(Option<Pacer>),
}

impl ReadMode {
    /// Reads up to `len` bytes. Returns them with the device's error, if some of them could not be read.
    pub(super) async fn read(&self, file: &dyn File, position: u64, len: usize) -> io::Result<(Bytes, Option<String>)> {
        let Self::Medium(pacer) = self else {
            return Ok((file.read_at(position, len).await.map_err(into_damage)?, None));
        };
        let read = read_medium(file, position, len).await?;
        if let Some(pacer) = pacer {
            pacer(read.bytes.len() as u64).await;
        }
        Ok((read.bytes, read.unreadable.map(|(error, _)| error.to_string())))
    }
}

/// A reader that iterates over a segment's entries.
pub(super) struct SegmentCursor {
    file: Arc<dyn File>,
    owner: ReplicaKey,
    path: String,
    mode: ReadMode,
    position: u64,
    end: u64,
    buffer: Bytes,
    /// The device's error, if `buffer` has zeros for unreadable blocks.
    read_error: Option<String>,
    /// Size of the next read, unless an entry is longer.
    chunk_bytes: usize,
    /// Index of the last entry that was read.
    last_index: Option<u64>,
}

/// The verified header of an entry, with the lengths of its parts.
struct VerifiedHeader {
    note_end: usize,
    header_end: usize,
    /// Length of the whole entry in the segment.
    len: usize,
}

impl SegmentCursor {
    /// Opens a cursor at the byte `position` of an entry (0: the first entry). If the segment is open, only its
    /// synced length is read.
    pub(super) async fn open(
        disk: &dyn Disk,
        owner: ReplicaKey,
        (segment, is_open): (&Segment, bool),
        position: u64,
        mode: ReadMode,
    ) -> io::Result<Self> {
        Self::open_path(disk, owner, (segment.path(owner), is_open.then_some(segment.len)), position, mode).await
    }

    /// Like [`open`](Self::open), for any file with the layout of a segment, up to `end`.
    pub(super) async fn open_path(
        disk: &dyn Disk,
        owner: ReplicaKey,
        (path, end): (String, Option<u64>),
        position: u64,
        mode: ReadMode,
    ) -> io::Result<Self> {
        let file = open_stored(disk, &path).await?;
        let len = file.len().await.map_err(into_damage)?;
        Ok(Self {
            file,
            owner,
            path,
            chunk_bytes: if matches!(mode, ReadMode::Prefixes) { PREFIX_CHUNK_BYTES } else { READ_CHUNK_BYTES },
            mode,
            position: position.max(SEGMENT_HEADER_LEN),
            end: end.map_or(len, |end| end.min(len)),
            buffer: Bytes::new(),
            read_error: None,
            last_index: None,
        })
    }

    /// Begins with a short read, because the entries are probably references.
    pub(super) fn expect_references(&mut self) {
        self.chunk_bytes = self.chunk_bytes.min(REFERENCES_CHUNK_BYTES);
    }

    /// Whether the file begins with the header of `segment`. No entry depends on that header.
    pub(super) async fn has_valid_header(&self, segment: &Segment) -> io::Result<bool> {
        let (bytes, _) = self.mode.read(&*self.file, 0, 64).await?;
        Ok(segment::is_header_valid(&bytes, self.owner, segment))
    }

    async fn fill_buffer(&mut self, needed: usize) -> io::Result<()> {
        let remaining = usize::try_from(self.end.saturating_sub(self.position)).unwrap_or(usize::MAX);
        if needed > remaining {
            return Err(self.corrupt_entry_error("is truncated"));
        }
        if self.buffer.len() < needed {
            let len = needed.max(self.chunk_bytes).min(remaining);
            let mut read = self.mode.read(&*self.file, self.position, len).await;
            if read.is_err() && len > needed {
                // A bad sector may lie after the needed bytes, so this cursor stops reading ahead.
                self.chunk_bytes = 0;
                read = self.mode.read(&*self.file, self.position, needed).await;
            }
            (self.buffer, self.read_error) = read?;
            if !matches!(self.mode, ReadMode::Prefixes) {
                self.chunk_bytes = READ_CHUNK_BYTES.min(4 * self.chunk_bytes);
            }
        }
        if self.buffer.len() < needed { Err(self.corrupt_entry_error("is truncated")) } else { Ok(()) }
    }

    fn advance(&mut self, len: usize) {
        self.position += len as u64;
        self.buffer.advance(len.min(self.buffer.len()));
    }

    fn corrupt_entry_error(&self, problem: &str) -> io::Error {
        let entry = || format!("{}: entry at byte {} {problem}", self.path, self.position);
        corruption_error(self.read_error.clone().unwrap_or_else(entry))
    }

    fn padding_len(&self) -> usize {
        usize::try_from(self.position.next_multiple_of(BLOCK) - self.position).expect("padding is shorter than a block")
    }

    /// Returns the unverified payload length of the next entry, without reading the payload; 0 if it is unknown.
    pub(super) async fn peek_len(&self) -> usize {
        let padding_len = self.padding_len();
        let needed = padding_len + size_of::<u32>();
        let mut header = match self.buffer.len() < needed && self.position < self.end {
            true => self.file.read_at(self.position, needed).await.unwrap_or_default(),
            false => self.buffer.clone(),
        };
        // Zeros up to the next block are the padding of a write.
        if header.get(..padding_len).is_some_and(|rest| rest.iter().all(|byte| *byte == 0)) {
            header.advance(padding_len);
        }
        header.try_get_u32_le().map_or(0, |len| len as usize)
    }

    /// Reads and verifies the next entry. A reference is not followed. The caller checks that no entry is missing.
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

    /// Moves on after [`next`](Self::next) has found damage: to the next valid header of one of the `wanted` entries.
    pub(super) async fn skip_damage(&mut self, wanted: Range<u64>) -> io::Result<()> {
        // A valid header has the entry's length, so its payload need not be searched.
        if let Some(header) = unless_damaged(self.read_header().await)? {
            self.advance(header.len);
            return Ok(());
        }

        self.advance(1);
        while unless_damaged(self.fill_buffer(SEGMENT_ENTRY_HEADER_LEN).await)?.is_some() {
            let mut headers = self.buffer.windows(SEGMENT_ENTRY_HEADER_LEN);
            let searched = headers.len();
            let Some(found) = headers.position(|header| may_be_header(header, &wanted)) else {
                self.advance(searched);
                continue;
            };
            self.advance(found);
            if unless_damaged(self.read_header().await)?.is_some() {
                return Ok(());
            }
            self.advance(1);
        }
        self.position = self.position.max(self.end);
        Ok(())
    }

    /// After an error, the cursor is still at the damaged entry.
    async fn read_entry_skipping_padding(&mut self) -> io::Result<Option<StoredEntry>> {
        if self.position >= self.end {
            return Ok(None);
        }
        let error = match self.read_entry().await {
            Err(error) if is_damage(&error) => error,
            other => return other.map(Some),
        };

        let padding_len = self.padding_len();
        let Some(last) = self.last_index.filter(|_| padding_len > 0) else { return Err(error) };
        let rest = &self.buffer[..padding_len.min(self.buffer.len())];
        let is_padding = rest.iter().all(|byte| *byte == 0);
        if is_padding && self.position + padding_len as u64 >= self.end {
            return Ok(None);
        }

        let before = (self.position, self.buffer.clone());
        self.advance(padding_len);
        let error = match self.read_entry().await {
            Ok(entry) if entry.applied.entry.index <= last + 1 => return Ok(Some(entry)),
            Err(other) if is_padding || !is_damage(&other) => other,
            _ => error,
        };
        (self.position, self.buffer) = before;
        Err(error)
    }

    async fn read_header(&mut self) -> io::Result<VerifiedHeader> {
        self.fill_buffer(SEGMENT_ENTRY_HEADER_LEN).await?;
        let mut header = &self.buffer[..SEGMENT_ENTRY_HEADER_LEN];
        let payload_len = header.get_u32_le() as usize;
        let note_end = SEGMENT_ENTRY_HEADER_LEN.saturating_add(header.get_u32_le() as usize);
        let is_reference = header[1] != 0;
        let header_end = note_end.saturating_add(if is_reference { REFERENCE_LEN } else { 0 });
        self.fill_buffer(header_end).await?;

        let crc = crc32c::crc32c_append(self.owner.crc_seed(), &self.buffer[..SEGMENT_ENTRY_HEADER_LEN - 4]);
        let crc = crc32c::crc32c_append(crc, &self.buffer[SEGMENT_ENTRY_HEADER_LEN..header_end]);
        if (&self.buffer[SEGMENT_ENTRY_HEADER_LEN - 4..SEGMENT_ENTRY_HEADER_LEN]).get_u32_le() != crc {
            return Err(self.corrupt_entry_error("has a header checksum mismatch"));
        }
        let len = header_end.saturating_add(if is_reference { 0 } else { payload_len });
        Ok(VerifiedHeader { note_end, header_end, len })
    }

    async fn read_entry(&mut self) -> io::Result<StoredEntry> {
        let VerifiedHeader { note_end, header_end, len: entry_len } = self.read_header().await?;
        let is_prefix = matches!(self.mode, ReadMode::Prefixes);
        let end = if is_prefix { entry_len.min(header_end + PAYLOAD_PREFIX_LEN) } else { entry_len };
        self.fill_buffer(end).await?;

        let mut header = &self.buffer[..SEGMENT_ENTRY_HEADER_LEN];
        let len = header.get_u32_le();
        header.advance(4);
        let kind = header.get_u8();
        header.advance(7);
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
        let reference = (header_end > note_end).then(|| {
            let mut location = &self.buffer[note_end..header_end];
            PayloadRef { file: location.get_u64_le(), position: location.get_u64_le(), len, crc }
        });
        match reference {
            Some(reference) if reference.position >= POSITION_UPPER_BOUND => {
                return Err(self.corrupt_entry_error("has an out-of-range reference"));
            }
            None if !is_prefix && !crc_matches(crc, payload_crc(&payload)) => {
                return Err(self.corrupt_entry_error("has a payload checksum mismatch"));
            }
            _ => {}
        }

        let note = self.buffer.slice(SEGMENT_ENTRY_HEADER_LEN..note_end);
        let position = self.position;
        self.advance(entry_len);
        let stamp = Stamp { index, offset, offset_end, max_timestamp, note };
        Ok(StoredEntry { applied: Applied { entry: Entry { index, term, kind, payload }, stamp }, reference, position })
    }
}

/// A quick test that rules out nearly all positions before a checksum is computed.
fn may_be_header(header: &[u8], wanted: &Range<u64>) -> bool {
    header[60..] != [0; 4]
        && header[9] <= 1
        && header[10..16] == [0; 6]
        && wanted.contains(&(&header[24..32]).get_u64_le())
}

fn unless_damaged<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_damage(&error) => Ok(None),
        other => other.map(Some),
    }
}
