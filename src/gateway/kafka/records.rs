//! Validation of records produced to a partition: one intact batch of format 2. All clients can read a batch that
//! passes.

use super::error::{ApiError, ErrorCode};
use bytes::Bytes;
use highwater_protocol::{
    batch::{self, Batch, BatchError, Compression, Header, RecordsError},
    limits,
};

/// The oldest version of Produce whose clients support zstd.
const ZSTD_MIN_VERSION: i16 = 7;
/// The position of the magic byte (the format's version) in a batch, the same as in older formats.
const MAGIC_OFFSET: usize = 16;

/// Validates a partition's batch, and sets its largest timestamp from its records: some clients omit that field, and
/// lookups by time need it. Also returns the size of the records before compression. The broker checks the topic's size
/// limit.
pub(super) fn validate_batch(records: Option<Bytes>, version: i16) -> Result<(Batch, usize), ApiError> {
    let invalid = |reason: &str| ApiError(ErrorCode::InvalidRecord, reason.to_owned());
    let records = records.unwrap_or_default();
    if records.get(MAGIC_OFFSET).is_some_and(|magic| *magic != 2) {
        return Err(invalid("unsupported message format version; use a client for Kafka 0.11 or later"));
    }

    let mut batches = batch::split_within(records, limits::LARGE_BATCH_BYTES_MAX);
    let batch =
        batches.next().ok_or_else(|| invalid("missing record batch"))?.map_err(|error| from_batch_error(&error))?;
    if batches.next().is_some() {
        return Err(invalid("expected exactly one record batch per partition, got more"));
    }

    let batch = batch.normalized().map_err(|error| from_batch_error(&error))?;
    let header = batch.header();
    if header.is_log_append_time() {
        let message = "producers must not set the timestamp type to LogAppendTime";
        return Err(ApiError(ErrorCode::InvalidTimestamp, message.into()));
    }
    if header.base_offset != 0 {
        return Err(invalid("base offset of a produced batch must be 0"));
    }
    if version < ZSTD_MIN_VERSION && header.compression() == Ok(Compression::Zstd) {
        let message = "zstd compression requires Produce v7 or later; use a newer client";
        return Err(ApiError(ErrorCode::UnsupportedCompressionType, message.into()));
    }

    let (max_timestamp, records_bytes) =
        batch.check_and_measure_records().map_err(|error| from_records_error(&error))?;
    let batch = if max_timestamp == header.max_timestamp { batch } else { batch.with_max_timestamp(max_timestamp) };
    Ok((batch, records_bytes))
}

/// Whether checking these records may decompress them.
pub(super) fn is_compressed(records: &[u8]) -> bool {
    Header::read(records).is_ok_and(|header| header.compression() != Ok(Compression::None))
}

fn from_batch_error(error: &BatchError) -> ApiError {
    let code = match error {
        BatchError::Checksum { .. } => ErrorCode::CorruptMessage,
        BatchError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        BatchError::Codec { .. } => ErrorCode::UnsupportedCompressionType,
        _ => ErrorCode::InvalidRecord,
    };
    ApiError(code, error.to_string())
}

fn from_records_error(error: &RecordsError) -> ApiError {
    let code = match error {
        RecordsError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        _ => ErrorCode::InvalidRecord,
    };
    ApiError(code, error.to_string())
}

