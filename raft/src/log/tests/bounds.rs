//! Out-of-range numbers with valid checksums: they are rejected when they are read, so that adding
//! to them later cannot overflow.

use super::super::{
    entry::{self, INDEX_UPPER_BOUND},
    frame::{self, CrcSeed, DESCRIPTOR_LEN, FRAME_ALIGN, FRAME_HEADER_LEN, FrameRecord, ParsedHeader},
    fuzz::{DIRECTORY, OWNER, run_on_sim_disk},
    record::kind,
    segment::{self, Segment},
    segment_cursor::{ReadMode, SegmentCursor},
    wal_files,
};
use super::*;

/// Encodes a WAL frame with one record, applies `change` to its bytes, corrects the header's checksum, and parses the
/// result.
fn parse_modified_frame(change: impl FnOnce(&mut [u8])) -> ParsedHeader {
    let seed = CrcSeed::new(DIRECTORY, 3);
    let parts = [Bytes::from_static(b"record")];
    let piece = FrameRecord { group: OWNER.group.0, kind: kind::VOTE, first: 0, end: 0, parts: &parts, len: 6 };
    let mut bytes = frame::encode(seed, 5, 7, &[piece]).parts.concat();
    change(&mut bytes);
    let crc = seed.crc(&bytes[..FRAME_HEADER_LEN + DESCRIPTOR_LEN]).to_le_bytes();
    bytes[FRAME_HEADER_LEN + DESCRIPTOR_LEN..FRAME_HEADER_LEN + DESCRIPTOR_LEN + 4].copy_from_slice(&crc);
    frame::parse(seed, &bytes)
}

fn write_u64(bytes: &mut [u8], position: usize, number: u64) {
    bytes[position..position + 8].copy_from_slice(&number.to_le_bytes());
}

#[test]
fn wal_frame_with_out_of_range_sequence_number_or_length_is_rejected() {
    const SYNC_SEQ_POSITION: usize = 8;
    const BODY_LEN_POSITION: usize = 24;

    let with_sync_seq = |number| parse_modified_frame(|bytes| write_u64(bytes, SYNC_SEQ_POSITION, number));
    assert!(matches!(with_sync_seq(6), ParsedHeader::Valid(header) if header.sync_seq == 6));
    assert_eq!((with_sync_seq(1 << 48), with_sync_seq(u64::MAX)), (ParsedHeader::Invalid, ParsedHeader::Invalid));

    let with_length = |number| {
        parse_modified_frame(|bytes| {
            write_u64(bytes, BODY_LEN_POSITION, number);
            write_u64(bytes, FRAME_HEADER_LEN + 24, number);
        })
    };
    assert!(
        matches!(with_length(1 << 40), ParsedHeader::Valid(header) if header.size() > 1 << 40 && header.size() % FRAME_ALIGN == 0)
    );
    assert_eq!((with_length(1 << 48), with_length(u64::MAX - 100)), (ParsedHeader::Invalid, ParsedHeader::Invalid));
}

#[test]
fn wal_file_with_out_of_range_sequence_number_is_ignored() {
    assert_eq!(wal_files::parse_sequence(&format!("{:016x}.wal", 77)), Some(77));
    for number in [1 << 62, u64::MAX] {
        assert_eq!(wal_files::parse_sequence(&format!("{number:016x}.wal")), None);
        let encoded = wal_files::encode_newest_file_marker(DIRECTORY, number).to_vec();
        let newest =
            run_on_sim_disk([(wal_files::NEWEST_FILE_MARKER_PATH.into(), encoded)].into(), |disk, _| async move {
                wal_files::newest_sequence(&*disk, DIRECTORY).await.unwrap()
            });
        assert_eq!(newest, None);
    }
}

#[test]
fn stored_log_entry_with_out_of_range_index_is_rejected() {
    let entry_at = |index| Entry { index, ..entry(7, 2, 20) };
    let record = |index| Bytes::from(entry::encode(OWNER, vec![entry_at(index)]).parts.concat());
    assert_eq!(entry::decode(OWNER, &record(INDEX_UPPER_BOUND - 1)).map(|headers| headers.len()), Some(1));
    assert_eq!(
        (entry::decode(OWNER, &record(INDEX_UPPER_BOUND)), entry::decode(OWNER, &record(u64::MAX))),
        (None, None)
    );

    let segment = Segment::starting_after(Some(LogId { term: 2, index: 6 }), 40);
    let read = |index| {
        let stamp = Stamp { index, offset: 40, offset_end: 43, max_timestamp: -1, note: Bytes::new() };
        let mut parts = vec![segment::encode_header(OWNER, &segment)];
        segment::encode_entry(OWNER, &Applied { entry: entry_at(index), stamp }, &mut parts);
        run_on_sim_disk([(segment.path(OWNER), parts.concat())].into(), |disk, _| async move {
            let cursor = SegmentCursor::open(&*disk, OWNER, (&segment, false), 0, ReadMode::Cached).await;
            cursor.unwrap().next().await.map(drop)
        })
    };

    read(INDEX_UPPER_BOUND - 1).unwrap();
    assert!(read(u64::MAX).unwrap_err().to_string().contains("has an out-of-range index"));
}
