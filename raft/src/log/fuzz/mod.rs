//! Fuzz targets for the decoders of data on disk: WAL frames (the data of one flush), records, segments and
//! checkpoints. The module `recovery` has the target for a whole data directory.

mod recovery;

pub(crate) use recovery::{recovery, seeds as recovery_seeds};

use super::{
    Applied, Checkpoint, Damage, Entry, LogId, Stamp, checkpoint as files,
    entry::{self, ENTRY_HEADER_LEN, EntryHeader, INDEX_UPPER_BOUND, ReplicaKey},
    frame::{self, CrcSeed, DESCRIPTOR_LEN, FRAME_ALIGN, FRAME_HEADER_LEN, FrameRecord, ParsedHeader},
    identity,
    index::SparseIndex,
    record::{HardState, Record, SegmentProgress, StateTable, kind},
    reference_table,
    references::ReferenceList,
    replay::Replay,
    scan::{ParsedRecord, ScanElement, ScannedFrame, scan_frames},
    segment::{self, PayloadRef, Segment, StoredEntry},
    segment_cursor::{ReadMode, SegmentCursor},
    wal_files,
};
use crate::{
    DirectoryId, GroupId, ReplicaId,
    env::{Env, TaskSet},
    testing::{
        disk::{SimDisk, SimLimits},
        fuzz::Input,
    },
};
use bytes::Bytes;
use std::{collections::BTreeMap, sync::Arc};

pub(super) const DIRECTORY: DirectoryId = DirectoryId(0x1234);
pub(super) const OWNER: ReplicaKey = ReplicaKey { group: GroupId(1024), replica: ReplicaId(65_536) };
pub(super) const SAMPLE_LIST: ReferenceList = ReferenceList { owner: OWNER, first: 7, file: 3, bytes: 50_000 };
pub(super) const SAMPLE_REFERENCE: PayloadRef = PayloadRef { file: 3, position: 4_204, len: 20_000, crc: 0xabcd };

/// Fuzzes a file of the write-ahead log. Checks that frames do not overlap, records lie within their frame and match
/// its list of records, entries lie within their records, and the replay of a file is deterministic.
pub(crate) fn wal_frame(data: &[u8]) {
    let mut input = Input::new(data);
    let fix_crcs = input.u8() % 2 == 1;
    let seed = CrcSeed::new(DIRECTORY, 3);
    let mut bytes = input.rest().to_vec();
    if fix_crcs {
        fix_wal_crcs(seed, &mut bytes);
    }

    if let ParsedHeader::Valid(header) = frame::parse(seed, &bytes) {
        assert!(header.records().all(|(item, start)| start + item.len <= header.size()));
    }

    let bytes = Bytes::from(bytes);
    let scanned = scan_frames(seed, 3, &bytes);
    let mut end = 0;
    for element in &scanned.elements {
        assert!(element.position() >= end && element.position() < bytes.len() as u64);
        if let ScanElement::Frame(frame) = element {
            end = frame.end;
            check_frame(frame, &bytes);
        }
    }

    let replay_file = || {
        let mut replay = Replay::default();
        replay.replay_file(&scanned, Some(end));
        replay.finish(|| DIRECTORY);
        let groups = replay
            .groups
            .iter()
            .map(|(id, group)| (*id, group.hard_state.clone(), group.entries.len(), group.first_missing_index()));
        (groups.collect::<Vec<_>>(), replay.metadata, replay.new_damage, replay.directory_fault)
    };
    assert_eq!(replay_file(), replay_file());
}

fn check_frame(frame: &ScannedFrame, file: &Bytes) {
    for (i, (item, _)) in frame.descriptors.iter().enumerate() {
        let content = frame.control_records.get(&i).or(frame.entry_records.get(&i));
        assert_eq!(content.is_none(), frame.invalid_records.contains(&i));
        if let Some(content) = content {
            assert_eq!(content.len() as u64, item.len);
        }
        match frame.parse_record(i, Some(OWNER.replica)) {
            Some(ParsedRecord::Entries { entries, .. }) => {
                assert_eq!(entries.len() as u64, item.end - item.first);
                assert!(entries.iter().all(|(header, position)| position + header.size() <= file.len() as u64));
            }
            Some(ParsedRecord::Record(record)) => assert_round_trip(&record),
            None => {}
        }
    }
}

