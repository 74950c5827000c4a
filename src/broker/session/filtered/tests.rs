//! Tests of the selection of matching records from stored batches.

use super::select::{Bounds, estimate_work, select};
use crate::partition::ServedBatch;
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, HEADER_LEN, Record, RecordHeader},
    filter::Filter,
};
use proptest::prelude::*;

const EPOCH: u32 = 7;
const UNBOUNDED: Bounds = Bounds {
    from: 0,
    high_watermark: u64::MAX,
    records_max: u64::MAX,
    bytes_max: u64::MAX,
    allows_oversize: false,
    work_max: u64::MAX,
};

fn filter() -> Filter {
    "wanted".parse().unwrap()
}

/// Builds a batch from whether each record matches, and the length of its value.
fn served(base_offset: u64, compression: Compression, records: &[(bool, usize)]) -> ServedBatch {
    let mut builder = Builder::new(compression);
    for (timestamp, (is_wanted, len)) in (0..).zip(records) {
        let headers = [RecordHeader::new("wanted", is_wanted.to_string())];
        builder.push(1_000 - timestamp, Some(b"key"), Some(&vec![b'v'; *len]), &headers).unwrap();
    }
    let (prefix, rest) = batch::patch_offset_and_epoch(builder.build().unwrap().bytes(), base_offset, EPOCH);
    ServedBatch {
        base_offset,
        end_offset: base_offset + records.len() as u64,
        max_timestamp: 0,
        appended_ms: 0,
        prefix,
        rest,
    }
}

fn bytes_of(served: &ServedBatch) -> bytes::Bytes {
    [&served.prefix[..], &served.rest].concat().into()
}

fn decode(body: bytes::Bytes) -> Vec<Record> {
    let batches = batch::split(body).map(Result::unwrap);
    let batches = batches.inspect(|batch| assert_eq!(batch.header().partition_leader_epoch, EPOCH.cast_signed()));
    batches.flat_map(|batch| batch.records()).map(Result::unwrap).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn filtered_reads_within_any_bounds_return_each_matching_record_once(
        layout in prop::collection::vec((0..3usize, prop::collection::vec((any::<bool>(), 0..400usize), 1..20)), 1..5),
        from in 0..10u64,
        records_max in 1..30u64,
        bytes_max in 1_000..6_000u64,
        work_max in 1..10_000u64,
    ) {
        let mut log: Vec<ServedBatch> = Vec::new();
        for (codec, records) in &layout {
            log.push(served(log.last().map_or(0, |last| last.end_offset), Compression::ALL[*codec], records));
        }
        let stored = log.iter().flat_map(|served| decode(bytes_of(served)));
        let expected: Vec<_> = stored.filter(|it| it.offset >= from && filter().matches(&it.headers)).collect();

        let mut selected = Vec::new();
        let mut bounds = Bounds { from, records_max, bytes_max, work_max, ..UNBOUNDED };
        while let Some(first) = log.iter().position(|served| served.end_offset > bounds.from) {
            let selection = select(&log[first..], &filter(), bounds);
            let records = decode(selection.body.clone());
            prop_assert!(selection.next_offset > bounds.from);
            prop_assert!(selection.records <= records_max && selection.body.len() as u64 <= bytes_max);
            prop_assert!(selection.work < work_max + 1_000);
            prop_assert_eq!(selection.records, records.len() as u64);
            bounds.from = selection.next_offset;
            selected.extend(records);
        }
        prop_assert_eq!(selected, expected);
    }
}

#[test]
fn filtered_read_stops_at_the_high_watermark_and_keeps_a_fully_matching_batch_as_it_is() {
    let log = [served(0, Compression::Zstd, &[(true, 100); 50]), served(50, Compression::None, &[(true, 1)])];
    let selection = select(&log, &filter(), Bounds { high_watermark: 50, ..UNBOUNDED });
    assert_eq!((selection.body, selection.next_offset), (bytes_of(&log[0]), 50));
}

#[test]
fn filtered_read_reports_the_size_of_a_record_that_does_not_fit_unless_oversize_is_allowed() {
    let log = [served(0, Compression::None, &[(false, 1), (true, 5_000), (false, 1)])];
    let selection = select(&log, &filter(), Bounds { bytes_max: 100, ..UNBOUNDED });
    assert_eq!((selection.records, selection.next_offset), (0, 1));

    let bytes_max = selection.bytes_needed.unwrap();
    for bounds in [Bounds { bytes_max, ..UNBOUNDED }, Bounds { bytes_max: 1, allows_oversize: true, ..UNBOUNDED }] {
        let selection = select(&log, &filter(), bounds);
        assert_eq!((selection.records, selection.next_offset), (1, 3));
    }
}

#[test]
fn filtered_read_passes_on_a_batch_that_does_not_decode_instead_of_skipping_it() {
    let mut damaged = served(2, Compression::None, &[(false, 10); 5]);
    let mut rest = damaged.rest.to_vec();
    rest[HEADER_LEN - damaged.prefix.len()..].fill(0xff);
    damaged.rest = rest.into();
    assert!(Batch::trusted(bytes_of(&damaged)).unwrap().check_records().is_err());

    let log = [served(0, Compression::None, &[(false, 10); 2]), damaged];
    let selection = select(&log, &filter(), Bounds { records_max: 3, ..UNBOUNDED });
    assert_eq!((selection.body, selection.records, selection.next_offset), (bytes_of(&log[1]), 3, 5));
}

#[test]
fn filtered_read_has_no_work_estimate_for_compressed_batches() {
    let [plain, compressed] = [Compression::None, Compression::Lz4].map(|codec| served(0, codec, &[(true, 9_000)]));
    assert!(estimate_work(std::slice::from_ref(&plain), &filter()).unwrap() > 9_000);
    assert_eq!(estimate_work(&[plain, compressed], &filter()), None);
}