const _: () = assert!(MAGIC_OFFSET < batch::HEADER_LEN && limits::BATCH_BYTES_MAX as usize > batch::HEADER_LEN);

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::batch::Builder;

    fn sample_batch() -> Bytes {
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, Some(b"key"), Some(b"value"), &[]).unwrap();
        builder.push(900, None, None, &[]).unwrap();
        builder.build().unwrap().into_bytes()
    }

    /// Builds a batch with a changed header and a matching checksum.
    fn batch_with_header(change: impl Fn(&mut Header)) -> Bytes {
        let batch = Batch::parse(sample_batch()).unwrap();
        let mut header = *batch.header();
        change(&mut header);
        let records = &batch.bytes()[batch::HEADER_LEN..];
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), records);
        [&header.to_bytes()[..], records].concat().into()
    }

    fn error_code(records: impl Into<Bytes>, version: i16) -> ErrorCode {
        validate_batch(Some(records.into()), version).map_or_else(|ApiError(code, _)| code, |_| ErrorCode::None)
    }

    #[test]
    fn invalid_record_batches_are_rejected_with_the_matching_kafka_error_codes() {
        let with_byte = |at: usize, byte: u8| {
            let mut bytes = sample_batch().to_vec();
            bytes[at] = byte;
            bytes
        };

        use ErrorCode as E;
        assert_eq!(error_code(sample_batch(), 13), E::None);
        assert_eq!(validate_batch(None, 13).unwrap_err().0, E::InvalidRecord);
        assert_eq!(error_code(Bytes::new(), 13), E::InvalidRecord);
        assert_eq!([0, 1].map(|magic| error_code(with_byte(16, magic), 13)), [E::InvalidRecord; 2]);
        assert_eq!(error_code(with_byte(70, 7), 13), E::CorruptMessage, "corrupted record byte");
        assert_eq!(error_code([sample_batch(), sample_batch()].concat(), 13), E::InvalidRecord);
        assert_eq!(error_code(sample_batch().slice(..70), 13), E::InvalidRecord);
        assert_eq!(
            error_code(batch_with_header(|header| header.attributes = 1 << 5), 13),
            E::InvalidRecord,
            "a control batch"
        );
        assert_eq!(error_code(batch_with_header(|header| header.attributes = 1 << 3), 13), E::InvalidTimestamp);
        assert_eq!(error_code(batch_with_header(|header| header.attributes = 5), 13), E::UnsupportedCompressionType);
        assert_eq!(
            error_code(batch_with_header(|header| header.attributes = 4), 3),
            E::UnsupportedCompressionType,
            "zstd before Produce v7"
        );
        assert_eq!(
            error_code(batch_with_header(|header| header.attributes = 1), 3),
            E::InvalidRecord,
            "invalid gzip data"
        );
        assert_eq!(error_code(batch_with_header(|header| header.base_offset = 7), 13), E::InvalidRecord);
        assert_eq!(error_code(batch_with_header(|header| header.last_offset_delta = 5), 13), E::InvalidRecord);
        assert_eq!(error_code(batch_with_header(|header| header.records_count = i32::MAX), 13), E::InvalidRecord);
        let overcounted = batch_with_header(|header| (header.records_count, header.last_offset_delta) = (3, 2));
        assert_eq!(error_code(overcounted, 13), E::InvalidRecord, "fewer records than counted");
    }

    #[test]
    fn producer_epoch_and_sequence_are_ignored_in_batch_without_producer_id() {
        let sent = batch_with_header(|header| (header.producer_epoch, header.base_sequence) = (0, 0));
        assert_eq!(validate_batch(Some(sent), 7).unwrap().0.into_bytes(), sample_batch());
        assert_eq!(error_code(batch_with_header(|header| header.producer_id = 5), 7), ErrorCode::InvalidRecord);
    }

    #[test]
    fn record_with_many_non_utf8_headers_and_no_timestamp_is_accepted() {
        // Zigzag varints: a record of 12,295 bytes, without key and value, with 4,096 headers.
        let record = [&[0x8e, 0xc0, 0x01, 0, 0, 0, 1, 1, 0x80, 0x40][..], &[2, 0xff, 1].repeat(4_096)].concat();
        let mut header = *Batch::parse(sample_batch()).unwrap().header();
        (header.records_count, header.last_offset_delta) = (1, 0);
        (header.base_timestamp, header.max_timestamp) = (-1, -1);
        header.batch_length = i32::try_from(record.len() + batch::HEADER_LEN - 12).unwrap();
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &record);

        let accepted = validate_batch(Some([&header.to_bytes()[..], &record].concat().into()), 13).unwrap().0;
        let read = accepted.records().next().unwrap().unwrap();
        assert_eq!((read.timestamp, read.headers.len(), read.headers[0].name.as_str()), (-1, 4_096, "\u{fffd}"));
    }

    #[test]
    fn max_timestamp_of_produced_batch_is_recomputed_from_its_records() {
        let max_timestamp = |records| validate_batch(Some(records), 13).unwrap().0.header().max_timestamp;
        assert_eq!(max_timestamp(sample_batch()), 1_000);
        assert_eq!(
            max_timestamp(batch_with_header(|header| header.max_timestamp = -1)),
            1_000,
            "some clients omit max_timestamp"
        );
    }

    #[test]
    fn gzip_snappy_and_zstd_batches_from_other_encoders_are_readable() {
        let plain = Batch::parse(sample_batch()).unwrap();
        let records = &plain.bytes()[batch::HEADER_LEN..];

        let gzip = {
            use std::io::Write as _;
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(records).unwrap();
            encoder.finish().unwrap()
        };
        let snappy = snap::raw::Encoder::new().compress_vec(records).unwrap();
        let len = u32::try_from(snappy.len()).unwrap().to_be_bytes();
        let blocks = [&b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01"[..], &len, &snappy].concat();
        // Compressed with a window of 128 MB, as zstd's highest levels use.
        let zstd = {
            let mut compressor = zstd::bulk::Compressor::new(22).unwrap();
            compressor.window_log(27).unwrap();
            compressor.include_contentsize(false).unwrap();
            compressor.compress(records).unwrap()
        };

        for (codec, compressed) in [(1, gzip), (2, snappy), (2, blocks), (4, zstd)] {
            let mut header = *plain.header();
            header.attributes = codec;
            header.batch_length = i32::try_from(compressed.len() + batch::HEADER_LEN - 12).unwrap();
            header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &compressed);
            let bytes = Bytes::from([&header.to_bytes()[..], &compressed].concat());
            let accepted = validate_batch(Some(bytes), 13).unwrap().0;
            let keys: Vec<_> = accepted.records().map(|record| record.unwrap().key).collect();
            assert_eq!(keys, [Some(Bytes::from("key")), None], "codec {codec}");
        }
    }

    #[test]
    fn compressed_batch_is_recognized_by_its_header() {
        let mut builder = Builder::new(Compression::Lz4);
        builder.push(1_000, None, Some(&[0; 4_096]), &[]).unwrap();
        assert!(is_compressed(builder.build().unwrap().bytes()));
        assert!(!is_compressed(&sample_batch()));
    }
}