fn assert_round_trip(record: &Record) {
    assert_eq!(Record::decode(record.kind(), record.encode()).as_ref(), Some(record));
}

/// Corrects the checksums of all frames in a WAL file whose stated lengths fit into `bytes`, so that fuzzed content
/// passes the CRC checks.
pub(super) fn fix_wal_crcs(seed: CrcSeed, bytes: &mut [u8]) {
    let page = usize::try_from(FRAME_ALIGN).expect("the page size fits in usize");
    for position in (0..bytes.len()).step_by(page) {
        fix_frame_crcs(seed, &mut bytes[position..]);
    }
}

fn fix_frame_crcs(seed: CrcSeed, bytes: &mut [u8]) -> Option<()> {
    let count = u32::from_le_bytes(bytes.get(20..24)?.try_into().ok()?) as usize;
    let header_len = count.checked_mul(DESCRIPTOR_LEN)?.checked_add(FRAME_HEADER_LEN)?;
    bytes.get(header_len..header_len + 4)?;

    let mut position = header_len + 4;
    for i in 0..count {
        let item = FRAME_HEADER_LEN + i * DESCRIPTOR_LEN;
        let len = usize::try_from(u64::from_le_bytes(bytes[item + 24..item + 32].try_into().ok()?)).ok()?;
        let Some(end) = position.checked_add(len).filter(|end| *end <= bytes.len()) else { break };
        if matches!(bytes[item + 36], kind::APPEND | kind::CARRIED_FORWARD_ENTRIES) {
            fix_entry_crcs(&mut bytes[position..end]);
        }
        let crc = seed.crc(&bytes[position..end]).to_le_bytes();
        bytes[item + 32..item + 36].copy_from_slice(&crc);
        position = end;
    }

    let header_crc = seed.crc(&bytes[..header_len]).to_le_bytes();
    bytes[header_len..header_len + 4].copy_from_slice(&header_crc);

    let ParsedHeader::Valid(header) = frame::parse(seed, bytes) else { return None };
    let (footer, _) = frame::encode_footer(seed, header.sync_seq, header.prev_digest, u32::from_le_bytes(header_crc));
    let footer_bytes = bytes.get_mut(position..position + footer.len())?;
    footer_bytes.copy_from_slice(&footer);
    Some(())
}

fn fix_entry_crcs(mut record: &mut [u8]) {
    while record.len() >= ENTRY_HEADER_LEN {
        let len = u32::from_le_bytes([record[0], record[1], record[2], record[3]]) as usize;
        let Some(payload) = record.get(ENTRY_HEADER_LEN..ENTRY_HEADER_LEN.saturating_add(len)) else { return };
        let payload = crc32c::crc32c(payload).to_le_bytes();
        record[ENTRY_HEADER_LEN - 8..ENTRY_HEADER_LEN - 4].copy_from_slice(&payload);
        let header_crc = crc32c::crc32c_append(OWNER.crc_seed(), &record[..ENTRY_HEADER_LEN - 4]).to_le_bytes();
        record[ENTRY_HEADER_LEN - 4..ENTRY_HEADER_LEN].copy_from_slice(&header_crc);
        record = &mut record[ENTRY_HEADER_LEN + len..];
    }
}

