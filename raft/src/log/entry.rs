//! Encoding of entries in records of the write-ahead log.
//!
//! ```text
//!  len u32 | kind u8 | 0 ×3 | term u64 | index u64 | payload crc u32 | header crc u32 | payload
//! ```
//! The header's CRC is seeded with group and replica: the bytes of another group's entry at a recycled position never
//! verify. All numbers of all files are little-endian, all CRCs are CRC-32C.

use super::frame::crc_matches;
use super::{Entry, LogId};
use crate::{GroupId, Payload, ReplicaId};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::ops::Range;

/// Size in bytes of an entry's header: the fixed fields before its payload.
pub(super) const ENTRY_HEADER_LEN: usize = 32;
/// Exclusive upper bound of indexes. No log reaches it, so a higher index means damage, and adding one to a valid index
/// cannot overflow.
pub(super) const INDEX_UPPER_BOUND: u64 = 1 << 62;
/// Average part size in bytes at or above which a payload's parts are shared instead of copied. Smaller parts are
/// copied once, so that they pin no receive buffer and so that replication and apply find one part instead of a
/// thousand.
pub(super) const ZERO_COPY_PART_BYTES_MIN: usize = 16 << 10;

/// Replica that an entry belongs to; seeds the CRC of the entry's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaKey {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
}

impl ReplicaKey {
    pub(super) fn crc_seed(self) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.group.0.to_le_bytes()), &self.replica.0.to_le_bytes())
    }
}

/// Decoded header of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryHeader {
    pub(super) len: u32,
    pub(super) kind: u8,
    pub(super) id: LogId,
    pub(super) payload_crc: u32,
}

impl EntryHeader {
    pub(super) fn from_entry(entry: &Entry) -> Self {
        Self {
            len: u32::try_from(entry.payload.len()).expect("entry length fits in u32"),
            kind: entry.kind,
            id: LogId { term: entry.term, index: entry.index },
            payload_crc: payload_crc(&entry.payload),
        }
    }

    /// Returns the header of an entry of which only the id is known. Its checksum is not that of its empty payload.
    pub(super) fn damaged(id: LogId) -> Self {
        Self { len: 0, kind: 0, id, payload_crc: u32::MAX }
    }

    pub(super) fn encode(&self, owner: ReplicaKey, out: &mut BytesMut) {
        let start = out.len();
        out.put_u32_le(self.len);
        out.put_u8(self.kind);
        out.put_bytes(0, 3);
        out.put_u64_le(self.id.term);
        out.put_u64_le(self.id.index);
        out.put_u32_le(self.payload_crc);
        let crc = crc32c::crc32c_append(owner.crc_seed(), &out[start..]);
        out.put_u32_le(crc);
    }

    /// Reads and verifies a header; `None` when it is damaged or does not belong to `owner`.
    pub(super) fn parse(bytes: &[u8], owner: ReplicaKey) -> Option<Self> {
        let mut header = bytes.get(..ENTRY_HEADER_LEN)?;
        let crc = crc32c::crc32c_append(owner.crc_seed(), &header[..ENTRY_HEADER_LEN - 4]);
        let len = header.get_u32_le();
        let kind = header.get_u8();
        header.advance(3);
        let id = LogId { term: header.get_u64_le(), index: header.get_u64_le() };
        let payload_crc = header.get_u32_le();
        (header.get_u32_le() == crc && id.index < INDEX_UPPER_BOUND).then_some(Self { len, kind, id, payload_crc })
    }

    /// Returns the encoded size of the entry in bytes: header plus payload.
    pub(super) fn size(&self) -> u64 {
        ENTRY_HEADER_LEN as u64 + u64::from(self.len)
    }

    /// Builds the entry from this header and its payload; `None` when the payload's length or CRC does not match.
    pub(super) fn to_entry(self, payload: Payload) -> Option<Entry> {
        let is_valid = payload.len() == self.len as usize && crc_matches(payload_crc(&payload), self.payload_crc);
        is_valid.then_some(Entry { index: self.id.index, term: self.id.term, kind: self.kind, payload })
    }
}

pub(super) fn payload_crc(payload: &Payload) -> u32 {
    payload.parts().iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}

/// An encoded WAL record of appended entries: its bytes in parts, and each entry as it is kept in memory.
pub(super) struct EncodedEntries {
    pub(super) parts: Vec<Bytes>,
    pub(super) entries: Vec<EncodedEntry>,
    pub(super) len: u64,
}

/// An entry of a record that is being written.
pub(super) struct EncodedEntry {
    pub(super) header: EntryHeader,
    /// The entry's payload, which shares memory with the record.
    pub(super) payload: Payload,
    /// Byte position of the entry's header in the record.
    pub(super) position: u64,
}

