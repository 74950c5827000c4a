//! Scan of one WAL file: finds its valid frames, the damaged records in them, and the gaps where a frame is unreadable.
//!
//! A *frame* is the data of one flush: a *directory* with one *item* per record, then the records. A record *verifies*
//! if its CRC matches.

use super::{
    LogId, correction,
    entry::{self, EntryHeader, ReplicaKey},
    frame::{self, CrcSeed, FRAME_ALIGN, FrameHeader, ParsedHeader, RecordDescriptor},
    record::{NO_GROUP, Record, kind},
    summary::Summary,
};
use crate::{GroupId, ReplicaId};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Result of scanning a WAL file: its frames and gaps, in file order.
#[derive(Debug, Default)]
pub(super) struct FileScan {
    pub(super) sequence: u64,
    file_bytes: u64,
    pub(super) elements: Vec<ScanElement>,
    /// Format version of a frame from a later release, which stopped the scan.
    pub(super) unsupported_version: Option<u16>,
}

#[derive(Debug)]
pub(super) enum ScanElement {
    Frame(ScannedFrame),
    /// A position without a valid frame, although later frames follow: the frame's directory is damaged.
    Gap {
        position: u64,
    },
}

#[derive(Debug)]
pub(super) struct ScannedFrame {
    pub(super) position: u64,
    pub(super) end: u64,
    pub(super) sync_seq: u64,
    pub(super) digest: u32,
    pub(super) descriptors: Vec<(RecordDescriptor, u64)>,
    /// Indexes into `descriptors` of the records that do not verify.
    pub(super) invalid_records: Vec<usize>,
    pub(super) is_footer_valid: bool,
    /// Whether a wrong bit was [corrected](correction).
    pub(super) is_corrected: bool,
    /// Bytes of the records that hold no entries (votes, truncations and so on), by their index in `descriptors`.
    pub(super) control_records: BTreeMap<usize, Bytes>,
    /// Bytes of the records that hold entries, by their index in `descriptors`.
    pub(super) entry_records: BTreeMap<usize, Bytes>,
    /// Bytes of the records that do not verify, by their index in `descriptors`.
    pub(super) damaged_records: BTreeMap<usize, Bytes>,
}

impl FileScan {
    /// Whether the file has frames and all of them verify.
    pub(super) fn is_intact(&self) -> bool {
        let is_intact = |element: &ScanElement| matches!(element, ScanElement::Frame(frame) if frame.is_intact() && !frame.is_corrected);
        !self.elements.is_empty() && self.elements.iter().all(is_intact)
    }

    pub(super) fn frames(&self) -> impl DoubleEndedIterator<Item = &ScannedFrame> {
        self.elements
            .iter()
            .filter_map(|element| if let ScanElement::Frame(frame) = element { Some(frame) } else { None })
    }

    /// Adds gaps if the file lacks frames that `summary` knows of. Damage that reaches the end of the summary may go on
    /// after it.
    pub(super) fn compare_with(&mut self, summary: &Summary) {
        let has_its_end = |frame: &ScannedFrame| frame.is_footer_valid || frame.invalid_records.is_empty();
        let is_at_end =
            |frame: &ScannedFrame| frame.position == summary.end || (frame.end == summary.end && has_its_end(frame));
        // A file that lacks only its last seals has all that is known to be acknowledged. No crash shortens a file.
        let lacks_only_seals = !summary.is_final
            && self.file_bytes >= summary.end
            && matches!(self.elements.last(), Some(ScanElement::Frame(last))
                if last.is_intact() && (summary.seals_from..summary.end).contains(&last.end));
        if summary.sequence != self.sequence || lacks_only_seals || self.frames().any(is_at_end) {
            return;
        }

        let readable_end = self.frames().map(|frame| frame.end).rfind(|end| *end <= summary.end).unwrap_or(0);
        self.elements.push(ScanElement::Gap { position: readable_end });
        self.elements.extend((!summary.is_final).then_some(ScanElement::Gap { position: summary.end }));
        self.elements.sort_by_key(ScanElement::position);
    }

