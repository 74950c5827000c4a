use super::*;
use crate::types::ProducerId;
use proptest::prelude::*;

macro_rules! golden {
    ($name:literal) => {
        Bytes::from_static(include_bytes!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/batch/",
            $name,
            ".bin"
        )))
    };
}

type RecordFields = (i64, Option<Vec<u8>>, Option<Vec<u8>>, Vec<RecordHeader>);

/// Returns the records that each fixture in `tests/golden/batch` holds. The fixtures were written by kafka-python
/// 3.0.12.
fn golden_records() -> Vec<RecordFields> {
    let bytes = |text: &str| Some(text.as_bytes().to_vec());
    let headers = vec![RecordHeader::new("trace", &b"\x01\x02"[..]), RecordHeader::new("empty", &b""[..])];
    vec![
        (1_700_000_000_000, bytes("alpha"), bytes("first value"), headers),
        (1_700_000_000_250, None, bytes("no key"), vec![]),
        (1_699_999_999_000, bytes("beta"), None, vec![RecordHeader { name: "null".into(), value: None }]),
        (1_700_000_001_000, bytes(""), bytes(&"x".repeat(300)), vec![]),
    ]
}

fn decode_fields(batch: &Batch) -> Vec<RecordFields> {
    let records = batch.records().map(|record| record.unwrap());
    records.map(|r| (r.timestamp, r.key.map(Into::into), r.value.map(Into::into), r.headers)).collect()
}

fn build_batch(records: &[RecordFields], compression: Compression, producer: Option<Producer>) -> Batch {
    let mut builder = Builder::new(compression);
    builder.producer(producer);
    for (timestamp, key, value, headers) in records {
        builder.push(*timestamp, key.as_deref(), value.as_deref(), headers).unwrap();
    }
    builder.build().unwrap()
}

const PRODUCER: Producer = Producer { id: ProducerId(0x12_3456_7890), epoch: 7, sequence: 42 };

