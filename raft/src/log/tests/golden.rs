//! Bytes of each file format, as existing data directories have them. A change here needs a new format version.
//!
//! `HIGHWATER_GOLDEN=write` writes the golden files that are missing.

use super::super::{
    checkpoint, entry, frame,
    fuzz::{OWNER, SAMPLE_LIST, SAMPLE_REFERENCE, sample_records},
    identity,
    index::SparseIndex,
    record::{self, Record, kind},
    reference_table,
    references::ReferenceList,
    replay::Replay,
    segment,
    segment_cursor::{ReadMode, SegmentCursor},
    wal_files,
};
use super::*;
use crate::DirectoryId;
use std::collections::BTreeSet;

fn assert_golden(name: &str, bytes: &[u8]) {
    crate::testing::golden(&format!("log/{name}"), bytes);
}

fn sample_checkpoint() -> Checkpoint {
    let membership = Bytes::from_static(b"members");
    let machine = Bytes::from_static(b"machine");
    Checkpoint { last: LogId { term: 2, index: 6 }, offset: 40, membership, machine }
}

#[test]
fn encodings_of_data_directory_id_file_match_golden_files() {
    for version in identity::FIRST_VERSION..=identity::VERSION_WITH_REFERENCE_TABLES {
        let encoded = identity::encode(DirectoryId(0x1234), version);
        assert_golden(&format!("identity-v{version}.hex"), &encoded);
        assert_eq!(identity::decode(&encoded).unwrap(), (DirectoryId(0x1234), version));
    }
}

#[test]
fn encodings_of_reference_and_reference_table_v2_match_golden_files() {
    let stamp =
        Stamp { index: 7, offset: 40, offset_end: 43, max_timestamp: 1_700_000, note: Bytes::from_static(b"note") };
    let mut parts = Vec::new();
    segment::encode_reference(OWNER, &Applied { entry: entry(7, 2, 0), stamp }, SAMPLE_REFERENCE, &mut parts);
    assert_golden("segment-reference-v1.hex", &parts.concat());

    let path = segment::Segment::starting_after(Some(LogId { term: 2, index: 6 }), 40).table_path(OWNER);
    assert_eq!(path, "groups/0000000000000400-0000000000010000/0000000000000007.refs");
    assert_golden("reference-table-v2.hex", &reference_table::encode(&path, &[SAMPLE_LIST]));
    assert_eq!((reference_table::VERSION, wal_files::shared_path(3)), (2, "wal/0000000000000003.shared".into()));
}

/// All that is needed of a reference list of version 1 is in its name.
#[test]
fn name_of_reference_list_v1_is_still_readable() {
    let name = "0000000000000007-0000000000000003-000000000000c350.refs";
    assert_eq!(SAMPLE_LIST.path(), format!("groups/0000000000000400-0000000000010000/{name}"));
    assert_eq!(ReferenceList::parse(OWNER, name), Some(SAMPLE_LIST));
}

#[test]
fn encoding_of_pointer_to_newest_wal_file_v1_matches_golden_file() {
    assert_golden("newest-v1.hex", &wal_files::encode_newest_file_marker(DirectoryId(0x1234), 7));
    assert_eq!(wal_files::VERSION, 1);
}

#[test]
fn encoding_of_wal_summary_v1_matches_golden_file() {
    let first = LogId { term: 2, index: 6 };
    let outline = outline::Outline { terms: vec![first], end: 9, applied_offset: Some((6, 40)) };
    let state = record::HardState { replica: OWNER.replica, applied: Some(first), outline, ..Default::default() };
    let table =
        record::StateTable { files: vec![(7, 8192)], groups: [(OWNER.group, state)].into(), ..Default::default() };
    let summary = summary::Summary { sequence: 7, end: 8192, seals_from: 4_096, is_final: true, table };

    let encoded = summary.encode(DirectoryId(0x1234));
    assert_golden("summary-v1.hex", &encoded);
    assert_eq!(summary::Summary::decode(DirectoryId(0x1234), &encoded), Some(summary));
    assert_eq!(summary::Summary::decode(DirectoryId(0x1235), &encoded), None);
}