    /// Adds a gap if one of the `unreadable` blocks is where the file seems to end, or to be torn. Synced frames may
    /// have been there.
    pub(super) fn note_unreadable(&mut self, unreadable: &[u64]) {
        let end = match self.elements.last() {
            Some(ScanElement::Frame(frame)) if frame.is_intact() => frame.end..=frame.end,
            Some(ScanElement::Frame(frame)) => frame.position..=frame.end,
            _ => 0..=0,
        };
        if unreadable.iter().any(|block| end.contains(block)) {
            self.elements.push(ScanElement::Gap { position: *end.end() });
        }
    }
}

impl ScanElement {
    pub(super) fn position(&self) -> u64 {
        match self {
            ScanElement::Frame(frame) => frame.position,
            ScanElement::Gap { position } => *position,
        }
    }
}

/// Finds and verifies the frames in `bytes`, the content of the WAL file with the number `sequence`.
pub(super) fn scan_frames(seed: CrcSeed, sequence: u64, bytes: &Bytes) -> FileScan {
    let mut scan = FileScan { sequence, file_bytes: bytes.len() as u64, ..FileScan::default() };
    let mut position = 0usize;
    let mut previous: Option<(u64, u32)> = None;

    while position < bytes.len() {
        let read = |header: FrameHeader| {
            let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
            let frame_bytes = bytes.slice(position..position.saturating_add(size).min(bytes.len()));
            follows_previous(previous, &header).then(|| read_frame(seed, position as u64, &header, &frame_bytes))
        };
        let frame = match frame::parse(seed, &bytes[position..]) {
            ParsedHeader::Valid(header) => read(header),
            ParsedHeader::Invalid => {
                let corrected = correction::correct_header(seed, &bytes[position..]).and_then(read);
                corrected.filter(ScannedFrame::is_intact).map(|frame| ScannedFrame { is_corrected: true, ..frame })
            }
            ParsedHeader::UnsupportedVersion(version) => {
                scan.unsupported_version = Some(version);
                return scan;
            }
        };

        if let Some(frame) = frame {
            previous = Some((frame.sync_seq, frame.digest));
            position = usize::try_from(frame.end).unwrap_or(usize::MAX);
            scan.elements.push(ScanElement::Frame(frame));
        } else {
            let last_sync_seq = previous.take().map_or(0, |(sync_seq, _)| sync_seq);
            let Some(later) = find_later_frame(seed, bytes, position, last_sync_seq) else { return scan };
            scan.elements.push(ScanElement::Gap { position: position as u64 });
            position = later;
        }
    }
    scan
}

fn follows_previous(previous: Option<(u64, u32)>, header: &FrameHeader) -> bool {
    previous.is_none_or(|(sync_seq, digest)| header.sync_seq == sync_seq + 1 && header.prev_digest == digest)
}

/// Finds the next frame past `position` whose flush number (`sync_seq`) is above `last_sync_seq`.
fn find_later_frame(seed: CrcSeed, bytes: &Bytes, position: usize, last_sync_seq: u64) -> Option<usize> {
    let step = usize::try_from(FRAME_ALIGN).expect("frame alignment fits in usize");
    let mut probe = position + step;
    while probe < bytes.len() {
        match frame::parse(seed, &bytes[probe..]) {
            ParsedHeader::Valid(header) if header.sync_seq > last_sync_seq => return Some(probe),
            _ => probe += step,
        }
    }
    None
}