pub(crate) fn wal_frame_seeds() -> Vec<Vec<u8>> {
    let seed = CrcSeed::new(DIRECTORY, 3);
    let records = sample_records();
    let encoded: Vec<Bytes> = records.iter().map(Record::encode).collect();
    let appended = entry::encode(OWNER, vec![sample_entry(7, 2, 20), sample_entry(8, 3, 0)]);

    let mut pieces: Vec<FrameRecord<'_>> = records
        .iter()
        .zip(&encoded)
        .map(|(record, bytes)| {
            let group = if matches!(record.kind(), kind::METADATA | kind::WAL_FILES_RETIRED | kind::HARD_STATE_TABLE) {
                super::record::NO_GROUP
            } else {
                OWNER.group.0
            };
            let parts = std::slice::from_ref(bytes);
            FrameRecord { group, kind: record.kind(), first: 7, end: 9, parts, len: bytes.len() as u64 }
        })
        .collect();
    let append = FrameRecord {
        group: OWNER.group.0,
        kind: kind::APPEND,
        first: 7,
        end: 9,
        parts: &appended.parts,
        len: appended.len,
    };
    pieces.push(append);

    let first = frame::encode(seed, 5, 0xabcd, &pieces);
    let second = frame::encode(seed, 6, first.digest, &pieces[3..5]);
    let last = frame::encode(seed, 7, second.digest, &[]);
    let [first, second, last] = [first, second, last].map(|frame| frame.parts.concat());

    let file = [&[1], &first[..], &second, &last].concat();
    let gap = [&[0], &first[..], &vec![0; second.len()], &last].concat();
    vec![[&[1], &first[..]].concat(), file, gap, vec![1]]
}

/// Fuzzes the decoders of WAL records, appended entries included. Checks that a decoded value survives encoding and
/// decoding again.
pub(crate) fn wal_record(data: &[u8]) {
    let mut input = Input::new(data);
    let record_kind = input.u8();
    if !matches!(record_kind, kind::APPEND | kind::CARRIED_FORWARD_ENTRIES) {
        if let Some(record) = Record::decode(record_kind, Bytes::copy_from_slice(input.rest())) {
            assert_round_trip(&record);
            let mut hard_state = HardState::default();
            hard_state.apply(&record);
            hard_state.apply(&Record::Purge { upto: LogId { term: 1, index: 5 }, skip: true });
        }
        return;
    }

    let mut bytes = input.rest().to_vec();
    if record_kind == kind::APPEND {
        fix_entry_crcs(&mut bytes);
    }
    let bytes = Bytes::from(bytes);

    let Some(headers) = entry::decode(OWNER, &bytes) else { return };
    let end = headers.iter().fold(0, |end, (header, position)| {
        assert_eq!(end, *position, "entries must be contiguous");
        end + header.size()
    });
    assert_eq!(end, bytes.len() as u64);

    let entry = |(header, position): &(EntryHeader, u64)| {
        let start = usize::try_from(*position).expect("the position is within the input") + ENTRY_HEADER_LEN;
        header
            .to_entry(bytes.slice(start..start + header.len as usize).into())
            .expect("the checksum was already verified")
    };
    let entries: Vec<Entry> = headers.iter().map(entry).collect();
    let reencoded = entry::encode(OWNER, entries);
    assert_eq!(entry::decode(OWNER, &reencoded.parts.concat().into()), Some(headers));
}

pub(crate) fn wal_record_seeds() -> Vec<Vec<u8>> {
    let records = sample_records().into_iter().map(|record| [&[record.kind()], &record.encode()[..]].concat());
    let entries = entry::encode(OWNER, vec![sample_entry(7, 2, 20), sample_entry(8, 3, 0)]).parts.concat();
    records
        .chain([kind::APPEND, kind::CARRIED_FORWARD_ENTRIES].map(|record_kind| [&[record_kind], &entries[..]].concat()))
        .collect()
}