#[test]
fn record_batch_read_from_an_offset_yields_the_records_from_there_on() {
    for compression in Compression::ALL {
        let batch = build_batch(&golden_records(), compression, None);
        for offset in 0..6_u8 {
            let expected: Vec<_> = batch.records().skip(offset.into()).collect();
            assert_eq!(batch.records().starting_at(offset.into()).collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn record_batch_parser_accepts_batches_written_by_kafka_clients() {
    for (bytes, codec, producer) in [
        (golden!("plain"), Compression::None, None),
        (golden!("idempotent"), Compression::None, Some(PRODUCER)),
        (golden!("lz4"), Compression::Lz4, None),
        (golden!("zstd"), Compression::Zstd, None),
    ] {
        let batch = Batch::parse(bytes).unwrap();
        assert_eq!(batch.header().compression(), Ok(codec));
        assert_eq!(batch.producer(), producer);
        assert_eq!(batch.header().max_timestamp, 1_700_000_001_000);
        assert_eq!(batch.check_produced(), Ok(()));
        assert_eq!(decode_fields(&batch), golden_records());
    }
}

#[test]
fn record_batch_builder_produces_the_same_bytes_as_kafka_clients() {
    // kafka-python writes leader epoch 0, the builder −1 like Java's client. The field is outside the checksum, and set
    // when served.
    for (golden, producer) in [(golden!("plain"), None), (golden!("idempotent"), Some(PRODUCER))] {
        let built = build_batch(&golden_records(), Compression::None, producer);
        assert_eq!(patch_offset_and_epoch(built.bytes(), 0, 0), patch_offset_and_epoch(&golden, 0, 0));
    }
}

#[test]
fn record_batch_parser_detects_truncation_and_flipped_bits() {
    let golden = golden!("plain");
    for position in 0..golden.len() {
        assert!(Batch::parse(golden.slice(..position)).is_err(), "truncated at {position}");
        let mut bytes = golden.to_vec();
        bytes[position] ^= 0x10;
        // Base offset and leader epoch are set when served, so they lie outside the checksum.
        let is_outside_checksum = position < 8 || (12..16).contains(&position);
        assert_eq!(Batch::parse(bytes.into()).is_ok(), is_outside_checksum, "bit flipped in byte {position}");
    }
}

#[test]
fn error_for_invalid_record_batch_header_describes_the_problem() {
    let parse_error_with = |change: fn(&mut Header)| {
        let golden = golden!("plain");
        let mut header = Header::read(&golden).unwrap();
        change(&mut header);
        let mut bytes = header.to_bytes().to_vec();
        bytes.extend_from_slice(&golden[HEADER_LEN..]);
        let crc = crc32c::crc32c(&bytes[CRC_START..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        Batch::parse(bytes.into()).and_then(|batch| batch.check_produced()).unwrap_err().to_string()
    };

    let messages = [
        parse_error_with(|h| h.magic = 1),
        parse_error_with(|h| h.batch_length = -5),
        parse_error_with(|h| h.batch_length = 48),
        parse_error_with(|h| h.batch_length = i32::MAX),
        parse_error_with(|h| h.batch_length += 1),
        parse_error_with(|h| h.batch_length -= 1),
        parse_error_with(|h| h.records_count = 0),
        parse_error_with(|h| h.records_count = i32::MIN),
        parse_error_with(|h| h.last_offset_delta = i32::MAX),
        parse_error_with(|h| (h.records_count, h.last_offset_delta) = (i32::MAX, i32::MAX - 1)),
        parse_error_with(|h| h.attributes = 5),
        parse_error_with(|h| h.attributes = 0x20),
        parse_error_with(|h| h.producer_id = 5),
    ];
    insta::assert_snapshot!(messages.join("\n"), @r"
    unsupported record batch format (magic) 1: expected 2
    invalid record batch length -5
    invalid record batch length 48
    record batch is too large: 2147483659 bytes, the limit is 1048576
    record batch is truncated: expected 443 bytes, got 442
    1 trailing bytes after the record batch
    invalid record count 0 for a batch with last offset delta 3
    invalid record count -2147483648 for a batch with last offset delta 3
    invalid record count 4 for a batch with last offset delta 2147483647
    record batch declares 2147483647 records, but its size allows at most 54
    unsupported compression codec 5: expected none (0), gzip (1), snappy (2), lz4 (3) or zstd (4)
    record batch attributes 0x0020 include flags that producers must not set
    invalid producer id 5, epoch -1 and sequence -1 in record batch: set all or none
    ");
}

#[test]
fn record_batch_that_decompresses_beyond_the_size_limit_is_rejected() {
    let zeros = vec![0; limits::STORED_RECORDS_BYTES_MAX as usize + 1];
    for codec in [Compression::Lz4, Compression::Zstd] {
        let records = compression::compress(codec, &zeros).unwrap();
        assert_eq!(
            compression::decompress(codec, &records.into()),
            Err(RecordsError::TooLarge { bytes_max: limits::LARGE_BATCH_BYTES_MAX })
        );
    }
}

#[test]
fn zstd_frame_that_declares_a_huge_window_is_still_decompressed() {
    // A frame header that requests a window of 2^27 bytes, and one raw empty last block.
    let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, (27 - 10) << 3, 1, 0, 0];
    let result = compression::decompress(Compression::Zstd, &Bytes::copy_from_slice(&frame));
    assert_eq!(result, Ok(Bytes::new()), "one-shot decompression needs no window buffer");
}

#[test]
fn setting_base_offset_and_leader_epoch_of_a_batch_does_not_copy_its_records() {
    let golden = golden!("lz4");
    let (prefix, rest) = patch_offset_and_epoch(&golden, 1_234_567, 9);
    assert_eq!((prefix.len(), rest.as_ptr()), (PREFIX_LEN, golden[PREFIX_LEN..].as_ptr()));
    let patched = Batch::parse([prefix, rest].concat().into()).unwrap();
    assert_eq!((patched.header().base_offset, patched.header().partition_leader_epoch), (1_234_567, 9));
    let offsets: Vec<_> = patched.records().map(|record| record.unwrap().offset).collect();
    assert_eq!(offsets, [1_234_567, 1_234_568, 1_234_569, 1_234_570]);
}

#[test]
fn splitting_concatenated_record_batches_yields_an_error_for_a_truncated_last_batch() {
    let joined = Bytes::from([golden!("plain"), golden!("zstd"), golden!("lz4")].concat());
    let lens: Vec<_> = split(joined.clone()).map(|batch| batch.unwrap().bytes_len()).collect();
    assert_eq!(lens, [442, 161, 178]);
    assert_eq!(split_trusted(joined.clone()).count(), 3);
    let truncated: Vec<_> = split(joined.slice(..joined.len() - 1)).collect();
    assert_eq!(truncated.len(), 3);
    assert_eq!(truncated[2], Err(BatchError::Truncated { needed: 178, actual: 177 }));
    assert_eq!(split(Bytes::new()).count(), 0);
}

#[test]
fn record_batch_builder_enforces_limits_on_size_and_header_count() {
    let big = vec![1; limits::BATCH_BYTES_MAX as usize];
    let mut plain = Builder::new(Compression::None);
    assert!(matches!(plain.push(0, None, Some(&big), &[]), Err(BuildError::TooLarge { .. })));
    assert!(plain.is_empty());

    let mut compressed = Builder::new(Compression::Zstd);
    for _ in 0..15 {
        compressed.push(0, None, Some(&big), &[]).unwrap();
    }
    assert!(matches!(compressed.push(0, None, Some(&big), &[]), Err(BuildError::RecordsTooLarge { .. })));
    let batch = compressed.build().unwrap();
    assert!(batch.bytes_len() < 10_000, "{}", batch.bytes_len());
    assert_eq!(batch.records().count(), 15);

    let headers = vec![RecordHeader { name: String::new(), value: None }; limits::RECORD_HEADERS_MAX as usize + 1];
    assert!(matches!(Builder::default().push(0, None, None, &headers), Err(BuildError::Headers { .. })));
    assert_eq!(Builder::default().build().unwrap_err(), BuildError::Empty);
}

fn any_record() -> impl Strategy<Value = RecordFields> {
    let field = || proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40));
    let headers = proptest::collection::vec(("[a-z]{0,4}", field()), 0..4);
    (any::<i64>(), field(), field(), headers).prop_map(|(timestamp, key, value, headers)| {
        let headers = headers.into_iter().map(|(name, value)| RecordHeader { name, value: value.map(Bytes::from) });
        (timestamp, key, value, headers.collect())
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn record_batch_decodes_to_the_records_it_was_built_from(
        records in proptest::collection::vec(any_record(), 1..30),
        codec in proptest::sample::select(&Compression::ALL[..]),
    ) {
        let mut builder = Builder::new(codec);
        for (timestamp, key, value, headers) in &records {
            let bound = builder.bytes_with(key.as_deref(), value.as_deref());
            builder.push(*timestamp, key.as_deref(), value.as_deref(), headers).unwrap();
            prop_assert!(!headers.is_empty() || builder.bytes_len() <= bound);
        }

        let batch = builder.build().unwrap();
        prop_assert_eq!(&Batch::parse(batch.bytes().clone()).unwrap(), &batch);
        prop_assert_eq!(batch.header().max_timestamp, records.iter().map(|r| r.0).max().unwrap());
        prop_assert_eq!(decode_fields(&batch), records);
    }

    #[test]
    fn reading_corrupt_record_batch_terminates_without_panicking(
        codec in proptest::sample::select(&Compression::ALL[..]),
        count in 1..5i32,
        junk in proptest::collection::vec(any::<u8>(), 0..200),
        flips in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let mut records = build_batch(&golden_records(), Compression::None, None).bytes()[HEADER_LEN..].to_vec();
        for (position, mask) in flips {
            let position = position.index(records.len());
            records[position] ^= mask;
        }
        records.extend_from_slice(&junk);
        let records = compression::compress(codec, &records).unwrap_or(records);

        let golden = golden!("plain");
        let mut header = Header::read(&golden).unwrap();
        header.attributes = u16::from(codec.id());
        (header.records_count, header.last_offset_delta) = (count, count - 1);
        header.batch_length = i32::try_from(HEADER_LEN - 12 + records.len()).unwrap();

        let bytes = [&header.to_bytes()[..], &records].concat();
        let batch = Batch::trusted(bytes.into()).unwrap();
        prop_assert!(batch.records().count() <= 5);
    }
}