fn read_frame(seed: CrcSeed, position: u64, header: &FrameHeader, frame_bytes: &Bytes) -> ScannedFrame {
    let mut frame = ScannedFrame {
        position,
        end: position + header.size(),
        sync_seq: header.sync_seq,
        digest: header.digest(),
        descriptors: header.records().collect(),
        invalid_records: Vec::new(),
        is_footer_valid: header.is_footer_valid(seed, frame_bytes),
        is_corrected: false,
        control_records: BTreeMap::new(),
        entry_records: BTreeMap::new(),
        damaged_records: BTreeMap::new(),
    };

    for (i, (item, start)) in frame.descriptors.iter().enumerate() {
        let range = usize::try_from(*start).ok().zip(usize::try_from(start + item.len).ok());
        let record =
            range.filter(|(_, end)| *end <= frame_bytes.len()).map(|(start, end)| frame_bytes.slice(start..end));
        match record {
            Some(record) if frame::is_record_valid(seed, item, &record) => {
                if matches!(item.kind, kind::APPEND | kind::CARRIED_FORWARD_ENTRIES) {
                    frame.entry_records.insert(i, record);
                } else {
                    // Copied: votes, metadata and checkpoints stay in memory and must not keep the whole file there.
                    frame.control_records.insert(i, Bytes::copy_from_slice(&record));
                }
            }
            record => {
                if let Some(corrected) =
                    record.as_ref().and_then(|record| correction::correct_record(seed, item, record))
                {
                    frame.is_corrected = true;
                    frame.control_records.insert(i, corrected);
                    continue;
                }
                frame.invalid_records.push(i);
                frame.damaged_records.insert(i, record.unwrap_or_default());
            }
        }
    }
    frame
}

/// Decoded WAL record: either appended entries or any other kind of record.
#[derive(Debug)]
pub(super) enum ParsedRecord {
    /// Headers of entries, with their positions in the file.
    Entries {
        is_carried: bool,
        entries: Vec<(EntryHeader, u64)>,
    },
    Record(Record),
}

impl ScannedFrame {
    /// Returns the table (the hard state of all groups, which starts each WAL file) if it is this frame's first record.
    pub(super) fn hard_state_table(&self) -> Option<Record> {
        let (item, _) = self.descriptors.first()?;
        Record::decode(item.kind, self.control_records.get(&0)?.clone()).filter(|r| matches!(r, Record::Table(_)))
    }

    pub(super) fn is_intact(&self) -> bool {
        self.invalid_records.is_empty() && self.is_footer_valid
    }

    /// Decodes the record at `i`; `None` when it is damaged. `replica` is the group's replica at this point of the log.
    pub(super) fn parse_record(&self, i: usize, replica: Option<ReplicaId>) -> Option<ParsedRecord> {
        let (item, start) = self.descriptors.get(i)?;
        if let Some(bytes) = self.entry_records.get(&i) {
            let owner = ReplicaKey { group: GroupId(item.group), replica: replica? };
            let headers = entry::decode(owner, bytes)?;
            let matches_range = item.first.checked_add(headers.len() as u64) == Some(item.end);
            if !matches_range || !headers.iter().zip(item.first..).all(|((header, _), index)| header.id.index == index)
            {
                return None;
            }
            let base = self.position + start;
            let entries = headers.into_iter().map(|(header, position)| (header, base + position)).collect();
            return Some(ParsedRecord::Entries { is_carried: item.kind == kind::CARRIED_FORWARD_ENTRIES, entries });
        }
        Record::decode(item.kind, self.control_records.get(&i)?.clone()).map(ParsedRecord::Record)
    }
}

/// Returns the group that an item's record belongs to; `None` if the record belongs to the data directory as a whole.
pub(super) fn group_of(item: &RecordDescriptor) -> Option<GroupId> {
    (item.group != NO_GROUP).then_some(GroupId(item.group))
}

/// Describes a record for error messages.
pub(super) fn describe_record(item: &RecordDescriptor) -> String {
    match item.kind {
        kind::APPEND | kind::CARRIED_FORWARD_ENTRIES => format!("entries {}..{}", item.first, item.end),
        kind::VOTE => "a vote".into(),
        other => format!("a record of kind {other} at index {}", LogId { term: 0, index: item.first }.index),
    }
}