/// Fuzzes a segment, its index and its reference table. Checks that the entries read do not overlap and survive encoding
/// and reading again, and that a decoded table encodes to the same bytes.
pub(crate) fn segment(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let segment = Segment::starting_after(Some(LogId { term: 2, index: 6 }), 40);

    if mode % 4 == 3 {
        let bytes = with_optional_crc(input.rest(), mode & 4 != 0);
        if let Some(index) = SparseIndex::decode_v1(&bytes, 7..10, 152) {
            let _ = (index.find(9, None, None), index.find(0, Some(50), Some(0)));
        }
        let mut index = SparseIndex::starting_at(7);
        index.extend_from_file(OWNER, &bytes, 10);
        assert!(index.points.is_sorted_by(|a, b| a.index < b.index) && (7..=10).contains(&index.end));
        let _ = std::str::from_utf8(&bytes).map(|name| {
            (
                Segment::parse(name),
                Segment::parse_repaired(name),
                segment::parse_companion(name),
                ReferenceList::parse(OWNER, name),
            )
        });

        // With an empty path, the checksum is that of the other small files.
        if let Some(lists) = reference_table::decode(OWNER, "", &bytes) {
            assert_eq!(reference_table::encode("", &lists), bytes);
        }
        return;
    }

    let mut body = input.rest().to_vec();
    if mode % 4 == 1 {
        fix_segment_crcs(&mut body);
    }
    let bytes = if mode % 4 == 2 { body } else { [&segment::encode_header(OWNER, &segment)[..], &body].concat() };

    let decoded = read_segment(&segment, bytes.clone());
    let mut end = segment::SEGMENT_HEADER_LEN;
    let mut parts = vec![segment::encode_header(OWNER, &segment)];
    for StoredEntry { applied, reference, position } in &decoded {
        assert!(end <= *position, "entries must not overlap");
        end = position
            + match reference {
                Some(reference) => segment::encode_reference(OWNER, applied, *reference, &mut parts),
                None => segment::encode_entry(OWNER, applied, &mut parts),
            };
    }
    assert!(end <= bytes.len().max(64) as u64);

    let entries = |decoded: Vec<StoredEntry>| -> Vec<_> {
        decoded.into_iter().map(|stored| (stored.applied, stored.reference)).collect()
    };
    assert_eq!(entries(read_segment(&segment, parts.concat())), entries(decoded));
}

fn read_segment(segment: &Segment, bytes: Vec<u8>) -> Vec<StoredEntry> {
    run_on_sim_disk([(segment.path(OWNER), bytes)].into(), |disk, _| async move {
        let mut entries = Vec::new();
        let Ok(mut cursor) = SegmentCursor::open(&*disk, OWNER, (segment, false), 0, ReadMode::Cached).await else {
            return entries;
        };
        loop {
            match cursor.next().await {
                Ok(Some(entry)) => entries.push(entry),
                Ok(None) => return entries,
                Err(_) => cursor.skip_damage(0..u64::MAX).await.expect("no disk faults are injected"),
            }
        }
    })
}

/// Fuzzes the replacement of the segment that starts at index 5 and offset 40 by a peer's entries; the next segment
/// starts after the last of them. Checks that accepted entries are read back from the written segment, with
/// contiguous indexes and offsets. Returns whether they were accepted.
pub(crate) fn segment_replacement(entries: &[Applied]) -> bool {
    let segment = Segment::starting_after(Some(LogId { term: 2, index: 4 }), 40);
    let Some(last) = entries.last().filter(|last| last.entry.index < INDEX_UPPER_BOUND) else { return false };
    let id = LogId { term: last.entry.term, index: last.entry.index };
    let next = Segment::starting_after(Some(id), last.stamp.offset_end);
    let damage = Damage::new(segment.first..next.first, Some(segment.offset..next.offset), String::new());
    if entries[0].entry.index != segment.first || !damage.fits(entries) {
        return false;
    }

    let mut parts = vec![segment::encode_header(OWNER, &segment)];
    for applied in entries {
        segment::encode_entry(OWNER, applied, &mut parts);
    }

    let read_back: Vec<Applied> =
        read_segment(&segment, parts.concat()).into_iter().map(|stored| stored.applied).collect();
    assert_eq!(read_back, entries);
    assert!(read_back.iter().map(|applied| applied.entry.index).eq(segment.first..next.first));
    let end = read_back.iter().fold(segment.offset, |offset, applied| {
        assert!(applied.stamp.offset == offset && offset <= applied.stamp.offset_end);
        applied.stamp.offset_end
    });
    assert_eq!(end, next.offset);
    true
}