#[test]
fn encoding_of_checkpoint_file_v1_matches_golden_file() {
    assert_golden("checkpoint-v1.hex", &checkpoint::encode(OWNER, &sample_checkpoint()));
    assert_eq!(checkpoint::VERSION, 1);
}

#[test]
fn encoding_of_wal_frame_v2_matches_golden_file() {
    let hard_state =
        record::HardState { replica: OWNER.replica, vote: Some(Bytes::from_static(b"vote")), ..Default::default() };
    let table =
        record::StateTable { files: vec![(1, 8192)], groups: [(GROUP_A, hard_state)].into(), ..Default::default() };
    let records = [
        record::Record::Table(table),
        record::Record::Install(sample_checkpoint()),
        record::Record::Truncate { next: 9 },
    ];
    let encoded: Vec<Bytes> = records.iter().map(record::Record::encode).collect();
    let appended = sample_append();

    let piece = |kind, parts| frame::FrameRecord { group: GROUP_A.0, kind, first: 7, end: 9, parts, len: 0 };
    let piece_len = |piece: frame::FrameRecord<'_>| piece.parts.iter().map(|p| p.len() as u64).sum();
    let mut pieces: Vec<_> =
        records.iter().zip(&encoded).map(|(r, bytes)| piece(r.kind(), std::slice::from_ref(bytes))).collect();
    pieces.push(piece(record::kind::APPEND, &appended.parts));
    for piece in &mut pieces {
        piece.len = piece_len(frame::FrameRecord { ..*piece });
    }

    let frame = frame::encode(frame::CrcSeed::new(DirectoryId(0x1234), 2), 5, 0xabcd, &pieces);
    assert_golden("wal-frame-v2.hex", &frame.parts.concat());

    let seal = frame::encode(frame::CrcSeed::new(DirectoryId(0x1234), 2), 6, frame.digest, &[]);
    assert_golden("wal-seal-v2.hex", &seal.parts.concat());
    assert_eq!((frame::VERSION, wal_files::path(2)), (2, "wal/0000000000000002.wal".into()));
}

/// WAL frames of version 1, as the first release wrote them, verify and list the same records as frames of version 2.
#[test]
fn wal_frame_v1_is_still_readable() {
    let seed = frame::CrcSeed::new(DirectoryId(0x1234), 2);
    let read = |name: &str| {
        let bytes = crate::testing::golden_bytes(&format!("log/{name}"));
        let frame::ParsedHeader::Valid(header) = frame::parse(seed, &bytes) else { panic!("failed to parse {name}") };
        assert!(header.is_footer_valid(seed, &bytes), "{name}");
        let to_usize = |n: u64| usize::try_from(n).unwrap();
        for (item, start) in header.records() {
            assert!(frame::is_record_valid(seed, &item, &bytes[to_usize(start)..to_usize(start + item.len)]), "{name}");
        }
        (header.sync_seq, header.descriptors)
    };

    assert_eq!(read("wal-frame-v1.hex"), read("wal-frame-v2.hex"));
    assert_eq!(read("wal-seal-v1.hex"), read("wal-seal-v2.hex"));
}

fn sample_append() -> entry::EncodedEntries {
    entry::encode(OWNER, vec![entry(7, 2, 20), entry(8, 3, 0)])
}

/// Returns the name of a record's kind in its golden file. A new kind also needs a sample in `sample_records`.
fn record_kind_name(record: &Record) -> &'static str {
    match record {
        Record::Vote(_) => "vote",
        Record::Truncate { .. } => "truncate",
        Record::Purge { .. } => "purge",
        Record::Install(_) => "install",
        Record::Create(_) => "create",
        Record::Remove => "remove",
        Record::Metadata { .. } => "note",
        Record::MovedToSegments(_) => "moved",
        Record::Retired { .. } => "retired",
        Record::Table(_) => "table",
        Record::Faulty(_) => "faulty",
        Record::Applied(_) => "applied",
    }
}