/// Encodes entries into one record. Payloads that consist of small parts (see `ZERO_COPY_PART_BYTES_MIN`) are copied
/// into the record's own buffer; other payloads are shared.
pub(super) fn encode(owner: ReplicaKey, entries: Vec<Entry>) -> EncodedEntries {
    let copied_len = |e: &Entry| if should_copy_payload(&e.payload) { e.payload.len() } else { 0 };
    let mut buffer = BytesMut::with_capacity(entries.iter().map(|e| ENTRY_HEADER_LEN + copied_len(e)).sum());
    let mut out = EncodedEntries { parts: Vec::new(), entries: Vec::with_capacity(entries.len()), len: 0 };

    // Small payloads in the current part (entry, start, length); they become slices of it when it is finished.
    let mut pending: Vec<(usize, usize, usize)> = Vec::new();
    for entry in entries {
        let header = EntryHeader::from_entry(&entry);
        let position = out.len;
        out.len += header.size();
        header.encode(owner, &mut buffer);
        if should_copy_payload(&entry.payload) {
            pending.push((out.entries.len(), buffer.len(), entry.payload.len()));
            entry.payload.parts().iter().for_each(|part| buffer.extend_from_slice(part));
            out.entries.push(EncodedEntry { header, payload: Payload::default(), position });
        } else {
            flush_buffer_to_output(&mut buffer, &mut pending, &mut out);
            out.parts.extend(entry.payload.parts().iter().cloned());
            out.entries.push(EncodedEntry { header, payload: entry.payload, position });
        }
    }

    flush_buffer_to_output(&mut buffer, &mut pending, &mut out);
    out
}

/// Encodes a record that keeps the ids of entries whose payloads are damaged. No payload in it verifies.
pub(super) fn encode_damaged(owner: ReplicaKey, headers: impl Iterator<Item = EntryHeader>) -> EncodedEntries {
    let mut buffer = BytesMut::new();
    let mut entries = Vec::new();
    for header in headers.map(|header| EntryHeader::damaged(header.id)) {
        entries.push(EncodedEntry { header, payload: Payload::default(), position: buffer.len() as u64 });
        header.encode(owner, &mut buffer);
    }
    EncodedEntries { len: buffer.len() as u64, parts: vec![buffer.freeze()], entries }
}

fn should_copy_payload(payload: &Payload) -> bool {
    payload.len() < ZERO_COPY_PART_BYTES_MIN * payload.parts().len().max(1)
}

fn flush_buffer_to_output(buffer: &mut BytesMut, pending: &mut Vec<(usize, usize, usize)>, out: &mut EncodedEntries) {
    if buffer.is_empty() {
        return;
    }
    let part = buffer.split().freeze();
    for (entry, start, len) in pending.drain(..) {
        out.entries[entry].payload = part.slice(start..start + len).into();
    }
    out.parts.push(part);
}

/// Decodes a record into entry headers and their positions in it; `None` when anything does not verify.
pub(super) fn decode(owner: ReplicaKey, record: &Bytes) -> Option<Vec<(EntryHeader, u64)>> {
    let mut position = 0usize;
    let mut headers = Vec::new();
    while position < record.len() {
        let header = EntryHeader::parse(&record[position..], owner)?;
        let end = position.checked_add(ENTRY_HEADER_LEN + header.len as usize)?;
        let payload = record.get(position + ENTRY_HEADER_LEN..end)?;
        if !crc_matches(crc32c::crc32c(payload), header.payload_crc) {
            return None;
        }
        headers.push((header, position as u64));
        position = end;
    }
    Some(headers)
}

/// Finds the valid headers of the entries `indexes` in a damaged record. Returns each with its position, and whether
/// its payload verifies.
pub(super) fn salvage(owner: ReplicaKey, record: &[u8], mut indexes: Range<u64>) -> Vec<(EntryHeader, u64, bool)> {
    let mut found = Vec::new();
    let mut position = 0;
    while let Some(bytes) = record.get(position..).filter(|rest| rest.len() >= ENTRY_HEADER_LEN) {
        let is_wanted = indexes.contains(&(&bytes[16..24]).get_u64_le()) && bytes[28..32] != [0; 4];
        let Some(header) = is_wanted.then(|| EntryHeader::parse(bytes, owner)).flatten() else {
            position += 1;
            continue;
        };
        let len = ENTRY_HEADER_LEN + header.len as usize;
        let payload = bytes.get(ENTRY_HEADER_LEN..len);
        let is_intact = payload.is_some_and(|payload| crc_matches(crc32c::crc32c(payload), header.payload_crc));
        found.push((header, position as u64, is_intact));
        indexes.start = header.id.index + 1;
        position += len;
    }
    found
}