fn fix_segment_crcs(mut bytes: &mut [u8]) {
    const ENTRY_HEADER_LEN: usize = 64;
    while bytes.len() >= ENTRY_HEADER_LEN {
        let read_u32 =
            |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]) as usize;
        // A reference has no payload, and the header's checksum covers it like a longer note.
        let (len, note_len) = if bytes[9] == 0 { (read_u32(0), read_u32(4)) } else { (0, read_u32(4) + 16) };
        let Some(payload) = bytes.get(ENTRY_HEADER_LEN + note_len..(ENTRY_HEADER_LEN + note_len).saturating_add(len))
        else {
            return;
        };
        let payload_crc = crc32c::crc32c(payload).to_le_bytes();
        bytes[ENTRY_HEADER_LEN - 8..ENTRY_HEADER_LEN - 4].copy_from_slice(&payload_crc);
        let header_crc = crc32c::crc32c_append(OWNER.crc_seed(), &bytes[..ENTRY_HEADER_LEN - 4]);
        let header_crc =
            crc32c::crc32c_append(header_crc, &bytes[ENTRY_HEADER_LEN..ENTRY_HEADER_LEN + note_len]).to_le_bytes();
        bytes[ENTRY_HEADER_LEN - 4..ENTRY_HEADER_LEN].copy_from_slice(&header_crc);
        bytes = &mut bytes[ENTRY_HEADER_LEN + note_len + len..];
    }
}

pub(crate) fn segment_seeds() -> Vec<Vec<u8>> {
    let mut parts = Vec::new();
    let mut index = SparseIndex::starting_at(7);
    for entry_index in 7..10 {
        let note = Bytes::from_static(b"note");
        let stamp = Stamp {
            index: entry_index,
            offset: 33 + entry_index,
            offset_end: 34 + entry_index,
            max_timestamp: 1_700_000,
            note,
        };
        index.add(&stamp, 64 + (entry_index - 7) * 40_000, false);
        segment::encode_entry(OWNER, &Applied { entry: sample_entry(entry_index, 2, 20), stamp }, &mut parts);
    }

    let entries = parts.concat();
    let applied = Applied { entry: sample_entry(10, 2, 0), stamp: Stamp::default() };
    segment::encode_reference(OWNER, &applied, SAMPLE_REFERENCE, &mut parts);
    let table = reference_table::encode("", &[SAMPLE_LIST]);
    let name = b"0000000000000007-0000000000000028-0000000000000002.seg";
    vec![
        [&[1], &entries[..]].concat(),
        [&[0], &entries[..]].concat(),
        [&[3], &index.encode(OWNER)[..]].concat(),
        [&[3], &name[..]].concat(),
        [&[1], &parts.concat()[..]].concat(),
        [&[7], &table[..table.len() - 4]].concat(),
    ]
}

/// Fuzzes the small files of a data directory: checkpoints, the identity file and `wal/newest`. Checks that a decoded
/// value encodes to the same bytes.
pub(crate) fn checkpoint(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let bytes = with_optional_crc(input.rest(), mode & 4 != 0);

    match mode % 4 {
        0 | 1 => {
            if let Some(decoded) = files::decode(OWNER, &bytes) {
                assert_eq!(files::encode(OWNER, &decoded), bytes);
            }
        }
        2 => {
            if let Ok((id, version)) = identity::decode(&bytes) {
                assert_eq!(identity::encode(id, version), bytes);
            }
        }
        _ => {
            let newest = run_on_sim_disk(
                [(wal_files::NEWEST_FILE_MARKER_PATH.into(), bytes.to_vec())].into(),
                |disk, _| async move {
                    wal_files::newest_sequence(&*disk, DIRECTORY).await.expect("no disk faults are injected")
                },
            );
            if let Some(newest) = newest {
                assert_eq!(wal_files::encode_newest_file_marker(DIRECTORY, newest), bytes);
            }
        }
    }
}