/// Pins `kind u8 │ body` for every kind of record, with every field set; the table also has a group with default state.
#[test]
fn encoding_of_every_wal_record_kind_matches_its_golden_file() {
    let mut pinned = BTreeSet::new();
    let mut pin_record = |kind: u8, name: &str, body: &[u8]| {
        // Frame version that introduced this kind of record.
        let version = if kind <= kind::HARD_STATE_TABLE { 1 } else { 2 };
        assert_golden(&format!("record-{kind:02}-{name}-v{version}.hex"), &[&[kind], body].concat());
        pinned.insert(kind);
    };

    pin_record(kind::APPEND, "append", &sample_append().parts.concat());
    pin_record(kind::CARRIED_FORWARD_ENTRIES, "carry", &sample_append().parts.concat());
    for record in sample_records() {
        pin_record(record.kind(), record_kind_name(&record), &record.encode());
    }

    // Finds all kinds that the decoder knows: each of them accepts a run of zeros of some length.
    let is_decodable = |kind: u8| (0..=64).any(|len| Record::decode(kind, vec![0; len].into()).is_some());
    let decodable: BTreeSet<u8> =
        (0..=u8::MAX).filter(|kind| is_decodable(*kind)).chain([kind::APPEND, kind::CARRIED_FORWARD_ENTRIES]).collect();
    assert_eq!(decodable, pinned, "the decodable record kinds must be those that have a golden file");
}

/// Pins the notes (key-value pairs) that the log stores when it finds a data directory damaged as a whole.
#[test]
fn metadata_that_marks_a_data_directory_as_damaged_matches_golden_file() {
    let mut replay = Replay { directory_fault: Some("why".into()), ..Replay::default() };
    replay.finish(|| DirectoryId(0x1234));
    let lines = replay.metadata.iter().map(|(key, value)| format!("{key} {}", crate::testing::hex(value)));
    crate::testing::golden_text("log/damage-notes.txt", &lines.collect::<String>());
}

#[test]
fn encodings_of_segment_v2_and_segment_index_v2_match_golden_files() {
    let segment = segment::Segment::starting_after(Some(LogId { term: 2, index: 6 }), 40);
    let mut parts = vec![segment::encode_header(OWNER, &segment)];
    let stamp =
        Stamp { index: 7, offset: 40, offset_end: 43, max_timestamp: 1_700_000, note: Bytes::from_static(b"note") };
    segment::encode_entry(OWNER, &Applied { entry: entry(7, 2, 20), stamp: stamp.clone() }, &mut parts);
    assert_golden("segment-v2.hex", &parts.concat());

    let mut index = SparseIndex::starting_at(7);
    index.add(&stamp, 64, false);
    assert_golden("segment-index-v2.hex", &index.encode(OWNER));
    let v1 = crate::testing::golden_bytes("log/segment-index-v1.hex");
    assert_eq!(SparseIndex::decode_v1(&v1, 7..8, 152), Some(index), "version 1 must still be readable");

    assert_eq!(segment::VERSION, 2);
    let path = "groups/0000000000000400-0000000000010000/0000000000000007-0000000000000028-0000000000000002.seg";
    assert_eq!(segment.path(OWNER), path);
    let parsed = segment::Segment::parse(path.rsplit('/').next().unwrap()).unwrap();
    assert_eq!((parsed.first, parsed.base, parsed.offset), (7, segment.base, 40));
}

/// Segments of version 1 are still read. They differ in the version in their header, and have no padding between
/// writes.
#[tokio::test(start_paused = true)]
async fn segment_file_in_format_v1_is_still_readable() {
    let segment = segment::Segment::starting_after(Some(LogId { term: 2, index: 6 }), 40);
    let mut entries = Vec::new();
    for name in ["segment-v1.hex", "segment-v2.hex"] {
        let files = [(segment.path(OWNER), crate::testing::golden_bytes(&format!("log/{name}")))].into();
        let disk = SimDisk::with_files(Env::simulated(1, 0, TaskSet::default()), SimLimits::default(), files);
        let mut cursor = SegmentCursor::open(&*disk, OWNER, (&segment, false), 0, ReadMode::Cached).await.unwrap();
        entries.push(cursor.next().await.unwrap().unwrap());
        assert_eq!(cursor.next().await.unwrap(), None);
    }

    assert_eq!((entries[0].applied.entry.clone(), entries[0].position), (entry(7, 2, 20), segment::SEGMENT_HEADER_LEN));
    assert_eq!(entries[0], entries[1]);
}