pub(crate) fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let id = LogId { term: 2, index: 6 };
    let membership = Bytes::from_static(b"members");
    let machine = Bytes::from_static(b"machine");
    let encoded = files::encode(OWNER, &Checkpoint { last: id, offset: 40, membership, machine });
    let strip_crc = |bytes: &Bytes| bytes[..bytes.len() - 4].to_vec();
    let identity = identity::encode(DIRECTORY, identity::VERSION_WITH_SHARED_FILES);
    let newest = wal_files::encode_newest_file_marker(DIRECTORY, 7);
    vec![
        [&[0], &encoded[..]].concat(),
        [&[4], &strip_crc(&encoded)[..]].concat(),
        [&[6], &strip_crc(&identity)[..]].concat(),
        [&[7], &strip_crc(&newest)[..]].concat(),
    ]
}

/// Copies the bytes and, with `append_crc`, appends the checksum that matches them.
fn with_optional_crc(bytes: &[u8], append_crc: bool) -> Bytes {
    let crc = crc32c::crc32c(bytes).to_le_bytes();
    if append_crc { [bytes, &crc].concat().into() } else { Bytes::copy_from_slice(bytes) }
}

/// Calls `run` with a simulated disk that holds `files`, and drives its future to the end in virtual time.
pub(super) fn run_on_sim_disk<T, F: Future<Output = T>>(
    files: BTreeMap<String, Vec<u8>>,
    run: impl FnOnce(Arc<SimDisk>, Env) -> F,
) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let tasks = TaskSet::default();
    let env = Env::simulated(7, 1_700_000_000_000, tasks.clone());
    let disk = SimDisk::with_files(env.clone(), SimLimits::instant(), files);
    let output = tokio::task::LocalSet::new().block_on(&runtime.expect("failed to build the runtime"), run(disk, env));
    tasks.crash();
    output
}

pub(super) fn sample_entry(index: u64, term: u64, len: usize) -> Entry {
    let payload: Vec<u8> =
        (0..len).map(|i| u8::try_from((index * 7 + term * 31 + i as u64) % 251).unwrap_or(0)).collect();
    Entry { index, term, kind: u8::try_from(index % 3).unwrap_or(0), payload: Bytes::from(payload).into() }
}

/// Returns a sample WAL record of each kind, except the kinds that hold entries.
pub(super) fn sample_records() -> Vec<Record> {
    let id = LogId { term: 3, index: 9 };
    let moved = SegmentProgress {
        upto: id,
        offset: 40,
        segment_first: 5,
        segment_len: 4096,
        segment_offset: 20,
        terms: vec![id],
    };
    let hard_state = HardState {
        outline: Default::default(),
        replica: OWNER.replica,
        vote: Some(Bytes::from_static(b"vote")),
        faulty: Some("why".into()),
        purged: Some(id),
        moved: Some(moved.clone()),
        applied: None,
    };
    let membership = Bytes::from_static(b"m");
    let machine = Bytes::from_static(b"state");

    vec![
        Record::Table(StateTable {
            files: vec![(1, 8192)],
            damage_locations: vec![(1, 0)],
            groups: [(OWNER.group, hard_state), (GroupId(1025), HardState::default())].into(),
            metadata: [("node".to_string(), Bytes::from_static(b"1"))].into(),
        }),
        Record::Create(OWNER.replica),
        Record::Vote(Bytes::from_static(b"v")),
        Record::Truncate { next: 7 },
        Record::Purge { upto: id, skip: true },
        Record::Install(Checkpoint { last: id, offset: 8, membership, machine }),
        Record::Remove,
        Record::Metadata { key: "cluster".into(), value: Bytes::from_static(b"id") },
        Record::MovedToSegments(moved),
        Record::Retired { next: 3 },
        Record::Faulty("why".into()),
        Record::Applied(id),
    ]
}
